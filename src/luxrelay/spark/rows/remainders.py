"""The column ``remainder``: the records of a row in a form that SQL can cut. Pure.

SQL can neither follow an excerpt's lengths nor expand zstd. So a row with an excerpt, or with a
pack of format 2, also has its records as a pack of format 1, in which the omitted ones are empty.
That has no room for an id or a delay, so there a cell may also be a record's whole envelope.
"""

from collections.abc import Mapping, Sequence
from functools import lru_cache
from operator import itemgetter
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from luxrelay.bus.records.envelope import KEY_ATTRIBUTE, MARKER, MessageEnvelope, unwrap
from luxrelay.bus.records.fields import Row, decode_fields, id_and_key, is_old_cell
from luxrelay.bus.records.pack import delay_of, format_of, pack, rows_of

_OMITTED: Final = (b"", b"")
_NO_ATTRIBUTES: Final = b"\0"
_ONLY_KEY: Final = b"\1" + len(KEY_ATTRIBUTE).to_bytes() + KEY_ATTRIBUTE.encode()
"""How an envelope goes on after its id, if the key is its one attribute."""


def remainder_of(rows: Mapping[int, Row], count: int, delay_ms: int) -> bytes:
    """Return the remainder of those of a number of records that are left."""
    return _remainder([rows.get(index, _OMITTED) for index in range(count)], delay_ms)


def _remainder(rows: Sequence[Row], delay_ms: int) -> bytes:
    if not (delay_ms or any(map(itemgetter(1), rows))):
        return pack(rows)
    before_id = MessageEnvelope(delay_ms=delay_ms).encode()[:-2]

    @lru_cache
    def encoded(cell: bytes) -> bytes:
        if is_old_cell(cell) and not delay_ms:
            return cell
        return decode_fields(cell).envelope(delay_ms).encode()

    def readable(cell: bytes) -> bytes:
        # Ids and keys differ from record to record, and the codec would be most of an ingest.
        if id_and_key(cell) is None:
            return encoded(cell)
        job_id, _, key = cell[1:].partition(b"\0")
        rest = _ONLY_KEY + len(key).to_bytes(2) + key if key else _NO_ATTRIBUTES
        return before_id + len(job_id).to_bytes() + job_id + rest

    return pack([(payload, readable(cell)) for payload, cell in rows])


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
    return _remainder(rows, delay_of(blob))


def envelope_in(cell: bytes, delay_ms: int) -> MessageEnvelope | None:
    """Return what a cell of a remainder says, or one of a pack with this delay."""
    if cell.startswith(MARKER):
        return unwrap(cell)[0]
    return decode_fields(cell).envelope(delay_ms)
