"""Passes read tasks through Spark as rows, so that one Python worker both reads and checks.

A Python data source passes its rows to the JVM, which passes them to the Python worker that checks
them. Each crossing converts between columns and rows, at a cost of a third of a signature check.
So `ingest` asks its sources for one row per task instead (``deliver=tasks``). That row describes
what to read, and the worker that receives it reads the messages itself. The source still decides
offsets, limits and the division into tasks; a task that is retried reads again.

The row is a pickle. Unpickling it is safe, because it travels only through Spark, which pickles
partitions in the same way.

Source: decisions J8, J11, P42.
"""

# PySpark inspects or pickles functions here, whose annotations name types that are not imported.
from __future__ import annotations

import pickle
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

import pyarrow as pa

if TYPE_CHECKING:
    from collections.abc import Generator

    from pyspark.sql import DataFrame

    from luxrelay.spark.source.offsets import Span


TASK: Final = "task"
"""The column of tasks."""
TASKS_DDL: Final = f"{TASK} BINARY"
"""The schema of a source that delivers tasks instead of messages."""
_TASKS: Final = pa.schema([pa.field(TASK, pa.binary())])

Check = Callable[[Iterable[pa.RecordBatch]], Iterator[pa.RecordBatch]]
"""Raw batches in, checked batches out (`decode.checker`)."""


class Planned(NamedTuple):
    """The ranges that a micro-batch plans to read."""

    spans: tuple[Span, ...] = ()
    """The ranges, including holes and losses. An empty one only marks the end of its namespace."""
    lost: int = 0
    """Sequences in them that had expired."""
    dates: tuple[tuple[bytes, int, int], ...] = ()
    """The date of each namespace in the offsets before and after the batch; 0 for none."""
    unseen: tuple[Span, ...] = ()
    """What lies below the start of new namespaces, and may be at a relay that is away."""
    aliases: tuple[tuple[bytes, bytes], ...] = ()
    """Every task has the lanes that it reads for an alias, each with that alias (`forks`)."""


class ReadTask(Protocol):
    """What one task reads; a value that pickles."""

    @property
    def planned(self) -> Planned:
        """The plan of the whole micro-batch in one of its tasks; empty in the others."""
        ...

    def rows(self) -> Generator[pa.RecordBatch]:
        """Yield rows of ``schema.RAW``; may be called again, on another executor."""
        ...


def deliver(task: ReadTask) -> Iterator[pa.RecordBatch]:
    """Yield a task as a row of ``TASKS_DDL``."""
    yield pa.RecordBatch.from_pylist([{TASK: pickle.dumps(task)}], schema=_TASKS)


def delivers_tasks(frame: DataFrame) -> bool:
    """Return True when the rows of a frame are tasks, and not what tasks read."""
    return frame.columns == [TASK]


def read_tasks(
    batches: Iterable[pa.RecordBatch], on_plan: Callable[[Planned], object] = lambda _: None
) -> Iterator[pa.RecordBatch]:
    """Run the pickled tasks and yield their rows; ``on_plan`` gets each plan. On executors."""
    for batch in batches:
        for pickled in batch.column(TASK).to_pylist():
            task: ReadTask = pickle.loads(pickled)  # noqa: S301  # Spark's own, see above
            on_plan(task.planned)
            yield from read_ahead(task.rows())


def read_ahead(rows: Generator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """Yield batches; a relay works on the next while this process checks the last."""
    with closing(rows), ThreadPoolExecutor(1, "luxrelay-reading") as thread:
        coming = thread.submit(next, rows, None)
        while (batch := coming.result()) is not None:
            coming = thread.submit(next, rows, None)
            yield batch
