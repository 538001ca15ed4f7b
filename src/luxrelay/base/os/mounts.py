"""What the file system of an open file does."""

import os
from pathlib import Path
from typing import Final

_MOUNTS: Final = Path("/proc/self/mountinfo")
_IN_PLACE: Final = frozenset({b"ext2", b"ext3", b"ext4", b"tmpfs"})
"""XFS is not among them: it shares blocks with a copy of the file."""


def overwrites_in_place(handle: int) -> bool:
    """Return True if changing a file's bytes is known to need neither free space nor a network."""
    try:
        lines = _MOUNTS.read_bytes().splitlines()
    except OSError:  # this is not Linux
        return False
    device = os.fstat(handle).st_dev
    numbers = b"%d:%d" % (os.major(device), os.minor(device))
    mounts = (each.split() for each in lines)
    return any(x[2] == numbers and x[x.index(b"-") + 1] in _IN_PLACE for x in mounts)
