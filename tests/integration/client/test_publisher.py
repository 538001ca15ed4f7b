"""A publisher against real relays, with answers lost and processes killed."""

import asyncio
import json
import shutil
import signal
import subprocess
import sys
from base64 import b64encode
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from luxrelay import Client, LaneSigner, SigningKey, connect
from luxrelay.bus import Code, MsgHeader, topic_namespace
from luxrelay.cli.main import main
from luxrelay.client import Connection, Outgoing, PublisherConfig, Receipt
from luxrelay.client.io.multiplexed_relay import MultiplexedRelay
from luxrelay.client.sender import sender_key
from luxrelay.errors import (
    ClientArgumentError,
    ClientFileError,
    ClientUnreachableError,
    PublishError,
)
from luxrelay.node.core.access.tokens import TokenFile

from .conftest import PATIENCE_S, ROOM, held, now_ms, numbered, started

pytestmark = pytest.mark.slow


class Link:
    """The way to the relay: it records requests, and loses them or their answers."""

    def __init__(self) -> None:
        """Lose nothing."""
        self.sent: list[list[bytes]] = []
        self.stored: list[bytes] = []
        """The first request that was stored."""
        self.loses: Callable[[int], str] = lambda _: ""
        """Says by a request's number whether the ``request`` is lost, or the ``answer``."""


@pytest.fixture
def link(monkeypatch: pytest.MonkeyPatch, reviewed: None) -> Link:  # noqa: ARG001
    """The way of all publishers of the test."""
    made, real = Link(), MultiplexedRelay.submit

    async def publish(
        port: MultiplexedRelay, messages: Sequence[Outgoing], replicas: None
    ) -> list[Receipt]:
        made.sent.append([each.header for each in messages])
        lost = made.loses(len(made.sent))
        receipts = [] if lost == "request" else await real(port, messages, replicas)
        if receipts and receipts[0].stored and not made.stored:
            made.stored = made.sent[-1]
        if lost and all(each.stored for each in receipts):
            raise ClientUnreachableError("the link is cut")
        return receipts

    monkeypatch.setattr(MultiplexedRelay, "submit", publish)
    return made


def test_a_lost_answer_is_asked_for_with_the_same_bytes(
    relay: Connection, topic: str, link: Link
) -> None:
    """One signature a sequence, every payload once, in requests of bounded size."""
    link.loses = lambda n: {1: "answer", 3: "request", 5: "answer"}.get(n, "")
    with Client(relay, config=PublisherConfig(batch_bytes_max=1000)) as publisher:
        for payload in numbered(30):
            publisher.send(topic, payload)
    assert held(relay, publisher.lane(topic)) == numbered(30)
    assert len({header for batch in link.sent for header in batch}) == publisher.stats.stored == 30
    assert max(map(len, link.sent)) <= 5
    with pytest.raises(ClientArgumentError, match="not open"):
        publisher.send(topic, "late")


@pytest.mark.usefixtures("uncorrected_clock")
def test_what_grew_old_in_an_outage_keeps_its_sequence(
    relay: Connection, topic: str, link: Link
) -> None:
    """It was signed a minute ago and never arrived."""
    link.loses = lambda n: "request" * (n == 1)
    config = PublisherConfig(clock_ms=lambda: now_ms() - 60_000 * (not link.sent))
    with Client(relay, config=config) as publisher:
        publisher.publish(topic, "old")
    assert link.sent[0] == link.sent[1] != link.sent[2]
    assert held(relay, publisher.lane(topic)) == [b"old"]


@pytest.mark.usefixtures("uncorrected_clock")
def test_a_timeout_names_what_a_message_waited_for_and_not_its_age(
    relay, topic, monkeypatch, eventually
):
    sent, real = [], MultiplexedRelay.submit

    async def submit(port, messages, replicas):
        sent.append(messages[0].header)
        if len(sent) == 1:
            return [Receipt(verdict=1, code=Code.STORE_FULL, reason="the queue is full")]
        if len(sent) > 2:  # signed again, and never answered
            await asyncio.Event().wait()
        return await real(port, messages, replicas)

    monkeypatch.setattr(MultiplexedRelay, "submit", submit)
    config = PublisherConfig(clock_ms=lambda: now_ms() - 60_000 * (not sent), wait_s=0.2)
    publisher = Client(relay, config=config)
    publisher.send(topic, "job")
    eventually(lambda: len(sent) == 3)
    with pytest.raises(PublishError, match="the queue is full"):
        publisher.close()
    assert sent[0] == sent[1] != sent[2]


def test_what_was_stored_and_has_expired_is_not_signed_again(
    node: Any, link: Link, eventually: Any
) -> None:
    """The outage outlasts the message: the outcome is told as unknown."""
    relay = started(node, store={"ttl_ms": 1000})
    link.loses = lambda _: "request" if link.stored else "answer"
    with Client(relay) as publisher:
        while not link.stored:  # on a slow machine it may expire on its way
            refused = publisher.stats.refused
            with suppress(PublishError):
                publisher.send(ROOM, "once")
                eventually(lambda n=refused: link.stored or publisher.stats.refused > n)
        eventually(lambda: not held(relay, publisher.lane(ROOM)))
        link.loses = lambda _: ""
        with pytest.raises(PublishError, match=r"may have been stored.*0 stored.*1 unknown"):
            publisher.flush()
    assert link.sent[-1] == link.stored


@pytest.mark.usefixtures("uncorrected_clock")
def test_a_refusal_burns_no_sequence(relay: Connection, topic: str) -> None:
    """A wrong clock is told, and the next message has the sequence."""
    ahead = [3_600_000]
    config = PublisherConfig(clock_ms=lambda: now_ms() + ahead[0])
    with Client(relay, config=config) as publisher:
        with pytest.raises(PublishError, match=r"message 1 was refused.*ahead") as caught:
            publisher.publish(topic, "early")
        ahead[0] = 0
        publisher.publish(topic, "right")
        ahead[0] = -5000
        publisher.publish(topic, "set back")
    assert caught.value.verdict_code == Code.TIMESTAMP_INVALID
    assert held(relay, publisher.lane(topic)) == [b"right", b"set back"]


def test_a_taken_slot_is_left_to_its_holder(relay: Connection, topic: str) -> None:
    """Two publishers of one key take turns."""
    key = SigningKey.generate()
    with Client(relay, key=key) as one, Client(relay, key=key) as two:
        for publisher, payload in zip((one, two, one), numbered(3), strict=True):
            publisher.publish(topic, payload)
    assert held(relay, one.lane(topic)) == numbered(3)


@pytest.mark.parametrize("bound", [{"queue_max": 2}, {"queue_bytes_max": 10}])
def test_a_full_queue_takes_nothing_and_loses_nothing(
    relay: Connection, topic: str, link: Link, bound: dict[str, Any], eventually: Any
) -> None:
    """The caller's wait ends; what was queued is stored when the relay is back."""
    link.loses = lambda _: "request"
    with Client(relay, config=PublisherConfig(wait_s=0.02, **bound)) as publisher:
        for payload in numbered(2):
            publisher.send(topic, payload)
        eventually(lambda: link.sent)
        with pytest.raises(PublishError, match="1 unanswered, 1 queued; the queue is full"):
            publisher.send(topic, "third")
        link.loses = lambda _: ""
        eventually(lambda: publisher.stats.stored == 2)
    assert held(relay, publisher.lane(topic)) == numbered(2)


def test_a_close_tells_what_is_left(
    relay: Connection, topic: str, link: Link, eventually: Any
) -> None:
    """With numbers."""
    link.loses = lambda _: "request"
    publisher = Client(relay, config=PublisherConfig(wait_s=0.02))
    publisher.send(topic, "one")
    eventually(lambda: link.sent)
    with pytest.raises(PublishError, match="0 stored, 1 unanswered"):
        publisher.close()


KILLED = """
import os, sys
from luxrelay import Client, connect
from luxrelay.client.io.multiplexed_relay import MultiplexedRelay
async def die(port, messages, replicas):
    print(messages[0].header.hex(), flush=True)
    os.kill(os.getpid(), 9)
publisher = Client(connect(*sys.argv[2:4]), key="key.pem", state={sys.argv[1]: "state"})
publisher.publish(sys.argv[1], "one")
if sys.argv[4:]:
    MultiplexedRelay.submit = die
publisher.send(sys.argv[1], "two")
"""


def test_a_killed_application_is_finished_by_its_state(
    relay: Connection, node: Any, tmp_path: Path, link: Link
) -> None:
    """The signed bytes go again, and a relay that knows nothing gets no sequence a second time."""
    words = [sys.executable, "-c", KILLED, ROOM, relay.url, relay.token]
    subprocess.run(words, cwd=tmp_path, check=True, timeout=PATIENCE_S)  # flushes at its exit
    done = subprocess.run(
        [*words, "die"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
        timeout=PATIENCE_S,
    )
    assert done.returncode == -signal.SIGKILL, done.stderr
    key, state = tmp_path / "key.pem", tmp_path / "state"
    with Client(relay, key=key, state={ROOM: state}) as publisher:
        assert publisher.stats.last_seq == 4
        with pytest.raises(ClientFileError, match="has locked it"):
            Client(relay, key=key, state={ROOM: state})
    assert link.sent[0] == [bytes.fromhex(done.stdout)]
    assert held(relay, publisher.lane(ROOM)) == [b"one", b"two"] * 2
    with Client(started(node), key=key, state={ROOM: state}) as publisher:
        publisher.publish(ROOM, "elsewhere")
    assert MsgHeader.decode(link.sent[-1][0]).seq == 5


def test_policy_and_signing_are_fetched(
    node: Any, tmp_path: Path, capsys: pytest.CaptureFixture[str], link: Link
) -> None:
    """A policy that comes with a restart, in a bound network; no size that it refuses is a hole."""
    relay = started(node, node={"signing": "bound"})
    key = tmp_path / "owner.pem"
    form = {
        "owner": {"type": "raw_key", "value": "0x" + sender_key(key).public_field.hex()},
        "writers": {"mode": "owner_only"},
        "rateLimit": {"messagesPerSecond": 100, "bytesPerSecond": 2000, "burstMessages": 100},
    }
    assert not main(
        [
            "policy",
            "sign",
            "--key",
            str(key),
            "--network",
            "test",
            "--topic",
            ROOM,
            json.dumps(form),
        ]
    )
    with Client(relay, key=key) as publisher:
        publisher.publish(ROOM, "a")
        node.kill()
        node.policy = capsys.readouterr().out.strip()
        node.start()
        link.loses = lambda _: "request"
        for payload in ("b", "large" * 2000, "c"):
            publisher.send(ROOM, payload)
        link.loses = lambda _: ""
        with pytest.raises(PublishError, match=r"message 3 was refused.*3 stored, 1 refused"):
            publisher.flush()
    with Client(relay) as client, client.subscribe(ROOM) as subscriber:
        found = [next(subscriber) for _ in range(3)]
    assert [(each.header.seq, each.text) for each in found] == [(1, "a"), (2, "b"), (3, "c")]
    with pytest.raises(PublishError, match="write"), Client(relay) as stranger:
        stranger.send(ROOM, "let me in")


def test_the_bounds_of_a_gateway(node: Any, eventually: Any) -> None:
    """Bytes are waited for, what never fits is told, and a revoked token fails the call."""
    relay = started(
        node,
        gateway={"publish_bytes_per_s": 20_000, "publish_items_max": 4, "body_bytes_max": 100_000},
    )
    publisher = Client(relay)
    for _ in range(12):
        publisher.send(ROOM, bytes(5200))
    for size, words in ((70_000, "never fit"), (2_000_000, "body_bytes_max is 100,000")):
        with pytest.raises(PublishError, match=words):
            publisher.publish(ROOM, bytes(size))
    publisher.publish(ROOM, "last")
    assert held(relay, publisher.lane(ROOM)) == [bytes(5200)] * 12 + [b"last"]
    TokenFile(node.folder / "data", 10).revoke(relay.token.split("_")[1])
    # The relay closes the socket, perhaps while the message is under way.
    with pytest.raises(PublishError, match="token"), publisher:
        eventually(lambda: not publisher.publish(ROOM, "more"))


@pytest.mark.parametrize(
    ("store", "words"),
    [
        ({"namespace_quota_bytes": 100_000}, "quota is 100,000"),
        ({"namespace_quota_bytes": 100_000, "when_full": "refuse"}, "quota is 100,000"),
        ({"blob_bytes_max": 65_536}, "no payload above 65,536"),
        ({"blob_cache_bytes": 65_536}, "no payload above 65,536"),
    ],
)
def test_a_payload_that_the_store_would_never_keep_is_refused_alone(node, store, words):
    relay = started(node, store=store)
    with Client(relay) as publisher:
        publisher.publish(ROOM, "before")
        with pytest.raises(PublishError, match=words) as refused:
            publisher.publish(ROOM, bytes(150_000))
        publisher.publish(ROOM, "after")
    assert refused.value.verdict_code == Code.BLOB_TOO_LARGE
    assert held(relay, publisher.lane(ROOM)) == [b"before", b"after"]


def test_nobody_there_is_told_at_opening() -> None:
    """After ``connect_s``."""
    with pytest.raises(ClientUnreachableError):
        Client(connect("127.0.0.1:1", connect_s=0.05))


def test_what_has_lost_its_sequence_stays_in_the_state(
    relay: Connection, topic: str, tmp_path: Path, link: Link
) -> None:
    """A recorded batch has grown old, and the next run dies while it signs the first one anew."""
    key, state, killed = SigningKey.generate(), tmp_path / "state", tmp_path / "killed"
    signer = LaneSigner(key, topic_namespace(topic))
    old = [signer.sign(payload, now_ms() - 60_000) for payload in numbered(3)]
    signed = [[each.header.hex(), b64encode(each.blob).decode()] for each in old]
    state.write_text(
        json.dumps({"namespace": signer.namespace_id.hex(), "nextSeq": 4, "signed": signed})
    )

    def die(request: int) -> str:
        if request == 2:
            shutil.copy(state, killed)
            raise InterruptedError
        return ""

    link.loses = die
    with pytest.raises(InterruptedError):
        Client(relay, key=key, state={topic: state})
    for _ in range(2):
        Client(relay, key=key, state={topic: killed}).close()
        assert held(relay, signer.namespace_id) == numbered(3)


@pytest.mark.parametrize("sockets", [{}, {"subscribers_max": 1}], ids=["WebSocket", "HTTP"])
def test_one_request_a_second_is_enough(node: Any, sockets: dict[str, int]) -> None:
    """Over HTTP, the questions of an opening are more than the burst."""
    relay = started(node, gateway={"requests_per_s": 1, **sockets})
    with Client(connect(relay.url, relay.token)) as publisher:
        assert publisher.publish(ROOM, "slowly").stored
