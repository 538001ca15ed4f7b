"""Apply a changed time to live to the messages that are already stored.

A message's expiry is in its rows and selects its slice, so each affected message is moved: before
the store is served, or in steps between which it is. Every batch moves whole messages: after a
crash the store is consistent, and the next opening continues.

A longer TTL reaches every message. A shorter one reaches those stored under the recorded TTL. The
rest were given a longer life on purpose (``archive restore``, ``store import``), or have no
recorded TTL, and must not be deleted on a guess.
"""

from collections.abc import Callable, Iterator, Mapping
from itertools import groupby
from struct import Struct
from typing import Final, NamedTuple

from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus import constants as c
from luxrelay.errors import StoreError
from luxrelay.node.store import layout
from luxrelay.node.store.config import RelayStoreConfig
from luxrelay.node.store.layout import BlobLocation, MessageRow
from luxrelay.node.store.ledger import Ledger
from luxrelay.node.store.rocks import Database
from luxrelay.node.store.slices import Slice, expiry_of
from luxrelay.node.store.topic_rows import read_names
from luxrelay.node.store.topic_rules import TopicRules
from luxrelay.node.store.writing.rows import Rows

_KEY: Final = b"ttl"
_RECORD: Final = Struct(">Q?")
"""The longest TTL that a message may have from a configuration, and whether all have that one."""
_TOPICS_KEY: Final = b"ttl-topics"
_TOPIC: Final = Struct(">20sQ")
"""The longest TTL of a namespace that has its own; any number of these follow."""
_RULES_KEY: Final = b"ttl-rules"
"""The rules are recorded in place of their topics, which come and go while the store is served."""


class TtlProgress(NamedTuple):
    """The progress of a change of time to live; reported before each slice and at the end."""

    messages: int
    changed: int
    kept: int
    """Messages that keep a later expiry than the configuration gives."""
    finished: bool


TtlReport = Callable[[TtlProgress], object]


class RecordedTtls(NamedTuple):
    """The times to live under which the stored messages got their expiry."""

    topics: Mapping[NamespaceId, int]
    others_ms: int
    """0 if the store has no record."""
    finished: bool
    """False if a change was interrupted; the times are then the longer of old and new."""

    def ttl_ms_of(self, topic: NamespaceId) -> int:
        """Return that of a topic."""
        return self.topics.get(topic, self.others_ms)


def recorded_ttls(database: Database, names: Mapping[NamespaceId, str]) -> RecordedTtls:
    """Return what the last start has applied, to the topics with these names."""
    record = database.get(layout.META, _KEY) or b""
    default_ms, finished = _RECORD.unpack(record) if len(record) == _RECORD.size else (0, False)
    topics = database.get(layout.META, _TOPICS_KEY) or b""
    own = {} if len(topics) % _TOPIC.size else dict(_TOPIC.iter_unpack(topics))
    rules = TopicRules.decode(database.get(layout.META, _RULES_KEY) or b"")
    others_ms = max(default_ms, rules.longest_ttl_ms)
    return RecordedTtls(rules.ttls_of(names, default_ms) | own, others_ms, finished)


def apply_ttl(database: Database, config: RelayStoreConfig, now_ms: int, report: TtlReport) -> None:
    """Give stored messages the expiry that ``config`` gives new ones; no work if it is unchanged.

    Raises:
        StoreError: ``store.corrupt`` or ``store.io``.

    """
    if (change := begin_change(database, config)) is None:
        return
    ledger = Ledger.load(database, config)
    mover = Mover(database, config, ledger, now_ms, longest_ms=change.longest.ttl_ms_of)
    total = ledger.messages
    for source in ledger.slices.live:
        report(TtlProgress(total, mover.moved, mover.kept, finished=False))
        for _ in mover.steps(source, lambda _: True):
            pass
    ledger.slices.live = ()  # or the files of a dropped one stay until this is collected
    finish_change(database, config)
    report(TtlProgress(total, mover.moved, mover.kept, finished=True))


class TtlChange(NamedTuple):
    """A change that has yet to reach the stored messages."""

    before: RecordedTtls
    longest: RecordedTtls


def begin_change(database: Database, config: RelayStoreConfig) -> TtlChange | None:
    """Record that messages may have the old or the new times; return None if these are equal."""
    before = recorded_ttls(database, read_names(database))
    longest = RecordedTtls(
        {
            name: max(before.ttl_ms_of(name), config.ttl_ms_of(name))
            for name in {*before.topics, *config.namespace_ttls}
        },
        max(before.others_ms, config.unnamed_ttl_ms()),
        finished=False,
    )
    unchanged = all(before.ttl_ms_of(name) == config.ttl_ms_of(name) for name in longest.topics)
    if before.finished and unchanged and before.others_ms == config.unnamed_ttl_ms():
        finish_change(database, config)
        return None
    _record(database, longest.others_ms, longest.topics, b"", finished=False)
    return TtlChange(before, longest)


def finish_change(database: Database, config: RelayStoreConfig) -> None:
    """Record that all messages have the times of a configuration."""
    rules = config.topic_rules
    ruled = rules.ttls_of(read_names(database), config.cold_store_ttl_ms)
    own = {x: each for x, each in config.namespace_ttls.items() if ruled.get(x) != each}
    _record(database, config.cold_store_ttl_ms, own, rules.encode(), finished=True)


def _record(
    database: Database,
    ttl_ms: int,
    topics: Mapping[NamespaceId, int],
    rules: bytes,
    *,
    finished: bool,
) -> None:
    rows = {
        _KEY: _RECORD.pack(ttl_ms, finished),
        _TOPICS_KEY: b"".join(_TOPIC.pack(*each) for each in sorted(topics.items())),
        _RULES_KEY: rules,
    }
    if all((database.get(layout.META, key) or b"") == value for key, value in rows.items()):
        return
    batch = database.batch()
    for key, value in rows.items():
        batch.put(layout.META, key, value)
    database.write(batch)
    database.sync()


class Mover:
    """Moves messages to the slices of their new expiry, in batches of the store's usual size.

    Args:
        database: The store's.
        config: Has the new times to live.
        ledger: That database's ledger; nobody else may use either during a step.
        now_ms: Wall clock.
        longest_ms: The longest time that a configuration may have given a topic's messages.
        doomed: For some topics, the timestamp before which their messages expire now.

    """

    def __init__(
        self,
        database: Database,
        config: RelayStoreConfig,
        ledger: Ledger,
        now_ms: int,
        *,
        longest_ms: Callable[[NamespaceId], int] = lambda _: 0,
        doomed: Mapping[NamespaceId, int] | None = None,
    ) -> None:
        self._database = database
        self._config = config
        self._longest_ms = longest_ms
        self._doomed = doomed or {}
        self._now_ms = now_ms
        self.ledger = ledger
        self.moved = 0
        self.kept = 0
        self._begin()

    def steps(self, source: Slice, concerns: Callable[[NamespaceId], bool]) -> Iterator[None]:
        """Move what some topics have in a slice, and drop it if nothing is left.

        It yields with nothing under way, so the store may change before the next step.
        """
        room = self._config.batch_messages_max
        for lane in [x for x in source.shares if concerns(self.ledger.head(x).parent)]:
            start: bytes = lane
            while start:
                if source not in self.ledger.slices.live:
                    return
                start, room = self._move_lane(source, lane, start, room)
                if start or not room:
                    self._commit()
                    room = self._config.batch_messages_max
                    yield
                    self._begin()
        self._commit()
        if source in self.ledger.slices.live:
            self._finish(source)
        if room < self._config.batch_messages_max:
            yield
            self._begin()

    def _move_lane(self, source: Slice, lane: bytes, start: bytes, room: int) -> tuple[bytes, int]:
        """Look at up to ``room`` slots; return where to go on, if anywhere, and the room left."""
        found = source.table.scan(start, layout.after(lane), layout.HEADERS)
        for slot, candidates in groupby(found, lambda each: each[0][: layout.SLOT_BYTES]):
            if not room or self._size_bytes >= self._config.batch_bytes_max:
                return slot, 0
            self._slots[slot] = {
                ContentId(key[layout.SLOT_BYTES :]): self._move(source, key, value)
                for key, value in candidates
            }
            room -= 1
        return b"", room

    def _finish(self, source: Slice) -> None:
        self._move_thinned(source)
        self._commit()
        if not source.messages and not source.last_thinned():
            self._batch.delete(layout.META, layout.slice_key(source.number))
            self._commit()
            self._database.sync()  # no crash may leave the row of a slice without its table
            self.ledger.slices.retire(source)
            self.ledger.slices.drop(source)

    def _parent(self, key: bytes) -> NamespaceId:
        return self.ledger.head(layout.split_slot(key)[0]).parent

    def _expiry(self, parent: NamespaceId, row: MessageRow) -> int:
        if row.timestamp < self._doomed.get(parent, 0):
            return min(row.expires_at, self._now_ms)
        if row.expires_at > min(row.received_at, row.timestamp) + self._longest_ms(parent):
            return row.expires_at
        # What is overdue expires now: its true expiries would need a slice for each past span.
        wanted = expiry_of(self._config, parent, row.received_at, row.timestamp)
        return wanted if wanted > self._now_ms else min(row.expires_at, self._now_ms)

    def _move(self, source: Slice, key: bytes, value: bytes) -> bytes:
        """Return the message's row as it will be."""
        old, parent = layout.decode_row(value), self._parent(key)
        new = old._replace(expires_at=self._expiry(parent, old))
        wanted = expiry_of(self._config, parent, old.received_at, old.timestamp)
        self.kept += new.expires_at > max(wanted, self._now_ms)
        if new.expires_at == old.expires_at:
            return value
        slot, content = key[: layout.SLOT_BYTES], ContentId(key[layout.SLOT_BYTES :])
        target, rows = self.ledger.slices.take(new.expires_at), self._rows
        value, charge = layout.encode_row(new), layout.charge_bytes(old)
        self._unheld += rows.remove(source, slot, content, old, charge)
        part = rows.part(target, slot)
        part.count(layout.split_slot(slot)[1], charge, new.expires_at, new.sender)
        rows.add(part, slot, content, new, value)
        if old.place is BlobLocation.APART:
            rows.add_blob(target, key, old.commitment, _read(source, layout.BLOBS, old.commitment))
        if old.sidecar_len:
            rows.add_sidecar(target, key, _read(source, layout.SIDECARS, key))
        self._size_bytes += charge
        self.moved += 1
        return value

    def _move_thinned(self, source: Slice) -> None:
        """Keep the mark of a thinned slot as long as the next message, or it would become a gap."""
        until, target = b"", source
        for slot, digest in source.table.scan(b"", b"", layout.THINNED):
            if slot >= until:
                end = layout.after(slot[: c.NAMESPACE_BYTES])
                until, value = next(self.ledger.slices.scan(layout.HEADERS, slot, end), (end, b""))
                row = layout.decode_row(value) if value else None
                expiry = self._expiry(self._parent(slot), row) if row else source.first_ms
                target = self.ledger.slices.take(expiry)
            if target is not source:
                self._batch.delete_rows(source.table, [layout.THINNED + slot])
                self._batch.put_rows(target.table, [(layout.THINNED + slot, digest)])
                self._size_bytes += len(slot) + len(digest)
                self._commit_if_full()

    def _begin(self) -> None:
        self._batch = self._database.batch()
        self._rows = Rows(self.ledger.slices, self._batch, self.ledger.states)
        self._slots: dict[bytes, dict[ContentId, bytes]] = {}
        self._size_bytes = 0
        self._unheld = 0

    def _commit_if_full(self) -> None:
        config = self._config
        many = len(self._slots) >= config.batch_messages_max
        if many or self._size_bytes >= config.batch_bytes_max:
            self._commit()

    def _commit(self) -> None:
        self._rows.finish(self._slots)
        if len(self._batch):
            self._database.write(self._batch)
            with self.ledger.lock:
                self._rows.publish(self.ledger.tree)
                self.ledger.held -= self._unheld
            for slot in self._slots:
                self.ledger.hot.drop(layout.slot_name(slot))
        self._begin()


def _read(source: Slice, kind: bytes, key: bytes) -> bytes:
    value = source.get(kind, key)
    if value is None:
        raise StoreError("a blob or sidecar is missing", where=key.hex(), code="store.corrupt")
    return value
