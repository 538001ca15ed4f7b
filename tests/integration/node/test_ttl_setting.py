"""`store.ttl_ms` of a running relay is what its file says."""

import json
import urllib.request

import pytest

from luxrelay import Client, connect
from luxrelay.node.core.access.tokens import TokenFile

TOPIC = "/chat/1/room"


@pytest.mark.slow
def test_ninety_days_hold_for_old_and_new_messages(new_node):
    """Beyond the retention window of 30 days; the start also logs what has no effect."""
    node = new_node("relay")
    node.topics = [TOPIC]
    node.sections["gateway"] = {"listen": "127.0.0.1:0", "admin_listen": ""}
    for ttl in ("10m", "90d"):
        node.sections["store"] = {"ttl_ms": ttl, "hot_ttl_ms": "1h"}
        gateway = node.start().gateway
        token, _ = TokenFile(node.folder / "data", 10).new(
            "test", ["read", "publish"], 1_700_000_000_000
        )
        with Client(connect(gateway, token)) as publisher:
            publisher.publish(TOPIC, ttl)
        with urllib.request.urlopen(f"http://{gateway}/v1/messages", timeout=60) as answer:
            found = json.load(answer)["messages"]
        assert node.stop() == 0
        if ttl == "10m":
            assert (
                "hot_ttl_ms: 3,600,000 is limited to 600,000" in (node.folder / "log").read_text()
            )
    lives = [each["expiresAt"] - each["header"]["timestamp"] for each in found]
    assert lives == [90 * 86_400_000] * 2
