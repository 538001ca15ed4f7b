"""Samples of the histories; `make model-resolved` runs 10,000 of each kind."""

import pytest
from tests.unit.relay.resolved.changes import ChangeHistory, EarlyChangeHistory
from tests.unit.relay.resolved.faults import FaultHistory
from tests.unit.relay.resolved.histories import failure
from tests.unit.relay.resolved.network import ORDERS


def first_failure(kind, seeds):
    return next(filter(None, (failure(seed, [kind]) for seed in seeds)), "")


def test_a_few_histories_have_the_four_properties():
    assert not first_failure(FaultHistory, range(12))


def test_a_few_histories_of_changes_are_safe_and_precise():
    assert not first_failure(ChangeHistory, range(6))
    assert not first_failure(EarlyChangeHistory, range(4))


@pytest.mark.regression
@pytest.mark.parametrize("seed", [0, 8, 12, 14])
def test_a_relay_that_is_added_and_wiped_as_the_firms_start_leaves_periods_complete(seed):
    history = EarlyChangeHistory(seed)
    history.changes = lambda: [(x, "shipper") for x in ("add_relay", "replace_disk", "add_topic")]
    history.run()
    for relay in history.cluster("north"):
        period = history.began_ms + 5000, history.began_ms + 60_000
        assert history.ask(relay, ORDERS, *period, members={"shipper"}).complete


@pytest.mark.regression
@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(1031, id="a topic stops crossing while a new store is cut off"),
        pytest.param(1090, id="a member joins after a period of an unshared topic has closed"),
        pytest.param(1170, id="both relays of a firm get new disks in half a minute"),
        pytest.param(1318, id="a disk is replaced twice in a minute"),
        pytest.param(4554, id="a relay is listed just after a partner's relay got a new disk"),
        pytest.param(7316, id="a firm narrows its share, and widens it again"),
    ],
)
def test_a_history_of_changes_that_once_failed_passes(seed):
    assert not failure(seed, [ChangeHistory])


@pytest.mark.regression
@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(114, id="a member joins after a period of a limited topic has closed"),
        pytest.param(284, id="a topic is limited just after a partner has removed a relay"),
        pytest.param(444, id="a firm's only relay retires just after a topic stopped crossing"),
        pytest.param(7478, id="a firm's first relay retires just after its second was added"),
    ],
)
def test_an_early_history_that_once_failed_passes(seed):
    assert not failure(seed, [EarlyChangeHistory])


@pytest.mark.slow
@pytest.mark.long
def test_many_histories_have_the_four_properties():
    # The first 300 all pass with a cursor that ignores missing payloads.
    assert not first_failure(FaultHistory, [1063, *range(300)])


@pytest.mark.slow
@pytest.mark.long
def test_many_histories_of_changes_are_safe_and_precise():
    assert not first_failure(ChangeHistory, range(200))
    assert not first_failure(EarlyChangeHistory, range(100))
