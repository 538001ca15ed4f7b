"""Blobs that are still arriving at their sender, and requests that move, in virtual time."""

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from luxrelay.bus import sha3_commitment
from luxrelay.sync.fetch import (
    BUSY_S,
    PLAIN_S,
    AskBlob,
    Blame,
    BlobFetch,
    BlobFetched,
    DropRequest,
    FetchAction,
    FetchConfig,
    WantedRange,
)

BLOB = random.Random(1).randbytes(1_000)
ID = sha3_commitment(BLOB)
OTHER = BLOB[::-1]
HEDGE_S = FetchConfig().hedge_s


def wanting(*peers: str, crawl_bytes_per_s: float = 256) -> BlobFetch:
    """Return a machine that has asked the first peer; that is request 1."""
    config = FetchConfig(crawl_bytes_per_s=crawl_bytes_per_s)
    machine = BlobFetch(lambda key, blob: sha3_commitment(blob) == key, config)
    machine.want(ID, len(BLOB), peers, 0.0)
    (ask,) = machine.drain()
    assert isinstance(ask, AskBlob)
    assert ask.cut_through
    return machine


def send(machine: BlobFetch, request: int, data: bytes, now: float, *, arriving: bool) -> None:
    """Let an answer begin with these bytes."""
    machine.began(request, len(BLOB), now, arriving=arriving)
    machine.came(request, data, now)


def asks(actions: list[FetchAction]) -> list[tuple[str, int, int, bool]]:
    """Return peer, offset, count and cut-through of each question; nobody is blamed."""
    assert not any(isinstance(each, Blame) for each in actions), actions
    return [(x.peer, x.offset, x.count, x.cut_through) for x in actions if isinstance(x, AskBlob)]


def test_what_came_before_an_early_end_is_kept() -> None:
    """As of any other answer."""
    machine = wanting("a", "b")
    send(machine, 1, BLOB[:400], 0.1, arriving=True)
    machine.failed(1, 0.2)
    assert asks(machine.drain()) == [("b", 400, 600, True)]
    send(machine, 2, BLOB[400:], 0.3, arriving=False)
    assert machine.drain() == [BlobFetched(ID, BLOB)]


@pytest.mark.parametrize("peers", [("a",), ("a", "b")])
def test_who_sent_on_a_liars_bytes_is_not_blamed(peers: tuple[str, ...]) -> None:
    """Also when it is the only sender; its parts are fetched again, of those who hold the blob."""
    machine = wanting(*peers)
    send(machine, 1, OTHER[:400], 0.1, arriving=True)
    machine.failed(1, 0.2)
    machine.drain()
    send(machine, 2, BLOB[400:], 0.3, arriving=False)

    count = 400 if "b" in peers else len(BLOB)
    assert asks(machine.drain()) == [(peers[-1], 0, count, False)]
    send(machine, 3, BLOB[:count], 0.4, arriving=False)
    assert machine.drain() == [BlobFetched(ID, BLOB)]
    # A liar may say the same: it has one such try in ten minutes.
    for key, now in ((bytes(32), PLAIN_S), (bytes(31) + b"1", PLAIN_S + 1)):
        machine.want(key, 5, ["a"], now)
    assert [each[-1] for each in asks(machine.drain())] == [False, True]


def test_an_answer_without_bytes_between_two_of_one_peer_leaves_no_mark() -> None:
    """It looked like the end of what had come, and the honest peer was blamed."""
    machine = wanting("a", "b")
    send(machine, 1, BLOB[:400], 0.1, arriving=False)
    machine.failed(1, 0.2)
    machine.began(2, len(BLOB), 0.3)
    machine.failed(2, 0.4)
    machine.drain()
    send(machine, 3, BLOB[400:], 0.5, arriving=False)
    assert machine.drain() == [BlobFetched(ID, BLOB)]


def test_a_whole_answer_is_its_senders_word() -> None:
    """The last byte says that it was checked there."""
    machine = wanting("a", "b")
    send(machine, 1, OTHER, 0.1, arriving=True)
    assert [each.peer for each in machine.drain() if isinstance(each, Blame)] == ["a"]


def test_a_slow_answer_goes_on_until_a_holder_begins() -> None:
    """What both have sent meanwhile is passed over; a blob moves once."""
    machine = wanting("a", "b", "c")
    send(machine, 1, BLOB[:10], 0.0, arriving=True)
    machine.wake(HEDGE_S)
    assert asks(machine.drain()) == [("b", 10, 990, False)]
    machine.missing(2, HEDGE_S)
    assert machine.drain() == []
    machine.wake(2 * HEDGE_S)
    assert asks(machine.drain()) == [("c", 10, 990, False)]

    machine.came(1, BLOB[10:30], 3.1)
    send(machine, 3, BLOB[10:25], 3.2, arriving=False)
    assert machine.drain() == [DropRequest(1)]
    machine.wake(3.2 + HEDGE_S)
    assert machine.drain() == []
    machine.came(3, BLOB[25:], 5.0)
    assert machine.drain() == [BlobFetched(ID, BLOB)]
    assert (machine.totals.moved, machine.totals.hedged, machine.totals.bytes) == (1, 0, 1_020)


@pytest.mark.parametrize(
    ("arriving", "brought", "beside", "moves"),
    [(False, 10, False, False), (False, 10, True, True), (True, 600, False, False)],
)
def test_what_moves(arriving: bool, brought: int, beside: bool, moves: bool) -> None:
    """One of several on a link; not the only one from a holder, nor one that is nearly here."""
    machine = wanting("a", "b")
    if beside:
        machine.want(bytes(32), 5, ["a"], 0.0)
    send(machine, 1, BLOB[:brought], 0.0, arriving=arriving)
    machine.drain()
    machine.wake(HEDGE_S)
    assert [each[0] for each in asks(machine.drain())] == ["b"] * moves


def test_bytes_that_are_passed_over_keep_a_request_alive() -> None:
    """The peer that a blob moved to may need longer than the silence to come level."""
    machine = wanting("a", "b", crawl_bytes_per_s=10)
    send(machine, 1, BLOB[:10], 0.0, arriving=True)
    machine.wake(HEDGE_S)
    machine.came(1, BLOB[10:900], 2.0)
    send(machine, 2, BLOB[10:400], 2.0, arriving=False)
    machine.came(2, BLOB[400:800], 16.0)
    machine.drain()
    machine.wake(17.5)
    machine.came(2, BLOB[800:], 18.0)
    assert BlobFetched(ID, BLOB) in machine.drain()


def test_who_had_nothing_to_send_on_yet_is_asked_again() -> None:
    """Its source may have moved; it is still the way to the blob."""
    machine = wanting("a")
    machine.began(1, len(BLOB), 0.1, arriving=True)
    machine.failed(1, 0.2)
    assert [each[0] for each in asks(machine.drain())] == ["a"]


def test_news_that_overtakes_an_answer_is_not_lost() -> None:
    """That a peer has it not, and that it has it now, come by two streams."""
    machine = wanting("a")
    machine.heard(ID, ["a"], 0.1)
    machine.missing(1, 0.1)
    assert [each[0] for each in asks(machine.drain())] == ["a"]


@given(st.integers(0, 2**32))
@settings(max_examples=300, deadline=None)
def test_honest_peers_are_never_blamed_and_the_blob_comes(seed: int) -> None:
    """One holds it, two send on what may be a liar's and end early then, one lies in any way."""
    rng = random.Random(seed)
    peers = rng.sample(["holder", "on", "on too", "liar"], 4)
    machine = BlobFetch(lambda key, blob: sha3_commitment(blob) == key, FetchConfig(absent_s=0.1))
    under_way: dict[int, tuple[bytes, bool, bool]] = {}
    now = 0.0
    for _ in range(5_000):
        now += rng.choice([0.01, 0.3])
        if not machine.wanted:
            assert machine.want(ID, len(BLOB), peers, now + 1) is WantedRange.ASKED
        machine.wake(now)
        if under_way:
            go_on(machine, under_way, rng, now)
        while actions := machine.drain():
            for action in actions:
                assert not isinstance(action, Blame) or action.peer == "liar"
                if isinstance(action, BlobFetched):
                    assert action.blob == BLOB
                    return
                if isinstance(action, DropRequest):
                    under_way.pop(action.request, None)
                elif isinstance(action, AskBlob):
                    under_way[action.request] = answer_to(action, rng)
    pytest.fail("the blob did not come")


def go_on(
    machine: BlobFetch, answers: dict[int, tuple[bytes, bool, bool]], rng: random.Random, now: float
) -> None:
    """Let some bytes of one answer come."""
    number = rng.choice(list(answers))
    left, arriving, whole = answers.pop(number)
    machine.began(number, len(BLOB), now, arriving=arriving)
    size = rng.choice([7, 90])
    machine.came(number, left[:size], now)
    if left[size:]:
        answers[number] = (left[size:], arriving, whole)
    elif not whole:
        machine.failed(number, now)


def answer_to(ask: AskBlob, rng: random.Random) -> tuple[bytes, bool, bool]:
    """Return the bytes of an answer, whether the blob is arriving there, and if it is whole."""
    arriving = ask.cut_through and ask.peer != "holder" and rng.random() < 0.7
    false = ask.peer == "liar" or (arriving and rng.random() < 0.5)
    early = (false and ask.peer != "liar") or rng.random() < 0.3
    count = rng.randrange(ask.count) if early else ask.count
    return (OTHER if false else BLOB)[ask.offset : ask.offset + count], arriving, not early


@pytest.mark.parametrize(("wait_s", "next_asked"), [(0.25, "a"), (2.0, "c")])
def test_who_put_off_briefly_is_asked_again_before_those_who_may_not_have_it(
    wait_s: float, next_asked: str
) -> None:
    """A head start costs a round trip or two, and not one for each peer."""
    machine = wanting("a", "b", "c")
    machine.later(1, wait_s, 0.1)
    assert asks(machine.drain())[0][0] == "b"

    machine.missing(2, 0.1 + wait_s)

    assert asks(machine.drain())[0][0] == next_asked


def test_a_peer_that_is_busy_sending_to_us_is_asked_again_soon() -> None:
    """Pauses that doubled left its link idle for seconds after its last answer."""
    machine = wanting("a")
    send(machine, 1, BLOB[:100], 0.1, arriving=False)
    machine.want(sha3_commitment(OTHER), len(OTHER), ["a"], 0.1)
    for turn in range(4):
        (ask,) = machine.drain()
        assert isinstance(ask, AskBlob)
        machine.came(1, BLOB[100 + turn : 101 + turn], 1.0 + turn)
        machine.busy(ask.request, 1.0 + turn)
        machine.wake(1.0 + turn + BUSY_S)
    assert len(asks(machine.drain())) == 1


def test_two_peers_that_always_put_off_briefly_do_not_keep_a_third_from_being_asked() -> None:
    """One head start is believed of a blob."""
    machine = wanting("liar", "other liar", "honest")
    asked = []

    for request in range(1, 5):
        machine.later(request, 0.001, float(request))
        asked += [peer for peer, *_ in asks(machine.drain())]

    assert "honest" in asked
