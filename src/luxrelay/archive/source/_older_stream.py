"""The stream's reader for PySpark 4.0 and 4.1, which ask for an end without naming the start.

A micro-batch therefore reads up to the heads, whatever its size. After a restart the reader learns
the checkpoint only when the first micro-batch is planned, so that batch may end below its start if
relays are behind. The reader remembers the furthest offsets it has seen, reads nothing below them,
and ends the next micro-batch there or later.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Protocol

from pyspark.sql.datasource import DataSourceStreamReader, InputPartition

from luxrelay.archive.source._bounds import LATEST
from luxrelay.archive.source._position import Position
from luxrelay.archive.source.offsets import Offsets

if TYPE_CHECKING:
    import pyarrow as pa


class _CurrentStreamReader(Protocol):
    """A stream's reader as PySpark 4.2 calls it."""

    def initialOffset(self) -> Offsets: ...  # noqa: N802
    def latestOffset(self, start: Offsets, limit: None) -> Offsets: ...  # noqa: N802
    def partitions(self, start: Offsets, end: Offsets) -> list[InputPartition]: ...
    def with_restarts(self, start: Offsets, end: Offsets) -> Offsets: ...
    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]: ...


class OlderStreamReader(DataSourceStreamReader):
    """Adapts a reader of PySpark 4.2; the offsets in a checkpoint are the same.

    Args:
        reader: Plans and reads.
        floor: Offsets below which the query never reads.

    """

    def __init__(self, reader: _CurrentStreamReader, floor: Offsets) -> None:
        self._reader = reader
        self._reached = dict(floor)
        self._planned: Offsets = {}
        self._first: tuple[Offsets, Offsets] | None = None

    def initialOffset(self) -> Offsets:  # noqa: N802  # PySpark's name
        """Return where the first run begins."""
        first = self._reader.initialOffset()
        if first == LATEST:
            self._reader.latestOffset(first, None)  # refuses an unknown topic
        return first

    def latestOffset(self) -> Offsets:  # type: ignore[override]  # noqa: N802  # PySpark 4.0's
        """Return the heads, and no offset below one that was seen before."""
        self._reached = self._reader.latestOffset(self._reached, None)
        self._reached.pop("lost", None)  # after a restart it would count what was read before
        return self._reached

    def partitions(self, start: Offsets, end: Offsets) -> list[InputPartition]:
        """Return the tasks of a micro-batch; Spark may ask more than once."""
        if start == LATEST:
            self._reached = _union(self._reached, end)
            return []
        if self._first is None:  # its end was planned without the checkpoint
            self._first = end, self._reader.with_restarts(start, end)
        first = end == self._first[0]
        end = self._first[1] if first else end
        # The first end is in the checkpoint without its restarts, and they are not to come twice.
        start = self._first[1] if start == self._first[0] else start
        self._planned = _union(self._planned, start)
        self._reached = _union(self._reached, end)
        if first:
            self._reached = _union(self._reached, start)
        return self._reader.partitions(self._planned, end)

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        """Yield the rows of one task as Arrow batches."""
        return self._reader.read(partition)


def _union(one: Offsets, other: Offsets) -> Offsets:
    return Position.parse(one).union(Position.parse(other)).offset()
