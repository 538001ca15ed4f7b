"""`Channel` warns of messages that it cannot read, and of no others."""

import pytest
from nacl.bindings import crypto_scalarmult_base

from luxrelay import Channel, connect
from luxrelay.channel import SealedBoxEncryption
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.testing import signing_key

pytestmark = pytest.mark.slow
SECRETS = {name: bytes([number]) * 32 for number, name in enumerate(("alice", "bob", "eve"), 1)}


@pytest.mark.parametrize("shared", [False, True], ids=["own signing keys", "one signing key"])
def test_own_sealed_boxes_are_no_sign_of_a_wrong_key(new_node, eventually, caplog, shared):
    """Their sender cannot open them either, and gets them from the relay after a restart."""
    node = new_node("relay")
    node.sections["gateway"] = {"listen": "127.0.0.1:0", "admin_listen": ""}
    gateway = node.start().gateway
    token, _ = TokenFile(node.folder / "data", 8).new("test", ["read", "publish"], 0)

    def channel(name, peer):
        hook = SealedBoxEncryption(SECRETS[name], crypto_scalarmult_base(SECRETS[peer]))
        number = 1 if shared and name == "bob" else SECRETS[name][0]
        key, relay = signing_key(number=number), connect(gateway, token=token)
        return Channel("/chat/1/room", name, key, relay=relay, encryption=hook)

    with channel("alice", "bob") as alice:
        alice.send("first run")
    with channel("alice", "bob") as alice, channel("bob", "alice") as bob:
        alice.send("second run")
        assert [bob.receive(60).message for _ in range(2)] == [b"first run", b"second run"]
        alice.flush(acknowledged=True)
    assert "cannot be read" not in caplog.text

    with channel("eve", "alice"):
        eventually(lambda: "so far): decryption failed" in caplog.text)
