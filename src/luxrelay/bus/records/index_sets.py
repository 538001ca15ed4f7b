"""Sets of a pack's records as numbers, in which bit ``i`` stands for index ``i``. No I/O."""

from collections.abc import Iterable, Sequence
from itertools import compress, count
from typing import Final

_FLAGS: Final = bytes.maketrans(b"01", b"\0\1")
_ONE: Final = ord("1")
_MANY: Final = 64
"""From so many indexes on, setting digits costs less than making a long number for each."""


def bits_of(indexes: Iterable[int]) -> int:
    """Return the set of some indexes."""
    if isinstance(indexes, range) and indexes.step == 1:
        return ((1 << len(indexes)) - 1) << indexes.start
    if isinstance(indexes, list | dict) and len(indexes) >= _MANY:
        digits = bytearray(b"0" * (max(indexes) + 1))
        for index in indexes:
            digits[index] = _ONE
        return int(digits[::-1], 2)
    bits = 0
    for index in indexes:
        bits |= 1 << index
    return bits


def first_index(bits: int) -> int:
    """Return the lowest index of a set that is not empty."""
    return (bits & -bits).bit_length() - 1


def indexes_of(bits: int) -> Sequence[int]:
    """Return the indexes of a set, ascending."""
    if not bits:
        return ()
    first = first_index(bits)
    if first + bits.bit_count() == bits.bit_length():
        return range(first, bits.bit_length())
    flags = f"{bits >> first:b}"[::-1].encode().translate(_FLAGS)
    return list(compress(count(first), flags))


def lowest(bits: int, most: int) -> int:
    """Return a set without the indexes beyond its ``most`` lowest."""
    return bits if bits.bit_count() <= most else bits & ((1 << indexes_of(bits)[most]) - 1)
