"""Reads all that a table holds, for erasure's preview, backups and repairs."""

from collections.abc import Iterator
from typing import Final

from luxrelay.bus import MsgHeader
from luxrelay.node.store.tables import rows
from luxrelay.node.store.tables.rows import NUMBER_BYTES, EntryRow, KeyMarks, KeyRow
from luxrelay.node.store.tables.topic_table import TableEntry, TopicTable

_ROWS: Final = 1024


def _all_rows(table: TopicTable, kind: bytes) -> Iterator[tuple[bytes, bytes]]:
    start = b""
    while found := table.scan(kind, start, _ROWS):
        yield from found
        start = found[-1][0] + b"\0"


def entry_rows(table: TopicTable) -> Iterator[tuple[int, EntryRow]]:
    """Yield number and row of each entry, also the waiting and the parked, of a store at rest."""
    for end, value in _all_rows(table, rows.FEED):
        if not value.startswith(rows.MARK):
            yield int.from_bytes(end), EntryRow.decode(value)
    for _, value in _all_rows(table, rows.PARKED):
        yield int.from_bytes(value[:NUMBER_BYTES]), EntryRow.decode(value[NUMBER_BYTES:])


def all_entries(table: TopicTable) -> Iterator[TableEntry]:
    """Yield those of `entry_rows` with their contents."""
    for number, row in entry_rows(table):
        header = MsgHeader.decode(row.header)
        yield TableEntry(header, table.content(number), row.is_excerpt, row.kept)


def all_marks(table: TopicTable) -> Iterator[tuple[bytes, KeyMarks]]:
    """Yield the marks of each key that has any, with its hash."""
    for _, value in _all_rows(table, rows.FEED):
        name = value[len(rows.MARK) :]
        if value.startswith(rows.MARK) and (row := table.get(rows.KEYS, name)) is not None:
            yield name, KeyRow.decode(row).marks
