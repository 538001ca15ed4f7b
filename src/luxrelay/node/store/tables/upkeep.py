"""`TableUpkeep`: the bounded steps that bring one table up to date."""

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final

from luxrelay.bus import ContentId, MsgHeader
from luxrelay.bus.erasure.orders import Erasures
from luxrelay.bus.records.pack import INDEX_BYTES
from luxrelay.bus.tables.keyed import last_order, order_content_id
from luxrelay.node.store import layout
from luxrelay.node.store.rocks import RowBatch
from luxrelay.node.store.tables import rows
from luxrelay.node.store.tables.rows import (
    NUMBER_BYTES,
    EntryRow,
    KeyMarks,
    TableState,
    number_bytes,
)
from luxrelay.node.store.tables.topic_table import TableEntry, TopicTable, most_bytes
from luxrelay.node.store.tables.write import TableWrite, WriteTerms

STEP_ENTRIES: Final = 1024
STEP_BYTES: Final = 2 * 1024 * 1024
"""With `most_bytes`, so a step holds about 30,000 records in memory."""
_CUTS_MAX: Final = 16
_UNPARKED_MAX: Final = 32

LogReader = Callable[[bytes], tuple[Sequence[TableEntry], bytes]]
"""Returns the topic's next messages from an order on, and where to go on; empty at the end."""


class TableUpkeep:
    """Brings one table up to date in bounded steps.

    Each method takes one step, within the store's gate and under the table's lock.
    """

    def __init__(self, table: TopicTable, terms: WriteTerms) -> None:
        self._table = table
        self._terms = terms

    def _write(self) -> TableWrite:
        return TableWrite(self._table, self._terms)

    def _entries_after(self, number: int, last: int) -> tuple[list[tuple[int, EntryRow]], int]:
        """Return the next entries up to a number, and the number up to which that is all."""
        found: list[tuple[int, EntryRow]] = []
        room_bytes = STEP_BYTES
        scanned = self._table.scan(rows.FEED, number_bytes(number + 1), STEP_ENTRIES)
        for end, value in scanned:
            if (number := int.from_bytes(end)) > last:
                return found, last
            if not value.startswith(rows.MARK):
                found.append((number, EntryRow.decode(value)))
                room_bytes -= most_bytes(found[-1][1])
                if room_bytes <= 0:
                    return found, number
        return found, number if len(scanned) == STEP_ENTRIES else last

    def fold(self, logged: Callable[[Sequence[ContentId]], list[TableEntry]]) -> int:
        """Merge the oldest waiting entries, and return their `most_bytes`.

        ``logged`` returns messages of the log.
        """
        write = self._write()
        waiting, write.state.folded = self._entries_after(write.state.folded, self._table.last)
        folded_bytes = sum(most_bytes(row) for _, row in waiting)
        for number, row in waiting:
            write.fold(number, row)
        write.commit()
        wanted: defaultdict[ContentId, int] = defaultdict(int)
        for order in sorted(write.originals):
            wanted[order_content_id(order)] |= 1 << int.from_bytes(order[-INDEX_BYTES:])
        for name, records in wanted.items():
            originals = [each._replace(records=records) for each in logged([name])]
            self._table.append(originals, self._table.database.batch())
        return folded_bytes

    def mark(self, marks: Sequence[tuple[bytes, KeyMarks]]) -> None:
        """Merge the marks of some keys, by their hashes."""
        write = self._write()
        for each in marks:
            write.mark(*each)
        write.commit()

    def unpark(self, due_ms: int) -> bool:
        """Let some parked entries wait again that are due by a time; False if none was."""
        table, batch, state = self._table, self._table.database.batch(), replace(self._table.state)
        entries = []
        for end, value in table.scan(rows.PARKED, b"", _UNPARKED_MAX):
            if int.from_bytes(end[:8]) <= due_ms:
                number, row = value[:NUMBER_BYTES], EntryRow.decode(value[NUMBER_BYTES:])
                content = table.content(int.from_bytes(number))
                header = MsgHeader.decode(row.header)
                entries.append(TableEntry(header, content, row.is_excerpt, row.kept))
                state.size_bytes -= row.size_bytes
                batch.delete(layout.TABLES, table.key(rows.PARKED, end))
                batch.delete(layout.TABLES, table.key(rows.CONTENTS, number))
        if entries:
            self._append(entries, state, batch)
        table.due_ms = table.first_due_ms()
        return bool(entries)

    def _append(self, entries: Sequence[TableEntry], state: TableState, batch: RowBatch) -> None:
        batch.put(layout.TABLES, self._table.key(rows.STATE), state.encode())
        self._table.append(entries, batch)
        self._table.state = state

    def judge(self, policies: str) -> None:
        """Judge the next entries by new policies, and after the last one the parked ones."""
        table, write = self._table, self._write()
        if table.judging_by != policies:
            table.judging_by = policies
            table.judged_to = 0
        entries, judged_to = self._entries_after(table.judged_to, table.state.folded)
        for number, row in entries:
            write.judge(number, row)
        write.commit()
        table.judged_to = judged_to
        if judged_to == table.state.folded:
            self.unpark_all()
            table.save(replace(table.state, judged_by=policies), table.database.batch())
            table.withdraw()  # the entries of a partner may be admitted now

    def unpark_all(self) -> None:
        """Let all parked entries wait again, so that they are judged and erased when folded."""
        while self.unpark(rows.NEVER_MS):
            pass

    def reread(self, read_log: LogReader) -> None:
        """Let the next messages of the log wait."""
        table = self._table
        entries, following = read_log(bytes.fromhex(table.state.reread or ""))
        state = replace(table.state, reread=following.hex() or None)
        self._append(entries, state, table.database.batch())

    def erase(self, after: int, last: int, new: Erasures) -> tuple[int, int]:
        """Apply new orders to the next entries; return how many they cover, and the last."""
        write = self._write()
        entries, reached = self._entries_after(after, last)
        if count := sum([write.erase(number, row, new) for number, row in entries]):
            write.commit()
        return count, reached

    def without_erased(self, entries: Sequence[TableEntry]) -> list[TableEntry]:
        """Return what orders leave of new entries, and raise the floors for the rest."""
        write = self._write()
        left = [each for each in map(write.without_erased, entries) if each is not None]
        write.commit()
        return left

    def erase_keys(self, keys: Sequence[tuple[bytes, int]]) -> None:
        """Raise the floors of some keys, given by hash, to the times of their orders."""
        self.mark([(name, KeyMarks(last_order(until_ms))) for name, until_ms in keys])

    def cut(self, kind: bytes) -> int:
        """Cut the oldest sparse or stale entries; return about how many bytes that has read."""
        table, write = self._table, self._write()
        numbers = [int.from_bytes(end) for end, _ in table.scan(kind, b"", _CUTS_MAX)]
        read_bytes = sum(map(write.cut, numbers))
        if numbers:
            write.commit()
        return len(numbers) + read_bytes
