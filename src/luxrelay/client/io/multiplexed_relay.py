"""`MultiplexedRelay`: publishes and streams on one socket.

Behind a proxy that passes no WebSocket, and at a relay without a free one, it publishes by
`HttpRelay`. Queries and blobs always go by HTTP.
"""

import copy
import json
import math
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final

from luxrelay.bus import NamespaceId
from luxrelay.bus.verdict import Receipt
from luxrelay.client.calls import refused
from luxrelay.client.core.ports import LaneStatus, Limits, ReplicaRequirement, Runtime, Stream
from luxrelay.client.core.relay_choice import is_busy
from luxrelay.client.http import AsyncRelayClient
from luxrelay.client.io.dialler import BY_HTTP_MAX_S, RelayDialler
from luxrelay.client.io.http_relay import HttpRelay
from luxrelay.client.io.multiplexed_socket import MultiplexedSocket
from luxrelay.client.io.publish_frames import LaneBatch
from luxrelay.client.values import Outgoing
from luxrelay.client.wire import lanes
from luxrelay.client.wire.events import StreamEvent, format_errors
from luxrelay.client.wire.fitness import Impairments, impairments_of
from luxrelay.client.wire.multiplexing import WITNESS_OFFERED
from luxrelay.client.wire.patterns import in_parts
from luxrelay.errors import (
    ClientRefusedError,
    ReplicationError,
)

_CLOSING_S: Final = 5.0
_GAPS_LISTED: Final = 100
"""Most gaps in an answer to ``lanes``."""


class _Begun:
    """A stream with a renewable token, whose first events have been read."""

    def __init__(self, stream: Stream, first: Sequence[StreamEvent]) -> None:
        self._stream, self._first = stream, first

    @property
    def received_bytes(self) -> int:
        return self._stream.received_bytes

    async def receive(self) -> Sequence[StreamEvent]:
        first, self._first = self._first, ()
        try:
            return first or await self._stream.receive()
        except ClientRefusedError as error:
            error.renewable = error.status == 401  # the next stream asks for another token
            raise

    async def send(self, frame: Mapping[str, Any]) -> None:
        await self._stream.send(frame)

    async def aclose(self) -> None:
        await self._stream.aclose()


class _SocketRelay(HttpRelay):
    """Adds the streams of `ports.ReadRelay`."""

    def __init__(self, client: AsyncRelayClient, runtime: Runtime, dialler: RelayDialler) -> None:
        super().__init__(client, runtime)
        self._dialler = dialler

    async def aclose(self) -> None:
        """Close the socket."""
        await self._dialler.aclose()

    async def open_stream(self, request: Mapping[str, Any]) -> Stream:
        """Open a stream; if the relay refuses the token's scope, a callback is asked once."""
        await self._require_within_limits(request.get("patterns", ()))
        if not self._credentials.renewed_token:
            return await self._open_in_parts(request)

        async def attempt() -> Stream:
            stream = await self._open_in_parts(request)
            try:
                while not (first := await stream.receive()):
                    pass
            except BaseException:
                await stream.aclose()
                raise
            return _Begun(stream, first)

        return await self._credentials.run_async(attempt)

    async def _open_in_parts(self, request: Mapping[str, Any]) -> Stream:
        first, *rest = in_parts(request)
        stream = await self._open_stream(first)
        try:
            for frame in rest:
                await stream.send(frame)
        except BaseException:
            await stream.aclose()
            raise
        return stream

    async def _open_stream(self, request: Mapping[str, Any]) -> Stream:
        socket = await self._dialler.required_socket()
        if self._topics and request["type"] == "subscribe":
            named = {name: value for name, value in request.items() if name != "namespaces"}
            request = named | {"topics": list(self._topics)}
        return socket.open_stream(request)


class MultiplexedRelay(_SocketRelay):
    """A relay reached by one WebSocket, as a `ports.ReadRelay` and `ports.ConditionalRelay`."""

    def __init__(self, client: AsyncRelayClient, runtime: Runtime) -> None:
        super().__init__(client, runtime, RelayDialler(client, runtime))
        self.uplink = self._dialler.uplink
        self._lacked_replicas = False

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
        self, messages: Sequence[Outgoing], lane: NamespaceId, replicas: ReplicaRequirement | None
    ) -> list[Receipt] | None:
        """Publish with a condition; HTTP has none."""
        condition = self._entry(messages[0].parent, lane) | {"empty": True}

        async def attempt() -> list[Receipt] | None:
            if await self._dialler.socket() is None:
                return None
            await self._require_within_limits(publishes=True)
            batch = LaneBatch(messages, self._topics, condition, replicas)
            return await self._dialler.frames.publish(batch)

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
        if replicas is not None and replicas.is_signed:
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


class WitnessRelay(_SocketRelay):
    """A relay that is only asked: by HTTP, and for its heads on a socket that needs no slot."""

    def __init__(self, client: AsyncRelayClient, runtime: Runtime) -> None:
        # Nobody waits for this socket, so it need not ping as often as one that may be left.
        patient = copy.copy(client)
        patient._stall = None  # noqa: SLF001
        super().__init__(client, runtime, RelayDialler(patient, runtime, WITNESS_OFFERED))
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
            self._polled_until = self._runtime.now() + BY_HTTP_MAX_S
            await self._dialler.aclose()
            return None
        withheld = "topics" if self._credentials.withholds else "namespaces"
        both = "topics" in request and "namespaces" in request
        return socket.open_stream({k: v for k, v in request.items() if not both or k != withheld})

    async def end_watching(self) -> None:
        """Close the socket, unless a stream uses it."""
        if self._dialler.is_unused:
            with self._runtime.timeout(_CLOSING_S, shield=True):
                await self._dialler.aclose()
