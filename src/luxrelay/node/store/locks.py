"""The locks of a store: one that orders writers fairly, one that delays closing until calls end.

After a release, Python's lock goes to the first thread that asks, usually the one that just
released it. A deletion cycle would thus keep it across all its chunks while a put waits. With
`FairLock` the releasing thread queues behind the waiter.

Source: ADR 0006 §1; retention document, "Why GC writes via direct Arc"; decision P3.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import TracebackType
from typing import Final, Self

from luxrelay.errors import StoreError

_DRAIN_S: Final = 0.1


class FairLock:
    """A lock that a releasing thread cannot take again ahead of a waiting one."""

    __slots__ = ("_busy", "_next")

    def __init__(self) -> None:
        self._next = threading.Lock()
        self._busy = threading.Lock()

    def is_wanted(self) -> bool:
        """Return True if a thread is waiting."""
        return self._next.locked()

    def __enter__(self) -> None:
        with self._next:
            self._busy.acquire()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._busy.release()


class CallBarrier:
    """Admits calls until it is shut; shutting waits for the calls in progress.

    Args:
        failed: Called with each StoreError that ends a `passage`.

    """

    __slots__ = ("_failed", "_inside", "_lock", "_open", "_paused", "_state")

    def __init__(self, failed: Callable[[StoreError], None] = lambda _: None) -> None:
        self._lock = threading.RLock()
        """The condition's lock, taken directly because that is faster: every read does so twice."""
        self._state = threading.Condition(self._lock)
        self._failed = failed
        self._inside = 0
        self._open = True
        self._paused = False

    def passage(self) -> Self:
        """Return the context of one call; entering it raises `StoreError` once the store closes."""
        return self

    def __enter__(self) -> None:
        with self._lock:
            if self._paused or not self._open:
                self._await_pass()
            self._inside += 1

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        with self._lock:
            self._inside -= 1
            if not self._inside and (self._paused or not self._open):
                self._state.notify_all()
        if error is not None and isinstance(error, StoreError):
            self._failed(error)

    @contextmanager
    def alone(self) -> Iterator[None]:
        """Get exclusive access for the duration of the context; other calls wait.

        Raises:
            StoreError: ``store.closed``.

        """
        with self._state:
            self._await_pass()
            self._paused = True
            while self._inside:
                self._state.wait()
        try:
            yield
        finally:
            with self._state:
                self._paused = False
                self._state.notify_all()

    @contextmanager
    def alone_in_service(self) -> Iterator[None]:
        """Do as `alone` does, but let the waiting calls through while a running one takes long.

        That call may itself be waiting to enter again, and would otherwise never end.
        """
        with self._state:
            while True:
                self._await_pass()
                self._paused = True
                if self._state.wait_for(lambda: not self._inside, _DRAIN_S):
                    break
                self._paused = False
                self._state.notify_all()
                self._state.wait_for(lambda: False, _DRAIN_S)
        try:
            yield
        finally:
            with self._state:
                self._paused = False
                self._state.notify_all()

    def _await_pass(self) -> None:
        while self._paused:
            self._state.wait()
        if not self._open:
            raise StoreError("the store is closed", code="store.closed")

    def shut(self) -> bool:
        """Refuse new calls and wait for running ones; return False if it was already shut."""
        with self._state:
            while self._paused:
                self._state.wait()
            if not self._open:
                return False
            self._open = False
            while self._inside:
                self._state.wait()
        return True
