"""A copied identity among real nodes, as their operators learn of it."""

import json
import shutil
import urllib.request
from collections.abc import Callable
from typing import Any

import pytest

from luxrelay.cli.main import main

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("open_relays")]


def page(node: Any, path: str) -> str:
    """Return a page of a node; raises unless its status is 200."""
    with urllib.request.urlopen(f"http://{node.runtime.http}{path}", timeout=30) as answer:
        return str(answer.read().decode())


def test_a_copied_identity_is_told_by_both_nodes_and_their_peer(
    new_node: Callable[[str], Any],
    eventually: Callable[..., Any],
    capsys: pytest.CaptureFixture[str],
) -> None:
    """Neither knows of the other; log, metric, health and commands tell, and all stay ready."""
    hub, one, copy = nodes = [new_node(name) for name in ("hub", "one", "copy")]
    for node in nodes:
        node.sections["gateway"] = {"listen": "127.0.0.1:0", "admin_listen": ""}
        node.sections["gossip"] |= {"clash_interval_ms": 300, "outbound_target": 0}
        if node is not hub:
            node.sections["gossip"]["peers"] = list(hub.runtime.gossip)
        if node is copy:
            (copy.folder / "data").mkdir(parents=True, mode=0o700)
            shutil.copy2(one.folder / "data" / "identity.pem", copy.folder / "data")
        node.runtime = node.start()

    def tells(node: Any, kind: str, words: str) -> None:
        eventually(lambda: f'identity_clashes{{kind="{kind}"}} 1.0' in page(node, "/metrics"))
        eventually(
            lambda: "an identity or an address is shared" in (node.folder / "log").read_text()
        )
        eventually(lambda: json.loads(page(node, "/status"))["ready"])  # after its first catch-up
        assert words in " ".join(json.loads(page(node, "/healthz"))["warnings"])
        assert main(["peers", "--gateway", node.runtime.gateway]) == 0
        assert words in capsys.readouterr().err

    words = "another node has this node's identity"
    tells(one, "own_identity", words)
    tells(copy, "own_identity", words)
    both = sorted(node.runtime.gossip[0].partition("/p2p/")[0] for node in (one, copy))
    eventually(lambda: " and ".join(both) in page(hub, "/healthz"))
    tells(hub, "peer_identity", "several nodes have the identity")
    assert main(["doctor", "--json", "--gateway", one.runtime.gateway]) == 1
    found = json.loads(capsys.readouterr().out)
    assert [each["state"] for each in found if words in each["found"]] == ["fail"]
