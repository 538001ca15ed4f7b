"""A relay that lost its store or came back from a copy: its heads, health and displacements."""

import json
import shutil
import time
from base64 import b64decode

import pytest
from ports import held_port
from relay_pages import get

from luxrelay.bus import MsgHeader, SigningKey, topic_namespace
from luxrelay.cli.main import main
from luxrelay.client import LaneSigner, RelayClient
from luxrelay.errors import ClientRefusedError
from luxrelay.node.mesh.catch_up.peer_heads import PeerHeads
from luxrelay.node.store import RelayStore
from luxrelay.sync import PublishItem, RelaySyncClient
from luxrelay.testing.certificates import TestAuthority

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("open_relays")]
PARENT = topic_namespace("/chat/1/room")
LONG_MS = 600_000


def relay(new_node, name, **sync):
    """Return a relay whose start gate never opens by time."""
    node = new_node(name)
    node.sections["gateway"] = {"listen": "127.0.0.1:0", "admin_listen": ""}
    node.sections["sync"] |= {"start_wait_ms": LONG_MS, "start_hold_ms": 60_000} | sync
    return node


def start_on_fixed_ports(node):
    """Start a relay that will listen on the same ports at its next start."""
    node.sections["gossip"]["listen"] = [f"/ip4/127.0.0.1/tcp/{held_port()}"]
    node.sections["sync"]["listen"] = f"127.0.0.1:{held_port()}"
    return node.start()


def signed(signer, blobs):
    """Return the signer's next messages."""
    made = [signer.sign(blob, time.time_ns() // 1_000_000) for blob in blobs]
    return [PublishItem(header=each.header, blob=each.blob, parent_id=PARENT) for each in made]


def publish(at, items):
    """Publish messages that must all be stored."""
    with RelaySyncClient(at.sync) as client:
        assert all(each.stored for each in client.publish(items))


def head_for_signing(at, lane):
    """Return the sequence after which a sender would sign."""
    status, head = get(at.gateway, f"/v1/namespaces/{lane.hex()}")
    assert status == 200, head
    return head["latestSeq"]


def stored(at):
    """Return how many messages a relay holds."""
    return get(at.http, "/status")[1]["store"]["messages"]


def hub_and_spoke(new_node, eventually):
    """Return a stopped hub that names no peer, and a spoke that dials it and has ten messages."""
    hub, spoke = relay(new_node, "hub"), relay(new_node, "spoke")
    signer = LaneSigner(SigningKey.generate(), PARENT)
    at = start_on_fixed_ports(hub)
    publish(at, signed(signer, [b"old"] * 4))
    spoke.sections["gossip"]["peers"] = [at.gossip[0]]
    there = spoke.start()
    eventually(lambda: stored(there) == 4)
    eventually(lambda: there.peer_id in (hub.folder / "data" / "peers.json").read_text())
    hub.stop()
    shutil.copytree(hub.folder / "data", hub.folder / "copy")
    publish(there, signed(signer, [b"new"] * 6))
    return hub, spoke, signer.namespace_id


def lose(node, what):
    """Take its store, its data folder but for the identity, or its recent writes from a relay."""
    data = node.folder / "data"
    if what == "store":
        shutil.rmtree(data / "store")
    elif what == "folder":
        shutil.rmtree(data)
        data.mkdir(mode=0o700)
        shutil.copy2(node.folder / "copy" / "identity.pem", data)
    else:
        shutil.rmtree(data)
        shutil.copytree(node.folder / "copy", data)


@pytest.mark.parametrize("what", ["store", "folder", "recent writes"])
def test_a_relay_learns_its_heads_from_a_peer_that_dials_it(new_node, eventually, what):
    """The first head that it gives out is the true one."""
    hub, _, lane = hub_and_spoke(new_node, eventually)
    lose(hub, what)
    at = hub.start()
    assert head_for_signing(at, lane) == 10
    assert stored(at) == 10


def test_a_relay_that_never_had_a_peer_does_not_wait(new_node):
    """Neither at its first start, nor without its store."""
    node = relay(new_node, "alone")
    for _ in range(2):
        assert get(node.start().http, "/healthz")[1]["publishing_waits_ms"] == 0
        node.stop()
        shutil.rmtree(node.folder / "data" / "store")


def test_a_relay_that_cannot_catch_up_is_unhealthy_until_it_has(new_node, eventually, capsys):
    """/healthz and doctor give the reason."""
    hub, spoke, lane = hub_and_spoke(new_node, eventually)
    paths = ("/v1/namespaces", f"/v1/namespaces/{lane.hex()}")
    spoke.stop()
    lose(hub, "store")
    hub.sections["sync"]["start_wait_ms"] = 1
    at = hub.start()

    status, health = get(at.http, "/healthz")
    assert (status, [each["check"] for each in health["problems"]]) == (503, ["catch-up"])
    assert main(["doctor", "--config", str(hub.config), "--json"]) == 1
    (failure,) = (x for x in json.loads(capsys.readouterr().out) if x["state"] == "fail")
    assert "its store is new" in failure["found"]
    assert "sync.peers" in failure["remedy"]
    assert [get(at.gateway, path)[1]["ready"] for path in paths] == [False, False]

    spoke.sections["sync"]["start_wait_ms"] = 1
    spoke.start()
    eventually(lambda: stored(at) == 10)
    eventually(lambda: get(at.http, "/healthz")[0] == 200)
    assert [get(at.gateway, path)[1]["ready"] for path in paths] == [True, True]


def test_with_mutual_tls_only_a_relay_that_is_named_may_refill(new_node, eventually):
    """A gossip peer without a certificate still reads nothing."""
    authority = TestAuthority("ca", at_ms=time.time_ns() // 1_000_000)
    hub, spoke, other = (relay(new_node, name) for name in ("hub", "spoke", "other"))
    for node in (hub, spoke):
        node.folder.mkdir()
        shown = authority.sign(node.folder.name)
        files = {"c.pem": shown.certificate, "k.pem": shown.key, "ca.pem": authority.certificate}
        for name, content in files.items():
            (node.folder / name).write_bytes(content)
        node.sections["sync"] |= {"tls_certificate": "c.pem", "tls_key": "k.pem"}
        node.sections["sync"] |= {"tls_client_ca": "ca.pem", "tls_peer_ca": "ca.pem"}
    at, signer = start_on_fixed_ports(hub), LaneSigner(SigningKey.generate(), PARENT)
    spoke.sections["gossip"]["peers"], spoke.sections["sync"]["peers"] = [at.gossip[0]], [at.sync]
    there = spoke.start()
    token = hub.folder / "token"
    words = ["node", "token", "new", "--config", str(hub.config), "--scope", "publish"]
    assert main([*words, "--out", str(token), "app"]) == 0
    with RelayClient(at.gateway, token=token.read_text().strip()) as client:
        message = signer.sign(b"kept", time.time_ns() // 1_000_000)
        eventually(lambda: _taken(client, message))
    eventually(lambda: stored(there) == 1)
    eventually(lambda: there.peer_id in (hub.folder / "data" / "peers.json").read_text())
    hub.stop()
    lose(hub, "store")

    assert head_for_signing(hub.start(), signer.namespace_id) == 1

    other.sections["gossip"]["peers"] = [there.gossip[0]]
    outside = other.start()
    eventually(lambda: get(outside.http, "/status")[1]["catch_up"]["failures"])
    assert stored(outside) == 0


def _taken(client, message):
    try:
        return client.publish([message])[0].stored
    except ClientRefusedError:  # the relay reads new tokens once a second
        return False


def test_a_displaced_message_is_kept_and_reported(new_node, eventually):
    """In the log and its receipt, also after a restart; nothing is lost, so no check warns."""
    node, peer, key = relay(new_node, "node"), relay(new_node, "peer"), SigningKey.generate()
    rivals = [signed(LaneSigner(key, PARENT), [blob * 100_000])[0] for blob in (b"a", b"b")]
    winner, loser = sorted(rivals, key=lambda each: MsgHeader.decode(each.header).content_id)
    won, lost = MsgHeader.decode(winner.header), MsgHeader.decode(loser.header)
    publish(node.start(), [loser])
    node.stop()
    there = peer.start()
    publish(there, [winner])
    node.sections["sync"] |= {"peers": [there.sync], "reconcile_interval_ms": 300}
    node.start()
    eventually(lambda: lost.digest.hex() in (node.folder / "log").read_text())
    node.stop()
    at = node.start()

    (listed,) = get(at.gateway, "/v1/displaced")[1]["displaced"]
    assert (listed["digest"], listed["seq"]) == (f"0x{lost.digest.hex()}", 1)
    assert get(at.gateway, f"/v1/displaced?after={lost.digest.hex()}")[1]["displaced"] == []
    message = get(at.gateway, f"/v1/displaced/{lost.digest.hex()}")[1]
    assert b64decode(message["blob"]) == loser.blob
    assert get(at.gateway, f"/v1/displaced/{won.digest.hex()}")[0] == 404
    with RelaySyncClient(at.sync) as client:
        (receipt,) = client.get_receipts([lost.digest])
    assert (receipt.fate, receipt.superseded_by) == ("superseded", won.content_id)

    def health():
        status, answer = get(at.http, "/healthz")
        return status, [each["check"] for each in answer["problems"]]

    eventually(lambda: health() == (200, []))  # it is not ready before it has refilled
    assert stored(at) == stored(there) == 1


def test_a_peer_proves_a_head_before_its_messages_have_come(new_node, tmp_path):
    """Only the lane that a sender asks about gets its last message ahead of the others."""
    there, accepted = relay(new_node, "peer").start(), []
    asked, quiet = (LaneSigner(SigningKey.generate(), PARENT) for _ in range(2))
    publish(there, signed(asked, [b"x" * 100] * 7) + signed(quiet, [b"y"] * 3))
    with (
        RelayStore.open(tmp_path / "store", now_ms=time.time_ns() // 1_000_000) as store,
        RelaySyncClient(there.sync) as client,
    ):
        heads = PeerHeads(store, lambda parent, found, _peer: accepted.append((parent, found)))
        heads.learn(client, [PARENT], lambda: False)
        assert accepted == []
        heads.prove(asked.namespace_id)
    ((parent, (message,)),) = accepted
    assert (parent, message.namespace_id, message.seq) == (PARENT, asked.namespace_id, 7)
