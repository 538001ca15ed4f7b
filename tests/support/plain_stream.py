"""A blocking client of the WebSocket protocol ``luxrelay.v1``, which shows what a relay sends.

Unlike `Client.subscribe` it fills no hole, hides no event, and can ask for all that a relay offers.
"""

from contextlib import closing, suppress
from dataclasses import dataclass

from luxrelay.bus.model.events import Live, Missed, Progress, unheard
from luxrelay.client import Receipt, Reconnected, Retry
from luxrelay.client.core.relay_choice import FAULTS
from luxrelay.client.core.requests.reply_stream import refill
from luxrelay.client.core.subscriptions import request
from luxrelay.client.core.subscriptions.place import Place
from luxrelay.client.core.subscriptions.reconnection import Reconnection
from luxrelay.client.io.failover import relays_of
from luxrelay.client.io.no_loop import BlockingRuntime, iterate, result_of
from luxrelay.client.io.websocket import FRAME, SILENCE_S, open_blocking_line
from luxrelay.client.wire import lanes
from luxrelay.client.wire.events import Began, EventDecoder
from luxrelay.client.wire.patterns import in_parts
from luxrelay.client.wire.websocket import WebSocketFrames
from luxrelay.errors import ClientUnreachableError

LATEST = request.LATEST


@dataclass(frozen=True, kw_only=True)
class Subscribe(request.Subscribe):
    """With the options that our clients never ask for."""

    lanes: bool = True
    max_rate: int = 0

    def frame(self, *values):
        rate = {"maxRate": self.max_rate} if self.max_rate else {}
        return super().frame(*values) | {"lanes": self.lanes} | rate


class _Decoder(EventDecoder):
    def _event_of(self, value):
        if value["type"] == "receipts":
            return [Receipt.of(each) for each in value["receipts"]]
        return super()._event_of(value)


class PublishStream:
    """One WebSocket."""

    def __init__(self, client):
        line, _, received = result_of(
            open_blocking_line(client, lambda http: http.upgrade("/v1/stream", bytes(16)))
        )
        self._line = line._line
        self._frames = WebSocketFrames(received, client.endpoint.place)
        self._events = self._decoded(_Decoder(client.checks, client.endpoint.place))

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def close(self):
        with suppress(ClientUnreachableError):
            self._frames.close()
            self._flush()
        self._line.close()

    def _flush(self):
        if data := self._frames.data():
            self._line.send(bytes(data))

    def _decoded(self, decoder):
        while True:
            messages, end = [], None
            try:
                messages.extend(filter(None, self._frames.messages()))
            except ClientUnreachableError as error:
                end = error
            yield from decoder.decode(messages)
            if end is not None:
                raise end
            self._flush()
            self._line.patience.begin(FRAME, SILENCE_S)
            self._frames.receive(self._line.receive())

    def subscribe(self, frame):
        """Return the events of a subscription."""
        for each in in_parts(frame):
            self._frames.send_json(each)
        self._flush()
        return self._events

    def send(self, messages):
        self._line.patience.begin("the receipts")
        self._frames.send_bytes([each.encode() for each in messages])
        self._flush()

    def receive(self, count):
        """Return the receipts of the oldest unanswered `send`."""
        receipts = next(self._events)
        assert len(receipts) == count
        return receipts

    def publish(self, messages):
        self.send(messages)
        return self.receive(len(messages))


class _Relay:
    """As `Reconnection` and `refill` need it; its coroutines never suspend."""

    def __init__(self, client):
        self._client = client

    async def limits(self):
        return self._client.call(lanes.limits())

    async def page(self, query):
        return self._client.page(query)

    async def open_stream(self, _):
        return PublishStream(self._client)


def subscribe(client, wanted, *, place=None, retry=None):
    """Yield the events of a subscription, which goes on behind its place after a failure."""
    runtime, place = BlockingRuntime(), place or Place()
    again = Reconnection(relays_of(client).map(_Relay), retry or Retry(), None, runtime)
    while True:
        relay = again.next_relay()
        try:
            stream, frame = result_of(again.subscribe(relay, wanted, place, None))
            with closing(stream):
                events, had_gaps = stream.subscribe(frame), bool(place.gaps.ranges)
                if again.attempts:
                    yield Reconnected(again.attempts)
                for event in events:
                    again.received(relay, event, wanted)
                    yield from _shown(event, place)
                    if had_gaps and isinstance(event, Live):
                        yield from iterate(refill(relay, place))
        except FAULTS as fault:
            result_of(runtime.sleep(again.failed(relay, fault)))


def _shown(event, place):
    if isinstance(event, Began):
        yield from unheard(event.losses, place.complete_ms)
        if 0 < place.complete_ms < event.forgotten_ms:
            yield Missed(place.complete_ms)
    if place.take(event) and not isinstance(event, Progress):
        yield event
