"""A change feed from three processes at three relays, through the loss of its coordinator.

``LUXRELAY_CHAT_FILE`` names the chat messages, whose authors are the keys.
"""

import gzip
import json
import logging
import os
import random
import subprocess
import sys
import threading
from collections import Counter, defaultdict
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from forked import run_command
from tests.history.relays import Cluster, wait_for

from luxrelay import Client, Group, connect

TOPIC = "/chat/1/lines"
CHAT = Path(os.environ.get("LUXRELAY_CHAT_FILE", ""))
HOT = "a tenth of all"
SENDER = """
import json, sys
from luxrelay import Client, connect

with Client(connect(sys.argv[1], sys.argv[2])) as client:
    for line in sys.stdin:
        for number, key, text in json.loads(line):
            client.send(sys.argv[3], f"{number} {text}", key=key)
        client.flush()
        print(flush=True)
"""


class DirectCluster(Cluster):
    """Without the links that tests cut, since a busy key pays each hop for every job."""

    def _port(self, _source, site, listener):
        return super()._port(site, site, listener)


def generated():
    rng = random.Random(1)
    return [(f"author {rng.randrange(60)}", "") for _ in range(1500)]


def chat():
    with gzip.open(CHAT) as lines:
        return [(each["sender"], each["text"]) for each in map(json.loads, lines)]


def start_senders(cluster, stack):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    lines = ([sys.executable, "-c", SENDER, x.url, cluster.token, TOPIC] for x in cluster.relays)
    return [stack.enter_context(subprocess.Popen(each, **pipes)) for each in lines]


def send(senders, records):
    """The processes take turns, each when the records of the one before are acknowledged."""
    size = len(records) // 30
    for turn, first in enumerate(range(0, len(records), size)):
        sender = senders[turn % 3]
        print(json.dumps(records[first : first + size]), file=sender.stdin, flush=True)
        assert sender.stdout.readline()


class Workers:
    """Ten, each with a connection of its own."""

    def __init__(self, cluster, failing, stack):
        self.runs = []
        self.finished = set()
        self.failing = failing
        self.may_run = threading.Event()
        self.may_run.set()
        self._stop = threading.Event()
        urls = [relay.url for relay in cluster.relays]
        for number in range(10):
            relays = connect(urls[number % 3 :] + urls[: number % 3], cluster.token)
            thread = threading.Thread(target=self._work, args=[relays])
            thread.start()
            stack.callback(thread.join)
        stack.callback(self._stop.set)
        stack.callback(self.may_run.set)

    def _work(self, relays):
        group = Group("readers", ordered="key", max_attempts=3)
        with Client(relays) as client:
            client.work(TOPIC, self._handle, group=group, retry_delays_s=[0.01], stop=self._stop)

    def _handle(self, job):
        self.may_run.wait()
        number = int(job.text.partition(" ")[0])
        self.runs.append((job.key, number, job.attempt, job.late))
        if job.key == self.failing:
            raise ValueError("this key always fails")
        self.finished.add(number)


def coordinator_of(cluster):
    (group,) = cluster.relays[0].get("/v1/groups")["groups"]
    return next(x for x in cluster.relays if x.get("/v1/limits")["peerId"] == group["coordinator"])


@pytest.mark.parametrize(
    "source",
    [
        pytest.param(generated, marks=pytest.mark.slow),
        pytest.param(
            chat,
            marks=[
                pytest.mark.long,
                pytest.mark.skipif(not CHAT.is_file(), reason="LUXRELAY_CHAT_FILE names no file"),
            ],
        ),
    ],
)
def test_every_other_key_is_complete_and_in_order(source, tmp_path, caplog):
    caplog.set_level(logging.CRITICAL, "luxrelay.client")
    records = [(n, key if n % 10 else HOT, text) for n, (key, text) in enumerate(source())]
    failing = Counter(key for _, key, _ in records[: len(records) // 8]).most_common(2)[1][0]
    expected = defaultdict(list)
    for number, key, _ in records:
        expected[key].append(number)
    others = len(records) - len(expected[failing])
    patience_s = 120 + len(records) // 100

    with ExitStack() as stack:
        cluster = DirectCluster(tmp_path / "cluster", [TOPIC, f"{TOPIC}/dead-letters"])
        for relay in cluster.relays:  # on a busy machine a copy can take longer than the default
            relay.set("gateway", gap_wait_ms=30_000)
        stack.enter_context(closing(cluster)).start()
        workers = Workers(cluster, failing, stack)
        senders = start_senders(cluster, stack)
        send(senders, records[: len(records) // 2])
        wait_for(lambda: cluster.relays[0].get("/v1/groups")["groups"][0]["parkedKeys"], "a park")
        lost = coordinator_of(cluster)
        workers.may_run.clear()
        send(senders, records[len(records) // 2 :])
        workers.may_run.set()
        wait_for(lambda: len(workers.finished) > 0.6 * others, "the backlog", patience_s, 0.01)
        before_loss = len(workers.runs)
        lost.end()
        wait_for(lambda: len(workers.finished) == others, "all other keys", patience_s)

        left = next(relay for relay in cluster.relays if relay is not lost)
        wait_for(lambda: left.get("/v1/groups")["groups"][0]["lag"] < len(expected[failing]), "lag")
        assert [x["key"] for x in left.get("/v1/groups")["groups"][0]["parked"]] == [failing]
        runs = list(workers.runs)
        workers.failing = None
        words = "--all", "--gateway", left.url
        retry = run_command(
            "group", "retry", TOPIC, *words, variables={"LUXRELAY_TOKEN": cluster.token}
        )
        assert retry.returncode == 0, retry.stderr
        wait_for(lambda: len(workers.finished) == len(records), "the parked key", patience_s)

    assert {number for key, number, *_ in runs if key == failing} == {expected[failing][0]}
    firsts = defaultdict(dict)
    repeats = 0
    late_firsts = []
    for at, (key, number, attempt, late) in enumerate(workers.runs):
        if number in firsts[key] and key != failing:
            repeats += 1
            assert at >= before_loss
            assert attempt > 1
        elif late:
            late_firsts.append((at, key, number, attempt))
        firsts[key][number] = None
    assert {key: list(numbers) for key, numbers in firsts.items()} == expected
    print(f"{len(records)} records of {len(expected)} keys; {before_loss} ran before the loss")
    print(f"{repeats} repeats; {len(expected[failing])} records of the parked key")
    assert not late_firsts, (len(late_firsts), late_firsts[:3])
