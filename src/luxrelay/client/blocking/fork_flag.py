"""`fork_flag`: a flag that is clear in every forked child, and is read without a system call.

``os.register_at_fork`` would miss the forks that C code makes, as uWSGI does, and ``getpid`` costs
as much as a third of a ``send``. Linux can wipe a page at each fork instead.
"""

import mmap
import os
import sys
from contextlib import suppress
from typing import Final

_MADV_WIPEONFORK: Final = 18
_NO_ADVICE: Final = -1


class _PidFlag:
    """The flag for other systems, which compares the process id."""

    def __init__(self) -> None:
        self._set_in = 0

    def __getitem__(self, _: int) -> int:
        return self._set_in == os.getpid()

    def __setitem__(self, _: int, value: int) -> None:
        self._set_in = os.getpid() if value else 0


def fork_flag() -> mmap.mmap | _PidFlag:
    """Return a clear flag; its item 0 is the value."""
    if sys.platform == "linux":
        with suppress(OSError):
            page = mmap.mmap(-1, mmap.PAGESIZE, flags=mmap.MAP_PRIVATE)
            page.madvise(_MADV_WIPEONFORK)
            try:
                page.madvise(_NO_ADVICE)  # an emulator that takes this has ignored ours too
            except OSError:
                return page
    return _PidFlag()
