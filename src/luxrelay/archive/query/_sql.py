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
from luxrelay.archive.query.names import _CHATS_IN_DELTA_RS
from luxrelay.archive.rows.schema import (
    PEOPLE,
    TABLES,
    TOPICS,
)
from luxrelay.archive.tables._finality import column_is_behind
from luxrelay.archive.tables.delta import open_table
from luxrelay.archive.tables.folder import ArchiveFolder
from luxrelay.errors import ArchiveError

SQL_ROWS_MAX: Final = 1_000_000
"""Rows of one answer to SQL at most."""
_SELECT: Final = re.compile(r"(\s|\(|--[^\n]*\n)*(select|with)\b", re.IGNORECASE)
_WITH: Final = re.compile(r"(\s|--[^\n]*\n)*with\b(\s+recursive\b)?", re.IGNORECASE)
_WITH_STATES: Final = """
CREATE VIEW messages AS
SELECT m.* REPLACE (coalesce(f.finality, m.finality) AS finality)
FROM _messages m LEFT JOIN finality f ON f.content_id = m.content_id
"""
"""Stands in for the table while its column is out of date; a reader changes nothing."""
_NAMES_CHAT: Final = re.compile(r"\bchat\b", re.IGNORECASE)


def answer(folder: ArchiveFolder, statement: str) -> pa.Table:
    """Return what a SELECT over the tables yields; tables are named as in the folder.

    Raises:
        ArchiveError: ``archive.failed``: the statement is wrong, or its answer too long;
            ``archive.setup``: `deltalake` is not installed.

    """
    if not _SELECT.match(statement):
        raise _wrong("only SELECT is answered")  # COPY would write files
    if not _NAMES_CHAT.search(statement):
        return _run(folder, statement)
    *smaller, whole = _CHATS_IN_DELTA_RS
    for chat in smaller:
        with suppress(_TooFewStepsError):
            return _run(folder, _with_chat(folder, statement, chat), may_lack_steps=True)
    return _run(folder, _with_chat(folder, statement, whole))


class _TooFewStepsError(Exception):
    """A message has more attributes than this form of the view reads."""


def _run(folder: ArchiveFolder, statement: str, *, may_lack_steps: bool = False) -> pa.Table:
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
        for batch in builder.execute(statement):
            batches.append(pa.record_batch(batch))
            rows += batches[-1].num_rows
            if rows > SQL_ROWS_MAX:
                break
    except Exception as error:  # noqa: BLE001  # delta-rs raises bare Exception for SQL
        if may_lack_steps and TOO_FEW_STEPS in str(error):
            raise _TooFewStepsError from None
        raise _wrong(without_secrets(str(error))[:400]) from None
    if rows > SQL_ROWS_MAX:
        raise _wrong(f"more than {SQL_ROWS_MAX:,} rows; add a LIMIT")
    return pa.Table.from_batches(batches) if batches else pa.table({})


def _with_chat(folder: ArchiveFolder, statement: str, chat: str) -> str:
    """Add the view ``chat`` to a statement as a CTE, because delta-rs registers only tables."""
    empty = [  # of an older archive, and a reader changes nothing
        f"{table.name} AS (SELECT X'' AS {table.names[0]}, '' AS {table.names[1]} LIMIT 0)"
        for table in (TOPICS, PEOPLE)
        if not folder.has_table(table)
    ]
    views = ", ".join([*empty, f"chat AS ({chat})"])
    if own := _WITH.match(statement):
        return f"{own.group()} {views}, {statement[own.end() :]}"
    return f"WITH {views} {statement}"


def _wrong(reason: str) -> ArchiveError:
    names = ", ".join(table.name for table in TABLES)
    return ArchiveError(
        f"the query cannot be answered: {reason}",
        where="SQL",
        hint=f"tables: chat, {names}; ask for * of one with LIMIT 1 to see its columns",
        code="archive.failed",
    )
