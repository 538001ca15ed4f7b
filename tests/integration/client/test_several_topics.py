"""One subscriber of several topics."""

import json
import shutil
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from luxrelay import Client, LaneSigner, SigningKey, Subscriber, connect
from luxrelay.bus import topic_namespace
from luxrelay.cli.main import main
from luxrelay.client import Connection, Event, Gap, Live, SubscriberConfig
from luxrelay.errors import (
    ClientArgumentError,
    ClientFileError,
    ClientRefusedError,
    ClientRemoteError,
)

from .conftest import PATIENCE_S, now_ms
from .test_failover import CARRIED, Link, relays  # noqa: F401  a fixture

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def relay(relays: list[Connection]) -> Connection:  # noqa: F811
    """The relay that carries every topic."""
    return relays[0]


def publish(relay: Connection, topic: str, letters: str) -> None:
    """Publish a message for each letter, in a new lane."""
    with Client(relay) as publisher:
        for letter in letters:
            publisher.send(topic, letter)


def take(subscriber: Subscriber, count: int) -> dict[str, str]:
    """Return the next texts, joined by topic."""
    found: dict[str, str] = {}
    for _ in range(count):
        message = subscriber.receive(PATIENCE_S)
        assert message is not None
        found[message.topic] = found.get(message.topic, "") + message.text
    return found


def stored(relay: Connection, topics: Any, file: Path, **options: Any) -> dict[str, str]:
    """Return all that a run gets before it is live."""
    events: list[Event] = []
    found: dict[str, str] = {}
    with (
        Client(relay) as client,
        client.subscribe(topics, position=file, on_event=events.append, **options) as each,
    ):
        while (message := each.receive(0.01)) or not any(isinstance(x, Live) for x in events):
            if message is not None:
                found[message.topic] = found.get(message.topic, "") + message.text
    return found


def test_one_stream_and_one_file(relay: Connection, topic: str, tmp_path: Path) -> None:
    """Each message names its topic, and a killed run repeats only the one in progress."""
    a, b, file = f"{topic}/a", f"{topic}/b", tmp_path / "position"
    publish(relay, a, "abc")
    publish(relay, b, "xyz")
    with (
        closing(Link(relay)) as link,
        Client(connect(link.url, relay.token)) as client,
        client.subscribe([a, b, a], position=file) as subscriber,
    ):
        assert subscriber.topics == (a, b)
        assert take(subscriber, 6) == {a: "abc", b: "xyz"}
        publish(relay, b, "w")
        assert take(subscriber, 1) == {b: "w"}
        killed = Path(shutil.copy(file, tmp_path / "killed"))
        assert len(link._sockets) == 2, "both ends of one connection"
    publish(relay, a, "d")
    assert stored(relay, [b, a], killed) == {a: "d", b: "w"}
    assert stored(relay, [a, b], file) == {a: "d"}


def test_topics_are_added_and_left_out(relay: Connection, topic: str, tmp_path: Path) -> None:
    """With latest, a new topic skips its own past and not the new lanes of the others."""
    a, b, c, file = f"{topic}/a", f"{topic}/b", f"{topic}/c", tmp_path / "position"
    for each in (a, b, c):
        publish(relay, each, "1")
    assert stored(relay, a, file) == {a: "1"}
    publish(relay, a, "2")
    assert stored(relay, [b, a], file, start="latest") == {a: "2"}
    for each in (a, b):
        publish(relay, each, "3")
    assert stored(relay, [b, c], file) == {b: "3", c: "1"}
    assert stored(relay, [a], file, start="latest") == {a: "3"}
    assert stored(relay, [a, b, c], file) == {}
    before = file.read_bytes()
    with pytest.raises(ClientFileError, match="another topic"):
        Client(relay).subscribe([f"{topic}/d", f"{topic}/e"], position=file)
    assert file.read_bytes() == before


def test_a_gap_waits_for_its_topic(relay: Connection, topic: str, tmp_path: Path) -> None:
    """A run without that topic neither delivers the late message nor forgets the gap."""
    a, b, file = f"{topic}/a", f"{topic}/b", tmp_path / "position"
    signer = LaneSigner(SigningKey.generate(), topic_namespace(a))
    first, second, third = (signer.sign(each, now_ms()) for each in (b"1", b"2", b"3"))
    events: list[Event] = []
    eager = SubscriberConfig(refill_s=0.01)
    with relay.client() as client:
        client.publish([first, third])
        with (
            Client(relay) as bus,
            bus.subscribe([a, b], position=file, on_event=events.append) as subscriber,
        ):
            assert take(subscriber, 2) == {a: "13"}
        assert any(isinstance(each, Gap) for each in events)
        client.publish([second])
    with Client(relay) as bus, bus.subscribe(b, position=file, config=eager) as subscriber:
        assert subscriber.receive(0.2) is None
    with Client(relay) as bus, bus.subscribe(a, position=file, config=eager) as subscriber:
        assert take(subscriber, 1) == {a: "2"}


def test_positions_hold_at_the_next_relay(relays: list[Connection]) -> None:  # noqa: F811
    """It has the same messages and one more of each topic."""
    topics = CARRIED[-2:]
    signers = [LaneSigner(SigningKey.generate(), topic_namespace(each)) for each in topics]
    old, new = ([each.sign(text, now_ms()) for each in signers] for text in (b"1", b"2"))
    with closing(Link(relays[0])) as first, closing(Link(relays[1])) as second:
        first.put(old)
        second.put(old + new)
        both = connect([first.url, second.url], relays[0].token, failover_s=PATIENCE_S)
        with Client(both) as client, client.subscribe(topics) as subscriber:
            assert take(subscriber, 2) == dict.fromkeys(topics, "1")
            first.cut()
            assert take(subscriber, 2) == dict.fromkeys(topics, "2")


def test_a_relay_has_to_carry_all(relays: list[Connection], topic: str) -> None:  # noqa: F811
    """One that lacks a topic is passed over, and alone it names that topic."""
    everything, some = relays
    publish(everything, topic, "a")
    both = connect([some.url, everything.url], some.token, failover_s=PATIENCE_S)
    with Client(both) as client, client.subscribe([CARRIED[-3], topic]) as subscriber:
        assert take(subscriber, 1) == {topic: "a"}
    with (
        pytest.raises(ClientRefusedError, match=f"not carry {topic} "),
        Client(some) as client,
        client.subscribe([CARRIED[-3], topic]) as subscriber,
    ):
        subscriber.receive(PATIENCE_S)


def test_a_relay_cannot_change_a_topic(relay: Connection, topic: str) -> None:
    """Another parent in the record changes nothing, and a message of another topic is refused."""
    a, b = f"{topic}/a", f"{topic}/b"
    publish(relay, a, "1")
    with closing(Link(relay)) as link:
        link.forges = topic_namespace(a), topic_namespace(b)
        with (
            Client(connect(link.url, relay.token)) as client,
            client.subscribe([b, a]) as subscriber,
        ):
            assert take(subscriber, 1) == {a: "1"}
    with Client(relay) as client, client.subscribe([a, b], start="latest") as subscriber:
        del subscriber._inner._reader._topics.names[
            topic_namespace(a)
        ]  # as if it had not asked for it
        publish(relay, a, "2")
        with pytest.raises(ClientRemoteError, match="another topic"):
            subscriber.receive(PATIENCE_S)


@pytest.mark.parametrize(
    ("topics", "options", "words"),
    [
        ([], {}, "list of topics"),
        (b"/a", {}, "one topic"),
        (["/a", "\udc80"], {}, "UTF-8"),
        (["/a", "/b"], {"group": "g"}, "a group has one topic"),
    ],
)
def test_wrong_topics(relay: Connection, topics: Any, options: Any, words: str) -> None:
    """Before anything is sent."""
    with pytest.raises(ClientArgumentError, match=words):
        Client(relay).subscribe(topics, **options)


def test_the_command(relay: Connection, topic: str, capsys: Any, monkeypatch: Any) -> None:
    """Lines name their topic only if there are several."""
    monkeypatch.setenv("LUXRELAY_TOKEN", str(relay.token))
    a, b = f"{topic}/a", f"{topic}/\nb"
    publish(relay, a, "1")
    publish(relay, b, "2")

    def lines(*arguments: str) -> list[str]:
        assert main(["sub", *arguments, "--gateway", relay.url]) == 0
        return sorted(capsys.readouterr().out.splitlines())

    assert lines(a, "--count", "1") == ["1"]
    assert lines(a, b, "--count", "2") == [f"{topic}/\\nb\t2", f"{a}\t1"]
    assert {json.loads(each)["topic"] for each in lines(a, b, "--count", "2", "--json")} == {a, b}
