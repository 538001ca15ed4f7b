"""When the log is synced, and when a write may be acknowledged as durable.

- *fsync*: a waiting caller syncs, for everything written so far; other waiters find it done.
- *group*: a thread syncs after a write, then pauses for the interval. Writers continue meanwhile,
  and a receipt reports when its write is covered. A caller that waits for a receipt syncs at once,
  as with *fsync*, so *group* is never the slower mode.
- *os*: nothing syncs; the operating system has the bytes, which is all this mode promises.

A caller waits for at most two syncs: the running one and its own.

A failed sync ends writing, because the log's content is then unknown and a later success would
acknowledge it. Current and later waiters get the error. Reads continue, and reopening the store
recovers what is there. Changes here also concern `writer`, the docs on durability and tests/chaos.

Source: ADR 0006 §3, §7; architecture, rules 5 and 6.
"""

import threading
from collections.abc import Sequence

from luxrelay.errors import StoreError
from luxrelay.node.store.config import Durability
from luxrelay.node.store.messages import PutOutcome
from luxrelay.node.store.rocks import Database


class Durable:
    """Counts writes and syncs; thread-safe."""

    def __init__(self, database: Database, durability: Durability, interval_s: float) -> None:
        """Sync ``database`` as ``durability`` says, at most once an interval in group mode."""
        self._database = database
        self._durability = durability
        self._interval_s = interval_s
        self._state = threading.Condition()
        self._sync_lock = threading.Lock()
        self._work = threading.Event()
        self._rested = threading.Event()
        self._stop = False
        self._written = 0
        self._synced = 0
        self._failed = False
        self.under_way: object | None = None
        """Stands for the sync that the disk is working on; each has a new object."""
        self.syncs = 0
        """Times the log was synced."""
        self._thread: threading.Thread | None = None
        if durability is Durability.GROUP:
            self._thread = threading.Thread(target=self._run, name="store-sync", daemon=True)
            self._thread.start()

    def wrote(self) -> None:
        """Record that a batch was written to the operating system."""
        self._written += 1  # under the writer's lock
        if self._thread is not None:
            self._work.set()

    def ticket(self) -> int:
        """Return a number for everything written so far."""
        return self._written

    def covers(self, ticket: int) -> bool:
        """Return True if the writes up to the ticket are as durable as configured."""
        return self._durability is Durability.OS or self._synced >= ticket

    def wait(self, ticket: int, timeout_s: float | None = None) -> bool:
        """Wait until the writes up to the ticket are as durable as configured; False on timeout.

        Raises:
            StoreError: ``store.io``: a sync failed, and nothing after it may be acknowledged.

        """
        if self.covers(ticket):
            return True
        if self._thread is None or timeout_s is None:
            self._sync_up_to(ticket)
            return True
        self._rested.set()
        with self._state:
            self._state.wait_for(lambda: self._failed or self.covers(ticket), timeout_s)
            if self.covers(ticket):
                return True
            self.check()
        return False

    def sync_up_to(self, ticket: int) -> None:
        """Sync the writes up to the ticket, in any durability mode.

        Raises:
            StoreError: ``store.io``.

        """
        if self._synced < ticket:  # else a running sync of later writes would be waited for
            self._sync_up_to(ticket)

    def check(self) -> None:
        """Check that no sync has failed.

        Raises:
            StoreError: ``store.io``: one has failed.

        """
        if self._failed:
            raise StoreError(
                "the store takes no writes since a sync failed",
                hint="check the disk, then open the store again",
            )

    def sync(self) -> None:
        """Sync everything written so far, in any durability mode.

        Raises:
            StoreError: ``store.io``; as after every failed sync, nothing is written any more.

        """
        with self._sync_lock:
            self.check()
            self._sync()
            self.syncs += 1

    def abandon(self) -> None:
        """End the thread without a sync; callers that wait for one get an error."""
        with self._state:
            self._failed = True
            self._state.notify_all()
        self._end_thread()

    def close(self) -> None:
        """End the thread and sync everything, in any durability mode.

        Raises:
            StoreError: ``store.io``.

        """
        self._end_thread()
        with self._sync_lock:
            self._sync()

    def _end_thread(self) -> None:
        self._stop = True
        self._work.set()
        self._rested.set()
        if self._thread is not None:
            self._thread.join()

    def _sync_up_to(self, ticket: int) -> None:
        with self._sync_lock:
            if self._synced < ticket:
                self.check()
                self._sync()
                self.syncs += 1

    def _sync(self) -> None:
        covered, self.under_way = self._written, object()
        try:
            self._database.sync()
        except StoreError:
            self._failed = True
            with self._state:
                self._state.notify_all()
            raise
        finally:
            self.under_way = None
        self._synced = covered
        if self._thread is not None:  # in the other modes each waiter syncs by itself
            with self._state:
                self._state.notify_all()

    def _run(self) -> None:
        while True:
            self._work.wait()
            self._work.clear()
            self._rested.clear()
            if self._stop:
                return
            try:
                self._sync_up_to(self._written)
            except StoreError:
                return  # `check` reports it to waiters and writers
            self._rested.wait(self._interval_s)


class PutReceipt:
    """The outcomes of a put, and whether they are durable yet."""

    __slots__ = ("_durable", "_ticket", "outcomes")

    def __init__(self, outcomes: Sequence[PutOutcome], durable: Durable, ticket: int) -> None:
        """Wrap the ``outcomes`` of the writes up to ``ticket``."""
        self.outcomes = list(outcomes)
        """One final outcome for each message, in order."""
        self._durable = durable
        self._ticket = ticket

    @property
    def durable(self) -> bool:
        """True once every message is as durable as the store's configuration promises."""
        return self._durable.covers(self._ticket)

    def wait(self, timeout_s: float | None = None) -> bool:
        """Return True when it is durable, False when ``timeout_s`` seconds were not enough.

        Raises:
            StoreError: ``store.io``: a sync failed; nothing of this may be acknowledged.

        """
        return self._durable.wait(self._ticket, timeout_s)
