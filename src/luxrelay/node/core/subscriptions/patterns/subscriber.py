"""`PatternSubscriber`: the subscription loop for all topics of some patterns.

Its lanes are found by a search of the directory at the start, then by the notices that
`PatternRouter` passes on. A lane without a position starts at its oldest message, unless it was
there when a subscription to the latest or the last messages began.
"""

from collections.abc import AsyncIterator, Iterator, Sequence
from functools import partial
from itertools import islice

import trio

from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.bus.model.requests import PATTERN_LANES_MAX, SubscribeRequest
from luxrelay.node.core.access.auth import Caller
from luxrelay.node.core.feed import CommitNotice
from luxrelay.node.core.subscriptions.budget import Owner, PositionReservation
from luxrelay.node.core.subscriptions.horizon import StartTimes
from luxrelay.node.core.subscriptions.lane_table import Heads, LaneHead
from luxrelay.node.core.subscriptions.patterns.router import PatternRouter
from luxrelay.node.core.subscriptions.reading import lane_head
from luxrelay.node.core.subscriptions.sink import Sink
from luxrelay.node.core.subscriptions.start import CLOCK_MARGIN_MS
from luxrelay.node.core.subscriptions.subscriber import (
    HEADS_AT_ONCE,
    SubscriptionContext,
    SubscriptionDriver,
)
from luxrelay.node.core.topics.directory import TopicDirectory
from luxrelay.node.core.topics.listing import selected
from luxrelay.node.core.topics.selection import TopicSelection
from luxrelay.node.net.scopes import ReadyReport


class PatternSubscriptions:
    """What the pattern subscribers of a relay share."""

    def __init__(self, shared: SubscriptionContext, names: TopicDirectory) -> None:
        self._shared, self._names = shared, names
        self._router = PatternRouter(shared.feed, names)

    async def serve(
        self,
        caller: Caller,
        request: SubscribeRequest,
        sink: Sink,
        *,
        task_status: ReadyReport[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Serve one subscription until cancelled.

        Raises:
            GatewayError: the token allows none of its topics, or its positions find no room.

        """
        reservation = PositionReservation(self._shared.budget, Owner(caller.key, caller.trusted))
        sink.topic_of = self._names.name_of
        with reservation.held():
            subscriber = PatternSubscriber(
                self._shared, request, sink, reservation, self._names, caller=caller
            )
            self._router.join(subscriber)  # before the search, or a commit meanwhile is missed
            try:
                await subscriber.start()
                task_status.started(None)
                await subscriber.run()
            finally:
                self._router.leave(subscriber)


class PatternSubscriber(SubscriptionDriver):
    """A `RoutedSubscriber` of the router."""

    def __init__(
        self,
        shared: SubscriptionContext,
        request: SubscribeRequest,
        sink: Sink,
        reservation: PositionReservation,
        names: TopicDirectory,
        *,
        caller: Caller,
    ) -> None:
        self.selection, self._names = TopicSelection.of(caller, request.patterns), names
        confined = caller.topics is not None
        super().__init__(
            shared,
            request,
            sink,
            reservation,
            confined=confined,
            selects=self._selects,
            followed=self.selection,
        )
        self._search_all = False
        self._named: dict[NamespaceId, None] = {}
        """The topics whose earlier lanes are still to be found."""

    def _selects(self, topic: NamespaceId) -> bool:
        return self.selection.includes(self._names.name_of(topic))

    async def start(self) -> None:
        """Confirm the subscription; if it skips stored messages, first find where it starts."""
        request, stored, began_ms = self._request, self._stored_start, self._shared.clock_ms()
        self._count()
        await self._shared.work.run(partial(self._displacements.resume, began_ms))
        chosen, timestamps = dict[NamespaceId, int](), dict[NamespaceId, int]()
        if stored is None and request.after == 0:
            self._search_all = True
        else:
            async for heads in self._lanes_of(self._all_topics()):
                chosen |= (some := await self._start_lanes(heads))
                timestamps |= {x: heads[x].newest_ms for x in some if request.progress}
        if not request.progress:  # they must fit into one frame
            chosen = dict(islice(chosen.items(), PATTERN_LANES_MAX))
        since_ms = began_ms - CLOCK_MARGIN_MS if request.after is None else 0
        since_ms = since_ms if stored is None else stored.since_ms
        await self._sink.subscribed(chosen, timestamps, since_ms, await self._start_times())
        self._apply_lacking()

    async def _start_times(self) -> StartTimes | None:
        if not self._request.progress:
            return None
        config, topics, ttl_ms = self._shared.store.config, self._all_topics(), 0

        def read() -> int:
            return max(map(config.ttl_ms_of, islice(topics, 8 * HEADS_AT_ONCE)), default=0)

        while found_ms := await self._read(read):
            ttl_ms = max(ttl_ms, found_ms)
        beginnings = [each.beginning for each in self._request.patterns]
        times = self._horizon.start_times(self._shared.clock_ms(), ttl_ms, beginnings)
        return self._with_losses(times)

    async def _search(self) -> None:
        topics = self._all_topics() if self._search_all else iter(self._named)
        self._search_all, self._named = False, {}
        async for heads in self._lanes_of(topics):
            for name, head in heads.items():
                self._state.lanes.found(name, head)
        if not self._state.live:
            await self._look_up_named(self._selects)

    def _all_topics(self) -> Iterator[NamespaceId]:
        return map(topic_namespace, selected(self._names, self.selection))

    async def _lanes_of(self, topics: Iterator[NamespaceId]) -> AsyncIterator[Heads]:
        """Yield the heads of whole topics, some at a time."""

        def read() -> Heads | None:
            found, count = dict[NamespaceId, LaneHead](), 0
            for count, topic in enumerate(topics, 1):
                found.update(map(lane_head, self._names.heads(topic)))
                if count + len(found) >= HEADS_AT_ONCE:
                    break
            return found if count else None

        while (heads := await self._read(read)) is not None:
            yield heads
            self._count()

    def _lacking(self) -> list[CommitNotice]:
        return [each for each in self._shared.feed.all_lacking() if self._selects(each.parent)]

    # Called by the router.

    def note(self, topic: NamespaceId, notices: Sequence[CommitNotice]) -> None:
        """Handle the commit notices of one lane."""
        if self._account.earns:
            self.earn(topic, notices)
        super().note(topic, notices)

    def named(self, topic: NamespaceId) -> None:
        """Schedule a read of the lanes that a topic had before its name was known."""
        self._named[topic] = None
        self._contested.add(topic)
        self._state.searching = True
        self._wake_up()

    def look_everywhere(self) -> None:
        """Compare every lane with the store, because the feed has dropped notices."""
        self._search_all = self._state.searching = True
        super().look_everywhere()
