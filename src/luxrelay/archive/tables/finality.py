"""Keeps the column ``messages.finality`` equal to the table ``finality``.

SQL on ``messages`` reads the column, whatever engine runs it. The table is committed first. The
merge into the column records the table's version as a transaction identifier, so a run can see that
the column is behind: after a crash between the two commits, or in an archive whose writer kept
only the table. An archive of version 1 has only the column, and the table is filled from it.
"""

import logging
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final

import pyarrow as pa

from luxrelay.archive.rows.schema import FINALITY, MESSAGES
from luxrelay.archive.tables.commits import (
    Run,
    Txn,
    append,
    change_rows,
    merge,
    on_days,
    read_table,
)
from luxrelay.archive.tables.delta import is_append_only, open_table, txn_version
from luxrelay.archive.tables.folder import ArchiveFolder
from luxrelay.spark.rows.schema import Row

if TYPE_CHECKING:
    from pyspark.sql import DataFrame

_LOG: Final = logging.getLogger("luxrelay.archive")
_UPDATE: Final = (
    "WHEN MATCHED AND NOT t.finality <=> s.finality THEN UPDATE SET finality = s.finality"
)


def column_is_behind(folder: ArchiveFolder) -> bool:
    """Return whether the table ``finality`` may have states that ``messages`` lacks."""
    if not folder.has_table(FINALITY) or not open_table(folder, FINALITY).file_uris():
        return False
    txn = _table_version(folder)
    return txn_version(folder, MESSAGES, txn.app_id) != txn.version


def reconcile_states(run: Run) -> None:
    """Make column and table equal where they may differ; reads the states of all messages then."""
    behind = column_is_behind(run.folder)
    if not (behind or _only_in_column(run.folder)):
        return
    if is_append_only(run.folder):
        if behind:
            _LOG.warning("messages.finality is out of date: the table has delta.appendOnly")
        return
    decided = read_table(run.spark, run.folder, MESSAGES).where("finality > 0")
    absent = decided.join(read_table(run.spark, run.folder, FINALITY), "content_id", "left_anti")
    if not absent.isEmpty():
        append(absent, run.folder, FINALITY)
    _update_column(run, read_table(run.spark, run.folder, FINALITY), ())


def write_states(run: Run, before: Iterable[Row], after: Sequence[Row]) -> None:
    """Commit changed states to the table and to the column.

    Args:
        run: The command at work.
        before: The rows of ``finality`` that are replaced.
        after: The new rows, one or more, each with the ``date`` of its message.

    """
    behind = column_is_behind(run.folder)
    rows = [{name: row[name] for name in FINALITY.names} for row in after]
    change_rows(run, FINALITY, before, rows)
    if behind or is_append_only(run.folder):
        reconcile_states(run)
        return
    seqs = [row["seq"] for row in after]
    within = (
        on_days((row["date"] for row in after), "t.date"),
        f"t.seq BETWEEN {min(seqs)} AND {max(seqs)}",
    )
    states = pa.Table.from_pylist(rows, schema=FINALITY.arrow())
    _update_column(run, run.spark.createDataFrame(states), within)


def _update_column(run: Run, states: DataFrame, within: Sequence[str]) -> None:
    merge(states, run.folder, MESSAGES, within, _UPDATE, txn=_table_version(run.folder))


def _table_version(folder: ArchiveFolder) -> Txn:
    # With the table's id: one that was dropped and created again counts from 0.
    table = open_table(folder, FINALITY)
    return Txn(f"finality-{table.metadata().id}", table.version())


def _only_in_column(folder: ArchiveFolder) -> bool:
    """Return whether ``messages`` may have states and was never reconciled; opens no data file."""
    if txn_version(folder, MESSAGES, _table_version(folder).app_id) is not None:
        return False
    messages = open_table(folder, MESSAGES)
    highest = pa.table(messages.get_add_actions(flatten=True))
    if "max.finality" not in highest.column_names:
        return len(highest) > 0
    return any(state != 0 for state in highest["max.finality"].to_pylist())
