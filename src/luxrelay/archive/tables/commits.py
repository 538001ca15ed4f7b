"""Commits to the tables, and the receipt of the run that makes them.

Because Spark's Delta writes, what a team sets on a table holds: constraints, ``appendOnly``,
deletion vectors, the change feed. The exceptions are ``runs``, ``account``, ``days``, ``seals``
and the derived tables while nothing is set on them (`change_rows`, ADR 0010). delta-rs also reads,
creates the empty tables and writes names, so that these need no Java.

Each commit first asks whether the lease is still ours, and carries the id of its run, which has a
row in ``runs``.

Each commit carries its batch's number, so Delta skips a batch that is repeated after a crash. Rows
that may have been read before, such as those that fill a gap, are merged by key.

Source: Delta transaction protocol, "Transaction Identifiers".
"""

import json
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import date
from functools import partial
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import pyarrow as pa

from luxrelay import __version__
from luxrelay.archive.locale import require_nameable
from luxrelay.archive.own_session import own_session
from luxrelay.archive.rows.schema import ACCOUNT, DAYS, DERIVED, RUNS, SEALS, TABLES
from luxrelay.archive.settings import FEW_ROWS, TXN, bounded, configured
from luxrelay.archive.steps import step
from luxrelay.archive.tables.delta import (
    _append_rows,
    changing,
    is_as_made,
    merge_rows,
    open_table,
    prepare_tables,
    version_of,
)
from luxrelay.archive.tables.folder import ArchiveFolder, open_folder, writing
from luxrelay.archive.tables.root import Root, locate, spark_path
from luxrelay.spark.jvm_errors import failure
from luxrelay.spark.rows.schema import Row, Table

if TYPE_CHECKING:
    from pyspark.sql import DataFrame, SparkSession

_METADATA: Final = "spark.databricks.delta.commitInfo.userMetadata"


class Txn(NamedTuple):
    """A transaction identifier: a table takes each version of an application once."""

    app_id: str
    version: int


@dataclass(slots=True)
class Run:
    """One command at work on an archive that it holds for writing."""

    spark: SparkSession
    """The run's own session, whose settings it may change."""
    folder: ArchiveFolder
    """The archive."""
    kind: str
    """The command."""
    now_ms: int
    """When it began, Unix milliseconds."""
    details: dict[str, Any] = field(default_factory=dict)
    """The details for the run's receipt, as JSON."""
    derived: Txn | None = None
    """How far it has brought the derived tables; is committed with the receipt, last."""
    began_ms: int | None = None
    """When its batches began, if a standing query wrote them before ``now_ms``."""
    needs_receipt: bool = False
    """A later run reads its details, so it leaves a receipt even if no table has changed."""
    _announced: bool = False

    def announce(self) -> None:
        """Write the receipt now, without an end: for a run whose work destroys the evidence."""
        self._write(None)
        self._announced = True

    def end(self, seconds: float) -> None:
        """Write the whole receipt."""
        self._write(self.now_ms + round(1000 * seconds))

    def _write(self, ended_at: int | None) -> None:
        row = {
            "run_id": self.folder.run_id,
            "kind": self.kind,
            "began_at": self.began_ms or self.now_ms,
            "ended_at": ended_at,
            "code_version": __version__,
            "details": json.dumps(self.details),
        }
        rows = pa.Table.from_pylist([row], schema=RUNS.arrow())
        if not self._announced and append_directly(self.folder, RUNS, rows, self.derived):
            return
        own = f"run_id = '{self.folder.run_id}'" if self._announced else None
        with configured(self.spark, FEW_ROWS):
            append(self.spark.createDataFrame(rows), self.folder, RUNS, self.derived, replacing=own)


@contextmanager
def running(
    spark: SparkSession, out: Root, kind: str, *, now_ms: int | None = None, create: bool = False
) -> Iterator[Run]:
    """Hold an archive for one command; one that has changed a table leaves a receipt in ``runs``.

    Args:
        spark: A running Spark with Delta.
        out: The archive.
        kind: The command.
        now_ms: The time, Unix milliseconds; the clock's when not given.
        create: An absent or empty folder becomes an archive.

    Raises:
        ArchiveError: ``archive.foreign``, ``archive.busy``, or ``archive.failed``.

    """
    with spark_errors(kind):
        require_nameable(spark, locate(out))
    if not create:
        open_folder(out)
    with (
        writing(out) as folder,
        spark_errors(kind),
        own_session(spark) as own,
        _recording(own, folder, kind, now_ms=now_ms) as run,
    ):
        yield run


@contextmanager
def _recording(
    spark: SparkSession,
    folder: ArchiveFolder,
    kind: str,
    *,
    now_ms: int | None = None,
    since: Mapping[str, int] | None = None,
) -> Iterator[Run]:
    """Do as `running`, given the lock and an `own_session`; ``since`` has the earlier versions."""
    began, now = time.monotonic(), time.time_ns() // 1_000_000 if now_ms is None else now_ms
    with spark_errors(kind), step(f"running {kind}"), bounded(spark):
        before = prepare_tables(folder) | dict(since or {})
        run = Run(spark, folder, kind, now)
        with _described(spark, f"luxrelay {kind} {folder.path}, run {folder.run_id}"):
            yield run
            after = {table.name: version_of(folder, table) for table in TABLES}
            if after != before or run.derived or run.needs_receipt:
                run.details["versions"] = {x: n for x, n in after.items() if n != before[x]}
                run.end(time.monotonic() - began)


@contextmanager
def spark_errors(what: str) -> Iterator[None]:
    """Convert Spark's exceptions into LuxRelay errors."""
    from py4j.protocol import Py4JError  # noqa: PLC0415  # heavy; a session is here
    from pyspark.errors import PySparkException  # noqa: PLC0415  # as above

    try:
        yield
    except (PySparkException, Py4JError, ConnectionError) as error:  # the last of a dead JVM
        raise failure(error, what) from None


@contextmanager
def _described(spark: SparkSession, text: str) -> Iterator[None]:
    """Name the jobs of this thread in Spark's UI; a client of Spark Connect has no such call."""
    from pyspark.sql.utils import is_remote  # noqa: PLC0415  # heavy; a session is here

    if is_remote():
        yield
        return
    context, key = spark.sparkContext, "spark.job.description"
    before = context.getLocalProperty(key)
    context.setLocalProperty(key, text)
    try:
        yield
    finally:
        context.setLocalProperty(key, before)  # type: ignore[arg-type]  # None takes it away


def read_table(spark: SparkSession, folder: ArchiveFolder, table: Table) -> DataFrame:
    """Return a table of the archive as a frame."""
    return spark.read.format("delta").load(spark_path(folder.table(table)))


def grouped(
    rows: DataFrame | None, by: Iterable[str], sums: Iterable[str]
) -> list[tuple[Any, ...]]:
    """Return the keys and the SQL aggregates of each group; none without a frame."""
    from pyspark.sql import functions as f  # noqa: PLC0415  # heavy; a session is here

    if rows is None:
        return []
    found = rows.groupBy(*by).agg(*map(f.expr, sums)).toArrow()
    return list(zip(*(column.to_pylist() for column in found.columns), strict=True))


def table_name(folder: ArchiveFolder, table: Table) -> str:
    """Return the name of a table in SQL."""
    return "delta.`{}`".format(spark_path(folder.table(table)).replace("`", "``"))


def append(
    rows: DataFrame,
    folder: ArchiveFolder,
    table: Table,
    txn: Txn | None = None,
    *,
    replacing: str | None = None,
) -> None:
    """Add rows to a table in one commit; nothing when the table has ``txn`` already.

    Args:
        rows: With the table's columns.
        folder: The archive, held for writing.
        table: One of its tables.
        txn: Noted in the log with the rows.
        replacing: A condition in SQL: rows that fit it go in the same commit.

    """
    options = {"userMetadata": _metadata(folder)}
    if txn is not None:
        options |= {"txnAppId": txn.app_id, "txnVersion": str(txn.version)}
    if replacing is not None:
        options["replaceWhere"] = replacing
    rows = rows if tuple(rows.columns) == table.names else rows.selectExpr(*table.names)
    write = rows.write.format("delta").options(**options)
    folder.require_lease()
    with folder.committing(table):
        write.save(spark_path(folder.table(table)), mode="overwrite" if replacing else "append")


def append_directly(folder: ArchiveFolder, table: Table, rows: pa.Table, txn: Txn | None) -> bool:
    """Add the driver's rows without Spark; return False if a team's setting needs Spark."""
    if not is_as_made(there := open_table(folder, table), table):
        return False
    folder.require_lease()
    with changing(folder, table) as committer:
        committer.commit(there, partial(_append_rows, there, rows), _metadata(folder), txn)
    return True


def execute(spark: SparkSession, folder: ArchiveFolder, statement: str, **frames: Any) -> None:
    """Run a statement that changes the one table that it names; ``frames`` stand in braces.

    In SQL, because Delta's Python table needs a plugin on a Spark Connect server.
    """
    (table,) = (each for each in TABLES if f"/{each.name}`" in statement)
    folder.require_lease()
    with folder.committing(table), configured(spark, {_METADATA: _metadata(folder)}):
        spark.sql(statement, **frames)


def merge(
    source: DataFrame,
    folder: ArchiveFolder,
    table: Table,
    within: Iterable[str],
    clauses: str,
    *,
    txn: Txn | None = None,
) -> None:
    """Merge rows, called ``s``, into a table, called ``t``, by the table's key.

    Args:
        source: One row a key.
        folder: The archive, held for writing.
        table: One of its tables.
        within: Conditions on ``t`` that every match fulfils; they let Delta skip files.
        clauses: ``WHEN …``.
        txn: As in `append`.

    """
    target = table_name(folder, table).replace("{", "{{").replace("}", "}}")
    same = " AND ".join([*within, *(f"t.{name} <=> s.{name}" for name in table.key)])
    statement = f"MERGE INTO {target} AS t USING {{source}} AS s ON {same} {clauses}"
    identified = dict(zip(TXN, map(str, txn or ()), strict=False))
    with configured(source.sparkSession, identified):
        execute(source.sparkSession, folder, statement, source=source)


def inserting(table: Table) -> str:
    """Return the action that inserts a row; by names, since a team may have added columns."""
    values = ", ".join(f"s.{name}" for name in table.names)
    return f"INSERT ({', '.join(table.names)}) VALUES ({values})"  # noqa: S608  # our own names


def on_days(days: Iterable[date], column: str = "date") -> str:
    """Return the SQL condition that a row is of one of some days, of which there is one or more."""
    return f"{column} IN ({', '.join(f'''DATE'{day}' ''' for day in sorted(set(days)))})"


def change_rows(run: Run, table: Table, before: Iterable[Row], after: Iterable[Row]) -> None:
    """Commit the difference, if any, between some rows of a table and what they are to be.

    So the change feed has the rows that changed, and no others.
    """
    key = itemgetter(*table.key)
    old, new = ({key(row): row for row in rows} for rows in (before, after))
    changes: list[dict[str, Any]] = []
    changes += [row | {"gone": False} for name, row in new.items() if old.get(name) != row]
    changes += [row | {"gone": True} for name, row in old.items() if name not in new]
    if not changes:
        return
    schema = table.arrow().append(pa.field("gone", pa.bool_()))
    rows = pa.Table.from_pylist(changes, schema=schema)
    needed = {(key(row) in old, row["gone"]) for row in changes}
    only_new = needed == {(False, False)}
    # Spark plans a merge for seconds, however few its rows, and a run has up to six (ADR 10).
    is_small = table in (*DERIVED, ACCOUNT, DAYS, SEALS)
    if is_small and is_as_made(there := open_table(run.folder, table), table):
        run.folder.require_lease()
        with changing(run.folder, table) as committer:
            change = partial(merge_rows, there, table, rows, only_new=only_new)
            committer.commit(there, change, _metadata(run.folder))
        return
    source = run.spark.createDataFrame(rows).coalesce(1)
    within = [on_days((row["date"] for row in changes), "t.date")] if table.partition_by else []
    values = ", ".join(f"{name} = s.{name}" for name in table.names)
    # Each clause costs Spark a projection of every column, for the table and for its change feed.
    actions = {
        (True, True): "WHEN MATCHED AND s.gone THEN DELETE",
        (True, False): f"WHEN MATCHED AND NOT s.gone THEN UPDATE SET {values}",
        (False, False): f"WHEN NOT MATCHED AND NOT s.gone THEN {inserting(table)}",
    }
    with configured(run.spark, FEW_ROWS):
        if only_new:
            append(source, run.folder, table)
        else:
            clauses = " ".join(action for kind, action in actions.items() if kind in needed)
            merge(source, run.folder, table, within, clauses)


def _metadata(folder: ArchiveFolder) -> str:
    return json.dumps({"run_id": folder.run_id, "epoch": folder.epoch})
