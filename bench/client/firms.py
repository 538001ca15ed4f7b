"""A topic that two firms share, beside a private topic of one of them.

Each firm runs one relay with generated files, and no client has an option but its signing key. A
loop of ``send`` gives each record a record key. A subscriber and a worker then take the records: at
the partner, or for the private topic at the sender's relay. `listed` has a policy that lists its
writers. The topics take turns in each round, and a row is the round with the median ratio.

Prints one JSON line a result; its ratio is the topic's rate over the private topic's.
Usage: ``python -m bench.client.firms [SHAPE ...] [--rounds 3] [--scale 1]``
"""

import json
import math
import os
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from pathlib import Path
from typing import Any, NamedTuple

from bench.client.packs import two_digits
from bench.client.records import Shape
from bench.network.consortium import command, network
from bench.support.rounds import median_round
from bench.support.systems import WAIT_S, parse_options
from bench.support.trees import PROGRAM, hear, tell
from luxrelay import Client
from luxrelay.node.folder import read_runtime

TOPICS = {"private": "/own/orders", "shared": "/bench/open", "listed": "/bench/listed"}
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

    def rate(self, role: str, topic: str, records: int) -> float:
        """Return the records a second of one client."""
        is_at_home = role == "send" or topic.startswith(TOPICS["private"])
        job = Shape(records, "key")._asdict() | {
            "relays": [self.gateways[0 if is_at_home else 1]],
            "token": self.token,
            "topic": topic,
            "role": role,
            "key_file": str(self.folder / "sender.pem"),
        }
        line, pipe = [sys.executable, "-P", PROGRAM], subprocess.PIPE
        with subprocess.Popen(line, stdin=pipe, stdout=pipe, text=True) as client:
            tell(client, json.dumps(job))
            hear(client)
            began = time.monotonic()
            tell(client, "go")
            hear(client)
            took_s = time.monotonic() - began
            client.communicate(timeout=WAIT_S)
        return records / took_s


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


def main() -> None:
    """Measure and print."""
    options = parse_options("a shared topic, beside a private one", ["shared", "listed"])
    records = math.ceil(options.scale * RECORDS)
    rates: dict[tuple[str, str], list[float]] = defaultdict(list)
    with tempfile.TemporaryDirectory() as home:
        os.environ["XDG_STATE_HOME"], folder = str(Path(home, "state")), Path(home, "relays")
        with network(folder, 2, firms=True) as relays:
            firms = Firms(folder, [read_runtime(x.folder / "data").gateway for x in relays])
            for number in range(options.rounds):
                if "listed" in options.shapes:
                    firms.list_writer(f"{TOPICS['listed']}/{number}/0")  # the client adds the 0
                for name in "private", *options.shapes:
                    for role in ROLES:
                        topic = f"{TOPICS[name]}/{number}"
                        rates[name, role].append(firms.rate(role, topic, records))
    for (name, role), own in rates.items():
        if name != "private":
            rounds = list(zip(own, rates["private", role], strict=True))
            print(json.dumps(result(name, role, rounds)), flush=True)


if __name__ == "__main__":
    main()
