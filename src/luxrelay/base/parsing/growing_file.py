"""`GrowingFile`: follows a text file of any size, as ``tail -F`` does from the first line.

The writer may append to the file, empty it, rewrite it, or put another file in its place. After
anything but an append, the file is read from its beginning again, so a caller must recognise the
lines that it has seen. A file that was renamed or deleted is followed until the new one has
content, because its writer may still have it open, and is then read to its end.
"""

import errno
import os
import stat
import weakref
from collections import deque
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from luxrelay.base.os.system import open_file
from luxrelay.base.parsing.textfile import CHUNK_BYTES, LineSplitter

_HOLE: Final = bytes(4)
"""No text begins so. A writer that keeps its offset in an emptied file leaves NULs before it."""


class GrowingFile:
    """Yields each line of a file once; one caller at a time.

    Args:
        path: The file.
        line_bytes_max: A longer line is cut after one byte more.
    """

    def __init__(self, path: Path, line_bytes_max: int) -> None:
        self._path = path
        self._line_bytes_max = line_bytes_max
        self._open: _OpenFile | None = None

    @property
    def is_mid_line(self) -> bool:
        """Whether the last line that was read has no end."""
        return self._open is not None and bool(self._open.unfinished)

    def new_lines(self) -> Iterator[tuple[int, bytes, bool]]:
        """Yield the number and the bytes of each new line, and whether the line has ended.

        A last line without an end comes again when it has grown, and as ended when its file is
        replaced. If the caller stops early, the next call continues after the last line it got.

        Raises:
            OSError: the file cannot be opened or read, or is no text.
        """
        try:
            current = _OpenFile(self._path, self._line_bytes_max)
        except OSError:
            if self._open is not None:
                yield from self._open.new_lines()
            raise
        if self._open is None or self._open.identity != current.identity:
            if self._open is not None and self._open.fault is None:
                yield from self._open.new_lines()
                if current.was_empty:
                    return
                yield from self._open.last_line()
            self._open = current
        yield from self._open.new_lines()


class _OpenFile:
    """One file, under whatever name it has now. It is closed with its last reference."""

    def __init__(self, path: Path, line_bytes_max: int) -> None:
        self._descriptor = open_file(path, os.O_RDONLY)
        weakref.finalize(self, os.close, self._descriptor)
        status = os.fstat(self._descriptor)
        if not stat.S_ISREG(status.st_mode):
            raise OSError(errno.EINVAL, "it is not a regular file", str(path))
        self.identity = status.st_dev, status.st_ino
        self.was_empty = not status.st_size
        self.fault: OSError | None = None
        """Why the last read failed."""
        self._line_bytes_max = line_bytes_max
        self._size, self._modified_ns = -1, 0
        self._ready: deque[tuple[int, bytes, bool]] = deque()
        self._rewind()

    def new_lines(self) -> Iterator[tuple[int, bytes, bool]]:
        status = os.fstat(self._descriptor)
        rewritten = status.st_size == self._size and status.st_mtime_ns != self._modified_ns
        self._size, self._modified_ns = status.st_size, status.st_mtime_ns
        if rewritten or self.fault is not None:
            self._rewind()
        while self._ready or self._read():
            while self._ready:
                yield self._ready.popleft()
        if self.fault is not None:
            raise self.fault

    def last_line(self) -> Iterator[tuple[int, bytes, bool]]:
        """Yield the line without an end as ended, for a file that is read no more."""
        if self.unfinished:
            yield self._count + 1, self.unfinished, True

    def _rewind(self) -> None:
        self._splitter = LineSplitter(self._line_bytes_max, cut_long=True)
        self._offset = self._count = 0
        self._tail = self.unfinished = b""
        self._at_start, self.fault = True, None

    def _read(self) -> bool:
        """Split the next chunk into lines; return False at the end of the file or at a fault."""
        if self.fault is not None:
            return False
        try:
            # Size and inode do not show that a file was emptied and has grown again. Its content
            # does, so the bytes before the offset are read once more.
            os.lseek(self._descriptor, self._offset - len(self._tail), os.SEEK_SET)
            data = os.read(self._descriptor, len(self._tail) + CHUNK_BYTES)
            if not data.startswith(self._tail):
                self._rewind()
                return True
            chunk = data[len(self._tail) :]
            self._offset, self._tail = self._offset + len(chunk), data[-CHUNK_BYTES:]
            self._split(chunk)
        except OSError as error:
            self.fault = error
            return bool(self._ready)
        return bool(chunk or self._ready)

    def _split(self, chunk: bytes) -> None:
        if not chunk:
            if (unfinished := self._splitter.unfinished) != self.unfinished:
                self.unfinished = unfinished
                self._ready.append((self._count + 1, unfinished, False))
            return
        if self._at_start and chunk.startswith(_HOLE if self._offset == len(chunk) else b"\0"):
            chunk = chunk.lstrip(b"\0")
        self._at_start &= not chunk
        for line in self._splitter.feed(chunk):
            self._count += 1
            self.unfinished = b""
            self._ready.append((self._count, line, True))
