"""What a node's file says about peers, topics and blobs holds on the node as it is put together."""

import json
import random
import threading
import urllib.request
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
import trio
from prometheus_client.parser import text_string_to_metric_families

from luxrelay.base.proto.rpc_pb2 import RPC, Message
from luxrelay.bus import SignatureScheme, SigningKey, sha3_commitment, topic_namespace
from luxrelay.bus.crypto import ed25519
from luxrelay.bus.policy import default_policy
from luxrelay.client import LaneSigner
from luxrelay.gossip import MessageType, PeerId, RelayMessage, topic_for_namespace
from luxrelay.gossip.announcements import ANNOUNCE_TAG, BlobAvailabilityHint, BlockAnnouncement
from luxrelay.gossip.envelope import SIGNATURE_TAG
from luxrelay.gossip.peer_ids import peer_id_of
from luxrelay.gossip.roles import validator_proof
from luxrelay.gossip.topics import TopicKind, global_topic
from luxrelay.node.assembly import Parts, assemble
from luxrelay.node.config.loading import NodeConfig, parse_config
from luxrelay.node.core.clock import wall_ms
from luxrelay.node.core.commit.tracing import Traces
from luxrelay.node.core.rounds import Rounds
from luxrelay.node.folder import RuntimeInfo
from luxrelay.node.net.addresses import peer_text
from luxrelay.node.net.blobs.server import BlobServer
from luxrelay.node.net.guarded import Faults
from luxrelay.node.node import Node
from luxrelay.node.parts.store import store_config_of
from luxrelay.node.policies import CurrentPolicies
from luxrelay.node.store import RelayStore
from luxrelay.sync import PublishItem, RelaySyncClient

if TYPE_CHECKING:
    from collections.abc import Iterator


pytestmark = pytest.mark.slow
PARENT = topic_namespace("/chat/1/room")
FINALIZED = global_topic("devnet", TopicKind.BLOCKS_FINALIZED)
HEADERS = global_topic("devnet", TopicKind.HEADERS_GLOBAL)
GOSSIP_ONLY = "interval_ms = 3600000\nreconcile_interval_ms = 3600000"
HINTS = global_topic("devnet", TopicKind.BLOBS_AVAILABLE)


@contextmanager
def assembled(folder: Path, gossip: str) -> Iterator[Parts]:
    """The parts of a node of this configuration, on a store of its own."""
    text = f"""
    [node]
    data_dir = "data"
    network = "devnet"
    [gossip]
    listen = ["/ip4/127.0.0.1/tcp/0"]
    open = true
    heartbeat_ms = 50
    {gossip}
    """
    config = parse_config(text, source="relay.toml", base=folder)
    config.data_dir.mkdir()
    with RelayStore.open(folder / "store", store_config_of(config), now_ms=wall_ms()) as store:
        parts = assemble(
            config,
            SigningKey.generate(),
            store,
            CurrentPolicies(config),
            rng=random.Random(5),
            stopping=threading.Event(),
            traces=Traces(),
            rounds=Rounds(Faults(), stall_s=60),
        )
        try:
            yield parts
        finally:
            parts.ingest.validator.close()


async def start(nursery: trio.Nursery, parts: Parts) -> str:
    """Run host and driver; return where to dial."""
    addresses = await nursery.start(parts.host.run)
    await nursery.start(parts.driver.run)
    return str(addresses[0])


async def test_diversity_reaches_the_nodes_router(world: Any, tmp_path: Path) -> None:
    """With one peer a /16 the second peer of this machine is refused (20-30, G23)."""
    with assembled(tmp_path, "private_group_peers_max = 1") as parts:
        async with trio.open_nursery() as nursery:
            address = await start(nursery, parts)
            for name in ("one", "two"):
                relay = await world.relay(nursery, name)
                await relay.driver.connect(address)

            await world.until(lambda: parts.driver.stats().router.refused >= 1)
            assert len(parts.driver.stats().router.peers) == 1
            nursery.cancel_scope.cancel()


async def test_a_peer_that_leaves_as_its_stream_opens_is_not_admitted(
    world: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It has no address then, so no limit on addresses would count it."""
    with assembled(tmp_path, "private_group_peers_max = 1") as parts:
        open_stream, closed = parts.host.open_stream, []

        async def open_and_close(peer, *protocols, **more):
            stream = await open_stream(peer, *protocols, **more)
            if "meshsub" in stream.protocol:
                await parts.host.disconnect(peer)
                closed.append(peer)
            return stream

        async with trio.open_nursery() as nursery:
            address = await start(nursery, parts)
            await (await world.relay(nursery, "one")).driver.connect(address)
            await world.until(lambda: bool(parts.driver.stats().router.peers))
            monkeypatch.setattr(parts.host, "open_stream", open_and_close)
            await (await world.relay(nursery, "two")).driver.connect(address)

            await world.until(lambda: bool(closed) and closed[0] not in parts.driver.stats().peers)
            router = parts.driver.stats().router
            assert (len(router.peers), sum(router.durations_s.counts)) == (1, 0)
            nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    ("setting", "exempt"),
    [
        ("", (True, True)),
        ('mesh = ["topic_bytes_per_s=8388608"]', (False, True)),
        ("blob_requests_per_s = 20", (True, False)),
    ],
)
async def test_a_configured_peer_skips_the_default_byte_budgets(
    world: Any, tmp_path: Path, setting: str, exempt: tuple[bool, bool]
) -> None:
    """Those of topics and of blob streams; a budget that the file sets applies to every peer."""
    async with trio.open_nursery() as nursery:
        named, other = [await world.relay(nursery, name) for name in ("named", "other")]
        with assembled(tmp_path, f'peers = ["{named.address}"]\n{setting}') as parts:
            assert parts.blobs.exchange is not None
            budgets = (parts.driver.unmetered, parts.blobs.exchange._server._unmetered)

            assert tuple(each(named.host.peer_id) for each in budgets) == exempt
            assert not any(each(other.host.peer_id) for each in budgets)
        nursery.cancel_scope.cancel()


async def test_places_reach_the_nodes_router(world: Any, tmp_path: Path) -> None:
    """With one peer of an autonomous system the second one of it is refused (20-30, 20-31, G21)."""
    (tmp_path / "places.csv").write_text("127.0.0.0/8,64500,EU\n")
    with assembled(tmp_path, 'places = "places.csv"\nsystem_peers_max = 1') as parts:
        async with trio.open_nursery() as nursery:
            address = await start(nursery, parts)
            for name in ("one", "two"):
                relay = await world.relay(nursery, name)
                await relay.driver.connect(address)

            await world.until(lambda: parts.driver.stats().router.refused >= 1)
            assert "AS64500" in parts.driver._router.refuses("127.0.0.1", outbound=False)
            nursery.cancel_scope.cancel()


async def test_rotation_reaches_the_nodes_router(world: Any, tmp_path: Path) -> None:
    """After the interval of the file an outbound peer is let go (20-32, G22)."""
    text = "exempt_loopback = true\npeers_min = 0\nrotation_interval_ms = 1000\noutbound_target = 0"
    with assembled(tmp_path, text) as parts:
        async with trio.open_nursery() as nursery:
            await start(nursery, parts)
            for name in ("one", "two"):
                relay = await world.relay(nursery, name)
                await parts.driver.connect(relay.address)
            await world.until(lambda: len(parts.driver.stats().router.peers) == 2)

            await world.until(lambda: parts.driver.stats().router.rotated == 1)
            nursery.cancel_scope.cancel()


async def test_a_light_node_is_in_no_mesh_of_its_own(world: Any, tmp_path: Path) -> None:
    """The role of the file keeps a node out of meshes, and it still hears (20-01, G26)."""
    text = 'exempt_loopback = true\nrole = "light"\noutbound_target = 0'
    with assembled(tmp_path, text) as parts:
        async with trio.open_nursery() as nursery:
            address = await start(nursery, parts)
            parts.driver.subscribe(world.topic)
            relay = await world.relay(nursery, "one")
            relay.driver.subscribe(world.topic)
            await relay.driver.connect(address)
            mesh = parts.driver._router._mesh
            await world.until(lambda: len(mesh._peers.subscribers(world.topic)) == 1)
            known = mesh._beats
            await world.until(lambda: mesh._beats >= known + 5)

            await relay.driver.publish([(world.topic, world.envelope(1))])
            await world.until(lambda: parts.driver.stats().router.received == 1)

            assert mesh.topics[world.topic] == {}
            assert relay.driver.stats().router.grafts_refused == 0
            nursery.cancel_scope.cancel()


async def test_validators_reach_the_nodes_router(world: Any, tmp_path: Path) -> None:
    """A peer that a listed validator vouches for has its credit, another has not (20-48, G24)."""
    key = SigningKey.generate()
    text = f'exempt_loopback = true\nvalidators = ["{key.public_field.hex()}"]'
    with assembled(tmp_path, text) as parts:
        async with trio.open_nursery() as nursery:
            address = await start(nursery, parts)
            plain = await world.relay(nursery, "plain")
            identity = SigningKey.from_seed(SignatureScheme.ED25519, world.seed("proven"))
            proof = validator_proof(key, PeerId(peer_id_of(identity.public_field[1:])))
            proven = await world.relay(
                nursery, "proven", roles=("validator",), validator_proof=proof
            )
            for relay in (plain, proven):
                await relay.driver.connect(address)
            await world.until(lambda: len(parts.driver.stats().router.peers) == 2)

            credit = {}
            for name, relay in (("plain", plain), ("proven", proven)):
                terms = parts.driver.explain(relay.host.peer_id)
                assert terms is not None
                credit[name] = terms.application
            assert credit == {"plain": 0.0, "proven": 50.0}
            nursery.cancel_scope.cancel()


def page(address: str, path: str) -> bytes:
    """Return a page of a running node."""
    with urllib.request.urlopen(f"http://{address}{path}", timeout=120) as answer:
        body: bytes = answer.read()
        return body


async def run_node(
    nursery: trio.Nursery, folder: Path, gossip: str, peer: RuntimeInfo | None, sync: str = ""
) -> RuntimeInfo:
    """Run a whole node in this process, with one peer or none, without sync peers."""
    config = node_config(folder, gossip, [] if peer is None else [peer.gossip[0]], sync)
    runtime: RuntimeInfo = await nursery.start(Node(config, rng=random.Random(5)).run)
    return runtime


def node_config(folder: Path, gossip: str, peers: list[str], sync: str = "") -> NodeConfig:
    """A configuration of a node that has no sync peers."""
    text = f"""
    [node]
    data_dir = "data"
    [gossip]
    listen = ["/ip4/127.0.0.1/tcp/0"]
    open = true
    heartbeat_ms = 100
    exempt_loopback = true
    outbound_target = 0
    peers = {peers}
    {gossip}
    [sync]
    listen = "127.0.0.1:0"
    allow_publish = true
    {sync}
    stranger_ms_per_s = 0  # peers, publisher and a test that polls are at one address
    [http]
    listen = "127.0.0.1:0"
    [gateway]
    listen = ""
    [[namespace]]
    content_topic = "/chat/1/room"
    """
    folder.mkdir()
    return parse_config(text, source="relay.toml", base=folder)


async def test_large_blobs_and_claims_cross_relays(world: Any, tmp_path: Path) -> None:
    """A blob of 1 MiB and a block announcement get from one end to the other (20-01, 20-11)."""
    blob = random.Random(3).randbytes(1024 * 1024)
    signer = LaneSigner(
        SigningKey.generate(), PARENT, policy_hash=default_policy(PARENT).policy_hash
    )
    async with trio.open_nursery() as nursery:
        near = await run_node(nursery, tmp_path / "near", 'role = "light"', None)
        middle = await run_node(nursery, tmp_path / "middle", 'role = "da-operator"', near)
        far = await run_node(nursery, tmp_path / "far", 'role = "da-operator"', middle)
        async with world.raw_peer(
            far.gossip[0], world.seed("watcher"), topics=[HINTS, FINALIZED]
        ) as watcher:
            await watcher.wait_received(1)
            # Hints of one blob share an id, so that nothing brings a second one later: who says
            # so before its neighbours are in its mesh is not heard.
            for node, neighbours in ((middle, 1), (far, 2)):  # a light node is in no mesh
                await world.eventually(partial(meshed, node, HINTS, neighbours), True)

            await publish(near, signer, blob)
            with RelaySyncClient(far.sync) as last:
                await world.eventually(partial(last.get_blob, sha3_commitment(blob)), blob)
            await watcher.send_rpc(block_rpc(world.seed("watcher"), height=7))
            await world.eventually(partial(height, near), 7)
            # The publisher and both DA operators say that they have the blob.
            await world.until(lambda: len(hinting(watcher.received)) == 3)

        metrics = (await trio.to_thread.run_sync(page, far.http, "/metrics")).decode()
        assert "luxrelay_blob_stream_fetched_total 1.0" in metrics
        assert "luxrelay_blobs_wanted 0.0" in metrics
        assert 'luxrelay_blocks_announced_total{kind="finalized"} 1.0' in metrics
        check_metrics(metrics)
        nursery.cancel_scope.cancel()


async def test_a_batch_costs_one_relay_signature_from_end_to_end(
    world: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """G43: in a line of three, the first signs once and each verifies a header once."""
    signer, count = LaneSigner(SigningKey.generate(), PARENT), 64
    made: list[bytes] = []
    verified: list[bytes] = []
    sign, verify = SigningKey.sign, ed25519.verify_batch

    def kinds(messages: list[bytes]) -> list[int]:
        """Count header hashes, envelopes and single announcements; connections sign too."""
        tagged = [sum(m.startswith(tag) for m in messages) for tag in (SIGNATURE_TAG, ANNOUNCE_TAG)]
        return [sum(len(message) == 32 for message in messages), *tagged]

    async with trio.open_nursery() as nursery:
        line: list[RuntimeInfo] = []
        for name in ("near", "middle", "far"):
            peer = line[-1] if line else None
            line.append(
                await run_node(nursery, tmp_path / name, "exchange = false", peer, GOSSIP_ONLY)
            )
        for topic in (topic_for_namespace("devnet", PARENT), HEADERS):
            for node, neighbours in zip(line, (1, 2, 1), strict=True):
                await world.eventually(partial(meshed, node, topic, neighbours), True)
        signed = [signer.sign(b"%d" % number, wall_ms()) for number in range(count)]
        items = [PublishItem(header=s.header, blob=s.blob, parent_id=PARENT) for s in signed]
        monkeypatch.setattr(SigningKey, "sign", lambda key, m: made.append(m) or sign(key, m))
        monkeypatch.setattr(
            ed25519, "verify_batch", lambda b: verified.extend(m for _, m, _ in b) or verify(b)
        )

        with RelaySyncClient(line[0].sync) as client:
            await trio.to_thread.run_sync(client.publish, items)
        stored = lambda: json.loads(page(line[-1].http, "/status"))["store"]["messages"]  # noqa: E731
        await world.eventually(stored, count)

        assert kinds(made) == [0, 1, 0]
        assert kinds(verified) == [3 * count, 2, 0]
        nursery.cancel_scope.cancel()


async def test_who_asks_before_a_relay_has_it_is_told_when_it_has(
    world: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In a line of relays the last one has a blob soon after the one before it."""
    blob = random.Random(4).randbytes(300_000)
    signer = LaneSigner(
        SigningKey.generate(), PARENT, policy_hash=default_policy(PARENT).policy_hash
    )
    gate, answer, shut = trio.Event(), BlobServer._answer, set[str]()

    async def held_back(self: BlobServer, *asked: Any) -> None:
        if peer_text(self._host.peer_id) in shut:
            await gate.wait()
        await answer(self, *asked)

    monkeypatch.setattr(BlobServer, "_answer", held_back)

    async with trio.open_nursery() as nursery:
        near = await run_node(nursery, tmp_path / "near", "", None)
        shut.add(near.gossip[0].rpartition("/")[2])
        only_streams = "reconcile_interval_ms = 0"  # a first comparison would bring the blob too
        middle = await run_node(nursery, tmp_path / "middle", "", near, only_streams)
        far = await run_node(nursery, tmp_path / "far", "", middle, only_streams)
        topic = topic_for_namespace("devnet", PARENT)
        await world.eventually(partial(meshed, middle, topic, 2), True)
        await publish(near, signer, blob)
        await world.eventually(partial(counted, middle, "luxrelay_blob_stream_unknown"), True)
        gate.set()
        with RelaySyncClient(far.sync) as last:
            await world.eventually(partial(last.get_blob, sha3_commitment(blob)), blob)
        await world.eventually(partial(counted, middle, "luxrelay_blob_stream_told"), True)
        nursery.cancel_scope.cancel()


def check_metrics(text: str) -> None:
    """The figures of LP-6420 §9 stand in a real scrape, with LP-6491's names (20-42, 20-44)."""
    families = {family.name: family for family in text_string_to_metric_families(text)}
    topic = topic_for_namespace("devnet", PARENT)
    by_topic = {
        name: {sample.labels["topic"]: sample.value for sample in families[name].samples}
        for name in (
            "relay_messages_received",
            "relay_messages_published",
            "relay_duplicate_ratio",
            "relay_invalid_ratio",
            "relay_mesh_size",
        )
    }
    assert all(topic in values for values in by_topic.values())
    assert by_topic["relay_messages_received"][topic] == 1
    assert by_topic["relay_invalid_ratio"][topic] == 0
    for name in ("relay_message_latency_ms", "luxda_relay_latency_ms"):
        counts = [s.value for s in families[name].samples if s.name.endswith("_count")]
        assert counts == [1.0]
    peers = [families[name].samples[0].value for name in ("relay_peer_count", "luxda_peer_count")]
    assert peers[0] == peers[1] >= 1
    assert families["luxda_headers_processed"].samples[0].value >= 1
    assert families["luxda_blobs_stored_bytes"].samples[0].value >= 1024 * 1024
    fetched = families["luxda_da_retrieval_latency_ms"].samples
    assert [sample.value for sample in fetched if sample.name.endswith("_count")] == [1.0]


async def publish(node: RuntimeInfo, signer: LaneSigner, blob: bytes) -> None:
    """A node has stored and announced a message of this blob."""
    signed = signer.sign(blob, wall_ms())
    item = PublishItem(header=signed.header, blob=blob, parent_id=PARENT)
    with RelaySyncClient(node.sync) as relay:
        (receipt,) = await trio.to_thread.run_sync(relay.publish, [item])
    assert receipt.stored, receipt


def block_rpc(seed: bytes, *, height: int) -> bytes:
    """An RPC with the announcement of a finalized block, by the peer of this seed."""
    proposer = SigningKey.from_seed(SignatureScheme.ED25519, seed)
    block = BlockAnnouncement(
        block_hash=b"\x07" * 32,
        height=height,
        proposer=peer_id_of(proposer.public_field[1:]),
        timestamp_ms=wall_ms(),
    )
    message = RelayMessage(type=MessageType.BLOCK, topic=FINALIZED, payload=block.encode())
    data = message.signed_by(proposer).encode()
    return RPC(publish=[Message(topic=FINALIZED, data=data)]).SerializeToString()


def height(node: RuntimeInfo) -> int:
    """The highest finalized height that a node has heard of."""
    return int(json.loads(page(node.http, "/status"))["blocks"]["height"])


def counted(node: RuntimeInfo, name: str) -> bool:
    """Whether a counter of a node is above zero."""
    families = text_string_to_metric_families(page(node.http, "/metrics").decode())
    return any(
        sample.value > 0
        for family in families
        if family.name == name
        for sample in family.samples
        if sample.name.endswith("_total")
    )


def meshed(node: RuntimeInfo, topic: str, peers: int) -> bool:
    """Whether so many peers are in a node's mesh of a topic."""
    mesh = json.loads(page(node.http, "/status"))["mesh"]
    return int(mesh.get(topic, 0)) >= peers


def hinting(frames: list[bytes]) -> set[bytes]:
    """Who has said in these frames that it has a blob."""
    found = set()
    for frame in frames:
        for each in RPC.FromString(frame).publish:
            if each.topic == HINTS:
                envelope = RelayMessage.decode(each.data)
                found |= set(BlobAvailabilityHint.decode(envelope.payload).providers)
    return found
