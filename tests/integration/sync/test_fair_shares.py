"""Fair shares over real gRPC: stalled readers, rates, and many clients at once."""

import os
import resource
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import TYPE_CHECKING

import grpc
import pytest

from luxrelay.base.limits.fairness import FairnessConfig
from luxrelay.base.proto import relay_sync_pb2 as pb
from luxrelay.base.proto.relay_sync_pb2_grpc import RelaySyncStub
from luxrelay.errors import SyncUnreachableError
from luxrelay.sync import RelaySyncClient, SyncClientConfig
from luxrelay.sync.rpc.config import SyncServerConfig

if TYPE_CHECKING:
    from tests.integration.sync.conftest import SyncHarness

CLIENTS = int(os.environ.get("LUXRELAY_SYNC_CLIENTS", "24"))
"""Clients at once; the benchmark asks for 200."""


@contextmanager
def stalled(address: str, namespace: bytes, count: int) -> Iterator[list[RelaySyncStub]]:
    """Open streams over connections of their own and read one frame of each."""
    options = [("grpc.use_local_subchannel_pool", 1), ("grpc.http2.bdp_probe", 0)]
    channels = [grpc.insecure_channel(address, options=options) for _ in range(count)]
    calls = []
    for channel in channels:
        call = RelaySyncStub(channel).SyncNamespace(
            pb.SyncRequest(namespace_id=namespace, max_messages=10_000, max_frame_messages=1)
        )
        next(call)
        calls.append(call)
    yield calls
    for channel in channels:
        channel.close()


def test_ten_stalled_streams_hold_nobody_up(harbour: SyncHarness) -> None:
    """P34: ten readers that take nothing leave the others their turns, and are ended in time."""
    author = harbour.author()
    blob = bytes(50_000)
    store = harbour.store(author.messages(range(1, 121), blob=blob))
    config = SyncServerConfig(
        fairness=FairnessConfig(stall_s=0.5, out_bytes_per_s=0, turns_max=2), read_messages=4
    )
    address = harbour.serve(store, config)
    server = harbour.servers[-1]

    with stalled(address, author.lane, 10) as calls:
        client = harbour.client(address)
        page = client.sync_page(author.lane, max_messages=100)
        assert len(page.messages) == 100
        harbour.eventually(lambda: server.stats().stalled == 10)
        harbour.eventually(lambda: server.stats().active == 0)
        assert server.stats().held_bytes == 0
        for call in calls:
            with pytest.raises(grpc.RpcError):
                list(call)


def test_a_peer_is_held_to_its_rates(harbour: SyncHarness) -> None:
    """21-40: what a peer gets beyond its burst comes at its rate."""
    author = harbour.author()
    store = harbour.store(author.messages(range(1, 81), blob=bytes(10_000)))
    fairness = FairnessConfig(peer_bytes_per_s=400_000, burst_s=1.0, out_bytes_per_s=0)
    config = SyncServerConfig(fairness=fairness, limit_local=True, read_messages=8)
    client = harbour.client(harbour.serve(store, config))

    began = time.monotonic()
    page = client.sync_page(author.lane)
    took = time.monotonic() - began

    size = sum(len(m.header) + len(m.blob) for m in page.messages)
    # The last slice is sent on credit, so the bytes before it decide.
    assert took >= (size * 0.9 - 400_000) / 400_000 * 0.9


def test_calls_beyond_the_rate_are_refused(harbour: SyncHarness) -> None:
    """21-40, P34: a peer that calls without pause is told when to come again."""
    fairness = FairnessConfig(peer_requests_per_s=1, burst_s=1.0, peer_calls_max=2)
    config = SyncServerConfig(fairness=fairness, limit_local=True)
    hasty = SyncClientConfig(busy_wait_s=0)
    client = harbour.client(harbour.serve(harbour.store(), config), hasty)

    def head(_: int) -> str:
        try:
            client.get_head(bytes(20))
        except SyncUnreachableError as error:
            return f"{error} {error.retry_after_ms} ms" if error.retry_after_ms else "no time"
        return ""

    with ThreadPoolExecutor(6) as pool:
        answers = list(pool.map(head, range(6)))

    assert any("again in" in each for each in answers)
    assert "no time" not in answers
    assert "" in answers


def test_many_clients_get_fair_shares(harbour: SyncHarness) -> None:
    """P33: many clients at once all get everything, none far behind, in bounded memory."""
    author = harbour.author()
    store = harbour.store(author.messages(range(1, 201), blob=bytes(4_000)))
    config = SyncServerConfig(
        fairness=FairnessConfig(out_bytes_per_s=0), read_messages=25, read_bytes=64 * 1024
    )
    address = harbour.serve(store, config)
    clients = [harbour.client(address) for _ in range(CLIENTS)]
    ready = threading.Barrier(CLIENTS)
    held: list[int] = []
    before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss

    def pull(client: RelaySyncClient) -> float:
        client.get_head(author.lane)
        ready.wait()
        began = time.monotonic()
        messages = [m for page in client.iter_pages(author.lane) for m in page.messages]
        held.append(harbour.servers[-1].stats().held_bytes)
        assert [m.seq for m in messages] == list(range(1, 201))
        return time.monotonic() - began

    with ThreadPoolExecutor(CLIENTS) as pool:
        times = sorted(pool.map(pull, clients))

    grown = (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) * 1024
    # All are served side by side: half are not done long before the last, nor is the first.
    assert times[len(times) // 2] > times[-1] / 4
    assert times[0] > times[-1] / 10
    turns = config.fairness.turns_max * config.read_bytes  # what was granted at the bound
    assert max(held) <= config.fairness.held_bytes_max + turns
    # Clients of this process hold what they got, 0.85 MB each, as messages and on its way.
    assert grown < 64 * 1024 * 1024 + CLIENTS * 4 * 1024 * 1024
    assert harbour.servers[-1].stats().requests[("SyncNamespace", "OK")] >= CLIENTS
