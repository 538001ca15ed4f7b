"""Relay processes that find each other by blob hints and by the DHT, within their limits."""

import random
import tomllib
from functools import partial
from typing import Any

import pytest
import trio
from libp2p.kad_dht.pb.kademlia_pb2 import Message
from tests.integration.manual.test_docs_commands import blocks
from tests.integration.node.test_blocks import Relay, mesh, metric, refusal

from luxrelay import Client, connect
from luxrelay.bus import sha3_commitment
from luxrelay.client import RelayClient
from luxrelay.errors import FrameError
from luxrelay.node.config.loading import load_config
from luxrelay.node.net.streams import encode_frame, read_frame

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("open_relays")]
HEADERS, HINTS = "/lux/test/relay/headers/global", "/lux/test/relay/blobs/available"
DIALS = "luxrelay_blob_provider_dials_total"
PEERS_PAGE = "docs/how-to/find-peers.md"
(OPERATOR,) = (tomllib.loads(x)["gossip"] for x in blocks("docs/how-to/node-types.md", "toml"))
FIRST, *FURTHER = blocks(PEERS_PAGE, "toml")
DHT, PLACES = (tomllib.loads(x)["gossip"] for x in FURTHER)
SATURATED = {"connections_max": 4, "outbound_target": 1, "peers_min": 0}
"""The configured peer takes the only outbound slot, as sixteen peers do in a large network."""


def test_the_first_configuration_of_the_page_loads(tmp_path: Any) -> None:
    peer = "12D3KooWKBuygxU5Xz9ofGwXpG5uYkyohcnaGKaF6ZDyzF34zzX8"
    (tmp_path / "relay.toml").write_text(FIRST.replace("PEER_ID", peer))

    config = load_config(tmp_path / "relay.toml")

    assert (config.network, len(config.peering.bootstrap), len(config.namespaces)) == (
        "weather",
        1,
        1,
    )


@pytest.mark.long
def test_a_blob_comes_from_hinted_providers(new_node: Any, eventually: Any) -> None:
    """All know only a hub that keeps no payloads (20-11).

    The operator dials the publisher, which then dies. After the operator's restart, a relay that
    has heard none of the earlier hints dials it. One that may dial nobody stays without the blob.
    """
    until = partial(eventually, every_s=0.25)

    def start(name: str, *peers: Relay, listed: bool = True, **gossip: Any) -> Relay:
        node = new_node(name)
        node.topics *= listed
        node.sections["sync"] |= {"reconcile_interval_ms": 0, "start_wait_ms": 0}
        return Relay(node, *peers, exchange_interval_ms=100, **gossip)

    # By default the hub would drop, as a duplicate, a hint that is renewed within 30 s.
    hub = start("hub", listed=False, role="validator", carry="open", mesh=["hint_ttl_s=0.2"])
    publisher, relay = start("publisher", hub), start("relay", hub)
    operator = start("operator", hub, listed=False, **OPERATOR, **SATURATED)
    until(lambda: mesh(hub.at, HEADERS) == mesh(hub.at, HINTS) == 3)
    blob = random.Random(1).randbytes(300_000)
    with Client(connect(publisher.at.gateway, publisher.tokens["app"])) as p:
        p.publish("/chat/1/room", blob)

    until(lambda: metric(relay.at, "luxrelay_blob_hints_total") >= 2)
    assert metric(operator.at, DIALS) >= 1
    with RelayClient(relay.at.gateway) as client:
        assert refusal(client.blob, sha3_commitment(blob)).status == 404
    assert metric(relay.at, DIALS) == 0

    for each in (publisher, operator, relay):
        each.node.kill()
    relay.node.sections["gossip"] |= SATURATED
    relay.at = relay.node.start()
    until(lambda: mesh(relay.at, HINTS) == mesh(hub.at, HINTS) == 1)
    operator.node.start()

    until(lambda: metric(relay.at, DIALS) and not metric(relay.at, "luxrelay_blobs_wanted"))
    with RelayClient(relay.at.gateway) as client:
        assert client.blob(sha3_commitment(blob)) == blob
    until(lambda: metric(relay.at, "relay_peer_count") == 1)


async def test_a_provider_is_no_outbound_peer_and_needs_a_record(
    world: Any, monkeypatch: Any
) -> None:
    """An id that no peer has a record for is not dialled, nor a banned peer."""
    monkeypatch.setattr("luxrelay.node.net.temporary.LOOKUP_PAUSE_S", 0)
    async with trio.open_nursery() as nursery:
        provider, unknown = [await world.relay(nursery, x) for x in ("provider", "unknown")]
        hub = await world.relay(nursery, "hub", outbound_target=0, exchange=False)
        limits = {"outbound_max": 1, "outbound_target": 1, "peers": (hub.address,)}
        relay = await world.relay(nursery, "relay", bootstrap=(provider.address,), **limits)
        host, temporary, peer = relay.host, relay.driver.temporary, provider.host.peer_id
        await world.until(lambda: host.is_connected(hub.host.peer_id))

        async with temporary.connect(peer) as connected:
            assert (connected, host.dialled(peer), host.outbound_count()) == (True, False, 1)
        await relay.driver.ban(peer, 60, "test")
        async with temporary.connect(peer) as connected:
            assert not connected
        async with temporary.connect(hub.host.peer_id) as connected:
            assert connected
        async with temporary.connect(unknown.host.peer_id) as connected:
            assert not connected
        assert host.connected() == (hub.host.peer_id,)
        assert not hub.driver.temporary.allowed(peer)
        nursery.cancel_scope.cancel()


async def test_relays_meet_through_the_dht(new_node: Any, world: Any) -> None:
    """Without peer exchange; the table answers lookups and refuses to store a value (20-04)."""
    settings = {**DHT, "exchange": False, "dht_interval_ms": 1000}
    seed = Relay(new_node("seed"), **settings)
    found = Relay(new_node("found"), seed, **settings)
    Relay(new_node("seeker"), bootstrap=[seed.at.gossip[0]], outbound_target=16, **settings)
    await world.eventually(partial(metric, found.at, "relay_peer_count"), 2)

    async with trio.open_nursery() as nursery:
        host = (await world.relay(nursery, "asker", network="test")).host
        stream = await host.open_stream(await host.dial(seed.at.gossip[0]), "/lux/test/kad/1.0.0")

        async def ask(kind: Any) -> Any:
            await stream.send_all(encode_frame(Message(type=kind, key=b"k").SerializeToString()))
            return Message.FromString(await read_frame(stream, 65_536))

        assert (await ask(Message.FIND_NODE)).closerPeers
        with pytest.raises((trio.BrokenResourceError, FrameError)):
            await ask(Message.PUT_VALUE)
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    "limit", [{"system_peers_max": 1}, {"regions_min": 50}], ids=["system", "region"]
)
async def test_a_second_peer_of_one_place_is_refused(new_node: Any, world: Any, limit: Any) -> None:
    """The page's file, with loopback in place of its first network (20-30, 20-31)."""
    node = new_node("relay")
    node.folder.mkdir()
    (places,) = blocks(PEERS_PAGE, "text")
    (node.folder / "places.csv").write_text(places.replace("192.0.2.0", "127.0.0.0"))
    at = Relay(node, **PLACES, **limit).at
    async with trio.open_nursery() as nursery:
        for name in ("one", "two"):
            peer = await world.relay(nursery, name, network="test", outbound_target=0)
            await peer.driver.connect(at.gossip[0])
        await world.eventually(lambda: metric(at, "luxrelay_gossip_refused_total") > 0, True)
        await world.eventually(partial(metric, at, "relay_peer_count"), 1)
        nursery.cancel_scope.cancel()
