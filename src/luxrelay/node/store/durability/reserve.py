"""`Reserve`: a file that holds the disk space with which a store gets out of a full disk.

RocksDB writes before it frees. When it opens, it writes its log to table files and only then
deletes the log, and dropping a slice takes a few rows. Nothing else may use the space, or it would
be gone long before the first slice expires.
"""

import os
import shutil
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from luxrelay.node.store.durability.folder import DATABASE
from luxrelay.node.store.rocks import MIB, file_bytes

RESERVE: Final = "luxrelay-reserve"
OPENING_BYTES_MIN: Final = 4 * MIB
"""This is room for what an opening writes beside the log's rows."""
_SPARE_BYTES: Final = 3 * MIB
"""This is room for what the log gains between two calls of `Reserve.hold`, and what openings leave
behind."""
_BLOCK_BYTES: Final = 512
"""The unit of ``st_blocks``."""


class Reserve:
    """The reserve in a store's folder; any thread may call it."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._file = folder / RESERVE
        self._lock = threading.Lock()
        self._loans = self._lent_bytes = 0

    def opening_bytes(self) -> int:
        """Return the space that an opening needs; a table file has a filter and an index too."""
        return file_bytes(self._folder / DATABASE)[0] * 5 // 4 + OPENING_BYTES_MIN

    def held_bytes(self) -> int:
        """Return the space that the file holds."""
        try:
            return self._file.stat().st_blocks * _BLOCK_BYTES
        except OSError:
            return 0

    def is_needed(self) -> bool:
        """Return whether it holds space, and the disk has too little for an opening."""
        with suppress(OSError):
            return self.held_bytes() > 0 and self._free_bytes() < self.opening_bytes()
        return False

    def hold(self) -> None:
        """Fit the file to the log, unless it is in use; it grows by half the free space at most."""
        with self._lock, suppress(OSError):
            held = self.held_bytes()
            size = min(self._wanted_bytes(), held + self._free_bytes() // 2)
            if not self._loans and abs(size - held) >= MIB:
                self._allocate(size)

    @contextmanager
    def lent(self) -> Iterator[None]:
        """Free the space for a block, and take it again before another program does."""
        with self._lock, suppress(OSError):
            self._loans += 1
            if self._loans == 1:
                self._lent_bytes = self.held_bytes()
                self._file.unlink()
        try:
            yield
        finally:
            with self._lock, suppress(OSError):
                self._loans -= 1
                if not self._loans:
                    self._allocate(min(self._lent_bytes, self._wanted_bytes(), self._free_bytes()))

    def _wanted_bytes(self) -> int:
        return self.opening_bytes() + _SPARE_BYTES

    def _free_bytes(self) -> int:
        return shutil.disk_usage(self._folder).free

    def _allocate(self, size_bytes: int) -> None:
        if size_bytes and hasattr(os, "posix_fallocate"):
            handle = os.open(self._file, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
            try:
                os.ftruncate(handle, size_bytes)
                os.posix_fallocate(handle, 0, size_bytes)
            finally:
                os.close(handle)
