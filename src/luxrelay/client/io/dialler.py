"""`RelayDialler`: opens the socket to one relay, and decides when HTTP has to do instead."""

import copy
import math
from functools import partial
from typing import Final, TypeGuard

from luxrelay.base.pause import doubled
from luxrelay.bus.records.announcement import SUBPROTOCOL_OFFER
from luxrelay.client.core.activity import Signal
from luxrelay.client.core.lanes.uplink import Uplink
from luxrelay.client.core.ports import Limits, Runtime
from luxrelay.client.http import AsyncRelayClient
from luxrelay.client.io.multiplexed_socket import MultiplexedSocket
from luxrelay.client.io.publish_frames import PublishFrames
from luxrelay.client.io.relocation import Relocation, first_greeted
from luxrelay.client.io.socket_token import SocketToken
from luxrelay.client.io.waiting import LateError
from luxrelay.client.io.websocket import upgrade
from luxrelay.client.wire import lanes
from luxrelay.client.wire.multiplexing import SUBPROTOCOL
from luxrelay.errors import (
    ClientRefusedError,
    ClientRemoteError,
    ClientUnreachableError,
    LuxRelayError,
)

BY_HTTP_MAX_S: Final = 300.0
"""Seconds after which a socket is tried again at the latest."""
_REFUSED_S: Final = 5.0
"""Seconds after which a refused handshake is tried again."""
_REDIAL_S: Final = 15.0
_FURTHER_DIAL_S: Final = 5.0
"""The time limit for dialling a connection beside one that works; a frozen relay must not hold up
the next for long."""


class RelayDialler:
    """Keeps the socket to one relay. All who need it wait for one attempt, and share its result."""

    def __init__(
        self, client: AsyncRelayClient, runtime: Runtime, offered: str = SUBPROTOCOL
    ) -> None:
        self._client, self._runtime, self._offered = client, runtime, offered
        self.refusal: LuxRelayError | None = None
        """Why the last handshake has led to HTTP; None if it has not."""
        self.uplink = Uplink(runtime)
        self.uplink.probe = self._probe
        self._has_worked = False
        self._socket: MultiplexedSocket | None = None
        self._frames: PublishFrames | None = None
        self._token: SocketToken | None = None
        self._relocation: Relocation | None = None
        self._by_http_until = -math.inf
        self._dialling, self._dialled = False, Signal(runtime)
        self._failure = ""
        self._dropped = 0
        """Handshakes in a row that got no answer."""

    @property
    def current(self) -> MultiplexedSocket | None:
        """The last socket that was opened, unless it was given up."""
        return self._socket

    @property
    def frames(self) -> PublishFrames:
        """The frames of the socket that `socket` has just returned."""
        assert self._frames is not None
        return self._frames

    @property
    def is_unused(self) -> bool:
        """Whether nobody has a stream on the socket, or waits for it."""
        return not self._dialling and (self._socket is None or self._socket.is_idle)

    @property
    def _is_only(self) -> bool:
        """Whether the client has no other address, so that this one may be a balancer's."""
        return self._client._stall is None and self._offered == SUBPROTOCOL  # noqa: SLF001

    async def required_socket(self) -> MultiplexedSocket:
        """Return the socket for a stream, which HTTP cannot replace; raise why there is none."""
        if not self._dialling:
            self._by_http_until = -math.inf
        if (socket := await self.socket()) is None:
            assert self.refusal is not None
            error = copy.copy(self.refusal)  # each stream adds to its error
            vars(error).update(vars(self.refusal))
            raise error
        return socket

    async def socket(self) -> MultiplexedSocket | None:
        """Return the socket, with the newest token; None if HTTP is to be used."""
        while self._dialling:
            await self._dialled.wait()
            if self._failure:
                raise _unsent(
                    ClientUnreachableError(self._failure, where=self._client.endpoint.place)
                )
        socket, token = self._socket, self._client._credentials.renewed_token  # noqa: SLF001
        if self._token is not None:
            self._token.used = True
        if socket is not None and not socket.ended and socket.token == token:
            return socket
        if self._runtime.now() < self._by_http_until:
            return None
        self._dialling, self._failure = True, ""
        try:
            if socket is not None and socket.ended:
                # What has ended it, a NAT for one, may have dropped these too without a word.
                await self._client.aclose()
            if socket is None or socket.ended or not await self._refresh(token):
                await self.aclose()
                await self._dial()
        except ClientUnreachableError as error:
            self._failure = error.what
            raise _unsent(error) from error.__cause__
        finally:
            self._dialling = False
            self._dialled.notify()
        return self._socket

    async def _refresh(self, token: str) -> bool:
        return self._token is not None and await self._token.replace(token)

    async def _probe(self, size_bytes: int) -> None:
        if (socket := await self.socket()) is not None:
            await socket.probe(size_bytes)

    async def _dial(self) -> None:
        # An attempt that began during an outage must not delay the next for long.
        timeout_s = self._client._timeout_s  # noqa: SLF001
        timeout_s = min(timeout_s, max(timeout_s / 2, _REDIAL_S)) if self._has_worked else timeout_s
        self.refusal = None
        greeted = partial(self._greeted, timeout_s)
        try:
            socket = await (first_greeted(self._runtime, greeted) if self._is_only else greeted())
            self._use(socket)
            if self._relocation is not None:
                await self._relocation.first_attempts()
        except ClientUnreachableError as error:
            if error.unsent or self._has_worked or self._offered != SUBPROTOCOL:
                raise
            self._dropped += 1  # a proxy may drop upgrades, and messages wait for each attempt
            pause_s = doubled(_REFUSED_S, self._dropped, BY_HTTP_MAX_S)
            self.refusal = error
            self._by_http_until = self._runtime.now() + pause_s
            if isinstance(error, LateError):  # a second wait would delay the move to another relay
                raise
        except (ClientRefusedError, ClientRemoteError) as error:
            if isinstance(error, ClientRefusedError) and error.status == 401:
                raise
            if _is_proxy_outage(error):
                await self._require_relay()
            self.refusal = error
            self._by_http_until = self._runtime.now() + _REFUSED_S  # a call says what is wrong

    async def _greeted(self, timeout_s: float) -> MultiplexedSocket:
        offered = f"{self._offered}, {SUBPROTOCOL_OFFER}"
        upgraded = await upgrade(self._client, {"Sec-WebSocket-Protocol": offered}, timeout_s)
        if upgraded.subprotocol != SUBPROTOCOL:
            await upgraded.line.aclose()
            raise ClientRemoteError(
                f"the WebSocket was opened without the subprotocol {SUBPROTOCOL}",
                where=self._client.endpoint.place,
                hint="have the proxy pass on Sec-WebSocket-Protocol",
            )
        socket = MultiplexedSocket(upgraded, self._client, self._runtime, self.uplink)
        await socket.greet()
        return socket

    def _use(self, socket: MultiplexedSocket) -> None:
        socket.start()
        self._socket, self._dropped, self._has_worked = socket, 0, True
        self._token = SocketToken(socket, self._client._credentials, self._runtime)  # noqa: SLF001
        self._frames = PublishFrames(socket, self._runtime, self._client.endpoint.place)
        self._relocation = None
        if self._is_only and Limits(socket.limits or {}).cluster_size > 1:
            further = partial(self._greeted, _FURTHER_DIAL_S)
            self._relocation = Relocation(socket, self._runtime, further, self._replace)

    async def _replace(self, socket: MultiplexedSocket) -> bool:
        """Change to another relay's socket; users of the old one come again, as after a loss."""
        old, token = self._socket, self._token
        if old is None or old.ended or token is None:
            return False
        old.end("the client has left an impaired relay")
        self._use(socket)
        with self._runtime.timeout(_REFUSED_S, shield=True):
            await token.aclose()
            await old.aclose()
            await self._client.aclose()
        return True

    async def _require_relay(self) -> None:
        """Raise if a proxy passes on no call either; a POST would leave its messages in doubt."""
        try:
            await self._client.call(lanes.limits())
        except (ClientRefusedError, ClientRemoteError) as error:
            if _is_proxy_outage(error):
                self._failure, error.unsent = error.what, True
                raise

    async def aclose(self) -> None:
        """Close the socket, and end what renews its token and moves it."""
        socket, self._socket, self._frames = self._socket, None, None
        token, self._token = self._token, None
        relocation, self._relocation = self._relocation, None
        if relocation is not None:
            await relocation.aclose()
        if token is not None:
            await token.aclose()
        if socket is not None:
            await socket.aclose()


def _is_proxy_outage(error: Exception) -> TypeGuard[ClientRefusedError]:
    return (
        isinstance(error, ClientRefusedError)
        and error.status in {502, 503, 504}
        and not isinstance(error.problem.get("code"), str)
    )


def _unsent(error: ClientUnreachableError) -> ClientUnreachableError:
    error.unsent = True
    return error
