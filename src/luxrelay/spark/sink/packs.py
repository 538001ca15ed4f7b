"""Makes packs of Arrow's columns, without a Python object for a row. No I/O.

A pack stores its records as Arrow does, as offsets and data, so a pack is a few slices of buffers.
Nothing here explains why a row cannot be a record: such a row goes through `Columns.messages`.
"""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from luxrelay.bus.records.envelope import ATTRIBUTES_MAX, ENVELOPE_BYTES_MAX, NAME_PATTERN
from luxrelay.bus.records.fields import BEFORE_ATTRIBUTES
from luxrelay.bus.records.pack import cuts, pack_of_cells

BYTES: Final = pa.large_binary()
"""The type of all cells; Spark's strings need not be UTF-8."""
_NOTHING: Final = pa.scalar(b"", BYTES)


class RecordColumns(NamedTuple):
    """Consecutive records of one topic, as two arrays of `BYTES` without nulls."""

    payloads: pa.Array
    attributes: pa.Array
    """Each as `encode_attributes` gives them."""

    @property
    def size_bytes(self) -> int:
        """The memory that they take."""
        return int(self.payloads.nbytes + self.attributes.nbytes)

    def between(self, first: int, end: int) -> RecordColumns:
        """Return some of them, without a copy."""
        return RecordColumns(self.payloads[first:end], self.attributes[first:end])

    def copy(self) -> RecordColumns:
        """Return a copy; a column of a batch keeps all its other columns in memory."""
        return RecordColumns(*(pa.concat_arrays([cells]) for cells in self))


def packs_of(parts: Sequence[RecordColumns], bytes_max: int) -> Iterator[tuple[bytes, int]]:
    """Yield the blobs and counts that `records.pack.packs` makes of the same records."""
    columns = parts[0] if len(parts) == 1 else map(pa.concat_arrays, zip(*parts, strict=True))
    (payload_ends, payloads), (attribute_ends, attributes) = map(_buffers, columns)
    for first, end in cuts(payload_ends.data, attribute_ends.data, bytes_max):
        offsets = payload_ends[first + 1 : end + 1] - payload_ends[first]
        data = [payloads[payload_ends[first] : payload_ends[end]]]
        if attribute_ends[end] > attribute_ends[first]:
            later = attribute_ends[first + 1 : end + 1] - attribute_ends[first] + offsets[-1]
            offsets = np.concatenate((offsets, later))
            data.append(attributes[attribute_ends[first] : attribute_ends[end]])
        yield pack_of_cells(end - first, offsets.astype(">u4").tobytes(), data), end - first


def _buffers(cells: pa.Array) -> tuple[NDArray[np.int64], memoryview]:
    """Return where each cell of an array begins and the last one ends, and their bytes."""
    _, offsets, data = cells.buffers()
    bounds = np.frombuffer(offsets, np.int64, len(cells) + 1, 8 * cells.offset)
    return bounds, memoryview(data or b"")


def lengths(cells: pa.Array) -> NDArray[np.int64]:
    """Return the sizes of cells, with -1 for null."""
    return np.asarray(pc.binary_length(cells).fill_null(-1), np.int64)


def is_utf8(cells: pa.Array) -> bool:
    """Return whether all cells are text."""
    try:
        cells.cast(pa.large_string())
    except pa.ArrowInvalid:
        return False
    return True


def no_attributes(rows: int) -> pa.Array:
    """Return the attributes of records that have none."""
    return pa.repeat(_NOTHING, rows)


def encoded_attributes(maps: pa.Array) -> pa.Array:
    """Return `encode_attributes` of each map, or null where it may raise; a null value is none."""
    entries = maps.cast(pa.large_list(pa.struct([("key", BYTES), ("value", BYTES)])))
    pairs = entries.flatten()
    counts = np.asarray(pc.list_value_length(entries).fill_null(0), np.int64)
    rows = np.repeat(np.arange(len(maps)), counts)
    if pairs.field(1).null_count:
        has_value = pairs.field(1).is_valid()
        pairs, rows = pairs.filter(has_value), rows[np.asarray(has_value)]
        counts = np.bincount(rows, minlength=len(maps))
    names, values = pairs.field(0), pairs.field(1)
    if not is_utf8(values):
        return pa.nulls(len(maps), BYTES)

    # A name is checked once, however many rows have it.
    coded = names.dictionary_encode()
    codes = np.asarray(coded.indices, np.int64)
    is_name = np.asarray(pc.match_substring_regex(coded.dictionary, f"^{NAME_PATTERN}$"))
    is_valid = counts <= ATTRIBUTES_MAX
    is_valid[rows[~is_name[codes] | np.asarray(pc.match_substring(values, b"\0"))]] = False
    slots = np.sort(rows * len(coded.dictionary) + codes)
    is_valid[slots[1:][slots[1:] == slots[:-1]] // max(1, len(coded.dictionary))] = False  # twice

    each = pc.binary_join_element_wise(
        _numbers(lengths(names), 1), names, _numbers(lengths(values), 2), values, _NOTHING
    )
    bounds = np.concatenate(([0], np.cumsum(counts)))
    joined = pc.binary_join(pa.LargeListArray.from_arrays(bounds, each), _NOTHING)
    encoded = pc.binary_join_element_wise(_numbers(counts, 1), joined, _NOTHING)
    is_valid &= lengths(encoded) <= ENVELOPE_BYTES_MAX - len(BEFORE_ATTRIBUTES)
    return pc.if_else(is_valid, pc.if_else(counts > 0, encoded, _NOTHING), pa.scalar(None, BYTES))


def _numbers(values: NDArray[np.int64], size: int) -> pa.Array:
    """Return the lowest bytes of numbers as cells, big-endian."""
    offsets = np.arange(0, size * len(values) + 1, size, dtype=np.int64)
    buffers = [None, pa.py_buffer(offsets), pa.py_buffer(values.astype(f">u{size}").tobytes())]
    return pa.Array.from_buffers(BYTES, len(values), buffers)


def by_topic(topics: pa.Array, records: RecordColumns) -> Iterator[tuple[str, RecordColumns]]:
    """Yield the records of each topic, in their order."""
    coded = topics.dictionary_encode()
    codes = np.asarray(coded.indices)
    if len(coded.dictionary) > 1:
        order = np.argsort(codes, kind="stable")
        records = RecordColumns(*(cells.take(order) for cells in records))
    first = 0
    for name, count in zip(coded.dictionary.to_pylist(), np.bincount(codes).tolist(), strict=True):
        yield name.decode(), records.between(first, first + count)
        first += count
