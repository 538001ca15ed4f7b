"""No clear text leaves for a topic whose policy declares it encrypted."""

import json

import anyio
import pytest

from luxrelay import Client, SigningKey
from luxrelay.bus import CiphertextType, Code, TFHECiphertext, topic_namespace
from luxrelay.bus.policies.signed_policy import SignedPolicy
from luxrelay.bus.policy import EncryptionMode, Identity, IdentityType, NamespacePolicy
from luxrelay.channel import SharedKeyEncryption, create_reliable_channel
from luxrelay.channel.runtime.remote import RemoteMessaging
from luxrelay.cli.main import main
from luxrelay.client.core.lanes.submitter import Submitter
from luxrelay.errors import ClientArgumentError, MessagingError, PublishError

from .conftest import started
from .test_log_handler import audit

__all__ = ["audit"]
pytestmark = pytest.mark.slow
TOPICS = {f"/secret/{mode.name.lower()}": mode for mode in EncryptionMode}
MLS, TFHE = "/secret/e2ee_mls", "/secret/tfhe"


@pytest.fixture(scope="module")
def relay(module_node):
    owner = SigningKey.generate()
    identity = Identity(IdentityType.RAW_KEY, owner.public_field)
    module_node.topics = list(TOPICS)
    module_node.sections["node"]["unsigned_sidecars"] = True
    for topic, mode in TOPICS.items():
        policy = NamespacePolicy(owner=identity, encryption_mode=mode)
        document = SignedPolicy(network="test", namespace_id=topic_namespace(topic), policy=policy)
        module_node.policies[topic] = "0x" + document.signed_by(owner).encode().hex()
    return started(module_node)


@pytest.fixture
def sent(monkeypatch):
    """The payloads that have left this process, also those that the relay refuses."""
    payloads, submit = [], Submitter.submit

    async def noting(self, relay, batch, **options):
        payloads.extend(each.payload for each in batch)
        return await submit(self, relay, batch, **options)

    monkeypatch.setattr(Submitter, "submit", noting)
    return payloads


@pytest.mark.parametrize("topic", list(TOPICS)[1:])
def test_a_client_sends_only_what_it_is_told_is_encrypted(relay, sent, topic):
    with Client(relay, encrypted=["/other/*"]) as client:
        with pytest.raises(PublishError, match="declares it encrypted") as refusal:
            client.publish(topic, "clear")
        client.publish("/secret/plaintext", "open")
    assert (sent, refusal.value.verdict_code) == ([b"open"], Code.POLICY_VIOLATION)

    for named in (topic, "/secret/*", "**", topic_namespace(topic)):
        with Client(relay, encrypted=[named]) as client:
            assert client.publish(topic, "opaque").seq == 1


def test_a_sidecar_counts_only_under_tfhe(relay):
    secret = TFHECiphertext(type=CiphertextType.U8, data=b"opaque")
    with Client(relay) as client:
        assert client.publish(TFHE, "label", ciphertext=secret).stored
        with pytest.raises(PublishError, match="declares it encrypted"):
            client.publish(MLS, "label", ciphertext=secret)


@pytest.mark.parametrize("wrong", [True, MLS, [7]])
def test_a_wrong_list_is_refused(relay, wrong):
    with pytest.raises(ClientArgumentError):
        Client(relay, encrypted=wrong)


def test_pub(relay, sent, monkeypatch, tmp_path, capsys):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("LUXRELAY_TOKEN", relay.token)
    words = ["pub", MLS, "text", "--gateway", relay.url, "--json"]
    assert (main(words), sent) == (1, [])
    assert "--encrypted" in capsys.readouterr().err
    assert main([*words, "--encrypted"]) == 0
    assert json.loads(capsys.readouterr().out)["stored"] == 1


def test_log_records_stay_in_the_spool(audit, relay, sent, capfd, *, monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))  # later handlers would name this spool
    for encrypted in (False, True):
        logger, handler = audit(MLS, relay, encrypted=encrypted)
        logger.info("opaque" if encrypted else "clear")
        handler.close()
    assert "declares it encrypted" in capfd.readouterr().err
    assert [(b"clear" in each, b"opaque" in each) for each in sent] == [(False, True)]


def test_a_channel_needs_a_key(relay):
    async def send(encryption):
        async with relay.async_client() as client:
            messaging = RemoteMessaging(client, SigningKey.generate())
            async with create_reliable_channel(messaging, "c", MLS, "me", encryption=encryption):
                await messaging.send(MLS, b"bytes")

    anyio.run(send, SharedKeyEncryption(bytes(32), b"c"))
    with pytest.RaisesGroup(MessagingError, flatten_subgroups=True, allow_unwrapped=True):
        anyio.run(send, None)
