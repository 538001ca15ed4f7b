"""A private temporary folder for Unix sockets, which cleaners of old files leave alone."""

import os
import shutil
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Final

REFRESH_S: Final = 3600.0
"""Interval between updates of the modification times of the folder and its sockets."""


class SocketFolder:
    """Hides its sockets from temp-file cleaners, to which even a busy socket looks unused."""

    def __init__(self) -> None:
        self.path = Path()
        self._handle: int | None = None
        self._refresh_at = float("-inf")

    def create(self) -> None:
        """Make the folder, with mode 0700.

        Raises:
            OSError: it cannot be made.

        """
        import fcntl  # noqa: PLC0415 - clients import this package on Windows too

        self.path = Path(tempfile.mkdtemp(prefix="lux-"))
        self._handle = os.open(self.path, os.O_RDONLY)
        # systemd-tmpfiles skips a folder with a BSD lock (systemd's TEMPORARY_DIRECTORIES.md).
        with suppress(OSError):  # a file system without locks has `refresh` alone
            fcntl.flock(self._handle, fcntl.LOCK_SH | fcntl.LOCK_NB)

    def refresh(self, now: float) -> None:
        """Update the modification times when due, for cleaners that only check age."""
        if self._handle is None or now < self._refresh_at:
            return
        self._refresh_at = now + REFRESH_S
        with suppress(OSError):
            for path in (self.path, *self.path.iterdir()):
                os.utime(path)

    def remove(self) -> None:
        """Delete the folder, if there is one."""
        if self._handle is not None:
            shutil.rmtree(self.path, ignore_errors=True)
            os.close(self._handle)
            self._handle = None
