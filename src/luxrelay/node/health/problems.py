"""`Health`: the checks of a relay. `luxrelay.node.core.fitness` acts on them."""

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager

import trio

from luxrelay.node.core.fitness.assessment import Problem as Problem  # noqa: PLC0414  checks use it
from luxrelay.node.core.log import field_log
from luxrelay.node.health.network import LOOK_S, LogThrottle

log = field_log(logging.getLogger("luxrelay.node._health"))


class Health:
    """The checks of one relay. Any thread may ask for their problems."""

    def __init__(self, *checks: Callable[[], Iterable[Problem]]) -> None:
        self._checks = checks
        """Replaced whole, on the loop, so that readers need no lock."""
        self._lines = LogThrottle()
        self._logged: set[str] = set()

    def add(self, *checks: Callable[[], Iterable[Problem]]) -> None:
        """Add checks; each must be thread-safe, and must neither block nor touch the disk."""
        self._checks += checks

    @contextmanager
    def added(self, *checks: Callable[[], Iterable[Problem]]) -> Iterator[None]:
        """Add checks for the length of a block; for modules that may be restarted."""
        self.add(*checks)
        try:
            yield
        finally:
            self._checks = tuple(each for each in self._checks if each not in checks)

    def problems(self) -> list[Problem]:
        """Return what is observed now, the failing problems first."""
        found = [problem for check in self._checks for problem in check()]
        return sorted(found, key=lambda problem: not problem.failing)

    async def keep(self, decided: Callable[[], Sequence[Problem]]) -> None:
        """Log the problems that are ``decided`` from the observations, until cancelled."""
        while True:
            self.log_changes(decided(), trio.current_time())
            await trio.sleep(LOOK_S)

    def log_changes(self, problems: Sequence[Problem], now: float) -> None:
        """Log a problem when it begins and ends, and now and then while it lasts."""
        current = {
            problem.check: problem for problem in reversed(problems) if not problem.is_routine
        }
        for name, problem in current.items():
            if self._lines.due(name, "failing" if problem.failing else "warning", now):
                self._logged.add(name)
                event = "the relay is not healthy" if problem.failing else "a health check warns"
                log(logging.WARNING, event, check=name, what=problem.text, remedy=problem.remedy)
        for name in self._logged - current.keys():
            if self._lines.due(name, "", now):
                self._logged.discard(name)
                log(logging.INFO, "a health check passes again", check=name)
