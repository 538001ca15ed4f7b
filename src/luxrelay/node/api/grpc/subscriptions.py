"""Passes the events of a subscription from the loop to the gRPC thread that sends them."""

import threading
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from queue import Empty, SimpleQueue
from typing import Final

import trio

from luxrelay.bus.model.events import Progress
from luxrelay.bus.model.requests import SubscribeRequest
from luxrelay.errors import BusArgumentError, GatewayError, SyncArgumentError
from luxrelay.node.api.grpc.loop_bridge import LoopBridge, stopping
from luxrelay.node.core.subscriptions.live_chunks import ChunkEvent, EncodingCache
from luxrelay.node.core.subscriptions.sink import Sink
from luxrelay.node.core.subscriptions.values import Event, MessageEvent, sender_of_any, singly
from luxrelay.sync.following import Followed, FollowEvent
from luxrelay.sync.messages import WireMessage

BEAT_S: Final = 10.0
"""Heartbeat interval: an empty frame detects a client that no longer reads."""
_POLL_S: Final = 0.25
"""How soon a thread notices that its client has left."""

Serve = Callable[[SubscribeRequest, Sink], Awaitable[None]]


class GrpcSubscriptions:
    """Serves a gRPC server's subscriptions; created on the loop, where ``serve`` runs."""

    def __init__(self, serve: Serve) -> None:
        self._serve = serve
        self._loop = LoopBridge()

    def follow(
        self, wanted: SubscribeRequest, ended: threading.Event
    ) -> Iterator[Sequence[FollowEvent]]:
        """Yield groups of events until ``ended`` is set; an empty one at least every `BEAT_S`."""
        for sender in wanted.senders:
            try:
                sender_of_any(sender)
            except BusArgumentError as error:
                raise SyncArgumentError(error.what, where="SubscribeRequest.senders") from error
        sink = _ThreadSink()
        self._loop.spawn(partial(sink.feed_from, self._serve, wanted))
        try:
            beat_at = time.monotonic() + BEAT_S
            while not ended.is_set():
                try:
                    events = sink.queue.get(timeout=min(_POLL_S, BEAT_S))
                except Empty:
                    if time.monotonic() < beat_at:
                        continue
                    yield []
                else:
                    if isinstance(events, Exception):
                        raise events
                    yield [_wire_event(each) for each in singly(events)]
                    self._loop.soon(sink.sent.set)
                beat_at = time.monotonic() + BEAT_S
        finally:
            with suppress(GatewayError):  # the task has ended with the loop
                self._loop.soon(sink.scope.cancel)


class _ThreadSink(Sink):
    """Holds one group of events at a time, until the thread has sent it."""

    wakeups = 2

    def __init__(self) -> None:
        self.queue: SimpleQueue[Sequence[Event | ChunkEvent] | Exception] = SimpleQueue()
        self.sent = trio.Event()
        self.scope = trio.CancelScope()

    async def feed_from(self, serve: Serve, request: SubscribeRequest) -> None:
        """Run the subscription; the thread raises whatever ends it."""
        failure: Exception = stopping()
        try:
            with self.scope:
                await serve(request, self)
        except Exception as error:  # noqa: BLE001  in a system task it would end the loop
            failure = error
        finally:
            self.queue.put(failure)

    async def send(
        self, events: Sequence[Event | ChunkEvent], cache: EncodingCache, *, last: bool
    ) -> None:
        del cache, last
        self.sent = trio.Event()
        self.queue.put(events)
        await self.sent.wait()


def _wire_event(event: Event) -> FollowEvent:
    assert not isinstance(event, Progress), "gRPC cannot ask for it"
    if not isinstance(event, MessageEvent):
        return event
    message = event.message
    wire = WireMessage(
        message.header_bytes,
        message.blob or b"",
        message.received_at,
        message.expires_at,
        message.finality,
        message.sidecar_len,
        excerpt=message.excerpt,
    )
    return Followed(wire, event.parent, event.late, message.regressed, event.completes)
