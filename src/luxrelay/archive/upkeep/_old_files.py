"""The files that a table's newest version does not need: which they are, their rows, their removal.

They keep deleted rows on disk, and serve running queries, older versions and the change feed.

A Delta writer writes its files first and commits them afterwards, and the archive's lock does not
bind other programs. So a file that no commit has ever named may be about to become part of the
table. Only its age distinguishes it from what a killed writer has left.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Final
from urllib.parse import unquote

import pyarrow as pa

from luxrelay.archive._settings import configured
from luxrelay.archive._steps import step
from luxrelay.archive.rows.schema import RUNS, Table
from luxrelay.archive.tables.commits import Run, execute, table_name
from luxrelay.archive.tables.delta import open_table
from luxrelay.archive.tables.folder import reaching
from luxrelay.archive.tables.root import Location, files_below, modified_below, spark_pattern

if TYPE_CHECKING:
    from deltalake import DeltaTable
    from pyspark.sql import DataFrame

COMMIT_HOURS: Final = 24
"""How long another writer may take to commit a file that it has written."""
_VECTORS: Final = re.compile(r"(^|/)\.?deletion_vector_[^/]*$")
"""Such a file has only the positions of rows, and the newest version may need it."""
_HIDDEN: Final = re.compile(r"^metadata/|(^|/)(?!_change_data/)[_.]")
"""What Delta's VACUUM spares too: the log, Iceberg's metadata, and a team's checkpoints."""
_FOLDER_MARKER: Final = re.compile(r"(.*/)?date=[^/]*")
"""An object store lists the marker of a folder like a file."""
_CHECKSUM: Final = re.compile(r"(^|/)\.([^/]+)\.crc$")
"""Hadoop keeps the checksum of a local file in a hidden one beside it."""


def old_files(run: Run, table: Table) -> list[str]:
    """Return the files of a table that its newest version does not name."""
    with reaching(place := run.folder.table(table)):
        return _unnamed([*files_below(place)], _named(open_table(run.folder, table)))


def _unnamed(paths: Iterable[str], named: set[str]) -> list[str]:
    found = {path: _CHECKSUM.sub(r"\1\2", path) for path in paths}
    return [
        path
        for path, file in found.items()
        if not (file in named or _HIDDEN.search(file) or _FOLDER_MARKER.fullmatch(file))
    ]


def old_rows(run: Run, table: Table) -> DataFrame | None:
    """Return rows among which are all deleted ones that are still on disk; None without any."""
    paths = [x for x in old_files(run, table) if x.endswith(".parquet")]
    paths += _named(open_table(run.folder, table)) if _marks_rows(run, table) else ()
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


def purge(run: Run, table: Table, *, only_writer: bool = False) -> list[Location]:
    """Keep only the files of the newest version: no older ones, none of the change feed.

    Not by VACUUM, which goes by the times of files alone: to remove those that were just replaced,
    it would also remove those that another writer is about to commit.

    Returns:
        The files that were left because another writer may still commit them. With
        ``only_writer``, the operator has said that there is no such writer.
    """
    drop_marked(run, table)
    with reaching(place := run.folder.table(table), "written to"):
        times = modified_below(place)
        there = open_table(run.folder, table)  # after the listing, so that it names what is live
        paths = [x for x in _unnamed(times, _named(there)) if not _VECTORS.search(x)]
        left = set() if only_writer else _uncommitted(run, table, there.version(), paths, times)
        run.folder.require_lease()  # after the listing: a later writer's files are not among them
        for path in _unnamed(paths, left):
            with suppress(FileNotFoundError):  # another program's VACUUM came first
                (place / path).unlink()
    return [place / path for path in sorted(left)]


def _uncommitted(
    run: Run, table: Table, version: int, paths: Iterable[str], times: Mapping[str, float]
) -> set[str]:
    """Return the recent data files among ``paths`` that no commit up to ``version`` has named."""
    if not (files := {x for x in paths if ".parquet" in x and not _CHECKSUM.search(x)}):
        return files
    # An erasure has just written its receipt, whose time is by the same clock as those of files.
    receipts = modified_below(run.folder.table(RUNS) / "_delta_log")
    now = receipts[max(name for name in receipts if re.fullmatch(r"[0-9]+\.json", name))]
    files = {path for path in files if times[path] > now - COMMIT_HOURS * 3_600}
    log = run.folder.table(table) / "_delta_log"
    for number in range(version, -1, -1):
        name = f"{number:020}.json"
        # A commit is written after its files, so an older one names no recent file.
        if not files or times.get(f"_delta_log/{name}", now) < now - COMMIT_HOURS * 3_600:
            break
        try:
            actions = [*map(json.loads, filter(None, (log / name).read_bytes().splitlines()))]
        except (FileNotFoundError, ValueError):  # what only it names is left, and reported
            break
        files -= {
            unquote(x[y]["path"]) for x in actions for y in ("add", "remove", "cdc") if x.get(y)
        }
    return files


def _named(there: DeltaTable) -> set[str]:
    actions = pa.table(there.get_add_actions(flatten=True))
    return {unquote(path) for path in actions.column("path").to_pylist()}


def _marks_rows(run: Run, table: Table) -> bool:
    return "deletionVectors" in (open_table(run.folder, table).protocol().reader_features or ())
