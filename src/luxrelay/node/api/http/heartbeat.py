"""`Heartbeat`: one timer that pings all long-lived streams and checks their tokens."""

import logging
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple, Protocol

import trio

from luxrelay.node.api.http.websocket import REVOKED, SocketOverError
from luxrelay.node.core.access.auth import Caller
from luxrelay.node.core.access.tokens import RELOAD_S
from luxrelay.node.net.guarded import Faults

PINGS_AT_ONCE: Final = 256
"""Pings in one turn of the loop."""


class Pingable(Protocol):
    """A WebSocket or an event stream."""

    def ping(self, nursery: trio.Nursery) -> None:
        """Ping without waiting; whatever has to wait or to raise is started in ``nursery``."""

    async def close(self, code: int, reason: str) -> None:
        """Send the reason for the end of the stream, if still possible."""


class _PingedStream(NamedTuple):
    socket: Pingable
    nursery: trio.Nursery


class Heartbeat:
    """Pings the streams of a listener; its task runs on the loop, only while there are any."""

    def __init__(self, ping_ms: int) -> None:
        self._ping_s = ping_ms / 1000
        self._ping_at: OrderedDict[_PingedStream, float] = OrderedDict()
        """All have the same interval, so the next one that is due comes first."""
        self._by_token: dict[bytes, OrderedDict[_PingedStream, Caller]] = {}
        self._tokens: dict[Pingable, tuple[_PingedStream, bytes]] = {}
        self._running = False
        self._faults = Faults(logger=logging.getLogger("luxrelay.node.gateway"))

    @contextmanager
    def watching(self, socket: Pingable, caller: Caller, nursery: trio.Nursery) -> Iterator[None]:
        """Ping a stream; `SocketOverError` is raised in its nursery when it has to end."""
        stream = _PingedStream(socket, nursery)
        self._ping_at[stream] = trio.current_time() + self._ping_s
        self._remember(stream, caller)
        if not self._running:
            self._running = True
            trio.lowlevel.spawn_system_task(self._run, name="heartbeat")
        try:
            yield
        finally:
            del self._ping_at[stream]
            self._forget(socket)

    def renew(self, socket: Pingable, caller: Caller) -> None:
        """Check another token from now on, for a stream that is being watched."""
        self._remember(self._forget(socket), caller)

    def _remember(self, stream: _PingedStream, caller: Caller) -> None:
        token = caller.token_digest or caller.key
        self._tokens[stream.socket] = stream, token
        if caller.name:
            self._by_token.setdefault(token, OrderedDict())[stream] = caller

    def _forget(self, socket: Pingable) -> _PingedStream:
        stream, token = self._tokens.pop(socket)
        if (holders := self._by_token.get(token)) is not None:
            holders.pop(stream, None)
            if not holders:
                del self._by_token[token]
        return stream

    async def _run(self) -> None:
        while self._ping_at:
            await trio.sleep(min(RELOAD_S, self._ping_s))
            with self._faults.contained("heartbeat"):
                self._check_tokens()
                await self._ping_due(trio.current_time())
        self._running = False

    def _check_tokens(self) -> None:
        for key, holders in list(self._by_token.items()):
            if not next(iter(holders.values())).is_valid():
                for stream in self._by_token.pop(key):
                    stream.nursery.start_soon(_end_revoked, stream.socket)

    async def _ping_due(self, now: float) -> None:
        count = 0
        while self._ping_at and self._ping_at[stream := next(iter(self._ping_at))] <= now:
            self._ping_at[stream] = trio.current_time() + self._ping_s
            self._ping_at.move_to_end(stream)
            stream.socket.ping(stream.nursery)
            if not (count := count + 1) % PINGS_AT_ONCE:
                await trio.lowlevel.checkpoint()


async def _end_revoked(socket: Pingable) -> None:
    await socket.close(REVOKED, "gateway.token: the token is revoked or has expired")
    raise SocketOverError(REVOKED)
