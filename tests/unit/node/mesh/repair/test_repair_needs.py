"""When a relay compares with which peer, and for how long that marks its history."""

import random

import pytest

from luxrelay.node.mesh.repair.needs import (
    FAILURES_MAX,
    MARK_S,
    RESTS,
    RUNNING_MAX,
    STALL_S,
    TOPICS_MAX,
    RepairNeeds,
)

A, B, STRANGER = b"a", b"b", b"stranger"
ROOM, HALL = b"r" * 20, b"h" * 20


def level(*chosen, strangers=()):
    """Return needs whose peers were all compared with, long before time 0."""
    needs = RepairNeeds(random.Random(1))
    for peer in (*chosen, *strangers):
        needs.connected(peer, peer.decode(), -100.0, chosen=peer in chosen)
    while comparison := needs.begin(-99.0):
        needs.ended(comparison.peer, [], 0.0, -99.0)
    assert not needs.marked(0.0)
    return needs


def test_a_connection_marks_all_topics_until_its_comparison_has_ended():
    needs = level()
    needs.connected(A, "a", 0.0, chosen=True)
    assert (needs.marked(0.0), needs.begin(0.0)) == ({None}, None)

    assert needs.begin(1.0) == (A, {None}, False)
    needs.ended(A, [HALL], 0.0, 1.0)
    assert needs.marked(1.0) == {HALL}
    assert needs.begin(2.0) == (A, {HALL}, True)
    needs.ended(A, [], 0.0, 2.0)
    assert (needs.marked(2.0), needs.is_waiting()) == (set(), False)


def test_a_need_that_arises_during_a_comparison_gets_another():
    needs = level(A)
    needs.add([A], ROOM, 0.0, certain=True)
    needs.begin(1.0)
    needs.add([A], ROOM, 1.1, certain=True)
    needs.ended(A, [], 0.0, 1.2)

    assert needs.marked(1.2) == {ROOM}
    assert needs.begin(2.0).topics == {ROOM}


def test_a_claim_marks_until_it_is_checked():
    needs = level(A)
    needs.add([A], ROOM, 0.0, certain=False)
    assert needs.marked(0.0) == {ROOM}
    needs.begin(1.0)
    assert needs.marked(1.0) == {ROOM}
    needs.ended(A, [], 0.0, 1.5)
    assert not needs.marked(1.5)


def test_endless_claims_leave_time_for_one_that_brings_messages():
    needs, marked_s = level(A), 0
    for now in range(1_000):
        needs.ended(A, [], 0.0, now)
        needs.add([A], ROOM, now, certain=False)
        marked_s += bool(needs.marked(now))
        needs.begin(now + 0.5)
    assert marked_s <= MARK_S / 2 + 100

    needs.stored(A, ROOM, 1_000)
    assert all(needs.marked(now) == {ROOM} for now in range(1_000, 1_025))


@pytest.mark.parametrize("claimed", [None, ROOM])
def test_a_mark_lasts_until_all_claims_are_checked_once_one_was_true(claimed):
    needs = level(A, B)
    needs.add(None, claimed, 0.0, certain=False)
    assert not needs.marked(40.0)  # mere claims have used up their time
    needs.stored(first := needs.begin(41.0).peer, ROOM, 41.5)
    needs.ended(first, [], 0.0, 42.0)
    assert needs.marked(42.0) == {ROOM}

    needs.ended(needs.begin(42.0).peer, [], 0.0, 42.5)
    assert not needs.marked(42.5)


def test_a_claim_that_could_not_be_checked_marks():
    needs = level(A, strangers=[STRANGER])
    needs.add([A], ROOM, 0.0, certain=False)
    needs.add([STRANGER], HALL, 0.0, certain=False)
    needs.ended(needs.begin(1.0).peer, [ROOM], 0.0, 1.0)
    needs.ended(needs.begin(1.0).peer, [HALL], 0.0, 1.0)
    assert needs.marked(1.0) == {ROOM}


def test_a_stranger_is_compared_with_and_marks_nothing():
    needs = level()
    needs.connected(STRANGER, "s", 0.0, chosen=False)
    assert needs.begin(1.0).peer == STRANGER
    needs.stored(STRANGER, ROOM, 1.0)
    assert not needs.marked(1.0)


def test_strangers_share_a_fifth_of_a_thread_and_delay_no_chosen_peer():
    strangers = [b"s%d" % n for n in range(9)]
    needs = level(A, strangers=strangers)
    needs.add(strangers, None, 0.0, certain=False)
    needs.ended(needs.begin(1.0).peer, [], 2.0, 3.0)
    assert needs.begin(2.9 + 2 * RESTS) is None

    stalled = [needs.begin(20.0 + n * STALL_S) for n in range(RUNNING_MAX + 1)]
    assert [each is not None for each in stalled] == [True] * RUNNING_MAX + [False]
    needs.add([A], None, 30.0, certain=True)
    assert needs.begin(30.5).peer == A


def test_a_second_peer_is_asked_only_beside_one_that_brings_nothing():
    needs = level(A, B)
    needs.add(None, ROOM, 0.0, certain=True)
    first = needs.begin(1.0).peer
    needs.stored(first, ROOM, 2.5)

    assert needs.begin(2.4 + STALL_S) is None
    assert needs.begin(2.5 + STALL_S).peer != first


def test_a_peer_that_always_fails_is_given_up():
    needs, tries = level(A), 0
    needs.add([A], ROOM, 0.0, certain=True)
    for tenths in range(1_200):
        if needs.begin(tenths / 10):
            needs.ended(A, [ROOM], 0.0, tenths / 10)
            tries += 1
    assert (tries, needs.is_waiting()) == (FAILURES_MAX, False)


@pytest.mark.parametrize(("trickles", "longest_s"), [(False, MARK_S), (True, 10 * MARK_S)])
def test_a_comparison_that_never_ends_marks_for_a_bounded_time(trickles, longest_s):
    needs, marked_s = level(A, B), 0
    needs.add([A], ROOM, 0.0, certain=True)
    needs.begin(0.5)
    for now in range(1, 3_000):
        if trickles:
            needs.stored(A, ROOM, now)
        marked_s += bool(needs.marked(now))
    assert 0.95 * longest_s < marked_s <= longest_s

    needs.add([B], HALL, 3_000.0, certain=True)
    assert needs.marked(3_000.0) == {HALL}


def test_new_identities_of_one_network_mark_for_a_tenth_of_the_time():
    needs, marked_s = level(), 0
    for now in range(10_000):
        peer = b"%d" % (now // 20)
        if now % 20 == 0:
            needs.connected(peer, "8.8.0.0/16", now, chosen=True)
        marked_s += bool(needs.marked(now))
        if now % 20 == 10:
            needs.disconnected(peer, now)
    assert MARK_S < marked_s <= MARK_S + 1_000


def test_more_topics_than_are_kept_become_all():
    needs = level(A)
    for number in range(2 * TOPICS_MAX):
        needs.add([A], number.to_bytes(20), 0.0, certain=False)
    topics = needs.begin(1.0).topics
    assert (None in topics, len(topics)) == (True, TOPICS_MAX + 1)
