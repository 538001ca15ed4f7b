"""Finds the displaced messages that concern one subscription."""

from collections import deque
from collections.abc import Callable
from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.bus.model.events import Displaced
from luxrelay.bus.model.requests import SubscribeRequest
from luxrelay.node.core.subscriptions.values import Filter
from luxrelay.node.store import RelayStore
from luxrelay.node.store.displaced.rows import Displacement

READ_MAX: Final = 256
"""Displaced messages read at once."""


class DisplacementCursor:
    """A subscription's position in the store's list of displaced messages.

    That list is the queue, so no event is lost to a slow subscriber while the store keeps it. The
    winner's commit wakes the subscriber, which then only compares two numbers.
    """

    def __init__(
        self,
        store: RelayStore,
        request: SubscribeRequest,
        wanted: Filter,
        selects: Callable[[NamespaceId], bool] | None = None,
    ) -> None:
        self._selects = selects
        self._store = store
        self._request = request
        self._senders = wanted.senders
        self._revision = store.displacement_revision
        self._pending: deque[Displacement] = deque()

    @property
    def due(self) -> bool:
        """Whether `read` may return something."""
        if not self._request.displaced:
            return False
        return bool(self._pending) or self._revision != self._store.displacement_revision

    def resume(self, now_ms: int) -> None:
        """Add what was displaced below the positions while the client was away; blocks."""
        positions, timestamps = self._request.positions, self._request.timestamps
        if not (self._request.displaced and any(positions.values())):
            return
        self._revision, kept = self._store.displacements_since(0)
        # The client was still connected when it received its newest message.
        self._pending.extend(
            each
            for each in filter(self._is_subscribed, kept)
            if each.seq <= positions.get(each.namespace_id, 0)
            and timestamps.get(each.namespace_id, 0) <= each.displaced_at
            and now_ms < each.expires_at
        )

    def read(self, now_ms: int) -> list[Displaced]:
        """Return the next events of the subscribed lanes and senders; blocks."""
        if not self._pending:
            self._revision, new = self._store.displacements_since(self._revision)
            self._pending.extend(filter(self._is_subscribed, new))
        events = []
        for _ in range(min(len(self._pending), READ_MAX)):
            entry = self._pending.popleft()
            if (kept := self._store.displaced(entry.digest, now_ms)) is None:
                continue
            header = kept[1].header
            if not self._senders or header.sender_address in self._senders:
                lane, content_id = entry.namespace_id, header.content_id
                events.append(Displaced(lane, entry.seq, content_id, entry.digest, entry.winner))
        return events

    def _is_subscribed(self, entry: Displacement) -> bool:
        if self._selects is not None:
            return self._selects(entry.parent)
        namespaces = self._request.namespaces
        return entry.namespace_id in namespaces or (
            self._request.lanes and entry.parent in namespaces
        )
