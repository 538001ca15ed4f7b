"""`SocketToken`: replaces the token of an open socket, and does so before it expires.

The callback is asked at half of the time that is left, and again at half of the rest for as long as
it fails, returns the same token, or returns one that the relay refuses. That time is the difference
of two readings of the relay's clock, so the client's own may be wrong.
"""

import math
from collections.abc import Mapping
from typing import Any, Final

from luxrelay.client.core.activity import LOG, Signal
from luxrelay.client.core.ports import Runtime
from luxrelay.client.io.credentials import ClientCredentials
from luxrelay.client.io.multiplexed_socket import MultiplexedSocket
from luxrelay.errors import LuxRelayError

_PAUSE_S_MIN: Final = 0.5
_LEFT_MS_MAX: Final = 2**53


class SocketToken:
    """The token of a socket that has just got its greeting; `aclose` must follow."""

    def __init__(
        self, socket: MultiplexedSocket, credentials: ClientCredentials, runtime: Runtime
    ) -> None:
        self._socket, self._credentials, self._runtime = socket, credentials, runtime
        self._expires_at = math.inf
        self._replaced = Signal(runtime)
        self._warned = False
        self.used = False
        """Somebody has wanted the socket since its last token; an unused one may expire."""
        self._note(socket.hello)
        self._task = runtime.spawn(self._run) if socket.token else None

    async def aclose(self) -> None:
        """Stop renewing."""
        if self._task is not None:
            self._task.cancel()
            await self._task.ended()

    async def replace(self, token: str) -> bool:
        """Return False if the token is another user's, or none, which needs a new connection."""
        if not token:
            return False
        socket = self._socket
        answered = await socket.exchange({"type": "refresh", "token": token}, None, 0)
        assert answered.answer is not None
        if answered.answer.status == 200:
            socket.token, self.used, self._warned = token, False, False
            self._note(answered.members)
        elif answered.answer.status == 401 and self._runtime.now() < self._expires_at < math.inf:
            self._warn("the relay refuses the callback's next token")
            self._credentials.fall_back(token, socket.token)
        else:
            return False
        return True

    def _note(self, terms: Mapping[str, Any]) -> None:
        expires_ms, now_ms = terms.get("tokenExpiresAt"), terms.get("time")
        self._expires_at = math.inf
        if isinstance(expires_ms, int) and isinstance(now_ms, int):
            left_ms = max(0, min(expires_ms - now_ms, _LEFT_MS_MAX))
            self._expires_at = self._runtime.now() + left_ms / 1000
        self._replaced.notify()

    async def _run(self) -> None:
        socket = self._socket
        while not socket.ended:
            left_s = self._expires_at - self._runtime.now()
            pause_s = max(left_s / 2, _PAUSE_S_MIN) if left_s > 0 else math.inf
            replaced = await self._replaced.wait(pause_s)
            if replaced or not self._is_needed():
                continue
            try:
                await self._renew()
            except LuxRelayError as error:
                if not socket.ended:
                    self._warn(error.what)

    def _is_needed(self) -> bool:
        return not self._socket.ended and (self.used or not self._socket.is_idle)

    async def _renew(self) -> None:
        socket, credentials = self._socket, self._credentials
        # The socket to another relay, or a call that ended late, may have brought a newer one.
        if credentials.renewed_token in {socket.token, ""}:
            await credentials.renew_early(max(self._expires_at - self._runtime.now(), _PAUSE_S_MIN))
        if credentials.renewed_token != socket.token:
            await self.replace(credentials.renewed_token)

    def _warn(self, why: str) -> None:
        if not self._warned:
            self._warned = True
            LOG.warning("the token is not renewed yet: %s", why)
