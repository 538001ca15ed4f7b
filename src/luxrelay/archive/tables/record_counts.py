"""Counts the records of those rows of ``messages`` that were written without ``records``.

The rows are not updated: that would fail the streams that follow the table, and ``appendOnly``
forbids it. Only their payloads are read.
"""

from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

import pyarrow as pa
import pyarrow.compute as pc

from luxrelay.archive.rows.schema import MESSAGES
from luxrelay.archive.tables.delta import reading, scan_of
from luxrelay.archive.tables.folder import ArchiveFolder
from luxrelay.spark.rows.excerpts import record_counts

if TYPE_CHECKING:
    from pyspark.sql import DataFrame

_PAYLOAD: Final = ("blob", "blob_len")


def with_records(rows: DataFrame, columns: Sequence[str]) -> DataFrame:
    """Return some columns of messages, among them ``records``, which is never null."""
    others = {*columns, *_PAYLOAD}.difference(["records"])
    uncounted = rows.where("records IS NULL").select(*sorted(others))
    counted = rows.where("records IS NOT NULL").select(*columns)
    return counted.union(uncounted.mapInArrow(partial(_counted, columns), counted.schema))


def packs_of(folder: ArchiveFolder, columns: Sequence[str]) -> pa.Table:
    """Return some columns, among them ``records``, of the messages that hold several or none."""
    schema, records = pa.schema(map(MESSAGES.arrow().field, columns)), pc.field("records")
    others = sorted({*columns, *_PAYLOAD}.difference(["records"]))
    with reading(folder, MESSAGES):
        scan = scan_of(folder, MESSAGES)
        has_column = "records" in scan.schema.names  # a reader adds none
        found = [*scan.batches(columns, records != 1)] if has_column else []
        uncounted = scan.batches(others, records.is_null() if has_column else None)
        found += (x.filter(pc.not_equal(x["records"], 1)) for x in _counted(columns, uncounted))
    return pa.Table.from_batches((each.cast(schema) for each in found), schema)


def _counted(columns: Sequence[str], batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    for batch in batches:
        counts = record_counts(batch["blob"].cast(pa.binary()), batch["blob_len"])
        yield batch.append_column("records", pa.array(counts)).select(list(columns))
