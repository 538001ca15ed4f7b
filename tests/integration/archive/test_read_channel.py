"""`read_channel` gives the messages that a participant would have received, and counts the rest."""

import random
from datetime import UTC, datetime

import pyarrow as pa
import pytest

from luxrelay.archive import create_views, read_channel
from luxrelay.archive.pipeline import ingest_segments
from luxrelay.bus import MsgHeader, sha3_commitment
from luxrelay.channel import (
    ChannelConfig,
    EncryptionPosition,
    RateLimitConfig,
    SdsConfig,
    SegmentationConfig,
    SegmentRevision,
    SharedKeyEncryption,
)
from luxrelay.channel.proof_frame import attach_proof
from luxrelay.channel.session import ChannelSession
from luxrelay.errors import ArchiveArgumentError
from luxrelay.spark.rows.schema import RAW
from luxrelay.spark.source.segment_files import write_segments
from luxrelay.testing import signing_key

pytestmark = [pytest.mark.spark, pytest.mark.slow]
NOW_MS = 1_785_974_400_000
KEY = random.Random(1).randbytes(32)
HOOK = SharedKeyEncryption(KEY, b"main")
LONG = random.Random(2).randbytes(1_100)
"""Three segments."""


class Participant:
    """A real session, whose frames the test publishes or loses."""

    def __init__(self, name, hook=HOOK, position=EncryptionPosition.OUTER, **segments):
        self.session = ChannelSession(
            channel_id="main", sender_id=name, encryption=hook, payload_bytes_max=100_000,
            segmentation=SegmentationConfig(segment_size_bytes=512, **segments),
            sds=SdsConfig(bloom_capacity=10), rate_limit=RateLimitConfig(),
            config=ChannelConfig(encryption_position=position), rng=random.Random(name),
            now=0.0,
        )  # fmt: skip

    def frames(self):
        return [each.payload for each in self.session.drain() if hasattr(each, "ticket")]

    def send(self, payload):
        self.session.send(payload, 0.0, NOW_MS)
        return self.frames()

    def acknowledge(self, frames):
        for frame in frames:
            self.session.receive(frame, b"", b"", 0.0, NOW_MS)
        self.session.flush(0.0, NOW_MS)
        return self.frames()


def at(second):
    return datetime.fromtimestamp(NOW_MS / 1000 + second, UTC)


def rows_of(session, frames):
    """Return rows as the source has them, one second apart, shuffled over two tasks."""
    rows = [("/room", signer, at(n), frame) for n, (signer, frame) in enumerate(frames)]
    random.Random(3).shuffle(rows)
    columns = "topic STRING, sender STRING, timestamp TIMESTAMP, payload BINARY"
    return session.spark.createDataFrame(rows, columns)


def by(signer, frames):
    return [(signer, each) for each in frames]


def test_messages_are_whole_once_and_in_order(spark, capfd, caplog):
    alice, bob = Participant("alice"), Participant("bob")
    cut_at_start, first, second = alice.send(b"a" * 1_100), alice.send(LONG), alice.send(LONG)
    same = [*alice.send(b"ok"), *alice.send(b"ok"), *alice.send(b"")]
    acknowledgements = bob.acknowledge([*cut_at_start, *first, *second, *same])
    answer, cut_at_end = bob.send(b"answer"), bob.send(LONG)
    bob.session.send_ephemeral(b"typing", 0.0, NOW_MS)
    typing = bob.frames()
    assert acknowledgements
    frames = [
        *by("a", [*first, *cut_at_start[1:], *second, *first, *same]),  # with a retransmission
        *by("b", [*acknowledgements, second[1], attach_proof(answer[0], b"proof")]),  # a repair
        *by("b", [*typing, *typing, *cut_at_end[:2]]),
        *by("e", [*Participant("eve", SharedKeyEncryption(bytes(32))).send(b"x"), b"plain", None]),
    ]

    found = read_channel(rows_of(spark, frames), HOOK)

    got = found.messages.collect()
    assert [(x.sender_id, x.sender, x.payload, x.ephemeral) for x in got] == [
        *(("alice", "a", each, False) for each in (LONG, LONG, b"ok", b"ok", b"")),
        ("bob", "b", b"answer", False),
        ("bob", "b", b"typing", True),
    ]
    assert (got[0].topic, got[0].channel) == ("/room", "main")
    assert got[0].timestamp.timestamp() == at(2).timestamp()
    assert (found.incomplete, found.unreadable) == (2, 3)
    assert sorted((x.sender, x.reason) for x in found.problems.collect()) == [
        ("a", "the rows hold 2 of its 3 segments"),
        ("b", "the rows hold 2 of its 3 segments"),
        *[("e", "it does not decrypt with this key")] * 2,
        ("e", "no relay had the payload"),
    ]
    assert "2 incomplete messages and 3 unreadable rows" in caplog.text
    found.messages.explain(extended=True)
    shown = "".join(capfd.readouterr()) + caplog.text
    assert "Physical Plan" in shown
    assert KEY.hex() not in shown.lower()
    assert repr(KEY) not in shown


@pytest.mark.long
def test_parity_inner_encryption_and_another_revision(spark):
    inner, revision = EncryptionPosition.INNER, SegmentRevision.B
    alice = Participant(
        "alice", HOOK, inner, revision=revision, enable_reed_solomon=True, parity_rate=0.7
    )
    first, second = alice.send(LONG), alice.send(LONG)
    rows = rows_of(spark, by("a", [*first[1:], *second]))

    found = read_channel(rows, HOOK, encryption_position=inner, revision=revision)
    assert [each.payload for each in found.messages.collect()] == [LONG, LONG]
    assert (found.incomplete, found.unreadable) == (0, 0)
    without_key = read_channel(rows, revision=revision)
    assert (without_key.messages.count(), without_key.unreadable) == (0, rows.count())


@pytest.mark.long
def test_an_archives_view_and_table(spark, tmp_path):
    """One payload was at no relay."""
    alice, key, lane = Participant("alice"), signing_key(number=1), b"\x0a" * 20
    rows = []
    for seq, frame in enumerate([*alice.send(LONG), *alice.send(b"lost")], 1):
        fields = {"blob_commitment": sha3_commitment(frame), "blob_len": len(frame)}
        header = key.sign_header(
            MsgHeader(namespace_id=lane, seq=seq, timestamp=NOW_MS, policy_hash=bytes(32), **fields)
        )
        rows.append(
            {"relay": "f:1", "namespace": lane, "seq": seq, "header": header.encode(),
             "blob": frame if seq < 4 else None, "received_at": NOW_MS, "expires_at": NOW_MS + 9}
        )  # fmt: skip
    write_segments(
        tmp_path / "in", [pa.RecordBatch.from_pylist(rows, schema=RAW.arrow())], prefix="1"
    )
    ingest_segments(spark, segments=tmp_path / "in", out=tmp_path / "archive")
    create_views(spark.spark, tmp_path / "archive")

    for name in ("records", "messages"):
        found = read_channel(spark.spark.table(name), HOOK)
        (got,) = found.messages.collect()
        assert (got.topic, got.sender, got.payload) == (
            lane.hex(),
            header.sender_address.hex(),
            LONG,
        )
        assert got.timestamp.timestamp() * 1000 == NOW_MS
        assert (found.incomplete, found.unreadable) == (0, 1)
    assert read_channel(spark.spark.table("records").limit(0)).messages.count() == 0


def test_wrong_arguments_are_named(spark):
    rows = rows_of(spark, [])
    with pytest.raises(ArchiveArgumentError, match="SharedKeyEncryption") as caught:
        read_channel(rows, KEY)
    assert repr(KEY) not in str(caught.value)
    with pytest.raises(ArchiveArgumentError, match="lack one of the columns"):
        read_channel(rows.drop("payload"))
    with pytest.raises(ArchiveArgumentError, match="a stream"):
        read_channel(spark.spark.readStream.format("rate").load())
