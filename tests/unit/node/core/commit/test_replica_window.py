"""When a relay commits further requests for replicas."""

import pytest

from luxrelay.node.core.commit.replica_window import DELAY_S, LEAST_BYTES, PROBE_S, ReplicaWindow


def test_a_light_load_may_wait_for_any_time():
    window = ReplicaWindow()
    window.add("a", LEAST_BYTES - 1, 0.0)
    assert window.is_open(DELAY_S)


def test_it_is_closed_from_the_delay_of_the_oldest_until_the_probe_after_the_newest():
    window = ReplicaWindow()
    window.add("a", LEAST_BYTES, 0.0)
    window.add("b", 1, 0.125)
    times = (0.125, DELAY_S, PROBE_S, PROBE_S + 0.125)
    assert list(map(window.is_open, times)) == [True, False, False, True]


@pytest.mark.parametrize("confirmed", [False, True])
def test_a_request_that_was_overtaken_is_no_backlog(confirmed):
    window = ReplicaWindow()
    window.add("stuck", LEAST_BYTES, 0.0)
    window.add("later", 1, 0.0)
    window.remove("later", confirmed=confirmed)
    assert window.is_open(DELAY_S) == confirmed
    window.remove("stuck", confirmed=False)
    assert window.is_open(DELAY_S)
