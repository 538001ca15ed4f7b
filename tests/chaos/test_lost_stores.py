"""Relays lose their stores or come back from older copies, while real clients publish and read."""

import random
import shutil
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from ports import held_port

from luxrelay import Client, connect
from luxrelay.bus import topic_namespace
from luxrelay.client import Gap, Query, SubscriberConfig
from luxrelay.node.core.access.tokens import TokenFile

pytestmark = [pytest.mark.slow, pytest.mark.chaos, pytest.mark.usefixtures("open_relays")]
TOPIC = "/chat/1/room"
PATIENCE_S = 180


class Relay:
    """A relay that comes back at the same addresses."""

    def __init__(self, node, peers):
        self.node, self.store, self.copy = node, node.folder / "data/store", node.folder / "copy"
        gateway = f"127.0.0.1:{held_port()}"
        node.sections["gateway"] = {"listen": gateway, "admin_listen": "", "gap_wait_ms": 500}
        node.sections["gossip"]["listen"] = [f"/ip4/127.0.0.1/tcp/{held_port()}"]
        node.sections["gossip"]["peers"] = [peer.at.gossip[0] for peer in peers]
        node.sections["sync"]["reconcile_interval_ms"] = 1_000
        self.at = node.start()
        tokens = TokenFile(node.folder / "data", 10)
        token = tokens.new("app", ["publish", "read"], time.time_ns() // 1_000_000)[0]
        self.relay = connect(self.at.gateway, token, connect_s=PATIENCE_S)
        node.stop()
        node.start()

    def back_up(self):
        """Copy the store between a stop and a start."""
        self.node.stop()
        shutil.copytree(self.store, self.copy)
        self.node.start()

    def crash(self, *, restored):
        """Kill it; its store is then gone, or the copy."""
        self.node.kill()
        shutil.rmtree(self.store)
        if restored:
            shutil.copytree(self.copy, self.store)

    def payloads(self):
        """Return what it holds."""
        with self.relay.client() as client:
            lanes = [head.namespace_id for head in client.heads(topic_namespace(TOPIC))]
            return {x.blob for lane in lanes for x in client.messages(Query(namespace_id=lane))}


class Sender:
    """Publishes with one key file, in runs of a few messages, each at any of the relays."""

    def __init__(self, key, relays, rng):
        self._key, self._relays, self._rng = key, relays, rng
        self.acknowledged = {}
        """Payload to lane and sequence."""

    def run(self, stop):
        """Publish until told to stop, and once more, so that no loss is at the end of the lane."""
        last = False
        while not last:
            last = stop.is_set()
            relay = self._rng.choice(self._relays).relay
            with Client(relay, key=self._key) as publisher:
                for _ in range(self._rng.randint(1, 30)):
                    payload = f"{self._key.stem} {len(self.acknowledged)}".encode()
                    publisher.publish(TOPIC, payload)
                    self.acknowledged[payload] = publisher.lane(TOPIC), publisher.stats.last_seq
                    stop.wait(0.05)


class Reader:
    """A subscriber with a position file, which may be closed and opened again."""

    def __init__(self, relay, position):
        self._relay, self._position = relay.relay, position
        self.delivered, self._gaps = [], []

    def run(self, stop):
        """Read until told to stop."""
        config = SubscriberConfig(save_every=100, refill_s=0.5)
        with (
            Client(self._relay) as client,
            client.subscribe(
                TOPIC, position=self._position, on_event=self._note, config=config
            ) as subscriber,
        ):
            while not stop.is_set():
                if (message := subscriber.receive(0.1)) is not None:
                    self.delivered.append(message.payload)

    def _note(self, event):
        if isinstance(event, Gap):
            self._gaps.append(event)

    def unaccounted(self, acknowledged, held):
        """Return what is neither delivered nor, if no relay holds it, in a reported gap."""
        delivered, gaps = set(self.delivered), list(self._gaps)
        return [
            payload
            for payload, (lane, seq) in acknowledged.items()
            if payload not in delivered
            and (
                payload in held
                or not any(x.namespace_id == lane and x.first <= seq <= x.last for x in gaps)
            )
        ]


@pytest.mark.parametrize("seed", [1])
@pytest.mark.long
def test_every_acknowledged_message_is_delivered_or_in_a_gap(  # noqa: C901 - one scenario
    new_node, eventually, tmp_path, seed
):
    """Each relay in turn, and once all together; the first relay names no peer."""
    rng, relays = random.Random(seed), []
    for name in ("one", "two", "three"):
        relays.append(Relay(new_node(name), relays))
    senders = [Sender(tmp_path / f"{n}.pem", relays, random.Random(rng.random())) for n in "abc"]
    readers = [Reader(relay, tmp_path / f"position{n}") for n, relay in enumerate(relays)]
    away = Reader(rng.choice(relays), tmp_path / "away")
    stop_sending, stop_reading, leave = (threading.Event() for _ in range(3))

    with ThreadPoolExecutor(8) as pool, ExitStack() as stack:
        for event in (stop_sending, stop_reading, leave):
            stack.callback(event.set)
        sending = [pool.submit(sender.run, stop_sending) for sender in senders]
        reading = [pool.submit(reader.run, stop_reading) for reader in readers]
        leaving = pool.submit(away.run, leave)

        def wait_for(condition):
            def look():
                for job in (*sending, *reading):
                    assert not job.done() or job.result() is None
                return condition()

            eventually(look, PATIENCE_S, every_s=0.5)

        def load():
            goals = [len(sender.acknowledged) + rng.randint(10, 25) for sender in senders]
            for sender, goal in zip(senders, goals, strict=True):
                wait_for(lambda: len(sender.acknowledged) >= goal)  # noqa: B023

        for relay in relays:
            load()
            relay.back_up()
        leave.set()
        leaving.result(PATIENCE_S)

        faults = [[relay] for relay in rng.sample(relays, 3)]
        faults.insert(rng.randrange(3), relays)
        for number, victims in enumerate(faults):
            load()
            for victim in victims:
                victim.crash(restored=rng.random() < 0.5 if victims is relays else number % 2)
            survived = set().union(*(x.payloads() for x in relays if x not in victims))
            for victim in rng.sample(victims, len(victims)):
                victim.node.start()
            wait_for(lambda: all(survived <= relay.payloads() for relay in relays))  # noqa: B023

        stop_sending.set()
        for job in sending:
            job.result(PATIENCE_S)
        acknowledged = {k: v for sender in senders for k, v in sender.acknowledged.items()}
        held = set().union(*(relay.payloads() for relay in relays))
        readers += [away, Reader(rng.choice(relays), tmp_path / "newcomer")]
        reading += [pool.submit(reader.run, stop_reading) for reader in readers[-2:]]
        wait_for(lambda: not any(reader.unaccounted(acknowledged, held) for reader in readers))

    assert acknowledged.keys() - held, "some messages are lost for good, or no gap was tested"
    assert max(Counter(acknowledged.values()).values()) == 1, "a sequence was acknowledged twice"
    for reader in readers:
        assert [x for x, count in Counter(reader.delivered).items() if count > 1] == []
