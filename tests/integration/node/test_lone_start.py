"""The first start of a relay that has no peers."""

import pytest

from luxrelay import Client
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.node.folder import DataFolder


@pytest.mark.slow
def test_a_relay_that_admits_no_peer_does_not_wait_for_one(new_node):
    """An identity without a store is also what `cluster init` leaves."""
    node = new_node("alone")
    DataFolder(node.folder / "data").identity()
    node.sections["gateway"] = {"listen": "127.0.0.1:0", "admin_listen": ""}
    node.sections["sync"] |= {"start_wait_ms": 600_000}
    token, _ = TokenFile(node.folder / "data", 10).new("app", ["read", "publish"], 1)

    with Client(node.start().gateway, token) as client:
        assert client.publish(node.topics[0], "at once").seq == 1
