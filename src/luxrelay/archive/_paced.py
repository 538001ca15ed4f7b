"""The source of an ingest where Spark's triggers do not fit.

A standing ingest drains a backlog, then pauses before it reads again. Spark's own trigger interval
would read one bounded batch per interval, and so fall behind. Before PySpark 4.2, a single run
needs this source too: there, ``availableNow`` ends after one batch.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final

from pyspark.sql.datasource import DataSource, DataSourceStreamReader, InputPartition

from luxrelay.archive.source._planning.older_stream import OlderStreamReader
from luxrelay.archive.source._planning.stream_reader import RelayStreamReader
from luxrelay.archive.source._pyspark import READ_LIMITS, has_pyspark
from luxrelay.archive.source.options import SourceOptions
from luxrelay.archive.source.segments import SegmentOptions, SegmentSource, SegmentStreamReader
from luxrelay.archive.source.task_source import TASKS_DDL

if TYPE_CHECKING:
    from pyspark.sql import SparkSession
    from pyspark.sql.streaming.datasource import ReadLimit
    from pyspark.sql.streaming.readwriter import DataStreamReader
    from pyspark.sql.types import StructType

TRIGGER_S: Final = 1
"""How often Spark asks a paced source."""

Offset = dict[str, Any]
_Reader = RelayStreamReader | SegmentStreamReader


def paced(spark: SparkSession, source: str, every_s: float = 0) -> DataStreamReader:
    """Return a reader of a format that pauses for ``every_s``; with 0, one that reads once."""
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
        reader = PacedReader(inner, every_s) if every_s else OnceReader(inner)
        return reader if has_pyspark(READ_LIMITS) else OlderStreamReader(reader)


class _WrappedReader(DataSourceStreamReader):
    """Leaves everything to another reader, except when to ask it for the end of a batch."""

    def __init__(self, inner: _Reader) -> None:
        self._inner = inner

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


class OnceReader(_WrappedReader):
    """Reads what is there at its start, in bounded batches, and then nothing more."""

    def __init__(self, inner: _Reader) -> None:
        super().__init__(inner)
        self._has_begun = self._has_ended = False

    def initialOffset(self) -> Offset:  # noqa: N802  # PySpark's
        """Return where the first run begins."""
        self._begin()
        return self._inner.initialOffset()

    def latestOffset(self, start: Offset, limit: ReadLimit) -> Offset:  # noqa: N802  # PySpark's
        """Return the end of the next micro-batch; ``start`` once all is read."""
        self._begin()
        # Spark goes on asking until the driver stops it, and no batch must begin meanwhile.
        end = start if self._has_ended else self._inner.latestOffset(start, limit)
        self._has_ended = end == start
        return end

    def _begin(self) -> None:
        if not self._has_begun:
            self._inner.prepareForTriggerAvailableNow()
            self._has_begun = True


class PacedReader(_WrappedReader):
    """Asks ``inner`` for new offsets once in ``every_s`` seconds, and at once while it has more."""

    def __init__(
        self,
        inner: _Reader,
        every_s: float,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        super().__init__(inner)
        self._every_s, self._clock = every_s, clock
        self._next = float("-inf")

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
