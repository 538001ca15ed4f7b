"""`TableIntake`: copies messages from a put into their tables, and keeps those within their room.

*A table never evicts*, since nothing would bring a key back. A full one refuses new keys. Its keys
can still change while it is less than a quarter above its limit, and can always be deleted. What
another relay has acknowledged is taken up to twice the limit, as relays fill at different times.
*That refusal is final*, or the changes and deletions behind it in its lane would wait for ever.
*A table also refuses new keys once it is as large as the room that all tables have left*, so a few
large ones leave room for the others.
*The log and the table are two writes.* An intent row before them makes the next opening read the
log again if the second is missing.
"""

from collections import Counter
from collections.abc import Callable, Container, Sequence
from typing import Final, NamedTuple

from luxrelay.bus import NamespaceId
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.records.stored_records import stated_records
from luxrelay.bus.tables.keyed import KeyedRecord, key_hash, keyed_records
from luxrelay.errors import StoreError
from luxrelay.node.store import layout
from luxrelay.node.store.messages import IncomingMessage, PeerMessage, PutOutcome
from luxrelay.node.store.tables import rows
from luxrelay.node.store.tables.rows import KeyRow
from luxrelay.node.store.tables.tables import TOO_MANY, WAITING_BYTES_MAX, TopicTables, entries_of
from luxrelay.node.store.tables.topic_table import TableEntry, TopicTable

STORE_PERCENT: Final = 50
"""The room of all tables together, as a percentage of ``max_storage_bytes`` and on top of it."""
_CHANGES_SHARE: Final = 1.25
_DELETIONS_SHARE: Final = 1.5
"""Up to this multiple of its room, a key that the table lacks can be deleted; its record may be on
the way from a peer."""
_REPLICATED_SHARE: Final = 2.0
_CUTS_WHEN_FULL: Final = 4

type _Put = Callable[[Sequence[IncomingMessage]], list[PutOutcome]]


class TableRoom(NamedTuple):
    """How full the tables of one account are."""

    size_bytes: int
    limit_bytes: int
    """From this size on it refuses new keys. It falls as other tables grow."""
    setting: str
    """What raises that."""
    used: float
    """The share of its quota, or of the room of all tables; whichever is greater."""

    @property
    def is_full(self) -> bool:
        """Whether it refuses new keys."""
        return self.size_bytes >= self.limit_bytes


class TableIntake:
    """Copies newly stored messages into their tables, and keeps those within their room.

    Any thread may call it, within the store's gate unless a method reads no disk.
    """

    def __init__(self, tables: TopicTables) -> None:
        self._tables = tables
        self._sizes: Counter[NamespaceId | None] | None = None
        """Upper bounds of the sizes of each account, and under None of all. They are counted again
        only when a limit seems to be reached."""

    def put(self, messages: Sequence[IncomingMessage], now_ms: int, put: _Put) -> list[PutOutcome]:
        """Have ``put`` write messages to the log, unless their tables are full."""
        tables = self._tables
        kept, homeless = self._tables_of(messages)
        if not (kept or homeless):
            outcomes = put(messages)
            self.note_missed(messages, outcomes)
            return outcomes
        with tables.appending:
            if any(each.is_dropped for each in kept.values()):
                kept, homeless = self._tables_of(messages)
            refused = self._refused(kept, messages, now_ms)
            refused |= {
                at: PutOutcome.FULL for at, x in enumerate(messages) if x.parent in homeless
            }
            taken = [each for at, each in enumerate(messages) if at not in refused]
            intents = tables.database.batch()
            for topic, table in kept.items():
                times = (each.header.timestamp for each in messages if each.parent == topic)
                intents.put(layout.TABLES, table.key(rows.INTENT), min(times).to_bytes(8))
            tables.database.write(intents)
            outcomes = put(taken) if taken else []
            stored = [x for x, outcome in zip(taken, outcomes, strict=True) if _is_in(x, outcome)]
            for topic, table in kept.items():
                self._append(table, self._entries([x for x in stored if x.parent == topic]))
        self.note_missed(taken, outcomes, kept)
        for table in kept.values():
            tables.fold_excess(table, now_ms)
        others = iter(outcomes)
        return [refused[at] if at in refused else next(others) for at in range(len(messages))]

    def add_displaced(self, messages: Sequence[IncomingMessage]) -> None:
        """Copy messages that were kept although they have lost their slots."""
        with self._tables.appending:
            for topic, table in self._tables_of(messages)[0].items():
                self._append(table, entries_of([x for x in messages if x.parent == topic]))

    def add(self, table: TopicTable, entries: Sequence[TableEntry], now_ms: int) -> None:
        """Take verified entries of another relay; raises `StoreError` if there is no room."""
        with self._tables.appending:
            if (room := self._exact_room(table, 0, now_ms)).used >= _REPLICATED_SHARE:
                raise StoreError(_why(room), where=table.state.name, code="store.full")
            self._append(table, entries)
        self._tables.fold_excess(table, now_ms)

    def _tables_of(
        self, messages: Sequence[IncomingMessage]
    ) -> tuple[dict[NamespaceId, TopicTable], set[NamespaceId]]:
        """Return the tables of some messages, and the topics for whose tables there is no room."""
        tables, kept, homeless = self._tables, {}, set()
        for topic in {each.parent for each in messages}:
            if name := tables.rules.name_if_kept(topic):
                if tables.has_room_for(topic):
                    kept[topic] = tables.open(topic, name)
                else:
                    homeless.add(topic)
            elif (table := tables.find(topic)) is not None and self._follows_while_off(table):
                kept[topic] = table
        return kept, homeless

    def _follows_while_off(self, table: TopicTable) -> bool:
        """Return whether a table without ``keep_latest`` takes messages; it refuses none."""
        if table.is_empty or table.state.missed:
            return False
        if self.room(table.topic).used >= _REPLICATED_SHARE:
            self.count_again()
        return self.room(table.topic).used < _REPLICATED_SHARE

    def note_missed(
        self,
        messages: Sequence[IncomingMessage],
        outcomes: Sequence[PutOutcome],
        kept: Container[NamespaceId] = (),
    ) -> None:
        """Note the first message that has passed a table by, as that lacked ``keep_latest``."""
        for each, outcome in zip(messages, outcomes, strict=True):
            table = None if each.parent in kept else self._tables.find(each.parent)
            if table and not table.state.missed and _is_in(each, outcome) and entries_of([each]):
                self._tables.note_off(table, each.received_at, each.header.content_id)

    def _entries(self, stored: Sequence[IncomingMessage]) -> list[TableEntry]:
        # The log completes a bare header if it has the same blob with another message.
        bare = [x.header.content_id for x in stored if x.blob is None and not x.excerpt]
        return entries_of(stored) + self._tables.logged(bare)

    def _append(self, table: TopicTable, entries: Sequence[TableEntry]) -> None:
        batch = self._tables.database.batch()
        batch.delete(layout.TABLES, table.key(rows.INTENT))
        added_bytes = table.append(self._tables.without_erased(table, entries), batch)
        beyond_bytes = max(0, table.waiting_bytes - WAITING_BYTES_MAX)
        table.excess_bytes = min(table.excess_bytes + added_bytes, beyond_bytes)
        if self._sizes is not None:
            self._sizes.update(
                {None: added_bytes, self._tables.account_of(table.topic): added_bytes}
            )
        if entries:
            self._tables.note_change(table)

    # Room.

    def count_again(self) -> None:
        """Take the sizes from the tables; reads no disk."""
        sizes = Counter[NamespaceId | None]()
        for table in self._tables:
            size_bytes = table.state.size_bytes + table.waiting_bytes
            sizes.update({None: size_bytes, self._tables.account_of(table.topic): size_bytes})
        self._sizes = sizes

    def room(self, topic: NamespaceId) -> TableRoom:
        """Return at least how full a topic's table is; reads no disk."""
        if self._sizes is None:
            self.count_again()
        tables, sizes = self._tables, self._sizes or Counter()
        all_bytes = tables.config.max_storage_bytes * STORE_PERCENT // 100
        own, quota = sizes[tables.account_of(topic)], tables.quota_of(topic)
        share = (all_bytes - sizes[None] + own) // 2
        setting = "its quota_bytes" if quota < share else "store.max_storage_bytes"
        used = max(own / max(1, quota), sizes[None] / max(1, all_bytes))
        return TableRoom(own, min(quota, share), setting, used)

    def why_full(self, topic: NamespaceId) -> str:
        """Explain why a table refuses new keys; empty if it does not. Reads no disk."""
        if not self._tables.rules.name_if_kept(topic):
            return ""
        if not self._tables.has_room_for(topic):
            return TOO_MANY
        return _why(room) if (room := self.room(topic)).is_full else ""

    def _exact_room(self, table: TopicTable, more_bytes: int, now_ms: int) -> TableRoom:
        """Return the room, exactly if so many more bytes may fill it."""
        room = self.room(table.topic)
        if room.size_bytes + more_bytes < room.limit_bytes:
            return room
        self.count_again()
        if (room := self.room(table.topic)).size_bytes + more_bytes < room.limit_bytes:
            return room
        self._tables.fold(table, now_ms)
        for _ in range(_CUTS_WHEN_FULL):
            if not self._tables.cut(table, now_ms):
                break
        if table.is_trim_due(now_ms, is_full=True):
            self._tables.trim(table, now_ms)
        self.count_again()
        return self.room(table.topic)

    def _refused(
        self, kept: dict[NamespaceId, TopicTable], messages: Sequence[IncomingMessage], now_ms: int
    ) -> dict[int, PutOutcome]:
        """Return the outcomes of the messages for which their tables have no room, by position."""
        refused: dict[int, PutOutcome] = {}
        for topic, table in kept.items():
            if self._tables.rules.name_if_kept(topic):
                own = {at: each for at, each in enumerate(messages) if each.parent == topic}
                refused |= self._refused_by(table, own, now_ms)
        return refused

    def _refused_by(
        self, table: TopicTable, messages: dict[int, IncomingMessage], now_ms: int
    ) -> dict[int, PutOutcome]:
        sizes = list(map(_most_bytes, messages.values()))
        room = self._exact_room(table, sum(sizes), now_ms)
        # The earlier messages of a put are only estimated, so no refusal is final that they cause.
        was_full = is_certain = room.is_full
        refused: dict[int, PutOutcome] = {}
        stopped: dict[tuple[int, NamespaceId], PutOutcome] = {}
        for (at, message), size_bytes in zip(messages.items(), sizes, strict=True):
            run = message.request, message.header.namespace_id
            records = _records_of(message) if room.is_full else []
            fits = not room.is_full or _fits(table, message, records, room)
            if not fits and is_certain and message.request:
                refused[at] = PutOutcome.TABLE_FULL
                stopped.setdefault(run, PutOutcome.LOST_SLOT)
            elif not fits or run in stopped:  # a later message of the lane would leave a hole
                refused[at] = stopped.setdefault(run, PutOutcome.FULL)
            elif not was_full:
                room = room._replace(size_bytes=room.size_bytes + size_bytes)
            if fits and any(is_deletion for _, _, _, is_deletion in records):
                is_certain = False  # it may make room for the next ones
        return refused


def _is_in(message: IncomingMessage, outcome: PutOutcome) -> bool:
    """Return whether the log has a message, in its slot or as a displaced one."""
    if outcome is PutOutcome.LOST_SLOT:
        return isinstance(message, PeerMessage)
    return outcome in {PutOutcome.STORED, PutOutcome.DUPLICATE}


def _most_bytes(message: IncomingMessage) -> int:
    records = stated_records(message.header, message.blob, message.excerpt)
    return len(message.blob or message.excerpt) + rows.KEY_BYTES * records


def _records_of(message: IncomingMessage) -> list[KeyedRecord]:
    content = Excerpt.decode(message.header, message.excerpt) if message.excerpt else message.blob
    return keyed_records(content or b"")


def _fits(
    table: TopicTable, message: IncomingMessage, records: Sequence[KeyedRecord], room: TableRoom
) -> bool:
    """Return whether a full table takes a message with some records."""
    if message.replicated and room.used < _REPLICATED_SHARE:
        return True
    found = table.get_many(rows.KEYS, [key_hash(table.topic, each[1]) for each in records])
    for (_, _, _, is_deletion), row in zip(records, found, strict=True):
        is_known = bool(row and KeyRow.decode(row).slots)
        if is_deletion and not (is_known or room.used < _DELETIONS_SHARE):
            return False
        if not is_deletion and not (is_known and room.used < _CHANGES_SHARE):
            return False
    return True


def _why(room: TableRoom) -> str:
    return (
        f"the topic's table is full: it has {room.size_bytes:,} of {room.limit_bytes:,} bytes; "
        f"delete keys, or raise {room.setting}"
    )
