"""Vectors of the default policy, and of the verdict on a message of history."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from luxrelay.base.parsing.wire import from_hex, to_hex
from luxrelay.bus import Code, MsgHeader, NamespaceId, lane, sha3_commitment, verify_header
from luxrelay.bus.fees.fee import FeeProof, OnChain
from luxrelay.bus.policies.closure import Closure, ClosurePart
from luxrelay.bus.policies.policy_chain import PolicyChain, Version, decode_document
from luxrelay.bus.policies.signed_policy import SignedPolicy
from luxrelay.bus.policy import (
    Identity,
    IdentityType,
    PqMode,
    WritersMode,
    default_policy,
    encode_custom,
)
from luxrelay.bus.rules.semantics import signature_verdict
from luxrelay.bus.rules.validity import judge, judge_fee
from luxrelay.testing.cases.case import Case, Json
from luxrelay.testing.cases.policy_sync import version
from luxrelay.testing.messages import NAMESPACE, signing_key

FIRST_MS: Final = 1_704_067_200_000
SECOND_MS: Final = FIRST_MS + 600_000
STAYS, LEAVES, JOINS, OUTSIDER = 2, 3, 4, 5
"""Numbers of test keys; 1 is the owner."""


def listing(number: int, *writers: int, start_ms: int, by: int = 1, owner: int = 0) -> SignedPolicy:
    """Return a version that lists these test keys."""
    keys = sorted(signing_key(number=each).public_field for each in writers)
    return version(
        number,
        by=by,
        owner=owner,
        start_ms=start_ms,
        writers_mode=WritersMode.ALLOWLIST,
        writers=tuple(Identity(IdentityType.RAW_KEY, each) for each in keys),
    )


def header(
    sender: int, named: SignedPolicy | None, at_ms: int, seq: int = 1, blob: bytes = b"hello"
) -> MsgHeader:
    """Return a header of a test key's lane that names a version, or version 0."""
    key, policy = signing_key(number=sender), named.policy if named else default_policy(NAMESPACE)
    return key.sign_header(
        MsgHeader(
            namespace_id=lane(NAMESPACE, key.public_field),
            seq=seq,
            timestamp=at_ms,
            blob_commitment=sha3_commitment(blob),
            blob_len=len(blob),
            policy_hash=policy.policy_hash,
        )
    )


def files() -> Iterator[tuple[str, list[Case]]]:
    """Yield the files."""
    names = (NAMESPACE, b"\x01" * 20, b"\xfe" * 20)
    yield "valid-default", [Case(to_hex(x), {"defaultPolicyOf": to_hex(x)}, {}) for x in names]
    cases = [*_versions(), *_rules(), *_closures()]
    yield "valid-history", [each for each in cases if each.expect["code"] == Code.OK]
    yield "reject-history", [each for each in cases if each.expect["code"] != Code.OK]


def _case(
    name: str,
    message: MsgHeader,
    code: Code,
    versions: Sequence[SignedPolicy],
    others: Sequence[SignedPolicy | ClosurePart] = (),
) -> Case:
    given = {
        "versions": [to_hex(each.encode()) for each in versions],
        "others": [to_hex(each.encode()) for each in others],
        "header": to_hex(message.encode()),
    }
    return Case(name, given, {"code": int(code)})


def _chain() -> tuple[SignedPolicy, SignedPolicy]:
    return listing(1, STAYS, LEAVES, start_ms=FIRST_MS), listing(2, STAYS, start_ms=SECOND_MS)


def _versions() -> Iterator[Case]:
    one, two = chain = _chain()
    rival = listing(2, STAYS, LEAVES, JOINS, start_ms=SECOND_MS + 5_000)
    no, late_ms = Code.POLICY_VIOLATION, SECOND_MS + 60_000
    for name, message, code in (
        ("version 0 before version 1", header(OUTSIDER, None, FIRST_MS - 1), Code.OK),
        ("version 0 in its grace", header(OUTSIDER, None, FIRST_MS + 59_999), Code.OK),
        ("version 0 after its grace", header(OUTSIDER, None, FIRST_MS + 60_000), no),
        ("version 0 late, by a listed writer", header(STAYS, None, late_ms), Code.OK),
        ("a version at its start", header(LEAVES, one, FIRST_MS), Code.OK),
        ("a version before its start", header(STAYS, two, SECOND_MS - 1), no),
        ("a writer that is not listed", header(OUTSIDER, one, FIRST_MS), no),
        ("a removed writer in the grace", header(LEAVES, one, late_ms - 1), Code.OK),
        ("a removed writer after the grace", header(LEAVES, one, late_ms), no),
        ("a replaced version, by a writer that stays", header(STAYS, one, late_ms), Code.OK),
        ("an unknown version", header(JOINS, rival, late_ms), no),
    ):
        yield _case(name, message, code, chain)
    for name, message, code in (
        ("a rival that lost", header(JOINS, rival, late_ms + 600_000), Code.OK),
        ("a rival before its start", header(JOINS, rival, SECOND_MS), no),
        ("the grace lasts until the rival's ends", header(LEAVES, one, late_ms), Code.OK),
    ):
        yield _case(name, message, code, chain, [rival])
    forged = listing(2, OUTSIDER, start_ms=SECOND_MS, by=OUTSIDER)
    yield _case("a rival of no owner", header(OUTSIDER, forged, late_ms), no, chain, [forged])
    yield _case("version 0 without version 1", header(OUTSIDER, None, FIRST_MS), no, [two])


def _rules() -> Iterator[Case]:
    issuer = signing_key(number=OUTSIDER)
    names = (Identity(IdentityType.ENS, b"alice.eth"),)
    prepaid = encode_custom({"prepaidIssuers": [to_hex(issuer.public_field)]})
    for name, document, code in (
        ("a named writer", version(1, writers_mode=WritersMode.ALLOWLIST, writers=names), Code.OK),
        ("another scheme", version(1, pq_mode=PqMode.PQ_ONLY), Code.POLICY_VIOLATION),
        ("no quota where the policy requires one", version(1, custom=prepaid), Code.FEE_TOO_LOW),
    ):
        yield _case(name, header(STAYS, document, FIRST_MS), code, [document])
    free = version(1)
    first, second = (header(STAYS, free, FIRST_MS, seq) for seq in (1, 2))
    payment = OnChain(
        chain_id=1, contract=b"\x22" * 20, tx_hash=b"\x33" * 32, log_index=0, amount=1
    )
    proof = FeeProof.signed(payment, first, signing_key(number=STAYS), "test").encode()
    for name, message, code in (
        ("a payment that nobody looks up", replace(first, fee_proof=proof), Code.OK),
        ("another header's fee proof", replace(second, fee_proof=proof), Code.FEE_TOO_LOW),
        ("a forged signature", replace(first, seq=2), Code.INVALID_SIGNATURE),
    ):
        yield _case(name, message, code, [free])


def _closures() -> Iterator[Case]:
    one, two = chain = _chain()
    at_ms, no = FIRST_MS + 100_000, Code.POLICY_VIOLATION
    listed = header(LEAVES, one, at_ms, 3)
    floors = {bytes(listed.namespace_id): 1}
    closure = Closure(
        two.policy.policy_hash, FIRST_MS - 1_000, floors, frozenset({listed.content_id})
    )
    (part,) = closure.sign(signing_key(), "test", NAMESPACE)
    later = header(LEAVES, one, at_ms, 4)
    for name, message, code in (
        ("listed by the closure", listed, Code.OK),
        ("after the listed ones", later, no),
        ("in a hole before them", header(LEAVES, one, at_ms, 2), no),
        ("another content for a listed sequence", header(LEAVES, one, at_ms, 3, b"other"), no),
        ("at the lane's floor", header(LEAVES, one, at_ms, 1), Code.OK),
        ("a new key under version 0", header(OUTSIDER, None, FIRST_MS - 1_000), no),
        ("older than the closure's lists", header(OUTSIDER, None, FIRST_MS - 1_001), Code.OK),
        ("the lane of a writer that stays", header(STAYS, one, at_ms), Code.OK),
    ):
        yield _case(name, message, code, chain, [part])
    half = replace(part, count=2)
    half = replace(half, signature=signing_key().sign(half.digest))
    yield _case("a closure that lacks a part", later, Code.OK, chain, [half])
    others = closure.sign(signing_key(number=STAYS), "test", NAMESPACE)
    yield _case("a closure of no owner", later, Code.OK, chain, others)
    three = listing(3, LEAVES, start_ms=SECOND_MS + 1)
    again = header(LEAVES, three, SECOND_MS + 1, 4)
    yield _case("a writer that is listed again", again, Code.OK, [*chain, three], [part])


def answer(given: Json) -> Json:
    """Return a namespace's default policy, or the code of the verdict on a header."""
    if "defaultPolicyOf" in given:
        policy = default_policy(NamespaceId(from_hex(given["defaultPolicyOf"])))
        return {"policy": to_hex(policy.encode()), "policyHash": to_hex(policy.policy_hash)}
    versions = tuple(Version.decode(from_hex(each)) for each in given["versions"])
    others = [decode_document(from_hex(each)) for each in given["others"]]
    history = PolicyChain(versions, len(versions)).with_others(others, vouched=True).history
    message = MsgHeader.decode(from_hex(given["header"]))
    verdicts = (
        judge(message, history).verdict,
        signature_verdict(holds=verify_header(message)),
        judge_fee(message, history),
    )
    return {"code": int(next((each.code for each in verdicts if not each.accepted), Code.OK))}
