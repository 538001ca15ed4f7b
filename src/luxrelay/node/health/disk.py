"""`DiskWatch`: observes whether a relay's disk is there, has room, and completes writes.

A thread makes every call to the disk, and the check only reads what it has found. So a disk that
hangs holds up neither the loop nor ``/healthz``.

*Stalled* means that one call, of this thread or a sync of the store, has not returned for
``store.stall_ms``. Waiting in line behind others does not count, so a slow disk and a busy relay
are not reported.

*Full* begins while some room is left, because RocksDB needs room to delete, and groups need it to
save acknowledgements. Another program may take that room too, so some is held back in a file
without a name, which is given up when the disk is full.
"""

import errno
import logging
import os
import shutil
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Final

import trio

from luxrelay.base.metrics import gauge
from luxrelay.base.os.files import DISK
from luxrelay.errors import StoreError
from luxrelay.node.core.fitness.assessment import Problem
from luxrelay.node.core.fitness.rules import DISK_FULL
from luxrelay.node.core.log import field_log
from luxrelay.node.store import RelayStore

log = field_log(logging.getLogger("luxrelay.node._health"))

LOOK_S: Final = 1.0
WRITE_S: Final = 4.0
"""The pause between two synced writes, while the last has succeeded."""
RESERVE_BYTES: Final = 256 * 1024 * 1024
"""Below this much free space, or a tenth of a small volume, the disk is full. It stays so until
there is half as much again."""
_RESERVE_SHARE: Final = 10
_BALLAST_SHARE: Final = 8
_PROBE: Final = bytes(512)
_NO_ROOM: Final = frozenset({errno.ENOSPC, errno.EDQUOT})
_MIB: Final = 1024 * 1024


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskStats:
    """The volume of the store."""

    free_bytes: int = gauge("luxrelay_disk_free_bytes", "Free space on the volume of the store.")
    size_bytes: int = gauge("luxrelay_disk_size_bytes", "Size of the volume of the store.")
    probe_s: float = gauge(
        "luxrelay_disk_probe_seconds", "Time that the last periodic synced write took."
    )

    @property
    def reserve_bytes(self) -> int:
        """The free space below which the disk counts as full."""
        return min(RESERVE_BYTES, self.size_bytes // _RESERVE_SHARE)

    @property
    def resume_bytes(self) -> int:
        """The free space at which it no longer does."""
        return self.reserve_bytes * 3 // 2


class DiskWatch:
    """Checks the disk periodically; any thread may ask for `problems` and `stats`.

    Args:
        store: The open store.
        folders: Where the relay writes, the store's database first.
        anchors: Files that the store keeps open for as long as it is.
        stall_s: Time after which a call that has not returned is a stall; 0 for never.
        clock: Monotonic seconds.

    """

    def __init__(
        self,
        store: RelayStore,
        folders: Sequence[Path],
        anchors: Sequence[Path],
        *,
        stall_s: float,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._store, self._folders, self._stall_s, self._clock = store, folders, stall_s, clock
        self._anchors = {each: _identity(each) for each in anchors}
        self._ballast: IO[bytes] | None = None
        self._calling_since: float | None = None
        self._sync: tuple[object, float] = None, 0.0
        """The sync of the store that was last seen, and since when."""
        self._write_at = self._probe_s = 0.0
        self._missing = self._refusal = ""
        self._full = self._reopen_due = False
        self.stats = DiskStats()

    def problems(self) -> Iterator[Problem]:
        """Report what was found last."""
        if missing := self._missing:
            yield Problem(
                "data-folder",
                f"{missing} was deleted or replaced, so what the relay stores would be lost",
                "put the folder back, or restart the relay, which then refills from its peers",
            )
        if 0 < self._stall_s <= (waited_s := self._waited_s()):
            yield Problem(
                "disk-stalled",
                f"a write to the disk has not returned for {waited_s:,.0f} s",
                "check the volume and the kernel's log; the relay returns when the disk does",
            )
        if self._full:
            stats = self.stats
            yield Problem(
                DISK_FULL,
                f"the disk is full: {stats.free_bytes / _MIB:,.1f} MiB are free, and the relay "
                f"stores messages again once it can use {stats.resume_bytes / _MIB:,.1f}",
                "free or add space, and keep store.max_storage_bytes well below the volume's size",
            )
        elif not missing and (refusal := self._store.write_error or self._refusal):
            yield Problem(
                "disk-failed",
                f"the disk refuses writes: {refusal}",
                "check the volume, its free space and the permissions of the data folder",
            )

    def _waited_s(self) -> float:
        """Return for how long the oldest call to the disk has been under way."""
        now, sync, calling_since = self._clock(), self._store.sync_under_way, self._calling_since
        if sync is None or sync is not self._sync[0]:
            self._sync = sync, now
        return now - min(self._sync[1], now if calling_since is None else calling_since)

    async def keep(self) -> None:
        """Check the disk until cancelled; a call that hangs then is abandoned."""
        stop = threading.Event()

        def run() -> None:
            try:
                while not stop.is_set():
                    self.look()
                    stop.wait(LOOK_S)
            finally:
                self._drop_ballast()

        def shrink() -> None:  # beside the looks, because it waits for the store's writer
            while not stop.wait(LOOK_S):
                self.make_room()

        try:
            async with trio.open_nursery() as nursery:
                for job in (run, shrink):
                    nursery.start_soon(_in_own_thread, job)
        finally:
            stop.set()

    def make_room(self) -> None:
        """Make the store free space if the volume is nearly full; blocks."""

        def free_bytes() -> int:
            return shutil.disk_usage(self._folders[0]).free

        if self.stats.size_bytes and not self._missing:
            with suppress(OSError, StoreError):  # `look` reports them
                if removed := self._store.make_room(free_bytes, self.stats.reserve_bytes):
                    words = "finished messages of queues were deleted to free disk space"
                    log(logging.INFO, words, messages=removed)

    def look(self) -> None:
        """Examine the disk once; blocks for as long as the disk does."""
        try:
            with self._calling():
                moved = (x for x, known in self._anchors.items() if _identity(x) != known)
                self._missing = str(next(moved, ""))
            if not self._missing:
                self._look_at_space()
                if self._clock() >= self._write_at:
                    self._write()
                self._reopen_store()
        except OSError as error:
            if error.errno in _NO_ROOM:
                self._become_full()
            else:
                self._refusal = f"{error.strerror} in {self._folders[0]}"

    @contextmanager
    def _calling(self) -> Iterator[None]:
        self._calling_since = self._clock()
        try:
            yield
        finally:
            self._calling_since = None

    def _look_at_space(self) -> None:
        with self._calling():
            volume = shutil.disk_usage(self._folders[0])
        stats = DiskStats(free_bytes=volume.free, size_bytes=volume.total, probe_s=self._probe_s)
        self.stats = stats
        if stats.free_bytes < stats.reserve_bytes:
            self._become_full()
        elif self._ballast is None and stats.free_bytes >= stats.resume_bytes:
            self._hold_back(stats.reserve_bytes)
            self._full = False

    def _become_full(self) -> None:
        self._full = True
        self._drop_ballast()

    def _drop_ballast(self) -> None:
        ballast, self._ballast = self._ballast, None
        if ballast is not None:
            with self._calling(), suppress(OSError):
                ballast.close()

    def _hold_back(self, reserve_bytes: int) -> None:
        """Allocate the ballast file; raises `OSError` if there is no space."""
        size_bytes = reserve_bytes // _BALLAST_SHARE
        with self._calling():
            ballast = self._ballast = tempfile.TemporaryFile(dir=self._folders[0])  # noqa: SIM115
            try:
                if size_bytes and hasattr(os, "posix_fallocate"):
                    # A quota does not show in the free space, so the room is tried out.
                    tried_bytes = reserve_bytes if self._full else size_bytes
                    os.posix_fallocate(ballast.fileno(), 0, tried_bytes)
                    ballast.truncate(size_bytes)
            except OSError as error:  # some file systems cannot allocate ahead
                if error.errno in _NO_ROOM:
                    raise

    def _write(self) -> None:
        """Create a file in each folder, and sync one on each volume."""
        synced, longest_s = set[int](), 0.0
        for folder in self._folders:
            began = self._clock()
            try:
                with self._calling(), tempfile.TemporaryFile(dir=folder, buffering=0) as file:
                    if (device := os.fstat(file.fileno()).st_dev) not in synced:
                        synced.add(device)
                        DISK.write(file.fileno(), _PROBE)
                        DISK.sync(file.fileno())
            except FileNotFoundError:  # made when it is first needed
                continue
            except OSError as error:
                if error.errno in _NO_ROOM:
                    raise
                self._refusal = f"{error.strerror} in {folder}"
                return
            longest_s = max(longest_s, self._clock() - began)
        self._refusal, self._probe_s, self._write_at = "", longest_s, self._clock() + WRITE_S

    def _reopen_store(self) -> None:
        """Retry a failed store, because no write will once clients and peers stay away."""
        # Not at first sight, or the failure could be over before anybody has observed it.
        due, self._reopen_due = self._reopen_due, bool(self._store.write_error)
        if due and not self._refusal:
            with suppress(StoreError):  # its write error remains
                self._store.recover()


async def _in_own_thread(job: Callable[[], None]) -> None:
    """Run a job outside trio's limit on threads, which may all be waiting for this very disk."""
    await trio.to_thread.run_sync(  # type: ignore[call-arg]  # old stubs
        job, abandon_on_cancel=True, limiter=trio.CapacityLimiter(1)
    )


def _identity(path: Path) -> tuple[int, int] | None:
    """Return a file's device and inode; None if it does not exist."""
    try:
        found = path.stat()
    except FileNotFoundError, NotADirectoryError:
        return None
    return found.st_dev, found.st_ino
