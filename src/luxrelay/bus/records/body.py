"""The body of a pack or an excerpt of format 2: a table of records, perhaps compressed. No I/O.

    body  := columns u8 ‖ size u32 ‖ frameLen u32 ‖ (table, or a zstd frame of it and padding)
    table := (count times columns) lengths u32 ‖ payloads ‖ cells

*The expansion is bounded before anything is expanded.* The body states its size, which is at most
`EXPANSION_MAX` times what is stored, and the frame must state the same. So a limit on the bytes of
blobs is also one on memory and time, whoever has made them. A sender pads a pack to keep to that.
*The length of a compressed pack depends on what its records say*, and the header shows it even
after an erasure. So it is rounded up, to 256 bytes or a sixteenth.

Source: docs/reference/wire-formats.md.
"""

import struct
from collections.abc import Collection, Iterator, Sequence
from compression import zstd
from io import BytesIO
from operator import add
from typing import Final, NamedTuple

from luxrelay.bus.records.fields import Row
from luxrelay.bus.records.frame import expand

EXPANDED_BYTES_MAX: Final = 1024 * 1024
EXPANSION_MAX: Final = 16
LENGTH_BYTES: Final = 4

type Columns = tuple[Sequence[bytes], Sequence[bytes] | None]
"""The payloads of some records, and their cells unless none has one."""

_HEAD: Final = struct.Struct(">BII")
HEAD_BYTES: Final = _HEAD.size
_PADDING_BYTES_MIN: Final = 256
_ZSTD: Final[dict[int, int]] = {
    zstd.CompressionParameter.compression_level: 1,
    zstd.CompressionParameter.window_log: EXPANDED_BYTES_MAX.bit_length() - 1,
}


class BodyHead(NamedTuple):
    """What a body says of itself."""

    columns: int
    size: int
    """The size of the uncompressed table, in bytes."""
    frame_bytes: int
    """0 unless it is compressed."""


def columns_of(rows: Collection[Row]) -> Columns:
    """Return the columns of some records."""
    payloads, cells = zip(*rows, strict=True) if rows else ((), ())
    return payloads, cells if any(cells) else None


def rows_in(columns: Columns) -> list[Row]:
    """Return the records of some columns."""
    payloads, cells = columns
    return list(zip(payloads, cells or [b""] * len(payloads), strict=True))


def record_sizes(columns: Columns) -> Iterator[int]:
    """Yield the bytes of each record's payload and cell together."""
    payloads, cells = columns
    sizes = map(len, payloads)
    return map(add, sizes, map(len, cells), strict=True) if cells else sizes


def encode_body(columns: Columns, *, compress: bool, pad: bool) -> bytes:
    """Return a body; it is compressed only if that makes it smaller."""
    payloads, cells = columns
    width = 2 if cells and any(cells) else 1
    values = [*payloads, *(cells or ())] if width == 2 else [*payloads]
    values.insert(0, struct.pack(f">{len(values)}I", *map(len, values)))
    table = b"".join(values)
    if compress and _PADDING_BYTES_MIN < len(table) <= EXPANDED_BYTES_MAX:
        frame = zstd.compress(table, options=_ZSTD)
        stored_bytes = _padded(len(frame), len(table)) if pad else len(frame)
        if stored_bytes < len(table):
            return _HEAD.pack(width, len(table), len(frame)) + frame.ljust(stored_bytes, b"\0")
    return _HEAD.pack(width, len(table), 0) + table


def _padded(frame_bytes: int, size: int) -> int:
    least = max(frame_bytes, -(-size // EXPANSION_MAX))
    step = max(_PADDING_BYTES_MIN, 1 << least.bit_length() >> 5)
    return least + -least % step


def read_head(start: bytes, body_bytes: int, count: int, blob_len: int = 0) -> BodyHead | None:
    """Return the head of a body with so many bytes and records; None if its numbers break a rule.

    The body of an excerpt has no padding, and is bounded by the ``blob_len`` of its pack.
    """
    if len(start) < HEAD_BYTES:
        return None
    head = BodyHead._make(_HEAD.unpack_from(start))
    stored_bytes = body_bytes - HEAD_BYTES
    if head.columns not in {1, 2} or head.size < LENGTH_BYTES * count * head.columns:
        return None
    if head.size > EXPANSION_MAX * (blob_len or stored_bytes):
        return None
    if not head.frame_bytes:
        return head if head.size == stored_bytes else None
    fits = head.frame_bytes == stored_bytes if blob_len else head.frame_bytes <= stored_bytes
    return head if fits and head.size <= EXPANDED_BYTES_MAX else None


def table_of(body: bytes, head: BodyHead) -> bytes | None:
    """Return the table of a body; None if its frame is malformed."""
    if not head.frame_bytes:
        return body[HEAD_BYTES:]
    return expand(body[HEAD_BYTES : HEAD_BYTES + head.frame_bytes], head.size)


def decode_body(body: bytes, head: BodyHead, count: int) -> Columns | None:
    """Return the records of a body; None unless it is well-formed."""
    if (table := table_of(body, head)) is None:
        return None
    lengths = struct.unpack_from(f">{count * head.columns}I", table)
    data_at = LENGTH_BYTES * len(lengths)
    if data_at + sum(lengths) != head.size:
        return None
    data = BytesIO(table)
    data.seek(data_at)
    values = list(map(data.read, lengths))
    return (values, None) if head.columns == 1 else (values[:count], values[count:])
