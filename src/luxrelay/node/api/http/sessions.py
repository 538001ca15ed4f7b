"""What a client does on one WebSocket (``/v1/stream``) or event stream (``/v1/events``).

Source: docs/reference/http.md.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, Literal

import trio

from luxrelay.base.limits.cost import Price
from luxrelay.bus.model.requests import SubscribeRequest
from luxrelay.errors import GatewayError, LuxRelayError
from luxrelay.node.api.http.event_ids import Move
from luxrelay.node.api.http.event_json import json_text
from luxrelay.node.api.http.event_stream import EventStream
from luxrelay.node.api.http.exchange import HttpRequest, parsed_json
from luxrelay.node.api.http.group_frames import JoinMessage, WebSocketMemberSink, apply_report
from luxrelay.node.api.http.messages import batch_of_bytes
from luxrelay.node.api.http.position_upload import PositionUpload
from luxrelay.node.api.http.problem import problem
from luxrelay.node.api.http.replicas import answer_json, request_of_json
from luxrelay.node.api.http.request_bodies import batch_of_json
from luxrelay.node.api.http.sinks import EventStreamSink, WebSocketSink
from luxrelay.node.api.http.stream_counters import StreamCounters
from luxrelay.node.api.http.stream_journal import Journals, StreamJournal
from luxrelay.node.api.http.subscribe_request import (
    SubscribeMessage,
    decode_subscribe,
    event_cursor,
    event_packs,
    message_of_query,
)
from luxrelay.node.api.http.websocket import CROWDED, REFUSED, SocketOverError, WebSocket
from luxrelay.node.cluster.replicas.replicas import shortfall_error
from luxrelay.node.core.access.auth import Caller
from luxrelay.node.core.commit.request import Decode
from luxrelay.node.core.groups.membership import Member
from luxrelay.node.core.relay import Relay

SHORT_BYTES: Final = 4096
"""Bytes of JSON that may be parsed on the loop, which does nothing else meanwhile."""
_ID_MAX: Final = 64
"""Characters of the id that a client gives a publish message."""


async def parse_message(relay: Relay, caller: Caller, data: bytes, *, wait: bool = False) -> Any:
    """Return the JSON of a message; a long one is paid for first and parsed in a worker.

    With ``wait``, a busy relay delays it instead of refusing it.
    """
    if len(data) <= SHORT_BYTES:
        return parsed_json(data)
    account, advance_us = relay.rates.account(caller), len(data) / 1024 * Price.JSON
    await account.charge(advance_us)
    try:
        run = relay.work.wait_and_run if wait else relay.work.run
        return await run(partial(parsed_json, data))
    finally:
        account.settle(-advance_us)  # the pool has charged the thread's time


async def count_request(
    relay: Relay, caller: Caller, *, wait: bool, cost_us: float = Price.CALL
) -> None:
    """Count a message against its caller's rate; above it, ``wait`` or raise `GatewayError`.

    An end user always waits for the CPU budget.
    """
    while True:
        if caller.user:  # a refusal is charged, so trying until one passes would use up the budget
            await relay.rates.account(caller).charge(0)
        try:
            return relay.rates.request(caller, trio.current_time(), cost_us)
        except GatewayError as error:
            if not (wait and error.retry_after_ms):
                raise
            await trio.sleep(error.retry_after_ms / 1000)


class WebSocketSession:
    """Answers the messages of one WebSocket; its subscription runs in another task."""

    def __init__(
        self, relay: Relay, counters: StreamCounters, request: HttpRequest, socket: WebSocket
    ) -> None:
        self._relay = relay
        self._counters = counters
        self._request = request
        self._caller = request.caller
        self._socket = socket
        self._subscribed = False
        self._membership: Member | None = None

    async def run(self, nursery: trio.Nursery, on_subscribed: Callable[[], None]) -> None:
        """Serve until the client leaves or breaks the protocol."""
        subscribe = partial(self._subscribe, nursery, on_subscribed)
        if any(self._request.values.get(each) for each in ("namespace", "pattern")):
            await self._reporting(subscribe(message_of_query(self._request.values)))
        while True:
            await self._reporting(self._handle(await self._socket.receive(), subscribe))

    async def _reporting(self, call: Awaitable[None], **members: object) -> None:
        """Send the error of a call to the client; the session goes on."""
        try:
            await call
        except LuxRelayError as error:
            await self._send({"type": "error", **members, "problem": problem(error)})

    async def _handle(
        self, message: str | bytes, subscribe: Callable[[dict[str, Any]], Awaitable[None]]
    ) -> None:
        relay, items_max = self._relay, self._relay.config.publish_items_max
        # A member waits, so that no report is lost.
        await count_request(relay, self._caller, wait=self._membership is not None)
        if isinstance(message, bytes):
            await self._publish(partial(batch_of_bytes, message, items_max), len(message), None)
            return
        value = await parse_message(relay, self._caller, message.encode("utf-8", "surrogatepass"))
        kind = value.get("type") if isinstance(value, dict) else None
        if kind in ("subscribe", "join"):
            await subscribe(value)
        elif kind == "report":
            apply_report(self._membership, relay.rates.account(self._caller), value)
        elif kind in ("publish", "publishReplicated"):
            given = value.get("id")
            # The error has the id too: several publish messages may be under way.
            await self._reporting(
                self._publish_json(value, len(message)), id=given if _is_id(given) else None
            )
        elif kind == "ping":
            await self._send({"type": "pong"})
        else:
            raise GatewayError(
                "expected type subscribe, join, report, publish, publishReplicated or ping",
                where="type",
            )

    async def _publish_json(self, value: dict[str, Any], size_bytes: int) -> None:
        relay, given_id = self._relay, value.get("id")
        if given_id is not None and not _is_id(given_id):
            raise GatewayError(f"an id is text of {_ID_MAX} characters at most", where="id")
        decode = partial(batch_of_json, value.get("messages"), relay.config.publish_items_max)
        if value["type"] == "publish":
            if value.get("replicas", 1) != 1:
                raise GatewayError("replicas need the type publishReplicated", where="type")
            await self._publish(decode, size_bytes, given_id, 1 if "replicas" in value else None)
            return
        wanted = request_of_json(value)
        answer = await relay.publish_replicated(self._caller, decode, size_bytes, wanted)
        self._counters.published += len(answer.receipts)
        if (error := shortfall_error(answer, wanted)) is None:
            await self._send(
                {"type": "receipts", "id": given_id, **answer_json(answer, answer.receipts)}
            )
        else:
            details = problem(error, **answer_json(answer, answer.receipts))
            await self._send({"type": "error", "id": given_id, "problem": details})

    async def _publish(
        self, decode: Decode, size_bytes: int, given_id: object, replicas: Literal[1] | None = None
    ) -> None:
        receipts = await self._relay.publish(self._caller, decode, size_bytes, replicas)
        self._counters.published += len(receipts)
        encoded = [receipt.to_json() for receipt in receipts]
        await self._send({"type": "receipts", "id": given_id, "receipts": encoded})

    async def _subscribe(
        self, nursery: trio.Nursery, on_subscribed: Callable[[], None], value: dict[str, Any]
    ) -> None:
        if self._subscribed:
            raise GatewayError("one subscription a connection", where="type")
        relay, caller, joins = self._relay, self._caller, value.get("type") == "join"
        try:
            request = (
                JoinMessage.decode(value, "join") if joins else await self._whole_request(value)
            )
        except GatewayError as error:
            await self._send({"type": "error", "problem": problem(error)})
            await self._socket.close(REFUSED, error.what)
            raise SocketOverError(REFUSED) from error
        parts = self._socket, self._counters, relay.rates.account(caller), on_subscribed
        binary = request.format == "binary"
        new_packs = self._request.new_packs
        if isinstance(request, SubscribeMessage):
            sink = WebSocketSink(*parts, binary=binary, new_packs=new_packs)
            await nursery.start(relay.subscribe, caller, request, sink)
        else:
            member = WebSocketMemberSink(
                *parts, memory=relay.memory, binary=binary, new_packs=new_packs
            )
            self._membership = await nursery.start(relay.groups.serve, caller, request, member)
        self._subscribed = True

    async def _whole_request(self, value: dict[str, Any]) -> SubscribeMessage:
        relay, caller = self._relay, self._caller
        request = decode_subscribe(value, relay.config)
        if not request.more:
            return request
        upload = PositionUpload(relay, caller, request)
        self._socket.on_progress = lambda _: upload.extend()
        with upload.counted(), upload.waiting():
            while not upload.complete.is_set():
                message = await self._socket.receive()
                await count_request(relay, caller, wait=True)
                data = b"" if isinstance(message, bytes) else message.encode(errors="replace")
                upload.add(await parse_message(relay, caller, data, wait=True))
        self._socket.on_progress = None
        return upload.request

    async def _send(self, value: dict[str, Any]) -> None:
        await self._socket.send([json_text(value)])


class EventSession:
    """The subscription of one event stream, whose client sends nothing."""

    def __init__(
        self,
        relay: Relay,
        counters: StreamCounters,
        request: HttpRequest,
        stream: EventStream,
        subscription: SubscribeRequest,
        *,
        journals: Journals,
    ) -> None:
        self._journals = journals
        self._relay = relay
        self._counters = counters
        self._request = request
        self._stream = stream
        self._subscription = subscription

    async def run(self, nursery: trio.Nursery, on_subscribed: Callable[[], None]) -> None:
        """Serve until the client leaves."""
        request = self._subscription
        if not request.patterns:
            await self._run(nursery, on_subscribed, request, None)
            return
        request = self._journals.completed(request, event_cursor(self._request.values))
        most = self._relay.subscriptions.positions_max
        with self._journals.keeping(self._stream.id_lanes_max, most) as journal:
            journal.horizon_ms = request.horizon_ms
            journal.moved(Move(request.positions, request.timestamps))
            await self._run(nursery, on_subscribed, request, journal)

    async def _run(
        self,
        nursery: trio.Nursery,
        on_subscribed: Callable[[], None],
        request: SubscribeRequest,
        journal: StreamJournal | None,
    ) -> None:
        caller = self._request.caller
        sink = EventStreamSink(
            self._stream,
            self._counters,
            self._relay.rates.account(caller),
            on_subscribed,
            request=self._subscription,
            packs=event_packs(self._request.values),
            journal=journal,
            follow=self._request.values["follow"],
        )
        try:
            await nursery.start(self._relay.subscribe, caller, request, sink)
        except LuxRelayError as error:  # the client cannot ask again on this connection
            await self._stream.close(CROWDED, f"{error.code}: {error.what}")
            raise SocketOverError(CROWDED) from error
        await self._stream.wait_closed()


def _is_id(value: object) -> bool:
    return isinstance(value, str) and len(value) <= _ID_MAX
