"""The stream's reader for PySpark 4.0 and 4.1, which ask for an end without naming the start.

The start is the end of the batch before. After a restart, Spark announces the newest end in its
checkpoint by calling ``partitions(end, end)`` first. That batch may not have been committed, and
Spark then asks for it again with its own start.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from pyspark.sql.datasource import DataSourceStreamReader, InputPartition

from luxrelay.archive.jvm_errors import carry
from luxrelay.archive.source._pyspark import ReadAllAvailable
from luxrelay.errors import ArchiveError

Offset = dict[str, Any]


class OlderStreamReader(DataSourceStreamReader):
    """Adapts any reader of PySpark 4.2; the offsets in a checkpoint are the same.

    Args:
        reader: Plans and reads.
        limits_first: Whether the reader's limit applies to the first batch of a run too. These
            versions run only that one under ``availableNow``, and do not name their trigger.

    """

    def __init__(self, reader: DataSourceStreamReader, *, limits_first: bool = True) -> None:
        self._reader, self._is_limited = reader, limits_first
        self._reached: Offset | None = None

    def initialOffset(self) -> Offset:  # noqa: N802  # PySpark's name
        """Return where the first run begins."""
        return self._reader.initialOffset()

    def latestOffset(self) -> Offset:  # type: ignore[override]  # noqa: N802  # PySpark 4.0's
        """Return the end of the next micro-batch."""
        start = self.initialOffset() if self._reached is None else self._reached
        limit = self._reader.getDefaultReadLimit() if self._is_limited else ReadAllAvailable()
        self._reached, self._is_limited = self._reader.latestOffset(start, limit), True
        return dict(self._reached)

    def partitions(self, start: Offset, end: Offset) -> Sequence[InputPartition]:
        """Return the tasks of a micro-batch; Spark may ask more than once."""
        if self._reached is None:
            self._reached = dict(end)
        elif start == end != self._reached:
            what = "Spark has asked for the end of a batch before it named its checkpoint"
            hint = "switch spark.sql.streaming.triggerAvailableNowWrapper.enabled off"
            raise carry(ArchiveError(what, where="source luxrelay", hint=hint))
        return self._reader.partitions(start, end)

    def read(self, partition: InputPartition) -> Iterator[Any]:
        """Yield the rows of one task as Arrow batches."""
        return self._reader.read(partition)
