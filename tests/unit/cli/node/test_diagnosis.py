"""Findings that a real node is hard to bring to."""

import pytest

from luxrelay.bus import topic_namespace
from luxrelay.bus.answers import Head
from luxrelay.cli.node.diagnosis import of_positions, of_status


@pytest.mark.parametrize(
    ("asked_ms", "answered_ms", "state", "words"),
    [
        (3_600_000, 3_600_009, "fail", "3,600.0 s ahead"),
        (-40_000, -31_000, "fail", "31.0 s behind"),
        (-90_000, 90_000, "ok", " 0.0 s"),
    ],
)
def test_clocks(asked_ms: int, answered_ms: int, state: str, words: str) -> None:
    """A slow answer is no wrong clock; two relays that disagree fail, whoever is wrong."""
    health = {"clock": {"state": "unknown", "offset_ms": 31_000}, "clock_text": "", "reasons": []}
    status = {"network": "n", "time_ms": 0, "peers": {}, "catch_up": {"complete": None}}
    found = {
        each.check: each
        for each in of_status(status | {"network_health": health}, asked_ms, answered_ms, None)
    }

    assert (found["own clock"].state, found["clock"].state) == (state, "fail")
    assert words in found["own clock"].found


def test_a_position_before_what_is_held() -> None:
    """What has expired unread is counted."""
    lane = topic_namespace("a")
    (found,) = of_positions(
        {lane: 2}, [Head(namespace_id=lane, parent_id=lane, latest_seq=9, floor_seq=5)]
    )

    assert (found.state, found.found) == ("note", "7 sequences behind the relay, 3 of them expired")


@pytest.mark.parametrize(("link", "state"), [("live", "ok"), ("away", "note")])
def test_a_member_of_a_consortium_is_not_told_to_list_peers(link: str, state: str) -> None:
    relays = [{"member": "shipper", "link": "self"}, {"member": "north", "link": link}]
    health = {"clock": {"state": "unknown", "offset_ms": 0}, "clock_text": "", "reasons": []}
    status = {"network": "n", "time_ms": 0, "peers": {}, "catch_up": {"complete": None}}
    status |= {"network_health": health, "consortium": {"relays": relays}}
    found = {each.check: each for each in of_status(status, 0, 0, None)}

    assert found["partners"].state == state
    assert "gossip.peers" not in str(found)
