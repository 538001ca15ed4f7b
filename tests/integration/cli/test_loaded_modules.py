"""What the real command loads, as the interpreter tells it; bench/relay/start.py has the times."""

import os
import re
import subprocess
import sys
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from publishing import over_sync_port

from luxrelay.cli.main import main

pytestmark = pytest.mark.slow
TOPIC = "/chat/1/room"
VERBOSE = {"PYTHONVERBOSE": "1"}
"""Has each module named on standard error, also one that `import_module` loads."""
OF_THE_NODE = {
    "google.protobuf", "grpc", "libp2p", "numpy", "prometheus_client", "rocksdict", "trio",
    "luxrelay.base.limits", "luxrelay.base.proto",
    *(f"luxrelay.{room}" for room in ("gossip", "node.net", "node", "node.store", "sync")),
}  # fmt: skip
OF_A_CLIENT = {"anyio", "cryptography", "h11", "luxrelay.bus", "luxrelay.client", "nacl", "wsproto"}


def modules_in(told: str) -> set[str]:
    """Return the modules that a verbose interpreter has named."""
    return set(re.findall(r"import '([\w.]+)' #", told))


def run(*words: str | Path) -> tuple[int, set[str]]:
    """Return the exit code of a command and the modules that it loaded."""
    done = subprocess.run(
        [sys.executable, "-m", "luxrelay", *words],
        env=os.environ | VERBOSE,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    loaded = modules_in(done.stderr)
    assert "luxrelay.cli.main" in loaded, done.stderr[-2000:]
    return done.returncode, loaded


@pytest.mark.parametrize(
    ("line", "code"),
    [("--help", 0), ("-h node", 0), ("--version", 0), ("", 2), ("nod run", 2), ("help node", 2)],
)
def test_without_a_command_none_is_loaded(line: str, code: int) -> None:
    """The help, the version and a mistyped command need no library."""
    ended, loaded = run(*line.split())

    assert ended == code
    assert not loaded & {*OF_THE_NODE, *OF_A_CLIENT, "luxrelay.cli.options.arguments"}


@pytest.mark.parametrize("command", ["pub", "sub", "channel", "namespace", "peers", "doctor"])
def test_a_command_of_clients_begins_without_the_node(command: str) -> None:
    """Its module imports none of the node's rooms and libraries."""
    ended, loaded = run(command, "--help")

    assert ended == 0
    assert not loaded & OF_THE_NODE


def test_pub_begins_without_subscribers_and_workers() -> None:
    parts = "subscriber", "responder", "_workers", "_core.reader.lanes", "_core.groups.member"

    assert not run("pub", "--help")[1] & {f"luxrelay.client.{each}" for each in parts}


@pytest.mark.long
def test_publisher_and_relay_load_what_they_need_and_no_more(
    new_node: Callable[[str], Any], tmp_path: Path
) -> None:
    """A gateway's publisher loads no gRPC; a relay no client, and nothing while it serves them."""
    node = new_node("relay-1")
    node.variables = VERBOSE
    node.sections["gateway"] = {"listen": "127.0.0.1:0", "admin_listen": ""}
    key, token = tmp_path / "alice.pem", tmp_path / "token"
    node.write_config()
    assert main(["keys", "new", str(key)]) == 0
    new_token = ["node", "token", "new", "alice", "--scope", "read", "--scope", "publish"]
    assert main([*new_token, "--config", str(node.config), "--out", str(token)]) == 0
    runtime = node.start()
    log = node.folder / "log"
    when_ready = modules_in(log.read_text())

    message = ["--key", str(key), TOPIC, "hello"]
    ended, loaded = run("pub", "--gateway", runtime.gateway, "--token-file", token, *message)
    assert over_sync_port(runtime.sync, TOPIC, b"hello")[0].stored
    for page in ("status", "metrics"):
        urllib.request.urlopen(f"http://{runtime.http}/{page}", timeout=10).close()

    assert ended == 0
    assert not loaded & OF_THE_NODE
    assert when_ready >= OF_THE_NODE
    assert not when_ready & {"luxrelay.channel.runtime", "luxrelay.client"}
    assert not modules_in(log.read_text()) - when_ready
