"""How long an ordered lane waits for the peers of a relay that rejoins."""

from luxrelay._relay.core.feed import AwaitedPeers
from luxrelay._relay.core.groups.rejoining import LINKED_WAIT_S, RejoiningLanes
from luxrelay._relay.core.subscriptions.gaps import CATCH_UP_WAIT_S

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
