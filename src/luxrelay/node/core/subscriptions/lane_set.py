"""`LaneSet`: the positions of one subscriber, and the lanes that it has still to read. Pure.

A lane's position is, in this order, that of its `LaneCursor`, the one that the request named, or
the one in its topic's shared table (`lane_table`); a lane with none is read from its oldest stored
message. A cursor is dropped as soon as it equals the shared position. A pattern has no tables, so
its cursors stay until the horizon passes them.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from heapq import nsmallest
from itertools import islice

from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus.constants import MAX_U64
from luxrelay.bus.seq_ranges import NAMED_MAX
from luxrelay.node.core.subscriptions.backlog import UnreadLanes
from luxrelay.node.core.subscriptions.lane_cursor import LaneCursor
from luxrelay.node.core.subscriptions.lane_table import LaneHead, SharedLanes
from luxrelay.node.core.subscriptions.live_chunks import LiveBatch
from luxrelay.node.core.subscriptions.losses import Losses
from luxrelay.node.core.subscriptions.values import LaneRead, Reads


class LaneSet:
    """The lanes of one subscriber.

    Args:
        positions_max: Beyond so many cursors, idle ones are dropped; their lanes may be repeated.
        named: The position and the newest timestamp, or 0, of the lanes in the request.
        ordered: Whether this is an ordered view.
        shared: The positions that replace cursors.
        horizon: Returns the horizon of a topic.
        losses: Counts the gaps that are dropped.

    """

    def __init__(
        self,
        *,
        positions_max: int,
        named: dict[NamespaceId, tuple[int, int]],
        ordered: bool,
        shared: SharedLanes,
        horizon: Callable[[NamespaceId], int],
        losses: Losses,
    ) -> None:
        self._positions_max = positions_max
        self.named = named
        """The lanes named in the request that have no cursor yet."""
        self._ordered = ordered
        self._shared = shared
        self._horizon = horizon
        self._losses = losses
        self.cursors: dict[NamespaceId, LaneCursor] = {}
        self.backlog = UnreadLanes()
        """The lanes to read from their positions."""
        self.dirty_gaps: OrderedDict[NamespaceId, None] = OrderedDict()
        """The lanes with unread messages in reported gaps."""
        self.timed: dict[NamespaceId, LaneCursor] = {}
        """The lanes that may have a timer."""
        self.horizon_ms = 0
        """The positions that are dated up to this have gone."""
        self._touched: set[NamespaceId] = set()
        """The cursors that may equal their shared positions by now."""
        self._dropped = 0
        """Cursors that have gone since the dictionaries were last copied."""

    def __len__(self) -> int:
        """How many positions it keeps."""
        return len(self.cursors) + len(self.named)

    @property
    def positions(self) -> dict[NamespaceId, int]:
        """The positions of the namespaces and the newest lanes, as many as fit one frame."""
        names = self._shared.listed(NAMED_MAX) or [*islice(reversed(self.cursors), NAMED_MAX)][::-1]
        return {name: self.position(name) for name in names}

    def position(self, name: NamespaceId) -> int:
        """Return the position of a lane."""
        if (lane := self.cursors.get(name)) is not None:
            return lane.position
        if name in self.named:
            return self.named[name][0]
        head = self._shared.head(name)
        return 0 if head is None else head.seq

    def cursor(self, name: NamespaceId, parent: NamespaceId) -> LaneCursor:
        """Return the cursor of a lane; call it before the shared table moves that lane."""
        self._touched.add(name)
        if (lane := self.cursors.get(name)) is not None:
            lane.parent = parent  # a lane without messages was taken for a topic
            return lane
        lane = self.cursors[name] = LaneCursor(name, parent, 0)
        if name in self.named:
            lane.position, lane.newest_ms = self.named.pop(name)
            self.check_for_reuse(lane)
        elif (head := self._shared.head(name)) is not None:
            lane.position, lane.newest_ms = head.seq, head.newest_ms
        else:
            lane.forgotten_ms = max(self.horizon_ms, self._shared.horizon_ms(parent))
        return lane

    def known(self, name: NamespaceId) -> LaneCursor | None:
        """Return the cursor of a lane; None if the lane has been forgotten."""
        found = self.cursors.get(name) or self._shared.head(name)
        return None if found is None else self.cursor(name, found.parent)

    # Comparing positions with heads.

    def start(self, name: NamespaceId, head: LaneHead, after: int, newest_ms: int = 0) -> None:
        """Set where a lane starts, whatever its notices have done; nothing of it was sent yet.

        Args:
            name: The lane.
            head: How far it reached before the notices.
            after: The position in the lane.
            newest_ms: The newest timestamp that the subscriber has seen of it, if it has said so.

        """
        self.named.pop(name, None)
        newest_ms = newest_ms or (head.newest_ms if after <= head.seq else 0)
        unread = after != head.seq or (after and newest_ms < head.newest_ms)
        noticed = name in self.cursors
        if not (unread or noticed) and self._shared.head(name) == head:
            return
        forgotten_ms = 0 if after else self.horizon_ms
        lane = self.cursors[name] = LaneCursor(name, head.parent, after, newest_ms, forgotten_ms)
        self._compare(lane, head)
        if noticed:
            self.check_for_reuse(lane)

    def found(self, name: NamespaceId, head: LaneHead) -> None:
        """Queue a lane whose head differs from its position."""
        if name in self.named:
            self.start(name, head, *self.named[name])
        elif name in self.cursors or self._shared.head(name):
            self._compare(self.cursor(name, head.parent), head)
        elif not 0 < head.newest_ms <= self.horizon_ms:  # or it was read and forgotten
            lane = self.cursor(name, head.parent)
            lane.newest_ms = head.newest_ms
            self._compare(lane, head)

    def _compare(self, lane: LaneCursor, head: LaneHead) -> None:
        # The head's timestamp saves a read if it is that of the only unread message.
        from_ms = head.newest_ms if lane.position + 1 == head.seq else 0
        if lane.position == head.seq:
            self._touched.add(lane.namespace_id)
        else:
            self.queue(lane, from_ms)
        if lane.newest_ms < head.newest_ms:
            self.check_for_reuse(lane, from_ms)

    # Choosing what to read.

    def queue(self, lane: LaneCursor, from_ms: int = 0) -> None:
        """Schedule a read from the position; the next message is dated ``from_ms`` or later."""
        self.backlog.add(lane.namespace_id, lane.parent, from_ms)

    def will_read(self, name: NamespaceId, seq: int) -> bool:
        """Whether a pending read covers ``seq``, so that notices of later ones can be skipped."""
        return name in self.backlog and seq > self.cursors[name].position

    def may_begin_again(self, lane: LaneCursor) -> bool:
        """Whether a newer message at or below the position shows that sequences were reused."""
        # A namespace itself has many senders, so its timestamps have no order, and an ordered view
        # takes one message for a sequence. Both start over only when all that they had is gone.
        if self._ordered or lane.namespace_id == lane.parent:
            return lane.newest_ms <= self._horizon(lane.parent)
        return True

    def check_for_reuse(self, lane: LaneCursor, from_ms: int = 0) -> None:
        """Make the next read check whether the sender reused sequences up to the position."""
        if lane.position and lane.newest_ms and self.may_begin_again(lane):
            lane.check = lane.check or (lane.position, lane.newest_ms)
            self.queue(lane, from_ms)

    def mark_gap_dirty(self, lane: LaneCursor, first: int, last: int) -> None:
        """Schedule a read of the reported gaps between two sequences."""
        if lane.gaps is not None:
            lane.gaps.mark_unread(first, last)
            self.dirty_gaps[lane.namespace_id] = None

    def mark_holes_dirty(self) -> None:
        """Schedule a read of every hole; a head does not show that one was filled."""
        for lane in self.cursors.values():
            if lane.waits_until is not None or lane.refused:
                self.queue(lane)
            if lane.has_gaps:
                self.mark_gap_dirty(lane, 1, MAX_U64)

    def next_reads(self, most: int) -> list[Reads]:
        """Take the oldest ``most`` lanes, and return their reads, topic by topic."""
        return [
            Reads(tuple(self._read(self.cursors[x], from_ms) for from_ms, x in lanes), until)
            for _, lanes, until in self.backlog.take(most)
        ]

    def _read(self, lane: LaneCursor, from_ms: int) -> LaneRead:
        self._touched.add(lane.namespace_id)
        check, lane.check, lane.gap_end = lane.check, None, None
        return LaneRead(
            namespace_id=lane.namespace_id,
            after=lane.position,
            cursor=lane.cursor,
            check=check,
            from_ms=from_ms,
        )

    def next_gap_read(self, limit: int) -> LaneRead | None:
        """Return the next read of a reported gap, or None if there is none."""
        while self.dirty_gaps:
            name = next(iter(self.dirty_gaps))
            gaps = self.cursors[name].gaps
            self._touched.add(name)
            if gaps is not None and (read := gaps.next_read(name)) is not None:
                return replace(read, limit=limit)
            del self.dirty_gaps[name]
        return None

    def put_back(self, reads: Iterable[LaneRead]) -> None:
        """Queue unanswered results of `next_reads` again."""
        for read in reads:
            lane = self.cursors[read.namespace_id]
            lane.check = read.check or lane.check
            self.queue(lane, read.from_ms)

    def postpone(self, turns: Sequence[Reads]) -> None:
        """Put whole topics back as `put_back` does; they keep their turn."""
        for turn in reversed(turns):
            self.put_back(turn.reads)
            self.backlog.serve_first(self.cursors[turn.reads[0].namespace_id].parent)

    # Dropping cursors; never during a read.

    def share(self) -> None:
        """Drop the cursors that equal the shared positions."""
        touched, self._touched = self._touched, set()
        cursors, head = self.cursors, self._shared.head
        self._drop([x for x in touched if self._is_read(x) and cursors[x].equals(head(x))])
        # Those that wait to be read cannot go; the subscription's claim limits them.
        if len(cursors) - len(self.backlog) > self._positions_max:
            idle = (x for x in cursors.values() if self._is_idle(x))
            oldest = nsmallest(self._positions_max // 8 + 1, idle, key=lambda x: x.newest_ms)
            self._losses.late += sum(x.gaps.size() for x in oldest if x.gaps is not None)
            self._drop([x.namespace_id for x in oldest])

    def forget(self, horizon_ms: int, *, positions: bool) -> None:
        """Drop the gaps, and perhaps the positions, that a horizon has passed."""
        passed = []
        for name, lane in self.cursors.items():
            if lane.gaps is not None and lane.gaps.above_ms <= horizon_ms and self._is_idle(lane):
                lane.gaps = None
                self._touched.add(name)
            if positions and 0 < lane.newest_ms <= horizon_ms and self._is_idle(lane):
                head = self._shared.head(name)
                if head is None or head.newest_ms <= horizon_ms:
                    passed.append(name)
        if positions:
            self.horizon_ms = max(self.horizon_ms, horizon_ms)
            self.named = {x: at for x, at in self.named.items() if not 0 < at[1] <= horizon_ms}
            self._drop(passed)

    def _is_read(self, name: NamespaceId) -> bool:
        return name not in self.backlog and name not in self.dirty_gaps

    def _is_idle(self, lane: LaneCursor) -> bool:
        return self._is_read(lane.namespace_id) and not lane.has_timer

    def _drop(self, names: Sequence[NamespaceId]) -> None:
        for name in names:
            del self.cursors[name]
            self.timed.pop(name, None)
            self._touched.discard(name)
        self._dropped += len(names)
        if self._dropped > len(self):  # a dict does not shrink by itself
            self.cursors, self.named, self._dropped = dict(self.cursors), dict(self.named), 0

    # The live feed.

    def continues_with(self, batch: LiveBatch, *, late: bool) -> bool:
        """Whether each chunk of a batch starts right after its lane's position.

        ``late`` says that late messages are unread. Like unread lanes, they must be sent first.
        """
        if not (self.cursors or self.named or late):
            return True
        for chunk, parent in batch.events:
            name, first, _ = chunk.slots[0]
            if (lane := self.cursors.get(name)) is None:
                if name in self.named:
                    return False
            elif (lane.position + 1, lane.parent, lane.waits_until) != (first, parent, None):
                return False
        return not (self.backlog or self.dirty_gaps or late)

    def advance(self, batch: LiveBatch) -> None:
        """Move the cursors past a batch that the live feed has written to the socket."""
        for chunk, _ in batch.events if self.cursors else ():
            name, last, _ = chunk.slots[-1]
            if (lane := self.cursors.get(name)) is not None:
                self._touched.add(name)
                lane.position, lane.partial = last, 0
                lane.newest_ms = max(lane.newest_ms, chunk.messages[-1].timestamp)

    def sent_by_feed(self, name: NamespaceId, seq: int) -> ContentId | None:
        """Return the content id that the live feed sent for a slot, if it is remembered."""
        content_id = self._shared.sent(name, seq)
        return content_id if content_id is not None and seq <= self.position(name) else None
