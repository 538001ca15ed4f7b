"""`SharedMeter`: the thread-safe `CostMeter` that all ports of a node share.

Work is charged in advance by `Price`, its CPU time on a reference machine. Other hardware, or a
lower clock rate, takes a different time, so fixed prices would grant a different fraction of a
core. `MachinePace` measures the factor: it periodically times a workload that resembles a request
(Python, hashes, system calls). It uses CPU time, so other load has little effect.

Source: decisions P33, P34; `luxrelay.base.limits.cost`.
"""

import logging
import socket
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, replace
from functools import cache
from hashlib import sha3_256
from itertools import count
from statistics import median
from typing import Final

from luxrelay.base.limits.cost import (
    UNKNOWN,
    BudgetShare,
    CostConfig,
    CostMeter,
    Payer,
    Price,
    price_of_delivery,
)

_LOG: Final = logging.getLogger("luxrelay.sync")
_SAID_EVERY_S: Final = 60.0
DEBT_MAX_US: Final = 1_000_000.0
"""Refusals are not charged above this debt, so that no caller is locked out for minutes."""
PIECE_US: Final = 500.0
"""CPU time of the sample workload on the reference machine, in microseconds."""
PACE_MIN: Final = 1.0
"""The lowest factor: prices never fall below their measured values."""
PACE_MAX: Final = 16.0
"""The highest factor."""
SAMPLES: Final = 9
"""The median of this many samples is used. The first call takes them all, in a few milliseconds."""
EVERY_S: Final = 10.0
"""Seconds between later samples, each of which takes a millisecond or two."""
_SUBSCRIPTION: Final = BudgetShare(rate=0.005)
"""The rate covers little more than a subscriber's pongs; it earns the rest through `notified`."""
PAYER: ContextVar[Payer | None] = ContextVar("luxrelay_payer", default=None)
"""The account that the current task or thread is charged to."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MeterStats:
    """The meter's counters; `refused` and `waited` only grow."""

    refused: int = 0
    """Requests refused because their caller was over budget."""
    waited: int = 0
    """Requests that had to wait for a budget."""
    strangers_us: float = 0.0
    """CPU time that callers without a token were charged, microseconds."""
    payers: int = 0
    """Callers that are remembered now."""
    pace: float = 1.0
    """This machine's CPU time for the same work, as a multiple of the reference machine's."""


class MachinePace:
    """Measures how much slower this machine is than the reference machine; thread-safe.

    Args:
        clock: Monotonic seconds.
        cpu_clock: CPU time of the running thread, seconds.
        pair: Returns two connected sockets.

    """

    def __init__(
        self,
        clock: Callable[[], float] = time.monotonic,
        cpu_clock: Callable[[], float] = time.thread_time,
        pair: Callable[[], tuple[socket.socket, socket.socket]] = socket.socketpair,
    ) -> None:
        self._pair = pair
        self._clock = clock
        self._cpu_clock = cpu_clock
        self._took_us: deque[float] = deque(maxlen=SAMPLES)
        self._due = float("-inf")
        self._pace = 1.0
        self._looking = threading.Lock()

    def __call__(self) -> float:
        """Return the factor, 1 for the reference machine; take a sample first if one is due."""
        if self._clock() >= self._due and self._looking.acquire(blocking=False):
            try:
                self._look()
            finally:
                self._looking.release()
        return self._pace

    def _look(self) -> None:
        self._due = self._clock() + EVERY_S
        try:
            near, far = self._pair()
        except OSError:
            return  # the acceptor calls this, and a flood may have used up all descriptors
        with near, far:
            for _ in range(1 if self._took_us else SAMPLES):
                began = self._cpu_clock()
                _piece_of_work(near, far)
                self._took_us.append((self._cpu_clock() - began) * 1e6)
        self._pace = min(max(median(self._took_us) / PIECE_US, PACE_MIN), PACE_MAX)


@cache
def pace_here() -> MachinePace:
    """Return the one `MachinePace` that all meters of the process share."""
    return MachinePace()


def _piece_of_work(near: socket.socket, far: socket.socket) -> None:
    seen: dict[bytes, int] = {}
    for number in range(1_000):
        key = b"%d" % (number % 64)
        seen[key] = seen.get(key, 0) + len(key)
    for _ in range(50):
        sha3_256(bytes(200)).digest()
    for _ in range(100):
        near.send(b".")
        far.recv(1)


class SharedMeter:
    """A `CostMeter` with a lock and a clock, for any thread and the event loop."""

    def __init__(
        self,
        config: CostConfig | None = None,
        clock: Callable[[], float] = time.monotonic,
        *,
        known_hosts: Iterable[str] = (),
        pace: Callable[[], float] = lambda: 1.0,
        cpu_clock: Callable[[], float] = time.thread_time,
        setting: str = "sync.stranger_ms_per_s",
    ) -> None:
        """Start with full buckets.

        Args:
            config: The budgets.
            clock: Monotonic seconds.
            known_hosts: Callers from these addresses get the budget of a token.
            pace: Returns this machine's slowness relative to the reference machine.
            cpu_clock: CPU time of the running thread, seconds.
            setting: The configuration key that a refusal names for an address's limit.

        """
        self._setting = setting
        self.config = config or CostConfig()
        self._meter = CostMeter(self.config)
        self._clock = clock
        self.cpu_clock = cpu_clock
        self.pace = pace
        """Returns this machine's slowness relative to the reference machine."""
        self._known = {Payer.at(host).name for host in known_hosts} - {UNKNOWN}
        self._lock = threading.Lock()
        self._refused = self._waited = self.stored_bytes = 0
        self._waiting: Counter[str] = Counter()
        """The number of threads in `wait_turn`, by payer."""
        self._say_at: dict[str, float] = {}
        self._subscriptions = count()

    def take(self, payer: Payer, cost_us: float) -> float:
        """Charge in advance and return 0, or charge nothing and return the seconds to wait."""
        cost_us *= self.pace()
        with self._lock:
            return self._meter.take(self._who(payer), cost_us, self._clock())

    def settle(self, payer: Payer, more_us: float) -> None:
        """Charge the cost beyond what `take` charged; a negative amount is a refund."""
        more_us *= self.pace()
        with self._lock:
            self._meter.settle(self._who(payer), more_us, self._clock())

    def stored(self, messages: int, size_bytes: int) -> None:
        """Credit every address with one delivery of newly stored messages."""
        earned_us = price_of_delivery(messages, size_bytes) * self.pace()
        with self._lock:
            self._meter.stored(earned_us)
            self.stored_bytes += size_bytes

    @contextmanager
    def subscription(self, payer: Payer) -> Iterator[Payer]:
        """Yield the payer for a subscription; an unauthenticated one gets its own share."""
        if not self.limits(payer):
            yield payer
            return
        with self._lock:
            own = replace(payer, share=b"%d" % next(self._subscriptions))
            self._meter.open_share(own, _SUBSCRIPTION, self._clock())
        try:
            yield own
        finally:
            with self._lock:
                self._meter.close_share(own, self._clock())

    def notified(self, payer: Payer, messages: int, size_bytes: int, turns: int = 1) -> None:
        """Credit a `subscription` with the delivery of new messages in one of its lanes."""
        if payer.share:
            # Twice the price, so that a subscriber that started in the past can catch up.
            earned_us = turns * Price.TURN + 2 * price_of_delivery(messages, size_bytes)
            earned_us *= self.pace()
            with self._lock:
                self._meter.earn(payer, earned_us, self._clock())

    def wait_turn(
        self,
        payer: Payer,
        cost_us: float,
        ended: threading.Event,
        on_wait: Callable[[float], object] = bool,
    ) -> str:
        """Wait for the budget and charge it; return the reason for a refusal, or an empty string.

        Blocks the calling thread. Unless too many are waiting, a caller is delayed before it is
        refused, so that immediate retries cost little. ``on_wait`` gets the seconds of each delay.
        """
        config = self.config
        until = self._clock() + config.wait_max_s
        while True:
            wait = self.take(payer, cost_us)
            if not wait:
                return ""
            if ended.is_set():
                self.charge_refused(payer)
                return ""
            left = until - self._clock()
            with self._lock:
                full = left <= 0 or sum(self._waiting.values()) >= config.waiting_max
                before = self._waiting[payer.name]
                if not full:
                    self._waiting[payer.name] += 1
                    self._waited += 1
            if full:  # the retry time allows for this payer's calls that are already waiting
                ahead_us = before * cost_us * self.pace()
                return self.refuse(payer, wait + ahead_us / max(1.0, self._rate(payer)))
            try:
                on_wait(min(wait, left))
                ended.wait(min(wait, left))
            finally:
                with self._lock:
                    self._waiting[payer.name] -= 1
                    if not self._waiting[payer.name]:
                        del self._waiting[payer.name]

    def refuse(self, payer: Payer, wait_s: float) -> str:
        """Count and charge a refusal; return its message, with the limit and a retry time."""
        self.charge_refused(payer)
        rate, payer = self._rate(payer), self._who(payer)
        who, has_token = self._describe(payer), payer.known or payer.user
        setting = self.setting_of(payer)
        with self._lock:
            self._refused += 1
        self._warn("refused", who, rate, setting)
        return (
            f"{who} costs more than {rate / 1000:g} ms of CPU time a second ({setting}); "
            f"ask again in {max(0.1, wait_s):.1f} s{'' if has_token else ', or with a token'}"
        )

    def setting_of(self, payer: Payer) -> str:
        """Return the configuration key of the payer's budget."""
        return "sync.known_ms_per_s" if self.knows(payer) else self._setting

    def note_delayed(self) -> None:
        """Count and log that an end user's work waits for the budget; waiting costs it nothing."""
        with self._lock:
            self._waited += 1
        self._warn("delayed", "an end user", self.config.stranger_us_per_s, self._setting)

    def _warn(self, outcome: str, who: str, rate: float, setting: str) -> None:
        with self._lock:
            if (now := self._clock()) < self._say_at.get(outcome, now):
                return
            self._say_at[outcome] = now + _SAID_EVERY_S
        words = "%s: %s has cost more than %g ms a second (%s)"
        _LOG.warning(words, outcome, who, rate / 1000, setting)

    def _describe(self, payer: Payer) -> str:
        named = payer.user or (payer.known and payer.name not in self._known)
        return "this token" if named else f"the address {payer.name}"

    def _rate(self, payer: Payer) -> float:
        known = self._who(payer).known
        return self.config.known_us_per_s if known else self.config.stranger_us_per_s

    def charge_refused(self, payer: Payer, cost_us: float = Price.REFUSED) -> None:
        """Charge the cost of a refusal, unless the caller's debt has reached `DEBT_MAX_US`."""
        cost_us *= self.pace()
        with self._lock:
            who, now = self._who(payer), self._clock()
            if self._meter.owed_us(who, now) < DEBT_MAX_US:
                self._meter.settle(who, cost_us, now)

    @contextmanager
    def measured(self, payer: Payer, taken_us: float) -> Iterator[None]:
        """Measure the block's CPU time, and settle it against the advance ``taken_us``."""
        began = self.cpu_clock()
        try:
            yield
        finally:
            self.settle(payer, self.priced_us(self.cpu_clock() - began) - taken_us)

    def priced_us(self, cpu_s: float) -> float:
        """Convert CPU seconds on this machine into microseconds on the reference machine."""
        return max(0.0, cpu_s) * 1e6 / self.pace()

    def limits(self, payer: Payer) -> bool:
        """Whether the payer is unauthenticated and such payers have a limit."""
        return bool(self.config.stranger_us_per_s) and not self._who(payer).known

    def knows(self, payer: Payer) -> bool:
        """Whether the payer has a token or a certificate, or the configuration names it."""
        return self._who(payer).known

    def _who(self, payer: Payer) -> Payer:
        return Payer(payer.name, known=True) if payer.name in self._known else payer

    def stats(self) -> MeterStats:
        """Return a snapshot of the counters."""
        with self._lock:
            return MeterStats(
                refused=self._refused,
                waited=self._waited,
                strangers_us=self._meter.spent_us,
                payers=self._meter.payers,
                pace=self.pace(),
            )
