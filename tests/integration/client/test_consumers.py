"""A subscriber that commits batches, and the status that a readiness probe reads."""

import pickle
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime

import anyio
import pytest
from ports import held_port

from luxrelay import AsyncClient, Client, connect
from luxrelay.client import PublisherConfig
from luxrelay.client.core.subscriptions import acks
from luxrelay.errors import ClientArgumentError, PublishError
from luxrelay.node.core.access.tokens import TokenFile

from .conftest import PATIENCE_S, ROOM, now_ms, numbered, started
from .test_client import taken

pytestmark = pytest.mark.slow


def fill(relay, topic, count, **options):
    with Client(relay, **options) as client:
        for each in numbered(count):
            client.send(topic, each)


def after_a_kill(relay, file, **scope):
    """Return the number of the first message that a run gets with the file as it is now."""
    (copy := file.with_name("copy")).write_bytes(file.read_bytes())
    with Client(relay) as client, client.subscribe(position=copy, **scope) as again:
        return int(again.receive(PATIENCE_S).payload[1:])


@pytest.mark.parametrize("kind", ["topics", "pattern"])
def test_only_a_committed_batch_is_not_repeated(relay, topic, tmp_path, kind):
    fill(relay, f"{topic}/a", 200)
    file, scope = tmp_path / "position", {kind: f"{topic}/{'a' if kind == 'topics' else '*'}"}
    with (
        Client(relay) as client,
        client.subscribe(position=file, ack="explicit", **scope) as reader,
    ):
        taken(reader, 100)
        assert after_a_kill(relay, file, **scope) == 0
        reader.ack()
        taken(reader, 100)
        assert reader.receive(0.1) is None
        assert after_a_kill(relay, file, **scope) == 100
    assert after_a_kill(relay, file, **scope) == 100


def test_the_position_stops_before_the_first_unacknowledged_message(relay, topic, tmp_path):
    fill(relay, topic, 41)
    with Client(relay) as client, ThreadPoolExecutor(4) as pool:
        reader = client.subscribe(topic, position=(file := tmp_path / "position"), ack="explicit")
        slow = (batch := taken(reader, 40)).pop(7)
        list(pool.map(lambda each: each.ack(), [*reversed(batch), batch[0]]))
        reader.flush()
        assert after_a_kill(relay, file, topics=topic) == 7
        slow.ack(wait=True)
        assert after_a_kill(relay, file, topics=topic) == 40
    assert pickle.loads(pickle.dumps(slow)).payload == slow.payload  # noqa: S301


def test_tasks_that_wait_together_acknowledge_only_their_own_messages(relay, topic, tmp_path):
    file, received = tmp_path / "position", []

    async def receive(reader):
        received.append(await reader.receive(PATIENCE_S))

    async def read():
        async with AsyncClient(relay) as client:
            reader = await client.subscribe(topic, position=file, ack="explicit")
            async with anyio.create_task_group() as tasks:
                for each in numbered(2):
                    tasks.start_soon(receive, reader)
                    await client.send(topic, each)
            received[1].ack()
            await client.publish(topic, numbered(3)[2])

    anyio.run(read)
    assert after_a_kill(relay, file, topics=topic) == 0


@pytest.mark.parametrize("singly", [False, True])
def test_the_limit_of_unacknowledged_messages_loses_none(relay, topic, monkeypatch, singly):
    monkeypatch.setattr(acks, "UNACKNOWLEDGED_MAX", 3)
    fill(relay, topic, 5)

    async def read():
        async with AsyncClient(relay) as client:
            reader = client.subscribe(topic, ack="explicit")
            batch = [await reader.receive(PATIENCE_S) for _ in range(3)]
            with pytest.raises(ClientArgumentError, match="not acknowledged"):
                await reader.receive(PATIENCE_S)
            await (batch[0] if singly else reader).ack()
            return [*batch, await reader.receive(PATIENCE_S)]

    assert [each.payload for each in anyio.run(read)] == numbered(4)


@pytest.mark.usefixtures("uncorrected_clock")
def test_the_lag_is_the_age_of_the_oldest_unhandled_message(relay, topic, eventually):
    fill(relay, topic, 2, config=PublisherConfig(clock_ms=lambda: now_ms() - 10_000))
    with Client(relay) as client:
        assert client.status(PATIENCE_S).lag_s is None
        with client.subscribe(topic) as reader:
            assert reader.status(PATIENCE_S).lag_s >= 10
            taken(reader, 2)
            assert client.status(PATIENCE_S).lag_s >= 10
            reader.ack()
            eventually(lambda: reader.status(PATIENCE_S).lag_s == 0)
        assert (reader.status().connected, client.status(PATIENCE_S).connected) == (False, True)
    assert client.status().reason == "it is not open"


@pytest.mark.usefixtures("uncorrected_clock")
def test_the_lag_counts_a_message_until_it_is_acknowledged(relay, topic, eventually):
    fill(relay, topic, 2, config=PublisherConfig(clock_ms=lambda: now_ms() - 10_000))
    with Client(relay) as client, client.subscribe(topic, ack="explicit") as reader:
        hung, finished = taken(reader, 2)
        finished.ack()
        assert reader.receive(0.1) is None
        assert reader.status(PATIENCE_S).lag_s >= 10
        hung.ack()
        eventually(lambda: reader.status(PATIENCE_S).lag_s == 0)


def test_a_status_with_a_timeout_of_none_reports_an_outage():
    with Client(f"127.0.0.1:{held_port()}", lazy=True) as client:
        assert not client.status(None).connected


def test_an_outage_shows_with_its_beginning_until_it_ends(node, eventually):
    relay = started(node, gossip={"carry": "open"})
    with Client(relay) as idle, Client(relay) as client:
        all_of = idle, client, client.subscribe(ROOM), client.subscribe(ROOM, group="workers")
        assert all(each.status(PATIENCE_S).connected for each in all_of)
        before = datetime.now(UTC).replace(microsecond=0)
        node.process.send_signal(signal.SIGSTOP)
        first = [each.status(0.1) for each in all_of]
        node.kill()
        assert all(not x.connected and x.reason and before <= x.disconnected_since for x in first)
        assert [x.status().disconnected_since for x in all_of] == [
            x.disconnected_since for x in first
        ]
        node.start()
        eventually(lambda: all(each.status().connected for each in all_of))


@pytest.mark.usefixtures("relay")
def test_one_relay_that_takes_the_token_is_enough(module_node, eventually):
    tokens = TokenFile(module_node.folder / "data", 10)
    token, made = tokens.new("probe", ("read",), now_ms())
    relays = connect([f"127.0.0.1:{held_port()}", module_node.sections["gateway"]["listen"]], token)
    with Client(relays, lazy=True) as client:
        assert client.status(PATIENCE_S).connected
        tokens.revoke(made.id)
        eventually(lambda: not client.status(PATIENCE_S).connected)


def test_a_forgotten_acknowledgement_gets_one_warning_and_a_batch_none(
    relay, topic, monkeypatch, caplog, eventually
):
    monkeypatch.setattr("luxrelay.client.core.subscriptions.ack_watch._OVERTAKEN_S", 0.2)
    fill(relay, topic, 3)
    with Client(relay) as client:
        batch, forgetful = (client.subscribe(topic, ack="explicit") for _ in range(2))
        taken(batch, 3)
        first, _, last = taken(forgetful, 3)
        first.ack()
        last.ack()
        eventually(lambda: caplog.messages)
        assert batch.receive(0.6) is None
    (warning,) = caplog.messages
    assert warning.startswith("message 2 of lane ")
    assert f"in {topic} has not been acknowledged" in warning


def test_a_message_that_is_never_acknowledged_gets_a_warning_by_the_retention(
    node, caplog, eventually
):
    relay = started(node, gossip={"carry": "open"}, store={"ttl_ms": 4000})
    with Client(relay) as client, client.subscribe(ROOM, ack="explicit") as reader:

        def forgotten():
            with suppress(PublishError):  # on a slow machine it may expire on its way
                client.publish(ROOM, "forgotten")
            return reader.receive(4)

        seq = eventually(forgotten).header.seq
        eventually(lambda: f"message {seq} of lane" in caplog.text)
