"""Light nodes, relays and DA operators of an open network, with their default limits."""

import json
import logging
import random
import signal
import socket
import time

import pytest
from ports import held_port
from relay_pages import get, problems
from tests.integration.node.test_blocks import metric

from luxrelay import Client
from luxrelay.cli.main import main
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.node.core.blobs.missing import SENDER_MAX
from luxrelay.node.folder import DataFolder
from luxrelay.node.mesh.only_copies.keeper import DELAY_MAX_S

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("open_relays")]
TOPIC = "/chat/1/room"
MIB = 1024 * 1024
STORED_BYTES = "luxda_blobs_stored_bytes"
FEW = {"outbound_target": 1, "peers_min": 1}


class Node:
    """A node of a profile that knows one bootstrap address."""

    def __init__(self, new_node, name, profile="relay", seed=None, **sections):
        self.process = process = new_node(name)
        del process.sections["limits"]
        process.sections["node"]["profile"] = profile
        process.sections["gateway"] = {"listen": "127.0.0.1:0"}
        process.sections["sync"]["start_wait_ms"] = 0
        process.sections["gossip"]["bootstrap"] = [seed.at.gossip[0]] if seed else []
        for section, values in sections.items():
            process.sections.setdefault(section, {}).update(values)
        self.token = ""

    def start(self):
        if not self.token:
            DataFolder(self.process.folder / "data").identity()
            tokens = TokenFile(self.process.folder / "data", 10)
            self.token, _ = tokens.new("app", ["read", "publish"], time.time_ns() // 1_000_000)
        self.at = self.process.start()
        return self

    def status(self):
        return get(self.at.http, "/status")[1]

    def send(self, count, size):
        with Client(self.at.gateway, self.token) as client:
            for _ in range(count):
                client.send(TOPIC, random.randbytes(size))
            client.flush()

    def saved(self):
        state = json.loads((self.process.folder / "data" / "only-copies.json").read_text())
        return state | {"held": sum(row[0] for row in state["topics"].values())}


def pair(new_node, eventually, **light_sections):
    relay = Node(new_node, "relay")
    light = Node(new_node, "light", "light", relay.start(), **light_sections).start()
    eventually(lambda: relay.status()["peers"] and light.status()["peers"])
    time.sleep(1)  # for their subscriptions
    return relay, light


def test_a_burst_of_payloads_takes_few_requests_and_is_confirmed(new_node, eventually):
    relay, light = pair(new_node, eventually)

    light.send(600, 5_000)

    eventually(lambda: metric(relay.at, STORED_BYTES) == 600 * 5_000)
    assert metric(relay.at, "luxrelay_blob_stream_asked_total") < 100
    eventually(lambda: light.saved()["held"] == 0)
    assert (light.saved()["lost"], problems(light.at)) == (0, {})


@pytest.mark.long
def test_payloads_beyond_the_list_of_missing_ones_are_fetched_too(new_node, eventually):
    """The headers come at once, and the configured rate holds their payloads back."""
    limits = {"namespace_messages_per_s": 0, "sender_messages_per_s": 0, "peer_messages_per_s": 0}
    relay = Node(new_node, "relay", limits=limits).start()
    slow = {"blob_bytes_per_s": MIB, "inline_blob_max": 0}
    origin = Node(new_node, "origin", seed=relay, limits=limits, gossip=slow).start()
    eventually(lambda: any(relay.status()["mesh"].values()))
    count, began = 2 * SENDER_MAX + 500, time.monotonic()

    origin.send(count, 6_000)

    eventually(lambda: metric(relay.at, STORED_BYTES) == count * 6_000, 180)
    assert time.monotonic() - began > 5  # 15 MB at 1 MiB/s, of which repair may bring a part


def test_a_light_node_takes_the_inline_payloads_of_a_relay(new_node, eventually):
    relay, light = pair(new_node, eventually)

    relay.send(3, 40_000)

    eventually(lambda: metric(light.at, STORED_BYTES) == 120_000)
    assert [each["rejected"] for each in light.status()["peers"].values()] == [0]


@pytest.mark.long
def test_a_burst_above_a_light_nodes_quota_waits_for_the_relay(new_node, eventually):
    relay, light = pair(new_node, eventually, gateway={"body_bytes_max": 2 * MIB})

    light.send(1_200, 50_000)

    eventually(lambda: metric(relay.at, STORED_BYTES) == 1_200 * 50_000, 120)
    eventually(lambda: light.saved()["held"] == light.saved()["lost"] == 0)


@pytest.mark.long
def test_publishers_are_slowed_for_a_bounded_time_and_not_for_one_slow_peer(new_node, eventually):
    """The quota is 16 MiB, so a backlog begins at 4 MiB."""
    relay, light = pair(new_node, eventually, gossip={"silence_max_ms": 600_000})
    relay.process.process.send_signal(signal.SIGSTOP)
    light.send(5, MIB)

    began = time.monotonic()
    light.send(1, MIB)
    assert time.monotonic() - began >= DELAY_MAX_S

    other = Node(new_node, "other", seed=light).start()
    Node(new_node, "third", seed=other).start()  # with only a light node, a relay confirms nothing
    eventually(lambda: light.saved()["held"] == 0, 120)
    assert light.saved()["lost"] == 0


@pytest.mark.long
def test_a_cut_off_node_warns_and_reports_its_loss_after_a_kill(new_node, eventually, caplog):
    relay, light = pair(new_node, eventually, store={"ttl_ms": 8_000})
    with caplog.at_level(logging.WARNING, "luxrelay"):
        light.send(2, 10)
        eventually(lambda: metric(relay.at, STORED_BYTES) == 20)
        time.sleep(3)
        eventually(lambda: light.saved()["held"] == 0)
        assert not caplog.messages
        relay.process.kill()
        eventually(lambda: not light.status()["peers"])

        light.send(3, 10)

    assert ["cut off" in each for each in caplog.messages] == [True]
    eventually(lambda: light.saved()["held"] == 3)
    light.process.kill()
    light.start()
    text = eventually(lambda: problems(light.at).get("only-copy-lost"))
    assert f"them: 3 (in '{TOPIC}')" in text


@pytest.mark.long
def test_a_relay_that_has_only_a_light_node_left_is_cut_off(new_node, eventually, caplog):
    seed = Node(new_node, "seed").start()
    relay = Node(new_node, "relay", seed=seed, store={"ttl_ms": 8_000}).start()
    light = Node(new_node, "light", "light", relay, store={"ttl_ms": 8_000}).start()
    seed.process.kill()
    eventually(lambda: [x.get("role") for x in relay.status()["peers"].values()] == ["light"])
    time.sleep(1)

    with caplog.at_level(logging.WARNING, "luxrelay"):
        relay.send(2, 10)

    assert any("cut off" in each for each in caplog.messages)
    eventually(lambda: metric(light.at, STORED_BYTES) == 20)
    light.send(3, 10)
    eventually(lambda: metric(relay.at, STORED_BYTES) >= 30)
    assert "them: 2 " in eventually(lambda: problems(relay.at).get("only-copy-lost"), 60)
    assert "them: 3 " in eventually(lambda: problems(light.at).get("only-copy-lost"), 60)


@pytest.mark.long
@pytest.mark.parametrize("joins_late", [False, True])
def test_a_da_operator_gets_small_payloads_past_a_relay_without_any(
    new_node, eventually, joins_late
):
    hub = Node(new_node, "hub", "validator", gossip={"carry": "open"})
    hub.process.topics = []
    operator = Node(new_node, "operator", "da-operator", hub.start(), gossip=FEW)
    operator.process.topics = []
    light = Node(new_node, "light", "light", hub, gossip=FEW).start()
    if not joins_late:
        operator.start()
        eventually(lambda: any(operator.status()["mesh"].values()))

    light.send(300, 20)
    if joins_late:
        operator.start()

    eventually(lambda: metric(operator.at, STORED_BYTES) == 300 * 20, 120)
    # A header that gossip has missed comes by reconciliation, and with its small payload.
    repaired = metric(hub.at, "luxrelay_catch_up_reconcile_stored_total")
    assert metric(hub.at, STORED_BYTES) <= repaired * 20 < 150 * 20


def test_a_relay_warns_if_its_peers_cannot_dial_it(new_node, eventually):
    often = {"clock_interval_ms": 1_000}
    seed = Node(new_node, "seed", gossip=often).start()
    closed = {"announce": [f"/ip4/127.0.0.1/tcp/{(port := held_port())}"], **often}
    hidden = Node(new_node, "hidden", seed=seed, gossip=closed).start()
    reachable = Node(new_node, "reachable", seed=seed, gossip=often).start()

    eventually(lambda: "undialable" in problems(hidden.at))
    time.sleep(2)
    assert "undialable" not in problems(reachable.at)

    with socket.create_server(("127.0.0.1", port)):
        eventually(lambda: "undialable" not in problems(hidden.at))


def test_peers_and_doctor_know_the_roles(new_node, eventually, capsys, monkeypatch):
    relay, light = pair(new_node, eventually)

    def run(node, command):
        monkeypatch.setenv("LUXRELAY_TOKEN", node.token)
        main([command, "--gateway", node.at.gateway])
        return capsys.readouterr().out

    assert " light " in run(relay, "peers")
    for node, peers in (relay, "relay; peers: 1 light"), (light, "light; peers: 1 relay"):
        said = run(node, "doctor")
        assert peers in said
        assert "configure the peers to carry it" not in said
    relay.process.kill()
    eventually(lambda: "a running relay in gossip.bootstrap" in run(light, "doctor"))


@pytest.mark.long
def test_light_nodes_behind_a_relay_that_is_cut_off_do_not_confirm_each_other(new_node, eventually):
    seed = Node(new_node, "seed").start()
    relay = Node(new_node, "relay", seed=seed).start()
    # Otherwise a light node keeps only one outbound peer of a network, and the second needs two.
    light = {"store": {"ttl_ms": 8_000}, "gossip": {"exempt_loopback": True}}
    first = Node(new_node, "first", "light", relay, **light).start()
    second = Node(new_node, "second", "light", relay, **light)
    second.process.sections["gossip"]["bootstrap"].append(first.at.gossip[0])
    second.start()
    seed.process.kill()
    for node in relay, first, second:
        eventually(lambda at=node: len(at.status()["peers"]) == 2)
    eventually(lambda: {x.get("role") for x in relay.status()["peers"].values()} == {"light"})

    first.send(3, 10)

    eventually(lambda: metric(second.at, STORED_BYTES) == 30)
    assert "them: 3 " in eventually(lambda: problems(first.at).get("only-copy-lost"), 60)
