"""`SpoolSegment`: one file of log records, which one process at a time appends to.

    file:    stored offset ‖ announced drops ‖ drops ‖ frames
    counter: value u64 ‖ its complement u64
    frame:   _MAGIC ‖ crc32 of the rest ‖ time ns u64 ‖ textLen u32 ‖ attributesLen u16 ‖ both

The shipper writes the first two counters, and the writer the third. They are overwritten in place,
which needs no space on a full disk. A damaged counter reads as 0, which repeats and loses nothing.

A frame that the file's end cuts short belongs to a log call that has not returned. Other bytes that
are no frame are damage: reading goes on at the next frame. UTF-8 never has the bytes of `_MAGIC`,
so a record's text cannot pass for one. All methods raise OSError.
"""

from __future__ import annotations

import io
import os
import re
import secrets
import struct
import time
import zlib
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple, TypeAlias

from luxrelay._os.system import open_file
from luxrelay.bus._pack import Row
from luxrelay.client._logs.records import TEXT_BYTES_MAX

SEGMENT_BYTES: Final = 256 * 1024
"""The size from which a segment takes no further record."""
SEGMENT_NAME: Final = re.compile(r"([0-9]{1,4})-([0-9]{12})-[0-9a-f]{16}\.records")
"""Slot, index, and a random part, so that a saved position never applies to a later file."""
_FILE_BYTES_MAX: Final = 16 * TEXT_BYTES_MAX
_MAGIC: Final = b"\xff\xfe"
_CHECKED_FROM: Final = len(_MAGIC) + 4
_FRAME: Final = struct.Struct(">QIH")
FRAME_BYTES: Final = _CHECKED_FROM + _FRAME.size
_COUNTER: Final = struct.Struct(">QQ")
_ALL_BITS: Final = 2**64 - 1
_HEADER_BYTES: Final = 3 * _COUNTER.size


class SegmentPosition(NamedTuple):
    """A point in the records of a segment, and in its count of dropped ones."""

    offset: int = _HEADER_BYTES
    drops: int = 0

    def covers(self, other: SegmentPosition) -> bool:
        """Return whether this is at or after the other."""
        return self.offset >= other.offset and self.drops >= other.drops


Frame: TypeAlias = tuple[int, int, Row | None]
"""Its time in nanoseconds, the offset of its end, and its record; None stands for damage."""


def encode_frame(row: Row) -> bytes:
    """Return the bytes to append for a record."""
    checked = _FRAME.pack(time.time_ns(), len(row[0]), len(row[1])) + row[0] + row[1]
    return _MAGIC + zlib.crc32(checked).to_bytes(4) + checked


def _frames(data: bytes, base: int) -> Iterator[Frame]:
    at = valid_to = 0
    while 0 <= at <= len(data) - FRAME_BYTES:
        time_ns, text_bytes, attribute_bytes = _FRAME.unpack_from(data, at + _CHECKED_FROM)
        middle = at + FRAME_BYTES + text_bytes
        end = middle + attribute_bytes
        expected = _MAGIC + zlib.crc32(data[at + _CHECKED_FROM : end]).to_bytes(4)
        if end > len(data) or not data.startswith(expected, at):
            at = data.find(_MAGIC, at + 1)
            continue
        if at > valid_to:
            yield (time_ns, base + at, None)
        yield (time_ns, base + end, (data[at + FRAME_BYTES : middle], data[middle:end]))
        at = valid_to = end
    if len(rest := data[valid_to:]) >= FRAME_BYTES:
        size = FRAME_BYTES + sum(_FRAME.unpack_from(rest, _CHECKED_FROM)[1:])
        if not (rest.startswith(_MAGIC) and len(rest) < size <= 2 * TEXT_BYTES_MAX):
            yield (0, base + len(data), None)


def _counters(*values: int) -> bytes:
    return b"".join(_COUNTER.pack(each, each ^ _ALL_BITS) for each in values)


def _positions(file: io.FileIO) -> tuple[SegmentPosition, SegmentPosition]:
    pairs = _COUNTER.iter_unpack(file.read(_HEADER_BYTES).ljust(_HEADER_BYTES, b"\0"))
    offset, announced, drops = (x if x ^ check == _ALL_BITS else 0 for x, check in pairs)
    stored = SegmentPosition(max(offset, _HEADER_BYTES), announced)
    return stored, SegmentPosition(file.seek(0, os.SEEK_END), drops)


def append(file: io.FileIO, data: bytes) -> None:
    """Write all of the bytes; after a short write, the next one raises the reason."""
    while (count := file.write(data)) < len(data):
        data = data[count:]


class SpoolSegment(NamedTuple):
    """The name of a segment; it keeps nothing open."""

    folder: Path
    name: str

    @classmethod
    def following(cls, folder: Path, slot: int, last: SpoolSegment | None) -> SpoolSegment:
        """Return a new name that sorts after the last one of a slot."""
        index = 0 if last is None else int(last.name.split("-")[1]) + 1
        return cls(folder, f"{slot}-{index:012}-{secrets.token_hex(8)}.records")

    @property
    def path(self) -> Path:
        """The file."""
        return self.folder / self.name

    def _open(self, mode: str, flags: int = 0) -> io.FileIO:
        def opener(path: str, usual: int) -> int:
            return open_file(Path(path), usual | flags, follow_links=False)

        return io.FileIO(self.path, mode, opener=opener)

    def create(self) -> io.FileIO:
        """Return the new file, open for appending."""
        file = self._open("x", os.O_APPEND)
        try:
            append(file, _counters(*SegmentPosition(), 0))
        except BaseException:
            file.close()
            with suppress(OSError):
                self.path.unlink()
            raise
        return file

    def resume(self) -> io.FileIO | None:
        """Return the file open for appending; None if it is never to be appended to again."""
        found = self.path.stat()
        # A power cut may have left it shorter than a position that is saved somewhere.
        is_of_this_boot = abs(time.time() - found.st_mtime) < time.monotonic()
        if found.st_size >= SEGMENT_BYTES or not is_of_this_boot:
            return None
        offset = self.positions()[0].offset
        end = max((end for _, end, _ in self.frames(offset)), default=offset)
        return self._open("r+", os.O_APPEND) if end == found.st_size else None

    def positions(self) -> tuple[SegmentPosition, SegmentPosition]:
        """Return how far it is stored, and how far it is written."""
        with self._open("r") as file:
            return _positions(file)

    def frames(self, offset: int) -> Iterator[Frame]:
        """Return the frames from an offset on."""
        with self._open("r") as file:
            size = min(file.seek(0, os.SEEK_END), _FILE_BYTES_MAX)
            file.seek(offset)
            return _frames(file.read(max(0, size - offset)), offset)

    def mark_stored(self, position: SegmentPosition) -> None:
        """Note how far the relay has it."""
        with self._open("r+") as file:
            file.write(_counters(*position))

    def count_drops(self, count: int) -> None:
        """Add to the number of dropped records."""
        with self._open("r+") as file:
            drops = max(each.drops for each in _positions(file))
            file.seek(2 * _COUNTER.size)
            file.write(_counters(drops + count))
