"""The limits of the policy stream, between real hosts."""

from contextlib import asynccontextmanager

import pytest
import trio

from luxrelay.base.limits.peer_meter import PeerMeter
from luxrelay.base.parsing.wire import varint
from luxrelay.errors import FrameError, NetError
from luxrelay.node.cluster.policies import PEER_STREAMS_MAX, PolicyStreams
from luxrelay.node.core.topics.policy_store import PolicyStore
from luxrelay.node.net.config import NetConfig
from luxrelay.node.net.host import RelayHost
from luxrelay.node.net.streams import encode_frame, read_frame
from luxrelay.sync.policy_exchange import FRAME_BYTES_MAX, POLICIES, encode

EMPTY = encode_frame(encode(()))


@asynccontextmanager
async def asking(*, named_only=False, named=False):
    """Yield a function that opens a stream, leaves it open, and says whether it was answered."""
    config = NetConfig(listen=("/ip4/127.0.0.1/tcp/0",))
    relay, peer = RelayHost(b"r" * 32, config), RelayHost(b"p" * 32, config)
    meter = PeerMeter(known_peers=[peer.peer_id] * named)
    PolicyStreams(PolicyStore(), relay, meter, (), named_only=named_only)

    async def answered(data):
        try:
            stream = await peer.open_stream(relay.peer_id, POLICIES)
            await stream.send_all(data)
            return bool(await read_frame(stream, FRAME_BYTES_MAX))
        except FrameError, NetError, trio.BrokenResourceError:
            return False

    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            await nursery.start(peer.run)
            await peer.dial((await nursery.start(relay.run))[0])
            yield answered
            nursery.cancel_scope.cancel()


async def test_a_peer_has_few_streams_and_loses_one_for_a_bad_frame():
    async with asking() as answered:
        assert not await answered(encode_frame(b"\xff"))
        assert not await answered(varint(FRAME_BYTES_MAX + 1))
        for _ in range(PEER_STREAMS_MAX):
            assert await answered(EMPTY)
        assert not await answered(EMPTY)


@pytest.mark.parametrize("named", [True, False])
async def test_a_relay_with_client_certificates_answers_named_peers_only(named):
    async with asking(named_only=True, named=named) as answered:
        assert await answered(EMPTY) is named
