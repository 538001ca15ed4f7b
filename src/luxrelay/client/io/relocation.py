"""`Relocation`: looks behind a client's only address for a relay that is not impaired.

The address may be a load balancer's, so a further connection may reach another relay. The old one
is kept meanwhile: the last relay of a cluster calls itself cut off too, and is all that is left.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from luxrelay.bus.model.fitness import Service
from luxrelay.client.core.activity import LOG
from luxrelay.client.core.backoff import Retry
from luxrelay.client.core.ports import Limits, Runtime, Task
from luxrelay.client.io.multiplexed_socket import MultiplexedSocket
from luxrelay.errors import LuxRelayError

_SERVICES: Final = (Service.PUBLISH, Service.SUBSCRIBE, Service.GROUPS)
_AT_ONCE: Final = 3
"""Attempts without a pause, so that a new client need not begin at an impaired relay."""
_FIRST_WAIT_S: Final = 2.0
_PAUSES: Final = Retry(first_s=0.25, most_s=8.0)
_HEDGE_AFTER_S: Final = 0.0, 5.0, 10.0
"""When each handshake begins, if the first has no answer yet."""


async def first_greeted(
    runtime: Runtime, greeted: Callable[[], Awaitable[MultiplexedSocket]]
) -> MultiplexedSocket:
    """Return the result of a handshake, or of a further one that succeeds before it ends.

    A balancer without health checks passes connections to a frozen relay, whose kernel takes them.
    """
    found: list[MultiplexedSocket] = []

    async def attempt(after_s: float) -> None:
        await runtime.sleep(after_s)
        try:
            found.append(await greeted())
        except LuxRelayError:
            if not after_s:
                raise
            await runtime.flag().wait()  # the first one may still succeed

    try:
        await runtime.race([partial(attempt, each) for each in _HEDGE_AFTER_S])
        return found.pop(0)
    finally:
        for spare in found:
            with runtime.timeout(_FIRST_WAIT_S, shield=True):
                await spare.aclose()


class Relocation:
    """Replaces a socket to an impaired relay by dialling the same address again.

    The caller must end it with `aclose`.

    Args:
        socket: The one in use.
        runtime: Time and tasks.
        greeted: Opens another, up to its greeting.
        replace: Puts that in place of ``socket``, unless it returns False.
    """

    def __init__(
        self,
        socket: MultiplexedSocket,
        runtime: Runtime,
        greeted: Callable[[], Awaitable[MultiplexedSocket]],
        replace: Callable[[MultiplexedSocket], Awaitable[bool]],
    ) -> None:
        self._socket, self._runtime = socket, runtime
        self._greeted, self._replace = greeted, replace
        self._task: Task | None = None
        self._is_looking, self._tried = False, runtime.flag()
        socket.watch(self._begin)
        self._begin()

    async def first_attempts(self) -> None:
        """Wait briefly, if the relay was impaired from the start."""
        if self._is_looking:
            await self._tried.wait(_FIRST_WAIT_S)

    async def aclose(self) -> None:
        """Stop looking for another relay, and wait until the task has ended."""
        if self._task is not None:
            self._task.cancel()
            await self._task.ended()

    def _begin(self) -> None:
        if not self._is_looking and _impairment(self._socket):
            self._is_looking, self._task = True, self._runtime.spawn(self._look)

    async def _look(self) -> None:
        attempts, runtime = 0, self._runtime
        try:
            while not self._socket.ended and (reason := _impairment(self._socket)):
                try:
                    await self._attempt(reason)
                except Exception as error:  # noqa: BLE001  also a token callback's
                    LOG.debug("a further connection has failed: %s", error)
                if (attempts := attempts + 1) >= _AT_ONCE and not self._socket.ended:
                    self._tried.set()
                    await runtime.sleep(_PAUSES.pause_s(attempts - _AT_ONCE + 1, runtime.rng))
        finally:
            self._is_looking = False
            self._tried.set()

    async def _attempt(self, reason: str) -> None:
        other = await self._greeted()
        own_id, other_id = (Limits(x.limits or {}).peer_id for x in (self._socket, other))
        if other_id != own_id and not _impairment(other) and await self._replace(other):
            LOG.warning("relay %.60s: %s; continuing at %.60s", own_id, reason, other_id)
        else:
            await other.aclose()


def _impairment(socket: MultiplexedSocket) -> str:
    return next((socket.impaired[each] for each in _SERVICES if each in socket.impaired), "")
