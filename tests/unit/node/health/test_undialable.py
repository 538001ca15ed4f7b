"""Whose word decides that a node cannot be dialled."""

from types import SimpleNamespace

import pytest

from luxrelay.gossip.roles import NodeRole
from luxrelay.node.health.roles import dialling_problems
from luxrelay.node.net.links import GossipLink

PUBLIC, PRIVATE = 0, 1
"""Values of `luxrelay.node.net.records.nearness`."""


@pytest.mark.parametrize(
    ("reports", "warns"),
    [
        ([], False),
        ([(PUBLIC, False), (PRIVATE, True)], True),
        ([(PUBLIC, False), (PUBLIC, True)], False),
        ([(PUBLIC, True), (PRIVATE, False)], False),
        ([(PUBLIC, None), (PRIVATE, True)], False),
        ([(PUBLIC, None), (PRIVATE, False)], True),
    ],
)
def test_the_most_distant_peers_that_have_tried_decide(reports, warns):
    config = SimpleNamespace(peering=SimpleNamespace(bootstrap=["seed"], role=NodeRole.RELAY))
    links = {
        peer: GossipLink(bytes([peer]), nearness=near, reached_us=reached)
        for peer, (near, reached) in enumerate(reports)
    }

    assert len(list(dialling_problems(config, SimpleNamespace(links=links)))) == warns
