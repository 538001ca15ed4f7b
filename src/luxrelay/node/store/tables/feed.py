"""Reads of a table: a part of its feed, one key, and what it lacks of a peer's entries.

The caller is within the store's gate, and has brought the table up to date.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from luxrelay.bus import ContentId
from luxrelay.bus.tables.keyed import key_hash
from luxrelay.node.store.tables import rows
from luxrelay.node.store.tables.rows import NO_MARKS, EntryRow, KeyMarks, KeyRow, number_bytes
from luxrelay.node.store.tables.topic_table import EPOCH_BYTES, TopicTable

CURSOR_BYTES: Final = EPOCH_BYTES + rows.NUMBER_BYTES
PAGE_ROWS: Final = 1024
PAGE_BYTES: Final = 512 * 1024
"""A page ends with the entry that reaches it."""


class FeedEntry(NamedTuple):
    """An entry as it is read."""

    number: int
    header: bytes
    is_excerpt: bool
    records: int
    """Has a bit for each record that counts."""
    content: bytes
    """Empty in a listing."""


@dataclass(slots=True)
class FeedPage:
    """Entries, and the marks of keys by their hashes."""

    entries: list[FeedEntry] = field(default_factory=list)
    marks: list[tuple[bytes, KeyMarks]] = field(default_factory=list)
    cursor: bytes = b""
    restart: bool = False
    """The cursor that was given is of another epoch, so the page is the first."""
    more: bool = False


def read_feed(
    table: TopicTable, cursor: bytes, *, all_senders: bool, contents: bool = True
) -> FeedPage:
    """Return what follows a cursor; the newest records of other senders only if ``all_senders``."""
    with table.lock:
        is_valid = len(cursor) == CURSOR_BYTES and cursor.startswith(table.epoch)
        page = FeedPage(restart=bool(cursor) and not is_valid)
        reached = int.from_bytes(cursor[EPOCH_BYTES:]) if is_valid else 0
        folded, room_bytes = table.state.folded, PAGE_BYTES
        scanned = table.scan(rows.FEED, number_bytes(min(reached, folded) + 1), PAGE_ROWS)
        found = [(int.from_bytes(x), value) for x, value in scanned if int.from_bytes(x) <= folded]
        page.more = len(found) == PAGE_ROWS
        for number, value in found:
            if room_bytes <= 0:
                page.more = True
                break
            reached = number
            if value.startswith(rows.MARK):
                name = value[len(rows.MARK) :]
                page.marks.append((name, key_row(table, name).marks))
                continue
            row = EntryRow.decode(value)
            if records := row.kept if all_senders else row.newest:
                content = table.content(number) if contents else b""
                page.entries.append(FeedEntry(number, row.header, row.is_excerpt, records, content))
                room_bytes -= len(row.header) + len(content) + records.bit_length() // 4
        page.cursor = table.epoch + number_bytes(reached if page.more else folded)
    return page


def read_key(table: TopicTable, key: str, *, all_senders: bool) -> FeedPage:
    """Return the entries of one key, the newest first."""
    name, page = key_hash(table.topic, key), FeedPage()
    with table.lock:
        found = key_row(table, name)
        for number, index in found.slots if all_senders else found.slots[:1]:
            row, content = table.entry(number), table.content(number)
            page.entries.append(FeedEntry(number, row.header, row.is_excerpt, 1 << index, content))
    if found.marks != NO_MARKS:
        page.marks.append((name, found.marks))
    return page


def read_entries(table: TopicTable, numbers: Sequence[int]) -> tuple[list[FeedEntry], int]:
    """Return the first of some entries as far as they still exist, and how many were looked for."""
    entries, room_bytes = list[FeedEntry](), PAGE_BYTES
    with table.lock:
        for looked, number in enumerate(numbers):
            if room_bytes <= 0:
                return entries, looked
            is_folded = 0 < number <= table.state.folded
            value = table.get(rows.FEED, number_bytes(number)) if is_folded else None
            if value is not None and not value.startswith(rows.MARK):
                row, content = EntryRow.decode(value), table.content(number)
                entries.append(FeedEntry(number, row.header, row.is_excerpt, row.kept, content))
                room_bytes -= len(row.header) + len(content)
    return entries, len(numbers)


def keeps(table: TopicTable, content_id: ContentId, records: int) -> bool:
    """Return whether a table keeps some records of a message."""
    end = table.get(rows.NUMBERS, content_id)
    value = None if end is None else table.get(rows.FEED, end)
    return value is not None and not records & ~EntryRow.decode(value).kept


def key_row(table: TopicTable, name: bytes) -> KeyRow:
    """Return what a table keeps of the key with a hash."""
    value = table.get(rows.KEYS, name)
    return KeyRow([]) if value is None else KeyRow.decode(value)
