"""`StartResolver`: a subscription that starts with the last messages of its topics, or at a time.

The start becomes an ordinary position in each lane: just before the lane's first wanted message,
or at its head if it has none. From there on nothing is special, so nothing is skipped or repeated
where stored messages meet new ones. A lane is never cut by time: once it has begun, a message
whose timestamp goes backwards is sent too.

The heads are read before the index. A message that is committed between the two is then above its
lane's position, whether or not the index shows it.

A client without `Progress` cannot name every lane when it resumes. It then sends
`StartResolver.since_ms`, which is early enough for every message that is published after the start.
"""

import heapq
from collections.abc import Iterator
from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.bus.constants import LIVE_TOLERANCE_MS
from luxrelay.bus.model.requests import LAST_MAX, SubscribeRequest
from luxrelay.node.core.subscriptions.lane_table import Heads, LaneHead
from luxrelay.node.core.subscriptions.newest import NewestRecords
from luxrelay.node.core.subscriptions.resume import unchanged_up_to
from luxrelay.node.store import RelayStore, layout

CLOCK_MARGIN_MS: Final = 2 * LIVE_TOLERANCE_MS
"""How old a new message may look: its sender's clock may be behind, and so may another relay's."""


class StartResolver:
    """The start of one subscription; its methods block."""

    def __init__(self, store: RelayStore, request: SubscribeRequest, now_ms: int) -> None:
        self._store = store
        self._request = request
        self._now_ms = now_ms
        self.since_ms = max(1, min(request.since_ms or now_ms, now_ms - CLOCK_MARGIN_MS))
        """What a client that resumes sends in place of the start; valid after `resolve`."""
        self.newest = NewestRecords(store, request.last, now_ms)

    @classmethod
    def of(cls, store: RelayStore, request: SubscribeRequest, now_ms: int) -> StartResolver | None:
        """Return None for a request that starts in another way."""
        return cls(store, request, now_ms) if request.last or request.since_ms else None

    def resolve(self, heads: Heads) -> dict[NamespaceId, int]:
        """Return where lanes start that the request has no position of; 0 for those left out."""
        topics: dict[NamespaceId, dict[NamespaceId, LaneHead]] = {}
        for name, head in heads.items():
            if name not in self._request.positions:
                topics.setdefault(head.parent, {})[name] = head
        return dict(each for topic, own in topics.items() for each in self._starts(topic, own))

    def _starts(self, topic: NamespaceId, lanes: Heads) -> Iterator[tuple[NamespaceId, int]]:
        request, store = self._request, self._store
        resumed = request.resumed or topic in request.positions
        resumed |= bool(request.patterns and request.positions and request.since_ms)
        if request.last and resumed:
            return
        firsts: dict[NamespaceId, int] = {}
        for key in self._wanted_keys(topic, resumed=resumed):
            name, seq = layout.split_slot(key[8:])
            firsts[name] = min(seq, firsts.get(name, seq))
        for name, head in lanes.items():
            after = head.seq
            if name in firsts:
                after = min(after, (store.predecessor(name, firsts[name]) or (0, 0))[0])
            elif resumed and head.newest_ms >= request.since_ms:
                after = unchanged_up_to(store, name, head.seq, request.since_ms - 1) or 0
            # What had expired before the start is no gap; what expired since then is one.
            floor = 0 if resumed or name not in firsts else store.head(name).floor
            yield name, max(after, min(floor, firsts.get(name, 1) - 1))

    def _wanted_keys(self, topic: NamespaceId, *, resumed: bool) -> Iterator[bytes]:
        # A displaced message is sent only if its lane starts before its sequence.
        losers = (
            []
            if resumed or self._request.ordered
            else self._store.losers.entries(self._now_ms, topic)
        )
        if last := self._request.last:
            stored = self._store.newest_keys(topic, last, self._now_ms)
            listed = heapq.nlargest(last, [*stored, *(each.order_key for each in losers)])
            keys = list(self.newest.needed(topic, listed))
            if keys:
                self.since_ms = max(1, min(self.since_ms, layout.read_u64(keys[-1])))
            yield from keys
            return
        yield from (x.order_key for x in losers if x.timestamp >= self._request.since_ms)
        start, now_ms = layout.u64(self._request.since_ms), 0 if resumed else self._now_ms
        while start:
            keys, start = self._store.keys_from(topic, start, LAST_MAX, now_ms)
            yield from keys
            if resumed:  # or each reconnect would read all that was published since the start
                return
