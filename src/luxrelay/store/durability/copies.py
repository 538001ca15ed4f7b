"""Tells a store's folder from a copy of it, which may be older than what the relay acknowledged.

The relay keeps replacing a file that holds its own inode and time of creation. No tool that copies
files preserves those, whereas a rename or a new owner does. So does a snapshot of the whole disk.
"""

from __future__ import annotations

import ctypes
import os
from pathlib import Path
from struct import Struct
from typing import Final

_FILE: Final = "luxrelay-original"
_AT_EMPTY_PATH: Final = 0x1000
_STATX_BTIME: Final = 0x800
_STATX: Final = Struct("=I76xqI164x")
"""``stx_mask`` and ``stx_btime`` of Linux's ``struct statx``; `os.stat` lacks the latter."""


def is_copy(folder: Path) -> bool:
    """Return whether a folder was copied since `claim`."""
    try:
        with (folder / _FILE).open("rb") as file:
            return file.read(128) != _identity(file.fileno())
    except OSError as error:
        return not isinstance(error, FileNotFoundError)


def claim(folder: Path) -> None:
    """Make a folder the original; raises `OSError`."""
    # A new file, or a tool that restores only what has changed would leave it in place.
    with (draft := folder / f"{_FILE}.new").open("wb") as file:
        draft.chmod(0o600)
        file.write(_identity(file.fileno()))
        file.flush()
        os.fsync(file.fileno())
    draft.replace(folder / _FILE)


def _identity(handle: int) -> bytes:
    # The inode alone would not do: a copy often gets that of the file that it replaces.
    status, buffer = os.fstat(handle), ctypes.create_string_buffer(_STATX.size)
    created: object = getattr(status, "st_birthtime", None)
    statx = getattr(ctypes.CDLL(None), "statx", None) if os.name == "posix" else None
    if statx is not None and statx(handle, b"", _AT_EMPTY_PATH, _STATX_BTIME, buffer) == 0:
        mask, *time = _STATX.unpack(buffer.raw)
        created = time if mask & _STATX_BTIME else None
    return f"{status.st_ino} {created}\n".encode()
