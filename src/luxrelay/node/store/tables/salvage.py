"""Copies what can be read of the topics' tables from a damaged database into a new one.

Each entry that is intact is appended to the new table's feed, from which the key rows are built
again. So only the `KeyMarks` of the old key rows are copied.
"""

from collections.abc import Iterator
from contextlib import suppress

from luxrelay.bus import MsgHeader, NamespaceId
from luxrelay.bus.erasure.orders import Erasures
from luxrelay.errors import HeaderError, StoreError
from luxrelay.node.store import layout
from luxrelay.node.store.rocks import Database, RocksTable
from luxrelay.node.store.tables import rows
from luxrelay.node.store.tables.rows import NUMBER_BYTES, EntryRow, KeyRow, TableState
from luxrelay.node.store.tables.start import TableStart
from luxrelay.node.store.tables.topic_table import TableEntry, TopicTable
from luxrelay.node.store.tables.upkeep import TableUpkeep
from luxrelay.node.store.tables.write import WriteTerms
from luxrelay.node.store.topic_rows import read_names

_MARKS_ONLY = WriteTerms(
    now_ms=0, admits=lambda _: True, erasures=Erasures(), id_window_ms=1, ttl_ms=0, quota_bytes=0
)


def salvage_tables(database: Database, fresh: Database) -> int:
    """Copy the tables into ``fresh``, which has the topics' names; count the damaged places."""
    if layout.TABLES not in database.names:
        return 0
    old, damage = database.table(layout.TABLES), list[bytes]()
    states = {topic: TableState(name) for topic, name in read_names(fresh).items()}
    found: set[NamespaceId] = set()
    with suppress(StoreError):
        for key, value in old.scan(b"", b"", rows.STATE):
            state = TableState.decode(value)
            found.add(topic := NamespaceId(key))
            states[topic] = TableState(state.name, off_ms=state.off_ms, missed=state.missed)
    fresh.create(layout.TABLES)
    for topic, state in states.items():
        table = TopicTable(fresh, topic, state, bytes)
        for end, value in _readable(old, table, damage):
            try:
                _copy(old, table, end, value)
            except StoreError, HeaderError:
                if fresh.failed:
                    raise
                damage.append(end)
        if table.last or topic in found:
            start = TableStart()
            with suppress(StoreError):  # the peers have it too
                start = TableStart.decode(old.get(table.key(rows.START)))
            table.save_start(start, table.state)
    return len(damage)


def _readable(
    old: RocksTable, table: TopicTable, damage: list[bytes]
) -> Iterator[tuple[bytes, bytes]]:
    """Yield number and row of the entries and marks; skip damage in steps that double."""
    prefix, number, step = table.key(rows.FEED), 0, 1
    while number < 256**NUMBER_BYTES:
        try:
            for key, value in old.scan(prefix + rows.number_bytes(number), layout.after(prefix)):
                number, step = int.from_bytes(key[len(prefix) :]), 1
                yield key[len(prefix) :], value
            break
        except StoreError:
            damage += [prefix] * (step == 1)
            number, step = number + step, 2 * step
    prefix = table.key(rows.PARKED)
    with suppress(StoreError):  # the log has most of them
        for _, value in old.scan(prefix, layout.after(prefix)):
            yield value[:NUMBER_BYTES], value[NUMBER_BYTES:]


def _copy(old: RocksTable, table: TopicTable, end: bytes, value: bytes) -> None:
    if value.startswith(rows.MARK):
        name = value[len(rows.MARK) :]
        if (stored := old.get(table.key(rows.KEYS, name))) is not None:
            TableUpkeep(table, _MARKS_ONLY).mark([(name, KeyRow.decode(stored).marks)])
        return
    row, content = EntryRow.decode(value), old.get(table.key(rows.CONTENTS, end))
    entry = TableEntry(MsgHeader.decode(row.header), content or b"", row.is_excerpt, row.kept)
    if not entry.is_intact(table.topic):
        raise rows.corrupt("an entry of a table")
    table.append([entry], table.database.batch())
