"""The relay's WebSocket frames agree with wsproto's."""

import random

import pytest
from wsproto.connection import Connection, ConnectionType
from wsproto.events import BytesMessage, CloseConnection, Message, Ping, Pong, TextMessage
from wsproto.frame_protocol import FrameProtocol

from luxrelay.node.api.http import websocket_frames as frames

SIZES = [0, 1, 2, 3, 5, 125, 126, 127, 1024, 1025, 65_535, 65_536, 70_001]


def ours(chunks):
    """Return the whole messages and control frames, up to the first close or fault."""
    reader, found, parts = frames.WebSocketFrameReader(), [], []
    try:
        for chunk in chunks:
            reader.feed(chunk)
            while (piece := reader.next()) is not None:
                if piece.opcode == frames.CLOSE:
                    return [*found, frames.decode_close(piece.data)[0]]
                if piece.opcode > frames.CLOSE:
                    found.append((piece.opcode, piece.data))
                    continue
                parts.append(piece.data)
                if piece.last:
                    whole, parts = b"".join(parts), []
                    found.append(
                        frames.decode_text(whole) if piece.opcode == frames.TEXT else whole
                    )
    except frames.InvalidFrameError as error:
        found.append(error.code)
    return found


def theirs(data, kind=ConnectionType.SERVER):
    connection, found, parts = Connection(kind), [], []
    connection.receive_data(data)
    for event in connection.events():
        if isinstance(event, CloseConnection):
            return [*found, int(event.code)]
        if isinstance(event, Message):
            parts.append(event.data)
            if event.message_finished:
                found.append(("" if isinstance(event, TextMessage) else b"").join(parts))
                parts = []
        else:
            found.append((frames.PING if isinstance(event, Ping) else frames.PONG, event.payload))
    return found


def raw(first, payload=b"", *, length=None, masked=True):
    """Return a frame with the mask 0, whether or not it is valid."""
    length = bytes([len(payload)]) if length is None else length
    return bytes([first, length[0] | 0x80 * masked]) + length[1:] + bytes(4 * masked) + payload


@pytest.mark.parametrize("seed", range(10))
def test_messages_arrive_whole_however_they_are_cut(seed):
    rng, client, data = random.Random(seed), Connection(ConnectionType.CLIENT), b""
    for _ in range(6):
        text = rng.random() < 0.5
        for left in reversed(range(rng.randint(1, 3))):
            size, last = rng.choice(SIZES), not left
            data += client.send(
                TextMessage("ü" * (size // 2), message_finished=last)
                if text
                else BytesMessage(rng.randbytes(size), message_finished=last)
            )
            if rng.random() < 0.3:
                data += client.send(rng.choice([Ping, Pong])(rng.randbytes(rng.choice([0, 125]))))
    data += client.send(CloseConnection(4000, "bye"))
    chunks, at = [], 0
    while at < len(data):
        chunks.append(data[at : (at := at + rng.choice([1, 1, 2, 3, 7, 1500, 9001]))])
    assert ours(chunks) == ours([data]) == theirs(data)
    assert ours(chunks)[-1] == 4000


@pytest.mark.parametrize(
    "data",
    [
        raw(0x82, b"x", masked=False),
        raw(0x80, b"x"),
        raw(0x02, b"x") + raw(0x82, b"y"),
        raw(0x09),
        raw(0x89, bytes(126), length=b"\x7e\x00\x7e"),
        raw(0x82, b"x", length=b"\x7e\x00\x01"),
        raw(0x82, bytes(126), length=b"\x7f" + (126).to_bytes(8)),
        raw(0x82, length=b"\x7f" + (1 << 63).to_bytes(8)),
        raw(0x81, b"\xff"),
        raw(0x81, "\ud800".encode(errors="surrogatepass")),
        raw(0x88, b"\x03"),
        raw(0x88, b"\x03\xe8\xff"),
        *(raw(0x82 | bit) for bit in (0x10, 0x20, 0x40)),
        *(raw(0x80 | opcode) for opcode in (*range(3, 8), *range(11, 16))),
        *(raw(0x88, code.to_bytes(2)) for code in (0, 999, 1004, 1005, 1006, 1015, 2999, 5000)),
    ],
    ids=lambda data: data[:12].hex(),
)
def test_an_invalid_frame_closes_the_socket_with_the_same_code(data):
    assert ours([data]) == theirs(data)
    assert ours([data]) in ([frames.PROTOCOL_ERROR], [frames.INVALID_TEXT])


@pytest.mark.parametrize("size", SIZES)
def test_frames_are_written_as_wsproto_writes_them(size):
    expected = FrameProtocol(client=False, extensions=[]).send_data(bytes(size))
    assert frames.frame(frames.BINARY, bytes(size)) == expected


@pytest.mark.parametrize(("code", "reason"), [(1000, ""), (4400, "ü" * 100), (1005, "")])
def test_a_close_frame_is_valid_whatever_its_reason(code, reason):
    assert theirs(frames.close_frame(code, reason), ConnectionType.CLIENT) == [code]
