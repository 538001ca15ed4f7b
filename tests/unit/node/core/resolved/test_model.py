"""Samples of the histories; `make nightly PART=model-resolved` runs 10,000 of each kind."""

import pytest
from tests.unit.node.core.resolved.changes import ChangeHistory, EarlyChangeHistory
from tests.unit.node.core.resolved.faults import FaultHistory
from tests.unit.node.core.resolved.histories import failure
from tests.unit.node.core.resolved.network import ORDERS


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
        pytest.param(7992, id="a payload holds a topic before the start of a new member"),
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


def started(seed=0):
    """Return two firms in planned work, of which the shipper has two or three relays."""
    history = ChangeHistory(seed)
    history.begin()
    return history, history.cluster("shipper"), history.cluster("north")[0]


@pytest.mark.regression
@pytest.mark.parametrize(("is_retired", "state"), [(True, "open"), (False, "lost")])
def test_a_stopped_relay_is_no_loss_at_the_partner_if_it_has_retired(is_retired, state):
    history, (stopped, *others), north = started()
    history.retire(*[stopped] * is_retired), stopped.stop()
    period, history.is_planned = (history.now_ms, history.now_ms + 1000), is_retired
    history.calm(6, 60_000), history.calm(3, 1000)
    assert history.ask(north, ORDERS, *period, ttl_ms=60_000).state == state
    # A relay that may have messages is a loss beside a retired one, too.
    for each in others:
        each.stop()
    history.calm(3, 60_000)
    assert history.ask(north, ORDERS, *period, ttl_ms=60_000).state == "lost"


@pytest.mark.regression
@pytest.mark.parametrize("is_north_stopped", [False, True])
def test_a_member_that_returns_still_answers_for_its_first_membership(is_north_stopped):
    history, (shipper, *_), _ = started()
    history.add_member("")
    for each in history.cluster("north") * is_north_stopped:  # its row stays before the period
        history.retire(each), each.stop()
    history.welcome = lambda _: None
    period = history.now_ms, history.now_ms + 1000
    for change in history.remove_member, history.add_member:
        history.calm(4, 20_000), change("south"), history.calm(4, 20_000)
        assert history.ask(shipper, ORDERS, *period, members={"south"}).complete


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
