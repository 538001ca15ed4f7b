"""Vectors of whose messages count for a reader that names a topic's owner."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from luxrelay.base.parsing.wire import from_hex, to_hex
from luxrelay.bus import MsgHeader, NamespaceId, sender_address
from luxrelay.bus.policies.closure import Closure, ClosurePart
from luxrelay.bus.policies.owner_policy import OwnerPolicy
from luxrelay.bus.policies.retirement import Retirement
from luxrelay.bus.policies.signed_policy import SignedPolicy
from luxrelay.bus.policy import Identity, IdentityType, PqMode, TokenGate, TokenKind, WritersMode
from luxrelay.bus.proofs.id_list import build, entry_of, node_hash
from luxrelay.testing.cases.case import Case, Json
from luxrelay.testing.cases.policy_sync import version
from luxrelay.testing.cases.validity import (
    FIRST_MS,
    JOINS,
    LEAVES,
    OUTSIDER,
    STAYS,
    header,
    listing,
)
from luxrelay.testing.messages import NAMESPACE, signing_key

OWNER: Final = 1
_SENDERS: Final = OWNER, STAYS, LEAVES, JOINS, OUTSIDER
"""Numbers of test keys."""
_Page = Sequence[SignedPolicy | ClosurePart | Retirement | bytes]


def address(number: int) -> bytes:
    """Return the address of a test key."""
    return sender_address(signing_key(number=number).public_field)


def closing(named: SignedPolicy, *listed: MsgHeader, by: int = OWNER) -> list[ClosurePart]:
    """Return the parts of a closure; what is older than its lists does not count for that."""
    ids = frozenset(each.content_id for each in listed)
    closure = Closure(named.policy.policy_hash, FIRST_MS + 1, {}, ids)
    return closure.sign(signing_key(number=by), "test", NAMESPACE)


def retiring(
    named: SignedPolicy, sender: int, *listed: MsgHeader, by: int = OWNER
) -> tuple[Retirement, list[bytes]]:
    """Return the retirement of a key, and the nodes of its list."""
    nodes: list[bytes] = []
    root, count = build(sorted(entry_of(x.seq, x.content_id) for x in listed), nodes.append)
    retirement = Retirement(
        network="test",
        namespace_id=NAMESPACE,
        policy_hash=named.policy.policy_hash,
        address=address(sender),
        last_seq=max(each.seq for each in listed),
        messages=count,
        root=root,
    )
    return retirement.signed_by(signing_key(number=by)), nodes


def files() -> Iterator[tuple[str, list[Case]]]:
    """Yield the files."""
    yield "valid-documents", [*_versions(), *_hand_overs(), *_closures(), *_retirements()]
    yield "reject-documents", list(_ignored())
    yield "reject-policies", list(_undecidable())


def _first() -> SignedPolicy:
    return listing(1, STAYS, LEAVES, start_ms=10)


def _message(sender: int) -> MsgHeader:
    """Return one that the first version would date within its time."""
    return header(sender, _first(), FIRST_MS)


def _case(
    name: str, pages: Sequence[_Page], number: int, *counts: int, owner: int = OWNER, **more: bool
) -> Case:
    given = {
        "network": "test",
        "namespaceId": to_hex(NAMESPACE),
        "owner": to_hex(address(owner)),
        "pages": [[to_hex(x if isinstance(x, bytes) else x.encode()) for x in y] for y in pages],
        "headers": [to_hex(_message(each).encode()) for each in _SENDERS],
    }
    expect = {"version": number, "decidable": True, "counts": [x in counts for x in _SENDERS]}
    return Case(name, given, expect | more)


def _versions() -> Iterator[Case]:
    one, two = _first(), listing(2, STAYS, JOINS, start_ms=20)
    yield _case("no policy", [], 0, OWNER)
    yield _case("a list without the owner", [[one]], 1, STAYS, LEAVES)
    yield _case("a removal and an addition", [[one], [two]], 2, STAYS, JOINS)
    yield _case("an old version afterwards", [[two], [one]], 2, STAYS, JOINS)
    yield _case("the newest first in a page", [[two, one]], 2, STAYS, JOINS)
    yield _case("a skipped number", [[one, listing(9, JOINS, start_ms=2**63)]], 9, JOINS)
    rival = listing(2, LEAVES, start_ms=21)
    yield _case("of two with one number, the earlier start", [[rival], [two]], 2, STAYS, JOINS)
    yield _case("likewise in the other order", [[two], [rival]], 2, STAYS, JOINS)
    twins = {each: listing(2, each, start_ms=20) for each in (STAYS, JOINS)}
    lower = min(twins, key=lambda each: twins[each].digest)
    yield _case("then the lower digest", [[each] for each in twins.values()], 2, lower)
    yield _case("open", [[version(1)]], 1, *_SENDERS)
    yield _case("the owner only", [[version(1, writers_mode=WritersMode.OWNER_ONLY)]], 1, OWNER)
    yield _case("another signature scheme", [[version(1, pq_mode=PqMode.PQ_ONLY)]], 1)
    owner, writer = (Identity(IdentityType.WALLET, address(each)) for each in (OWNER, JOINS))
    wallets = replace(one, policy=replace(one.policy, owner=owner, writers=(writer,)))
    yield _case("addresses in place of keys", [[wallets.signed_by(signing_key())]], 1, JOINS)


def _hand_overs() -> Iterator[Case]:
    over = listing(2, STAYS, start_ms=20, owner=JOINS)
    new, fork = listing(3, JOINS, start_ms=30, by=JOINS), listing(9, OUTSIDER, start_ms=15)
    yield _case("a hand-over", [[_first(), over]], 2, STAYS)
    yield _case("the new owner's version", [[new, over]], 3, JOINS)
    yield _case("the former owner's higher version", [[over], [fork]], 2, STAYS)
    yield _case("likewise in the same page", [[fork, over, new]], 3, JOINS)
    rival = listing(2, OUTSIDER, start_ms=15)
    yield _case("a hand-over wins at its number", [[rival], [over], [rival]], 2, STAYS)
    again = listing(2, OUTSIDER, start_ms=15, by=JOINS, owner=OUTSIDER)
    yield _case("a hand-over is not replaced", [[over], [again]], 2, STAYS)
    yield _case("the new owner is named", [[_first(), over, new]], 3, JOINS, owner=JOINS)
    yield _case("and has signed nothing yet", [[_first(), over]], 0, JOINS, owner=JOINS)
    back = listing(3, LEAVES, start_ms=30, by=JOINS, owner=OWNER)
    yield _case("there and back", [[listing(4, OWNER, start_ms=40), back, over]], 4, OWNER)


def _closures() -> Iterator[Case]:
    two, listed = listing(2, STAYS, start_ms=20), _message(LEAVES)
    yield _case("a closure lists it", [[*closing(two, listed), two]], 2, STAYS, LEAVES)
    other = header(LEAVES, _first(), FIRST_MS, blob=b"other")
    yield _case("a closure lists another content", [[two, *closing(two, other)]], 2, STAYS)
    half = replace(closing(two, listed)[0], count=2)
    half = replace(half, signature=signing_key().sign(half.digest))
    yield _case("one part of two", [[two, half]], 2, STAYS, LEAVES)
    pages: list[_Page] = [[two, *closing(two, listed)], [listing(3, JOINS, start_ms=30)]]
    yield _case("a closure outlasts its version", pages, 3, LEAVES, JOINS)
    pages[1] = [over := listing(3, STAYS, start_ms=30, owner=JOINS), *closing(two, listed)]
    yield _case("but not its owner", pages, 3, STAYS)
    pages[1] = [over, *closing(over, listed, by=JOINS)]
    yield _case("the new owner closes again", pages, 3, STAYS, LEAVES)


def _retirements() -> Iterator[Case]:
    def case(name: str, made: tuple[Retirement, list[bytes]], *counts: int) -> Case:
        found = _case(name, [[listing(2, STAYS, start_ms=20), made[0]]], 2, STAYS, *counts)
        return Case(name, {**found.given, "nodes": list(map(to_hex, made[1]))}, found.expect)

    listed, other = _message(LEAVES), header(LEAVES, _first(), FIRST_MS, blob=b"other")
    retirement, (leaf,) = retiring(_first(), LEAVES, listed, other)
    yield case("a retirement lists it", (retirement, [leaf]), LEAVES)
    yield case("a retirement lists another content", retiring(_first(), LEAVES, other))
    yield case("the retirement of another key", retiring(_first(), JOINS, listed))
    yield case("a retirement of no owner", retiring(_first(), LEAVES, listed, by=LEAVES))
    short = replace(retirement, last_seq=listed.seq - 1).signed_by(signing_key())
    yield case("above a retirement's last sequence", (short, [leaf]))
    rows = (bytes(72), leaf[13:53] + node_hash(leaf), b"\xff" * 72)
    top = leaf[:10] + b"\x01\x00\x03" + b"".join(rows)
    tall = replace(retirement, root=node_hash(top)).signed_by(signing_key())
    yield case("a list of two levels", (tall, [top, leaf]), LEAVES)


def _ignored() -> Iterator[Case]:
    owner, elsewhere = signing_key(), NamespaceId(b"\x01" * 20)
    wanted, (part,) = listing(2, OUTSIDER, start_ms=20), closing(_first(), _message(OUTSIDER))
    lists = Closure(part.policy_hash, 0, {}, frozenset(part.ids))
    documents: dict[str, _Page] = {
        "a version of another owner": [listing(2, OUTSIDER, start_ms=20, by=OUTSIDER)],
        "one that only names the owner": [listing(2, OUTSIDER, start_ms=20, by=5, owner=OWNER)],
        "a forged signature": [replace(wanted, signature=_first().signature)],
        "a version for another network": [replace(wanted, network="other").signed_by(owner)],
        "a version for another topic": [replace(wanted, namespace_id=elsewhere).signed_by(owner)],
        "a closure of another key": closing(_first(), _message(OUTSIDER), by=OUTSIDER),
        "a forged closure": [replace(part, signature=wanted.signature)],
        "a closure for another network": lists.sign(owner, "other", NAMESPACE),
        "a closure for another topic": lists.sign(owner, "test", elsewhere),
        "no documents": [b"", wanted.encode()[:-1], wanted.encode() + b"\0", part.encode()[:40]],
    }
    for name, page in documents.items():
        yield _case(name, [[*page, _first()], page], 1, STAYS, LEAVES)


def _undecidable() -> Iterator[Case]:
    gate = TokenGate(kind=TokenKind.NATIVE, chain_id=1, contract=bytes(20), min_balance=1)
    gated = version(2, writers_mode=WritersMode.TOKEN_GATED, token_gate=gate)
    name, one = Identity(IdentityType.ENS, b"alice.eth"), _first()
    yield _case("a token gate", [[one, gated]], 2, decidable=False)
    for what, policy in (
        ("a name among the writers", replace(one.policy, writers=(name, *one.policy.writers))),
        ("a name as the new owner", replace(one.policy, owner=name)),
    ):
        document = replace(one, policy=policy).signed_by(signing_key())
        yield _case(what, [[document]], 1, decidable=False)
    yield _case("a gate that was replaced", [[gated], [listing(3, JOINS, start_ms=30)]], 3, JOINS)


def answer(given: Json) -> Json:
    """Return the newest version after the pages, and whether each header counts."""
    policy = OwnerPolicy(NamespaceId(from_hex(given["namespaceId"])), from_hex(given["owner"]))
    for page in given["pages"]:
        policy = policy.merged(map(from_hex, page), given["network"])
    for node in map(from_hex, given.get("nodes", ())):
        policy.nodes.take(node_hash(node), [node])
    return {
        "version": policy.newest.number if policy.newest else 0,
        "decidable": not policy.obstacle,
        "counts": [policy.counts(MsgHeader.decode(from_hex(x))) for x in given["headers"]],
    }
