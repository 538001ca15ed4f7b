"""`SubscriptionDriver`: reads what `SubscriptionMachine` asks for, and sends events to a `Sink`.

The store is the log, and the feed only says where to look. A page is read only after the one
before was sent, so a slow subscriber keeps one page, which counts in the relay's `ReaderMemory`.

`topic` and `patterns/subscriber` find the lanes and their first positions, and get the notices.

Source: LP-6421 §2.3; decision P23.
"""

import math
from abc import abstractmethod
from collections.abc import Callable, Iterable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice, takewhile
from traceback import clear_frames
from typing import Final

import trio

from luxrelay.base.limits.cost import Price
from luxrelay.base.limits.metering import PAYER
from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus.constants import LIVE_TOLERANCE_MS, MAX_U64
from luxrelay.bus.model.events import Live, Missed, Progress, unheard
from luxrelay.bus.model.requests import BulkPositions, SubscribeRequest, positions_max
from luxrelay.errors import GatewayError
from luxrelay.node.core.feed import CommitFeed, CommitNotice, volume
from luxrelay.node.core.history.store_and_archive import StoreAndArchive
from luxrelay.node.core.limits.cpu_account import CpuAccount
from luxrelay.node.core.limits.reader_memory import COPIES, ReaderMemory
from luxrelay.node.core.limits.work import SharedReads, WorkerPool
from luxrelay.node.core.resolved.notices import Followed, LossNotices, Told
from luxrelay.node.core.subscriptions.archived import send_archived
from luxrelay.node.core.subscriptions.budget import PositionBudget, PositionReservation
from luxrelay.node.core.subscriptions.contested import ContestedCursor
from luxrelay.node.core.subscriptions.displacements import DisplacementCursor
from luxrelay.node.core.subscriptions.horizon import INTERVAL_S, Horizon, StartTimes, interval_s
from luxrelay.node.core.subscriptions.lane_table import Heads, SharedLanes
from luxrelay.node.core.subscriptions.live_chunks import ChunkEvent, EncodingCache, LiveChunks
from luxrelay.node.core.subscriptions.live_feed import Notices
from luxrelay.node.core.subscriptions.reading import (
    READ_BYTES,
    READ_RECORDS,
    lane_head,
    read_late,
    read_merged,
    read_pages,
)
from luxrelay.node.core.subscriptions.sink import Sink
from luxrelay.node.core.subscriptions.start import StartResolver
from luxrelay.node.core.subscriptions.state import SubscriptionMachine
from luxrelay.node.core.subscriptions.values import (
    Event,
    Filter,
    InOrder,
    LaneRead,
    MergedPages,
    MessageEvent,
    ReadPage,
    Reads,
)
from luxrelay.node.store import NamespaceHead, RelayStore, StoredMessage

LANES_AT_ONCE: Final = 32, 256
"""The least and the most lanes that are offered to one read."""
HEADS_AT_ONCE: Final = 2048
"""Heads that are handled without a turn of the loop."""
_LANES_A_PAGE: Final = 24
_PAGES_MAX: Final = 4
_MESSAGE_BYTES: Final = 2048
"""The approximate bytes that a message takes apart from its blob: its header, its objects and its
encodings."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SubscriptionLimits:
    """Limits of each subscription; the defaults are those of the sync port."""

    positions_max: int = 2_000_000
    """Most positions of all subscriptions together; see `budget`."""
    gap_wait_ms: int = 5_000
    """How long to wait for a missing message when the request does not say."""
    page_messages: int = 256
    """Messages read at once."""


class SubscriptionContext:
    """What the subscribers of a listener share.

    Args:
        store: What is read.
        feed: Reports commits.
        work: The threads that read, with the meter that subscribers are charged in.
        memory: The budget for the pages that are read and not yet sent.
        limits: The limits of each subscription.
        clock_ms: Unix milliseconds.
        in_order: Validates messages for ordered views.
        hosts: Whether the relay accepts messages of a namespace; may block.
        history: Adds what an archive has; None reads the store alone.
        losses: Those of partners.

    """

    def __init__(
        self,
        *,
        store: RelayStore,
        feed: CommitFeed,
        work: WorkerPool,
        memory: ReaderMemory,
        limits: SubscriptionLimits,
        clock_ms: Callable[[], int],
        in_order: InOrder,
        hosts: Callable[[NamespaceId], bool],
        history: StoreAndArchive | None = None,
        losses: LossNotices | None = None,
    ) -> None:
        self.store, self.losses = store, losses
        self.feed = feed
        self.work = work
        self.memory = memory
        self.limits = limits
        self.clock_ms = clock_ms
        self.in_order = in_order
        self.hosts = hosts
        self.history = history
        self.chunks = LiveChunks(store, messages_max=limits.page_messages, bytes_max=READ_BYTES)
        self.reads: SharedReads[tuple[list[MergedPages], EncodingCache]] = SharedReads()
        self.positions_max = positions_max(store.config.listed_heads_max())
        """Most positions in a request, and cursors in a subscription; a quarter more may wait."""
        # A request may name none of the stored lanes, so one subscription can need both.
        self.budget = PositionBudget(limits.positions_max, self.positions_max * 9 // 4)


class SubscriptionDriver:
    """One subscription, between the notices of its topics, the store and a sink.

    Args:
        shared: What the listener's subscribers share.
        request: What it wants.
        sink: Gets its events.
        reservation: Counts its positions.
        confined: It may learn nothing of other topics than its own.
        tables: The positions that it shares with others.
        selects: Which topics are subscribed, if the request does not name them.
        followed: The same by their names.

    """

    def __init__(
        self,
        shared: SubscriptionContext,
        request: SubscribeRequest,
        sink: Sink,
        reservation: PositionReservation,
        *,
        confined: bool,
        tables: SharedLanes | None = None,
        selects: Callable[[NamespaceId], bool] | None = None,
        followed: Followed = (),
    ) -> None:
        self._followed = followed or request.namespaces
        self._told: Told = shared.losses.missed(self._followed, {})[1] if shared.losses else {}
        self._missed: dict[str, Missed] = {}
        if shared.losses and request.missed_since_ms:
            earlier = unheard(shared.losses.earlier(self._followed), request.missed_since_ms)
            self._missed = {each.source: each for each in earlier}
        self._shared, self._request, self._sink = shared, request, sink
        self._reservation, self._confined = reservation, confined
        self._memory = shared.memory.share(reservation.end)
        store, payer = shared.store, PAYER.get()
        self._account = CpuAccount(shared.work.meter, payer)
        self._anonymous = payer is not None and not payer.known
        wait_ms, wanted = request.gap_wait_ms, Filter.of(request)
        self._displacements = DisplacementCursor(store, request, wanted, selects)
        self._contested = ContestedCursor(store, request, shared.clock_ms(), selects)
        self._stored_start = StartResolver.of(store, request, shared.clock_ms())
        self._horizon = Horizon(store, request.namespaces, selects, confined=confined)
        self._state = SubscriptionMachine(
            gap_wait_ms=shared.limits.gap_wait_ms if wait_ms is None else wait_ms,
            begin=request.positions,
            in_order=shared.in_order if request.ordered else None,
            wanted=wanted,
            expects=shared.feed.expects,
            timestamps=request.timestamps,
            shared=tables,
            positions_max=shared.positions_max,
            horizon=lambda topic: store.horizon_ms(topic, shared.clock_ms()),
            is_contested=lambda lane: store.losers.has_changed(lane, 0),
        )
        self._state.searching, self._state.lanes.horizon_ms = True, request.horizon_ms
        # Any other client keeps its positions, and would drop a new message below one as a repeat.
        self.forgets = request.progress or sink.forgets
        self._start_size = 0
        """Positions that its start keeps beside the state, until it is live."""
        if isinstance(request.positions, BulkPositions):
            self._hold(len(request.positions))
        self._width = LANES_AT_ONCE[1]
        self._merging = False
        """A worker has read the last page, and more is left."""
        self._tick_at, self._busy_s = 0.0, 0.0
        self._quiet = False
        """Nothing has happened since the time of the last `Progress`."""
        self._has_lost = False
        """It ends after its next `Progress`, which goes back to before a loss."""
        self._wake, self._timer = trio.Event(), trio.CancelScope()
        self._asleep = False
        """`run` waits with nothing to send, and has not been woken."""

    # Starting.

    async def _start_lanes(self, heads: Heads) -> dict[NamespaceId, int]:
        """Give lanes their first positions; return those above 0 that the relay has chosen."""
        request, stored, lanes = self._request, self._stored_start, self._state.lanes
        found = {} if stored is None else await self._read(partial(stored.resolve, heads))
        if stored is not None and stored.newest.skips:
            self._sink.skips = stored.newest.skips
        chosen, rows = {}, iter(heads.items())
        while some := list(islice(rows, HEADS_AT_ONCE)):
            with self._account.measured():
                for name, head in some:
                    if (after := request.positions.get(name)) is None:
                        after = head.seq if request.after is None else request.after
                        if after := found.get(name, after):
                            chosen[name] = after
                    lanes.start(name, head, after, request.timestamps.get(name, 0))
            await trio.lowlevel.checkpoint()
        self._contested.starts |= chosen
        self._hold(len(self._contested.starts))
        return chosen

    async def _look_up_named(self, selects: Callable[[NamespaceId], bool]) -> list[NamespaceId]:
        """Read the heads of the named lanes that are not listed; return the unknown lanes.

        To a confined subscriber the lanes of other topics are unknown too, or it could find out
        which of them exist.
        """
        store, lanes, unknown = self._shared.store, self._state.lanes, []

        def read(names: Sequence[NamespaceId]) -> list[NamespaceHead]:
            return list(map(store.head, names))

        names = iter(list(lanes.named))
        while some := list(islice(names, HEADS_AT_ONCE)):
            for name, head in map(lane_head, await self._read(partial(read, some))):
                if head.seq and selects(head.parent):
                    lanes.found(name, head)
                elif not head.seq or self._confined:
                    unknown.append(name)
        return unknown

    def _with_losses(self, times: StartTimes) -> StartTimes:
        """Let a client that resumes find the partners' losses of its absence."""
        losses = self._shared.losses
        return times._replace(losses=losses.earlier(self._followed)) if losses else times

    def _apply_lacking(self) -> None:
        request = self._request
        for notice in self._lacking():
            if request.after is not None or notice.namespace_id in request.positions:
                self._apply(notice)

    def _hold(self, count: int) -> None:
        self._start_size = max(self._start_size, count)
        self._count()

    def _count(self) -> None:
        self._reservation.set(max(len(self._state), self._start_size))

    def _release_start(self) -> None:
        """Drop what only the start and the replay of contested slots have needed."""
        for each in (self._request.positions, self._request.timestamps):
            if isinstance(each, BulkPositions):
                each.clear()
        self._contested.starts, self._start_size = {}, 0
        self._count()

    @abstractmethod
    async def _search(self) -> None:
        """Find the lanes for which no notice has arrived."""

    @abstractmethod
    def _lacking(self) -> list[CommitNotice]:
        """Return the ends of its lanes that only peers have."""

    # The loop.

    async def run(self) -> None:
        """Read and send whatever is due, then sleep until there is more; for ever."""
        losses = self._shared.losses
        with losses.changed.subscribed(self._note_losses) if losses else nullcontext():
            self._note_losses()
            try:
                await self._run()
            except BaseException as error:
                clear_frames(error.__traceback__)  # or the exception would keep the page
                raise
            finally:
                self._memory.close()

    def _note_losses(self) -> None:
        if self._shared.losses and (self._sink.takes_missed or self._request.missed_since_ms):
            events, self._told = self._shared.losses.missed(self._followed, self._told)
            for each in events:
                waiting = self._missed.get(each.source, each)
                since_ms = min(each.since_ms, waiting.since_ms)
                self._missed[each.source] = replace(each, since_ms=since_ms)
                # A `Progress` must follow, or the client would report the loss again on resuming.
                self._tick_at = min(self._tick_at, trio.current_time() + INTERVAL_S[0])
                self._wake_up()

    async def _run(self) -> None:
        state = self._state
        state.replaying = self._contested.due
        await self._send_displaced()  # before `Live`, where a client may stop reading
        if not state.live:
            self._tick_at = 0.0
        while True:
            self._wake = trio.Event()
            if self._sink.direct is not None:
                await self._sink.direct.flush()
                self._memory.release()
            if state.searching:
                state.searching = False
                await self._search()
            await self._tick()
            while await self._send_lanes():
                if not state.searching:
                    await self._tick()
            await self._send_displaced()
            more = True
            while more and (wanted := state.next_late()):
                more = await self._send_late(wanted)
            await self._send_contested()
            await self._send()
            if self._has_lost and state.progress is None:
                # Clients compare their progress with the forgotten mark only when they resume.
                raise GatewayError(
                    "messages were deleted at a peer while this relay was apart from it",
                    hint="resume the subscription",
                    code="gateway.busy",
                )
            await self._sleep()

    async def _tick(self) -> None:
        """Now and then, drop what the horizon has passed, and prepare `Progress`."""
        if trio.current_time() >= self._tick_at:
            self._forget(self._horizon.at(self._shared.clock_ms()))
            if (progress := await self._next_progress()) is not None:
                self._state.progress = progress

    def _forget(self, horizon_ms: int) -> None:
        self._state.lanes.forget(horizon_ms, positions=self.forgets)
        self._sink.forget(horizon_ms)

    async def _next_progress(self) -> Progress | None:
        """Set the next tick; return what will hold once all that is noticed by then is sent."""
        now_ms, wanted = self._shared.clock_ms(), self._request.progress
        horizon_ms = self._horizon.at(now_ms)
        self._busy_s, self._quiet = interval_s(now_ms - horizon_ms), wanted
        self._tick_at = trio.current_time() + interval_s(now_ms - horizon_ms, idle=wanted)
        if not wanted:
            return None
        await self._settle()
        if since_ms := self._horizon.lost_since_ms():
            self._has_lost = True
            return Progress(since_ms, 0)
        return Progress(now_ms, horizon_ms)

    def _end_quiet(self) -> None:
        """Schedule a `Progress` soon, without waking the task now."""
        self._quiet = False
        self._tick_at = min(self._tick_at, trio.current_time() + self._busy_s)
        self._timer.deadline = min(self._timer.deadline, self._tick_at)

    async def _settle(self) -> None:
        """Return once it has the notice of every commit that was reported before this call."""
        if self._shared.feed.has_pending:
            passed = trio.Event()
            self._shared.feed.soon(passed.set)
            await passed.wait()

    async def _sleep(self) -> None:
        self._asleep = not self._wake.is_set()
        tick_at = self._tick_at if self._request.progress else math.inf
        if (wake_at := self._state.wake_at()) is None and tick_at == math.inf:
            await self._wake.wait()
            return
        self._timer = trio.CancelScope(
            deadline=tick_at if wake_at is None else min(wake_at, tick_at)
        )
        with self._timer:
            await self._wake.wait()
        self._asleep = False
        self._state.wake(trio.current_time())

    def _wake_up(self) -> None:
        self._asleep = False
        self._wake.set()
        self._count()

    # Notices.

    def earn(self, topic: NamespaceId, notices: Notices) -> None:
        """Credit the delivery of new messages to the subscription's share."""
        del topic
        self._account.earn(*volume(notices), self._sink.wakeups)

    def note(self, topic: NamespaceId, notices: Notices) -> None:
        """Handle the commit notices of one lane."""
        del topic
        first = notices[0]
        if self._reservation.refusal is not None:  # it is ending
            return
        if first.blob and self._contested.due:
            self._wake_up()
        if first.displaced or (first.blob and not self._state.awaits_blobs):
            return
        for notice in notices:
            self._apply(notice)
            if self._state.lanes.will_read(first.namespace_id, notice.seq):
                break
        if self._quiet:
            self._end_quiet()
        self._wake_up()

    def look_everywhere(self) -> None:
        """Rescan for what heads do not show, because the feed has dropped notices."""
        self._state.look_everywhere()
        for notice in self._lacking():  # no read of the store would find these
            self._apply(notice)
        self._wake_up()

    def _apply(self, notice: CommitNotice) -> None:
        lane, seq = notice.namespace_id, notice.seq
        if notice.blob:
            self._state.blob_came(notice.content_id)
        elif notice.lacking:
            self._state.lacks(lane, seq - notice.lacking + 1, seq)
        else:
            # By a timestamp from the future the lane would be read after all others.
            timely = notice.timestamp <= self._shared.clock_ms() + LIVE_TOLERANCE_MS
            time_ms = notice.timestamp if timely else 0
            self._state.note(lane, notice.parent, seq, notice.content_id, time_ms)

    # Reading and sending.

    async def _send_lanes(self) -> bool:
        """Send one page of the lanes, or else of their gaps; False if there is none to read now."""
        state, advance_us = self._state, self._shared.limits.page_messages * Price.ROW
        if not state.may_read(trio.current_time()):
            return False
        async with self._sink.turn():
            await self._account.charge(advance_us)
            await self._memory.reserve()
            size_max = self._sink.page_bytes() if self._sink.page_bytes else READ_BYTES
            size_max = min(size_max, self._memory.page_bytes)
            if turns := state.lanes.next_reads(self._width):
                if not await self._send_chunks(turns, advance_us, size_max):
                    await self._send_merged(turns, advance_us, size_max)
            elif (read := state.lanes.next_gap_read(state.allowance)) is not None:
                await self._send_gap(read, advance_us, size_max)
            else:
                self._memory.release()
                self._account.settle(-advance_us)
        return True

    async def _send_chunks(self, turns: Sequence[Reads], advance_us: float, size_max: int) -> bool:
        """Send the first topics from the store's memory; False when the very first is not there."""
        shared, state = self._shared, self._state
        if self._merging and len(turns[0].reads) > 1:  # long chunks cannot be merged
            return False
        plain = takewhile(state.takes_chunks, turns)
        positions = ((x.namespace_id, x.after) for turn in plain for x in turn.reads)
        found = shared.chunks.behind(positions, shared.feed.turns, shared.clock_ms())
        if size_max < READ_BYTES and sum([chunk.size_bytes for chunk in found]) > size_max:
            return False
        if sum([chunk.records for chunk in found]) > 2 * READ_RECORDS:
            return False
        chunks = iter(found)
        done = lanes = rows = 0
        for turn in turns:
            own = list(islice(chunks, len(turn.reads)))
            if len(own) < len(turn.reads) or not state.chunks(turn, own):
                break
            done, lanes = done + 1, lanes + len(own)
            rows += sum([len(chunk.messages) for chunk in own])
        if not done:
            return False
        self._end_read(turns[done:], lanes)
        self._sink.count_cached(rows)
        # No thread has measured this read, so it has a fixed price.
        self._account.settle((lanes + 2 * rows) * Price.ROW - advance_us)
        self._merging = False
        if not await self._send(shared.chunks.encoded):
            await trio.lowlevel.checkpoint()  # or a filter that matches nothing blocks the loop
        return True

    async def _send_merged(self, turns: Sequence[Reads], advance_us: float, size_max: int) -> None:
        """Read pages in a worker and send them; the subscriber pays for filtered rows too."""
        shared, state = self._shared, self._state
        # Each page seeks once in each of its lanes, so many lanes get a longer one.
        pages_max = min(1 + len(turns[0].reads) // _LANES_A_PAGE, _PAGES_MAX)
        limit = min(state.allowance or MAX_U64, pages_max * shared.limits.page_messages)
        limit = min(limit, COPIES * self._memory.page_bytes // _MESSAGE_BYTES)

        def read_shared() -> tuple[list[MergedPages], EncodingCache]:
            return read_merged(shared.store, turns, limit, shared.clock_ms(), size_max), {}

        # A subscriber that knows of a later commit asks in a later turn, so no page is stale.
        # Anonymous callers queue separately for threads; a token holder must not wait for them.
        key = tuple(turns), limit, size_max, self._anonymous, shared.feed.turns
        found, cache = await shared.reads.get(key, partial(shared.work.wait_and_run, read_shared))
        if shared.history is not None and shared.history.has_archive:
            # A wait for the archive is long, so only what is in memory counts meanwhile.
            self._memory.hold(sum(_cost_bytes(x) for pages in found for x in pages.messages))
        done = lanes = rows = 0
        for turn, pages in zip(turns, found, strict=False):
            done, lanes, rows = done + 1, lanes + len(pages.pages), rows + len(pages.messages)
            if shared.history is not None and (
                archived := await send_archived(
                    shared.history, state, turn, pages, limit=limit, clock_ms=shared.clock_ms
                )
            ):
                rows += archived
                break  # an archive's page is as large as all of these, and slow
            state.merged(turn, pages, trio.current_time(), shared.clock_ms())
        self._end_read(turns[done:], lanes)
        self._merging = bool(state.lanes.backlog)
        # `WorkerPool` has charged the thread's time; this is for the loop's.
        self._account.settle((lanes + rows) * Price.ROW - advance_us)
        await self._send(cache)

    def _end_read(self, unread: Sequence[Reads], lanes: int) -> None:
        self._state.lanes.postpone(unread)
        # To offer a lane costs a little even if it is not needed.
        self._width = min(max(LANES_AT_ONCE[0], 2 * lanes), LANES_AT_ONCE[1])

    async def _send_gap(self, read: LaneRead, advance_us: float, size_max: int) -> None:
        shared = self._shared
        limit, now_ms = shared.limits.page_messages, shared.clock_ms()
        (stored,) = await shared.work.wait_and_run(
            partial(read_pages, shared.store, [read], limit, now_ms, size_max)
        )
        if shared.history is None:
            page = ReadPage.of(stored.page, stored.head)
        else:
            page = await shared.history.replay(stored.query, stored.page, stored.head)
        self._state.page(read, page, trio.current_time(), shared.clock_ms())
        self._account.settle(len(page.messages) * Price.ROW - advance_us)
        await self._send()

    async def _send_late(self, wanted: Sequence[ContentId]) -> bool:
        """Send messages out of order; return whether more may follow."""
        async with self._sink.turn():
            read = partial(read_late, self._shared.store, wanted, self._shared.clock_ms())
            more = self._state.late(wanted, *await self._read_messages(read))
            await self._send()
        return more

    async def _send_displaced(self) -> None:
        while self._displacements.due:
            async with self._sink.turn():
                now_ms = self._shared.clock_ms()
                if events := await self._read(partial(self._displacements.read, now_ms)):
                    self._shared.chunks.clear()  # or a displaced message could follow its event
                    self._state.displaced(events)
                    await self._send()

    async def _send_contested(self) -> None:
        """Send the contents of contested slots that no higher sequence has taken along."""
        state, contested = self._state, self._contested
        await self._collect_contested()
        await self._send_displaced()  # the event precedes the winner
        while (lanes := self._owing((x, state.passed(x)) for x in contested.owed)) and not (
            state.replaying and state.lanes.backlog
        ):
            async with self._sink.turn():
                await self._read_contested(lanes)
                await self._send_pending()
            if state.lanes.backlog:  # in turns, so that one sender's list delays no other lane
                self._wake.set()
                break
        if state.replaying:
            state.replaying = bool(self._owing((x, state.passed(x)) for x in contested.owed))

    async def _collect_contested(self) -> None:
        if not self._contested.due:
            return
        state, collect = self._state, partial(self._contested.collect, self._shared.clock_ms())
        contests, losses = await self._read(collect)
        state.lost(losses, drops_repeats=self._request.handled is not None)
        for each in contests:  # their notices come only after a sync
            if each.seq > state.lanes.position(each.namespace_id):
                state.note(each.namespace_id, each.parent, each.seq, each.winner)
        self._wake.set()

    def _owing(self, lanes: Iterable[tuple[NamespaceId, int]]) -> list[tuple[NamespaceId, int]]:
        return [each for each in lanes if self._contested.owes(*each)]

    async def _read_contested(self, lanes: Sequence[tuple[NamespaceId, int]]) -> None:
        read = partial(self._contested.read, lanes, self._shared.clock_ms())
        found = await self._read_messages(read)
        self._state.contested(found, drops_repeats=self._request.handled is not None)

    async def _send(self, cache: EncodingCache | None = None) -> bool:
        """Send the pending events, with their lanes' contested slots; False when there are none."""
        state, contested = self._state, self._contested
        # After the page was read, so that the store has listed all that lost to its messages.
        await self._collect_contested()
        lanes = self._owing(state.next_slots()) if contested.owed else []
        while lanes:
            await self._read_contested(lanes)
            if (lanes := self._owing(lanes)) and (ahead := state.drain_ahead(contested.owes)):
                self._hold_events(ahead)
                await self._sink.send(ahead, {}, last=False)
        sending = self._send_pending(cache)
        del cache  # as there
        return await sending

    async def _send_pending(self, cache: EncodingCache | None = None) -> bool:
        events = self._state.drain()
        if self._missed:
            events, self._missed = [*self._missed.values(), *events], {}
        if self._start_size and self._state.live:
            self._release_start()
        self._count()
        self._hold_events(events)
        if not events:
            return False
        if self._quiet and not isinstance(events[-1], Progress | Live):
            self._end_quiet()
        sending = self._sink.send(
            events, {} if cache is None else cache, last=not self._state.unread
        )
        del cache  # a stalled subscriber would keep all that the others were sent
        await sending
        self._memory.release()
        return True

    def _hold_events(self, events: Sequence[Event | ChunkEvent]) -> None:
        size_bytes = self._sink.expansion_bytes(events)
        for each in events:
            if isinstance(each, ChunkEvent):
                size_bytes += COPIES * each.chunk.size_bytes
            elif isinstance(each, MessageEvent):
                size_bytes += _cost_bytes(each.message)
        self._memory.hold(size_bytes)

    async def _read_messages[Result](self, read: Callable[[], Result]) -> Result:
        """Read as `_read` does, with memory reserved for the messages until they are sent."""
        await self._account.charge(Price.TURN)
        await self._memory.reserve()
        return await self._shared.work.wait_and_run(read)

    async def _read[Result](self, read: Callable[[], Result]) -> Result:
        await self._account.charge(Price.TURN)
        return await self._shared.work.wait_and_run(read)


def _cost_bytes(message: StoredMessage) -> int:
    """Return the memory that a message takes until it is sent."""
    return _MESSAGE_BYTES + COPIES * len(message.blob or message.excerpt)
