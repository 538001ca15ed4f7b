"""Three workers of a group handle 3,000 orders while workers and relays are killed."""

import json
import signal
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from clusters import Cluster  # in tests/support

from luxrelay import Client, DeadLetter, connect
from luxrelay.cli.main import main
from luxrelay.client import PublisherConfig

pytestmark = [pytest.mark.slow, pytest.mark.chaos, pytest.mark.long]
TOPIC = "/shop/1/orders"
DEAD = f"{TOPIC}/dead-letters"
ORDERS = [f"order-{number}" for number in range(3000)]
PATIENCE_S = 300
WORKER = """
import os, signal, sys, time
from luxrelay import Client, Group, connect

journal, urls, token, failover_s = sys.argv[1:]
journal = os.open(journal, os.O_WRONLY | os.O_APPEND)
relays = connect(urls, token, connect_s=300, failover_s=float(failover_s))
group = Group("billing", max_attempts=3)
with Client(relays).subscribe("/shop/1/orders", group=group, ack="next") as orders:
    for order in orders:
        os.write(journal, b"took %b\\n" % order.payload)
        if order.text == "poison":
            os.kill(os.getpid(), signal.SIGKILL)
        time.sleep(0.002)
        os.write(journal, b"handled %b\\n" % order.payload)
        orders.ack()
        os.write(journal, b"acknowledged %b\\n" % order.payload)
"""


class Workers:
    """Three processes under a supervisor; all append to one journal, which gives the order."""

    def __init__(self, journal, *arguments):
        journal.touch()
        self._journal = journal
        self._command = [sys.executable, "-c", WORKER, journal, *map(str, arguments)]
        self._running = [subprocess.Popen(self._command) for _ in range(3)]

    def entries(self):
        """Restart the workers that were killed; return the journal as pairs of step and order."""
        for number, process in enumerate(self._running):
            if process.poll() is not None:
                assert process.returncode == -signal.SIGKILL
                self._running[number] = subprocess.Popen(self._command)
        return [tuple(line.split()) for line in self._journal.read_text().split("\n")[:-1]]

    def count(self, step):
        return Counter(order for each, order in self.entries() if each == step)

    def kill(self, number):
        self._running[number].kill()

    def close(self):
        for process in self._running:
            process.kill()
            process.wait()


@pytest.fixture
def shop(tmp_path, capsys, eventually):
    """Start relays and workers, and publish the orders with a poison message among them."""
    with ExitStack() as stack:

        def start(count):
            folder, topics = tmp_path / "cluster", ["--topic", TOPIC, "--topic", DEAD]
            assert main(["cluster", "init", *topics, "--out", str(folder), "--json"]) == 0
            said = json.loads(capsys.readouterr().out)
            token = Path(said["tokenFile"]).read_text().strip()
            cluster = stack.enter_context(closing(Cluster(folder)))
            urls = ",".join(cluster.moved(each["gateway"]) for each in said["relays"][:count])
            cluster.start(*range(1, count + 1))
            relays = connect(urls, token, connect_s=PATIENCE_S)
            config = PublisherConfig(wait_s=PATIENCE_S)
            with Client(relays, replicas=count, config=config) as publisher:
                for order in (*ORDERS[:2000], "poison", *ORDERS[2000:]):
                    publisher.send(TOPIC, order)
            workers = stack.enter_context(closing(Workers(tmp_path / "journal", urls, token, 1)))

            def after(handled):
                eventually(
                    lambda: len(workers.count("handled")) >= handled, PATIENCE_S, every_s=0.1
                )

            return cluster, relays, workers, after

        yield start


def dead_letter(relays, workers, eventually):
    with Client(relays).subscribe(DEAD) as letters:
        message = eventually(lambda: workers.entries() and letters.receive(0.2), PATIENCE_S)
    return DeadLetter.decode(message.payload)


def test_only_unacknowledged_orders_are_handled_twice(shop, eventually):
    cluster, relays, workers, after = shop(1)
    for turn, handled in enumerate(range(400, 2800, 400)):
        after(handled)
        if turn % 2:
            cluster.kill(1)
            cluster.start(1)
        else:
            workers.kill(turn // 2)
    after(len(ORDERS))
    letter = dead_letter(relays, workers, eventually)

    assert (letter.payload, letter.reason, letter.group) == (b"poison", "disconnect", "billing")
    assert letter.attempts >= 3
    assert workers.count("handled").keys() == set(ORDERS)
    acknowledged = set()
    for step, order in workers.entries():
        assert step != "took" or order not in acknowledged
        acknowledged |= {order} if step == "acknowledged" else set()
    twice = workers.count("handled").total() - len(ORDERS)
    print(f"{twice} orders were handled twice; the poison had {letter.attempts} attempts")
    assert twice <= 3 + 3 * 3, "one for each killed worker, and one a worker for each killed relay"


def test_no_order_is_skipped_when_the_first_relay_loses_its_folder(shop, eventually):
    cluster, relays, workers, after = shop(2)
    after(500)
    workers.kill(0)
    after(1000)
    cluster.destroy(1)
    after(1500)
    workers.kill(1)
    cluster.start(1)
    after(len(ORDERS))

    assert workers.count("handled").keys() == set(ORDERS)
    assert dead_letter(relays, workers, eventually).payload == b"poison"
    print(f"{workers.count('handled').total() - len(ORDERS)} orders were repeated")
