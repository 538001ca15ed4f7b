"""Relays that know one bootstrap address and list nobody."""

import time

import pytest
from relay_pages import get

from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.client import LaneSigner
from luxrelay.sync import PublishItem, RelaySyncClient

pytestmark = pytest.mark.slow
TOPIC = "/chat/1/room"
PARENT = topic_namespace(TOPIC)
DAY_MS = 86_400_000


def relay(new_node, name, bootstrap=None):
    """Return a relay whose periodic comparison never comes, so that only repair can help it."""
    node = new_node(name)
    node.sections["gateway"] = {"listen": "127.0.0.1:0", "admin_listen": ""}
    node.sections["sync"] |= {"reconcile_interval_ms": DAY_MS, "start_wait_ms": 0}
    if bootstrap is not None:
        node.sections["gossip"]["bootstrap"] = [bootstrap.gossip[0]]
    return node


def publish(at, count, signer=None):
    signer = signer or LaneSigner(SigningKey.generate(), PARENT)
    made = [signer.sign(b"%d" % n, time.time_ns() // 1_000_000) for n in range(count)]
    items = [PublishItem(header=x.header, blob=x.blob, parent_id=PARENT) for x in made]
    with RelaySyncClient(at.sync) as client:
        for first in range(0, count, 200):
            assert all(each.stored for each in client.publish(items[first : first + 200]))


def stored(at):
    return get(at.http, "/status")[1]["store"]["messages"]


def remembers(node, other):
    text = (node.folder / "data" / "peers.json").read_text()
    return other.gossip[0].partition("/p2p/")[0] in text


def test_a_killed_relay_finds_its_peers_without_the_bootstrap_relay(new_node, eventually):
    first = relay(new_node, "first")
    bootstrap = first.start()
    staying, node = relay(new_node, "staying", bootstrap).start(), relay(new_node, "n", bootstrap)
    node.start()
    eventually(lambda: remembers(node, staying))
    first.kill()
    node.kill()
    publish(staying, 3)

    at = node.start()  # at another port, so it is the one that must dial

    eventually(lambda: stored(at) == 3)
