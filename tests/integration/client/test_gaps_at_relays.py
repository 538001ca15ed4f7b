"""A subscriber of several relays asks the others before it believes a gap or a head."""

from typing import Any

import pytest

from luxrelay import Client
from luxrelay.bus import NamespaceId
from luxrelay.client import Gap, Head, SubscriberConfig
from luxrelay.client.core.subscriptions.relay_heads import confirmed_head

from .conftest import PATIENCE_S, numbered
from .test_failover import Pair, pair, received, relays

__all__ = ["pair", "relays"]
LANE = NamespaceId(bytes(20))
slow = pytest.mark.slow


def gaps_of(events: list[Any]) -> list[tuple[int, int, str]]:
    """Return the gaps among a subscriber's events."""
    return [(each.first, each.last, each.reason) for each in events if isinstance(each, Gap)]


@pytest.fixture
def expiring(pair: Pair) -> Pair:
    """The first relay calls expired what it lacks, as one of an earlier release may."""
    pair.a.forges = (b'"missing"', b'"expired"')
    return pair


@slow
def test_what_another_relay_has_comes_in_order_and_once(pair: Pair) -> None:
    """Only what neither has is reported; the first relay's late copies are dropped."""
    messages, events = pair.signed(9), []
    pair.a.put([messages[0], messages[7]])
    pair.b.put([*messages[1:3], *messages[4:7]])
    with (
        Client(pair.connect()) as client,
        client.subscribe(pair.topic, on_event=events.append) as subscriber,
    ):
        got = [subscriber.receive(PATIENCE_S) for _ in range(7)]
        assert [(x.header.seq, x.late) for x in got] == [(n, False) for n in (1, 2, 3, 5, 6, 7, 8)]
        pair.a.put(messages[1:7])
        assert received(subscriber, 1) == [b"n0003"]
        pair.a.put(messages[8:])
        assert received(subscriber, 1) == [b"n0008"]
    assert gaps_of(events) == [(4, 4, "missing")]


@slow
def test_the_start_of_a_lane_is_not_given_up_while_a_relay_is_away(expiring: Pair, tmp_path: Any):
    """The gap is saved, and a later run fills it."""
    pair, messages, events = expiring, expiring.signed(5), []
    pair.a.put(messages[3:])
    pair.b.put(messages[:3])
    pair.b.cut()
    relay = pair.connect()
    options = {"position": tmp_path / "p", "on_event": events.append}
    with Client(relay) as client, client.subscribe(pair.topic, **options) as subscriber:
        assert received(subscriber, 2) == numbered(5)[3:]
    pair.b.state = "open"
    with Client(relay) as client, client.subscribe(pair.topic, **options) as subscriber:
        assert received(subscriber, 3) == numbered(3)
    assert gaps_of(events) == [(1, 3, "unanswered")]


@slow
def test_a_relay_that_is_gone_does_not_hold_a_gap(pair: Pair, monkeypatch: Any, eventually: Any):
    """It is closed on the word of the relay that answers."""
    monkeypatch.setattr("luxrelay.client.core.reader.search.WAIT_PERIODS", 0.2 / PATIENCE_S)
    pair.a.put(pair.signed(5)[3:])
    pair.a.forges = (b'"floorSeq":0', b'"floorSeq":3')
    pair.b.cut()
    events, config = [], SubscriberConfig(refill_s=0.05)
    with (
        Client(pair.connect()) as client,
        client.subscribe(pair.topic, on_event=events.append, config=config) as s,
    ):
        received(s, 2)
        eventually(lambda: s.receive(0.01) or (1, 3, "expired") in gaps_of(events))


@slow
def test_the_gaps_of_many_lanes_cost_few_requests(pair: Pair) -> None:
    """The other relay's heads are listed once."""
    pair.a.put([pair.signed(2)[1] for _ in range(100)])
    with (
        Client(pair.connect()) as client,
        client.subscribe(pair.topic, on_event=lambda _: None) as subscriber,
    ):
        received(subscriber, 100)
        assert pair.b.requests <= 20


@slow
@pytest.mark.parametrize("has", [0, 3])
def test_latest_is_the_latest_at_any_relay(pair: Pair, has: int, tmp_path: Any) -> None:
    """The subscriber's relay refills after the opening, also after a restart of the subscriber."""
    messages = pair.signed(8)
    pair.b.put(messages[:6])
    if has:
        pair.a.put(messages[:has])
    relay = pair.connect()
    options = {"start": "latest", "position": tmp_path / "p"}
    with Client(relay) as client, client.subscribe(pair.topic, **options) as subscriber:
        pair.a.put([*messages[has:5], messages[6]])
        assert received(subscriber, 1) == [b"n0006"]
    with Client(relay) as client, client.subscribe(pair.topic, **options) as subscriber:
        pair.a.put([messages[5], messages[7]])
        assert received(subscriber, 1) == [b"n0007"]


@slow
def test_a_head_without_its_header_skips_nothing(pair: Pair) -> None:
    """The other relay overstates the lane."""
    messages = pair.signed(3)
    for link in (pair.a, pair.b):
        link.put(messages[:2])
    pair.b.forges = (b'"latestSeq":2', b'"latestSeq":9')
    with (
        Client(pair.connect()) as client,
        client.subscribe(pair.topic, start="latest") as subscriber,
    ):
        pair.a.put(messages[2:])
        assert received(subscriber, 1) == [b"n0002"]


@pytest.mark.parametrize(
    ("own", "others", "confirmed"),
    [(3, [9], 3), (3, [9, 7], 7), (8, [9, 7], 8), (0, [9], 0), (0, [9, 9], 9)],
)
def test_which_head_needs_no_proof(own: int, others: list[int], confirmed: int) -> None:
    """That of the own relay, or one that two relays have reached."""
    ours, *theirs = (Head(namespace_id=LANE, parent_id=LANE, latest_seq=n) for n in (own, *others))
    head = confirmed_head(ours if own else None, theirs)
    assert (head.latest_seq if head else 0) == confirmed
