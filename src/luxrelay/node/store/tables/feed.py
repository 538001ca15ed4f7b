"""Reads of a table: a part of its feed, one key, and what it lacks of a peer's entries.

The caller is within the store's gate, and has brought the table up to date.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import cache, partial
from typing import Final, NamedTuple

from luxrelay.bus import ContentId, MsgHeader
from luxrelay.bus.tables.keyed import among, key_hash, order_lane
from luxrelay.bus.tables.page import DroppedRepeat
from luxrelay.node.store.tables import rows
from luxrelay.node.store.tables.entry import OpenEntry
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
    has_replaced: bool = False
    """Its content also has records that are not current; see `without_replaced`."""


@dataclass(slots=True)
class FeedPage:
    """Entries, and the marks of keys by their hashes."""

    entries: list[FeedEntry] = field(default_factory=list)
    marks: list[tuple[bytes, KeyMarks]] = field(default_factory=list)
    repeats: list[DroppedRepeat] = field(default_factory=list)
    cursor: bytes = b""
    restart: bool = False
    """The cursor that was given is of another epoch, so the page is the first."""
    more: bool = False


def read_feed(table: TopicTable, cursor: bytes, *, is_listing: bool = False) -> FeedPage:
    """Return what follows a cursor.

    A listing is for a peer. It has no contents, and also names the originals of repeats.
    """
    with table.lock:
        is_valid = len(cursor) == CURSOR_BYTES and cursor.startswith(table.epoch)
        page = FeedPage(restart=bool(cursor) and not is_valid)
        reached = int.from_bytes(cursor[EPOCH_BYTES:]) if is_valid else 0
        folded, room_bytes = table.state.folded, PAGE_BYTES
        scanned = table.scan(rows.FEED, number_bytes(min(reached, folded) + 1), PAGE_ROWS)
        found = [(int.from_bytes(x), value) for x, value in scanned if int.from_bytes(x) <= folded]
        page.more = len(found) == PAGE_ROWS
        opened = cache(partial(_opened, table))
        repeated: list[bytes] = []
        for number, value in found:
            if room_bytes <= 0:
                page.more = True
                break
            reached = number
            if value.startswith(rows.MARK):
                name = value[len(rows.MARK) :]
                page.marks.append((name, marks := key_row(table, name).marks))
                repeated += [name] * bool(marks.repeats)
                continue
            row = EntryRow.decode(value)
            if not is_listing and (originals := row.kept & ~row.newest):
                # An original may enter after the marks that name it.
                keyed = among(opened(number).records, originals)
                repeated += (key_hash(table.topic, each[1]) for each in keyed)
                room_bytes -= row.content_bytes
            if records := row.kept if is_listing else row.newest:
                content = b"" if is_listing else table.content(number)
                page.entries.append(_entry_of(number, row, records, content, records))
                room_bytes -= len(row.header) + len(content) + records.bit_length() // 4
        for name in () if is_listing else dict.fromkeys(repeated):
            page.repeats += _dropped_repeats(key_row(table, name), opened)
        page.cursor = table.epoch + number_bytes(reached if page.more else folded)
    return page


def read_key(table: TopicTable, key: str) -> FeedPage:
    """Return the entry with the newest record of one key."""
    name, page = key_hash(table.topic, key), FeedPage()
    with table.lock:
        found = key_row(table, name)
        for number, index in found.slots[:1]:
            row, content = table.entry(number), table.content(number)
            page.entries.append(_entry_of(number, row, 1 << index, content, row.newest))
        page.repeats += _dropped_repeats(found, partial(_opened, table))
    if found.marks != NO_MARKS:
        page.marks.append((name, found.marks))
    return page


def _opened(table: TopicTable, number: int) -> OpenEntry:
    return OpenEntry(number, table.entry(number), table.content, is_charged=False)


def _dropped_repeats(row: KeyRow, opened: Callable[[int], OpenEntry]) -> list[DroppedRepeat]:
    """Return a key's repeats of other senders' records, apart from those of its newest record.

    A reader sees the sender of the newest record by itself.
    """
    foreign = {x: repeat for repeat, x in row.marks.repeats if order_lane(x) != order_lane(repeat)}
    found = []
    for number, index in row.slots[1:] if foreign else ():
        entry = opened(number)
        if (repeat := foreign.get(entry.order_of(index))) is not None:
            key = entry.by_index[index][1]
            found.append(DroppedRepeat(key, repeat, entry.header.sender_address))
    return found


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
                entries.append(_entry_of(number, row, row.kept, content, row.kept))
                room_bytes -= len(row.header) + len(content)
    return entries, len(numbers)


def _entry_of(number: int, row: EntryRow, records: int, content: bytes, current: int) -> FeedEntry:
    has_replaced = current.bit_count() < row.present
    return FeedEntry(number, row.header, row.is_excerpt, records, content, has_replaced)


def without_replaced(
    entries: Sequence[FeedEntry], is_logged: Callable[[ContentId], bool]
) -> list[FeedEntry]:
    """Return entries as they may be served: with no other record that the log has dropped.

    Stored packs are cut at a limited pace, since each cut writes a whole pack. So one that still
    has such records is cut here. That needs no lock.
    """

    def served(entry: FeedEntry) -> FeedEntry:
        if not entry.has_replaced or is_logged(MsgHeader.decode(entry.header).content_id):
            return entry
        row = EntryRow(entry.header, entry.is_excerpt, len(entry.content), entry.records)
        excerpt = OpenEntry(entry.number, row, lambda _: entry.content, is_charged=False).cut()
        return entry._replace(is_excerpt=True, content=excerpt) if excerpt else entry

    return list(map(served, entries))


def key_row(table: TopicTable, name: bytes) -> KeyRow:
    """Return what a table keeps of the key with a hash."""
    value = table.get(rows.KEYS, name)
    return KeyRow([]) if value is None else KeyRow.decode(value)
