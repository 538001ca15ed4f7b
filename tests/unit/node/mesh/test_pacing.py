"""A relay's announcements against the limiter of a peer with the same settings."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from luxrelay.bus.rules.limits import LimitConfig, Rate, RateLimiter
from luxrelay.node.mesh.gossip import pacing
from luxrelay.node.mesh.gossip.pacing import (
    AGE_MAX_MS,
    BURST_BYTES,
    AnnouncementPacer,
    PacedMessage,
)

LIMITS = LimitConfig(namespace=Rate(500), sender=Rate(500))
QUOTA = 8 * 1024 * 1024


def burst(count, sender=b"a", topic=b"room", *, first=1, size=300, **fields):
    """Return a lane's next messages, dated 0."""
    lane = {"namespace_id": topic + sender, "sender_pub_key": sender, "timestamp": 0}
    headers = (SimpleNamespace(seq=first + n, encode=bytes, **lane) for n in range(count))
    return [PacedMessage(x, topic, bytes(size), size, False)._replace(**fields) for x in headers]


def drained(pacer):
    """Return each message with the time at which it is sent."""
    sent, tenths = [], 0
    while pacer:
        now = tenths / 10
        sent += [(now, each) for each in pacer.take(now, 100 * tenths)]
        pacer.behind(now)
        tenths += 1
    return sent


@pytest.mark.parametrize(
    "lanes",
    [
        [(b"a", b"room")],
        [(b"a", b"room"), (b"b", b"room")],
        [(b"a", b"room"), (b"a", b"hall")],
        [(bytes([n]), bytes([n])) for n in range(4)],
    ],
)
def test_a_peer_drops_nothing_of_a_burst_and_gets_each_lane_in_order(lanes):
    """Also if it is busy for 0.7 s, and reads what has come meanwhile at once."""
    pacer, peer, count = AnnouncementPacer(LIMITS, QUOTA), RateLimiter(LIMITS), 8_000 // len(lanes)
    for lane in lanes:
        assert not pacer.passes(burst(count, *lane), 0.0, paced=True)

    seqs = {}
    for now, each in drained(pacer):
        read_at, weighed = max(now, 0.7), (each.topic, each.header.sender_pub_key, 300, None)
        assert peer.admit_peer(b"us", 300, read_at)
        assert peer.charge_all([weighed], read_at)
        seqs.setdefault(each.header.namespace_id, []).append(each.header.seq)
    assert list(seqs.values()) == [list(range(1, count + 1))] * len(lanes)


def test_what_fits_or_goes_to_listing_peers_does_not_wait():
    pacer = AnnouncementPacer(LIMITS, QUOTA)
    assert pacer.passes(burst(50_000), 0.0, paced=False)
    assert pacer.passes(burst(750), 0.0, paced=True)
    assert not pacer


def test_a_policys_rate_replaces_that_of_the_namespace():
    pacer = AnnouncementPacer(replace(LIMITS, namespace=Rate(1)), QUOTA)
    assert pacer.passes(burst(100, has_policy_rate=True), 0.0, paced=True)
    assert not pacer.passes(burst(100, topic=b"hall"), 0.0, paced=True)


def test_no_message_overtakes_one_that_waits_or_is_being_sent():
    pacer = AnnouncementPacer(LIMITS, QUOTA)
    pacer.passes(burst(751), 0.0, paced=True)
    assert len(pacer.take(0.0, 0)) + len(pacer.take(5.0, 0)) == 751

    assert not pacer.passes(burst(1, first=752), 5.0, paced=False)
    assert [each.header.seq for each in pacer.take(5.0, 0)] == [752]


def test_a_quiet_sender_does_not_wait_behind_anothers_burst():
    pacer = AnnouncementPacer(LIMITS, QUOTA)
    pacer.passes(burst(8_000), 0.0, paced=True)
    pacer.take(0.0, 0)
    pacer.passes(quiet := burst(1, b"b"), 0.0, paced=True)
    assert quiet[0] in pacer.take(0.1, 0)


def test_large_messages_keep_to_the_topics_quota():
    pacer, size = AnnouncementPacer(LIMITS, QUOTA), 40_000
    pacer.passes(burst(700, size=size), 0.0, paced=True)
    sent = drained(pacer)
    assert len(sent) == 700
    assert all((n + 1) * size <= BURST_BYTES + at * QUOTA + 1 for n, (at, _) in enumerate(sent))


def test_a_long_wait_and_a_late_message_are_left_to_repair():
    pacer = AnnouncementPacer(LIMITS, QUOTA)
    pacer.passes(burst(8_000), 0.0, paced=True)
    assert (pacer.behind(0.5), pacer.behind(1.0)) == (set(), {b"room"})

    assert pacer.take(1.0, AGE_MAX_MS + 1) == []
    assert (pacer.behind(1.0), pacer.behind(1.0)) == ({b"room"}, set())


@pytest.mark.parametrize(("limit", "value"), [("QUEUED_MAX", 900), ("QUEUED_BYTES_MAX", 270_000)])
def test_what_finds_the_queue_full_is_left_to_repair(monkeypatch, limit, value):
    monkeypatch.setattr(pacing, limit, value)
    pacer = AnnouncementPacer(LIMITS, QUOTA)
    pacer.passes(burst(1_000), 0.0, paced=True)
    assert pacer.behind(0.0) == {b"room"}
    assert len(drained(pacer)) == 900
