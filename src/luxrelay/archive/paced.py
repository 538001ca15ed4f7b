"""The source of a standing ingest, which drains a backlog and then pauses before it reads again.

Spark's own trigger interval would read one bounded batch per interval, and so fall behind.
"""

# PySpark inspects or pickles functions here, whose annotations name types that are not imported.
from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final

from pyspark.sql.datasource import DataSource, DataSourceStreamReader, InputPartition

from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.planning.stream_reader import RelayStreamReader
from luxrelay.spark.source.segments import SegmentOptions, SegmentSource, SegmentStreamReader
from luxrelay.spark.source.task_source import TASKS_DDL

if TYPE_CHECKING:
    from pyspark.sql import SparkSession
    from pyspark.sql.streaming.datasource import ReadLimit
    from pyspark.sql.streaming.readwriter import DataStreamReader
    from pyspark.sql.types import StructType

TRIGGER_S: Final = 1
"""How often Spark asks a paced source."""

Offset = dict[str, Any]
_Reader = RelayStreamReader | SegmentStreamReader


def paced(spark: SparkSession, source: str, every_s: float) -> DataStreamReader:
    """Return a reader of a format that pauses for ``every_s``."""
    spark.dataSource.register(PacedSource)
    return spark.readStream.format(PacedSource.name()).options(source=source, every=every_s)


class PacedSource(DataSource):
    """Wraps the source that the option ``source`` names; ``every`` is the interval in seconds."""

    @classmethod
    def name(cls) -> str:
        """Return the format's name."""
        return "luxrelay-paced"

    def schema(self) -> str:
        """Return the column of tasks."""
        return TASKS_DDL

    def streamReader(self, schema: StructType) -> DataSourceStreamReader:  # noqa: N802  # PySpark's
        """Return the other source's reader, paced."""
        options = {key.lower(): value for key, value in self.options.items()}
        del schema
        source, every_s = options.pop("source"), float(options.pop("every"))
        inner: _Reader
        if source == SegmentSource.name():
            inner = SegmentStreamReader(SegmentOptions.parse(options))
        else:
            inner = RelayStreamReader(SourceOptions.parse(options))
        return PacedReader(inner, every_s)


class PacedReader(DataSourceStreamReader):
    """Asks ``inner`` for new offsets once in ``every_s`` seconds, and at once while it has more."""

    def __init__(
        self,
        inner: _Reader,
        every_s: float,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._inner, self._every_s, self._clock = inner, every_s, clock
        self._next = float("-inf")

    def initialOffset(self) -> Offset:  # noqa: N802  # PySpark's
        """Delegate to the wrapped reader."""
        return self._inner.initialOffset()

    def getDefaultReadLimit(self) -> ReadLimit:  # noqa: N802  # PySpark's
        """Delegate to the wrapped reader."""
        return self._inner.getDefaultReadLimit()

    def partitions(self, start: Offset, end: Offset) -> Sequence[InputPartition]:
        """Delegate to the wrapped reader."""
        return self._inner.partitions(start, end)

    def read(self, partition: InputPartition) -> Iterator[Any]:
        """Delegate to the wrapped reader."""
        return self._inner.read(partition)

    def latestOffset(self, start: Offset, limit: ReadLimit) -> Offset:  # noqa: N802  # PySpark's
        """Return the end of the next micro-batch; ``start`` during a pause."""
        now = self._clock()
        if now < self._next:
            return start
        end: Offset = self._inner.latestOffset(start, limit)
        reach = self._inner.reportLatestOffset()
        if end == start or (reach and all(end.get(key, 0) >= reach[key] for key in reach)):
            # Half a trigger early, or its jitter would skip every other read.
            self._next = now + self._every_s - TRIGGER_S / 2
        return end
