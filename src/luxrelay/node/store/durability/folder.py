"""The data folder: checks that it is a store, is not in use, and has a supported layout.

A marker file names the format and the layout version, so that all three checks happen before
RocksDB is opened, which changes files even when it fails. The marker also carries the lock
(`flock`), which excludes a second open in the same process too.

Source: decisions P43; store rows of the error catalogue.
"""

import errno
import fcntl
import os
import re
from pathlib import Path
from typing import Final

from luxrelay.base.os import fs
from luxrelay.base.os.files import holder, make_folder, read_bounded, sync_folder, uri_fault
from luxrelay.errors import StoreArgumentError, StoreError

MARKER: Final = "luxrelay-store"
DATABASE: Final = "db"
"""RocksDB's subfolder."""
MARKER_BYTES_MAX: Final = 256

_FORM: Final = re.compile(rb"luxrelay store, layout ([0-9]{1,9})\n")


class Folder:
    """A data folder, either locked for writing until `release`, or opened only for reading."""

    __slots__ = ("_lock", "path")

    def __init__(self, path: Path, lock: int | None) -> None:
        self.path = path
        self._lock = lock

    @property
    def database(self) -> Path:
        """Where RocksDB's files are."""
        return self.path / DATABASE

    @classmethod
    def claim(cls, path: Path, layout_version: int) -> Folder:
        """Lock and return the folder; a missing or empty one becomes a new store.

        Raises:
            StoreError: ``store.foreign``, ``store.version``, ``store.locked`` or ``store.io``; an
                existing folder is left unchanged.
            StoreArgumentError: the path is a URI.

        """
        if fault := uri_fault(path):
            raise StoreArgumentError(fault, where=str(path))
        try:
            fresh = _is_fresh(path)
            flags = os.O_RDWR | os.O_CLOEXEC | os.O_NONBLOCK | (os.O_CREAT if fresh else 0)
            lock = os.open(path / MARKER, flags, 0o600)
        except OSError as error:
            raise _refused(error, path) from error
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            _check_marker(lock, path, layout_version)
        except BlockingIOError as error:
            who = holder(lock)
            os.close(lock)
            raise StoreError(
                f"the store is open already, in {who}", where=str(path), code="store.locked"
            ) from error
        except OSError as error:
            os.close(lock)
            raise _refused(error, path) from error
        except StoreError:
            os.close(lock)
            raise
        return cls(path, lock)

    @classmethod
    def look(cls, path: Path, layout_version: int) -> Folder:
        """Return the folder without locking it; it must have exactly this layout version.

        Raises:
            StoreError: ``store.foreign``, ``store.version`` or ``store.io``.

        """
        try:
            text = read_bounded(path / MARKER, MARKER_BYTES_MAX)
        except (FileNotFoundError, NotADirectoryError) as error:
            raise (_foreign(path) if fs.exists(path) else _missing(path)) from error
        except OSError as error:
            if error.errno in {errno.EFBIG, errno.EINVAL, errno.EISDIR}:
                raise _foreign(path) from error
            raise _refused(error, path) from error
        form = _FORM.fullmatch(text)
        if form is None:
            raise _foreign(path)
        if int(form[1]) != layout_version:
            raise StoreError(
                f"the store has layout {int(form[1])}, this version reads {layout_version}",
                where=str(path),
                code="store.version",
                hint="an older store is upgraded when a node opens it; a newer one needs a newer "
                "LuxRelay",
            )
        return cls(path, None)

    def mark(self, layout_version: int) -> None:
        """Write a new layout version, so that nothing opens the folder as the former one.

        Raises:
            StoreError: ``store.io``.

        """
        assert self._lock is not None
        try:
            os.pwrite(self._lock, _marker_text(layout_version), 0)
            os.fsync(self._lock)
        except OSError as error:
            raise _refused(error, self.path) from error

    def release(self) -> None:
        """Release the lock."""
        if self._lock is not None:
            os.close(self._lock)


def held_by(path: Path) -> str:
    """Name the process that has a store open for writing; empty if none has, or for no store."""
    try:
        handle = os.open(path / MARKER, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
    except OSError:
        return ""
    try:
        fcntl.flock(handle, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return holder(handle) if isinstance(error, BlockingIOError) else ""
    finally:
        os.close(handle)
    return ""


def is_older(path: Path, layout_version: int) -> bool:
    """Return whether a store has an older layout, which opening it for writing upgrades."""
    form = _FORM.fullmatch(read_bounded(path / MARKER, MARKER_BYTES_MAX))
    return form is not None and int(form[1]) < layout_version


def holds_no_store(path: Path) -> bool:
    """Return True for a folder that is neither empty nor a relay store; changes nothing.

    Raises:
        OSError: it cannot be listed.

    """
    names = {entry.name for entry in path.iterdir()} if fs.is_dir(path) else set()
    return bool(names) and MARKER not in names


def _is_fresh(path: Path) -> bool:
    """Return True for an empty folder; create it if it is missing."""
    try:
        names = {entry.name for entry in path.iterdir()}
    except FileNotFoundError:
        make_folder(path)
        return True
    except NotADirectoryError as error:
        raise StoreError(
            "the data path is not a folder", where=str(path), code="store.foreign"
        ) from error
    if names and MARKER not in names:
        raise _foreign(path)
    return not names


def _check_marker(lock: int, path: Path, layout_version: int) -> None:
    text = os.pread(lock, MARKER_BYTES_MAX, 0)
    form = _FORM.fullmatch(text)
    if form is None:
        # A crash right after creation leaves an empty or zeroed marker and nothing else.
        if text.strip(b"\x00") or list(path.iterdir()) != [path / MARKER]:
            raise _foreign(path)
        os.ftruncate(lock, 0)
        os.pwrite(lock, _marker_text(layout_version), 0)
        os.fsync(lock)
        sync_folder(path)
    elif int(form[1]) > layout_version:
        raise StoreError(
            f"the store has layout {int(form[1])}, this version knows {layout_version}",
            where=str(path),
            code="store.version",
        )


def _marker_text(layout_version: int) -> bytes:
    return f"luxrelay store, layout {layout_version}\n".encode()


def _missing(path: Path) -> StoreError:
    return StoreError(
        "there is no such folder",
        where=str(path),
        code="store.foreign",
        hint="give a node's data folder, or the store in it",
    )


def _foreign(path: Path) -> StoreError:
    return StoreError(
        "the folder holds something that is not a LuxRelay store",
        where=str(path),
        code="store.foreign",
    )


def _refused(error: OSError, path: Path) -> StoreError:
    return StoreError(f"the data folder cannot be used: {error.strerror}", where=str(path))
