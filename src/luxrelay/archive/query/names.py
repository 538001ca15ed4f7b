"""Names of topics and people, and the views that show records by them.

A header carries only hashes, so the archive's operator supplies the names. A topic's name can be
verified, because the namespace derives from it; a person's name cannot. Names are tables beside the
messages, so that one can be added, changed or erased without rewriting a message's row.

Erasing a topic's own id from the archive removes its name, except from the gaps of lanes that you
do not erase.

Source: decisions J6, H27.
"""

# Public signatures name types that are not imported at run time, and `inspect` would evaluate them.
from __future__ import annotations

import re
import time
from collections.abc import Iterable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Final

import pyarrow as pa

from luxrelay.archive.query.views import VIEWS_IN_SPARK
from luxrelay.archive.rows.schema import PEOPLE, TABLES, TOPICS
from luxrelay.archive.tables.commits import read_table
from luxrelay.archive.tables.delta import (
    all_rows,
    changing,
    erased,
    erased_senders,
    is_as_made,
    open_table,
    prepare_tables,
    rows_of,
)
from luxrelay.archive.tables.folder import ArchiveFolder, open_folder, writing
from luxrelay.archive.tables.root import Root
from luxrelay.base.parsing.text import is_text
from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus import VerifyKey, sender_address, topic_namespace
from luxrelay.bus.constants import ADDRESS_BYTES
from luxrelay.errors import ArchiveArgumentError, KeyFormatError
from luxrelay.spark.rows.schema import Row, Table

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

NAME_MAX: Final = 256
"""Characters of a person's name."""
_HEX: Final = re.compile(r"(0[xX])?[0-9a-fA-F]{32,}")


def add_names(
    out: Root, *, topics: Iterable[str] = (), people: Mapping[bytes, str] | None = None
) -> None:
    """Note names in the archive at ``out``; a sender's new name replaces the old. Needs no Java.

    Args:
        out: The archive folder.
        topics: Content topics.
        people: Names by address, 20 bytes.

    Raises:
        ArchiveArgumentError: a name cannot be one, or its sender was erased; nothing was noted.
        BusArgumentError: a topic is empty or too long.
        ArchiveError: ``archive.foreign``, ``archive.busy``, or ``archive.failed``.

    """
    topics, people, stamp = list(topics), people or {}, {"named_at": time.time_ns() // 1_000_000}
    if not all(map(is_text, (*topics, *people.values()))):
        raise ArchiveArgumentError("a name is not UTF-8", where="add_names")
    for address, name in people.items():
        if len(address) != ADDRESS_BYTES:
            raise ArchiveArgumentError("an address has 20 bytes", where=address.hex())
        if not 0 < len(name) <= NAME_MAX or name != name.strip() or _HEX.fullmatch(name):
            raise ArchiveArgumentError(
                f"a name must have 1 to {NAME_MAX} characters, no space at its ends, and must not "
                "be a hex id",
                where=address.hex(),
            )
    rooms = [{"namespace_id": topic_namespace(each), "topic": each, **stamp} for each in topics]
    open_folder(out)
    with writing(out) as folder:
        if gone := erased_senders(folder) & people.keys():
            raise ArchiveArgumentError(
                "the sender was erased", where=min(gone).hex(), hint="take it off the list"
            )
        prepare_tables(folder)
        _upsert(folder, TOPICS, rooms)
        rows = [{"sender_address": key, "name": name, **stamp} for key, name in people.items()]
        _upsert(folder, PEOPLE, rows)


def note_topics(folder: ArchiveFolder, topics: Mapping[bytes, str]) -> None:
    """Add the names, given by id, that an archive held for writing lacks and has not erased."""
    known = {x["namespace_id"] for x in rows_of(folder, TOPICS, topics.keys())}.union(
        erased(folder)
    )
    stamp = {"named_at": time.time_ns() // 1_000_000}
    new = (x for x in topics if x not in known)
    _upsert(
        folder, TOPICS, [{"namespace_id": x, "topic": topics[x], **stamp} for x in new], new=True
    )


def _upsert(folder: ArchiveFolder, table: Table, rows: list[Row], *, new: bool = False) -> None:
    """Write rows by delta-rs, which keeps to a table's rules or refuses it; ``new`` if all are."""
    import deltalake  # noqa: PLC0415  # with the extra only

    if not rows:
        return
    (key,) = table.key
    folder.require_lease()
    with changing(folder, table) as committer:
        there = open_table(folder, table)
        # A merge marks its columns as views, and PyArrow's filters fail on those. So the table,
        # which is small, is rewritten, unless its keeper has added something to it.
        rewrites = is_as_made(there, table)
        latest = {
            x[key]: x for x in (*(all_rows(folder, table) if rewrites and not new else ()), *rows)
        }
        source = pa.Table.from_pylist([*latest.values()], schema=table.arrow())

        def change(properties: deltalake.CommitProperties) -> None:
            if rewrites:
                write = partial(deltalake.write_deltalake, commit_properties=properties)
                write(there, source, mode="append" if new else "overwrite")
            else:
                same = f"t.{key} = s.{key}"
                merging = there.merge(source, same, "s", "t", commit_properties=properties)
                merging.when_matched_update_all().when_not_matched_insert_all().execute()

        committer.commit(there, change)


def address_of(text: str) -> bytes:
    """Return the address of a sender who is given in hex, by address or by key field.

    Raises:
        ArchiveArgumentError: it is neither.

    """
    try:
        value = from_hex(text)
        if len(value) == ADDRESS_BYTES:
            return value
        VerifyKey.from_field(value)
    except ValueError, KeyFormatError:
        raise ArchiveArgumentError(
            "neither an address of 40 hex digits nor a key field",
            where=text[:80],
            hint="`luxrelay keys show` prints both",
        ) from None
    return sender_address(value)


def addresses_of(out: Root, senders: Iterable[str]) -> list[bytes]:
    """Return the addresses of senders who are given in hex or by name, ascending.

    Raises:
        ArchiveArgumentError: one is neither; a mistyped name must not pass for a silent person.
        ArchiveError: ``archive.foreign``.

    """
    named: dict[str, list[bytes]] = {}
    for row in all_rows(open_folder(out), PEOPLE):
        named.setdefault(row["name"], []).append(row["sender_address"])
    found: set[bytes] = set()
    for text in senders:
        if text not in named and not _HEX.fullmatch(text):
            raise ArchiveArgumentError(
                "this name is not in the table people",
                where=text[:80],
                hint="give the address, or see `luxrelay archive name`",
            )
        found.update(named.get(text) or [address_of(text)])
    return sorted(found)


def create_views(spark: SparkSession, out: Root) -> None:
    """Make an archive's tables, ``chat`` and ``records`` temporary views of a Spark with Delta.

    Both have a row for each record, with ``sent_at`` (TIMESTAMP), ``sender``, ``attributes``,
    ``id``, ``date``, ``seq``, ``index``, its own ``content_id``, and ``pack_id``, which is the
    content id in ``messages``. ``key``, ``deleted`` and ``key_order`` are as in the Spark source.
    ``records`` adds ``topic`` and ``payload``. ``chat`` adds ``room``, ``delay_s`` and ``text``,
    null unless the payload is UTF-8. What has no name is shown in hex.

    Raises:
        ArchiveArgumentError: ``out`` is a URI of another scheme than ``s3``.
        ArchiveError: ``archive.foreign``: there is no archive.

    """
    folder = open_folder(out)
    for table in TABLES:
        if folder.has_table(table):
            frame = read_table(spark, folder, table)
            there = frame.columns  # a writer adds the new columns
            lacking = (x for x in table.columns if x.name not in there)
            nulls = (f"CAST(NULL AS {x.kind.ddl}) AS {x.name}" for x in lacking)
            frame = frame.selectExpr("*", *nulls)
        else:  # a reader changes nothing
            frame = spark.createDataFrame([], table.plain_ddl())
        frame.createOrReplaceTempView(table.name)
    for name, query in VIEWS_IN_SPARK.items():
        spark.sql(query).createOrReplaceTempView(name)
