"""Makes the payloads and cells of records from Arrow's columns, with no code for each row. No I/O.

Nothing here explains why a row cannot be a record: the caller looks at such a row alone.
"""

from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from luxrelay.bus.records.envelope import (
    ATTRIBUTES_MAX,
    ENVELOPE_BYTES_MAX,
    ID_BYTES_MAX,
    KEY_BYTES_MAX,
    are_own_names,
)
from luxrelay.bus.records.fields import DELETION_KIND, RECORD_KIND
from luxrelay.bus.records.pack import RECORDS_MAX
from luxrelay.client.core.lanes.pending import PendingRecords

BYTES: Final = pa.large_binary()
"""The type of all values; Spark's strings need not be UTF-8."""
ENTRIES: Final = pa.large_list(pa.struct([("key", BYTES), ("value", BYTES)]))
"""The type of attributes."""
PENDING_BYTES: Final = 1024 * 1024
"""The client's queue has room for several times this, so it packs some while it sends others."""
_CELL_BYTES_MAX: Final = ENVELOPE_BYTES_MAX // 2
_ATTRIBUTES_MAX: Final = ATTRIBUTES_MAX - 2
"""A cell within both limits fits an envelope, where a record key and a deletion are attributes
too."""


class RecordColumns(NamedTuple):
    """Consecutive records of one topic, as two arrays of `BYTES` without nulls."""

    payloads: pa.Array
    cells: pa.Array

    @property
    def size_bytes(self) -> int:
        """The memory that they take."""
        return int(self.payloads.nbytes + self.cells.nbytes)

    def between(self, first: int, end: int) -> RecordColumns:
        """Return some of them, without a copy."""
        return RecordColumns(self.payloads[first:end], self.cells[first:end])

    def copy(self) -> RecordColumns:
        """Return a copy; a column of a batch keeps all its other columns in memory."""
        return RecordColumns(*(pa.concat_arrays([values]) for values in self))


def usual_records(  # noqa: PLR0917  the columns of a record
    payloads: pa.Array,
    attributes: pa.Array | None,
    ids: pa.Array | None,
    delays: pa.Array | None,
    keys: pa.Array | None,
    deleted: pa.Array | None,
    *,
    bytes_max: int,
) -> tuple[RecordColumns, NDArray[np.bool_]]:
    """Return the records of some rows, and which of them are valid, small and without a delay."""
    cells = encoded_cells(len(payloads), attributes, ids, keys, deleted)
    records = RecordColumns(payloads_of(payloads, deleted), cells)
    payload_bytes = lengths(records.payloads)
    cell_bytes = lengths(cells)
    is_usual = (payload_bytes >= 0) & (cell_bytes >= 0) & (payload_bytes + cell_bytes <= bytes_max)
    if deleted is not None:
        is_usual &= ~np.asarray(deleted.fill_null(fill_value=False)) | (payload_bytes == 0)
    if delays is not None:
        is_usual &= np.asarray(delays.cast("f8", safe=False).fill_null(0)) == 0
    return records, is_usual


def payloads_of(values: pa.Array, deleted: pa.Array | None) -> pa.Array:
    """Return a column of payloads as `BYTES`; a deletion needs none."""
    payloads = values.cast(BYTES)
    if deleted is None or not payloads.null_count:
        return payloads
    return pc.if_else(deleted.fill_null(fill_value=False), payloads.fill_null(b""), payloads)


def pending_of(parts: Sequence[RecordColumns], delay_ms: int = 0) -> Iterator[PendingRecords]:
    """Yield the records of some parts, about `PENDING_BYTES` at a time."""
    records = parts[0]
    if len(parts) > 1:
        records = RecordColumns(*map(pa.concat_arrays, zip(*parts, strict=True)))
    cell_bytes = lengths(records.cells)
    sizes = lengths(records.payloads) + cell_bytes
    ends = np.cumsum(sizes)
    cuts = np.flatnonzero(np.diff(ends // PENDING_BYTES)) + 1
    for start, end in pairwise([0, *cuts.tolist(), len(ends)]):
        for first in range(start, end, RECORDS_MAX):
            last = min(end, first + RECORDS_MAX)
            payloads, cells = records.between(first, last)
            listed = cells.to_pylist() if cell_bytes[first:last].any() else None
            yield PendingRecords(payloads.to_pylist(), listed, delay_ms, sizes[first:last].tolist())


def sorting_order(values: pa.ChunkedArray) -> NDArray[np.int64]:
    """Return the rows by ascending value; equal ones keep their order, and a null its place."""
    has_value = np.asarray(values.is_valid())
    order = np.arange(len(values))
    if has_value.any():
        order[has_value] = np.asarray(pc.sort_indices(values))[: has_value.sum()]  # nulls come last
    return order


def lengths(values: pa.Array) -> NDArray[np.int64]:
    """Return the sizes of values, with -1 for null."""
    return np.asarray(pc.binary_length(values).fill_null(-1), np.int64)


def is_utf8(values: pa.Array) -> bool:
    """Return whether all values are text."""
    try:
        values.cast(pa.large_string())
    except pa.ArrowInvalid:
        return False
    return True


def encoded_cells(
    rows: int,
    maps: pa.Array | None = None,
    ids: pa.Array | None = None,
    keys: pa.Array | None = None,
    deleted: pa.Array | None = None,
) -> pa.Array:
    """Return `encode_fields` of each row, or null where it may raise; a null value is none."""
    nothing = _bytes(b"")
    if maps is None and ids is None and keys is None and deleted is None:
        return pa.repeat(nothing, rows)
    ids = pa.nulls(rows, BYTES) if ids is None else ids.cast(BYTES)
    keys = pa.nulls(rows, BYTES) if keys is None else keys.cast(BYTES)
    is_deleted = (
        np.zeros(rows, bool) if deleted is None else np.asarray(deleted.fill_null(False), bool)
    )
    attributes, counts = (nothing, np.zeros(rows, np.int64)) if maps is None else _joined(maps)

    kinds = pc.if_else(is_deleted, _bytes(DELETION_KIND.encode()), _bytes(RECORD_KIND.encode()))
    texts = kinds, ids.fill_null(b""), _bytes(b"\0"), keys.fill_null(b""), attributes
    cells = pc.binary_join_element_wise(*texts, nothing)
    if not is_utf8(cells):
        return pa.nulls(rows, BYTES)

    id_bytes = lengths(ids)
    key_bytes = lengths(keys)
    is_valid = (id_bytes != 0) & (id_bytes <= ID_BYTES_MAX)
    is_valid &= (
        (key_bytes != 0) & (key_bytes <= KEY_BYTES_MAX) & np.where(is_deleted, key_bytes > 0, True)
    )
    is_valid &= (counts <= _ATTRIBUTES_MAX) & (lengths(cells) <= _CELL_BYTES_MAX)
    zeros = np.asarray(pc.count_substring(cells, b"\0").fill_null(0), np.int64)
    is_valid &= np.equal(zeros, 1 + 2 * counts)
    is_needed = (id_bytes > 0) | (key_bytes > 0) | (counts > 0)
    return pc.if_else(is_valid, pc.if_else(is_needed, cells, nothing), _bytes(None))


def _joined(maps: pa.Array) -> tuple[pa.Array, NDArray[np.int64]]:
    """Return each map as a cell ends, or null for a wrong name; and the number of its entries."""
    entries = maps.cast(ENTRIES)
    pairs = entries.flatten()
    counts = np.asarray(pc.list_value_length(entries).fill_null(0), np.int64)
    rows = np.repeat(np.arange(len(maps)), counts)
    if pairs.field(1).null_count:
        has_value = pairs.field(1).is_valid()
        pairs = pairs.filter(has_value)
        rows = rows[np.asarray(has_value)]
        counts = np.bincount(rows, minlength=len(maps))

    # A name is checked once, however many rows have it.
    coded = pairs.field(0).dictionary_encode()
    codes = np.asarray(coded.indices, np.int64)
    names = [each.decode(errors="replace") for each in coded.dictionary.to_pylist()]
    is_name = np.array([are_own_names((each,)) for each in names], bool)
    is_valid = np.ones(len(maps), bool)
    is_valid[rows[~is_name[codes]]] = False
    slots = np.sort(rows * len(names) + codes)
    is_valid[slots[1:][slots[1:] == slots[:-1]] // max(1, len(names))] = False  # twice

    each = pc.binary_join_element_wise(_bytes(b""), pairs.field(0), pairs.field(1), _bytes(b"\0"))
    bounds = np.concatenate(([0], np.cumsum(counts)))
    joined = pc.binary_join(pa.LargeListArray.from_arrays(bounds, each), _bytes(b""))
    return pc.if_else(is_valid, joined, _bytes(None)), counts


def _bytes(value: bytes | None) -> pa.Scalar:
    return pa.scalar(value, BYTES)


def by_topic(topics: pa.Array, records: RecordColumns) -> Iterator[tuple[str, RecordColumns]]:
    """Yield the records of each topic, in their order."""
    coded = topics.dictionary_encode()
    codes = np.asarray(coded.indices)
    if len(coded.dictionary) > 1:
        order = np.argsort(codes, kind="stable")
        records = RecordColumns(*(values.take(order) for values in records))
    first = 0
    for name, count in zip(coded.dictionary.to_pylist(), np.bincount(codes).tolist(), strict=True):
        yield name.decode(), records.between(first, first + count)
        first += count
