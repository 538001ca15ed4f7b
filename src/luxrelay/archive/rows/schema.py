"""Every table of the archive: columns, types, meaning; DDL and Arrow from this one place.

``TABLES`` are the Delta tables: ``SERVED`` (the table ``raw``), ``MESSAGES``, ``REJECTS`` and
``PASSED`` get the rows of batches, ``ACCOUNT`` their plans, ``DERIVED`` are made from them. All
times are Unix milliseconds in UTC.

Columns may be added to a table and none may change its meaning or go: an archive gets the columns
that it lacks, null in its old rows, when it is next written to.

Delta keeps no statistics for binary columns, so ``compact`` sorts by ``namespace_key``, the
namespace's first eight bytes as an integer.

Source: LP-6421 §1.2, LP-6411 §1.1; decisions H17, J2, J8, J9, J11, P42.

Does no I/O.
"""

from typing import Final

from luxrelay.spark.rows.schema import (
    HEADER_COLUMNS,
    PACK_COLUMNS,
    SKIPPED,
    Column,
    ColumnKind,
    Table,
)

SERVED: Final = Table(
    "raw",
    "One message as one relay served it, valid or not; the payload is in messages or rejects.",
    (
        Column("date", ColumnKind.DATE, "UTC day on which it was read", required=True),
        Column("relay", ColumnKind.STRING, "address of the relay, host:port", required=True),
        Column("namespace", ColumnKind.BINARY, "namespace that was asked for, 20 bytes"),
        Column("seq", ColumnKind.LONG, "sequence number by the header"),
        Column("code", ColumnKind.INT, "0, or the code of the verdict", required=True),
        Column("digest", ColumnKind.BINARY, "SHA3-256 of the header bytes", required=True),
        Column("header", ColumnKind.BINARY, "header bytes as served", required=True),
        Column("blob_bytes", ColumnKind.LONG, "bytes of the payload as served, null for none"),
        Column("received_at", ColumnKind.LONG, "when the relay received it, ms"),
        Column("expires_at", ColumnKind.LONG, "when it expires on the relay, ms"),
        Column("finality", ColumnKind.INT, "finality state that the relay claimed, unsigned"),
        Column("ingested_at", ColumnKind.LONG, "when its batch was written, ms", required=True),
        Column(SKIPPED, ColumnKind.FLAG, "true when the payload was taken from another relay"),
    ),
    partition_by=("date",),
    key=("relay", "namespace", "seq", "digest", "code"),
    bounds=("seq", "code", "received_at", "ingested_at"),
)

MESSAGES: Final = Table(
    "messages",
    "One message: a slot and a content id, verified, whichever relays served it.",
    (
        *HEADER_COLUMNS,
        Column("latency_ms", ColumnKind.LONG, "received_at minus timestamp, ms", required=True),
        Column("copies", ColumnKind.INT, "number of relays that served it", required=True),
        Column("relays", ColumnKind.NAMES, "the relays that served it, sorted", required=True),
        Column("ingested_at", ColumnKind.LONG, "when its batch was written, ms", required=True),
        *PACK_COLUMNS,
    ),
    partition_by=("date",),
    key=("content_id",),
    cluster_by=("namespace_key", "seq"),
    bounds=(
        "seq",
        "timestamp",
        "received_at",
        "finality",
        "namespace_key",
        "sender_key",
        "retention",
        "ingested_at",
    ),
)

REJECTS: Final = Table(
    "rejects",
    "One row that a relay served and that is not a valid message, as it arrived.",
    (
        Column("relay", ColumnKind.STRING, "address of the relay, host:port", required=True),
        Column("namespace", ColumnKind.BINARY, "namespace that was asked for, 20 bytes"),
        Column("code", ColumnKind.INT, "code of the verdict", required=True),
        Column("reason", ColumnKind.STRING, "the verdict in words", required=True),
        Column("digest", ColumnKind.BINARY, "SHA3-256 of the header bytes", required=True),
        Column("header", ColumnKind.BINARY, "header bytes as served", required=True),
        Column("blob", ColumnKind.BINARY, "payload as served, or null"),
        Column("received_at", ColumnKind.LONG, "when the relay received it, ms"),
        Column("ingested_at", ColumnKind.LONG, "when its batch was written, ms", required=True),
    ),
    key=("relay", "namespace", "digest", "code"),
)

PASSED: Final = Table(
    "passed",
    "A range of sequences that were read and are not archived: Ephemeral, or erased.",
    (
        Column("namespace_id", ColumnKind.BINARY, "namespace, 20 bytes", required=True),
        Column("first", ColumnKind.LONG, "lowest sequence", required=True),
        Column("last", ColumnKind.LONG, "highest sequence", required=True),
        Column("ingested_at", ColumnKind.LONG, "when its batch was written, ms", required=True),
        Column("oldest_ms", ColumnKind.LONG, "none of its messages is dated earlier; or null"),
        Column("newest_ms", ColumnKind.LONG, "none of its messages is dated later; or null"),
    ),
    key=("namespace_id", "first", "last", "oldest_ms", "newest_ms"),
)

CONTENTION: Final = Table(
    "contention",
    "One of several messages with the same sequence number.",
    (
        Column("namespace_id", ColumnKind.BINARY, "namespace, 20 bytes", required=True),
        Column("seq", ColumnKind.LONG, "the contested sequence number", required=True),
        Column("content_id", ColumnKind.BINARY, "which message, as in messages", required=True),
        Column("header_hash", ColumnKind.BINARY, "SHA3-256 of the signed 106 bytes", required=True),
        Column("sender_pub_key", ColumnKind.BINARY, "scheme byte and public key", required=True),
        Column("timestamp", ColumnKind.LONG, "sender clock when it was signed, ms", required=True),
        Column("contents", ColumnKind.INT, "how many messages contest the slot", required=True),
        Column("equivocates", ColumnKind.FLAG, "its sender signed another one for the slot"),
        Column("kept", ColumnKind.FLAG, "a relay that saw all of them keeps this one"),
    ),
    key=("namespace_id", "seq", "content_id"),
)

ACCOUNT: Final = Table(
    "account",
    "The sequences of a namespace that the archive has set out to read.",
    (
        Column("namespace_id", ColumnKind.BINARY, "namespace, 20 bytes", required=True),
        Column("first", ColumnKind.LONG, "where it began for this archive", required=True),
        Column("last", ColumnKind.LONG, "highest planned; first - 1 for none", required=True),
        Column("dropped_first", ColumnKind.LONG, "relays dropped displaced messages from here on"),
        Column("dropped_last", ColumnKind.LONG, "and up to here; both are null when none were"),
        Column(
            "began_late",
            ColumnKind.FLAG,
            "true when no relay has ever had a lower sequence; false when one was away at first",
        ),
        Column("last_at", ColumnKind.LONG, "no message that was planned is dated later, ms"),
        Column(
            "restarts",
            ColumnKind.LONGS,
            "timestamps after which the lane began again; first and last count from the latest",
        ),
    ),
    key=("namespace_id",),
)

GAPS: Final = Table(
    "gaps",
    "A planned range of sequences that is, or was, missing from messages or without payloads.",
    (
        Column("namespace_id", ColumnKind.BINARY, "namespace, 20 bytes", required=True),
        Column("first", ColumnKind.LONG, "lowest missing sequence", required=True),
        Column("last", ColumnKind.LONG, "highest missing sequence", required=True),
        Column("seen_at", ColumnKind.LONG, "when it was first found, ms", required=True),
        Column("filled_at", ColumnKind.LONG, "when it was found filled, ms; null while it is open"),
        Column("topic", ColumnKind.STRING, "name of the topic, or null when no relay knew it"),
        Column("evicted", ColumnKind.FLAG, "true when relays deleted some before they expired"),
        Column("superseded", ColumnKind.FLAG, "true when the lane has begun again since"),
    ),
    key=("namespace_id", "first", "last", "seen_at"),
    # A merge writes no bounds of text, and PyArrow finds no row where expected bounds are absent.
    bounds=("first", "last", "seen_at", "filled_at"),
)

DAYS: Final = Table(
    "days",
    "What the relays have said of one day. The audit also considers the gaps of the archive.",
    (
        Column("date", ColumnKind.DATE, "UTC day of the header timestamps", required=True),
        Column("state", ColumnKind.STRING, "open, unknown, complete or lost", required=True),
        Column("reason", ColumnKind.STRING, "why it is open or unknown"),
        Column("resolved_ms", ColumnKind.LONG, "the resolved time that closed it, or null"),
        Column("closed_at", ColumnKind.LONG, "when it was closed or given up, ms; else null"),
        Column("losses", ColumnKind.LOSSES, "periods in which relays may have lost messages"),
        Column("topics", ColumnKind.STRING, "the ids and patterns read, as JSON; empty for all"),
        Column("checkpoint", ColumnKind.STRING, "name of the checkpoint that read them"),
    ),
    key=("date",),
    bounds=("date",),
)

SEALS: Final = Table(
    "seals",
    "One part of a seal that a relay has signed for a topic and day, or why a seal is absent.",
    (
        Column("date", ColumnKind.DATE, "UTC day of the header timestamps", required=True),
        Column("topic", ColumnKind.BINARY, "id of the topic, 20 bytes", required=True),
        Column(
            "signer", ColumnKind.STRING, "peer id; empty until the relays answer", required=True
        ),
        Column("asked_at", ColumnKind.LONG, "when it was asked for, ms", required=True),
        Column("part", ColumnKind.INT, "number of the part, from 0", required=True),
        Column("member", ColumnKind.STRING, "firm of the signer by the asked relay, or null"),
        Column("relay", ColumnKind.STRING, "address of the relay that was asked, host:port"),
        Column("note", ColumnKind.STRING, "the signed note; null when the seal is absent"),
        Column("messages", ColumnKind.LONG, "messages that the whole seal lists"),
        Column("closed_ms", ColumnKind.LONG, "where its open time begins, or the day ends, ms"),
        Column("pending", ColumnKind.FLAG, "true until a later seal is useless", required=True),
        Column("reason", ColumnKind.STRING, "why it is absent; null until it was asked for"),
    ),
    partition_by=("date",),
    key=("date", "topic", "signer", "asked_at", "part"),
    bounds=("asked_at",),
)

_RECORDS: Final = Column(
    "records", ColumnKind.LONG, "records in its messages: many in a pack, else one"
)

NAMESPACES: Final = Table(
    "namespaces",
    "One namespace on one day.",
    (
        Column("date", ColumnKind.DATE, "UTC day of the header timestamps", required=True),
        Column("namespace_id", ColumnKind.BINARY, "namespace, 20 bytes", required=True),
        Column("messages", ColumnKind.LONG, "signed messages", required=True),
        Column("slots", ColumnKind.LONG, "distinct sequence numbers", required=True),
        Column("senders", ColumnKind.LONG, "distinct keys", required=True),
        Column("first_seq", ColumnKind.LONG, "lowest sequence number", required=True),
        Column("last_seq", ColumnKind.LONG, "highest sequence number", required=True),
        Column(
            "blob_bytes", ColumnKind.LONG, "bytes of the payloads, by the headers", required=True
        ),
        Column("copies", ColumnKind.LONG, "copies that relays served", required=True),
        Column("held", ColumnKind.RANGES, "its sequence numbers, as ascending ranges"),
        Column("by_sender", ColumnKind.SUMS, "sums of each key, as in senders"),
        Column("peaks", ColumnKind.BINARY, "full subtrees of its Merkle tree, 32 bytes each"),
        _RECORDS,
        Column("records_by_sender", ColumnKind.LONGS, "records of each key in by_sender"),
    ),
    bounds=("messages",),
    partition_by=("date",),
    key=("date", "namespace_id"),
)

SENDERS: Final = Table(
    "senders",
    "One key on one day.",
    (
        Column("date", ColumnKind.DATE, "UTC day of the header timestamps", required=True),
        Column("sender_pub_key", ColumnKind.BINARY, "scheme byte and public key", required=True),
        Column("sender_address", ColumnKind.BINARY, "address derived from the key, or null"),
        Column("messages", ColumnKind.LONG, "signed messages", required=True),
        Column("namespaces", ColumnKind.LONG, "distinct namespaces", required=True),
        Column(
            "blob_bytes", ColumnKind.LONG, "bytes of the payloads, by the headers", required=True
        ),
        Column("first_at", ColumnKind.LONG, "lowest header timestamp, ms", required=True),
        Column("last_at", ColumnKind.LONG, "highest header timestamp, ms", required=True),
        _RECORDS,
    ),
    partition_by=("date",),
    key=("date", "sender_pub_key"),
)

MINUTES: Final = Table(
    "minutes",
    "One minute in which relays received something.",
    (
        Column("date", ColumnKind.DATE, "UTC day of the minute", required=True),
        Column("minute", ColumnKind.LONG, "start of the minute by the clocks of relays, ms"),
        Column("messages", ColumnKind.LONG, "signed messages first received in it", required=True),
        Column("copies", ColumnKind.LONG, "copies of them that relays served", required=True),
        Column("rejected", ColumnKind.LONG, "rejected rows received in it", required=True),
        Column(
            "blob_bytes", ColumnKind.LONG, "bytes of the payloads, by the headers", required=True
        ),
        Column("latency_p50_ms", ColumnKind.LONG, "median of latency_ms, null without messages"),
        Column("latency_p95_ms", ColumnKind.LONG, "95th percentile of latency_ms"),
        Column("latency_p99_ms", ColumnKind.LONG, "99th percentile of latency_ms"),
        Column("latency_max_ms", ColumnKind.LONG, "greatest latency_ms"),
        Column("duplicate_ratio", ColumnKind.REAL, "copies beyond the first, of all good copies"),
        Column("invalid_ratio", ColumnKind.REAL, "rejected rows, of all rows"),
        _RECORDS,
    ),
    partition_by=("date",),
    key=("date", "minute"),
)

ROOTS: Final = Table(
    "roots",
    "The Merkle root over one namespace on one day, by which rows are proven.",
    (
        Column("date", ColumnKind.DATE, "UTC day of the header timestamps", required=True),
        Column("namespace_id", ColumnKind.BINARY, "namespace, 20 bytes", required=True),
        Column(
            "messages", ColumnKind.LONG, "leaves: content ids by seq and content id", required=True
        ),
        Column("root", ColumnKind.BINARY, "32 bytes, see luxrelay.bus.inclusion", required=True),
    ),
    partition_by=("date",),
    key=("date", "namespace_id"),
)

FINALITY: Final = Table(
    "finality",
    "The state that signed statements give a message; one without a row is pending.",
    (
        Column("namespace_id", ColumnKind.BINARY, "namespace, 20 bytes", required=True),
        Column("seq", ColumnKind.LONG, "sequence number", required=True),
        Column("header_hash", ColumnKind.BINARY, "what the statement names", required=True),
        Column("content_id", ColumnKind.BINARY, "which message, as in messages", required=True),
        Column(
            "finality",
            ColumnKind.INT,
            "0 pending, 2 preconfirmed, 3 finalized, 4 rejected, 5 reorged",
            required=True,
        ),
    ),
    key=("content_id",),
)

ERASED: Final = "erased"
"""``retired.cause`` of a namespace that was deleted by law and is never archived again."""

RETIRED: Final = Table(
    "retired",
    "How far a namespace was deleted on purpose; missing sequences below that are not gaps.",
    (
        Column("namespace_id", ColumnKind.BINARY, "namespace, 20 bytes", required=True),
        Column("up_to", ColumnKind.LONG, "highest sequence that was deleted", required=True),
        Column("retired_at", ColumnKind.LONG, "when, ms", required=True),
        Column(
            "cause", ColumnKind.STRING, "retention, or erased for a legal deletion", required=True
        ),
    ),
    key=("namespace_id",),
)

ERASED_SENDERS: Final = Table(
    "erased_senders",
    "A sender whose messages were erased for legal reasons and are never archived again.",
    (
        Column("sender_address", ColumnKind.BINARY, "address, 20 bytes", required=True),
        Column("erased_at", ColumnKind.LONG, "when, ms", required=True),
    ),
    key=("sender_address",),
)

ERASURES: Final = Table(
    "erasures",
    "An erasure order: its messages and their dead letters are deleted and never archived again.",
    (
        Column("scope", ColumnKind.STRING, "message, lane, topic, sender or key", required=True),
        Column("target", ColumnKind.BINARY, "its id, address or hash", required=True),
        Column("until_ms", ColumnKind.LONG, "latest timestamp that it covers, ms", required=True),
        Column("slot", ColumnKind.BINARY, "message id of a target that is a content id; or null"),
        Column("signed", ColumnKind.STRING, "the signed order, for exports; null without one"),
    ),
    key=("scope", "target", "until_ms"),
)

RUNS: Final = Table(
    "runs",
    "The record of one command that changed a table; its commits carry its id.",
    (
        Column("run_id", ColumnKind.STRING, "32 hex digits", required=True),
        Column("kind", ColumnKind.STRING, "ingest, erase, retain and so on", required=True),
        Column("began_at", ColumnKind.LONG, "when it began, ms", required=True),
        Column("ended_at", ColumnKind.LONG, "when it ended, ms; null when it was interrupted"),
        Column("code_version", ColumnKind.STRING, "version of LuxRelay", required=True),
        Column("details", ColumnKind.STRING, "parameters and results, as JSON", required=True),
    ),
    key=("run_id",),
    bounds=("began_at",),
)

TOPICS: Final = Table(
    "topics",
    "The name of a namespace and its lanes.",
    (
        Column("namespace_id", ColumnKind.BINARY, "derived from the name, 20 bytes", required=True),
        Column("topic", ColumnKind.STRING, "content topic, such as /chat/1/room", required=True),
        Column("named_at", ColumnKind.LONG, "when it was named, ms", required=True),
    ),
    key=("namespace_id",),
    bounds=("named_at",),
)

PEOPLE: Final = Table(
    "people",
    "The name that the archive's operator gave a sender; one name may cover several senders.",
    (
        Column("sender_address", ColumnKind.BINARY, "address, 20 bytes", required=True),
        Column("name", ColumnKind.STRING, "any text; not signed", required=True),
        Column("named_at", ColumnKind.LONG, "when it was named, ms", required=True),
    ),
    key=("sender_address",),
    bounds=("named_at",),  # bounds of names would stay in the log after an erasure
)

WRITTEN: Final = (SERVED, MESSAGES, REJECTS, PASSED)
"""Tables that micro-batches are written to."""
DERIVED: Final = (CONTENTION, GAPS, NAMESPACES, SENDERS, MINUTES, ROOTS)
"""Tables that are made from those."""
TABLES: Final = (
    *WRITTEN,
    *DERIVED,
    FINALITY,
    RETIRED,
    ERASED_SENDERS,
    ERASURES,
    RUNS,
    TOPICS,
    PEOPLE,
    ACCOUNT,
    DAYS,
    SEALS,
)
"""The Delta tables of an archive folder."""
