"""Messages into records for ``rows=records``.

A pack has its payloads as Arrow has a column, so Python sees each pack and none of its records.
With ``includeAttributes`` it also decodes each distinct set of attributes in a pack.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from luxrelay.archive.source._tasks.messages import ENVELOPE_COLUMNS
from luxrelay.bus._pack import END_BYTES, ENDS_AT, RECORDS_MAX, counts, decode_attributes

INDEX: Final = pa.field("index", pa.int32())
BATCH_BYTES: Final = 8 * 1024 * 1024
"""A batch of records ends with the pack that reaches this size."""
_ROW_BYTES: Final = 160
"""What each record repeats of its message, besides the topic's name."""
_MAP: Final = ENVELOPE_COLUMNS.field("attributes").type
_INDEXES: Final = pa.array(range(RECORDS_MAX), INDEX.type)
_ZERO: Final = pa.array([0], pa.uint32())


class _Piece(NamedTuple):
    """The records of one pack, or of some adjacent plain messages."""

    messages: pa.Array
    """For each, the row of its message."""
    index: pa.Array
    payload: pa.Array
    attributes: pa.Array | None


def records(messages: pa.RecordBatch) -> Iterator[pa.RecordBatch]:
    """Yield a row for each record of some rows of `messages`, in their order."""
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
    payloads, count = messages["payload"], messages.num_rows
    attributes = messages["attributes"] if "attributes" in messages.schema.names else None

    def plain(first: int, end: int) -> Iterator[_Piece]:
        if end > first:
            own = None if attributes is None else attributes[first:end]
            rows = pa.array(range(first, end), pa.int64())
            yield _Piece(rows, pa.repeat(_INDEXES[0], end - first), payloads[first:end], own)

    done = 0
    for row in pc.indices_nonzero(messages["pack"]).to_pylist():
        if (found := _cells(payloads[row].as_buffer())) is not None:
            yield from plain(done, row)
            size, cells = found
            own = None if attributes is None else _maps(cells[size:], size)
            yield _Piece(
                pa.repeat(row, size), _INDEXES[:size], cells[:size].cast(payloads.type), own
            )
            done = row + 1
    yield from plain(done, count)


def _cells(payload: pa.Buffer) -> tuple[int, pa.Array] | None:
    """Return the number of records and all cells, as `luxrelay.bus._pack.layout` accepts them."""
    if (found := counts(payload[:ENDS_AT].to_pybytes(), payload.size)) is None:
        return None
    count, cells = found
    data_at = ENDS_AT + END_BYTES * cells
    # Reversing all bytes, and then the numbers, turns big-endian into Arrow's little-endian.
    backwards = pa.py_buffer(payload[ENDS_AT:data_at].to_pybytes()[::-1])
    ends = pa.Array.from_buffers(pa.uint32(), cells, [None, backwards])[::-1]
    offsets = pa.concat_arrays([_ZERO, ends])
    if ends[-1].as_py() != payload.size - data_at or pc.any(pc.less(ends, offsets[:-1])).as_py():
        return None
    buffers = [None, offsets.buffers()[1], payload[data_at:]]
    return count, pa.Array.from_buffers(pa.binary(), cells, buffers)


def _maps(cells: pa.Array, count: int) -> pa.Array:
    if not len(cells):
        return pa.nulls(count, _MAP)
    distinct = cells.dictionary_encode()
    decoded = [list(decode_attributes(x).items()) or None for x in distinct.dictionary.to_pylist()]
    return pa.array(decoded, _MAP).take(distinct.indices)


def _joined(messages: pa.RecordBatch, pieces: list[_Piece]) -> pa.RecordBatch:
    rows, *columns = zip(*pieces, strict=True)
    own = {
        name: pa.concat_arrays(list(parts))
        for name, parts in zip(_Piece._fields[1:], columns, strict=True)
        if parts[0] is not None
    }
    shared = messages.select([name for name in messages.schema.names if name not in own])
    result = shared.take(pa.concat_arrays(list(rows)))
    for name, column in own.items():
        result = result.append_column(name, column)
    return result
