"""The programs that a newcomer wrote from the pages, and the mistakes made in a configuration."""

import json
import os
import random
import shutil
import socket
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import anyio
import anyio.to_thread
import pytest

from luxrelay import (
    AsyncChannel,
    AsyncClient,
    Client,
)
from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.channel import (
    MessageSendError,
    MessageSent,
    SdsConfig,
    SegmentationConfig,
    SqlitePersistence,
    create_reliable_channel,
)
from luxrelay.channel.runtime.remote import RemoteMessaging
from luxrelay.cli.demo.attack import Attack, counts_of
from luxrelay.cli.demo.relays import RelayProcess
from luxrelay.cli.demo.rogue import Rogue
from luxrelay.cli.main import main
from luxrelay.client import Connection, Event, Gap, LaneSigner

from .conftest import PATIENCE_S, ROOM, held, now_ms, numbered, started

pytestmark = [pytest.mark.slow, pytest.mark.regression]


def offered(count: int, per_s: int) -> Iterator[bytes]:
    """Yield payloads at a rate; one that is overdue at once."""
    began = time.monotonic()
    for n, payload in enumerate(numbered(count)):
        time.sleep(max(0, began + n / per_s - time.monotonic()))
        yield payload


@pytest.mark.parametrize("per_s", [50, 500])
def test_the_naive_loop_meets_no_default(relay: Connection, topic: str, per_s: int) -> None:
    """naive.py, naive_latency.py: 100 of 100 without a retry, and no subscriber waits for a gap."""
    signer = LaneSigner(SigningKey.generate(), topic_namespace(topic))
    told: list[Event] = []
    with (
        relay.client() as client,
        Client(relay) as bus,
        bus.subscribe(topic, start="latest", on_event=told.append) as subscriber,
    ):
        for payload in offered(100, per_s):
            (receipt,) = client.publish([signer.sign(payload, now_ms())])
            assert receipt.stored, receipt
        assert [next(subscriber).payload for _ in range(100)] == numbered(100)
        limits = client.described("/v1/limits")
    assert not [each for each in told if isinstance(each, Gap)]
    assert held(relay, signer.namespace_id) == numbered(100)
    assert limits["senderMessagesPerS"] == limits["namespaceMessagesPerS"] == 0
    assert limits["requestsPerS"] >= per_s, "it was the burst that took them"


def test_a_publisher_paces_the_naive_loop(node: Any) -> None:
    """naive.py at ten a second: 100 of 100, and the relay refuses none."""
    relay = started(node, limits={"sender_messages_per_s": 10})
    with Client(relay) as slow, Client(relay) as fast:
        for publisher, per_s in ((fast, 500), (slow, 50)):
            for payload in offered(100, per_s):
                publisher.send(ROOM, payload)
    for publisher in (slow, fast):
        assert held(relay, publisher.lane(ROOM)) == numbered(100)
        assert publisher.stats.retries == 0


def test_publishers_that_share_a_rate_wait_as_told(node: Any) -> None:
    """Neither can know what the other has used."""
    relay = started(node, limits={"namespace_messages_per_s": 40, "burst_s": 1})
    with Client(relay) as one, Client(relay) as two:
        for payload in numbered(30):
            one.send(ROOM, payload)
            two.send(ROOM, payload)
    assert held(relay, one.lane(ROOM)) == held(relay, two.lane(ROOM)) == numbered(30)


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_python_over_a_kill_of_the_relay(node: Any, backend: str) -> None:
    """app_async.py: in order and once, with requests under way when the relay dies."""
    relay = started(node)

    async def program() -> list[bytes]:
        async with (
            AsyncClient(relay) as client,
            client.subscribe(ROOM, start="latest") as subscriber,
        ):
            async with AsyncClient(relay) as publisher:
                for n, payload in enumerate(numbered(60)):
                    await (publisher.publish if n < 5 else publisher.send)(ROOM, payload)
                    if n == 30:
                        await anyio.to_thread.run_sync(node.kill)
                await anyio.to_thread.run_sync(node.start)
            with anyio.fail_after(PATIENCE_S):
                return [(await anext(subscriber)).payload for _ in range(60)]

    assert anyio.run(program, backend=backend) == numbered(60)


@pytest.mark.skipif(shutil.which("node") is None, reason="needs Node.js")
def test_javascript_over_a_kill_of_the_relay(node: Any) -> None:
    """app.mjs: the same without a package."""
    relay = started(node)
    words = ["node", str(Path(__file__).with_name("app.mjs")), ROOM, "10"]
    environment = {**os.environ, "GATEWAY": relay.url, "TOKEN": relay.token}
    with subprocess.Popen(
        words, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as program:
        try:
            assert program.stdin is not None
            assert program.stdout is not None
            assert program.stdout.readline() == b"half\n"
            node.kill()
            os.write(program.stdin.fileno(), b"go\n")
            node.start()
            said = json.loads(program.communicate(timeout=PATIENCE_S)[0])
        finally:
            program.kill()
    assert said == {"connects": 2, "got": list(range(1, 11))}


def test_a_megabyte_in_small_segments(relay: Connection, topic: str, tmp_path: Path) -> None:
    """chan.py: 62 segments pass the default limits, and both ends learn that the other has all."""
    blob = random.Random(21).randbytes(1_000_000)

    async def program() -> None:
        async with (
            relay.async_client() as client,
            create_reliable_channel(
                RemoteMessaging(client, SigningKey.generate()),
                "main",
                topic,
                "alice",
                sds_config=SdsConfig(
                    persistence=SqlitePersistence(tmp_path), acknowledge_after_ms=50
                ),
                segmentation_config=SegmentationConfig(segment_size_bytes=16384),
            ) as alice,
        ):
            async with AsyncChannel(topic, "bob", relay=relay) as bob:
                await bob.send("send it")
                await bob.flush(acknowledged=True)
                await alice.send(blob)
                assert (await anext(bob)).message == blob
            async for event in alice.events():
                assert not isinstance(event, MessageSendError), event
                if isinstance(event, MessageSent):
                    break

    anyio.run(program)


@pytest.mark.long
def test_the_rogue_is_accounted_for_at_any_pace(tmp_path: Path) -> None:
    """rogue_pause2.py: at once, and with a pause before each message."""
    relay = RelayProcess("relay", tmp_path / "relay", [ROOM])
    relay.start([])
    try:
        relay.wait_ready()
        for per_s in (100, 10**6):
            rogue = Rogue(topic_namespace(ROOM), seed=per_s)
            paced = zip(offered(30, per_s), rogue.make(30, [], now_ms), strict=True)
            attack = Attack(
                relay.runtime.gossip[0],
                rogue,
                (each for _, each in paced),
                lambda peer: counts_of(relay.status(), peer),
            )
            attack.run()
            assert attack.fates.sent.total() == attack.fates.accounted() == 30
    finally:
        relay.kill()


GOOD = """[node]
name = "b"
data_dir = "data"
[gossip]
listen = ["/ip4/127.0.0.1/tcp/21700"]
[sync]
listen = "127.0.0.1:21701"
[http]
listen = "127.0.0.1:21702"
[gateway]
listen = "127.0.0.1:21703"
[[namespace]]
content_topic = "/chat/1/room"
"""
MISTAKES = [
    ("[sync]\nlisten", "[sync]\nlisen", "lisen"),
    ("[sync]", "[snyc]", "snyc"),  # codespell:ignore
    ("[[namespace]]", "[namespace]", "[[namespace]]"),
    ("[[namespace]]", "[[namespaces]]", "namespaces"),
    *(("[sync]", f"[store]\nttl_ms = {value}\n[sync]", "ttl_ms") for value in ('"soon"', 1.5, -1)),
    ('["/ip4/127.0.0.1/tcp/21700"]', '"/ip4/127.0.0.1/tcp/21700"', "listen"),
    ("/ip4/", "/ipv4/", "listen"),
    ("/ip4/127.0.0.1/tcp/21700", "127.0.0.1:21700", "listen"),
    ("[sync]", 'peers = ["/ip4/127.0.0.1/tcp/21640"]\n[sync]', "peers"),
    ("[sync]", 'peers = ["/ip4/127.0.0.1/tcp/21640/p2p/12D3Koo"]\n[sync]', "peers"),
    (":21701", "", "listen"),
    (":21701", ":99999", "listen"),
    ("[http]", 'peers = ["http://127.0.0.1:21641"]\n[http]', "peers"),
    ('"b"', "b", "TOML"),
    ("[http]", "[sync]\n[http]", "twice"),
    ('data_dir = "data"\n', "", "data_dir"),
    ("[http]", 'tls_certificate = "nope.pem"\ntls_key = "nope.key"\n[http]', "nope."),
    ('room"', 'room"\npolicy_file = "nope.policy"', "nope.policy"),
    ("127.0.0.1:21703", "0.0.0.0:21703", "give a certificate"),
    ('room"', f'room"\n[[namespace]]\ncontent_topic = "{ROOM}"', "twice"),
    ("[gossip]", 'profile = "mesenger"\n[gossip]', "messenger"),  # codespell:ignore
    ("[gossip]", 'log_level = "verbose"\n[gossip]', "log_level"),
    (":21702", ":21701", "listen"),
    ("[sync]", 'mesh = ["dd=8"]\n[sync]', "dd"),
    ("[http]", 'allow_publish = "yes"\n[http]', "allow_publish"),
]
"""What is replaced, by what, and a word that the answer has."""


@pytest.mark.parametrize(("old", "new", "word"), MISTAKES, ids=range(len(MISTAKES)))
def test_a_mistake_is_named(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], old: str, new: str, word: str
) -> None:
    """breaks.py: `node check` refuses it."""
    (tmp_path / "relay.toml").write_text(GOOD.replace(old, new))
    assert main(["node", "check", "--config", str(tmp_path / "relay.toml")]) == 1
    assert word in capsys.readouterr().err


def test_odd_files(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """breaks.py: what cannot be read is named; any text is a topic, and having none is told."""
    (tmp_path / "wide").write_text(GOOD, encoding="utf-16")
    (tmp_path / "folder").mkdir()
    (tmp_path / "free").write_text(GOOD.replace(ROOM, "chat room"))
    (tmp_path / "none").write_text(GOOD.partition("[[")[0])
    for name, code in (("wide", 0), ("folder", 1), ("absent", 1), ("free", 0), ("none", 0)):
        assert main(["node", "check", "--config", str(tmp_path / name)]) == code
        said = "".join(capsys.readouterr())
        assert str(tmp_path / name) in said
    assert "accepts no messages" in said


@pytest.mark.parametrize(
    ("section", "form"),
    [
        ("sync", "127.0.0.1:{}"),
        ("http", "192.0.2.1:{}"),
        ("http", "127.0.0.1:{}"),
        ("gossip", "/ip4/127.0.0.1/tcp/{}"),
    ],
)
def test_an_address_that_cannot_be_had_is_named(node: Any, section: str, form: str) -> None:
    """breaks.py: `node run` ends with 1."""
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = form.format(taken.getsockname()[1])
        node.sections[section]["listen"] = [address] if section == "gossip" else address
        node.write_config()
        code, said = node.run_to_end()
    assert code == 1
    assert address in said
    assert "Traceback" not in said
