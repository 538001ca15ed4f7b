"""What an executor gets of a stream's reader, so that it loads nothing of the planning."""

from collections.abc import Iterator

import pyarrow as pa
from pyspark.sql.datasource import DataSourceStreamReader, InputPartition

from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.tasks.partitions import read_partition


class TaskReader(DataSourceStreamReader):
    """Reads the tasks that another process has planned."""

    def __init__(self, options: SourceOptions, columns: pa.Schema) -> None:
        self._options = options
        self._columns = columns

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        """Yield the rows of one task as Arrow batches."""
        return read_partition(self._options, partition, self._columns)
