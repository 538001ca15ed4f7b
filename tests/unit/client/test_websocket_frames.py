"""The client's WebSocket frames, against wsproto as the relay's end."""

import random

import pytest
from wsproto.connection import Connection, ConnectionType
from wsproto.events import BytesMessage, CloseConnection, Ping, Pong, TextMessage

from luxrelay.bus.model.requests import PATTERN_LANES_MAX
from luxrelay.client.wire.websocket import MESSAGE_BYTES_MAX, WebSocketFrames
from luxrelay.errors import ClientRemoteError, ClientUnreachableError
from luxrelay.node.api.http.event_json import json_text, subscribed_json


@pytest.mark.parametrize("size", [0, 1, 125, 126, 2047, 2048, 2049, 65_535, 65_536, 300_003])
def test_a_message_in_parts_is_one_masked_frame(size):
    payload, frames = random.Random(size).randbytes(size), WebSocketFrames(b"", "relay")
    frames.send_bytes([payload[:7], b"", payload[7:]])
    frames.send_json({"text": "é"})
    relay = Connection(ConnectionType.SERVER)
    relay.receive_data(data := frames.data())
    assert [each.data for each in relay.events()] == [payload, '{"text":"\\u00e9"}']
    assert size < 100 or payload[-100:] not in data


@pytest.mark.parametrize("seed", range(5))
def test_messages_come_whole_however_the_bytes_are_cut(seed):
    rng, relay = random.Random(seed), Connection(ConnectionType.SERVER)
    plain = [rng.randbytes(size) for size in (0, 125, 126, 65_535, 65_536)]
    events = [
        *map(BytesMessage, plain),
        BytesMessage(b"", message_finished=False),
        Ping(b"between"),
        BytesMessage(b"in parts"),
        TextMessage("é" * 100),
        CloseConnection(1001, "bye"),
    ]
    data, found = b"".join(map(relay.send, events)), []
    frames = WebSocketFrames(data[:1], "relay")

    def read(at):
        while True:
            frames.receive(data[at : (at := at + rng.choice([1, 1, 2, 9, 5000]))])
            for message in frames.messages():
                found.append(message)  # noqa: PERF402  those before the error count

    with pytest.raises(ClientUnreachableError, match=r"1001.*bye"):
        read(1)
    assert found == [*plain, None, b"in parts", "é" * 100]
    (relay := Connection(ConnectionType.SERVER)).receive_data(frames.data())
    assert list(relay.events()) == [Pong(b"between")]


@pytest.mark.parametrize(
    "data",
    [
        b"\x82\x7f" + (MESSAGE_BYTES_MAX + 1).to_bytes(8),
        b"\x82\x81mask!",
        b"\xc2\x01x",
        b"\x81\x01\xff",
        b"\x80\x01x",
        b"\x02\x01x\x82\x01y",
    ],
    ids=["too large", "masked", "reserved bit", "not UTF-8", "stray fragment", "inside another"],
)
def test_an_invalid_frame_ends_the_connection_and_gives_no_message(data):
    with pytest.raises((ClientRemoteError, ClientUnreachableError)):
        next(WebSocketFrames(data, "relay").messages())


def test_the_start_of_every_lane_of_a_pattern_fits_into_a_message():
    starts = {n.to_bytes(20): 2**63 for n in range(PATTERN_LANES_MAX)}
    assert len(json_text(subscribed_json(starts, {}, 2**63))) < MESSAGE_BYTES_MAX
