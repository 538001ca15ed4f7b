"""Reads several lanes together, the oldest message first: a k-way merge.

The order is that of history pages, by timestamp and then by lane, except that each lane stays in
the order of its sequences. A reader keeps only a lower bound of each lane's next timestamp. A lane
is opened when that bound is the lowest, so a page costs one seek for each lane that it needs, and
nothing for lanes that are read to their end or whose next message is newer.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from heapq import heappop, heappush
from struct import Struct
from typing import Final, NamedTuple

from luxrelay.bus import NamespaceId
from luxrelay.bus import constants as c
from luxrelay.bus.records.stored_records import may_be_pack, records_of_all
from luxrelay.node.store import layout
from luxrelay.node.store.messages import StoredMessage
from luxrelay.node.store.namespaces import NamespaceState
from luxrelay.node.store.reading.query import PageBounds, PageScan, read_predecessor, take_message
from luxrelay.node.store.slices import Slices

MergeKey = tuple[int, NamespaceId]
"""A timestamp and a lane."""
_LAST: Final[MergeKey] = c.MAX_U64 + 1, NamespaceId(b"")
_SEQ_AND_TIME: Final = Struct(f">{c.OFFSET_SEQ}xQQ")


class LaneFrom(NamedTuple):
    """Where a lane is read from."""

    from_ms: int
    """Its next message is dated no earlier. A bound that is too high only delays the lane."""
    lane: NamespaceId
    after: int
    cursor: bytes = b""
    to: int = 0
    """The last sequence to read; 0 for no bound."""
    limit: int = 0
    """Most slots of this lane in the page; the other lanes then continue. 0 for no limit."""


@dataclass(slots=True)
class LanePageEnd:
    """Where a lane's part of a merged page ended."""

    next_ms: int | None = None
    """`LaneFrom.from_ms` for the next page; None if the lane is read to its end."""
    cursor: bytes = b""
    """`LaneFrom.cursor` for the next page; set only while expired rows are passed over."""
    first_seq: int = 0
    """The lowest sequence above ``after`` that is served, in this page or later; 0 if unknown."""
    expired_seq: int = 0
    """The highest sequence that was passed over because it is past its time."""
    expired_ms: int = 0
    """The newest timestamp among those."""
    before: tuple[int, int] | None = None
    """Sequence and timestamp of the message before ``first_seq``."""


class MergedPage(NamedTuple):
    """Whole slots, marked as by `mark_regressed`; holes in a lane are passed."""

    messages: list[StoredMessage]
    ends: dict[NamespaceId, LanePageEnd]
    """Where the page ended in each lane that it opened."""


class _OpenLane:
    """An open lane, at its next row that is served."""

    __slots__ = ("before_ms", "end", "left", "order_ms", "parts", "rows", "seq", "time_ms")
    parts: layout.RowParts

    def __init__(self, rows: Iterator[tuple[bytes, bytes]], limit: int) -> None:
        self.rows, self.end, self.left = rows, LanePageEnd(), limit or c.MAX_U64
        self.seq = self.time_ms = self.order_ms = self.before_ms = 0


class Merge:
    """One page while it is being read."""

    def __init__(
        self,
        slices: Slices,
        states: Mapping[NamespaceId, NamespaceState],
        bounds: PageBounds,
        now_ms: int,
        records_max: int = c.MAX_U64,
    ) -> None:
        self._records_left = records_max
        """How many more records of packs fit; the page ends with the pack that uses them up."""
        self._slices, self._states, self._now_ms = slices, states, now_ms
        self._future_ms = now_ms + c.LIVE_TOLERANCE_MS
        self._messages_max, self._bytes_max = bounds.messages, bounds.bytes
        self._expired_left = bounds.rows
        self._scan = PageScan()
        self._slot_bounds = PageBounds(c.MAX_U64, c.MAX_U64, 0, 0, 0)
        """A slot that was begun is taken whole."""
        self._ends: dict[NamespaceId, LanePageEnd] = {}
        self._open: list[tuple[int, NamespaceId, _OpenLane]] = []

    def read(self, lanes: Sequence[LaneFrom], until: MergeKey | None) -> MergedPage:
        """Return the oldest messages of ``lanes`` that are not above ``until``."""
        unopened, heap, until = sorted(lanes, reverse=True), self._open, until or _LAST
        while not self._scan.more and (unopened or heap):
            first = unopened[-1][:2] if unopened else _LAST
            if not heap or first <= heap[0][:2]:
                self._begin(unopened.pop())
            elif heap[0][:2] > until:
                break
            else:
                _, name, lane = heappop(heap)
                self._take(name, lane, min(first, until, heap[0][:2] if heap else _LAST))
        for time_ms, _, lane in heap:
            lane.end.next_ms = time_ms
        return MergedPage(self._scan.messages, self._ends)

    def _begin(self, start: LaneFrom) -> None:
        _, name, after, cursor, to, limit = start
        state = self._states.get(name)
        if state is None or not state.messages or after >= c.MAX_U64:
            self._ends[name] = LanePageEnd()
            return
        # From the slot at the position, whose timestamp shows whether the next one has regressed.
        key = layout.slot_key(name, max(after, state.earliest))
        key = name + cursor + b"\x00" if cursor else key
        stop = layout.after(layout.slot_key(name, to) if to else name)
        lane = _OpenLane(self._slices.scan(layout.HEADERS, key, stop), limit)
        end = self._ends[name] = lane.end
        end.cursor, lane.order_ms = cursor, start.from_ms
        while self._advance(lane):
            if lane.seq <= after:
                end.before = end.before or (lane.seq, lane.time_ms)
                continue
            if end.before is None or end.expired_seq > after:
                end.before = read_predecessor(self._slices, state, lane.seq)
            end.first_seq, lane.before_ms = lane.seq, end.before[1] if end.before else 0
            heappush(self._open, (lane.order_ms, name, lane))
            break

    def _advance(self, lane: _OpenLane) -> bool:
        """Move to the next row that is served; False at the end of the lane or of the page."""
        passed = b""
        for key, value in lane.rows:
            parts = layout.row_parts(value)
            if parts[1] > self._now_ms:
                lane.parts = parts
                lane.seq, lane.time_ms = _SEQ_AND_TIME.unpack_from(parts[6])
                # One from the future goes first, or its lane would wait for every other message.
                lane.order_ms = lane.time_ms if lane.time_ms <= self._future_ms else 0
                return True
            # The next page begins with an expired row, so that it knows why those below are gone.
            if passed and self._expired_left <= 0:
                lane.end.next_ms, lane.end.cursor = lane.order_ms, passed[c.NAMESPACE_BYTES :]
                self._scan.more = True
                break
            lane.end.expired_seq, time_ms = _SEQ_AND_TIME.unpack_from(parts[6])
            passed, lane.end.expired_ms = key, max(lane.end.expired_ms, time_ms)
            self._expired_left -= 1
        return False

    def _take(self, name: NamespaceId, lane: _OpenLane, until: MergeKey) -> None:
        """Take the slots of a lane up to ``until``."""
        scan, slices, bounds, advance = self._scan, self._slices, self._slot_bounds, self._advance
        messages, last_ms = scan.messages, until[0] - (name > until[1])
        while lane.order_ms <= last_ms:
            size_bytes = scan.size_bytes + len(lane.parts[6]) + lane.parts[4]
            is_full = len(messages) >= self._messages_max or self._records_left <= 0
            if messages and (is_full or size_bytes > self._bytes_max):
                scan.more = True
                break
            seq, time_ms, lane.end.cursor = lane.seq, lane.time_ms, b""
            while lane.seq == seq:
                count = len(messages)
                take_message(slices, scan, bounds, lane.parts)
                if len(messages) > count and may_be_pack(messages[-1]):
                    self._records_left -= records_of_all(messages[-1:])
                if lane.time_ms < lane.before_ms and len(messages) > count:
                    messages[-1].regressed = True
                if not advance(lane):
                    return
            lane.before_ms, lane.left = time_ms, lane.left - 1
            if not lane.left:
                lane.end.next_ms = lane.order_ms
                return
        heappush(self._open, (lane.order_ms, name, lane))
