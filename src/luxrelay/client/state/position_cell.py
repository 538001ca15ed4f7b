"""`PositionCell`: the line of a position log that is rewritten for each record of a pack.

An append would cost several times as much as the rest of a record's way. So this line is changed in
place, which survives the process as an append does:

    "=" ‖ the log's seed, 8 digits ‖ spaces ‖ the pack's short id, 16 digits ‖ an index, 4 digits

All digits are hexadecimal. The line says that the pack's records before the index are handled. The
index and the id's last four digits are one aligned word, which is written at once. So a line that
is torn, or that a thread writes for an earlier pack, names no pack at all.

A store into mapped memory is cheapest, but fails with SIGBUS. So the line is mapped only on a file
system where a full disk or a lost connection cannot make it fail.
"""

import io
import mmap
import os
import re
import sys
from collections.abc import Callable
from functools import cache
from typing import Final

from luxrelay.bus.model.requests import HANDLED_BYTES
from luxrelay.bus.records.pack import RECORDS_MAX

_WORD_BYTES: Final = 8
_INDEX_DIGITS: Final = 4
_DIGITS: Final = 2 * HANDLED_BYTES + _INDEX_DIGITS
_LINE: Final = re.compile(rb"=([0-9a-f]{8}) *([0-9a-f]{%d})([0-9a-f]{4})" % (2 * HANDLED_BYTES))


def cell_record(line: bytes, seed: int) -> bytes | None:
    """Return what a line says as an ordinary record; None unless it is a cell of this log."""
    if (found := _LINE.fullmatch(line)) is None or int(found[1], 16) != seed:
        return None
    index = int(found[3], 16)
    return b'["%b",[%b]]' % (found[2], b"[0,%d]" % (index - 1) if index else b"")


def cell_line(seed: int, offset: int) -> bytes:
    """Return a cell that names no pack, for an offset in the file."""
    start = b"=%08x" % seed
    spaces = -(offset + len(start) + _DIGITS) % _WORD_BYTES
    return start + b" " * spaces + b"0" * _DIGITS + b"\n"


class MappedCell:
    """Maps a `cell_line` that was just appended; the mapping ends with the last reference.

    Raises:
        OSError: the file system maps no files.
        ValueError: the file does not have the line.
    """

    def __init__(self, handle: int, line: bytes) -> None:
        mapped = mmap.mmap(handle, 0)
        if (at := mapped.rfind(line)) < 0:
            raise ValueError("the line is gone")
        end = at + len(line) - 1
        self._digits = memoryview(mapped)[end - _DIGITS : end]
        self._word = self._digits[-_WORD_BYTES:].cast("Q")

    def __bytes__(self) -> bytes:
        return bytes(self._digits)

    def saver(self, name: bytes) -> Callable[[int], None]:
        """Name a pack, and return what saves an index of it."""
        digits, indexes, word = name.hex().encode(), _index_words(), self._word
        first, last = digits[: _DIGITS - _WORD_BYTES], digits[_DIGITS - _WORD_BYTES :]
        tag = int.from_bytes(last + bytes(_INDEX_DIGITS), sys.byteorder)

        def save(index: int) -> None:
            word[0] = tag | indexes[index]

        save(0)  # first, so that the index of the pack before never stands beside this id
        self._digits[: len(first)] = first
        return save


class WrittenCell:
    """Changes a `cell_line` that was just appended, with a system call for each record.

    Args:
        file: The log, open without ``O_APPEND``.
        line: The line.
        on_failure: Is called if a write fails.

    Raises:
        OSError: the file cannot be read.
        ValueError: the file does not have the line.
    """

    def __init__(self, file: io.FileIO, line: bytes, on_failure: Callable[[], object]) -> None:
        self._file = file
        self._on_failure = on_failure
        self._end = file.readall().rindex(line) + len(line) - 1

    def __bytes__(self) -> bytes:
        return os.pread(self._file.fileno(), _DIGITS, self._end - _DIGITS)

    def saver(self, name: bytes) -> Callable[[int], None]:
        """Name a pack, and return what saves an index of it."""
        digits = name.hex().encode()
        first, last = digits[: _DIGITS - _WORD_BYTES], digits[_DIGITS - _WORD_BYTES :]

        def save(index: int) -> None:
            self._write(b"%b%04x" % (last, index), self._end - _WORD_BYTES)

        # The index of the pack before must never stand beside this id.
        if self._write(last + b"0" * _INDEX_DIGITS, self._end - _WORD_BYTES):
            self._write(first, self._end - _DIGITS)
        return save

    def _write(self, data: bytes, offset: int) -> bool:
        try:
            os.pwrite(self._file.fileno(), data, offset)
        except OSError:
            self._on_failure()
            return False
        return True


PositionCell = MappedCell | WrittenCell


@cache
def _index_words() -> list[int]:
    before = bytes(_WORD_BYTES - _INDEX_DIGITS)
    return [int.from_bytes(before + b"%04x" % x, sys.byteorder) for x in range(RECORDS_MAX)]
