"""Clients of several relays. The relays do not know each other, so a test decides what each has."""

import itertools
import json
import shutil
import socket
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import anyio
import pytest
from ports import held_port  # in tests/support

from luxrelay import Client, LaneSigner, SigningKey, Subscriber, connect
from luxrelay.bus import Code, NamespaceId, VerdictKind, topic_namespace
from luxrelay.channel import Channel
from luxrelay.cli.main import main
from luxrelay.client import (
    Connection,
    Gap,
    Head,
    Message,
    Outgoing,
    PublisherConfig,
    Query,
    Receipt,
    Search,
    SubscriberConfig,
    calls,
)
from luxrelay.client.core.lanes.backlog import PublishBacklog
from luxrelay.client.core.lanes.queued import QueuedMessage
from luxrelay.errors import (
    ClientArgumentError,
    ClientRefusedError,
    ClientRemoteError,
    ClientUnreachableError,
    PublishError,
)

from .conftest import PATIENCE_S, now_ms, numbered, started

pytestmark = pytest.mark.slow
CARRIED = [f"/failover/1/{n}" for n in range(40)]
_unused = itertools.cycle(CARRIED)  # each module has relays of its own


def published(data: bytes) -> bytes:
    """Return a POST, or the payload of a client's binary WebSocket frame; else nothing."""
    if data[0] != 0x82 or len(data) < 2 or not data[1] & 0x80:
        return data if data.startswith(b"POST") else b""
    start = {0xFE: 8, 0xFF: 14}.get(data[1], 6)
    return bytes(x ^ y for x, y in zip(data[start:], itertools.cycle(data[start - 4 : start])))


class Link:
    """A TCP proxy before a relay, which the test cuts, stalls or has change bytes."""

    def __init__(self, relay: Connection) -> None:
        self.direct = relay
        self.state = "open"
        """``open``, ``down`` or ``stalled``."""
        self.at_post = ""
        """The state that begins with the next publish, which does not reach the relay."""
        self.swallowed = b""
        self.accepted = self.requests = 0
        self.forges = (b"", b"")
        self._sockets: list[socket.socket] = []
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def cut(self) -> None:
        """End all connections, and further ones at once."""
        self.state = "down"
        for each in self._sockets:
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)

    def refuse_new(self) -> None:
        """Refuse further connections and keep the open ones, as a relay does that is stopping."""
        self._listener.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Stop listening."""
        self._sockets.append(self._listener)
        self.cut()
        for each in self._sockets:
            each.close()

    def _accept(self) -> None:
        host, _, port = self.direct.url.rpartition(":")
        with suppress(OSError):
            while True:
                client = self._listener.accept()[0]
                self.accepted += 1
                relay = socket.create_connection((host, int(port)))
                self._sockets += [client, relay]
                for pair in ((client, relay), (relay, client)):
                    threading.Thread(target=self._pump, args=pair, daemon=True).start()

    def _pump(self, source: socket.socket, target: socket.socket) -> None:
        with suppress(OSError):
            while (data := source.recv(1 << 20)) and self.state != "down":
                self.requests += data.startswith((b"GET", b"POST"))
                if self.at_post and (publish := published(data)):
                    self.state, self.at_post, self.swallowed = self.at_post, "", publish
                if self.state == "down":
                    self.cut()
                elif self.state == "open":
                    target.sendall(data.replace(*self.forges))
        for each in (source, target):
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)

    def put(self, messages: Sequence[Outgoing]) -> None:
        """Store messages at the relay."""
        with self.direct.client() as client:
            assert all(each.stored for each in client.publish(messages))

    def lane(self, lane: NamespaceId) -> dict[int, Message]:
        """Return what the relay has of a lane."""
        with self.direct.client() as client:
            return {each.header.seq: each for each in client.messages(Query(namespace_id=lane))}


@dataclass
class Pair:
    """Two relays behind links, and a topic that both carry."""

    a: Link
    b: Link
    topic: str

    def connect(self, *links: Link, failover_s: float = PATIENCE_S) -> Connection:
        """Return the way to both; by default no timeout makes a client move."""
        urls = [each.url for each in links or (self.a, self.b)]
        return connect(urls, self.a.direct.token, failover_s=failover_s, connect_s=PATIENCE_S)

    def signed(self, count: int, key: SigningKey | None = None) -> list[Outgoing]:
        """Return the first messages of a new lane."""
        signer = LaneSigner(key or SigningKey.generate(), topic_namespace(self.topic))
        return [signer.sign(payload, now_ms()) for payload in numbered(count)]


@pytest.fixture(scope="module")
def relays(
    module_node: Any, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[list[Connection]]:
    """A relay that carries everything and one that carries `CARRIED`, with one token."""
    other = type(module_node)(tmp_path_factory.mktemp("other"))
    other.topics = CARRIED
    gateway = {"gap_wait_ms": 1}
    first = started(module_node, gossip={"carry": "open"}, gateway=gateway)
    try:
        second = started(other, gateway=gateway)
        shutil.copy(module_node.folder / "data/tokens.json", other.folder / "data")
        yield [first, connect(second.url, first.token)]
    finally:
        other.kill()


@pytest.fixture
def pair(relays: list[Connection]) -> Iterator[Pair]:
    """New links, and a topic of the test's own."""
    with closing(Link(relays[0])) as a, closing(Link(relays[1])) as b:
        yield Pair(a, b, next(_unused))


def received(subscriber: Subscriber, count: int) -> list[bytes]:
    """Return the next payloads."""
    payloads = []
    for _ in range(count):
        message = subscriber.receive(PATIENCE_S)
        assert message is not None, f"nothing came after {payloads}"
        payloads.append(message.payload)
    return payloads


@pytest.mark.parametrize("fault", ["down", "stalled"])
def test_a_publisher_sends_the_same_bytes_to_the_next_relay(pair: Pair, fault: str, caplog: Any):
    """It goes on after what the first acknowledged, of which the second has nothing."""
    with Client(pair.connect()) as publisher:
        publisher.publish(pair.topic, "first")
        pair.a.at_post = fault
        if fault == "stalled":  # only now, so that a slow machine does not move it earlier
            publisher._inner._core.client.relays.current._stall.__init__(0.2)
        publisher.publish(pair.topic, "second")
        publisher.publish(pair.topic, "third")
    moved = pair.b.lane(publisher.lane(pair.topic))
    assert {seq: each.blob for seq, each in moved.items()} == {2: b"second", 3: b"third"}
    assert moved[2].header.encode() in pair.a.swallowed
    assert f"continuing at {pair.b.url}" in caplog.text


@pytest.mark.usefixtures("uncorrected_clock")
def test_what_a_lost_relay_may_have_is_not_signed_again(pair: Pair) -> None:
    """The next relay finds it too old. Its outcome is unknown, and its sequence stays unused."""
    pair.a.at_post, ticks = "down", itertools.count()

    def clock_ms() -> int:
        return now_ms() - (max(0, 60_000 - 4_000 * next(ticks)) if pair.a.swallowed else 60_000)

    config = PublisherConfig(clock_ms=clock_ms)
    with Client(pair.connect(), config=config) as publisher:
        with pytest.raises(PublishError, match=r"may have been stored.*1 is not reused.*1 unknown"):
            publisher.publish(pair.topic, "in doubt")
        ticks = itertools.count(100)
        publisher.publish(pair.topic, "next")
    assert {seq: each.blob for seq, each in pair.b.lane(publisher.lane(pair.topic)).items()} == {
        2: b"next"
    }


@pytest.mark.usefixtures("uncorrected_clock")
def test_it_is_signed_again_once_that_relay_says_that_it_has_nothing(pair: Pair) -> None:
    """The first relay comes back after the second has refused the old header."""
    pair.a.at_post, began_ms = "down", now_ms()

    def clock_ms() -> int:  # it stands still after the jump, so the wait for the relay has no end
        if not pair.a.swallowed:
            return began_ms - 60_000
        signed = publisher._inner._lanes.lane(pair.topic)._backlog.signed
        if signed and signed[0].refusals:
            pair.a.state = "open"
        return began_ms

    config = PublisherConfig(clock_ms=clock_ms)
    publisher = Client(pair.connect(), config=config)
    with publisher:
        publisher.publish(pair.topic, "old")
    assert [each.blob for each in pair.a.lane(publisher.lane(pair.topic)).values()] == [b"old"]
    assert (publisher.stats.last_seq, pair.b.lane(publisher.lane(pair.topic))) == (1, {})


@pytest.mark.usefixtures("uncorrected_clock")
def test_a_wrong_clock_is_refused_after_every_relay_was_asked(pair: Pair) -> None:
    """No relay has the message, so its sequence goes to the next."""
    ahead = [3_600_000]
    config = PublisherConfig(clock_ms=lambda: now_ms() + ahead[0])
    with Client(pair.connect(), config=config) as publisher:
        with pytest.raises(PublishError, match="was refused"):
            publisher.publish(pair.topic, "early")
        ahead[0] = 0
        publisher.publish(pair.topic, "right")
    assert publisher.stats.last_seq == 1


def test_a_new_publisher_goes_on_after_the_highest_head(pair: Pair, monkeypatch: Any) -> None:
    """Its first relay lacks the end of the earlier run."""
    monkeypatch.setattr("luxrelay.client.core.lanes.end._OTHER_HEADS_S", PATIENCE_S)
    key = SigningKey.generate()
    earlier = pair.signed(5, key)
    pair.a.put(earlier[:2])
    pair.b.put(earlier)
    with Client(pair.connect(), key=key) as publisher:
        publisher.publish(pair.topic, "new")
    assert pair.a.lane(publisher.lane(pair.topic))[6].blob == b"new"


def test_a_relay_that_does_not_carry_the_topic_is_passed_over(pair: Pair) -> None:
    """By publisher and subscriber; with no other to carry it, the refusal names the topic."""
    relay, topic = pair.connect(pair.b, pair.a), f"{pair.topic}/other"
    with Client(relay) as publisher, Client(relay) as client, client.subscribe(topic) as subscriber:
        publisher.publish(topic, "hello")
        assert received(subscriber, 1) == [b"hello"]
    with closing(Link(pair.b.direct)) as again:
        relay = pair.connect(pair.b, again)
        with (
            pytest.raises(PublishError, match=f"not carry {topic}"),
            Client(relay) as p,
        ):
            p.publish(topic, "hello")
        with (
            pytest.raises(ClientRefusedError, match=f"not carry {topic}"),
            Client(relay) as client,
            client.subscribe(topic) as s,
        ):
            s.receive(PATIENCE_S)


def test_a_token_is_refused_only_when_every_relay_refuses_it(pair: Pair) -> None:
    """A relay that has lost its tokens is left; the error of all names each."""
    token = pair.a.direct.token.encode()
    pair.a.forges = (token, token[:-4] + b"AAAA")
    with Client(pair.connect()) as publisher:
        publisher.publish(pair.topic, "hello")
    assert list(pair.b.lane(publisher.lane(pair.topic))) == [1]
    pair.b.forges = pair.a.forges
    with pytest.raises(ClientRefusedError, match=f"token.*{pair.a.url}.*{pair.b.url}"):
        Client(pair.connect())


def test_what_was_stored_with_too_few_replicas_is_not_signed_again() -> None:
    """The relay that stored it has lost its store, and finds it too old."""
    signer = LaneSigner(SigningKey.generate(), topic_namespace(CARRIED[0]))
    backlog, empty = (
        PublishBacklog(signer),
        Head(namespace_id=signer.namespace_id, parent_id=signer.parent),
    )
    backlog.signers_min = 2
    backlog.add(message := QueuedMessage(b"once"))
    backlog.answered(
        backlog.batch(1, 100, 1_000), [Receipt(verdict=VerdictKind.ACCEPT, stored=True)]
    )
    header, too_old = (
        message.header,
        Receipt(verdict=VerdictKind.IGNORE, code=Code.TIMESTAMP_INVALID),
    )
    for time_ms in (60_000, 80_000):
        backlog.review(backlog.answered(backlog.batch(1, 100, time_ms), [too_old]), empty, time_ms)
    assert (message.outcome, message.header, signer.next_seq) == ("unknown", header, 2)


@pytest.mark.parametrize(
    ("retry_ms", "moves"),
    [(1000, True), (0, True), (200, False)],
    ids=["failing", "absent", "being asked"],
)
def test_a_relay_without_a_working_provider_is_left(retry_ms: int, *, moves: bool) -> None:
    """One whose provider is still being asked is not: the next relay would have to ask too."""
    signer = LaneSigner(SigningKey.generate(), topic_namespace(CARRIED[0]))
    backlog = PublishBacklog(signer, relays=2)
    backlog.add(QueuedMessage(b"gated"))
    batch = backlog.batch(1, 100, 1_000)
    receipt = Receipt(verdict=VerdictKind.IGNORE, code=Code.UNCHECKABLE, retry_after_ms=retry_ms)
    empty = Head(namespace_id=signer.namespace_id, parent_id=signer.parent)
    backlog.review(backlog.answered(batch, [receipt]), empty, 1_000)
    leaves = bool(backlog.needs_another_relay(batch) or backlog.unasked())
    assert (leaves, backlog.signed) == (moves, batch)


def test_a_relay_that_refuses_one_delay_and_the_rest_of_its_batch_is_not_left() -> None:
    signer = LaneSigner(SigningKey.generate(), topic_namespace(CARRIED[0]))
    backlog = PublishBacklog(signer)
    for payload in (b"stored", b"late", b"next"):
        backlog.add(QueuedMessage(payload))
    backlog.answered(backlog.batch(1, 9999, 1), [Receipt(verdict=VerdictKind.ACCEPT, stored=True)])
    batch, codes = backlog.batch(2, 9999, 1), (Code.POLICY_VIOLATION, Code.SEQUENCE_GAP)
    refused = backlog.answered(batch, [Receipt(verdict=VerdictKind.IGNORE, code=x) for x in codes])
    backlog.review(refused, Head(namespace_id=signer.namespace_id, parent_id=signer.parent), 1)
    assert backlog.needs_another_relay(batch) is None
    assert [(x.payload, x.seq) for x in backlog.batch(2, 9999, 1)] == [(b"next", 2)]


def test_a_relay_of_another_network_gets_no_message(pair: Pair) -> None:
    """The publisher waits for its own."""
    pair.b.forges = (b'"test"', b'"prod"')
    with Client(pair.connect(), config=PublisherConfig(wait_s=PATIENCE_S)) as p:
        pair.a.cut()
        p.send(pair.topic, "hello")
        while p.stats.retries < 4:
            threading.Event().wait(0.01)
        pair.a.state = "open"
    assert (list(pair.a.lane(p.lane(pair.topic))), pair.b.lane(p.lane(pair.topic))) == ([1], {})


@pytest.mark.parametrize(
    ("has", "gets"),
    [(12, slice(0)), (5, slice(5, 12)), (0, slice(0, 12))],
    ids=["level", "behind", "empty"],
)
def test_a_subscriber_repeats_and_skips_nothing(pair: Pair, has: int, gets: slice) -> None:
    """The next relay catches up only after the subscriber has come."""
    messages, arrived = pair.signed(13), threading.Event()
    pair.a.put(messages[:10])
    if has:
        pair.b.put(messages[:has])

    def note(event: object) -> None:
        if pair.a.state == "down" and type(event).__name__ == "Reconnected":
            arrived.set()

    with (
        Client(pair.connect()) as client,
        client.subscribe(pair.topic, on_event=note) as subscriber,
    ):
        got = received(subscriber, 10)
        pair.a.cut()
        got += [each.payload for each in until(subscriber, arrived)]
        pair.b.put([*messages[gets], messages[12]])
        got += received(subscriber, 13 - len(got))
    assert got == numbered(13)


def until(subscriber: Subscriber, event: threading.Event) -> Iterator[Any]:
    """Yield messages until an event is set; only a receiving subscriber reports events."""
    for _ in range(PATIENCE_S * 100):
        if event.is_set():
            return
        if message := subscriber.receive(0.01):
            yield message
    pytest.fail("the event did not come")


def test_a_relay_that_has_only_the_newest_messages_hides_none(pair: Pair) -> None:
    """It refills its store in any order; the gap comes late, and what was read does not."""
    messages, gaps = pair.signed(21), []
    pair.a.put(messages[:10])
    pair.b.put(messages[15:20])
    with (
        Client(pair.connect()) as client,
        client.subscribe(pair.topic, on_event=gaps.append) as subscriber,
    ):
        got = received(subscriber, 10)
        pair.a.cut()
        got += received(subscriber, 5)
        pair.b.put(messages[:15])
        got += received(subscriber, 5)
        pair.b.put(messages[20:])
        got += received(subscriber, 1)
    assert sorted(got) == numbered(21)
    assert [(each.first, each.last) for each in gaps if isinstance(each, Gap)] == [(11, 15)]


def test_a_gap_is_filled_from_any_relay(pair: Pair) -> None:
    """The subscriber stays at the relay that never gets the messages."""
    messages = pair.signed(6)
    pair.a.put([*messages[:2], *messages[4:]])
    pair.b.put(messages[2:4])
    config = SubscriberConfig(refill_s=0.05)
    with (
        Client(pair.connect()) as client,
        client.subscribe(pair.topic, config=config) as subscriber,
    ):
        assert sorted(received(subscriber, 6)) == numbered(6)


def test_a_gap_has_not_expired_while_a_relay_that_may_have_it_is_away(pair: Pair) -> None:
    """The relay that answers keeps messages for a shorter time."""
    messages = pair.signed(6)
    pair.a.put([*messages[:2], *messages[4:]])
    pair.a.forges = (b'"floorSeq":0', b'"floorSeq":4')
    pair.b.put(messages[2:4])
    pair.b.cut()
    config = SubscriberConfig(refill_s=0.05)
    with (
        Client(pair.connect()) as client,
        client.subscribe(pair.topic, config=config) as subscriber,
    ):
        got, before = received(subscriber, 4), pair.b.accepted
        deadline = time.monotonic() + PATIENCE_S
        while pair.b.accepted < before + 2:  # so one whole round of asking has ended
            assert time.monotonic() < deadline, "the gap was given up"
            assert subscriber.receive(0.01) is None
        pair.b.state = "open"
        assert sorted(got + received(subscriber, 2)) == numbered(6)


@pytest.mark.parametrize("fault", ["behind", "stalled"])
@pytest.mark.parametrize("ordered", [False, True])
def test_a_subscriber_leaves_a_relay_that_sends_nothing(pair, fault, ordered, monkeypatch):
    """The stream stays open, and its own timeout is out of reach."""
    monkeypatch.setattr("luxrelay.client.io.websocket.SILENCE_S", 10 * PATIENCE_S)
    messages, relay = pair.signed(6), pair.connect(failover_s=0.2)
    pair.a.put(messages[:3])
    with Client(relay) as client, client.subscribe(pair.topic, ordered=ordered) as subscriber:
        assert received(subscriber, 3) == numbered(3)
        pair.a.state = "stalled" if fault == "stalled" else "open"
        pair.b.put(messages)
        assert received(subscriber, 3) == numbered(6)[3:]


def test_a_relay_that_forges_a_message_is_left(pair: Pair) -> None:
    """The error reaches the application only if every relay does."""
    messages = pair.signed(3)
    for link in (pair.a, pair.b):
        link.put(messages)
    pair.a.forges = (b"n0001", b"evil!")
    with Client(pair.connect()) as client, client.subscribe(pair.topic) as subscriber:
        assert received(subscriber, 3) == numbered(3)
    pair.b.forges = pair.a.forges
    with (
        pytest.raises(ClientRemoteError),
        Client(pair.connect()) as client,
        client.subscribe(pair.topic) as forged,
    ):
        received(forged, 3)


@pytest.mark.parametrize("descending", [False, True])
@pytest.mark.parametrize("by_time", [False, True])
def test_a_listing_goes_on_at_the_next_relay(pair: Pair, by_time: bool, descending: bool) -> None:
    """Its cursor is of no use there."""
    key, began_ms = SigningKey.generate(), now_ms()
    messages = pair.signed(7, key)
    lane = LaneSigner(key, topic_namespace(pair.topic)).namespace_id
    for link in (pair.a, pair.b):
        link.put(messages)
    query = (
        Search(from_ms=began_ms, limit=2, descending=descending)
        if by_time
        else Query(namespace_id=lane, limit=2, descending=descending)
    )
    with pair.connect().client() as client:
        expected = [each.blob for each in client.messages(query)]
        listing = client.messages(query)
        got = [next(listing).blob for _ in range(3)]
        pair.a.cut()
        assert [*got, *(each.blob for each in listing)] == expected
    assert sorted(expected) == numbered(7)


def test_a_list_of_heads_goes_on_at_the_next_relay(pair: Pair, monkeypatch: Any) -> None:
    """Each lane comes once."""
    messages, heads = [each for _ in range(5) for each in pair.signed(1)], calls.heads
    monkeypatch.setattr(calls, "heads", lambda parent, cursor: heads(parent, cursor, 2))
    for link in (pair.a, pair.b):
        link.put(messages)

    async def lanes() -> list[NamespaceId]:
        found = []
        async with pair.connect().async_client() as client:
            async for head in client.heads(topic_namespace(pair.topic)):
                found += [head.namespace_id] * head.messages
                if len(found) == 3:
                    pair.a.cut()
        return found

    found = anyio.run(lanes, backend="trio")
    assert len(found) == len(set(found)) == 5


def test_a_single_call_passes_on_no_refusal_after_a_lost_answer(pair: Pair) -> None:
    """Its caller would sign the sequence again."""
    signer = LaneSigner(SigningKey.generate(), topic_namespace(pair.topic))
    old = signer.sign(b"old", now_ms() - 60_000)
    pair.a.at_post = "down"
    with pair.connect().client() as client:
        with pytest.raises(ClientUnreachableError, match="may have been stored"):
            client.publish([old])
        assert client.endpoint.place == pair.b.url


def test_another_call_s_failed_connection_does_not_hide_a_lost_answer(pair: Pair) -> None:
    """The lanes of a channel publish through one client at the same time."""
    signer = LaneSigner(SigningKey.generate(), topic_namespace(pair.topic))
    old = signer.sign(b"old", now_ms() - 60_000)
    pair.a.at_post = "stalled"

    async def other_call(client: Any) -> None:
        with anyio.fail_after(PATIENCE_S):
            while not pair.a.swallowed:  # noqa: ASYNC110  a thread sets it
                await anyio.sleep(0.01)
        pair.a.refuse_new()
        assert (await client.publish(pair.signed(1)))[0].stored
        pair.a.cut()

    async def both() -> None:
        async with pair.connect().async_client() as client, anyio.create_task_group() as tasks:
            tasks.start_soon(other_call, client)
            with pytest.raises(ClientUnreachableError, match="may have been stored"):
                await client.publish([old])
            # A message that has reached no relay is in no doubt.
            async with pair.connect().async_client() as later:
                assert not (await later.publish([old]))[0].stored

    anyio.run(both)


def test_a_channel_goes_on(pair: Pair) -> None:
    """Both ends move."""
    relay = pair.connect()
    with (
        Channel(pair.topic, "ann", relay=relay) as ann,
        Channel(pair.topic, "bob", relay=relay) as bob,
    ):
        ann.send("before")
        assert bob.receive(PATIENCE_S).message == b"before"
        ann.flush()
        pair.a.cut()
        ann.send("after")
        assert bob.receive(PATIENCE_S).message == b"after"


def test_commands_and_contexts(pair: Pair, tmp_path: Path, monkeypatch: Any, capsys: Any) -> None:
    """The first relay is down."""
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    Path("token").write_text(pair.a.direct.token)
    urls, topic = f"127.0.0.1:{held_port()},{pair.b.url}", pair.topic

    def run(line: str, code: int = 0) -> str:
        assert main(line.split()) == code
        return capsys.readouterr().out

    assert urls in run(f"context add both {urls} --token-file token")
    saved = json.loads((tmp_path / "luxrelay/contexts.json").read_text())["named"]["both"]
    assert saved["url"] == urls.partition(",")[0]  # all that an earlier release reads
    assert connect().urls == tuple(urls.split(","))
    run(f"pub {topic} one")
    run("keys new k.pem")
    run(f"pub {topic} --key k.pem two --gateway {urls} --token-file token")
    assert sorted(run(f"sub {topic} --count 2").split()) == ["one", "two"]
    run("peers")
    findings = json.loads(run(f"doctor --context both --topic {topic} --json", 1))
    failed = {each["found"].split(": ")[0] for each in findings if each["state"] == "fail"}
    assert urls.partition(",")[0] in failed
    assert any(each["found"].startswith(pair.b.url) for each in findings)


@pytest.mark.parametrize(
    "urls",
    [[], ["a:1", "http://a:1"], "a:1,", "a,b", ["a:1", 2], 7, [f"a:{n + 1}" for n in range(17)]],
    ids=["none", "twice", "comma", "no-ports", "not-text", "no-list", "too-many"],
)
def test_a_bad_list_is_refused(urls: Any) -> None:
    """Before anything is sent."""
    with pytest.raises(ClientArgumentError):
        connect(urls, "")


def test_no_relay_gets_a_token_unencrypted() -> None:
    """Each address is checked; a comma in a path separates nothing."""
    with pytest.raises(ClientArgumentError, match="unencrypted"):
        connect(["https://a.example", "b.example:9643"], "secret")
    assert connect("https://a/x,y, [::1]:2,https://c", "").urls == (
        "https://a/x,y",
        "[::1]:2",
        "https://c",
    )
