"""`TopicTable`: the rows of one topic's table, and the little that memory holds of it."""

import threading
from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from typing import Final, NamedTuple

from luxrelay.bus import ContentId, MsgHeader, NamespaceId, lane
from luxrelay.bus.header import check_wire_blob
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.records.pack import RECORDS_MAX
from luxrelay.bus.records.stored_records import stated_records
from luxrelay.errors import ProofError, StoreError
from luxrelay.node.store import layout
from luxrelay.node.store.locks import FairLock
from luxrelay.node.store.rocks import Database, RowBatch
from luxrelay.node.store.tables import rows
from luxrelay.node.store.tables.rows import EntryRow, TableState, number_bytes
from luxrelay.node.store.tables.start import TableStart

EPOCH_BYTES: Final = 8
ALL_RECORDS: Final = (1 << RECORDS_MAX) - 1
_COUNTED_ROWS: Final = 4096
_TRIM_BYTES_PER_MS: Final = 16
"""The pace at which stale entries are cut, since one changed key may rewrite a whole pack."""
_FULL_TRIM_BYTES_PER_MS: Final = 4096


class TableEntry(NamedTuple):
    """A message on its way into a table, or out of it."""

    header: MsgHeader
    content: bytes
    """Its blob, or an excerpt."""
    is_excerpt: bool = False
    records: int = ALL_RECORDS
    """Has a bit for each record that counts."""

    def waiting_row(self) -> EntryRow:
        """Return its row before it is folded."""
        blob, excerpt = (b"", self.content) if self.is_excerpt else (self.content, b"")
        offered = self.records & ((1 << stated_records(self.header, blob, excerpt)) - 1)
        return EntryRow(self.header.encode(), self.is_excerpt, len(self.content), offered)

    def is_intact(self, topic: NamespaceId) -> bool:
        """Return whether header and content belong together, and to a topic.

        The caller verifies the header's signature.
        """
        header = self.header
        if header.namespace_id not in {topic, lane(topic, header.sender_pub_key)}:
            return False
        if not self.is_excerpt:
            return check_wire_blob(header, self.content).accepted
        try:
            Excerpt.decode(header, self.content)
        except ProofError:
            return False
        return True


class TopicTable:
    """Reads and writes the rows of one topic's table.

    Call it within the store's gate; all but `append` and `get` also need its `lock`.
    """

    def __init__(
        self,
        database: Database,
        topic: NamespaceId,
        state: TableState,
        new_epoch: Callable[[], bytes],
    ) -> None:
        self._new_epoch = new_epoch
        self.database = database
        self.topic = topic
        self.state = state
        self.start = TableStart.decode(self.get(rows.START, b""))
        self.opened_ms = 0
        """When it began, if that was in this process."""
        self.heard: set[bytes] = set()
        """The peers of the cluster that have said since what their logs had lost."""
        self.is_provisional = False
        """It has begun with older messages, and no peer has said yet which of them may enter."""
        self.lock = FairLock()
        self.epoch = new_epoch()
        """Cursors hold only while it stays. A restored store would use numbers a second time."""
        self.revision = 0
        """When it last changed, among the tables of the store."""
        self.judged_to = 0
        """The last entry that was judged by new policies, until all are."""
        self.judging_by = ""
        self.peer_restarts = 0
        """How often a peer of the cluster has begun its feed again."""
        self.is_dropped = False
        self.may_cut = True
        """Whether the table may have sparse entries."""
        self.may_trim = True
        """Whether the table may have stale entries."""
        self.trimmed_ms = 0
        self.trimmed_bytes = 0
        """When some of those were last cut, and how large they were."""
        self._numbering = threading.Lock()
        self.last = state.folded
        """The highest number in the feed; every lower one has been written."""
        self.waiting_bytes = 0
        """An upper bound of what the waiting entries will add to the table's size."""
        self.excess_bytes = 0
        """The part of that which came beyond the limit, and which no put has yet had to fold."""
        while found := self.scan(rows.FEED, number_bytes(self.last + 1), _COUNTED_ROWS):
            self.last = int.from_bytes(found[-1][0])
            waiting = (EntryRow.decode(x) for _, x in found if not x.startswith(rows.MARK))
            self.waiting_bytes += sum(map(most_bytes, waiting))
        self.due_ms = self.first_due_ms()
        """When the next parked entry is due."""

    def key(self, kind: bytes, rest: bytes = b"") -> bytes:
        """Return the key of one of its rows."""
        return kind + self.topic + rest

    def get(self, kind: bytes, rest: bytes) -> bytes | None:
        """Return the value of one of its rows."""
        return self.database.get(layout.TABLES, self.key(kind, rest))

    def get_many(self, kind: bytes, rests: Iterable[bytes]) -> list[bytes | None]:
        """Return the values of some of its rows."""
        start = self.key(kind)
        return self.database.table(layout.TABLES).get_many([start + each for each in rests])

    def scan(self, kind: bytes, start: bytes, count: int) -> list[tuple[bytes, bytes]]:
        """Return some rows of a kind, with the ends of their keys."""
        prefix = self.key(kind)
        found = self.database.scan(layout.TABLES, prefix + start, layout.after(prefix))
        return [(key[len(prefix) :], value) for key, value in islice(found, count)]

    def content(self, number: int) -> bytes:
        """Return the blob or the excerpt of an entry."""
        if (content := self.get(rows.CONTENTS, number_bytes(number))) is None:
            raise rows.corrupt("the content of a table's entry")
        return content

    def entry(self, number: int) -> EntryRow:
        """Return an entry that a key row names."""
        if (value := self.get(rows.FEED, number_bytes(number))) is None:
            raise rows.corrupt("an entry of a table")
        return EntryRow.decode(value)

    def kept_of(self, content_id: ContentId) -> int:
        """Return the bits of the records that it keeps of a folded message; it needs no lock."""
        end = self.get(rows.NUMBERS, content_id)
        value = None if end is None else self.get(rows.FEED, end)
        return 0 if value is None else EntryRow.decode(value).kept

    def first_due_ms(self) -> int:
        """Return what `due_ms` has to be."""
        first = self.scan(rows.PARKED, b"", 1)
        return int.from_bytes(first[0][0][:8]) if first else rows.NEVER_MS

    def append(self, entries: Sequence[TableEntry], batch: RowBatch) -> int:
        """Write a batch, with entries at the end of the feed; return their `most_bytes`."""
        with self._numbering:
            added_bytes = 0
            for number, entry in enumerate(entries, self.last + 1):
                row = entry.waiting_row()
                added_bytes += most_bytes(row)
                end = number_bytes(number)
                batch.put(layout.TABLES, self.key(rows.FEED, end), row.encode())
                batch.put(layout.TABLES, self.key(rows.CONTENTS, end), entry.content)
            self._write(batch)
            self.last += len(entries)
            self.waiting_bytes += added_bytes
        return added_bytes

    def next_number(self) -> int:
        """Return a number for a mark, which is written before the `lock` is released."""
        with self._numbering:
            self.last += 1
            return self.last

    def save(self, state: TableState, batch: RowBatch, folded_bytes: int = 0) -> None:
        """Write a batch with a new state; ``folded_bytes`` no longer wait. Not yet durable."""
        batch.put(layout.TABLES, self.key(rows.STATE), state.encode())
        self._write(batch)
        self.state = state
        with self._numbering:
            self.waiting_bytes -= folded_bytes

    def save_start(self, start: TableStart, state: TableState) -> None:
        """Write a new start with a new state."""
        batch = self.database.batch()
        batch.put(layout.TABLES, self.key(rows.START), start.encode())
        self.save(state, batch)
        self.start = start

    def clear(self, off_ms: int = 0) -> None:
        """Delete all its rows but a new state; nobody may append meanwhile."""
        batch = self._without_rows()
        batch.put(layout.TABLES, self.key(rows.START), self.start.encode())
        self.save(TableState(self.state.name, self.last, off_ms=off_ms), batch, self.waiting_bytes)
        self.due_ms = rows.NEVER_MS
        self.withdraw()

    @property
    def is_empty(self) -> bool:
        """Whether it has no key and no entry; it needs no lock."""
        return not self.state.size_bytes and self.state.folded == self.last

    def is_trim_due(self, now_ms: int, *, is_full: bool = False) -> bool:
        """Return whether stale entries may be cut now; it needs no lock."""
        pace = _FULL_TRIM_BYTES_PER_MS if is_full else _TRIM_BYTES_PER_MS
        return self.may_trim and abs(now_ms - self.trimmed_ms) >= self.trimmed_bytes // pace

    def drop(self) -> None:
        """Delete all its rows. Whoever still refers to it can write none."""
        self.database.write(self._without_rows())
        self.is_dropped = True

    def _without_rows(self) -> RowBatch:
        batch = self.database.batch()
        for kind in rows.KINDS:
            batch.delete_range(layout.TABLES, self.key(kind), layout.after(self.key(kind)))
        return batch

    def _write(self, batch: RowBatch) -> None:
        if self.is_dropped:
            raise StoreError(
                "the empty table has just gone", where=self.state.name, hint="try again"
            )
        self.database.write(batch)

    def withdraw(self) -> None:
        """Have readers and peers begin again, and this relay ask its peers again."""
        self.epoch = self._new_epoch()


def most_bytes(waiting: EntryRow) -> int:
    """Return what an entry adds to its table if all its keys are new."""
    return waiting.size_bytes + rows.KEY_BYTES * waiting.kept.bit_count()
