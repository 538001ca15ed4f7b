"""`FairScheduler`: blocks the thread of each call until `FairQueue` grants it a turn.

Source: LP-6421 §6.1, §6.2; 21-40 to 21-42; decisions P33, P34.
"""

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from luxrelay.base.limits.fairness import FairnessConfig, FairQueue, Grant
from luxrelay.errors import GatewayError, SyncUnreachableError


@dataclass(slots=True)
class _TurnWaiter:
    cancel: Callable[[], object]
    granted: threading.Event = field(default_factory=threading.Event)
    ended: bool = False


class ScheduledCall:
    """One call's handle in the scheduler; only the call's own thread uses it."""

    __slots__ = ("_call", "_scheduler")

    def __init__(self, scheduler: FairScheduler, call: int) -> None:
        self._scheduler = scheduler
        self._call = call

    @contextmanager
    def turn(self, patience_s: float | None = None) -> Iterator[ActiveTurn]:
        """Wait until the call may read; its client must have received the previous read.

        Raises:
            SyncUnreachableError: the call has ended meanwhile.
            GatewayError: ``gateway.rate``: no turn within ``patience_s``; close the call.

        """
        taken = ActiveTurn(self._scheduler.wait(self._call, patience_s))
        try:
            yield taken
        finally:
            self._scheduler.done(self._call, taken.size_bytes)

    def end(self) -> None:
        """Release a waiting thread after a disconnect or timeout; any thread may call it."""
        self._scheduler.end(self._call)

    def close(self) -> None:
        """Remove the call from the scheduler."""
        self._scheduler.close(self._call)


class ActiveTurn:
    """A turn in progress."""

    __slots__ = ("delay", "size_bytes")

    def __init__(self, delay: tuple[float, str]) -> None:
        self.delay = delay
        """The seconds by which a rate has delayed it, and that rate's setting."""
        self.size_bytes = 0
        """Bytes read in this turn."""

    def read(self, size_bytes: int) -> None:
        """Record how many bytes were read."""
        self.size_bytes = size_bytes


class FairScheduler:
    """Drives one `FairQueue`; its own thread runs the timers for rates and stalled readers."""

    def __init__(self, config: FairnessConfig, *, name: str) -> None:
        self._queue = FairQueue(config, time.monotonic())
        self._name = name
        self._changed = threading.Condition()
        self._waiters: dict[int, _TurnWaiter] = {}
        self._next = 0
        self._closed = False
        self._watcher: threading.Thread | None = None
        self._watched_until: float | None = None
        self.stalled = 0
        """Calls cancelled because their client stopped reading."""

    def enter(
        self,
        peer: str,
        cancel: Callable[[], object],
        *,
        weight: float = 1.0,
        exempt: frozenset[str] = frozenset(),
    ) -> tuple[ScheduledCall | None, str]:
        """Admit a call that ``cancel`` ends; return its handle, or None and the reason."""
        with self._changed:
            if self._closed:
                return None, "the relay is stopping"
            self._next += 1
            call = self._next
            why, after_s = self._queue.open(
                call, peer, weight=weight, exempt=exempt, now=time.monotonic()
            )
            if why:
                return None, f"{why}; ask again in {max(0.1, after_s):.1f} s"
            self._waiters[call] = _TurnWaiter(cancel)
            if self._watcher is None:
                self._watcher = threading.Thread(target=self._watch, name=self._name, daemon=True)
                self._watcher.start()
        return ScheduledCall(self, call), ""

    def wait(self, call: int, patience_s: float | None = None) -> tuple[float, str]:
        """Wait for the call's turn and return its `FairQueue.delay`; raises as `ScheduledCall`."""
        with self._changed:
            waiter = self._waiters[call]
            if not waiter.ended:
                waiter.granted.clear()
                now = time.monotonic()
                delay = self._queue.delay(call, now)
                self._queue.ask(call, now)
                cancels = self._act()
        if not waiter.ended:
            _run(cancels)
            if not waiter.granted.wait(patience_s):
                setting = delay[1] if delay[0] else "sync.peer_streams_max"
                why = f"more calls wait than this relay serves in time ({setting})"
                raise GatewayError(f"{why}; ask again in 0.1 s", code="gateway.rate")
        if waiter.ended:
            raise SyncUnreachableError("the call ended while it waited for its turn")
        return delay

    def done(self, call: int, size_bytes: int) -> None:
        """End the call's turn."""
        with self._changed:
            if not self._waiters[call].ended:
                self._queue.done(call, size_bytes, time.monotonic())
            cancels = self._act()
        _run(cancels)

    def end(self, call: int) -> None:
        """Release the call's thread from its current wait and from any later one."""
        with self._changed:
            waiter = self._waiters.get(call)
            if waiter is None or waiter.ended:
                return
            waiter.ended = True
            self._queue.close(call, time.monotonic())
            waiter.granted.set()
            cancels = self._act()
        _run(cancels)

    def close(self, call: int) -> None:
        """Forget a call."""
        with self._changed:
            self._waiters.pop(call, None)
            self._queue.close(call, time.monotonic())
            cancels = self._act()
        _run(cancels)

    def received(
        self, peer: str, size_bytes: int, *, exempt: frozenset[str] = frozenset()
    ) -> float:
        """Charge published bytes; return the seconds to wait before accepting more."""
        with self._changed:
            return self._queue.received(peer, size_bytes, exempt=exempt, now=time.monotonic())

    @property
    def waiting(self) -> int:
        """Calls that wait for a turn now."""
        with self._changed:
            return self._queue.waiting

    @property
    def held_bytes(self) -> int:
        """Bytes read from the store that clients have not received yet."""
        with self._changed:
            return self._queue.held_bytes

    def shut(self) -> None:
        """Stop admitting calls, release every waiting thread and end the timer thread."""
        with self._changed:
            self._closed = True
            calls = list(self._waiters)
            self._changed.notify()
        for call in calls:
            self.end(call)
        if self._watcher is not None:
            self._watcher.join()

    def _act(self) -> list[Callable[[], object]]:
        """Run the queue's actions; return the stalled calls' cancels, to run without the lock."""
        cancels: list[Callable[[], object]] = []
        for action in self._queue.drain():
            waiter = self._waiters.get(action.call)
            if waiter is None:
                continue
            if isinstance(action, Grant):
                waiter.granted.set()
            else:
                self.stalled += 1
                cancels.append(waiter.cancel)
        # Wake the timer thread only for an earlier deadline: it takes the GIL from a reader.
        wake_at = self._queue.wake_at()
        if wake_at is not None and (self._watched_until is None or wake_at < self._watched_until):
            self._changed.notify()
        return cancels

    def _watch(self) -> None:
        while True:
            with self._changed:
                if self._closed:
                    return
                wake_at = self._watched_until = self._queue.wake_at()
                now = time.monotonic()
                if wake_at is None or wake_at > now:
                    self._changed.wait(None if wake_at is None else wake_at - now)
                    continue
                self._queue.wake(now)
                cancels = self._act()
            _run(cancels)


def _run(cancels: list[Callable[[], object]]) -> None:
    for cancel in cancels:
        cancel()
