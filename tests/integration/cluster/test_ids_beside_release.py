"""The ids of finished jobs pass between today's relay and one of the last release."""

import pytest
from clusters import Cluster

from .test_group_replication import GROUP, TOPIC
from .test_records_beside_release import NEW, OLD, relays

__all__ = ["relays"]
pytestmark = [pytest.mark.slow, pytest.mark.long]


def test_ids_cross_both_ways_and_outlast_the_upgrade_of_a_killed_relay(relays, eventually):
    def submit(number, ids, replicas=1):
        with relays.client(number, replicas=replicas, pack=True) as client:
            for each in ids:
                client.send(TOPIC, str(each), id=str(each))

    submit(NEW, range(40), replicas=2)
    assert relays.numbers(NEW, 40) == list(range(40))
    eventually(lambda: relays.lags(OLD) == {GROUP: 0})
    submit(OLD, range(80), replicas=2)
    relays.stop(NEW)
    assert relays.numbers(OLD, 40) == list(range(40, 80))
    relays.start(NEW)
    eventually(lambda: relays.lags(NEW) == relays.lags(OLD) == {GROUP: 0})
    relays.kill(OLD)
    submit(NEW, range(81))
    assert relays.numbers(NEW, 1) == [80]
    relays.stop(NEW)

    Cluster.start(relays, OLD)  # with today's code
    submit(OLD, [*range(80), 81])
    assert relays.numbers(OLD, 1) == [81]
