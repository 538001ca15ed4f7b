"""Ranges of a lane's sequences: those stored beyond its contiguous head, and those released.

Held ranges are disjoint, never adjacent, and sorted. There is at most one per stored message, so
``max_storage_bytes`` bounds their number. Adding costs O(log ranges) and one list insertion.

Does no I/O.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from typing import NamedTuple


class ReleasedRange(NamedTuple):
    """Consecutive sequences of a lane that were finished and deleted."""

    first: int
    last: int
    newest_ms: int
    """None of their messages is dated later."""


def spans(ranges: Iterable[ReleasedRange]) -> list[tuple[int, int]]:
    """Return the first and the last sequence of each range."""
    return [(span.first, span.last) for span in ranges]


class HeldRanges:
    """A set of sequence numbers as sorted ranges ``[first, last]``."""

    __slots__ = ("_firsts", "_lasts")

    def __init__(self) -> None:
        self._firsts: list[int] = []
        self._lasts: list[int] = []

    def __bool__(self) -> bool:
        return bool(self._firsts)

    def __contains__(self, seq: int) -> bool:
        at = bisect_right(self._firsts, seq) - 1
        return at >= 0 and seq <= self._lasts[at]

    def ranges(self) -> list[tuple[int, int]]:
        """Return the ranges in ascending order."""
        return list(zip(self._firsts, self._lasts, strict=True))

    def copy(self) -> HeldRanges:
        """Return an independent copy."""
        twin = HeldRanges()
        twin._firsts = self._firsts.copy()
        twin._lasts = self._lasts.copy()
        return twin

    def add(self, seq: int) -> None:
        """Hold ``seq``, joined to the ranges it touches."""
        firsts, lasts = self._firsts, self._lasts
        at = bisect_right(firsts, seq)
        if at and seq <= lasts[at - 1]:
            return
        joins_before = at > 0 and lasts[at - 1] + 1 == seq
        joins_after = at < len(firsts) and firsts[at] == seq + 1
        if joins_before and joins_after:
            lasts[at - 1] = lasts.pop(at)
            del firsts[at]
        elif joins_before:
            lasts[at - 1] = seq
        elif joins_after:
            firsts[at] = seq
        else:
            firsts.insert(at, seq)
            lasts.insert(at, seq)

    def add_range(self, first: int, last: int) -> None:
        """Hold a range, joined to the ranges it touches."""
        firsts, lasts = self._firsts, self._lasts
        start, stop = bisect_left(lasts, first - 1), bisect_right(firsts, last + 1)
        if start < stop:
            first, last = min(first, firsts[start]), max(last, lasts[stop - 1])
        firsts[start:stop], lasts[start:stop] = [first], [last]

    def prepend(self, first: int, last: int) -> None:
        """Hold a range that lies below all others and touches none."""
        self._firsts.insert(0, first)
        self._lasts.insert(0, last)

    def take_from(self, head: int) -> int:
        """Remove the ranges that begin at or below ``head + 1``; return the new contiguous head."""
        taken = 0
        while taken < len(self._firsts) and self._firsts[taken] <= head + 1:
            head = max(head, self._lasts[taken])
            taken += 1
        del self._firsts[:taken]
        del self._lasts[:taken]
        return head

    def gaps(self, first: int, last: int, limit: int) -> list[tuple[int, int]]:
        """Return the lowest ``limit`` maximal gaps within ``[first, last]``."""
        found: list[tuple[int, int]] = []
        at = bisect_left(self._lasts, first)
        while first <= last and len(found) < limit:
            if at == len(self._firsts):
                found.append((first, last))
                break
            if first < self._firsts[at]:
                found.append((first, min(self._firsts[at] - 1, last)))
            first = self._lasts[at] + 1
            at += 1
        return found
