"""Records of what was deleted above a lane's floor: a queue's finished jobs, and erased messages.

The floor cannot pass an unfinished job, so what is deleted behind one needs a record. One row
stands for a *range* of consecutive sequences, and neighbouring ranges are joined. Between two
ranges lies a stored message or a hole, so their number follows what the queue holds, not what it
has worked. Only the names of the lanes that have ranges are in memory.

A range means what the floor means: its sequences are not expected, readers get a final gap, and a
peer's copy is refused unless it is dated after all that was deleted. A message that is stored all
the same splits the range. When the floor reaches a range, it rises past it and the row is deleted.

The rows are in the table ``default``. The key is ``released/`` ‖ lane (20) ‖ last sequence (8), so
one seek finds the range of a sequence. The value is the first sequence (8) and the newest timestamp
(8).
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from struct import Struct
from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.bus import constants as c
from luxrelay.bus.seq_ranges import inside
from luxrelay.errors import StoreError
from luxrelay.node.store import layout
from luxrelay.node.store.namespaces import NamespaceState
from luxrelay.node.store.ranges import ReleasedRange
from luxrelay.node.store.rocks import Database, RowBatch

_PREFIX: Final = layout.RELEASED_PREFIX
_VALUE: Final = Struct(">QQ")


def read_ranges(
    database: Database, lane: NamespaceId, first: int = 1, last: int = c.MAX_U64
) -> Iterator[ReleasedRange]:
    """Yield the whole ranges that overlap a range, ascending.

    Raises:
        StoreError: ``store.corrupt`` or ``store.io``.

    """
    for key, value in database.scan(layout.META, _key(lane, first), layout.after(_PREFIX + lane)):
        if len(value) != _VALUE.size:
            raise StoreError(
                "a released range cannot be read", where=key.hex(), code="store.corrupt"
            )
        lowest, newest_ms = _VALUE.unpack(value)
        if lowest > last:
            return
        yield ReleasedRange(lowest, layout.split_slot(key[len(_PREFIX) :])[1], newest_ms)


def salvage_ranges(database: Database, lane: NamespaceId) -> Iterator[ReleasedRange]:
    """Yield the ranges of a lane in a damaged database, as far as they can be read."""
    with suppress(StoreError):
        yield from read_ranges(database, lane)


def _key(lane: NamespaceId, last: int) -> bytes:
    return _PREFIX + layout.slot_key(lane, last)


class ReleasedRanges:
    """The committed ranges; any thread may read them."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self.lanes: set[NamespaceId] = set()
        """The lanes that may have ranges; no other costs a read."""

    def load(self, states: Mapping[NamespaceId, NamespaceState], *, read_only: bool) -> None:
        """Find the lanes with ranges, and delete the stale ranges above their heads."""
        database, start, end = self._database, _PREFIX, layout.after(_PREFIX)
        stale = database.batch()
        while key := next(database.keys(layout.META, start, end), None):
            lane = layout.split_slot(key[len(_PREFIX) :])[0]
            start, state = layout.after(_PREFIX + lane), states.get(lane)
            highest = 0
            if state is not None and (state.messages or state.erased or state.latest > state.floor):
                highest = state.latest
            if highest:
                self.lanes.add(lane)
            for above in database.keys(layout.META, layout.after(_key(lane, highest)), start):
                stale.delete(layout.META, above)
        if len(stale) and not read_only:
            database.write(stale)

    def within(self, lane: NamespaceId, first: int, last: int) -> Iterator[ReleasedRange]:
        """Yield the whole ranges that overlap a range, ascending."""
        if lane in self.lanes and first <= last:
            yield from read_ranges(self._database, lane, first, last)


class RangeChanges:
    """The ranges as one write batch sees them."""

    def __init__(self, committed: ReleasedRanges, batch: RowBatch) -> None:
        self._committed, self._batch = committed, batch
        self._changed: dict[NamespaceId, dict[int, ReleasedRange | None]] = {}
        """Maps a lane and a last sequence to the changed row, or to None for a deleted one."""
        self._emptied: list[NamespaceId] = []

    def at(self, lane: NamespaceId, seq: int) -> ReleasedRange | None:
        """Return the range that has a sequence."""
        return next(iter(self._within(lane, seq, seq)), None)

    def add(self, lane: NamespaceId, span: ReleasedRange) -> None:
        """Record a range, joined with those that it touches."""
        joined = [span, *self._within(lane, span.first - 1, span.last + 1)]
        for each in joined[1:]:
            self._delete(lane, each)
        firsts, lasts, times = zip(*joined, strict=True)
        self._put(lane, ReleasedRange(min(firsts), max(lasts), max(times)))

    def take_out(self, lane: NamespaceId, seq: int) -> None:
        """Split the range that has a sequence, if any, because a message is stored there."""
        if (span := self.at(lane, seq)) is not None:
            self._delete(lane, span)
            for part in (span._replace(last=seq - 1), span._replace(first=seq + 1)):
                if part.first <= part.last:
                    self._put(lane, part)

    def absorb(self, state: NamespaceState, before: NamespaceState | None) -> None:
        """Raise the floor past the ranges that it has reached, and delete them."""
        lane = state.namespace_id
        if lane not in self._committed.lanes:
            return
        same = before and (before.floor, before.earliest) == (state.floor, state.earliest)
        if same and lane not in self._changed:
            return
        while reached := self._within(lane, 1, state.floor + 1):
            # A stale range may cover stored messages, which the floor must not pass.
            if not (ranges := [x for x in reached if not x.first <= state.earliest <= x.last]):
                return
            for span in ranges:
                self._delete(lane, span)
                state.delete_to(
                    span.last, span.newest_ms, evicted=not inside(state.erased, span.last)
                )
        self._emptied.append(lane)

    def drop(self, lane: NamespaceId) -> None:
        """Delete all ranges of a lane."""
        for span in (ranges := self._within(lane, 1, c.MAX_U64)):
            self._delete(lane, span)
        self._emptied += [lane] * bool(ranges)

    def publish(self) -> None:
        """Forget the lanes whose last range the written batch has deleted."""
        for lane in self._emptied:
            with suppress(StoreError):  # the batch is written, and a needless name is harmless
                if next(self._committed.within(lane, 1, c.MAX_U64), None) is None:
                    self._committed.lanes.discard(lane)

    def _within(self, lane: NamespaceId, first: int, last: int) -> list[ReleasedRange]:
        if lane not in self._committed.lanes:
            return []
        changed = self._changed.get(lane, {})
        kept = [x for x in self._committed.within(lane, first, last) if x.last not in changed]
        return kept + [x for x in changed.values() if x and x.first <= last and first <= x.last]

    def _put(self, lane: NamespaceId, span: ReleasedRange) -> None:
        # Before the write, so that a reader that misses a message also looks for its range.
        self._committed.lanes.add(lane)
        self._changed.setdefault(lane, {})[span.last] = span
        self._batch.put(layout.META, _key(lane, span.last), _VALUE.pack(span.first, span.newest_ms))

    def _delete(self, lane: NamespaceId, span: ReleasedRange) -> None:
        self._changed.setdefault(lane, {})[span.last] = None
        self._batch.delete(layout.META, _key(lane, span.last))
