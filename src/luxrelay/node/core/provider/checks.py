"""Turns a provider's answers into the verdict on a message whose signatures are verified.

The verdict is never REJECT: providers see a chain at different heights, so a no here does not show
that the peer who forwarded the message was dishonest. Without an answer the verdict is
`AwaitingProvider`: a client sends the message again, gossip holds it, and catch-up asks for it
again.

A provider is asked about the message's time, but about none before the last minute: a sender could
otherwise date a message back to when it had the right. Configured peers' messages do not come here.

Source: LP-6411 §2.9, §3.2; decisions S7, S22.
"""

import hashlib
import threading
import time
from collections.abc import Callable, Hashable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

from luxrelay.base.observers import Observers
from luxrelay.bus.constants import MAX_U64
from luxrelay.bus.fees.fee import FeeKind, FeeProof, OnChain, Stake, StateChannel
from luxrelay.bus.fees.fee_verifiers import ChannelTerms
from luxrelay.bus.header import MsgHeader
from luxrelay.bus.policies.authorization import Access, authorize_write
from luxrelay.bus.policies.registry import RegistryConfig
from luxrelay.bus.policy import Identity, IdentityType, NamespacePolicy
from luxrelay.bus.rules.provider import Provider
from luxrelay.bus.verdict import ACCEPTED, Code, Verdict, VerdictKind, ignore
from luxrelay.node.core.commit.batch import Origin
from luxrelay.node.core.provider.config import ProviderConfig
from luxrelay.node.core.provider.dated import Dated
from luxrelay.node.core.provider.lookups import (
    NEGATIVE_S,
    RETRY_S,
    Lookups,
    ProviderAnswer,
    Question,
)
from luxrelay.node.core.provider.verifiers import DEFERRED

METHODS: Final = {
    "holds": (Code.POLICY_VIOLATION, "that the sender holds the tokens of the policy's gate"),
    "has_name": (Code.POLICY_VIOLATION, "that the sender is one of the policy's named writers"),
    "paid": (Code.FEE_TOO_LOW, "the on-chain payment"),
    "channel": (Code.FEE_TOO_LOW, "a payment channel that covers the voucher"),
    "is_stake_root": (Code.FEE_TOO_LOW, "the stake's root"),
}
"""The methods of a provider, each with the code of a no and with what a yes confirms."""
_WAIT_S: Final = 0.1
"""How long a batch may wait for answers, which spares the clients of a quick provider a retry."""
_RETRY_MS: Final = 200
_GRACE_MS: Final = RegistryConfig().grace_ms
_HISTORY_PAUSE_MAX_S: Final = 30.0
"""Longest pause of catch-up during an outage; each attempt downloads the messages again."""

Confirm = Callable[[MsgHeader, NamespacePolicy | None], tuple[Verdict, int | None]]
"""Returns the verdict on a header that has passed all rules, and when its fee's credit ends."""


@dataclass(frozen=True, slots=True)
class AwaitingProvider(Verdict):
    """An IGNORE for want of the provider's answer."""

    answered: Callable[[], bool] = field(default=bool, compare=False)
    """Returns whether the answer is there now, and asks again if need be; does not block."""


class _Need(NamedTuple):
    method: str
    key: Hashable
    arguments: Callable[[], tuple[object, ...]]
    deposit: int = 0


class ProviderChecks:
    """A relay's side of its provider; any thread may call it."""

    def __init__(
        self,
        provider: Provider,
        config: ProviderConfig,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._clock = clock
        self._waiter = threading.Lock()
        self._timeout_s = config.timeout_s
        self.answered: Observers[()] = Observers()
        """Notified, in any thread, when a call of the provider has ended."""
        self.lookups = {
            name: Lookups(config, clock, self.answered.notify)
            for name in METHODS
            if callable(getattr(provider, name, None))
        }
        """Maps each method that the provider has to its lookups."""
        self._methods = {name: Dated(getattr(provider, name)) for name in self.lookups}
        self.balances = DEFERRED if "holds" in self.lookups else None
        self.identities = DEFERRED if "has_name" in self.lookups else None

    def for_batch(self, origin: Origin, now_ms: int) -> Confirm:
        """Return the check for the messages of one batch, which share one deadline."""
        wait_s = 0.0 if origin is Origin.GOSSIP else _WAIT_S  # all topics share gossip's thread
        return partial(self._check, origin=origin, now_ms=now_ms, deadline=self._clock() + wait_s)

    def _check(
        self,
        header: MsgHeader,
        policy: NamespacePolicy | None,
        origin: Origin,
        now_ms: int,
        deadline: float,
    ) -> tuple[Verdict, int | None]:
        age_ms, credit_ends_ms = max(0, now_ms - header.timestamp), None
        at_ms = max(header.timestamp, now_ms - _GRACE_MS)
        history = origin is Origin.SYNC
        # Both are asked before either is judged, so the writer's and the fee's look-ups overlap.
        asked = [
            (need.method, self._question(need, at_ms, now_ms, history=history))
            for need in _needs(header, policy)
        ]
        answers = [self._get(method, question, deadline) for method, question in asked]
        waiting = None
        for (method, question), answer in zip(asked, answers, strict=True):
            code, what = METHODS[method]
            if answer is None:
                waiting = self._waiting(method, question)
            elif not question.admits(answer):
                ended = 0 <= answer.until_ms < at_ms
                when = f" after {answer.until_ms} (Unix ms)" if ended else ""
                # Our provider may be behind the peer's: catch-up tries again, ever less often.
                again_ms = max(round(1000 * NEGATIVE_S), age_ms) if history else 0
                reason = f"this relay's provider does not confirm {what}{when}"
                return ignore(code, reason, again_ms), None
            elif code is Code.FEE_TOO_LOW:
                credit_ends_ms = answer.until_ms
        return waiting or ACCEPTED, credit_ends_ms

    def _get(self, method: str, question: Question, deadline: float) -> ProviderAnswer | None:
        lookups, wait_s = self.lookups[method], min(deadline - self._clock(), self._timeout_s)
        answer = lookups.get(question)
        worth_waiting = answer is None and wait_s > 0 and not lookups.failure()
        # One thread at most, so that a slow provider cannot occupy the workers of other topics.
        if worth_waiting and self._waiter.acquire(blocking=False):
            try:
                answer = lookups.get(question, wait_s)
            finally:
                self._waiter.release()
        return answer

    def _waiting(self, method: str, question: Question) -> AwaitingProvider:
        lookups = self.lookups[method]
        # The failure's text is for the operator only: it may contain a URL with a secret.
        state, again_ms = "has yet to confirm", _RETRY_MS
        if lookups.failure():
            pause_s = min(question.age_s, _HISTORY_PAUSE_MAX_S) if question.history else 0
            state, again_ms = "is failing and cannot confirm", round(1000 * max(RETRY_S, pause_s))
        return AwaitingProvider(
            VerdictKind.IGNORE,
            Code.UNCHECKABLE,
            f"this relay's provider {state} {METHODS[method][1]}",
            again_ms,
            lambda: lookups.get(question) is not None,
        )

    def _question(self, need: _Need, at_ms: int, now_ms: int, *, history: bool) -> Question:
        def ask() -> ProviderAnswer:
            value = self._methods[need.method](need.arguments(), at_ms)
            return _terms(value) if need.method == "channel" else _until(value)

        def admits(answer: ProviderAnswer) -> bool:
            return at_ms <= answer.until_ms and need.deposit <= answer.deposit

        return Question(need.key, ask, admits, max(0, now_ms - at_ms) / 1000, history)


def _needs(header: MsgHeader, policy: NamespacePolicy | None) -> Iterator[_Need]:
    key = header.sender_pub_key
    if policy is not None and authorize_write(header, policy) is Access.UNKNOWN:
        if (gate := policy.token_gate) is not None:
            yield _plain_need("holds", header.sender_address, gate)
        else:
            name = hashlib.sha256(key).digest()  # a key may have 2.6 KB
            yield _Need(
                "has_name",
                (name, header.policy_hash, policy.version),
                lambda: (key, _names(policy)),
            )
    if header.fee_proof[0] > FeeKind.PREPAID:
        proof = FeeProof.decode(header.fee_proof)
        body, payer = proof.body, proof.payer_address
        if isinstance(body, OnChain):
            yield _plain_need("paid", payer, body)
        elif isinstance(body, StateChannel):
            yield _plain_need("channel", payer, body.channel_id)._replace(deposit=body.cumulative)
        else:
            assert isinstance(body, Stake)
            yield _plain_need("is_stake_root", body.root)


def _plain_need(method: str, *arguments: Hashable) -> _Need:
    return _Need(method, arguments, lambda: arguments)


def _names(policy: NamespacePolicy) -> list[Identity]:
    keys = {IdentityType.WALLET, IdentityType.RAW_KEY}
    return [each for each in policy.writers or (policy.owner,) if each.type not in keys]


def _until(value: object) -> ProviderAnswer:
    if isinstance(value, bool):
        return ProviderAnswer(MAX_U64 if value else -1)
    if isinstance(value, int):
        return ProviderAnswer(min(value, MAX_U64) if value > 0 else -1)
    raise TypeError(f"it returned {type(value).__name__}, not True, False or Unix milliseconds")


def _terms(value: object) -> ProviderAnswer:
    if value is None or value is False:
        return ProviderAnswer(-1)
    if isinstance(value, ChannelTerms):
        return ProviderAnswer(_until(value.closes_ms).until_ms, int(value.deposit))
    raise TypeError(f"it returned {type(value).__name__}, not ChannelTerms or None")
