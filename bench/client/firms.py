"""A topic that two firms share, beside a private topic of one of them and beside Kafka.

Each firm runs one relay with generated files, and no client has an option but its signing key. A
loop of ``send`` gives each record a record key. A subscriber and a worker then take the records: at
the partner, or for the private topic at the sender's relay. `listed` has a policy that lists its
writers. The topics take turns in each round, and a row is the round with the median ratio.

In `across`, the partner's subscriber reads while the records are sent, and the time ends with its
last record. Kafka does the same with one broker for each firm and MirrorMaker 2 between them, after
a round that warms its JVMs. Only one system runs at a time.

Prints one JSON line a result; its ratio is the topic's rate over the private topic's, or Kafka's.
Usage: ``python -m bench.client.firms [SHAPE ...] [--rounds 3] [--scale 1] [--alone]``
"""

import json
import math
import os
import subprocess
import sys
import tempfile
import time
from argparse import Namespace
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path
from statistics import median_low
from typing import Any, NamedTuple

from bench.client.packs import compared, two_digits
from bench.client.records import Shape
from bench.network.consortium import command, network
from bench.support import peers_kafka
from bench.support.last_release import ROOT
from bench.support.rounds import median_round, spread
from bench.support.systems import WAIT_S, parse_options
from bench.support.trees import PROGRAM, hear, tell
from luxrelay import Client
from luxrelay.node.folder import read_runtime

TOPICS = {"private": "/own/orders", "shared": "/bench/open", "listed": "/bench/listed"}
ACROSS = "across"
ROLES = {"send": "sending", "read": "reading", "work": "a group"}
RECORDS = 200_000
AIM = 0.5


class Firms(NamedTuple):
    """The running relays; the first is the sender's."""

    folder: Path
    gateways: list[str]

    @property
    def token(self) -> str:
        """The token of applications, which both relays take."""
        return (self.folder / "app.token").read_text().strip()

    def list_writer(self, topic: str) -> None:
        """Give both firms a policy by which only the sender may write to a topic."""
        key = self.folder / "sender.pem"
        with Client(self.gateways[0], self.token, key=key) as client:
            sender = {"type": "wallet", "value": f"0x{client.sender}"}
        rules = json.dumps({"owner": sender, "writers": {"mode": "allowlist", "list": [sender]}})
        signed = command(
            "policy", "sign", rules, "--key", key, "--network=devnet", "--topic", topic
        )
        (file := self.folder / "listed.policy").write_text(signed)
        files = "--key", self.folder / "operator.key", "--token-file", self.folder / "app.token"
        for gateway in self.gateways:
            command("policy", "publish", file, "--topic", topic, "--gateway", gateway, *files)

    def rate(self, topic: str, records: int, *roles: str) -> float:
        """Return the records a second of one client for each role."""
        return rate_of(["-P", str(PROGRAM)], [self._job(x, topic, records) for x in roles])

    def _job(self, role: str, topic: str, records: int) -> dict[str, Any]:
        is_at_home = role == "send" or topic.startswith(TOPICS["private"])
        return Shape(records, "key")._asdict() | {
            "relays": [self.gateways[0 if is_at_home else 1]],
            "token": self.token,
            "topic": topic,
            "role": role,
            "key_file": str(self.folder / "sender.pem"),
        }


def rate_of(program: list[str], jobs: list[dict[str, Any]]) -> float:
    """Return the records a second of some clients that begin together, up to the last one's end."""
    line, pipe = [sys.executable, *program], subprocess.PIPE
    with ExitStack() as stack:
        clients = []
        for job in jobs:
            client = subprocess.Popen(line, stdin=pipe, stdout=pipe, text=True, cwd=ROOT)
            clients.append(stack.enter_context(client))
            stack.callback(client.kill)  # if another has failed, it may wait for ever
            tell(client, json.dumps(job))
            hear(client)
        began = time.monotonic()
        for client in clients:
            tell(client, "go")
        for client in clients:
            hear(client)
        took_s = time.monotonic() - began
        for client in clients:
            client.communicate(timeout=WAIT_S)
    return jobs[0]["records"] / took_s


def mirrored_rates(folder: Path, records: int, rounds: int) -> list[float]:
    """Return the rates of `ACROSS` with Kafka."""
    topics = [f"orders-{number}" for number in range(rounds + 1)]
    shape = Shape(records, "key")._asdict()
    with ExitStack() as stack:
        home = stack.enter_context(peers_kafka.kafka_cluster(folder / "home", 1))
        partner = stack.enter_context(peers_kafka.kafka_cluster(folder / "partner", 1))
        for topic in topics:
            peers_kafka.create_topic(home, topic, brokers=1)
        stack.enter_context(peers_kafka.mirror_maker(folder / "mirror", home, partner, topics))
        rates = []
        for topic in topics:
            copy = peers_kafka.MIRRORED_PREFIX + topic
            sender = shape | {"role": "send", "brokers": home, "topic": topic}
            reader = shape | {"role": "read", "brokers": partner, "topic": copy}
            rates.append(rate_of(["-m", "bench.client.kafka_client"], [sender, reader]))
    return rates[1:]


def across_result(ours: list[float], theirs: list[float]) -> dict[str, Any]:
    """Return the row of `ACROSS`: our median beside Kafka's, if that has run."""
    name, rate = "from one firm to another", median_low(ours)
    row = {
        "name": name,
        "value": two_digits(rate),
        "unit": "records/s",
        "against": "",
        "ratio": None,
    }
    if theirs:
        row = compared(name, (rate, median_low(theirs)), "Kafka with MirrorMaker 2")
    return {"part": "firms", **row, **spread(ours)}


def result(name: str, role: str, rounds: list[tuple[float, float]]) -> dict[str, Any]:
    """Return the row of a topic's rates, each beside the private topic's of its round."""
    rate, private = median_round(rounds, float)
    return {
        "part": "firms",
        "name": f"{ROLES[role]}, {name} topic",
        "value": two_digits(rate),
        "unit": "records/s",
        "against": f"a private topic: {private:,.0f}/s",
        "ratio": two_digits(rate / private),
        "aim": AIM,
    }


def our_rates(folder: Path, records: int, options: Namespace) -> dict[tuple[str, str], list[float]]:
    """Return the rates of the rounds, by shape and role."""
    rates: dict[tuple[str, str], list[float]] = defaultdict(list)
    names = [each for each in options.shapes if each in TOPICS]
    with network(folder, 2, firms=True) as relays:
        firms = Firms(folder, [read_runtime(x.folder / "data").gateway for x in relays])
        for number in range(options.rounds):
            if "listed" in names:
                firms.list_writer(f"{TOPICS['listed']}/{number}/0")  # the client adds the 0
            for name in ["private", *names] if names else []:
                for role in ROLES:
                    rates[name, role].append(firms.rate(f"{TOPICS[name]}/{number}", records, role))
            if ACROSS in options.shapes:
                topic = f"{TOPICS['shared']}/{ACROSS}/{number}"
                rates[ACROSS, "read"].append(firms.rate(topic, records, "send", "read"))
    return rates


def main() -> None:
    """Measure and print."""
    options = parse_options("a topic that two firms share", ["shared", "listed", ACROSS])
    records = math.ceil(options.scale * RECORDS)
    with tempfile.TemporaryDirectory() as home:
        os.environ["XDG_STATE_HOME"] = str(Path(home, "state"))
        rates = our_rates(Path(home, "relays"), records, options)
        across = rates.pop((ACROSS, "read"), [])
        for (name, role), own in rates.items():
            if name != "private":
                rounds = list(zip(own, rates["private", role], strict=True))
                print(json.dumps(result(name, role, rounds)), flush=True)
        if across:
            folder = Path(home, "kafka")
            theirs = [] if options.alone else mirrored_rates(folder, records, options.rounds)
            print(json.dumps(across_result(across, theirs)), flush=True)


if __name__ == "__main__":
    main()
