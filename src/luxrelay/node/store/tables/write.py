"""`TableWrite`: one atomic change of a table, and the rule by which a table merges.

Theory of operation
-------------------
*What a key keeps* depends only on the set of records and marks, never on their order of arrival:
the newest of those above its floor that repeat no id, whoever has sent it. A deletion is a record
like any other, so a relay that returns with an older one changes nothing.
*An erased record raises its key's floor*, so it uncovers no older one.
*A repeat is proven by its original*, which the key keeps while the repeat would be the newest. So a
peer that has only the repeat learns that from a signed record, and believes nobody.
*A message may come several times*, from the log and from each peer. A record that the table keeps
is not merged again, since that would change nothing and cost more than the first time.
*An entry is parked* while it is dated ahead or the policy refuses it, and replaces nothing then.
*A kept record is withdrawn* if it turns out to be refused or a repeat. What it has replaced is gone
from the table, so the log is read again, and the peers are asked again.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import cache
from hashlib import sha256
from operator import itemgetter
from typing import Final

from luxrelay.bus import ContentId, MsgHeader
from luxrelay.bus.erasure.orders import Erasures
from luxrelay.bus.records.pack import INDEX_BYTES
from luxrelay.bus.tables.keyed import (
    AHEAD_MS,
    KeyedRecord,
    among,
    bitmap_of,
    key_hash,
    last_order,
    order_content_id,
    order_ms,
)
from luxrelay.node.store import layout
from luxrelay.node.store.tables import rows
from luxrelay.node.store.tables.entry import OpenEntry
from luxrelay.node.store.tables.repeats import RepeatFinder
from luxrelay.node.store.tables.rows import NO_MARKS, EntryRow, KeyMarks, KeyRow, number_bytes
from luxrelay.node.store.tables.topic_table import TableEntry, TopicTable, most_bytes

REPEATS_MAX: Final = 4
"""The newest repeats that a key's marks name."""

type _Record = tuple[bytes, int, OpenEntry]
"""The order of its message, its index, and its entry."""
_ORDER: Final = itemgetter(0, 1)
_NO_ROW: Final = KeyRow([])


@dataclass(frozen=True, slots=True, kw_only=True)
class WriteTerms:
    """What a write has to know of the relay."""

    now_ms: int
    admits: Callable[[MsgHeader], bool]
    refuses: Callable[[ContentId], bool] = lambda _: False
    """Returns whether the log has a message, and the policy refuses it."""
    erasures: Erasures
    id_window_ms: int
    ttl_ms: int
    quota_bytes: int
    deleted_ms: int = 0
    """Records up to this time are of a deleted topic of the name, or before the table's start."""
    takes_new_keys: bool = True


class TableWrite:
    """Collects changes until `commit`; the caller has the table's lock."""

    def __init__(self, table: TopicTable, terms: WriteTerms) -> None:
        self._table = table
        self._terms = terms
        self.state = replace(table.state, id_rows=dict(table.state.id_rows))
        self._batch = table.database.batch()
        self._entries: dict[int, OpenEntry] = {}
        self._merging: dict[ContentId, int] = {}
        """The bits of the records that this write merges, or finds kept."""
        self._offered: dict[bytes, list[_Record]] = {}
        self._floors: dict[bytes, bytes] = {}
        self._repeats: dict[bytes, dict[bytes, bytes]] = {}
        """These three are by a key's hash. A repeat has the order of its original."""
        self._runs: defaultdict[bytes, dict[str, _Record]] = defaultdict(dict)
        """Maps each sender to the last record of each key among those that came in order and have
        no id. Only that one can count, so a busy key is hashed and looked up once."""
        self._run_ends: dict[bytes, bytes] = {}
        oldest_ms = terms.now_ms - terms.ttl_ms - terms.id_window_ms
        refuses = cache(terms.refuses)
        self._ids = RepeatFinder(
            table,
            terms.id_window_ms,
            oldest_ms,
            terms.erasures,
            deleted_ms=terms.deleted_ms,
            is_refused=lambda order: refuses(order_content_id(order)),
        )
        self._old_ids: set[OpenEntry] = set()
        """The entries with ids that the rows of ids may not cover."""
        self.originals: set[bytes] = set()
        """After `commit`, this has the orders of the originals that the table lacks."""
        self._folded_bytes = 0
        self._parked: set[bytes] = set()
        self._withdrawn_from: list[bytes] = []

    # What a write is given.

    def fold(self, number: int, row: EntryRow) -> None:
        """Merge the records of a waiting entry."""
        self._folded_bytes += most_bytes(row)
        entry = self._entries[number] = OpenEntry(
            number, row, self._table.content, is_charged=False
        )
        header, terms = entry.header, self._terms
        row.present = entry.count
        row.cut_at = row.present // 2
        offered = row.kept & ~self._erased(entry, terms.erasures)
        row.kept = 0
        if header.timestamp <= terms.deleted_ms:
            return
        if not terms.admits(header):
            entry.parked_until_ms = rows.NEVER_MS
        elif header.timestamp > terms.now_ms + AHEAD_MS:
            entry.parked_until_ms = header.timestamp - AHEAD_MS
        else:
            known = self._merging.get(header.content_id) or self._table.kept_of(header.content_id)
            self._merging[header.content_id] = known | offered
            if new := offered & ~known:
                self._offer(entry, among(entry.records, new))
            return
        row.kept = bitmap_of(each[0] for each in among(entry.records, offered))

    def without_erased(self, new: TableEntry) -> TableEntry | None:
        """Return what orders leave of an entry that is not yet in the feed."""
        entry = OpenEntry(0, new.waiting_row(), lambda _: new.content, is_charged=False)
        if not (erased := self._erased(entry, self._terms.erasures)):
            return new
        kept = bitmap_of(each[0] for each in among(entry.records, entry.row.kept & ~erased))
        if not kept:
            return None
        entry.row.kept = kept
        excerpt = entry.cut()
        return TableEntry(new.header, excerpt, is_excerpt=True, records=kept) if excerpt else new

    def judge(self, number: int, row: EntryRow) -> None:
        """Park a folded entry if the policy refuses it now; drop one of a deleted topic.

        The keys of any other are merged again if it holds more than their newest records.
        """
        entry = OpenEntry(number, row, self._table.content, is_charged=True)
        is_deleted = entry.header.timestamp <= self._terms.deleted_ms
        if is_deleted or not self._terms.admits(entry.header):
            entry.parked_until_ms = rows.NEVER_MS
            doubted = row.kept
        elif row.newest.bit_count() < row.present:
            doubted = row.kept & ~row.newest
        else:
            return
        self._entries[number] = entry
        for _, key, _, _ in among(entry.records, doubted) if doubted else ():
            self._offered.setdefault(key_hash(self._table.topic, key), [])
        if is_deleted:
            row.kept = row.newest = 0

    def erase(self, number: int, row: EntryRow, new: Erasures) -> bool:
        """Apply new orders to a folded entry; return whether they cover any of its records."""
        entry = OpenEntry(number, row, self._table.content, is_charged=True)
        if erased := self._erased(entry, new):
            self._entries[number] = entry
        return bool(erased)

    def cut(self, number: int) -> int:
        """Replace an entry's content with an excerpt, if that is smaller; return its old size."""
        end = number_bytes(number)
        for kind in rows.SPARSE, rows.STALE:
            self._batch.delete(layout.TABLES, self._table.key(kind, end))
        if self._table.get(rows.FEED, end) is None:
            return 0
        entry = self._entry(number)
        self._cut(entry)
        return entry.charged_bytes

    def mark(self, name: bytes, marks: KeyMarks) -> None:
        """Merge the marks of the key with a hash."""
        self._raise_floor(name, marks.floor)
        if marks.repeats:
            self._repeats.setdefault(name, {}).update(marks.repeats)

    def _offer(self, entry: OpenEntry, records: list[KeyedRecord]) -> None:
        order, sender = entry.order, entry.sender
        has_ids = any(each[2] for each in records)
        if not has_ids and order > self._run_ends.get(sender, b""):
            self._run_ends[sender] = order
            self._runs[sender].update({key: (order, index, entry) for index, key, _, _ in records})
            return
        if has_ids:
            self._ids.add(entry, records)
            if self._ids.may_have_forgotten(entry):
                self._old_ids.add(entry)
        self._add((key, (order, index, entry)) for index, key, _, _ in records)

    def _add(self, records: Iterable[tuple[str, _Record]]) -> None:
        topic, offered = self._table.topic, self._offered
        for key, record in records:
            offered.setdefault(key_hash(topic, key), []).append(record)

    def _erased(self, entry: OpenEntry, erasures: Erasures) -> int:
        """Return the bits of the records that orders cover, and raise the floors of their keys."""
        topic = self._table.topic
        header = entry.header
        if not (erasures.count and entry.may_be_erased(erasures, topic)):
            return 0
        is_covered = erasures.covers(header, topic)
        named = erasures.records_of(header.content_id)
        keys = erasures.keys.get(topic, {})
        # A floor in the future would hide the key's later records until then.
        is_due = header.timestamp <= self._terms.now_ms + AHEAD_MS
        erased = 0
        for index, key, _, _ in entry.records:
            name = key_hash(topic, key)
            if header.timestamp <= (until_ms := keys.get(name, -1)):
                self._raise_floor(name, last_order(until_ms))
            elif not (is_covered or index in named):
                continue
            elif is_due or entry.charged_bytes:
                self._raise_floor(name, entry.order_of(index))
            erased |= 1 << index
        entry.must_cut = bool(erased)
        return erased

    def _raise_floor(self, name: bytes, floor: bytes) -> None:
        self._floors[name] = max(floor, self._floors.get(name, b""))

    # Merging.

    def commit(self) -> None:
        """Write the changed rows and the table's state in one batch; not yet durable."""
        table, state, batch = self._table, self.state, self._batch
        for run in self._runs.values():
            self._add(run.items())
        for key, order, original in self._ids.find(state, batch):
            self._repeats.setdefault(key_hash(table.topic, key), {})[order] = original
        self._ids.forget(state, batch, self._terms.quota_bytes)
        batch.put_rows(table.database.table(layout.TABLES), self._merged_rows())
        for entry in self._entries.values():
            self._store(entry)
        if self._withdrawn_from:
            starts = [each[:-INDEX_BYTES].hex() for each in self._withdrawn_from]
            state.reread = min(starts if state.reread is None else [*starts, state.reread])
        table.save(state, batch, self._folded_bytes)
        table.due_ms = min([table.due_ms, *(int.from_bytes(each[:8]) for each in self._parked)])
        if self._withdrawn_from:
            table.withdraw()

    def _merged_rows(self) -> Iterable[tuple[bytes, bytes]]:
        offered, prefix = self._offered, self._table.key(rows.KEYS)
        marked = self._floors.keys() | self._repeats.keys()
        # In the order of the keys, RocksDB reads and inserts them faster.
        names = sorted(offered.keys() | marked)
        for name, stored in zip(names, self._table.get_many(rows.KEYS, names), strict=True):
            records = offered.get(name, [])
            if stored is None and not self._terms.takes_new_keys:
                records = self._deletions_among(records)
            if stored is None and len(records) == 1 and name not in marked:  # a new key
                _, index, entry = records[0]
                entry.row.kept |= 1 << index
                entry.row.newest |= 1 << index
                self._count_keys(1)
                yield prefix + name, b"\x01" + rows.slot_bytes(entry.number, index)
                continue
            before = _NO_ROW if stored is None else KeyRow.decode(stored)
            after = self._merged(name, before, records)
            exists = bool(after.slots or after.mark_number)
            self._count_keys(exists - (stored is not None))
            if not exists:
                self._batch.delete(layout.TABLES, prefix + name)
            elif after != before:
                yield prefix + name, after.encode()

    def _deletions_among(self, records: list[_Record]) -> list[_Record]:
        """Return those that a table without ``keep_latest`` takes of a key that it lacks.

        The key's value may still be in a log when the setting returns, and its deletion evicted.
        """
        if 2 * self.state.size_bytes >= self._terms.quota_bytes:
            return []
        return [each for each in records if each[2].by_index[each[1]][3]]

    def _count_keys(self, more: int) -> None:
        self.state.keys += more
        self.state.size_bytes += rows.KEY_BYTES * more

    def _merged(self, name: bytes, before: KeyRow, offered: list[_Record]) -> KeyRow:
        held: list[_Record] = []
        refused: set[bytes] = set()
        for number, index in before.slots:
            entry = self._entries.get(number) or self._entry(number)
            entry.row.newest &= ~(1 << index)
            if entry.parked_until_ms is None:
                entry.row.kept &= ~(1 << index)
                held.append((entry.order, index, entry))
            else:
                self._withdrawn_from.append(b"")
                refused.add(entry.order_of(index))
        floor = max(before.marks.floor, self._floors.get(name, b""))
        repeats = self._repeats.get(name, {})
        if before.marks.repeats:
            # A repeat counts after all if the policy has come to refuse its original.
            repeats = {x: y for x, y in before.marks.repeats if y not in refused} | repeats
        if repeats:
            repeats = self._without_freed(repeats, before.marks)
        candidates = held + offered
        if self._old_ids and any(entry in self._old_ids for _, _, entry in offered):
            repeats = dict(self._ids.among((x[2], x[1]) for x in candidates)) | repeats
        if floor or repeats:
            orders = (entry.order_of(index) for _, index, entry in held)
            self._withdrawn_from += (repeats[x] for x in orders if x in repeats and x > floor)
            candidates = [x for x in candidates if _counts(x, floor, repeats)]
        # Of two copies of a record the held one stays, since `max` returns the first.
        kept = [max(candidates, key=_ORDER)] if candidates else []
        is_shared = before.is_shared or any(x[2].sender != kept[0][2].sender for x in candidates)
        marks = NO_MARKS
        if floor or repeats:
            newest = _order(kept[0]) if kept else floor
            above = sorted(each for each in repeats.items() if each[0] > newest)
            marks = KeyMarks(floor, tuple(above[-REPEATS_MAX:]))
            kept += self._originals(marks, before.marks, kept, candidates)
        for _, index, entry in kept:
            entry.row.kept |= 1 << index
        if kept:
            kept[0][2].row.newest |= 1 << kept[0][1]
        slots = [(entry.number, index) for _, index, entry in kept]
        return KeyRow(slots, marks, self._mark_number(name, before, marks), is_shared)

    def _without_freed(self, repeats: dict[bytes, bytes], before: KeyMarks) -> dict[bytes, bytes]:
        """Return the repeats whose ids still count, and have the others read from the log again.

        A topic's deletion or erasure may act here only after a later record that reuses an id.
        """
        freed_ms = self._ids.emptied_ms
        self._withdrawn_from += (
            x for x, y in before.repeats if order_ms(y) <= freed_ms < order_ms(x)
        )
        return {x: y for x, y in repeats.items() if order_ms(y) > freed_ms}

    def _originals(
        self, marks: KeyMarks, before: KeyMarks, kept: list[_Record], candidates: list[_Record]
    ) -> list[_Record]:
        """Return the further records that prove a key's repeats, and note the missing ones."""
        at_hand = {_order(each): each for each in reversed(candidates)}
        needed = {x for _, x in marks.repeats if x > marks.floor} - set(map(_order, kept))
        self.originals |= needed - at_hand.keys() - {x for _, x in before.repeats}
        return [at_hand[each] for each in sorted(needed & at_hand.keys())]

    def _mark_number(self, name: bytes, before: KeyRow, marks: KeyMarks) -> int:
        """Move a key's marks to the end of the feed if they have changed."""
        if marks == before.marks:
            return before.mark_number
        table, batch = self._table, self._batch
        self.state.size_bytes += _marks_bytes(marks) - _marks_bytes(before.marks)
        if before.mark_number:
            batch.delete(layout.TABLES, table.key(rows.FEED, number_bytes(before.mark_number)))
        if marks == NO_MARKS:
            return 0
        number = table.next_number()
        batch.put(layout.TABLES, table.key(rows.FEED, number_bytes(number)), rows.MARK + name)
        return number

    # Entries.

    def _entry(self, number: int) -> OpenEntry:
        table = self._table
        entry = OpenEntry(number, table.entry(number), table.content, is_charged=True)
        self._entries[number] = entry
        return entry

    def _cut(self, entry: OpenEntry) -> None:
        row, excerpt = entry.row, entry.cut()
        row.cut_at = row.kept.bit_count() // 2
        entry.is_cut = True
        if excerpt and (entry.must_cut or len(excerpt) < row.content_bytes):
            row.is_excerpt = True
            row.content_bytes = len(excerpt)
            row.present = row.kept.bit_count()
            key = self._table.key(rows.CONTENTS, number_bytes(entry.number))
            self._batch.put(layout.TABLES, key, excerpt)

    def _store(self, entry: OpenEntry) -> None:
        table, batch, row, end = self._table, self._batch, entry.row, number_bytes(entry.number)
        if row.kept and entry.must_cut:
            self._cut(entry)
        parked = b"" if entry.parked_until_ms is None else self._parked_name(entry)
        if parked and (parked in self._parked or table.get(rows.PARKED, parked) is not None):
            row.kept = 0  # the log and the peers bring it again and again
        self.state.size_bytes += (row.size_bytes if row.kept else 0) - entry.charged_bytes
        number_key = table.key(rows.NUMBERS, entry.header.content_id)
        if row.kept and not parked:
            batch.put(layout.TABLES, table.key(rows.FEED, end), row.encode())
            if not entry.charged_bytes:
                batch.put(layout.TABLES, number_key, end)
            if row.kept.bit_count() <= row.cut_at:
                batch.put(layout.TABLES, table.key(rows.SPARSE, end), b"")
                table.may_cut = True
            elif row.kept.bit_count() < row.present and not entry.is_cut:
                batch.put(layout.TABLES, table.key(rows.STALE, end), b"")
                table.may_trim = True
            return
        if entry.charged_bytes and row.present > 1:
            batch.delete(layout.TABLES, table.key(rows.STALE, end))
        batch.delete(layout.TABLES, table.key(rows.FEED, end))
        if entry.charged_bytes and table.get(rows.NUMBERS, entry.header.content_id) == end:
            batch.delete(layout.TABLES, number_key)
        if row.kept:
            self._parked.add(parked)
            batch.put(layout.TABLES, table.key(rows.PARKED, parked), end + row.encode())
        else:
            batch.delete(layout.TABLES, table.key(rows.CONTENTS, end))

    @staticmethod
    def _parked_name(entry: OpenEntry) -> bytes:
        digest = sha256(entry.header.content_id + hex(entry.row.kept).encode()).digest()
        return (entry.parked_until_ms or 0).to_bytes(8) + digest


def _order(record: _Record) -> bytes:
    return record[2].order_of(record[1])


def _counts(record: _Record, floor: bytes, repeats: Mapping[bytes, bytes]) -> bool:
    order = _order(record)
    return order > floor and order not in repeats


def _marks_bytes(marks: KeyMarks) -> int:
    return 0 if marks == NO_MARKS else rows.ID_BYTES * (1 + len(marks.repeats))
