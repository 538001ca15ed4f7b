"""`GapRefill`: asks all relays for a subscription's open gaps, until they are filled or expire.

A stream fills only the gaps that it has reported itself, so those of an earlier run need this.
A relay may have forgotten the lane, and its floor with it. Then the horizon ends a gap.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from luxrelay.bus import NamespaceId
from luxrelay.bus.answers import Gap, Head
from luxrelay.client._core.backoff import patiently
from luxrelay.client._core.client import ClientCore
from luxrelay.client._core.ports import ReadRelay
from luxrelay.client._core.relay_choice import FAULTS
from luxrelay.client._core.subscriptions.feed import StreamFeed
from luxrelay.client._core.subscriptions.gap_expiry import GapExpiry
from luxrelay.client._core.subscriptions.paging import RangePages
from luxrelay.client._core.subscriptions.position import SubscriberPosition
from luxrelay.client.calls import Query
from luxrelay.errors import ClientRefusedError, ClientRemoteError


class GapRefill:
    """Its `run` is a task of the subscription."""

    def __init__(
        self,
        core: ClientCore[ReadRelay],
        feeds: Sequence[StreamFeed],
        position: SubscriberPosition,
        every_s: float,
    ) -> None:
        self._runtime, self._feeds, self._every_s = core.runtime, feeds, every_s
        self._relays = core.relays
        self._position, self._gaps = position, position.gaps
        self._expiry = GapExpiry(core.relays.failover_s)
        self._owners: dict[NamespaceId, tuple[StreamFeed, NamespaceId]] = {}
        """The feed and the topic of each lane; a position file may not say."""

    async def run(self) -> None:
        """Ask again and again, until cancelled."""
        while True:
            count, current = len(self._relays.clients), self._relays.index(self._relays.current)
            relays = [(current + each) % count for each in range(count)]
            for lane in list(self._gaps.ranges):
                await self._refill_lane(lane, relays, current)
            self._expiry.keep_only(self._gaps.ranges)
            self._owners = {x: each for x, each in self._owners.items() if x in self._gaps.ranges}
            await self._runtime.sleep(self._every_s)

    async def _refill_lane(self, lane: NamespaceId, relays: list[int], current: int) -> None:
        """Ask each relay for the gaps of a lane; one that fails is taken out of ``relays``."""
        gaps, answers = list(self._gaps.ranges.get(lane, ())), list[Head | None]()
        in_turn = sorted(relays, key=lambda x: self._relays.is_silent(self._relays.clients[x]))
        for index in in_turn if gaps else ():
            try:
                answers.append(await self._refill_from(index, lane, gaps, probe=index != current))
            except FAULTS as fault:  # the stream reports an outage
                if self._relays.several:
                    relays.remove(index)
                elif isinstance(fault, ClientRemoteError):
                    raise
        if not answers or len(heads := list(filter(None, answers))) < len(answers):
            return
        floors, all_answered = [x.floor_seq for x in heads], len(heads) == len(self._relays.clients)
        floor = self._expiry.expired_to(
            lane, gaps[0][0], floors, self._runtime.now(), all_answered=all_answered
        )
        feed, parent = self._owners.get(lane) or (self._feeds[0], None)
        is_old = 0 < self._position.newest_ms(lane) <= self._position.horizon_ms(feed.topics.names)
        if is_old and not (self._relays.several and any(each.messages for each in heads)):
            floor = gaps[-1][1]
        topic = feed.topics.name_of(parent or self._position.parents.get(lane))
        for first, last in gaps:
            if first <= floor:
                reason = "evicted" if first <= feed.evicted.get(lane, 0) else "expired"
                await feed.put(Gap(lane, first, min(last, floor), reason, topic, parent))

    async def _refill_from(
        self, index: int, lane: NamespaceId, gaps: list[tuple[int, int]], *, probe: bool
    ) -> Head | None:
        """Queue what a relay has of the gaps; return its head, or None if they must stay open."""
        if (found := await self._head(index, lane, probe=probe)) is None:
            return None  # for a run that names their topic
        feed, relay, head = found
        if not await feed.heads.may_serve(relay, head, gaps[0][0], gaps[-1][1]):
            return head
        holes, answered = await patiently(self._runtime, partial(relay.gaps, lane)), True
        for first, last in gaps:
            gone = first <= head.floor_seq
            lacking = any(a <= first and last <= b for a, b in holes)
            still_open = any(a <= last and first <= b for a, b in self._gaps.ranges.get(lane, ()))
            query = Query(namespace_id=lane, after_seq=first - 1, to_seq=last)
            if still_open and (gone or not lacking):
                answered &= await self._fetch(feed, relay, query)
        return head if answered else None

    async def _head(
        self, index: int, lane: NamespaceId, *, probe: bool
    ) -> tuple[StreamFeed, ReadRelay, Head] | None:
        """Return a lane's head, and the feed whose topics a limited token has to name for it."""
        unknown = None
        for feed in [self._owners[lane][0]] if lane in self._owners else self._feeds:
            relay = (feed.relays.probes if probe else feed.relays.clients)[index]
            try:
                head = await feed.heads.head(relay, lane)
            except ClientRefusedError as error:
                if error.status != 403 or len(self._feeds) == 1:
                    raise
                continue
            if feed.topics.includes(head.parent_id):
                self._owners[lane] = feed, head.parent_id
                return feed, relay, head
            if head.parent_id == lane:  # the relay does not know it, or has listed other topics
                unknown = feed, relay, head
        return unknown

    async def _fetch(self, feed: StreamFeed, relay: ReadRelay, query: Query) -> bool:
        """Queue what a relay gives of a gap; False when its archive did not answer."""
        answered, pages = True, RangePages(query)
        while pages.has_more:
            page = await patiently(self._runtime, partial(pages.read, relay.page))
            answered &= not page.unanswered
            for message in page.messages:
                if owner := next((x for x in (feed, *self._feeds) if x.topics.find(message)), None):
                    await owner.put(replace(message, completes=True))
        return answered
