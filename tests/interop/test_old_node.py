"""One mesh of today's node and an earlier release's, which keeps running beside it.

The earlier source comes out of the history (`git archive`) into ``build/`` and runs on the packages
of today's environment. A shallow clone has no history: then these tests are skipped and say so.
"""

from __future__ import annotations

import json
import os
import random
import re
import shutil
import subprocess
import sys
import tarfile
import threading
import time
import urllib.request
from collections.abc import Callable
from contextlib import closing
from functools import cache, partial
from io import BytesIO
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from luxrelay import Client, Last, Subscriber, connect
from luxrelay._relay.core.access.tokens import TokenFile
from luxrelay.bus import (
    CiphertextType,
    Identity,
    IdentityType,
    MsgHeader,
    NamespacePolicy,
    SignedPolicy,
    SigningKey,
    TFHECiphertext,
    sha3_commitment,
    topic_namespace,
)
from luxrelay.bus._envelope import MessageEnvelope, wrap
from luxrelay.bus.policy import EncryptionMode
from luxrelay.channel import Channel, Counting, RateLimitConfig
from luxrelay.cli.main import main
from luxrelay.client import (
    NO_RETRY,
    BlockFilter,
    LaneSigner,
    Message,
    Outgoing,
    Query,
    RelayClient,
    Subscribe,
    TopicMessage,
    subscribe,
    subscribe_blocks,
)
from luxrelay.errors import ClientRefusedError, ReplicationError, SyncRemoteError
from luxrelay.gossip import topic_for_namespace
from luxrelay.keyfile import create_key_file
from luxrelay.node.folder import DataFolder, RuntimeInfo
from luxrelay.sync import PublishItem, RelaySyncClient
from luxrelay.sync.following import Followed, SubscribeWanted
from luxrelay.testing.cases._policy_sync import version

ROOT = Path(__file__).resolve().parents[2]
OLD = "482efbd"
"""The commit that today's node has to get on with: the last one before connections, files and
frames got their bounds."""
FIRST_RELEASES = (OLD, "ba98f2a9")
"""The releases without replicas, groups, batches and KZG."""
LATER_RELEASES = ("e2253339", "f31dd203", "5c3ce7e3", "72fc6e31", "625272d3", "e0d429f9")
RELEASES = (*FIRST_RELEASES, *LATER_RELEASES)
WITHOUT_PATTERNS = (*FIRST_RELEASES, "e2253339")
"""Also without pages of history."""
WITHOUT_ENVELOPES = (*WITHOUT_PATTERNS, "f31dd203")
WITHOUT_ERASURE = (*WITHOUT_ENVELOPES, "5c3ce7e3")
PARENT = topic_namespace("/chat/1/room")
COUNT = 20
"""Messages published at each node."""
PAGES_COUNT = 1_020
"""More than a page of a catch-up holds."""
FAR_MS = 3_600_000
"""An interval that never ends within a test: what crosses then came by another way."""

pytestmark = [pytest.mark.interop, pytest.mark.slow]


@pytest.fixture(scope="module")
def old_source() -> Path:
    """The earlier release's package folder."""
    return source_of(OLD)


@cache
def source_of(commit: str) -> Path:
    """Return a release's package folder, taken out of the history once."""
    git = shutil.which("git")
    if git is None or not (ROOT / ".git").exists():
        pytest.skip(f"no history here: a node of {commit} needs git and a clone")
    archived = subprocess.run(
        [git, "-C", str(ROOT), "archive", commit, "src"], capture_output=True, check=False
    )
    if archived.returncode:
        said = archived.stderr.decode(errors="replace").strip()
        pytest.skip(f"commit {commit} is not in this clone (git fetch --unshallow): {said}")
    target = ROOT / "build" / f"node-{commit}"
    shutil.rmtree(target, ignore_errors=True)
    with tarfile.open(fileobj=BytesIO(archived.stdout)) as tree:
        tree.extractall(target, filter="data")
    source = target / "src"
    told = subprocess.run(
        [sys.executable, "-c", "import luxrelay; print(luxrelay.__file__)"],
        env={"PYTHONPATH": str(source)}, capture_output=True, text=True, check=True,
    )  # fmt: skip
    assert Path(told.stdout.strip()).is_relative_to(source), "the environment hides the old source"
    return source


def configured(new_node: Callable[[str], Any], name: str, source: Path | None) -> Any:
    """A node process of either release; gossip and sync of its peers are set by the test."""
    node = new_node(name)
    node.source = source
    node.sections["sync"] |= {"reconcile_interval_ms": FAR_MS}
    return node


def messages(runtime: RuntimeInfo) -> int:
    """Return how many messages a node holds."""
    with urllib.request.urlopen(f"http://{runtime.http}/status", timeout=30) as answer:
        return int(json.loads(answer.read())["store"]["messages"])


def publish(runtime: RuntimeInfo, count: int = COUNT) -> None:
    """Publish messages of one new lane at a node."""
    signer = LaneSigner(SigningKey.generate(), PARENT)
    now_ms = time.time_ns() // 1_000_000
    signed = [signer.sign(f"message {n}".encode(), now_ms) for n in range(count)]
    items = [PublishItem(header=s.header, blob=s.blob, parent_id=PARENT) for s in signed]
    with RelaySyncClient(runtime.sync) as client:
        receipts = list(client.publish(items))
    assert all(receipt.stored for receipt in receipts), [receipt.reason for receipt in receipts]


@pytest.mark.parametrize("dialler", ["old", "new"])
def test_messages_published_at_either_reach_the_other_by_gossip(
    dialler: str,
    old_source: Path,
    new_node: Callable[[str], Any],
    eventually: Callable[..., Any],
) -> None:
    """Whoever dials, both are in one mesh; neither asks the other's sync port."""
    kinds = {"old": old_source, "new": None}
    dialled = "new" if dialler == "old" else "old"
    first = configured(new_node, dialled, kinds[dialled])
    there = first.start()
    second = configured(new_node, dialler, kinds[dialler])
    second.sections["gossip"] |= {"peers": [there.gossip[0]]}
    here = second.start()
    eventually(lambda: meshed(there) and meshed(here))

    publish(here)
    eventually(lambda: messages(there) == COUNT)
    publish(there)
    eventually(lambda: messages(here) == 2 * COUNT)

    assert first.stop() == 0
    assert second.stop() == 0


@pytest.mark.parametrize("release", FIRST_RELEASES)
def test_a_relay_of_a_release_refuses_replicas_and_is_not_counted(
    release: str, new_node: Callable[[str], Any], eventually: Callable[..., Any]
) -> None:
    """It stores nothing of such a request, and as a peer it stays in the mesh."""
    old, new = configured(new_node, "old", source_of(release)), configured(new_node, "new", None)
    old.sections["gateway"] = {"listen": "127.0.0.1:0"}
    there = old.start()
    now_ms = time.time_ns() // 1_000_000
    token = TokenFile(old.folder / "data", 1).new("test", ("read", "publish"), now_ms)[0]
    message = LaneSigner(SigningKey.generate(), PARENT).sign(b"x", now_ms)
    items = [PublishItem(header=message.header, blob=message.blob, parent_id=PARENT)]

    def refusal() -> str | None:
        with RelayClient(there.gateway, token=token) as client:
            with pytest.raises(ClientRefusedError) as caught:
                client.publish([message], replicas=2)
            return None if caught.value.status == 401 else caught.value.what  # it reads tokens soon

    assert "of a release without replicas" in eventually(refusal)
    with (
        RelaySyncClient(there.sync) as client,
        pytest.raises(SyncRemoteError, match="later release"),
    ):
        client.publish(items, replicas=2)
    assert messages(there) == 0

    new.sections["gossip"] |= {"peers": [there.gossip[0]]}
    here = new.start()
    eventually(lambda: meshed(there) and meshed(here))

    def shortfall() -> bool:
        with RelaySyncClient(here.sync) as client, pytest.raises(ReplicationError) as caught:
            client.publish(items, replicas=2, wait_s=0.5)
        return caught.value.where == f"{there.peer_id} is of a release without storage receipts"

    eventually(shortfall)
    eventually(lambda: messages(there) == 1)
    assert meshed(there)


@pytest.mark.parametrize("release", FIRST_RELEASES)
def test_a_relay_of_a_release_refuses_a_group(release: str, new_node: Callable[[str], Any]) -> None:
    """The member never becomes a plain subscriber."""
    old = configured(new_node, "old", source_of(release))
    old.sections["gateway"] = {"listen": "127.0.0.1:0"}
    relay = connect(old.start().gateway, "")
    with pytest.raises(ClientRefusedError, match="of a release without consumer groups"):
        Subscriber("/chat/1/room", group="billing", relay=relay)


@pytest.mark.parametrize("release", WITHOUT_PATTERNS)
def test_a_relay_of_a_release_refuses_a_pattern(
    release: str, new_node: Callable[[str], Any]
) -> None:
    """The error says why; and the name that a publisher sends does that relay no harm."""
    old = configured(new_node, "old", source_of(release))
    old.sections["gateway"] = {"listen": "127.0.0.1:0"}
    runtime = old.start()
    with Client(runtime.gateway, "") as client:
        for call in (
            lambda: client.subscribe(pattern="/chat/**"),
            lambda: client.subscribe(pattern="/chat/**", start="latest"),
            client.topics,
        ):
            with pytest.raises(ClientRefusedError, match="earlier release, without patterns"):
                call()
    message = LaneSigner(SigningKey.generate(), PARENT).sign(b"on", time.time_ns() // 1_000_000)
    item = PublishItem(header=message.header, blob=b"on", parent_id=PARENT, topic="/chat/1/room")
    with RelaySyncClient(runtime.sync) as port:
        assert port.publish([item])[0].stored
        with pytest.raises(SyncRemoteError) as raised:
            port.list_topics()
    assert raised.value.unimplemented


_MEMBER = """
import sys
from luxrelay import Subscriber, connect
with Subscriber("/chat/1/room", group="billing", relay=connect(*sys.argv[1:])) as jobs:
    for _ in range(3):
        job = jobs.receive(120)
        print(len(job.payload), job.attempt)
        jobs.nak() if len(job.payload) == 5 and job.attempt == 1 else jobs.ack()
"""


@pytest.mark.parametrize("release", LATER_RELEASES)
@pytest.mark.parametrize("older", ["relay", "member"])
def test_groups_work_across_releases(
    release: str, older: str, new_node: Callable[[str], Any]
) -> None:
    """A job above 4 KiB and one that fails once."""
    source = source_of(release)
    node = configured(new_node, "relay", source if older == "relay" else None)
    node.sections["gateway"] = {"listen": "127.0.0.1:0"}
    gateway, seen = node.start().gateway, []
    token, _ = TokenFile(node.folder / "data", 9).new("app", ["read", "publish"], 1_700_000_000_000)
    with Client(gateway, token) as client:
        for payload in (b"fails", bytes(100_000)):
            client.publish("/chat/1/room", payload)
        if older == "member":
            command, variables = (
                [sys.executable, "-c", _MEMBER, gateway, token],
                {"PYTHONPATH": str(source)},
            )
            said = subprocess.check_output(
                command, env=os.environ | variables, text=True, timeout=300
            )
            seen = said.splitlines()
        else:
            stop = threading.Event()

            def handle(job: TopicMessage) -> None:
                seen.append(f"{len(job.payload)} {job.attempt}")
                job.in_progress()
                if len(seen) == 3:
                    stop.set()
                assert (job.payload, job.attempt) != (b"fails", 1)

            client.work("/chat/1/room", handle, group="billing", retry_delays_s=[0], stop=stop)
    assert sorted(seen) == ["100000 1", "5 1", "5 2"]


@pytest.mark.parametrize("release", LATER_RELEASES)
@pytest.mark.parametrize("entry", [0, 1], ids=["at the release", "at today's"])
def test_a_relay_of_a_release_is_a_replica(
    release: str, entry: int, new_node: Callable[[str], Any], eventually: Callable[..., Any]
) -> None:
    """Each accepts the other's storage receipt."""
    old = configured(new_node, "old", source_of(release)).start()
    node = configured(new_node, "new", None)
    node.sections["gossip"] |= {"peers": [old.gossip[0]]}
    relays = [old, node.start()]
    eventually(lambda: all(map(meshed, relays)))
    message = LaneSigner(SigningKey.generate(), PARENT).sign(b"x", time.time_ns() // 1_000_000)
    item = PublishItem(header=message.header, blob=message.blob, parent_id=PARENT)

    with RelaySyncClient(relays[entry].sync) as client:
        (receipt,) = client.publish([item], replicas=2, trusted_relays=[x.peer_id for x in relays])

    assert set(receipt.stored_by) == {each.peer_id for each in relays}


@pytest.mark.parametrize("release", RELEASES)
def test_a_client_falls_back_at_a_relay_of_a_release(
    release: str, new_node: Callable[[str], Any]
) -> None:
    """It publishes and subscribes there; from e2253339 on it also works in a group."""
    topic, old = "/chat/1/room", configured(new_node, "old", source_of(release))
    old.sections["gateway"] = {"listen": "127.0.0.1:0", "admin_listen": ""}
    gateway = old.start().gateway
    token, _ = TokenFile(old.folder / "data", 8).new("app", ["read", "publish"], 0)
    with Client(gateway, token) as client:
        subscriber = client.subscribe(topic)
        for text in "ab":
            client.publish(topic, text)
        assert [next(subscriber).text for _ in "ab"] == ["a", "b"]
        if release in LATER_RELEASES:
            jobs = client.subscribe(topic, group="workers")
            first, second = next(jobs), next(jobs)
            first.in_progress()
            first.ack(wait=True)
            second.reject("it has no such word")
            assert (next(jobs).text, first.text) == ("b", "a")


OLD_READER = """
import sys, anyio
from luxrelay.bus import SigningKey
from luxrelay.channel import MessageReceived, create_reliable_channel
from luxrelay.channel.runtime.remote import RemoteMessaging
from luxrelay.client import AsyncRelayClient

async def main():
    async with AsyncRelayClient(sys.argv[1], token=sys.argv[2]) as client:
        transport = RemoteMessaging(client, SigningKey.generate(), payload_bytes_max=262144)
        async with create_reliable_channel(transport, "main", "/chat/1/room", "old") as channel:
            print("ready", flush=True)
            with anyio.fail_after(60):
                async for event in channel.events():
                    if isinstance(event, MessageReceived):
                        return print(event.message.decode())
anyio.run(main)
"""


@pytest.mark.parametrize("release", RELEASES)
def test_a_participant_of_a_release_reads_messages_with_rate_proofs(
    release: str, new_node: Callable[[str], Any]
) -> None:
    """Its decoder skips the proof as unknown fields."""
    node = new_node("relay")
    node.sections["gateway"] = {"listen": "127.0.0.1:0", "admin_listen": ""}
    DataFolder(node.folder / "data").identity()
    token, _ = TokenFile(node.folder / "data", 8).new("t", ["read", "publish"], 0)
    gateway = node.start().gateway
    proofs = SimpleNamespace(prove=lambda *_: bytes(300), verify=lambda *_: True)
    pace = RateLimitConfig(enabled=True, counting=Counting.EVERY_SEGMENT, proof_provider=proofs)
    with subprocess.Popen(
        [sys.executable, "-c", OLD_READER, gateway, token],
        env={"PYTHONPATH": str(source_of(release))},
        stdout=subprocess.PIPE,
        text=True,
    ) as reader:
        assert reader.stdout.readline() == "ready\n"
        with Channel(
            "/chat/1/room", "new", relay=connect(gateway, token), rate_limit_config=pace
        ) as new:
            new.send("hello")
        assert reader.stdout.read() == "hello\n"


OLD_SUBSCRIBER = """
import itertools, sys
from luxrelay import Subscriber, connect
with Subscriber("/chat/1/room", relay=connect(*sys.argv[1:])) as subscriber:
    for message in itertools.islice(subscriber, 2):
        print(message.payload.hex())
"""


@pytest.mark.parametrize("release", WITHOUT_ENVELOPES)
def test_attributes_pass_a_relay_of_a_release_and_stop_none_of_its_readers(
    release: str,
    new_node: Callable[[str], Any],
    eventually: Callable[..., Any],
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Its readers get the envelope with the payload, and its groups ignore ids and delays."""
    topic, relays, peers = "/chat/1/room", [], []
    for name, source in (("old", source_of(release)), ("new", None)):
        node = configured(new_node, name, source)
        node.sections["gateway"] = {"listen": "127.0.0.1:0", "admin_listen": ""}
        node.sections["gossip"] |= {"peers": [each.gossip[0] for each in peers]}
        DataFolder(node.folder / "data").identity()
        token, _ = TokenFile(node.folder / "data", 8).new("app", ["read", "publish"], 0)
        peers.append(node.start())
        relays.append((peers[-1].gateway, token))
    options = {"attributes": {"a": "1"}, "id": "17", "delay_s": 120}
    with Client(*relays[0]) as at_old, Client(*relays[1]) as at_new:
        readers = [each.subscribe(topic) for each in (at_old, at_new)]
        eventually(lambda: all(map(meshed, peers)))
        at_new.publish(topic, "job", **options)
        assert "earlier release" not in caplog.text
        at_old.publish(topic, "job", **options)
        assert "its groups ignore ids and delays" in caplog.text
        if release in LATER_RELEASES:
            readers.append(at_old.subscribe(topic, group="workers"))
        for reader in readers:
            got = [reader.receive(60) for _ in relays]
            assert [(x.text, x.attributes, x.id) for x in got] == [("job", {"a": "1"}, "17")] * 2
    if release != OLD:  # it has no `Subscriber`
        read = subprocess.run(
            [sys.executable, "-c", OLD_SUBSCRIBER, *relays[1]],
            env={"PYTHONPATH": str(source_of(release))},
            capture_output=True, text=True, timeout=120, check=True,
        )  # fmt: skip
        blob = wrap(b"job", MessageEnvelope({"a": "1"}, "17", 120_000))
        assert read.stdout.split() == [blob.hex()] * 2


def meshed(runtime: RuntimeInfo) -> bool:
    """Say whether the node has a peer in the mesh of its topic."""
    with urllib.request.urlopen(f"http://{runtime.http}/metrics", timeout=30) as answer:
        lines = answer.read().decode().splitlines()
    return any(
        line.startswith("relay_mesh_size") and float(line.rpartition(" ")[2]) >= 1 for line in lines
    )


def metric(runtime: RuntimeInfo, name: str) -> float:
    """Return the sum of a metric over its labels."""
    with urllib.request.urlopen(f"http://{runtime.http}/metrics", timeout=30) as answer:
        lines = answer.read().decode().splitlines()
    found = [line for line in lines if line.startswith((f"{name} ", f"{name}{{"))]
    assert found, name
    return sum(float(line.rpartition(" ")[2]) for line in found)


def test_batches_reach_a_relay_of_each_release_and_pass_through_it(
    new_node: Callable[[str], Any], eventually: Callable[..., Any]
) -> None:
    """G43: in a line of new relays and each release, all get everything and nobody is blamed."""
    line: list[RuntimeInfo] = []
    # Today's relays are beside those that know no batches.
    earlier = map(source_of, (OLD, "e2253339", "ba98f2a9"))
    later = map(source_of, ("e0d429f9", "625272d3", "72fc6e31", "5c3ce7e3", "f31dd203"))
    for number, source in enumerate((None, *later, None, *earlier, None)):
        node = configured(new_node, f"relay-{number}", source)
        peers = [before.gossip[0] for before in line[-1:]]
        node.sections["gossip"] |= {"exchange": False, "outbound_target": 0, "peers": peers}
        node.sections["sync"] |= {"interval_ms": FAR_MS}
        line.append(node.start())
    topic = topic_for_namespace("test", PARENT)
    for runtime, peers in zip(line, (1, *[2] * 9, 1), strict=True):
        eventually(lambda at=runtime, peers=peers: status(at)["mesh"].get(topic) == peers)

    for number, entry in enumerate((line[0], line[-1], line[7]), 1):
        publish(entry)
        eventually(lambda due=number * COUNT: all(messages(each) == due for each in line))

    assert metric(line[6], "luxrelay_gossip_batches_total") >= 1
    assert metric(line[0], "luxrelay_gossip_resigned_total") == 0
    for beside_a_release in (line[6], line[-1]):
        assert metric(beside_a_release, "luxrelay_gossip_resigned_total") == COUNT
    for runtime in line:
        assert metric(runtime, "luxrelay_gossip_rejected_total") == 0
        assert metric(runtime, "luxrelay_gossip_malformed_total") == 0


def test_a_block_passes_through_a_relay_of_each_release(
    new_node: Callable[[str], Any], eventually: Callable[..., Any]
) -> None:
    """From a validator of today to an application at a relay of today."""
    line: list[RuntimeInfo] = []
    for number, source in enumerate((None, *map(source_of, RELEASES), None)):
        node = configured(new_node, f"relay-{number}", source)
        peers = [before.gossip[0] for before in line[-1:]]
        node.sections["gossip"] |= {"outbound_target": 0, "peers": peers, "role": "validator"}
        node.sections["gateway"] = {"listen": "127.0.0.1:0"}
        DataFolder(node.folder / "data").identity()
        if source is None:
            token = TokenFile(node.folder / "data", 1).new("t", ["admin"], time.time_ns() // 10**6)[
                0
            ]
        line.append(node.start())
    topic = "/lux/test/relay/blocks/finalized"
    degrees = [1, *[2] * len(RELEASES), 1]
    eventually(lambda: [status(at)["mesh"].get(topic) for at in line] == degrees, every_s=0.5)

    with RelayClient(line[-1].admin, token=token) as admin, RelayClient(line[0].gateway) as client:
        admin.announce_block("finalized", 7, bytes(32))
        (block,) = eventually(lambda: list(subscribe_blocks(client, BlockFilter(follow=False))))
    assert (block.height, block.proposer) == (7, line[-1].peer_id)


def test_the_clock_of_an_earlier_node_is_known_by_what_it_announces(
    old_source: Path, new_node: Callable[[str], Any], eventually: Callable[..., Any]
) -> None:
    """Its hello tells no time, and it stays; the messages that are published at it do (G36)."""
    old = configured(new_node, "old", old_source)
    there = old.start()
    node = configured(new_node, "new", None)
    node.sections["gossip"] |= {"peers": [there.gossip[0]], "clock_peers_min": 1}
    here = node.start()
    eventually(lambda: meshed(there) and meshed(here))

    def clock() -> Any:
        with urllib.request.urlopen(f"http://{here.http}/healthz", timeout=30) as answer:
            return json.load(answer)["clock"]

    eventually(lambda: status(here)["ready"])
    assert clock()["peers"] == 0
    publish(there)
    eventually(lambda: clock()["state"] == "right")
    assert clock()["peers"] == 1
    assert abs(clock()["offset_ms"]) < 5_000

    assert node.stop() == 0
    assert old.stop() == 0


@pytest.mark.parametrize("way", ["heads", "comparison"])
@pytest.mark.parametrize("asker", ["old", "new"])
def test_either_catches_up_from_the_other(
    asker: str,
    way: str,
    old_source: Path,
    new_node: Callable[[str], Any],
    eventually: Callable[..., Any],
) -> None:
    """What was published before the asker began comes over the sync port or the comparison."""
    kinds = {"old": old_source, "new": None}
    other = "new" if asker == "old" else "old"
    holder = configured(new_node, other, kinds[other])
    held = holder.start()
    publish(held, PAGES_COUNT)
    node = configured(new_node, asker, kinds[asker])
    if way == "heads":
        node.sections["sync"] |= {"peers": [held.sync]}
    else:  # the stream of reconciliation between peers of gossip, without a sync port
        node.sections["gossip"] |= {"peers": [held.gossip[0]]}
        node.sections["sync"] |= {"reconcile_interval_ms": 300}
    runtime = node.start()

    eventually(lambda: messages(runtime) == PAGES_COUNT)

    with urllib.request.urlopen(f"http://{held.http}/metrics", timeout=30) as answer:
        assert b"INVALID_ARGUMENT" not in answer.read(), "sealed cursors come back as they went"
    assert node.stop() == 0
    assert holder.stop() == 0


@pytest.mark.parametrize("release", RELEASES)
def test_how_to_upgrade_and_roll_back(
    release: str, new_node: Callable[[str], Any], eventually: Callable[..., Any]
) -> None:
    """The page's commands, at one of two relays of a release; it misses no message."""
    page = (ROOT / "docs/how-to/upgrade.md").read_text()
    check, can_stop, copy, run, health, doctor = re.findall(r"^ {4}(\S.*)", page, re.MULTILINE)
    assert run == "luxrelay node run --config relay.toml"  # which is what start() runs
    other = configured(new_node, "other", source_of(release)).start()
    node = configured(new_node, "relay", source_of(release))
    node.sections["gossip"]["peers"] = list(other.gossip)
    node.sections["sync"]["peers"] = [other.sync]
    node.sections["gateway"] = {"listen": "127.0.0.1:0"}
    path = {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}

    def succeeds(line: str) -> bool:
        shell = ["/bin/sh", "-c", line]
        return not subprocess.call(shell, cwd=node.folder, env=os.environ | path, timeout=120)

    before = node.start()
    publish(other)  # there, because `other` names no peer and would not fetch what gossip missed
    eventually(lambda: messages(before) == COUNT)
    assert succeeds(check)
    assert succeeds(f"{can_stop} --replicas 1 --wait-s 10")
    assert node.stop() == 0
    assert succeeds(copy)
    publish(other)
    node.source = None
    upgraded = node.start()
    eventually(lambda: succeeds(health.replace("127.0.0.1:9642", upgraded.http)), every_s=0.5)
    eventually(lambda: succeeds(doctor), every_s=0.5)
    publish(upgraded)
    eventually(lambda: messages(upgraded) == 3 * COUNT)
    assert node.stop() == 0

    node.source = source_of(release)
    node.sections["gossip"]["peers"] = node.sections["sync"]["peers"] = []  # its own store only
    back = node.start()
    assert (back.peer_id, messages(back)) == (before.peer_id, 3 * COUNT)


@pytest.mark.parametrize("release", WITHOUT_PATTERNS)
def test_history_over_an_upgrade_a_rollback_and_another_upgrade(
    release: str, new_node: Callable[[str], Any]
) -> None:
    """The release refuses clearly, goes on from a position, and what it stores enters the pages."""
    node = configured(new_node, "relay", None)
    node.sections["gateway"] = {"listen": "127.0.0.1:0", "admin_listen": ""}
    position, read = node.folder / "position", []
    for turn in (1, 2):
        node.source = source_of(release)
        runtime = node.start()
        publish(runtime)
        with Client(connect(runtime.gateway, timeout_s=120)) as client:
            with pytest.raises(ClientRefusedError, match="earlier release, without pages"):
                client.history(node.topics[0])
            with pytest.raises(ClientRefusedError, match="earlier release, without a start"):
                client.subscribe(node.topics[0], start=Last(2))
            if read:
                with client.subscribe(node.topics[0], start=Last(2), position=position) as resumed:
                    read += [resumed.receive(120) for _ in range(COUNT + 1)]
        assert node.stop() == 0

        node.source = None
        with Client(connect(node.start().gateway, timeout_s=120)) as client:
            page = client.history(node.topics[0], 1000)
            if not read:
                with client.subscribe(node.topics[0], start=Last(2), position=position) as first:
                    read.append(first.receive(120))
        assert node.stop() == 0
        assert len(page) == turn * COUNT

    assert sorted(read, key=lambda each: each.cursor) == page.messages[COUNT - 2 :]


@pytest.mark.parametrize("opener", ["old", "new"])
def test_either_opens_the_folder_of_the_other(
    opener: str, old_source: Path, new_node: Callable[[str], Any]
) -> None:
    """Messages, identity and tokens stay; a folder is handed back and opened there again."""
    kinds = {"old": old_source, "new": None}
    node = configured(new_node, "relay", kinds["new" if opener == "old" else "old"])
    first = node.start()
    publish(first)
    assert node.stop() == 0

    node.source = kinds[opener]
    taken = node.start()
    assert messages(taken) == COUNT
    assert taken.gossip[0].rpartition("/")[2] == first.gossip[0].rpartition("/")[2]
    publish(taken)
    assert node.stop() == 0

    node.source = kinds["new" if opener == "old" else "old"]
    again = node.start()
    assert messages(again) == 2 * COUNT
    assert node.stop() == 0


@pytest.mark.parametrize("way", ["gossip", "sync"])
def test_large_blobs_cross_between_releases(
    way: str, old_source: Path, new_node: Callable[[str], Any], eventually: Callable[..., Any]
) -> None:
    """Above what gossip carries a blob is asked for, whole of the older one, in both ways."""
    old, new = configured(new_node, "old", old_source), configured(new_node, "new", None)
    there = old.start()
    new.sections["gossip"] |= {"peers": [there.gossip[0]], "blob_streams": way == "gossip"}
    if way == "sync":
        new.sections["sync"] |= {"peers": [there.sync], "interval_ms": 500}
    here = new.start()
    eventually(lambda: meshed(there) and meshed(here))
    signer = LaneSigner(SigningKey.generate(), PARENT)
    ways = ((there, here), (here, there)) if way == "gossip" else ((there, here),)
    for first, second in ways:
        blob = random.Random(first.sync).randbytes(1_500_000)
        signed = signer.sign(blob, time.time_ns() // 1_000_000)
        item = PublishItem(header=signed.header, blob=blob, parent_id=PARENT)
        with RelaySyncClient(first.sync) as client:
            assert next(iter(client.publish([item]))).stored
        with RelaySyncClient(second.sync) as client:
            read = partial(client.get_blob, sha3_commitment(blob))
            eventually(read)
            assert read() == blob
    assert new.stop() == 0
    assert old.stop() == 0


def test_time_that_went_back_at_an_old_node_is_marked_at_a_new_one(
    old_source: Path, new_node: Callable[[str], Any], eventually: Callable[..., Any]
) -> None:
    """The old one takes it; the new one does not by gossip, and does as history (H13)."""
    old, new = configured(new_node, "old", old_source), configured(new_node, "new", None)
    there = old.start()
    new.sections["gossip"] |= {"peers": [there.gossip[0]]}
    new.sections["sync"] |= {"peers": [there.sync], "interval_ms": 500}
    new.sections["gateway"] = {"listen": "127.0.0.1:0", "admin_listen": ""}
    here = new.start()
    eventually(lambda: meshed(there) and meshed(here))
    key, now_ms = SigningKey.generate(), time.time_ns() // 1_000_000
    lane = LaneSigner(key, PARENT)
    first = lane.sign(b"first", now_ms)
    back = LaneSigner(key, PARENT, next_seq=2).sign(b"second", now_ms - 5_000)

    with RelaySyncClient(there.sync) as client:
        for each in (first, back):
            item = PublishItem(header=each.header, blob=each.blob, parent_id=PARENT)
            (receipt,) = client.publish([item])
            assert receipt.stored, receipt.reason
    eventually(lambda: messages(here) == 2)

    with RelayClient(here.gateway) as reader:
        found = list(reader.messages(Query(namespace_id=lane.namespace_id)))
    assert [each.regressed for each in found] == [False, True]


def test_an_old_node_is_not_believed_to_give_what_it_does_not_know(
    old_source: Path, new_node: Callable[[str], Any]
) -> None:
    """Over gRPC it does not confirm it, over a WebSocket it refuses it; what it knows it gives."""
    old = configured(new_node, "old", old_source)
    old.sections["gateway"] = {"listen": "127.0.0.1:0", "admin_listen": ""}
    there = old.start()
    publish(there, 2)

    with RelaySyncClient(there.sync) as client:
        with closing(client.subscribe(SubscribeWanted(namespaces=[PARENT]))) as events:
            assert isinstance(next(events), Followed)
        asked = SubscribeWanted(namespaces=[PARENT], ordered=True)
        ordered = client.subscribe(asked)
        with closing(ordered), pytest.raises(SyncRemoteError, match="older version"):
            next(ordered)
    with RelayClient(there.gateway) as reader:
        plain = subscribe(reader, Subscribe(namespaces=[PARENT]), retry=NO_RETRY)
        assert isinstance(next(plain), Message)
        optional = subscribe(reader, Subscribe(namespaces=[PARENT], displaced=True), retry=NO_RETRY)
        assert isinstance(next(optional), Message)
        for wish in ({"ordered": True}, {"blobs": "later"}, {"max_rate": 5}):
            events = subscribe(reader, Subscribe(namespaces=[PARENT], **wish), retry=NO_RETRY)  # type: ignore[arg-type]
            with pytest.raises(ClientRefusedError, match="unknown member"):
                next(events)


def test_headers_pass_through_an_old_relay(
    old_source: Path, new_node: Callable[[str], Any], eventually: Callable[..., Any]
) -> None:
    """It is sent both copies, and hands on what names a lane's parent without looking (G34)."""
    alone = {"exchange": False, "outbound_target": 0}
    entry = configured(new_node, "entry", None)
    entry.sections["gossip"] |= alone
    first = entry.start()
    between = configured(new_node, "between", old_source)
    between.sections["gossip"] |= {**alone, "peers": [first.gossip[0]]}
    middle = between.start()
    far = configured(new_node, "far", None)
    far.sections["gossip"] |= {
        **alone, "peers": [middle.gossip[0]], "carry": "open", "role": "validator",
    }  # fmt: skip
    far.topics = []
    last = far.start()
    for runtime, peers in ((first, 1), (middle, 2), (last, 1)):
        eventually(lambda runtime=runtime, peers=peers: followers(runtime) == peers)

    publish(first)
    eventually(lambda: messages(last) == COUNT)
    with RelaySyncClient(last.sync) as client:
        (head,) = client.list_heads(PARENT)
    assert head.parent_id == PARENT
    for node in (far, between, entry):
        assert node.stop() == 0


def followers(runtime: RuntimeInfo) -> int:
    """Return how many peers are in the node's mesh of all headers."""
    with urllib.request.urlopen(f"http://{runtime.http}/status", timeout=30) as answer:
        mesh = json.load(answer)["mesh"]
    return int(mesh.get("/lux/test/relay/headers/global", 0))


def test_a_message_with_a_sidecar_passes_an_old_node_that_keeps_none(
    old_source: Path, new_node: Callable[[str], Any], eventually: Callable[..., Any]
) -> None:
    """It gets the message, is not blamed for what it does not have, and the client is told."""
    owner = SigningKey.generate()
    policy = NamespacePolicy(
        owner=Identity(IdentityType.RAW_KEY, owner.public_field),
        encryption_mode=EncryptionMode.TFHE,
        tfhe_orch=True,
    )
    signed = SignedPolicy(network="test", namespace_id=PARENT, policy=policy).signed_by(owner)
    nodes = {}
    for name, source in (("old", old_source), ("new", None), ("last", None)):
        nodes[name] = configured(new_node, name, source)
        nodes[name].policy = signed.encode().hex()
        nodes[name].sections["node"]["signing"] = "bound"
    there = nodes["old"].start()
    nodes["new"].sections["gossip"] |= {"peers": [there.gossip[0]]}
    here = nodes["new"].start()
    eventually(lambda: meshed(there) and meshed(here))
    signer = LaneSigner(
        SigningKey.generate(), PARENT, policy_hash=policy.policy_hash, bound_network="test"
    )
    secret = TFHECiphertext(type=CiphertextType.U8, data=b"opaque")
    one, two = (
        signer.sign(text, time.time_ns() // 1_000_000, ciphertext=secret) for text in (b"1", b"2")
    )

    def item(message: Outgoing) -> PublishItem:
        return PublishItem(
            header=message.header, blob=message.blob, parent_id=PARENT, sidecar=message.sidecar
        )

    with RelaySyncClient(here.sync) as client:
        (receipt,) = client.publish([item(one)])
    assert receipt.stored, receipt.reason
    eventually(lambda: messages(there) == 1)

    with RelaySyncClient(there.sync) as client, pytest.raises(SyncRemoteError, match="sidecars"):
        client.publish([item(two)])
    eventually(lambda: messages(here) == 2)
    nodes["last"].sections["sync"] |= {"peers": [there.sync, here.sync]}
    last = nodes["last"].start()
    eventually(lambda: messages(last) == 2)
    reference = MsgHeader.decode(one.header).tfhe_sidecar
    assert reference is not None
    with RelaySyncClient(last.sync) as client:
        eventually(lambda: client.get_blob(reference.commitment) == one.sidecar)
    assert meshed(there)
    assert meshed(here)
    for runtime in (here, last):  # nobody has the other one; it is told, and nobody is blamed
        eventually(lambda runtime=runtime: status(runtime)["wanted"]["sidecars"] == 1)
        assert status(runtime)["catch_up"]["penalties"] == {}


def status(runtime: RuntimeInfo) -> dict[str, Any]:
    """Return a node's status page."""
    with urllib.request.urlopen(f"http://{runtime.http}/status", timeout=30) as answer:
        found: dict[str, Any] = json.loads(answer.read())
        return found


def test_an_earlier_node_takes_what_a_quota_of_today_pays(
    old_source: Path, new_node: Callable[[str], Any], tmp_path: Path
) -> None:
    """It cannot tell what is left (`GetQuotas`), so the command counts alone."""
    issuer, alice = SigningKey.generate(), tmp_path / "alice.pem"
    node = configured(new_node, "old", old_source)
    node.sections["fees"] = {"prepaid_issuers": [issuer.public_field.hex()], "free_tier": False}
    place = node.start()
    create_key_file(tmp_path / "issuer.pem", issuer, None)
    create_key_file(alice, SigningKey.generate(), None)

    def run(*words: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [sys.executable, "-m", "luxrelay", *words],
            capture_output=True, text=True, timeout=120, check=False, cwd=tmp_path,
        )  # fmt: skip

    owner = run("keys", "export-public", "alice.pem").stdout.strip()
    issued = run("fees", "issue", "--key", "issuer.pem", "--network", "test", "--owner", owner,
                 "--messages", "2", "--topic", "/chat/1/room")  # fmt: skip
    (tmp_path / "quota").write_text(issued.stdout)
    publishing = ("publish", "--relay", place.sync, "--topic", "/chat/1/room", "--key", "alice.pem")

    done = run(*publishing, "--quota", "quota", "one", "two", "three")

    assert done.returncode == 1
    assert "first line that is not known as stored: 3" in done.stderr
    assert messages(place) == 2
    refused = run(*publishing, "--quota", "quota", "three")
    assert "the quota is used up" in refused.stderr  # by the node: another process counts anew


def test_an_earlier_node_is_told_to_know_no_descending_order(
    old_source: Path, new_node: Callable[[str], Any], capsys: pytest.CaptureFixture[str]
) -> None:
    """Its oldest message is not taken for its latest; its heads are read as today's."""
    node = configured(new_node, "old", old_source)
    node.sections["gateway"] = {
        "listen": "127.0.0.1:0",
        "grpc_listen": "127.0.0.1:0",
        "admin_listen": "",
    }
    place = node.start()
    publish(place, 3)
    words = ["query", "--relay", place.sync, "--namespace", PARENT.hex(), "--lanes", "--limit", "1"]
    assert main([*words, "--descending"]) == 1
    assert "does not know descending order" in capsys.readouterr().err
    with RelaySyncClient(place.grpc) as rpc, RelayClient(place.gateway) as client:
        with pytest.raises(SyncRemoteError, match="does not know descending order"):
            rpc.search(descending=True)
        with pytest.raises(ClientRefusedError, match="descending"):
            client.page(Query(namespace_id=PARENT, descending=True))
        for heads in (rpc.list_heads(PARENT), client.heads(PARENT)):
            assert max(head.contiguous_seq for head in heads) == 3


def test_an_earlier_node_declines_the_policy_exchange_and_is_caught_up_from(
    old_source: Path, new_node: Callable[[str], Any], eventually: Callable[..., Any]
) -> None:
    """It stays a peer on both links, without a penalty."""
    old, new, first = configured(new_node, "old", old_source), new_node("new"), version(1)
    for node in (old, new):
        node.topics, node.policy = ["/testing/1/line"], first.encode().hex()
    there, parent = old.start(), first.namespace_id
    signer = LaneSigner(SigningKey.generate(), parent, policy_hash=first.policy.policy_hash)
    made = signer.sign(b"hello", time.time_ns() // 1_000_000)
    with RelaySyncClient(there.sync) as client:
        client.publish([PublishItem(header=made.header, blob=made.blob, parent_id=parent)])
    new.sections["gossip"]["peers"], new.sections["sync"]["peers"] = [there.gossip[0]], [there.sync]
    here = new.start()
    eventually(lambda: messages(here) and any(status(here)["mesh"].values()))
    assert not status(here)["catch_up"]["penalties"]
    assert here.peer_id in status(there)["peers"]


def test_an_old_node_gets_the_topic_that_it_lists_from_one_that_carries_it_by_a_pattern(
    old_source, new_node, eventually
):
    """It declines the topic stream, which holds up neither readiness nor publishing."""
    old, new = configured(new_node, "old", old_source), configured(new_node, "new", None)
    at_old = old.start()
    (topic,), new.topics = new.topics, []
    new.sections["[namespace]"] = {"pattern": "**"}
    new.sections["gossip"]["peers"] = list(at_old.gossip)
    new.sections["sync"] |= {"reconcile_interval_ms": 0}
    new.sections["gateway"] = {"listen": "127.0.0.1:0"}
    at_new = new.start()

    def status():
        with urllib.request.urlopen(f"http://{at_new.http}/status", timeout=30) as answer:
            return json.load(answer)

    eventually(lambda: status()["ready"])
    assert ["earlier release" in each["text"] for each in status()["problems"]] == [True]
    token, _ = TokenFile(new.folder / "data", 1).new("app", ("read", "publish"), 1_700_000_000_000)

    def publishes_to_the_old_node():
        with Client(at_new.gateway, token) as client:
            return client.publish(topic, "on").peers_sent

    eventually(publishes_to_the_old_node)
    eventually(lambda: messages(at_old))
