"""How long an ordered lane waits for the peers of a relay that rejoins."""

import time

import pytest

from luxrelay.node.cluster.link.table import LinkTable, State
from luxrelay.node.core.feed import AwaitedPeers
from luxrelay.node.core.groups.jobs.rejoining import LINKED_WAIT_S, RejoiningLanes
from luxrelay.node.core.subscriptions.gaps import CATCH_UP_WAIT_S

LANE = b"a" * 20
OTHER = b"b" * 20
CUT_OFF = AwaitedPeers(frozenset([b"peer"]))
SLOW_PEER = CUT_OFF._replace(has_live_link=True)


def test_a_slow_third_relay_delays_a_lane_once_and_for_less_than_30_s():
    lanes = RejoiningLanes()
    lanes.add(LANE, 0, SLOW_PEER)
    lanes.check(LINKED_WAIT_S - 1, SLOW_PEER)
    assert LANE in lanes
    lanes.check(29, SLOW_PEER)
    assert LANE not in lanes
    lanes.add(LANE, 29, SLOW_PEER)
    assert LANE not in lanes


def test_a_later_partition_has_a_wait_of_its_own():
    lanes = RejoiningLanes()
    lanes.add(LANE, 0, SLOW_PEER)
    lanes.check(999, SLOW_PEER)
    lanes.add(LANE, 1000, CUT_OFF)
    lanes.check(1000 + 2 * LINKED_WAIT_S, CUT_OFF)
    assert LANE in lanes


def test_a_long_comparison_holds_only_the_lanes_of_the_other_side():
    lanes, comparing = RejoiningLanes(), SLOW_PEER._replace(is_comparing=True)
    lanes.add(LANE, 0, comparing)
    lanes.add(OTHER, 0, comparing, of_other_side=False)
    assert OTHER in lanes
    lanes.check(CATCH_UP_WAIT_S - 1, comparing)
    assert (LANE in lanes, OTHER in lanes) == (True, False)
    lanes.check(CATCH_UP_WAIT_S, comparing)
    assert LANE not in lanes


def test_all_lanes_wait_while_missed_messages_arrive_but_not_for_ever():
    lanes, bringing = RejoiningLanes(), SLOW_PEER._replace(is_bringing=True)
    lanes.add(LANE, 0, bringing, of_other_side=False)
    lanes.check(CATCH_UP_WAIT_S - 1, bringing)
    assert LANE in lanes
    lanes.add(LANE, CATCH_UP_WAIT_S, bringing, of_other_side=False)
    assert LANE not in lanes


def test_a_peer_that_returns_beside_a_slow_one_has_a_wait_of_its_own():
    lanes = RejoiningLanes()
    lanes.add(LANE, 0, SLOW_PEER)
    lanes.check(999, SLOW_PEER)
    lanes.add(LANE, 1000, SLOW_PEER._replace(peers=frozenset([b"peer", b"other"])))
    assert LANE in lanes


class LinkedLanes:
    """A busy lane at a relay with two peers, on a clock that `run` advances."""

    def __init__(self, monkeypatch, near):
        self.now = 0
        monkeypatch.setattr(time, "monotonic", lambda: self.now)
        self.links, self.lanes = LinkTable([b"near", b"far"], b"own"), RejoiningLanes()
        self.links.inbound[b"near"].state = near

    def run(self, far, seconds, *, of_other_side=False):
        """Return for how many of these seconds the lane was held."""
        link, held = self.links.inbound[b"far"], 0
        link.state, link.linked = far, far is not State.AWAY
        for _ in range(seconds):
            link.heard_at = self.now if link.linked else link.heard_at
            if (awaited := self.links.awaited_peers()).is_returning:
                self.lanes.add(LANE, self.now, awaited, of_other_side=of_other_side)
            self.lanes.check(self.now, awaited)
            held += LANE in self.lanes
            self.now += 1
        return held


@pytest.mark.parametrize("of_other_side", [False, True])
def test_a_link_that_opens_for_a_moment_leaves_a_wait_for_the_heal(monkeypatch, of_other_side):
    relay = LinkedLanes(monkeypatch, State.AWAY)
    relay.run(State.COMPARING, 1)
    relay.run(State.AWAY, 125)
    held = relay.run(State.COMPARING, 200, of_other_side=of_other_side)
    assert held == (CATCH_UP_WAIT_S if of_other_side else LINKED_WAIT_S)


def test_many_such_moments_leave_most_of_the_wait_for_the_other_side(monkeypatch):
    relay = LinkedLanes(monkeypatch, State.AWAY)
    for _ in range(10):
        relay.run(State.COMPARING, 1)
        relay.run(State.AWAY, 60)
    assert relay.run(State.COMPARING, 200, of_other_side=True) == CATCH_UP_WAIT_S - LINKED_WAIT_S


@pytest.mark.parametrize("near", [State.LIVE, State.AWAY])
@pytest.mark.parametrize("down_s", [0, 1, 60])
@pytest.mark.parametrize("of_other_side", [False, True])
def test_a_relay_that_flaps_or_stays_slow_has_one_wait(monkeypatch, near, down_s, of_other_side):
    relay, held = LinkedLanes(monkeypatch, near), 0
    for _ in range(100):
        held += relay.run(State.COMPARING, 10, of_other_side=of_other_side)
        held += relay.run(State.AWAY, down_s)
    assert held == (CATCH_UP_WAIT_S if of_other_side else LINKED_WAIT_S)


def test_a_peer_that_was_live_has_a_new_wait(monkeypatch):
    relay = LinkedLanes(monkeypatch, State.LIVE)
    for _ in range(2):
        assert relay.run(State.COMPARING, 30) == LINKED_WAIT_S
        assert relay.run(State.LIVE, 1) == 0
