"""The writer's lock on an archive, and how other writers take turns with a standing ingest.

A standing ingest claims its checkpoint for as long as it runs, and takes the writer's lock only
for one batch or one periodic job at a time. While a claim exists, a writer that finds the lock
taken waits for it; otherwise it fails at once. A waiter keeps recreating a flag file, and whoever
arrives and finds the flag lets the waiter go first, so back-to-back batches starve nobody. The flag
needs no shared clock: the one who finds it removes it, and only a living waiter brings it back.

Delta's optimistic commits cannot replace the lock, not even on a local disk:

- Spark commits there through ``HDFSLogStore``, which checks that a version is absent and then
  renames onto it. The local rename overwrites, so a second process, Spark or delta-rs, can lose a
  commit that has succeeded.
- A commit covers one table, and an append that has read nothing conflicts with no delete. So a
  batch that began before ``erase`` would put the erased sender's rows back, and a drain could
  remove the staged files of a batch that is about to commit.
"""

import fcntl
import math
import os
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from luxrelay.archive.steps import step
from luxrelay.archive.tables.lease import _has_holder, leased
from luxrelay.archive.tables.root import Location, S3Path, make_folder, names_in, write_whole
from luxrelay.errors import ArchiveArgumentError, ArchiveError

LOCK: Final = ".luxrelay-archive.lock"
"""The file that is locked, or the object that is the lease."""
STREAMS: Final = ("relays", "segments")
"""Each has a checkpoint, and so a claim."""
WAIT_S: Final = 3_600
"""Longest wait for a turn."""
WAIT_MAX_S: Final = 86_400
WAIT_VARIABLE: Final = "LUXRELAY_TURN_WAIT_S"
_FLAG: Final = f"{LOCK}.wanted"
_POLL_S: Final = 0.25
_GRACE_S: Final = 1.0
"""Time for a waiter to take the lock or to recreate the flag."""

Pause = Callable[[float], object]
"""Sleeps for the given seconds; may raise to end a wait."""


def claim(root: Location, stream: str) -> AbstractContextManager[int]:
    """Hold the checkpoint of one of ``STREAMS``; two queries on one would lose rows.

    Raises:
        ArchiveError: ``archive.busy``: another ingest holds it.

    """
    return _exclusive(root / f"{LOCK}.{stream}", time.sleep)


def is_claimed(root: Location, stream: str) -> bool:
    """Return whether a standing ingest holds a checkpoint; on an object store it may have died."""
    file = root / f"{LOCK}.{stream}"
    if isinstance(file, S3Path):
        return _has_holder(file)
    try:
        with file.open() as lock:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except FileNotFoundError:
        return False
    except BlockingIOError:
        return True
    return False


@contextmanager
def turn(root: Location, pause: Pause = time.sleep) -> Iterator[int]:
    """Hold the writer's lock and yield the lease's epoch, 0 on a path.

    Raises:
        ArchiveError: ``archive.busy``: another process writes, and no standing ingest runs or the
            wait has lasted too long.
        OSError: the disk or the object store fails.

    """
    names = names_in(root)
    with ExitStack() as stack:
        if any(f"{LOCK}.{each}" in names and is_claimed(root, each) for each in STREAMS):
            with step("waiting for a turn to write"):
                epoch = _LockWaiter(root, pause).enter(stack)
        else:
            epoch = stack.enter_context(_exclusive(root / LOCK, pause))
        yield epoch


class _LockWaiter:
    """One wait for the lock. Its pauses are counted, so it needs no clock."""

    def __init__(self, root: Location, pause: Pause) -> None:
        self._root, self._pause = root, pause
        self._left_s: float = _wait_s()
        self._flagged = False

    def enter(self, stack: ExitStack) -> int:
        """Take the lock, after those who were waiting before."""
        while self._left_s > 0 and _FLAG in names_in(self._root):
            self._remove_flag()
            self._pass(_GRACE_S)
        while True:
            try:
                epoch = stack.enter_context(_exclusive(self._root / LOCK, self._wait))
            except ArchiveError as error:
                if error.code != "archive.busy" or self._left_s <= 0:
                    raise
                self._wait(_POLL_S)
            else:
                if self._flagged:
                    self._remove_flag()
                return epoch

    def _wait(self, seconds: float) -> None:
        self._flagged = True
        parts = math.ceil(seconds / _POLL_S)
        for _ in range(parts):
            if isinstance(flag := self._root / _FLAG, Path):
                flag.touch()
            else:
                write_whole(flag, "")
            self._pass(seconds / parts)

    def _pass(self, seconds: float) -> None:
        self._pause(seconds)
        self._left_s -= seconds

    def _remove_flag(self) -> None:
        with suppress(FileNotFoundError):
            (self._root / _FLAG).unlink()


def _wait_s() -> int:
    text = os.environ.get(WAIT_VARIABLE, str(WAIT_S))
    if not (text.isdecimal() and 1 <= int(text) <= WAIT_MAX_S):
        raise ArchiveArgumentError(
            f"the wait for a turn must be 1 to {WAIT_MAX_S} seconds", where=WAIT_VARIABLE
        )
    return int(text)


def _exclusive(file: Location, pause: Pause) -> AbstractContextManager[int]:
    return _locked(file) if isinstance(file, Path) else leased(file, wait=pause)


@contextmanager
def _locked(file: Path) -> Iterator[int]:
    make_folder(file.parent)
    with file.open("a") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            raise ArchiveError(
                "another process writes to this archive",
                where=str(file.parent),
                hint="wait for it to end, or stop it",
                code="archive.busy",
            ) from None
        yield 0
