"""The release of parked keys."""

from luxrelay.bus.constants import LIVE_TOLERANCE_MS
from luxrelay.node.core.groups.keys import parks
from luxrelay.node.core.groups.keys.opening import OpeningKeys
from luxrelay.node.core.groups.keys.parks import ParkedKeys
from luxrelay.node.core.groups.values import Park


def released(number):
    return Park(b"key", 1, bytes([number]) * 32, 1000 + number, bytes(20), bytes(68))


def test_a_returning_peers_old_releases_displace_no_newer_one(monkeypatch):
    monkeypatch.setattr(parks, "PARKS_MAX", 2)
    ours = ParkedKeys()
    ours.merge(map(released, range(4)))

    assert not ours.merge(map(released, range(2)))
    assert ours.since(0) == [released(2), released(3)]


def test_a_later_release_does_not_postpone_an_earlier_one():
    opening = OpeningKeys()
    opening.add({b"first": 1000}, now=1.0)
    opening.add({b"second": 9000}, now=2.0)
    frontier = (2000 + LIVE_TOLERANCE_MS).to_bytes(8)

    assert not list(opening.take_open(frontier, asked_at=0.5))
    assert list(opening.take_open(frontier, asked_at=1.5)) == [b"first"]
    assert b"second" in opening
