"""Writes vectors/seals and examples/period.proof: `python tests/support/seal_vectors.py`.

Each expected exit code is written down from vectors/seals/FORMAT.md, and not computed.
"""

import json
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from sealed_exports import (
    ALICE,
    BOB,
    CARRIER,
    DAY,
    SHIPPER,
    SPARE,
    TOPIC,
    TOPIC_ID,
    Message,
    day,
    export,
    hour,
    key,
    message,
    packed,
    peer,
    run,
    seal,
    signed_note,
)

from luxrelay.bus import SignatureScheme, SigningKey
from luxrelay.bus.crypto.bound import sign_header_bound
from luxrelay.bus.erasure.orders import Order, OrderScope
from luxrelay.bus.header import TFHESidecarRef
from luxrelay.bus.namespace import topic_namespace
from luxrelay.bus.records.pack import record_id
from luxrelay.bus.seals.lines import ErasedRange, erased_line, order_line
from luxrelay.bus.seals.seal import SealDoubt, SealPeriod

ROOT = Path(__file__).resolve().parents[2]
Case = dict[str, Any]

A1, A2, A3 = (message(ALICE, seq, hour(8 + seq)) for seq in (1, 2, 3))
B1 = message(BOB, 1, hour(9.5))
ALL = A1, A2, A3, B1
RUNS = run(A1, A2, A3), run(B1)
FOR_PARTNER = {"has_retries": False, "omits_none": True}
OURS, THEIRS = seal(SHIPPER, *RUNS), seal(CARRIER, *RUNS, **FOR_PARTNER)
LATE = message(ALICE, 4, hour(12))
WITH_LATE = seal(SHIPPER, run(A1, A2, A3, LATE), run(B1), issued_ms=hour(99))
BOTH = [[SHIPPER], [CARRIER]]
MORNING, EVENING = SealPeriod(hour(0), hour(10.5)), SealPeriod(hour(10.5), hour(24))
NEXT_DAY, TWO_DAYS = SealPeriod(hour(24), hour(48)), SealPeriod(hour(0), hour(48))
OTHER_TOPIC = topic_namespace("/freight/1/other")


def case(
    name: str,
    code: int,
    body: Iterable[bytes] | bytes,
    *,
    period: SealPeriod = DAY,
    signers: Sequence[Sequence[SigningKey]] = ((SHIPPER,),),
    kept: Iterable[bytes] = (),
    network: str = "",
    erased_by: Sequence[SigningKey] = (),
) -> Case:
    file = body if isinstance(body, bytes) else export(body, period)
    given = {"topic": TOPIC, "sinceMs": period.since_ms, "untilMs": period.until_ms}
    given["signers"] = [list(map(peer, each)) for each in signers]
    given |= {"export": file.decode(), "kept": [each.decode() for each in kept]}
    if network:
        given["network"] = network
    if erased_by:
        given["erasedBy"] = [each.public_field.hex() for each in erased_by]
    return {"name": name, "given": given, "expect": {"exitCode": code}}


def doubting(relay: SigningKey, *kinds: str, since: int = 20, until: int = 24) -> str:
    doubts = tuple(SealDoubt(each, hour(since), hour(until), "a relay is away") for each in kinds)
    return seal(relay, *RUNS, doubts=doubts)


def _coverage() -> Iterator[Case]:
    yield case("one signer", 0, day([OURS], ALL))
    yield case("two signers", 0, day([OURS, THEIRS], ALL), signers=BOTH)
    yield case("an idle day", 0, day([seal(SHIPPER)]))
    yield case("any id of a signer", 0, day([OURS], ALL), signers=[[SPARE, SHIPPER]])
    yield case("a seal that does not count", 0, day([OURS, seal(SPARE, run(LATE))], ALL))
    yield case("no seal", 1, day([], ALL))
    yield case("no seal of the second signer", 1, day([OURS], ALL), signers=BOTH)
    early, late = seal(SHIPPER, *RUNS, period=MORNING), seal(SPARE, RUNS[0], period=EVENING)
    yield case("two ids share a day", 0, day([early, late], ALL), signers=[[SHIPPER, SPARE]])
    short = seal(SHIPPER, *RUNS, period=SealPeriod(hour(0), hour(24) - 1))
    yield case("no seal of the last millisecond", 1, day([short], ALL))
    for name, code, notes in (
        ("two days", 0, [seal(SHIPPER, period=NEXT_DAY)]),
        ("no seal of an idle day", 1, []),
        ("a seal of the day before", 1, [seal(SHIPPER)]),
        ("a day of another network", 1, [seal(SHIPPER, period=NEXT_DAY, network="test")]),
        ("a day of bound signatures", 0, [seal(SHIPPER, period=NEXT_DAY, is_bound=True)]),
    ):
        yield case(name, code, day([OURS], ALL) + day(notes, [], NEXT_DAY), period=TWO_DAYS)
    yield case("a day is left out", 1, day([OURS], ALL), period=TWO_DAYS)
    yield case("a seal of another topic", 1, day([seal(SHIPPER, topic=OTHER_TOPIC)]))
    yield case("the verifier's network", 0, day([OURS], ALL), network="freight")
    yield case("another network than the verifier's", 1, day([OURS], ALL), network="test")
    early = seal(SHIPPER, *RUNS, issued_ms=hour(24) - 1)
    yield case("a seal that is dated before the period ends", 3, day([early], ALL))
    morning = day([early], [A1, A2, B1, A3.bare])
    yield case("a seal that is dated after the verifier's period", 0, morning, period=MORNING)


def _doubts() -> Iterator[Case]:
    for kinds, code in ("open", 3), ("lost", 4), ("unknown", 5), ("lost open", 3):
        yield case(f"doubts: {kinds}", code, day([doubting(SHIPPER, *kinds.split())], ALL))
    opened, unknown, lost = (doubting(SHIPPER, each) for each in ("open", "unknown", "lost"))
    yield case("open and unknown in one seal", 5, day([doubting(SHIPPER, "open", "unknown")], ALL))
    yield case("open and unknown in two seals", 3, day([opened, unknown], ALL))
    yield case("a later seal clears open and unknown", 0, day([opened, unknown, OURS], ALL))
    yield case("no seal clears a loss", 4, day([lost, OURS], ALL))
    yield case("another signer clears nothing", 3, day([opened, THEIRS], ALL), signers=BOTH)
    yield case("a doubt after the period", 0, day([lost], [A1, A2, B1, A3.bare]), period=MORNING)
    yield case("open, and a message is missing", 1, day([opened], ALL[1:]))
    busy = doubting(SHIPPER, "open", since=12)
    yield case("an unlisted message in an open time", 3, day([busy], [*ALL, LATE]))


def _runs() -> Iterator[Case]:
    for name, gone in ("first", A1), ("middle", A2), ("last", A3), ("only", B1):
        yield case(f"a sender's {name} message is dropped", 1, day([OURS], set(ALL) - {gone}))
    lying = seal(SHIPPER, run(A1, A2), run(B1))
    yield case(
        "one of two signers drops it too", 1, day([lying, THEIRS], [A1, A2, B1]), signers=BOTH
    )
    other = message(ALICE, 2, hour(10), b"charge 2, changed")
    yield case("a message is signed again", 1, day([OURS], [A1, other, A3, B1]))
    yield case("a message is added", 1, day([OURS], [*ALL, LATE]))
    yield case(
        "one of two signers adds it", 1, day([WITH_LATE, THEIRS], [*ALL, LATE]), signers=BOTH
    )
    yield case("a later seal has more", 0, day([OURS, WITH_LATE], [*ALL, LATE]))
    yield case("a later seal has less", 1, day([OURS, lying], [A1, A2, B1]))
    yield case("runs overlap", 0, day([seal(SHIPPER, *RUNS, run(A2, A3))], ALL))
    back, same = message(ALICE, 4, hour(9.75)), message(ALICE, 5, hour(9.75), b"")
    stepped = seal(SHIPPER, *RUNS, run(back, same))
    yield case("a clock steps back, and a payload is empty", 0, day([stepped], [*ALL, back, same]))
    backwards = seal(SHIPPER, run(A1, A2, A3, back)._replace(newest_ms=hour(11)))
    yield case("a run steps back", 1, day([backwards], [A1, A2, A3, back]))
    rival = message(ALICE, 2, hour(9.25), b"charge 2, again")
    listed = seal(SHIPPER, *RUNS, run(rival, is_rival=True))
    yield case("a rival", 0, day([listed], [*ALL, rival]))
    yield case("a rival is dropped", 1, day([listed], ALL))
    yield case("a rival stands in for the first content", 1, day([listed], [A1, rival, A3, B1]))
    yield case("a rival is added", 1, day([OURS], [*ALL, message(ALICE, 2, hour(10.5), b"again")]))
    first = message(ALICE, 2, hour(9.1), b"charge 2, which came second")
    doubts = (SealDoubt("open", hour(9), hour(24), "a relay is away"),)
    early = seal(SHIPPER, *RUNS, doubts=doubts, issued_ms=hour(12))
    late = seal(SHIPPER, *RUNS, run(first, is_rival=True))
    yield case("only a later seal has a rival", 0, day([early, late], [*ALL, first]))
    yield case("a later rival stands in", 1, day([early, late], [A1, first, A3, B1]))
    after = message(ALICE, 2, hour(10.5), b"charge 2, which was lost")
    for name, code, doubted, messages in (
        ("a contested run", 6, 9.1, [*ALL, first]),
        ("a contested run lacks a sequence", 1, 9.1, [A1, first, A2, B1]),
        ("a message of a certain time is not contested", 1, 10, [*ALL, first]),
        ("a doubt alone contests no run", 1, 9.1, [A1, first, A3, B1]),
        ("a contestant of a certain time is refuted", 1, 10, [*ALL, after]),
    ):
        doubts = (SealDoubt("unknown", hour(doubted), hour(doubted) + 1, "a lost store"),)
        rivals = [run(x, is_rival=True) for x in (first, after) if x in messages]
        notes = [seal(SPARE, *RUNS, doubts=doubts), seal(SHIPPER, *RUNS, *rivals)]
        yield case(name, code, day(notes, messages), signers=[[SHIPPER, SPARE]])
    twin = message(BOB, 1, B1.header.timestamp, b"at the same time")
    yield case("two runs of one message", 0, day([seal(SHIPPER, *RUNS, run(twin))], [*ALL, twin]))
    tail = [A1.bare, A2.bare, A3]
    for name, code, messages in (
        ("headers before the period", 0, tail),
        ("a header before the period is dropped", 1, tail[1:]),
        ("a payload before the period", 1, [A1, *tail[1:]]),
        ("a rival before the period is left out", 0, tail),
        ("a rival before the period is present", 1, [*tail, rival.bare]),
        ("a header before the period is invented", 1, [*tail, message(BOB, 7, hour(1)).bare]),
    ):
        runs = [RUNS[0], *[run(rival, is_rival=True)] * ("rival" in name)]
        yield case(
            name, code, day([seal(SHIPPER, *runs, period=EVENING)], messages), period=EVENING
        )
    cut = seal(CARRIER, run(A3), period=EVENING, **FOR_PARTNER)
    whole = seal(SHIPPER, RUNS[0], period=EVENING)
    yield case("a run is cut to the period", 0, day([cut], [A3]), period=EVENING, signers=BOTH[1:])
    for name, signers in ("both count", BOTH), ("only the cut one counts", BOTH[1:]):
        body = day([whole, cut], tail)
        yield case(f"a whole run and a cut one: {name}", 0, body, period=EVENING, signers=signers)


def _parts() -> Iterator[Case]:
    first, last = seal(SHIPPER, RUNS[0], stop=b"\1"), seal(SHIPPER, RUNS[1], start=b"\1")
    yield case("two parts", 0, day([first, last], ALL))
    yield case("the last part is dropped", 1, day([first], ALL[:3]))
    yield case("the first part is dropped", 1, day([last], [B1]))
    yield case("parts are exchanged", 1, day([last, first], ALL))
    yield case("a part is repeated", 1, day([first, last, last], ALL))
    yield case(
        "a part that does not count is dropped", 1, day([OURS, seal(SPARE, stop=b"\1")], ALL)
    )
    for name, code, other in (
        ("a middle part is dropped", 1, seal(SHIPPER, start=b"\2")),
        ("a part of another id", 1, seal(SPARE, start=b"\1")),
        ("a part of another period", 1, seal(SHIPPER, start=b"\1", period=EVENING)),
        ("a part for another firm", 1, seal(SHIPPER, start=b"\1", has_retries=False)),
        ("a part of a later time", 0, seal(SHIPPER, start=b"\1", issued_ms=hour(99))),
        (
            "a doubt in the last part",
            3,
            seal(SHIPPER, start=b"\1", doubts=[SealDoubt("open", *DAY, "x")]),
        ),
    ):
        yield case(name, code, day([first, other], ALL[:3]), signers=[[SHIPPER, SPARE]])


def _messages() -> Iterator[Case]:
    def alone(name: str, code: int, one: Message, **fields: Any) -> Case:
        return case(name, code, day([seal(SHIPPER, run(one), **fields)], [one]))

    yield alone("a payload is changed", 1, A1._replace(blob=b"charge 9"))
    yield alone("a payload is left out", 6, A1.bare)
    forged = replace(A1.header, signature=A2.header.signature)
    yield alone("a sender's signature is invalid", 1, A1._replace(header=forged))
    yield alone("the topic's own namespace", 0, message(BOB, 1, hour(1), namespace=TOPIC_ID))
    yield alone("another topic", 1, message(BOB, 1, hour(1), namespace=OTHER_TOPIC))
    yield alone("another's lane", 1, message(BOB, 1, hour(1), namespace=A1.header.namespace_id))
    yield alone("the greatest sequence", 0, message(BOB, 2**64 - 1, hour(24) - 1))
    ecdsa = SigningKey.from_seed(SignatureScheme.SECP256K1, (6).to_bytes(32))
    yield alone("a secp256k1 sender", 0, message(ecdsa, 1, hour(0)))
    bound = message(BOB, 1, hour(1), network="freight")
    yield alone("a bound signature", 0, bound, is_bound=True)
    yield alone("a signature bound to another network", 1, bound, is_bound=True, network="test")
    yield alone("a literal signature in a bound network", 1, B1, is_bound=True)
    paid = replace(A1.header, fee_proof=b"\1" + bytes(64))
    yield alone("a fee proof with a literal signature", 6, A1._replace(header=paid))
    signed = sign_header_bound(ALICE, paid, "freight")
    yield alone("a fee proof with a bound signature", 0, A1._replace(header=signed), is_bound=True)
    added = bound._replace(header=replace(bound.header, fee_proof=paid.fee_proof))
    yield alone("a fee proof is added to a bound signature", 1, added, is_bound=True)
    for name, code, commitment in ("is left out", 0, bytes(32)), ("is present", 6, b"s" * 32):
        sidecar = TFHESidecarRef(commitment=commitment, epoch=0)
        header = ALICE.sign_header(replace(A1.header, flags=1, tfhe_sidecar=sidecar))
        yield alone(f"a sidecar reference {name}", code, A1._replace(header=header))
    yield case("a header of another day", 1, day([OURS], [*ALL, message(BOB, 2, hour(24)).bare]))
    ours = day([OURS], ALL)
    yield case("a message is repeated", 1, [*ours, ours[-1]])
    yield case("messages are out of order", 1, [*ours[:2], ours[3], ours[2], *ours[4:]])
    trailing = ours[-1].replace(b'","blob', b'00","blob')
    yield case("a byte follows a header", 1, [*ours[:-1], trailing])


def _retries() -> Iterator[Case]:
    retry = message(ALICE, 4, hour(12), b"\xfflux.envelope.1\0\1" + bytes(10) + b"charge 1")
    listed, every = seal(SHIPPER, *RUNS, run(retry)), [*ALL, retry]
    yield case("a retry", 0, day([listed, THEIRS], every), signers=BOTH)
    again = message(ALICE, 2, hour(10.5), retry.blob)
    doubts = (SealDoubt("unknown", hour(10), hour(10) + 1, "a lost store"),)
    notes = [
        seal(SHIPPER, *RUNS, run(again, is_rival=True)),
        seal(CARRIER, *RUNS, has_retries=False, omits_none=True, doubts=doubts),
    ]
    yield case("a retry contests no partner's run", 5, day(notes, [*ALL, again]), signers=BOTH)
    yield case("a retry is dropped", 1, day([listed, THEIRS], ALL), signers=BOTH)
    yield case(
        "no seal that counts lists a retry", 6, day([listed, THEIRS], every), signers=BOTH[1:]
    )
    yield case("no seal lists a retry", 1, day([THEIRS], every), signers=BOTH[1:])
    forgotten = day([doubting(SHIPPER, "unknown", since=11), THEIRS], every)
    yield case("a retry whose firm has lost its records", 5, forgotten, signers=BOTH)
    yield case("a retry and an ignored seal with a doubt", 1, forgotten, signers=BOTH[1:])
    whole = seal(CARRIER, *RUNS, sources=("shipper",))
    yield case("a retry of the other firm", 0, day([listed, whole], every), signers=BOTH)
    for name, sources in ("without partners", ()), ("of its cluster", ("north", peer(SHIPPER))):
        body = day([listed, seal(SPARE, *RUNS, sources=sources)], every)
        yield case(f"a relay {name} lacks a retry", 1, body, signers=[[SHIPPER], [SPARE]])
    withheld = seal(CARRIER, *RUNS, has_retries=False)
    yield case("a signer may have omitted retries", 6, day([OURS, withheld], ALL), signers=BOTH)
    yield case("an ignored seal has omitted retries", 0, day([OURS, withheld], ALL))
    yield case("another seal omits none", 0, day([withheld, THEIRS], ALL), signers=BOTH[1:])
    parts = [
        seal(CARRIER, RUNS[0], stop=b"\1", **FOR_PARTNER),
        seal(CARRIER, RUNS[1], start=b"\1", has_retries=False),
    ]
    yield case("one part has omitted retries", 6, day(parts, ALL), signers=BOTH[1:])
    for name, code, notes in (
        ("a kept file lists a retry", 0, [listed, THEIRS]),
        ("a later seal lists a retry for two kept ones", 1, [OURS, THEIRS]),
        ("a later seal lists a retry for a partner's kept one", 1, [THEIRS]),
    ):
        body = day([listed, THEIRS], every)
        yield case(name, code, body, signers=BOTH, kept=[export(day(notes))])
    yield case("a retry was added since", 1, day([listed], every), kept=[export(day([OURS]))])
    yield case("a retry's header", 6, day([listed, THEIRS], [*ALL, retry.bare]), signers=BOTH)


def _erasure() -> Iterator[Case]:
    def erased(one: Message, first: int, last: int) -> bytes:
        return erased_line(ErasedRange(one.header.namespace_id, first, last))

    yield case("a message is erased", 6, [*day([OURS], [A1, A3, B1]), erased(A1, 2, 2)])
    yield case("a sender is erased", 6, [*day([OURS], [B1]), erased(A1, 1, 2**64 - 1)])
    yield case("more is missing than erased", 1, [*day([OURS], [A1, B1]), erased(A1, 2, 2)])
    yield case("another lane is erased", 1, [*day([OURS], [A1, A3, B1]), erased(B1, 2, 2)])
    yield case("nothing that is erased is missing", 0, [*day([OURS], ALL), erased(A1, 1, 9)])
    other = message(ALICE, 2, hour(10), b"charge 2, changed")
    yield case("erased, and changed", 1, [*day([OURS], [A1, other, A3, B1]), erased(A1, 2, 2)])
    yield case("erased, and lost", 4, [*day([doubting(SHIPPER, "lost")], [B1]), erased(A1, 1, 3)])
    rival = message(ALICE, 2, hour(9.25), b"charge 2, again")
    both = seal(SHIPPER, *RUNS, run(rival, is_rival=True))
    unaware = seal(SPARE, *RUNS, doubts=(SealDoubt("unknown", hour(9.25), hour(9.5), "away"),))
    for name, code, notes, messages, seq in (
        ("a rival is erased", 6, [both], ALL, 2),
        ("the first of two contents is erased", 6, [both], [A1, rival, A3, B1], 2),
        ("a rival takes an erased message's place", 6, [both, unaware], [A1, rival, A3, B1], 2),
        ("a rival takes a place that is not erased", 1, [unaware], [A1, rival, A3, B1], 1),
    ):
        yield case(
            name, code, [*day(notes, messages), erased(A1, seq, seq)], signers=[[SHIPPER, SPARE]]
        )
    twin = message(BOB, 1, B1.header.timestamp, b"at the same time")
    body = [*day([seal(SHIPPER, run(B1), run(twin))], [twin]), erased(B1, 1, 1)]
    yield case("one of two runs of one message is erased", 6, body)
    body = [*day([seal(SHIPPER, run(B1))], [twin]), erased(B1, 1, 1)]
    yield case("a run of one message is erased, and changed", 1, body)


def _excerpts() -> Iterator[Case]:
    whole, other = (packed(ALICE, 4, hour(12), 3, word) for word in (b"line", b"LINE"))
    notes, rest = [seal(SHIPPER, run(A1, A2, A3, whole), run(B1))], whole.without(1)
    yield case("a pack", 0, day(notes, [*ALL, whole]))
    new = packed(ALICE, 4, hour(12), 3, version=2)
    new_notes = [seal(SHIPPER, run(A1, A2, A3, new), run(B1))]
    yield case("a pack of format 2", 0, day(new_notes, [*ALL, new]))
    yield case("an excerpt of format 2", 6, day(new_notes, [*ALL, new.without(1)]))
    yield case("an excerpt", 6, good := day(notes, [*ALL, rest]))
    yield case("an excerpt without records", 6, day(notes, [*ALL, whole.without(0, 1, 2)]))
    yield case("an excerpt that omits nothing", 1, day(notes, [*ALL, whole.without()]))
    yield case("an excerpt with another header", 1, day(notes, [*ALL, other.without(1)]))
    second = rest._replace(blob=other.without(1).blob)
    yield case("an excerpt of a second tree for its header", 6, day(notes, [*ALL, second]))
    yield case(
        "an excerpt of another pack",
        1,
        day(notes, [A1, A2, A3._replace(blob=rest.blob), B1, whole]),
    )
    for name, old, new in (
        ("has a changed record", b"line 2".hex().encode(), b"line 7".hex().encode()),
        ("has a further byte", b'"}', b'00"}'),
        ("is cut short", b'32"}', b'"}'),
        ("has a blob beside it", b'"}', b'","blob":null}'),
    ):
        yield case(f"an excerpt {name}", 1, [*good[:-1], good[-1].replace(old, new)])
    yield case(
        "an excerpt after the period", 1, day(notes, [A1, A2, B1, A3.bare, rest]), period=MORNING
    )
    yield case("an excerpt is no retry", 1, day([*notes, THEIRS], [*ALL, rest]), signers=BOTH)
    yield case("a kept file has an excerpt", 0, day(notes, [*ALL, whole]), kept=[export(good)])
    large = packed(BOB, 1, hour(1), 130)
    body = day([seal(SHIPPER, run(large))], [large.without(*range(1, 129))])
    yield case("an excerpt with three branches", 6, body)


def _orders() -> Iterator[Case]:
    eraser, other = key(7), key(8)

    def order(scope: str, target: bytes, until_ms: int, by=eraser, **more: Any) -> bytes:
        fields = {"network": "freight/0"} | more
        return order_line(Order(OrderScope(scope), target, until_ms, **fields).signed(by))

    def naming(one: Message, **more: Any) -> bytes:
        header = one.header
        return order("message", header.content_id, header.timestamp, slot=header.message_id, **more)

    def without(*gone: Message, rest: Sequence[Message] = ALL) -> list[bytes]:
        places = (ErasedRange(x.header.namespace_id, x.header.seq, x.header.seq) for x in gone)
        return [*day([OURS], (x for x in rest if x not in gone)), *map(erased_line, places)]

    def ordered(name: str, code: int, body: list[bytes]) -> Case:
        return case(name, code, body, erased_by=[eraser])

    for gone in [A1], [A2], [A3], [A1, A3], [B1]:
        which = " and ".join(f"{'AB'[x is B1]}{x.header.seq}" for x in gone)
        yield ordered(f"orders name {which}", 0, [*without(*gone), *map(naming, gone)])
    yield case("no erase key is named", 6, [*without(A2), naming(A2)])
    yield ordered("an order of another key", 6, [*without(A2), naming(A2, by=other)])
    yield ordered("an order of another network", 6, [*without(A2), naming(A2, network="other/0")])
    yield ordered("one of two absences has an order", 6, [*without(A1, A2), naming(A2)])
    yield ordered("an order without an erased line", 1, [*without(A2)[:-1], naming(A2)])
    forged = naming(A2).replace(b"%d" % A2.header.timestamp, b"%d" % hour(11))
    yield ordered("a forged order", 1, [*without(A2), forged])
    yield ordered("a line that is no order", 1, [*without(A2), b'{"order":"{}"}\n'])
    twin = message(ALICE, 2, hour(10), b"another")
    yield ordered("an order for another content of the slot", 6, [*without(A2), naming(twin)])
    changed = [A1, message(ALICE, 3, hour(11), b"changed"), B1]
    yield ordered("an order beside a changed message", 6, [*without(A2, rest=changed), naming(A2)])

    alice, until_ms = A1.header.sender_address, A3.header.timestamp
    for scope, target in ("sender", alice), ("lane", A1.header.namespace_id), ("topic", TOPIC_ID):
        body = [*without(A1, A2, A3), order(scope, target, until_ms)]
        yield ordered(f"an order for a {scope}", 0, body)
    body = [*without(A1, A2, A3), order("sender", alice, until_ms - 1)]
    yield ordered("an order that ends before the run", 6, body)
    body = [*without(A1), order("sender", alice, until_ms)]
    yield ordered("a sender's order that has left messages", 6, body)
    yield ordered(
        "an order for another sender", 6, [*without(B1), order("sender", alice, until_ms)]
    )

    whole = packed(ALICE, 4, hour(12), 3)
    body = day([seal(SHIPPER, *RUNS, run(whole))], [*ALL, whole.without(0, 2)])
    pack_id = whole.header.content_id
    first, second, last = (
        order("message", record_id(pack_id, x), hour(13), slot=pack_id * bool(x)) for x in range(3)
    )
    yield ordered("orders name the erased records", 0, [*body, first, last])
    yield ordered("a record is dropped beside an erased one", 6, [*body, first, second])


def _kept() -> Iterator[Case]:
    before, since = export(day([OURS])), export(day([WITH_LATE]))
    longer, fewer = day([WITH_LATE], [*ALL, LATE]), day([seal(SHIPPER, RUNS[0])], ALL[:3])
    yield case("kept seals", 0, day([OURS], ALL), kept=[before])
    yield case("kept seals cover the period", 0, day([], ALL), kept=[before])
    yield case("a sender was dropped since", 1, fewer, kept=[before])
    yield case("a message was added since", 1, longer, kept=[before])
    yield case("a message was added between two kept files", 1, longer, kept=[before, since])
    yield case("a kept seal of another signer", 1, longer, kept=[export(day([THEIRS]))])
    opened = export(day([doubting(SHIPPER, "open", since=12)]))
    yield case("a kept seal that was open", 1, longer, kept=[opened])
    yield case("an open and a closed kept seal", 0, day([OURS], ALL), kept=[opened, before])
    second = SealPeriod(hour(0), hour(0) + 1000)
    for name, claimed in ("the day", DAY), ("that second", second):
        file = export(day([seal(SHIPPER, period=second)]), claimed)
        yield case(f"a kept seal of one second in a file of {name}", 1, fewer, kept=[file])
    early = export(day([seal(SHIPPER, issued_ms=hour(1))]))
    yield case("a kept seal that is dated before the period ends", 1, fewer, kept=[early])
    halves = seal(SHIPPER, *RUNS, period=MORNING), seal(SHIPPER, RUNS[0], period=EVENING)
    files = [export(day(halves[:1]), MORNING), export(day(halves[1:]), EVENING)]
    yield case("two kept files share the period", 0, day([OURS], ALL), kept=files)
    later = day([seal(SHIPPER, period=NEXT_DAY)], [], NEXT_DAY)
    yield case("a kept file of more days", 1, fewer, kept=[export(day([OURS]) + later, TWO_DAYS)])
    yield case("a kept file of another day", 1, day([OURS], ALL), kept=[export(later, NEXT_DAY)])


def _forms() -> Iterator[Case]:
    text, good = OURS.rpartition("\n\n")[0] + "\n", export(day([OURS], ALL))
    head = "".join(text.splitlines(keepends=True)[:7])
    for name, changed in {
        "an unknown line": text + "note hello\n",
        "a later version": text.replace("seal/1", "seal/2"),
        "a leading zero": text.replace("issued ", "issued 0"),
        "upper-case hex": text.replace(TOPIC_ID.hex(), TOPIC_ID.hex().upper()),
        "a period of two days": text.replace(f"{hour(24)}\n", f"{hour(25)}\n"),
        "a doubt outside its period": text + f"doubt open {hour(24)} {hour(25)} tomorrow\n",
        "a control character": text + "source a\x1b[2J\n",
        "a rival of three messages": text.replace("run ", "rival "),
        "one message with two times": text.replace(f" {hour(9.5)} ", f" {hour(9)} ", 1),
        "257 sources": text + "source a\n" * 257,
    }.items():
        yield case(f"a seal with {name}", 1, day([signed_note(SHIPPER, changed)], ALL))
    yield case("a seal is changed", 1, day([head + OURS.removeprefix(text)]))
    yield case(
        "a seal that does not count is changed",
        1,
        day([OURS, THEIRS.replace("retries omitted", "retries listed")], ALL),
    )
    own, further = (signed_note(x, text).removeprefix(text + "\n") for x in (SHIPPER, SPARE))
    unknown = "\N{EM DASH} witness.example/größe " + "A" * 104 + "\n"
    for name, code, signatures in (
        ("a further relay's signature", 0, own + further),
        ("a further relay's signature in front", 0, further + own),
        ("an unknown signature", 0, own + unknown),
        ("an unknown signature in front", 0, unknown + own),
        ("only unknown signatures", 1, unknown + further),
        ("a malformed signature line", 1, own + "witnessed\n"),
        ("65 signatures", 1, own + unknown * 64),
    ):
        yield case(name, code, day([f"{text}\n{signatures}"], ALL))
    yield case(
        "both signers on one note", 0, day([OURS + further], ALL), signers=[[SHIPPER], [SPARE]]
    )
    at = OURS.rindex(" ") + 1
    yield case("another key id", 1, day([OURS[:at] + "AAAA" + OURS[at + 4 :]], ALL))
    yield case("spare bits in base64", 1, day([OURS[:-3] + chr(ord(OURS[-3]) + 1) + "=\n"], ALL))
    yield case("a file of another topic", 1, export(day([OURS], ALL), topic="/freight/1/other"))
    yield case("a file of another period", 1, good, period=MORNING)
    yield case("no last line", 1, good.removesuffix(b'{"end":true}\n'))
    yield case("a line after the last", 1, good + b'{"end":true}\n')
    yield case("an unknown member", 1, good.replace(b'{"end":true', b'{"end":true,"more":1'))
    yield case("a member twice", 1, good.replace(b'{"end":true', b'{"end":false,"end":true'))
    yield case("a fraction", 1, good.replace(b',"untilMs', b'.0,"untilMs'))
    yield case("a seal after the messages", 1, day([], ALL) + day([OURS])[1:])
    relaxed = (
        good.replace(b"\n", b"\n\n").replace(b'":"0x', b'": "').replace(rb"\u2014", "—".encode())
    )
    yield case("blank lines, spaces, UTF-8 and hex without 0x", 0, relaxed)


def files() -> dict[Path, bytes]:
    """Each generated file with its bytes."""
    groups = _coverage, _doubts, _runs, _parts, _messages, _retries, _erasure, _excerpts
    groups += _orders, _kept, _forms
    cases = "".join(json.dumps(each) + "\n" for group in groups for each in group())
    rival = run(message(ALICE, 2, hour(9.25), b"charge 2, again"), is_rival=True)
    doubts = (SealDoubt("open", hour(20), hour(24), "a relay is away"),)
    note = seal(SHIPPER, *RUNS, rival, sources=("carrier",), doubts=doubts)
    sample = seal(SHIPPER, *RUNS, sources=("carrier",))
    partner = seal(CARRIER, *RUNS, sources=("shipper",), **FOR_PARTNER)
    return {
        ROOT / "vectors/seals/exports.jsonl": cases.encode(),
        ROOT / "vectors/seals/note.txt": note.encode(),
        ROOT / "examples/period.proof": export(day([sample, partner], ALL)),
    }


if __name__ == "__main__":
    for path, content in files().items():
        path.write_bytes(content)
