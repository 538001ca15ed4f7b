"""`TopicTables`: the tables of a store, and the work that keeps them current.

Theory of operation
-------------------
A table has *entries*, which are signed messages, and a row for each key that names records of
these. A proof for each record would cost its reader a signature, whereas a pack needs one or two.
An entry whose records are all replaced is deleted, and a sparse one is cut to an excerpt.
*Entries are numbered as they arrive*, and that sequence is the *feed*: from its start it is the
table, and from a cursor its changes. A put only appends to it (`intake`). The key rows follow in
large steps, which any read completes, so a read sees all that was acknowledged before it.
*A table without* ``keep_latest`` still takes the changes and deletions of its keys. So it can go on
when the setting returns, and a relay that was away meanwhile brings no old value back.
*An expired message never enters a table*, since its deletion may be gone from every log.
A table begins after the last loss, which may take a deletion and leave its value (`start`).
*Nothing here is synced.* What a crash loses is folded again, or read again from the log.

Source: docs/explanation/store.md.
"""

import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from hashlib import sha256
from itertools import batched, count
from typing import Final

from luxrelay.base.observers import Observers
from luxrelay.bus import ContentId, MsgHeader, NamespaceId, topic_namespace
from luxrelay.bus.constants import HASH_BYTES
from luxrelay.bus.erasure.orders import Erasures, OrderScope
from luxrelay.bus.records.envelope import MARKER
from luxrelay.bus.tables.keyed import last_order, order_ms
from luxrelay.errors import StoreError
from luxrelay.node.store import layout
from luxrelay.node.store.config import RelayStoreConfig
from luxrelay.node.store.displaced.index import read_row
from luxrelay.node.store.ledger import Ledger
from luxrelay.node.store.locks import CallBarrier
from luxrelay.node.store.messages import IncomingMessage, StoredMessage
from luxrelay.node.store.reading.indexes import read_contents
from luxrelay.node.store.reading.topic_order import keys_from
from luxrelay.node.store.rocks import Database
from luxrelay.node.store.tables import rows
from luxrelay.node.store.tables.rows import KeyMarks, TableState
from luxrelay.node.store.tables.start import HEARING_MS, TableStart
from luxrelay.node.store.tables.topic_table import EPOCH_BYTES, TableEntry, TopicTable
from luxrelay.node.store.tables.upkeep import STEP_BYTES, STEP_ENTRIES, TableUpkeep
from luxrelay.node.store.tables.write import WriteTerms

TABLES_MAX: Final = 16_384
TOO_MANY: Final = f"the store has the tables of {TABLES_MAX:,} topics, and takes no more"
WAITING_BYTES_MAX: Final = 16 * 1024 * 1024
"""Above this, whoever appends also folds. It bounds how long a read takes: 200,000 records."""
OFF_MS_MAX: Final = 7 * 86_400_000
"""A table outlasts the loss of ``keep_latest`` for this long, since that may be a mistake."""
_LOG_ROWS: Final = 256
_RECENT_MS: Final = 5_000
_MERGE_RULE: Final = "one record of a key;"
"""Entries that were stored under another rule are judged again, which frees what this one drops."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TableRules:
    """What the store's owner knows; any thread calls them."""

    name_if_kept: Callable[[NamespaceId], str]
    """Returns the name of a topic that has ``keep_latest``; empty for any other."""
    admits: Callable[[NamespaceId, MsgHeader], bool] = lambda _topic, _header: True
    policies: Callable[[NamespaceId], str] = lambda _: ""
    """Returns a text that changes whenever `admits` may."""
    deleted_ms: Callable[[NamespaceId], int] = lambda _: 0
    """Returns when a topic was last deleted, or 0."""
    id_window_ms: int = 3_600_000
    clock_ms: Callable[[], int] = lambda: 0
    """Tells the time for an erasure, whose caller has no clock."""


class TopicTables:
    """Holds the tables of a store, and does the work that keeps them current.

    Any thread may call it; what reads or writes rows blocks, and raises `StoreError`.

    Args:
        database: The store's database, which has the tables' rows.
        gate: Admits the store's calls until it is shut.
        config: The store's limits and times to live.
        parts: Returns the ledger, which a failed write replaces, and the enforced orders.
        opening: Differs for each opening of any store.
        read_only: Whether the database is another process's.
    """

    def __init__(
        self,
        database: Database,
        gate: CallBarrier,
        config: RelayStoreConfig,
        parts: Callable[[], tuple[Ledger, Erasures]],
        *,
        opening: bytes,
        read_only: bool,
    ) -> None:
        self._read_only = read_only
        self._opening = opening
        self._epochs = count()
        self.database = database
        self.gate = gate
        self.config = config
        self._parts = parts
        self.rules = TableRules(name_if_kept=self.name_of)
        """A tool knows no settings, so it keeps the tables that there are."""
        self.changed: Observers[NamespaceId] = Observers()
        """Notified of a topic whose feed has grown, in the thread that wrote."""
        self.appending = threading.Lock()
        """Is held from before a message enters the log until it is in the feed."""
        self._creating = threading.Lock()
        self._revisions = count(1)
        self._tables: dict[NamespaceId, TopicTable] = {}
        self.lacking: dict[str, dict[bytes, str]] = {}
        """Maps a topic's name and a peer to why the table could not take that peer's records."""
        self.in_use = False
        """Whether there is a table, or one is expected. Until then a put pays nothing for them."""
        self.load()

    def load(self) -> None:
        """Read the states, also after the database was opened again."""
        tables = {}
        if layout.TABLES in self.database.names:
            for key, value in list(self.database.table(layout.TABLES).scan(b"", b"", rows.STATE)):
                table = self._new(NamespaceId(key), TableState.decode(value))
                if (since := table.get(rows.INTENT, b"")) is not None:
                    self._take_intent(table, since.hex())
                table.revision = next(self._revisions)
                tables[table.topic] = table
        self._tables = tables
        self.in_use |= bool(tables)

    def _new(self, topic: NamespaceId, state: TableState) -> TopicTable:
        def new_epoch() -> bytes:
            return sha256(self._opening + next(self._epochs).to_bytes(8)).digest()[:EPOCH_BYTES]

        return TopicTable(self.database, topic, state, new_epoch)

    def _take_intent(self, table: TopicTable, since: str) -> None:
        state = table.state
        state.reread = since if state.reread is None else min(state.reread, since)
        if not (self._read_only or self.database.failed):
            batch = self.database.batch()
            batch.delete(layout.TABLES, table.key(rows.INTENT))
            table.save(state, batch)

    def follow(self, rules: TableRules) -> None:
        """Apply the rules of a relay from now on."""
        self.rules = rules

    def expect(self) -> None:
        """Note that some topic has ``keep_latest``."""
        self.in_use = True

    def __contains__(self, topic: NamespaceId) -> bool:
        return topic in self._tables

    def __iter__(self) -> Iterator[TopicTable]:
        """Yield all tables, also of topics that have lost ``keep_latest``; reads no disk."""
        return iter(list(self._tables.values()))

    def __len__(self) -> int:
        return len(self._tables)

    def find(self, topic: NamespaceId) -> TopicTable | None:
        """Return a topic's table; reads no disk."""
        return self._tables.get(topic)

    def name_of(self, topic: NamespaceId) -> str:
        """Return the name of a topic whose table is in use; reads no disk."""
        table = self._tables.get(topic)
        return "" if table is None or table.state.off_ms else table.state.name

    def has_room_for(self, topic: NamespaceId) -> bool:
        """Return whether a topic has a table, or may get one; reads no disk."""
        return topic in self._tables or len(self._tables) < TABLES_MAX

    def open(self, topic: NamespaceId, name: str) -> TopicTable:
        """Return a topic's table; a new one begins with the log. Call it within the gate."""
        with self._creating:
            if (table := self._tables.get(topic)) is not None:
                if table.state.off_ms:
                    self._resume(table)
                return table
            if not self.has_room_for(topic):
                raise StoreError(TOO_MANY, where=name, hint="use fewer topics", code="store.full")
            if layout.TABLES not in self.database.names:
                self.database.create(layout.TABLES)
            table = self._new(topic, TableState(name))
            self._begin(table)
            self._tables[topic] = table
            self.in_use = True
        self.note_change(table)
        return table

    def note_off(self, table: TopicTable, now_ms: int, missed: bytes = b"") -> None:
        """Note that a topic has lost ``keep_latest``, and any message that its table misses."""
        self.fold(table, now_ms)  # the new keys that came with the setting still count
        with self.appending, table.lock:
            state = table.state
            if state.off_ms and state.size_bytes and now_ms - state.off_ms > OFF_MS_MAX:
                table.clear(state.off_ms)
            elif not state.off_ms or (missed and not state.missed):
                state = replace(state, off_ms=state.off_ms or now_ms, missed=missed.hex())
                table.save(state, self.database.batch())

    def clear(self, topics: Iterable[NamespaceId]) -> None:
        """Delete the rows of deleted topics, so that none returns with a new topic of the name."""
        with self.gate.passage(), self.appending:
            for table in filter(None, map(self._tables.get, topics)):
                with table.lock:
                    table.clear(table.state.off_ms)
                self.note_change(table)
            self.database.sync()

    def drop_if_unused(self, table: TopicTable) -> None:
        """Forget an empty table that no message of the log would fill, which frees its place."""
        with self.appending, self._creating, table.lock:
            if table.is_empty and (table.state.off_ms or not self.has_log(table.topic)):
                table.drop()
                self._tables.pop(table.topic, None)

    def _resume(self, table: TopicTable) -> None:
        """Go on from the log, unless the table has missed too much and its rows may be stale."""
        now_ms = self.rules.clock_ms()
        with table.lock:
            missed = ContentId(bytes.fromhex(table.state.missed))
            # After a week the peers have deleted theirs, with the deletions that this one lacks.
            is_outdated = now_ms - table.state.off_ms > OFF_MS_MAX
            if is_outdated or (missed and not self.is_logged(missed, now_ms)):
                table.clear()
            if table.is_empty:
                self._begin(table)
            else:
                state = replace(table.state, off_ms=0, missed="", reread=self._log_start(table))
                table.save(state, self.database.batch())
        self.note_change(table)

    # The start.

    def _begin(self, table: TopicTable) -> None:
        """Give an empty table its start, and have it read the log."""
        ledger, now_ms = self._parts()[0], self.rules.clock_ms()
        start = TableStart.at(now_ms, ledger.lost_ms(table.topic))
        first = keys_from(ledger.slices, table.topic, b"", _LOG_ROWS, now_ms)[0][:1]
        oldest_ms = min(map(order_ms, first), default=now_ms)
        # Only an import or a restore keeps a message so long, and the operator wants it back.
        is_restored = oldest_ms < now_ms - self.config.ttl_ms_of(table.topic, table.state.name)
        if is_restored and not self.early_loss_ms(table.topic):
            start = TableStart()
        state = replace(table.state, off_ms=0, missed="", reread=self._log_start(table))
        table.save_start(start, state)
        table.opened_ms = now_ms
        table.heard = set()
        # A relay that has just got all these messages has missed none between them.
        table.is_provisional = oldest_ms < max(ledger.horizons.opened_ms, now_ms - _RECENT_MS)

    def _log_start(self, table: TopicTable) -> str:
        """Return the order, in hex, from which the log has lost no message of a table's topic."""
        lost_ms = self.early_loss_ms(table.topic)
        return (lost_ms + 1).to_bytes(8).hex() if lost_ms else ""

    def early_loss_ms(self, topic: NamespaceId) -> int:
        """Return the newest date that the log has lost, or 0 if all older messages have expired."""
        return self._if_early(topic, self._parts()[0].lost_ms(topic))

    def _if_early(self, topic: NamespaceId, lost_ms: int) -> int:
        return lost_ms if lost_ms > self.rules.clock_ms() - self.config.ttl_ms_of(topic) else 0

    def loss_to_report(self, topic: NamespaceId) -> int:
        """Return `early_loss_ms` as of the beginning of the topic's table, if it has one."""
        if (table := self.find(topic)) is None or table.state.off_ms:
            return self.early_loss_ms(topic)
        return self._if_early(topic, max(table.start.lost_ms, table.start.after_ms))

    def awaits(self, table: TopicTable, peer: bytes) -> bool:
        """Return whether a table has yet to hear what a peer's log has lost; reads no disk."""
        is_new = table.opened_ms and self.rules.clock_ms() - table.opened_ms < HEARING_MS
        return bool(is_new) and not table.state.off_ms and peer not in table.heard

    def take_loss(self, table: TopicTable, peer: bytes, lost_ms: int) -> None:
        """Take the word of a peer of the cluster for its `loss_to_report`."""
        with table.lock:
            if self.awaits(table, peer) and table.start.begun_ms == table.opened_ms:
                self._restart(table, table.start.with_loss(lost_ms))
            table.heard.add(peer)
            table.is_provisional = False

    def take_start(self, table: TopicTable, other: TableStart, *, is_believed: bool) -> None:
        """Merge the start of another table of the topic."""
        with table.lock:
            self._restart(table, table.start.merged(other, is_believed=is_believed))

    def _restart(self, table: TopicTable, start: TableStart) -> None:
        """Give a table another start; judging its entries then drops those before it."""
        if start == table.start:
            return
        state = table.state
        if start.after_ms < table.start.after_ms:
            state = replace(state, reread=self._log_start(table))
        table.save_start(start, state)
        self.note_change(table)

    def note_change(self, table: TopicTable) -> None:
        """Report that a table's feed has grown, or has begun again."""
        table.revision = next(self._revisions)
        self.changed.notify(table.topic)

    def account_of(self, topic: NamespaceId) -> NamespaceId:
        """Return the account whose quota also bounds a topic's table."""
        return self._parts()[0].quotas.account_of(topic, topic)

    def quota_of(self, topic: NamespaceId) -> int:
        """Return how large the tables of a topic's account may be."""
        return self._parts()[0].quotas.quota(self.account_of(topic))

    @contextmanager
    def _step(self, table: TopicTable, now_ms: int) -> Iterator[TableUpkeep]:
        terms = WriteTerms(
            now_ms=now_ms,
            admits=partial(self.rules.admits, table.topic),
            refuses=partial(self._refuses, table.topic),
            erasures=self._parts()[1],
            id_window_ms=self.rules.id_window_ms,
            ttl_ms=self.config.ttl_ms_of(table.topic, table.state.name),
            quota_bytes=self.quota_of(table.topic),
            deleted_ms=self._excluded_ms(table),
            takes_new_keys=not table.state.off_ms,
        )
        with table.lock:
            before = table.last, table.epoch
            yield TableUpkeep(table, terms)
        if before != (table.last, table.epoch):
            self.note_change(table)

    # These are called within the gate.

    def fold(self, table: TopicTable, now_ms: int) -> None:
        """Fold the entries that wait now."""
        last = table.last
        while table.state.folded < last:
            with self._step(table, now_ms) as upkeep:
                upkeep.fold(self.logged)

    def fold_excess(self, table: TopicTable, now_ms: int) -> None:
        """Fold as much as puts have added beyond the limit, once that fills a step.

        If each put waited until the table is within the limit, a small one would wait as long as a
        large one. A refill would then get one message through for each batch of a flood.
        """
        if table.excess_bytes < STEP_BYTES:
            return
        with self.appending:
            due_bytes = table.excess_bytes
            table.excess_bytes = 0
        while due_bytes > 0 and table.waiting_bytes > WAITING_BYTES_MAX:
            with self._step(table, now_ms) as upkeep:
                due_bytes -= upkeep.fold(self.logged) or STEP_BYTES

    def advance(self, table: TopicTable, now_ms: int) -> bool:
        """Fold what waits, with a step of any longer work; return whether the table is current."""
        policies = self._terms_text(table)
        if not self.is_settled(table, now_ms):
            with self._step(table, now_ms) as upkeep:
                if table.state.judged_by != policies:
                    upkeep.judge(policies)
                elif table.state.reread is not None:
                    upkeep.reread(partial(self._read_log, table.topic, now_ms))
                if table.due_ms <= now_ms:
                    upkeep.unpark(now_ms)
        self.fold(table, now_ms)
        return self.is_settled(table, now_ms)

    def is_settled(self, table: TopicTable, now_ms: int) -> bool:
        """Return whether a table needs nothing but folding; reads no disk."""
        is_judged = table.state.judged_by == self._terms_text(table)
        return is_judged and table.state.reread is None and table.due_ms > now_ms

    def _excluded_ms(self, table: TopicTable) -> int:
        return max(self.rules.deleted_ms(table.topic), table.start.after_ms)

    def _terms_text(self, table: TopicTable) -> str:
        """Return a text that changes whenever the entries have to be judged again."""
        after_ms = self._excluded_ms(table)
        policies = self.rules.policies(table.topic)
        return _MERGE_RULE + policies + f" after {after_ms}" * bool(after_ms)

    def cut(self, table: TopicTable, now_ms: int) -> bool:
        """Cut some entries of which half is replaced; return whether more may follow."""
        with self._step(table, now_ms) as upkeep:
            table.may_cut = bool(upkeep.cut(rows.SPARSE))
        return table.may_cut

    def trim(self, table: TopicTable, now_ms: int) -> None:
        """Cut some entries of which less than half is replaced."""
        with self._step(table, now_ms) as upkeep:
            table.trimmed_bytes = upkeep.cut(rows.STALE)
            table.trimmed_ms = now_ms
            table.may_trim = bool(table.trimmed_bytes)

    def take_floors(
        self, table: TopicTable, floors: Sequence[tuple[bytes, bytes]], now_ms: int
    ) -> None:
        """Take a peer's word that keys are erased, as far as signed orders bear it out.

        An order for a sender does not say which keys it has covered. There the word only lets a key
        without any record be reported as erased.
        """
        erasures, marks = self._parts()[1], []
        of_keys = erasures.keys.get(table.topic, {})
        of_topic = erasures.until_ms[OrderScope.TOPIC].get(table.topic, -1)
        of_senders = max(erasures.until_ms[OrderScope.SENDER].values(), default=-1)
        stored = table.get_many(rows.KEYS, [name for name, _ in floors])
        for (name, floor), row in zip(floors, stored, strict=True):
            until_ms = max(of_keys.get(name, -1), of_topic)
            if row is None and order_ms(floor) <= of_senders:
                marks.append((name, KeyMarks(floor)))
            elif until_ms >= 0:
                marks.append((name, KeyMarks(min(floor, last_order(until_ms)))))
        if marks:
            self._mark(table, marks, now_ms)

    @property
    def orders(self) -> int:
        """Grows with each erasure order."""
        return self._parts()[1].count

    def _mark(
        self, table: TopicTable, marks: Sequence[tuple[bytes, KeyMarks]], now_ms: int
    ) -> None:
        with self._step(table, now_ms) as upkeep:
            upkeep.mark(marks)

    def has_log(self, topic: NamespaceId) -> bool:
        """Return whether the log has a message of a topic."""
        return bool(keys_from(self._parts()[0].slices, topic, b"", 1, 0)[0])

    def is_logged(self, content_id: ContentId, now_ms: int, after_ms: int = -1) -> bool:
        """Return whether the log serves a message with its whole blob, dated after a time."""
        found = read_contents(self._parts()[0].slices, self.config, [content_id], now_ms)[0]
        return any(x.blob is not None and x.header.timestamp > after_ms for x in found)

    def logged(self, content_ids: Sequence[ContentId]) -> list[TableEntry]:
        """Return those of some messages that the log has with their payloads."""
        slices, entries = self._parts()[0].slices, list[TableEntry]()
        for each in content_ids:
            entries += entries_of(read_contents(slices, self.config, [each], 0)[0])
        return entries

    def _refuses(self, topic: NamespaceId, content_id: ContentId) -> bool:
        return not all(self.rules.admits(topic, each.header) for each in self.logged([content_id]))

    def _read_log(
        self, topic: NamespaceId, now_ms: int, start: bytes
    ) -> tuple[list[TableEntry], bytes]:
        ledger, entries, size_bytes = self._parts()[0], list[TableEntry](), 0
        keys, following = keys_from(ledger.slices, topic, start, _LOG_ROWS, now_ms)
        for key in keys:
            if size_bytes >= self.config.page_bytes_max:
                return entries, key
            for entry in self.logged([ContentId(key[-HASH_BYTES:])]):
                entries.append(entry)
                size_bytes += len(entry.content)
        if not following:
            losers = (read_row(self.database, each) for each in ledger.displaced.messages(topic))
            messages = (each.message for each in losers if each is not None)
            entries += entries_of([each for each in messages if each.expires_at > now_ms])
        return entries, following

    def restore(
        self,
        name: str,
        entries: Sequence[TableEntry],
        marks: Sequence[tuple[bytes, KeyMarks]],
        start: TableStart,
        now_ms: int,
    ) -> None:
        """Merge verified entries of a backup; the relay judges them when it starts."""
        with self.gate.passage():
            is_new = topic_namespace(name) not in self
            table = self.open(topic_namespace(name), name)
            if is_new:
                table.save_start(start, table.state)
            self.take_start(table, start, is_believed=False)
            self._mark(table, marks, now_ms)
            with self.appending, table.lock:
                table.append(entries, self.database.batch())
                table.save(replace(table.state, judged_by="a backup"), self.database.batch())
            self.fold(table, now_ms)

    # Erasure.

    def without_erased(
        self, table: TopicTable, entries: Sequence[TableEntry]
    ) -> Sequence[TableEntry]:
        """Return what orders leave of new entries; call it while `appending`.

        The fold would drop the rest too, but its bytes would be in the store's files again.
        """
        erasures, topic = self._parts()[1], table.topic
        keys_until_ms = erasures.dated_until_ms if topic in erasures.keys else -1
        if not erasures.count or not any(
            x.timestamp <= keys_until_ms
            or erasures.covers(x, topic)
            or erasures.records_of(x.content_id)
            for x in (each.header for each in entries)
        ):
            return entries
        with self._step(table, self.rules.clock_ms()) as upkeep:
            return upkeep.without_erased(entries)

    def erase(self, new: Erasures) -> int:
        """Apply orders that are enforced already; return how many entries they cover."""
        with self.appending:  # a put that began before the orders has reached the feed
            pass
        return sum([self._erase(table, new, self.rules.clock_ms()) for table in self])

    def _erase(self, table: TopicTable, new: Erasures, now_ms: int) -> int:
        with self.gate.passage():
            with self._step(table, now_ms) as upkeep:
                upkeep.unpark_all()
            self.fold(table, now_ms)
        for keys in batched(new.keys.get(table.topic, {}).items(), STEP_ENTRIES, strict=False):
            with self.gate.passage(), self._step(table, now_ms) as upkeep:
                upkeep.erase_keys(keys)
        erased, reached, last = 0, 0, table.state.folded
        while reached < last:
            with self.gate.passage(), self._step(table, now_ms) as upkeep:
                more, reached = upkeep.erase(reached, last, new)
            erased += more
        return erased


def entries_of(messages: Sequence[StoredMessage | IncomingMessage]) -> list[TableEntry]:
    """Return those of some messages that may have a record with a key."""
    return [
        TableEntry(each.header, each.blob or each.excerpt, not each.blob)
        for each in messages
        if (each.blob.startswith(MARKER) if each.blob else each.excerpt)
    ]
