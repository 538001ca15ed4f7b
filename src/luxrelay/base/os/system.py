"""File operations that differ between Linux, macOS and Windows.

Each asks whether the system has a feature, not for the system's name.
"""

import errno
import os
import stat
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

try:
    import fcntl
except ImportError:
    HAS_FLOCK = False
else:
    HAS_FLOCK = True

OTHERS: Final = stat.S_IRWXG | stat.S_IRWXO
"""The mode bits of group and others."""


def open_file(path: Path, flags: int, *, follow_links: bool = True) -> int:
    """Open a file for bytes; a new one gets mode 0600, and opening a pipe does not wait."""
    # Without O_BINARY, Windows rewrites line ends.
    names = ["O_BINARY", "O_NONBLOCK", "O_NOCTTY", *([] if follow_links else ["O_NOFOLLOW"])]
    for name in names:
        flags |= getattr(os, name, 0)
    return os.open(path, flags, 0o600)


def open_to_others(status: os.stat_result) -> bool:
    """Return whether a file's mode lets other users open it.

    Windows has access lists instead, and reports every file as open to all.
    """
    return hasattr(os, "geteuid") and bool(status.st_mode & OTHERS)


def exposes_secret(status: os.stat_result) -> bool:
    """Return whether a file is too open to hold a key or a token.

    Root's file may be readable by a group if this process cannot write it: Kubernetes (``fsGroup``)
    and systemd (``LoadCredential``) mount secrets so, and a program cannot change their mode.
    """
    if not open_to_others(status):
        return False
    mounted = (0o440, 0o640) if os.geteuid() else (0o440,)
    return status.st_uid != 0 or stat.S_IMODE(status.st_mode) not in mounted


def sync(handle: int) -> None:
    """Wait until the medium has the file."""
    if HAS_FLOCK and (full := getattr(fcntl, "F_FULLFSYNC", None)) is not None:
        # On macOS fsync stops at the drive's cache. Network file systems offer nothing else.
        with suppress(OSError):
            fcntl.fcntl(handle, full)
            return
    os.fsync(handle)


class FileLock:
    """An exclusive lock on an open file, against other processes and other opens in this one.

    Without ``flock`` it is an exclusive SQLite transaction on the empty file, which SQLite maps to
    the locks that the system has. Either ends with its process.
    """

    def __init__(self, handle: int, path: Path) -> None:
        """Take over the open file; `close` closes it."""
        self._handle = handle
        self._path = path
        self._unlock: Callable[[], None] = lambda: None
        _OPEN.add(self)

    def acquire(self, *, shared: bool = False) -> bool:
        """Return whether the lock was free; it is then held until `close`.

        Raises:
            OSError: The file cannot be locked at all.

        """
        if not HAS_FLOCK:
            return self._begin_transaction()
        try:
            fcntl.flock(self._handle, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        return True

    def release(self) -> None:
        """Close it; the lock is free even if another thread forked while the file was opened."""
        if HAS_FLOCK and self in _OPEN:
            with suppress(OSError):
                fcntl.flock(self._handle, fcntl.LOCK_UN)
        self.close()

    def close(self) -> None:
        """Release the lock and close the file."""
        if self in _OPEN:
            _OPEN.discard(self)
            self._unlock()
            os.close(self._handle)

    def _begin_transaction(self) -> bool:
        import sqlite3  # noqa: PLC0415  systems with flock do without

        try:
            database = sqlite3.connect(self._path, timeout=0, check_same_thread=False)
            try:
                database.executescript("PRAGMA journal_mode = OFF; BEGIN EXCLUSIVE")
            except BaseException:
                database.close()
                raise
        except sqlite3.Error as error:
            if error.sqlite_errorcode == sqlite3.SQLITE_BUSY:
                return False
            raise OSError(errno.ENOLCK, f"it cannot be locked: {error}", str(self._path)) from error
        self._unlock = database.close
        return True


def is_locked(path: Path) -> bool:
    """Return whether a `FileLock` holds a file; raises OSError.

    The test takes a shared lock where it can, so that two tests do not mistake each other for that.
    """
    handle = open_file(path, os.O_RDONLY, follow_links=False)
    lock = FileLock(handle, path)
    try:
        return not lock.acquire(shared=True)
    finally:
        lock.release()


_OPEN: Final[set[FileLock]] = set()


def _close_inherited() -> None:
    """Leave the locks to the parent: a forked child's copy would hold them past their release."""
    for lock in list(_OPEN):
        lock.close()


if HAS_FLOCK and hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_close_inherited)
