"""One SELECT over the tables of an archive, run by delta-rs without a JVM.

Source: LP-6440.
"""

import re
from typing import Final

import pyarrow as pa

from luxrelay.archive.query.batch_size import BatchSize
from luxrelay.archive.query.envelope_sql import TOO_FEW_STEPS
from luxrelay.archive.query.views import in_delta_rs
from luxrelay.archive.rows.schema import (
    MESSAGES,
    PEOPLE,
    TABLES,
    TOPICS,
)
from luxrelay.archive.tables.delta import open_table
from luxrelay.archive.tables.finality import column_is_behind
from luxrelay.archive.tables.folder import ArchiveFolder
from luxrelay.bus.records.envelope import ATTRIBUTES_MAX
from luxrelay.errors import ArchiveError
from luxrelay.spark.secrets import without_secrets

SQL_ROWS_MAX: Final = 1_000_000
"""Rows of one answer to SQL at most."""
_SELECT: Final = re.compile(r"(\s|\(|--[^\n]*\n)*(select|with)\b", re.IGNORECASE)
_WITH_STATES: Final = """
CREATE VIEW messages AS
SELECT m.* REPLACE (coalesce(f.finality, m.finality) AS finality)
FROM _messages m LEFT JOIN finality f ON f.content_id = m.content_id
"""
"""Stands in for the table while its column is out of date; a reader changes nothing."""
_STEPS: Final = (1, 8, ATTRIBUTES_MAX)
"""A view for `ATTRIBUTES_MAX` takes most of a second to plan, so smaller ones are tried first. A
pack has one attribute, its second signature."""
_VIEWS: Final = ("chat", "records")


def answer(folder: ArchiveFolder, statement: str) -> pa.Table:
    """Return what a SELECT over the tables yields; tables are named as in the folder.

    Raises:
        ArchiveError: ``archive.failed``: the statement is wrong, or its answer too long;
            ``archive.setup``: `deltalake` is not installed.

    """
    if not _SELECT.match(statement):
        raise _wrong("only SELECT is answered")  # COPY would write files
    steps, size = [*_STEPS], BatchSize()
    while True:
        try:
            return _run(folder, statement, steps[0], size)
        except _EngineError as error:
            text = str(error)
        if TOO_FEW_STEPS in text and len(steps) > 1:
            del steps[0]
        elif measured := size.after(text, folder):
            size = measured
        else:
            raise _wrong(without_secrets(text)[:400])


class _EngineError(Exception):
    """The statement is wrong, or a message needs another form of the views."""


def _run(folder: ArchiveFolder, statement: str, steps: int, size: BatchSize) -> pa.Table:
    opened = {table.name: open_table(folder, table) for table in TABLES if folder.has_table(table)}
    if behind := column_is_behind(folder):
        opened["_messages"] = opened.pop("messages")
    from deltalake import QueryBuilder  # noqa: PLC0415  # with the extra only, as was seen above

    builder = QueryBuilder({"datafusion.execution.batch_size": str(size.rows)})
    for name, table in opened.items():
        builder = builder.register(name, table)
    batches, rows = [], 0
    try:
        if behind:
            builder.execute(_WITH_STATES)
        for view in _views(folder, statement, steps, size):
            builder.execute(view)
        for batch in builder.execute(statement):
            batches.append(pa.record_batch(batch))
            rows += batches[-1].num_rows
            if rows > SQL_ROWS_MAX:
                break
    except Exception as error:  # noqa: BLE001  # delta-rs raises bare Exception for SQL
        raise _EngineError(str(error)) from None
    if rows > SQL_ROWS_MAX:
        raise _wrong(f"more than {SQL_ROWS_MAX:,} rows; add a LIMIT")
    return pa.Table.from_batches(batches) if batches else pa.table({})


def _views(folder: ArchiveFolder, statement: str, steps: int, size: BatchSize) -> list[str]:
    """Return what creates the views that a statement may name."""
    views = {
        name: in_delta_rs(name, steps)
        for name in _VIEWS
        if re.search(rf"\b{name}\b", statement, re.IGNORECASE)
    }
    if not views:
        return []
    empty = {  # for tables that do not exist yet, since a reader changes nothing
        table.name: f"SELECT X'' AS {table.names[0]}, '' AS {table.names[1]} LIMIT 0"
        for table in (TOPICS, PEOPLE)
        if not folder.has_table(table)
    }
    has_excerpts = "omitted" in {x.name for x in open_table(folder, MESSAGES).schema().fields}
    views = empty | {"_guarded": size.guarded_messages(has_excerpts=has_excerpts)} | views
    return [f"CREATE VIEW {name} AS {query}" for name, query in views.items()]


def _wrong(reason: str) -> ArchiveError:
    names = ", ".join([*_VIEWS, *(table.name for table in TABLES)])
    return ArchiveError(
        f"the query cannot be answered: {reason}",
        where="SQL",
        hint=f"tables: {names}; ask for * of one with LIMIT 1 to see its columns",
        code="archive.failed",
    )
