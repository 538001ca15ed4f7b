"""The messages that one read of a stream brings are verified together, and each of them is."""

import struct
from dataclasses import replace

import pytest
from wsproto.connection import Connection, ConnectionType
from wsproto.events import BytesMessage

from luxrelay.bus import MsgHeader, NamespaceId, SigningKey
from luxrelay.bus.crypto import ed25519
from luxrelay.client import Checks, LaneSigner
from luxrelay.client.wire.events import EventDecoder
from luxrelay.client.wire.websocket import WebSocketFrames
from luxrelay.errors import ClientRemoteError

PARENT = NamespaceId(b"\x21" * 20)


@pytest.fixture
def signed():
    signer = LaneSigner(SigningKey.generate(), PARENT)
    return [signer.sign(b"%d" % n, 1_700_000_000_000) for n in range(5)]


def decoded(data, checks):
    """Return the events in the bytes of a stream."""
    socket = WebSocketFrames(data, "relay")
    return EventDecoder(checks, "relay").decode(filter(None, socket.messages()))


def frames(messages):
    """Return a frame for each message, as a relay sends them."""
    server, data = Connection(ConnectionType.SERVER), b""
    for each in messages:
        head = struct.pack(">B20sQQHI", 1, PARENT, 0, 0, len(each.header), len(each.blob))
        data += server.send(BytesMessage(data=head + each.header + each.blob))
    return data


def test_one_read_is_one_batch(signed, monkeypatch):
    real, sizes = ed25519.verify_batch, []
    monkeypatch.setattr(ed25519, "verify_batch", lambda each: sizes.append(len(each)) or real(each))
    assert len(decoded(frames(signed), Checks())) == 5
    assert sizes == [5]


@pytest.mark.parametrize("row", range(5))
def test_a_forgery_in_any_row_is_named(signed, row):
    header = signed[row].header
    forgeries = {
        "signature": replace(
            signed[row], header=header.replace(MsgHeader.decode(header).signature, bytes(64))
        ),
        "blob": replace(signed[row], blob=b"x"),
    }
    for word, forged in forgeries.items():
        data = frames([*signed[:row], forged, *signed[row + 1 :]])
        with pytest.raises(ClientRemoteError, match=rf"{word}.*sequence {row + 1}"):
            decoded(data, Checks())


def test_a_subclass_still_sees_each_message(signed):
    seen = []

    class Stricter(Checks):
        def check(self, header, blob):
            seen.append((header.seq, blob))

    decoded(frames(signed), Stricter())
    assert seen == [(n + 1, each.blob) for n, each in enumerate(signed)]
