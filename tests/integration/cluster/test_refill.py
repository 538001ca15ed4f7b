"""A relay is ready when it has refilled, and gives up only what has expired."""

import threading
from dataclasses import replace

import pytest
from ports import held_port
from relay_pages import PARENT, fill, is_ready, messages, now_ms, problems, whole

from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.client import LaneSigner
from luxrelay.node.config.loading import load_config
from luxrelay.node.core.blobs.missing import SENDER_MAX
from luxrelay.node.deployment.can_stop import can_stop
from luxrelay.sync import PublishItem, RelaySyncClient

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("open_relays")]


def holding(new_node, name, some=(), peers=()):
    """Return a stopped relay with a fixed sync port, its messages and its sync peers."""
    node = new_node(name)
    node.sections["sync"] |= {"listen": f"127.0.0.1:{held_port()}", "refill_wait_ms": 500}
    node.sections["sync"]["peers"] = [each.sections["sync"]["listen"] for each in peers]
    node.sections["sync"]["known_hosts"] = ["127.0.0.1"]
    fill(node, some)
    return node


def bare(some):
    return [replace(each, blob=None) for each in some]


def head(at, some):
    with RelaySyncClient(at.sync) as client:
        return client.get_head(some[0].header.namespace_id)


@pytest.mark.parametrize("by", ["sync", "gossip"])
def test_a_ready_relay_has_what_any_peer_has(new_node, eventually, by):
    """Also the winner of a slot of which its old disk has the loser, and no other topic."""
    key = SigningKey.generate()
    rivals = messages([b"a"], key=key) + messages([b"b"], key=key)
    winner, loser = sorted(rivals, key=lambda each: each.header.content_id)
    left, right = messages([b"left"] * 30), messages([b"right"] * 30)
    other = messages([b"other"], parent=topic_namespace("/other/1/room"))
    peers = [holding(new_node, "a", [*left, *other]), holding(new_node, "b", [*right, winner])]
    peers[0].topics.append("/other/1/room")
    places = [each.start() for each in peers]
    node = holding(new_node, "node", [loser], peers if by == "sync" else ())
    node.topics.append("/only/1/here")
    if by == "gossip":
        node.sections["gossip"]["peers"] = [each.gossip[0] for each in places]
    node.sections["sync"]["refill_wait_ms"] = 600_000
    at = node.start()

    eventually(lambda: is_ready(at))
    assert (whole(node, [*left, *right, winner]), whole(node, other)) == (61, 0)
    assert "refill" not in problems(at)


@pytest.mark.long
def test_a_ready_relay_has_more_payloads_than_it_can_list_as_wanted(new_node, eventually):
    some = messages([b"%d" % n for n in range(SENDER_MAX + 100)])
    peer = holding(new_node, "peer", some)
    peer.start()
    node = holding(new_node, "node", bare(some), [peer])
    at = node.start()

    eventually(lambda: is_ready(at))
    assert whole(node, some) == len(some)


def test_what_no_peer_delivers_is_a_warning(new_node, eventually):
    """A hole and a payload; the warning ends when a peer that was down brings them."""
    some = messages([b"1", b"2", b"3", b"4"])
    poor, rich = holding(new_node, "poor", [some[0], *bare(some[2:])]), holding(new_node, "r", some)
    poor.start()
    node = holding(new_node, "node", (), [poor, rich])
    at = node.start()

    eventually(lambda: is_ready(at))
    assert rich.sections["sync"]["listen"] in problems(at)["refill"]
    assert "2 payloads" in problems(at)["refill"]
    rich.start()
    eventually(lambda: not problems(at))
    assert whole(node, some) == 4


def test_an_unready_relay_serves_its_peers(new_node, eventually):
    """So a cluster that starts cold becomes ready; alone, a relay with sync peers does not."""
    some = messages([b"1", b"2"])
    gone = holding(new_node, "gone")
    unready = holding(new_node, "unready", some, [gone])
    unready.sections["sync"] |= {"start_wait_ms": 1, "refill_wait_ms": 0}
    there = unready.start()
    node = holding(new_node, "node", (), [unready])
    at = node.start()

    eventually(lambda: is_ready(at) and "catch-up" in problems(there))
    assert (whole(node, some), is_ready(there)) == (2, False)


def test_a_relay_under_load_becomes_ready_although_a_peer_is_gone(new_node, eventually):
    peer, gone = holding(new_node, "peer"), holding(new_node, "gone")
    there, signer, stop = peer.start(), LaneSigner(SigningKey.generate(), PARENT), threading.Event()

    def publish():
        with RelaySyncClient(there.sync) as client:
            while not stop.wait(0.01):
                made = signer.sign(b"load", now_ms())
                client.publish([PublishItem(header=made.header, blob=made.blob, parent_id=PARENT)])

    load = threading.Thread(target=publish)
    load.start()
    try:
        at = holding(new_node, "node", (), [peer, gone]).start()
        eventually(lambda: is_ready(at), 60)
        assert load.is_alive()
    finally:
        stop.set()
        load.join()


def test_a_peer_that_lacks_messages_does_not_make_them_expired(new_node, eventually):
    """They come when their holder is back."""
    some = messages([b"%d" % n for n in range(6)])
    late, holder = holding(new_node, "late", some[4:]), holding(new_node, "holder", some[:4])
    late.start()
    node = holding(new_node, "node", (), [late, holder])
    at = node.start()

    eventually(lambda: is_ready(at))
    assert (head(at, some).floor_seq, head(at, some).latest_seq) == (0, 6)
    holder.start()
    eventually(lambda: head(at, some).contiguous_seq == 6)
    assert whole(node, some) == 6


def test_a_relay_may_not_stop_while_a_peer_is_unready_or_lacks_a_payload(new_node, eventually):
    some = messages([bytes(100_000)])
    gone, behind = holding(new_node, "gone"), holding(new_node, "behind", bare(some))
    unready = holding(new_node, "unready", some, [gone])
    behind.start(), unready.start()
    node = holding(new_node, "node", some, [behind, unready])
    node.write_config()
    config = load_config(node.config)

    verdict = can_stop(config, 1, None)
    assert "must hold all" in verdict.objections[0]
    assert [(x.counts, sum(x.lacks.values())) for x in verdict.peers] == [(True, 1), (False, 0)]
    assert "in a cluster of 3, give --replicas 2" in can_stop(config, 3, None).objections[0]
    gone.start()
    eventually(lambda: not can_stop(config, 1, None).objections)
