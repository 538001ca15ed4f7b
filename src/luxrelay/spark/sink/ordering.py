"""Sorts the rows of a task by a column, since a shuffle gives them in no order.

The first row to publish may be the last to arrive, so the task reads all its rows first. Those of a
large task wait in a file without a name, and only the column itself is sorted in memory.
"""

import mmap
from collections.abc import Iterable, Iterator
from itertools import chain
from tempfile import TemporaryFile
from typing import Final

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from luxrelay.client.arrow.records import lengths, sorting_order

MEMORY_BYTES_MAX: Final = 64 * 1024 * 1024
"""The rows of a larger task go to a file."""
BATCH_BYTES: Final = 8 * 1024 * 1024
_ROW_BYTES: Final = 64
"""What a row is taken to need beside its values."""
_SIZED: Final = pa.binary(), pa.large_binary(), pa.string(), pa.large_string()


def sorted_by(rows: Iterable[pa.RecordBatch], column: int) -> Iterator[pa.RecordBatch]:
    """Yield the rows by ascending value; equal ones keep their order, and a null its place."""
    if not (batches := _collect(each for each in rows if len(each))):
        return
    order = sorting_order(pa.chunked_array([each.column(column) for each in batches]))
    starts = np.cumsum([0, *map(len, batches)])
    # Sorting may bring the largest rows together, so the new batches are cut by their bytes.
    ends = np.cumsum(np.concatenate([*map(_row_bytes, batches)])[order])
    for wanted in np.split(order, np.flatnonzero(np.diff(ends // BATCH_BYTES)) + 1):
        yield _take(batches, starts, wanted)


def _row_bytes(batch: pa.RecordBatch) -> NDArray[np.int64]:
    sizes = np.full(len(batch), _ROW_BYTES)
    for values in batch.columns:
        sizes += lengths(values) if values.type in _SIZED else values.nbytes // len(batch)
    return sizes


def _collect(rows: Iterator[pa.RecordBatch]) -> list[pa.RecordBatch]:
    batches: list[pa.RecordBatch] = []
    size_bytes = 0
    for batch in rows:
        batches.append(batch)
        size_bytes += batch.nbytes
        if size_bytes > MEMORY_BYTES_MAX:
            return _in_file(chain(batches, rows), batch.schema)
    return batches


def _in_file(rows: Iterator[pa.RecordBatch], schema: pa.Schema) -> list[pa.RecordBatch]:
    """Return batches that are mapped from a file, which goes with the last of them."""
    with TemporaryFile() as file:
        with pa.ipc.new_stream(file, schema) as writer:
            for batch in rows:
                writer.write_batch(batch)
        file.flush()
        mapped = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    return list(pa.ipc.open_stream(pa.py_buffer(mapped)))


def _take(
    batches: list[pa.RecordBatch], starts: NDArray[np.int64], wanted: NDArray[np.int64]
) -> pa.RecordBatch:
    """Return the rows with some numbers; Arrow's own `take` would first join all batches."""
    ascending = np.sort(wanted)
    shares = np.split(ascending, np.searchsorted(ascending, starts[1:-1]))
    found = zip(batches, starts, shares, strict=False)
    parts = [batch.take(share - start) for batch, start, share in found if len(share)]
    return pa.concat_batches(parts).take(np.searchsorted(ascending, wanted))
