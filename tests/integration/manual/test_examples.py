"""The examples run as they stand."""

import json
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

pytestmark = pytest.mark.slow
EXAMPLES = Path(__file__).resolve().parents[3] / "examples"


def run(name: str, *arguments: str) -> str:
    """Run an example and return what it printed."""
    done = subprocess.run(
        [sys.executable, str(EXAMPLES / name), *arguments],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_drive_the_router() -> None:
    """A message published at one router is delivered at the other, and only there."""
    said = run("drive_the_router.py")
    assert said.startswith("bob received a message on /lux/devnet/relay/namespace/")
    assert said.count("\n") == 1


def test_catch_a_liar():
    """Each lie is caught and the liar is named, and the README shows what is printed."""
    said = run("catch_a_liar.py")

    (shown,) = re.findall(
        r"```text\n(.*?)```", (EXAMPLES.parent / "README.md").read_text(), re.DOTALL
    )
    assert numbered_ports("".join(said.splitlines(keepends=True)[-3:])) == numbered_ports(shown)
    assert said.count("  caught: ") == said.count("2 'pay 20', 3 'pay 30'") == 3


def numbered_ports(text):
    """Return a text in which each port is replaced by its place among the ports."""
    ports = {}
    return re.sub(r"(?<=127.0.0.1:)\d+", lambda x: str(ports.setdefault(x[0], len(ports))), text)


def test_custom_policy() -> None:
    """The policy has one encoding, and its hash is shown."""
    assert "policy hash" in run("custom_policy.py")


def test_sign_by_hand(new_node: Callable[[str], Any]) -> None:
    """An application publishes to a real relay and reads its lane back."""
    runtime = new_node("relay-1").start()

    said = run("sign_by_hand.py", runtime.sync, "/chat/1/room").splitlines()

    assert said == ["stored"] * 3 + ["1 hello", "2 is anybody here?", "3 good night"]


def test_every_example_is_run() -> None:
    """No example stands here that no test runs."""
    here = Path(__file__)
    text = here.read_text() + here.with_name("test_docs_commands.py").read_text()
    text += here.with_name("test_whole_network_tutorial.py").read_text()
    text += (here.parents[1] / "cluster" / "test_patterns_carried.py").read_text()
    text += (here.parents[1] / "cluster" / "test_postgres_to_url.py").read_text()
    text += (here.parents[1] / "archive" / "test_spark_versions.py").read_text()
    text += (here.parents[1] / "archive" / "test_fleet.py").read_text()
    text += (here.parents[2] / "browser" / "test_chat_page.py").read_text()
    assert all(path.name in text for path in EXAMPLES.glob("*.py"))


def test_lossy_channel() -> None:
    """Two hear every line of each other over a bad network, and know that theirs arrived."""
    said = run("lossy_channel.py")
    assert said.count(" hears ") == 4
    assert said.count(" has arrived") == 4


def test_encrypted_state() -> None:
    """A message goes over, and the disk does not tell it."""
    assert run("encrypted_state.py") == "alice: a very secret line\nthe disk keeps the secret\n"


def test_simulate() -> None:
    """More mesh peers cost more copies, and each line says how fast it is."""
    lines = run("simulate.py").splitlines()

    assert [line.split(":")[0] for line in lines] == ["d_lo = 2", "d_lo = 4", "d_lo = 6"]
    duplicates = [float(line.split(", ")[1].split()[0]) for line in lines]
    assert duplicates == sorted(set(duplicates))


def test_node_with_channel(new_node: Callable[[str], Any]) -> None:
    """A relay with a channel in it begins and ends; test_node_channel.py has it talk."""
    node = new_node("relay-1")
    node.write_config()
    (topic,) = node.topics

    said = run("node_with_channel.py", str(node.config), "room", topic, "alice")

    assert said == "in room, open requests: 0\n"


def test_verify_period() -> None:
    """The sample holds, by a program that imports nothing of ours; the vectors test the rest."""
    sample = EXAMPLES / "period.proof"
    signers = re.findall(r"12D3KooW\w{44}", sample.read_text())

    said = run(
        "verify_period.py", str(sample), "/freight/1/charges", "2027-03-01", "2027-03-02", *signers
    )

    assert said == "holds: 4 messages in the network freight\n"
    assert not re.search(r"(import|from) luxrelay", (EXAMPLES / "verify_period.py").read_text())


def test_verify_proof() -> None:
    """The sample holds, by a program of 110 lines at most that imports nothing of ours."""
    program, sample = EXAMPLES / "verify_proof.py", EXAMPLES / "proof.json"
    root = json.loads(sample.read_bytes())["proof"]["root"]

    said = subprocess.check_output([sys.executable, program, sample, root], text=True)

    assert said.startswith("holds: ")
    assert len(program.read_text().splitlines()) <= 110
    assert not re.search(r"(import|from) luxrelay", program.read_text())
