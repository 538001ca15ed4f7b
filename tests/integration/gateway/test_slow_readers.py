"""Readers that stall on any route stay within one budget, and the others lose nothing."""

import gc
import json
import random
import socket
import tracemalloc
from contextlib import ExitStack

import grpc
import pytest

from luxrelay import Client
from luxrelay.base.proto import relay_sync_pb2 as sync_pb
from luxrelay.base.proto.relay_sync_pb2_grpc import RelaySyncStub
from luxrelay.bus import SigningKey
from luxrelay.bus.records.pack import new_pack
from luxrelay.client import LaneSigner
from luxrelay.node.core.limits import reader_memory

from .conftest import PARENT, TOPIC, now_ms
from .test_skin_trials import HOST, UPGRADE, frame

pytestmark = [pytest.mark.slow, pytest.mark.regression]
MIB = 1024 * 1024
BUDGET, MESSAGES, READERS = 8 * MIB, 24, 12
NS = PARENT.hex()
SUBSCRIBE = {"namespaces": [NS], "after": 0}
V2 = b"Sec-WebSocket-Protocol: luxrelay.v2\r\n"
ROUTES = {
    "events": lambda _: (f"/v1/events?namespace={NS}", b"", []),
    "websocket": lambda _: ("/v1/stream", UPGRADE, [{"type": "subscribe", **SUBSCRIBE}]),
    "multiplexed": lambda _: (
        "/v1/stream",
        UPGRADE + V2,
        [{"type": "open", "stream": 1, "credit": 16 * MIB, "subscribe": SUBSCRIBE}],
    ),
    "group": lambda number: (
        "/v1/stream",
        UPGRADE,
        [
            {"type": "join", "topic": TOPIC, "group": f"g{number}"},
            {"type": "report", "window": MESSAGES},
        ],
    ),
    "history": lambda _: (f"/v1/history?namespace={NS}", b"", []),
    "dashboard": lambda _: (f"/dashboard/history?namespace={NS}", b"", []),
}


@pytest.fixture
def stand(stand_with, monkeypatch):
    """A gateway with a small budget, and a backlog that is more than sockets take."""
    monkeypatch.setattr(reader_memory, "PATIENCE_S", 0.1)
    made = stand_with(answers_bytes_max=BUDGET, grpc_listen="127.0.0.1:0")
    signer, blob = LaneSigner(SigningKey.generate(), PARENT), random.Random(1).randbytes(MIB // 2)
    made.publish([signer.sign(blob, now_ms()) for _ in range(MESSAGES)])
    return made


def stalled(stand, token, path, headers, messages):
    """Return a connection that has asked for something, and reads nothing."""
    host, _, port = stand.address.rpartition(":")
    stream = socket.socket()
    stream.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    stream.connect((host, int(port)))
    head = f"GET {path} HTTP/1.1\r\nAuthorization: Bearer {token}\r\n".encode()
    frames = b"".join(frame(1, json.dumps(each).encode()) for each in messages)
    stream.sendall(head + HOST + headers + b"\r\n" + frames)
    return stream


@pytest.mark.parametrize("route", ROUTES)
def test_stalled_readers_make_room_for_one_that_reads(stand, eventually, route):
    token, memory = stand.token("read", "publish"), stand.relay.memory
    with ExitStack() as kept:
        for number in range(READERS):
            kept.enter_context(stalled(stand, token, *ROUTES[route](number)))
        eventually(lambda: memory.evicted)

        with Client(stand.address, token) as client, client.subscribe(TOPIC) as messages:
            assert [messages.receive(60).header.seq for _ in range(MESSAGES)] == [
                *range(1, MESSAGES + 1)
            ]
        assert stand.on_loop(lambda: memory.held_bytes) <= BUDGET
    eventually(lambda: memory.held_bytes == 0)


@pytest.mark.parametrize("group", [None, "packers"])
def test_a_lone_reader_fits_although_a_message_exceeds_the_budget(stand_with, group):
    stand = stand_with(answers_bytes_max=2 * MIB)
    signer, blob = LaneSigner(SigningKey.generate(), PARENT), random.Random(1).randbytes(MIB)
    stand.publish([signer.sign(blob, now_ms()) for _ in range(3)])

    with (
        Client(stand.address, stand.token("read", "publish")) as client,
        client.subscribe(TOPIC, group=group) as messages,
    ):
        received = [messages.receive(20) for _ in range(3)]

    assert stand.relay.memory.evicted == 0
    assert [each.header.seq for each in received] == [1, 2, 3]


@pytest.mark.parametrize("route", ["events", "multiplexed"])
def test_the_buffers_of_evicted_readers_are_freed(stand, eventually, route):
    """Without waiting for the collector's own schedule, which ignores the size of objects."""
    token, memory = stand.token("read"), stand.relay.memory
    with ExitStack() as kept:
        gc.disable()
        kept.callback(gc.enable)
        tracemalloc.start()
        kept.callback(tracemalloc.stop)
        for number in range(2 * READERS):
            kept.enter_context(stalled(stand, token, *ROUTES[route](number)))
        eventually(lambda: memory.evicted >= READERS)
        eventually(lambda: tracemalloc.get_traced_memory()[0] < 1.5 * BUDGET)


def test_frames_that_a_grpc_client_does_not_take_are_counted(stand, eventually):
    about = [("authorization", f"Bearer {stand.token('read')}")]
    lane = stand.store.heads(PARENT, b"", 0)[0][-1].namespace_id
    with grpc.insecure_channel(stand.grpc, [("grpc.http2.bdp_probe", 0)]) as line:
        call = RelaySyncStub(line).SyncNamespace(
            sync_pb.SyncRequest(namespace_id=lane), metadata=about
        )
        eventually(lambda: stand.relay.memory.held_bytes > MIB // 2)
        call.cancel()
    eventually(lambda: stand.relay.memory.held_bytes == 0)


def test_a_pack_that_an_event_stream_expands_counts_at_its_full_size(stand_with, eventually):
    stand, rng = stand_with(), random.Random(1)
    blob = new_pack(([rng.randbytes(10) + bytes(110) for _ in range(4000)], None), compress=True)
    signer = LaneSigner(SigningKey.generate(), PARENT)
    stand.publish([signer.sign(blob, now_ms()) for _ in range(4)])
    with stalled(stand, stand.token("read"), *ROUTES["events"](0)):
        eventually(lambda: stand.relay.memory.held_bytes > 3 * 4 * len(blob) + 4000 * 120)
