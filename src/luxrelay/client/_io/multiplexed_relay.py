"""`MultiplexedRelay`: publishes and streams on one socket, or by `HttpRelay` where that fails.

It fails at a relay of an earlier release, and behind a proxy that passes no WebSocket. Queries and
blobs always go by HTTP.
"""

from __future__ import annotations

import copy
import json
import math
from collections.abc import Mapping, Sequence
from enum import Enum, auto
from functools import partial
from typing import Any, Final, TypeGuard

from luxrelay._base.pause import doubled
from luxrelay.bus import NamespaceId
from luxrelay.bus.verdict import Receipt
from luxrelay.client._core.activity import Signal
from luxrelay.client._core.lanes.uplink import Uplink
from luxrelay.client._core.ports import LaneStatus, Limits, ReplicaRequirement, Runtime, Stream
from luxrelay.client._core.relay_choice import is_busy
from luxrelay.client._io.http_relay import HttpRelay
from luxrelay.client._io.multiplexed_socket import MultiplexedSocket
from luxrelay.client._io.publish_frames import LaneBatch, PublishFrames
from luxrelay.client._io.relocation import Relocation, first_greeted
from luxrelay.client._io.socket_token import SocketToken
from luxrelay.client._io.waiting import LateError
from luxrelay.client._io.websocket import upgrade
from luxrelay.client._wire import lanes
from luxrelay.client._wire.events import format_errors
from luxrelay.client._wire.fitness import Impairments, impairments_of
from luxrelay.client._wire.multiplexing import OFFERED, SUBPROTOCOL, WITNESS_OFFERED
from luxrelay.client.calls import refused
from luxrelay.client.http import AsyncRelayClient
from luxrelay.client.values import Outgoing
from luxrelay.errors import (
    ClientRefusedError,
    ClientRemoteError,
    ClientUnreachableError,
    LuxRelayError,
    ReplicationError,
)

_OLDER_RELAY_S: Final = 300.0
"""Seconds after which a relay without the subprotocol is asked again; it may be upgraded."""
_REFUSED_S: Final = 5.0
"""Seconds after which a refused handshake is tried again."""
_GAPS_LISTED: Final = 100
"""Most gaps in an answer to ``lanes``."""
_REDIAL_S: Final = 15.0
_FURTHER_DIAL_S: Final = 5.0
"""For a connection beside one that works; a frozen relay must not hold up the next for long."""
_IDLE_S: Final = 30.0
_SOCKETS_MIN: Final = 256
"""A relay that takes fewer WebSockets needs them for its subscribers."""


class SocketUse(Enum):
    """A WebSocket counts against limits of the relay that an HTTP call does not."""

    ALWAYS = auto()
    """It is kept."""
    WHILE_BUSY = auto()
    """It is closed after `_IDLE_S` without a stream or a request."""
    IF_PLENTY = auto()
    """Likewise, and HTTP is used where a subscriber might miss the socket: without a token, with an
    end user's, and at a relay that takes few."""


class _Dialler:
    """Keeps the socket to one relay. All who need it wait for one attempt, and share its result."""

    def __init__(
        self, client: AsyncRelayClient, runtime: Runtime, use: SocketUse, offered: str = OFFERED
    ) -> None:
        self._client, self._runtime, self._offered = client, runtime, offered
        self.refusal: LuxRelayError | None = None
        """Why the last handshake has led to HTTP; None if it has not, or for an earlier release."""
        self.uplink = Uplink(runtime)
        self.uplink.probe = self._probe
        self._has_worked = False
        self._idle_s = math.inf if use is SocketUse.ALWAYS else _IDLE_S
        self._optional = use is SocketUse.IF_PLENTY
        self._socket: MultiplexedSocket | None = None
        self._frames: PublishFrames | None = None
        self._token: SocketToken | None = None
        self._relocation: Relocation | None = None
        anonymous = not client._credentials.has_token  # noqa: SLF001
        self._by_http_until = math.inf if self._optional and anonymous else -math.inf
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
        """Those of the socket that `socket` has just returned."""
        assert self._frames is not None
        return self._frames

    @property
    def is_unused(self) -> bool:
        """Whether nobody has a stream on the socket, or waits for it."""
        return not self._dialling and (self._socket is None or self._socket.is_idle)

    @property
    def _is_only(self) -> bool:
        """Whether the client has no other address, so that this one may be a balancer's."""
        return self._client._stall is None and self._offered == OFFERED  # noqa: SLF001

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
            if socket is None:
                self._by_http_until = self._runtime.now() + _OLDER_RELAY_S
                return
            self._use(socket)
            if self._optional and _sockets_are_scarce(socket.limits or {}):
                self._by_http_until = math.inf
                await self.aclose()
            elif self._relocation is not None:
                await self._relocation.first_attempts()
        except ClientUnreachableError as error:
            if error.unsent or not self._optional:
                raise
            self._dropped += 1  # a proxy may drop upgrades, and messages wait for each attempt
            pause_s = doubled(_REFUSED_S, self._dropped, _OLDER_RELAY_S)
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

    async def _greeted(self, timeout_s: float) -> MultiplexedSocket | None:
        upgraded = await upgrade(self._client, {"Sec-WebSocket-Protocol": self._offered}, timeout_s)
        if upgraded.subprotocol != SUBPROTOCOL:
            await upgraded.line.aclose()
            return None
        socket = MultiplexedSocket(upgraded, self._client, self._runtime, self.uplink, self._idle_s)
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


def _sockets_are_scarce(limits: Mapping[str, Any]) -> bool:
    of_end_user = "topicPrefixes" in limits
    return of_end_user or Limits(limits).number("subscribersMax", 0) < _SOCKETS_MIN


def _unsent(error: ClientUnreachableError) -> ClientUnreachableError:
    error.unsent = True
    return error


class MultiplexedRelay(HttpRelay):
    """Implements `ports.ReadRelay` and `ports.ConditionalRelay`."""

    def __init__(self, client: AsyncRelayClient, runtime: Runtime, use: SocketUse) -> None:
        super().__init__(client, runtime)
        self._dialler = _Dialler(client, runtime, use)
        self.uplink = self._dialler.uplink
        self._lacked_replicas = False

    async def aclose(self) -> None:
        """Close the socket."""
        await self._dialler.aclose()

    async def _limits(self) -> Limits:
        """Return those of the greeting, with its time if it is new, else with a pong's."""
        before, socket = self._dialler.current, await self._dialler.socket()
        if socket is None or socket.limits is None:
            return await super()._limits()
        if socket is not before and socket.greeted_ms is not None:
            return Limits(
                socket.limits, socket.greeted_ms, conditional=True, impaired=socket.impaired
            )
        answer = await socket.request({"type": "ping"})
        if answer.status == 401:
            return await super()._limits()  # which asks for another token
        if answer.status != 200:
            raise refused(answer)
        with format_errors(self._shared.endpoint.place):
            pong = json.loads(answer.body)
            impaired = impairments_of(pong)
            return Limits(socket.limits, int(pong["time"]), conditional=True, impaired=impaired)

    async def impairments(self) -> Impairments:
        """Return what the relay has last sent on the socket, which needs no request."""
        socket = await self._dialler.socket()
        return await super().impairments() if socket is None else socket.impaired

    async def lane_status(self, parent: NamespaceId, lane: NamespaceId) -> LaneStatus:
        """Ask with one frame."""
        await self._require_within_limits()
        if (socket := await self._dialler.socket()) is not None:
            answer = await socket.request({"type": "lanes", "lanes": [self._entry(parent, lane)]})
            if answer.status == 429:
                raise refused(answer)
            with format_errors(self._shared.endpoint.place):
                entry = json.loads(answer.body)["lanes"][0] if answer.status == 200 else {}
                if "head" in entry and len(entry["gaps"]) < _GAPS_LISTED:
                    return lanes.status_of(entry)
        return await super().lane_status(parent, lane)  # which knows what each refusal means

    def _entry(self, parent: bytes, lane: NamespaceId) -> dict[str, Any]:
        named = {"topic": self._topics[0]} if self._topics else {"namespace": parent.hex()}
        return {**named, "lane": lane.hex()}

    async def submit_if_empty(
        self, messages: Sequence[Outgoing], lane: NamespaceId
    ) -> list[Receipt] | None:
        """Publish with a condition; HTTP has none."""
        condition = self._entry(messages[0].parent, lane) | {"empty": True}

        async def attempt() -> list[Receipt] | None:
            if await self._dialler.socket() is None:
                return None
            await self._require_within_limits(publishes=True)
            return await self._dialler.frames.publish(LaneBatch(messages, self._topics, condition))

        try:
            return await self._credentials.run_async(attempt)
        except ClientRefusedError as error:
            # Without the condition, a topic that is not carried is refused as anywhere else.
            if error.problem.get("code") not in {"gateway.conflict", "gateway.absent"}:
                raise
        return None

    async def submit(
        self, messages: Sequence[Outgoing], replicas: ReplicaRequirement | None
    ) -> list[Receipt]:
        """Publish in one frame."""
        if (socket := await self._dialler.socket()) is None:
            return await super().submit(messages, replicas)
        await self._require_within_limits(publishes=True)
        if socket.token:  # it is a callback's, which is asked for another after a refusal
            return await self._credentials.run_async(
                partial(self._submit_renewing, messages, replicas)
            )
        return await self._submit(socket, messages, replicas)

    async def _submit_renewing(
        self, messages: Sequence[Outgoing], replicas: ReplicaRequirement | None
    ) -> list[Receipt]:
        if (socket := await self._dialler.socket()) is None:
            return await super().submit(messages, replicas)
        return await self._submit(socket, messages, replicas)

    async def _submit(
        self,
        socket: MultiplexedSocket,
        messages: Sequence[Outgoing],
        replicas: ReplicaRequirement | None,
    ) -> list[Receipt]:
        if replicas is not None:
            wait_s = min(replicas.wait_s, socket.answer_s() / 2)
            replicas = ReplicaRequirement(replicas.count, tuple(replicas.trusted_relays), wait_s)
        batch = LaneBatch(messages, self._topics, None, replicas, self._lacked_replicas)
        try:
            receipts = await self._dialler.frames.publish(batch)
        except ReplicationError:
            self._lacked_replicas = True
            raise
        self._lacked_replicas = False
        return receipts

    async def _open_stream(self, request: Mapping[str, Any]) -> Stream:
        if (socket := await self._dialler.socket()) is None:
            return await super()._open_stream(request)
        if self._topics and request["type"] == "subscribe":
            named = {name: value for name, value in request.items() if name != "namespaces"}
            request = named | {"topics": list(self._topics)}
        return socket.open_stream(request)


class WitnessRelay(HttpRelay):
    """A relay that is only asked: by HTTP, and for its heads on a socket that needs no slot."""

    def __init__(self, client: AsyncRelayClient, runtime: Runtime) -> None:
        super().__init__(client, runtime)
        # Nobody waits for this socket, so it need not ping as often as one that may be left.
        patient = copy.copy(client)
        patient._stall = None  # noqa: SLF001
        self._dialler = _Dialler(patient, runtime, SocketUse.ALWAYS, WITNESS_OFFERED)
        self._polled_until = -math.inf

    @property
    def pushes_heads(self) -> bool:
        """False for a while after a socket has come to nothing."""
        return self._runtime.now() >= self._polled_until

    async def watch_heads(self, request: Mapping[str, Any]) -> Stream | None:
        """Open a stream; a relay without a free slot raises `ClientRefusedError`."""
        await self._require_within_limits(request.get("patterns", ()))
        socket = await self._dialler.socket()
        if socket is None and (refusal := self._dialler.refusal) and is_busy(refusal):
            raise refusal
        features = None if socket is None else socket.hello.get("features")
        if socket is None or not (isinstance(features, list) and "heads" in features):
            self._polled_until = self._runtime.now() + _OLDER_RELAY_S
            await self._dialler.aclose()
            return None
        withheld = "topics" if self._credentials.withholds else "namespaces"
        both = "topics" in request and "namespaces" in request
        return socket.open_stream({k: v for k, v in request.items() if not both or k != withheld})

    async def end_watching(self) -> None:
        """Close the socket, unless a stream uses it."""
        if self._dialler.is_unused:
            with self._runtime.timeout(_REFUSED_S, shield=True):
                await self._dialler.aclose()

    async def aclose(self) -> None:
        """Close the socket."""
        await self._dialler.aclose()
