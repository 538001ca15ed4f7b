"""Decides which messages of a batch are accepted.

The checks of one message run from cheap to expensive: the rules on context, duplicates, the blob,
the announcer's signature, the sender's signature, KZG proofs, the order of timestamps within the
batch, and last what may only be charged to a verified sender. The signatures of a large batch are
shared among threads, because verification releases the GIL.

Every message must be valid. Those of clients and unlisted peers must also be admitted: by today's
fees, writers and settings, and by the provider. A configured peer has done that itself.

Rules that ask only about lane and sender are asked once, and `LaneRecords` keeps the answer. Rates
are checked by the sum of a lane's segment; if that does not fit, each message is checked by itself.

Source: LP-6411 §3.2; docs/reference/verdicts.md.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from functools import lru_cache, partial
from itertools import compress
from operator import not_
from typing import Final, Protocol

from luxrelay.bus import (
    Code,
    ContentId,
    MsgHeader,
    NamespaceId,
    ValidationContext,
    Verdict,
    VerdictKind,
    check_blob,
    check_sidecar,
    verify_headers,
)
from luxrelay.bus.constants import MAX_U64, SIDECAR_BYTES
from luxrelay.bus.crypto import ed25519
from luxrelay.bus.crypto.kzg_blob import has_proofs
from luxrelay.bus.fees.fee import FeeKind
from luxrelay.bus.finality import FinalityOracle
from luxrelay.bus.records.pack import format_of
from luxrelay.bus.rules.limits import _LaneBuckets
from luxrelay.bus.rules.semantics import (
    FREE_ONLY,
    ORDER_RULES,
    PROVEN_RULES,
    VALID_FEE_RULES,
    VIEW_RULES,
    admitting_policy,
    check_context,
    signature_verdict,
)
from luxrelay.bus.rules.validity import PoliciesByHash, PolicyHistory
from luxrelay.bus.verdict import ACCEPTED, ignore, reject
from luxrelay.node.core.commit.batch import Batch, Origin
from luxrelay.node.core.commit.fees import FeeCollector
from luxrelay.node.core.commit.kzg_proofs import KzgProofs, ProofBudgets
from luxrelay.node.core.commit.lanes import (
    PEER_HISTORY,
    RECORDS_MAX,
    RELAYED,
    SUBMITTED,
    UNLISTED_HISTORY,
    LaneRecords,
    LaneTerms,
    RuleTable,
)
from luxrelay.node.core.commit.rates import NodeRates, size_of
from luxrelay.node.core.provider.checks import Confirm, ProviderChecks
from luxrelay.node.store import RelayStore
from luxrelay.node.store.partial_packs import PartialPacks

DUPLICATE: Final = ignore(Code.DUPLICATE, "the message is stored already (LP-6421 §3.2)")
ERASED: Final = ignore(
    Code.ERASED,
    "an operator has erased the messages up to a time that includes this one's timestamp; do not "
    "publish it again, unless it is a new one from a clock that is behind",
)
UNSIGNED_SIDECAR: Final = ignore(
    Code.SIDECAR_INVALID,
    "this network's signatures leave out the reference to a TFHE sidecar, so any relay could swap "
    'it: sign for a network with node.signing = "bound", or set node.unsigned_sidecars',
)
SWAPPED_SIDECAR: Final = ignore(
    Code.SIDECAR_INVALID,
    "the same signed content is stored with another TFHE sidecar; the first one stays",
)

Before = tuple[int, int] | None
"""Sequence and timestamp of the nearest message before a slot; None without one."""

_GROUP_MIN: Final = 32
"""Fewer signatures than this are not worth a second thread."""


@dataclass(slots=True, eq=False)
class _LaneSegment:
    """Neighbours of one lane and source, under one record and behind one predecessor."""

    record: LaneTerms
    context: ValidationContext
    rules: RuleTable
    new: bool
    """They are above the newest message of their lane: the store need not be asked."""
    buckets: _LaneBuckets | None
    """None if no rates apply."""
    counts_records: bool
    """Records count only where a client publishes; peers' copies were charged there."""

    def records(self, batch: Batch, rows: Sequence[int]) -> int:
        """Return what some of its rows count towards the rates."""
        return batch.records(rows) if self.counts_records else len(rows)


class KnownMessages(Protocol):
    """What validation needs of a store."""

    def has(self, content_id: ContentId) -> bool:
        """Return True when the content is stored."""

    def has_payload(self, content_id: ContentId, *, sidecar: bool = False) -> bool:
        """Return True when the message is stored with its blob, or with its sidecar."""

    def is_extended_by(self, header: MsgHeader, blob: bytes | None, excerpt: bytes) -> bool:
        """Return True when a blob or an excerpt has records that the stored excerpt lacks."""

    def encoded_header(self, content_id: ContentId) -> bytes | None:
        """Return the header that is stored with a content, or None."""

    def lane_end(self, namespace_id: NamespaceId) -> tuple[int, Before]:
        """Return the end of a lane's first segment of sequences, and its newest message."""

    def predecessor(self, namespace_id: NamespaceId, seq: int) -> tuple[int, int] | None:
        """Return sequence and timestamp of the nearest message before a slot, or None."""


class PolicyHashes(Protocol):
    """The policy hashes of namespaces whose full policy is unknown; a mapping will do."""

    def get(self, parent: NamespaceId, default: frozenset[bytes], /) -> frozenset[bytes]:
        """Return the hashes in force."""


class StoreKnowledge:
    """Answers a validator from a store."""

    def __init__(self, store: RelayStore) -> None:
        self.has = store.has
        self.has_payload = store.has_payload
        self.is_extended_by = PartialPacks(store).is_extended_by
        self.encoded_header = store.encoded_header
        self.predecessor = store.predecessor
        # Not the contiguous head: a missing beginning stays open for a time to live, and must not
        # stop new messages.
        self.lane_end = store._lane_end  # noqa: SLF001


_LANE_SEQ_MAX: Final = 2**53 - 1
"""Highest sequence to which a lane may jump; every JSON reader holds it exactly."""
ANNOUNCEMENT_AGE_MAX_MS: Final = 60_000
"""How far an announcement's timestamp may be from our clock, milliseconds."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ValidatorConfig:
    """Limits of validation."""

    ttl_ms: int
    """Time to live of the store, milliseconds."""
    namespace_ttls: Mapping[NamespaceId, int] = field(default_factory=dict)
    """That of the namespaces that have their own."""
    ahead_max: int = 1024
    """How far ahead of our head a live message of a shared namespace may be, sequences."""
    announcement_age_max_ms: int = ANNOUNCEMENT_AGE_MAX_MS
    """How far an announcement's timestamp may be from our clock, milliseconds."""
    threads: int = 2
    """Threads that verify signatures of one group."""
    bound_network: str = ""
    """Network whose headers are signed bound to it; empty for LP-6411's own signatures."""
    unsigned_sidecars: bool = False
    """Take sidecars also where no signature covers their reference."""
    kzg: bool = False
    """Accept KZG commitments."""
    network: str = ""
    """The network for which fee proofs are signed."""
    configured_peers: frozenset[bytes] = frozenset()
    """The gossip peers that the operator has listed, by id: an address would not tell relays on one
    host apart."""
    lane_records_max: int = RECORDS_MAX


class Validator:
    """Gives verdicts on batches; any thread may call it."""

    def __init__(
        self,
        known: KnownMessages,
        policy_hashes: PolicyHashes,
        config: ValidatorConfig,
        clock_ms: Callable[[], int],
        *,
        signed: Callable[[NamespaceId], PolicyHistory | None],
        rates: NodeRates | None,
        fees: FeeCollector | None,
        provider: ProviderChecks | None,
        finality: FinalityOracle | None,
        meters: ProofBudgets | None,
        refilling: Callable[[], bool],
    ) -> None:
        """Take the store to ask, the policies in force, the bounds and the wall clock.

        Args:
            known: The store.
            policy_hashes: Namespaces of which the hash is all that is known.
            config: Bounds.
            clock_ms: The wall clock, Unix milliseconds.
            signed: Returns a namespace's signed policies, if it has any.
            rates: Limits of live messages; None limits nothing.
            fees: What messages cost; None takes free ones only.
            provider: Confirms token gates, named writers and fee kinds 2 to 4.
            finality: What consensus says; None leaves every message pending.
            meters: Who pays for the check of KZG proofs; None charges nobody.
            refilling: Returns whether a catch-up is about to bring what lanes lack.

        """
        self._known = known
        self._policies = policy_hashes
        self._config = config
        self._clock_ms = clock_ms
        self._signed = signed
        self._rates = rates
        self._fees = fees
        self._provider = provider
        self._finality = finality
        ed25519.backend()  # a relay imports nothing once it is ready
        self._pool = ThreadPoolExecutor(config.threads, thread_name_prefix="verify")
        self._proofs = KzgProofs(self._pool, meters)
        self._refilling = refilling
        self._lanes = LaneRecords(config.lane_records_max)

    def close(self) -> None:
        """End the verifying threads."""
        self._pool.shutdown()

    def admit(self, peer: bytes, size: int) -> Verdict:
        """Return whether a peer may bring one more message now, before anything is parsed."""
        if self._rates is None or self._rates.admit(peer, size):
            return ACCEPTED
        return self._rates.peer_answer(peer, size)

    def admit_all(self, peer: bytes, count: int, size: int) -> bool:
        """Return True when a peer may bring these messages at once; else ask `admit`."""
        return self._rates is None or self._rates.admit_all(peer, count, size)

    def may_wait(self, batch: Batch) -> bool:
        """Return whether `check` of a small batch may wait: for KZG proofs, or for the provider."""
        if any(map(has_proofs, batch.headers)):
            return True
        # Only a signed policy has a token gate or named writers.
        return self._provider is not None and (
            any(header.fee_proof[0] > FeeKind.PREPAID for header in batch.headers)
            or any(self.history(parent).records for parent in set(batch.parents))
        )

    def check(
        self, batch: Batch, origin: Origin, *, reserved: list[int] | None = None
    ) -> list[Verdict]:
        """Return the verdict on each row.

        A duplicate within the batch is found by the store, which keeps the first.

        Args:
            batch: The messages.
            origin: Where they come from, which selects the rules.
            reserved: Receives the rows whose fee is now reserved, for `FeeCollector.settle`.

        """
        rates = None if origin is Origin.SYNC else self._rates
        headers, segments = batch.headers, self._segments(batch, origin)
        verdicts, cleared = [], True
        for header, segment in zip(headers, segments, strict=True):
            rules = segment.rules.of_message if segment.record.cleared else segment.rules.all
            verdicts.append(check_context(header, segment.context, rules))
            cleared = cleared and segment.record.cleared is True
        # The look only spares the signatures of a flood, which the operator's clients do not send.
        fit = rates is None or batch.trusted or _look_at_rates(rates, batch, segments, verdicts)
        undecided = []
        for row, segment in enumerate(segments):
            if verdicts[row].accepted:
                verdicts[row] = self._cheap(batch, row, segment)
                if verdicts[row].accepted:
                    undecided.append(row)
        # Signatures last and together: one costs more than all cheap rules. Rates are charged after
        # them, or a forger could spend a sender's.
        self._verify(batch, undecided, verdicts)
        if not cleared:
            signed = [row for row in undecided if verdicts[row].accepted]
            for row, verdict in self._proofs.refusals(batch, signed, origin):
                verdicts[row] = verdict
        if origin is not Origin.SYNC and len(headers) > 1:
            _keep_order(headers, [segment.context for segment in segments], verdicts)
        settled = _charge_sums(rates, batch, segments, verdicts) if cleared and fit else 0
        if settled < len(segments):
            reserved = [] if reserved is None else reserved
            self._charge(batch, origin, segments, verdicts, reserved, settled=settled)
        return verdicts

    def _segments(self, batch: Batch, origin: Origin) -> list[_LaneSegment]:
        """Return the segment of each row; neighbours that are alike share one."""
        now_ms, known = self._clock_ms(), self._known
        rates = None if origin is Origin.SYNC else self._rates
        # This call writes nothing, so each topic and each lane is looked up once.
        histories: dict[NamespaceId, PolicyHistory] = {}
        ends: dict[NamespaceId, tuple[int, Before]] = {}
        segments: list[_LaneSegment] = []
        last: tuple[object, ...] = ()
        for header, parent, source in zip(batch.headers, batch.parents, batch.sources, strict=True):
            name, seq = header.namespace_id, header.seq
            if parent not in histories:
                histories[parent] = self.history(parent)
            if name not in ends:
                ends[name] = known.lane_end(name)
            reached, top = ends[name]
            new = top is not None and top[0] < seq < MAX_U64
            if origin is Origin.SYNC:  # history has no predecessor
                rules, before = UNLISTED_HISTORY if batch.unlisted else PEER_HISTORY, None
            else:
                rules = RELAYED if source in self._config.configured_peers else SUBMITTED
                before = top if new else known.predecessor(name, seq)
            record = self._lanes.get(header, histories[parent], rules, reached, now_ms)
            if (alike := (record, source, before, new)) != last:
                context = self._context(header, record, origin, now_ms, (reached, before))
                if record.cleared is None:
                    record.clear(header, context, rules)
                buckets = None
                if rates is not None:
                    trusted = batch.trusted or bool(source and rates.trusts(source))
                    buckets = record.buckets(rates, header.sender_pub_key, trusted=trusted)
                segment, last = (
                    _LaneSegment(record, context, rules, new, buckets, origin is Origin.CLIENT),
                    alike,
                )
            segments.append(segment)
        return segments

    def _charge(
        self,
        batch: Batch,
        origin: Origin,
        segments: Sequence[_LaneSegment],
        verdicts: list[Verdict],
        reserved: list[int],
        *,
        settled: int,
    ) -> None:
        """Apply the rules on verified senders, and charge the rows from ``settled`` on one by one.

        When a client's message has to wait for a rate, the later ones of its lane wait too, so that
        the lane gets no gap when the bucket refills during the batch.
        """
        rates = None if origin is Origin.SYNC else self._rates
        confirm = self._provider.for_batch(origin, self._clock_ms()) if self._provider else None
        waiting: dict[NamespaceId, tuple[int, Verdict]] = {}
        for row, (header, segment) in enumerate(zip(batch.headers, segments, strict=True)):
            verdict, first = verdicts[row], waiting.get(header.namespace_id)
            if verdict.accepted and first is not None and header.seq > first[0]:
                verdict = first[1]
                if (
                    rates is not None and segment.buckets
                ):  # counts it for the limit that was reached
                    rates.judge(
                        segment.buckets,
                        size_of(header),
                        segment.records(batch, [row]),
                        charge=False,
                    )
            elif verdict.accepted and row >= settled:
                verdict = self._proven(batch, row, segment, rates, reserved, confirm=confirm)
            own_lane = origin is Origin.CLIENT and header.namespace_id != batch.parents[row]
            if own_lane and verdict.retry_after_ms and not self._known.has(header.content_id):
                waiting.setdefault(header.namespace_id, (header.seq, verdict))
            verdicts[row] = verdict

    def history(self, parent: NamespaceId) -> PolicyHistory:
        """Return what is known of a namespace's policies; the same object while that stays."""
        return self._signed(parent) or _unsigned_history(
            parent, self._policies.get(parent, frozenset()), self._config.network
        )

    def _context(
        self,
        header: MsgHeader,
        record: LaneTerms,
        origin: Origin,
        now_ms: int,
        position: tuple[int, Before],
    ) -> ValidationContext:
        """Return the context of a header; ``position`` is contiguous head and predecessor."""
        reached, before = position
        finalized = 0
        if self._finality is not None:
            finalized = self._finality.finalized_seq(header.namespace_id)
        before_seq, before_ms = before or (0, None)
        ahead_max = self._config.ahead_max
        if header.namespace_id != record.history.parent:
            ahead_max = self._lane_ahead_max(origin, reached, before_seq)
        return ValidationContext(
            now_ms=now_ms,
            parent=record.history.parent,
            policy_hashes=record.hashes,
            policies=record.policies,
            contiguous_seq=reached,
            ahead_max=ahead_max,
            ttl_ms=self._config.namespace_ttls.get(record.history.parent, self._config.ttl_ms),
            predecessor_ms=before_ms,
            predecessor_seq=before_seq,
            predecessor_final=0 < before_seq <= finalized,
            finalized_seq=finalized,
            kzg=self._config.kzg,
            fees=FREE_ONLY if self._fees is None else self._fees.verifiers,
            balances=self._provider.balances if self._provider else None,
            identities=self._provider.identities if self._provider else None,
            history=record.history,
            current=record.current,
        )

    def _lane_ahead_max(self, origin: Origin, reached: int, before_seq: int) -> int:
        """Return how far beyond the contiguous head ``reached`` a live message of a lane may be.

        Only its owner writes to a lane, so a jump hurts nobody else, and after a lost store the
        hole may never be filled. Gossip waits for a running catch-up, which keeps readers in order.
        """
        usual = self._config.ahead_max
        if origin is Origin.GOSSIP and self._refilling():
            return usual + max(0, before_seq - reached)
        return max(usual, _LANE_SEQ_MAX - reached)

    def _cheap(self, batch: Batch, row: int, segment: _LaneSegment) -> Verdict:
        """Return the verdict on duplicates, on today's fees and writers, and on the payload."""
        header = batch.headers[row]
        stored = not segment.new and self._known.has(header.content_id)
        if stored and not self._completes(batch, row) and not self._is_swapped(header):
            return DUPLICATE
        if not (segment.record.cleared or segment.rules.vouched or stored):
            if header.tfhe_sidecar is not None and not self._signs_sidecars():
                return UNSIGNED_SIDECAR
            context = replace(segment.context, fees=FREE_ONLY) if batch.own else segment.context
            if not (verdict := check_context(header, context, segment.rules.admission)).accepted:
                return verdict
        return self._around(batch, row, segment.context.now_ms)

    def policies(self, parent: NamespaceId) -> PoliciesByHash:
        """Return a namespace's policies as they stand now, the one to sign for first."""
        return self.history(parent).admitting(None, self._clock_ms())

    def in_order(
        self, header: MsgHeader, parent: NamespaceId, position: int, before_ms: int | None
    ) -> Verdict:
        """Return the verdict of an ordered view on a message that is stored.

        Args:
            header: Its header; the signature was checked when it came.
            parent: The namespace that it is a lane of, or its own.
            position: Sequence of the message that the view took before.
            before_ms: Timestamp of that, milliseconds; None when it sets no lower bound.

        Source: LP-6411 §2.2, §2.3, §3.2.

        """
        history = self.history(parent)
        record = LaneTerms(history, None, history.unsigned, {}, None)
        context = self._context(header, record, Origin.SYNC, header.timestamp, (position, None))
        context = replace(
            context, now_ms=MAX_U64, predecessor_ms=before_ms, predecessor_seq=position
        )  # the view leaves out a predecessor from the future itself
        return check_context(header, context, VIEW_RULES)

    def check_envelope(self, batch: Batch, row: int) -> Verdict:
        """Return the verdict on announcement and blob of a header that was accepted earlier."""
        verdict = self._around(batch, row, self._clock_ms())
        if verdict.accepted:
            verdict = self._announcer(batch, row)
        if verdict.accepted and batch.blobs[row] is not None:
            return dict(self._proofs.refusals(batch, [row], Origin.GOSSIP)).get(row, verdict)
        return verdict

    def check_age(self, announced_ms: int, now_ms: int) -> Verdict:
        """Return the verdict on the time of an announcement, of one header or of a batch."""
        distance = abs(now_ms - announced_ms)
        if distance > self._config.announcement_age_max_ms:
            return ignore(
                Code.TIMESTAMP_INVALID,
                f"the announcement is {distance / 1000:,.1f} s from our clock; tolerance "
                f"{self._config.announcement_age_max_ms / 1000:g} s",
            )
        return ACCEPTED

    def _around(self, batch: Batch, row: int, now_ms: int) -> Verdict:
        """Return the verdict on the announcement's time, a SHA3 blob and the sidecar."""
        if (announcement := batch.announcements[row]) is not None:
            verdict = self.check_age(announcement.timestamp_ms, now_ms)
            if not verdict.accepted:
                return verdict
        header, blob, sidecar = batch.headers[row], batch.blobs[row], batch.sidecars[row]
        verdict = ACCEPTED if blob is None or has_proofs(header) else check_blob(header, blob)
        if sidecar is not None and verdict.accepted:
            verdict = check_sidecar(header, sidecar)
        return verdict

    @staticmethod
    def _announcer(batch: Batch, row: int) -> Verdict:
        announcement = batch.announcements[row]
        if announcement is not None and not announcement.verify(batch.headers[row].digest):
            return reject(Code.SOURCE_SIGNATURE, "the announcer's signature does not verify")
        return ACCEPTED

    def _completes(self, batch: Batch, row: int) -> bool:
        """Return True when the row brings a payload or records that a stored header still lacks."""
        header, blob, excerpt = batch.headers[row], batch.blobs[row], batch.excerpt(row)
        if (blob or excerpt) and not self._known.has_payload(header.content_id):
            return True
        is_packed = excerpt or (blob and format_of(blob))
        if is_packed and self._known.is_extended_by(header, blob, excerpt):
            return True
        return (
            batch.sidecars[row] is not None
            and header.tfhe_sidecar is not None
            and not self._known.has_payload(header.content_id, sidecar=True)
        )

    def _signs_sidecars(self) -> bool:
        return bool(self._config.bound_network) or self._config.unsigned_sidecars

    def _is_swapped(self, header: MsgHeader) -> bool:
        """Return True when the content is stored with another sidecar.

        The signature decides whether the sender signed this reference too.
        """
        if header.tfhe_sidecar is None:
            return False
        stored = self._known.encoded_header(header.content_id)
        return stored is not None and _reference(stored) != _reference(header.encode())

    def _verify(self, batch: Batch, rows: Sequence[int], verdicts: list[Verdict]) -> None:
        """Refuse those of some rows that have a false signature."""
        if len(rows) < _GROUP_MIN:
            self._verify_part(batch, verdicts, rows)
            return
        share = -(-len(rows) // self._config.threads)
        parts = [rows[i : i + share] for i in range(0, len(rows), share)]
        list(self._pool.map(partial(self._verify_part, batch, verdicts), parts))

    def _verify_part(self, batch: Batch, verdicts: list[Verdict], rows: Sequence[int]) -> None:
        """Check the announcers' signatures and then, at once, the senders'."""
        if any(batch.announcements):
            for row in rows:
                verdicts[row] = self._announcer(batch, row)
            rows = [row for row in rows if verdicts[row].accepted]
        network = self._config.bound_network
        valid = verify_headers(map(batch.headers.__getitem__, rows), network)
        if not all(valid):
            forged = signature_verdict(holds=False)
            hint = f"; sign bound to network {network!r}" if network else ""
            for row in compress(rows, map(not_, valid)):
                verdicts[row] = replace(forged, reason=forged.reason + hint)

    def _proven(
        self,
        batch: Batch,
        row: int,
        segment: _LaneSegment,
        rates: NodeRates | None,
        reserved: list[int],
        *,
        confirm: Confirm | None,
    ) -> Verdict:
        """Return the verdict on a row whose signature is verified, and charge for it."""
        header, context = batch.headers[row], segment.context
        if self._is_swapped(header):
            return SWAPPED_SIDECAR
        # What is stored was admitted and paid for when it came: its blob, or sidecar, comes at no
        # further cost, also when the quota is used up by now.
        stored = not segment.new and self._known.has(header.content_id)
        admitted = segment.rules.vouched or stored
        verdict = check_context(header, context, VALID_FEE_RULES if admitted else PROVEN_RULES)
        if not verdict.accepted or row in batch.charged:
            if rates is not None and verdict.kind is VerdictKind.REJECT:
                rates.record(header.sender_pub_key, good=False)
            return verdict
        credit_ends_ms = None
        # Before the rates, or a sender that may not write could use up the namespace's.
        if confirm is not None and not admitted:
            verdict, credit_ends_ms = confirm(header, admitting_policy(header, context))
        if verdict.accepted and rates is not None and segment.buckets:
            verdict = rates.judge(
                segment.buckets, size_of(header), segment.records(batch, [row]), charge=True
            )
        if not verdict.accepted:
            return verdict
        fees = self._fees
        if fees is not None and fees.charges and not self._known.has(header.content_id):
            verdict = (
                fees.overdraw(header, context.now_ms)
                if segment.rules.vouched
                else fees.reserve(header, context.now_ms, credit_ends_ms)
            )
            if verdict.accepted:
                reserved.append(row)
        if rates is not None and verdict.accepted:
            rates.record(header.sender_pub_key, good=True)
        return verdict


@lru_cache(maxsize=RECORDS_MAX)
def _unsigned_history(parent: NamespaceId, hashes: frozenset[bytes], network: str) -> PolicyHistory:
    return PolicyHistory(parent, unsigned=hashes, network=network)


def _sums(
    batch: Batch, segments: Sequence[_LaneSegment], verdicts: Sequence[Verdict]
) -> dict[_LaneSegment, tuple[list[int], int]]:
    """Return the rows of each segment that are still to be charged, and their bytes."""
    sums: dict[_LaneSegment, tuple[list[int], int]] = {}
    for row, segment in enumerate(segments):
        # Only those that the rules accept: a look resizes a bucket for the policy that is named.
        if verdicts[row].accepted and row not in batch.charged:
            rows, size = sums.get(segment) or ([], 0)
            rows.append(row)
            sums[segment] = rows, size + size_of(batch.headers[row])
    return sums


def _look_at_rates(
    rates: NodeRates, batch: Batch, segments: Sequence[_LaneSegment], verdicts: list[Verdict]
) -> bool:
    """Refuse the rows that are over a rate, and charge nothing; True if every segment fits."""
    all_fit = True
    for segment, (rows, size) in _sums(batch, segments, verdicts).items():
        if segment.buckets and not rates.fits(
            segment.buckets, len(rows), size, segment.records(batch, rows)
        ):
            all_fit = False
            for row in rows:
                weight = size_of(batch.headers[row]), segment.records(batch, [row])
                verdicts[row] = rates.judge(segment.buckets, *weight, charge=False)
    return all_fit


def _charge_sums(
    rates: NodeRates | None,
    batch: Batch,
    segments: Sequence[_LaneSegment],
    verdicts: Sequence[Verdict],
) -> int:
    """Charge each segment; return the first row of one that does not fit, or the row count."""
    if rates is None:
        return len(segments)
    for segment, (rows, size) in _sums(batch, segments, verdicts).items():
        if segment.buckets and not rates.charge_all(
            segment.buckets, len(rows), size, segment.records(batch, rows)
        ):
            return rows[0]
    return len(segments)


def _ascends(headers: Iterable[MsgHeader]) -> bool:
    """Whether in each lane sequences rise and timestamps do not fall."""
    last: dict[NamespaceId, MsgHeader] = {}
    for header in headers:
        before = last.get(header.namespace_id)
        if before is not None and (header.seq <= before.seq or header.timestamp < before.timestamp):
            return False
        last[header.namespace_id] = header
    return True


def _keep_order(
    headers: Sequence[MsgHeader],
    contexts: Sequence[ValidationContext],
    verdicts: list[Verdict],
) -> None:
    """Refuse a message that is dated before its predecessor in the same batch.

    The predecessor is the one that the store will have: the nearest accepted sequence below, and in
    its slot the lowest content id. A refused message is no predecessor.
    """
    if _ascends(headers):
        return
    lanes: dict[NamespaceId, list[int]] = {}
    for index, verdict in enumerate(verdicts):
        if verdict.accepted:
            lanes.setdefault(headers[index].namespace_id, []).append(index)
    for lane in lanes.values():
        if len(lane) < 2:
            continue
        lane.sort(key=lambda index: (headers[index].seq, headers[index].content_id))
        slot = before = (0, 0)
        for index in lane:
            header, context = headers[index], contexts[index]
            if header.seq > slot[0]:
                before = slot
            if before[0] > context.predecessor_seq and header.timestamp < before[1]:
                context = replace(
                    context, predecessor_seq=before[0], predecessor_ms=before[1],
                    predecessor_final=before[0] <= context.finalized_seq,
                )  # fmt: skip
                verdicts[index] = check_context(header, context, ORDER_RULES)
            if verdicts[index].accepted and header.seq > slot[0]:
                slot = (header.seq, header.timestamp)


def _reference(header: bytes) -> bytes:
    return header[-SIDECAR_BYTES:]
