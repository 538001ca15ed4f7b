"""The client's side of the multiplexed WebSocket, against frames that a test writes."""

import json

import pytest
from wsproto.connection import Connection, ConnectionType
from wsproto.events import BytesMessage, TextMessage

from luxrelay.client.wire import multiplexing
from luxrelay.client.wire.multiplexing import CREDIT_BYTES, Multiplexer, PendingRequest
from luxrelay.errors import ClientRefusedError, ClientRemoteError, ClientUnreachableError


class Wire:
    """A multiplexer with two subscriptions, and the relay's end of its socket."""

    def __init__(self):
        self.mux, self._relay = Multiplexer(b"", "relay"), Connection(ConnectionType.SERVER)
        self.first, self.second = (self.mux.open({"type": "subscribe"}, lambda: None) for _ in "ab")
        self.heard()

    def say(self, *messages):
        for each in messages:
            event = BytesMessage(each) if isinstance(each, bytes) else TextMessage(json.dumps(each))
            self.mux.frames.receive(self._relay.send(event))
        self.mux.receive()

    def heard(self):
        self._relay.receive_data(self.mux.frames.data())
        return [json.loads(each.data) for each in self._relay.events()]


def events(stream, cost=0):
    return {"type": "events", "stream": stream, "cost": cost}


def test_credit_returns_only_for_what_was_taken():
    wire = Wire()
    wire.say(events(1, CREDIT_BYTES), b"one", events(2, CREDIT_BYTES), b"two", events(9), b"none")
    assert wire.heard() == []
    assert wire.mux.take(wire.second) == [b"two"]
    assert wire.heard() == [{"type": "credit", "bytes": CREDIT_BYTES, "stream": 2}]
    assert wire.first.messages == [b"one"]


def test_a_relay_that_ignores_credit_loses_only_that_stream(monkeypatch):
    monkeypatch.setattr(multiplexing, "_UNREAD_BYTES_MAX", 10)
    wire = Wire()
    wire.say(events(1), bytes(6), bytes(6), bytes(6), events(2), b"fine")
    assert (type(wire.first.end), wire.first.messages) == (ClientRemoteError, [])
    assert wire.heard() == [{"type": "close", "stream": 1}]
    assert (wire.second.end, wire.second.messages) == (None, [b"fine"])


def test_answers_come_in_any_order_and_a_lost_connection_ends_the_rest():
    wire, woken = Wire(), []
    asked = [PendingRequest(lambda n=n: woken.append(n)) for n in range(3)]
    for each in asked:
        wire.mux.request({"type": "ping"}, None, each)
    first, second, _ = (each["id"] for each in wire.heard())
    problem = {"status": 403, "code": "gateway.scope"}
    wire.say({"type": "pong", "id": second}, {"type": "error", "id": first, "problem": problem})
    wire.say({"type": "closed", "stream": 1, "problem": problem})
    wire.mux.lost("gone")
    assert (woken, [x.answer and x.answer.status for x in asked]) == ([1, 0, 2], [403, 200, None])
    assert isinstance(wire.first.end, ClientRefusedError)
    assert isinstance(wire.second.end, ClientUnreachableError)


@pytest.mark.parametrize(
    "frame",
    [
        [],
        {},
        events([]),
        events(1, "much"),
        {"type": "error", "id": 1},
        {"type": "error", "id": None, "problem": {"status": 400}},
        {"type": "closed", "stream": 1, "problem": "no"},
    ],
    ids=str,
)
def test_a_malformed_frame_is_the_relays_error(frame):
    with pytest.raises(ClientRemoteError):
        Wire().say(frame)
