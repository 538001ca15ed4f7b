"""`WaitingDriver`: moves a group's waiting jobs between its state machine and its table."""

import sys
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache, partial
from typing import Final, NamedTuple, Protocol

import trio

from luxrelay.bus import ContentId, NamespaceId, topic_namespace
from luxrelay.bus.answers import Gap
from luxrelay.bus.records.index_sets import bits_of
from luxrelay.bus.records.stored_records import stated_records
from luxrelay.bus.seq_ranges import SeqRanges, of_seqs, union, within
from luxrelay.errors import StoreError
from luxrelay.node.core.groups.jobs.census import JobCensus
from luxrelay.node.core.groups.jobs.labels import Labels, labels_of
from luxrelay.node.core.groups.jobs.open_packs import records_in
from luxrelay.node.core.groups.jobs.records import GroupJob
from luxrelay.node.core.groups.keys.message_keys import entries_of, keys_of
from luxrelay.node.core.groups.keys.parks import NO_PLACE
from luxrelay.node.core.groups.lanes import reading
from luxrelay.node.core.groups.lanes.lane_reader import READ_MAX
from luxrelay.node.core.groups.lanes.lane_table import gone_up_to
from luxrelay.node.core.groups.state import GroupMachine
from luxrelay.node.core.groups.storage.file import Finished, GroupFile
from luxrelay.node.core.groups.values import (
    ENTRY_IDS_MAX,
    FinishedIds,
    GroupPage,
    GroupRead,
    GroupRecord,
    GroupTurn,
    JobFailure,
    JobMetadata,
    MessageKeys,
    SavedPack,
    Slot,
    WaitingRow,
    packs_in,
)
from luxrelay.node.core.groups.waiting.finished_slots import FinishedSlots
from luxrelay.node.core.groups.waiting.id_keeper import IdKeeper
from luxrelay.node.core.groups.waiting.id_room import IdRoom
from luxrelay.node.core.groups.waiting.ids import metadata_of, since_ms
from luxrelay.node.core.groups.waiting.jobs import by_lane
from luxrelay.node.core.groups.waiting.record_ids import RECORD_ID_BYTES, most_ids, record_ids_of
from luxrelay.node.core.groups.waiting.table import WaitingTable
from luxrelay.node.core.limits.threads import in_thread
from luxrelay.node.core.limits.work import WorkerPool
from luxrelay.node.core.parts import RelayParts
from luxrelay.node.core.subscriptions.reading import READ_BYTES
from luxrelay.node.store import NamespaceHead, StoredMessage

TAKEN_MAX: Final = 2048
"""Rows of a lane that one step takes because they have expired, or a peer has finished them."""
FORGOTTEN_MAX: Final = 8192
"""Finished slots that are deleted in one transaction, for which saves wait."""
GAPS_MAX: Final = 65_536
"""Gaps after which a check for expired rows leaves the rest to the next one."""
READ_IDS_MAX: Final = 8192
"""The most ids or keys of records in one read. They must fit well within what `WaitingJobs` keeps
in memory, or a backlog would be written to disk and read again."""
ROWS_AHEAD: Final = 32
"""Rows that come back before their keys' turn, so that a busy key does not wait for each."""
_RETRY_S: Final = 1.0


class WaitingLog(Protocol):
    """The function with which the driver logs its warnings."""

    def __call__(self, event: str, **fields: object) -> None:
        """Log a warning."""


class _Taken(NamedTuple):
    rows: Sequence[WaitingRow] = ()
    spans: Mapping[NamespaceId, tuple[int, int]] = {}


class WaitingDriver:
    """One group's use of its table. Call its coroutines with the lock on the group's reads.

    Args:
        parts: The relay's parts.
        work: The relay's worker threads.
        state: The group.
        file: The group's file.
        record: Returns the group's present record.
        warn: Logs what the disk refuses.
        is_queue: The topic is a queue for this group.
        room: What it shares with other groups for its finished ids.

    """

    def __init__(
        self,
        parts: RelayParts,
        work: WorkerPool,
        state: GroupMachine,
        file: GroupFile,
        *,
        record: Callable[[], GroupRecord],
        warn: WaitingLog,
        is_queue: bool,
        room: IdRoom,
    ) -> None:
        self._record, self._is_queue = record, is_queue
        self._parts, self._work, self._state, self._warn = parts, work, state, warn
        self._topic = topic_namespace(state.topic)
        self.file = file
        self.rows_lock = trio.Lock()
        """Keeps a save from falling between a change of the rows and that of their lanes."""
        self._saved_table: WaitingTable | None = self.table
        """The table that the last save had; None between a new one and the next save."""
        self._retry_at = 0.0
        self._read_bytes = READ_BYTES
        """The size of the next read, which has half of `READ_IDS_MAX` if it is like the last."""
        self.census = JobCensus(state, parts.store, lambda: self.table)
        self.ids = IdKeeper(parts, state, file, room)
        self._warned_ms = 0
        self.finished = FinishedSlots(lambda: self.table, parts.clock_ms())
        """Stays empty unless the topic is a queue for this group, and the relay has peers."""

    @property
    def table(self) -> WaitingTable:
        """The group's present table."""
        return self.file.table

    # Steps.

    def next_step(self) -> Callable[[], Awaitable[Sequence[Gap]]] | None:
        """Return the work with the table that is due, if any."""
        # At once, since each check for expiry would fail, and renew the pause.
        if self.file.database.is_lost:
            return self._recover
        if trio.current_time() < self._retry_at:
            return None
        if self.ids.is_urgent:
            return self._tidy_ids
        if (rows := self._state.jobs.key_order.rows).asked or rows.needs_sweep:
            return self._follow_keys
        if self._state.waiting.has_surplus:
            return self._move_out
        due_ms = self.table.next_due_ms
        is_due = due_ms is not None and due_ms <= self._parts.clock_ms()
        return self._bring_back if is_due and self._state.reader.wants_rows(due_ms or 0) else None

    def wake_at(self) -> float | None:
        """Return when `next_step` may change by time alone, in monotonic seconds."""
        now, due_ms = trio.current_time(), self.table.next_due_ms or 0
        wait_s = max(self._retry_at - now, (due_ms - self._parts.clock_ms()) / 1000)
        return now + wait_s if wait_s > 0 else None

    async def _try[Result](self, call: Callable[[], Result]) -> Result | None:
        """Return the result of a blocking call; None if the table refuses it."""
        try:
            return await self._work.wait_and_run(call)
        except OSError as error:
            self._retry_at = trio.current_time() + _RETRY_S
            self._warn("the table of a group's waiting jobs cannot be used", why=error.strerror)
            return None

    async def _tidy_ids(self) -> Sequence[Gap]:
        self._state.jobs.ids.forget_saved()
        await self._try(self.ids.tidy)
        self.ids.check()
        return ()

    async def _follow_keys(self) -> Sequence[Gap]:
        keys = self._state.jobs.key_order
        questions = keys.questions()

        def follow() -> tuple[dict[bytes, bytes], bool]:
            if keys.rows.needs_sweep:
                self.table.wake_keys()
            return self.table.follow_keys(questions, ROWS_AHEAD, self._parts.clock_ms())

        if (found := await self._try(follow)) is not None:
            keys.rows.looked_up(questions, found[0], has_rows=found[1])
        return ()

    async def _move_out(self) -> Sequence[Gap]:
        waiting = self._state.waiting

        def add() -> list[WaitingRow]:
            self.table.add(dated := self._dated(rows))
            return dated

        async with self.rows_lock:
            if rows := waiting.surplus(trio.current_time()):
                if added := await self._try(add):
                    self._state.jobs.key_order.rows.moved(
                        entry for row in added for entry in row.keys
                    )
                    waiting.moved(added, trio.current_time())
                else:
                    waiting.not_moved(rows, trio.current_time())
        return ()

    def _dated(self, rows: Sequence[WaitingRow]) -> list[WaitingRow]:
        """Give the rows of unread slots their keys, and for the census age and records; blocks."""
        store, now_ms, times = self._parts.store, self._parts.clock_ms(), dict[Slot, int]()
        packs: dict[Slot, SavedPack] = {}
        keys = defaultdict[Slot, list[MessageKeys]](list)
        for name, own in by_lane(row for row in rows if not row.content_id).items():
            messages = reading.messages_in(store, name, of_seqs(x.slot[1] for x in own), now_ms)
            with suppress(StoreError):  # a read of the jobs will report it
                for each in messages:
                    times[name, each.seq] = since_ms(each, now_ms)
                    if records := records_in(each):
                        packs[name, each.seq] = SavedPack(each.seq, each.header.content_id, records)
                    if each.blob is not None or each.excerpt or not each.header.blob_len:
                        keys[name, each.seq] += filter(None, [self._keys_of(each)])

        def dated(row: WaitingRow) -> WaitingRow:
            pack = row.pack or packs.get(row.slot)
            unfinished = pack.unfinished if pack else 1
            entries = [entry for each in keys[row.slot] for entry in entries_of(each, unfinished)]
            return row._replace(since_ms=times.get(row.slot, 0), pack=pack, keys=entries)

        if self._state.dispatcher.settings.by_key:
            # Without its payload a row would hold no key, whereas an unread slot holds all.
            rows = [row for row in rows if row.content_id or row.slot in keys]
        return [row if row.content_id else dated(row) for row in rows]

    async def _bring_back(self) -> Sequence[Gap]:
        state, now_ms = self._state, self._parts.clock_ms()
        limit, pages = min(state.reader.room, READ_MAX), dict[Slot, GroupPage]()
        state.jobs.ids.forget_saved()

        def take() -> _Taken:
            size_bytes = 0
            for name, seq in self.table.due(now_ms, limit):
                turn = GroupTurn([GroupRead(0, name, seq - 1, seq)], None, 1)
                page = reading.pages(
                    self._parts.store, self._topic, turn, now_ms, is_queue=self._is_queue
                )[name]
                pages[name, seq] = page
                size_bytes += sum(len(each.blob or b"") for each in page.messages)
                size_bytes += RECORD_ID_BYTES * sum(map(self._most_ids, page.messages))
                if size_bytes >= READ_BYTES:
                    break
            taken = self._take(list(pages))
            # Only now: a job must not find its own row, and wait for that as for its first.
            pages.update((slot, self._marked(page)) for slot, page in pages.items())
            return taken

        if not (rows := await self._take_with(take)):
            return ()
        return state.reader.read_rows(rows, pages, trio.current_time(), self._parts.clock_ms())

    def _take(self, slots: Sequence[Slot]) -> _Taken:
        return _Taken(*self.table.take(slots)) if slots else _Taken()

    async def _take_with(self, take: Callable[[], _Taken]) -> Sequence[WaitingRow] | None:
        """Return what a call takes, or None if it fails; reopen or give up these rows at once."""
        async with self.rows_lock:
            if (taken := await self._try(take)) is None:
                return None
            self._state.waiting.taken(*taken)
            return taken.rows

    async def _recover(self) -> Sequence[Gap]:
        self._warn("a group's file was damaged or deleted; it may get messages again")
        await self.discard()
        return ()

    async def discard(self) -> None:
        """Begin a new table; what had rows is read again, and the finished ids are forgotten."""
        async with self.rows_lock:
            self._saved_table = None
            await in_thread(self.file.clear)
            self._state.waiting.table_lost()

    # Ids and delays.

    async def read(self, turn: GroupTurn) -> dict[NamespaceId, GroupPage]:
        """Return the pages of a turn, with the metadata of their messages."""
        now_ms = self._parts.clock_ms()
        self._state.jobs.ids.forget_saved()

        def read() -> dict[NamespaceId, GroupPage]:
            store, is_queue, bytes_max = self._parts.store, self._is_queue, self._read_bytes
            pages = reading.pages(
                store, self._topic, turn, now_ms, is_queue=is_queue, bytes_max=bytes_max
            )
            ids = sum(self._most_ids(each) for page in pages.values() for each in page.messages)
            fitting_bytes = bytes_max * READ_IDS_MAX // (2 * ids) if ids else READ_BYTES
            self._read_bytes = min(max(1, fitting_bytes), READ_BYTES)
            if ids > READ_IDS_MAX and bytes_max > 1:  # they take far more memory than their packs
                return read()
            return {name: self._marked(page) for name, page in pages.items()}

        return await self._work.wait_and_run(read)

    def _most_ids(self, message: StoredMessage) -> int:
        """Return how many of a message's records may have an id, or a key that the group reads."""
        if self._state.dispatcher.settings.by_key:
            return stated_records(message.header, message.blob, message.excerpt)
        return most_ids(message)

    async def supply(self, job: GroupJob, message: StoredMessage) -> None:
        """Give a job its message with the payload that it has lacked."""
        metadata = await self._work.wait_and_run(partial(self._metadata, [message]))
        self._state.jobs.supply(job, message, metadata.get(job.content_id), trio.current_time())

    def _marked(self, page: GroupPage) -> GroupPage:
        return (
            page._replace(metadata=metadata)
            if (metadata := self._metadata(page.messages))
            else page
        )

    def _metadata(self, messages: Iterable[StoredMessage]) -> dict[ContentId, JobMetadata]:
        found = {}
        by_key = self._state.dispatcher.settings.by_key
        # Peers need not all list each other, but they agree on when the group was created.
        record = self._record()
        cluster = {*self._parts.replicas.relays, str(record.created_ms)}
        for message in messages:
            metadata = metadata_of(message, self.ids.hash_ids, group=record.name, cluster=cluster)
            if metadata is not None:
                found[message.header.content_id] = metadata = self.ids.look_up(metadata)
            labels = Labels()
            if self._most_ids(message):
                labels = labels_of(message, only_with_ids=not by_key)
            if stored := bits_of(labels.indexes):
                own = metadata or JobMetadata(None)
                found[message.header.content_id] = metadata = own._replace(stored=stored)
            if ids := record_ids_of(message, labels, self.ids.hash_ids):
                own = metadata or JobMetadata(None)
                found[message.header.content_id] = self.ids.look_up_records(own, ids)
            if keys := self._keys_of(message, labels):
                own = found.get(message.header.content_id, JobMetadata(None))
                is_foreign = own.is_foreign or keys.place.startswith(NO_PLACE)
                found[message.header.content_id] = own._replace(keys=keys, is_foreign=is_foreign)
        return found

    def _keys_of(self, message: StoredMessage, labels: Labels | None = None) -> MessageKeys | None:
        if not (settings := self._state.dispatcher.settings).by_key:
            return None
        park_of = self._state.parks.of_letter
        return keys_of(message, park_of, per_sender=settings.ids_per_sender, labels=labels)

    # Peers.

    async def reopen(self, finished: Iterable[tuple[NamespaceId, SeqRanges]]) -> bool:
        """Bring back the rows in ranges that a peer has finished; return False if that failed."""
        lanes, store, now_ms = self._state.lanes, self._parts.store, self._parts.clock_ms()
        asked = [
            (name, parts)
            for name, ranges in finished
            if name in lanes and (parts := within(ranges, *lanes[name].on_disk.span))
        ]
        shared: set[Slot] = set()

        def take() -> _Taken:
            slots: dict[Slot, Sequence[ContentId]] = {}
            for name, ranges in asked:
                seqs = [seq for _, seq in self.table.slots(name, ranges, TAKEN_MAX)]
                found = reading.contents(store, name, of_seqs(seqs), len(seqs) + 1, now_ms)
                slots |= {(name, seq): found.get(seq, ()) for seq in seqs}
            taken = self._take(list(slots))
            shared.update(x.slot for x in taken.rows if set(slots[x.slot]) - {x.content_id})
            return taken

        rows = await self._take_with(take) if asked else ()
        self._state.reader.reopen_rows(rows or (), shared)
        return rows is not None

    async def rows_in(
        self, name: NamespaceId, first: int, last: int, limit: int
    ) -> tuple[SeqRanges, int]:
        """Return the lowest sequences of a range that may have rows, and how far that holds."""
        lane = self._state.lanes.get(name)
        if lane is None or not (span := within([lane.on_disk.span], max(first, 1), last)):
            return (), last
        if (seqs := await self._try(partial(self.table.seqs, name, *span[0], limit))) is None:
            return span, last
        return of_seqs(seqs), seqs[-1] if len(seqs) == limit else last

    async def failed_rows(self, after: Slot, limit: int) -> Sequence[WaitingRow]:
        """Return `WaitingTable.failed`; none if the table refuses."""
        return await self._try(partial(self.table.failed, after, limit)) or ()

    async def unknown(self, failures: Sequence[JobFailure]) -> Sequence[JobFailure]:
        """Return those that no row has yet, so that a repeated offer moves no rows."""
        if not self.table.has_rows:
            return failures
        rows_of, packs = cache(self.table.rows), packs_in(failures)

        @cache
        def has_pack(slot: Slot, pack_id: ContentId) -> bool:
            known = (x.pack for x in rows_of(slot) if x.pack and x.pack.content_id == pack_id)
            return any(each.merged(packs[pack_id]) is each for each in known)

        def is_known(failure: JobFailure) -> bool:
            if failure.unfinished is not None:
                return has_pack(failure.slot, failure.content_id)
            return any(row.attempts >= failure.attempts for row in rows_of(failure.slot))

        return await self._try(lambda: [each for each in failures if not is_known(each)]) or ()

    async def describe(
        self, name: NamespaceId, slots: Mapping[int, Sequence[ContentId]], ids_max: int
    ) -> tuple[SeqRanges, Mapping[ContentId, FinishedIds], int]:
        """Return which of some slots may have rows, and the ids for which their contents ran.

        The third value is the slot at which ``ids_max`` entries of ids have ended the search, or 0.
        """
        lane, table = self._state.lanes[name], self.table
        unsaved, ids = defaultdict[ContentId, list[FinishedIds]](list), {}
        for each in self._state.jobs.ids.unsaved.values():
            unsaved[each.content_id].append(each)
        asked = within(of_seqs(slots), *lane.on_disk.span) if table.has_rows else ()

        def read() -> tuple[SeqRanges, int]:
            rows = of_seqs(seq for _, seq in table.slots(name, asked, sys.maxsize))
            count = 0
            for seq, contents in slots.items():
                for content_id in contents:
                    own = unsaved[content_id]
                    with suppress(OSError):
                        own += self.file.ids.of_message(content_id)
                    if keys := sorted({key for each in own for key in each.keys}):
                        ids[content_id] = own[0]._replace(keys=keys)
                        count += 2 + len(keys) // ENTRY_IDS_MAX
                if count >= ids_max:
                    return rows, seq
            return rows, 0

        # Without the table, only one slot is sure to stay within the limit.
        rows, last = await self._try(read) or (asked, min(slots, default=0))
        return rows, ids, last

    # Expiry.

    async def expire(self) -> Sequence[Gap]:
        """Give up the rows whose messages have left the store, and old ids; return the gaps."""
        heads, gaps = dict[NamespaceId, NamespaceHead](), list[Gap]()
        self._state.jobs.ids.forget_saved()
        if self.ids.unsure_at_ms != self._warned_ms:
            self._warned_ms = self.ids.unsure_at_ms
            self._warn("a group has no room for the ids of a whole window; repeats may run again")
        if self.ids.check() and self.file.ids.totals.size_bytes:
            await self._try(self.ids.tidy)
        if self.table.has_rows:
            while len(gaps) < GAPS_MAX and (
                rows := await self._take_with(partial(self._take_gone, heads))
            ):
                gaps += self._state.reports.expire_rows(rows, heads)
        return gaps

    async def forget_finished(self, *, all_connected: bool) -> None:
        """Delete the finished slots that no peer needs any more."""
        now_ms = self._parts.clock_ms()
        horizon_ms = self._parts.store.horizon_ms(self._topic, now_ms)
        from_ms = self.finished.needed_from_ms(now_ms, horizon_ms, all_connected=all_connected)

        def forget() -> None:
            while self.table.forget_finished(from_ms, FORGOTTEN_MAX):
                pass

        if self._is_queue:
            await self._try(forget)

    def _take_gone(self, heads: dict[NamespaceId, NamespaceHead]) -> _Taken:
        store, slots = self._parts.store, list[Slot]()
        horizon_ms = store.horizon_ms(self._topic, now_ms := self._parts.clock_ms())
        for name, lane in self._state.lanes.items():
            if lane.on_disk.rows and len(slots) < TAKEN_MAX:
                after = lane.on_disk.first - 1
                head = reading.without_expired(store, store.head(name), after, now_ms)
                # The store may have forgotten the lane by now.
                if not head.messages and 0 < lane.progress.newest_ms <= horizon_ms:
                    head = replace(head, parent=self._topic, floor=lane.on_disk.last)
                deleted = union([(0, gone_up_to(head))], head.erased)
                heads[name], gone = head, within(deleted, *lane.on_disk.span)
                slots += self.table.slots(name, gone, TAKEN_MAX)
        return self._take(slots)

    # Saving.

    def saved_seqs(self, name: NamespaceId, first: int, last: int, limit: int) -> list[int] | None:
        """Return `WaitingTable.seqs` for the saved state, or None; any thread may call it."""
        with suppress(OSError):
            if (table := self._saved_table) is not None:
                seqs = table.seqs(name, first, last, limit)
                return seqs if table is self._saved_table else None
        return None

    def to_save(self) -> tuple[Finished, Callable[[], None]]:
        """Return the finished ids and slots for a save, and what to call if it succeeds."""
        ids = self._state.jobs.ids
        unsaved = dict(ids.unsaved)
        slots = self.finished.unsaved.copy()

        def after() -> None:
            ids.saved(unsaved)
            del self.finished.unsaved[: len(slots)]
            self.table.forget_taken()
            self._saved_table = self.table

        return Finished(unsaved.values(), slots, self._parts.clock_ms()), after
