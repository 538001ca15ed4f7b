"""Commits what batches have staged: ``raw``, ``rejects``, ``passed``, and last the account.

Each step may be repeated after a crash. Appended rows carry the number of their last batch into the
table's log, and the other steps are differences of sets. The staged files go when all is committed.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Final

import pyarrow as pa
import pyarrow.parquet as pq

from luxrelay.archive.rows.schema import MESSAGES, REJECTS, SERVED
from luxrelay.archive.settings import WRITING, configured
from luxrelay.archive.steps import step
from luxrelay.archive.tables.account import has_account, note_passed, recount
from luxrelay.archive.tables.commits import (
    Run,
    Txn,
    append,
    append_directly,
    inserting,
    merge,
)
from luxrelay.archive.tables.delta import txn_version
from luxrelay.archive.tables.entries import enter_batches
from luxrelay.archive.tables.folder import reaching
from luxrelay.archive.tables.missing_reasons import PassedRow
from luxrelay.archive.tables.root import (
    Location,
    names_in,
    remove_files,
    remove_folder,
    spark_pattern,
)
from luxrelay.archive.tables.staging import STAGED, Note, notes_in, stage_of, staged
from luxrelay.spark.rows.schema import Table

if TYPE_CHECKING:
    from pyspark.sql import DataFrame

DRIVER_BYTES: Final = 64 * 1024 * 1024
"""Rows of ``raw`` that the driver commits itself, in less time than Spark takes to plan that."""


def drain(run: Run) -> None:
    """Bring the other tables up to ``messages``; give an archive without an account one.

    No batch is being written, since the archive is held. So what ``messages`` lacks is removed.
    """
    folder, batches = run.folder, staged(run.folder)
    written = {app: txn_version(folder, MESSAGES, app) for app in {txn.app_id for txn in batches}}
    notes = {txn: notes_in(stage_of(folder, txn)) for txn in batches if _has(written, txn)}
    if notes:
        with step("writing the staged rows"), configured(run.spark, WRITING):
            for table in (SERVED, REJECTS):
                _append_staged(run, table, notes)
                _merge_staged(run, table, notes)
            note_passed(run, _passed(note for some in notes.values() for note in some))
            enter_batches(run, [*notes.values()])
    elif not has_account(folder):
        recount(run)
    if batches:
        folder.require_lease()
        with reaching(folder.path, "written to"):
            for txn in batches:  # the notes first: none may name a file that is gone
                place = stage_of(folder, txn)
                remove_files(place, sorted(x for x in names_in(place) if x.endswith(".json")))
            remove_folder(folder.path / STAGED)


def _has(versions: Mapping[str, int | None], txn: Txn) -> bool:
    version = versions[txn.app_id]
    return version is not None and version >= txn.version


def _files(
    run: Run, table: Table, notes: Mapping[Txn, list[Note]], *, merged: bool
) -> dict[Txn, list[Location]]:
    """Return the staged files of a table, for batches that have any."""
    files = {
        txn: [
            stage_of(run.folder, txn) / name
            for note in some
            if note.merged == merged
            for name in note.files.get(table.name, ())
        ]
        for txn, some in notes.items()
    }
    return {txn: paths for txn, paths in files.items() if paths}


def _rows(run: Run, table: Table, files: Iterable[list[Location]]) -> DataFrame:
    paths = [spark_pattern(path) for some in files for path in some]
    return run.spark.read.schema(table.plain_ddl()).parquet(*paths)


def _append_staged(run: Run, table: Table, notes: Mapping[Txn, list[Note]]) -> None:
    files = _files(run, table, notes, merged=False)
    for app in sorted({txn.app_id for txn in files}):
        written = {app: txn_version(run.folder, table, app)}
        if new := [txn for txn in files if txn.app_id == app and not _has(written, txn)]:
            paths = [path for txn in new for path in files[txn]]
            rows = _on_driver(paths) if table is SERVED else None
            if rows is None or not append_directly(run.folder, table, rows, max(new)):
                append(_rows(run, table, [paths]), run.folder, table, max(new))


def _on_driver(paths: Iterable[Location]) -> pa.Table | None:
    """Return the rows of some staged files; None if they are left to Spark."""
    parts, room = [], DRIVER_BYTES
    for path in paths:
        try:
            parts.append(pq.ParquetFile(pa.BufferReader(path.read_bytes())).read(use_threads=False))
        except OSError, pa.ArrowException:  # Spark tries again, and its error names the file
            return None
        # A staged file may lack a column, which Spark reads as null.
        if (room := room - parts[-1].nbytes) < 0 or parts[-1].schema != SERVED.arrow():
            return None
    return pa.concat_tables(parts)


def _merge_staged(run: Run, table: Table, notes: Mapping[Txn, list[Note]]) -> None:
    if not (files := _files(run, table, notes, merged=True)):
        return
    rows, within = _rows(run, table, files.values()), []
    if table is SERVED:  # so that Delta opens few files
        ((low, high),) = rows.selectExpr("min(seq)", "max(seq)").collect()
        within = [f"(t.seq IS NULL OR t.seq BETWEEN {low or 0} AND {high or 0})"]
    clauses = f"WHEN NOT MATCHED THEN {inserting(table)}"
    merge(rows.dropDuplicates(list(table.key)), run.folder, table, within, clauses)


def _passed(notes: Iterable[Note]) -> Iterator[PassedRow]:
    for note in notes:
        for span in note.passed:
            yield PassedRow(*span, note.at_ms, *note.passed_times.get(span.namespace.hex(), ()))
