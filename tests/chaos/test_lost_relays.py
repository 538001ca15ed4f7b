"""Three relays and two replicas under load; each in turn is killed and loses its data folder."""

import json
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from clusters import Cluster  # in tests/support

from luxrelay import Client, connect
from luxrelay.bus import topic_namespace
from luxrelay.bus.records.pack import rows_of
from luxrelay.cli.main import main
from luxrelay.client import PublisherConfig, Query

pytestmark = [pytest.mark.slow, pytest.mark.chaos]
TOPIC = "/chat/1/room"
PATIENCE_S = 180


def publish(relays, name, acknowledged, bursts, stop, *, burst, size):
    """Send the bursts that a semaphore grants, back to back; return the counts."""
    config = PublisherConfig(wait_s=PATIENCE_S)
    with Client(relays, replicas=2, config=config) as publisher:
        while not stop.is_set():
            if not bursts.acquire(timeout=0.05):
                continue
            numbers = range(len(acknowledged), len(acknowledged) + burst)
            payloads = [f"{name} {number} ".encode().ljust(size, b".") for number in numbers]
            for payload in payloads:
                publisher.send(TOPIC, payload)
            publisher.flush()
            acknowledged += payloads
    return publisher.stats


def read(relays, delivered, stop):
    """Collect payloads until told to stop."""
    with Client(relays) as client, client.subscribe(TOPIC) as subscriber:
        while not stop.is_set():
            if message := subscriber.receive(0.1):
                delivered.append(message.payload)


def signed(url, token):
    """Return the signed messages that one relay has."""
    with connect(url, token).client() as client:
        lanes = [head.namespace_id for head in client.heads(topic_namespace(TOPIC))]
        return [x for lane in lanes for x in client.messages(Query(namespace_id=lane))]


def stored(url, token):
    """Return the payloads that one relay has, also those in packs."""
    blobs = (each.blob or b"" for each in signed(url, token))
    return Counter(payload for x in blobs for payload, _ in rows_of(x) or [(x, b"")])


@pytest.mark.parametrize(
    ("loads", "turns"),
    [
        pytest.param([(8, 100)], 3, id="short"),
        pytest.param([(100, 100), (1, 100), (1, 70_000)], 4, id="long", marks=pytest.mark.long),
    ],
)
def test_no_acknowledged_message_is_lost(tmp_path, capsys, eventually, loads, turns):
    """Clients start at the first relay and take the next, so each kill hits the one in use."""
    folder = tmp_path / "cluster"
    assert main(["cluster", "init", "--topic", TOPIC, "--out", str(folder), "--json"]) == 0
    said = json.loads(capsys.readouterr().out)
    token = Path(said["tokenFile"]).read_text().strip()
    acknowledged, delivered = [[] for _ in loads], []
    bursts = [threading.Semaphore(0) for _ in loads]  # or the work would grow on a slow machine
    stop_sending, stop_reading = threading.Event(), threading.Event()

    with closing(Cluster(folder)) as cluster, ThreadPoolExecutor(4) as pool, ExitStack() as stack:
        stack.callback(stop_sending.set)
        stack.callback(stop_reading.set)
        urls = [cluster.moved(each["gateway"]) for each in said["relays"]]
        relays = connect(urls, token, connect_s=PATIENCE_S)
        cluster.start(1, 2, 3)
        reading = pool.submit(read, relays, delivered, stop_reading)
        sending = [
            pool.submit(
                publish, relays, n, acknowledged[n], bursts[n], stop_sending, burst=burst, size=size
            )
            for n, (burst, size) in enumerate(loads)
        ]

        def wait_for(condition, every_s=0.05):
            def look():
                for job in (reading, *sending):
                    assert not job.done() or job.result()
                return condition()

            eventually(look, PATIENCE_S, every_s=every_s)

        def all_acknowledged():
            return Counter(payload for each in acknowledged for payload in list(each))

        def publishers_go_on():
            goals = [
                len(each) + 3 * burst for each, (burst, _) in zip(acknowledged, loads, strict=True)
            ]
            for each in bursts:
                each.release(10)  # the rest is under way during what follows
            wait_for(
                lambda: all(len(a) >= goal for a, goal in zip(acknowledged, goals, strict=True))
            )

        def has(url, payloads):
            wait_for(lambda: payloads <= stored(url, token), every_s=1)

        for turn in range(turns):
            publishers_go_on()
            cluster.destroy(turn % 3 + 1)
            publishers_go_on()
            before_the_restart = all_acknowledged()
            wait_for(lambda: before_the_restart <= Counter(delivered))  # noqa: B023
            cluster.start(turn % 3 + 1)
            has(urls[turn % 3], before_the_restart)  # so that each has two copies again

        stop_sending.set()
        counts = [job.result(PATIENCE_S) for job in sending]
        everything = all_acknowledged()
        for url in urls:
            has(url, everything)
            assert stored(url, token) == everything
        sequences = len(signed(urls[0], token))
        wait_for(lambda: everything <= Counter(delivered))
        stop_reading.set()
        reading.result(PATIENCE_S)

    assert Counter(delivered) == everything
    assert [each.stored for each in counts] == list(map(len, acknowledged))
    assert sum(each.last_seq for each in counts) == sequences
