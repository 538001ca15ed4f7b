"""A topic stops crossing while one relay of the partner is away."""

import pytest
from tests.unit.node.core.resolved.changes import PERIOD_MS, ChangeHistory
from tests.unit.node.core.resolved.network import ORDERS, QUOTES, Message


@pytest.mark.regression
@pytest.mark.parametrize("is_retired", [False, True])
@pytest.mark.parametrize("away_s", [20, 100])
def test_a_relay_that_was_away_closes_no_period_without_its_peers_backlog(away_s, is_retired):
    world = ChangeHistory(1)
    world.begin()
    away, sender = world.cluster("shipper")[0], world.cluster("north")[0]
    world.topics, away.disk.is_retired = [ORDERS], is_retired
    world.calm(3, 20_000), world.calm(4, 1000)
    world.isolate(away)
    quote = Message(next(world.numbers), QUOTES.id, world.now_ms, "north", sender.label)
    sender.validated.append(quote)
    world.calm(away_s // 5, 5000)
    world.sign(limits={QUOTES.name: frozenset({"shipper"})})
    sender.take_roster(world.roster)
    world.calm(5, 1000)
    world.heal(away)
    away.refusing.add(quote)  # the peer's backlog takes longer than the marks
    world.calm(20, 5000)
    assert quote not in away.disk.had
    assert world.state(away, QUOTES, quote.timestamp - PERIOD_MS // 2)[0] == "lost"
