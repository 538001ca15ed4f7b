"""The memory that this process uses, and the amount beyond which the system would stop it."""

import ctypes
import os
import platform
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import Final

_ROOT: Final = Path("/")
_LIMIT_FILES: Final = {"": ("memory.max", "memory.high"), "memory": ("memory.limit_in_bytes",)}
"""The files of each hierarchy, whose name is empty for cgroup v2.

Above ``memory.high`` the kernel throttles a process so heavily that it no longer answers.
"""
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_M_ARENA_MAX: Final = -8
_HEAP_OPTIONS: Final = {_M_ARENA_MAX: 1, _M_MMAP_THRESHOLD: 4 << 20, _M_TRIM_THRESHOLD: 128 << 20}
"""See mallopt(3). The largest message and the blocks of a write buffer are below the first size."""


def used_bytes() -> int:
    """Return the resident memory that no file backs; 0 on systems other than Linux.

    The pages of files are left out, because the kernel drops them before it kills a process.
    """
    try:
        _, resident, shared, *_ = map(int, Path("/proc/self/statm").read_bytes().split())
    except OSError:
        return 0
    return (resident - shared) * os.sysconf("SC_PAGE_SIZE")


def share_heap() -> None:
    """Have all later threads use one C heap, which shrinks mostly by `trim_heap`; only with glibc.

    By default each thread has a heap, and what one has freed is of no use to the others. Pages that
    go back to the system at once must be zeroed for the next buffer, which costs more than filling
    it. The GIL already keeps most threads from allocating at the same time.
    """
    if platform.libc_ver()[0] == "glibc":
        for option, value in _HEAP_OPTIONS.items():
            ctypes.CDLL(None).mallopt(option, value)


def trim_heap() -> None:
    """Return free pages of the C heap to the system; nothing where the C library is not glibc.

    glibc keeps what dropped write buffers leave between live blocks, so a relay would stay as large
    as it was at its fullest.
    """
    if trim := getattr(ctypes.CDLL(None), "malloc_trim", None):
        trim(0)


def limit_bytes(root: Path = _ROOT) -> int:
    """Return the least of the machine's memory and the limits of the process's cgroups."""
    if not hasattr(os, "sysconf"):  # Windows runs no relay, but may check its configuration
        return sys.maxsize
    limits = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    for path in _limit_files(root):
        with suppress(OSError, ValueError):  # a missing file, or "max"
            limits.append(int(path.read_bytes()))
    return min(limits)


def available_bytes(root: Path = _ROOT) -> int:
    """Return what the machine can still give to any process; without a bound outside Linux."""
    with suppress(OSError):
        for line in (root / "proc/meminfo").read_bytes().splitlines():
            if line.startswith(b"MemAvailable:"):
                return int(line.split()[1]) * 1024
    return sys.maxsize


def _limit_files(root: Path) -> Iterator[Path]:
    """Yield the places where a limit can be: in the process's cgroup, and in each above it.

    A container may see its own cgroup as the top one, under a path that does not exist there.
    """
    try:
        lines = os.fsdecode((root / "proc/self/cgroup").read_bytes()).splitlines()
    except OSError:  # this is not Linux
        return
    for line in lines:
        _, hierarchy, name = line.split(":", 2)
        if hierarchy in _LIMIT_FILES:
            group = PurePosixPath(name.lstrip("/"))
            for each in (group, *group.parents):
                folder = root / "sys/fs/cgroup" / hierarchy / each
                yield from (folder / file for file in _LIMIT_FILES[hierarchy])
