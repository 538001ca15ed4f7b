"""Today's relays and clients beside those of the last release.

`make history ARGS=--upgrade` takes whole clusters and consortia through an upgrade under traffic.
"""

import json
import os
import random
import re
import subprocess
import sys
import threading
import time
import urllib.request
from functools import partial
from pathlib import Path

import pytest
from ports import held_port
from releases import ROOT, source_of

from luxrelay import Client
from luxrelay.bus import SigningKey, sha3_commitment, topic_namespace
from luxrelay.client import LaneSigner
from luxrelay.gossip.peer_ids import peer_id_of
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.node.folder import DataFolder
from luxrelay.node.net.addresses import peer_text
from luxrelay.sync import PublishItem, RelaySyncClient

TOPIC = "/chat/1/room"
PARENT = topic_namespace(TOPIC)
COUNT = 20
PAGES_COUNT = 1_020
"""More than a page of a catch-up holds."""
FAR_MS = 3_600_000
"""An interval that never ends within a test: what crosses then came by another way."""
TOO_OLD = "4631d4eb"

pytestmark = [pytest.mark.interop, pytest.mark.slow]


@pytest.fixture
def relay_of(new_node):
    """Makes a relay of the release (``old``) or of today (``new``), which admits any peer."""

    def make(kind, name=""):
        node = new_node(name or kind)
        node.sections["sync"] |= {"reconcile_interval_ms": FAR_MS}
        node.sections["gossip"] |= {"open": True}
        if kind == "old":
            node.source = source_of()
        return node

    return make


def status(runtime):
    with urllib.request.urlopen(f"http://{runtime.http}/status", timeout=30) as answer:
        return json.load(answer)


def messages(runtime):
    return status(runtime)["store"]["messages"]


def meshed(runtime):
    return any(status(runtime)["mesh"].values())


def publish(runtime, payloads, **options):
    """Publish the messages of one new lane."""
    signer = LaneSigner(SigningKey.generate(), PARENT)
    signed = [signer.sign(each, time.time_ns() // 1_000_000) for each in payloads]
    items = [PublishItem(header=x.header, blob=x.blob, parent_id=PARENT) for x in signed]
    with RelaySyncClient(runtime.sync) as client:
        receipts = list(client.publish(items, **options))
    assert all(each.stored for each in receipts), [each.reason for each in receipts]
    return receipts


def texts(count=COUNT):
    return [b"message %d" % number for number in range(count)]


@pytest.mark.parametrize(("dialled", "dialler"), [("old", "new"), ("new", "old")])
def test_messages_payloads_and_receipts_cross_by_gossip(dialled, dialler, relay_of, eventually):
    there = relay_of(dialled).start()
    second = relay_of(dialler)
    second.sections["gossip"] |= {"peers": [there.gossip[0]]}
    here = second.start()
    eventually(lambda: meshed(there) and meshed(here))

    for entry, other in (here, there), (there, here):
        large = random.Random(entry.sync).randbytes(1_500_000)
        expected = messages(other) + COUNT + 1
        publish(entry, [*texts(), large], replicas=1)
        eventually(lambda at=other, expected=expected: messages(at) == expected)
        with RelaySyncClient(other.sync) as client:
            assert eventually(partial(client.get_blob, sha3_commitment(large))) == large

    both = [here.peer_id, there.peer_id]
    (receipt,) = publish(here, [b"twice"], replicas=2, trusted_relays=both)
    assert set(receipt.stored_by) == set(both)


@pytest.mark.parametrize("way", ["heads", "comparison"])
@pytest.mark.parametrize(("holder", "asker"), [("old", "new"), ("new", "old")])
def test_either_catches_up_from_the_other(holder, asker, way, relay_of, eventually):
    held = relay_of(holder).start()
    publish(held, texts(PAGES_COUNT))
    node = relay_of(asker)
    if way == "heads":
        node.sections["sync"] |= {"peers": [held.sync]}
    else:
        node.sections["gossip"] |= {"peers": [held.gossip[0]]}
        node.sections["sync"] |= {"reconcile_interval_ms": 300}
    runtime = node.start()

    eventually(lambda: messages(runtime) == PAGES_COUNT)


_MEMBER = """
import sys
from luxrelay import Client
with Client(*sys.argv[1:]) as client, client.subscribe("/chat/1/room", group="billing") as jobs:
    for _ in range(3):
        job = jobs.receive(120)
        print(len(job.payload), job.attempt)
        job.nak() if len(job.payload) == 5 and job.attempt == 1 else job.ack()
"""


@pytest.mark.parametrize("relay", ["old", "new"])
def test_a_worker_of_either_release_works_at_a_relay_of_the_other(relay, relay_of):
    """A job above 4 KiB and one that fails once."""
    node = relay_of(relay)
    node.sections["gateway"] = {"listen": "127.0.0.1:0"}
    gateway = node.start().gateway
    token, _ = TokenFile(node.folder / "data", 9).new("app", ["read", "publish"], 0)
    seen, stop = [], threading.Event()

    def handle(job):
        seen.append(f"{len(job.payload)} {job.attempt}")
        job.in_progress()
        if len(seen) == 3:
            stop.set()
        assert (job.payload, job.attempt) != (b"fails", 1)

    with Client(gateway, token) as client:
        for payload in (b"fails", bytes(100_000)):
            client.publish(TOPIC, payload)
        if relay == "old":
            client.work(TOPIC, handle, group="billing", retry_delays_s=[0], stop=stop)
        else:
            seen = subprocess.check_output(
                [sys.executable, "-c", _MEMBER, gateway, token],
                env=os.environ | {"PYTHONPATH": str(source_of())},
                text=True,
                timeout=300,
            ).splitlines()
    assert sorted(seen) == ["100000 1", "5 1", "5 2"]


def test_a_relay_that_is_too_old_is_refused_and_ours_goes_on(relay_of, eventually):
    too_old = relay_of("old")
    too_old.source = source_of(TOO_OLD)
    there = too_old.start()
    node = relay_of("new")
    node.sections["gossip"] |= {"bootstrap": [there.gossip[0]]}
    here = node.start()

    words = "it runs luxrelay/0.8.0, which is too old; upgrade it to 0.9.0 first"
    eventually(lambda: words in (node.folder / "log").read_text())
    eventually(lambda: not status(here)["peers"])
    assert node.stop() == 0


def test_how_to_upgrade_and_go_back(relay_of, eventually):
    """The page's commands, at one of two relays of the release; it misses no message."""
    page = (ROOT / "docs/how-to/upgrade.md").read_text()
    commands = re.findall(r"^ {4}(\S.*)", page, re.MULTILINE)
    check, can_stop, copy, run, health, doctor, restore = commands
    assert run == "luxrelay node run --config relay.toml"  # which is what start() runs
    pair = node, peer = relay_of("old", "relay"), relay_of("old", "other")
    for each in pair:
        each.sections["gateway"] = {"listen": "127.0.0.1:0"}
    join_as_cluster(*pair)
    path = {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}

    def succeeds(line):
        shell = ["/bin/sh", "-c", line]
        return not subprocess.call(shell, cwd=node.folder, env=os.environ | path, timeout=120)

    other, before = peer.start(), node.start()
    publish(other, texts(), replicas=1)
    eventually(lambda: messages(before) == COUNT)
    assert succeeds(check)
    assert succeeds(f"{can_stop} --replicas 1 --wait-s 30")
    assert node.stop() == 0
    assert succeeds(copy)
    publish(other, texts(), replicas=1)
    node.source = None
    upgraded = node.start()
    eventually(lambda: succeeds(health.replace("127.0.0.1:9642", upgraded.http)), every_s=0.5)
    assert succeeds("luxrelay node token new --config relay.toml --scope read app > app.token")
    eventually(lambda: succeeds(doctor), every_s=0.5)
    publish(upgraded, texts())
    eventually(lambda: messages(upgraded) == messages(other) == 3 * COUNT)
    assert node.stop() == 0

    assert succeeds(restore)
    node.source = source_of()
    back = node.start()
    assert back.peer_id == before.peer_id
    eventually(lambda: messages(back) == 3 * COUNT)


def join_as_cluster(*nodes):
    """Before their start, have some relays list each other."""
    addresses = {}
    for node in nodes:
        del node.sections["gossip"]["open"]
        listen = f"/ip4/127.0.0.1/tcp/{held_port()}"
        node.sections["gossip"]["listen"] = [listen]
        node.sections["sync"]["listen"] = f"127.0.0.1:{held_port()}"
        identity = DataFolder(node.folder / "data").identity()
        addresses[node] = f"{listen}/p2p/{peer_text(peer_id_of(identity.public_field[1:]))}"
    for node in nodes:
        others = [each for each in nodes if each is not node]
        node.sections["gossip"]["peers"] = [addresses[each] for each in others]
        node.sections["sync"]["peers"] = [each.sections["sync"]["listen"] for each in others]
