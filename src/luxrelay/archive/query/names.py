"""Names of topics and people, and the view ``chat`` that shows messages by them.

A header carries only hashes, so the archive's operator supplies the names. A topic's name can be
verified, because the namespace derives from it; a person's name cannot. Names are tables beside the
messages, so that one can be added, changed or erased without rewriting a message's row.

Erasing a topic's own id from the archive removes its name, except from the gaps of lanes that you
do not erase.

Source: decisions J6, H27.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Final

import pyarrow as pa

from luxrelay._base.parsing.text import is_text
from luxrelay._base.parsing.wire import from_hex
from luxrelay.archive.query import _envelope_sql
from luxrelay.archive.rows.schema import PEOPLE, TABLES, TOPICS, Row, Table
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
from luxrelay.bus import VerifyKey, sender_address, topic_namespace
from luxrelay.bus.constants import ADDRESS_BYTES
from luxrelay.errors import ArchiveArgumentError, KeyFormatError

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

NAME_MAX: Final = 256
"""Characters of a person's name."""
_HEX: Final = re.compile(r"(0[xX])?[0-9a-fA-F]{32,}")
_CHAT: Final = """
SELECT {sent_at} AS sent_at, coalesce(t.topic, {room}) AS room,
       coalesce(p.name, {sender}) AS sender, {text} AS text, m.date, m.seq, m.content_id,
       {envelope}.attributes AS attributes, {envelope}.id AS id, {envelope}.delay_s AS delay_s
FROM {messages} m
LEFT JOIN topics t ON t.namespace_id = coalesce(m.parent_id, m.namespace_id)
LEFT JOIN people p ON p.sender_address = m.sender_address
"""
_ENVELOPE: Final = _envelope_sql.in_spark("m.blob", "m.blob_len")
_IN_SPARK: Final = {
    "sent_at": "timestamp_millis(m.timestamp)",
    "room": "lower(hex(coalesce(m.parent_id, m.namespace_id)))",
    "sender": "lower(hex(m.sender_address))",
}
_IN_DELTA_RS: Final = {
    "sent_at": "to_timestamp_millis(m.timestamp)",
    "room": "encode(coalesce(m.parent_id, m.namespace_id), 'hex')",
    "sender": "encode(m.sender_address, 'hex')",
    "envelope": "m",
    "messages": "_opened",
}
CHAT_IN_SPARK: Final = _CHAT.format(
    **_IN_SPARK,
    text="try_validate_utf8(CAST(substring(substring(m.blob, 1, CAST(m.blob_len AS INT)), "
    f"1 + coalesce({_ENVELOPE}.size, 0)) AS STRING))",
    envelope=_ENVELOPE,
    messages="messages",
)
_RECORDS: Final = """
SELECT {sent_at} AS sent_at, coalesce(t.topic, {room}) AS topic,
       coalesce(p.name, {sender}) AS sender, {payload} AS payload,
       {envelope}.attributes AS attributes, m.date, m.seq, m.content_id, {index} AS index
FROM {messages} m
LEFT JOIN topics t ON t.namespace_id = coalesce(m.parent_id, m.namespace_id)
LEFT JOIN people p ON p.sender_address = m.sender_address
"""
_RECORDS_IN_SPARK: Final = _RECORDS.format(
    **_IN_SPARK,
    payload="r.record.payload",
    envelope=_envelope_sql.in_spark("r.record.envelope", "length(r.record.envelope)"),
    index="r.index",
    messages="messages",
) + (
    f"LATERAL VIEW posexplode({_envelope_sql.records_in_spark('m.blob', 'm.blob_len')}) "
    "r AS index, record"
)
_VIEWS_IN_SPARK: Final = {"records": _RECORDS_IN_SPARK, "chat": CHAT_IN_SPARK}
_OVER_OPENED: Final = _CHAT.format(
    **_IN_DELTA_RS,
    # KZG proofs (flag 2) follow the payload, and this engine's substr takes only text.
    text="TRY_CAST(CASE WHEN (m.flags & 2) = 0 AND m.size IS NULL "
    "THEN arrow_cast(m.blob, 'Binary') ELSE decode(substr(substr(encode(m.blob, 'hex'), "
    "1, 2 * m.blob_len), 1 + 2 * coalesce(m.size, 0)), 'hex') END AS VARCHAR)",
)
_COLUMNS: Final = "timestamp, parent_id, namespace_id, sender_address, date, seq, content_id"


def _chat_in_delta_rs(steps: int) -> str:
    columns = f"{_COLUMNS}, flags, blob, blob_len"
    return f"WITH {_envelope_sql.in_delta_rs('_guarded', columns, '_opened', steps)} {_OVER_OPENED}"


def _records_in_delta_rs(steps: int) -> str:
    opened = _envelope_sql.records_in_delta_rs("_guarded", _COLUMNS, "_opened", steps)
    return f"WITH {opened} {_RECORDS.format(**_IN_DELTA_RS, payload='m.payload', index='m.index')}"


_VIEWS_IN_DELTA_RS: Final = {"chat": _chat_in_delta_rs, "records": _records_in_delta_rs}
"""Each returns its view for messages with up to so many attributes."""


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
    except (ValueError, KeyFormatError):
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

    ``chat`` has ``sent_at`` (TIMESTAMP), ``room``, ``sender``, ``text``, ``date``, ``seq``,
    ``content_id``, ``attributes``, ``id`` and ``delay_s``. What has no name is shown in hex;
    ``text`` is null unless the payload is UTF-8. ``records`` has a row for each record of a pack
    and each plain message: ``sent_at``, ``topic``, ``sender``, ``payload``, ``attributes``,
    ``date``, ``seq``, ``content_id`` and ``index``.

    Raises:
        ArchiveArgumentError: ``out`` is a URI of another scheme than ``s3``.
        ArchiveError: ``archive.foreign``: there is no archive.

    """
    folder = open_folder(out)
    for table in TABLES:
        if folder.has_table(table):
            frame = read_table(spark, folder, table)
        else:  # a reader changes nothing
            frame = spark.createDataFrame([], table.plain_ddl())
        frame.createOrReplaceTempView(table.name)
    for name, query in _VIEWS_IN_SPARK.items():
        spark.sql(query).createOrReplaceTempView(name)
