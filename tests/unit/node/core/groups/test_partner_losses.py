"""Which of a partner's losses the workers hear of when relays exchange their confirmations."""

import pytest

from luxrelay import Missed
from luxrelay.node.core.groups.jobs.dispatch import Dispatcher
from luxrelay.node.core.groups.losses.partner_losses import PERIODS_MAX, PartnerLosses
from luxrelay.node.core.groups.values import Counts, GroupSettings, LostPeriod
from luxrelay.node.core.resolved.notices import PAUSE_MS
from luxrelay.node.core.resolved.values import LossReason

from ..resolved.test_notices import ORDERS, SHIPPER, Relay  # noqa: TID252  the tests are no package

END_MS = 1_000_001


def group():
    dispatcher = Dispatcher(GroupSettings(), Counts(), lambda _: None)
    return PartnerLosses(dispatcher, {}, ()), dispatcher


@pytest.mark.parametrize("hears_first", [False, True])
@pytest.mark.parametrize(
    ("reason", "confirmed", "is_told"),
    [
        ("deleted", ("shipper", "deleted", 5, END_MS), False),
        ("deleted", ("shipper", "deleted", 6, END_MS), False),
        ("deleted", ("shipper", "deleted", 2006, END_MS), True),
        ("deleted", ("shipper", "deleted", 5, END_MS - 1), True),
        ("deleted", ("shipper", "silent", 5, END_MS), True),
        ("deleted", ("carrier", "deleted", 5, END_MS), True),
        ("removed", ("shipper", "removed", 5, END_MS - 2000), False),
        ("removed", ("shipper", "removed", 5, END_MS - 60_000), True),
    ],
)
def test_only_what_a_confirmation_covers_is_left_out(reason, confirmed, is_told, hears_first):
    relay, (losses, dispatcher) = Relay(), group()
    relay.lose("shipper", reason=LossReason(reason))
    if hears_first:
        losses.hear([LostPeriod(*confirmed)])
    losses.tell(relay.notices, ORDERS.id, 0)
    losses.hear([LostPeriod(*confirmed)])
    assert dispatcher.untold_missed() == [Missed(5, "shipper")] * is_told


def test_only_a_workers_confirmation_is_passed_on():
    relay, (losses, dispatcher) = Relay(), group()
    relay.lose("shipper")
    events = losses.tell(relay.notices, ORDERS.id, 0)
    assert (losses.confirm([]), losses.told_to_save()) == (False, {})
    dispatcher.confirm(events)
    assert losses.confirm(events)
    assert losses.confirmed_to_save(whole=False) == [("shipper", "deleted", 5, END_MS)]
    assert losses.confirmed_to_save(whole=False) == []


def test_a_loss_that_grows_by_a_millisecond_is_told_again():
    relay, (losses, dispatcher) = Relay(), group()
    relay.lose("shipper")
    dispatcher.confirm(events := losses.tell(relay.notices, ORDERS.id, 0))
    losses.confirm(events)
    relay.now_ms += PAUSE_MS
    relay.losses[SHIPPER] = [
        each._replace(since_ms=4, learned_ms=relay.now_ms) for each in relay.losses[SHIPPER]
    ]
    relay.notices.look()
    assert losses.tell(relay.notices, ORDERS.id, 0) == [Missed(4, "shipper")]


def test_the_oldest_periods_are_forgotten_and_are_no_news():
    losses, _ = group()
    periods = [LostPeriod("liar", "deleted", x, x + 1) for x in range(PERIODS_MAX + 1)]
    assert (losses.hear(periods), losses.hear(periods[:1])) == (True, False)
    assert losses.confirmed == set(periods[1:])
