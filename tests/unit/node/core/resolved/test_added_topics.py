"""A relay with a new store lists topics that are younger than a period."""

import json

import pytest
from tests.unit.node.core.resolved.changes import ADDED, ChangeHistory

from luxrelay.bus.model.resolution import Resolution
from luxrelay.bus.model.verdict import PeriodQuestion, judge
from luxrelay.node.core.resolved.values import ANY


@pytest.mark.regression
@pytest.mark.parametrize(("is_added", "state"), [(True, "complete"), (False, "unknown")])
def test_a_new_relay_spoils_a_pattern_only_by_a_topic_that_the_others_lack(is_added, state):
    world = ChangeHistory(1)
    world.begin()
    period = world.now_ms, world.now_ms + 20_000
    world.calm(6, 20_000), world.calm(3, 1000)
    old = world.cluster("shipper")
    for relay in old if is_added else ():
        relay.carried = [ADDED, *relay.carried]
    world.restart_each(old)
    new = world.configured("shipper", old[0].share, [ADDED, *old[0].carried])
    new.is_new = True
    new.start()
    world.restart_each(old)
    world.welcome([new])
    world.calm(6, 20_000), world.calm(3, 1000)

    said = {x.label: json.dumps(world.ask(x, ANY, *period).to_json()) for x in (*old, new)}
    answers = {label: Resolution.of(json.loads(each)) for label, each in said.items()}

    assert ADDED.name in answers[new.label].topics
    assert judge(PeriodQuestion(*period), {"**": answers}).state == state
