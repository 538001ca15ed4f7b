"""`SpoolSegment`: one file of log records, which one process at a time appends to.

    file:    stored offset ‖ announced drops ‖ drops ‖ frames
    counter: value u64 ‖ its complement u64
    frame:   _MAGIC ‖ crc32 of the rest ‖ time ns u64 ‖ textLen u32 ‖ attributesLen u16 ‖ both

The shipper writes the first two counters, and the writer the third. They are overwritten in place,
which needs no space on a full disk. A damaged counter reads as 0, so records are sent again.

A frame that the file's end cuts short belongs to a log call that has not returned. Other bytes that
are no frame are damage: reading goes on at the next frame. UTF-8 never has the bytes of `_MAGIC`,
so a record's text cannot pass for one.

A file cannot show that it has lost its end. So after each append, the writer stores the segment's
length as a counter in a second file, the *length file*. That file is created after the segment and
deleted before it. A segment that is shorter than its length file says, or missing, has therefore
lost records. A segment may lack that file. All methods raise OSError.
"""

import io
import os
import re
import secrets
import struct
import time
import zlib
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from luxrelay.base.os.system import open_file
from luxrelay.bus.records.fields import Row
from luxrelay.client.logs.records import TEXT_BYTES_MAX

SEGMENT_BYTES: Final = 256 * 1024
SEGMENT_BYTES_MAX: Final = 8 * 1024 * 1024
"""The sizes from which a segment takes no further record, in a short queue and in a long one."""
SEGMENT_NAME: Final = re.compile(r"([0-9]{1,4})-([0-9]{12})-[0-9a-f]{16}\.records")
"""Slot, index, and a random part, so that a saved position never applies to a later file."""
LENGTH_SUFFIX: Final = ".length"
"""Follows the segment's name in that of its length file."""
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


type Frame = tuple[int, int, Row | None]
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


def _values(file: io.FileIO, count: int) -> list[int]:
    size = count * _COUNTER.size
    pairs = _COUNTER.iter_unpack(file.read(size).ljust(size, b"\0"))
    return [value if value ^ check == _ALL_BITS else 0 for value, check in pairs]


def _positions(file: io.FileIO) -> tuple[SegmentPosition, SegmentPosition]:
    offset, announced, drops = _values(file, 3)
    stored = SegmentPosition(max(offset, _HEADER_BYTES), announced)
    return stored, SegmentPosition(file.seek(0, os.SEEK_END), drops)


def _append(file: io.FileIO, data: bytes) -> None:
    """Write all of the bytes; after a short write, the next one raises the reason."""
    while (count := file.write(data)) < len(data):
        data = data[count:]


def _open(path: Path, mode: str, flags: int = 0) -> io.FileIO:
    def opener(_: object, usual: int) -> int:
        return open_file(path, usual | flags, follow_links=False)

    return io.FileIO(path, mode, opener=opener)


class OpenSegment:
    """A segment that this process appends to, with its length file."""

    def __init__(self, segment: SpoolSegment, file: io.FileIO) -> None:
        self.segment, self._file = segment, file
        self.size = file.seek(0, os.SEEK_END)
        self._length_file: io.FileIO | None = None
        with suppress(OSError):  # on a full disk, the records matter more
            self._length_file = _open(segment.length_path, "r+", os.O_CREAT)
        self._note_length()

    def append(self, data: bytes) -> None:
        """Write frames; a signal handler may call this again from any line."""
        _append(self._file, data)
        self.size += len(data)
        self._note_length()

    def _note_length(self) -> None:
        if (file := self._length_file) is not None:
            counter = _COUNTER.pack(size := self.size, size ^ _ALL_BITS)
            try:
                if hasattr(os, "pwrite"):  # one system call less for each record
                    os.pwrite(file.fileno(), counter, 0)
                else:
                    file.seek(0)
                    file.write(counter)
            except OSError:
                self._length_file = None
                file.close()

    def was_shortened(self) -> bool:
        """Return whether the file is shorter than what was written to it."""
        try:
            return self.size > self._file.seek(0, os.SEEK_END)
        except OSError:
            return True

    def was_deleted(self) -> bool:
        """Return whether the file has lost its name."""
        try:
            return not os.fstat(self._file.fileno()).st_nlink
        except OSError:
            return True

    def close(self) -> None:
        """Close both files."""
        for file in filter(None, (self._file, self._length_file)):
            with suppress(OSError):
                file.close()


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

    @property
    def length_path(self) -> Path:
        """The length file."""
        return self.folder / (self.name + LENGTH_SUFFIX)

    def create(self) -> OpenSegment:
        """Return the new file, open for appending."""
        file = _open(self.path, "x", os.O_APPEND)
        try:
            _append(file, _counters(*SegmentPosition(), 0))
            return OpenSegment(self, file)
        except BaseException:
            file.close()
            with suppress(OSError):
                self.delete()
            raise

    def resume(self, batch_end: Callable[[], int]) -> OpenSegment | None:
        """Return the file open for appending; None if it is never to be appended to again.

        A power cut may have left the file shorter than a position that is saved somewhere, and new
        records below that position would count as stored. ``batch_end`` returns the position that
        is saved with the batch.
        """
        size = self.path.stat().st_size
        if size >= SEGMENT_BYTES or size < max(self._noted_length(), batch_end()):
            return None
        offset = self.positions()[0].offset
        end = max((end for _, end, _ in self.frames(offset)), default=offset)
        return OpenSegment(self, _open(self.path, "r+", os.O_APPEND)) if end == size else None

    def _noted_length(self) -> int:
        """Return the length in the length file; 0 without that file."""
        try:
            with _open(self.length_path, "r") as file:
                return max(_values(file, 1)[0], _HEADER_BYTES)
        except FileNotFoundError:
            return 0

    def missing_bytes(self) -> int:
        """Return how much the file has lost of what was written to it."""
        # Read the length file first, because a writer may extend both files meanwhile.
        noted = self._noted_length()
        try:
            return max(0, noted - self.path.stat().st_size)
        except FileNotFoundError:
            return self._noted_length()  # 0 if both have just been deleted

    def positions(self) -> tuple[SegmentPosition, SegmentPosition]:
        """Return how far it is stored, and how far it was written, which includes lost bytes."""
        try:
            with _open(self.path, "r") as file:
                stored, written = _positions(file)
        except FileNotFoundError:
            if not (noted := self._noted_length()):
                raise
            return SegmentPosition(0), SegmentPosition(noted)
        if written.offset < _COUNTER.size and self.missing_bytes():
            # A power cut has emptied the file. Offset 0 makes it count as having lost records.
            stored = SegmentPosition(0)
        return stored, SegmentPosition(max(written.offset, self._noted_length()), written.drops)

    def frames(self, offset: int) -> Iterator[Frame]:
        """Return the frames from an offset on; none if the file is missing."""
        with suppress(FileNotFoundError), _open(self.path, "r") as file:
            size = min(file.seek(0, os.SEEK_END), _FILE_BYTES_MAX)
            file.seek(offset)
            return _frames(file.read(max(0, size - offset)), offset)
        return iter(())

    def mark_stored(self, position: SegmentPosition) -> None:
        """Note how far the relay has it."""
        try:
            with _open(self.path, "r+") as file:
                file.write(_counters(*position))
        except FileNotFoundError:
            # The relay has stored the notice of the lost records.
            if position.offset >= self._noted_length():
                self.length_path.unlink(missing_ok=True)

    def delete(self) -> None:
        """Remove both files."""
        self.length_path.unlink(missing_ok=True)
        self.path.unlink(missing_ok=True)

    def count_drops(self, count: int) -> None:
        """Add to the number of dropped records."""
        with _open(self.path, "r+") as file:
            drops = max(each.drops for each in _positions(file))
            file.seek(2 * _COUNTER.size)
            file.write(_counters(drops + count))
