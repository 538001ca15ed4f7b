"""Short lists of a lane's sequences and timestamps, which show where a sender reused sequences.

A *descent* is a message that was stored below an older one of its lane.

A reader asks such a list for the lowest sequence that is dated after a time. So an entry is
needless beside one with a lower sequence and a later date, and both numbers ascend. A list is kept
as the bytes of its row, because every lane has one in memory.

Does no I/O.
"""

from collections.abc import Iterator
from struct import Struct
from typing import Final

DATES_MAX: Final = 16
"""Dated sequences of a lane. Beyond that the second lowest goes, so that sequence 1 stays."""
DESCENTS_MAX: Final = 8
"""Descents of a lane. Beyond that the lowest two become one, which costs a reader a longer scan."""
_ENTRY: Final = Struct(">QQ")
ENTRY_BYTES: Final = _ENTRY.size


def entries(row: bytes) -> Iterator[tuple[int, int]]:
    """Return the sequences and timestamps of a list, in ascending order."""
    return _ENTRY.iter_unpack(row)


def first_after(row: bytes, time_ms: int) -> tuple[int, int] | None:
    """Return the lowest entry that is dated after a time."""
    return next((each for each in entries(row) if each[1] > time_ms), None)


def with_date(row: bytes, seq: int, timestamp: int) -> bytes:
    """Add a message to a list in which every entry is a message's own sequence and timestamp."""
    found = _with(row, seq, timestamp)
    if len(found) > DATES_MAX:
        del found[1]
    return b"".join(_ENTRY.pack(*each) for each in found)


def with_descent(row: bytes, seq: int, timestamp: int) -> bytes:
    """Add a descent; a full list merges two entries, so a scan may begin early but never late."""
    found = _with(row, seq, timestamp)
    if len(found) > DESCENTS_MAX:
        found[:2] = [(found[0][0], found[1][1])]
    return b"".join(_ENTRY.pack(*each) for each in found)


def _with(row: bytes, seq: int, timestamp: int) -> list[tuple[int, int]]:
    found = list(entries(row))
    if any(other <= seq and other_ms >= timestamp for other, other_ms in found):
        return found
    return sorted([(seq, timestamp), *(x for x in found if x[0] < seq or x[1] > timestamp)])
