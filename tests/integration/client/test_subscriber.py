"""Subscribers and channels against real relays."""

import json
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import anyio
import pytest

from luxrelay import (
    AsyncClient,
    Channel,
    Client,
    LaneSigner,
    SigningKey,
    Subscriber,
)
from luxrelay.bus import MsgHeader, topic_namespace
from luxrelay.channel import ChannelConfig, create_reliable_channel
from luxrelay.client import Connection, Event, Gap, SubscriberConfig
from luxrelay.errors import ClientFileError, PublishError
from luxrelay.node.folder import DataFolder
from luxrelay.node.store import IncomingMessage, RelayStore

from .conftest import PATIENCE_S, ROOM, evict, now_ms, started

pytestmark = pytest.mark.slow
EAGER = SubscriberConfig(refill_s=0.05)


def publish(relay: Connection, topic: str, letters: str) -> None:
    """Publish a message for each letter, in a new lane."""
    with Client(relay) as publisher:
        for letter in letters:
            publisher.send(topic, letter)


def take(subscriber: Subscriber, count: int) -> str:
    """Return the next texts, late ones in capitals."""
    found = [subscriber.receive(PATIENCE_S / 6) for _ in range(count)]
    return "".join(each.text.upper() if each.late else each.text for each in found if each)


@pytest.mark.parametrize(("every", "again"), [(1, "d"), (2, "c")])
def test_the_position_follows_the_application(
    relay: Connection, topic: str, tmp_path: Path, every: int, again: str
) -> None:
    """A kill or an exception repeats what was not handled; an orderly end and an ack nothing."""
    publish(relay, topic, "abcdefg")
    file, config = tmp_path / "position", SubscriberConfig(save_every=every)
    with (
        Client(relay) as client,
        client.subscribe(topic, position=file, config=config) as subscriber,
    ):
        assert take(subscriber, 4) == "abcd"
        killed = shutil.copy(file, tmp_path / "killed")
    with Client(relay) as client, client.subscribe(topic, position=killed) as subscriber:
        assert take(subscriber, 1) == again
    with (
        pytest.raises(ValueError, match="'e'"),
        Client(relay) as client,
        client.subscribe(topic, position=file) as failing,
    ):
        int(take(failing, 1))
    with Client(relay) as client, client.subscribe(topic, position=file) as subscriber:
        assert take(subscriber, 1) == "e"
        subscriber.ack()
        shutil.copy(file, killed)
    with Client(relay) as client, client.subscribe(topic, position=killed) as subscriber:
        assert take(subscriber, 2) == "fg"
        assert subscriber.receive(0.01) is None


def test_a_slow_reader_holds_little(relay: Connection, topic: str, eventually: Any) -> None:
    """The rest waits at the relay."""
    publish(relay, topic, "abcdef")
    with (
        Client(relay) as client,
        client.subscribe(topic, config=SubscriberConfig(queue_max=2)) as subscriber,
    ):
        queue = subscriber._inner._reader._queue
        eventually(lambda: len(queue) >= 2)
        assert take(subscriber, 1) == "a"
        assert len(queue) <= 2
        assert take(subscriber, 5) == "bcdef"


def test_latest_is_the_first_opening(relay: Connection, topic: str, tmp_path: Path) -> None:
    """A sender that began while the subscriber was away is not skipped."""
    publish(relay, topic, "old")
    file = tmp_path / "position"
    Client(relay).subscribe(topic, position=file, start="latest").close()
    publish(relay, topic, "n")
    with (
        Client(relay) as client,
        client.subscribe(topic, position=file, start="latest") as subscriber,
    ):
        assert take(subscriber, 1) == "n"
    with pytest.raises(ClientFileError, match="another topic"):
        Client(relay).subscribe(ROOM, position=file)
    file.write_text("[")
    with pytest.raises(ClientFileError, match="positions is damaged"):
        Client(relay).subscribe(topic, position=file)
    assert file.read_text() == "["


def test_told_gaps_are_filled_once(relay: Connection, topic: str, tmp_path: Path) -> None:
    """In the run that was told, between two runs, and in a later run."""
    signer = LaneSigner(SigningKey.generate(), topic_namespace(topic))
    a, b, c, d, e, f = (signer.sign(letter.encode(), now_ms()) for letter in "abcdef")
    told: list[Event] = []
    options: dict[str, Any] = {"position": tmp_path / "position", "config": EAGER}
    with relay.client() as client:
        client.publish([a, e])
        with (
            Client(relay) as bus,
            bus.subscribe(topic, on_event=told.append, **options) as subscriber,
        ):
            assert take(subscriber, 2) == "ae"
            client.publish([b])
            assert take(subscriber, 1) == "B"
        client.publish([c])
        with Client(relay) as bus, bus.subscribe(topic, **options) as subscriber:
            assert take(subscriber, 1) == "C"
            client.publish([d])
            assert take(subscriber, 1) == "D"
            client.publish([f])
            assert take(subscriber, 1) == "f"
    assert Gap(signer.namespace_id, 2, 4, "missing") in told


def test_a_payload_that_comes_later_is_not_passed_over(node: Any, tmp_path: Path) -> None:
    """The relay has the header alone during the first run."""
    signer = LaneSigner(SigningKey.generate(), topic_namespace(ROOM))
    a, b = (signer.sign(letter.encode(), now_ms() + 25_000) for letter in "ab")
    folder = DataFolder(node.folder / "data")
    folder.identity()
    with RelayStore.open(folder.store, now_ms=now_ms()) as store:
        bare = IncomingMessage(
            header=MsgHeader.decode(a.header), blob=None, parent=signer.parent, received_at=now_ms()
        )
        store.put_many([bare], now_ms())
    relay = started(node)
    with relay.client() as client:
        for message, expected in ((b, "b"), (a, "A")):
            client.publish([message])
            with (
                Client(relay) as bus,
                bus.subscribe(ROOM, position=tmp_path / "position") as subscriber,
            ):
                assert take(subscriber, 1) == expected


def test_a_gap_that_has_expired_is_told_and_forgotten(
    node: Any, tmp_path: Path, eventually: Any
) -> None:
    """It is not asked for without end."""
    relay = started(node, store={"namespace_quota_bytes": 100_000})
    with Client(relay) as publisher:
        publisher.publish(ROOM, bytes(20_000))
    evict(relay, publisher.lane(ROOM))
    file, lane = tmp_path / "position", publisher.lane(ROOM).hex()
    saved = {"namespace": topic_namespace(ROOM).hex(), "positions": {lane: 1}}
    file.write_text(json.dumps({**saved, "gaps": [[lane, 1, 1]]}))
    told: list[Event] = []
    with (
        Client(relay) as client,
        client.subscribe(ROOM, position=file, on_event=told.append) as subscriber,
    ):
        eventually(
            lambda: not subscriber.receive(0) and Gap(publisher.lane(ROOM), 1, 1, "evicted") in told
        )
    assert json.loads(file.read_text())["gaps"] == []


def test_a_channel_flushes_over_a_restart(node: Any, tmp_path: Path) -> None:
    """The close waits for the relay; what a close had to leave, the next run sends."""
    relay = started(node)
    hasty = Channel(ROOM, "carol", relay=relay, state=tmp_path / "carol", wait_s=0.05)
    with Channel(ROOM, "alice", relay=relay) as alice:
        node.kill()
        alice.send(bytes(300_000))
        hasty.send("kept")
        with pytest.raises(PublishError, match=r"1 messages \(1 segments\) are not stored"):
            hasty.close()
        node.start()
    Channel(ROOM, "carol", relay=relay, state=tmp_path / "carol").close()
    with Channel(ROOM, "bob", relay=relay) as bob:
        found = [bob.receive(PATIENCE_S) for _ in range(2)]
    assert {each and each.message for each in found} == {bytes(300_000), b"kept"}
    with (
        pytest.raises(PublishError, match="does not carry"),
        Channel("/other/1/x", "bob", relay=relay) as lost,
    ):
        lost.send("nowhere")


def test_a_channel_repeats_only_what_was_not_handled(
    relay: Connection, topic: str, tmp_path: Path
) -> None:
    """As a subscriber does."""
    with Channel(topic, "alice", relay=relay) as alice:
        alice.send("a")
        alice.send("b")
    with (
        pytest.raises(ValueError, match="'a'"),
        Channel(topic, "bob", relay=relay, state=tmp_path) as bob,
    ):
        int(next(bob).message)
    for expected in (b"a", b"b"):
        with Channel(topic, "bob", relay=relay, state=tmp_path) as bob:
            assert next(bob).message == expected


@pytest.mark.parametrize("kind", ["subscriber", "channel"])
def test_only_the_receiver_acknowledges(
    relay: Connection, topic: str, tmp_path: Path, kind: str
) -> None:
    """Neither a close does, nor the end of the block in another thread."""
    opened: Any = partial(Client(relay).subscribe, topic, position=tmp_path / "position")
    if kind == "channel":
        opened = partial(Channel, topic, "bob", relay=relay, state=tmp_path)
    with Channel(topic, "alice", relay=relay) as alice:
        alice.send("a")
        alice.send("b")
    with closing(opened()) as reader:
        first = next(reader)
    with opened() as reader, ThreadPoolExecutor() as other:
        assert next(reader) == first
        other.submit(reader.close).result()
    with opened() as reader, ThreadPoolExecutor() as other:
        assert other.submit(reader.receive).result() == first
    with closing(opened()) as reader:
        assert next(reader) == first
        reader.ack()
    with opened() as reader:
        assert next(reader) != first


def test_only_the_receiving_task_acknowledges(
    relay: Connection, topic: str, tmp_path: Path
) -> None:
    """A worker may have been cancelled with the message in its hands."""
    publish(relay, topic, "ab")
    client = AsyncClient(relay)
    opened = partial(client.subscribe, topic, position=tmp_path / "position")

    async def program() -> None:
        await client
        async with opened() as subscriber, anyio.create_task_group() as tasks:
            tasks.start_soon(subscriber.receive)
        for expected in "ab":
            async with opened() as subscriber:
                assert (await anext(subscriber)).text == expected
        await client.aclose()

    anyio.run(program)


def test_dead_lanes_give_way(node: Any, tmp_path: Path) -> None:
    """At opening and later; a lane that wakes repeats nothing, though the relay forgot it."""
    relay = started(node, gateway={"subscription_lanes_max": 3})
    file = tmp_path / "position"
    for letter in "old":
        publish(relay, ROOM, letter)
    with (
        Client(relay) as seldom,
        Client(relay) as client,
        client.subscribe(ROOM, position=file, start="latest") as subscriber,
    ):
        seldom.publish(ROOM, "1")
        assert take(subscriber, 1) == "1"
        for letter in "abcdefghijklmnop":
            publish(relay, ROOM, letter)
            assert take(subscriber, 1) == letter
        seldom.publish(ROOM, "2")
        assert take(subscriber, 1) == "2"
    publish(relay, ROOM, "z")
    with Client(relay) as client, client.subscribe(ROOM, position=file) as subscriber:
        assert take(subscriber, 1) == "z"


def test_more_positions_than_a_relay_takes(relay: Connection, topic: str, tmp_path: Path) -> None:
    """The newest are named, the others hold all the same, and the file is pruned."""
    with Client(relay) as publisher:
        for letter in "ab":
            publisher.send(topic, letter)
    file, parent, lane = (
        tmp_path / "position",
        topic_namespace(topic).hex(),
        publisher.lane(topic).hex(),
    )
    dead = [f"{n:040x}" for n in range(9000)]
    positions = {parent: 0} | dict.fromkeys([*dead[:4000], lane, *dead[4000:]], 1)
    file.write_text(json.dumps({"namespace": parent, "positions": positions, "gaps": []}))
    config = SubscriberConfig(lanes_max=8192)
    with (
        Client(relay) as client,
        client.subscribe(topic, position=file, start="latest", config=config) as subscriber,
    ):
        assert take(subscriber, 1) == "b"
    assert list(json.loads(file.read_text())["positions"]) == [parent, *dead[-8190:], lane]


def test_a_channel_that_only_sends_hears_acknowledgements(
    relay: Connection, topic: str, monkeypatch: pytest.MonkeyPatch, eventually: Any
) -> None:
    """Its own events do not pile up behind a message that nobody takes."""
    small = partial(create_reliable_channel, config=ChannelConfig(events_max=6))
    monkeypatch.setattr("luxrelay.channel.runtime.application.create_reliable_channel", small)
    with Channel(topic, "alice", relay=relay, wait_s=20) as alice:
        with Channel(topic, "bob", relay=relay) as bob:
            bob.send("unread")
            eventually(lambda: alice._inner._activity._offered)
            for n in range(8):
                alice.send(str(n))
                alice.flush()
                assert int(next(bob).message) == n
        alice.flush(acknowledged=True)
        assert next(alice).message == b"unread"
