"""Limits on gRPC calls that still wait for their request, and on streams that need no token.

*`PendingRequests`*: a client may send a call's headers and no message, which would block the
reading thread for ever. So each such read is registered here and cancelled after ``wait_s``. A new
call also cancels the oldest of its address if that has ``address_max`` waiting, or the oldest of
the address with most calls if ``waiting_max`` are waiting in all. An honest client sends its
message with the headers, so the oldest call is the silent one.

*`ReflectionLimit`*: a reflection or health-watch stream occupies a thread while it is open. So
their total number, their number per address and their lifetime are limited.

Source: architecture, rule 4.
"""

import threading
import time
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from luxrelay.base.limits.stream_limit import StreamLimiter

_CHECKS_PER_WAIT: Final = 4
"""How many times the reaper checks for overdue calls within ``wait_s``."""


class PendingRequests:
    """Cancels calls that wait too long for their request; thread-safe.

    Args:
        wait_s: Longest wait, seconds; up to a quarter more until it is noticed.
        address_max: The most waiting calls of one address.
        waiting_max: The most waiting calls in all.

    """

    def __init__(self, wait_s: float, address_max: int, waiting_max: int) -> None:
        self._wait_s = wait_s
        self._address_max = address_max
        self._waiting_max = waiting_max
        self._changed = threading.Condition()
        self._calls: OrderedDict[str, OrderedDict[int, tuple[float, Callable[[], object]]]] = (
            OrderedDict()
        )
        self._next = 0
        self._closed = False
        self._idle = False
        self._reaper: threading.Thread | None = None

    @contextmanager
    def entered(self, address: str, cancel: Callable[[], object]) -> Iterator[None]:
        """Register a call while its request is read; ``cancel`` ends the call."""
        with self._changed:
            oldest = self._evict_for(address)
            self._next += 1
            ticket = self._next
            calls = self._calls.setdefault(address, OrderedDict())
            calls[ticket] = (time.monotonic() + self._wait_s, cancel)
            self._wake()
        if oldest is not None:
            oldest()
        try:
            yield
        finally:
            with self._changed:
                self._drop(address, ticket)

    def _evict_for(self, address: str) -> Callable[[], object] | None:
        """Evict a call if a new one of ``address`` needs its slot; return the victim's cancel."""
        victim = address
        if len(self._calls.get(address, ())) < self._address_max:
            if sum(map(len, self._calls.values())) < self._waiting_max:
                return None
            victim = max(self._calls, key=lambda each: (len(self._calls[each]), -self._first(each)))
        ticket = self._first(victim)
        _, cancel = self._calls[victim][ticket]
        self._drop(victim, ticket)
        return cancel

    def _first(self, address: str) -> int:
        return next(iter(self._calls[address]))

    @property
    def active(self) -> int:
        """Calls that wait now."""
        with self._changed:
            return sum(map(len, self._calls.values()))

    def close(self) -> None:
        """End the reaper."""
        with self._changed:
            self._closed = True
            self._changed.notify()
        if self._reaper is not None:
            self._reaper.join()

    def _drop(self, address: str, ticket: int) -> None:
        calls = self._calls.get(address)
        if calls is not None:
            calls.pop(ticket, None)
            if not calls:
                del self._calls[address]

    def _wake(self) -> None:
        if self._reaper is None and not self._closed:
            self._reaper = threading.Thread(target=self._reap, name="luxrelay-waits", daemon=True)
            self._reaper.start()
        elif self._idle:
            self._idle = False
            self._changed.notify()

    def _reap(self) -> None:
        while True:
            with self._changed:
                if self._closed:
                    return
                self._idle = not self._calls
                self._changed.wait(None if self._idle else self._wait_s / _CHECKS_PER_WAIT)
                self._idle = False
                overdue = self._take_overdue(time.monotonic())
            for cancel in overdue:
                cancel()

    def _take_overdue(self, now: float) -> list[Callable[[], object]]:
        found = []
        for address, calls in list(self._calls.items()):
            for ticket, (end, cancel) in list(calls.items()):
                if end > now:
                    break  # the remaining calls are newer
                found.append(cancel)
                self._drop(address, ticket)
        return found


class ReflectionLimit:
    """Admits ``looks_max`` streams, ``address_max`` of one address; cancels each after ``life_s``.

    Args:
        looks_max: Streams at once.
        address_max: Streams of one address at once.
        life_s: Longest life of one, seconds.

    """

    def __init__(self, looks_max: int, address_max: int, life_s: float) -> None:
        self._gate = StreamLimiter(looks_max, life_s, name="luxrelay-looks", kind="looks")
        self._life_s = life_s
        self._address_max = address_max
        self._lock = threading.Lock()
        self._open_by_address: Counter[str] = Counter()

    @contextmanager
    def entered(self, address: str, cancel: Callable[[], object]) -> Iterator[str]:
        """Take a slot; yield why it is refused, or an empty string. ``cancel`` ends the stream."""
        with self._lock:
            ticket, why = None, ""
            if self._open_by_address[address] >= self._address_max:
                why = (
                    f"this address looks around {self._address_max} times, the most at once; "
                    f"ask again in {self._life_s:.1f} s"
                )
            else:
                ticket, why = self._gate.enter(cancel)
            if ticket is not None:
                self._open_by_address[address] += 1
        try:
            yield why
        finally:
            with self._lock:
                if ticket is not None:
                    self._gate.leave(ticket)
                    self._open_by_address[address] -= 1
                if not self._open_by_address[address]:
                    del self._open_by_address[address]

    def close(self) -> None:
        """Stop admitting streams."""
        self._gate.close()
