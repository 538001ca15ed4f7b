"""What says yes to a group says it only where each message by itself gets a yes."""

import random
from collections import Counter
from dataclasses import replace

import pytest

from luxrelay.bus import (
    ContentId,
    Identity,
    IdentityType,
    LimitConfig,
    MsgHeader,
    NamespaceId,
    RateLimiter,
    SigningKey,
    TFHESidecarRef,
    TokenGate,
    ValidationContext,
    WritersMode,
    lane,
)
from luxrelay.bus import constants as c
from luxrelay.bus.fees.fee_verifiers import FeeVerifiers
from luxrelay.bus.policies.closure import Closure
from luxrelay.bus.policies.registry import PolicyRecord
from luxrelay.bus.policy import EncryptionMode, PqMode, TokenKind, default_policy, encode_custom
from luxrelay.bus.rules.limits import IMPACT_ACCEPTED, IMPACT_INVALID, Rate, Weighed
from luxrelay.bus.rules.semantics import (
    LIVE_RULES,
    PROVEN_RULES,
    SYNC_RULES,
    SlotRival,
    are_plain,
    check_context,
)
from luxrelay.bus.rules.validity import PolicyHistory
from luxrelay.errors import EnvelopeError
from luxrelay.gossip import HeaderAnnouncement, announcements
from luxrelay.gossip.announcements import decode_header_with_blob, encode_header_with_blob


class Poor:
    """A chain on which nobody holds anything."""

    def holds(self, address: bytes, gate: TokenGate) -> bool:
        """Say no."""
        del address, gate
        return False


PARENT, HASH, NOW = NamespaceId(b"\x22" * 20), b"\x33" * 32, 1_704_067_200_000
KEY = b"\x01" + b"\x44" * 32
HEADER = MsgHeader(
    namespace_id=lane(PARENT, KEY),
    seq=6,
    timestamp=NOW,
    blob_commitment=bytes(32),
    blob_len=0,
    policy_hash=HASH,
    sender_pub_key=KEY,
)
CONTEXT = ValidationContext(
    now_ms=NOW, parent=PARENT, policy_hashes=frozenset({HASH}), contiguous_seq=5
)
OPEN = default_policy(PARENT)
GATE = TokenGate(kind=TokenKind.FUNGIBLE, chain_id=1, contract=b"\x0c" * 20, min_balance=5)
GATED = replace(OPEN, writers_mode=WritersMode.TOKEN_GATED, token_gate=GATE)
_EDGES = (-630_001, -630_000, -30_001, -30_000, -1, 1, 30_000, 30_001)
HEADERS = [
    HEADER,
    *(replace(HEADER, timestamp=NOW + ahead) for ahead in _EDGES),
    *(replace(HEADER, seq=seq) for seq in (1, 5, 7, 1029, 1030)),
    replace(HEADER, namespace_id=PARENT),
    replace(HEADER, namespace_id=NamespaceId(b"\x55" * 20)),
    replace(HEADER, sender_pub_key=b"\x01" + b"\x45" * 32),
    replace(HEADER, policy_hash=b"\x34" * 32),
    replace(HEADER, policy_hash=default_policy(PARENT).policy_hash),
    replace(HEADER, fee_proof=b"\x01abc"),
    replace(HEADER, flags=c.FLAG_KZG_COMMITMENT),
    replace(
        HEADER, flags=c.FLAG_TFHE_SIDECAR, tfhe_sidecar=TFHESidecarRef(commitment=HASH, epoch=1)
    ),
]
POLICIES = [
    OPEN,
    replace(OPEN, writers_mode=WritersMode.OWNER_ONLY),
    replace(OPEN, pq_mode=PqMode.PQ_ONLY),
    replace(OPEN, tfhe_orch=True, encryption_mode=EncryptionMode.TFHE),
    replace(OPEN, writers_mode=WritersMode.OWNER_ONLY, owner=Identity(IdentityType.ENS, b"a.eth")),
    GATED,
    replace(OPEN, custom=encode_custom({"prepaidIssuers": ["0x01"]})),
]
CLOSED = PolicyHistory(
    PARENT,
    (PolicyRecord(POLICIES[1], bytes(32), activation_ms=NOW),),
    closures=(Closure(bytes(32), NOW + 1, {}, frozenset()),),
)
CONTEXTS = [
    CONTEXT,
    *(replace(CONTEXT, policies={HASH: policy}) for policy in POLICIES),
    replace(CONTEXT, policy_hashes=frozenset()),
    replace(CONTEXT, predecessor_ms=NOW, predecessor_seq=5),
    replace(CONTEXT, predecessor_ms=NOW, predecessor_seq=5, predecessor_final=True),
    replace(CONTEXT, finalized_seq=5),
    replace(CONTEXT, duplicate=True),
    replace(CONTEXT, policies={HASH: GATED}, balances=Poor()),
    replace(CONTEXT, slot=(SlotRival(ContentId(bytes(32)), KEY),)),
    replace(CONTEXT, schemes=frozenset({2})),
    replace(CONTEXT, fees=FeeVerifiers("none")),
    replace(CONTEXT, current={bytes(32): POLICIES[1]}),
    replace(CONTEXT, policy_hashes=frozenset({HASH, OPEN.policy_hash}), history=CLOSED),
]


@pytest.mark.parametrize("live", [True, False])
def test_plain_headers_break_no_rule(*, live: bool) -> None:
    """Behind a plain neighbour too; and the cases break every rule but the rate, a new one also."""
    rules = (*(LIVE_RULES if live else SYNC_RULES), *PROVEN_RULES)
    broken = {rule for rule in rules for x in CONTEXTS for h in HEADERS if rule.broken(h, x)}
    plain = 0
    for context in CONTEXTS:
        for header in HEADERS:
            for run in ([header], [HEADER, header]):
                if are_plain(run, context, live=live):
                    plain += 1
                    assert check_context(header, context, rules).accepted, (header, context)

    assert plain > 50
    assert {rule.reason for rule in rules if rule not in broken} <= {"a rate or quota is used up"}


@pytest.mark.parametrize("seed", range(20))
def test_a_group_is_charged_as_its_messages_would_be(seed: int) -> None:
    """Two limiters, one asked for groups where it agrees, give the same answers ever after."""
    rng = random.Random(seed)
    config = LimitConfig(
        peer=Rate(4, 512),
        everything=Rate(12, 2048),
        namespace=Rate(8, 1024),
        sender=Rate(4, 512),
        keys_max=rng.choice([3, 64]),
        overflow_buckets=1,
    )
    grouped, single, strict = RateLimiter(config), RateLimiter(config), Rate(2)
    now, agreed = 0.0, Counter[bool]()
    for _ in range(200):
        now += rng.choice([0, 0.25, 1])
        group: list[Weighed] = [
            (
                bytes([name]),
                bytes([rng.randrange(5)]),
                rng.choice([1, 64, 512]),
                rate,
            )
            for _ in range(rng.randrange(1, 9))
            for name, rate in [rng.choice([(0, None), (0, None), (1, None), (1, strict)])]
        ]
        if rng.random() < 0.1:
            for limiter in (grouped, single):
                limiter.reputation.record(group[0][1], IMPACT_INVALID / 4, now)
        fits = grouped.fits(group, now)
        assert grouped.charge_all(group, now) == fits
        agreed[fits] += 1
        assert in_turn(single, group, now) == (
            [True] * len(group) if fits else in_turn(grouped, group, now)
        )
        sizes = [size for _, _, size, _ in group]
        taken = grouped.admit_all(b"peer", len(sizes), sum(sizes), now)
        assert [single.admit_peer(b"peer", size, now) for size in sizes] == [
            taken or grouped.admit_peer(b"peer", size, now) for size in sizes
        ]
    assert min(agreed[True], agreed[False]) > 5
    for sender in range(5):
        ours, theirs = (x.reputation.value(bytes([sender]), now) for x in (grouped, single))
        assert ours == pytest.approx(theirs)


def in_turn(limiter: RateLimiter, group: list[Weighed], now: float) -> list[bool]:
    """Return which messages pass when each is charged by itself."""
    passed = []
    for name, sender, size, rate in group:
        passed.append(limiter.charge(name, sender, size, now, namespace_rate=rate) is None)
        if passed[-1]:
            limiter.reputation.record(sender, IMPACT_ACCEPTED, now)
    return passed


def test_the_usual_announcement_is_read_as_any_other(monkeypatch: pytest.MonkeyPatch) -> None:
    """With any byte changed, cut off or added: the same value, or the same error."""
    made = HeaderAnnouncement.signed(HEADER.encode(), SigningKey.generate(), NOW)
    wholes = (made.encode(), encode_header_with_blob(made, b"blob"))
    payloads = [x[:at] + more for x in wholes for at in range(len(x) + 1) for more in (b"", b"\0")]
    payloads += [x[:at] + bytes([x[at] ^ 1]) + x[at + 1 :] for x in wholes for at in range(len(x))]

    def outcomes() -> list[object]:
        found: list[object] = []
        for payload in payloads:
            for most in (None, 3, 4):
                try:
                    if most is None:
                        found.append(HeaderAnnouncement.decode(payload))
                    else:
                        found.append(decode_header_with_blob(payload, most))
                except EnvelopeError as error:
                    found.append(str(error))
        return found

    quick = outcomes()
    monkeypatch.setattr(announcements, "_usual_announcement", lambda _: None)

    assert (made, b"blob") in quick
    assert quick == outcomes()
