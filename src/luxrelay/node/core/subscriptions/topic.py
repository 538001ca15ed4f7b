"""`TopicSubscriber`: the subscription loop for namespaces that the request names.

Messages reach it in one of three ways, cheapest first:

1. It is up to date and wants everything: the topic's `LiveFeed` writes to its socket, and its task
   sleeps on.
2. It filters, or is a little behind: its task takes shared runs from the store's memory.
3. Otherwise a worker reads pages, shared by those who ask for the same ones at the same time.

It starts from the feeds' tables, and keeps a position only for a lane in which it differs.
"""

from collections.abc import Mapping
from functools import partial
from itertools import islice

import trio

from luxrelay.base.limits.cost import Price
from luxrelay.base.limits.metering import PAYER
from luxrelay.bus import NamespaceId
from luxrelay.bus.model.events import Live, Progress
from luxrelay.bus.model.requests import BulkPositions, SubscribeRequest
from luxrelay.bus.seq_ranges import NAMED_MAX
from luxrelay.node.core.feed import CommitNotice
from luxrelay.node.core.limits.cpu_account import CpuAccount
from luxrelay.node.core.limits.reader_memory import FREE_BYTES
from luxrelay.node.core.limits.work import SharedReads
from luxrelay.node.core.subscriptions.budget import Owner, PositionReservation
from luxrelay.node.core.subscriptions.horizon import StartTimes
from luxrelay.node.core.subscriptions.lane_table import Heads, LaneHead, SharedLanes
from luxrelay.node.core.subscriptions.live_chunks import LiveBatch
from luxrelay.node.core.subscriptions.live_feed import LiveFeed, Notices
from luxrelay.node.core.subscriptions.sink import Sink
from luxrelay.node.core.subscriptions.start import CLOCK_MARGIN_MS
from luxrelay.node.core.subscriptions.subscriber import SubscriptionContext, SubscriptionDriver
from luxrelay.node.net.scopes import ReadyReport


class TopicSubscriptions:
    """The live feeds of a listener."""

    def __init__(self, shared: SubscriptionContext) -> None:
        self._shared = shared
        self._comparisons: SharedReads[None] = SharedReads()
        """Comparisons of a table with the store; subscribers that arrive together share one."""
        self._live_feeds: dict[tuple[NamespaceId, bool], LiveFeed] = {}
        """A feed for each namespace that has subscribers, with its lanes or without."""

    @property
    def rows(self) -> int:
        """The positions in the feeds' tables; any thread."""
        return sum(len(feed.table.heads) for feed in list(self._live_feeds.values()))

    async def serve(
        self,
        request: SubscribeRequest,
        sink: Sink,
        *,
        owner: Owner | None = None,
        confined: bool = False,
        task_status: ReadyReport[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Serve one subscription until cancelled; the work is charged to `PAYER`.

        Its positions count for ``owner``, by default for the payer too. A ``confined`` subscriber
        may learn nothing of other namespaces than those it requests.

        Raises:
            GatewayError: the relay is too busy to start, or has no room for the positions.

        """
        shared, payer = self._shared, PAYER.get()
        account = CpuAccount(shared.work.meter, payer)
        owner = owner or Owner(payer and payer.name, trusted=payer is None or payer.known)
        reservation = PositionReservation(shared.budget, owner)
        # Listen before the first read, or a commit between the two would be missed.
        feeds = {each: self._live_feed(each, lanes=request.lanes) for each in request.namespaces}
        try:
            with reservation.held():
                subscriber = TopicSubscriber(
                    shared, request, sink, reservation, feeds, confined=confined
                )
                for feed in feeds.values():
                    feed.join(subscriber, account)
                try:
                    await subscriber.start(self._comparisons)
                    task_status.started(None)
                    await subscriber.run()
                finally:
                    for feed in feeds.values():
                        feed.leave(subscriber, account)
        finally:
            for each, feed in feeds.items():
                if not feed.members:
                    shared.feed.leave([each], self._live_feeds.pop((each, request.lanes)))

    def _live_feed(self, namespace_id: NamespaceId, *, lanes: bool) -> LiveFeed:
        shared = self._shared
        if (feed := self._live_feeds.get((namespace_id, lanes))) is None:
            feed = LiveFeed(
                namespace_id,
                lanes=lanes,
                store=shared.store,
                work=shared.work,
                clock_ms=shared.clock_ms,
                rows_max=shared.positions_max,
                messages_max=shared.limits.page_messages,
            )
            shared.feed.follow([namespace_id], feed)
            self._live_feeds[namespace_id, lanes] = feed
        return feed


class TopicSubscriber(SubscriptionDriver):
    """A `LiveSubscriber` of the live feeds of its namespaces."""

    def __init__(
        self,
        shared: SubscriptionContext,
        request: SubscribeRequest,
        sink: Sink,
        reservation: PositionReservation,
        feeds: Mapping[NamespaceId, LiveFeed],
        *,
        confined: bool,
    ) -> None:
        self._feeds = feeds
        self._tables = SharedLanes({k: v.table for k, v in feeds.items()}, lanes=request.lanes)
        super().__init__(shared, request, sink, reservation, confined=confined, tables=self._tables)
        self._started = False
        """Until the subscriber has started, the tables take the notices of messages in its
        place."""

    async def start(self, comparisons: SharedReads[None]) -> None:
        """Choose the first positions, and confirm the subscription."""
        shared, request, began_ms = self._shared, self._request, self._shared.clock_ms()
        # The tables keep their rows meanwhile: a lane beyond the horizon may owe this one a gap.
        forgets, self.forgets = self.forgets, False
        self._state.not_carried = await shared.work.run(self._read_start)
        only_new = request.after is None and not request.positions
        for feed in self._feeds.values():
            if not only_new or trio.current_time() >= feed.table.current_until:
                await self._account.charge(Price.TURN)
                await comparisons.get((feed, self._anonymous), partial(feed.compare, self._account))
        shares_start = only_new and len(self._feeds) == 1
        if request.progress or not shares_start:
            # One that waited while it kept many positions could wait for another that does.
            if not isinstance(request.positions, BulkPositions):
                await self._reservation.reserve(self._tables.size)
            self._hold(self._tables.size)
        progress = await self._next_progress()
        await self._settle_feeds()
        self._started, self.forgets = True, forgets
        many = request.after is None and self._tables.size > NAMED_MAX
        since_ms = began_ms - CLOCK_MARGIN_MS if many else 0
        if shares_start:
            await self._start_shared(since_ms, progress)
        else:
            await self._start_at(self._tables.listed(self._tables.size), since_ms)

    def _read_start(self) -> frozenset[NamespaceId]:
        """Return the namespaces that the relay does not host; blocks."""
        self._displacements.resume(self._shared.clock_ms())
        return frozenset(x for x in self._request.namespaces if not self._shared.hosts(x))

    async def _start_shared(self, since_ms: int, progress: Progress | None) -> None:
        """Start at the table's positions; a crowd shares their encodings."""
        state, (table,) = self._state, (feed.table for feed in self._feeds.values())
        live = Live(table.snapshot(whole=False).positions, state.not_carried)
        state.live, state.searching = True, False
        start = table.snapshot(whole=self._request.progress)
        await self._sink.subscribed(*start, since_ms, self._start_times())
        await self._sink.send([progress, live] if progress else [live], {}, last=True)
        self._release_start()

    async def _start_at(self, heads: Heads, since_ms: int) -> None:
        request, own = self._request, self._feeds
        starts = await self._start_lanes(heads)
        for name in own:
            # A position for all lanes says nothing of a topic that has messages only in its lanes.
            lane = self._state.lanes.cursors.get(name)
            if lane and name in heads and len(heads) > 1 and name not in request.positions:
                lane.beyond = not heads[name].seq
        if request.progress:
            names = [*own, *(x for x in starts if x not in own)]
        else:
            newest = islice((x for x in reversed([*heads]) if x not in own), NAMED_MAX - len(own))
            names = [*own, *reversed([*newest])]
        positions = {x: request.positions.get(x, starts.get(x, 0)) for x in names if x in heads}
        timestamps = {
            name: newest_ms
            for name, after in positions.items()
            if (newest_ms := request.timestamps.get(name) or _newest_ms(heads[name], after))
        }
        since_ms = since_ms if self._stored_start is None else self._stored_start.since_ms
        self._apply_lacking()
        await self._sink.subscribed(positions, timestamps, since_ms, self._start_times())

    def _start_times(self) -> StartTimes | None:
        if not self._request.progress:
            return None
        ttl_ms = max(map(self._shared.store.config.ttl_ms_of, self._feeds))
        return self._with_losses(self._horizon.start_times(self._shared.clock_ms(), ttl_ms))

    async def _search(self) -> None:
        """Look up the lanes that the request names and the tables lack."""
        horizon_ms = self._horizon.at(self._shared.clock_ms())
        newest = self._request.timestamps
        unknown = await self._look_up_named(lambda x: self._request.lanes and x in self._feeds)
        # That a lane beyond the horizon is unknown is no sign of a lost store.
        self._state.unknown(x for x in unknown if not 0 < newest.get(x, 0) <= horizon_ms)

    async def _settle(self) -> None:
        await super()._settle()
        await self._settle_feeds()

    async def _settle_feeds(self) -> None:
        for feed in self._feeds.values():
            await feed.settle()

    def _forget(self, horizon_ms: int) -> None:
        super()._forget(horizon_ms)
        for feed in self._feeds.values():
            feed.forget()

    def _lacking(self) -> list[CommitNotice]:
        return self._shared.feed.lacking_in(self._request.namespaces, lanes=self._request.lanes)

    # Called by the live feeds.

    @property
    def ready(self) -> bool:
        """Whether it is idle and has a socket that `write` can use."""
        return self._asleep and self._sink.direct is not None and self._state.takes_batches

    def write(self, batch: LiveBatch) -> bool:
        """Write new messages to the socket; False leaves them all to `run`."""
        socket, state = self._sink.direct, self._state
        if socket is None or not (
            self._asleep and state.takes_batches and state.continues_with(batch)
        ):
            return False
        if (others := batch.other_parents) and not all(
            self._tables.applies(batch.topic, parent) for parent in others
        ):
            return False
        if batch.size_bytes > FREE_BYTES and not self._memory.has_room:
            return False
        try:
            whole = socket.write(batch)
        except Exception:  # noqa: BLE001  here it would concern all; `run` meets it again
            return False
        if whole is None:
            return False
        state.lanes.advance(batch)
        if self._quiet:
            self._end_quiet()
        if not whole:
            self._memory.hold(batch.size_bytes)
            self._wake_up()
        return True

    def earn(self, topic: NamespaceId, notices: Notices) -> None:
        """Credit the delivery of new messages to the subscription's share."""
        if self._tables.applies(topic, notices[0].parent):
            super().earn(topic, notices)

    def note(self, topic: NamespaceId, notices: Notices) -> None:
        """Handle the commit notices of one lane."""
        first = notices[0]
        if (self._started or first.blob or first.lacking) and self._tables.applies(
            topic, first.parent
        ):
            super().note(topic, notices)

    def found(self, topic: NamespaceId, lane: NamespaceId, head: LaneHead) -> None:
        """Handle a head of the store that no notice announced."""
        if (
            self._started
            and self._reservation.refusal is None
            and self._tables.applies(topic, head.parent)
        ):
            self._state.lanes.found(lane, head)
            self._wake_up()


def _newest_ms(head: LaneHead, after: int) -> int:
    """Return a timestamp that no message up to a position is newer than; 0 if none is known."""
    return head.newest_ms if 0 < after <= head.seq else 0
