"""The four layers at the doors: who is refused, what it costs, what is counted (20-46)."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from packed import signed_pack
from tests.support.ingest import plain_validator

from luxrelay.bus import Code, MsgHeader, SigningKey, Verdict, VerdictKind, lane, topic_namespace
from luxrelay.bus.policies.registry import record_of
from luxrelay.bus.policy import default_policy
from luxrelay.bus.rules.limits import LimitConfig, Rate
from luxrelay.bus.rules.validity import PolicyHistory
from luxrelay.client import LaneSigner
from luxrelay.node.core.commit.batch import Batch, Origin
from luxrelay.node.core.commit.rates import LAYERS, NodeRates, policy_rate, rate_of, size_of
from luxrelay.node.core.commit.validate import StoreKnowledge, Validator, ValidatorConfig
from luxrelay.node.store import RelayStore, RelayStoreConfig
from luxrelay.testing import message_line

NOW = 1_704_067_200_000
PARENT = topic_namespace("/chat/1/room")
POLICY = default_policy(PARENT)
GENEROUS = LimitConfig(
    peer=rate_of(0), everything=rate_of(0), namespace=rate_of(0), sender=rate_of(0)
)


class Clock:
    """Monotonic seconds that a test sets."""

    def __init__(self) -> None:
        self.now = 100.0

    def __call__(self) -> float:
        """Return the time."""
        return self.now


@pytest.fixture
def clock() -> Clock:
    """A clock that stands still."""
    return Clock()


@pytest.fixture
def store(tmp_path: Path) -> Iterator[RelayStore]:
    """An empty store."""
    with RelayStore.open(tmp_path / "store", RelayStoreConfig.small(), now_ms=NOW) as opened:
        yield opened


def judge_with(store: RelayStore, rates: NodeRates | None) -> Validator:
    """Return a judge of one open namespace."""
    policies = {PARENT: frozenset({POLICY.policy_hash})}
    return plain_validator(
        StoreKnowledge(store), policies, ValidatorConfig(ttl_ms=600_000), lambda: NOW, rates=rates
    )


def message(key: SigningKey, seq: int, *, broken: bool = False) -> MsgHeader:
    """Return a message in the sender's lane, or one whose signature is another's."""
    header = key.sign_header(
        MsgHeader(
            namespace_id=lane(PARENT, key.public_field),
            seq=seq,
            timestamp=NOW,
            blob_commitment=bytes(32),
            blob_len=0,
            policy_hash=POLICY.policy_hash,
        )
    )
    if broken:
        header = replace(header, signature=bytes(len(header.signature)))
    return header


def check(
    validator: Validator, headers: list[MsgHeader], origin: Origin = Origin.GOSSIP
) -> list[Verdict]:
    """Return the verdicts on one batch of headers."""
    batch = Batch()
    for header in headers:
        batch.add(header, PARENT)
    return validator.check(batch, origin)


def limited(**rates: Rate) -> LimitConfig:
    """Return limits that are generous but for those given."""
    layers = {"peer": rate_of(0), "everything": rate_of(0), "namespace": rate_of(0)}
    return LimitConfig(**{**layers, "sender": rate_of(0), **rates})


def test_a_sender_has_its_burst_and_then_its_rate(store: RelayStore, clock: Clock) -> None:
    """30 at once, then 10 a second; the rest is ignored, nobody is blamed."""
    rates = NodeRates(limited(sender=Rate(10)), clock)
    validator, key = judge_with(store, rates), SigningKey.generate()
    verdicts = check(validator, [message(key, seq) for seq in range(1, 41)])
    validator.close()
    assert [v.accepted for v in verdicts] == [True] * 30 + [False] * 10
    assert {(v.kind, v.code) for v in verdicts[30:]} == {(VerdictKind.IGNORE, Code.RATE_LIMITED)}
    assert rates.refused() == {**dict.fromkeys(LAYERS, 0), "sender": 10}
    clock.now += 1.0
    validator = judge_with(store, rates)
    later = check(validator, [message(key, seq) for seq in range(41, 61)])
    validator.close()
    assert sum(v.accepted for v in later) == 10


@pytest.mark.parametrize(("origin", "accepted"), [(Origin.CLIENT, 1), (Origin.GOSSIP, 3)])
def test_records_are_charged_only_where_a_client_publishes(store, clock, origin, accepted):
    validator = judge_with(store, NodeRates(limited(sender=Rate(10)), clock))
    signer, batch = LaneSigner(SigningKey.generate(), PARENT), Batch()
    for _ in range(3):
        each = signed_pack(signer, *[b"x"] * 100, time_ms=NOW)
        batch.add_published(each.header, each.blob, PARENT, b"")

    verdicts = validator.check(batch, origin)
    validator.close()

    assert [x.retry_after_ms for x in verdicts] == [0] * accepted + [10_000] * (3 - accepted)
    assert sum(each.accepted for each in verdicts) == accepted


def test_a_rate_makes_no_hole_in_a_published_lane(store: RelayStore, clock: Clock) -> None:
    """A token that comes while a batch is judged does not go to a later sequence."""

    def running() -> float:
        clock.now += 0.1
        return clock.now

    validator = judge_with(store, NodeRates(limited(sender=Rate(1)), running))
    key, other = SigningKey.generate(), SigningKey.generate()
    batch = [*(message(key, seq) for seq in range(1, 21)), message(other, 30)]
    verdicts = check(validator, batch, Origin.CLIENT)
    validator.close()
    assert [v.accepted for v in verdicts] == [True] * 3 + [False] * 17 + [True]
    assert all(v.retry_after_ms for v in verdicts[3:20])


def test_nobody_spends_tokens_by_claiming_a_key(store: RelayStore, clock: Clock) -> None:
    """Forged messages of a sender are rejected and cost it neither tokens nor reputation."""
    rates = NodeRates(limited(sender=Rate(1, burst_messages=5)), clock)
    validator, key = judge_with(store, rates), SigningKey.generate()
    forged = check(validator, [message(key, s, broken=True) for s in range(1, 200)])
    assert {v.code for v in forged} == {Code.INVALID_SIGNATURE}
    honest = check(validator, [message(key, seq) for seq in range(1, 6)])
    validator.close()
    assert all(v.accepted for v in honest)


def test_a_group_that_fits_is_charged_for_its_proven_messages(
    store: RelayStore, clock: Clock
) -> None:
    """Forged ones in it cost nothing, and the others their tokens (G20)."""
    rates = NodeRates(limited(sender=Rate(1, burst_messages=5)), clock)
    validator, key = judge_with(store, rates), SigningKey.generate()
    mixed = check(validator, [message(key, seq, broken=seq > 2) for seq in range(1, 6)])
    later = check(validator, [message(key, seq) for seq in range(3, 7)])
    validator.close()
    assert [v.code for v in mixed] == [Code.OK] * 2 + [Code.INVALID_SIGNATURE] * 3
    assert [v.code for v in later] == [Code.OK] * 3 + [Code.RATE_LIMITED]


@pytest.mark.parametrize(("allowed", "otherwise"), [(1, 100), (8, 1)])
def test_a_header_of_another_policy_leaves_the_namespace_s_rate_alone(
    store: RelayStore, clock: Clock, allowed: int, otherwise: int
) -> None:
    """Unsigned and ignored, it neither fills the bucket at the node's own rate nor shrinks it."""
    policy = replace(POLICY, messages_per_second=allowed, burst_messages=allowed)

    def signed(parent):
        return PolicyHistory(parent, (record_of(policy),))

    rates = NodeRates(limited(namespace=Rate(otherwise)), clock)
    config, key = ValidatorConfig(ttl_ms=600_000), SigningKey.generate()
    validator = plain_validator(
        StoreKnowledge(store), {}, config, lambda: NOW, signed=signed, rates=rates
    )
    batch = [
        key.sign_header(replace(message(key, seq), policy_hash=policy.policy_hash))
        for seq in range(1, 11)
    ]
    taken = []
    for _ in range(3):
        clock.now += 1
        (junk,) = check(validator, [message(key, 1, broken=True)])
        assert junk.code is Code.POLICY_VIOLATION
        taken.append(sum(verdict.accepted for verdict in check(validator, batch)))
        clock.now += 0.125
        check(validator, [message(key, 1, broken=True)])
        taken.append(sum(verdict.accepted for verdict in check(validator, batch)))
    validator.close()
    assert taken == [allowed, allowed // 8] * 3


def test_one_sender_does_not_use_up_another(store: RelayStore, clock: Clock) -> None:
    """Each sender has a bucket of its own; the namespace's bounds them together."""
    rates = NodeRates(
        limited(sender=Rate(1, burst_messages=3), namespace=Rate(1, burst_messages=5)), clock
    )
    validator = judge_with(store, rates)
    first, second = SigningKey.generate(), SigningKey.generate()
    flood = check(validator, [message(first, seq) for seq in range(1, 101)])
    calm = check(validator, [message(second, seq) for seq in range(1, 4)])
    validator.close()
    assert sum(v.accepted for v in flood) == 3
    assert [v.accepted for v in calm] == [True, True, False]
    assert rates.refused()["namespace"] == 1


def test_history_is_not_measured(store: RelayStore, clock: Clock) -> None:
    """What a relay serves has passed the limits elsewhere."""
    rates = NodeRates(limited(sender=Rate(1, burst_messages=1)), clock)
    validator, key = judge_with(store, rates), SigningKey.generate()
    verdicts = check(validator, [message(key, s) for s in range(1, 51)], Origin.SYNC)
    validator.close()
    assert all(v.accepted for v in verdicts)
    assert not any(rates.refused().values())


def test_a_peer_is_stopped_before_anything_is_parsed(store: RelayStore, clock: Clock) -> None:
    """The door asks with the bytes of the envelope alone."""
    rates = NodeRates(limited(peer=Rate(2, burst_messages=2)), clock)
    validator = judge_with(store, rates)
    asked = [validator.admit(b"peer-a", 300).accepted for _ in range(3)]
    other = validator.admit(b"peer-b", 300).accepted
    validator.close()
    assert asked == [True, True, False]
    assert other
    assert rates.refused()["peer"] == 1


def test_a_good_sender_earns_twice_the_rate(store: RelayStore, clock: Clock) -> None:
    """Above 0.8 the sender's limit doubles (S8)."""
    rates = NodeRates(limited(sender=Rate(10)), clock)
    validator, key = judge_with(store, rates), SigningKey.generate()
    seq = 0
    for _ in range(400):
        clock.now += 1.0
        check(validator, [message(key, seq := seq + 1)])
    clock.now += 10.0
    check(validator, [message(key, seq := seq + 1)])
    verdicts = check(validator, [message(key, seq + n) for n in range(1, 101)])
    validator.close()
    assert sum(v.accepted for v in verdicts) > 30


def charge(rates, header, rate=None):
    buckets = rates.buckets(PARENT, header.sender_pub_key, rate, trusted=False)
    return rates.judge(buckets, size_of(header), 1, charge=True)


def test_zero_is_no_limit_and_a_policy_says_its_own(clock: Clock) -> None:
    """0 in the configuration limits nothing; a policy's numbers are its bucket (20-45)."""
    rates = NodeRates(GENEROUS, clock)
    header = message(SigningKey.generate(), 1)
    assert size_of(header) == len(header.encode())
    assert all(charge(rates, header).accepted for _ in range(10_000))
    rate = policy_rate(POLICY)
    assert (rate.messages_per_s, rate.burst_messages) == (100, 300)
    strict = NodeRates(limited(), clock)
    taken = sum(charge(strict, header, rate).accepted for _ in range(1_000))
    assert taken == POLICY.burst_messages


def test_a_refusal_says_whose_rate_how_much_and_when_again(store: RelayStore, clock: Clock) -> None:
    """The wait it names is the wait it takes, for the sender's, the namespace's and the node's."""
    for layer, whose in (
        ("sender", "the sender's"),
        ("namespace", "the namespace's"),
        ("everything", "this node's"),
    ):
        rates = NodeRates(limited(**{layer: Rate(2, burst_messages=5)}), clock)
        validator, key = judge_with(store, rates), SigningKey.generate()
        # The sixth is refused when it is charged, the next group before its signature.
        charged = check(validator, [message(key, seq) for seq in range(1, 7)])[-1]
        (peeked,) = check(validator, [message(key, 7)])
        for verdict in (charged, peeked):
            assert verdict.reason.startswith(
                f"{whose} rate is used up: 2 messages/s, burst 5; again in 500 ms"
            )
            assert verdict.retry_after_ms == 500
        clock.now += 0.375
        (early,) = check(validator, [message(key, 6)])
        assert (early.code, early.retry_after_ms) == (Code.RATE_LIMITED, 125)
        clock.now += 0.125
        assert check(validator, [message(key, 6)])[0].accepted
        validator.close()


def test_a_message_that_never_fits_is_given_no_time(store: RelayStore, clock: Clock) -> None:
    """A rate of nothing, and a message larger than the bucket of bytes."""
    for rate, unit in ((Rate(0), "0 messages/s"), (Rate(10, 20), "20 bytes/s, burst 60")):
        validator = judge_with(store, NodeRates(limited(sender=rate), clock))
        (verdict,) = check(validator, [message(SigningKey.generate(), 1)])
        validator.close()
        assert f"{unit}" in verdict.reason
        assert "the message exceeds the burst and can never be accepted" in verdict.reason
        assert verdict.retry_after_ms == 0


def test_a_fast_rate_is_written_out(clock: Clock) -> None:
    rates = NodeRates(replace(GENEROUS, sender=Rate(2_000_000, burst_messages=1)), clock)
    header = next(message_line(1)).header
    assert charge(rates, header).accepted
    words = "sender's rate is used up: 2,000,000 messages/s, burst 1; again in 1 ms"
    assert words in charge(rates, header).reason
