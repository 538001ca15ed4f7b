"""Vectors of the exchange of policy versions: a relay's chain, a frame, and what follows."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

from luxrelay.base.parsing.wire import from_hex, to_hex
from luxrelay.bus import NamespaceId
from luxrelay.bus.policies.policy_chain import Version
from luxrelay.bus.policies.signed_policy import SignedPolicy
from luxrelay.bus.policy import EncryptionMode, Identity, IdentityType, default_policy
from luxrelay.errors import PolicyError
from luxrelay.node.core.topics.policy_store import PolicyStore
from luxrelay.sync.policy_exchange import PolicyState, encode
from luxrelay.testing.cases.case import Case, Json
from luxrelay.testing.messages import NAMESPACE, signing_key


def version(
    number: int, *, by: int = 1, owner: int = 0, start_ms: int = 0, **rules: Any
) -> SignedPolicy:
    """Return a version that test key ``by`` signs; that key is its owner unless one is given."""
    identity = Identity(IdentityType.RAW_KEY, signing_key(number=owner or by).public_field)
    policy = replace(default_policy(bytes(20)), owner=identity, version=number, **rules)
    document = SignedPolicy(
        network="test", namespace_id=NAMESPACE, policy=policy, activation_ms=start_ms or number * 10
    )
    return document.signed_by(signing_key(number=by))


def offer(documents: Sequence[SignedPolicy]) -> PolicyState:
    """Return what a peer sends whose newest versions these are."""
    digests = tuple(each.digest for each in documents[-8:])
    first = documents[-len(digests)].policy.version
    return PolicyState(NAMESPACE, first, digests, tuple(each.encode() for each in documents))


def files() -> Iterator[tuple[str, list[Case]]]:
    """Yield the files."""
    yield "valid-versions", list(_taken())
    yield "reject-versions", list(_refused())
    yield "reject-frames", list(_malformed())


def _case(name: str, received: Sequence[SignedPolicy], frame: bytes, expect: Json) -> Case:
    given = {
        "configured": to_hex(version(1).encode()),
        "received": [to_hex(each.encode()) for each in received],
        "frame": to_hex(frame),
    }
    return Case(name, given, expect)


def _chain(documents: Sequence[SignedPolicy]) -> Json:
    return {"wellFormed": True, "received": [to_hex(each.digest) for each in documents]}


def _taken() -> Iterator[Case]:
    two, later, transfer = version(2), version(2, start_ms=25), version(2, owner=2, start_ms=25)
    low, high = sorted((two, version(2, burst_messages=1)), key=lambda each: each.digest)
    for name, held, offered in (
        ("the next version", (), [two]),
        ("across a change of owner", (), [transfer, version(3, by=2)]),
        ("the earlier start wins", (later,), [two]),
        ("then the lower digest", (high,), [low]),
        ("the longer branch wins", (two,), [later, version(3)]),
        ("a change of owner wins", (two, version(3)), [transfer]),
    ):
        yield _case(name, held, encode([offer(offered)]), _chain(offered))
    behind = offer([version(1)])._replace(documents=())
    yield _case("the sender is behind", [two], encode([behind]), _chain([two]))


def _refused() -> Iterator[Case]:
    two, transfer, owner = version(2), version(2, owner=2), signing_key(number=1)
    elsewhere = replace(two, namespace_id=NamespaceId(b"\x77" * 20))
    for name, held, offered in (
        ("signed by another key", (), [version(2, by=3, owner=1)]),
        ("signed by the owner that it names", (), [version(2, by=3)]),
        ("changed after signing", (), [replace(two, activation_ms=21)]),
        ("another first version", (), [version(1, by=3), version(2, by=3)]),
        ("another network", (), [replace(two, network="other").signed_by(owner)]),
        ("another namespace", (), [elsewhere.signed_by(owner)]),
        ("a version left out", (), [version(3)]),
        ("a start before the previous one", (), [version(2, start_ms=9)]),
        ("another encryption mode", (), [version(2, encryption_mode=EncryptionMode.TFHE)]),
        ("a replay", (two, version(3)), [two]),
        ("a shorter branch", (two, version(3)), [version(2, start_ms=15)]),
        ("the former owner goes on", (transfer,), [two, version(3)]),
        ("the former owner names another", (transfer,), [version(2, owner=3, start_ms=15)]),
    ):
        yield _case(name, held, encode([offer(offered)]), _chain(held))


def _malformed() -> Iterator[Case]:
    state = offer([version(2)])
    for name, frame in (
        ("empty", b""),
        ("format 2", b"\x08\x02"),
        ("cut", encode([state])[:-1]),
        ("a namespace twice", encode([state, state])),
        ("a short namespace id", encode([state._replace(namespace_id=NamespaceId(b"\x01"))])),
        ("no digest", encode([state._replace(digests=())])),
        ("nine digests", encode([state._replace(digests=state.digests * 9)])),
        ("a short digest", encode([state._replace(digests=(bytes(31),))])),
        ("257 documents", encode([state._replace(documents=(b"",) * 257)])),
    ):
        yield _case(name, (), frame, {"wellFormed": False})


def answer(given: Json) -> Json:
    """Return a relay's versions after a frame, and its answer."""
    store = PolicyStore()
    store.trust({NAMESPACE: (Version.decode(from_hex(given["configured"])).record,)})
    store.publish(NAMESPACE, [from_hex(each) for each in given["received"]], 0, backdate=True)
    try:
        frame = store.answer(from_hex(given["frame"]), "a peer")
    except PolicyError:
        return {"wellFormed": False}
    held = [each.document for each in store.chains[NAMESPACE].versions[1:]]
    return {**_chain(held), "answer": to_hex(frame)}
