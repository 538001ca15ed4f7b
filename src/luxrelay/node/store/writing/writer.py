"""`StoreWriter`: the single writer of rows, counters and states.

*Decides* the order of writes. `Append` writes the usual messages, `PendingWrite` decides what any
other does to its slot, and `Durable` decides when a write is safe.
*Locking*: one lock covers all changes. Each public method builds its writes under it and
commits them, so the states on disk, in the ledger and in the counters change together.
*Timers*: none; the node calls `expire` by its clock.
*Bounds*: a put waits for at most one other batch, or for one piece of the deletion cycle: a chunk
is deleted in pieces of PIECE_MAX messages and ends early if another thread waits. A put that must
evict does so one chunk at a time. `FairLock` ensures that the waiter goes next.
*Related*: `batch`, the documentation of durability, tests/chaos.

Source: ADR 0006 §3, §7; architecture, rules 5 and 6; decisions P3, P9, P13, P14, J8.
"""

import time
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import batched, chain, compress, filterfalse, islice
from typing import Final, NamedTuple

from luxrelay.bus import ContentId, MsgHeader, NamespaceId
from luxrelay.bus.answers import DisplacedLoss
from luxrelay.bus.erasure.orders import Erasures
from luxrelay.bus.finality import FinalityRow
from luxrelay.bus.rules.slots import Equivocation
from luxrelay.bus.seq_ranges import SeqRanges, inside
from luxrelay.errors import StoreArgumentError, StoreError
from luxrelay.node.store import layout
from luxrelay.node.store.config import RelayStoreConfig
from luxrelay.node.store.durability.high_water import HEADS_MAX, HighWaterMark
from luxrelay.node.store.durability.sync import Durable
from luxrelay.node.store.erasure.letters import LetterIndex
from luxrelay.node.store.ledger import Ledger
from luxrelay.node.store.locks import FairLock
from luxrelay.node.store.messages import IncomingMessage, OwnMessage, PeerMessage, PutOutcome
from luxrelay.node.store.namespaces import NamespaceState
from luxrelay.node.store.queues import QueueReleases
from luxrelay.node.store.quotas import Lack, Shortage
from luxrelay.node.store.rocks import Database
from luxrelay.node.store.routes import LaneRoute, Provenance
from luxrelay.node.store.writing.append import Append
from luxrelay.node.store.writing.batch import PendingWrite
from luxrelay.node.store.writing.blob_cache import BlobCapacity, BlobWrite
from luxrelay.node.store.writing.empty_heads import EmptyHeads
from luxrelay.node.store.writing.erasing import EraseWrite
from luxrelay.node.store.writing.eviction import Evictor, IsRetried, Sweep
from luxrelay.node.store.writing.finality import FinalWrite
from luxrelay.node.store.writing.losers import LoserWrite
from luxrelay.node.store.writing.releasing import Releaser, ReleaseWrite, Victims
from luxrelay.node.store.writing.routed import RoutedWrites
from luxrelay.node.store.writing.thinning import Thinner, ThinWrite

PIECE_MAX: Final = 100
"""Messages that a deletion cycle removes between checks for a waiting thread."""
_PLACED_MIN: Final = 16
"""Messages that are decided one by one after an append has stopped. Each change between the two
ways is a write, so this doubles while little can be appended."""
_QUOTA: Final = frozenset({Lack.ACCOUNT, Lack.DENIED})

_Stopped = dict[tuple[int, NamespaceId], PutOutcome]
"""The requests and lanes in which a message has lost its slot."""


class Recent:
    """The HEADS_MAX most recently written namespaces; not thread-safe."""

    __slots__ = ("_names",)

    def __init__(self) -> None:
        self._names: OrderedDict[NamespaceId, None] = OrderedDict()

    def wrote(self, names: Iterable[NamespaceId]) -> None:
        """Record that these namespaces were just written."""
        for name in names:
            self._names[name] = None
            self._names.move_to_end(name)
        while len(self._names) > HEADS_MAX:
            self._names.popitem(last=False)

    def high_water_mark(
        self, sequence: int, ledger: Ledger, *, clean: bool = False
    ) -> HighWaterMark:
        """Return a mark of the current state."""
        states = ledger.states  # this runs under the writer's lock, so avoid building heads
        heads = {
            name: states[name].latest if name in states else ledger.head(name).latest_seq
            for name in self._names
        }
        return HighWaterMark(
            sequence=sequence,
            messages=ledger.messages,
            heads=heads,
            others=max(0, len(ledger.states) - len(heads)),
            clean=clean,
        )


class CycleStep(NamedTuple):
    """What one chunk of a deletion cycle did."""

    looked_at: int
    """Messages it removed or set aside for the archive."""
    removed: int
    """Messages it removed."""
    namespaces: frozenset[NamespaceId]
    """The namespaces that lost messages."""
    done: bool
    """True when nothing more of the kind is left."""


@dataclass(slots=True)
class WriterCounters:
    """What the writer has done since the store was opened."""

    outcomes: list[int] = field(default_factory=lambda: [0] * len(PutOutcome))
    """Messages by `PutOutcome`."""
    equivocations: int = 0
    removed: int = 0
    """Messages deleted because they expired, or were finished in a full queue."""
    evicted: list[int] = field(default_factory=lambda: [0] * len(Lack))
    """Evicted messages, by the limit (`Lack`) that caused it."""
    last_evicted: tuple[Lack, NamespaceId] | None = None
    """The limit that caused the latest eviction, and a namespace that lost messages in it."""
    unread: int = 0
    """Messages deleted before an archive had read them."""
    refused: list[int] = field(default_factory=lambda: [0] * len(Lack))
    """Messages that were FULL, by `Lack`."""
    blobs_dropped: int = 0
    """Blobs deleted before their messages (LP-6421 §5.1)."""
    thinned: int = 0
    """Messages deleted early because their namespace is thinned."""
    superseded: int = 0
    """Candidates that lost their slot to a finalized one."""
    displaced: int = 0
    """Messages that lost their slot to another content."""
    batches: int = 0


class StoreWriter:
    """Applies changes in atomic batches and returns their outcomes."""

    def __init__(
        self,
        database: Database,
        ledger: Ledger,
        config: RelayStoreConfig,
        durable: Durable,
        queues: QueueReleases,
    ) -> None:
        self._durable = durable
        self.counters = WriterCounters()
        self.lock = FairLock()
        """Locked during every change; `verify` takes it for a consistent view."""
        self._database = database
        self._ledger = ledger
        self._config = config
        self._queues = queues
        self._evictor = Evictor(ledger, config)
        self._routed = RoutedWrites(
            database, ledger, config, self._release_for_share, self._trim_partners
        )
        self._releaser = Releaser(ledger, config, queues)
        self._blobs = BlobCapacity(ledger, config)
        self._bounds_blobs = config.bounds_blobs()
        self._thinner = Thinner(ledger, config)
        self._empty_heads = EmptyHeads(database, ledger, config)
        self.evidence: deque[Equivocation] = deque(maxlen=config.equivocations_max)
        """The newest equivocations: two messages that one sender has signed for one slot."""
        self.recent = Recent()
        """The namespaces written last (`high_water`)."""
        self.erasures = Erasures()
        """The messages that are refused."""
        self.letters = LetterIndex(ledger)
        self.read_only = False
        """True for a store that shows another process's database."""
        self.trusts_clock = True
        """False while the wall clock is suspect, so that no message is deleted by age."""
        self.believed_ms: int | None = None
        """The wall clock as last compared with the monotonic one; None without a comparison."""

    @property
    def relay_keys(self) -> frozenset[bytes]:
        """The key fields that sign dead letters."""
        return self._ledger.quotas.relay_keys

    def name_relays(self, keys: frozenset[bytes]) -> None:
        """Set `relay_keys`."""
        with self.lock:
            self._ledger.name_relays(keys)

    def take_over_from(self, before: StoreWriter) -> None:
        """Take over the previous writer's counters, after the database was reopened."""
        self.counters, self.evidence = before.counters, before.evidence
        self.recent = before.recent
        self.letters.take_over_from(before.letters)
        self.erasures = before.erasures
        self._ledger.name_relays(before.relay_keys)
        self.trusts_clock, self.believed_ms = before.trusts_clock, before.believed_ms

    def put(
        self, messages: Sequence[IncomingMessage], now_ms: int, provenance: Provenance | None = None
    ) -> list[PutOutcome]:
        """Write the messages and return their outcomes; not yet durable."""
        outcomes: list[PutOutcome] = []
        stopped: _Stopped = {}
        if self._bounds_blobs:
            messages = self._blobs.admit(messages, now_ms)
        for part in split_batches(
            messages, self._config.batch_messages_max, self._config.batch_bytes_max
        ):
            with self.lock:
                put = self._put_unless_erased if self.erasures.count else self._put
                if provenance or self._ledger.quotas.routes or self._ledger.quotas.rerouted:
                    outcomes += self._routed.put(part, provenance, partial(put, now_ms, stopped))
                else:
                    outcomes += put(now_ms, stopped, part)
        return outcomes

    def note_routes(self, routes: Mapping[NamespaceId, LaneRoute]) -> None:
        """See `RoutedWrites.note`; not yet durable."""
        with self.lock:
            self._routed.note(routes)

    def is_erased(self, header: MsgHeader, parent: NamespaceId, blob: bytes | None) -> bool:
        """Return whether a message is refused as erased; it takes no lock and reads no disk."""
        if blob is None and header.sender_pub_key in self.relay_keys:
            # Only its payload shows whose dead letter it is, and no peer may have that any more.
            state = self._ledger.states.get(header.namespace_id)
            if state and header.timestamp <= state.newest_ms and inside(state.erased, header.seq):
                return True
        return self.erasures.covers(header, parent, blob)

    def _apply_orders(
        self, messages: Sequence[IncomingMessage]
    ) -> tuple[list[IncomingMessage], list[bool]]:
        """Return the messages without their erased records, and whether each is erased whole."""
        kept, erased = [], []
        for each in messages:
            subject = each.header, each.parent, each.blob
            is_refused = not each.replicated and self.erasures.has_unlisted(*subject)
            rest = b"" if is_refused else self.erasures.rest_of(*subject, each.excerpt)
            kept.append(replace(each, blob=None, excerpt=rest) if rest else each)
            erased.append(rest == b"" or self.is_erased(*subject))
        return kept, erased

    def _put_unless_erased(
        self, now_ms: int, stopped: _Stopped, part: Sequence[IncomingMessage]
    ) -> list[PutOutcome]:
        part, erased = self._apply_orders(part)
        if not any(erased):
            return self._put(now_ms, stopped, part)
        # A refused client signs its next message with the same sequence, so that stays free.
        if copies := [each for each in compress(part, erased) if each.replicated]:
            pending = self._begin_erase()
            pending.pass_over(copies)
            self._commit(pending)
            self._limit_listing()
        self.counters.outcomes[PutOutcome.ERASED] += sum(erased)
        rest = [x for x, gone in zip(part, erased, strict=True) if not gone]
        others = iter(self._put(now_ms, stopped, rest))
        return [PutOutcome.ERASED if gone else next(others) for gone in erased]

    def _put(
        self, now_ms: int, stopped: _Stopped, part: Sequence[IncomingMessage]
    ) -> list[PutOutcome]:
        """Append all that can be, and decide the others one by one."""
        self._require_changeable()
        self.letters.note(part)
        decided: list[PutOutcome] = []
        singly = _PLACED_MIN
        while len(decided) < len(part):
            appended = 0 if stopped else self._append(part[len(decided) :], now_ms)
            decided += [PutOutcome.STORED] * appended
            if rest := part[len(decided) : len(decided) + singly]:
                decided += self._place(rest, now_ms, stopped)
                singly = _PLACED_MIN if appended > singly else 2 * singly
        while self._bounds_blobs and self._blobs.excess():
            if self._trim_blobs(None, self._config.gc_chunk_size).done:
                break
        for outcome in decided:
            self.counters.outcomes[outcome] += 1
        return decided

    def _append(self, messages: Sequence[IncomingMessage], now_ms: int) -> int:
        append = Append(self._database, self._ledger, self._config)
        count = append.take(messages, now_ms)
        if append.commit():
            self._wrote(append.changed)
        return count

    def _place(
        self, messages: Sequence[IncomingMessage], now_ms: int, stopped: _Stopped
    ) -> list[PutOutcome]:
        pending, decided = self._begin(), []
        for message in messages:
            origin = message.request, message.header.namespace_id
            outcome = stopped[origin] if origin in stopped else pending.place(message, now_ms)
            if outcome is PutOutcome.FULL and origin not in stopped:
                pending, outcome = self._evict_and_place(pending, message, now_ms)
            is_refused_letter = outcome is PutOutcome.FULL and isinstance(message, OwnMessage)
            if is_refused_letter or (outcome is PutOutcome.LOST_SLOT and message.request):
                stopped[origin] = outcome
            elif outcome is PutOutcome.LOST_SLOT and isinstance(message, PeerMessage):
                pending.keep(message, now_ms)
            decided.append(outcome)
        self._commit(pending)
        self._limit_listing()
        return decided

    def skip_to(self, namespace: NamespaceId, parent: NamespaceId, seq: int) -> None:
        """Raise the floor of ``namespace`` to at least ``seq``; not yet durable."""
        with self.lock:
            pending = self._begin()
            pending.skip_to(namespace, parent, seq)
            self._commit(pending)
            self._limit_listing()

    def resume(self, states: Sequence[NamespaceState]) -> None:
        """Raise heads, floors and watermarks to those of ``states``; not yet durable."""
        with self.lock:
            pending = self._begin()
            for state in states:
                pending.resume(state.namespace_id, state)
            self._commit(pending)
            self._limit_listing()

    def hand_off(self, namespace: NamespaceId, parent: NamespaceId, seq: int | None) -> None:
        """Set the archive's watermark to ``seq``, or remove it with None; not yet durable."""
        with self.lock:
            pending = self._begin()
            pending.hand_off(namespace, parent, seq)
            self._commit(pending)
            self._limit_listing()

    def apply_finality(
        self, rows: Sequence[FinalityRow], heads: Mapping[NamespaceId, int]
    ) -> list[FinalityRow]:
        """Apply finality states; return the rows whose messages may still come; not yet durable."""
        waiting: list[FinalityRow] = []
        for start in range(0, len(rows), self._config.gc_chunk_size):
            with self.lock:
                self._require_changeable()
                pending = FinalWrite(self._database, self._ledger, self._config)
                part = rows[start : start + self._config.gc_chunk_size]
                waiting += [row for row in part if not pending.take(row, heads)]
                self._commit(pending)
                self.counters.superseded += pending.superseded
        return waiting

    def drop_displaced(self, now_ms: int) -> None:
        """Delete the displaced messages that have expired; not yet durable."""

        def watermark(lane: NamespaceId) -> int | None:
            state = self._ledger.states.get(lane)
            return None if state is None else self._ledger.watermark(state)

        with self.lock:
            pending = self._begin()
            pending.displaced.expire(now_ms, watermark)
            self._commit(pending)

    def keep_losers(self, messages: Sequence[IncomingMessage], now_ms: int) -> list[bool]:
        """Keep messages as displaced; return for each whether it was new; not yet durable."""
        if self._bounds_blobs:
            messages = self._blobs.admit(messages, now_ms)
        with self.lock:
            self._require_changeable()
            self.letters.note(messages)
            pending = LoserWrite(self._database, self._ledger, self._config)
            messages, erased = self._apply_orders(messages)
            pairs = zip(messages, erased, strict=True)
            kept = [not gone and pending.keep(each, now_ms) for each, gone in pairs]
            self._commit(pending)
        return kept

    def record_losses(self, losses: Sequence[DisplacedLoss]) -> list[bool]:
        """Put lost displaced messages on record; return which were new; not yet durable."""
        with self.lock:
            pending = self._begin()
            new = [pending.displaced.lose(each) for each in losses]
            self._commit(pending)
        return new

    def drop_past(self, now_ms: int, cutoff_ms: int) -> CycleStep:
        """Drop the first slice that has expired completely, with all its messages.

        A slice that the archive has not finished reading stays until it is past the cut-off.
        """
        with self.lock:
            self._ledger.hot.forget_old(now_ms)
            pending = self._begin()
            past = self._evictor.past(now_ms)
            gone = next((each for each in past if pending.may_drop(each, cutoff_ms)), None)
            if gone is None:
                return CycleStep(0, 0, frozenset(), done=True)
            self.counters.unread += pending.drop_slice(gone)
            self._commit(pending)
            self.counters.removed += gone.messages
        # Drop the table only after the batch that removes its records is durable.
        self._durable.sync()
        self._ledger.slices.drop(gone)
        return CycleStep(gone.messages, gone.messages, frozenset(gone.shares), done=False)

    def remove_expired(self, now_ms: int, limit: int) -> CycleStep:
        """Delete up to ``limit`` expired messages, or set them aside for the archive."""
        return self._in_pieces(lambda some: self._remove_expired(now_ms, some), limit)

    def remove_expired_of(self, topic: NamespaceId, now_ms: int, limit: int) -> int:
        """Delete those of a topic's oldest messages that have expired; return how many."""
        with self.lock:
            rows = self._ledger.slices.scan(layout.TOPICS, topic, layout.after(topic))
            due = (key for key, expiry in islice(rows, limit) if layout.read_u64(expiry) <= now_ms)
            is_unread = self._begin().is_unread
            keys = list(filterfalse(is_unread, [key[len(topic) + 8 :] for key in due]))
            self._forget(keys, done=True)
            self.counters.removed += len(keys)
        return len(keys)

    def remove_aged(self, cutoff_ms: int, limit: int) -> CycleStep:
        """Delete up to ``limit`` messages older than the cut-off, even if not yet archived.

        Source: retention document, "Rule".
        """

        def remove(some: int) -> CycleStep:
            keys = list(islice(self._evictor.aged(cutoff_ms), some))
            step = self._forget([key[8:] for key in keys], done=len(keys) < some)
            self.counters.removed += len(keys)
            if step.done:
                self._ledger.time_hint = max(self._ledger.time_hint, cutoff_ms + 1)
            return step

        return self._in_pieces(remove, limit)

    def remove_released(self, limit: int) -> CycleStep:
        """Delete up to ``limit`` expired messages that the archive has now read."""

        def remove(some: int) -> CycleStep:
            keys = list(islice(self._evictor.released(), some))
            self.counters.removed += len(keys)
            return self._forget(keys, done=len(keys) < some)

        return self._in_pieces(remove, limit)

    def relieve(self, limit: int) -> CycleStep:
        """Evict up to ``limit`` messages from whatever is above its low-water mark.

        Source: P13.
        """

        def evict(some: int) -> CycleStep:
            victims, lack = self._evictor.victims_of_pressure(some)
            # Each step evicts from one namespace, so only an empty step means that it is done.
            return self._evict(victims, lack)

        return self._in_pieces(evict, limit)

    def drop_retried(self, lane: NamespaceId, is_retried: IsRetried) -> None:
        """Delete what `Evictor.of_retried` chooses, in pieces; not yet durable."""
        with self.lock:
            keys = self._evictor.of_retried(lane, is_retried)
        for piece in batched(keys, PIECE_MAX, strict=False):
            with self.lock:
                stored = [x for x in piece if self._ledger.slices.get(layout.HEADERS, x)]
                self._forget(stored, done=True, evicted=True)

    def trim_blobs(self, now_ms: int | None, limit: int) -> CycleStep:
        """Drop up to ``limit`` blobs that exceed their limits; with None, only the size limit."""
        return self._in_pieces(lambda some: self._trim_blobs(now_ms, some), limit)

    def _trim_blobs(self, now_ms: int | None, limit: int) -> CycleStep:
        self._require_changeable()
        pending = BlobWrite(self._database, self._ledger, self._config)
        taken, hints, done = self._blobs.trim(pending, now_ms, limit)
        self._commit(pending)
        self._ledger.blob_hint, self._ledger.cache_hint = hints
        self.counters.blobs_dropped += taken
        return CycleStep(taken, 0, frozenset(), done)

    def thin(self, now_ms: int, limit: int) -> CycleStep:
        """Delete up to ``limit`` messages of thinned namespaces, and remember their slots."""
        return self._in_pieces(lambda some: self._thin(now_ms, some), limit)

    def _thin(self, now_ms: int, limit: int) -> CycleStep:
        self._require_changeable()
        keys, done = self._thinner.victims(now_ms, limit)
        pending = ThinWrite(self._database, self._ledger, self._config)
        pending.prefetch(keys)
        for key in keys:
            pending.thin(key)
        try:
            self._commit(pending)
        except StoreError:
            # The scan has moved past these keys, but they were not deleted.
            self._thinner.restart()
            raise
        self.counters.thinned += len(keys)
        return CycleStep(len(keys), len(keys), frozenset(pending.changed), done)

    def release_lanes(self, limit: int) -> CycleStep:
        """Delete up to ``limit`` messages in finished lanes of queues, if lanes are short."""
        with self.lock:
            return self._release(self._releaser.for_lanes(limit))

    def release_finished(self) -> CycleStep:
        """Delete one chunk of the queue messages that no consumer group still needs."""
        with self.lock:
            return self._release(self._releaser.for_disk(self._config.gc_chunk_size))

    def finished_jobs(self, lane: NamespaceId) -> SeqRanges:
        """Return the sequences of a lane that its queue may release."""
        with self.lock:
            return self._releaser.finished(lane)

    def close_finished_holes(self, lane: NamespaceId) -> None:
        """Stop expecting what a queue's groups have finished at peers; not yet durable."""
        with self.lock:
            if ranges := self._releaser.finished_holes(lane):
                pending = self._begin_release()
                pending.record(lane, ranges)
                self._commit(pending)

    def erase(self, keys: Sequence[bytes], now_ms: int = 0) -> None:
        """Delete up to PIECE_MAX erased messages; not yet durable."""
        with self.lock:
            pending = self._begin_erase()
            pending.erase(keys, now_ms)
            self._commit(pending)

    def erase_records(self, keys: Sequence[bytes], now_ms: int) -> None:
        """Take the erased records out of up to PIECE_MAX packs; not yet durable."""
        with self.lock:
            pending = self._begin_erase()
            pending.erase_records(keys, now_ms)
            self._commit(pending)

    def erase_displaced(self, content_ids: Sequence[ContentId]) -> None:
        """Delete what is erased of messages that have lost their slots; not yet durable."""
        with self.lock:
            pending = self._begin_erase()
            pending.erase_displaced(content_ids)
            self._commit(pending)

    def close_erased_holes(self, lane: NamespaceId, erased: SeqRanges) -> None:
        """Stop expecting what a peer has erased; not yet durable."""
        with self.lock:
            pending = self._begin_erase()
            pending.close_holes(lane, erased)
            self._commit(pending)

    def unlist_heads(self, now_ms: int | None, limit: int) -> CycleStep:
        """Move up to ``limit`` empty heads to the disk; with None, only those above the limit."""
        with self.lock:
            return CycleStep(0, 0, frozenset(), done=not self._unlist(now_ms, limit))

    def drop_heads(self, now_ms: int, limit: int) -> CycleStep:
        """Read up to ``limit`` unlisted heads, and delete those that the cache does not keep."""
        with self.lock:
            pending = self._begin()
            names, more = self._empty_heads.to_drop(now_ms, limit)
            for name in names:
                pending.drop_head(name)
            self._commit(pending)
            self._ledger.forgotten -= len(names)
        return CycleStep(len(names), 0, frozenset(), done=not more)

    def survey_lanes(self) -> None:
        """Let the horizons advance past the lanes that have become empty."""
        self._ledger.horizons.survey([*self._ledger.states.values()])

    def _limit_listing(self) -> None:
        """Keep the empty heads in memory within their limit, also between deletion cycles."""
        while self._empty_heads.too_many and self._unlist(None, self._config.gc_chunk_size):
            pass

    def _unlist(self, now_ms: int | None, limit: int) -> int:
        pending, states = self._begin(), self._empty_heads.to_unlist(now_ms, limit)
        for state in states:
            pending.unlist(state)
        self._commit(pending)
        return len(states)

    def has_due(self, now_ms: int) -> bool:
        """Return True when a message waits to be removed."""
        with self.lock:
            due: Iterable[bytes] = ()
            if self._blobs.is_due(now_ms if self.trusts_clock else None):
                return True
            if self.trusts_clock:
                aged = self._evictor.aged(self._config.cutoff_ms(now_ms))
                due = chain(aged, self._evictor.released())
                if self._evictor.due(now_ms) is not None or self._thinner.has_due(now_ms):
                    return True
            return any(True for _ in due) or bool(self._evictor.victims_of_pressure(1)[0])

    def _in_pieces(self, step: Callable[[int], CycleStep], limit: int) -> CycleStep:
        """Run ``step`` on up to ``limit`` messages under the lock; stop if another thread waits."""
        looked_at = removed = 0
        namespaces: set[NamespaceId] = set()
        with self.lock:
            for begin in range(0, limit, PIECE_MAX):
                piece = step(min(PIECE_MAX, limit - begin))
                looked_at, removed = looked_at + piece.looked_at, removed + piece.removed
                namespaces |= piece.namespaces
                time.sleep(0)  # release the GIL, so that a waiting thread can reach the lock
                if piece.done or self.lock.is_wanted():
                    break
            if removed:
                self._ledger.raise_time_hint()
        return CycleStep(looked_at, removed, frozenset(namespaces), piece.done)

    def _begin(self) -> LoserWrite:
        self._require_changeable()
        return LoserWrite(self._database, self._ledger, self._config, self._queues)

    def _begin_release(self) -> ReleaseWrite:
        self._require_changeable()
        return ReleaseWrite(self._database, self._ledger, self._config)

    def _begin_erase(self) -> EraseWrite:
        self._require_changeable()
        return EraseWrite(self._database, self._ledger, self._config, self.erasures)

    def _require_changeable(self) -> None:
        if self.read_only:
            raise StoreArgumentError("the store was opened for reading only", where="RelayStore")
        self._durable.check()

    def _commit(self, pending: PendingWrite) -> None:
        if pending.commit():
            self._wrote(pending.changed)
        self.counters.displaced += pending.displaced.added
        self.counters.equivocations += pending.equivocations
        self.evidence.extend(pending.evidence)

    def _wrote(self, changed: Iterable[NamespaceId]) -> None:
        self._durable.wrote()
        self.counters.batches += 1
        self.recent.wrote(changed)

    def _evict_and_place(
        self, pending: LoserWrite, message: IncomingMessage, now_ms: int
    ) -> tuple[LoserWrite, PutOutcome]:
        """Evict for a message that did not fit, and place it again.

        Earlier decisions are committed first, because an eviction must not depend on them.
        """
        outcome = PutOutcome.FULL
        shortage = pending.shortage
        while outcome is PutOutcome.FULL and shortage is not None:
            queue = shortage.lack in _QUOTA and shortage.account in self._config.queues
            evicts = self._ledger.quotas.may_evict_for(shortage)
            if (
                shortage.account in pending.overfull
                if queue
                else not (evicts or self._config.queues)
            ):
                break
            self._commit(pending)
            relieved = self._release(self._releaser.for_put(shortage, now_ms)).removed or (
                evicts and self._evict_for(shortage, message, now_ms)
            )
            pending, overfull = self._begin(), pending.overfull
            pending.overfull = overfull
            if queue and not relieved:
                # A queue keeps its unfinished messages. Place the message once more: a replicated
                # one may now exceed the quota.
                overfull.add(shortage.account)
            elif not relieved:
                break
            outcome = pending.place(message, now_ms)
            shortage = pending.shortage
        if outcome is PutOutcome.FULL and shortage is not None:
            self.counters.refused[shortage.lack] += 1
        return pending, outcome

    def _trim_partners(self, size_bytes: int) -> None:
        while self._evict(self._evictor.of_partners(None, size_bytes), Lack.STORE).removed:
            pass

    def _release_for_share(self, queue: NamespaceId) -> int:
        return self._release(self._releaser.for_share(queue)).removed

    def _release(self, victims: Victims) -> CycleStep:
        pending, count = self._begin_release(), len(victims.keys)
        pending.release(victims)
        self._commit(pending)
        self.counters.removed += count
        return CycleStep(count, count, frozenset(pending.changed), done=not count)

    def _evict_for(self, shortage: Shortage, message: IncomingMessage, now_ms: int) -> bool:
        """Evict some messages; return False if nothing can be evicted for this message."""
        by_age = shortage.lack in {Lack.STORE, Lack.NAMESPACES} and self.trusts_clock
        if self.believed_ms is not None:
            # A clock jump since the last cycle must not expire messages.
            now_ms = min(now_ms, self.believed_ms + 2 * self._config.gc_interval_ms)
        while by_age:
            step = self._remove_expired(now_ms, self._config.gc_chunk_size)
            if step.removed:
                return True
            by_age = not step.done  # all were set aside, or none of those examined was due
        victims = self._evictor.victims_for(shortage, message.header)
        return bool(self._evict(victims, shortage.lack).removed)

    def _remove_expired(self, now_ms: int, limit: int) -> CycleStep:
        """Delete one chunk of expired messages from the first slice that has any."""
        where = self._evictor.due(now_ms)
        if where is None:
            return CycleStep(0, 0, frozenset(), done=True)
        pending = self._begin()
        sweep = Sweep(where, now_ms, limit)
        due = sweep.chunk()
        pending.prefetch([key for key in due if not pending.is_kept(key)])
        removed = looked_at = 0
        namespaces: set[NamespaceId] = set()
        for key in due:
            if pending.is_kept(key):
                looked_at += pending.set_aside(where, key)
            else:
                namespaces.add(pending.forget(key))
                removed += 1
        self._commit(pending)
        sweep.passed()
        self.counters.removed += removed
        return CycleStep(looked_at + removed, removed, frozenset(namespaces), done=False)

    def _evict(self, keys: list[bytes], lack: Lack) -> CycleStep:
        if keys:
            lane, _ = layout.split_slot(keys[0])
            self.counters.last_evicted = lack, self._ledger.states[lane].parent
        step = self._forget(keys, done=not keys, evicted=True)
        self.counters.evicted[lack] += len(keys)
        return step

    def _forget(self, keys: list[bytes], *, done: bool, evicted: bool = False) -> CycleStep:
        pending = self._begin()
        unread = 0
        namespaces: set[NamespaceId] = set()
        pending.prefetch(keys)
        for key in keys:
            unread += pending.is_unread(key)
            namespaces.add(pending.forget(key, evicted=evicted))
        self._commit(pending)
        self.counters.unread += unread
        return CycleStep(len(keys), len(keys), frozenset(namespaces), done)


def split_batches(
    messages: Sequence[IncomingMessage], messages_max: int, bytes_max: int
) -> Iterator[Sequence[IncomingMessage]]:
    """Yield ``messages`` in parts within both bounds, at least one message each."""
    if len(messages) == 1:
        yield messages
        return
    start = size = 0
    for at, message in enumerate(messages):
        charge = len(message.header.encode()) + len(message.blob or b"")
        charge += len(message.sidecar or message.excerpt)
        if at > start and (at - start == messages_max or size + charge > bytes_max):
            yield messages[start:at]
            start, size = at, 0
        size += charge
    if messages:
        yield messages[start:]
