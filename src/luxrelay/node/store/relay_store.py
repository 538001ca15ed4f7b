"""`RelayStore`: the interface to the messages that a relay stores.

Any thread may call any method; writes are serialised. The read-only methods are in `reading`.

Source: LP-6421; ADR 0006; docs/explanation/store.md.
"""

import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from hashlib import sha3_256
from itertools import compress, islice
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from luxrelay.bus import ContentId, MsgHeader, NamespaceId
from luxrelay.bus import constants as c
from luxrelay.bus.answers import DisplacedLoss
from luxrelay.bus.erasure.orders import Erasures
from luxrelay.bus.finality import FinalityRow
from luxrelay.bus.proofs.merkle import MerkleTree
from luxrelay.bus.rules.slots import Equivocation
from luxrelay.bus.seq_ranges import SeqRanges
from luxrelay.errors import StoreArgumentError, StoreError
from luxrelay.node.store import layout
from luxrelay.node.store.config import Durability, RelayStoreConfig, with_names
from luxrelay.node.store.displaced.reading import DisplacedMessages
from luxrelay.node.store.displaced.rows import Displacement
from luxrelay.node.store.documents import Documents
from luxrelay.node.store.durability import copies, high_water, trees
from luxrelay.node.store.durability.damage import DamageRecord
from luxrelay.node.store.durability.folder import DATABASE, Folder
from luxrelay.node.store.durability.high_water import HighWaterMark, HighWaterWriter, Loss
from luxrelay.node.store.durability.recovery import Recovery
from luxrelay.node.store.durability.reserve import Reserve
from luxrelay.node.store.durability.sync import Durable, PutReceipt
from luxrelay.node.store.erasure.eraser import StoreEraser
from luxrelay.node.store.horizons import DeletedMark, Horizons
from luxrelay.node.store.hot_cache import HitRate
from luxrelay.node.store.ledger import Ledger, read_state
from luxrelay.node.store.locks import CallBarrier
from luxrelay.node.store.maintenance import audit, ttl
from luxrelay.node.store.maintenance.beside_writer import open_beside_writer
from luxrelay.node.store.maintenance.pack_rows import STEPS_AT_OPENING, count_some
from luxrelay.node.store.maintenance.room import make_room
from luxrelay.node.store.maintenance.scrub import Scrub
from luxrelay.node.store.maintenance.topic_changes import TopicChanges
from luxrelay.node.store.maintenance.topic_index import complete_topic_index
from luxrelay.node.store.maintenance.upgrade import open_for_reading, open_for_writing
from luxrelay.node.store.messages import IncomingMessage, PutOutcome, StoredMessage, require_ms
from luxrelay.node.store.namespaces import NamespaceState, check_names
from luxrelay.node.store.queues import QueueReleases
from luxrelay.node.store.quotas import Lack
from luxrelay.node.store.reading.deliveries import DeliveryRecords
from luxrelay.node.store.reading.following import FollowerReads
from luxrelay.node.store.reading.store_reading import StoreReading
from luxrelay.node.store.retention import Collector, CycleStats
from luxrelay.node.store.rocks import Database
from luxrelay.node.store.routes import LaneRoute, Provenance
from luxrelay.node.store.sealing.records import SealRecords
from luxrelay.node.store.stats import StoreStats
from luxrelay.node.store.tables.intake import TableIntake
from luxrelay.node.store.tables.tables import TopicTables
from luxrelay.node.store.topic_rows import TopicRows, read_names
from luxrelay.node.store.writing.batch import new_row
from luxrelay.node.store.writing.eviction import IsRetried
from luxrelay.node.store.writing.writer import StoreWriter


class RelayStore(StoreReading):
    """Stores messages by namespace and sequence, with the indexes to find and expire them."""

    def __init__(
        self,
        folder: Folder,
        database: Database,
        config: RelayStoreConfig,
        *,
        now_ms: int,
        high_water_mark: HighWaterMark | Loss | None = None,
        read_only: bool = False,
        apply_ttl: ttl.TtlReport | None = None,
    ) -> None:
        """Serve an open database; use `open` or `open_read_only`."""
        config, ruled = with_names(config, lambda: read_names(database))
        self.config = config
        self._folder = folder
        self._database = database
        self.cursor_key = sha3_256(b"cursors" + database.identity()).digest()
        """Authenticates cursors; derived from RocksDB's random identity, so it survives a
        restart."""
        self._opened_at = now_ms
        self._read_only = read_only
        self._damage = DamageRecord(folder.path, read_only=read_only)
        self._gate = CallBarrier(self._damage.note)
        self.scrub = Scrub(database, self._gate, self._damage)
        """The background check for damage; it advances only when its ``step`` is called."""
        sequence = database.sequence()  # read it first: further writes would hide a loss
        if not read_only:
            complete_topic_index(database)
        if apply_ttl is not None:
            ttl.apply_ttl(database, config, now_ms, apply_ttl)
        self.queues = QueueReleases()
        self._attach(self._take_trees())
        self.loss = high_water.compare(high_water_mark, sequence, self._ledger)
        """The data loss that was detected when the store was opened; None if there was none."""
        self._has_gone_back = self.loss is not None or copies.is_copy(folder.path)
        self._has_written = not database.failed
        """False until a store that was opened on a full disk has been opened again."""
        if not read_only:
            self._complete_tables()
        self._save_absence(self._horizons.unsaved_return())
        self.documents = Documents(database, self._gate)
        self.tables = self._open_tables()
        self.table_intake = TableIntake(self.tables)
        self._deliveries = DeliveryRecords(
            database, self._gate, config, lambda: self._ledger, self._read_row
        )
        self._seals = SealRecords(self._gate, lambda: (self._ledger, self._writer))
        self.losers = DisplacedMessages(
            database, self._gate, lambda: self._ledger.displaced, now_ms
        )
        self._reserve = Reserve(folder.path)
        self._recovery = Recovery(
            database,
            self._gate,
            self._reserve,
            release=self._release,
            attach=self._attach_again,
            complete=self._complete_after_reopening,
        )
        self.reopened = self._recovery.reopened
        """Notified when the database was opened again after a failed write."""

        self._topics = TopicChanges(database, self._gate, config, ruled, lambda: self._ledger)

        def note_names(names: Mapping[NamespaceId, str], gone: Sequence[NamespaceId]) -> None:
            self._topics.ruled.update(names, gone)
            self._ledger.holds.note_names(names, gone)

        self.topic_rows = TopicRows(
            database, self._gate, self._recovery, lambda: self._durable, note_names
        )
        self._following = FollowerReads(database, self._gate, lambda: self._ledger)
        self._high_water_writer = None if read_only else self._start_high_water_writer()
        self._rate = HitRate()
        self._rate_lock = threading.Lock()
        self._deleting = threading.Lock()
        """Keeps `expire` from dropping a table that is being rewritten."""
        self.eraser = StoreEraser(
            self._gate, lambda: (self._ledger, self._writer), self._deleting, self.tables
        )

    def _open_tables(self) -> TopicTables:
        return TopicTables(
            self._database,
            self._gate,
            self.config,
            lambda: (self._ledger, self._writer.erasures),
            opening=self.cursor_key + layout.u64(self._opened_at),
            read_only=self._read_only,
        )

    def _take_trees(self) -> Mapping[int, MerkleTree]:
        """Return the trees that the last closing has saved; a write would outdate their file."""
        found = trees.kept(self._folder.path, self._database)
        if not self._read_only:
            trees.forget(self._folder.path)
        return found

    def _complete_tables(self) -> None:
        """Build what a store may lack beside its messages."""
        self._index_letters()
        has_heads = bool(self._ledger.states or self._ledger.forgotten)
        with suppress(StoreError):  # the marks alone then say what was forgotten
            self._horizons.begin_list(
                self._database, has_heads=has_heads, has_gone_back=self._has_gone_back
            )
        with suppress(StoreError):  # the node takes the remaining steps
            for _ in range(STEPS_AT_OPENING):
                count_some(self._ledger.slices)

    @property
    def gone_back_ms(self) -> int:
        """When the store was opened, if it was then a copy or had lost data; otherwise 0."""
        return self._horizons.opened_ms if self._has_gone_back else 0

    def _index_letters(self) -> None:
        """Build the index for erasures, unless the disk refuses writes: reads do not need it."""
        try:
            self._writer.letters.complete()
        except StoreError:
            if not self._database.failed:
                raise

    def _complete_after_reopening(self) -> None:
        with self._gate.passage(), self._writer.lock:
            if self._has_written:
                self._index_letters()
                return
            self._complete_tables()
            unsaved = self._horizons.unsaved_return()
        self._save_absence(unsaved)
        self._has_written = not self._database.failed

    def _count_records(self) -> bool:
        """Take a step of `count_some`; return False if none was left."""
        with self._gate.passage(), self._writer.lock:
            return count_some(self._ledger.slices)

    def _start_high_water_writer(self) -> HighWaterWriter:
        interval_s = self.config.high_water_interval_ms / 1000
        return HighWaterWriter(
            self._folder.path, interval_s, self._take_high_water, self._sync_high_water
        )

    def _take_high_water(self) -> HighWaterMark:
        with self._gate.passage(), self._writer.lock:
            return self._writer.recent.high_water_mark(self._database.sequence(), self._ledger)

    def _sync_high_water(self) -> None:
        """Sync what a mark records, where nothing else does; or it would report a loss."""
        if self.config.durability is Durability.OS or self.topic_rows.unsynced or self.tables:
            with self._gate.passage():
                self._durable.sync()

    def _touch(self) -> None:
        if self._high_water_writer is not None:
            self._high_water_writer.touch()

    def _release(self) -> None:
        """Stop all background work on the database."""
        self._durable.abandon()

    def _attach_again(self) -> None:
        self._attach()
        self.tables.load()
        self._seals.begin_pending()  # any later, and a message could be stored without a run

    def _attach(self, found: Mapping[int, MerkleTree] | None = None) -> None:
        """Rebuild the in-memory state from the database, keeping the counters."""
        before: StoreWriter | None = getattr(self, "_writer", None)
        read_only = self._read_only or self._database.failed
        # Its readers go on from there.
        revision = 0 if before is None else self._ledger.displaced.revision
        ledger = Ledger.load(
            self._database,
            self.config,
            trees=found,
            read_only=read_only,
            displaced_revision=revision,
        )
        former: Ledger | None = getattr(self, "_ledger", None)
        self._ledger = ledger
        if former is not None:
            # It lasts until the garbage collector runs, and would keep a dropped slice's files.
            former.slices.live = ()
        self._ledger.horizons.opened_ms = self._opened_at
        arrivals = (each.arrived_ms for each in self._ledger.states.values())
        self._ledger.horizons.last_arrival_ms = max(arrivals, default=0)
        interval_s = self.config.group_interval_ms / 1000
        self._durable = Durable(self._database, self.config.durability, interval_s)
        self._writer = StoreWriter(
            self._database, self._ledger, self.config, self._durable, self.queues
        )
        self._writer.read_only = self._read_only
        if before is None:
            self._collector = Collector(self._writer, self.config)
        else:
            self._writer.take_over_from(before)
            self._collector.serve(self._writer)
        self._horizons.forgotten.erasures = self._writer.erasures

    @classmethod
    def open(
        cls,
        path: Path,
        config: RelayStoreConfig | None = None,
        *,
        now_ms: int,
        now: float | None = None,
        apply_ttl: ttl.TtlReport | None = None,
    ) -> RelayStore:
        """Return the store in ``path``, created when the folder is missing or empty.

        Args:
            path: A folder used only by this store.
            config: Limits and options; None for the defaults.
            now_ms: Wall clock, Unix milliseconds.
            now: Monotonic seconds, read together with ``now_ms``, so that a clock jump before the
                first deletion cycle is detected. With None, detection starts at the first cycle.
            apply_ttl: If given, a changed TTL is applied to stored messages, and this is called
                with the progress. Only the store's owner may pass it: a tool must not shorten their
                life.

        Raises:
            StoreError: ``store.foreign``, ``store.version``, ``store.locked``, ``store.corrupt`` or
                ``store.io``. A foreign or locked folder is left unchanged.
            StoreArgumentError: ``now_ms`` looks like seconds (P8).

        """
        require_ms("now_ms", now_ms)
        config = config or RelayStoreConfig()
        high_water_mark = high_water.read(Path(path))
        folder, database = open_for_writing(Path(path), config)
        return cls._serve(
            folder, database, config, now_ms, high_water_mark, now=now, apply_ttl=apply_ttl
        )

    @classmethod
    def open_read_only(
        cls, path: Path, config: RelayStoreConfig | None = None, *, now_ms: int
    ) -> RelayStore:
        """Return a snapshot of the store in ``path``, even while a node is running on it.

        For tools: all reads work, writes raise StoreArgumentError, the node's later writes are not
        visible, and nothing in the folder changes.

        Raises:
            StoreError: ``store.foreign``, ``store.version`` (an older layout is upgraded by opening
                it for writing), ``store.corrupt``, ``store.io``, or ``store.locked`` when the node
                replaces files faster than they can be opened.
            StoreArgumentError: ``now_ms`` looks like seconds (P8).

        """
        require_ms("now_ms", now_ms)
        config = replace(config or RelayStoreConfig(), durability=Durability.OS)

        def attempt() -> RelayStore:
            high_water_mark = high_water.read(Path(path))
            folder, database = open_for_reading(Path(path), config)
            return cls._serve(folder, database, config, now_ms, high_water_mark, read_only=True)

        return open_beside_writer(Path(path) / DATABASE, attempt)

    @classmethod
    def _serve(
        cls,
        folder: Folder,
        database: Database,
        config: RelayStoreConfig,
        now_ms: int,
        high_water_mark: HighWaterMark | Loss | None,
        *,
        now: float | None = None,
        **how: Any,
    ) -> Self:
        try:
            store = cls(
                folder, database, config, now_ms=now_ms, high_water_mark=high_water_mark, **how
            )
            if now is not None:
                store._collector.compare_from(now_ms, now)
        except BaseException:
            database.close()
            folder.release()
            raise
        return store

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def put_many(self, messages: Sequence[IncomingMessage], now_ms: int) -> list[PutOutcome]:
        """Store messages; on return, every STORED or DUPLICATE one is durable.

        Messages are written in atomic batches of at most batch_messages_max and batch_bytes_max, so
        a message has all its rows or none. With durability ``os`` a batch has only reached the
        operating system. With ``group``, as with ``fsync``, the call syncs all writes made so far.

        Args:
            messages: Validated messages in any order; one batch is far cheaper than many.
            now_ms: Wall clock, Unix milliseconds.

        Returns:
            One outcome a message, in order.

        Raises:
            StoreError: ``store.io`` or ``store.closed``. Acknowledge nothing, although earlier
                batches may have been stored; putting them again is harmless.
            StoreArgumentError: ``now_ms`` looks like seconds (P8).

        Source: LP-6421 §3.2; P3, P9, P14, P27, J11.

        """
        return self._put_routed(messages, now_ms, None)

    def _put_routed(
        self,
        messages: Sequence[IncomingMessage],
        now_ms: int,
        provenance: Provenance | None,
        before_sync: Callable[[Sequence[PutOutcome]], None] | None = None,
    ) -> list[PutOutcome]:
        """Do as `put_many` does, and count the lanes against a member of a consortium.

        ``before_sync`` is given the outcomes while they are not yet durable.
        """
        require_ms("now_ms", now_ms)
        self._recovery.try_again()
        with self._gate.passage():
            if self.tables.in_use:
                put = partial(self._writer.put, now_ms=now_ms, provenance=provenance)
                outcomes = self.table_intake.put(messages, now_ms, put)
            else:
                outcomes = self._writer.put(messages, now_ms, provenance)
                if self.tables.in_use:  # the first table has begun to read the log meanwhile
                    self.table_intake.note_missed(messages, outcomes)
            if before_sync is not None:
                before_sync(outcomes)
            self._make_durable()
        return outcomes

    def _note_routes(self, routes: Mapping[NamespaceId, LaneRoute]) -> None:
        """Add routes by which stored lanes could have come too; raises `StoreError`."""
        with self._gate.passage():
            self._writer.note_routes(routes)

    def sync_messages(self, content_ids: Sequence[ContentId], now_ms: int) -> list[int]:
        """Return the positions of those messages that are whole, once they are on the disk.

        A row can be read before it is synced, and with durability ``os`` nothing else syncs it. A
        displaced message counts, because it is replicated and delivered too.

        Raises:
            StoreError: ``store.io``, ``store.corrupt`` or ``store.closed``.

        """
        with self._gate.passage():
            whole = [
                at
                for at, each in enumerate(content_ids)
                if self._is_whole(each, now_ms) or self.keeps_loser(each, now_ms)
            ]
            if whole:
                with self._writer.lock:  # a batch is counted only after it has become readable
                    ticket = self._durable.ticket()
                self._durable.sync_up_to(ticket)
        return whole

    def keep_losers(self, messages: Sequence[IncomingMessage], now_ms: int) -> list[bool]:
        """Durably keep as displaced the messages whose outcome was LOST_SLOT.

        Returns for each whether anything of it was new, and raises what `put_many` raises.
        """
        self._recovery.try_again()
        with self._gate.passage():
            kept = self._writer.keep_losers(messages, now_ms)
            self.table_intake.add_displaced(list(compress(messages, kept)))
            self._make_durable()
        return kept

    def keeps_loser(self, content_id: ContentId, now_ms: int) -> bool:
        """Return True when a content has lost its slot and is kept with its blob and sidecar."""
        return (entry := self.losers.entry(content_id, now_ms)) is not None and entry.whole

    def record_losses(self, losses: Sequence[DisplacedLoss]) -> list[bool]:
        """Durably record displaced messages that a peer has dropped; return which are new."""
        self._recovery.try_again()
        with self._gate.passage():
            new = self._writer.record_losses(losses)
            self._make_durable()
        return new

    @property
    def erasures(self) -> Erasures:
        """The enforced erasure orders."""
        return self._writer.erasures

    def is_erased(self, header: MsgHeader, parent: NamespaceId) -> bool:
        """Return whether an enforced erasure order covers a message; reads no disk."""
        return self._writer.is_erased(header, parent, None)

    def why_full(self, message: IncomingMessage) -> str:
        """Explain which limit made a message FULL, with the numbers."""
        of_table = self.table_intake.why_full(message.parent)
        return of_table or self._ledger.why_full(*self._demand(message))

    def never_fits(self, message: IncomingMessage) -> bool:
        """Return whether a message is FULL by its size alone, so that waiting does not help."""
        return self._ledger.never_fits(*self._demand(message))

    def _demand(self, message: IncomingMessage) -> tuple[NamespaceId, NamespaceId, int]:
        row = new_row(message, 0, self.config.inline_blob_bytes_max)
        return message.header.namespace_id, message.parent, layout.charge_bytes(row)

    def put(self, messages: Sequence[IncomingMessage], now_ms: int) -> PutReceipt:
        """Store messages, and return a receipt that says when they are durable.

        Like `put_many` without the wait, for callers that continue meanwhile under durability
        ``group``. Acknowledge nothing before ``receipt.durable`` is True.

        Source: P3.
        """
        require_ms("now_ms", now_ms)
        self._recovery.try_again()
        with self._gate.passage():
            put = partial(self._writer.put, now_ms=now_ms)
            outcomes = self.table_intake.put(messages, now_ms, put)
            self._touch()
            return PutReceipt(outcomes, self._durable, self._durable.ticket())

    def skip_to(self, namespace_id: NamespaceId, parent: NamespaceId, seq: int) -> None:
        """Durably stop expecting messages up to ``seq``; this may advance the contiguous head.

        Readers are told that they have expired, so call it only with proof of that.

        Raises:
            StoreError: ``store.io`` or ``store.closed``.

        Source: P25.

        """
        check_names(namespace_id, parent, where="skip_to")
        if not 0 < seq <= c.MAX_U64:
            raise StoreArgumentError("seq must be from 1 to 2^64-1", where="skip_to")
        self._recovery.try_again()
        with self._gate.passage():
            self._writer.skip_to(namespace_id, parent, seq)
            self._make_durable()

    def finished_jobs(self, lane: NamespaceId) -> SeqRanges:
        """Return the sequences of a lane that its queue's groups and the archive no longer need."""
        with self._gate.passage():
            return self._writer.finished_jobs(lane)

    def drop_retried(self, lane: NamespaceId, is_retried: IsRetried) -> None:
        """Delete a lane's first dead letters that are retried, if their room is running out.

        Raises:
            StoreError: ``store.io`` or ``store.closed``.

        """
        with self._gate.passage():
            self._writer.drop_retried(lane, is_retried)

    def close_finished_holes(self, lane: NamespaceId) -> None:
        """Stop expecting the jobs of a lane that peers have finished and no longer have.

        Raises:
            StoreError: ``store.io`` or ``store.closed``.

        """
        with self._gate.passage():
            self._writer.close_finished_holes(lane)

    def states(self) -> list[NamespaceState]:
        """Return the state of every known namespace, listed or not, for a backup."""
        with self._gate.passage():
            return [
                read_state(self._database, key, value)
                for family in (layout.NAMESPACES, layout.FORGOTTEN)
                for key, value in self._database.scan(family, b"", b"")
            ]

    def resume(self, states: Sequence[NamespaceState]) -> None:
        """Durably raise heads, floors and watermarks to those in a backup's ``states``.

        Raises:
            StoreError: ``store.io`` or ``store.closed``.

        """
        self._recovery.try_again()
        with self._gate.passage():
            self._writer.resume(states)
            self._make_durable()

    def apply_finality(
        self, rows: Sequence[FinalityRow], heads: Mapping[NamespaceId, int]
    ) -> list[FinalityRow]:
        """Durably apply finality states; a slot with a FINALIZED message keeps only that one.

        The slot's other candidates are deleted in the same batch, and later ones are not stored. A
        repeated statement changes nothing. A concurrent put waits for at most gc_chunk_size
        statements.

        Args:
            rows: The oracle's statements, oldest first.
            heads: The oracle's current highest finalized sequence for each namespace in ``rows``;
                `head` reports it from now on.

        Returns:
            The statements about messages that may still arrive; apply them again later. Until then
            their slots are unchanged.

        Raises:
            StoreError: ``store.io`` or ``store.closed``; repeating the call is harmless.

        Source: P40, J9.

        """
        self._recovery.try_again()
        with self._gate.passage():
            waiting = self._writer.apply_finality(rows, heads)
            self._make_durable()
        return waiting

    def set_watermark(self, namespace_id: NamespaceId, parent: NamespaceId, seq: int) -> None:
        """Durably record that an archive has read the namespace up to ``seq``.

        After the first call, an expired message is kept until the watermark passes it, but no
        longer than the retention window, and is served only to the archive (`NamespaceQuery.held`).
        This also applies to the namespace's lanes, each with its own watermark that starts at 0. A
        full quota or store still evicts unread messages, and counts them.

        Args:
            namespace_id: The namespace.
            parent: The namespace it is a lane of, or itself (J6).
            seq: The highest sequence read, 0 before the first; a lower one changes nothing.

        Raises:
            StoreError: ``store.io`` or ``store.closed``.

        Source: J8, P42.

        """
        self.set_watermarks([(namespace_id, parent, seq)])

    def set_watermarks(self, marks: Sequence[tuple[NamespaceId, NamespaceId, int]]) -> None:
        """Do `set_watermark` for many namespaces with one sync."""
        for namespace_id, parent, seq in marks:
            check_names(namespace_id, parent, where="set_watermark")
            if not 0 <= seq <= c.MAX_U64:
                raise StoreArgumentError("seq must be a u64", where="set_watermark")
        self._recovery.try_again()
        with self._gate.passage():
            for mark in marks:
                self._writer.hand_off(*mark)
            self._make_durable()

    def drop_watermark(self, namespace_id: NamespaceId) -> None:
        """Durably record that no archive reads the namespace; messages kept for it now expire.

        Source: J8.
        """
        self._recovery.try_again()
        with self._gate.passage():
            self._ledger.holds.change(self._database, (), [f"parent:{namespace_id.hex()}"], 0)
            state = self._ledger.find(namespace_id)
            if state is not None and state.watermark is not None:
                self._writer.hand_off(namespace_id, state.parent, None)
                self._make_durable()

    def set_holds(self, add: Sequence[str], drop: Sequence[str], now_ms: int) -> None:
        """Durably let the lanes of some topics, also of later ones, start with a watermark of 0.

        Args:
            add: Each ``all``, ``pattern:/fleet/**``, or ``parent:`` and a topic's id as hex.
            drop: Holds to end, with the watermarks that no other hold covers.
            now_ms: Wall clock, Unix milliseconds.

        Raises:
            StoreArgumentError: one is malformed, or there would be too many.
            StoreError: ``store.io`` or ``store.closed``.

        """
        self._recovery.try_again()
        with self._gate.passage():
            holds, states = self._ledger.holds, [*self._ledger.states.values()] if drop else []
            read = [x for x in states if x.watermark is not None and holds.covers(x.parent)]
            holds.change(self._database, add, drop, now_ms)
            if released := [state for state in read if not holds.covers(state.parent)]:
                for state in released:
                    self._writer.hand_off(state.namespace_id, state.parent, None)
                self._make_durable()

    def believes(self, now_ms: int, now: float) -> bool:
        """Return whether `expire` would trust this wall clock reading and delete by age."""
        return self._collector.believes(now_ms, now)

    def horizon_ms(self, topic: NamespaceId | None, now_ms: int) -> int:
        """Return the timestamp up to which a topic's lanes may be forgotten; reads no disk.

        A lane whose newest message is dated at or before it has no messages here, and has expired
        at the peers too. With None the answer holds for all topics that are not configured one by
        one. It is 0 while the wall clock is not trusted.
        """
        return self._ledger.horizons.horizon_ms(topic, now_ms) if self._trusts(now_ms) else 0

    def _deleted_marks(self, since_ms: int, now_ms: int) -> list[DeletedMark]:
        """Return `Horizons.deleted_since`, for a peer that has been away since a time."""
        with self._gate.passage():
            horizons, states = self._ledger.horizons, [*self._ledger.states.values()]
            return horizons.deleted_since(self._database, states, since_ms, now_ms)

    def _absence_ms(self, key: bytes) -> int:
        """Return a time that `_save_absence` has saved, or 0."""
        with self._gate.passage():
            value = self._database.get(layout.META, layout.ABSENCE_PREFIX + key)
        return layout.read_u64(value) if value else 0

    def _save_absence(self, times: Mapping[bytes, int]) -> None:
        """Save times of `Horizons` or of a peer, durably, if the disk allows."""
        if times and not self._read_only:
            with suppress(StoreError), self._gate.passage():
                batch = self._database.batch()
                for key, time_ms in times.items():
                    batch.put(layout.META, layout.ABSENCE_PREFIX + key, layout.u64(time_ms))
                self._database.write(batch)
                self._database.sync()

    @property
    def _horizons(self) -> Horizons:
        return self._ledger.horizons

    def _trusts(self, now_ms: int) -> bool:
        """Return whether the store may state a horizon at this wall clock reading."""
        return self.believes(now_ms, time.monotonic())

    def expire(self, now_ms: int, now: float | None = None, *, doubted: bool = False) -> CycleStats:
        """Run a deletion cycle: delete the expired messages, at most gc_batch_limit of them.

        A quota or store that was full since the last cycle is reduced to its low-water mark. A
        concurrent put waits for at most one chunk.

        Args:
            now_ms: Wall clock, Unix milliseconds.
            now: Monotonic seconds. If the wall clock has jumped against it since the last cycle,
                nothing is deleted by age. None trusts ``now_ms``, as a manual command does.
            doubted: Other clocks contradict the wall clock, so nothing is deleted by age.

        Source: retention document, "GC Cycle"; P12, P13, P14, P43.

        """
        require_ms("now_ms", now_ms)
        doubted = doubted or self._topics.is_moving  # what has expired may be about to live longer
        if not (doubted or self._read_only):
            self._drop_slices_with_reserve(now_ms, now)
        self._recovery.try_again()
        with self._gate.passage(), self._deleting:
            stats = self._collector.cycle(now_ms, now, doubted=doubted)
            if not stats.paused:
                self._writer.drop_displaced(now_ms)
            with self._writer.lock:
                self._ledger.runs.trim(None if stats.paused else now_ms)
            self._make_durable()  # it moves contiguous heads, which a power cut must not undo
            # Short-lived messages are deleted while still in memory, so no write buffer fills, and
            # one unflushed head would keep the write-ahead log of all of them.
            if self._database.file_bytes()[0] > self.config.wal_bound(self._ledger.size_bytes):
                with self._writer.lock:
                    self._database.flush()
            self._database.trim_cache(self._ledger.size_bytes)
        with self._gate.passage():
            self._ledger.runs.compact()
        return stats

    def _remove_expired_of(self, topics: Iterable[NamespaceId], now_ms: int) -> None:
        """Delete the expired messages of some topics, and of no other."""
        for topic in topics:
            removed = 1
            while removed:
                with self._gate.passage(), self._deleting:
                    removed = self._writer.remove_expired_of(
                        topic, now_ms, self.config.gc_chunk_size
                    )
                    self._make_durable()

    def _drop_slices_with_reserve(self, now_ms: int, now: float | None) -> None:
        """Drop the expired slices if the disk is too full for a whole cycle."""
        is_due = any(each.end_ms <= now_ms for each in self._ledger.slices.live)
        if is_due and self._reserve.is_needed():
            with self._reserve.lent():
                self._recovery.try_again()
                with self._gate.passage(), self._deleting:
                    self._collector.drop_slices(now_ms, now)

    def make_room(self, free_bytes: Callable[[], int], reserve_bytes: int) -> int:
        """Shrink the files if the volume is about to have less than ``reserve_bytes`` free.

        It also holds back the space that the next opening needs.

        Returns:
            How many messages were deleted: only those that all groups of a queue have finished.

        Raises:
            StoreError: ``store.io`` or ``store.closed``.

        """
        with self._gate.passage(), self._deleting:
            self._reserve.hold()
            parts = self._database, self._writer, self._ledger
            if removed := make_room(*parts, free_bytes=free_bytes, reserve_bytes=reserve_bytes):
                self._make_durable()
        return removed

    def verify(self) -> list[str]:
        """Return one line for each orphaned or missing row; empty if the store is consistent.

        Reads everything; puts wait meanwhile. Stops after findings_max lines.

        Source: P9.
        """
        with self._gate.passage(), self._writer.lock:
            found = audit.findings(self._database, self._ledger)
            return list(islice(found, self.config.findings_max))

    @property
    def damage(self) -> str:
        """The first sign of damage that any call has met, also before a restart; or empty."""
        return self._damage.text

    @property
    def write_error(self) -> str:
        """Why the store takes no writes, until a write or `recover` has reopened it; or empty."""
        return self._database.write_error

    @property
    def sync_under_way(self) -> object | None:
        """An object that stays the same while the disk works on one sync; reads no disk."""
        return self._durable.under_way

    def recover(self) -> None:
        """Reopen the store after a `write_error`, if there is room; raises `StoreError`."""
        self._recovery.try_again()

    def equivocations(self) -> list[Equivocation]:
        """Return the newest equivocations since `open`, with both headers as evidence (H17)."""
        with self._gate.passage(), self._writer.lock:
            return list(self._writer.evidence)

    @property
    def displaced_total(self) -> int:
        """The number of messages that have lost their slot since `open`, kept or not."""
        return self._writer.counters.displaced

    @property
    def evictions(self) -> tuple[int, tuple[Lack, NamespaceId] | None]:
        """Messages evicted since `open`, with limit and namespace of the last; reads no disk."""
        counters = self._writer.counters
        return sum(counters.evicted), counters.last_evicted

    @property
    def displacement_revision(self) -> int:
        """A number that grows with each message that is added to `displacements`."""
        return self.losers.revision

    def displacements_since(self, revision: int) -> tuple[int, list[Displacement]]:
        """Return `displacement_revision`, and those added after ``revision``; reads no disk."""
        revision, records = self.losers.since(revision, 0)
        return revision, [each for each in records if isinstance(each, Displacement)]

    def displacements(self, now_ms: int) -> list[Displacement]:
        """Return the kept messages that lost their slot, oldest first; reads no disk."""
        return self.losers.entries(now_ms)

    def displaced(self, digest: bytes, now_ms: int) -> tuple[Displacement, StoredMessage] | None:
        """Return a message that lost its slot, by the digest of its header; None if not kept."""
        entry = self.losers.entry_of_header(digest, now_ms)
        row = None if entry is None else self.losers.read(entry)
        return None if entry is None or row is None else (entry, row.message)

    def stats(self) -> StoreStats:
        """Return sizes and counters; cheap enough for every metrics scrape."""
        with self._gate.passage():
            oldest_ms = self._ledger.oldest_ms()
        counters = self._writer.counters
        wal_bytes, disk_bytes = self._database.file_bytes()
        return StoreStats(
            wal_bytes=wal_bytes,
            disk_bytes=disk_bytes,
            messages=self._ledger.messages,
            records=self._ledger.messages
            + sum(sum(x.further_records.copy().values()) for x in tuple(self._ledger.slices.live)),
            namespaces=len(self._ledger.states),
            size_bytes=self._ledger.size_bytes,
            max_storage_bytes=self.config.max_storage_bytes,
            oldest_timestamp=oldest_ms or 0,
            opened_at=self._opened_at,
            outcomes={outcome: counters.outcomes[outcome] for outcome in PutOutcome},
            equivocations=counters.equivocations,
            removed=counters.removed,
            evicted={lack: counters.evicted[lack] for lack in Lack},
            refused={lack: counters.refused[lack] for lack in Lack},
            unread_evicted=counters.unread,
            thinned=counters.thinned,
            superseded=counters.superseded,
            blobs_dropped=counters.blobs_dropped,
            blob_bytes=sum(each.blob_bytes for each in tuple(self._ledger.slices.live)),
            held=self._ledger.held,
            handoffs=sum(state.watermark is not None for state in [*self._ledger.states.values()])
            + len(self._ledger.holds.since_ms),
            hot_messages=len(self._ledger.hot),
            hot_bytes=self._ledger.hot.size_bytes,
            hot_hits=self._rate.hits,
            hot_misses=self._rate.misses,
            hit_rate=self._rate.ratio(),
            gc=self._collector.stats(),
            batches=counters.batches,
            syncs=self._durable.syncs,
            recovered=self._recovery.recovered,
            lanes=self.lanes,
            lanes_max=self.config.namespaces_max,
            fullest_ratio=next((size / most for _, size, most in self.fullest()), 0.0),
            unlisted=self._ledger.forgotten,
        )

    def _make_durable(self) -> None:
        """Wait until all earlier writes are as durable as the configuration promises."""
        self._touch()
        self._durable.wait(self._durable.ticket())

    def close(self) -> None:
        """Wait for running calls, write everything to disk and release the folder.

        A second call does nothing.
        """
        if self._high_water_writer is not None:
            self._high_water_writer.close()
        if not self._gate.shut():
            return
        try:
            self._shut_down()
        except StoreError as error:
            # After a compaction has met damage RocksDB refuses to flush; its log has the rows, and
            # the repair that follows must not fail with it.
            self._damage.note(error)
            if error.code != "store.corrupt":
                raise

    def _shut_down(self) -> None:
        try:
            if not self._writer.read_only:
                self._durable.close()
                sequence = self._database.sequence()
                last = self._writer.recent.high_water_mark(sequence, self._ledger, clean=True)
                high_water.write(self._folder.path, last)
                live = self._ledger.slices.live
                trees.keep(
                    self._folder.path, self._database, ((each.number, each.tree) for each in live)
                )
        finally:
            try:
                self._database.close()
            finally:
                self._folder.release()
