"""The Spark settings of the archive's jobs, and how they are applied to any session."""

from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

BOUNDS: Final = {
    # The default of 50 tasks to read a table's log costs more than the log of a small table.
    "spark.databricks.delta.snapshotPartitions": "1",
    # What Python is handed at once is bounded by rows and by bytes: payloads reach 2 MiB.
    "spark.sql.execution.arrow.maxRecordsPerBatch": "8192",
    "spark.sql.execution.arrow.maxBytesPerBatch": str(32 * 1024 * 1024),
    # Parquet's reader counts only rows, and its 4,096 large payloads overflow the heap.
    "spark.sql.parquet.columnarReaderBatchSize": "128",
}
"""Spark settings that bound the tasks and the memory of every job."""
FEW_ROWS: Final = {
    "spark.sql.codegen.wholeStage": "false",
    "spark.sql.codegen.factoryMode": "NO_CODEGEN",
    "spark.sql.adaptive.enabled": "false",
    "spark.sql.shuffle.partitions": "1",
    "spark.databricks.delta.stats.skipping": "false",  # partitions are still left out
    "spark.databricks.delta.merge.materializeSource": "none",
    "spark.databricks.delta.merge.repartitionBeforeWrite.enabled": "false",
}
"""Spark settings for the driver's few rows: code generation and replanning would not pay."""
_UNIQUE: Final = (
    "header", "blob", "blob_commitment", "signature", "header_hash", "digest", "message_id",
    "content_id", "sidecar", "excerpt", "remainder",
)  # fmt: skip
"""Columns whose values hardly repeat: neither a dictionary nor bounds of them are of any use."""
_TIMES: Final = ("timestamp", "received_at", "expires_at")
WRITING: Final = {
    # A batch that is merged is kept for seconds, and is mostly hashes.
    "spark.sql.inMemoryColumnarStorage.compressed": "false",
    # Parquet looks at its size after 100 rows, which may be 200 MiB.
    "parquet.page.size.row.check.min": "4",
    "parquet.block.size": str(32 * 1024 * 1024),
    **{f"parquet.enable.dictionary#{name}": "false" for name in (*_UNIQUE, *_TIMES)},
    **{f"parquet.column.statistics.enabled#{name}": "false" for name in _UNIQUE},
    "parquet.size.statistics.enabled": "false",
    # A batch has few days: a file for each saves sorting its rows by day.
    "spark.sql.maxConcurrentOutputFileWriters": "3",
}
"""Spark settings for writing the rows of batches."""
TXN: Final = ("spark.databricks.delta.write.txnAppId", "spark.databricks.delta.write.txnVersion")
"""The settings that give every Delta write of a session a transaction identifier."""


@contextmanager
def configured(spark: SparkSession, settings: Mapping[str, str]) -> Iterator[None]:
    """Apply settings for the block, to a session that no other thread uses (`own_session`)."""
    kept = {name: spark.conf.get(name, None) for name in settings}
    for name, value in settings.items():
        spark.conf.set(name, value)
    try:
        yield
    finally:
        for name, before in kept.items():
            if before is None:
                spark.conf.unset(name)
            else:
                spark.conf.set(name, before)


def bounded(spark: SparkSession) -> AbstractContextManager[None]:
    """Apply those of `BOUNDS` that the session's owner has not set, for the block only."""
    return configured(spark, {x: y for x, y in BOUNDS.items() if spark.conf.get(x, None) is None})
