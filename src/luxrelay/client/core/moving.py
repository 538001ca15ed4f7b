"""Leaving a relay that still answers, but calls itself impaired in the service that is needed.

The client moves only to a relay that has just said that it is not, and takes the first of the list,
so that clients with one list meet. Without such a relay it stays and takes what is served.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from luxrelay.bus.model.fitness import Service
from luxrelay.client.core.ports import Flag, Runtime, Task
from luxrelay.client.core.relay_choice import FAULTS, RelayChoice

_FIRST_WAIT_S: Final = 2.0
"""How long a sender waits for a better relay when it finds its own impaired."""
_WAITS_APART_S: Final = 60.0


async def impairment(
    relays: RelayChoice[Any], relay: Any, also: Sequence[Service] = ()
) -> str | None:
    """Return why a relay is impaired, empty if it is not; None if it does not answer."""
    if not relays.has_reported(relay):
        try:
            relays.note(relay, await relay.impairments())
        except FAULTS:
            return None
    return relays.impairment(relay, also)


async def leave_if_impaired(
    relays: RelayChoice[Any], relay: Any, also: Sequence[Service] = (), known: str = ""
) -> bool:
    """Return whether there is a better relay, which is current then.

    Args:
        relays: They name the service.
        relay: The one in use.
        also: Further services that are needed now.
        known: Why it is impaired, if an answer has just said so.
    """
    if not relays.several or relays.is_silent(relay):
        return False
    if not (reason := known or await impairment(relays, relay, also)):
        return False
    for other in relays.destinations(relay):
        if await impairment(relays, other, also) == "":
            relays.move(relay, reason, to=other)
            return True
    return False


@dataclass(slots=True)
class BackgroundCheck:
    """Runs `leave_if_impaired` for all senders of a client, who must not wait for other relays."""

    runtime: Runtime
    _task: Task | None = None
    _done: Flag | None = None
    _due_at: float = -math.inf
    _wait_until: float = -math.inf

    async def before_sending(self, relays: RelayChoice[Any]) -> None:
        """Start a check if one is due, and wait briefly if the relay has just become impaired."""
        now = self.runtime.now()
        if now >= self._due_at:
            self._due_at, self._done = math.inf, self.runtime.flag()
            if relays.impairment(relays.current) and now > self._wait_until + _WAITS_APART_S:
                self._wait_until = now + _FIRST_WAIT_S
            self._task = self.runtime.spawn(partial(self._run, relays, self._done))
        if now < self._wait_until and self._done is not None:
            await self._done.wait(self._wait_until - now)

    async def _run(self, relays: RelayChoice[Any], done: Flag) -> None:
        try:
            await leave_if_impaired(relays, relays.current)
        except Exception:  # noqa: BLE001, S110  such as a token callback's, which the senders meet too
            pass
        finally:
            self._due_at = self.runtime.now() + relays.failover_s
            done.set()

    async def aclose(self) -> None:
        """End a check that is under way."""
        if self._task is not None:
            self._task.cancel()
            await self._task.ended()
