"""The arithmetic of ascending, disjoint ranges of sequences, for every package.

Pure functions over lists of ``(first, last)``, both inclusive, and a subscriber's record of gaps.

Source: LP-6421 §2.3; decision P25.
"""

from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Final

from luxrelay.bus.answers import SeqRange
from luxrelay.bus.header import NamespaceId

SeqRanges = Sequence[tuple[int, int]]
"""Ascending and disjoint, each with its first and last sequence."""
NAMED_MAX: Final = 4096
"""The most positions that a client sends when it subscribes; every gateway accepts as many."""
READ_MAX: Final = 65_536
"""How many messages read into gaps are remembered, to drop them if the stream brings them too."""
GAPS_MAX: Final = 1024
"""The most reported gaps of one namespace that a subscriber remembers."""


def of_seqs(seqs: Iterable[int]) -> list[tuple[int, int]]:
    """Return the ranges that consist of these sequences, which may repeat, in any order."""
    present = set(seqs)
    firsts = sorted([seq for seq in present if seq - 1 not in present])
    lasts = sorted([seq for seq in present if seq + 1 not in present])
    return list(zip(firsts, lasts, strict=True))


def union(*lists: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    """Return what is in any of them, which may be in any order; adjacent ranges are joined."""
    found: list[tuple[int, int]] = []
    for first, last in sorted(chain(*lists)):
        if found and first <= found[-1][1] + 1:
            found[-1] = found[-1][0], max(found[-1][1], last)
        else:
            found.append((first, last))
    return found


def within(ranges: Iterable[tuple[int, int]], low: int, high: int) -> list[tuple[int, int]]:
    """Return the part from ``low`` to ``high``."""
    parts = ((max(first, low), min(last, high)) for first, last in ranges)
    return [(first, last) for first, last in parts if first <= last]


def minus(ranges: Iterable[tuple[int, int]], others: SeqRanges) -> list[tuple[int, int]]:
    """Return what is in ``ranges`` and not in ``others``."""
    found, at = [], 0
    for first, last in ranges:
        start = first
        while at < len(others) and others[at][0] <= last:
            low, high = others[at]
            if start < low:
                found.append((start, low - 1))
            start = max(start, high + 1)
            if high > last:
                break
            at += 1
        if start <= last:
            found.append((start, last))
    return found


def named(ranges: Iterable[tuple[int, int]]) -> list[SeqRange]:
    """Return the ranges as `SeqRange`; plain tuples are several times cheaper to make."""
    return [SeqRange(first, last) for first, last in ranges]


def inside(ranges: SeqRanges, seq: int) -> bool:
    """Return True when a sequence lies in one of the ranges."""
    index = bisect_right(ranges, seq, key=_first) - 1
    return index >= 0 and seq <= ranges[index][1]


def without(ranges: SeqRanges, seq: int) -> list[tuple[int, int]]:
    """Return the ranges without one sequence, which may split a range in two."""
    if not inside(ranges, seq):
        return list(ranges)
    index = bisect_right(ranges, seq, key=_first) - 1
    first, last = ranges[index]
    parts = [(first, seq - 1), (seq + 1, last)]
    rest = [part for part in parts if part[0] <= part[1]]
    return [*ranges[:index], *rest, *ranges[index + 1 :]]


def gaps_begin(served_seq: int, *, row_seq: int, floor_seq: int, latest_seq: int) -> int:
    """Return the lowest sequence that counts as a gap if it is missing, on every transport.

    Sequences below the earliest message have expired, unless they are above the floor: those are
    still expected, or were thinned.

    Args:
        served_seq: Lowest sequence served; 0 when none is.
        row_seq: Lowest sequence with a row, expired or not; 0 without one.
        floor_seq: Nothing at or below it is expected.
        latest_seq: Highest sequence ever stored.
    """
    begin = served_seq or latest_seq + 1
    return begin if 0 < row_seq <= floor_seq + 1 else min(begin, floor_seq + 1)


def begins_too_early(
    from_seq: int, from_ms: int, *, earliest_seq: int, latest_seq: int, window_start_ms: int
) -> bool:
    """Return True if a query reaches back to expired messages, and so cannot be complete.

    Args:
        from_seq: The query's lower bound, exclusive.
        from_ms: Its lowest timestamp, Unix milliseconds; 0 for none.
        earliest_seq: Lowest sequence served; 0 when none is.
        latest_seq: Highest sequence ever stored.
        window_start_ms: Nothing with a later timestamp has expired, Unix milliseconds.

    Source: P23.

    """
    lowest = earliest_seq or latest_seq + 1
    return from_seq + 1 < lowest and from_ms <= max(0, window_start_ms)


@dataclass(slots=True)
class ToldGaps:
    """The reported gaps that may still be filled; a subscriber needs only a copy to resume."""

    ranges: dict[NamespaceId, list[tuple[int, int]]] = field(default_factory=dict)
    """Maps each namespace to its reported gaps, ascending; beyond `GAPS_MAX` the oldest are
    forgotten."""
    _filled: tuple[NamespaceId, int] | None = None
    _read: OrderedDict[int, None] = field(default_factory=OrderedDict, compare=False, repr=False)
    """Hashes of the last `READ_MAX` headers that the subscriber fetched to fill gaps."""

    def read(self, header: bytes) -> None:
        """Remember a message that was read from a page; the stream may still bring it."""
        self._read[hash(header)] = None
        if len(self._read) > READ_MAX:
            del self._read[next(iter(self._read))]

    def was_read(self, header: bytes) -> bool:
        """Return whether a late message of the stream was already read from a page."""
        return hash(header) in self._read

    def tell(self, namespace_id: NamespaceId, first: int, last: int) -> None:
        """Remember a gap, both ends inclusive."""
        gaps = self.ranges.setdefault(namespace_id, [])
        if gaps and first <= gaps[-1][1] + 1:  # reported again, from an earlier start
            gaps[:] = union(gaps, [(first, last)])
        else:
            gaps.append((first, last))
        del gaps[:-GAPS_MAX]

    def fill(self, namespace_id: NamespaceId, seq: int) -> bool:
        """Remove a sequence from the gaps; False unless it was in one or was the last removed."""
        gaps = self.ranges.get(namespace_id, [])
        if not inside(gaps, seq):
            return self._filled == (namespace_id, seq)  # another candidate of the slot
        self._filled = namespace_id, seq
        rest = without(gaps, seq)
        if rest:
            self.ranges[namespace_id] = rest[-GAPS_MAX:]
        else:
            del self.ranges[namespace_id]
        return True

    def close(self, namespace_id: NamespaceId, first: int, last: int) -> None:
        """Remove a range from the gaps, both ends inclusive."""
        if rest := minus(self.ranges.get(namespace_id, ()), [(first, last)]):
            self.ranges[namespace_id] = rest[-GAPS_MAX:]
        else:
            self.ranges.pop(namespace_id, None)

    def spans(self) -> Iterator[tuple[NamespaceId, int, int]]:
        """Yield namespace, first and last sequence of each gap; `fill` may be called meanwhile."""
        for namespace_id, gaps in list(self.ranges.items()):
            for first, last in list(gaps):
                yield namespace_id, first, last


def _first(part: tuple[int, int]) -> int:
    return part[0]
