"""Relays with real stores and signers, in virtual time; the resolved time is told the truth."""

from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path
from types import SimpleNamespace

from luxrelay.archive.seals.ordered import OrderedErasures
from luxrelay.bus import MsgHeader, SignatureScheme, SigningKey, lane, seq_ranges, topic_namespace
from luxrelay.bus.erasure.orders import Order, OrderScope
from luxrelay.bus.header import message_id, sha3_commitment
from luxrelay.bus.model.resolution import Holder, MemberShare, PossibleLoss, Resolution
from luxrelay.bus.proofs.storage_receipt import peer_text
from luxrelay.bus.seals.collect import SealRequest, seal_parts
from luxrelay.bus.seals.erased import DatedErasure, DatedErasures
from luxrelay.bus.seals.export import export_lines
from luxrelay.bus.seals.lines import ExportReader, order_of
from luxrelay.bus.seals.seal import DAY_MS, SealPeriod, read_seal
from luxrelay.bus.seals.unaccounted import UnsureErasures
from luxrelay.bus.seals.verifier import ExportQuestion, verify_export
from luxrelay.node.core.resolved.sharing import continued
from luxrelay.node.core.resolved.values import (
    AHEAD_MS,
    MarkSource,
    Sharing,
    SharingTerms,
    TopicCover,
)
from luxrelay.node.core.seals.signer import SealSigner
from luxrelay.node.store import IncomingMessage, PutOutcome, RelayStore, RelayStoreConfig, layout
from luxrelay.node.store.queues import Releasable

SHARED, PRIVATE = "/freight/1/orders", "/shipper/1/wages"
NAMES = {topic_namespace(each): each for each in (SHARED, PRIVATE)}
MIDNIGHT_MS = 20_820 * DAY_MS
HOUR_MS = 3_600_000
CLOSING_MS = 31_000


@cache
def key_of(number):
    return SigningKey.from_seed(SignatureScheme.ED25519, number.to_bytes(32))


@dataclass(frozen=True)
class Sent:
    topic: str
    header: MsgHeader
    blob: bytes

    def arriving(self, now_ms, *, whole=True):
        parent, blob = topic_namespace(self.topic), self.blob if whole else None
        return IncomingMessage(header=self.header, blob=blob, parent=parent, received_at=now_ms)


def sent(sender, seq, timestamp, blob=b"x", topic=SHARED, *, in_lane=True):
    key, parent = key_of(sender), topic_namespace(topic)
    header = MsgHeader(
        namespace_id=lane(parent, key.public_field) if in_lane else parent,
        seq=seq,
        timestamp=timestamp,
        blob_commitment=sha3_commitment(blob),
        blob_len=len(blob),
        policy_hash=bytes(32),
    )
    return Sent(topic, key.sign_header(header), blob)


class Relay:
    """``clock`` has ``now_ms``. It stands in for its own `ResolvedTime`."""

    def __init__(
        self, folder: Path, number, clock, *, is_crowded=False, forgets_jobs=False, **limits
    ):
        self._is_crowded, self._forgets_jobs = is_crowded, forgets_jobs
        self._folder, self._clock, self._stores = folder, clock, 0
        self._config = replace(RelayStoreConfig.small(), inline_blob_bytes_max=64, **limits)
        self._identity = key_of(1000 + number)
        self.id = peer_text(self._identity.public_field[1:])
        self.expected: list[Sent] = []
        """What other relays have acknowledged, and this one has not been offered whole."""
        self.had: set[Sent] = set()
        self.offered: set[bytes] = set()
        self.has_erased_unlisted = False
        """Whether an erased message has come to a slot that was in use; a seal may doubt that."""
        self.losses: list[PossibleLoss] = []
        self.known_since_ms = 0
        self.cluster = (self.id,)
        shared = {MarkSource("partner", is_member=True): (Sharing(SharingTerms(("/freight/**",))),)}
        table = SimpleNamespace(own=MarkSource(self.id), shared=shared, joined_ms=lambda _: 0)
        self.book = SimpleNamespace(table=table)
        self._open(floor_ms=0)

    def _open(self, floor_ms):
        folder = self._folder / f"store-{self._stores}"
        self.store = RelayStore.open(folder, self._config, now_ms=self.clock_ms())
        self.store._seals.record_from(floor_ms)
        self.store.queues.is_other = self._is_other
        if self._is_crowded:  # as if other topics had very many runs
            self.store._ledger.runs.is_crowded = lambda _: True
        parts = self._identity, self.store._seals, self, None
        self.signer = SealSigner(*parts, network="model", is_bound=False)

    def _is_other(self, _, name, seq, content_id):
        """Answer as a queue's groups do, which remember their finished jobs for a while."""
        had = {
            x.header.content_id for x in self.had if x.header.message_id == message_id(name, seq)
        }
        return bool(had) and content_id not in had and not self._forgets_jobs

    def restart(self, *, without_records=False):
        if without_records:
            self.store._database.drop(layout.RUNS)
        self.close()
        self._open(self.clock_ms() + AHEAD_MS)

    def forget_deletions(self):
        """Leave the rows that 0.7.0 would have written: no fingerprints and no erasures."""
        batch = self.store._database.batch()
        for start, stop in (b"f", b"t"), (b"d\2", b"d\4"), (b"u\2", b"u\4"):
            batch.delete_range(layout.RUNS, start, stop)
        self.store._database.write(batch)

    def upgrade(self):
        self.forget_deletions()
        self.restart()

    def wipe(self):
        self.close()
        self._stores, self.known_since_ms = self._stores + 1, self.clock_ms() + AHEAD_MS
        self._open(floor_ms=0)

    def close(self):
        self.store.close()

    def offer(self, messages, *, whole=True):
        """Store messages as a link does."""
        now_ms = self.clock_ms()
        arriving = [replace(x.arriving(now_ms, whole=whole), replicated=True) for x in messages]
        outcomes = self.store.put_many(arriving, now_ms)
        for each, incoming, outcome in zip(messages, arriving, outcomes, strict=True):
            is_stored = outcome in {PutOutcome.STORED, PutOutcome.DUPLICATE, PutOutcome.ERASED}
            if outcome is PutOutcome.ERASED and each.header.message_id in self.offered:
                self.has_erased_unlisted = True
            self.offered.add(each.header.message_id)
            if outcome is PutOutcome.LOST_SLOT:
                self.store.keep_losers([incoming], now_ms)
                is_stored = self.store.keeps_loser(each.header.content_id, now_ms)
                slot = each.header.namespace_id, each.header.seq, each.header.timestamp
                if not is_stored and self.store.is_released(*slot):  # the link reports no loss
                    is_stored = True
                    self.has_erased_unlisted |= not whole
            if whole and is_stored:
                self.had.add(each)
            elif whole and each not in self.had:
                at = each.header.timestamp
                self.losses.append(PossibleLoss("partner", each.topic, at, at + 1, "refused"))
        if whole:
            offered = set(messages)
            self.expected = [each for each in self.expected if each not in offered]

    def share(self, *patterns):
        """Change what it shares with the partner."""
        ((member, history),) = self.book.table.shared.items()
        sharing = Sharing(SharingTerms(patterns, theirs=("/**",)))
        self.book.table.shared[member] = continued(history, sharing, self.clock_ms())

    def serves(self, message):
        return bool(self.store.get_contents([message.header.content_id], self.clock_ms())[0])

    def seal(self, period, member="", topic=SHARED, *, is_exact=False):
        """Return the notes of a period of one day."""
        request = SealRequest(topic_namespace(topic), period, is_exact=is_exact or bool(member))
        return [each.note for each in self._answers(request, member)]

    def _answers(self, request, member=""):
        return [x for x, _, _ in seal_parts(partial(self.signer.sign, member=member), request)]

    def erased(self, period):
        """Return what an export at this relay can declare."""
        requests = (SealRequest(topic_namespace(SHARED), day) for day in period.days())
        return [x for each in requests for answer in self._answers(each) for x in answer.erased]

    def erase(self, *content_ids):
        orders = [Order(OrderScope.MESSAGE, x, self.clock_ms() + 60_000) for x in content_ids]
        self.obey(*orders)

    def obey(self, *orders):
        self.store.eraser.enforce(orders), self.store.eraser.sweep(orders)

    def close_holes(self, peer, lane):
        """Stop expecting what a peer has erased; its copy may yet come from another."""
        self.store.eraser.close_holes({lane: peer.store.head(lane).erased})

    def finish_jobs(self):
        """Delete the jobs of a queue that are below no hole, as if they were all finished."""
        self.store.queues.released = lambda _, head: Releasable(head.contiguous_seq, 2**63)
        while self.store._writer.release_finished().removed:
            pass
        self.store.queues.released = lambda *_: Releasable()

    def pass_finished(self, message):
        """Stop expecting a job that a peer has finished, as a queue does; its copy may yet come."""
        header = message.header
        state = self.store._ledger.states.get(header.namespace_id)
        if state and header.seq < state.latest and not state.holds(header.seq):
            finished = [(header.seq, header.seq)]
            self.store.queues.released = lambda *_: Releasable(elsewhere=finished, settled_ms=2**63)
            self.store.close_finished_holes(header.namespace_id)
            self.store.queues.released = lambda *_: Releasable()

    def clock_ms(self):
        return self._clock.now_ms

    def topic(self, topic):
        return TopicCover(topic, NAMES[topic])

    def ask(self, wanted, period):
        (since_ms, until_ms), name = period, wanted[0].text
        pending = (each.header.timestamp for each in self.expected if each.topic == name)
        resolved_ms = min([self.clock_ms() - CLOSING_MS, *pending])
        losses = [x for x in self.losses if x.topic == name and since_ms <= x.since_ms < until_ms]
        state, members = "lost" if losses else "complete", (MemberShare("partner", (name,)),)
        found = Resolution(state=state, losses=tuple(losses), cluster=self.cluster, members=members)
        if since_ms < self.known_since_ms:
            return replace(found, state="unknown", known_since_ms=self.known_since_ms)
        if resolved_ms < until_ms:
            return replace(found, state="open", holders=(Holder("partner", resolved_ms),))
        return found


@dataclass
class Holdings:
    """What the maker of an export has: a `TopicRecords`."""

    notes: dict[int, list[str]]
    """By day."""
    held: list[Sent]
    declared: Sequence[DatedErasure] = ()

    def seals(self, period):
        return self.notes.get(period.day, ())

    def messages(self, period):
        found = (x for x in self.held if period.meets(x.header.timestamp, x.header.timestamp))
        return [(x.header, x.blob) for x in sorted(set(found), key=lambda x: order_of(x.header))]

    def erased(self, run):
        return DatedErasures(self.declared).of(run)

    def unsure(self, _run):
        return UnsureErasures()

    def orders_of_run(self, _run, _seqs):
        return ()


@dataclass
class Archived(Holdings):
    """An archive that has ``orders``, and has read nothing of what they cover."""

    orders: Sequence[Order] = ()

    def __post_init__(self):
        self._ordered = OrderedErasures(self.orders, self._sealed, self._archived_after, {})

    def _sealed(self, _topic, day, name):
        runs = (x for note in self.notes.get(day, ()) for x in read_seal(note)[1].runs)
        return [each for each in runs if each.lane == name]

    def _archived_after(self, after_ms, name):
        headers = (x.header for x in self.held if x.header.namespace_id == name)
        return seq_ranges.of_seqs(sorted({x.seq for x in headers if x.timestamp > after_ms}))

    def erased(self, run):
        return seq_ranges.union(super().erased(run), self._ordered.of(topic_namespace(SHARED), run))


def seals_of(period: SealPeriod, *signers, topic=SHARED, **how):
    """Return the notes by day; each signer is a relay with the member for which it signs."""
    return {
        day.day: [
            note for relay, member in signers for note in relay.seal(day, member, topic, **how)
        ]
        for day in period.days()
    }


def verdict_of(period, holdings, required, kept=None, topic=SHARED, **options):
    def reader(records, **how):
        return ExportReader(export_lines(topic, period, records, **how), "export")

    earlier = [reader(Holdings(kept, []), messages=False)] if kept else []
    question = ExportQuestion(topic, period, [[each.id for each in group] for group in required])
    return verify_export(question, reader(holdings, **options), earlier)


def verdict_of_seals(period, notes, required):
    """Return that of the auditor's check of a file of seals."""
    lines = export_lines(SHARED, period, Holdings(notes, []), messages=False)
    question = ExportQuestion(SHARED, period, [[each.id for each in group] for group in required])
    return verify_export(question, ExportReader(lines, "seals"), runs=False)


def opened(folder, number, clock, **limits):
    return closing(Relay(folder / str(number), number, clock, **limits))
