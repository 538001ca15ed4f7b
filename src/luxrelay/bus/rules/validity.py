"""Whether a message is valid: the one answer for relays, ordered views, imports and archives. Pure.

*Decides* from the message and from a `PolicyHistory`, which holds only signed documents that relays
replicate. It knows no clock, balance, provider or setting: those are admission (`semantics`), which
may refuse a client or an unlisted peer, and never history from a configured one.
*Versions*: the default policy is version 0, in force until version 1 starts. A version that lost to
a rival with the same number stays valid for the messages that name it.
*Late messages*: a relay that is cut off goes on acknowledging messages under a replaced version.
They are valid if the version in force admits them too, so only a removed writer loses any.
*Closures*: a timestamp proves nothing, so a removed writer could date new messages before its
removal. Once the owner has closed the lanes, only the messages that the owner listed are valid.
*A retirement* does the same for one key, from its arrival. Who lacks its list goes by its last
sequence.
*Order*: `judge` costs no signature. The caller then verifies the header's, and calls `judge_fee`.

Source: LP-6411 §2.6, §2.9, §2.10, §3.2; LP-6410 §4; decisions H19, H21, J6.
"""

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property, lru_cache
from typing import Final, NamedTuple

from luxrelay.bus.constants import FEE_NONE
from luxrelay.bus.fees.fee import FeeKind, FeeProof, Prepaid
from luxrelay.bus.fees.fee_verifiers import (
    FeeVerifier,
    FeeVerifiers,
    OnChainVerifier,
    PrepaidVerifier,
    StakeVerifier,
    StateChannelVerifier,
)
from luxrelay.bus.header import MsgHeader, NamespaceId
from luxrelay.bus.policies.authorization import (
    Access,
    allowed_scheme,
    authorize_write,
    sidecar_fits,
)
from luxrelay.bus.policies.closure import Closure
from luxrelay.bus.policies.registry import PolicyRecord, RegistryConfig, _in_force
from luxrelay.bus.policies.retirement import Retirement, look_up
from luxrelay.bus.policy import NamespacePolicy, default_policy_hash
from luxrelay.bus.proofs.id_list import NO_NODES, Nodes
from luxrelay.bus.verdict import ACCEPTED, Code, Verdict, VerdictKind, ignore, reject
from luxrelay.errors import FeeError

UNKNOWN_POLICY: Final = ignore(
    Code.POLICY_VIOLATION, "its policy was not in force: no known version has its hash"
)
NOT_IN_FORCE: Final = ignore(
    Code.POLICY_VIOLATION, "its policy was not in force at its sequence and time"
)
WRONG_SCHEME: Final = reject(
    Code.POLICY_VIOLATION, "the policy's pqMode does not allow the signature scheme"
)
WRONG_SIDECAR: Final = reject(
    Code.POLICY_VIOLATION,
    "the policy requires a TFHE sidecar that is missing, or forbids the one that is present "
    "(LP-6411 §2.10)",
)
NO_WRITER: Final = reject(Code.POLICY_VIOLATION, "the policy does not let this sender write")
UNPAID: Final = ignore(Code.FEE_TOO_LOW, "the policy requires a prepaid quota")
CLOSED: Final = ignore(
    Code.POLICY_VIOLATION, "the owner has closed the sender's lane and did not list this message"
)
REFUSALS: Final = (
    UNKNOWN_POLICY, NOT_IN_FORCE, WRONG_SCHEME, WRONG_SIDECAR, NO_WRITER, UNPAID, CLOSED,
)  # fmt: skip
"""The refusals that `judge` can return, in the order of its checks."""

PoliciesByHash = Mapping[bytes, NamespacePolicy | None]
"""Policies by hash, the newest first; None for one that has no rules to check."""


@dataclass(frozen=True)
class PolicyHistory:
    """All known versions of one namespace's policy, with their rivals and closures."""

    parent: NamespaceId
    records: tuple[PolicyRecord, ...] = ()
    """The chain, oldest first."""
    unsigned: frozenset[bytes] = frozenset()
    """Hashes that are in force at all times, and have no rules."""
    rivals: tuple[PolicyRecord, ...] = ()
    closures: tuple[Closure, ...] = ()
    """Each names a version of ``records``."""
    network: str = ""
    """The network for which fee proofs are signed; empty leaves them unchecked."""
    grace_ms: int = RegistryConfig().grace_ms
    retirements: Mapping[bytes, Sequence[Retirement]] = field(default_factory=dict, hash=False)
    """Maps a signing key's address to its retirements; each names a version of ``records``."""
    nodes: Nodes = field(default=NO_NODES, compare=False)

    def retirements_of(self, header: MsgHeader) -> Sequence[Retirement]:
        """Return those of a message's sender."""
        return self.retirements.get(header.sender_address, ()) if self.retirements else ()

    def may_list(self, header: MsgHeader) -> bool:
        """Whether the messages of a sender have to be judged one by one."""
        return bool(self.closures or self.retirements_of(header))

    def lists(self, header: MsgHeader) -> bool | None:
        """Whether the owner has listed a message; None if only a missing node could say so."""
        if any(header.content_id in each.listed for each in self.closures):
            return True
        found = look_up(self.retirements_of(header), self.nodes, header.seq, header.content_id)
        return found if isinstance(found, bool) else None

    @cached_property
    def known(self) -> Mapping[bytes, tuple[PolicyRecord, ...]]:
        """The documents by policy hash; two may have the same rules and different starts."""
        found: dict[bytes, tuple[PolicyRecord, ...]] = {}
        for record in (*self.records, *self.rivals):
            found[record.policy_hash] = (*found.get(record.policy_hash, ()), record)
        return found

    @cached_property
    def default_hash(self) -> bytes | None:
        """The hash of version 0; None unless version 1, whose start ends it, is known."""
        numbers = {each.policy.version for each in (*self.records[:1], *self.rivals)}
        return default_policy_hash(self.parent) if 1 in numbers else None

    @cached_property
    def _starts(self) -> tuple[list[int], list[int]]:
        """The sequences, and the times, at which a document starts or a grace ends."""
        documents = (*self.records, *self.rivals)
        times = [each.activation_ms + more for each in documents for more in (0, self.grace_ms)]
        return sorted(each.activation_seq for each in documents), sorted(times)

    def period(self, seq: int | None, timestamp: int) -> tuple[int, int]:
        """Return a value that is equal for two headers only if the same policies apply to them."""
        seqs, times = self._starts
        return len(seqs) if seq is None else bisect_right(seqs, seq), bisect_right(times, timestamp)

    def in_force(self, seq: int | None, timestamp: int) -> PoliciesByHash:
        """Return what a header may name, grace included; ``seq`` is None for a lane."""
        records = _in_force(self.records, seq, timestamp, self.grace_ms)
        found: dict[bytes, NamespacePolicy | None] = {x.policy_hash: x.policy for x in records}
        if self.default_hash is not None and self._precedes(1, seq, timestamp, self.records[:1]):
            found[self.default_hash] = None
        return found | dict.fromkeys(sorted(self.unsigned.difference(found)))

    def admitting(self, seq: int | None, now_ms: int) -> PoliciesByHash:
        """Return whose writers may publish now.

        Version 0 has no grace here, or a new topic would be open to all for its first minute.
        """
        found = self.in_force(seq, now_ms)
        if self.records and _has_started(self.records[0], seq, now_ms):
            return {name: policy for name, policy in found.items() if name != self.default_hash}
        return found

    def was_in_force(self, record: PolicyRecord | None, seq: int | None, timestamp: int) -> bool:
        """Whether a version that has started, or version 0, was in force at any relay."""
        if record in self.rivals:
            return True  # nobody knows for how long
        number = 0 if record is None else record.policy.version
        successor = next((x for x in self.records if x.policy.version > number), None)
        return successor is None or self._precedes(
            successor.policy.version if number else 1, seq, timestamp, (successor, *self.rivals)
        )

    def _precedes(
        self, number: int, seq: int | None, timestamp: int, among: tuple[PolicyRecord, ...]
    ) -> bool:
        """Whether a document with this number has yet to start, or to end its grace."""
        # A start at 0 leaves no time before it, and so no grace.
        return any(
            each.policy.version == number
            and not _has_started(each, seq, timestamp - self.grace_ms * bool(each.activation_ms))
            for each in among
        )


class Validity(NamedTuple):
    """The verdict on a message, and what it rests on."""

    verdict: Verdict
    policy: NamespacePolicy | None = None
    """The one that it names; None if that has no rules."""
    expired: bool = False
    """Its lane is closed, and it is too old to have been listed: only an archive keeps it."""


def judge(header: MsgHeader, history: PolicyHistory) -> Validity:
    """Return whether a header of the namespace, or of a lane of it, is valid if its signature is.

    A writer that only a provider could confirm counts as allowed: a relay asked when it admitted
    the message, and a later answer would be about another state of the chain.
    """
    name, timestamp = header.policy_hash, header.timestamp
    if name in history.unsigned and name not in history.known:
        return _WITHOUT_RULES
    seq = header.seq if header.namespace_id == history.parent else None  # a lane counts for itself
    started: list[PolicyRecord | None] = [None]
    if name in history.known:
        started = [each for each in history.known[name] if _has_started(each, seq, timestamp)]
    elif name != history.default_hash:
        is_default = name == default_policy_hash(history.parent)
        return Validity(NOT_IN_FORCE if is_default else UNKNOWN_POLICY)
    if not started:
        return Validity(NOT_IN_FORCE)
    policy = None if started[0] is None else started[0].policy
    if not any(history.was_in_force(each, seq, timestamp) for each in started) and not any(
        _admits_late(header, policy, each) for each in history.in_force(seq, timestamp).values()
    ):
        return Validity(NOT_IN_FORCE)
    if not (verdict := follows(header, policy)).accepted:
        return Validity(verdict, policy)
    if history.may_list(header):
        return _closed(header, policy, history)
    return Validity(ACCEPTED, policy)


_WITHOUT_RULES: Final = Validity(ACCEPTED)


def follows(header: MsgHeader, policy: NamespacePolicy | None) -> Verdict:
    """Return the verdict of one policy's rules, as far as they need no provider."""
    if policy is None:
        return ACCEPTED
    if not allowed_scheme(policy, header.sender_pub_key):
        return WRONG_SCHEME
    if not sidecar_fits(policy, header):
        return WRONG_SIDECAR
    if authorize_write(header, policy) is Access.DENIED:
        return NO_WRITER
    if why := _unpaid(header, policy):
        return ignore(UNPAID.code, f"{UNPAID.reason} {why} (LP-6411 §2.9)")
    return ACCEPTED


def stays_open(header: MsgHeader, policy: NamespacePolicy) -> bool:
    """Whether a policy admits a message on its own, so that a closure need not list it."""
    return follows(header, policy).accepted and authorize_write(header, policy) is Access.ALLOWED


def judge_fee(header: MsgHeader, history: PolicyHistory) -> Verdict:
    """Reject a fee proof that no relay would take, whatever its issuers, prices and balances."""
    if header.fee_proof == FEE_NONE or not history.network:
        return ACCEPTED
    verifiers = _undecided_verifiers(history.network)
    if (verdict := verifiers.form(header, history.parent)).kind is not VerdictKind.REJECT:
        verdict = verifiers.prove(header)
    return verdict if verdict.kind is VerdictKind.REJECT else ACCEPTED


def _has_started(record: PolicyRecord, seq: int | None, timestamp: int) -> bool:
    return timestamp >= record.activation_ms and (seq is None or seq >= record.activation_seq)


def _admits_late(
    header: MsgHeader, named: NamespacePolicy | None, in_force: NamespacePolicy | None
) -> bool:
    if in_force is None:
        return False
    # The relay asked its provider about the writers of the named version, and about no others.
    asked = named is not None and _writers(named) == _writers(in_force)
    return follows(header, in_force).accepted if asked else stays_open(header, in_force)


def _writers(policy: NamespacePolicy) -> tuple[object, ...]:
    return policy.writers_mode, policy.writers or policy.token_gate or policy.owner


def _closed(header: MsgHeader, named: NamespacePolicy | None, history: PolicyHistory) -> Validity:
    closing = [
        each
        for each in history.closures
        if each.policy_hash != header.policy_hash
        and (policy := history.known[each.policy_hash][0].policy).version
        >= (named.version if named else 0)
        and not stays_open(header, policy)
    ]
    is_retired = any(
        history.known[each.policy_hash][0].policy.version >= (named.version if named else 0)
        for each in history.retirements_of(header)
    )
    # Any list will do, so that closing again can add what a forgotten relay holds.
    if not (closing or is_retired) or history.lists(header) is not False:
        return Validity(ACCEPTED, named)
    expired = not is_retired and all(
        header.timestamp < each.since_ms or header.seq <= each.floors.get(header.namespace_id, 0)
        for each in closing
    )
    return Validity(ACCEPTED if expired else CLOSED, named, expired)


def _unpaid(header: MsgHeader, policy: NamespacePolicy) -> str:
    """Return why a message fails a policy's prepayment rule; empty if it does not."""
    issuers = policy.prepaid_issuers
    if issuers is None:
        return ""
    kind = header.fee_proof[0] if header.fee_proof else 0
    wanted = f"from one of {len(issuers)} issuers"
    if kind != FeeKind.PREPAID:
        return f"{wanted}, the message has a fee proof of kind {kind}"
    try:
        body = FeeProof.decode(header.fee_proof).body
    except FeeError as error:
        return f"{wanted}, {error.what}"
    assert isinstance(body, Prepaid)
    return "" if body.issuer in issuers else f"{wanted}, this one is from {body.issuer.hex()}"


class _NoChain:
    """A chain check that has no answers, so that the verifiers return IGNORE."""

    def terms(self, *_: object, **__: object) -> None:
        return None

    paid = known = terms


@lru_cache(maxsize=4)
def _undecided_verifiers(network: str) -> FeeVerifiers:
    kinds: dict[FeeKind, FeeVerifier] = {
        FeeKind.PREPAID: PrepaidVerifier(network, ()),
        FeeKind.ON_CHAIN: OnChainVerifier(_NoChain()),
        FeeKind.STATE_CHANNEL: StateChannelVerifier(network, _NoChain(), 0),
        FeeKind.STAKE: StakeVerifier(_NoChain(), 0),
    }
    return FeeVerifiers(network, kinds)
