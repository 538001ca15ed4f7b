"""The files that a table's newest version does not need: which they are, their rows, their removal.

They keep deleted rows on disk, and serve running queries, older versions and the change feed.

A Delta writer writes its files first and commits them afterwards, and the archive's lock does not
bind other programs. So a file that no commit has ever named may be about to become part of the
table. Only its age distinguishes it from what a killed writer has left.
"""

import json
import posixpath
import re
import time
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from typing import TYPE_CHECKING, Final
from urllib.parse import unquote

import pyarrow as pa

from luxrelay.archive.rows.schema import RUNS
from luxrelay.archive.settings import configured
from luxrelay.archive.steps import step
from luxrelay.archive.tables.commits import Run, execute, table_name
from luxrelay.archive.tables.delta import open_table
from luxrelay.archive.tables.folder import reaching
from luxrelay.archive.tables.root import (
    Location,
    files_below,
    modified_below,
    remove_files,
    spark_pattern,
)
from luxrelay.archive.tables.scan import is_plain_path
from luxrelay.spark.rows.schema import Table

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
_COMMIT: Final = re.compile(r"_delta_log/[0-9]{20}\.json")
_FILE_ACTIONS: Final = ("add", "remove", "cdc")
_COMMITS_AT_ONCE: Final = 16
"""Commits that are read side by side; an object store takes tens of milliseconds for each."""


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
    if _marks_rows(run, table):
        with reaching(place := run.folder.table(table)):
            paths += _named(open_table(run.folder, table)).intersection(files_below(place))
    files = [spark_pattern(run.folder.table(table) / each) for each in paths]
    return run.spark.read.schema(table.plain_ddl()).parquet(*files) if files else None


def drop_marked(run: Run, table: Table) -> None:
    """Rewrite the files in which deletion vectors only mark deleted rows."""
    if _marks_rows(run, table):
        execute(run.spark, run.folder, f"REORG TABLE {table_name(run.folder, table)} APPLY (PURGE)")


def vacuum(run: Run, table: Table, hours: int | None = None) -> None:
    """Remove the files that no version of the last hours needs; by default, as the table says."""
    if not old_files(run, table):
        return
    with step(f"removing old files of {table.name}"):
        if hours is not None:
            _remove_older(run, table, time.time() - 3_600 * hours)
            return
        tasks = run.spark.conf.get("spark.sql.shuffle.partitions") or "2"
        few = {"spark.sql.sources.parallelPartitionDiscovery.parallelism": tasks}  # else 10,000
        with configured(run.spark, few):
            execute(run.spark, run.folder, f"VACUUM {table_name(run.folder, table)}")


def _remove_older(run: Run, table: Table, since: float) -> None:
    """Remove the files that were neither written nor needed since a time.

    Not by ``VACUUM … RETAIN``. Delta ignores that clause since 4.1. And it forgets when a file was
    replaced once the table's own retention has passed, so it could not keep versions for longer.
    """
    with reaching(place := run.folder.table(table), "written to"):
        times, paths = _listed(run, table)
        old = {x for x in paths if times[x] < since}
        files = _not_in_commits(place, {x for x in old if not _CHECKSUM.search(x)}, times, since)
        _remove(run, place, [x for x in old if _CHECKSUM.sub(r"\1\2", x) in files])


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
        times, paths = _listed(run, table)
        left = set() if only_writer else _uncommitted(run, table, paths, times)
        _remove(run, place, _unnamed(paths, left))
    return [place / path for path in sorted(left)]


def _listed(run: Run, table: Table) -> tuple[dict[str, float], list[str]]:
    """Return the times of all files of a table, and those files that it no longer needs."""
    times = modified_below(run.folder.table(table))
    named = _named(open_table(run.folder, table))  # after the listing, so it names what is live
    return times, [x for x in _unnamed(times, named) if not _VECTORS.search(x)]


def _remove(run: Run, place: Location, paths: Iterable[str]) -> None:
    run.folder.require_lease()  # after the listing: a later writer's files are not among them
    remove_files(place, paths)


def _uncommitted(
    run: Run, table: Table, paths: Iterable[str], times: Mapping[str, float]
) -> set[str]:
    """Return the recent data files among ``paths`` that no commit has named."""
    if not (files := {x for x in paths if ".parquet" in x and not _CHECKSUM.search(x)}):
        return files
    # An erasure has just written its receipt, whose time is by the same clock as those of files.
    receipts = modified_below(run.folder.table(RUNS) / "_delta_log")
    now = receipts[max(name for name in receipts if re.fullmatch(r"[0-9]+\.json", name))]
    since = now - COMMIT_HOURS * 3_600
    # A commit is written after its files, so an older one names no recent file.
    recent = {path for path in files if times[path] > since}
    return _not_in_commits(run.folder.table(table), recent, times, since)


def _not_in_commits(
    place: Location, files: set[str], times: Mapping[str, float], since: float
) -> set[str]:
    """Return those files that none of the listed commits since a time has added or removed."""

    def named(commit: str) -> set[str]:
        try:
            actions = [*map(json.loads, filter(None, (place / commit).read_bytes().splitlines()))]
        except FileNotFoundError, ValueError:  # its version cannot be read any more
            return set()
        return _relative(x[y]["path"] for x in actions for y in _FILE_ACTIONS if x.get(y))

    commits = (x for x in sorted(times, reverse=True) if _COMMIT.fullmatch(x) and times[x] >= since)
    with ThreadPoolExecutor(_COMMITS_AT_ONCE, "luxrelay-log") as pool:
        while files and (some := [*islice(commits, _COMMITS_AT_ONCE)]):
            files = files.difference(*pool.map(named, some))
    return files


def _named(there: DeltaTable) -> set[str]:
    return _relative(pa.table(there.get_add_actions(flatten=True)).column("path").to_pylist())


def _relative(uris: Iterable[str]) -> set[str]:
    """Return every path below a table's folder that the log may mean by these URIs.

    A shallow clone writes absolute ones, and a link or a mount gives a folder several names. So
    ``file:/a/b.parquet`` stands for both ``a/b.parquet`` and ``b.parquet``. Names of data files are
    random, so that spares no other file.
    """
    paths = set()
    for uri in uris:
        if is_plain_path(uri):
            paths.add(unquote(uri))
        else:
            parts = posixpath.normpath(unquote(uri)).split("/")
            paths.update("/".join(parts[first:]) for first in range(len(parts)))
    return paths


def _marks_rows(run: Run, table: Table) -> bool:
    return "deletionVectors" in (open_table(run.folder, table).protocol().reader_features or ())
