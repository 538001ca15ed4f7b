"""The main job through the public clients and commands, on relays with default limits."""

import json
import subprocess
import sys

import pytest
from forked import run_command
from ports import held_port

from luxrelay import Client, connect
from luxrelay.bus.constants import MAX_BLOB_BYTES

pytestmark = pytest.mark.usefixtures("open_relays")

TOPIC = "/chat/1/room"
DEADLINE_S = 120


class Mesh:
    """Relays that each name the earlier ones for gossip and catch-up."""

    def __init__(self, new_node, count):
        self.nodes, self.addresses, self.tokens = [], [], []
        for number in range(count):
            node = new_node(f"relay-{number}")
            node.sections["limits"] = {}
            node.sections["gateway"] = {"listen": f"127.0.0.1:{held_port()}", "admin_listen": ""}
            node.sections["gossip"]["peers"] = [each.gossip[0] for each in self.addresses]
            node.sections["sync"]["peers"] = [each.sync for each in self.addresses]
            node.write_config()
            scopes = ("--scope", "read", "--scope", "publish")
            token = run_command("node", "token", "new", "app", "--config", node.config, *scopes)
            assert token.returncode == 0, token.stderr
            self.nodes.append(node)
            self.tokens.append(token.stdout.strip())
            self.addresses.append(node.start())

    def relay(self, number):
        """Return a connection to one of the relays."""
        return connect(self.addresses[number].gateway, self.tokens[number], connect_s=DEADLINE_S)

    def publish(self, number, key, texts):
        """Publish at a relay and wait for each receipt."""
        with Client(self.relay(number), key=key) as publisher:
            for text in texts:
                publisher.publish(TOPIC, text)

    def read(self, number, position, count):
        """Return the next `count` texts that a relay delivers after a saved position."""
        with (
            Client(self.relay(number)) as client,
            client.subscribe(TOPIC, position=position) as subscriber,
        ):
            found = [subscriber.receive(DEADLINE_S) for _ in range(count)]
            subscriber.ack()
        return [each.text for each in found]


def numbered(name, first, last):
    """Return the texts of one sender, both ends included."""
    return [f"{name} {number}" for number in range(first, last + 1)]


def test_a_subscriber_misses_nothing_through_an_outage_of_its_relay(new_node, tmp_path):
    """Messages cross the mesh, and a relay that was killed fetches those that it missed."""
    mesh, position = Mesh(new_node, 3), tmp_path / "position"
    alice, bob = tmp_path / "alice.pem", tmp_path / "bob.pem"

    mesh.publish(0, alice, numbered("alice", 1, 10))
    assert mesh.read(2, position, 10) == numbered("alice", 1, 10)

    mesh.nodes[2].kill()
    mesh.publish(0, alice, numbered("alice", 11, 20))
    mesh.publish(1, bob, numbered("bob", 1, 10))
    mesh.nodes[2].start()
    mesh.publish(0, alice, numbered("alice", 21, 25))

    texts = mesh.read(2, position, 25)
    assert [text for text in texts if text.startswith("alice")] == numbered("alice", 11, 25)
    assert [text for text in texts if text.startswith("bob")] == numbered("bob", 1, 10)


@pytest.mark.spark
def test_spark_archives_each_message_of_two_relays_once(new_node, tmp_path):
    """Both copies become one row, which SQL reads back; two lanes exceed a page each."""
    mesh, archive = Mesh(new_node, 2), tmp_path / "archive"
    texts = numbered("alice", 1, 20)
    mesh.publish(0, tmp_path / "alice.pem", texts)
    assert mesh.read(1, tmp_path / "position", 20) == texts
    files = ["", *(letter * MAX_BLOB_BYTES for letter in "wxyz"), "end"]
    for name in ("bob", "carol"):
        mesh.publish(1, tmp_path / f"{name}.pem", files)
    assert sorted(mesh.read(0, tmp_path / "other", 32)) == sorted(texts + 2 * files)

    def command(*words):
        done = subprocess.run(
            [sys.executable, "-m", "luxrelay", "archive", *words, "--out", archive, "--json"],
            capture_output=True,
            text=True,
            timeout=600,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    command("ingest", *(f"--relay={each.sync}" for each in mesh.addresses))
    sql = "SELECT seq, coalesce(CAST(blob AS VARCHAR), '') AS text, copies FROM messages"
    rows = json.loads(command("query", "--sql", sql))

    assert sorted((row["seq"], row["text"], row["copies"]) for row in rows) == sorted(
        (seq, text, 2) for lane in (texts, files, files) for seq, text in enumerate(lane, 1)
    )
