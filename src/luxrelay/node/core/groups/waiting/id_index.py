"""`IdIndex`: finds the rows of a group's file that may have an id; it is never saved.

Ids are hashes, so a B-tree would write a page for each. This index is a few sorted arrays instead,
called *segments*, which are merged as they grow. An entry has 40 bits that stand for an id, and the
low 24 bits of its row's number. It is only a hint, and the caller checks the row. So a deleted row
needs no change here, except to free room.

Large segments are mapped from files without a name, which the system can drop from memory.
"""

import mmap
import secrets
import sys
import tempfile
from array import array
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import numpy as np
from numpy.typing import NDArray

from luxrelay.node.core.groups.values import ID_KEY_BYTES

IN_MEMORY_MAX: Final = 32_768
"""The entries of the largest segment that stays in memory, unless the disk refuses its file."""
SEGMENT_MAX: Final = 4 * 1024 * 1024
"""No merge makes a segment with more entries, which bounds its time and its memory."""
ROWS_MAX: Final = 1 << 24
"""The row numbers of one segment are less than this far apart."""
_ROW_BITS: Final = np.uint64(ROWS_MAX - 1)
_GROWTH: Final = 4
"""A segment is merged with the next one unless it is more than this many times as large."""

type _Entries = NDArray[np.uint64]


@dataclass(slots=True)
class _Segment:
    first_row: int
    entries: _Entries
    deleted_rows: array[int] = field(default_factory=lambda: array("I"))
    deleted_entries: int = 0

    def live_entries(self) -> _Entries:
        if not self.deleted_entries:
            return self.entries
        is_deleted = np.zeros(ROWS_MAX, np.bool_)
        is_deleted[self.deleted_rows] = True
        return self.entries[~is_deleted[self.entries & _ROW_BITS]]

    def rows_from(self, at: int, prefix: int) -> Iterator[int]:
        """Yield the rows of the entries with a prefix, of which ``at`` is the first."""
        while at < len(self.entries) and (low := self.entries.item(at) ^ prefix) < ROWS_MAX:
            yield self.first_row + (low - self.first_row) % ROWS_MAX
            at += 1


class IdIndex:
    """The index of one group's finished ids; ``folder`` takes its files. Its methods block."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._segments: list[_Segment] = []
        """The segments, by rising row numbers."""
        self._factors = np.frombuffer(secrets.token_bytes(ID_KEY_BYTES), np.uint64) | np.uint64(1)
        """Secret, so that no sender can choose ids with the same bits. No answer depends on it."""

    def __len__(self) -> int:
        return sum(len(each.entries) for each in self._segments)

    def add(self, rows: Sequence[int], counts: Sequence[int], keys: bytes) -> None:
        """Add rows above all earlier ones, given how many of the joined ``keys`` each has."""
        entries = self._prefixes(keys) | np.repeat(np.array(rows, np.uint64) & _ROW_BITS, counts)
        entries.sort()
        first_row, last_row = min(rows), max(rows)
        while self._segments and _may_merge(self._segments[-1], len(entries), last_row):
            before = self._segments.pop()
            first_row = before.first_row
            entries = np.concatenate([before.live_entries(), entries])
            entries.sort(kind="stable")  # this kind merges sorted parts in linear time
        self._segments.append(_Segment(first_row, self._stored(entries)))

    def candidates(self, keys: bytes) -> list[tuple[int, int]]:
        """Return the position of a key and a row, for each row that may have one of joined keys."""
        prefixes = self._prefixes(keys)
        order = prefixes.argsort()  # a search for sorted values stays in the processor's cache
        prefixes = prefixes[order]
        found: list[tuple[int, int]] = []
        for segment in self._segments:
            places = segment.entries.searchsorted(prefixes)
            is_same = segment.entries.take(places, mode="clip") ^ prefixes <= _ROW_BITS
            for each in is_same.nonzero()[0].tolist():
                rows = segment.rows_from(places.item(each), prefixes.item(each))
                found += ((order.item(each), row) for row in rows)
        return found

    def remove(self, rows: Iterable[tuple[int, int]]) -> None:
        """Record that added rows were deleted, each with the number of its keys."""
        firsts = [each.first_row for each in self._segments]
        for row, count in rows:
            segment = self._segments[bisect_right(firsts, row) - 1]
            segment.deleted_rows.append(row % ROWS_MAX)
            segment.deleted_entries += count
        kept = (each for each in self._segments if each.deleted_entries < len(each.entries))
        self._segments = list(map(self._compacted, kept))

    def _prefixes(self, keys: bytes) -> _Entries:
        words = np.frombuffer(keys, np.uint64).reshape(-1, len(self._factors))
        return words @ self._factors & ~_ROW_BITS

    def _compacted(self, segment: _Segment) -> _Segment:
        if 2 * segment.deleted_entries < len(segment.entries):
            return segment
        return _Segment(segment.first_row, self._stored(segment.live_entries()))

    def _stored(self, entries: _Entries) -> _Entries:
        if len(entries) <= IN_MEMORY_MAX:
            return entries
        try:
            with tempfile.TemporaryFile(dir=self._folder) as file:
                file.write(entries.data)
                file.flush()
                return np.frombuffer(_mapped(file.fileno()), np.uint64)
        except OSError:  # a full disk must not keep the group from finishing the jobs that fill it
            return entries


def _mapped(handle: int) -> mmap.mmap:
    if sys.platform == "win32":
        return mmap.mmap(handle, 0, access=mmap.ACCESS_READ)
    return mmap.mmap(handle, 0, access=mmap.ACCESS_READ, trackfd=False)  # it keeps no descriptor


def _may_merge(before: _Segment, count: int, last_row: int) -> bool:
    most = min(_GROWTH * count, SEGMENT_MAX - count)
    return len(before.entries) <= most and last_row - before.first_row < ROWS_MAX
