"""Admits WebSockets and event streams, and closes each with the reason that it ended for."""

import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial

import trio

from luxrelay.bus.records.announcement import (
    UNANNOUNCED,
)
from luxrelay.errors import GatewayError
from luxrelay.node.api.http.anonymous_streams import StreamSlot, StreamSlots
from luxrelay.node.api.http.bodies import Bodies
from luxrelay.node.api.http.event_stream import NDJSON_TYPE, SSE_TYPE, EventStream, SharedIds
from luxrelay.node.api.http.exchange import SUBPROTOCOL, HttpRequest, OpenBody, Response, Stream
from luxrelay.node.api.http.heartbeat import Heartbeat
from luxrelay.node.api.http.multiplex import frames
from luxrelay.node.api.http.multiplex.quota import StreamQuota
from luxrelay.node.api.http.multiplex.session import MultiplexSession
from luxrelay.node.api.http.sessions import EventSession, WebSocketSession, parse_message
from luxrelay.node.api.http.stream_counters import StreamCounters
from luxrelay.node.api.http.stream_journal import Journals
from luxrelay.node.api.http.subscribe_request import (
    decode_event_subscribe,
    message_of_event_query,
)
from luxrelay.node.api.http.websocket import (
    CROWDED,
    GOING_AWAY,
    INTERNAL,
    REFUSED,
    SLOW,
    SocketOverError,
    WebSocket,
)
from luxrelay.node.core.access.auth import Caller
from luxrelay.node.core.fitness.assessment import IMPAIRED
from luxrelay.node.core.fitness.rules import MEMORY_FULL
from luxrelay.node.core.limits.capacity import Capacity
from luxrelay.node.core.relay import Relay
from luxrelay.node.net.guarded import Faults

Session = Callable[[HttpRequest, EventStream, trio.Nursery, Callable[[], None]], Awaitable[None]]
"""Writes the events of one stream; it calls its last argument once it has subscribed."""


def refuse_embedding(request: HttpRequest) -> None:
    """Raise `GatewayError` if a page of another site loads an event stream as a resource."""
    foreign = request.headers.get("sec-fetch-site") in {"cross-site", "same-site"}
    if foreign and "origin" not in request.headers:  # an image or a frame would occupy a slot
        raise GatewayError(
            "a page of another site embeds the stream",
            where="Sec-Fetch-Site",
            hint="open it with EventSource or fetch",
            code="gateway.origin",
        )


class Streams:
    """Serves the long-lived streams of one listener."""

    def __init__(self, relay: Relay, bodies: Bodies) -> None:
        self._relay = relay
        self._bodies = bodies
        self._faults = Faults(logger=logging.getLogger("luxrelay.node.gateway"))
        capacity = Capacity.of(relay.config)
        self.slots = StreamSlots(
            capacity.subscribers,
            capacity.anonymous_subscribers,
            user_max=relay.config.user_subscribers_max,
            hint="" if relay.config.subscribers_max else capacity.warning,
        )
        self.subprotocols: Sequence[str] = (frames.SUBPROTOCOL, SUBPROTOCOL)
        self._quota, self._witness_quota = StreamQuota(relay.config), StreamQuota(relay.config)
        self._heartbeat = Heartbeat(relay.config.ping_ms)
        self._event_ids = SharedIds()
        self._journals = Journals()
        self.counters = StreamCounters()
        self.slots.on_evicted = self._count_eviction
        self.slots.is_memory_full = lambda: MEMORY_FULL in relay.parts.fitness.current.troubles

    def _count_eviction(self) -> None:
        self.counters.crowded += 1

    async def take_over(
        self, request: HttpRequest, slot: StreamSlot, stream: Stream, received: bytes
    ) -> None:
        """Serve one WebSocket until it closes."""
        relay, caller = self._relay, request.caller
        account = relay.rates.account(caller)
        socket = WebSocket(
            stream, received, relay.config, caller, account=account, bodies=self._bodies
        )
        session: MultiplexSession | WebSocketSession
        if request.subprotocol == frames.SUBPROTOCOL:
            quota = self._witness_quota if slot.is_witness else self._quota
            shared = self.counters, quota, self._faults
            offered = request.headers.get("sec-websocket-protocol", "").split(",")
            parts = frames.PARTS_OFFER in map(str.strip, offered)
            session = MultiplexSession(
                relay,
                *shared,
                caller=caller,
                socket=socket,
                parts=parts,
                new_packs=request.new_packs,
            )
            session.on_renewed = partial(self._heartbeat.renew, socket)
        else:
            session = WebSocketSession(relay, self.counters, request, socket)
        try:
            await self._serve(caller, slot, socket, session.run)
        finally:
            socket.release()

    async def events(self, request: HttpRequest) -> Response:
        """Return a subscription as a streamed response.

        Raises:
            GatewayError: the request is invalid, or there is no slot; nothing was sent then.

        """
        relay, values = self._relay, request.values
        refuse_embedding(request)
        if request.method == "POST":
            message = await parse_message(relay, request.caller, request.body)
        else:
            message = message_of_event_query(values)
        subscription = decode_event_subscribe(message, values, relay.config)
        if request.method != "HEAD":
            await relay.host_requested(request.caller, subscription)
        return self.respond(
            request,
            lambda own, stream, nursery, on_subscribed: EventSession(
                relay, self.counters, own, stream, subscription, journals=self._journals
            ).run(nursery, on_subscribed),
        )

    def respond(self, request: HttpRequest, session: Session) -> Response:
        """Return a response that streams a session's events; raises as `StreamSlots.take` does."""
        relay, values = self._relay, request.values
        sse = values["format"] == "sse" if values["format"] else request.accepts(SSE_TYPE)
        bare = replace(request, body=b"")

        async def streamed(body: OpenBody) -> None:
            with relay.rates.subscription(bare.caller) as caller:
                account, own = relay.rates.account(caller), replace(bare, caller=caller)
                stream = EventStream(
                    body, relay.config, account, self._event_ids, sse=sse, known=bool(caller.name)
                )
                slot = self.slots.take(caller)
                try:
                    await self._serve(caller, slot, stream, partial(session, own, stream))
                finally:
                    self.slots.leave(slot)

        if request.method != "HEAD":
            # The connection calls `streamed` before it waits for anything, so the room stays free.
            self.slots.make_room(request.caller)
        return Response(
            content_type=SSE_TYPE if sse else NDJSON_TYPE,
            headers=[("X-Accel-Buffering", "no")],  # or nginx buffers the events
            streamed=streamed,
        )

    async def _serve(
        self,
        caller: Caller,
        slot: StreamSlot,
        socket: WebSocket | EventStream,
        run: Callable[[trio.Nursery, Callable[[], None]], Awaitable[None]],
    ) -> None:
        self.counters.open += 1
        if not caller.name:
            slot.scope.deadline = trio.current_time() + self._relay.config.guest_ms / 1000

        def on_subscribed() -> None:
            self.counters.subscriptions += 1
            slot.scope.deadline, slot.subscribed = float("inf"), True

        try:
            with slot.scope:
                async with trio.open_nursery() as nursery:
                    with self._heartbeat.watching(socket, caller, nursery):
                        await run(nursery, on_subscribed)
            if slot.evicted:
                advice = "try again later" if caller.name else "use a token"
                await socket.close(CROWDED, f"gateway.busy: others need the slot; {advice}")
            elif slot.scope.cancelled_caught:
                await socket.close(SLOW, "gateway.slow: nothing was subscribed in time")
        except* SocketOverError as group:
            if group.subgroup(lambda x: isinstance(x, SocketOverError) and x.code == SLOW):
                self.counters.slow += 1
                await socket.close(SLOW, "gateway.slow: nothing was read for too long")
        except* trio.BrokenResourceError, trio.ClosedResourceError:
            pass
        except* trio.Cancelled:
            await socket.close(GOING_AWAY, "the node stops; subscribe again after your positions")
            raise
        except* Exception as group:  # noqa: BLE001  a bug that a client provokes ends only its stream
            await self._close_after(group, socket)
        finally:
            self.counters.open -= 1

    async def _close_after(
        self, group: ExceptionGroup[Exception], socket: WebSocket | EventStream
    ) -> None:
        error = group.exceptions[0]
        if isinstance(error, GatewayError) and error.code == "gateway.busy":
            why = f"the stream has outgrown {error.where}" if error.where else error.what
            await socket.close(CROWDED, f"gateway.busy: {why}")
            return
        if isinstance(error, GatewayError) and error.code == IMPAIRED:
            await socket.close(CROWDED, f"{IMPAIRED}: {error.what}")
            return
        if isinstance(error, GatewayError) and error.code == UNANNOUNCED:
            await socket.close(REFUSED, f"{UNANNOUNCED}: {error.what}")
            return
        self.counters.faults += 1
        self._faults.note("websocket", group)
        await socket.close(INTERNAL, "gateway.fault: see the node's log")
