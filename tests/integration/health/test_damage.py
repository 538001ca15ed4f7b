"""A relay with a damaged store says so, signs nothing, and comes back with one command."""

import json
import random
import shutil
from itertools import islice

import pytest
from relay_pages import PARENT, fill, flip, is_ready, largest, messages, now_ms, problems, whole

from luxrelay import Client, connect
from luxrelay.cli.main import main
from luxrelay.client import PublisherConfig
from luxrelay.errors import LuxRelayError
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.node.folder import read_runtime
from luxrelay.sync import RelaySyncClient
from luxrelay.sync.following import SubscribeWanted

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("open_relays")]


@pytest.fixture
def some():
    rng = random.Random(2)
    return messages([rng.randbytes(size) for size in [2_000] * 200 + [70_000]])


def filled(new_node, name, some, peer=None):
    node = new_node(name)
    node.sections["store"]["check_interval_ms"] = 100
    node.sections["sync"]["known_hosts"] = ["127.0.0.1"]
    if peer is not None:
        node.sections["sync"]["peers"] = [peer.sync]
        node.sections["gossip"]["peers"] = [peer.gossip[0]]
    fill(node, some)
    return node


def store_of(node):
    return node.folder / "data" / "store"


def repair(node, capsys):
    capsys.readouterr()
    assert main(["node", "repair", "--config", str(node.config), "--json"]) == 0
    return json.loads(capsys.readouterr().out)


def test_a_running_relay_finds_damage_and_is_repaired_in_place(new_node, eventually, some, capsys):
    node = filled(new_node, "node", some, filled(new_node, "peer", some).start())
    node.sections["gateway"] = {"listen": "127.0.0.1:0"}
    tokens = TokenFile(node.folder / "data", 1)
    token, _ = tokens.new("app", ("read", "publish"), now_ms())
    at = node.start()

    def publish_twice(at, wait_s=60):
        relay, config = connect(at.gateway, token), PublisherConfig(wait_s=wait_s)
        with Client(relay, replicas=2, config=config) as publisher:
            publisher.publish("/chat/1/room", "signed for")

    eventually(lambda: is_ready(at))
    flip(largest(store_of(node)))
    eventually(lambda: "damage" in problems(at) and "corrupt" in (node.folder / "log").read_text())
    assert not is_ready(at)
    assert main(["doctor", "--config", str(node.config)]) == 1
    with pytest.raises(LuxRelayError, match="replica"):
        publish_twice(at, wait_s=3)

    report = repair(node, capsys)
    assert (report["ready"], report["fewer"] + report["blobsLost"] > 0) == (True, True)
    assert whole(node, some) == len(some)
    again = read_runtime(node.folder / "data")
    assert (again.pid, problems(again)) == (at.pid, {})
    publish_twice(again)
    assert node.stop() == 0


def test_a_relay_that_does_not_start_is_repaired_and_refills(new_node, eventually, some, capsys):
    node = filled(new_node, "node", some[:100], filled(new_node, "peer", some).start())
    flip(next(store_of(node).glob("db/MANIFEST*")))
    node.write_config()
    code, said = node.run_to_end()
    assert (code, "luxrelay node repair" in said) == (1, True)

    assert not repair(node, capsys)["running"]
    at = node.start()
    eventually(lambda: is_ready(at))
    assert whole(node, some) == len(some)


def test_a_relay_without_peers_only_warns(new_node, eventually, some):
    node = filled(new_node, "node", some)
    at = node.start()
    flip(largest(store_of(node)))
    eventually(lambda: "damage" in problems(at))
    assert is_ready(at)


@pytest.mark.parametrize("reader", ["peer", "subscriber"])
def test_damage_that_a_reader_meets_is_reported(new_node, eventually, some, reader):
    """Without the background check. A peer that refills gets the rest from a third relay."""
    node = filled(new_node, "node", some)
    node.sections["store"]["check_interval_ms"] = 0
    node.start()  # the first start reads every row, and would leave it in the cache
    node.stop()
    flip(largest(store_of(node)))
    at = node.start()
    if reader == "subscriber":
        with RelaySyncClient(at.sync) as client, pytest.raises(LuxRelayError):
            list(islice(client.subscribe(SubscribeWanted(namespaces=[PARENT], after=0)), len(some)))
    else:
        new = filled(new_node, "new", (), at)
        new.sections["sync"] |= {"refill_wait_ms": 500}
        new.start()
        eventually(lambda: "damage" in problems(at), 30)
        new.stop()
        new.sections["sync"]["peers"].append(filled(new_node, "sound", some).start().sync)
        again = new.start()
        eventually(lambda: is_ready(again))
        assert whole(new, some) == len(some)
    assert "damage" in problems(at)


def test_a_group_member_leaves_a_relay_that_cannot_read(new_node, some):
    """The background check is off, so the group's own read meets the damage."""
    nodes = [filled(new_node, name, some) for name in ("damaged", "sound")]
    token, _ = TokenFile(nodes[0].folder / "data", 1).new("app", ("read", "publish"), now_ms())
    shutil.copy(nodes[0].folder / "data" / "tokens.json", nodes[1].folder / "data")
    for node in nodes:
        node.sections["gateway"] = {"listen": "127.0.0.1:0"}
        node.sections["store"]["check_interval_ms"] = 0
    nodes[0].start()
    nodes[0].stop()  # the first start reads every message into the cache
    flip(largest(store_of(nodes[0])))
    started = [node.start() for node in nodes]
    relays = connect([each.gateway for each in started], token)

    with (
        Client(relays) as client,
        client.subscribe("/chat/1/room", group="workers", ack="next") as member,
    ):
        waiting = {each.blob for each in some}
        while waiting:
            waiting.discard(member.receive(60).payload)
    assert "damage" in problems(started[0])
