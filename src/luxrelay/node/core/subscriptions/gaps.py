"""`ReportedGaps`: the gaps of one lane that a subscriber knows of and that may still be filled.

Messages that arrive in such a gap are not listed one by one. Only their lowest and highest sequence
are kept, and the gaps between the two are read again, so any number of them takes constant memory.
"""

from bisect import bisect_left, bisect_right
from dataclasses import dataclass, field, replace
from operator import itemgetter
from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.bus.seq_ranges import inside, without
from luxrelay.node.core.subscriptions.values import LaneRead

GAPS_MAX: Final = 1024
"""The most gaps that are remembered for one lane."""
CATCH_UP_WAIT_S: Final = 120.0
"""The longest time that a gap counts as coming because a catch-up may fill it, in seconds."""
CATCH_UP_POLL_S: Final = 1.0
"""The interval between checks of whether the catch-up has ended, in seconds."""

_Range = tuple[int, int]
"""First and last sequence; empty if the first is the greater."""


@dataclass(slots=True)
class ReportedGaps:
    """The open gaps of a lane, and which parts of them must be read again."""

    ranges: list[_Range] = field(default_factory=list)
    """Ascending and disjoint."""
    coming: list[tuple[int, int, float]] = field(default_factory=list)
    """The gaps that were reported as coming, each with the deadline for its catch-up."""
    settles_at: float | None = None
    """When `settle` is due."""
    above_ms: int = 0
    """The newest timestamp of a message directly above a gap; nothing in the gaps is newer."""
    _unread: _Range | None = None
    """Covers the messages that have arrived in gaps and are not read yet."""
    _reading: LaneRead | None = None
    """The read of one gap in that range, from its first page to its last."""
    _unread_next: _Range | None = None
    """Covers the messages that arrived during that read, which may have missed them."""

    def add_coming(self, first: int, last: int, now: float) -> None:
        """Wait for a catch-up to fill a gap."""
        self.coming.append((first, last, now + CATCH_UP_WAIT_S))
        del self.coming[:-GAPS_MAX]
        if self.settles_at is None:
            self.settles_at = now + CATCH_UP_POLL_S

    def settle(self, now: float, *, catching_up: bool) -> list[_Range]:
        """Return the unfilled parts of the coming gaps whose catch-up has ended or timed out."""
        self.settles_at = now + CATCH_UP_POLL_S
        if self._unread is not None:  # some of them are stored and not read yet
            return []
        missing: list[_Range] = []
        coming: list[tuple[int, int, float]] = []
        for first, last, until in self.coming:
            # Bisect, because both lists may have 1,024 entries and the loop runs this every second.
            begin = bisect_left(self.ranges, first, key=itemgetter(1))
            end = bisect_right(self.ranges, last, key=itemgetter(0))
            left = [(max(first, low), min(last, high)) for low, high in self.ranges[begin:end]]
            if catching_up and now < until:
                coming += [(first, last, until)] if left else []
            else:
                missing += left
        self.coming = coming
        if not coming:
            self.settles_at = None
        return missing

    def mark_unread(self, first: int, last: int) -> None:
        """Record that messages may have arrived between these sequences."""
        if self._reading is None:
            self._unread = _cover(self._unread, first, last)
        else:
            self._unread_next = _cover(self._unread_next, first, last)

    def next_read(self, namespace_id: NamespaceId) -> LaneRead | None:
        """Return the next page to read again, or None when all are read."""
        if self._reading is None:
            low, high = self._unread or (1, 0)
            gap = next((each for each in self.ranges if each[1] >= low and each[0] <= high), None)
            # A range that was read to its end is empty, but a gap may still span that end.
            if gap is not None and low <= high:
                after, to = max(gap[0], low) - 1, min(gap[1], high)
                self._reading = LaneRead(namespace_id=namespace_id, after=after, cursor=b"", to=to)
            else:
                self._unread = None
        return self._reading

    def advance(self, read: LaneRead, next_cursor: bytes) -> None:
        """Move past the page that answered ``read``."""
        if next_cursor:
            self._reading = replace(read, cursor=next_cursor, limit=0)
            return
        self._reading = None
        if self._unread is not None:
            self._unread = (max(self._unread[0], read.to + 1), self._unread[1])
        if self._unread_next is not None:
            self._unread, self._unread_next = _cover(self._unread, *self._unread_next), None

    def fill(self, seq: int) -> bool:
        """Remove a sequence from the gaps; return False if it is in none."""
        if not inside(self.ranges, seq):
            return False
        self.ranges = without(self.ranges, seq)
        return True

    def truncate(self, seq: int) -> None:
        """Remove all sequences above ``seq``."""
        self.ranges = [(first, min(last, seq)) for first, last in self.ranges if first <= seq]

    def trim(self) -> int:
        """Forget all but the newest `GAPS_MAX` gaps; return how many sequences were forgotten."""
        forgotten = self.ranges[:-GAPS_MAX]
        del self.ranges[:-GAPS_MAX]
        return sum(last - first + 1 for first, last in forgotten)

    def size(self) -> int:
        """Return the number of sequences in all gaps."""
        return sum(last - first + 1 for first, last in self.ranges)


def _cover(span: _Range | None, first: int, last: int) -> _Range:
    """Return the smallest range that contains ``span``, ``first`` and ``last``."""
    if span is None or span[0] > span[1]:
        return first, last
    return min(span[0], first), max(span[1], last)
