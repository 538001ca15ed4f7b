"""Batches of blobs between real hosts, and the fetcher's answer to a peer that lies or stalls."""

import threading
from functools import partial
from types import SimpleNamespace

import pytest
import trio
from tests.integration.net.test_net_blobs import LARGEST, hold, request, server

from luxrelay.base.limits.cost import CostConfig
from luxrelay.base.limits.metering import SharedMeter
from luxrelay.base.limits.peer_meter import peer_payer
from luxrelay.node.mesh.blobs.batches import BatchFetcher
from luxrelay.node.net.blobs.batch import BATCH_BLOBS_MAX, BatchAnswer, ask_batch
from luxrelay.node.net.blobs.wire import BLOB_BATCHES, BlobStatus
from luxrelay.node.net.config import BlobConfig
from luxrelay.node.net.stats import BlobCounters

pytestmark = pytest.mark.slow
BLOBS = [bytes([number]) * 5_000 for number in range(3)]


async def client(nursery, world, peer):
    """Return a connected host, and a function that asks the peer for some blobs."""
    host = await world.host(nursery, "asker")
    await host.dial(peer.addresses[0])
    ask = partial(ask_batch, host, peer.peer_id, counters=BlobCounters())
    return host, lambda blobs, timeout_s=30: ask(list(map(request, blobs)), timeout_s=timeout_s)


async def test_a_batch_brings_what_the_peer_has(world):
    async with trio.open_nursery() as nursery:
        host, served = await server(nursery, world, BLOBS[0], BLOBS[2])
        _, ask = await client(nursery, world, host)

        status, blobs = await ask(BLOBS)

        assert (status, list(blobs.values())) == (BlobStatus.FOUND, [BLOBS[0], BLOBS[2]])
        assert served.counters.unknown == 1
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("blobs", [[LARGEST, b"x"], [b"x"] * (BATCH_BLOBS_MAX + 1), [b""]])
async def test_a_batch_beyond_the_limits_is_not_looked_up(world, blobs):
    async with trio.open_nursery() as nursery:
        host, served = await server(nursery, world, LARGEST, b"x")
        _, ask = await client(nursery, world, host)

        assert await ask(blobs) == (BlobStatus.FAILED, {})
        assert served.counters.malformed == 1
        nursery.cancel_scope.cancel()


async def test_a_configured_rate_of_bytes_applies(world):
    async with trio.open_nursery() as nursery:
        config = BlobConfig(peer_bytes_per_s=1024, burst_s=3 * 1024)
        host, _ = await server(nursery, world, LARGEST, config=config)
        _, ask = await client(nursery, world, host)

        answers = [(await ask([LARGEST])).status for _ in range(2)]

        assert answers == [BlobStatus.FOUND, BlobStatus.BUSY]
        nursery.cancel_scope.cancel()


async def test_a_peer_in_debt_gets_no_batch(world):
    async with trio.open_nursery() as nursery:
        host, _ = await server(nursery, world, *BLOBS)
        asker, ask = await client(nursery, world, host)
        host.charges.meter = meter = SharedMeter(CostConfig())
        assert (await ask(BLOBS)).status is BlobStatus.FOUND

        meter.settle(peer_payer(asker.peer_id, "127.0.0.1"), 1e9)

        assert await ask(BLOBS) == (BlobStatus.BUSY, {})
        nursery.cancel_scope.cancel()


async def test_a_silent_peer_costs_the_timeout(world):
    async with trio.open_nursery() as nursery:
        host = await world.host(nursery, "silent")
        host.handle(BLOB_BATCHES, hold)
        _, ask = await client(nursery, world, host)

        assert await ask(BLOBS, 0.2) == (BlobStatus.FAILED, {})
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    ("status", "blobs", "kept", "blames"),
    [(BlobStatus.FOUND, [BLOBS[0], b"forged"], BLOBS[0], 1), (BlobStatus.FAILED, [], None, 0)],
)
def test_only_a_peer_that_lies_gets_no_further_batch(status, blobs, kept, blames):
    peer, header = b"peer", SimpleNamespace(blob_len=5_000, flags=0)
    wanted = [
        SimpleNamespace(
            commitment=request(x).commitment, header=header, parent=b"", asked=0, sidecar=False
        )
        for x in BLOBS[:2]
    ]
    sent = {x.commitment: blob for x, blob in zip(wanted, blobs, strict=False)}
    peers = SimpleNamespace(
        batch_support=lambda: {peer: True},
        holders=lambda _: [peer],
        ask_batch=lambda *_: BatchAnswer(status, sent),
    )
    ended, blamed, done = [], [], threading.Event()
    fetcher = BatchFetcher(
        peers,
        lambda fetched: (ended.extend(fetched), done.set()),
        order=list,
        blamed=blamed.append,
        has_relays=False,
    )
    assert fetcher.router()(wanted[1]) == peer

    fetcher.add(peer, wanted)

    assert done.wait(60)
    assert ([blob for _, blob in ended], len(blamed)) == ([kept, None], blames)
    assert fetcher.router()(wanted[1]) == (None if blames else peer)
    fetcher.close()
