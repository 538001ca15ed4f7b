"""A relay that throttles a peer, or falls behind its peers, says so."""

from dataclasses import replace

import pytest

from luxrelay.base.limits.cost import CostConfig
from luxrelay.base.limits.peer_meter import PeerMeter, peer_payer
from luxrelay.bus.rules.limits import LimitConfig, Rate
from luxrelay.node.core.commit.rates import NodeRates
from luxrelay.node.health.throttling import Throttling
from luxrelay.node.mesh.catch_up.behind import ReplicationLag
from luxrelay.node.net.addresses import peer_text
from luxrelay.sync.messages import SeqRange
from luxrelay.sync.report import CatchUpProgress, CatchUpReport, PeerReport

PEER = bytes.fromhex("002408011220") + bytes(32)


class Relay:
    """The limits of one relay and their check, on a clock that the test moves."""

    def __init__(self, host, *, named=False):
        self.now = 0
        self.meter = PeerMeter(CostConfig(), self.clock, known_peers=[PEER] * named)
        self.rates = NodeRates(LimitConfig(peer=Rate(10)), self.clock)
        self.check = Throttling(self.meter.peers, self.rates.take_limited_peers, self.clock)
        self.payer = peer_payer(PEER, host)
        self.meter.connected(PEER, host)
        self.meter.names_us(PEER, host)

    def clock(self):
        """Return the time, seconds."""
        return self.now

    def spend(self):
        """Let the peer use up its CPU budget."""
        while not self.meter.take(self.payer, 10_000):
            pass

    def send(self):
        """Let the peer use up its rate of messages."""
        while self.rates.admit(PEER, 1):
            pass

    def after(self, seconds, doing=lambda: None):
        """Return the problems after doing something once a second."""
        for _ in range(seconds):
            self.now += 1
            doing()
            found = self.check.problems()
        return found


@pytest.mark.parametrize(
    ("host", "named", "doing", "limit", "failing"),
    [
        ("10.0.0.1", False, "spend", "sync.stranger_ms_per_s", True),
        ("11.1.0.1", True, "spend", "sync.known_ms_per_s", True),
        ("11.1.0.1", True, "send", "limits.peer_messages_per_s", True),
        ("11.1.0.1", False, "spend", "sync.stranger_ms_per_s", False),
        ("11.1.0.1", False, "send", "limits.peer_messages_per_s", False),
    ],
)
def test_lasting_throttling_names_the_peer_and_the_limit(host, named, doing, limit, failing):
    """An unknown peer on the internet cannot make the relay unhealthy."""
    relay = Relay(host, named=named)
    assert relay.after(15, getattr(relay, doing)) == []
    (problem,) = relay.after(1, getattr(relay, doing))
    assert f"{peer_text(PEER)} at {host} by {limit}" in problem.text
    assert limit in problem.remedy
    assert problem.failing is failing
    assert relay.after(10) == []


def test_bursts_now_and_then_are_no_problem():
    """Each is over before it has lasted."""
    relay = Relay("10.0.0.1")
    for _ in range(5):
        assert relay.after(5, relay.spend) == relay.after(20) == []


LEVEL = CatchUpReport(
    complete=True,
    cancelled=False,
    rounds=1,
    namespaces=0,
    namespaces_done=0,
    holes_left=(),
    holes_unlisted=0,
    skipped=(),
    skipped_messages=0,
    disagreements=0,
    peers=(PeerReport(peer="one:1", heads=1, stored=5),),
    seconds=0.1,
)
HOLE = replace(LEVEL, complete=False, holes_left=((bytes(20), SeqRange(1, 700)),))
BUSY = "the relay is busy (ask again in 2.0 s)"


def failed(report, reason, **more):
    """Return a report whose peer was given up."""
    peer = PeerReport(peer="one:1", failures=3, given_up="failures", reason=reason, **more)
    return replace(report, complete=False, peers=(peer,))


@pytest.mark.parametrize(
    ("report", "why"),
    [
        (failed(HOLE, "too slow", heads=1), "it lacks 700 messages; one:1: too slow"),
        (failed(LEVEL, BUSY), f"one:1 refuses it: {BUSY}"),
        (replace(LEVEL, seconds=12.0), "the last catch-up fetched 5 messages in 12 s"),
        (LEVEL, None),
        (HOLE, None),  # any sender can leave one
        (failed(HOLE, "the relay cannot be reached"), None),
    ],
)
def test_a_relay_is_behind_when_its_catch_ups_keep_falling_short(report, why):
    """Not for a hole that nobody can fill, nor for a peer that is down."""
    now_ms = 0
    behind = ReplicationLag(lambda: [None], lambda: now_ms)
    for now_ms in range(0, 35_000, 5_000):  # noqa: B007  the clock reads it
        assert behind.problems() == []
        behind.began()
        behind.ended(None, report)
    expected = [f"this relay has been behind its peers for 30 s: {why}"] if why else []
    assert [problem.text for problem in behind.problems()] == expected
    behind.ended(None, LEVEL)
    assert behind.problems() == []


def test_a_catch_up_that_does_not_end_is_behind_too():
    """It has no report yet, only progress."""
    now_ms = 0
    behind = ReplicationLag(lambda: [None], lambda: now_ms)
    behind.began()
    now_ms = 30_000
    counts = {"round": 1, "pages": 9, "received": 900, "rejected": 0, "outstanding": 1}
    behind.progressed(None, CatchUpProgress(stored=900, namespaces=5, namespaces_done=1, **counts))
    (problem,) = behind.problems()
    assert problem.failing
    assert not behind.problems(loaded=lambda: True)[0].failing
    assert "it has fetched 900 messages, and 4 lanes lack more" in problem.text
