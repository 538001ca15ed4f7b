"""The four node types in one open network, with an encrypted chat that Spark reads.

This starts five nodes on loopback, in a temporary folder. It needs `luxrelay[node,spark]` and
Java. examples/whole_network.md explains each step.
"""

import os
import random
import secrets
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

from pyspark.sql import SparkSession

from luxrelay import Channel, Client, connect
from luxrelay.archive import read_channel
from luxrelay.channel import SharedKeyEncryption
from luxrelay.client import BlockFilter, RelayClient, subscribe_blocks

ROOM, FILES = "/chat/1/room", "/files/1/all"
WAIT_S = 120
CONFIG = """
[node]
profile = "{profile}"
network = "tutorial"
data_dir = "data"

[gossip]
listen = ["/ip4/127.0.0.1/tcp/{port}"]
open = true
bootstrap = [{bootstrap}]

[sync]
listen = "{sync}"

[http]
listen = "{monitoring}"

[gateway]
listen = "{gateway}"
admin_listen = "{admin}"
"""
CHAT = f'[[namespace]]\ncontent_topic = "{ROOM}"\n'
PAYLOADS = f'[[namespace]]\ncontent_topic = "{FILES}"\n'
HEADERS = PAYLOADS + "headers_only = true\n"
NODES = {
    "relay": ("relay", CHAT + HEADERS),
    "validator": ("validator", CHAT + HEADERS),
    "operator": ("da-operator", CHAT + PAYLOADS),
    "alice": ("light", CHAT + PAYLOADS),
    "bob": ("light", CHAT),
}
"""Each node's profile, and what it keeps."""


class Node:
    """One `luxrelay node run`, with five ports and a token."""

    def __init__(self, folder: Path, profile: str, topics: str, port: int, seed: str) -> None:
        self.profile, self._config = profile, folder / "relay.toml"
        ports = (f"127.0.0.1:{port + n}" for n in (1, 2, 3, 4))
        self.sync, self.monitoring, self.gateway, self.admin = ports
        folder.mkdir()
        self._command("init", "--profile", profile, "--out", self._config)  # makes its identity
        bootstrap = f'"{seed}"' if seed else ""
        self._config.write_text(
            CONFIG.format(**vars(self), port=port, bootstrap=bootstrap) + topics
        )
        self.id = self._command("id", "--config", self._config)
        self.address = f"/ip4/127.0.0.1/tcp/{port}/p2p/{self.id}"
        scopes = ("--scope", "read", "--scope", "publish", "--scope", "admin")
        self.token = self._command("token", "new", "--config", self._config, *scopes, "tutorial")
        self.connection = connect(self.gateway, self.token, connect_s=WAIT_S)
        command = [sys.executable, "-m", "luxrelay", "node", "run", "--config", self._config]
        quiet = os.environ | {"LUXRELAY_NODE_LOG_LEVEL": "error"}
        self._process = subprocess.Popen(command, env=quiet)

    def metric(self, name: str) -> float:
        """Return the sum of a metric's samples; 0 while the node starts."""
        with suppress(OSError):
            url = f"http://{self.monitoring}/metrics"
            with build_opener(ProxyHandler({})).open(url, timeout=5) as page:
                lines = page.read().decode().splitlines()
            return sum(
                float(x.split()[-1]) for x in lines if x.startswith((name + " ", name + "{"))
            )
        return 0

    def stop(self) -> None:
        """End the process."""
        self._process.terminate()
        self._process.wait()

    @staticmethod
    def _command(*words: object) -> str:
        command = [sys.executable, "-m", "luxrelay", "node", *map(str, words)]
        return subprocess.run(command, check=True, capture_output=True, text=True).stdout.strip()


def wait_until(what: str, condition: Callable[[], object]) -> None:
    """Return once the condition holds, or end the program."""
    deadline = time.monotonic() + WAIT_S
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"Waited in vain until {what}.")
        time.sleep(0.5)


def start_network(folder: Path, stack: ExitStack) -> dict[str, Node]:
    """Start the nodes, which know only the relay's address, and wait until each has a peer."""
    first_port = random.randrange(10_000, 20_000)
    nodes: dict[str, Node] = {}
    for name, (profile, topics) in NODES.items():
        seed = nodes["relay"].address if nodes else ""
        nodes[name] = Node(folder / name, profile, topics, first_port + 5 * len(nodes), seed)
        stack.callback(nodes[name].stop)
    for name, node in nodes.items():
        wait_until(f"{name} has a peer", lambda node=node: node.metric("relay_peer_count"))
        print(f"{name} has joined with the profile {node.profile}")
    return nodes


def chat(alices_node: Node, bobs_node: Node, hook: SharedKeyEncryption) -> None:
    """Send three lines, and wait for each acknowledgement."""
    with (
        Channel(ROOM, "alice", relay=alices_node.connection, encryption=hook) as alice,
        Channel(ROOM, "bob", relay=bobs_node.connection, encryption=hook) as bob,
    ):
        for sender, receiver, line in (
            (alice, bob, "Is the survey ready?"),
            (bob, alice, "Yes. Send me the map."),
            (alice, bob, "I will publish it before I leave."),
        ):
            sender.send(line)
            got = receiver.receive(WAIT_S)
            sender.flush(acknowledged=True)
            print(f"{got.sender_id}: {got.message.decode()}")


def announce_block(validator: Node, relay: Node) -> None:
    """Announce a block at the validator, and read it at the relay."""
    with RelayClient(validator.admin, token=validator.token) as admin:
        admin.announce_block("finalized", 1, bytes([0xAB]) * 32)
    with RelayClient(relay.gateway, token=relay.token) as reader:
        block = next(subscribe_blocks(reader, BlockFilter(proposers=[validator.id])))
    print(f"the relay has block {block.height}, {block.state}, signed by the validator")


def serve_large_payload(alices_node: Node, operator: Node, relay: Node) -> None:
    """Publish at Alice's node, stop that, and read at the relay, which has only the header."""
    survey_map = secrets.token_bytes(1_000_000)
    with Client(alices_node.connection) as alice:
        alice.publish(FILES, survey_map)
    with Client(operator.connection) as client:
        wait_until(
            "the operator has the map",
            lambda: any(each.payload for each in client.history(FILES).messages),
        )
    alices_node.stop()
    print("the operator has the map, and alice has left")

    with Client(relay.connection) as reader:
        got = reader.subscribe(FILES).receive(WAIT_S)
    print(f"read at the relay: {len(got.payload):,} bytes, unchanged: {got.payload == survey_map}")


def count_lines(relay: Node, hook: SharedKeyEncryption) -> None:
    """Count the chat's lines in Spark."""
    os.environ.setdefault("PYSPARK_PYTHON", sys.executable)  # Spark finds the format there
    os.environ.setdefault("SPARK_LOCAL_IP", "127.0.0.1")
    small = {"spark.sql.shuffle.partitions": 2, "spark.ui.showConsoleProgress": False}
    spark = SparkSession.builder.config(map=small | {"spark.ui.enabled": False}).getOrCreate()
    rows = spark.read.format("luxrelay").options(relays=relay.sync, subscribe=ROOM).load()
    room = read_channel(rows, hook)
    for name, lines in room.messages.groupBy("sender_id").count().sort("sender_id").collect():
        print(f"lines of {name}: {lines}")
    print(f"incomplete: {room.incomplete}, unreadable: {room.unreadable}")
    spark.stop()


def main() -> None:
    """Run the five steps."""
    hook = SharedKeyEncryption(secrets.token_bytes(32), b"main")
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        nodes = start_network(Path(folder), stack)
        chat(nodes["alice"], nodes["bob"], hook)
        announce_block(nodes["validator"], nodes["relay"])
        serve_large_payload(nodes["alice"], nodes["operator"], nodes["relay"])
        count_lines(nodes["relay"], hook)


if __name__ == "__main__":
    main()
