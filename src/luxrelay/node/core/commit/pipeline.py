"""The one path by which messages enter a relay.

Client publishes (`clients.py`), gossip (`mesh/gossip/envelopes.py`) and catch-up all build a
`Batch`. `Ingest.check` validates it, and `Ingest.commit` stores the accepted rows of one or more
batches in one write and notifies the observers of `Ingest.commits`. The calls are synchronous and
thread-safe.

Source: LP-6420 §4.2; LP-6421 §2.1, §2.3; docs/reference/verdicts.md.
"""

import logging
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Final, Protocol

from luxrelay.base.observers import Observers
from luxrelay.bus import Code, ContentId, MsgHeader, NamespaceId, Verdict
from luxrelay.bus.erasure.orders import Erasures
from luxrelay.bus.model.publishing import QuotaUse
from luxrelay.bus.records.excerpt import is_rest_of_pack
from luxrelay.bus.verdict import ACCEPTED, ignore
from luxrelay.errors import StoreError
from luxrelay.node.core.blobs.arrivals import BlobArrivals
from luxrelay.node.core.blobs.missing import WantedBlobs
from luxrelay.node.core.commit.batch import NO_MESSAGES, Batch, Checked, Commit, Origin, Served
from luxrelay.node.core.commit.fees import FeeCollector
from luxrelay.node.core.commit.shared_lanes import BEHIND_REFUSED
from luxrelay.node.core.commit.tracing import Traces
from luxrelay.node.core.commit.under_way import CommitsUnderWay
from luxrelay.node.core.commit.validate import DUPLICATE, ERASED, Validator
from luxrelay.node.core.commit.verdict_counts import VerdictCounts
from luxrelay.node.core.fitness.monitor import FitnessMonitor
from luxrelay.node.core.fitness.rules import DISK_FULL
from luxrelay.node.core.log import field_log
from luxrelay.node.store import IncomingMessage, PutOutcome
from luxrelay.node.store.displaced.index import key_of
from luxrelay.node.store.displaced.reading import DisplacedMessages
from luxrelay.node.store.messages import ClientMessage, OwnMessage, PeerMessage
from luxrelay.node.store.routes import UNKNOWN, Provenance

log = field_log(logging.getLogger("luxrelay.node.ingress"))

_OUTCOMES: Final = {
    PutOutcome.STORED: ACCEPTED,
    PutOutcome.DUPLICATE: DUPLICATE,
    PutOutcome.ERASED: ERASED,
    PutOutcome.LOST_SLOT: ignore(Code.CONTENTION, "another message has won the slot"),
    PutOutcome.EXPIRED: ignore(Code.EXPIRED, "the message is past its time to live"),
}
_TAKEN: Final = ignore(Code.CONTENTION, "the sender has put another message into the slot")
_DISK_FULL: Final = ignore(Code.LOCAL_FAULT, "the disk is full")
_FAULT_LOG_INTERVAL_MS: Final = 60_000


class IngestStore(Protocol):
    """What ingest needs of a store."""

    @property
    def losers(self) -> DisplacedMessages:
        """The displaced messages."""

    @property
    def erasures(self) -> Erasures:
        """The erasure orders that the store obeys."""

    def put_many(self, messages: Sequence[IncomingMessage], now_ms: int) -> list[PutOutcome]:
        """Store a group; durable when it returns."""

    def _put_routed(
        self,
        messages: Sequence[IncomingMessage],
        now_ms: int,
        provenance: Provenance | None,
        before_sync: Callable[[Sequence[PutOutcome]], None] | None = None,
    ) -> list[PutOutcome]:
        """Store messages, count their lanes against a consortium's member, and report the write."""

    def sync_messages(self, content_ids: Sequence[ContentId], now_ms: int) -> list[int]:
        """Return the positions of those messages that are whole, once they are on the disk."""

    def has(self, content_id: ContentId) -> bool:
        """Return True when the content is stored."""

    def slot_holders(self, namespace_id: NamespaceId, seq: int) -> Mapping[bytes, ContentId]:
        """Return the senders that compete for a slot, each with the content that is kept."""

    def why_full(self, message: IncomingMessage) -> str:
        """Return which limit a message with the outcome FULL has met."""

    def never_fits(self, message: IncomingMessage) -> bool:
        """Return True when a message would be FULL in an empty store too."""

    def has_payload(self, content_id: ContentId, *, sidecar: bool = False) -> bool:
        """Return True when the message is stored with its blob, or with its sidecar."""

    def has_sidecar(self, commitment: bytes, now_ms: int) -> bool:
        """Return True when the sidecar of a commitment is stored."""


def _kind_of(batch: Batch) -> type[ClientMessage]:
    return OwnMessage if batch.own else ClientMessage


def _provenance(batch: Batch, is_shared: Callable[[NamespaceId], bool]) -> Provenance:
    """Complete the routes of replicated messages: a catch-up may bring any firm's."""
    stated, firms = batch.provenance or Provenance({})
    shared = set(filter(is_shared, set(batch.parents)))
    rows = zip(batch.headers, batch.parents, strict=True)
    unknown = {header.namespace_id: UNKNOWN for header, parent in rows if parent in shared}
    return Provenance({**unknown, **stated}, firms)


def _leave_out_erased(
    batch: Batch,
    origin: Origin,
    verdicts: Sequence[Verdict],
    erasures: Erasures,
    is_shared: Callable[[NamespaceId], bool] | None,
) -> None:
    """Put excerpts in place of partly erased packs, before peers and readers see the batch.

    A peer's excerpt that the orders do not justify is dropped, so the blob is still wanted. In a
    shared topic it is kept: another firm may have erased the records, and its orders do not cross.
    """
    offered, batch.excerpts = batch.excerpts, {}
    for row, header in enumerate(batch.headers):
        if not verdicts[row].accepted:
            continue
        excerpt = b"" if batch.blobs[row] else offered.get(header.content_id, b"")
        if excerpt and is_shared is not None and is_shared(batch.parents[row]):
            excerpt = excerpt if is_rest_of_pack(header, excerpt) else b""
        elif excerpt and not erasures.justifies(header, excerpt):
            excerpt = b""
        subject = header, batch.parents[row], batch.blobs[row]
        if origin is Origin.CLIENT and erasures.has_unlisted(*subject):
            continue  # the store refuses it
        if rest := erasures.rest_of(*subject, excerpt) or excerpt:
            batch.blobs[row], batch.excerpts[header.content_id] = None, rest


class Ingest:
    """Validates and stores batches of messages; any thread may call it.

    Args:
        store: Where messages go.
        validator: Decides which messages are stored.
        wanted: The list of blobs that stored headers lack.
        fees: Settles what the validator has reserved; None if nothing costs a fee.
        fitness: Says when nothing may be stored.
        is_unlisted: Whether the relay at an address is in neither list of configured peers.
        traces: Records a span for each batch, if there is one and it is on.
        clock_ms: The wall clock, Unix milliseconds.
        is_shared: Whether partners get a topic; None without a roster.

    """

    def __init__(
        self,
        store: IngestStore,
        validator: Validator,
        *,
        wanted: WantedBlobs,
        fees: FeeCollector | None,
        fitness: FitnessMonitor,
        is_unlisted: Callable[[str], bool],
        traces: Traces | None,
        clock_ms: Callable[[], int],
        is_shared: Callable[[NamespaceId], bool] | None = None,
    ) -> None:
        self._store = store
        self._is_shared = is_shared
        self.validator = validator
        self.wanted = wanted
        self._fees = fees
        self.fitness = fitness
        self._is_unlisted = is_unlisted
        self._traces = traces if traces is not None and traces.on else None
        self._clock_ms = clock_ms
        self._blobs = BlobArrivals(wanted, store.has_payload)
        self._fault_logged_ms = 0
        self.under_way = CommitsUnderWay()
        """Whoever calls `check` and `commit` holds a ticket meanwhile."""
        self.counts = VerdictCounts()
        """Verdicts by origin, kind and code."""
        self.written: Observers[Commit] = Observers()
        """Notified before the sync of a commit that wants replicas, if all its rows are new."""
        self.commits: Observers[Commit] = Observers()
        """Notified of each commit once it is durable, in the thread that wrote it."""

    def ingest(self, batch: Batch, origin: Origin) -> Commit:
        """Validate and commit one batch."""
        ticket = self.under_way.begin()
        try:
            return self.commit([self.check(batch, origin)])
        finally:
            self.under_way.end(ticket)

    def check(self, batch: Batch, origin: Origin) -> Checked:
        """Validate a batch."""
        reserved: list[int] = []
        began_ns = None if self._traces is None else time.time_ns()
        verdicts = self.validator.check(batch, origin, reserved=reserved)
        return Checked(batch, origin, verdicts, reserved, began_ns)

    def commit(self, parts: Sequence[Checked]) -> Commit:
        """Store what is accepted of batches of one origin; durable when it returns.

        The commit has their inputs in order.
        """
        whole = Checked.joined(parts)
        batch, origin = whole.batch, whole.origin
        if self._traces is None:
            commit = self._write(whole)
        else:
            with self._traces.batch(origin.value, batch.headers, whole.began_ns) as span:
                commit = self._write(whole)
                span["accepted"] = len(commit.stored)
        if whole.reserved:
            self._settle([(batch.headers[x], commit.verdicts[x].accepted) for x in whole.reserved])
        commit.completed = self._blobs.record(batch, whole.verdicts, commit.verdicts)
        stored = commit.stored
        self.counts.add_records(origin.value, stored.records(range(len(stored.headers))))
        self.commits.notify(commit)
        return commit

    def history(
        self, parent: NamespaceId, messages: Sequence[Served], peer: str = ""
    ) -> list[Verdict]:
        """Ingest what another relay has served; return the verdict on each message.

        ``peer`` is that relay's address. Leave it out only if the relay is a configured one, or for
        the blobs of stored headers: validity alone then decides.
        """
        return self.history_batch(Batch.from_history(parent, messages), peer)

    def history_batch(self, batch: Batch, peer: str = "") -> list[Verdict]:
        """Do as `history` does, for messages of any namespaces."""
        batch.unlisted = bool(peer) and self._is_unlisted(peer)
        batch.served_by = peer
        commit = self.served(batch)
        return commit.batch.in_input_order(commit.verdicts)

    def served(self, batch: Batch) -> Commit:
        """Ingest history of any namespaces, and count the verdicts."""
        commit = self.ingest(batch, Origin.SYNC)
        self.counts.add_all(Origin.SYNC.value, commit.batch.in_input_order(commit.verdicts))
        return commit

    def has_sidecar(self, commitment: bytes) -> bool:
        """Return whether the sidecar of a commitment is stored."""
        return self._store.has_sidecar(commitment, self._clock_ms())

    def quotas(self, accounts: Sequence[bytes]) -> list[QuotaUse]:
        """Return how much of its prepaid quota each account has used."""
        if self._fees is None:
            return [QuotaUse(account=each) for each in accounts]
        return self._fees.quotas(accounts)

    def policy_terms(self, parent: NamespaceId) -> frozenset[object]:
        """Return a value that changes whenever a namespace's policies may admit more."""
        history = self.validator.history(parent)
        retirements = sum(map(len, history.retirements.values()))
        lists = len(history.closures), retirements, len(history.nodes) if retirements else 0
        sizes = len(history.records), len(history.rivals), *lists
        return frozenset({sizes, *self.validator.policies(parent), *history.known})

    def _write(self, checked: Checked) -> Commit:
        batch, origin, now_ms = checked.batch, checked.origin, self._clock_ms()
        verdicts, displaced = list(checked.verdicts), NO_MESSAGES
        if (erasures := self._store.erasures).count or batch.excerpts:
            _leave_out_erased(batch, origin, verdicts, erasures, self._is_shared)
        if origin is Origin.CLIENT or not self.fitness.current.troubles.get(DISK_FULL):
            displaced = self._put(checked, verdicts, now_ms)
        else:
            # What is left of a full disk is for deleting, and for saving the progress of groups.
            verdicts = [_DISK_FULL if verdict.accepted else verdict for verdict in verdicts]
        commit = Commit(batch, origin, verdicts, displaced=displaced, at_ms=now_ms)
        if commit.stored is not batch:
            if origin is Origin.CLIENT:
                self._sync_repeated(batch, verdicts, now_ms)
            self._log_fault(verdicts)
        return commit

    def _put(self, checked: Checked, verdicts: list[Verdict], now_ms: int) -> Batch:
        """Store the accepted rows, and make their verdicts final; return the displaced ones."""
        batch, replicated = checked.batch, checked.origin is not Origin.CLIENT
        kind = PeerMessage if replicated else _kind_of(batch)
        count = len(batch.headers)
        requests = [0] * count if replicated or batch.own else checked.parts or [1] * count
        rows, incoming = [], []
        for row, header in enumerate(batch.headers):
            if verdicts[row].accepted:
                message = kind(
                    header=header,
                    blob=batch.blobs[row],
                    parent=batch.parents[row],
                    received_at=now_ms,
                    source=batch.sources[row],
                    sidecar=batch.sidecars[row],
                    excerpt=b"" if batch.blobs[row] else batch.excerpt(row),
                    replicated=replicated,
                    # In a namespace that senders share, each slot is a contest of its own.
                    request=requests[row] if header.namespace_id != batch.parents[row] else 0,
                )
                rows.append(row)
                incoming.append(message)
        if not rows:
            return NO_MESSAGES
        mark = self._store.losers.revision if replicated else 0
        try:
            outcomes = self._put_messages(checked, incoming, now_ms)
        except StoreError as error:
            for row in rows:
                verdicts[row] = ignore(Code.LOCAL_FAULT, str(error))  # not the sender's fault
            return NO_MESSAGES
        if outcomes.count(PutOutcome.STORED) < len(rows):
            for row, verdict in zip(rows, self._verdicts(incoming, outcomes), strict=True):
                verdicts[row] = verdict
        if not (replicated and PutOutcome.LOST_SLOT in outcomes):
            return NO_MESSAGES
        # One that was dropped at once for lack of room is news of its lane.
        news = set(map(key_of, self._store.losers.since(mark, 0)[1]))
        lost = (row for row, x in zip(rows, outcomes, strict=True) if x is PutOutcome.LOST_SLOT)
        names = ((x, {batch.headers[x].content_id, batch.headers[x].namespace_id}) for x in lost)
        return batch.select([row for row, own in names if own & news])

    def _put_messages(
        self, checked: Checked, messages: Sequence[IncomingMessage], now_ms: int
    ) -> list[PutOutcome]:
        store, batch = self._store, checked.batch
        if batch.receipt_requests:
            written = partial(self._note_written, checked, now_ms)
            return store._put_routed(messages, now_ms, None, written)  # noqa: SLF001
        if checked.origin is Origin.CLIENT or self._is_shared is None:
            return store.put_many(messages, now_ms)
        provenance = _provenance(batch, self._is_shared)
        return store._put_routed(messages, now_ms, provenance)  # noqa: SLF001

    def _note_written(self, checked: Checked, now_ms: int, outcomes: Sequence[PutOutcome]) -> None:
        if outcomes.count(PutOutcome.STORED) == len(checked.batch):
            commit = Commit(checked.batch, checked.origin, checked.verdicts, at_ms=now_ms)
            self.written.notify(commit)

    def _verdicts(
        self, messages: Sequence[IncomingMessage], outcomes: Sequence[PutOutcome]
    ) -> Iterator[Verdict]:
        stopped: set[tuple[int, NamespaceId]] = set()
        for message, outcome in zip(messages, outcomes, strict=True):
            verdict = self._verdict(message, outcome)
            if outcome in {PutOutcome.LOST_SLOT, PutOutcome.TABLE_FULL} and message.request:
                run = message.request, message.header.namespace_id
                if run in stopped and outcome is PutOutcome.LOST_SLOT and verdict is not _TAKEN:
                    verdict = BEHIND_REFUSED
                stopped.add(run)
            yield verdict

    def _verdict(self, message: IncomingMessage, outcome: PutOutcome) -> Verdict:
        if outcome in {PutOutcome.FULL, PutOutcome.TABLE_FULL}:
            # A client waits out a full store, and its later messages wait behind this one.
            hopeless = not message.replicated and self._store.never_fits(message)
            code = Code.STORE_FULL if outcome is PutOutcome.FULL else Code.TABLE_FULL
            code = Code.BLOB_TOO_LARGE if hopeless else code
            return ignore(code, self._store.why_full(message))
        if outcome is PutOutcome.LOST_SLOT and not message.replicated:
            header = message.header
            if header.sender_pub_key in self._store.slot_holders(header.namespace_id, header.seq):
                return _TAKEN
        return _OUTCOMES[outcome]

    def _sync_repeated(self, batch: Batch, verdicts: list[Verdict], now_ms: int) -> None:
        """Sync the refused rows that the store has, because their receipts will say ``stored``.

        Such a row may be of a commit that still waits for the disk, or of one that has failed.
        """
        refused = {
            row: batch.headers[row].content_id
            for row, verdict in enumerate(verdicts)
            if not verdict.accepted and verdict.code is not Code.LOCAL_FAULT
        }
        if not refused:
            return
        try:
            self._store.sync_messages(list(refused.values()), now_ms)
        except StoreError as error:
            for row, content_id in refused.items():
                if self._store.has(content_id):
                    verdicts[row] = ignore(Code.LOCAL_FAULT, str(error))

    def _settle(self, reserved: Sequence[tuple[MsgHeader, bool]]) -> None:
        """Charge the fees of what was stored, and release the other reservations."""
        if self._fees is None:
            return
        try:
            self._fees.settle(reserved)
        except StoreError as error:
            log(logging.ERROR, "a quota account could not be saved", error=str(error))

    def _log_fault(self, verdicts: Sequence[Verdict]) -> None:
        """Log that writes fail, at most once a minute."""
        faults = [verdict.reason for verdict in verdicts if verdict.code is Code.LOCAL_FAULT]
        if (
            faults
            and (now_ms := self._clock_ms()) - self._fault_logged_ms >= _FAULT_LOG_INTERVAL_MS
        ):
            self._fault_logged_ms = now_ms
            log(logging.ERROR, "the store refuses writes", error=faults[0], lost=len(faults))
