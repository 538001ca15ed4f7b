"""`MultiplexSession`: reads the frames of one multiplexed WebSocket, and passes each on.

The reading task never waits for a request or a stream. So credit and acknowledgements arrive while
a publish waits for its replicas.

Source: docs/development/multiplexing.md.
"""

from collections.abc import Callable
from typing import Any, Final

import trio

from luxrelay.base.limits.cost import Price, price_of_bytes
from luxrelay.errors import GatewayError, LuxRelayError
from luxrelay.node.api.http.multiplex import frames
from luxrelay.node.api.http.multiplex.quota import StreamQuota
from luxrelay.node.api.http.multiplex.requests import CANCELLED, Members, MultiplexRequests, Reply
from luxrelay.node.api.http.multiplex.scheduler import Scheduler
from luxrelay.node.api.http.multiplex.stream_table import StreamTable
from luxrelay.node.api.http.multiplex.writer import MultiplexWriter
from luxrelay.node.api.http.problem import problem
from luxrelay.node.api.http.sessions import SHORT_BYTES, count_request, parse_message
from luxrelay.node.api.http.stream_counters import StreamCounters
from luxrelay.node.api.http.websocket import WebSocket
from luxrelay.node.core.access.auth import Caller
from luxrelay.node.core.limits.reader_memory import MemoryShare
from luxrelay.node.core.limits.refusals import busy_refusal
from luxrelay.node.core.relay import Relay
from luxrelay.node.net.guarded import Faults

TURNS: Final = 16
"""Pages that are read for one connection at once, each of about 1 MiB at most."""
UNTRUSTED_TURNS: Final = 2
_OF_STREAMS: Final = frozenset(
    {frames.Open, frames.Positions, frames.Credit, frames.Report, frames.Close}
)
_DELAYED: Final = frozenset(
    {
        frames.Positions,
        frames.Credit,
        frames.Report,
        frames.Close,
        frames.Ping,
        frames.Refresh,
        frames.Watch,
    }
)
"""A client would not repeat these, so above its rate they wait instead of being refused."""


def _may_save(report: dict[str, Any]) -> bool:
    """Return whether a report may cause a save, which is not metered and so is in its price."""
    changes = map(report.get, ("ack", "nak", "release", "reject", "sync"))
    return report.get("id") is not None or any(changes)


def _price(
    kind: type[frames.ClientFrame] | None, value: Any, json_bytes: int, caller: Caller
) -> float:
    """Return what a frame costs the loop, in microseconds; threads are metered apart."""
    names_us = Price.NAME * frames.name_count(value)
    if (
        kind is frames.Credit
        or kind is frames.Publish
        or (kind is frames.Report and (caller.trusted or not _may_save(value)))
    ):
        # These start no task. The price of a call includes the JSON that the loop parses.
        return Price.MESSAGE + min(json_bytes, SHORT_BYTES) / 1024 * Price.JSON + names_us
    return Price.CALL + names_us


class MultiplexSession:
    """Reads the frames of one multiplexed WebSocket, and dispatches each.

    Args:
        relay: Serves it.
        counters: The listener's counters.
        quota: The listener's quota of streams.
        faults: Logs unexpected errors.
        caller: The caller that made the handshake.
        socket: After the handshake.
        parts: The client takes long messages in parts.
    """

    def __init__(
        self,
        relay: Relay,
        counters: StreamCounters,
        quota: StreamQuota,
        faults: Faults,
        *,
        caller: Caller,
        socket: WebSocket,
        parts: bool = False,
        new_packs: bool,
    ) -> None:
        self._new_packs = new_packs
        self._relay = relay
        self._counters = counters
        self._quota = quota
        self._faults = faults
        self._caller = caller
        self._socket = socket
        self._account = relay.rates.account(caller)
        self._writer = MultiplexWriter(socket)
        self._parts = parts
        self._memo = frames.PublishMemo()
        socket.on_ping, socket.on_pong = self._writer.pong, self._on_pong
        socket.on_progress = self._on_progress
        self._unanswered = self._unanswered_bytes = 0
        self._told: Members | None = None
        """The fitness that was last sent to a client that watches it."""
        self._nursery: trio.Nursery
        self._scheduler: Scheduler
        self._requests: MultiplexRequests
        self._streams: StreamTable
        self.on_renewed: Callable[[Caller], None] = lambda _: None
        """Called with the caller of each new token."""

    async def run(self, nursery: trio.Nursery, on_subscribed: Callable[[], None]) -> None:
        """Serve until the client leaves, breaks the WebSocket protocol or is evicted."""
        with self._relay.memory.reading() as memory:
            self._begin(nursery, on_subscribed, memory)
            try:
                while True:
                    await self._writer.wait_for_reader()
                    await self._receive(await self._socket.receive())
            finally:
                await self._requests.finish()

    def _begin(
        self, nursery: trio.Nursery, on_subscribed: Callable[[], None], memory: MemoryShare
    ) -> None:
        self._nursery, caller = nursery, self._caller
        turns = TURNS if caller.trusted else UNTRUSTED_TURNS
        spare_pages = 2 * turns if caller.name else 0
        self._scheduler = Scheduler(
            self._writer, nursery, turns, spare_pages, memory=memory, parts=self._parts
        )
        self._requests = MultiplexRequests(self._relay, self._counters, self._scheduler, nursery)
        self._streams = StreamTable(
            self._relay,
            self._counters,
            self._quota,
            self._writer,
            scheduler=self._scheduler,
            owner=self._caller,
            on_subscribed=on_subscribed,
            problem_of=self._problem,
            new_packs=self._new_packs,
        )
        nursery.start_soon(self._writer.run)
        self._send(
            "hello",
            **self._relay.parts.fitness.current.to_json(),
            requestsMax=self._relay.config.socket_requests_max,
            features=["progress", "fitness", "pacing", "proof", "heads"],
            **self._terms(),
        )

    def _on_pong(self, payload: bytes) -> None:
        self._scheduler.on_pong(payload)
        self._socket.confirm(self._scheduler.window.unconfirmed_bytes)

    def _on_progress(self, size_bytes: int) -> None:
        """Vouch for an upload, behind which the client's own pings wait."""
        self._streams.extend_uploads()
        if not self._writer.queued_bytes:  # or the client has something to read anyway
            self._send(
                "pong", id=None, receiving=size_bytes, **self._relay.parts.fitness.current.to_json()
            )

    async def _receive(self, message: str | bytes) -> None:
        value: Any = None
        text, relay, caller, known = b"", self._relay, self._caller, None
        try:
            try:
                text, body = frames.split(message)
                if body is None or not (known := self._memo.find(text)):
                    value = await parse_message(relay, caller, text, wait=True)
            finally:  # also what cannot be parsed counts
                kind = frames.Publish if known else frames.type_of(value)
                cost_us = known.price_us if known else _price(kind, value, len(text), caller)
                if not (prepaid := self._account.prepaid_request(cost_us)):
                    await count_request(relay, caller, wait=kind in _DELAYED, cost_us=cost_us)
            frame = known.frame if known else frames.decode(value, binary=body is not None)
            if not isinstance(frame, frames.Publish):
                await self._handle(frame, len(message))
                return
            if body is not None and not known:
                self._memo.keep(text, frame, cost_us)
            if not prepaid:
                await self._account.pay_off()
            reply = self._admit(known.id if known else frame.id, len(message))
            self._requests.publish(caller, frame, body, len(message), reply)
        except LuxRelayError as error:
            self._refuse({"id": known.id} if known else value, error)

    async def _handle(self, frame: frames.ClientFrame, size_bytes: int) -> None:
        caller, streams = self._caller, self._streams
        match frame:
            case frames.Credit():
                streams.grant(frame.stream, frame.bytes)
            case frames.Report():
                streams.report(caller, frame.stream, frame.report)
            case frames.Lanes():
                self._requests.lanes(caller, frame, self._admit(frame.id, size_bytes))
            case frames.Open():
                streams.open(self._nursery, caller, frame)
            case frames.Positions():
                streams.add_positions(frame.stream, frame.part)
            case frames.Close() if streams.is_open(frame.stream):
                streams.close(frame.stream)
            case frames.Refresh():
                await self._refresh(frame)
            case frames.Ping():
                self._send("pong", id=frame.id, **self._relay.parts.fitness.current.to_json())
            case frames.Watch():
                self._watch(frame.id)

    def _watch(self, number: int) -> None:
        if self._told is None:
            self._nursery.start_soon(self._report_fitness)
        self._told = self._relay.parts.fitness.current.to_json()
        self._answer(number, None, self._told)

    async def _report_fitness(self) -> None:
        while True:
            await self._writer.wait_for_reader()
            found = await self._relay.parts.fitness.until(lambda x: x.to_json() != self._told)
            self._told = found.to_json()
            self._send("fitness", **self._told)

    def _refuse(self, value: Any, error: LuxRelayError) -> None:
        """End the stream that a frame names, or else answer its request."""
        given, kind = value if isinstance(value, dict) else {}, frames.type_of(value)
        if kind not in _OF_STREAMS:
            number = given.get("id")
            self._answer(number if frames.is_number(number) else None, error, {})
        elif not frames.is_number(stream := given.get("stream", "")):
            self._answer(None, error, {})
        elif kind is frames.Open or self._streams.is_open(stream):
            self._streams.close(stream, error)

    def _admit(self, number: int, size_bytes: int) -> Reply:
        """Count a request as unanswered until the returned function is called."""
        config = self._relay.config
        if self._unanswered >= config.socket_requests_max:
            raise busy_refusal("socket_requests_max", f"{self._unanswered} requests are unanswered")
        if self._unanswered_bytes + size_bytes > config.body_bytes_max:
            what = f"unanswered requests would have over {config.body_bytes_max:,} bytes"
            raise busy_refusal("body_bytes_max", what)
        self._unanswered += 1
        self._unanswered_bytes += size_bytes
        release = self._socket.keep()

        def reply(error: Exception | None, members: Members) -> None:
            release()
            self._unanswered -= 1
            self._unanswered_bytes -= size_bytes
            if error is not CANCELLED:
                self._answer(number, error, members)

        return reply

    async def _refresh(self, frame: frames.Refresh) -> None:
        before, self._caller = self._caller, self._relay.renew(self._caller, frame.token)
        self._socket.renew(self._caller)
        self._account = self._relay.rates.account(self._caller)
        self.on_renewed(self._caller)
        await self._streams.authorize_again(before, self._caller)
        self._answer(frame.id, None, self._terms())

    def _terms(self) -> Members:
        limits = self._relay.queries(self._caller).limits()
        return {"tokenExpiresAt": self._caller.expires_ms or None, "limits": limits}

    def _answer(self, number: int | None, error: Exception | None, members: Members) -> None:
        if error is None:
            self._send("result", id=number, **members)
        else:
            self._send("error", id=number, problem=self._problem(error) | members)

    def _problem(self, error: Exception) -> Members:
        if isinstance(error, LuxRelayError):
            self._relay.rates.refusals.note(error, "")
            return problem(error)
        self._counters.faults += 1
        self._faults.note("websocket", error)
        return problem(GatewayError("see the node's log", code="gateway.fault"))

    def _send(self, kind: str, **members: object) -> None:
        value = {"type": kind, "time": self._relay.parts.clock_ms(), **members}
        # Other requests may be answered by the same commit, and then share a write.
        size = self._writer.answer(value, more=self._unanswered > 0)
        self._account.settle(price_of_bytes(size))
