"""`RangeIndex`: finds the rows that have a sequence or a time. Pure."""

from bisect import bisect_left, insort
from collections.abc import Iterator
from struct import Struct
from typing import Final

_RANGE: Final = Struct(">QQ")


class RangeIndex:
    """Values by ranges of numbers, which may overlap and be added in any order."""

    __slots__ = ("_by_bits", "size")

    def __init__(self) -> None:
        self._by_bits: dict[int, list[bytes]] = {}
        """Sorted, and apart by their lengths, so that one long range does not widen each search."""
        self.size = 0

    def add(self, low: int, high: int, value: bytes) -> None:
        """Add the value of a range, which includes both ends."""
        entries = self._by_bits.setdefault((high - low).bit_length(), [])
        insort(entries, _RANGE.pack(low, high) + value)
        self.size += 1

    def at(self, number: int) -> Iterator[bytes]:
        """Yield the values of the ranges that include a number."""
        for bits, entries in self._by_bits.items():
            start = bisect_left(entries, _RANGE.pack(max(0, number + 1 - 2**bits), 0))
            for place in range(start, len(entries)):
                low, high = _RANGE.unpack_from(entries[place])
                if low > number:
                    break
                if number <= high:
                    yield entries[place][_RANGE.size :]
