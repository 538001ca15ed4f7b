"""`LaneRecords`: what is the same for a lane's next message, resolved once.

A record has the topic, the policies in force and the buckets of a lane. It also remembers that
the sender has passed the rules that ask nothing of the message itself: is this its lane, does it
name a policy in force, may it write. The next message is then checked by the other rows of the same
table of rules.

Nothing has to invalidate a record, because each use compares what it rests on: the topic's policy
history, and the period of that history in which message and clock fall. It holds nothing of the
caller, whose rights and budgets are checked for each request, and nothing that the store, a
provider or a fee account could change. The time to live and the quota account are the store's,
which changes them when it learns a topic's name; each is one look-up there.
"""

from collections import OrderedDict
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from luxrelay.bus import MsgHeader, ValidationContext
from luxrelay.bus import constants as c
from luxrelay.bus.policy import NamespacePolicy, WritersMode
from luxrelay.bus.rules.limits import Rate, _LaneBuckets
from luxrelay.bus.rules.semantics import (
    _LANE_RULES,
    _OPTIONAL_RULES,
    ADMISSION_RULES,
    FREE_ONLY,
    PEER_SYNC_RULES,
    PROVEN_RULES,
    RELAYED_RULES,
    SUBMITTED_RULES,
    SYNC_RULES,
    ContextRule,
    admitting_policy,
    check_context,
)
from luxrelay.bus.rules.validity import PoliciesByHash, PolicyHistory
from luxrelay.node.core.commit.rates import NodeRates, policy_rate
from luxrelay.node.core.commit.replaced_key import REPLACED_KEY

RECORDS_MAX: Final = 8_192
"""Beyond this many lane records the oldest is dropped, and made again at its lane's next
message."""


class RuleTable:
    """The rules for one kind of source.

    Args:
        rules: Those before the signature.
        live: False for history, to which neither the clock rule nor the rates apply.
        vouched: A configured peer has admitted the messages, so validity alone decides.

    """

    def __init__(self, rules: tuple[ContextRule, ...], *, live: bool, vouched: bool) -> None:
        self.all, self.live, self.vouched = rules, live, vouched
        self.of_message = tuple(each for each in rules if each not in _LANE_RULES | _OPTIONAL_RULES)
        self.admission = (*ADMISSION_RULES, REPLACED_KEY) if live else ADMISSION_RULES
        """Asked only of a message that is not stored yet, and that no peer has vouched for."""
        admission = () if vouched else (*self.admission, *PROVEN_RULES)
        self.of_lane = (*(each for each in rules if each in _LANE_RULES), *admission)


SUBMITTED: Final = RuleTable(SUBMITTED_RULES, live=True, vouched=False)
RELAYED: Final = RuleTable(RELAYED_RULES, live=True, vouched=True)
UNLISTED_HISTORY: Final = RuleTable(SYNC_RULES, live=False, vouched=False)
PEER_HISTORY: Final = RuleTable(PEER_SYNC_RULES, live=False, vouched=True)


@dataclass(slots=True, eq=False)
class LaneTerms:
    """The terms on which one sender writes to one lane."""

    history: PolicyHistory
    period: object
    """Equal as long as ``history`` has the same policies in force."""
    hashes: frozenset[bytes]
    """The hashes of the policies that a header may name."""
    policies: Mapping[bytes, NamespacePolicy]
    """Those of them that have rules."""
    current: PoliciesByHash | None
    """Today's policies, which admit a message; None if a peer has admitted it."""
    rate: Rate | None = None
    """The rate limit of the policy that the sender names."""
    cleared: bool | None = None
    """Whether the lane's rules are known to hold; None before they were asked."""
    _buckets: dict[bool, _LaneBuckets] = field(default_factory=dict)

    def buckets(self, rates: NodeRates, sender: bytes, *, trusted: bool) -> _LaneBuckets:
        """Return the buckets that its messages are charged to; a trusted source skips some."""
        found = self._buckets.get(trusted)
        if found is None or found.limiter is not rates.limiter:
            found = rates.buckets(self.history.parent, sender, self.rate, trusted=trusted)
            self._buckets[trusted] = found
        return found

    def clear(self, header: MsgHeader, context: ValidationContext, rules: RuleTable) -> None:
        """Ask the lane's rules, unless their answer could be another for the next message."""
        policy = admitting_policy(header, context)
        has_provider = context.balances is not None or context.identities is not None
        varies = (
            header.fee_proof != c.FEE_NONE
            or context.fees is not FREE_ONLY
            or header.flags & (c.FLAG_KZG_COMMITMENT | c.FLAG_TFHE_SIDECAR)
            or self.history.may_list(header)
            or (has_provider and policy is not None and policy.writers_mode is not WritersMode.OPEN)
        )
        self.cleared = not varies and check_context(header, context, rules.of_lane).accepted


class LaneRecords:
    """The records of the lanes that have had messages lately; any thread may call it."""

    def __init__(self, records_max: int = RECORDS_MAX) -> None:
        self._records_max = records_max
        self._records: OrderedDict[tuple[object, ...], LaneTerms] = OrderedDict()

    def __len__(self) -> int:
        return len(self._records)

    def get(
        self, header: MsgHeader, history: PolicyHistory, rules: RuleTable, reached: int, now_ms: int
    ) -> LaneTerms:
        """Return the record for a header; ``reached`` is the contiguous head of its lane."""
        name = header.namespace_id
        # A policy may start at a sequence of the topic itself; a sender's lane counts for itself.
        seq = header.seq if name == history.parent else None
        # Neither an old timestamp nor an old sequence may select today's policies.
        next_seq = None if seq is None else max(seq, reached + 1)
        today_ms = max(header.timestamp, now_ms)
        period = bool(history.known) and (
            history.period(seq, header.timestamp),
            history.period(next_seq, today_ms),
        )
        key = (
            history.parent, name, header.sender_pub_key, header.policy_hash, header.flags,
            header.fee_proof == c.FEE_NONE, rules,
        )  # fmt: skip
        record = self._records.get(key)
        if record is not None and record.history is history and record.period == period:
            return record

        at = history.admitting if rules is SUBMITTED else history.in_force
        named = at(seq, header.timestamp)
        policies = {each: policy for each, policy in named.items() if policy is not None}
        current = None if rules.vouched else history.admitting(next_seq, today_ms)
        policy = policies.get(header.policy_hash)
        rate = None if policy is None else policy_rate(policy)
        record = LaneTerms(history, period, frozenset(named), policies, current, rate)
        self._records[key] = record
        if len(self._records) > self._records_max:
            self._records.popitem(last=False)
        return record
