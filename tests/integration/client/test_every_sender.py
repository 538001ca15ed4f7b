"""Every kind of sender at one relay, under signed policies, with fees required."""

import io
import json
import threading
from contextlib import redirect_stdout
from functools import partial
from types import SimpleNamespace

import pytest
import trio

from luxrelay.bus import SigningKey, TFHECiphertext, topic_namespace
from luxrelay.bus.prepaid import PrepaidPayer
from luxrelay.bus.sidecar import CiphertextType, TFHESidecar
from luxrelay.channel import create_reliable_channel
from luxrelay.channel.runtime.application import Channel
from luxrelay.cli.main import main
from luxrelay.client import Client, Query, connect
from luxrelay.client.fee_file import read_quotas
from luxrelay.client.values import Checks
from luxrelay.errors import MessagingError
from luxrelay.keyfile import read_key_file
from luxrelay.node.config.loading import load_config
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.node.node import Node

from .conftest import now_ms

pytestmark = pytest.mark.slow
PAID, TFHE = "/paid/1/plain", "/paid/1/tfhe"
CIPHERTEXT = TFHECiphertext(type=CiphertextType.U64, data=b"encrypted")


def said(*words):
    with redirect_stdout(io.StringIO()) as out:
        assert main([str(each) for each in words]) == 0
    return out.getvalue().strip()


class Place:
    """A relay in this process, so that `Node.messaging` meets the same one as the others."""

    def __init__(self, described):
        self.folder = folder = described.folder
        folder.mkdir(parents=True, exist_ok=True)
        self.key_file, self.token_file = folder / "key.pem", folder / "token"
        said("keys", "new", self.key_file)
        self.key = read_key_file(self.key_file)
        self.public = f"0x{self.key.public_field.hex()}"
        self.signed_by = "--key", self.key_file, "--network", "test"
        described.topics = [PAID, TFHE, f"{PAID}/replies", f"{TFHE}/replies"]
        for topic in described.topics:
            policy = {"owner": {"type": "raw_key", "value": self.public}}
            if topic == TFHE:
                policy |= {"encryptionMode": "tfhe", "tfheOrch": True}
            (file := folder / "policy.json").write_text(json.dumps(policy))
            signed = said("policy", "sign", file, *self.signed_by, "--topic", topic)
            described.policies[topic] = signed
        described.sections["node"]["signing"] = "bound"
        described.sections["fees"] = {"prepaid_issuers": [self.public[2:]], "free_tier": False}
        described.sections["gateway"] = {"listen": "127.0.0.1:0"}
        described.write_config()
        self.node = Node(load_config(described.config))
        self.quota_file = self.issue("many", 1000)
        (folder / "ciphertext").write_bytes(CIPHERTEXT.data)
        self.ready = threading.Event()

    async def run(self):
        async with trio.open_nursery() as self.nursery:
            self.loop = trio.lowlevel.current_trio_token()
            self.runtime = await self.nursery.start(self.node.run)
            token, _ = TokenFile(self.folder / "data", 8).new("app", ["read", "publish"], now_ms())
            self.token_file.write_text(token)
            self.token_file.chmod(0o600)
            self.relay = connect(self.runtime.gateway, token)
            self.ready.set()

    def issue(self, name, *sizes):
        words = "fees", "issue", *self.signed_by, "--owner", self.public, "--anywhere"
        lines = [said(*words, "--bytes", 10**6, "--messages", size) for size in sizes]
        (self.folder / name).write_text("\n".join(lines))
        return self.folder / name

    def payer(self, file=None):
        return PrepaidPayer(self.key, read_quotas(file or self.quota_file))

    def command(self, name, topic, text):
        words = ["--gateway", self.runtime.gateway, "--token-file", self.token_file]
        words += ["--key", self.key_file, "--quota", self.quota_file]
        if topic == TFHE:
            words += ["--sidecar", self.folder / "ciphertext", "--sidecar-type", "u64"]
        return said(name, topic, *words, text)

    def stored(self, topic, text):
        """Return header and sidecar of the first message that contains the text."""
        with self.relay.client() as client:
            client.checks = Checks(bound_network="test")
            for head in client.heads(topic_namespace(topic)):
                for each in client.messages(Query(namespace_id=head.namespace_id)):
                    if text.encode() in each.blob:
                        return each.header, each.header.tfhe_sidecar and client.sidecar(each.header)
        return pytest.fail(f"{text} is not stored")


@pytest.fixture(scope="module")
def place(module_node):
    made = Place(module_node)
    (thread := threading.Thread(target=trio.run, args=[made.run], daemon=True)).start()
    assert made.ready.wait(120)
    yield made
    trio.from_thread.run_sync(made.nursery.cancel_scope.cancel, trio_token=made.loop)
    thread.join(60)


@pytest.fixture(autouse=True)
def _own_folders(tmp_path, monkeypatch):
    for name in ("XDG_CONFIG_HOME", "XDG_STATE_HOME"):
        monkeypatch.setenv(name, str(tmp_path))


def attached(topic):
    return CIPHERTEXT if topic == TFHE else None


def client(place, topic, text):
    with Client(place.relay, fee=place.payer()) as sender:
        sender.publish(topic, text, ciphertext=attached(topic))


def pub(place, topic, text):
    place.command("pub", topic, text)


def answered(place, topic, ask):
    with Client(place.relay, fee=place.payer()) as client, client.respond(topic) as responder:
        thread = threading.Thread(target=lambda: responder.reply(responder.receive(30), "answer"))
        thread.start()
        assert ask() == "answer"
        thread.join()
    assert place.stored(f"{topic}/replies", "answer")[0].fee_proof


def request(place, topic, text):
    answered(place, topic, lambda: place.command("request", topic, text))


def requester(place, topic, text):
    with Client(place.relay, fee=place.payer()) as sender:
        ask = partial(sender.request, topic, text, 30, ciphertext=attached(topic))
        answered(place, topic, lambda: ask().text)


def sink(place, topic, text):
    types = pytest.importorskip("pyspark.sql.types")
    import pyarrow as pa

    from luxrelay.spark.sink import writer

    options = {"topic": topic, "gateway": place.runtime.gateway, "tokenFile": str(place.token_file)}
    options |= {"keyFile": str(place.key_file), "quotaFile": str(place.quota_file)}
    options |= {"sidecarColumn": "Secret", "sidecarType": "u64"}
    schema = types.StructType().add("payload", types.StringType()).add("secret", types.BinaryType())
    task = SimpleNamespace(partitionId=int, taskAttemptId=int, getLocalProperty=lambda _: None)
    secret = pa.array([CIPHERTEXT.data if topic == TFHE else None], pa.binary())
    rows = [pa.record_batch({"payload": [text], "secret": secret})]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(writer.TaskContext, "get", lambda: task)
        writer.RelayWriter(options, schema, overwrite=False).write(iter(rows))


def channel(place, topic, text):
    with Channel(topic, "alice", relay=place.relay, fee=place.payer()) as sender:
        sender.send(text)
    with Channel(topic, "carol", relay=place.relay, fee=place.payer()) as reader:
        assert reader.receive(30).message == text.encode()


def node(place, topic, text):
    async def send():
        below = place.node.messaging(SigningKey.generate(), fee=place.payer())
        async with create_reliable_channel(below, "other", topic, "bob"):
            await below.send(topic, text.encode())

    trio.from_thread.run(send, trio_token=place.loop)


ATTACHING = [client, pub, request, requester, sink]


@pytest.mark.parametrize(
    ("send", "topic"),
    [(each, PAID) for each in (*ATTACHING, channel, node)] + [(each, TFHE) for each in ATTACHING],
)
def test_a_paid_message_is_stored(place, send, topic):
    send(place, topic, text := f"from {send.__name__}.")

    header, sidecar = place.stored(topic, text)
    assert header.fee_proof
    if topic == TFHE:
        held = TFHESidecar.decode(sidecar)
        assert (held.ciphertext_type, held.ciphertext) == (CIPHERTEXT.type, CIPHERTEXT.data)


def test_a_channels_transport_reads_where_sidecars_are_required_and_cannot_write(place):
    async def use():
        below = place.node.messaging(SigningKey.generate(), fee=place.payer())
        below.declare_encrypted(TFHE)
        async with below.subscribe(TFHE):
            with pytest.raises(MessagingError, match="requires a TFHE sidecar"):
                await below.send(TFHE, b"never")

    trio.from_thread.run(use, trio_token=place.loop)


def test_a_sender_goes_on_with_the_next_quota_when_another_has_spent_the_first(place):
    """As the tasks of the sink do, which each have a payer of their own."""
    file = place.issue("shared", 2, 5)
    with (
        Client(place.relay, fee=place.payer(file)) as one,
        Client(place.relay, fee=place.payer(file)) as other,
    ):
        for sender in (one, other, one):
            sender.publish(PAID, "shared")

    said("context", "add", "here", place.runtime.gateway, "--token-file", place.token_file)
    shown = json.loads(said("fees", "show", file, "--context", "here"))
    assert [each["node"]["messagesUsed"] for each in shown] == [2, 1]
    assert "node" not in json.loads(said("fees", "show", file))[0]
