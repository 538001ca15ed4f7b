"""How long an ordered lane waits for the peers of a relay that rejoins."""

from luxrelay._relay.core.feed import AwaitedPeers
from luxrelay._relay.core.groups.rejoining import LINKED_WAIT_S, RejoiningLanes

LANE = b"a" * 20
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
