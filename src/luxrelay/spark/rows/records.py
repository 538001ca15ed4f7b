"""Messages into records, as Arrow batches. No I/O.

A pack has its payloads as Arrow has a column, so Python sees each pack and none of its records.
For `ENVELOPE_COLUMNS` it also decodes each distinct cell of a pack. A key and the mark of a
deletion are among the attributes, as in an envelope.
"""

from collections.abc import Iterator
from itertools import compress
from typing import Any, Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from luxrelay.bus.constants import HASH_BYTES
from luxrelay.bus.records.envelope import MARKER, MessageEnvelope, unwrap
from luxrelay.bus.records.pack import RECORDS_MAX, PackHead, is_pack, pack_head
from luxrelay.spark.rows.remainders import envelope_in

ENVELOPE_COLUMNS: Final = pa.schema(
    [
        ("attributes", pa.map_(pa.string(), pa.string())),
        ("id", pa.string()),
        ("delay_s", pa.float64()),
    ]
)
"""Null where a message has none."""
INDEX: Final = pa.field("index", pa.int32())
PACK_ID: Final = pa.field("pack_id", pa.binary())
"""The content id of a record's signed message; that of a plain message is its own."""
BATCH_BYTES: Final = 8 * 1024 * 1024
"""A batch of records ends with the pack that reaches this size."""
_ROW_BYTES: Final = 192
"""What each record repeats of its message, besides the topic's name."""
_RECORD: Final = pa.struct([("content_id", pa.binary()), INDEX, ("payload", pa.binary())])
_NUMBERS: Final = np.arange(1, RECORDS_MAX + 1, dtype=np.int32)


class _Piece(NamedTuple):
    """The records of one pack, or of some adjacent plain messages."""

    messages: np.ndarray
    """For each, the row of its message."""
    numbers: np.ndarray
    """Its index plus one; 0 for a plain message."""
    payload: pa.Array
    envelopes: pa.RecordBatch | None
    """`ENVELOPE_COLUMNS`, if they are wanted."""

    def without(self, indexes: list[int]) -> _Piece:
        kept = ~np.isin(self.numbers - 1, indexes)
        envelopes = None if self.envelopes is None else self.envelopes.filter(kept)
        return _Piece(self.messages[kept], self.numbers[kept], self.payload.filter(kept), envelopes)


def records_of(content_id: Any, blob: Any, omitted: Any) -> pa.ListArray:
    """Return the records of rows of ``messages``, for an engine that calls Python with columns.

    Args:
        content_id: That column, as anything that has Arrow's stream interface.
        blob: ``coalesce(blob, remainder)``.
        omitted: That column.

    Returns:
        For each row a list of structs of ``content_id``, ``index`` and ``payload``.

    """
    columns = {
        "content_id": pa.chunked_array(content_id).cast(pa.binary()),
        "payload": pa.chunked_array(blob).cast(pa.binary()),
        "omitted": pa.chunked_array(omitted),
    }
    table = pa.table(columns)
    table = table.append_column("row", pa.array(np.arange(len(table))))
    parts = [x for rows in table.to_batches() for x in records(opened(rows, with_columns=False))]
    if not parts:
        return pa.array([[]] * len(table), pa.list_(_RECORD))
    found = pa.concat_batches(parts)
    starts = np.searchsorted(found["row"].to_numpy(), np.arange(len(table) + 1))
    values = pa.StructArray.from_arrays([found[x.name] for x in _RECORD], fields=[*_RECORD])
    return pa.ListArray.from_arrays(starts.astype(np.int32), values)


def opened(rows: pa.RecordBatch, *, with_columns: bool) -> pa.RecordBatch:
    """Add the flag ``pack`` and maybe `ENVELOPE_COLUMNS`, and take the others' envelopes off.

    Python sees only the rows that begin like an envelope.
    """
    payloads = rows["payload"]
    marked = pc.fill_null(pc.starts_with(payloads, MARKER), fill_value=False)
    blobs = payloads.filter(marked).to_pylist()
    flags = pa.array(map(is_pack, blobs), pa.bool_())
    packed = pc.replace_with_mask(marked, marked, flags)
    enveloped = pc.and_not(marked, packed)
    unwrapped = [*map(unwrap, compress(blobs, pc.invert(flags).to_pylist()))]
    if unwrapped:
        bodies = pa.array([body for _, body in unwrapped], payloads.type)
        place = rows.schema.get_field_index("payload")
        rows = rows.set_column(place, "payload", pc.replace_with_mask(payloads, enveloped, bodies))
    rows = rows.append_column("pack", packed)
    if not with_columns:
        return rows
    envelopes = _envelope_columns([envelope for envelope, _ in unwrapped])
    places = pc.replace_with_mask(
        pa.nulls(len(marked), pa.int64()), enveloped, pa.array(range(len(unwrapped)), pa.int64())
    )
    for column in ENVELOPE_COLUMNS:
        rows = rows.append_column(column, envelopes[column.name].take(places))
    return rows


def _envelope_columns(envelopes: list[MessageEnvelope | None]) -> pa.RecordBatch:
    columns = (
        [(each and list(each.written_attributes.items())) or None for each in envelopes],
        [each and each.id for each in envelopes],
        [(each and each.delay_ms / 1000) or None for each in envelopes],
    )
    return pa.record_batch(list(columns), schema=ENVELOPE_COLUMNS)


def records(messages: pa.RecordBatch) -> Iterator[pa.RecordBatch]:
    """Yield a row for each record of `opened` rows, in their order, except those in ``omitted``."""
    pieces, size = list[_Piece](), 0
    for piece in _pieces(messages):
        pieces.append(piece)
        size += piece.payload.nbytes + _ROW_BYTES * len(piece.payload)
        size += 0 if piece.envelopes is None else piece.envelopes.nbytes
        if size >= BATCH_BYTES:
            yield _joined(messages, pieces)
            pieces, size = [], 0
    if pieces:
        yield _joined(messages, pieces)


def _pieces(messages: pa.RecordBatch) -> Iterator[_Piece]:
    payloads, omitted = messages["payload"], messages["omitted"]
    with_columns = "attributes" in messages.schema.names

    def plain(first: int, end: int) -> Iterator[_Piece]:
        if end > first:
            own = messages.select(ENVELOPE_COLUMNS.names)[first:end] if with_columns else None
            numbers = np.zeros(end - first, _NUMBERS.dtype)
            yield _Piece(np.arange(first, end), numbers, payloads[first:end], own)

    done = 0
    for row in pc.indices_nonzero(messages["pack"]).to_pylist():
        yield from plain(done, row)
        piece = _of_pack(payloads[row].as_py(), row, with_columns=with_columns)
        yield piece.without(omitted[row].as_py()) if omitted[row].is_valid else piece
        done = row + 1
    yield from plain(done, messages.num_rows)


def _of_pack(blob: bytes, row: int, *, with_columns: bool) -> _Piece:
    """Return the records of a blob that begins as a pack; a malformed one is one plain record."""
    if (head := pack_head(blob)) is None or (values := _values(head, blob)) is None:
        envelope, payload = unwrap(blob)
        own = _envelope_columns([envelope]) if with_columns else None
        return _Piece(np.full(1, row), np.zeros(1, _NUMBERS.dtype), pa.array([payload]), own)
    count, own = head.records, None
    if with_columns:
        cells = values[count:] if head.width > 1 else pa.repeat(b"", count)
        distinct = cells.dictionary_encode()
        delay_ms = head.envelope.delay_ms
        envelopes = [envelope_in(cell, delay_ms) for cell in distinct.dictionary.to_pylist()]
        own = _envelope_columns(envelopes).take(distinct.indices)
    return _Piece(np.full(count, row), _NUMBERS[:count], values[:count], own)


def _values(head: PackHead, blob: bytes) -> pa.Array | None:
    """Return what `PackHead.columns` returns as one array, without an object for each record."""
    if (table := head.table(blob)) is None:
        return None
    count = head.records * head.width
    numbers = np.frombuffer(table, ">u4", count)
    offsets = np.zeros(count + 1, np.int64)
    offsets[1:] = numbers if head.body is None else numbers.cumsum(dtype=np.int64)
    data = pa.py_buffer(table)[numbers.nbytes :]
    if offsets[-1] != data.size or (offsets[1:] < offsets[:-1]).any():
        return None
    buffers = [None, pa.py_buffer(offsets.astype(np.int32)), data]
    return pa.Array.from_buffers(pa.binary(), count, buffers)


def _joined(messages: pa.RecordBatch, pieces: list[_Piece]) -> pa.RecordBatch:
    rows = np.concatenate([each.messages for each in pieces])
    numbers = np.concatenate([each.numbers for each in pieces])
    own = {
        "payload": pa.concat_arrays([each.payload for each in pieces]),
        INDEX.name: pa.array(np.maximum(numbers - 1, 0)),
    }
    if "attributes" in messages.schema.names:
        envelopes = pa.concat_batches([each.envelopes for each in pieces])
        own |= zip(envelopes.schema.names, envelopes.columns, strict=True)
    left_out = {*own, "pack", "omitted"}
    result = messages.select([x for x in messages.schema.names if x not in left_out]).take(rows)
    result = result.rename_columns({"content_id": PACK_ID.name})
    own["content_id"] = _record_ids(result[PACK_ID.name], numbers)
    for name, column in own.items():
        result = result.append_column(name, column)
    return result


def _record_ids(pack_ids: pa.Array, numbers: np.ndarray) -> pa.Array:
    """Return `records.pack.record_id` of each record, for ids that `take` has just made."""
    if not numbers.any():
        return pack_ids
    _, offsets, data = pack_ids.buffers()
    words = np.frombuffer(data, ">u2", len(numbers) * HASH_BYTES // 2).copy()
    words[:: HASH_BYTES // 2] ^= numbers.astype(np.uint16)
    return pa.Array.from_buffers(pa.binary(), len(numbers), [None, offsets, pa.py_buffer(words)])
