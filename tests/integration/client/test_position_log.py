"""A subscriber's position file: what survives a kill or a power cut, and what a message costs."""

import errno
import json
import os
import signal
import subprocess
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import accumulate

import pytest

from luxrelay import Client, LaneSigner, SigningKey
from luxrelay.base.os.files import DISK
from luxrelay.bus import topic_namespace
from luxrelay.client import Message, SubscriberConfig
from luxrelay.client.blocking.loop_thread import LoopThread
from luxrelay.client.core.reader.saved import HandledLane
from luxrelay.client.core.subscriptions.position import SubscriberPosition
from luxrelay.client.core.subscriptions.position_formats import load_position
from luxrelay.client.state.position_log import parse_log
from luxrelay.errors import ClientFileError

from .conftest import PATIENCE_S, now_ms, numbered

pytestmark = pytest.mark.slow
COUNT = 200


@pytest.fixture
def lane(relay, topic):
    """The topic's one lane, which has COUNT messages."""
    with Client(relay) as publisher:
        for payload in numbered(COUNT):
            publisher.send(topic, payload)
    return publisher.lane(topic)


@pytest.fixture
def file(tmp_path):
    return tmp_path / "position"


@pytest.fixture
def costs(monkeypatch):
    """Counts of writes, bytes written, syncs and thread hops; no sync comes by the clock."""
    counts = Counter()

    def count(owner, name):
        real = getattr(owner, name)

        def counted(*values):
            counts[name] += 1
            counts["bytes"] += len(values[1]) if name == "write" else 0
            return real(*values)

        monkeypatch.setattr(owner, name, counted)

    for owner, name in ((DISK, "write"), (DISK, "sync"), (LoopThread, "call")):
        count(owner, name)
    monkeypatch.setattr("luxrelay.client.state.position_log._SYNC_S", 3600)
    return counts


def saved(data):
    position = SubscriberPosition()
    load_position(position, *parse_log(data))
    return position


def read(subscriber, count):
    return [subscriber.receive(PATIENCE_S).payload for _ in range(count)]


def test_a_message_costs_one_append_and_a_batch_one_hop(
    relay, topic, lane, file, *, costs, eventually
):
    with Client(relay) as client, client.subscribe(topic, position=file) as subscriber:
        eventually(lambda: len(subscriber._inner._reader._queue) > COUNT)
        costs.clear()
        assert read(subscriber, COUNT) == numbered(COUNT)
        # All messages but the one in hand, and a new reader's first record of progress.
        assert (costs["write"], costs["sync"], costs["call"]) == (COUNT, 0, 1)
        subscriber.ack()
        subscriber.ack()
        assert (costs["write"], costs["sync"]) == (COUNT + 1, 1)
        assert saved(file.read_bytes()).lanes[lane].seq == COUNT
    assert costs["sync"] == 2


@pytest.mark.usefixtures("lane")
def test_the_bytes_of_a_message_do_not_depend_on_the_senders(relay, topic, tmp_path, costs):
    written = []
    for senders in (1, 3000):
        file, positions = tmp_path / str(senders), {f"{n:040x}": 1 for n in range(senders)}
        old = {"namespace": topic_namespace(topic).hex(), "positions": positions, "gaps": []}
        file.write_text(json.dumps(old, indent=2))  # version 1, as a person may have edited it
        with Client(relay) as client, client.subscribe(topic, position=file) as subscriber:
            costs.clear()
            read(subscriber, COUNT)
            written.append(costs["bytes"])
        assert positions.items() < json.loads(file.read_text())["positions"].items()
    assert 0 < written[0] == written[1]


@pytest.mark.usefixtures("lane")
def test_what_is_appended_is_synced_without_a_further_call(
    relay, topic, file, *, costs, monkeypatch, eventually
):
    monkeypatch.setattr("luxrelay.client.state.position_log._SYNC_S", 0.01)
    with Client(relay) as client, client.subscribe(topic, position=file) as subscriber:
        costs.clear()
        read(subscriber, 2)
        eventually(lambda: costs["sync"])


@pytest.mark.parametrize("every", [1, 3, 7])
def test_a_kill_after_any_message_repeats_what_save_every_allows(relay, topic, lane, file, every):
    config = SubscriberConfig(save_every=every, queue_max=10)
    with (
        Client(relay) as client,
        client.subscribe(topic, position=file, config=config) as subscriber,
    ):
        for handled in range(60):
            read(subscriber, 1)
            assert (
                saved(file.read_bytes()).lanes.get(lane, HandledLane(lane)).seq
                == handled - handled % every
            )


KILLED = """
import os, sys
from luxrelay import Client, connect
for message in Client(connect(*sys.argv[2:4])).subscribe(sys.argv[1], position=sys.argv[4]):
    if message.header.seq == 150:
        os.kill(os.getpid(), 9)
"""


@pytest.mark.usefixtures("lane")
def test_a_killed_process_repeats_only_its_last_message(relay, topic, file):
    words = [sys.executable, "-c", KILLED, topic, relay.url, relay.token, file]
    assert subprocess.run(words, check=False, timeout=PATIENCE_S).returncode == -signal.SIGKILL
    with Client(relay) as client, client.subscribe(topic, position=file) as subscriber:
        assert next(subscriber).header.seq == 150


@pytest.mark.long
def test_a_torn_log_repeats_and_never_skips(relay, topic, file):
    """Cut at every byte, or with a byte lost before intact lines; messages 2 and 3 come late."""
    signer = LaneSigner(SigningKey.generate(), topic_namespace(topic))
    a, b, c, d, e = (signer.sign(each, now_ms()) for each in numbered(5))
    with (
        relay.client() as client,
        Client(relay) as bus,
        bus.subscribe(topic, position=file) as subscriber,
    ):
        client.publish([a, d, e])
        order = [next(subscriber).header.seq for _ in range(3)]
        for late in (c, b):
            client.publish([late])
            order.append(next(subscriber).header.seq)
        subscriber.ack()
        whole = file.read_bytes()
    assert order == [1, 4, 5, 3, 2]

    def handled(data):
        position = saved(data)
        lane = position.lanes.get(signer.namespace_id, HandledLane(signer.namespace_id))
        missing = {n for first, last in lane.gaps for n in range(first, last + 1)}
        return set(range(1, lane.seq + 1)) - missing

    counts = set()
    for end in range(whole.index(b"\n") + 1, len(whole) + 1):
        damaged = (whole[:end] + b"\0" + whole[end + 1 :]).splitlines(keepends=True)
        for data in (whole[:end], *accumulate(damaged)):
            found = handled(data)
            assert found == set(order[: len(found)])
            counts.add(len(found))
    assert counts == set(range(6))
    assert not handled(whole.replace(b'"gaps": []', b'"gaps":  []'))  # records of another snapshot
    file.write_bytes(whole[:-5])
    with Client(relay) as bus, bus.subscribe(topic, position=file) as subscriber:
        assert next(subscriber).header.seq == 2


def test_the_log_is_compacted(relay, topic, lane, file, monkeypatch):
    monkeypatch.setattr("luxrelay.client.state.position_log._LOG_BYTES_MIN", 1000)
    config = SubscriberConfig(queue_max=10)
    with (
        Client(relay) as client,
        client.subscribe(topic, position=file, config=config) as subscriber,
    ):
        for handled in range(COUNT):
            read(subscriber, 1)
            snapshot, _, log = file.read_bytes().partition(b"\n")
            assert len(log) < 200 + max(1000, len(snapshot))
            assert saved(file.read_bytes()).lanes.get(lane, HandledLane(lane)).seq == handled


def test_a_full_disk_is_reported_and_loses_nothing(relay, topic, lane, file, monkeypatch):
    real, free = DISK.write, [10]

    def write(handle, data):
        if not free:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return real(handle, data[: free.pop()])

    with Client(relay) as client, client.subscribe(topic, position=file) as subscriber:
        found = read(subscriber, 3)
        with monkeypatch.context() as patch:
            patch.setattr(DISK, "write", write)
            for call in (subscriber.receive, subscriber.ack):
                with pytest.raises(ClientFileError, match="No space"):
                    call()
        assert saved(file.read_bytes()).lanes[lane].seq == 2
        assert found + read(subscriber, 3) == numbered(6)
        assert saved(file.read_bytes()).lanes[lane].seq == 5


def test_an_ack_replaces_a_deleted_file(relay, topic, lane, file):
    with Client(relay) as client, client.subscribe(topic, position=file) as subscriber:
        read(subscriber, 3)
        file.unlink()
        subscriber.ack()
        assert saved(file.read_bytes()).lanes[lane].seq == 3


@pytest.mark.usefixtures("lane")
def test_threads_that_share_a_subscriber_get_each_message_once(relay, topic, file):
    with (
        Client(relay) as client,
        client.subscribe(topic, position=file) as subscriber,
        ThreadPoolExecutor() as pool,
    ):
        parts = list(pool.map(lambda _: read(subscriber, COUNT // 4), range(4)))
    assert sorted(each for part in parts for each in part) == numbered(COUNT)


def test_a_signal_handler_may_call_the_subscriber_in_the_middle_of_an_append(
    relay, topic, lane, file, *, monkeypatch, eventually
):
    real, pending = DISK.write, []

    def write(handle, data):
        if pending:
            pending.pop()()
        return real(handle, data)

    monkeypatch.setattr(DISK, "write", write)
    with Client(relay) as client, client.subscribe(topic, position=file) as subscriber:
        eventually(lambda: len(subscriber._inner._reader._queue) > 5)
        found = read(subscriber, 2)
        pending.append(subscriber.ack)
        assert found + read(subscriber, 2) == numbered(4)
        pending.append(subscriber.close)
        assert subscriber.receive(PATIENCE_S) is None
    assert saved(file.read_bytes()).lanes[lane].seq == 3


@pytest.mark.usefixtures("lane")
def test_the_bytes_read_ahead_are_bounded(relay, topic, eventually):
    config = SubscriberConfig(queue_bytes_max=3 * len(numbered(1)[0]))
    with Client(relay) as client, client.subscribe(topic, config=config) as subscriber:
        queue = subscriber._inner._reader._queue
        queued = lambda: sum(isinstance(each, Message) for each in list(queue))  # noqa: E731
        for payload in numbered(10):
            eventually(lambda: queued() >= 3)
            assert queued() == 3
            assert next(subscriber).payload == payload
