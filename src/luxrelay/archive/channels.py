"""`read_channel`: the messages of reliable channels, from rows of the source or the archive.

A row holds one frame: a segment, a retransmission, another participant's repair, or an
acknowledgement. Tasks first decode each row by itself. Spark then brings the segments of one sender
and one payload hash together, in the order of the sender's Lamport clock, and tasks reassemble
them. A task holds one message at a time.

The encryption hook reaches the executors inside the first function, and in no expression, so no
plan shows it.
"""

# Public signatures name types that are not imported at run time, and `inspect` would evaluate them.
from __future__ import annotations

import hashlib
import logging
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import groupby
from operator import itemgetter
from typing import TYPE_CHECKING, Final

import pyarrow as pa

from luxrelay.channel.encryption import Encryption
from luxrelay.channel.params import EncryptionPosition, SegmentationConfig, SegmentRevision
from luxrelay.channel.proof_frame import detach_proof
from luxrelay.channel.segmentation import Complete, Reassembly
from luxrelay.channel.segments import Segment
from luxrelay.channel.state import StateJournal
from luxrelay.channel.wire import MESSAGE_BYTES_MAX, MessageKind, SdsMessage
from luxrelay.errors import ArchiveArgumentError, ChannelWireError, CipherError, SegmentError
from luxrelay.spark.rows.schema import MAX_I64, Row

if TYPE_CHECKING:
    from pyspark.sql import DataFrame

_LOG: Final = logging.getLogger("luxrelay.archive")
_BATCH_BYTES: Final = 16 * 1024 * 1024
"""Payload bytes after which a task hands a batch to Spark."""
_BATCH_ROWS: Final = 10_000
_INCOMPLETE: Final = "incomplete"
_UNREADABLE: Final = "unreadable"

_INPUTS: Final = (
    # the source
    (
        {"topic", "parent", "sender", "timestamp", "payload"},
        ("coalesce(topic, lower(hex(parent)))", "sender", "unix_micros(timestamp)", "payload"),
    ),
    (
        {"topic", "sender", "timestamp", "payload"},
        ("topic", "sender", "unix_micros(timestamp)", "payload"),
    ),
    # the archive's view `records`
    (
        {"topic", "sender", "sent_at", "payload"},
        ("topic", "sender", "unix_micros(sent_at)", "payload"),
    ),
    # the archive's table `messages`, in which KZG proofs may follow a payload
    (
        {"parent_id", "namespace_id", "sender_address", "timestamp", "blob", "blob_len"},
        (
            "lower(hex(coalesce(parent_id, namespace_id)))",
            "lower(hex(sender_address))",
            "timestamp * 1000",
            "substring(blob, 1, CAST(blob_len AS INT))",
        ),
    ),
)
"""The accepted kinds of input row: the columns of each, and its expressions for `_INPUT_NAMES`."""
_INPUT_NAMES: Final = ("topic", "sender", "time_us", "payload")
_SCHEMA: Final = pa.schema(
    dict.fromkeys(("topic", "channel", "sender_id", "sender", "message_id"), pa.string())
    | dict.fromkeys(("problem", "reason"), pa.string())
    | dict.fromkeys(("time_us", "lamport"), pa.int64())
    | dict.fromkeys(("payload_hash", "payload"), pa.binary())
)
"""The schema of the rows after each step; after the first step, ``payload`` is one segment."""
_GROUP: Final = ("topic", "channel", "sender_id", "payload_hash")


@dataclass(frozen=True, slots=True, kw_only=True)
class ChannelMessages:
    """The messages that `read_channel` has reassembled, and what it could not read."""

    messages: DataFrame
    """One row for each whole message, in each channel's order: ``topic``, ``channel``,
    ``sender_id``, ``sender``, ``timestamp``, ``payload``, ``lamport``, ``message_id`` and
    ``ephemeral``."""
    problems: DataFrame
    """One row for each that is counted below: ``topic``, ``channel``, ``sender_id``, ``sender``,
    ``timestamp``, ``problem`` (``incomplete`` or ``unreadable``) and ``reason``."""
    incomplete: int
    """Messages of which the rows hold too few segments, as at either end of a period."""
    unreadable: int
    """Rows that have no payload, do not decrypt or are of no channel, and corrupt messages."""


def read_channel(
    rows: DataFrame,
    encryption: Encryption | None = None,
    *,
    encryption_position: EncryptionPosition = EncryptionPosition.OUTER,
    revision: SegmentRevision = SegmentRevision.C,
) -> ChannelMessages:
    """Return the messages of the reliable channels in a batch of rows: whole, and once each.

    It runs a Spark job at once and keeps the result on the executors, so that the counts belong to
    the messages. It logs a warning unless both counts are 0.

    Args:
        rows: Verified rows of the source, or rows of the archive's ``records`` or ``messages``.
        encryption: The participants' hook; it is pickled and sent to the executors.
        encryption_position: As the participants have it.
        revision: As the participants have it.

    Raises:
        ArchiveArgumentError: the rows are a stream or lack columns, or ``encryption`` is no hook.
    """
    from pyspark.sql import functions as f  # noqa: PLC0415  # heavy; a session is here
    from pyspark.sql.pandas.types import from_arrow_schema  # noqa: PLC0415

    if encryption is not None and not isinstance(encryption, Encryption):
        raise ArchiveArgumentError(
            f"encryption is of type {type(encryption).__name__}, and no hook",
            where="read_channel",
            hint="give SharedKeyEncryption(key, channel_id.encode())",
        )
    config = SegmentationConfig(
        revision=SegmentRevision(revision),
        buffered_bytes_max=SegmentationConfig().segments_max * MESSAGE_BYTES_MAX,
    )
    is_outer = EncryptionPosition(encryption_position) is EncryptionPosition.OUTER
    decoder = _Decoder(encryption if is_outer else None, None if is_outer else encryption, config)

    def decode_frames(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        return _batches(filter(None, map(decoder.decode, _rows(batches))))

    def reassemble_messages(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        groups = groupby(_rows(batches), itemgetter(*_GROUP))
        return _batches(row for _, group in groups for row in _messages_of(group, config))

    schema = from_arrow_schema(_SCHEMA)
    found = (
        _frames_of(rows)
        .mapInArrow(decode_frames, schema)
        .repartition(*_GROUP)
        .sortWithinPartitions(*_GROUP, "lamport", "message_id", "time_us", "sender")
        .mapInArrow(reassemble_messages, schema)
        .withColumn("timestamp", f.timestamp_micros("time_us"))
        # A second read of the relays would find other rows than those that were counted.
        .localCheckpoint()
    )
    shared = ("topic", "channel", "sender_id", "sender", "timestamp")
    problems = found.where("problem IS NOT NULL").select(*shared, "problem", "reason")
    counts = {row[0]: row[1] for row in problems.groupBy("problem").count().collect()}
    incomplete, unreadable = counts.get(_INCOMPLETE, 0), counts.get(_UNREADABLE, 0)
    if counts:
        words = "read_channel left out %d incomplete messages and %d unreadable rows; see .problems"
        _LOG.warning(words, incomplete, unreadable)
    messages = (
        found.where("problem IS NULL")
        .selectExpr(*shared, "payload", "lamport", "message_id", "lamport IS NULL AS ephemeral")
        .orderBy("topic", "channel", "ephemeral", "lamport", "message_id")
    )
    return ChannelMessages(
        messages=messages, problems=problems, incomplete=incomplete, unreadable=unreadable
    )


def _frames_of(rows: DataFrame) -> DataFrame:
    if rows.isStreaming:
        raise ArchiveArgumentError(
            "the rows are a stream",
            where="read_channel",
            hint="read a batch; a message's segments may lie in different micro-batches",
        )
    for columns, expressions in _INPUTS:
        if columns <= {name.lower() for name in rows.columns}:
            return rows.selectExpr(*expressions).toDF(*_INPUT_NAMES)
    raise ArchiveArgumentError(
        "the rows lack one of the columns topic, sender, timestamp and payload",
        where="read_channel",
        hint="read the source with the option subscribe, or the archive's view records",
    )


@dataclass(frozen=True, slots=True)
class _Decoder:
    """Undoes the layers around a segment, in the order of `ChannelSession.receive`."""

    outer: Encryption | None
    inner: Encryption | None
    config: SegmentationConfig

    def decode(self, frame: Row) -> Row | None:
        """Return a frame's segment, or why it has none; None for an acknowledgement."""
        if frame["payload"] is None:
            return _unreadable(frame, "no relay had the payload")
        try:
            message = SdsMessage.decode(_decrypt(self.outer, detach_proof(frame["payload"])[0]))
            if not message.sender_id or not message.message_id:
                raise ChannelWireError("no ids", where="read_channel")  # noqa: TRY301
            if message.kind is MessageKind.SYNC:
                return None
            frame = frame | {"channel": message.channel_id, "sender_id": message.sender_id}
            content = _decrypt(self.inner, message.content or b"")
            clock = message.lamport_timestamp
            if clock is None:  # ephemeral, so it is no segment
                name = hashlib.sha256(content).digest()
            else:
                name = Segment.decode(content, self.config).payload_hash
        except CipherError:
            return _unreadable(frame, "it does not decrypt with this key")
        except SegmentError:
            return _unreadable(frame, "it has no segment of this revision, or is encrypted")
        except ChannelWireError:
            return _unreadable(frame, "it is no frame of a channel, or is encrypted")
        return frame | {
            "message_id": message.message_id,
            "lamport": None if clock is None else min(clock, MAX_I64),
            "payload_hash": name,
            "payload": content,
        }


def _decrypt(hook: Encryption | None, payload: bytes) -> bytes:
    try:
        return payload if hook is None else hook.decrypt(payload)
    except Exception:  # noqa: BLE001 - a hook may raise anything, and its text may show the key
        raise CipherError("the hook failed", where="read_channel") from None


def _unreadable(row: Row, reason: str) -> Row:
    # With a wrong key every row ends here, and the hash spreads them over the tasks.
    spread = hashlib.sha256(row["payload"] or b"").digest()
    return row | {"problem": _UNREADABLE, "reason": reason, "payload": None, "payload_hash": spread}


def _messages_of(group: Iterable[Row], config: SegmentationConfig) -> Iterator[Row]:
    """Yield the messages and problems among one sender's sorted rows of one payload hash.

    A sender may send equal payloads several times. It sends each one's segments in order, so a
    segment that does not follow the previous one begins the next message.
    """
    segments: list[Row] = []
    last_id, last_place, needed = None, 0, 0
    for row in group:
        if row["problem"] is not None:
            yield row
            continue
        if row["message_id"] == last_id:  # a retransmission or a repair
            continue
        last_id = row["message_id"]
        if row["lamport"] is None:
            yield row
            continue
        segment = Segment.decode(row["payload"], config)
        place = segment.index + segment.data_count * segment.is_parity
        if segments and (place <= last_place or segment.data_count != needed):
            yield _reassembled(segments, needed, config)
            segments = []
        segments.append(row)
        last_place, needed = place, segment.data_count
    if segments:
        yield _reassembled(segments, needed, config)


def _reassembled(segments: list[Row], needed: int, config: SegmentationConfig) -> Row:
    """Return the message of some segments, dated when enough of them had been published."""
    by_time = sorted(segments, key=itemgetter("time_us"))
    reassembly = Reassembly(config, StateJournal())
    for row in by_time:
        for outcome in reassembly.add("", row["payload"], 0.0):
            if not isinstance(outcome, Complete):
                return _unreadable(row, outcome.reason.value)
            known = {"sender": by_time[0]["sender"], "time_us": row["time_us"]}
            return segments[-1] | known | {"payload": outcome.payload}
    reason = f"the rows hold {len(segments)} of its {needed} segments"
    return by_time[-1] | {"problem": _INCOMPLETE, "reason": reason, "payload": None}


def _rows(batches: Iterable[pa.RecordBatch]) -> Iterator[Row]:
    for batch in batches:
        # In slices, because a batch of Spark may hold 10,000 segments of 100 KiB.
        for start in range(0, batch.num_rows, 256):
            yield from batch.slice(start, 256).to_pylist()


def _batches(rows: Iterable[Row]) -> Iterator[pa.RecordBatch]:
    held: list[Row] = []
    size = 0
    for row in rows:
        held.append(row)
        size += len(row["payload"] or b"")
        if size >= _BATCH_BYTES or len(held) >= _BATCH_ROWS:
            yield pa.RecordBatch.from_pylist(held, schema=_SCHEMA)
            held, size = [], 0
    if held:
        yield pa.RecordBatch.from_pylist(held, schema=_SCHEMA)
