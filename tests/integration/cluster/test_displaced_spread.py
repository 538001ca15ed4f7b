"""Relays that were apart while a sender signed sequences twice all end with both messages."""

import time

import pytest

from luxrelay.bus import MsgHeader, SigningKey, topic_namespace
from luxrelay.client import LaneSigner
from luxrelay.sync import PublishItem, RelaySyncClient

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("open_relays")]
PARENT = topic_namespace("/chat/1/room")
PAYLOADS = [b"small", b"x" * 20_000, b"x" * 300_000]


def publish(runtime, key, word):
    signer, now_ms = LaneSigner(key, PARENT), int(1000 * time.time())
    signed = [signer.sign(word + each, now_ms) for each in PAYLOADS]
    with RelaySyncClient(runtime.sync) as client:
        items = (PublishItem(header=x.header, blob=x.blob, parent_id=PARENT) for x in signed)
        assert all(each.stored for each in client.publish(items))
    return signed


def payloads(runtime, lane):
    """Return those in the slots and those that are displaced."""
    with RelaySyncClient(runtime.sync) as client:
        winners = [each.blob for page in client.iter_pages(lane) for each in page.messages]
        losers, page = [], None
        while page is None or page.has_more:
            page = client._list_displaced(PARENT, page.next_cursor if page else b"")
            losers += [each.message.blob for each in page.messages]
    return winners, sorted(losers)


def name_peers(node, peers, section):
    if section == "sync":
        node.sections["sync"]["peers"] = [each.sync for each in peers]
    else:
        node.sections["gossip"]["peers"] = [each.gossip[0] for each in peers]
        node.sections["sync"]["reconcile_interval_ms"] = 500


@pytest.mark.parametrize("section", ["sync", "gossip"])
def test_an_empty_relay_gets_winners_and_losers_and_passes_them_on(new_node, eventually, section):
    key, apart = SigningKey.generate(), [new_node(name).start() for name in ("one", "two")]
    signed = [
        publish(runtime, key, word) for runtime, word in zip(apart, (b"a", b"b"), strict=True)
    ]
    slots = [
        sorted(x, key=lambda x: MsgHeader.decode(x.header).content_id)
        for x in zip(*signed, strict=True)
    ]
    expected = [winner.blob for winner, _ in slots], sorted(loser.blob for _, loser in slots)
    lane = MsgHeader.decode(signed[0][0].header).namespace_id

    third, fourth = new_node("three"), new_node("four")
    name_peers(third, apart, section)
    third.sections["sync"]["reconcile_interval_ms"] = 500
    between = third.start()
    eventually(lambda: payloads(between, lane) == expected, every_s=0.2)

    name_peers(fourth, [between], section)
    last = fourth.start()
    eventually(lambda: payloads(last, lane) == expected, every_s=0.2)
    third.kill()
    fourth.kill()
    assert payloads(fourth.start(), lane) == expected
