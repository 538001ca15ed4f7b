"""One SELECT over the tables of an archive, run by delta-rs without a JVM.

Source: LP-6440.
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Final

import pyarrow as pa

from luxrelay.archive._secrets import without_secrets
from luxrelay.archive.query._envelope_sql import TOO_FEW_STEPS
from luxrelay.archive.query.names import _VIEWS_IN_DELTA_RS
from luxrelay.archive.rows.schema import (
    PEOPLE,
    TABLES,
    TOPICS,
)
from luxrelay.archive.tables._finality import column_is_behind
from luxrelay.archive.tables.delta import open_table
from luxrelay.archive.tables.folder import ArchiveFolder
from luxrelay.bus._envelope import ATTRIBUTES_MAX
from luxrelay.errors import ArchiveError

SQL_ROWS_MAX: Final = 1_000_000
"""Rows of one answer to SQL at most."""
_SELECT: Final = re.compile(r"(\s|\(|--[^\n]*\n)*(select|with)\b", re.IGNORECASE)
_WITH_STATES: Final = """
CREATE VIEW messages AS
SELECT m.* REPLACE (coalesce(f.finality, m.finality) AS finality)
FROM _messages m LEFT JOIN finality f ON f.content_id = m.content_id
"""
"""Stands in for the table while its column is out of date; a reader changes nothing."""
_FEWER_STEPS: Final = (0, 8)
"""A view for `ATTRIBUTES_MAX` takes most of a second to plan, so smaller ones are tried first."""


def answer(folder: ArchiveFolder, statement: str) -> pa.Table:
    """Return what a SELECT over the tables yields; tables are named as in the folder.

    Raises:
        ArchiveError: ``archive.failed``: the statement is wrong, or its answer too long;
            ``archive.setup``: `deltalake` is not installed.

    """
    if not _SELECT.match(statement):
        raise _wrong("only SELECT is answered")  # COPY would write files
    for steps in _FEWER_STEPS:
        with suppress(_TooFewStepsError):
            return _run(folder, statement, steps)
    return _run(folder, statement, ATTRIBUTES_MAX)


class _TooFewStepsError(Exception):
    """A message has more attributes than this form of the view reads."""


def _run(folder: ArchiveFolder, statement: str, steps: int) -> pa.Table:
    opened = {table.name: open_table(folder, table) for table in TABLES if folder.has_table(table)}
    if behind := column_is_behind(folder):
        opened["_messages"] = opened.pop("messages")
    from deltalake import QueryBuilder  # noqa: PLC0415  # with the extra only, as was seen above

    builder = QueryBuilder()
    for name, table in opened.items():
        builder = builder.register(name, table)
    batches, rows = [], 0
    try:
        if behind:
            builder.execute(_WITH_STATES)
        for view in _views(folder, statement, steps):
            builder.execute(view)
        for batch in builder.execute(statement):
            batches.append(pa.record_batch(batch))
            rows += batches[-1].num_rows
            if rows > SQL_ROWS_MAX:
                break
    except Exception as error:  # noqa: BLE001  # delta-rs raises bare Exception for SQL
        if steps < ATTRIBUTES_MAX and TOO_FEW_STEPS in str(error):
            raise _TooFewStepsError from None
        raise _wrong(without_secrets(str(error))[:400]) from None
    if rows > SQL_ROWS_MAX:
        raise _wrong(f"more than {SQL_ROWS_MAX:,} rows; add a LIMIT")
    return pa.Table.from_batches(batches) if batches else pa.table({})


def _views(folder: ArchiveFolder, statement: str, steps: int) -> list[str]:
    """Return what creates the views that a statement may name."""
    views = {
        name: view(steps)
        for name, view in _VIEWS_IN_DELTA_RS.items()
        if re.search(rf"\b{name}\b", statement, re.IGNORECASE)
    }
    empty = {  # of an older archive, and a reader changes nothing
        table.name: f"SELECT X'' AS {table.names[0]}, '' AS {table.names[1]} LIMIT 0"
        for table in (TOPICS, PEOPLE)
        if views and not folder.has_table(table)
    }
    return [f"CREATE VIEW {name} AS {query}" for name, query in (empty | views).items()]


def _wrong(reason: str) -> ArchiveError:
    names = ", ".join([*_VIEWS_IN_DELTA_RS, *(table.name for table in TABLES)])
    return ArchiveError(
        f"the query cannot be answered: {reason}",
        where="SQL",
        hint=f"tables: {names}; ask for * of one with LIMIT 1 to see its columns",
        code="archive.failed",
    )
