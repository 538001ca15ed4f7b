"""What a receipt means when its publisher names no replicas."""

import socket

import pytest
from tests.integration.cluster.test_replicas import ABSENT, Relay, lane_of, now_ms, signed

from luxrelay.errors import SyncUnreachableError
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.node.folder import DataFolder, peer_id_of
from luxrelay.sync import PublishItem, RelaySyncClient

pytestmark = pytest.mark.slow


@pytest.fixture
def nowhere():
    """The beginning of a peer's address at which nobody listens."""
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        yield f"/ip4/127.0.0.1/tcp/{closed.getsockname()[1]}/p2p/"


def started(node, *peers, **gossip):
    id_of(node)
    node.sections["node"]["default_replicas"] = 0
    node.sections["gossip"] |= {"peers": list(peers), **gossip}
    node.sections["gateway"] = {"listen": "127.0.0.1:0", "grpc_listen": "127.0.0.1:0"}
    token = TokenFile(node.folder / "data", 2).new("test", ("read", "publish"), now_ms())[0]
    return Relay(node.start(), token)


def id_of(node):
    return peer_id_of(DataFolder(node.folder / "data").identity())


def limits(relay):
    with relay.client() as client:
        return client.described("/v1/limits")


def announced(relay):
    return limits(relay)["defaultReplicas"]


def test_a_receipt_means_two_disks_while_one_relay_of_three_is_away(new_node, nowhere, eventually):
    one, two = new_node("one"), new_node("two")
    first = started(one, nowhere + id_of(two), nowhere + ABSENT)
    second = started(two, first.runtime.gossip[0], nowhere + ABSENT)
    body = signed(b"connected")[0].encode()
    eventually(lambda: first.post("/v1/messages", body)[0] == 200)
    assert announced(first) == 2

    signatures = first.count("luxrelay_storage_receipts_signed")
    messages = signed(b"small", b"large" * 100_000)
    status, said = first.post("/v1/messages", b"".join(each.encode() for each in messages))
    assert (status, len(said["receipts"]), "storageReceipts" in said) == (200, 2, False)
    assert first.count("luxrelay_storage_receipts_signed") == signatures + 1
    one.kill()
    assert second.blobs(lane_of(messages[0])) == [b"small", b"large" * 100_000]

    # Without receipts in the error, no client can take it for success.
    (alone,) = signed(b"alone")
    status, said = second.post("/v1/messages", alone.encode())
    assert (status, said["code"], "receipts" in said) == (503, "gateway.replicas", False)
    assert "replicas=1" in said["hint"]
    status, said = second.post("/v1/messages?replicas=1", alone.encode())
    assert said["receipts"][0]["stored"]
    assert "storageReceipts" not in said

    item = PublishItem(header=alone.header, blob=alone.blob, parent_id=alone.parent)
    for address, token in ((second.runtime.sync, ""), (second.runtime.grpc, second.token)):
        with RelaySyncClient(address, token=token) as client:
            with pytest.raises(SyncUnreachableError, match="1 of 2 relays"):
                client.publish([item])
            assert client.publish([item], replicas=1)[0].stored


def test_the_open_network_acknowledges_with_one_disk(new_node, nowhere):
    relay = started(new_node("open"), nowhere + ABSENT, open=True)
    assert announced(relay) == 1


def test_a_light_node_is_no_second_disk(new_node, nowhere, eventually):
    full, light = new_node("full"), new_node("light")
    relay = started(full, nowhere + id_of(light))
    leaf = started(light, relay.runtime.gossip[0], role="light")
    eventually(lambda: announced(relay) == 1)
    assert announced(leaf) == 1
    assert limits(relay)["replicaRelays"] == [relay.id]

    eventually(lambda: f'"light": ["{leaf.id}"]' in (full.folder / "data/peers.json").read_text())
    light.stop(), full.stop()
    assert announced(started(full, nowhere + leaf.id)) == 1
