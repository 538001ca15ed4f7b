"""What a channel has saved on one network is not sent on another."""

import pytest
from forked import run_command  # in tests/support

from luxrelay import Channel, Client, connect
from luxrelay.errors import ChannelError
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.testing import signing_key

pytestmark = pytest.mark.slow
TOPIC = "/chat/1/room"


def started(node, network_id):
    node.sections["node"]["network_id"] = network_id
    node.sections["gateway"] = {"listen": "127.0.0.1:0", "admin_listen": ""}
    gateway = node.start().gateway
    token, _ = TokenFile(node.folder / "data", 8).new(network_id, ["read", "publish"], 0)
    return gateway, token


def test_a_state_opens_only_on_its_own_network(new_node, tmp_path):
    def alice(relay):
        state = tmp_path / "state"
        return Channel(TOPIC, "alice", signing_key(), relay=connect(*relay), state=state)

    node = new_node("ours")
    ours, theirs = started(node, "ours"), started(new_node("theirs"), "theirs")
    with alice(ours) as channel:
        channel.send("unacknowledged")

    with pytest.raises(ChannelError, match="belongs to the network 'test/ours'"):
        alice(theirs)
    with Client(*theirs) as client:
        assert not list(client.history(TOPIC))

    node.stop()
    renamed = started(node, "renamed")
    with alice(renamed), Channel(TOPIC, "bob", relay=connect(*renamed)) as bob:
        assert bob.receive(60).message == b"unacknowledged"


def test_the_command_s_default_state_does_too(new_node, tmp_path):
    key = tmp_path / "alice.pem"
    run_command("keys", "new", key)

    def listen(gateway, token):
        options = "--topic", TOPIC, "--key", key, "--gateway", gateway
        return run_command("channel", "chat", "room", *options, variables={"LUXRELAY_TOKEN": token})

    assert listen(*started(new_node("ours"), "ours")).returncode == 0
    refused = listen(*started(new_node("theirs"), "theirs"))
    assert refused.returncode
    assert "belongs to the network 'test/ours'" in refused.stderr
    assert "--state DIR" in refused.stderr
