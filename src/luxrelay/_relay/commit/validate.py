"""Decides which messages of a batch are accepted.

The checks of one message run from cheap to expensive: the rules on context, duplicates, the blob,
the announcer's signature, the sender's signature, KZG proofs, the order of timestamps within the
batch, and last what may only be charged to a verified sender. The signatures of a large batch are
shared among threads, because verification releases the GIL.

Every message must be valid. Those of clients and unlisted peers must also be admitted: by today's
fees, writers and settings, and by the provider. A configured peer has done that itself.

The usual batch is checked as a whole: rules by `are_plain`, rates by their sums. If that does not
accept it, each message is checked by itself, and only that check refuses anything.

Source: LP-6411 §3.2; G8, G9, G20, H29; docs/reference/verdicts.md.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import compress
from typing import Final, NamedTuple, Protocol

from luxrelay._relay.commit.batch import Batch, Origin
from luxrelay._relay.commit.fees import FeeCollector
from luxrelay._relay.commit.kzg_proofs import KzgProofs, ProofBudgets
from luxrelay._relay.commit.rates import NodeRates, policy_rate, size_of
from luxrelay._relay.provider.checks import Confirm, ProviderChecks
from luxrelay.bus import (
    ACCEPTED,
    Code,
    ContentId,
    MsgHeader,
    NamespaceId,
    ValidationContext,
    Verdict,
    VerdictKind,
    _ed25519,
    check_blob,
    check_sidecar,
    verify_headers,
)
from luxrelay.bus._kzg_blob import has_proofs
from luxrelay.bus._validity import PoliciesByHash, PolicyHistory
from luxrelay.bus.constants import MAX_U64, SIDECAR_BYTES
from luxrelay.bus.fee import FeeKind
from luxrelay.bus.finality import FinalityOracle
from luxrelay.bus.limits import Weighed
from luxrelay.bus.policy import NamespacePolicy
from luxrelay.bus.semantics import (
    ADMISSION_RULES,
    FREE_ONLY,
    ORDER_RULES,
    PEER_SYNC_RULES,
    PROVEN_RULES,
    RELAYED_RULES,
    SUBMITTED_RULES,
    SYNC_RULES,
    VALID_FEE_RULES,
    VIEW_RULES,
    ContextRule,
    admitting_policy,
    are_plain,
    check_context,
    signature_verdict,
)
from luxrelay.bus.verdict import ignore, reject
from luxrelay.store import RelayStore

DUPLICATE: Final = ignore(Code.DUPLICATE, "the message is stored already (LP-6421 §3.2)")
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


@dataclass(slots=True)
class _LaneRun:
    """Neighbours of one lane under the same policies and behind one predecessor."""

    context: ValidationContext
    new: bool
    """They are above the newest message of their lane: the store need not be asked."""
    trusted: bool
    vouched: bool
    """A configured peer has brought them, so validity alone decides."""
    rows: list[int]

    def is_plain(self, batch: Batch, *, live: bool) -> bool:
        """Whether no rule needs to be asked of them, and each is still to be charged."""
        headers = [batch.headers[row] for row in self.rows]
        return self.rows[0] not in batch.charged and are_plain(headers, self.context, live=live)


class _Terms(NamedTuple):
    """What contexts of all lanes under the same policies share."""

    history: PolicyHistory
    policies: Mapping[bytes, NamespacePolicy]
    current: PoliciesByHash | None
    hashes: frozenset[bytes]
    over_limit: Callable[[MsgHeader], bool] | None
    rate_answer: Callable[[MsgHeader], Verdict] | None


class KnownMessages(Protocol):
    """What validation needs of a store."""

    def has(self, content_id: ContentId) -> bool:
        """Return True when the content is stored."""

    def has_payload(self, content_id: ContentId, *, sidecar: bool = False) -> bool:
        """Return True when the message is stored with its blob, or with its sidecar."""

    def encoded_header(self, content_id: ContentId) -> bytes | None:
        """Return the header that is stored with a content, or None."""

    def contiguous_seq(self, namespace_id: NamespaceId) -> int:
        """Return the contiguous head of a namespace."""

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
        self.encoded_header = store.encoded_header
        self.predecessor = store.predecessor
        # A missing beginning stays open for a time to live, and must not stop new messages.
        self.contiguous_seq = store.unbroken_seq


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
    """For which fee proofs are signed."""
    configured_peers: frozenset[bytes] = frozenset()
    """The gossip peers that the operator has listed, by id: an address would not tell relays on one
    host apart."""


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
        _ed25519.backend()  # a relay imports nothing once it is ready
        self._pool = ThreadPoolExecutor(config.threads, thread_name_prefix="verify")
        self._proofs = KzgProofs(self._pool, meters)
        self._refilling = refilling

    def close(self) -> None:
        """End the verifying threads."""
        self._pool.shutdown()

    def admit(self, peer: bytes, size: int) -> Verdict:
        """Return whether a peer may bring one more message now, before anything is parsed."""
        if self._rates is None or self._rates.admit(peer, size):
            return ACCEPTED
        return self._rates.peer_answer(peer, size)

    def admit_all(self, peer: bytes, count: int, size: int) -> bool:
        """Return True when a peer may bring so many of ``size`` bytes in all; else ask `admit`."""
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
        live = origin is not Origin.SYNC
        rates = self._rates if live else None
        runs = self._runs(batch, origin, rates)
        plain = [run.is_plain(batch, live=live) for run in runs]
        # Only plain ones: a lookup fills a bucket at the rate of the policy that the header names.
        weighed = [] if rates is None else _weighed(batch, compress(runs, plain))
        trust = {run.trusted for run in runs}
        trusted = trust == {True}
        if (
            rates is not None
            and weighed
            and (len(trust) > 1 or not rates.fits(weighed, trusted=trusted))
        ):
            plain = [False] * len(runs)
        contexts: list[ValidationContext] = []
        verdicts: list[Verdict] = []
        for run, known_good in zip(runs, plain, strict=True):
            asked = () if known_good else _rules(live=live, vouched=run.vouched)
            verdicts += [self._cheap(batch, row, run, asked) for row in run.rows]
            contexts += [run.context] * len(run.rows)
        # Signatures last and together: one costs more than all cheap rules. Rates are charged after
        # them, or a forger could spend a sender's.
        undecided = [row for row, verdict in enumerate(verdicts) if verdict.accepted]
        for row, verdict in zip(undecided, self._signatures(batch, undecided), strict=True):
            verdicts[row] = verdict
        if not all(plain):
            signed = [row for row in undecided if verdicts[row].accepted]
            for row, verdict in self._proofs.refusals(batch, signed, origin):
                verdicts[row] = verdict
        if live:
            _keep_order(batch.headers, contexts, verdicts)
        if not (
            all(plain)
            and self._fees is None
            and _charged(rates, weighed, verdicts, trusted=trusted)
        ):
            self._charge(batch, origin, runs, verdicts, [] if reserved is None else reserved)
        return verdicts

    def _runs(self, batch: Batch, origin: Origin, rates: NodeRates | None) -> list[_LaneRun]:
        """Return the rows in their order, with one context for neighbours that are alike."""
        now_ms, known, live = self._clock_ms(), self._known, origin is not Origin.SYNC
        # This call writes nothing, so each namespace of the batch is looked up once.
        names = {header.namespace_id for header in batch.headers}
        reached = {name: known.contiguous_seq(name) for name in names}
        tops = {name: known.predecessor(name, MAX_U64) for name in names}
        peers = {peer for peer in set(batch.sources) if peer and rates and rates.trusts(peer)}
        configured = self._config.configured_peers
        runs: list[_LaneRun] = []
        last: tuple[object, ...] = ()
        moment: tuple[object, ...] = ()
        policed: tuple[object, ...] = ()
        histories = {parent: self.history(parent) for parent in set(batch.parents)}
        named: PoliciesByHash = {}
        current: PoliciesByHash | None = None
        for row, header in enumerate(batch.headers):
            name, seq, parent = header.namespace_id, header.seq, batch.parents[row]
            top = tops[name]
            new = top is not None and top[0] < seq < MAX_U64
            before = None  # history has no predecessor
            if live:
                before = top if new else known.predecessor(name, seq)
            vouched = batch.sources[row] in configured if live else not batch.unlisted
            if (asked := (parent, name == parent and seq, header.timestamp, vouched)) != moment:
                moment, history = asked, histories[parent]
                at = history.admitting if live and not vouched else history.in_force
                named = at(seq if name == parent else None, header.timestamp)
                current = None if vouched else _current(header, history, reached[name], now_ms)
                hashes = (*named, None, *(current or ()))
            charged, trusted = row in batch.charged, batch.trusted or batch.sources[row] in peers
            if (under := (parent, hashes, charged, trusted, vouched)) != policed:
                policed = under
                terms = _terms(history, named, current, None if charged else rates, trusted=trusted)
            if (alike := (name, under, before, new)) != last:
                context = self._context(header, terms, origin, now_ms, (reached[name], before))
                runs.append(_LaneRun(context, new, trusted, vouched, []))
                last = alike
            runs[-1].rows.append(row)
        return runs

    def _charge(
        self,
        batch: Batch,
        origin: Origin,
        runs: Sequence[_LaneRun],
        verdicts: list[Verdict],
        reserved: list[int],
    ) -> None:
        """Apply the rules on verified senders, and charge rates and fees, row by row.

        When a client's message has to wait for a rate, the later ones of its lane wait too, so that
        the lane gets no gap when the bucket refills during the batch.
        """
        rates = None if origin is Origin.SYNC else self._rates
        confirm = self._provider.for_batch(origin, self._clock_ms()) if self._provider else None
        waiting: dict[NamespaceId, tuple[int, Verdict]] = {}
        for run, row in [(each, index) for each in runs for index in each.rows]:
            header = batch.headers[row]
            verdict, first = verdicts[row], waiting.get(header.namespace_id)
            if verdict.accepted and first is not None and header.seq > first[0]:
                verdict = first[1]
                if (over_limit := run.context.over_limit) is not None:
                    over_limit(header)  # counts it for the limit that was reached
            elif verdict.accepted:
                verdict = self._proven(batch, row, run, rates, reserved, confirm=confirm)
            own_lane = origin is Origin.CLIENT and header.namespace_id != batch.parents[row]
            if own_lane and verdict.retry_after_ms and not self._known.has(header.content_id):
                waiting.setdefault(header.namespace_id, (header.seq, verdict))
            verdicts[row] = verdict

    def history(self, parent: NamespaceId) -> PolicyHistory:
        """Return what is known of a namespace's policies."""
        return self._signed(parent) or PolicyHistory(
            parent, unsigned=self._policies.get(parent, frozenset()), network=self._config.network
        )

    def _context(
        self,
        header: MsgHeader,
        terms: _Terms,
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
        if header.namespace_id != terms.history.parent:
            ahead_max = self._lane_ahead_max(origin, reached, before_seq)
        return ValidationContext(
            now_ms=now_ms,
            parent=terms.history.parent,
            policy_hashes=terms.hashes,
            policies=terms.policies,
            contiguous_seq=reached,
            ahead_max=ahead_max,
            ttl_ms=self._config.namespace_ttls.get(terms.history.parent, self._config.ttl_ms),
            predecessor_ms=before_ms,
            predecessor_seq=before_seq,
            predecessor_final=0 < before_seq <= finalized,
            finalized_seq=finalized,
            kzg=self._config.kzg,
            over_limit=terms.over_limit,
            rate_answer=terms.rate_answer,
            fees=FREE_ONLY if self._fees is None else self._fees.verifiers,
            balances=self._provider.balances if self._provider else None,
            identities=self._provider.identities if self._provider else None,
            history=terms.history,
            current=terms.current,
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

    def _cheap(
        self, batch: Batch, row: int, run: _LaneRun, rules: Sequence[ContextRule]
    ) -> Verdict:
        header = batch.headers[row]
        if rules and not (verdict := check_context(header, run.context, rules)).accepted:
            return verdict
        stored = not run.new and self._known.has(header.content_id)
        if stored and not self._completes(batch, row) and not self._is_swapped(header):
            return DUPLICATE
        if rules and not (run.vouched or stored):
            if header.tfhe_sidecar is not None and not self._signs_sidecars():
                return UNSIGNED_SIDECAR
            context = replace(run.context, fees=FREE_ONLY) if batch.own else run.context
            if not (verdict := check_context(header, context, ADMISSION_RULES)).accepted:
                return verdict
        return self._around(batch, row, run.context.now_ms)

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

        Source: LP-6411 §2.2, §2.3, §3.2; H16, H18.

        """
        history = self.history(parent)
        terms = _Terms(history, {}, None, history.unsigned, None, None)
        context = self._context(header, terms, Origin.SYNC, header.timestamp, (position, None))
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
        """Return True when the row brings the blob or sidecar that a stored header still lacks."""
        header = batch.headers[row]
        if batch.blobs[row] and not self._known.has_payload(header.content_id):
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

    def _signatures(self, batch: Batch, rows: Sequence[int]) -> list[Verdict]:
        if len(rows) < _GROUP_MIN:
            return self._check_signatures(batch, rows)
        share = -(-len(rows) // self._config.threads)
        parts = [rows[i : i + share] for i in range(0, len(rows), share)]
        checked = self._pool.map(partial(self._check_signatures, batch), parts)
        return [verdict for part in checked for verdict in part]

    def _check_signatures(self, batch: Batch, rows: Sequence[int]) -> list[Verdict]:
        """Return the verdicts on the announcers' signatures and then, at once, on the senders'."""
        network = self._config.bound_network
        verdicts = {row: self._announcer(batch, row) for row in rows}
        announced = [row for row in rows if verdicts[row].accepted]
        valid = verify_headers([batch.headers[row] for row in announced], network)
        for row, holds in zip(announced, valid, strict=True):
            verdict = signature_verdict(holds=holds)
            if network and not holds:
                reason = f"{verdict.reason}; sign bound to network {network!r}"
                verdict = replace(verdict, reason=reason)
            verdicts[row] = verdict
        return list(verdicts.values())

    def _proven(
        self,
        batch: Batch,
        row: int,
        run: _LaneRun,
        rates: NodeRates | None,
        reserved: list[int],
        *,
        confirm: Confirm | None,
    ) -> Verdict:
        """Return the verdict on a row whose signature is verified, and charge for it."""
        header, context, trusted = batch.headers[row], run.context, run.trusted
        if self._is_swapped(header):
            return SWAPPED_SIDECAR
        # What is stored was admitted and paid for when it came: its blob, or sidecar, comes at no
        # further cost, also when the quota is used up by now.
        stored = not run.new and self._known.has(header.content_id)
        admitted = run.vouched or stored
        verdict = check_context(header, context, VALID_FEE_RULES if admitted else PROVEN_RULES)
        if not verdict.accepted or row in batch.charged:
            if rates is not None and verdict.kind is VerdictKind.REJECT:
                rates.record(header.sender_pub_key, good=False)
            return verdict
        credit_ends_ms = None
        # Before the rates, or a sender that may not write could use up the namespace's.
        if confirm is not None and not admitted:
            verdict, credit_ends_ms = confirm(header, admitting_policy(header, context))
        if not verdict.accepted:
            return verdict
        policy = context.policies.get(header.policy_hash)
        if rates is not None and not rates.charge(header, context.parent, policy, trusted=trusted):
            return rates.answer(header, context.parent, policy, trusted=trusted)
        fees = self._fees
        if fees is not None and fees.charges and not self._known.has(header.content_id):
            verdict = (
                fees.overdraw(header, context.now_ms)
                if run.vouched
                else fees.reserve(header, context.now_ms, credit_ends_ms)
            )
            if verdict.accepted:
                reserved.append(row)
        if rates is not None and verdict.accepted:
            rates.record(header.sender_pub_key, good=True)
        return verdict


def _rules(*, live: bool, vouched: bool) -> Sequence[ContextRule]:
    if not live:
        return PEER_SYNC_RULES if vouched else SYNC_RULES
    return RELAYED_RULES if vouched else SUBMITTED_RULES


def _current(
    header: MsgHeader, history: PolicyHistory, reached: int, now_ms: int
) -> PoliciesByHash:
    """Return the policies in force today; neither an old timestamp nor an old sequence selects."""
    seq = max(header.seq, reached + 1) if header.namespace_id == history.parent else None
    return history.admitting(seq, max(header.timestamp, now_ms))


def _terms(
    history: PolicyHistory,
    named: PoliciesByHash,
    current: PoliciesByHash | None,
    rates: NodeRates | None,
    *,
    trusted: bool,
) -> _Terms:
    policies = {name: policy for name, policy in named.items() if policy is not None}
    parent, hashes = history.parent, frozenset(named)
    if rates is None:
        return _Terms(history, policies, current, hashes, None, None)
    return _Terms(
        history,
        policies,
        current,
        hashes,
        lambda h: rates.over(h, parent, policies.get(h.policy_hash), trusted=trusted),
        lambda h: rates.answer(h, parent, policies.get(h.policy_hash), trusted=trusted),
    )


def _weighed(batch: Batch, runs: Iterable[_LaneRun]) -> list[Weighed]:
    """Return what each row of the runs would take from the rate limits."""
    found: list[Weighed] = []
    for run in runs:
        parent, policies = run.context.parent, run.context.policies
        for row in run.rows:
            header = batch.headers[row]
            policy = policies.get(header.policy_hash)
            rate = None if policy is None else policy_rate(policy)
            found.append((parent, header.sender_pub_key, size_of(header), rate))
    return found


def _charged(
    rates: NodeRates | None,
    weighed: Sequence[Weighed],
    verdicts: Sequence[Verdict],
    *,
    trusted: bool,
) -> bool:
    """Charge the accepted ones of a group at once; False when that did not fit."""
    if rates is None:
        return True
    proven = [each for each, verdict in zip(weighed, verdicts, strict=True) if verdict.accepted]
    return not proven or rates.charge_all(proven, trusted=trusted)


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
