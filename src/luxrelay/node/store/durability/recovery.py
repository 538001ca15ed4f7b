"""`Recovery`: reopens the database after the disk refused a write, once there is space again.

After a failed write or sync RocksDB refuses all further writes (its background error), and
rocksdict cannot resume it. The next call that would write therefore reopens the database: at most
every `RETRY_S`, only when the folder is writable and has space for what opening writes, and
exclusively, so that readers wait instead of failing. Until then reads work, and writes fail with
the disk's error.

The state is then read from the database again: a batch whose write failed may have reached the log,
and one that was not synced may not have. Neither was acknowledged.

Source: ADR 0006 §7.
"""

import os
import threading
import time
from collections.abc import Callable
from typing import Final

from luxrelay.base.observers import Observers
from luxrelay.base.os import fs
from luxrelay.errors import StoreError
from luxrelay.node.store.durability.reserve import Reserve
from luxrelay.node.store.locks import CallBarrier
from luxrelay.node.store.rocks import Database

RETRY_S: Final = 1.0
"""Time between two attempts."""
RESERVE_RETRY_S: Final = 600.0
"""The time between two attempts that need the reserve: unless they free space, the next write fails
again."""


class Recovery:
    """Reopens a failed database once that can succeed."""

    def __init__(
        self,
        database: Database,
        gate: CallBarrier,
        reserve: Reserve,
        *,
        release: Callable[[], None],
        attach: Callable[[], None],
        complete: Callable[[], None],
    ) -> None:
        """Call ``release`` before each reopening, and ``attach`` after it to reload the state.

        ``complete`` follows once reads go on again, for what only writers need.
        """
        self._database = database
        self._gate = gate
        self._release = release
        self._attach = attach
        self._complete = complete
        self._reserve = reserve
        self._turn = threading.Lock()
        self._next = self._next_with_reserve = 0.0
        self.recovered = 0
        """Times the database was opened again."""
        self.reopened: Observers[()] = Observers()

    def try_again(self) -> None:
        """Reopen the database if it has failed and its disk has free space.

        Call it before each write, outside the `CallBarrier`.

        Raises:
            StoreError: it cannot be opened for writing; it stays open for reading.

        """
        if not self._database.failed:
            return
        with self._turn:
            now = time.monotonic()
            if now < self._next or not self._is_due(now):
                return
            self._next = now + RETRY_S
            if self._reserve.is_needed():
                self._next_with_reserve = now + RESERVE_RETRY_S
            with self._gate.alone():
                self._release()
                try:
                    with self._reserve.lent():
                        self._database.reopen()
                finally:
                    self._attach()
                self.recovered += 1
        self.reopened.notify()
        self._complete()

    def _is_due(self, now: float) -> bool:
        """Return True if the database is still failed, and its disk can take what it writes."""
        folder = self._database.path
        # A database that was closed on a read-only disk may not open again, even for reading.
        if not self._database.failed or (fs.exists(folder) and not os.access(folder, os.W_OK)):
            return False
        try:
            free = os.statvfs(folder)
        except OSError as error:
            raise StoreError(
                f"the data folder cannot be read: {error.strerror}", where=str(folder)
            ) from error
        held_bytes = self._reserve.held_bytes() if now >= self._next_with_reserve else 0
        return free.f_bavail * free.f_frsize + held_bytes >= self._reserve.opening_bytes()
