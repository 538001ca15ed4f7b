"""Clocks of peers: what each says, who counts, and when our own clock is wrong (G36)."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from luxrelay.node.net.peer_clocks import (
    ALONE_MS,
    DOUBT_MS,
    JUMP_SHOWN_MS,
    RECENT_MS,
    ClockOffset,
    PeerClocks,
)

WALL, STEADY = 1_700_000_000_000, 5_000
MINUTE, YEAR = 60_000, 365 * 86_400_000
PEERS = [b"%d" % n for n in range(24)]
offsets = st.integers(-10_000_000, 10_000_000)


def clocks_of(*ahead_ms: int, peers_min: int = 2) -> PeerClocks:
    """Return the clocks of configured peers that ours is so far ahead of."""
    clocks = PeerClocks(PEERS, peers_min=peers_min)
    for peer, ahead in zip(PEERS, ahead_ms, strict=False):
        clocks.connected(peer)
        clocks.hello(peer, WALL - ahead, STEADY, STEADY)
    return clocks


def later(clocks: PeerClocks, passed_ms: int, ahead_ms: int = 0) -> ClockOffset:
    """Return the view after some time, with our clock moved forward."""
    return clocks.view(WALL + passed_ms + ahead_ms, STEADY + passed_ms)


@pytest.mark.parametrize(
    ("ahead_ms", "wrong"),
    [
        ((), False),
        ((YEAR,), False),
        ((30_000, 30_000), False),
        ((30_001, 30_001), True),
        ((-MINUTE, -MINUTE - 2_000), True),
        ((0, YEAR), False),
        ((MINUTE, YEAR), False),
        ((MINUTE, -MINUTE), False),
        ((0, YEAR, YEAR), False),
        ((0, YEAR, YEAR, YEAR), True),
    ],
)
def test_a_clock_is_wrong_only_against_a_majority_that_agrees(ahead_ms, wrong):
    assert later(clocks_of(*ahead_ms), 0).wrong == wrong


def test_the_operator_may_trust_one_peer_or_ask_for_more():
    assert later(clocks_of(MINUTE, peers_min=1), 0).wrong
    assert not later(clocks_of(MINUTE, MINUTE, peers_min=3), 0).wrong


@given(st.lists(st.sampled_from([0, 20_000, 45_000, 5 * MINUTE, -YEAR]), min_size=1, max_size=7))
def test_some_relay_of_a_cluster_always_keeps_its_clock(cluster):
    views = [
        later(clocks_of(*(own - x for x in cluster[:n] + cluster[n + 1 :])), 0)
        for n, own in enumerate(cluster)
    ]
    assert not all(each.wrong for each in views)


def test_an_offset_and_its_spread_are_told_with_numbers():
    ahead = later(clocks_of(300_000, 299_000, 305_000), 0)
    assert (ahead.offset_ms, ahead.spread_ms) == (300_000, 1_000)
    assert ahead.text == "300.0 s ahead of 3 of 3 peers"
    assert later(clocks_of(-1_500), 0).text == "1.5 s behind the median clock of 1 peer"
    assert ClockOffset().text == "no peer has reported its clock"


@pytest.mark.parametrize("jump_ms", [MINUTE, -MINUTE, YEAR, -YEAR])
def test_a_jump_never_reaches_the_time_that_the_relay_goes_by(jump_ms):
    clocks = clocks_of(0, 0)
    for passed, ahead in enumerate([0, jump_ms, jump_ms, 0]):
        assert clocks.time_ms(WALL + passed + ahead, STEADY + passed) == WALL + passed
        seen = later(clocks, passed, ahead)
        assert (seen.wrong, seen.may_expire, seen.offset_ms) == (bool(ahead), not ahead, ahead)


def test_the_peers_time_does_not_follow_each_round_trip():
    clocks = clocks_of(YEAR, YEAR)
    first = clocks.time_ms(WALL, STEADY)
    for peer in PEERS[:2]:
        clocks.hello(peer, WALL - YEAR - 40, STEADY, STEADY)
    assert clocks.time_ms(WALL, STEADY) == first


def test_a_relay_that_was_suspended_is_right_again_with_the_first_answer():
    clocks = clocks_of(0, 0)
    assert later(clocks, 0, 10 * MINUTE).wrong
    clocks.hello(PEERS[0], WALL + 10 * MINUTE, STEADY, STEADY)
    seen = later(clocks, 0, 10 * MINUTE)
    assert (seen.wrong, seen.may_expire, seen.jump_ms) == (False, True, 0)


def test_a_clock_at_the_tolerance_does_not_flap():
    clocks = clocks_of(0, 0)
    steps = [29_000, 31_000, 29_000, 31_000, 24_000, 29_000]
    assert [later(clocks, 0, x).wrong for x in steps] == [False, True, True, True, False, False]


def test_a_wrong_clock_outlasts_the_restart_of_a_peer_but_not_the_loss_of_all():
    clocks = clocks_of(YEAR, YEAR)
    assert later(clocks, 0).wrong
    clocks.gone(PEERS[0])
    assert later(clocks, 2 * ALONE_MS).wrong
    clocks.gone(PEERS[1])
    assert later(clocks, 3 * ALONE_MS).wrong
    alone = later(clocks, 4 * ALONE_MS)
    assert (alone.wrong, alone.may_expire) == (False, False)
    assert later(clocks, 4 * ALONE_MS + DOUBT_MS).may_expire


def test_of_two_that_disagree_the_one_that_is_ahead_deletes_nothing():
    assert [later(clocks_of(x), 0).may_expire for x in (YEAR, -YEAR)] == [False, True]


def test_a_lone_relay_reports_a_jump_for_a_while_or_until_it_is_undone():
    clocks = clocks_of()
    assert [later(clocks, 0, x).jump_ms for x in (0, YEAR, 0, -MINUTE)] == [0, YEAR, 0, -MINUTE]
    assert later(clocks, JUMP_SHOWN_MS + 1, -MINUTE) == ClockOffset()


def test_a_slow_answer_neither_makes_a_clock_wrong_nor_hides_that_it_is():
    right, wrong = PeerClocks(PEERS), clocks_of(MINUTE, MINUTE)
    for peer in PEERS[:2]:
        right.connected(peer)
        right.hello(peer, WALL, STEADY, STEADY + 2 * MINUTE)  # this process was stopped meanwhile
        wrong.hello(peer, WALL + MINUTE, STEADY, STEADY + 2 * MINUTE)
    assert later(right, 2 * MINUTE).offset_ms == 0
    assert later(wrong, 2 * MINUTE).offset_ms == MINUTE


def test_only_connected_peers_count():
    clocks = clocks_of(0, 0)
    assert later(clocks, RECENT_MS + 1).peers == 0, "both are silent"
    clocks = clocks_of(0, 0)
    clocks.gone(PEERS[0])
    assert not later(clocks, 0, YEAR).wrong


@given(st.lists(offsets, max_size=4), st.lists(offsets, min_size=1, max_size=40))
def test_peers_that_are_not_configured_have_no_say(ours, others):
    clocks = clocks_of(*ours)
    for index, ahead in enumerate(others):
        clocks.connected(stranger := b"stranger %d" % index)
        clocks.hello(stranger, WALL - ahead, STEADY, STEADY)
    assert later(clocks, 0) == later(clocks_of(*ours), 0)


@given(st.lists(st.integers(-100, 100), min_size=1, max_size=12), st.data())
def test_a_minority_of_liars_moves_nothing_beyond_honest_values(honest, data):
    """Half of the peers are a minority, because our own clock counts too."""
    lies = data.draw(st.lists(offsets, max_size=len(honest)))
    seen = later(clocks_of(*honest, *lies), 0)
    assert not seen.wrong
    assert abs(seen.offset_ms) <= max(map(abs, honest))
