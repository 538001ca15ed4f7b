"""The source and the archive open an encrypted topic with a reader's key, and only with that."""

import json
import shutil
from dataclasses import replace

import pyarrow as pa
import pytest
from archives import archive_of
from bare_relay import bare_relay
from planned_stream import PlannedStream, batch
from pyspark import cloudpickle

from luxrelay.archive import decrypt_arrow, read_arrow
from luxrelay.archive.keyrings import renew_keyrings
from luxrelay.archive.tables.batches import BatchTables
from luxrelay.archive.tables.folder import open_folder
from luxrelay.bus import MsgHeader, topic_namespace
from luxrelay.bus.encryption.keyring import Keyring
from luxrelay.bus.encryption.keys import public_key_of
from luxrelay.bus.encryption.records import ENCRYPTED_MARKER, RecordEncryptor
from luxrelay.bus.policies.policy_chain import PolicyChain, Version
from luxrelay.bus.records.envelope import MessageEnvelope, wrap
from luxrelay.bus.records.fields import encode_fields
from luxrelay.bus.records.pack import new_pack
from luxrelay.client import LaneSigner
from luxrelay.errors import (
    ArchiveArgumentError,
    DecryptionError,
    KeyFileError,
    PolicyError,
    SyncUnreachableError,
)
from luxrelay.keyfile import create_key_file
from luxrelay.node.store import IncomingMessage
from luxrelay.spark.jvm_errors import recover
from luxrelay.spark.rows.schema import RAW
from luxrelay.spark.source.options import raw_options
from luxrelay.sync.messages import WireMessage
from luxrelay.testing.cases.owners import address
from luxrelay.testing.cases.policy_sync import version
from luxrelay.testing.messages import NAMESPACE, signing_key

TOPIC, PLAIN = "/testing/1/line", "/testing/1/plain"
OWNER, READER, LATE, STRANGER, SENDER = range(1, 6)
SECRETS = [bytes([number]) * 32 for number in (1, 2, 3)]
COLUMNS = ["payload", "attributes", "id", "key", "deleted", "delay_s"]
WIDE = {"includeKey": True, "includeAttributes": True, "includeRefused": True}


class Topic:
    """An encrypted topic at one relay, which stores whatever it is given."""

    def __init__(self, relay, folder):
        self.relay, self.folder = relay, folder
        self.chains, self.versions, self.sent = {}, [], []
        self._seqs = {}
        relay.show(self.chains)
        relay.names.learn([TOPIC, PLAIN])
        for number in range(OWNER, SENDER):
            create_key_file(self.key_file(number), signing_key(number=number))
        self.change({READER: 0})

    def key_file(self, number):
        return self.folder / f"{number}.pem"

    def change(self, readers, removed=(), *, shown=True):
        """Sign the next version, with one more topic key."""
        number = len(self.versions) + 1
        firsts = {signing_key(number=x).public_field: y for x, y in ({OWNER: 0} | readers).items()}
        keyring = Keyring.make(NAMESPACE, SECRETS[:number], firsts, map(address, removed))
        document = version(number)
        document = replace(document, policy=keyring.put_into(document.policy))
        self.versions.append(Version.decode(document.signed_by(signing_key(number=OWNER)).encode()))
        if shown:
            self.chains[NAMESPACE] = PolicyChain.trusting([each.record for each in self.versions])

    def encryptor(self, secret=None):
        public_key = public_key_of(secret or SECRETS[len(self.versions) - 1])
        return RecordEncryptor(public_key, NAMESPACE, address(SENDER))

    def send(self, text, **fields):
        blob = wrap(text, MessageEnvelope(**fields)) if fields else text
        self.store(self.encryptor().encrypt_blob(blob))

    def store(self, blob, topic=TOPIC):
        parent, now_ms = topic_namespace(topic), self.relay.now_ms
        named = self.versions[-1].record.policy_hash if topic == TOPIC else b""
        seq = self._seqs[topic] = self._seqs.get(topic, 0) + 1
        signer = LaneSigner(signing_key(number=SENDER), parent, policy_hash=named, next_seq=seq)
        header = signer.sign(blob, now_ms + seq).header
        message = IncomingMessage(
            header=MsgHeader.decode(header), blob=blob, parent=parent, received_at=now_ms
        )
        self.relay.store.put_many([message], now_ms)
        self.sent.append(WireMessage(header=header, blob=blob, received_at=now_ms))

    def options(self, reader):
        owners = json.dumps({TOPIC: address(OWNER).hex()})
        return {"owners": owners, "keyFile": reader and str(self.key_file(reader))}

    def read(self, reader, topic=TOPIC, **options):
        return read_arrow(self.relay.address, topic, **self.options(reader) | options)

    def archive(self):
        """Return an archive of all that was sent, after the check that each batch of it runs."""
        shutil.rmtree(out := self.folder / "archive" / "messages", ignore_errors=True)
        lanes = {each.namespace_id: NAMESPACE for each in self.sent}
        folder = open_folder(archive_of(out.parent, self.sent, parents=lanes, roots=False))
        raw = {"relay": self.relay.address, "parent": NAMESPACE, "received_at": 1}
        rows = [
            raw | {"namespace": x.namespace_id, "seq": x.seq, "header": x.header, "blob": x.blob}
            for x in self.sent
        ]
        relays = raw_options([self.relay.address], {"timeoutMs": "30000"})
        check = cloudpickle.loads(
            cloudpickle.dumps(BatchTables(folder=folder, relays=relays).check)
        )
        assert list(check([pa.RecordBatch.from_pylist(rows, RAW.arrow())]))
        return out.parent


@pytest.fixture
def topic(tmp_path):
    with bare_relay(tmp_path / "relay") as relay:
        yield Topic(relay, tmp_path)


def values(table, *names):
    rows = table.sort_by([("seq", "ascending"), ("index", "ascending")]).select(names)
    return [tuple(row.values()) for row in rows.to_pylist()]


def outcomes(table):
    """Return each record's text, or the first word of why it has none."""
    pairs = values(table, "payload", "refused")
    assert all((text is None) == bool(reason) for text, reason in pairs)
    return [reason.partition(":")[0] if reason else text.decode() for text, reason in pairs]


@pytest.mark.slow
def test_every_kind_of_record_opens_in_the_source_and_in_the_archive(topic):
    cells = [b"", encode_fields({"a": "é"}, "7", "k"), encode_fields(None, None, "k", True)]
    topic.store(new_pack(topic.encryptor().encrypt(([b"secret 1", b"secret 2", b""], cells))))
    topic.send(b"secret 3")
    topic.send(b"secret 4", attributes={"b": "secret 5"}, key="j", delay_ms=1500)
    topic.send(b"secret 6", id="8")
    expected = [
        (b"secret 1", None, None, None, False, None),
        (b"secret 2", [("a", "é")], "7", "k", False, None),
        (b"", None, None, "k", True, None),
        (b"secret 3", None, None, None, False, None),
        (b"secret 4", [("b", "secret 5")], None, "j", False, 1.5),
        (b"secret 6", None, "8", None, False, None),
    ]

    read, archive = topic.read(READER, **WIDE), topic.archive()
    topic.relay.stop()
    archived = decrypt_arrow(archive, TOPIC, topic.key_file(READER))

    assert values(read, *COLUMNS) == expected
    assert archived.schema == read.schema
    assert values(archived, *read.column_names) == values(read, *read.column_names)


@pytest.mark.slow
def test_a_record_that_does_not_open_keeps_its_row_and_stops_nobody(topic, caplog):
    topic.send(b"one")
    topic.change({READER: 0, LATE: 1})
    topic.store(wrap(b"clear text", MessageEnvelope({"a": "clear"}, key="k")))
    good = topic.encryptor().encrypt(([b"two", b"three"], None))[0]
    topic.store(new_pack(([good[0][:-1], good[1]], None)))
    topic.store(topic.encryptor(b"9" * 32).encrypt_blob(b"for a key that no version has"))
    rest = ["damaged", "damaged", "three", "damaged"]

    read = topic.read(READER, **WIDE)

    assert outcomes(read) == ["one", *rest]
    assert values(read, "attributes", "key")[1] == (None, "k")
    assert f"3 records do not open, and have a null payload: 3 damaged in {TOPIC}" in caplog.text
    assert outcomes(topic.read(LATE, **WIDE)) == ["earlier", *rest]
    archive = topic.archive()
    assert outcomes(decrypt_arrow(archive, TOPIC, topic.key_file(LATE))) == ["earlier", *rest]
    topic.store(topic.encryptor(SECRETS[0]).encrypt_blob(b"an old key under the newest version"))
    assert outcomes(topic.read(LATE, **WIDE))[-1] == "damaged"


@pytest.mark.parametrize(
    ("reader", "options", "reason", "words"),
    [
        (None, {"owners": None}, "no_owner", "owners and keyFile"),
        (None, {"owners": None, "topic": None, "failOnDataLoss": False}, "no_owner", "rows=raw"),
        (None, {}, "not_listed", "no signing key"),
        (STRANGER, {"failOnDataLoss": False}, "not_listed", "never listed"),
        (READER, {}, "removed", "has removed"),
    ],
)
def test_a_read_that_cannot_open_the_topic_fails(topic, reader, options, reason, words):
    topic.change({}, [READER])
    topic.send(b"one", id="1")

    with pytest.raises(DecryptionError, match=words) as caught:
        topic.read(reader, **options)

    assert caught.value.reason == recover(caught.value.__notes__[0]).reason == reason
    assert caught.value.where == TOPIC
    visible = {"columns": ["id"], "includeAttributes": True, "uniqueIds": True}
    assert topic.read(reader, **options, **visible).to_pylist() == [{"id": "1"}]


def test_a_deletion_that_does_not_open_deletes_nothing(topic):
    topic.send(b"", key="a", deleted=True)
    topic.store(wrap(b"", MessageEnvelope(key="b", deleted=True)))

    found = values(topic.read(READER, **WIDE), "key", "deleted", "payload")

    assert found == [("a", True, b""), ("b", False, None)]


@pytest.mark.parametrize("more", [[], ["payload"]])
def test_a_deletion_from_before_the_reader_counts_whichever_columns_are_read(topic, more):
    topic.send(b"", key="a", deleted=True)
    topic.change({READER: 0, LATE: 1})
    topic.store(wrap(b"", MessageEnvelope(key="b", deleted=True)))

    found = topic.read(LATE, columns=["seq", "index", "key", "deleted", *more], **WIDE)

    assert values(found, "key", "deleted") == [("a", True), ("b", False)]


def test_a_plain_topic_may_have_payloads_that_begin_as_encrypted_ones(topic):
    topic.send(b"one")
    topic.store(ENCRYPTED_MARKER + bytes(200), PLAIN)

    both = topic.read(READER, [TOPIC, PLAIN])

    assert sorted(both["payload"].to_pylist()) == [b"one", ENCRYPTED_MARKER + bytes(200)]
    topic.chains[NAMESPACE] = PolicyChain.trusting([Version.decode(version(1).encode()).record])
    assert topic.read(None, owners=None)["payload"].to_pylist() == [topic.sent[0].blob]
    topic.chains.clear()  # the header names a policy, and the relay hides it
    with pytest.raises(DecryptionError, match="has not named its owner"):
        topic.read(None, owners=None)


def test_a_stream_stays_before_a_record_whose_version_no_relay_shows(topic):
    options = {"relays": topic.relay.address, "subscribe": TOPIC} | topic.options(READER)
    stream = PlannedStream(options)
    topic.send(b"one")
    assert stream.run() == [(1, "one")]
    topic.change({READER: 0}, shown=False)
    topic.send(b"two")

    with pytest.raises(DecryptionError, match="no relay shows"):
        stream.run()

    assert outcomes(topic.read(READER, failOnDataLoss=False, **WIDE)) == ["one", "unknown_key"]
    topic.change({READER: 0})
    assert stream.run() == [(2, "two")]


@pytest.mark.slow
def test_a_record_of_a_lost_version_is_not_taken_for_a_damaged_one(topic):
    topic.send(b"one")
    topic.change({READER: 0})
    topic.send(b"two")
    lost = topic.versions.pop()
    firsts = {signing_key(number=each).public_field: 0 for each in (OWNER, READER, LATE)}
    keyring = Keyring.make(NAMESPACE, [SECRETS[0], SECRETS[2]], firsts)

    def signed(start_ms, policy):
        document = replace(lost.document, policy=policy, activation_ms=start_ms)
        return Version.decode(document.signed_by(signing_key(number=OWNER)).encode())

    # Of two rivals the earlier one wins, and the record is within the grace of both.
    topic.versions.append(signed(topic.relay.now_ms - 1, keyring.put_into(lost.document.policy)))
    rival = signed(topic.relay.now_ms, lost.document.policy)
    topic.chains[NAMESPACE] = PolicyChain(tuple(topic.versions), 1, rivals=(rival,))
    topic.store(topic.encryptor().encrypt_blob(b"the lost key under the newest version"))

    with pytest.raises(DecryptionError, match="lists a lost version"):
        topic.read(LATE)

    read = topic.read(LATE, failOnDataLoss=False, **WIDE)
    assert outcomes(read) == ["one", "unknown_key", "damaged"]
    archive = topic.archive()
    for reader, second in ((LATE, "unknown_key"), (READER, "two")):
        assert outcomes(decrypt_arrow(archive, TOPIC, topic.key_file(reader)))[1] == second


@pytest.mark.parametrize("owner", [STRANGER, SENDER])
def test_a_mistyped_owner_leaves_out_no_encrypted_record(topic, owner):
    topic.send(b"one")

    with pytest.raises(DecryptionError, match="no relay shows a policy of the owner"):
        topic.read(READER, owners={TOPIC: address(owner).hex()})


def test_a_later_version_without_keys_does_not_make_ciphertext_a_payload(topic, tmp_path):
    topic.send(b"one")
    with bare_relay(tmp_path / "liar") as liar:
        liar.show({NAMESPACE: PolicyChain.trusting([Version.decode(version(7).encode()).record])})

        with pytest.raises(PolicyError, match="version 7 without keys"):
            read_arrow([topic.relay.address, liar.address], TOPIC, **topic.options(READER))


def test_no_plan_or_offset_has_a_key(topic):
    topic.send(b"one")
    options = {"relays": topic.relay.address, "subscribe": TOPIC} | topic.options(READER)
    stream = PlannedStream(options)
    reader = stream.reader()
    assert stream.run(reader=reader) == [(1, "one")]

    plan = cloudpickle.dumps((reader, reader.partitions(*stream.batches[0]), stream.offset))

    pem = topic.key_file(READER).read_text()
    for secret in (signing_key(number=READER).seed, SECRETS[0]):
        assert secret not in plan
        assert secret.hex().encode() not in plan
    assert pem.splitlines()[1].encode() not in plan
    for wrong in ({"keyFile": pem}, {"keyFile": pem, "rows": "raw"}):
        with pytest.raises(ArchiveArgumentError, match="cannot be used") as caught:
            batch(options | wrong)
        assert "BEGIN" not in str(caught.value)
    with pytest.raises(ArchiveArgumentError, match="with the option owners"):
        topic.read(READER, owners=None)
    with pytest.raises(KeyFileError, match="every executor"):
        topic.read(SENDER)


@pytest.mark.slow
def test_the_archive_keeps_each_keyring_and_a_removed_reader_keeps_its_past(topic):
    topic.send(b"one")
    topic.archive()
    topic.change({LATE: 0}, [READER])
    topic.send(b"two")
    archive = topic.archive()

    def opened(reader, **period):
        return outcomes(decrypt_arrow(archive, TOPIC, topic.key_file(reader), **period))

    assert opened(LATE) == opened(OWNER) == ["one", "two"]
    assert opened(READER, to_ms=topic.relay.now_ms + 1) == ["one"]
    assert opened(LATE, from_ms=topic.relay.now_ms + 2) == ["two"]
    with pytest.raises(DecryptionError, match="has removed"):
        opened(READER)
    with pytest.raises(DecryptionError, match="never listed"):
        opened(STRANGER)
    topic.change({LATE: 0, STRANGER: 0}, [READER])
    renew_keyrings(open_folder(archive), raw_options([topic.relay.address], None))
    assert opened(STRANGER) == ["one", "two"]
    with pytest.raises(ArchiveArgumentError, match="no keyring"):
        decrypt_arrow(archive, PLAIN, topic.key_file(OWNER))
    topic.relay.stop()
    with pytest.raises(SyncUnreachableError, match="keys of an encrypted topic"):
        topic.archive()
