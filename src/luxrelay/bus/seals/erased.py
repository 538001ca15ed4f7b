"""`DatedErasures`: which sequences of a run were erased. Pure.

A sender that begins again at 1 uses its sequences twice. So an erasure explains a missing message
only in a run of its own time.
"""

from bisect import bisect_left
from collections.abc import Iterable
from typing import NamedTuple

from luxrelay.bus import seq_ranges
from luxrelay.bus.seals.seal import SealedRun
from luxrelay.bus.seq_ranges import SeqRanges


class DatedErasure(NamedTuple):
    """Erased sequences of a lane, with the times between which their messages are dated."""

    lane: bytes
    first: int
    last: int
    oldest_ms: int
    newest_ms: int


class DatedErasures:
    """Finds them by lane, sequences and times."""

    def __init__(self, erasures: Iterable[DatedErasure] = ()) -> None:
        self._sorted = sorted(erasures)
        self._longest: dict[bytes, int] = {}
        for x in self._sorted:
            self._longest[x.lane] = max(self._longest.get(x.lane, 0), x.last - x.first)

    def of(self, run: SealedRun) -> SeqRanges:
        """Return the erased sequences of a run."""
        return self.within(run.lane, run.first, run.last, (run.oldest_ms, run.newest_ms))

    def within(self, lane: bytes, first: int, last: int, times: tuple[int, int]) -> SeqRanges:
        """Return which of some sequences were erased of messages dated between two times."""
        lowest = first - self._longest.get(lane, 0)
        start, stop = (bisect_left(self._sorted, (lane, x)) for x in (lowest, last + 1))
        oldest_ms, newest_ms = times
        found = seq_ranges.union(
            (x.first, x.last)
            for x in self._sorted[start:stop]
            if x.oldest_ms <= newest_ms and oldest_ms <= x.newest_ms
        )
        return seq_ranges.within(found, first, last)
