"""`PatternFeed`: the one stream of a subscription by pattern.

It names the position of every lane when it subscribes, so a lane without one is new and is read
from its oldest message. The start counts only for a subscription without saved positions; a
position of 0 under each pattern's id records that it has begun.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from luxrelay._model.events import Progress
from luxrelay._model.requests import PATTERN_LANES_MAX
from luxrelay.bus import NamespaceId
from luxrelay.client._core.client import ClientCore
from luxrelay.client._core.patterns import Patterns
from luxrelay.client._core.ports import ReadRelay
from luxrelay.client._core.subscriptions.feed import StreamFeed
from luxrelay.client._core.subscriptions.queued import FeedTarget
from luxrelay.client._core.subscriptions.relay_heads import Heads
from luxrelay.client._core.subscriptions.start import StoredStart
from luxrelay.client._core.subscriptions.watched_place import WatchedPlace
from luxrelay.client._wire.events import Began
from luxrelay.client.session import Subscribe
from luxrelay.client.values import Event
from luxrelay.errors import LuxRelayError


@dataclass(frozen=True, slots=True, kw_only=True)
class _PatternSubscribe(Subscribe):
    """Its ``namespaces`` are the ids of its patterns."""

    patterns: Sequence[str]

    @property
    def _scopes(self) -> Sequence[str]:
        return self.patterns

    @property
    def _named_max(self) -> int:
        return PATTERN_LANES_MAX

    def _frame(
        self,
        positions: Mapping[NamespaceId, int],
        timestamps: Mapping[NamespaceId, int] | None,
        handled: Sequence[bytes] | None,
    ) -> dict[str, Any]:
        begun = any(each in positions for each in self.namespaces)
        wanted = replace(self, last=0, since_ms=0) if begun else self
        moved = {lane: seq for lane, seq in positions.items() if seq}
        frame = Subscribe._frame(wanted, moved, timestamps, handled)  # noqa: SLF001
        del frame["namespaces"]
        return frame | {"patterns": list(self.patterns)}


class _PatternPlace(WatchedPlace):
    topics: Patterns

    def _note_topic(self, name: str) -> None:
        self.topics.follow(name)

    def take(self, event: Event | Began | Progress) -> bool:
        if isinstance(event, Began):
            begun = dict.fromkeys(self.topics.names, 0)
            event = replace(event, positions={**begun, **event.positions})
        return super().take(event)


class PatternFeed(StreamFeed):
    """Takes the arguments of a `StreamFeed`."""

    _place_type = _PatternPlace

    def __init__(
        self,
        core: ClientCore[ReadRelay],
        patterns: Patterns,
        into: FeedTarget,
        *,
        latest: bool,
        start: StoredStart | None,
    ) -> None:
        super().__init__(core, patterns, into, latest=latest)
        self._latest &= not self._resumes
        last, since_ms = start if start is not None and not self._resumes else (0, 0)
        self._wanted = _PatternSubscribe(
            namespaces=self._parents,
            patterns=patterns.scopes,
            blobs=self._wanted.blobs,
            displaced=self._wanted.displaced,
            last=last,
            since_ms=since_ms,
        )

    async def _find_start(self) -> Heads | None:
        if not self._latest:
            return await self._heads() if self._resumes else None
        heads = await self._heads() or {}
        if self.relays.several:
            heads = await self.heads.latest(self.topics.scopes, heads)
        position, now_ms = self._position, self._core.relay_time_ms()
        for lane, head in heads.items():
            if seq := head.latest_seq:
                position.sequences[lane] = seq
                position.checkpoints[lane] = seq, head.newest_ms
                position.origins[lane] = seq, max(head.newest_ms, now_ms)
        return heads

    def _heads_refused(self, error: LuxRelayError) -> None:
        if not self.subscribed:  # the stream would be refused as well
            raise error
        super()._heads_refused(error)
