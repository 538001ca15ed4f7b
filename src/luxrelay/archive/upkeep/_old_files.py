"""The files that a table's newest version does not need: which they are, their rows, their removal.

They keep deleted rows on disk, and serve running queries, older versions and the change feed.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final
from urllib.parse import unquote

import pyarrow as pa

from luxrelay.archive._settings import configured
from luxrelay.archive._steps import step
from luxrelay.archive.rows.schema import Table
from luxrelay.archive.tables.commits import Run, execute, table_name
from luxrelay.archive.tables.delta import open_table
from luxrelay.archive.tables.folder import reaching
from luxrelay.archive.tables.root import files_below, spark_pattern

if TYPE_CHECKING:
    from pyspark.sql import DataFrame

_HIDDEN: Final = re.compile(r"(^|/)(?!_change_data/)[_.]")
"""What Delta's VACUUM spares too: the log, and a team's checkpoints or manifests beside it."""
_FOLDER_MARKER: Final = re.compile(r"(.*/)?date=[^/]*")
"""An object store lists the marker of a folder like a file."""
_CHECKSUM: Final = re.compile(r"(^|/)\.([^/]+)\.crc$")
"""Hadoop keeps the checksum of a local file in a hidden one beside it."""


def old_files(run: Run, table: Table) -> list[str]:
    """Return the files of a table that its newest version does not name."""
    named = _named(run, table)
    with reaching(run.folder.table(table)):
        found = {x: _CHECKSUM.sub(r"\1\2", x) for x in files_below(run.folder.table(table))}
    return [
        path
        for path, file in found.items()
        if not (file in named or _HIDDEN.search(file) or _FOLDER_MARKER.fullmatch(file))
    ]


def old_rows(run: Run, table: Table) -> DataFrame | None:
    """Return rows among which are all deleted ones that are still on disk; None without any."""
    paths = [x for x in old_files(run, table) if x.endswith(".parquet")]
    paths += _named(run, table) if _marks_rows(run, table) else ()
    files = [spark_pattern(run.folder.table(table) / each) for each in paths]
    return run.spark.read.schema(table.plain_ddl()).parquet(*files) if files else None


def drop_marked(run: Run, table: Table) -> None:
    """Rewrite the files in which deletion vectors only mark deleted rows."""
    if _marks_rows(run, table):
        execute(run.spark, run.folder, f"REORG TABLE {table_name(run.folder, table)} APPLY (PURGE)")


def vacuum(run: Run, table: Table, hours: int) -> None:
    """Remove the files that no version of the last hours needs."""
    if old_files(run, table):
        tasks = run.spark.conf.get("spark.sql.shuffle.partitions") or "2"
        settings = {
            "spark.databricks.delta.retentionDurationCheck.enabled": "false",  # ours is a day
            "spark.sql.sources.parallelPartitionDiscovery.parallelism": tasks,  # else 10,000
        }
        with step(f"removing old files of {table.name}"), configured(run.spark, settings):
            statement = f"VACUUM {table_name(run.folder, table)} RETAIN {hours} HOURS"
            execute(run.spark, run.folder, statement)


def purge(run: Run, table: Table) -> None:
    """Keep only the files of the newest version: no older ones, none of the change feed.

    Not by VACUUM, which goes by the times of files: the clock of an object store may be ahead.
    """
    drop_marked(run, table)
    paths = old_files(run, table)
    run.folder.require_lease()  # after the listing: a later writer's files are not among them
    with reaching(run.folder.table(table), "written to"):
        for path in paths:
            (run.folder.table(table) / path).unlink()


def _named(run: Run, table: Table) -> set[str]:
    actions = pa.table(open_table(run.folder, table).get_add_actions(flatten=True))
    return {unquote(path) for path in actions.column("path").to_pylist()}


def _marks_rows(run: Run, table: Table) -> bool:
    return "deletionVectors" in (open_table(run.folder, table).protocol().reader_features or ())
