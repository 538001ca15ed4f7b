"""Keeps a batch whose writer has lost its lease from committing after an erasure, on S3.

Such a batch was checked against the old orders, and Delta lets an append follow any deletion. So
an erasure first changes the metadata of ``messages``, which fails every transaction that has begun.
And a batch checks its lease in a task, hence within its transaction: one that begins later fails
there. The other tables need no fence: their late commits repeat, and so conflict with, those that
the erasure makes first (`drain`).

Spark looks for a version's file and then writes it, without a condition. A writer that is paused
between the two replaces the fence, and not the deletion. Its data files are there by then, so the
erasure has found them and is not confirmed if they have an erased message (`old_files`).

Source: Delta's documentation, "Concurrency control", on MetadataChangedException.
"""

from collections.abc import Iterable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Final

import pyarrow as pa

from luxrelay.archive.rows.schema import MESSAGES
from luxrelay.archive.tables.commits import Run, execute, table_name
from luxrelay.archive.tables.folder import ArchiveFolder
from luxrelay.archive.tables.root import S3Path
from luxrelay.spark.jvm_errors import carried

if TYPE_CHECKING:
    from pyspark.sql import DataFrame

_PROPERTY: Final = "luxrelay.erasureEpoch"


def fence(run: Run) -> None:
    """Fail the transactions on ``messages`` that earlier holders of the lease have begun."""
    if isinstance(run.folder.path, S3Path):
        table, value = table_name(run.folder, MESSAGES), f"'{_PROPERTY}' = '{run.folder.epoch}'"
        execute(run.spark, run.folder, f"ALTER TABLE {table} SET TBLPROPERTIES ({value})")


def under_lease(rows: DataFrame, folder: ArchiveFolder) -> DataFrame:
    """Return cached rows with a further task, which checks the lease whenever they are read."""
    if not isinstance(folder.path, S3Path):
        return rows
    one_task = rows.sparkSession.range(1, numPartitions=1)
    return rows.union(one_task.mapInArrow(partial(_require_lease, folder), rows.schema))


def _require_lease(folder: ArchiveFolder, _: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    with carried():
        folder.require_lease()
    return iter(())
