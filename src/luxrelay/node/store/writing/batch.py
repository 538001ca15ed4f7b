"""`PendingWrite`: one atomic write batch under construction.

A batch decides each message's outcome, its slot, and the rows to write and delete. It works on
copies of the namespace states and slots that it touches, so nothing is visible in the ledger or on
disk before `commit`, and a batch that is dropped or fails to write has changed nothing. The writer
builds one batch at a time and limits its size. Rows are put and deleted in the order decided, and
later ones win; emptied slots, unneeded blobs, sums and state rows come last.

`TouchedSlots` reads a slot when it is first needed, and neighbours in one scan, which takes a tenth
of the time for a thousand slots of one namespace.

Source: LP-6421 §3.2; decisions P1, P9, P10, P14, P25, P27, J4, J6, J8, J11.
"""

from collections.abc import Iterable, Iterator
from functools import cache
from itertools import pairwise
from typing import Final

from luxrelay.bus import ContentId, MsgHeader, NamespaceId
from luxrelay.bus import constants as c
from luxrelay.bus.erasure.orders import omitted_by
from luxrelay.bus.finality import FinalityState
from luxrelay.bus.rules.slots import Equivocation, SlotCandidate, settle
from luxrelay.bus.seq_ranges import inside
from luxrelay.errors import StoreError
from luxrelay.node.store import blobs, layout
from luxrelay.node.store.config import RelayStoreConfig, WhenFull
from luxrelay.node.store.dates import entries, with_date
from luxrelay.node.store.deletions import DeletedKey, DeletedTimes, widen
from luxrelay.node.store.displaced.changes import DisplacedChanges
from luxrelay.node.store.displaced.rows import DisplacedRow
from luxrelay.node.store.layout import BlobLocation, MessageRow
from luxrelay.node.store.ledger import Ledger
from luxrelay.node.store.messages import (
    ClientMessage,
    IncomingMessage,
    OwnMessage,
    PutOutcome,
    StoredMessage,
)
from luxrelay.node.store.namespaces import NamespaceState
from luxrelay.node.store.queues import QueueReleases
from luxrelay.node.store.quotas import Lack, Shortage, has_letters
from luxrelay.node.store.released import RangeChanges
from luxrelay.node.store.rocks import Database
from luxrelay.node.store.room import RoomPriority, crowds_bytes, overflow_bytes
from luxrelay.node.store.routes import accepted_by
from luxrelay.node.store.sealing.table import SealCoverage
from luxrelay.node.store.sealing.writing import SealedWrite
from luxrelay.node.store.slices import NEVER, Slice, Slices, expiry_of
from luxrelay.node.store.writing.rows import Rows, stage_state

SlotRows = dict[ContentId, bytes]
"""Encoded header rows by content id."""
NEIGHBOUR_DISTANCE: Final = 16
"""A scan reads through up to this many unneeded sequences to reach the next slot."""


class TouchedSlots:
    """The rows of the slots that a batch touches, so that it sees its own writes."""

    __slots__ = ("_slices", "rows")

    def __init__(self, slices: Slices) -> None:
        self._slices = slices
        self.rows: dict[bytes, SlotRows] = {}
        """What stands in each slot touched."""

    def read(self, state: NamespaceState, slot: bytes, seq: int) -> SlotRows:
        """Return the rows of a slot, read at its first use."""
        known = self.rows.get(slot)
        if known is None:
            known = self.rows[slot] = {}
            if state.holds(seq):
                for key, value in self._slices.scan(layout.HEADERS, slot, layout.after(slot)):
                    known[ContentId(key[layout.SLOT_BYTES :])] = value
        return known

    def messages_between(self, start: bytes, stop: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield key and encoded row of each message in a range of keys, with this batch."""
        for key, value in self._slices.scan(layout.HEADERS, start, stop):
            if key[: layout.SLOT_BYTES] not in self.rows:
                yield key, value
        for slot, rows in self.rows.items():
            if start <= slot and (slot < stop or not stop):
                yield from ((slot + content, value) for content, value in rows.items())

    def prefetch(self, keys: Iterable[bytes]) -> None:
        """Prefetch the slots of ``keys``, reading neighbours in one scan."""
        wanted = sorted({key[: layout.SLOT_BYTES] for key in keys} - self.rows.keys())
        for first, last in _neighbours(wanted):
            stored = self._slices.scan(layout.HEADERS, wanted[first], layout.after(wanted[last]))
            self.rows.update((slot, {}) for slot in wanted[first : last + 1])
            for key, value in stored:
                rows = self.rows.get(key[: layout.SLOT_BYTES])
                if rows is not None:
                    rows[ContentId(key[layout.SLOT_BYTES :])] = value


def _neighbours(slots: list[bytes]) -> Iterator[tuple[int, int]]:
    """Yield first and last index of stretches of sorted slots that lie close in one namespace."""
    first = 0
    for at in range(1, len(slots) + 1):
        if at < len(slots):
            namespace, seq = layout.split_slot(slots[at])
            before, previous = layout.split_slot(slots[at - 1])
            if namespace == before and seq - previous <= NEIGHBOUR_DISTANCE:
                continue
        yield first, at - 1
        first = at


def _with_neighbours(
    slices: Slices, stored: NamespaceState, added: dict[int, int]
) -> dict[int, int]:
    """Return the timestamps of a lane's new messages and of the stored ones beside them."""
    name, found, next_seq = stored.namespace_id, dict[int, int](), 0
    for seq in sorted(added):
        if seq > stored.latest:
            found[stored.latest] = stored.latest_timestamp
        elif seq >= next_seq:  # the messages that fill one hole share their neighbours
            slot, next_seq = layout.slot_key(name, seq), c.MAX_U64
            below = slices.scan_back(layout.HEADERS, layout.slot_key(name, 0), slot)
            above = slices.scan(layout.HEADERS, layout.after(slot), layout.after(name))
            for key, value in filter(None, (next(below, None), next(above, None))):
                other = layout.split_slot(key)[1]
                found[other] = layout.decode_row(value).timestamp
                next_seq = other if other > seq else next_seq
    return found | added


def _note_reuse(state: NamespaceState, rows: SlotRows, header: MsgHeader, now_ms: int) -> None:
    """Leave out the winner of a contest, which reaches readers without setting them back."""
    if all(layout.expires_at_of(each) <= now_ms for each in rows.values()):
        state.note_reuse(header.seq, header.timestamp)


def set_head_content(state: NamespaceState, rows: SlotRows, header: MsgHeader) -> None:
    """Set the head to the lowest content id of its slot; ``header`` is the newest there."""
    crowned = header
    if len(rows) > 1 and (best := min(rows)) != header.content_id:
        crowned = MsgHeader.decode(layout.decode_row(rows[best]).header)
    state.latest_hash = crowned.header_hash
    state.latest_timestamp = crowned.timestamp


def is_final(rows: SlotRows) -> bool:
    """Return True when consensus has decided for a content of the slot."""
    return any(layout.finality_of(value) == FinalityState.FINALIZED for value in rows.values())


def with_excerpt(row: MessageRow, excerpt: bytes) -> MessageRow:
    """Return a header row with an excerpt in place of what it has of the blob.

    An excerpt may be longer than its pack. It is charged no more, or an erasure could fill a topic.
    """
    charged = min(len(excerpt), layout.blob_len_of(row.header))
    return row._replace(place=BlobLocation.EXCERPT, blob_len=charged, inline_blob=excerpt)


def _has_more_records(message: IncomingMessage, held: MessageRow) -> bool:
    """Return whether a message has something of a blob that its stored copy lacks."""
    if held.place is BlobLocation.ABSENT or (message.blob and held.excerpt):
        return bool(message.blob or message.excerpt)
    if not (message.excerpt and held.excerpt):
        return False
    offered, stored = (omitted_by(message.header, x) for x in (message.excerpt, held.excerpt))
    return set(offered) < set(stored)


def new_row(message: IncomingMessage, expires_at: int, inline_bytes_max: int) -> MessageRow:
    """Return the header row of a message that comes."""
    blob = message.blob or b""
    place = blobs.place_of(message.blob, inline_bytes_max)
    row = MessageRow(
        message.received_at,
        expires_at,
        0,
        place,
        len(blob),
        message.source,
        message.header.encode(),
        b"" if place is BlobLocation.APART else blob,
        len(message.sidecar or b""),
    )
    return with_excerpt(row, message.excerpt) if message.excerpt and not blob else row


class PendingWrite:
    """Decides messages one by one; `commit` makes all of it true at once."""

    _EXPIRES = True
    """Whether what it deletes goes for its age or for room, so that readers miss it."""
    _KEEPS_FINGERPRINTS = False
    """Whether peers may go on offering what it deletes, and take no refusal for a loss."""

    def __init__(
        self,
        database: Database,
        ledger: Ledger,
        config: RelayStoreConfig,
        queues: QueueReleases | None = None,
    ) -> None:
        self._queues = queues
        self._database = database
        self._ledger = ledger
        self._slices = ledger.slices
        self._config = config
        self._batch = database.batch()
        self._states: dict[NamespaceId, NamespaceState] = {}
        self._rows = Rows(ledger.slices, self._batch, self._states)
        self.changed: set[NamespaceId] = set()
        """Namespaces whose state changes."""
        self._lanes = ledger.quotas.lanes
        """Namespaces that have messages once the batch is committed."""
        self._revived: dict[NamespaceId, NamespaceState] = {}
        """Unlisted namespaces that are loaded again, as they were."""
        self._unlisted: list[NamespaceId] = []
        self._forgotten: list[NamespaceState] = []
        """The states whose gaps readers can no longer learn."""
        self._deleted: dict[tuple[NamespaceId, bool | None], tuple[int, int]] = {}
        """The newest date and arrival of what goes, by lane and whether a link has brought it."""
        self._touched = TouchedSlots(ledger.slices)
        self._added: dict[NamespaceId, dict[int, int]] = {}
        """The timestamps of the new messages, by lane and sequence."""
        self._released = RangeChanges(ledger.released, self._batch)
        self._runs = SealedWrite(ledger.runs, ledger.quotas)
        self._messages = 0
        self._size_bytes = 0
        self._accounts: dict[NamespaceId, NamespaceId] = {}
        self._growth: dict[NamespaceId, int] = {}
        self._quota_free: dict[NamespaceId, int] = {}
        """Bytes by which an account may have grown once the batch is committed."""
        self._store_free = config.max_storage_bytes - ledger.counted_bytes
        """Bytes by which the store may have grown once the batch is committed."""
        self._slice: Slice | None = None
        """The slice of the last message."""
        self._held = 0
        self._holding: set[NamespaceId] = set()
        self._first_time = NEVER
        self.shortage: Shortage | None = None
        """Why the last message with the outcome FULL did not fit."""
        self.overfull: set[NamespaceId] = set()
        """Queues that had nothing to evict; replicated messages may exceed their quota."""
        self.equivocations = 0
        """Slots in which a sender turned up with a second content."""
        self.evidence: list[Equivocation] = []
        """The two headers of each equivocation."""
        self.displaced = DisplacedChanges(database, ledger.displaced)
        self._unwritten: dict[bytes, bytes] = {}
        """The large blobs and the sidecars in this batch, by commitment."""

    def place(self, message: IncomingMessage, now_ms: int) -> PutOutcome:
        """Decide the outcome of one message with all checks, and add it if it is stored."""
        header = message.header
        expires_at = expiry_of(
            self._config, message.parent, message.received_at, header.timestamp, message.expires_at
        )
        if expires_at <= now_ms:
            return PutOutcome.EXPIRED
        state = self._states.get(header.namespace_id)
        if state is None or state.parent != message.parent:
            state = self._state(header.namespace_id, message.parent)
        slot = layout.slot_key(header.namespace_id, header.seq)
        rows = self._touched.read(state, slot, header.seq)
        content = header.content_id
        if not rows and state.holds(header.seq) and self._stays_empty(state, slot, message):
            self._record_unstored(state, message)
            return PutOutcome.LOST_SLOT
        leaving: list[ContentId] = []
        known_equivocations = self.equivocations
        is_rival = bool(rows) or inside(state.erased, header.seq)  # an erased one is in a run too
        is_rival = is_rival or bool(state.holds(header.seq) and self._runs.gone_from(header))
        if rows:
            held = rows.get(content)
            if held is not None:
                if layout.expires_at_of(held) <= now_ms:
                    return PutOutcome.EXPIRED
                self._complete(state, slot + content, rows, message)
                return PutOutcome.DUPLICATE
            leaving = self._leaving(rows, message, now_ms)
            if content in leaving:
                return PutOutcome.LOST_SLOT
        row = new_row(message, expires_at, self._config.inline_blob_bytes_max)
        charge = layout.charge_bytes(row)
        # The contents that lose the slot free their bytes, so only the difference must fit.
        freed = sum([layout.charge_bytes(layout.decode_row(rows[gone])) for gone in leaving])
        standing = self._standing(message)
        # A queue first deletes its finished jobs.
        has_receipt = message.replicated or standing is RoomPriority.ACKNOWLEDGED
        exempt = has_receipt and state.parent in self.overfull
        if not self._fits(state, charge - freed, standing, exempt=exempt):
            self.equivocations = known_equivocations  # the message may come again and fit
            del self.evidence[known_equivocations:]
            return PutOutcome.FULL
        _note_reuse(state, rows, header, now_ms)
        for gone in leaving:
            self._keep_displaced(state, slot, layout.decode_row(rows[gone]), content, now_ms)
            self._keep_fingerprint(self._take_out(state, slot, rows, gone))
        self._add(state, rows, message, row, charge)
        self._record(state, message, rival=is_rival)
        return PutOutcome.STORED

    def _record(self, state: NamespaceState, message: IncomingMessage, *, rival: bool) -> None:
        """Add a message that is stored to a run, if it is whole or partly erased."""
        # A displaced message has its record, and takes its slot again if the winner is erased.
        kept = rival and self._ledger.displaced.message(message.header.content_id)
        if kept and kept.whole:
            return
        if message.blob or message.excerpt or not message.header.blob_len:
            self._runs.add(message.header, state, message.blob, message.received_at, rival=rival)

    def _record_unstored(self, state: NamespaceState, message: IncomingMessage) -> None:
        """Record a peer's message whose slot stays empty.

        The peer takes it as delivered, so the period closes. An export that has the message would
        then fail against seals that neither list it nor doubt its time.
        """
        header = message.header
        lane, timestamp = header.namespace_id, header.timestamp
        if not message.replicated:
            return
        listing = self._runs.listing(header, state.parent)
        if listing is SealCoverage.COVERED and state.holds(header.seq):
            return
        if listing is SealCoverage.ABSENT and (
            message.blob or message.excerpt or not header.blob_len
        ):
            is_rival = inside(state.erased, header.seq) or bool(self._runs.gone_from(header))
            self._record(state, message, rival=is_rival)
            self._runs.add_deleted(header, message.received_at)
        elif listing is not SealCoverage.COVERED:
            self._runs.add_doubt(header, state.parent, message.received_at)
        # It counts as deleted, but not as arrived: this relay has never owed it to a peer.
        newest_ms, arrived_ms = self._deleted.get((lane, True), (0, 0))
        self._deleted[lane, True] = max(newest_ms, timestamp), arrived_ms

    def _keep_fingerprint(self, row: MessageRow) -> None:
        """Remember a message that leaves its slot, if it is in a run."""
        header = MsgHeader.decode(row.header)
        if row.blob_len or not header.blob_len:
            self._runs.add_deleted(header, row.received_at)

    def _keep_displaced(
        self, state: NamespaceState, slot: bytes, row: MessageRow, winner: ContentId, now_ms: int
    ) -> None:
        """Keep a copy of a message that leaves its slot: its sender may have a receipt."""
        if row.expires_at <= now_ms and not self.is_unread(slot):
            return
        blob, sidecar = blobs.blob_in_row(row), None
        if row.place is BlobLocation.APART:
            blob = self._payload(row.commitment)
        if row.sidecar_len:
            sidecar = self._payload(layout.sidecar_commitment_of(row.header))
        message = StoredMessage(row.header, blob, row.received_at, row.expires_at)
        message.excerpt = row.excerpt
        displaced_at = max(now_ms, row.received_at + 1)  # for `Displacement.had_slot`
        self._keep_loser(DisplacedRow(message, sidecar, state.parent, winner, displaced_at))

    def _keep_loser(self, row: DisplacedRow) -> bool:
        """Keep a displaced message; False if nothing of it is new."""
        if not self.displaced.keep(row):
            return False
        # An archive that has passed the sequence has only one of its two messages. Its next run
        # fetches the other and raises the watermark again; until then neither is deleted.
        state = self._state(row.message.namespace_id, row.parent)
        if state.watermark is not None and row.message.seq <= state.watermark < c.MAX_U64:
            state.watermark = row.message.seq - 1
            self._change(state)
        return True

    def _payload(self, commitment: bytes) -> bytes | None:
        return self._unwritten.get(commitment) or blobs.read_blob(self._slices, commitment, 0)

    def _note_unwritten(self, row: MessageRow, blob: bytes | None, sidecar: bytes | None) -> None:
        """Remember payloads that no read finds yet; a later message may displace theirs."""
        if blob and row.place is BlobLocation.APART:
            self._unwritten[row.commitment] = blob
        if sidecar:
            self._unwritten[layout.sidecar_commitment_of(row.header)] = sidecar

    def _add(
        self,
        state: NamespaceState,
        rows: SlotRows,
        message: IncomingMessage,
        row: MessageRow,
        charge: int,
    ) -> None:
        """Add a message to its slot, next to the existing ``rows``."""
        header, namespace, expires_at = message.header, state.namespace_id, row.expires_at
        slot, content = layout.slot_key(namespace, header.seq), header.content_id
        if not rows and state.begins_again(header.seq, header.timestamp):
            self._begin_again(state, header.seq)
        self._released.take_out(namespace, header.seq)
        self._change(state)
        chosen = self._slice
        if chosen is None or not chosen.first_ms <= expires_at < chosen.end_ms:
            stay_ms = max(1, expires_at - header.timestamp) if message.expires_at else 0
            chosen = self._slice = self._slices.take(expires_at, stay_ms)
        if rows:
            self._rows.contend(slot)
        rows[content] = layout.encode_row(row)
        part = self._rows.part(chosen, slot)
        part.count(header.seq, charge, expires_at, header.sender_pub_key)
        self._rows.add(part, slot, content, row, rows[content])
        if row.place is BlobLocation.APART and message.blob is not None:
            self._rows.add_blob(chosen, slot + content, header.blob_commitment, message.blob)
        if message.sidecar is not None:
            self._rows.add_sidecar(chosen, slot + content, message.sidecar)
        self._note_unwritten(row, message.blob, message.sidecar)
        state.note_pause(header.seq, header.timestamp, expires_at - header.timestamp)
        if header.seq >= state.latest:
            set_head_content(state, rows, header)
        state.hold(header.seq)
        if row.excerpt:
            state.mark_partly_erased(header.seq)
        state.saw(header.seq, header.timestamp, message.received_at)
        if namespace != state.parent:
            self._added.setdefault(namespace, {})[header.seq] = header.timestamp
        self._count(state, 1, charge)
        self._first_time = min(self._first_time, header.timestamp)

    def _note_descents(self) -> None:
        for name, times in self._added.items():
            stored = self._ledger.states.get(name)
            lane = _with_neighbours(self._slices, stored, times) if stored else times
            for (seq, timestamp), (_, next_ms) in pairwise(sorted(lane.items())):
                if timestamp > next_ms:
                    self._states[name].note_descent(seq, timestamp)

    def _begin_again(self, state: NamespaceState, seq: int) -> None:
        name, thinned = state.namespace_id, self._config.thin_ratios
        if name in thinned or state.parent in thinned:
            return  # the marks of its thinned slots would outlast the new beginning
        self._forgotten.append(state.copy())
        start, stop = layout.slot_key(name, seq), layout.after(layout.slot_key(name, state.floor))
        stored = [layout.split_slot(x)[1] for x, _ in self._touched.messages_between(start, stop)]
        state.begin_again(seq, stored)
        if state.latest in stored:  # the end may have moved back to this slot
            rows = self._touched.read(state, layout.slot_key(name, state.latest), state.latest)
            header = MsgHeader.decode(layout.decode_row(rows[min(rows)]).header)
            set_head_content(state, rows, header)

    def prefetch(self, keys: Iterable[bytes]) -> None:
        """Prefetch the slots of ``keys``, reading neighbours in one scan."""
        self._touched.prefetch(keys)

    def forget(self, key: bytes, *, evicted: bool = False) -> NamespaceId:
        """Delete the message ``key``, and stop expecting any sequence at or below it."""
        namespace, seq = layout.split_slot(key)
        state = self._known(namespace)
        slot, content = key[: layout.SLOT_BYTES], ContentId(key[layout.SLOT_BYTES :])
        rows = self._touched.read(state, slot, seq)
        timestamp = self._erase(state, slot, rows, content) if content in rows else 0
        state.delete_to(seq, timestamp, evicted=evicted)
        self.changed.add(namespace)
        return namespace

    def set_aside(self, where: Slice, key: bytes) -> bool:
        """Hold the expired message ``key``, which `is_kept`; False if it already was held."""
        if where.held and where.get(layout.HELD, key) is not None:
            return False
        self._rows.hold(where, key)
        self._held += 1
        self._holding.add(layout.split_slot(key)[0])
        return True

    def is_kept(self, key: bytes) -> bool:
        """Return True when the archive or a retry needs the message ``key`` past its expiry."""
        namespace, seq = layout.split_slot(key)
        after = self._ledger.kept_after(self._known(namespace))
        return after is not None and seq > after

    def is_unread(self, key: bytes) -> bool:
        """Return True when an archive reads the namespace of ``key`` and has not come so far."""
        namespace, seq = layout.split_slot(key)
        watermark = self._ledger.watermark(self._known(namespace))
        return watermark is not None and seq > watermark

    def hand_off(self, namespace: NamespaceId, parent: NamespaceId, seq: int | None) -> None:
        """Raise the archive's watermark to at least ``seq``; None ends the hand-off."""
        state = self._state(namespace, parent)
        raised = seq if seq is None else max(seq, state.watermark or 0)
        if raised != state.watermark:
            state.watermark = raised
            self._change(state)

    def resume(self, namespace: NamespaceId, old: NamespaceState) -> None:
        """Raise the head, floor and watermark of ``namespace`` to at least those of ``old``."""
        state = self._state(namespace, old.parent)
        if old.latest > state.latest:
            state.latest = old.latest
            state.latest_hash, state.latest_timestamp = old.latest_hash, old.latest_timestamp
        state.saw(0, old.newest_ms or old.latest_timestamp, old.arrived_ms or old.latest_timestamp)
        for each in entries(old.dates):
            state.dates = with_date(state.dates, *each)
        if old.floor > state.floor:
            state.raise_floor(old.floor)
            state.floor_ms = old.floor_ms or state.newest_ms
        state.evicted = max(state.evicted, old.evicted)
        state.mark_erased(old.erased)
        state.erasures, state.pauses = state.erasures or old.erasures, state.pauses or old.pauses
        state.finalized = max(state.finalized, old.finalized)
        if old.watermark is not None:
            state.watermark = max(old.watermark, state.watermark or 0)
        if old.floor >= old.latest:  # it may have been unlisted, and a backup has no marks
            self._forgotten.append(state)
        self._change(state)

    def skip_to(self, namespace: NamespaceId, parent: NamespaceId, seq: int) -> None:
        """Raise the floor, so that no sequence at or below ``seq`` is expected."""
        state = self._state(namespace, parent)
        if seq > state.floor:
            state.raise_floor(seq)
            state.floor_ms = 0  # the store has not seen these messages
            self._change(state)

    def drop_slice(self, gone: Slice) -> int:
        """Drop a whole slice and its sums; return how many messages were not archived."""
        unread, dated_ahead = 0, cache(gone.dated_ahead)
        for namespace, share in gone.shares.items():
            state = self._known(namespace)
            is_lane, ttl_ms = namespace != state.parent, self._config.ttl_ms_of(state.parent)
            unread += self.unread_in(gone, namespace)
            last = share.last if share.exact else gone.last_of(namespace)
            state.messages -= share.messages
            state.size_bytes -= share.size_bytes
            last_ms = ahead_ms = 0
            if state.messages:
                last_ms = gone.timestamp_at(namespace, last)
                ahead_ms = dated_ahead(state.parent, ttl_ms).get(namespace, 0)
            state.delete_to(last, max(last_ms, ahead_ms))
            # A topic's own namespace has many senders, so its dates have no order.
            bound_ms = min(state.newest_ms, gone.end_ms - ttl_ms + c.LIVE_TOLERANCE_MS)
            newest_ms = max(state.floor_ms, 0 if is_lane else bound_ms)
            self._deleted[namespace, None] = newest_ms, self._ledger.arrived_by(state)
            self.changed.add(namespace)
            if state.earliest <= last:
                state.earliest = self._slices.earliest_without(gone, namespace)
        for namespace, last in gone.last_thinned().items():
            if namespace in self._ledger.states:
                self._known(namespace).delete_to(last, 0)
                self.changed.add(namespace)
        self._batch.delete(layout.META, layout.slice_key(gone.number))
        self._messages -= gone.messages
        self._size_bytes -= gone.size_bytes
        self._held -= gone.held
        self._rows.drop_slice(gone)
        return unread

    def may_drop(self, chosen: Slice, cutoff_ms: int) -> bool:
        """Return True when a slice that is past its time may go as a whole.

        Not while the archive or a retry needs something in it that is not past the cut-off.
        """
        lasts = (layout.slot_key(name, share.last) for name, share in chosen.shares.items())
        if not any(map(self.is_kept, lasts)):
            return True
        newest = chosen.table.last_key(b"", b"", layout.TIMES)
        return newest is None or layout.read_u64(newest) <= cutoff_ms

    def _is_behind(self, chosen: Slice, namespace: NamespaceId) -> bool:
        watermark = self._ledger.watermark(self._known(namespace))
        return watermark is not None and chosen.shares[namespace].last > watermark

    def unread_in(self, chosen: Slice, namespace: NamespaceId) -> int:
        """Return how many messages of a namespace in a slice the archive has not read."""
        if not self._is_behind(chosen, namespace):
            return 0
        watermark = self._ledger.watermark(self._known(namespace)) or 0
        start, stop = layout.slot_key(namespace, watermark + 1), layout.after(namespace)
        return sum(1 for _ in chosen.table.keys(start, stop, layout.HEADERS))

    def unlist(self, state: NamespaceState) -> None:
        """Unlist an empty namespace, so that its head stays only on the disk."""
        name = state.namespace_id
        self._batch.delete(layout.NAMESPACES, name)
        self._batch.delete(layout.LANES, state.parent + name)
        self._batch.put(layout.FORGOTTEN, name, layout.encode_state(state))
        self._released.drop(name)  # an unlisted head expects nothing
        self._unlisted.append(name)
        self._forgotten.append(state)

    def drop_head(self, namespace: NamespaceId) -> None:
        """Delete the head of an unlisted namespace; the caller lowers `Ledger.forgotten`."""
        self._batch.delete(layout.FORGOTTEN, namespace)
        self._batch.delete(layout.META, layout.PAST_PREFIX + namespace)
        self._batch.delete(layout.META, layout.DATES_PREFIX + namespace)
        self._batch.delete(layout.META, layout.DESCENTS_PREFIX + namespace)
        self._batch.delete(layout.META, layout.ERASED_PREFIX + namespace)
        self._batch.delete(layout.META, layout.PARTLY_ERASED_PREFIX + namespace)
        self._batch.delete(layout.META, layout.ERASURES_PREFIX + namespace)
        self._batch.delete(layout.META, layout.PAUSES_PREFIX + namespace)

    def commit(self) -> bool:
        """Everything decided is in the database and in the ledger; False when it was nothing.

        Raises:
            StoreError: nothing has changed.

        """
        self._rows.finish(self._touched.rows)
        self._note_descents()
        changed = [self._states[namespace] for namespace in self.changed]
        revived = {name: old for name, old in self._revived.items() if name in self.changed}
        for name in revived:
            self._batch.delete(layout.FORGOTTEN, name)
        for state in changed:
            if self._touched.rows.get(layout.slot_key(state.namespace_id, state.earliest)) == {}:
                state.earliest = self._next_earliest(state)
            before = self._ledger.states.get(state.namespace_id)
            self._released.absorb(state, before)
            stage_state(self._batch, state, before or self._revived.get(state.namespace_id))
        ledger = self._ledger
        self.displaced.stage(self._batch, self._config.max_storage_bytes)
        self._runs.stage(self._batch)
        if not len(self._batch):
            return False
        marks = ledger.horizons.stage(self._database, self._batch, self._forgotten)
        deleted = self._stage_deletions()
        with ledger.lock, self.displaced.publishing():
            ledger.returning = revived
            self._database.write(self._batch)
            # Before the lanes go, so that a reader that does not find them finds the marks.
            ledger.horizons.publish(marks)
            ledger.deletions.publish(deleted)
            ledger.publish(changed, self._messages, self._size_bytes)
            self._rows.publish(ledger.tree)
            if contested := self.displaced.publish():
                ledger.note_displaced(contested)
            ledger.forget(self._unlisted)
            ledger.forgotten -= len(revived)
            ledger.returning = {}
        self._released.publish()
        self._runs.publish()
        self._rows.warm(ledger.hot, self._touched.rows)
        ledger.held += self._held
        ledger.holding |= self._holding
        ledger.came(self._first_time)
        return True

    def _stage_deletions(self) -> dict[DeletedKey, DeletedTimes | None]:
        ledger, deleted = self._ledger, dict[DeletedKey, DeletedTimes]()
        for (lane, by_peer), (newest_ms, arrived_ms) in self._deleted.items():
            by = accepted_by(ledger.quotas.routes_of(lane), by_peer=by_peer)
            times = DeletedTimes(newest_ms, arrived_ms, newest_ms * self._EXPIRES)
            widen(deleted, (self._states[lane].parent, by), times)
        for each in self.displaced.removed():
            by = accepted_by(ledger.quotas.routes_of(each.namespace_id))
            widen(deleted, (each.parent, by), DeletedTimes(each.timestamp, each.received_at))
        if not (deleted or self._unlisted):
            return {}
        unlisted = (ledger.states[lane].parent for lane in self._unlisted)
        return ledger.deletions.stage(
            self._database, self._batch, deleted, unlisted=unlisted, listed=ledger.topics
        )

    @property
    def size_bytes(self) -> int:
        """Logical bytes of the store once the batch is committed."""
        return self._ledger.size_bytes + self._size_bytes

    def _state(self, namespace: NamespaceId, parent: NamespaceId) -> NamespaceState:
        state = self._states.get(namespace)
        if state is None:
            published = self._ledger.states.get(namespace)
            state = published.copy() if published else self._ledger.remembered(namespace)
            if state is None:
                state = NamespaceState(namespace_id=namespace, parent=parent)
            elif not published:
                self._revived[namespace] = state.copy()
            self._states[namespace] = state
        if parent != state.parent and state.parent == namespace:
            # Seen without its parent so far; a lane has only one by construction.
            if namespace in self._ledger.states or namespace in self.changed:
                self._batch.delete(layout.LANES, state.parent + namespace)
                self._batch.put(layout.LANES, parent + namespace, b"")
                self.changed.add(namespace)
            self._move(state, parent)
        return state

    def _move(self, state: NamespaceState, parent: NamespaceId) -> None:
        """Stand under ``parent``, with every byte in the account that this means."""
        before = self._account(state)
        del self._accounts[state.namespace_id]
        former, state.parent = state.parent, parent
        if state.messages:
            name = state.namespace_id
            self._rows.reparent(self._touched.messages_between(name, layout.after(name)), former)
            self._record_again(state)
        after = self._account(state)
        self._growth[before] = self._growth.get(before, 0) - state.size_bytes
        self._growth[after] = self._growth.get(after, 0) + state.size_bytes

    def _record_again(self, state: NamespaceState) -> None:
        """Add a lane's messages to the runs of its topic, which was unknown when they came."""
        name, before = state.namespace_id, 0
        for _, value in sorted(self._touched.messages_between(name, layout.after(name))):
            row = layout.decode_row(value)
            header = MsgHeader.decode(row.header)
            blob = (
                self._payload(row.commitment)
                if row.place is BlobLocation.APART
                else row.inline_blob
            )
            if blob or not header.blob_len:
                self._runs.add(header, state, blob, row.received_at, rival=header.seq == before)
            before = header.seq

    def _account(self, state: NamespaceState) -> NamespaceId:
        account = self._accounts.get(state.namespace_id)
        if account is None:
            account = self._ledger.quotas.account_of(state.namespace_id, state.parent)
            self._accounts[state.namespace_id] = account
        return account

    def _known(self, namespace: NamespaceId) -> NamespaceState:
        if namespace not in self._states and namespace not in self._ledger.states:
            raise StoreError(
                "a message's namespace has no state", where=namespace.hex(), code="store.corrupt"
            )
        return self._state(namespace, namespace)

    def _change(self, state: NamespaceState) -> None:
        namespace = state.namespace_id
        if namespace not in self.changed:
            self.changed.add(namespace)
            if namespace not in self._ledger.states:
                self._batch.put(layout.LANES, state.parent + namespace, b"")
                self._list_watermark_of(state.parent)

    def _list_watermark_of(self, parent: NamespaceId) -> None:
        """List a topic again if it has a watermark, because its lanes look for that in memory."""
        if self._ledger.forgotten and not (parent in self._ledger.topics or parent in self.changed):
            state = self._state(parent, parent)
            if state.watermark is not None:
                self._change(state)

    def _leaving(self, rows: SlotRows, message: IncomingMessage, now_ms: int) -> list[ContentId]:
        """Return which contents the slot gives up for this one, perhaps this one itself."""
        header, sender = message.header, message.header.sender_pub_key
        candidates = [SlotCandidate(header.content_id, sender)]
        for content, value in rows.items():
            row = layout.decode_row(value)
            if row.sender == sender and isinstance(message, ClientMessage):
                return [header.content_id]
            if row.expires_at > now_ms:
                candidates.append(SlotCandidate(content, row.sender))
                if row.sender == sender:
                    self.equivocations += 1
                    self.evidence.append(Equivocation(row.header, header.encode()))
        if is_final(rows):
            return [header.content_id]
        kept = {candidate.content_id for candidate in settle(candidates)}
        return [content for content in (*rows, header.content_id) if content not in kept]

    def _stays_empty(self, state: NamespaceState, slot: bytes, message: IncomingMessage) -> bool:
        """Return whether a slot was emptied on purpose: thinned, erased or released by a queue."""
        header = message.header
        # A second process of the key may be behind, and readers have passed the sequence.
        if not message.replicated and header.seq > state.floor and inside(state.erased, header.seq):
            return True
        # A peer may keep a finished job for longer, and the groups have forgotten it by now.
        is_copy = message.replicated and self._ledger.is_released(
            state, header.seq, header.timestamp
        )
        if is_copy and self._queues is not None:
            name, content = state.namespace_id, header.content_id
            is_copy = not self._queues.is_other(state.parent, name, header.seq, content)
        return is_copy or (header.seq <= state.contiguous and self._is_thinned(slot))

    def _is_thinned(self, slot: bytes) -> bool:
        return self._slices.get(layout.THINNED, slot) is not None

    def _standing(self, message: IncomingMessage) -> RoomPriority:
        if not self._config.closed_network:
            return RoomPriority.PLAIN
        if isinstance(message, ClientMessage):
            # A dead letter needs no lane of the clients', and leaves no room to other senders.
            return RoomPriority.PLAIN if isinstance(message, OwnMessage) else RoomPriority.CLIENT
        # A partner has a share of the room, and keeps what does not fit.
        is_partners = message.header.namespace_id in self._ledger.quotas.foreign
        return (
            RoomPriority.ACKNOWLEDGED
            if message.replicated and not is_partners
            else RoomPriority.PLAIN
        )

    def _fits(
        self, state: NamespaceState, growth: int, standing: RoomPriority, *, exempt: bool
    ) -> bool:
        """Return True if ``growth`` more bytes fit; otherwise `shortage` names the limit.

        With ``exempt`` a queue's quota does not count.
        """
        account = self._accounts.get(state.namespace_id) or self._account(state)
        lack = None
        if not state.messages and not self._has_lane(account, standing):
            lack = Lack.NAMESPACES
        elif growth > 0:
            if not (exempt or self._fits_quota(state, account, growth, standing)):
                denied = growth > self._ledger.quotas.quota(account)
                lack = Lack.DENIED if denied else Lack.ACCOUNT
            elif not self._fits_store(state, account, growth, standing):
                lack = Lack.STORE
            if lack is not None and growth > self._config.max_storage_bytes:
                lack = Lack.DENIED
        self.shortage = None if lack is None else Shortage(lack, account)
        return lack is None

    def _has_lane(self, account: NamespaceId, standing: RoomPriority) -> bool:
        free = self._config.namespaces_max - self._lanes
        if standing is RoomPriority.CLIENT and self._ledger.quotas.crowds_lanes(account, free):
            return False
        return free > 0

    def _fits_quota(
        self, state: NamespaceState, account: NamespaceId, growth: int, standing: RoomPriority
    ) -> bool:
        free = self._free_bytes_of(account) - self._growth.get(account, 0)
        if standing is RoomPriority.PLAIN or self._ledger.quotas.evicts(account):
            return growth <= free
        if standing is RoomPriority.CLIENT:
            return growth <= free and not crowds_bytes(state.size_bytes, free)
        return growth <= free or account not in self._config.queues

    def _fits_store(
        self, state: NamespaceState, account: NamespaceId, growth: int, standing: RoomPriority
    ) -> bool:
        if standing is not RoomPriority.ACKNOWLEDGED and has_letters(account):
            return True
        free = self._store_free - self._size_bytes
        if standing is RoomPriority.PLAIN or self._config.when_full is WhenFull.EVICT:
            return growth <= free
        if standing is RoomPriority.CLIENT:
            return growth <= free and not crowds_bytes(state.size_bytes, free)
        return growth <= free + overflow_bytes(self._config.max_storage_bytes)

    def _free_bytes_of(self, account: NamespaceId) -> int:
        room = self._quota_free.get(account)
        if room is None:
            room = self._quota_free[account] = self._ledger.quotas.room_of(account)
        return room

    def _complete(  # noqa: C901  a case for each payload
        self, state: NamespaceState, key: bytes, rows: SlotRows, message: IncomingMessage
    ) -> None:
        """Add a missing blob and sidecar, if the message has them and they fit.

        A sidecar is added only to the header that refers to it.
        """
        content = message.header.content_id
        row = held = layout.decode_row(rows[content])
        has_more = _has_more_records(message, held)
        blob = message.blob if has_more else None
        sidecar = message.sidecar
        if held.sidecar_len or held.header != message.header.encode():
            sidecar = None
        if blob:
            place = blobs.place_of(blob, self._config.inline_blob_bytes_max)
            row = row._replace(
                place=place,
                blob_len=len(blob),
                inline_blob=blob if place is BlobLocation.INLINE else b"",
            )
        elif has_more:
            row = with_excerpt(row, message.excerpt)
        if sidecar:
            row = row._replace(sidecar_len=len(sidecar))
        if row is held:
            return
        growth = layout.charge_bytes(row) - layout.charge_bytes(held)
        # A queue has admitted the header, and its job would be blocked without the payload.
        is_queue = state.parent in self._config.queues
        if not self._fits(state, growth, self._standing(message), exempt=is_queue):
            return
        where = self._slices.of(row.expires_at)
        rows[content] = layout.encode_row(row)
        self._rows.replace(where, key, row, rows[content], before=held)
        if blob and row.place is BlobLocation.APART:
            self._rows.add_blob(where, key, row.commitment, blob)
        if sidecar:
            self._rows.add_sidecar(where, key, sidecar)
        self._note_unwritten(row, blob, sidecar)
        if has_more and held.place is BlobLocation.ABSENT:
            is_rival = len(rows) > 1 or self.displaced.has_loser(message.header.message_id)
            self._record(state, message, rival=is_rival)
        if row.excerpt:
            state.mark_partly_erased(message.header.seq)
        elif held.excerpt:
            state.mark_restored(message.header.seq)
        self.displaced.winner_completed(state.namespace_id, content)
        self._first_time = min(self._first_time, message.header.timestamp)
        self._change(state)
        self._count(state, 0, growth)

    def _erase(self, state: NamespaceState, slot: bytes, rows: SlotRows, content: ContentId) -> int:
        """Delete a message; return its timestamp."""
        row = self._take_out(state, slot, rows, content)
        if self._KEEPS_FINGERPRINTS:
            self._keep_fingerprint(row)
        return self._note_deleted(state, row)

    def _note_deleted(self, state: NamespaceState, row: MessageRow) -> int:
        """Record that a peer can no longer get a message whole; return its timestamp."""
        key, timestamp = (state.namespace_id, bool(row.source)), row.timestamp
        newest_ms, arrived_ms = self._deleted.get(key, (0, 0))
        self._deleted[key] = max(newest_ms, timestamp), max(arrived_ms, row.received_at)
        return timestamp

    def _take_out(
        self, state: NamespaceState, slot: bytes, rows: SlotRows, content: ContentId
    ) -> MessageRow:
        row = layout.decode_row(rows.pop(content))
        where = self._slices.of(row.expires_at)
        charge = layout.charge_bytes(row)
        self._held -= self._rows.remove(where, slot, content, row, charge)
        self._count(state, -1, -charge)
        state.gone = None
        return row

    def _count(self, state: NamespaceState, messages: int, size_bytes: int) -> None:
        self._lanes += bool(state.messages + messages) - bool(state.messages)
        state.messages += messages
        state.size_bytes += size_bytes
        self._messages += messages
        self._size_bytes += size_bytes
        account = self._accounts.get(state.namespace_id) or self._account(state)
        self._growth[account] = self._growth.get(account, 0) + size_bytes

    def _next_earliest(self, state: NamespaceState) -> int:
        start = layout.slot_key(state.namespace_id, state.earliest)
        for key in self._slices.keys(layout.HEADERS, start, layout.after(state.namespace_id)):
            if self._touched.rows.get(key[: layout.SLOT_BYTES]) != {}:
                return layout.split_slot(key)[1]
        return 0
