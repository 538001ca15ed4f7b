"""The rules that need context, as ordered tables, cheapest first.

*Decides* whether a relay takes a well-formed header here and now. Three kinds of rows say so.
`VALIDITY_RULES` ask `_validity.judge`, and give the same answer everywhere. `ADMISSION_RULES` and
`PROVEN_RULES` apply today's fees and writers, to clients and unlisted peers only. The others keep
out what this relay cannot verify or has no room or use for. It does not know clocks, stores or
sockets: all inputs are in a `ValidationContext`, and what that omits is not checked.
*Order*: rows that need no hash, then rows with a hash or a lookup, then the signature, which costs
a thousand times as much, then `PROVEN_RULES`. Those run only for a verified sender, because they
cost signatures or query external services (fee proofs, token balances). A denied writer is rejected
before the signature check, since the key that it claims is refused either way; an allowed one
counts only once the signature is verified. A caller with many messages runs the first rows,
verifies the signatures in groups, then runs the last.
*Profiles*: a relay accepts messages out of order, up to ``ahead_max`` ahead, and ignores those that
may be valid elsewhere. A validator accepts only the next message and rejects the rest.
*Deviations from the specification*: the ±30 s tolerance applies only to live messages (H14), and so
does the order of timestamps: history that goes back in time is accepted and marked (H13). Relays
ignore an unknown policy and do not reject it (H19).
*Related*: the verdict table in docs/reference/verdicts.md.

Source: LP-6411 §3.2; decisions H14–H29, G20, G28, J6, J11.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

from luxrelay.bus import constants as c
from luxrelay.bus.fees.fee_verifiers import FeeVerifiers
from luxrelay.bus.header import ContentId, MsgHeader, NamespaceId
from luxrelay.bus.keys import SIGNING_SCHEMES, verify_header
from luxrelay.bus.namespace import lane
from luxrelay.bus.policies.authorization import Access, BalanceCheck, IdentityCheck, authorize_write
from luxrelay.bus.policy import NamespacePolicy, WritersMode
from luxrelay.bus.rules.validity import PoliciesByHash, PolicyHistory, follows, judge, judge_fee
from luxrelay.bus.verdict import ACCEPTED, Code, Verdict, VerdictKind, ignore

SLOT_SENDERS_MAX: Final = 4
"""The most senders whose candidates a slot keeps."""
FREE_ONLY: Final = FeeVerifiers("none")
"""The verifiers of a node that has none configured: only kind 0 is accepted."""


class SlotRival(NamedTuple):
    """A message that already occupies the header's slot."""

    content_id: ContentId
    """The hash of the signed content and its signer."""
    sender: bytes
    """The senderPubKey field."""


@dataclass(slots=True, kw_only=True)
class ValidationContext:
    """Everything besides the header that a verdict depends on; not frozen, for speed."""

    now_ms: int
    """The reference clock, Unix milliseconds; a validator gives the median of its peers'."""
    parent: NamespaceId
    """Namespace of the topic, or the parent that a sync request named."""
    policy_hashes: frozenset[bytes]
    """Hashes in force for ``parent``, grace included; empty when it is unknown."""
    contiguous_seq: int = 0
    """This relay's contiguous head of the header's namespace."""
    ahead_max: int = 1024
    """How far ahead of the head a live message may be, sequences."""
    tolerance_ms: int = c.LIVE_TOLERANCE_MS
    """Live clock tolerance, milliseconds (LP-6411 §2.3)."""
    ttl_ms: int = 600_000
    """Time to live of the store, milliseconds; history older than this is not wanted."""
    policies: Mapping[bytes, NamespacePolicy] = field(default_factory=dict)
    """Full policies by hash; a hash in force without one is checked as a hash only."""
    balances: BalanceCheck | None = None
    """Answers token gates; without it this relay cannot decide them."""
    identities: IdentityCheck | None = None
    """Resolves writers that are neither key nor address."""
    predecessor_ms: int | None = None
    """Timestamp of the nearest earlier message of the namespace, milliseconds; None if unknown.

    If several messages compete for that slot, it is that of the first in the slot's order.
    """
    predecessor_seq: int = 0
    """Its sequence."""
    predecessor_final: bool = False
    """Whether that message is finalized."""
    finalized_seq: int = 0
    """Finalized head of the header's namespace; 0 without an oracle."""
    duplicate: bool = False
    """Whether the content is stored already."""
    slot: tuple[SlotRival, ...] = ()
    """The candidates that occupy the header's slot."""
    over_limit: Callable[[MsgHeader], bool] | None = None
    """Checks the rate limits without charging; charging follows the signature check."""
    rate_answer: Callable[[MsgHeader], Verdict] | None = None
    """Returns which rate refuses the message, what it allows and when to retry."""
    fees: FeeVerifiers = FREE_ONLY
    """Checks fee proofs; the default takes kind 0 and ignores the rest."""
    kzg: bool = False
    """Whether this node checks KZG commitments."""
    schemes: frozenset[int] = frozenset(SIGNING_SCHEMES)
    """Signature schemes this node verifies."""
    history: PolicyHistory | None = None
    """The namespace's policy history; without it, only ``policy_hashes`` are valid."""
    current: PoliciesByHash | None = None
    """The policies in force at ``now_ms``; without them, those at the header's timestamp."""


class ContextRule(NamedTuple):
    """One condition and its verdict; ``answer`` builds the verdict if the reason varies."""

    code: Code
    kind: VerdictKind
    section: str
    """Where a specification has the rule; empty for a rule that LuxRelay adds."""
    reason: str
    broken: Callable[[MsgHeader, ValidationContext], bool]
    answer: Callable[[MsgHeader, ValidationContext], Verdict] | None = None
    detail: Callable[[MsgHeader, ValidationContext], str] | None = None
    """Returns what was found and what was expected, to append to the reason."""

    def verdict(self, header: MsgHeader, context: ValidationContext) -> Verdict:
        """Return what a header that breaks the rule gets."""
        if self.answer is not None:
            return self.answer(header, context)
        found = "" if self.detail is None else f": {self.detail(header, context)}"
        source = f" ({self.section})" if self.section else ""
        return Verdict(self.kind, self.code, f"{self.reason}{found}{source}")


def equivocates(header: MsgHeader, slot: Iterable[SlotRival]) -> bool:
    """Return True if the sender has signed another content for the same slot."""
    return any(
        rival.sender == header.sender_pub_key and rival.content_id != header.content_id
        for rival in slot
    )


def _policy(header: MsgHeader, context: ValidationContext) -> NamespacePolicy | None:
    return context.policies.get(header.policy_hash)


def _validity(header: MsgHeader, context: ValidationContext) -> Verdict:
    if context.history is not None:
        return judge(header, context.history).verdict
    if header.policy_hash not in context.policy_hashes:
        return _POLICY.verdict(header, context)
    return follows(header, _policy(header, context))


def admitting_policy(header: MsgHeader, context: ValidationContext) -> NamespacePolicy | None:
    """Return today's policy for a header: the one that it names if that is still in force.

    None for a message that the owner lists: that signature proves that it was published
    under an earlier version, which its timestamp cannot.
    """
    current, history = context.current, context.history
    if history is not None and history.may_list(header) and history.lists(header):
        return None
    if not current:
        return _policy(header, context)
    if header.policy_hash in current:
        return current[header.policy_hash]
    policies = list(current.values())
    return next((each for each in policies if follows(header, each).accepted), policies[0])


def _removed(header: MsgHeader, context: ValidationContext) -> Verdict:
    """Check a valid message that names an earlier policy against the current policy."""
    if not context.current or header.policy_hash in context.current:
        return ACCEPTED
    verdict = follows(header, admitting_policy(header, context))
    if verdict.accepted:
        return verdict
    return ignore(verdict.code, f"the policy has changed since its timestamp: {verdict.reason}")


def _access(header: MsgHeader, context: ValidationContext) -> Access:
    """Return the writer's access, as far as it can be decided without querying a chain."""
    policy = admitting_policy(header, context)
    if policy is None or policy.writers_mode is WritersMode.TOKEN_GATED:
        return Access.ALLOWED
    return authorize_write(header, policy, None, context.identities)


def _gate_access(header: MsgHeader, context: ValidationContext) -> Access:
    policy = admitting_policy(header, context)
    if policy is None or policy.writers_mode is not WritersMode.TOKEN_GATED:
        return Access.ALLOWED
    return authorize_write(header, policy, context.balances, context.identities)


def _regresses(header: MsgHeader, context: ValidationContext) -> bool:
    return context.predecessor_ms is not None and header.timestamp < context.predecessor_ms


def _precedes_timely(header: MsgHeader, context: ValidationContext) -> bool:
    """Return True if a header is dated before its predecessor, unless that is from the future.

    No timestamp is both within the tolerance and after such a predecessor, so the lane would be
    blocked until its time has come (H13).
    """
    before_ms = context.predecessor_ms or 0
    return header.timestamp < before_ms <= context.now_ms + context.tolerance_ms


def _back(kind: VerdictKind, what: str) -> Callable[[MsgHeader, ValidationContext], Verdict]:
    """Return a rule's ``answer`` that reports how far a timestamp is before its predecessor's."""

    def answer(header: MsgHeader, context: ValidationContext) -> Verdict:
        assert context.predecessor_ms is not None
        back_s = (context.predecessor_ms - header.timestamp) / 1000
        return Verdict(
            kind,
            Code.TIMESTAMP_INVALID,
            f"the timestamp is {back_s:,.3f} s before that of sequence {context.predecessor_seq}, "
            f"{what}; it must be equal or later (LP-6411 §2.3)",
        )

    return answer


def _loses_slot(header: MsgHeader, context: ValidationContext) -> bool:
    """Return True if other candidates take precedence, by content id as in the store."""
    if not context.slot:
        return False
    best: dict[bytes, bytes] = {}
    for content, sender in sorted(context.slot):
        best.setdefault(sender, content)
    own = best.get(header.sender_pub_key)
    if own is not None:
        return own <= header.content_id
    smaller = sum(content < header.content_id for content in best.values())
    return smaller >= SLOT_SENDERS_MAX


_IGNORE: Final = VerdictKind.IGNORE
_REJECT: Final = VerdictKind.REJECT

_UNKNOWN_NAMESPACE: Final = ContextRule(
    Code.INVALID_NAMESPACE,
    _IGNORE,
    "LP-6411 §2.1",
    "this relay does not know the namespace",
    lambda _, context: not (context.policy_hashes or (context.history and context.history.records)),
    detail=lambda _, context: f"it does not carry {context.parent.hex()}",
)
_WRONG_TOPIC: Final = ContextRule(
    Code.WRONG_TOPIC,
    _REJECT,
    "",
    "the header's namespace is neither the topic's nor the sender's lane of it",
    lambda header, context: (
        header.namespace_id != context.parent
        and header.namespace_id != lane(context.parent, header.sender_pub_key)
    ),
)
_KZG: Final = ContextRule(
    Code.UNSUPPORTED_COMMITMENT,
    _IGNORE,
    "LP-6411 §2.4",
    "this relay does not verify KZG commitments: it lacks luxrelay[kzg], or node.kzg is off",
    lambda header, context: header.flags & c.FLAG_KZG_COMMITMENT != 0 and not context.kzg,
)
_SCHEME: Final = ContextRule(
    Code.UNSUPPORTED_SCHEME,
    _IGNORE,
    "LP-6411 §2.7",
    "this relay does not verify the signature scheme",
    lambda header, context: header.sender_pub_key[0] not in context.schemes,
)
_FEE_FORM: Final = ContextRule(
    Code.FEE_TOO_LOW,
    _IGNORE,
    "LP-6411 §2.9",
    "this relay has no verifier for the fee proof's kind; a proof that is invalid everywhere is a "
    "REJECT",
    lambda header, context: (
        (
            header.fee_proof != c.FEE_NONE
            or context.fees is not FREE_ONLY  # a node may have no free tier
        )
        and not context.fees.form(header, context.parent).accepted
    ),
    lambda header, context: context.fees.form(header, context.parent),
)
_POLICY: Final = ContextRule(
    Code.POLICY_VIOLATION,
    _IGNORE,
    "LP-6411 §2.6",
    "policyHash matches no policy in force on this relay",
    lambda header, context: header.policy_hash not in context.policy_hashes,
    detail=lambda header, context: (
        f"the header has {header.policy_hash.hex():.16}, {context.parent.hex():.12} has "
        + " or ".join(f"{each.hex():.16}" for each in sorted(context.policy_hashes))
    ),
)
_VALID: Final = ContextRule(
    Code.POLICY_VIOLATION,
    _REJECT,
    "LP-6411 §3.2",
    "the message is not valid; the table of validity has the verdicts",
    lambda header, context: not _validity(header, context).accepted,
    _validity,
)
_REMOVED: Final = ContextRule(
    Code.POLICY_VIOLATION,
    _IGNORE,
    "",
    "the message names an earlier policy, and today's does not admit it",
    lambda header, context: not _removed(header, context).accepted,
    _removed,
)
_UNLISTED: Final = ContextRule(
    Code.EXPIRED,
    _IGNORE,
    "",
    "the lane is closed, and relays no longer had messages of this age at that time",
    lambda header, context: (
        context.history is not None
        and bool(context.history.closures)
        and judge(header, context.history).expired
    ),
)


def _off_clock(header: MsgHeader, context: ValidationContext) -> str:
    """Return the reason for a timestamp that is too far from this relay's clock."""
    ahead_ms = header.timestamp - context.now_ms
    side = "ahead of" if ahead_ms > 0 else "behind"
    return (
        f"the timestamp is {abs(ahead_ms) / 1000:,.1f} s {side} this relay's clock, at most "
        f"{context.tolerance_ms / 1000:g} s are allowed"
    )


_LIVE_CLOCK: Final = ContextRule(
    Code.TIMESTAMP_INVALID,
    _IGNORE,
    "LP-6411 §2.3",
    "the timestamp differs from this relay's clock by more than the tolerance",
    lambda header, context: abs(header.timestamp - context.now_ms) > context.tolerance_ms,
    lambda header, context: Verdict(
        _IGNORE, Code.TIMESTAMP_INVALID, f"{_off_clock(header, context)} (LP-6411 §2.3)"
    ),
)
_AHEAD: Final = ContextRule(
    Code.SEQUENCE_GAP,
    _IGNORE,
    "",
    "the sequence is too far ahead of this relay's last contiguous sequence",
    lambda header, context: header.seq > context.contiguous_seq + context.ahead_max,
    detail=lambda header, context: (
        f"it is {header.seq:,}, the lane is complete up to {context.contiguous_seq:,}, and at "
        f"most {context.ahead_max:,} ahead are accepted"
    ),
)
_FUTURE: Final = ContextRule(
    Code.TIMESTAMP_INVALID,
    _REJECT,
    "",
    "a fetched message's timestamp is ahead of this relay's clock by more than the tolerance",
    lambda header, context: header.timestamp > context.now_ms + context.tolerance_ms,
    lambda header, context: Verdict(
        _REJECT,
        Code.TIMESTAMP_INVALID,
        f"a fetched message is from the future: {_off_clock(header, context)}",
    ),
)
_FAR_FUTURE: Final = _FUTURE._replace(
    reason="a fetched message's timestamp is more than a century ahead of this relay's clock",
    broken=lambda header, context: header.timestamp > context.now_ms + c.WRONG_CLOCK_MAX_MS,
)
_PAST: Final = ContextRule(
    Code.EXPIRED,
    _IGNORE,
    "",
    "the message is older than this store's retention",
    lambda header, context: (
        header.timestamp + context.ttl_ms + context.tolerance_ms < context.now_ms
    ),
)
_FINALIZED: Final = ContextRule(
    Code.DUPLICATE,
    _IGNORE,
    "LP-6413",
    "the sequence is not above the finalized head",
    lambda header, context: header.seq <= context.finalized_seq,
)
_REGRESSION: Final = ContextRule(
    Code.TIMESTAMP_INVALID,
    _REJECT,
    "LP-6411 §2.3",
    "the timestamp is before that of the finalized predecessor",
    lambda header, context: context.predecessor_final and _regresses(header, context),
    _back(_REJECT, "the finalized predecessor"),
)
_PENDING_REGRESSION: Final = ContextRule(
    Code.TIMESTAMP_INVALID,
    _IGNORE,
    "LP-6411 §2.3",
    "the timestamp is before that of the predecessor, and that is not from the future",
    _precedes_timely,
    _back(_IGNORE, "the predecessor"),
)
_DUPLICATE: Final = ContextRule(
    Code.DUPLICATE,
    _IGNORE,
    "LP-6421 §3.2",
    "the message is already stored",
    lambda _, context: context.duplicate,
)
_CONTENTION: Final = ContextRule(
    Code.CONTENTION,
    _IGNORE,
    "",
    "other messages with this sequence number take precedence",
    _loses_slot,
)
_RATE_WORDS: Final = (Code.RATE_LIMITED, "a rate or quota is used up")
_RATE: Final = ContextRule(
    Code.RATE_LIMITED,
    _IGNORE,
    "LP-6422",
    "a rate or quota is used up",
    lambda header, context: context.over_limit is not None and context.over_limit(header),
    lambda header, context: (
        context.rate_answer(header) if context.rate_answer else Verdict(_IGNORE, *_RATE_WORDS)
    ),
)
_WRITER: Final = ContextRule(
    Code.POLICY_VIOLATION,
    _REJECT,
    "LP-6410 §4",
    "the policy does not let this sender write",
    lambda header, context: _access(header, context) is Access.DENIED,
    detail=lambda header, context: f"{header.sender_address.hex()} in {context.parent.hex():.12}",
)
_WRITER_UNKNOWN: Final = ContextRule(
    Code.UNCHECKABLE,
    _IGNORE,
    "LP-6410 §4",
    "this relay cannot resolve the identities of the policy's writers",
    lambda header, context: _access(header, context) is Access.UNKNOWN,
)
_SIGNATURE: Final = ContextRule(
    Code.INVALID_SIGNATURE,
    _REJECT,
    "LP-6411 §2.8",
    "the signature does not verify",
    lambda header, _: not verify_header(header),
)
_GATE: Final = ContextRule(
    Code.POLICY_VIOLATION,
    _REJECT,
    "LP-6410 §4",
    "the sender does not hold the tokens that the token gate requires",
    lambda header, context: _gate_access(header, context) is Access.DENIED,
)
_GATE_UNKNOWN: Final = ContextRule(
    Code.UNCHECKABLE,
    _IGNORE,
    "LP-6410 §4",
    "this relay cannot determine the sender's token balance",
    lambda header, context: _gate_access(header, context) is Access.UNKNOWN,
)
_FEE_PROOF: Final = ContextRule(
    Code.FEE_TOO_LOW,
    _REJECT,
    "LP-6411 §2.9",
    "the fee proof's signatures are invalid; a proof that this relay cannot check is an IGNORE",
    lambda header, context: (
        header.fee_proof != c.FEE_NONE and not context.fees.prove(header).accepted
    ),
    lambda header, context: context.fees.prove(header),
)


def _fee_validity(header: MsgHeader, context: ValidationContext) -> Verdict:
    return ACCEPTED if context.history is None else judge_fee(header, context.history)


_FORGED_FEE: Final = ContextRule(
    Code.FEE_TOO_LOW,
    _REJECT,
    "LP-6411 §2.9",
    "the fee proof is malformed, forged, or for another header, namespace or time",
    lambda header, context: not _fee_validity(header, context).accepted,
    _fee_validity,
)
_NOT_NEXT: Final = ContextRule(
    Code.SEQUENCE_GAP,
    _REJECT,
    "LP-6411 §2.2",
    "the sequence is not the one after the head",
    lambda header, context: header.seq != context.contiguous_seq + 1,
)


def _stricter(rule: ContextRule) -> ContextRule:
    """Return the validator's form of a rule, which rejects what a relay ignores."""
    answer = rule.answer
    if answer is None:
        return rule._replace(kind=_REJECT)
    return rule._replace(
        kind=_REJECT,
        answer=lambda header, context: replace(answer(header, context), kind=_REJECT),
    )


ORDER_RULES: Final = (_REGRESSION, _PENDING_REGRESSION)
"""The rules on timestamp order, which are checked again within a group of messages."""
VALIDITY_RULES: Final = (_UNKNOWN_NAMESPACE, _WRONG_TOPIC, _VALID)
"""The rules on which all relays with the same signed policies agree; no signature check."""
ADMISSION_RULES: Final = (_FEE_FORM, _REMOVED, _WRITER, _WRITER_UNKNOWN)
"""Today's fees and writers, for clients and unlisted peers, before the signature."""
_VERIFIABLE: Final = (_KZG, _SCHEME)
_LANE_RULES: Final = frozenset({*VALIDITY_RULES, *_VERIFIABLE, _POLICY, _UNLISTED})
"""Without closures, these ask of a header only its lane, sender, policy, flags and fee."""
_OPTIONAL_RULES: Final = frozenset({_DUPLICATE, _CONTENTION, _RATE})
"""These ask what a context may omit; a relay leaves that to its store and its rate limits."""
_NOW: Final = (_LIVE_CLOCK, _AHEAD, _FINALIZED, *ORDER_RULES, _DUPLICATE, _CONTENTION, _RATE)
RELAYED_RULES: Final = (*VALIDITY_RULES, *_VERIFIABLE, _UNLISTED, *_NOW)
"""Gossip from a configured peer, which has admitted it, before the signature."""
SUBMITTED_RULES: Final = (*VALIDITY_RULES[:2], *_VERIFIABLE, _POLICY, _VALID, _UNLISTED, *_NOW)
"""Rules for a client, or an unlisted peer's gossip: the header must name a policy in force."""
LIVE_RULES: Final = (*SUBMITTED_RULES, *ADMISSION_RULES)
"""All rules for such a message, before the signature."""
SYNC_RULES: Final = (
    *VALIDITY_RULES,
    *_VERIFIABLE,
    _UNLISTED,
    _FUTURE,
    _PAST,
    _DUPLICATE,
    _CONTENTION,
)
"""Rules for history served by a relay, before the signature check.

A decreasing timestamp is accepted and flagged to readers; otherwise stores that received two
messages in different orders would never agree.
"""
PEER_SYNC_RULES: Final = tuple(_FAR_FUTURE if rule is _FUTURE else rule for rule in SYNC_RULES)
"""Rules for the history of a configured peer, whose clock may have been wrong when it acknowledged
a message.

Refusing that message would leave it on one relay, and a hole in its lane on all others.
"""
VIEW_RULES: Final = (
    *map(_stricter, VALIDITY_RULES),
    _SCHEME,
    _NOT_NEXT,
    _stricter(_PENDING_REGRESSION),
)
"""Rules for an ordered view of stored messages: validity and order (LP-6411 §2.2, §2.3, §3.2)."""
VALIDATOR_RULES: Final = (
    *map(_stricter, VALIDITY_RULES),
    *_VERIFIABLE,
    _stricter(_DUPLICATE),
    _NOT_NEXT,
    _stricter(_LIVE_CLOCK),
    _stricter(_PENDING_REGRESSION),
    _RATE,
    *ADMISSION_RULES,
)
"""Rules for a validator that takes live messages in order, before the signature (LP-6411 §3.2)."""
PROVEN_RULES: Final = (_GATE, _GATE_UNKNOWN, _FEE_PROOF)
"""The rest of admission, after the signature; they include `VALID_FEE_RULES`."""
VALID_FEE_RULES: Final = (_FORGED_FEE,)
"""The rest of validity, after the signature."""


def check_context(
    header: MsgHeader, context: ValidationContext, rules: Iterable[ContextRule] = LIVE_RULES
) -> Verdict:
    """Return the verdict of the first broken rule, or ACCEPT; the signature is not checked."""
    for rule in rules:
        if rule.broken(header, context):
            return rule.verdict(header, context)
    return ACCEPTED


def are_plain(headers: Iterable[MsgHeader], context: ValidationContext, *, live: bool) -> bool:
    """Return True if these headers pass every rule, apart from rate and signature.

    This is the fast path for the usual case: free messages without a sidecar under an open policy,
    on time and in order. False proves nothing; call `check_context` then.

    Args:
        headers: Headers that share one context.
        context: Their context; ``over_limit`` is not called.
        live: Stands for `LIVE_RULES`, else for `SYNC_RULES`; either with `PROVEN_RULES`.

    """
    if context.fees is not FREE_ONLY or context.duplicate or context.slot:
        return False
    last_ms = context.now_ms + context.tolerance_ms
    first_ms = context.now_ms - context.tolerance_ms - (0 if live else context.ttl_ms)
    first_seq, last_seq = 1, c.MAX_U64
    if live:
        first_ms = max(first_ms, context.predecessor_ms or 0)
        first_seq, last_seq = context.finalized_seq + 1, context.contiguous_seq + context.ahead_max
    asked = None
    for header in headers:
        if not (first_ms <= header.timestamp <= last_ms and first_seq <= header.seq <= last_seq):
            return False
        origin = (
            header.namespace_id, header.sender_pub_key, header.policy_hash, header.flags,
            header.fee_proof,
        )  # fmt: skip
        if origin != asked and not _has_plain_origin(header, context):
            return False
        asked = origin
    return True


def _has_plain_origin(header: MsgHeader, context: ValidationContext) -> bool:
    """Whether namespace, sender, policy, flags and fee are those of a plain header."""
    key, policy = header.sender_pub_key, _policy(header, context)
    return (
        header.policy_hash in context.policy_hashes
        and (context.current is None or header.policy_hash in context.current)
        and (context.history is None or not context.history.may_list(header))
        and header.fee_proof == c.FEE_NONE
        and not header.flags & (c.FLAG_KZG_COMMITMENT | c.FLAG_TFHE_SIDECAR)
        and key[0] in context.schemes
        and (
            header.namespace_id == context.parent
            or header.namespace_id == lane(context.parent, key)
        )
        and (policy is None or policy.writers_mode is WritersMode.OPEN)
        and follows(header, policy).accepted
    )


def validate(
    header: MsgHeader, context: ValidationContext, rules: Iterable[ContextRule] = LIVE_RULES
) -> Verdict:
    """Return the full verdict on one header: the context's rules, the signature, the proven ones.

    Source: LP-6411 §3.2; 11-38.
    """
    return check_context(header, context, (*rules, _SIGNATURE, *PROVEN_RULES))


def signature_verdict(*, holds: bool) -> Verdict:
    """Return the verdict for the result of a signature check that was done elsewhere."""
    if holds:
        return ACCEPTED
    return Verdict(_SIGNATURE.kind, _SIGNATURE.code, f"{_SIGNATURE.reason} ({_SIGNATURE.section})")
