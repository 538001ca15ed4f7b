"""Reads one version of a Delta table into Arrow, without Python objects in Arrow's threads.

Those threads release what they have read after a scan has returned. If that takes the interpreter's
lock while Python exits, the process hangs. So Arrow's scanner reads local files only, through its
own file system, and all else is read by threads of Python. So are payloads: the scanner decodes a
row group whole, and one of well-compressed logs may have a gigabyte.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from copy import copy
from datetime import date
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import TYPE_CHECKING, Final

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.dataset as ds
import pyarrow.parquet as pq
from pyarrow import fs

from luxrelay.archive.tables.root import Location

if TYPE_CHECKING:
    from deltalake import DeltaTable

BATCH_BYTES: Final = 16 * 1024 * 1024
"""Payload bytes that are decoded at a time."""
ENGINE_ROWS: Final = 256
"""Rows of a batch in delta-rs's engine: `BATCH_BYTES` of full packs."""
SMALL_FILES: Final = 64
SMALL_ROWS: Final = 100_000
"""The driver reads this much in less time than Spark takes to plan a job on a Delta table."""
_BATCH_ROWS: Final = 4_096
_FILES_AT_ONCE: Final = 8
"""Files of an object store that `TableScan.rows` reads side by side."""
_NOT_PLAIN: Final = r"^[A-Za-z][A-Za-z0-9+.-]*:|^/|//|(^|/)\.\.?/"


def is_plain_path(uri: str) -> bool:
    """Return whether a log names a file by its path below the table; a clone's are absolute."""
    return re.search(_NOT_PLAIN, uri) is None


def _has_plain_paths(table: DeltaTable) -> bool:
    paths = pa.chunked_array(table.get_add_actions(flatten=False).column("path"))
    return not pc.any(pc.match_substring_regex(paths.cast(pa.string()), _NOT_PLAIN)).as_py()


class TableScan:
    """One version of a table, for questions in Arrow's expressions.

    Arrow knows no deletion vectors, column mapping or absolute paths. Such a table is read by
    delta-rs's own engine, which takes no expression of Arrow: no file is skipped then.

    Args:
        table: The version.
        place: Where the table lies.

    """

    def __init__(self, table: DeltaTable, place: Location) -> None:
        self._table = table
        self.schema = pa.schema(table.schema().to_arrow())
        """Its columns."""
        self._dataset: ds.FileSystemDataset | None = None
        self._native = False
        self._day: date | None = None
        self._files: dict[date, list[ds.Fragment]] = {}
        if table.protocol().min_reader_version == 1 and _has_plain_paths(table):
            local = None
            if isinstance(place, Path):
                local = fs.SubTreeFileSystem(str(place.resolve()), fs.LocalFileSystem())
            self._dataset = table.to_pyarrow_dataset(filesystem=local)
            self._native = local is not None

    def on_day(self, day: date) -> TableScan:
        """Return one partition, at a cost that does not grow with the others after the first."""
        part, whole = copy(self), self._dataset
        part._day = day  # noqa: SLF001
        if whole is not None:
            for file in () if self._files else whole.get_fragments():
                key = ds.get_partition_keys(file.partition_expression)["date"]
                self._files.setdefault(key, []).append(file)
            files = self._files.get(day, [])
            part._dataset = ds.FileSystemDataset(  # noqa: SLF001
                files, whole.schema, whole.format, whole.filesystem
            )
        return part

    def rows(self, columns: Sequence[str], condition: pc.Expression | None) -> pa.Table:
        """Return some columns of the rows that fit."""
        if self._dataset is None:
            batches = list(self.batches(columns, condition))
        elif self._native and "blob" not in columns:
            return self._dataset.to_table(columns=list(columns), filter=condition)
        else:
            batches, files = [], self._dataset.get_fragments(filter=condition)
            read = partial(self._of_file, columns, condition)
            with ThreadPoolExecutor(_FILES_AT_ONCE, "luxrelay-scan") as pool:
                while some := list(islice(files, 4 * _FILES_AT_ONCE)):  # a failure ends it soon
                    batches += chain.from_iterable(pool.map(lambda x: [*read(x)], some))
        return pa.Table.from_batches(batches, pa.schema(map(self.schema.field, columns)))

    def batches(
        self, columns: Sequence[str], condition: pc.Expression | None
    ) -> Iterator[pa.RecordBatch]:
        """Yield what `rows` returns, a few thousand rows at a time and in any order."""
        if self._dataset is None:
            needed = self._needed(columns, condition)
            for batch in self._by_engine(needed.names):
                yield from _fitting(pa.record_batch(batch).cast(needed), columns, condition)
        elif self._native and "blob" not in columns:
            few = {"batch_size": _BATCH_ROWS, "batch_readahead": 2, "fragment_readahead": 1}
            yield from self._dataset.to_batches(columns=list(columns), filter=condition, **few)
        else:
            for file in self._dataset.get_fragments(filter=condition):
                yield from self._of_file(columns, condition, file)

    def files_of(self, condition: pc.Expression) -> int:
        """Return how many files bounds do not rule out."""
        if self._dataset is None:
            return len(self._table.file_uris())
        return sum(1 for _ in self._dataset.get_fragments(filter=condition))

    def is_small(self, condition: pc.Expression | None) -> bool:
        """Return whether the files that bounds do not rule out are few, and have few rows."""
        if self._dataset is None:
            return False
        files = [*islice(self._dataset.get_fragments(filter=condition), SMALL_FILES + 1)]
        return len(files) <= SMALL_FILES and sum(map(_row_count, files)) <= SMALL_ROWS

    def _needed(self, columns: Sequence[str], condition: pc.Expression | None) -> pa.Schema:
        named = str(condition)
        return pa.schema(x for x in self.schema if x.name in columns or x.name in named)

    def _by_engine(self, names: list[str]) -> Iterable[object]:
        from deltalake import QueryBuilder  # noqa: PLC0415  # with the extra only

        if "blob" not in names and self._day is None:
            return self._table.scan(names)
        few = {"datafusion.execution.batch_size": str(ENGINE_ROWS)}
        listed = ", ".join('"{}"'.format(name.replace('"', '""')) for name in names)
        query = f"SELECT {listed} FROM t" + f" WHERE date = '{self._day}'" * bool(self._day)  # noqa: S608
        return QueryBuilder(few).register("t", self._table).execute(query)

    def _of_file(
        self, columns: Sequence[str], condition: pc.Expression | None, file: ds.ParquetFileFragment
    ) -> Iterator[pa.RecordBatch]:
        """Yield the rows of one file that fit; it is read in the calling thread."""
        needed, groups = self._needed(columns, condition), None
        if condition is not None:
            groups = [each.id for each in file.subset(condition, self.schema).row_groups]
        constants = ds.get_partition_keys(file.partition_expression)
        with file.open() as source:
            parquet = pq.ParquetFile(source, pre_buffer=False)
            stored = [name for name in needed.names if name in parquet.schema_arrow.names]
            rows = _rows_with_payloads(parquet) if "blob" in stored else _BATCH_ROWS
            for batch in parquet.iter_batches(rows, groups, stored, use_threads=False):
                arrays = [
                    batch.column(x.name).cast(x.type)
                    if x.name in stored
                    # A partition column, or one that was added after the file was written.
                    else pa.repeat(pa.scalar(constants.get(x.name), x.type), batch.num_rows)
                    for x in needed
                ]
                yield from _fitting(pa.record_batch(arrays, schema=needed), columns, condition)


def _row_count(file: ds.ParquetFileFragment) -> int:
    with file.open() as source:
        return int(pq.ParquetFile(source, pre_buffer=False).metadata.num_rows)


def rows_that_fit(sizes: pa.Array, rows: int) -> int:
    """Return ``rows``, halved until a number of consecutive sizes never exceed `BATCH_BYTES`."""
    ends = pc.cumulative_sum(pa.concat_arrays([pa.array([0], sizes.type), sizes]))
    while rows > 1 and pc.max(pc.pairwise_diff(ends, min(rows, len(sizes)))).as_py() > BATCH_BYTES:
        rows //= 2
    return rows


def _rows_with_payloads(parquet: pq.ParquetFile) -> int:
    """Return the rows of a batch; only a file that exceeds one as a whole is asked for sizes."""
    groups = map(parquet.metadata.row_group, range(parquet.num_row_groups))
    large = sum(each.total_byte_size for each in groups) > BATCH_BYTES
    if not large or "blob_len" not in parquet.schema_arrow.names:
        return _BATCH_ROWS
    sizes = parquet.read(["blob_len"], use_threads=False).column(0)
    return rows_that_fit(sizes.combine_chunks(), _BATCH_ROWS)


def _fitting(
    batch: pa.RecordBatch, columns: Sequence[str], condition: pc.Expression | None
) -> list[pa.RecordBatch]:
    rows = pa.Table.from_batches([batch])
    found: list[pa.RecordBatch] = (
        (rows if condition is None else rows.filter(condition)).select(list(columns)).to_batches()
    )
    return found
