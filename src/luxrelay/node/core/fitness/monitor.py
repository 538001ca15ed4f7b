"""`FitnessMonitor`: holds the relay's current `Fitness`, and enforces it."""

import logging
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Final

import trio

from luxrelay.bus import NamespaceId
from luxrelay.bus.model.fitness import Service
from luxrelay.node.core.fitness.assessment import Assessor, Fitness, Impairment, Offers, Problem
from luxrelay.node.core.fitness.rules import REFILL, rule_of
from luxrelay.node.core.log import field_log

log = field_log(logging.getLogger("luxrelay.node._health"))

LOOK_S: Final = 0.5
_STARTING_LOOK_S: Final = 0.05
"""Clients wait for the end of a start, which mostly takes less than a second."""
_STARTING_S: Final = 10.0
_START_WAIT_S: Final = 3.0


class FitnessMonitor:
    """Holds the relay's current `Fitness`, and enforces it.

    Any thread may read `current` and call `look`; the rest is for the loop.

    Args:
        observe: Returns what the checks see now. It must not block, or touch the disk.
        offered: Returns what the configured peers can do.
        has_peers: Whether other relays take messages too.
        incomplete: Returns why the history of one topic lacks messages, if it does.
        clock: Monotonic seconds.
    """

    def __init__(
        self,
        observe: Callable[[], Iterable[Problem]] = tuple,
        offered: Callable[[], Offers] = Offers,
        *,
        has_peers: bool = False,
        incomplete: Callable[[NamespaceId], Impairment | None] = lambda _: None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._observe, self._offered, self._clock = observe, offered, clock
        self._incomplete = incomplete
        self._assessor = Assessor(has_peers=has_peers)
        self._lock = threading.Lock()
        self._token: trio.lowlevel.TrioToken | None = None
        self._started_by = 0.0
        self._changed = trio.Event()
        self._serving: dict[Service, dict[trio.CancelScope, Fitness]] = {x: {} for x in Service}
        """Each service's streams, with the `Fitness` under which each runs or was ended."""
        self._logged: dict[str, list[str]] = {}
        self.current = Fitness()
        """The result of the last assessment."""

    def look(self) -> Fitness:
        """Decide again, and return the answer."""
        with self._lock:
            before = self.current
            found = self._assessor.assess(self._observe(), self._offered(), self._clock())
            self.current = found
        if found != before and self._token is not None:
            with suppress(trio.RunFinishedError):
                self._token.run_sync_soon(self._enforce)
        return found

    def is_refilled(self) -> bool:
        """Return whether the relay has ended the refill of its start."""
        return not self.look().troubles.get(REFILL)

    def of_topic(self, topic: NamespaceId, of_page: Impairment | None = None) -> Fitness:
        """Return `current` as it holds for a page of one topic's history."""
        found, why = self.current, self._incomplete(topic) or of_page
        if why is None:
            return found
        return replace(found, impaired={Service.HISTORY: why, **found.impaired})

    async def keep(self) -> None:
        """Assess the relay periodically, until cancelled."""
        self._token = trio.lowlevel.current_trio_token()
        self._started_by = trio.current_time() + _STARTING_S
        while True:
            starts = any(each.is_routine for each in self.look().problems)
            hurries = starts and trio.current_time() < self._started_by
            await trio.sleep(_STARTING_LOOK_S if hurries else LOOK_S)

    async def until(self, holds: Callable[[Fitness], bool]) -> Fitness:
        """Return the first answer for which something holds; the caller sets the deadline."""
        while not holds(found := self.current):
            await self._changed.wait()
        return found

    async def await_start(self) -> None:
        """Wait briefly for the refill after a restart; a long one is not waited for."""
        with trio.move_on_at(min(trio.current_time() + _START_WAIT_S, self._started_by)):
            await self.until(lambda found: REFILL not in found.troubles)

    def require(self, service: Service) -> None:
        """Raise `GatewayError` (``gateway.impaired``) if a service is refused."""
        if (found := self.current).refuses(service):
            raise found.refusal(service)

    @contextmanager
    def serving(self, service: Service) -> Iterator[None]:
        """Enclose a stream; raises as `require` does, at its start or when that becomes true."""
        self.require(service)
        streams, scope = self._serving[service], trio.CancelScope()
        streams[scope] = self.current
        try:
            with scope:
                yield
        finally:
            found = streams.pop(scope)
        if scope.cancelled_caught:
            raise found.refusal(service)

    def _enforce(self) -> None:
        found = self.current
        for service, streams in self._serving.items():
            for scope in streams if found.refuses(service) else ():
                streams[scope] = found
                scope.cancel()
        changed, self._changed = self._changed, trio.Event()
        changed.set()
        self._log(found)

    def _log(self, found: Fitness) -> None:
        services: dict[str, list[str]] = {}
        for service, each in found.impaired.items():
            if not rule_of(each.trouble).routine:
                services.setdefault("refused" if each.refused else "served", []).append(service)
        if services != self._logged:
            self._logged = services
            if services:
                troubles = list(found.troubles)
                log(logging.WARNING, "services are impaired", troubles=troubles, **services)
            else:
                log(logging.INFO, "no service is impaired any more")
