"""The rows that Spark reads from relays: their columns, as DDL and as Arrow schemas.

``RAW`` is what a relay served, and ``CHECKED`` what `decode` makes of it on executors. All times
are Unix milliseconds in UTC.

Does no I/O.
"""

from dataclasses import dataclass
from enum import Enum
from typing import Any, Final

import pyarrow as pa

CODE_UNREAD: Final = -1
"""``CHECKED.code`` of a row that stands for a relay that could not be read, not for a message."""
MS_PER_DAY: Final = 86_400_000
MAX_I64: Final = 2**63 - 1
"""A BIGINT ends here; sequence numbers of the wire are u64."""
MAX_TIMESTAMP_MS: Final = 253_402_300_799_999
"""The last millisecond of the year 9999, where the DATE type ends."""

Row = dict[str, Any]
"""One row of a table, by the names of its columns."""


def prune_key(value: bytes | None) -> int | None:
    """Return the first 8 bytes as a signed integer: files keep bounds of integers, not of bytes."""
    return None if value is None else int.from_bytes(value[:8], "big", signed=True)


class ColumnKind(Enum):
    """A column type, as its Spark DDL name and its Arrow type."""

    STRING = ("STRING", pa.string())
    BINARY = ("BINARY", pa.binary())
    INT = ("INT", pa.int32())
    LONG = ("BIGINT", pa.int64())
    U64 = ("DECIMAL(20,0)", pa.decimal128(20, 0))
    DATE = ("DATE", pa.date32())
    FLAG = ("BOOLEAN", pa.bool_())
    REAL = ("DOUBLE", pa.float64())
    NAMES = ("ARRAY<STRING>", pa.list_(pa.string()))
    LONGS = ("ARRAY<BIGINT>", pa.list_(pa.int64()))
    RANGES = (
        "ARRAY<STRUCT<first: BIGINT, last: BIGINT>>",
        pa.list_(pa.struct({"first": pa.int64(), "last": pa.int64()})),
    )
    SUMS = (
        (
            "ARRAY<STRUCT<sender_pub_key: BINARY, sender_address: BINARY, messages: BIGINT,"
            " blob_bytes: BIGINT, first_at: BIGINT, last_at: BIGINT>>"
        ),
        pa.list_(
            pa.struct(
                dict.fromkeys(("sender_pub_key", "sender_address"), pa.binary())
                | dict.fromkeys(("messages", "blob_bytes", "first_at", "last_at"), pa.int64())
            )
        ),
    )
    LOSSES = (
        (
            "ARRAY<STRUCT<source: STRING, topic: STRING, since_ms: BIGINT, until_ms: BIGINT,"
            " reason: STRING>>"
        ),
        pa.list_(
            pa.struct(
                dict.fromkeys(("source", "topic"), pa.string())
                | dict.fromkeys(("since_ms", "until_ms"), pa.int64())
                | {"reason": pa.string()}
            )
        ),
    )

    @property
    def ddl(self) -> str:
        """The type's name in Spark SQL."""
        return str(self.value[0])

    @property
    def arrow(self) -> pa.DataType:
        """The type in Arrow."""
        return self.value[1]


@dataclass(frozen=True, slots=True)
class Column:
    """One column of a table."""

    name: str
    """Name in SQL."""
    kind: ColumnKind
    """Type."""
    meaning: str
    """What it holds, with unit; becomes the column's comment."""
    required: bool = False
    """True when it is never null."""


@dataclass(frozen=True, slots=True)
class Table:
    """A table or the shape of a stream."""

    name: str
    """Folder name below the archive folder, for tables."""
    meaning: str
    """What one row is."""
    columns: tuple[Column, ...]
    partition_by: tuple[str, ...] = ()
    """Columns that become folders."""
    key: tuple[str, ...] = ()
    """Columns that name a row: one that comes again is known by them."""
    cluster_by: tuple[str, ...] = ()
    """Columns along which `compact` lays the rows of a partition, so that files can be skipped."""
    bounds: tuple[str, ...] = ()
    """Columns whose bounds stand in the log, so that files can be skipped; all when empty. Bounds
    of every column are a third of what writing a wide row costs."""

    @property
    def names(self) -> tuple[str, ...]:
        """Column names in order."""
        return tuple(column.name for column in self.columns)

    def ddl(self) -> str:
        """Return the columns as Spark DDL, with comments."""
        return ", ".join(
            f"{column.name} {column.kind.ddl}{' NOT NULL' if column.required else ''}"
            f" COMMENT '{column.meaning}'"
            for column in self.columns
        )

    def plain_ddl(self) -> str:
        """Return the columns as Spark DDL without comments and all nullable, for frames."""
        return ", ".join(f"{column.name} {column.kind.ddl}" for column in self.columns)

    def arrow(self) -> pa.Schema:
        """Return the columns as an Arrow schema, all nullable."""
        return pa.schema([pa.field(column.name, column.kind.arrow) for column in self.columns])


RAW: Final = Table(
    "raw",
    "One message as one relay served it.",
    (
        Column("relay", ColumnKind.STRING, "address of the relay, host:port"),
        Column("namespace", ColumnKind.BINARY, "namespace that was asked for, 20 bytes"),
        Column("seq", ColumnKind.LONG, "sequence number by the header, or where reading stopped"),
        Column(
            "header", ColumnKind.BINARY, "header bytes as served; null when the relay was unread"
        ),
        Column("blob", ColumnKind.BINARY, "payload as served; null when the relay has none"),
        Column("received_at", ColumnKind.LONG, "when the relay received it, ms"),
        Column("expires_at", ColumnKind.LONG, "when it expires on the relay, ms"),
        Column(
            "finality",
            ColumnKind.INT,
            "finality state that the relay claims, unsigned; 0 is pending",
        ),
        Column("parent", ColumnKind.BINARY, "namespace that it is a lane of, or its own, 20 bytes"),
        Column(
            "sidecar", ColumnKind.BINARY, "TFHE sidecar as served; null when the relay has none"
        ),
    ),
)

HASHED: Final = "hashed"
"""A further column of raw rows inside an ingest task: its reader has checked the payload."""
SKIPPED: Final = "blob_skipped"
"""Another, which checked rows keep: this relay was not asked for the payload."""
EXCERPT: Final = "excerpt"
"""Another, also of segments: what a relay serves in place of a pack that has lost records."""

HEADER_COLUMNS: Final = (
    Column("date", ColumnKind.DATE, "UTC day of the header timestamp", required=True),
    Column("namespace_id", ColumnKind.BINARY, "namespace, 20 bytes", required=True),
    Column("seq", ColumnKind.LONG, "sequence number in the namespace, from 1", required=True),
    Column("timestamp", ColumnKind.LONG, "sender clock when it was signed, ms", required=True),
    Column("version", ColumnKind.INT, "header version", required=True),
    Column("flags", ColumnKind.INT, "flag bits of LP-6411 section 1.4", required=True),
    Column(
        "blob_commitment", ColumnKind.BINARY, "SHA3-256 or KZG commitment, 32 bytes", required=True
    ),
    Column("blob_len", ColumnKind.LONG, "payload length, bytes", required=True),
    Column(
        "policy_hash", ColumnKind.BINARY, "hash of the policy in force, 32 bytes", required=True
    ),
    Column("sender_pub_key", ColumnKind.BINARY, "scheme byte and public key", required=True),
    Column("signature", ColumnKind.BINARY, "signature over header_hash", required=True),
    Column("fee_proof", ColumnKind.BINARY, "fee kind byte and its data", required=True),
    Column("sidecar_commitment", ColumnKind.BINARY, "SHA3-256 of the TFHE sidecar, or null"),
    Column("sidecar_epoch", ColumnKind.U64, "epoch of the TFHE keys, or null"),
    Column("sender_address", ColumnKind.BINARY, "address derived from the key, 20 bytes, or null"),
    Column("header", ColumnKind.BINARY, "header bytes as they arrived", required=True),
    Column("header_hash", ColumnKind.BINARY, "SHA3-256 of the signed 106 bytes", required=True),
    Column("digest", ColumnKind.BINARY, "SHA3-256 of all header bytes", required=True),
    Column(
        "message_id", ColumnKind.BINARY, "SHA3-256 of namespace and seq: the slot", required=True
    ),
    Column("content_id", ColumnKind.BINARY, "SHA3-256 of header_hash and key", required=True),
    Column(
        "blob",
        ColumnKind.BINARY,
        "payload, then any KZG proofs; null until a relay has it, empty when there is none",
    ),
    Column("received_at", ColumnKind.LONG, "when the first relay received it, ms", required=True),
    Column("expires_at", ColumnKind.LONG, "when it expires on the last relay, ms", required=True),
    Column("finality", ColumnKind.INT, "state by signed statements, as in finality; 0 is pending"),
    Column(
        "parent_id", ColumnKind.BINARY, "namespace it is a lane of, its own, or null when unknown"
    ),
    Column("namespace_key", ColumnKind.LONG, "first 8 bytes of namespace_id as a signed integer"),
    Column("sender_key", ColumnKind.LONG, "first 8 bytes of sender_address as a signed integer"),
    Column(
        "verdict",
        ColumnKind.INT,
        "0 accepted under its policy, 1214 when the policy is unknown or needs a provider",
    ),
    Column("policy_version", ColumnKind.INT, "version of the policy it binds to, or null"),
    Column("retention", ColumnKind.INT, "1 standard, 2 archive, 3 permanent, null when unknown"),
    Column(
        "sidecar", ColumnKind.BINARY, "TFHE sidecar; null when there is none or no relay had it"
    ),
)

PACK_COLUMNS: Final = (
    Column("records", ColumnKind.INT, "records that the row holds; null if they were not counted"),
    Column(EXCERPT, ColumnKind.BINARY, "proves the rest of a pack with erased records, or null"),
    Column(
        "remainder", ColumnKind.BINARY, "the records of such a pack, or of one of format 2, for SQL"
    ),
    Column("omitted", ColumnKind.LONGS, "indexes of the erased records, or null"),
)

RECORD_COLUMNS: Final = tuple(column.name for column in PACK_COLUMNS)
ADDED_COLUMNS: Final = ("sidecar", *RECORD_COLUMNS)
"""Columns of ``RAW`` and ``MESSAGES`` that stored files may lack; read as null."""

CHECKED: Final = Table(
    "checked",
    "One raw row with its verdict and, when it is good, its fields.",
    (
        Column("relay", ColumnKind.STRING, "address of the relay, host:port"),
        Column("code", ColumnKind.INT, "0, or the code of the rejection"),
        Column("reason", ColumnKind.STRING, "the verdict in words, empty when good"),
        Column("served_seq", ColumnKind.LONG, "sequence number by the bytes of the header"),
        *HEADER_COLUMNS,
        *PACK_COLUMNS,
        Column("as_ordered", ColumnKind.FLAG, "orders of the archive name all omitted records"),
    ),
)
