"""Tells a store's folder from a copy of it, which may be older than what the relay acknowledged.

The relay keeps replacing a file that holds its own time of creation. No tool that copies files
preserves that, whereas a rename or a new owner does. So does a snapshot of the whole disk.

Where the file system has no exact time of creation, the inode tells. A sandbox such as gVisor
numbers the inodes anew at each start, so a file that has not changed since it was written counts as
the original too.
"""

import ctypes
import os
from pathlib import Path
from struct import Struct
from typing import Final, NamedTuple

_FILE: Final = "luxrelay-original"
_AT_EMPTY_PATH: Final = 0x1000
_STATX_BTIME: Final = 0x800
_STATX: Final = Struct("=I76xqI164x")
"""``stx_mask`` and ``stx_btime`` of Linux's ``struct statx``; `os.stat` lacks the latter."""
_WRITTEN_WITHIN_NS: Final = 1_000_000_000
"""The time from writing the file to renaming it, which is its last change."""


class _Identity(NamedTuple):
    inode: str
    created: str
    is_exact: bool
    """Whether the time of creation has fractions of a second."""


def is_copy(folder: Path) -> bool:
    """Return whether a folder was copied since `claim`."""
    try:
        with (folder / _FILE).open("rb") as file:
            text = file.read(128).decode(errors="replace")
            found = _identity(file.fileno())
            changed_ns = os.fstat(file.fileno()).st_ctime_ns
    except OSError as error:
        return not isinstance(error, FileNotFoundError)
    identity, _, written = text.partition("\n")
    inode, _, created = identity.partition(" ")
    if created != found.created:
        return True
    if found.is_exact or inode == found.inode:
        return False
    return not (written.isdecimal() and abs(changed_ns - int(written)) < _WRITTEN_WITHIN_NS)


def claim(folder: Path) -> None:
    """Make a folder the original; raises `OSError`."""
    # A new file, or a tool that restores only what has changed would leave it in place.
    with (draft := folder / f"{_FILE}.new").open("wb") as file:
        draft.chmod(0o600)
        found = _identity(file.fileno())
        written_ns = os.fstat(file.fileno()).st_ctime_ns
        file.write(f"{found.inode} {found.created}\n{written_ns}".encode())
        file.flush()
        os.fsync(file.fileno())
    draft.replace(folder / _FILE)


def _identity(handle: int) -> _Identity:
    status, buffer = os.fstat(handle), ctypes.create_string_buffer(_STATX.size)
    birthtime: float | None = getattr(status, "st_birthtime", None)
    created: object = birthtime
    is_exact = bool(birthtime and birthtime % 1)
    statx = getattr(ctypes.CDLL(None), "statx", None) if os.name == "posix" else None
    if statx is not None and statx(handle, b"", _AT_EMPTY_PATH, _STATX_BTIME, buffer) == 0:
        mask, seconds, nanoseconds = _STATX.unpack(buffer.raw)
        created = [seconds, nanoseconds] if mask & _STATX_BTIME else None
        is_exact = bool(created and nanoseconds)
    return _Identity(str(status.st_ino), str(created), is_exact)
