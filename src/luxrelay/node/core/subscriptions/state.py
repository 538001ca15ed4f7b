"""`SubscriptionMachine`: decides what one subscriber reads and is sent, without I/O.

Its driver, `SubscriptionDriver`, reads the pages that it asks for and sends what `drain` returns.

The store is the log. A lane's position is the sequence up to which everything was sent. Replay and
live delivery are the same loop: read what is above the position, send it, move the position. A
commit notice only queues the lane. So nothing is lost or repeated where replay meets live
delivery, and a slow subscriber costs no memory: it reads later.

*Order.* Each lane is sent ascending by sequence, the candidates of a slot together and ordered by
content id. The lanes of a topic are merged by timestamp, and topics take turns (`backlog`). A lane
that waits leaves the merge. `ordered_view` has the stricter rules for validators.

*Gaps.* A message above a missing one waits until ``gap_wait_ms`` after it was received. Then the
gap is reported and the lane continues, because a slow link must not stop new messages. While a
catch-up may fill the gap it is reported as coming; what remains is reported as missing when the
catch-up ends, or after ``CATCH_UP_WAIT_S``. A gap below the namespace's floor, or one that a queue
has released, is reported at once. No later message reveals a gap at the end of a lane, so what
peers have beyond it is reported once the lane is read; their claim moves no position.

*Late messages.* A message that arrives in a reported gap (`gaps`) is sent out of order, marked as
late. So is another candidate for one of the last ``RECENT_MAX`` slots (`late`). Positions do not go
back: a subscriber that was away finds these messages by querying the gap. The losers of
slots, and winners that came too late for all this, are sent from the store's list (`contested`).

*Reused sequences.* A lane's newest timestamp is kept beside its position. When an unknown message
is stored at or below the position, and on a resume with a timestamp, the next read also checks
whether it is newer. If so, the subscriber gets an event and the lane is rewound to the last
unchanged sequence.

*Filters.* A subscriber may choose senders, a rate, and whether it gets blobs (`outbox`). A rate
delays messages and drops none. With ``blobs="later"``, a message that was sent without its blob is
sent again when the blob arrives.

*Progress.* The driver gives a time once it has the notices of all that was stored by then.
`Progress` follows when nothing is left to read, and stays before any message that waits.

*Limits.* No lane is left out; `lane_set` says when a position is dropped. The other limits are
``GAPS_MAX`` reported gaps a lane, ``RECENT_MAX`` slots, ``LATE_MAX`` late messages and
``AWAITED_MAX`` blobs. What exceeds them is counted and reported (`losses`).

Source: LP-6411 §2.2, §2.3, §3.2; LP-6420 §8.1; LP-6421 §2.3; 20-38 to 20-40; G27, H16, H18, P23,
P24, P25, J6, J11.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from heapq import merge
from itertools import pairwise

from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus.answers import DisplacedLoss, Gap
from luxrelay.bus.constants import MAX_U64
from luxrelay.bus.model.events import Beyond, Displaced, Live, Progress, Waiting
from luxrelay.bus.model.requests import PATTERN_LANES_MAX
from luxrelay.bus.seq_ranges import inside
from luxrelay.node.core.subscriptions import slot_order
from luxrelay.node.core.subscriptions.contested import Contested
from luxrelay.node.core.subscriptions.gaps import ReportedGaps
from luxrelay.node.core.subscriptions.lane_cursor import LaneCursor
from luxrelay.node.core.subscriptions.lane_set import LaneSet
from luxrelay.node.core.subscriptions.lane_table import SharedLanes
from luxrelay.node.core.subscriptions.late import LateMessages
from luxrelay.node.core.subscriptions.live_chunks import ChunkEvent, LiveBatch, LiveChunk
from luxrelay.node.core.subscriptions.losses import Losses
from luxrelay.node.core.subscriptions.ordered_view import OrderedView, too_late
from luxrelay.node.core.subscriptions.outbox import SubscriberOutbox
from luxrelay.node.core.subscriptions.values import (
    EVERYTHING,
    Event,
    Filter,
    InOrder,
    LaneRead,
    MergedPages,
    ReadPage,
    Reads,
)
from luxrelay.node.store import StoredMessage
from luxrelay.node.store.reading.merge import MergeKey


class SubscriptionMachine:
    """The state of one subscription. It has no lanes until the driver adds them to `lanes`.

    Args:
        gap_wait_ms: How long a message waits for a missing one below it.
        begin: The positions in the request; a lane that is found later starts at its entry.
        in_order: Makes this an ordered view, and validates its messages.
        wanted: The subscriber's filter.
        expects: Whether a catch-up of a parent is running or due, and so may fill its lanes' gaps.
        timestamps: The newest timestamp that the subscriber has seen, for lanes in ``begin``.
        shared: The positions that replace the subscriber's own.
        positions_max: See `LaneSet`.
        horizon: Returns the horizon of a topic.
        is_contested: Whether a stored message of a lane has lost its slot to another.

    """

    def __init__(
        self,
        *,
        gap_wait_ms: int,
        begin: Mapping[NamespaceId, int] | None = None,
        in_order: InOrder | None = None,
        wanted: Filter = EVERYTHING,
        expects: Callable[[NamespaceId], bool] = lambda _: False,
        timestamps: Mapping[NamespaceId, int] | None = None,
        shared: SharedLanes | None = None,
        positions_max: int = PATTERN_LANES_MAX,
        horizon: Callable[[NamespaceId], int] = lambda _: 0,
        is_contested: Callable[[NamespaceId], bool] = lambda _: False,
    ) -> None:
        self._losses = Losses()
        self._begin, times = begin or {}, timestamps or {}
        self.lanes = LaneSet(
            positions_max=positions_max,
            named={x: (seq, times.get(x, 0)) for x, seq in self._begin.items() if seq},
            ordered=in_order is not None,
            shared=shared or SharedLanes({}, lanes=True),
            horizon=horizon,
            losses=self._losses,
        )
        self._is_contested = is_contested
        self._late = LateMessages(self._losses)
        self._outbox = SubscriberOutbox(wanted, self._late)
        self._view = None if in_order is None else OrderedView(in_order, self._outbox, gap_wait_ms)
        self._gap_wait_ms = gap_wait_ms
        self._expects = expects
        self._wants_all = wanted == EVERYTHING
        self.takes_batches = in_order is None and wanted in {EVERYTHING, Filter(blobs="later")}
        """Every message passes unchanged, provided that its blob is stored."""
        self.not_carried: frozenset[NamespaceId] = frozenset()
        """The namespaces that the relay does not host; the driver sets it before the first page."""
        self._missing_ends: dict[NamespaceId, tuple[int, int]] = {}
        """Maps each lane to the unreported range at its end that only peers have."""
        self.replaying = False
        """Keeps `Live` back, because the driver has contested slots to send first."""
        self.searching = False
        """Keeps `Live` and `Progress` back, because the driver has lanes to find first."""
        self.live = False
        self.progress: Progress | None = None
        """The notice of progress to send once everything noticed so far has been sent."""

    @property
    def unread(self) -> bool:
        """Whether anything is left to read."""
        return bool(self.lanes.backlog or self.lanes.dirty_gaps or self._late.queue)

    def unknown(self, lanes: Iterable[NamespaceId]) -> None:
        """Report lanes in which the subscriber has a position and the relay has no messages."""
        self._outbox.events += [Beyond(lane, 0, self._begin[lane]) for lane in lanes]

    def continues_with(self, batch: LiveBatch) -> bool:
        """Whether a batch is exactly what must be sent next; ask only if `takes_batches`."""
        if not (batch.complete or self._wants_all):
            return False
        return self.lanes.continues_with(batch, late=bool(self._late.queue))

    # Notices.

    def note(
        self,
        name: NamespaceId,
        parent: NamespaceId,
        seq: int,
        content_id: ContentId,
        timestamp: int = 0,
    ) -> None:
        """Handle the notice of a stored message; its lane is followed from now on."""
        lanes = self.lanes
        lane = lanes.cursor(name, parent)
        if seq > lane.position:
            if lane.gap_end is not None and seq > lane.gap_end:
                return  # the read after the wait for the gap finds it
            if lane.waiting is None or seq == lane.waiting[0]:
                lanes.queue(lane, timestamp if seq == lane.position + 1 else 0)
        elif lane.gaps is not None and inside(lane.gaps.ranges, seq):
            lanes.mark_gap_dirty(lane, seq, seq)
        elif not (sent := self._sent(name, seq)):
            lanes.check_for_reuse(lane)
        elif content_id in sent or content_id in self._late.queue:
            return
        elif timestamp > lane.newest_ms and self._began_again(lane):
            lanes.check_for_reuse(lane)
        else:
            self._late.add_candidate(content_id)

    def _began_again(self, lane: LaneCursor) -> bool:
        """Whether a newer message in a sent slot has followed a deleted one, not displaced it."""
        return self.lanes.may_begin_again(lane) and not self._is_contested(lane.namespace_id)

    def lacks(self, namespace_id: NamespaceId, first: int, last: int) -> None:
        """Handle the notice that peers have sequences at a lane's end which the relay lacks."""
        self._missing_ends[namespace_id] = first, last

    def __len__(self) -> int:
        """How many positions it keeps."""
        return len(self.lanes) + len(self._missing_ends)

    @property
    def awaits_blobs(self) -> bool:
        """Whether `blob_came` has any effect."""
        return self._outbox.later_blobs

    def blob_came(self, content_id: ContentId) -> None:
        """Handle the notice that the blob of a stored message has arrived."""
        if self.awaits_blobs:
            self._late.blob_arrived(content_id)

    def displaced(self, events: Iterable[Displaced]) -> None:
        """Forward the displacements of messages that the subscriber may have received."""
        self._outbox.events += [each for each in events if self._may_have_received(each)]

    def lost(self, losses: Sequence[DisplacedLoss], *, drops_repeats: bool) -> None:
        """Report the displaced messages that were dropped."""
        if drops_repeats:
            self._outbox.events += [each.gap for each in losses]
        else:  # such a client passes over a gap below its position
            self._losses.late += len(losses)

    def contested(self, found: Iterable[Contested], *, drops_repeats: bool) -> None:
        """Send the contents of contested slots, each ahead of its lane's higher sequences."""
        outbox = self._outbox
        waiting = outbox.take()
        for each in found:
            if self._may_lack(each, drops_repeats=drops_repeats):
                outbox.add_message(each.message, each.parent, late=True, contested=True)
                outbox.recent.add(each.message.header)
        outbox.events = slot_order.merged(waiting, outbox.take())

    def next_slots(self) -> list[tuple[NamespaceId, int]]:
        """Return each lane that has messages to send, with their highest sequence."""
        return slot_order.last_slots(self._outbox.events)

    def drain_ahead(self, owes: Callable[[NamespaceId, int], bool]) -> list[Event | ChunkEvent]:
        """Remove and return the events ahead of the first message that has to wait for a slot."""
        ahead, self._outbox.events = slot_order.split(self._outbox.take(), owes)
        return ahead

    def passed(self, name: NamespaceId) -> int:
        """Return the sequence above which a lane is still to be read."""
        lane = self.lanes.cursors.get(name)
        is_unread = name in self.lanes.backlog or (lane is not None and lane.waits_until)
        return self.lanes.position(name) if is_unread or self.searching else MAX_U64

    def _may_lack(self, contested: Contested, *, drops_repeats: bool) -> bool:
        message = contested.message
        name, seq = message.namespace_id, message.seq
        # It is listed again with its blob.
        if message.blob is None and not message.excerpt and self.awaits_blobs:
            return False
        if contested.winner and seq > self.lanes.position(name):  # it comes in its place
            return False
        # A client that drops repeats must learn both contents, or it would not name them later.
        return drops_repeats or message.header.content_id not in self._sent(name, seq)

    def _may_have_received(self, event: Displaced) -> bool:
        name, seq = event.namespace_id, event.seq
        if seq <= self._begin.get(name, 0):  # in an earlier subscription
            return True
        if sent := self._sent(name, seq):
            return event.content_id in sent
        lane = self.lanes.cursors.get(name)
        return seq <= max(self.lanes.position(name), lane.rewound_from if lane else 0)

    def look_everywhere(self) -> None:
        """Read the holes and the awaited blobs again, because notices were dropped."""
        self.lanes.mark_holes_dirty()
        self._late.queue_awaited()

    def _sent(self, namespace_id: NamespaceId, seq: int) -> tuple[ContentId, ...]:
        """Return the remembered content ids that the driver or the live feed sent for a slot."""
        own = self._outbox.recent.of(namespace_id, seq)
        shared = self.lanes.sent_by_feed(namespace_id, seq)
        return own if shared is None else (*own, shared)

    # What the driver must read.

    def may_read(self, now: float) -> bool:
        """Whether a lane or a reported gap is unread, and the rate allows a message now.

        Before the next `drain`, pass each of `LaneSet.next_reads` to `merged`, `chunks` or
        `LaneSet.postpone`.
        """
        return bool(self.lanes.backlog or self.lanes.dirty_gaps) and not self._outbox.must_wait(now)

    @property
    def allowance(self) -> int:
        """How many messages the rate allows the next read; 0 for no limit."""
        return self._outbox.allowance()

    def next_late(self) -> list[ContentId]:
        """Return the content ids to read: late candidates, and messages whose blobs arrived."""
        return self._late.take()

    def takes_chunks(self, turn: Reads) -> bool:
        """Whether `chunks` may answer: no read has a cursor or a check, and there is no rate."""
        plain = self._view is None and not self.allowance
        return plain and not any(each.cursor or each.check for each in turn.reads)

    # What the driver has read.

    def late(
        self,
        wanted: Sequence[ContentId],
        messages: Sequence[StoredMessage],
        missing: Sequence[ContentId],
    ) -> bool:
        """Send the late messages that were read; return whether to read more of them.

        Args:
            wanted: The result of `next_late`.
            messages: Those that the store returned.
            missing: Those that it no longer has. The rest did not fit and is queued again.

        """
        answered, outbox = set(missing), self._outbox
        for message in messages:
            content_id = message.header.content_id
            answered.add(content_id)
            if (lane := self.lanes.known(message.namespace_id)) is None:
                self._late.drop(content_id)
                continue
            sent = content_id in self._sent(message.namespace_id, message.seq)
            outbox.recent.add(message.header)
            lane.newest_ms = max(lane.newest_ms, message.timestamp)
            if content_id in self._late.awaited:
                outbox.add_completion(message, lane.parent)
            elif self._view is not None:
                outbox.events.append(too_late(message))
            elif not sent:
                outbox.add_message(message, lane.parent, late=True)
        self._late.queue.extendleft(each for each in reversed(wanted) if each not in answered)
        return bool(answered) and bool(self._late.queue)

    def chunks(self, turn: Reads, chunks: Sequence[LiveChunk]) -> bool:
        """Send the chunk behind each position; False if they do not show which message is next."""
        lanes = [self.lanes.cursors[each.namespace_id] for each in turn.reads]
        found = [(chunk, lane) for chunk, lane in zip(chunks, lanes, strict=True) if chunk.messages]
        if len(lanes) > 1 or turn.until:
            newest = (max(map(_key, chunk.messages)) for chunk, _ in found)
            if any(chunk.more for chunk in chunks) or (
                turn.until and any(x > turn.until for x in newest)
            ):
                return False
            found.sort(key=lambda each: _key(each[0].messages[0]))
        apart = (_key(a.messages[-1]) < _key(b.messages[0]) for (a, _), (b, _) in pairwise(found))
        if self._wants_all and all(apart):
            for chunk, lane in found:
                self._outbox.events.append(ChunkEvent(chunk, lane.parent))
                self._outbox.recent.add_chunk(chunk)
                lane.position, lane.partial = chunk.slots[-1][1], 0
                lane.newest_ms = max(lane.newest_ms, chunk.messages[-1].timestamp)
        else:
            for message in merge(*(chunk.messages for chunk, _ in found), key=_key):
                self._send_next(self.lanes.cursors[message.namespace_id], message, whole=True)
        for chunk, lane in zip(chunks, lanes, strict=True):
            lane.waits_until = None
            if chunk.more:
                self.lanes.queue(lane)
        return True

    def merged(self, turn: Reads, found: MergedPages, now: float, now_ms: int) -> None:
        """Send the messages of several lanes.

        Args:
            turn: The request.
            found: The store's answer.
            now: Monotonic seconds.
            now_ms: Unix milliseconds, the clock of ``received_at``.

        """
        cursors, pages = self.lanes.cursors, dict(found.pages)
        self.lanes.put_back(each for each in turn.reads if each.namespace_id not in pages)
        for name, page in found.pages.items():
            if page.unchanged is None:
                _close_slot(cursors[name], page.first_seq)
                cursors[name].cursor = page.next_cursor if page.next_ms is not None else b""
            else:
                self._rewind(cursors[name], page.unchanged)
                del pages[name]
        for message in found.messages:
            name = message.namespace_id
            if name in pages and not self._send(cursors[name], message, pages[name], now, now_ms):
                del pages[name]  # it waits, and holds up no other
        for name, page in pages.items():
            self._finish_page(cursors[name], page)

    def skip_deleted(self, read: LaneRead, page: ReadPage) -> bool:
        """Report what is gone below a merged lane's messages; return whether there is any."""
        lane = self.lanes.cursors[read.namespace_id]
        last = page.first_seq - 1 if page.first_seq else page.floor
        self._outbox.events += lane.skip_deleted(page, last)
        return lane.position > read.after

    def page(self, read: LaneRead, page: ReadPage, now: float, now_ms: int) -> None:
        """Send a page of one lane, of an archive or of a reported gap; arguments as in `merged`."""
        lane, messages = self.lanes.cursors[read.namespace_id], page.messages
        if read.to:
            self._send_gap_page(lane, read, page)
            return
        split = bool(page.next_cursor) and bool(messages) and self._view is None
        if split and messages[0].seq != messages[-1].seq:
            # The last slot may have more candidates, so leave all of it to the next page.
            messages = [each for each in messages if each.seq != messages[-1].seq]
            split, page = False, page._replace(next_cursor=b"", next_ms=0)
        _close_slot(lane, messages[0].seq if messages else 0)
        lane.cursor = b""
        if all(self._send(lane, each, page, now, now_ms, whole=not split) for each in messages):
            lane.cursor = page.next_cursor or lane.cursor
            self._finish_page(lane, page)

    def _rewind(self, lane: LaneCursor, seq: int) -> None:
        self._outbox.events.append(Beyond(lane.namespace_id, seq, lane.position, anew=True))
        lane.rewind(seq)
        self.lanes.queue(lane)

    def _send_gap_page(self, lane: LaneCursor, read: LaneRead, page: ReadPage) -> None:
        """Send the messages that arrived in a reported gap, each content once."""
        assert lane.gaps is not None
        for message in page.messages:
            sent = self._sent(message.namespace_id, message.seq)
            if lane.gaps.fill(message.seq) or (sent and message.header.content_id not in sent):
                self._outbox.add_message(message, lane.parent, late=True)
                self._outbox.recent.add(message.header)
                lane.newest_ms = max(lane.newest_ms, message.timestamp)
        lane.gaps.advance(read, page.next_cursor)
        if not page.next_cursor:
            self._losses.late += lane.gaps.trim()

    def _send(
        self,
        lane: LaneCursor,
        message: StoredMessage,
        page: ReadPage,
        now: float,
        now_ms: int,
        *,
        whole: bool = True,
    ) -> bool:
        """Send a message of a page; return False if the lane must wait."""
        if self._view is not None:
            goes_on = self._view.send(lane, message, page, now, now_ms)
        elif goes_on := (
            message.header.seq <= lane.position + 1
            or self._skip_gap(lane, message, page, now, now_ms)
        ):
            self._send_next(lane, message, whole=whole)
            lane.waits_until = None
        if not goes_on:
            lane.cursor, self.lanes.timed[lane.namespace_id] = b"", lane
        return goes_on

    def _send_next(self, lane: LaneCursor, message: StoredMessage, *, whole: bool) -> None:
        """Send a message in order; ``whole`` is false if its slot may go on in the next page."""
        header = message.header
        seq = header.seq
        if seq > lane.position or header.content_id not in self._sent(header.namespace_id, seq):
            self._outbox.add_message(message, lane.parent)
            self._outbox.recent.add(header)
        if header.timestamp > lane.newest_ms:  # noqa: PLR1730  as below
            lane.newest_ms = header.timestamp
        if not whole:
            lane.partial = seq
            return
        lane.partial = 0
        if seq > lane.position:  # noqa: PLR1730  max costs ten times as much, for each delivery
            lane.position = seq

    def _finish_page(self, lane: LaneCursor, page: ReadPage) -> None:
        """Schedule the next page; after the last, compare the position with floor and head."""
        if page.next_cursor or page.next_ms is not None:
            self.lanes.queue(lane, page.next_ms or 0)
            return
        lane.waits_until, lane.cursor, latest = None, b"", page.latest_seq
        self._outbox.events += lane.skip_deleted(page, max(page.floor, latest or 0))
        if latest is None or latest >= lane.position or lane.beyond:
            return
        # A commit's rows can be read, and sent, a moment before its head is published.
        if not self._sent(lane.namespace_id, lane.position):
            # The position comes from another relay, or from this one before it lost its store.
            lane.beyond = True
            self._outbox.events.append(Beyond(lane.namespace_id, latest, lane.position))

    def _skip_gap(
        self, lane: LaneCursor, above: StoredMessage, page: ReadPage, now: float, now_ms: int
    ) -> bool:
        """Report and skip the gap below a message; return False if the lane must still wait."""
        last = above.seq - 1
        self._outbox.events += lane.skip_deleted(page, last)
        if lane.position == last:
            return True
        if lane.start_waiting(now, now_ms, above.received_at, self._gap_wait_ms) > now:
            lane.gap_end = last
            return False
        while lane.position < last:
            span = lane.next_released(page)
            self._skip_missing(lane, min(last, span.first - 1) if span else last, above, now)
            self._outbox.events += lane.skip_deleted(page, last)
        return True

    def _skip_missing(self, lane: LaneCursor, last: int, above: StoredMessage, now: float) -> None:
        first, gaps = lane.position + 1, lane.gaps or ReportedGaps()
        lane.gaps, gaps.above_ms = gaps, max(gaps.above_ms, above.timestamp)
        if coming := self._expects(lane.parent):
            gaps.add_coming(first, last, now)
            self.lanes.timed[lane.namespace_id] = lane
        self._outbox.events.append(lane.skip_to(last, "coming" if coming else "missing"))
        gaps.ranges.append((first, last))
        if lane.namespace_id in self.lanes.backlog:  # a message arrived after the page was read
            self.lanes.mark_gap_dirty(lane, first, last)
        self._losses.late += gaps.trim()

    # Timers and output.

    def wake_at(self) -> float | None:
        """Return when `wake` must be called, in monotonic seconds."""
        lanes = self.lanes
        lanes.timed = {name: lane for name, lane in lanes.timed.items() if lane.has_timer}
        times = [x.waits_until for name, x in lanes.timed.items() if name not in lanes.backlog]
        times += [x.gaps.settles_at for x in lanes.timed.values() if x.gaps is not None]
        if lanes.backlog or lanes.dirty_gaps:
            times.append(self._outbox.ready_at())
        return min((at for at in times if at is not None), default=None)

    def wake(self, now: float) -> None:
        """Report the gaps that a catch-up left unfilled; read the lanes whose wait has ended."""
        for name, lane in self.lanes.timed.items():
            gaps, parent = lane.gaps, lane.parent
            if gaps is not None and gaps.settles_at is not None and gaps.settles_at <= now:
                missing = gaps.settle(now, catching_up=self._expects(parent))
                self._outbox.events += [Gap(name, *x, "missing", parent_id=parent) for x in missing]
            if lane.waits_until is not None and lane.waits_until <= now:
                self.lanes.queue(lane)

    def drain(self) -> list[Event | ChunkEvent]:
        """Remove and return the events to send, in order. Never call it during a read."""
        lanes, events = self.lanes, self._outbox.events
        behind = bool(lanes.backlog) or self.searching
        if self._missing_ends and (self.live or not behind):
            self._report_missing_ends()
        if self.progress is not None and not (self.unread or behind or self.replaying):
            waiting = (x.waits_since_ms - 1 for x in lanes.timed.values() if x.waits_until)
            complete_ms = min([self.progress.complete_ms, *waiting])
            events.append(replace(self.progress, complete_ms=complete_ms))
            self.progress = None
        if not (self.live or behind or self.replaying or self.progress):
            self.live = True
            events.append(Live(lanes.positions, self.not_carried))
        if (dropped := self._losses.report()) is not None:
            events.append(dropped)
        self._outbox.events = []
        lanes.share()
        return events

    def _report_missing_ends(self) -> None:
        """Report what only peers have, for the lanes that are read to the end of the store."""
        lanes = self.lanes
        for name, (first, last) in list(self._missing_ends.items()):
            lane = lanes.cursors.get(name)
            if name in lanes.backlog or (lane and lane.waits_until):
                continue
            del self._missing_ends[name]
            position = lanes.position(name) or (0 if lane else first - 1)
            if last > position:
                self._outbox.events.append(Waiting(name, position + 1, last))


def _key(message: StoredMessage) -> MergeKey:
    return message.timestamp, message.namespace_id


def _close_slot(lane: LaneCursor, next_seq: int) -> None:
    """Pass a slot that was sent in part, unless the next message is of it."""
    if lane.partial and lane.partial != next_seq:
        lane.position, lane.partial = max(lane.position, lane.partial), 0
