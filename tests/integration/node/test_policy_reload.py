"""SIGHUP applies the policy of every topic that a relay carries."""

import json
import signal

import pytest
from forked import run_command  # in tests/support

from luxrelay import Client, connect
from luxrelay.bus import Code, sender_address
from luxrelay.errors import PublishError
from luxrelay.keyfile import read_key_file
from luxrelay.node.core.access.tokens import TokenFile

pytestmark = pytest.mark.slow
TOPIC = "/shop/1/orders"


@pytest.mark.parametrize("by_pattern", [True, False], ids=["of a pattern", "beside a new topic"])
def test_a_new_policy_applies_although_a_table_is_added(new_node, eventually, tmp_path, by_pattern):
    node, owner = new_node("relay"), tmp_path / "owner.pem"
    node.sections["gateway"] = {"listen": "127.0.0.1:0", "admin_listen": ""}
    node.topics, node.patterns = ([], ["/shop/**"]) if by_pattern else ([TOPIC], [])
    gateway = node.start().gateway
    token, _ = TokenFile(node.folder / "data", 8).new("test", ["read", "publish"], 0)
    relay = connect(gateway, token=token)
    with Client(relay, key=owner) as client:
        client.publish(TOPIC, "before")
    address = "0x" + sender_address(read_key_file(owner).public_field).hex()
    wallet = {"type": "wallet", "value": address}
    document = tmp_path / "policy.json"
    document.write_text(json.dumps({"owner": wallet, "writers": {"mode": "owner_only"}}))
    options = "--key", owner, "--network", "test", "--topic", TOPIC
    node.policies[TOPIC] = run_command("policy", "sign", document, *options).stdout.strip()

    node.topics = [TOPIC, "/other/1/topic"]
    node.write_config()
    node.process.send_signal(signal.SIGHUP)
    eventually(lambda: '"reloaded"' in (node.folder / "log").read_text())

    with pytest.raises(PublishError) as refused, Client(relay) as client:
        client.publish(TOPIC, "of another key")
    assert refused.value.verdict_code == Code.POLICY_VIOLATION
    with Client(relay, key=owner) as client:
        client.publish(TOPIC, "after")
        assert [each.text for each in client.history(TOPIC)] == ["before", "after"]
    with Client(relay) as client:
        client.publish("/other/1/topic", "carried at once")
