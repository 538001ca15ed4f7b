"""The reader of a batch: it answers Spark's calls.

Spark plans a DataFrame once, and runs the same tasks for each action on it. So unless the options
give an end, the last task plans again, and reads what has come since. The other tasks do not load
the planner.
"""

from collections.abc import Iterator

import pyarrow as pa
from pyspark.sql.datasource import DataSourceReader, InputPartition

from luxrelay.errors import ArchiveArgumentError
from luxrelay.spark.jvm_errors import carried, carry
from luxrelay.spark.source.clock import Clock
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.tasks.partitions import RelayPartition, read_partition


class RelayBatchReader(DataSourceReader):
    """Reads once, from the starting offsets to the heads of now."""

    def __init__(
        self, options: SourceOptions, columns: pa.Schema, clock: Clock | None = None
    ) -> None:
        if options.wait_for_resolved:
            what, hint = "waitForResolved is an option of streams", "give endingTimestamp"
            raise carry(ArchiveArgumentError(what, where="source luxrelay", hint=hint))
        self._options = options
        self._clock = clock or Clock()
        self._columns = columns

    def partitions(self) -> list[InputPartition]:
        """Return the tasks."""
        from luxrelay.spark.source.planning.batch_tasks import batch_tasks  # noqa: PLC0415  # heavy

        with carried():
            return [*batch_tasks(self._options, self._clock)]

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        """Yield the rows of one task as Arrow batches."""
        yield from read_partition(self._options, partition, self._columns)
        if isinstance(partition, RelayPartition) and (end := partition.planned_end) is not None:
            from luxrelay.spark.source.planning.batch_tasks import later_tasks  # noqa: PLC0415

            with carried():
                rest = later_tasks(self._options, self._clock, end)
            for task in rest:
                yield from read_partition(self._options, task, self._columns)
