"""The column ``remainder``: the records of a row in a form that SQL can cut. Pure.

SQL can neither follow an excerpt's lengths nor expand zstd. So a row with an excerpt, or with a
pack of format 2, also has its records as a pack of format 1, in which the omitted ones are empty.
That has no room for an id or a delay, so there a cell may also be a record's whole envelope.
"""

from collections.abc import Mapping
from functools import lru_cache
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from luxrelay.bus.records.envelope import MARKER, MessageEnvelope, unwrap
from luxrelay.bus.records.fields import Row, decode_fields, is_old_cell
from luxrelay.bus.records.pack import delay_of, format_of, pack, rows_of

_OMITTED: Final = (b"", b"")


def remainder_of(rows: Mapping[int, Row], count: int, delay_ms: int) -> bytes:
    """Return the remainder of those of so many records that are left."""

    @lru_cache
    def readable(cell: bytes) -> bytes:
        if is_old_cell(cell) and not delay_ms:
            return cell
        return decode_fields(cell).envelope(delay_ms).encode()

    records = (rows.get(index, _OMITTED) for index in range(count))
    return pack([(payload, readable(cell)) for payload, cell in records])


def with_expanded(messages: pa.RecordBatch) -> pa.Array:
    """Return the remainders of some rows, with those of their whole packs of format 2."""
    blobs, remainders = messages["blob"], messages["remainder"]
    marked = pc.fill_null(pc.starts_with(blobs, MARKER), fill_value=False)
    sizes = messages["blob_len"].filter(marked).to_pylist()
    found = map(_expanded, blobs.filter(marked).to_pylist(), sizes, strict=True)
    return pc.replace_with_mask(remainders, marked, pa.array(found, remainders.type))


def _expanded(blob: bytes, size: int) -> bytes | None:
    blob = blob[:size]  # KZG proofs may follow
    if format_of(blob) <= 1 or (rows := rows_of(blob)) is None:
        return None
    return remainder_of(dict(enumerate(rows)), len(rows), delay_of(blob))


def envelope_in(cell: bytes, delay_ms: int) -> MessageEnvelope | None:
    """Return what a cell of a remainder says, or one of a pack with this delay."""
    if cell.startswith(MARKER):
        return unwrap(cell)[0]
    return decode_fields(cell).envelope(delay_ms)
