"""`DatedErasures`: which sequences of a run were erased. Pure.

A sender that begins again at 1 uses its sequences twice. So an erasure explains a missing message
only in a run of its own time.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable
from typing import NamedTuple

from luxrelay.bus import seq_ranges
from luxrelay.bus._seals.seal import SealedRun
from luxrelay.bus.seq_ranges import SeqRanges


class DatedErasure(NamedTuple):
    """Erased sequences of a lane, with the times between which their messages are dated."""

    lane: bytes
    first: int
    last: int
    oldest_ms: int
    newest_ms: int


class DatedErasures:
    """Those of one topic and day."""

    def __init__(self, erasures: Iterable[DatedErasure] = ()) -> None:
        self._sorted = sorted(erasures)
        self._longest: dict[bytes, int] = {}
        for x in self._sorted:
            self._longest[x.lane] = max(self._longest.get(x.lane, 0), x.last - x.first)

    def of(self, run: SealedRun) -> SeqRanges:
        """Return the erased sequences of a run."""
        lowest = run.first - self._longest.get(run.lane, 0)
        start, stop = (bisect_left(self._sorted, (run.lane, x)) for x in (lowest, run.last + 1))
        found = seq_ranges.union(
            (x.first, x.last)
            for x in self._sorted[start:stop]
            if x.oldest_ms <= run.newest_ms and run.oldest_ms <= x.newest_ms
        )
        return seq_ranges.within(found, run.first, run.last)
