"""Messages into records, as Arrow batches. No I/O.

A pack has its payloads as Arrow has a column, so Python sees each pack and none of its records.
For the column ``attributes`` it also decodes each distinct set of attributes in a pack.
"""

from collections.abc import Iterator
from typing import Any, Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from luxrelay.bus.constants import HASH_BYTES
from luxrelay.bus.records.envelope import MARKER, MessageEnvelope, unwrap
from luxrelay.bus.records.pack import END_BYTES, ENDS_AT, RECORDS_MAX, counts, decode_attributes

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
_MAP: Final = ENVELOPE_COLUMNS.field("attributes").type
_RECORD: Final = pa.struct([("content_id", pa.binary()), INDEX, ("payload", pa.binary())])
_NUMBERS: Final = np.arange(1, RECORDS_MAX + 1, dtype=np.int32)


class _Piece(NamedTuple):
    """The records of one pack, or of some adjacent plain messages."""

    messages: np.ndarray
    """For each, the row of its message."""
    numbers: np.ndarray
    """Its index plus one; 0 for a plain message."""
    payload: pa.Array
    attributes: pa.Array | None

    def without(self, indexes: list[int]) -> _Piece:
        kept = ~np.isin(self.numbers - 1, indexes)
        attributes = None if self.attributes is None else self.attributes.filter(kept)
        return _Piece(
            self.messages[kept], self.numbers[kept], self.payload.filter(kept), attributes
        )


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
    """Take the envelopes off ``payload``, and add the flag ``pack`` and maybe `ENVELOPE_COLUMNS`.

    Python sees only the rows that begin like an envelope.
    """
    payloads = rows["payload"]
    marked = pc.fill_null(pc.starts_with(payloads, MARKER), fill_value=False)
    unwrapped = [unwrap(blob) for blob in payloads.filter(marked).to_pylist()]
    if unwrapped:
        bodies = pa.array([body for _, body in unwrapped], payloads.type)
        place = rows.schema.get_field_index("payload")
        rows = rows.set_column(place, "payload", pc.replace_with_mask(payloads, marked, bodies))
    envelopes = [envelope or MessageEnvelope() for envelope, _ in unwrapped]
    flags = pa.array([each.pack for each in envelopes], pa.bool_())
    rows = rows.append_column("pack", pc.replace_with_mask(marked, marked, flags))
    if not with_columns:
        return rows
    values = {
        "attributes": [list(each.attributes.items()) or None for each in envelopes],
        "id": [each.id for each in envelopes],
        "delay_s": [each.delay_ms / 1000 or None for each in envelopes],
    }
    places = pc.replace_with_mask(
        pa.nulls(len(marked), pa.int64()), marked, pa.array(range(len(unwrapped)), pa.int64())
    )
    for column in ENVELOPE_COLUMNS:
        rows = rows.append_column(column, pa.array(values[column.name], column.type).take(places))
    return rows


def records(messages: pa.RecordBatch) -> Iterator[pa.RecordBatch]:
    """Yield a row for each record of `opened` rows, in their order, except those in ``omitted``."""
    pieces, size = list[_Piece](), 0
    for piece in _pieces(messages):
        pieces.append(piece)
        size += piece.payload.nbytes + _ROW_BYTES * len(piece.payload)
        size += 0 if piece.attributes is None else piece.attributes.nbytes
        if size >= BATCH_BYTES:
            yield _joined(messages, pieces)
            pieces, size = [], 0
    if pieces:
        yield _joined(messages, pieces)


def _pieces(messages: pa.RecordBatch) -> Iterator[_Piece]:
    payloads, omitted = messages["payload"], messages["omitted"]
    attributes = messages["attributes"] if "attributes" in messages.schema.names else None

    def plain(first: int, end: int) -> Iterator[_Piece]:
        if end > first:
            own = None if attributes is None else attributes[first:end]
            numbers = np.zeros(end - first, _NUMBERS.dtype)
            yield _Piece(np.arange(first, end), numbers, payloads[first:end], own)

    done = 0
    for row in pc.indices_nonzero(messages["pack"]).to_pylist():
        if (found := _cells(payloads[row].as_buffer())) is not None:
            yield from plain(done, row)
            size, cells = found
            own = None if attributes is None else _maps(cells[size:], size)
            piece = _Piece(np.full(size, row), _NUMBERS[:size], cells[:size], own)
            yield piece.without(omitted[row].as_py()) if omitted[row].is_valid else piece
            done = row + 1
    yield from plain(done, messages.num_rows)


def _cells(payload: pa.Buffer) -> tuple[int, pa.Array] | None:
    """Return the number of records and all cells, as `records.pack.layout` accepts them."""
    if (found := counts(payload[:ENDS_AT].to_pybytes(), payload.size)) is None:
        return None
    count, cells = found
    data_at = ENDS_AT + END_BYTES * cells
    offsets = np.zeros(cells + 1, np.uint32)
    offsets[1:] = np.frombuffer(payload, ">u4", cells, ENDS_AT)
    if offsets[-1] != payload.size - data_at or (offsets[1:] < offsets[:-1]).any():
        return None
    buffers = [None, pa.py_buffer(offsets), payload[data_at:]]
    return count, pa.Array.from_buffers(pa.binary(), cells, buffers)


def _maps(cells: pa.Array, count: int) -> pa.Array:
    if not len(cells):
        return pa.nulls(count, _MAP)
    distinct = cells.dictionary_encode()
    decoded = [list(decode_attributes(x).items()) or None for x in distinct.dictionary.to_pylist()]
    return pa.array(decoded, _MAP).take(distinct.indices)


def _joined(messages: pa.RecordBatch, pieces: list[_Piece]) -> pa.RecordBatch:
    rows = np.concatenate([each.messages for each in pieces])
    numbers = np.concatenate([each.numbers for each in pieces])
    own = {
        "payload": pa.concat_arrays([each.payload for each in pieces]),
        INDEX.name: pa.array(np.maximum(numbers - 1, 0)),
    }
    if "attributes" in messages.schema.names:
        own["attributes"] = pa.concat_arrays([each.attributes for each in pieces])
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
