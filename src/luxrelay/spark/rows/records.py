"""Messages into records, as Arrow batches. No I/O.

A pack has its payloads as Arrow has a column, so Python sees each pack and none of its records.
Only the columns that a read wants are repeated for each record.
"""

from collections.abc import Collection, Iterator
from itertools import compress
from typing import Any, Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from luxrelay.bus.constants import HASH_BYTES
from luxrelay.bus.records.envelope import MARKER, MessageEnvelope, envelope_of
from luxrelay.bus.records.pack import INDEX_BYTES, RECORDS_MAX, PackHead, is_pack, pack_head
from luxrelay.spark.rows.decryption import DECRYPTED_COLUMNS, Decryption, decrypted
from luxrelay.spark.rows.fields import FIELD_COLUMNS, RETRY, SIGNED_KEY, field_columns

INDEX: Final = pa.field("index", pa.int32())
PACK_ID: Final = pa.field("pack_id", pa.binary())
"""The content id of a record's signed message; that of a plain message is its own."""
ORDER: Final = pa.field("key_order", pa.binary())
"""`record_order`. Null without a key."""
REFUSED: Final = pa.field("refused", pa.string())
"""Why a row does not count or its record does not open, or null."""
BATCH_BYTES: Final = 8 * 1024 * 1024
"""A batch of records ends with the pack that reaches this size."""
_ROW_BYTES: Final = 192
"""What each record repeats of its message, besides the topic's name."""
_RECORD: Final = pa.struct([("content_id", pa.binary()), INDEX, ("payload", pa.binary())])
_NUMBERS: Final = np.arange(1, RECORDS_MAX + 1, dtype=np.int32)


class _Piece(NamedTuple):
    """The records of one pack, or of some adjacent plain messages."""

    messages: np.ndarray
    """Has for each record the row of its message."""
    numbers: np.ndarray
    """Its index plus one; 0 for a plain message."""
    payload: pa.Array
    cells: pa.Array
    """That of a plain message is its envelope."""
    shared: MessageEnvelope = MessageEnvelope()
    """The envelope that the records of a pack share."""

    def without(self, indexes: list[int]) -> _Piece:
        kept = ~np.isin(self.numbers - 1, indexes)
        payload, cells = self.payload.filter(kept), self.cells.filter(kept)
        return _Piece(self.messages[kept], self.numbers[kept], payload, cells, self.shared)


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
    names = ["row", *_RECORD.names]
    parts = [x for rows in table.to_batches() for x in records(opened(rows), names)]
    if not parts:
        return pa.array([[]] * len(table), pa.list_(_RECORD))
    found = pa.concat_batches(parts)
    starts = np.searchsorted(found["row"].to_numpy(), np.arange(len(table) + 1))
    values = pa.StructArray.from_arrays([found[x.name] for x in _RECORD], fields=[*_RECORD])
    return pa.ListArray.from_arrays(starts.astype(np.int32), values)


def opened(rows: pa.RecordBatch) -> pa.RecordBatch:
    """Add the flag ``pack``, and move the others' envelopes to the column ``envelope``.

    Python sees only the rows that begin like an envelope.
    """
    payloads = rows["payload"]
    marked = pc.fill_null(pc.starts_with(payloads, MARKER), fill_value=False)
    blobs = payloads.filter(marked).to_pylist()
    flags = pa.array(map(is_pack, blobs), pa.bool_())
    packed = pc.replace_with_mask(marked, marked, flags)
    envelopes = pa.repeat(b"", len(rows))
    if plain := [*compress(blobs, pc.invert(flags).to_pylist())]:
        enveloped = pc.and_not(marked, packed)
        starts = [*map(envelope_of, plain)]
        bodies = pa.array(map(bytes.removeprefix, plain, starts, strict=True), payloads.type)
        place = rows.schema.get_field_index("payload")
        rows = rows.set_column(place, "payload", pc.replace_with_mask(payloads, enveloped, bodies))
        envelopes = pc.replace_with_mask(envelopes, enveloped, pa.array(starts, pa.binary()))
    return rows.append_column("pack", packed).append_column("envelope", envelopes)


def records(
    messages: pa.RecordBatch, names: Collection[str], decryption: Decryption | None = None
) -> Iterator[pa.RecordBatch]:
    """Yield a row for each record of `opened` rows, in their order, except those in ``omitted``.

    The rows have ``index``, ``payload`` and those of ``names`` that a message or a record has.
    Unless ``key`` is among these, a key and a deletion are attributes, so that a copy keeps them.
    """
    decryption = None if DECRYPTED_COLUMNS.isdisjoint(names) else decryption
    pieces, size = list[_Piece](), 0
    for piece in _pieces(messages):
        pieces.append(piece)
        size += piece.payload.nbytes + piece.cells.nbytes + _ROW_BYTES * len(piece.payload)
        if size >= BATCH_BYTES:
            yield _joined(messages, pieces, names, decryption)
            pieces, size = [], 0
    if pieces:
        yield _joined(messages, pieces, names, decryption)


def _pieces(messages: pa.RecordBatch) -> Iterator[_Piece]:
    payloads, omitted = messages["payload"], messages["omitted"]

    def plain(first: int, end: int) -> Iterator[_Piece]:
        if end > first:
            numbers = np.zeros(end - first, _NUMBERS.dtype)
            envelopes = messages["envelope"][first:end]
            yield _Piece(np.arange(first, end), numbers, payloads[first:end], envelopes)

    done = 0
    for row in pc.indices_nonzero(messages["pack"]).to_pylist():
        yield from plain(done, row)
        piece = _of_pack(payloads[row].as_py(), row)
        yield piece.without(omitted[row].as_py()) if omitted[row].is_valid else piece
        done = row + 1
    yield from plain(done, messages.num_rows)


def _of_pack(blob: bytes, row: int) -> _Piece:
    """Return the records of a blob that begins as a pack; a malformed one is one plain record."""
    if (head := pack_head(blob)) is None or (values := _values(head, blob)) is None:
        envelope = envelope_of(blob)
        payload = pa.array([blob.removeprefix(envelope)])
        return _Piece(np.full(1, row), np.zeros(1, _NUMBERS.dtype), payload, pa.array([envelope]))
    count = head.records
    cells = values[count:] if head.width > 1 else pa.repeat(b"", count)
    return _Piece(np.full(count, row), _NUMBERS[:count], values[:count], cells, head.envelope)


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


def _joined(
    messages: pa.RecordBatch,
    pieces: list[_Piece],
    names: Collection[str],
    decryption: Decryption | None,
) -> pa.RecordBatch:
    rows = pa.array(np.concatenate([each.messages for each in pieces]))
    numbers = np.concatenate([each.numbers for each in pieces])
    own = {
        "payload": pa.concat_arrays([each.payload for each in pieces]),
        INDEX.name: pa.array(np.maximum(numbers - 1, 0)),
    }
    has_fields = any(name in names for name in (*FIELD_COLUMNS.names, ORDER.name))
    cells = pa.concat_arrays([each.cells for each in pieces]) if has_fields or decryption else None
    if decryption:
        clear = decrypted(decryption, messages, rows.to_numpy(), own["payload"], cells)
        own["payload"], cells, own[REFUSED.name] = clear
        if REFUSED.name in messages.schema.names:
            own[REFUSED.name] = pc.coalesce(messages[REFUSED.name].take(rows), clear.reasons)
    if PACK_ID.name in names or "content_id" in names:
        own[PACK_ID.name] = messages["content_id"].take(rows)
        own["content_id"] = _record_ids(own[PACK_ID.name], numbers)
    if has_fields:
        has_key_attributes = "attributes" in names and "key" not in names
        own |= _fields(pieces, cells, has_key_attributes=has_key_attributes)
        if decryption and clear.reasons.null_count < len(rows):
            # As in a table, a damaged deletion deletes nothing, and an earlier one counts.
            counts = pc.starts_with(clear.reasons, "earlier:").fill_null(fill_value=True)
            own["deleted"] = pc.and_(own["deleted"], counts)
    if ORDER.name in names:
        orders = _orders(messages, rows, own[INDEX.name])
        own[ORDER.name] = pc.if_else(own["key"].is_valid(), orders, None)
    repeated = (name for name in messages.schema.names if name in names and name not in own)
    return pa.record_batch(own | {name: messages[name].take(rows) for name in repeated})


def _fields(
    pieces: list[_Piece], cells: pa.Array, *, has_key_attributes: bool
) -> dict[str, pa.Array]:
    columns = field_columns(cells, has_key_attributes=has_key_attributes)
    counts = [len(each.cells) for each in pieces]
    delays_s = np.repeat([each.shared.delay_ms / 1000 for each in pieces], counts)
    columns["delay_s"] = pc.coalesce(columns["delay_s"], pa.array(delays_s, mask=delays_s == 0))
    is_retry = np.repeat([each.shared.retry for each in pieces], counts)
    is_retry |= np.asarray(columns.pop(RETRY.name))
    columns[SIGNED_KEY.name] = columns["key"]
    # A retry is an old value with a new date. With its key, a MERGE or a copy to another topic
    # would make it the newest.
    if is_retry.any():
        own = field_columns(cells, has_key_attributes=False)["attributes"]
        columns["attributes"] = pc.if_else(is_retry, own, columns["attributes"])
        columns["key"] = pc.if_else(is_retry, None, columns["key"])
        columns["deleted"] = pc.and_not(columns["deleted"], is_retry)
    return columns


def _orders(messages: pa.RecordBatch, rows: pa.Array, indexes: pa.Array) -> pa.Array:
    """Return `record_order` of some records, given the row of each one's message."""
    time, seq = (_big_endian(messages[name], 8) for name in ("timestamp", "seq"))
    parts = time, messages["namespace"], seq, messages["content_id"]
    starts = pc.binary_join_element_wise(*parts, b"").take(rows)
    return pc.binary_join_element_wise(starts, _big_endian(indexes, INDEX_BYTES), b"")


def _big_endian(numbers: pa.Array, size: int) -> pa.Array:
    data = pa.py_buffer(numbers.to_numpy().astype(f">u{size}").tobytes())
    return pa.Array.from_buffers(pa.binary(size), len(numbers), [None, data]).cast(pa.binary())


def _record_ids(pack_ids: pa.Array, numbers: np.ndarray) -> pa.Array:
    """Return `records.pack.record_id` of each record, for ids that `take` has just made."""
    if not numbers.any():
        return pack_ids
    _, offsets, data = pack_ids.buffers()
    words = np.frombuffer(data, ">u2", len(numbers) * HASH_BYTES // 2).copy()
    words[:: HASH_BYTES // 2] ^= numbers.astype(np.uint16)
    return pa.Array.from_buffers(pa.binary(), len(numbers), [None, offsets, pa.py_buffer(words)])
