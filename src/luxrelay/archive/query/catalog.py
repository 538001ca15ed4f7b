"""Registers an archive's tables in a Spark catalog, as external tables that stay where they are."""

# Public signatures name types that are not imported at run time, and `inspect` would evaluate them.
from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final
from urllib.parse import unquote

from luxrelay.archive.query.views import VIEWS_IN_SPARK
from luxrelay.archive.rows.schema import MESSAGES, PEOPLE, TABLES, TOPICS
from luxrelay.archive.tables.commits import spark_errors
from luxrelay.archive.tables.delta import open_table
from luxrelay.archive.tables.folder import ArchiveFolder, open_folder
from luxrelay.archive.tables.root import Root, spark_path
from luxrelay.archive.tables.snapshot import require_columns
from luxrelay.errors import ArchiveArgumentError
from luxrelay.spark.rows.schema import Table

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

DEFAULT_SCHEMA: Final = "luxrelay"
_SCHEMA: Final = re.compile(r"(?:[A-Za-z0-9_]{1,128}\.)?[A-Za-z0-9_]{1,128}")


def register_tables(spark: SparkSession, out: Root, *, schema: str = DEFAULT_SCHEMA) -> list[str]:
    """Register an archive's tables and views in a catalog; return their names.

    The archive is not changed, and dropping a table leaves its files. Calling it again adds what
    is missing, and replaces the views ``chat`` and ``records``.

    Args:
        spark: A session with Delta's extension and catalog.
        out: The archive folder.
        schema: ``name`` or ``catalog.name``; it is created if missing.

    Raises:
        ArchiveArgumentError: ``schema`` is no such name, or has another table under one of the
            names; nothing was registered.
        ArchiveError: ``archive.foreign``: there is no archive; ``archive.failed``: Spark fails.

    """
    statements = registration(out, schema)
    folder = open_folder(out)
    with spark_errors("register"):
        for table in _present(folder):
            _require_free(spark, f"{_quoted(schema)}.`{table.name}`", folder, table)
        for view in VIEWS_IN_SPARK:
            _require_own_view(spark, _quoted(schema), view)
        for statement in statements.values():
            spark.sql(statement)
    return [name for name in statements if name != schema]


def registration(out: Root, schema: str) -> dict[str, str]:
    """Return the Spark SQL that registers an archive, by the name that each statement creates.

    Raises:
        ArchiveArgumentError: ``schema`` is no name.
        ArchiveError: ``archive.foreign``: there is no archive.

    """
    if not _SCHEMA.fullmatch(schema):
        hint = "give NAME or CATALOG.NAME, of letters, digits and _"
        raise ArchiveArgumentError("this is no name of a schema", where=schema[:80], hint=hint)
    folder, quoted = open_folder(out), _quoted(schema)
    tables = _present(folder)
    # Without a LOCATION: dropping a schema deletes its folder.
    statements = {schema: f"CREATE SCHEMA IF NOT EXISTS {quoted}"}
    for table in tables:
        statements[f"{schema}.{table.name}"] = (
            f"CREATE TABLE IF NOT EXISTS {quoted}.`{table.name}` USING delta "
            f"LOCATION {_literal(spark_path(folder.table(table)))}"
        )
    if all(table in tables for table in (MESSAGES, TOPICS, PEOPLE)):
        # A view outlasts this call, so it must not be made without a column that it will need.
        require_columns(folder, {x.name for x in open_table(folder, MESSAGES).schema().fields})
        for name, text in VIEWS_IN_SPARK.items():
            query = re.sub(r"\b(FROM|JOIN) ", rf"\1 {quoted}.", " ".join(text.split()))
            statements[f"{schema}.{name}"] = f"CREATE OR REPLACE VIEW {quoted}.{name} AS {query}"
    return statements


def _present(folder: ArchiveFolder) -> list[Table]:
    """Return the tables that exist; the next ingest adds the others."""
    return [table for table in TABLES if folder.has_table(table)]


def _require_free(spark: SparkSession, name: str, folder: ArchiveFolder, table: Table) -> None:
    """Refuse a name that leads elsewhere, which ``IF NOT EXISTS`` would pass over in silence."""
    if not spark.catalog.tableExists(name):
        return
    there = re.sub(r"^file:/+", "/", _described(spark, name, "Location")).rstrip("/")
    if spark_path(folder.table(table)) not in {there, unquote(there)}:
        raise _taken(name, there or "a view")


def _require_own_view(spark: SparkSession, quoted: str, view: str) -> None:
    """Refuse to replace a view that somebody else has defined."""
    name, own = f"{quoted}.{view}", f"{quoted}.people p ON p.sender_address = m.sender_address"
    if spark.catalog.tableExists(name) and own not in _described(spark, name, "View Text"):
        raise _taken(name, "a view")


def _described(spark: SparkSession, name: str, what: str) -> str:
    rows = spark.sql(f"DESCRIBE TABLE EXTENDED {name}").collect()
    return str({row[0]: row[1] for row in rows}.get(what, ""))


def _taken(name: str, where: str) -> ArchiveArgumentError:
    return ArchiveArgumentError(
        f"the catalog already has {name.replace('`', '')}, and not from this archive",
        where=where,
        hint="choose another schema, or drop what it has",
    )


def _quoted(schema: str) -> str:
    return ".".join(f"`{part}`" for part in schema.split("."))


def _literal(text: str) -> str:
    """Return a string of Spark SQL, which also substitutes ``${name}`` inside quotes."""
    escaped = re.sub(r"[\\'$;\x00-\x1f\x7f-\x9f]", lambda found: f"\\u{ord(found[0]):04x}", text)
    return f"'{escaped}'"
