"""Observers hear of events in the order of their subscription, for as long as it lasts."""

import pytest

from luxrelay.base.observers import Observers


def test_a_task_that_is_restarted_leaves_no_subscription_behind():
    events, heard = Observers(), []
    events.subscribe(lambda number: heard.append(("lasting", number)))
    with pytest.raises(KeyError), events.subscribed(lambda n: heard.append(("task", n))):  # noqa: PT012
        events.notify(1)
        raise KeyError
    events.notify(2)
    assert heard == [("lasting", 1), ("task", 1), ("lasting", 2)]


def test_one_that_leaves_during_an_event_makes_no_other_miss_it():
    events, heard = Observers(), []

    def once(_):
        events.unsubscribe(once)

    events.subscribe(once)
    events.subscribe(heard.append)
    events.notify("first")
    assert heard == ["first"]
