"""Applications on lines that close their connections, are slow, go down and fall silent."""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial

from luxrelay.bus.model.groups import LEASE_S

from ..applications import BACKOFF_S, NAMES, READING_BYTES, READINGS, Applications, of_use
from ..events import Event, Finding, of_kind
from ..links import Link, Rate
from ..relays import StuckError, wait_for
from ..workload import Run

SLOW_BYTES_PER_S = 256_000 / 8
BACKLOG_S = 3 * READINGS * READING_BYTES / SLOW_BYTES_PER_S
"""The time that a backlog gets on a slow line: to go up, to come down, and as much again."""


class Lines(Applications):
    """Each has a line of its own. Two list one relay and two all three; the seed says which."""

    def __init__(self, run: Run) -> None:
        super().__init__(run)
        self._links: dict[str, list[Link]] = {}
        self._stuck: list[Finding] = []

    def gateways(self, name: str) -> list[str]:
        relays = self.run.cluster.relays[: 3 if (self.run.seed + NAMES.index(name)) % 2 else 1]
        up, down = Rate(), Rate()
        ports = (int(each.gateway.rpartition(":")[2]) for each in relays)
        self._links[name] = [Link(port, up, down) for port in ports]
        return [f"127.0.0.1:{each.port}" for each in self._links[name]]

    def faults(self):
        short, long = (1, LEASE_S - BACKOFF_S - 1), (LEASE_S + 1, 35)
        faults = {
            "close": self._close,
            "slow": self._slow,
            "forget": self._forget,
            "blink": partial(self._cut, short, silently=False),
            "stall": partial(self._cut, short, silently=True),
            "down": partial(self._cut, long, silently=False),
            "silent": partial(self._cut, long, silently=True),
        }
        return {name: partial(self._recover_from, fault) for name, fault in faults.items()}

    def _recover_from(self, fault: Callable[[], None], run: Run) -> None:
        fault()
        run.wait_for_progress()

    def _of(self, names=NAMES) -> Iterator[Link]:
        return (link for name in names for link in self._links[name])

    def _close(self) -> None:
        """More often than a job has attempts."""
        for _ in range(6):
            self.run.note("close")
            for link in self._of():
                link.reset()
            time.sleep(self.run.rng.uniform(0.3, 3))

    def _forget(self) -> None:
        """Nothing tells them, so a worker is away until it notices; new connections work."""
        self.run.note("forget")
        for link in self._of():
            link.forget()
        with self.away(NAMES):
            self.run.wait_for_progress()

    def _cut(self, span_s: tuple[float, float], *, silently: bool) -> None:
        """Cut all lines, or those of a user and its worker, whose jobs the other may then take."""
        rng = self.run.rng
        names = rng.choice((NAMES, NAMES[::2], NAMES[1::2]))
        self.run.note("cut", clients=names, silently=silently)
        for link in self._of(names):
            link.cut(silently=silently)
        with self.away(names), self.run.outage(self.clients[name] for name in names):
            time.sleep(rng.uniform(*span_s))
        self.run.note("heal")
        for link in self._of(names):
            link.heal()

    def _slow(self) -> None:
        """Each sends and reads a backlog. That is no outage: all else has to go on beside it."""

        def delivered() -> int:
            return len(of_kind(of_use(self.run.history(), "readings"), "delivered"))

        due = delivered() + READINGS * len(NAMES)
        self._limit(SLOW_BYTES_PER_S)
        for client in self.clients.values():
            (client.home / "backlog").touch()
        with suppress(StuckError):
            wait_for(lambda: time.sleep(0.5) or delivered() >= due, "the backlogs", BACKLOG_S)
        if (left := due - delivered()) > 0:
            what = f"{left} of {READINGS * len(NAMES)} readings had not come in {BACKLOG_S:.0f} s"
            self._stuck.append(Finding("a slow line carries a backlog", what))
        self._limit(None)

    def _limit(self, bytes_per_s: float | None) -> None:
        self.run.note("limit", bytes_per_s=bytes_per_s)
        for link in self._of():
            link.up.bytes_per_s = link.down.bytes_per_s = bytes_per_s

    def verdicts(self, history: Sequence[Event]) -> list[Finding]:
        return [*self._stuck, *super().verdicts(history)]

    def close(self) -> None:
        for link in self._of(self._links):
            link.close()


WORKLOAD = Lines
