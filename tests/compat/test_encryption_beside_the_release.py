"""A relay and a client of the last release meet an encrypted topic."""

import pytest
from releases import run_from, source_of  # in tests/support

from luxrelay import Client
from luxrelay.bus import sender_address, topic_namespace
from luxrelay.bus.encryption.keyring import Keyring
from luxrelay.bus.policies.signed_policy import SignedPolicy
from luxrelay.bus.policy import Identity, IdentityType, NamespacePolicy
from luxrelay.cli.main import main
from luxrelay.keyfile import create_key_file
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.node.folder import DataFolder
from luxrelay.testing.messages import signing_key

pytestmark = pytest.mark.long
TOPIC = "/chat/1/room"
OWNER = signing_key()


def test_its_relay_carries_the_topic_and_its_client_sends_no_clear_text(new_node, tmp_path, capsys):
    name, address = topic_namespace(TOPIC), sender_address(OWNER.public_field)
    keyring = Keyring.make(name, [bytes([7]) * 32], {OWNER.public_field: 0})
    policy = keyring.put_into(NamespacePolicy(owner=Identity(IdentityType.WALLET, address)))
    document = SignedPolicy(network="test", namespace_id=name, policy=policy).signed_by(OWNER)
    node = new_node("released")
    node.source, node.policy = source_of(), f"0x{document.encode().hex()}"
    node.sections["gateway"] = {"listen": "127.0.0.1:0"}
    DataFolder(node.folder / "data").identity()
    token, _ = TokenFile(node.folder / "data", 10).new("app", ("read", "publish"), 1)
    (tmp_path / "token").write_text(token)
    create_key_file(tmp_path / "owner.pem", OWNER)
    gateway = node.start().gateway

    with Client(gateway, token, key=OWNER, owners={TOPIC: address}) as client:
        client.publish(TOPIC, "two crates")
        (message,) = client.history(TOPIC).messages
    assert (message.text, message.encrypted) == ("two crates", True)

    access = "--gateway", gateway, "--token-file", str(tmp_path / "token")
    access += "--key", str(tmp_path / "owner.pem")
    refused = run_from(source_of(), "pub", TOPIC, "clear", *access)
    assert "declares it encrypted" in refused.stderr
    assert main(["readers", "add", TOPIC, signing_key(number=2).public_field.hex(), *access]) != 0
    assert "upgrade it" in capsys.readouterr().err
