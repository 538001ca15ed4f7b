"""Random histories of a stream: a liar, late messages, kills, refused tokens and dead relays.

``LUXRELAY_SOURCE_HISTORIES`` is their number. No JVM runs.
"""

import json
import os
from contextlib import ExitStack
from copy import deepcopy
from random import Random

import grpc
import pytest
from lying_sync_port import LIES, LyingSyncPort
from planned_stream import rows

from luxrelay.archive.source._planning.older_stream import OlderStreamReader
from luxrelay.errors import ArchiveError, SyncRemoteError, SyncUnreachableError

from .test_source_beside_liar import PATIENCE_MS, SELECTIONS, A, B, said, world  # noqa: F401

pytestmark = pytest.mark.slow
LIMITS = [{}, {"maxRowsPerTrigger": 2}, {"maxBytesPerTrigger": 600}]
LAST = 8


class Driver:
    """Spark's driver: it logs the end of a batch, runs it, and commits it."""

    def __init__(self, stream):
        self.stream, self.logged, self.found, self.reader = stream, stream.offset, [], None

    def start(self, *, older):
        reader = self.stream.reader()
        self.reader = OlderStreamReader(reader) if older else reader
        self.reader.partitions(self.logged, self.logged)

    def plan(self):
        """Return whether there is a batch to run."""
        if self.logged == self.stream.offset:
            is_older = isinstance(self.reader, OlderStreamReader)
            given = () if is_older else (self.logged, self.reader.getDefaultReadLimit())
            self.logged = json.loads(json.dumps(self.reader.latestOffset(*given)))
        return self.logged != self.stream.offset

    def run(self):
        for _ in range(100):
            if not self.plan():
                return
            self.found += rows(self.reader, self.reader.partitions(self.stream.offset, self.logged))
            self.stream.offset = self.logged
        raise AssertionError(f"the batches have no end: {self.logged}")


def remember_answers(port, relay):
    """Spare a relay the questions that it has answered; each change moves its clock."""
    ask, answers = port.ask, {}

    def ask_once(name, request):
        if (key := (relay.now_ms, name, request.SerializeToString())) not in answers:
            answers[key] = ask(name, request)
        return deepcopy(answers[key])

    port.ask = ask_once


@pytest.fixture
def port(world, monkeypatch):  # noqa: F811
    """A port of the honest relay, which may be dead or refuse the token."""
    with LyingSyncPort(world.honest.address) as made, ExitStack() as stack:
        remember_answers(made, world.honest)
        remember_answers(world.liar, world.behind)
        # The source connects for each question, over a hundred times in a history.
        connect, channels = grpc.insecure_channel, {}

        def shared(address, *more, **named):
            if address not in channels:
                channels[address] = stack.enter_context(connect(address, *more, **named))
                channels[address].close = lambda: None
            return channels[address]

        monkeypatch.setattr(grpc, "insecure_channel", shared)
        yield made


@pytest.mark.parametrize("seed", range(int(os.environ.get("LUXRELAY_SOURCE_HISTORIES", "6"))))
def test_any_history_gives_each_message_once(world, port, seed, caplog):  # noqa: F811
    rng = Random(seed)
    more = rng.choice(SELECTIONS) | rng.choice(LIMITS) | {"readMode": rng.choice(["all", "any"])}
    listed = ",".join(rng.sample([port.address, world.liar.address], 2))
    driver = Driver(stream := world.begun(relays=listed, outageTimeoutMs=0, **more))
    sent, under_way = [], []
    for seq in range(3, LAST + 1):
        for topic in (A, B):
            # The copies of a message have one timestamp, however late they come.
            under_way += [(x, topic, seq, world.honest.signed_ms) for x in world.relays]
            sent += said(topic, seq)
        rng.shuffle(under_way)
        # A driver takes longer to restart than a message to reach the other relay.
        all_arrive = seq == LAST or driver.logged != stream.offset
        while under_way and (all_arrive or rng.random() < 0.8):
            relay, topic, number, relay.signed_ms = under_way.pop()
            world.publish(topic, number, at=[relay])
        world.wait(rng.choice([1, PATIENCE_MS]))
        world.lie(*(lies := rng.sample(sorted(LIES), rng.randrange(4))))
        fault = rng.choice([None] * 6 + ["unavailable", "refuses the token"])
        port.lies, kill = [LIES[fault]] if fault else [], rng.random()
        print(seq, lies, fault, f"{kill:.2f}", driver.logged)
        if driver.reader is None:
            driver.start(older=rng.random() < 0.5)
        try:
            driver.plan() if kill < 0.25 else driver.run()
        except (SyncUnreachableError, SyncRemoteError, ArchiveError):
            assert fault, "only the absence of the honest relay may fail a query"
            kill = 0
        if kill >= 0.25:
            assert (port.address in stream.status.away) == bool(fault)
            assert (port.address in stream.status.refused) == (fault == "refuses the token")
        if kill < 0.45:
            driver.reader = None
    port.lies = []
    driver.start(older=False)
    driver.run()

    assert sorted(driver.found) == sorted(sent), json.dumps(stream.offset)
    assert (stream.position.lost, stream.position.missed) == (0, None)
    assert f"relay {port.address} has served" not in caplog.text
