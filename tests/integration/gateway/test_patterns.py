"""Subscriptions by pattern, spoken frame by frame."""

import json
import re
from base64 import b64decode
from contextlib import closing
from dataclasses import replace

import pytest

from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.bus.model.requests import SubscribeRequest
from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.client import LaneSigner
from luxrelay.errors import GatewayError
from luxrelay.node.api.http.event_ids import Move
from luxrelay.node.api.http.stream_journal import Journals
from luxrelay.node.core.subscriptions import budget
from luxrelay.node.core.subscriptions.lane_set import LaneSet
from luxrelay.node.core.subscriptions.patterns.subscriber import PatternSubscriber
from luxrelay.node.core.subscriptions.start import CLOCK_MARGIN_MS
from luxrelay.node.core.topics.carried_patterns import require_carried
from luxrelay.node.core.topics.hosted import HostedNamespaces
from luxrelay.sync import PublishItem
from luxrelay.sync.messages import WireMessage

from .conftest import GENEROUS, TTL_MS, RunningGateway, now_ms
from .end_users import BrowserSocket, Issuer
from .test_multiplexing import Client

DEVICES = [f"/fleet/1/d{n:02}" for n in range(40)]
A, B, C = DEVICES[:3]
SHOP = "/shop/1/orders"


class Fleet:
    """A relay that carries the topics by their ids, with one sender."""

    def __init__(self, folder, **changes):
        config = replace(GENEROUS, gap_wait_ms=1, **changes)
        self.stand = RunningGateway(folder, config, unnamed=[*DEVICES, SHOP])
        self.names = self.stand.relay.parts.names
        self._key, self.signers, self.clients = SigningKey.generate(), {}, []

    def sign(self, topic, payload=b"on"):
        if topic not in self.signers:
            self.signers[topic] = LaneSigner(self._key, topic_namespace(topic))
        return self.signers[topic].sign(payload, now_ms())

    def store(self, topic, message, *, named=True):
        item = PublishItem(header=message.header, blob=message.blob, parent_id=message.parent)
        (receipt,) = self.stand.client_ingest.publish([replace(item, topic=topic * named)])
        assert receipt.stored

    def publish(self, *topics, payload=b"on", named=True):
        for topic in topics:
            self.store(topic, self.sign(topic, payload), named=named)

    def lane(self, topic):
        return self.signers[topic].namespace_id.hex()

    def dial(self, token=None):
        self.clients.append(Client(self.stand.address, token or self.stand.token("read")))
        return self.clients[-1]

    def follow(self, *patterns, token=None, **members):
        client = self.dial(token)
        client.send(type="open", stream=1, subscribe={"patterns": patterns, **members})
        if not members.get("more"):
            client.wait(lambda: 1 in client.closed or client.of(1, "live"))
        return client


@pytest.fixture
def fleet_with(tmp_path):
    made = []

    def make(**changes):
        made.append(Fleet(tmp_path / "relay", **changes))
        return made[0]

    yield make
    for each in made[0].clients:
        each.close()
    made[0].stand.stop()


@pytest.fixture
def fleet(fleet_with):
    return fleet_with()


def got(client, count=0):
    client.payloads(1, count)
    return [(each["topic"], each["header"]["seq"]) for each in client.of(1)]


def test_stored_and_new_topics_come_once_with_their_names(fleet):
    fleet.publish(*DEVICES[:30], *DEVICES[:30], SHOP)
    client = fleet.follow("/fleet/*/*", "/fleet/**")
    assert sorted(got(client)) == [(each, seq) for each in DEVICES[:30] for seq in (1, 2)]
    fleet.publish(SHOP, *DEVICES)
    assert sorted(got(client, 100)[60:]) == [(x, 3 if x < DEVICES[30] else 1) for x in DEVICES]
    assert {each["type"] for each in client.events[1]} == {"subscribed", "message", "live"}


def test_a_topic_that_is_named_later_is_read_from_its_oldest_message(fleet):
    fleet.publish(A, A, B, named=False)
    fleet.publish(C)
    client = fleet.follow("/fleet/**", after="latest")
    assert client.of(1, "subscribed")[0]["positions"] == {f"0x{fleet.lane(C)}": 1}
    fleet.names.learn([A])
    assert got(client, 2) == [(A, 1), (A, 2)]
    fleet.publish(C)
    assert got(client, 3)[2:] == [(C, 2)]


def test_last_is_of_each_topic(fleet):
    fleet.publish(A, A, A, B)
    assert sorted(got(fleet.follow("/fleet/**", last=1))) == [(A, 3), (B, 1)]


def test_positions_come_in_several_frames_and_a_new_topic_starts_at_its_beginning(fleet):
    fleet.publish(A, A, B, B, C)
    client = fleet.follow("/fleet/**", positions={fleet.lane(A): 1}, more=True)
    client.send(type="positions", stream=1, positions={fleet.lane(B): 2}, more=True)
    client.send(type="positions", stream=1, positions={"11" * 20: 7})
    client.wait(lambda: client.of(1, "live"))
    assert sorted(got(client)) == [(A, 2), (C, 1)]


def test_the_first_subprotocol_takes_them_too(fleet):
    fleet.publish(A, A)
    with closing(BrowserSocket(fleet.stand.address, "")) as socket:
        socket.send(type="subscribe", patterns=["/fleet/**"], more=True)
        socket.send(type="positions", positions={fleet.lane(A): 1})
        _, message, _ = socket.until("live")
    assert (message["topic"], message["header"]["seq"]) == (A, 2)


def test_an_event_stream_resumes_by_its_id(fleet):
    def events(query=""):
        body = fleet.stand.fetch(f"/v1/events?pattern=/fleet/*/*&follow=false{query}").body
        return [each for each in map(json.loads, body.splitlines()) if each["type"] == "message"]

    fleet.publish(A, B, SHOP)
    first = events()
    fleet.publish(A, C)
    later = events(f"&resume={first[-1]['id']}")
    assert [each["topic"] for each in first] == [A, B]
    assert [(each["topic"], each["header"]["seq"]) for each in later] == [(A, 2), (C, 1)]


def test_a_gap_is_reported_and_filled_while_other_topics_pass(fleet):
    first, lost, third = (fleet.sign(A) for _ in range(3))
    client = fleet.follow("/fleet/**")
    fleet.store(A, first)
    fleet.store(A, third)
    fleet.publish(*DEVICES[1:])
    got(client, 41)
    fleet.store(A, lost)
    assert got(client, 42)[-1] == (A, 2)
    assert [(each["first"], each["last"]) for each in client.of(1, "gap")] == [(2, 2)]
    assert client.of(1)[-1]["late"]


def test_both_messages_of_a_slot_come_also_if_the_name_comes_after_them(fleet):
    client = fleet.follow("/fleet/**")
    fleet.names.learn([A])
    for topic in (B, SHOP, A):
        key, parent = SigningKey.generate(), topic_namespace(topic)
        for payload in (b"one", b"two"):
            message = LaneSigner(key, parent).sign(payload, now_ms())
            fleet.stand.ingest.history(parent, [WireMessage(message.header, message.blob)])
    assert got(client, 2) == [(A, 1)] * 2
    fleet.names.learn([SHOP, B])
    assert got(client, 4)[2:] == [(B, 1)] * 2
    assert sorted(client.payloads(1, 4)) == [b"one", b"one", b"two", b"two"]


def test_a_payload_that_comes_later_is_sent_although_its_lane_rests(fleet):
    client, message = fleet.follow("/fleet/**", blobs="later"), fleet.sign(A, b"x" * 60_000)
    fleet.names.learn([A])
    fleet.stand.ingest.history(message.parent, [WireMessage(message.header, b"")])
    fleet.publish(*DEVICES[1:])
    client.wait(lambda: len(client.of(1)) == 40)
    fleet.stand.ingest.history(message.parent, [WireMessage(message.header, message.blob)])
    client.wait(lambda: len(client.of(1)) == 41)
    last = client.of(1)[-1]
    assert (last["topic"], last["completes"], b64decode(last["blob"])) == (A, True, message.blob)


def test_what_expired_while_the_reader_was_away_is_a_gap(fleet):
    fleet.publish(A, A, A)
    fleet.stand.store.expire(now_ms() + 2 * TTL_MS)
    client = fleet.follow("/fleet/**", positions={fleet.lane(A): 1})
    assert [(x["first"], x["last"], x["reason"]) for x in client.of(1, "gap")] == [
        (2, 3, "expired")
    ]


def test_a_stream_without_credit_catches_up_on_every_topic(fleet):
    client = fleet.dial()
    client.send(type="open", stream=1, credit=1, subscribe={"patterns": ["/fleet/**"]})
    client.wait(lambda: client.of(1, "subscribed"))
    fleet.publish(*DEVICES, *DEVICES)
    client.send(type="credit", stream=1, bytes=2**20)
    assert sorted(got(client, 80)) == [(each, seq) for each in DEVICES for seq in (1, 2)]


def test_nothing_is_missed_when_notices_are_dropped(fleet):
    fleet.publish(A)
    client = fleet.follow("/fleet/**")
    fleet.stand.feed._pending_max = 0
    fleet.publish(A, B)
    assert sorted(got(client, 3)) == [(A, 1), (A, 2), (B, 1)]


def test_a_sequence_that_was_signed_again_is_found_on_resuming(fleet):
    fleet.publish(A, A)
    lane = fleet.lane(A)
    client = fleet.follow("/fleet/**", positions={lane: 2}, timestamps={lane: now_ms() - 60_000})
    assert client.of(1, "beyond")[0]["anew"]
    assert got(client, 2) == [(A, 1), (A, 2)]


def test_idle_and_unmatched_topics_cost_a_subscriber_nothing(fleet, monkeypatch):
    fleet.publish(*DEVICES)
    client, other = fleet.follow("/fleet/**"), fleet.follow("/shop/**")
    noted, read = [], []
    note, next_reads = PatternSubscriber.note, LaneSet.next_reads

    def reads(state, *arguments):
        read.extend(found := next_reads(state, *arguments))
        return found

    monkeypatch.setattr(PatternSubscriber, "note", lambda *x: noted.append(x[0]) or note(*x))
    monkeypatch.setattr(LaneSet, "next_reads", reads)
    monkeypatch.setattr(fleet.stand.store, "heads", None)
    fleet.publish(A)
    got(client, 41)
    assert (len(noted), len(read), other.of(1)) == (1, 1, [])
    lanes = fleet.stand.on_loop(lambda: noted[0]._state.lanes)
    assert not lanes.timed


def test_a_pattern_gets_only_what_the_token_allows(fleet):
    fleet.publish(*DEVICES[8:12], SHOP)
    token = fleet.stand.token("read", topics=[SHOP], topic_prefixes=["/fleet/1/d1"])
    client = fleet.follow("/fleet/**", token=token)
    fleet.publish(DEVICES[9], SHOP, DEVICES[20], DEVICES[12])
    assert got(client, 3) == [(each, 1) for each in DEVICES[10:13]]
    assert fleet.follow("/chat/**", token=token).closed[1]["code"] == "gateway.scope"
    publisher = fleet.stand.token("publish")
    assert fleet.follow("**", token=publisher).closed[1]["code"] == "gateway.scope"


def test_a_new_token_ends_the_stream_only_if_it_allows_other_topics(fleet_with, tmp_path):
    issuer = Issuer(tmp_path)
    fleet = fleet_with(**issuer.settings)
    client = fleet.follow("/fleet/**", token=issuer.token(topics=[A, B]))
    client.ask("refresh", token=issuer.token(topics=[B, A, SHOP]))
    assert not client.closed
    client.ask("refresh", token=issuer.token(topics=[B]))
    assert client.closed == {1: None}


def test_positions_are_limited_and_given_back(fleet_with, monkeypatch):
    monkeypatch.setattr(budget, "TRUSTED_FREE", 0)
    fleet = fleet_with(pattern_positions_max=1024)
    many = {f"{n:040x}": 1 for n in range(1000)}
    first = fleet.follow("/shop/**", positions=many)
    second = fleet.follow("/fleet/**")
    fleet.publish(*DEVICES)
    second.wait(lambda: second.closed)
    assert second.closed[1]["where"] == "gateway.pattern_positions_max"
    with closing(BrowserSocket(fleet.stand.address, fleet.stand.token("read"))) as socket:
        socket.send(type="subscribe", patterns=["/fleet/**"])
        assert socket.until()[-1]["code"] == 1013
    first.send(type="close", stream=1)
    first.wait(lambda: first.closed)
    assert len(got(fleet.follow("/fleet/**"))) == 40


def test_positions_that_never_come_end_the_stream(fleet_with):
    client = fleet_with(request_ms=200).follow("**", more=True)
    client.wait(lambda: client.closed)
    assert client.closed[1]["code"] == "gateway.slow"


@pytest.mark.parametrize(
    "members",
    [
        {"patterns": ["/a/b*"]},
        {"patterns": []},
        {"patterns": ["/a"] * 17},
        {"patterns": "/a"},
        {"patterns": ["/a"], "topics": [A]},
        {"patterns": ["/a"], "ordered": True},
        {"patterns": ["/a"], "lanes": False},
    ],
)
def test_an_invalid_request_is_refused(fleet, members):
    client = fleet.dial()
    client.send(type="open", stream=1, subscribe=members)
    client.wait(lambda: client.closed)
    assert client.closed[1]["status"] == 400


@pytest.mark.parametrize("limited", [False, True])
def test_topics_that_expired_whole_are_gaps_even_one_that_the_reader_never_met(fleet, limited):
    fleet.publish(A, A, A, B, SHOP)
    fleet.stand.store.expire(now_ms() + 2 * TTL_MS)
    for _ in range(3):
        fleet.names.sweep()
    token = fleet.stand.token("read", topic_prefixes=["/fleet/"]) if limited else None
    positions = {fleet.lane(A): 1, fleet.lane(SHOP): 0}
    client = fleet.follow("**" if limited else "/fleet/**", positions=positions, token=token)
    gaps = {x["namespaceId"][2:]: (x["first"], x["last"]) for x in client.of(1, "gap")}
    assert gaps == {fleet.lane(A): (2, 3), fleet.lane(B): (1, 1)}


def streamed(fleet, query=""):
    body = fleet.stand.fetch(f"/v1/events?pattern=/fleet/*/*&follow=false{query}").body
    return list(map(json.loads, body.splitlines()))


def slots(events):
    return sorted((x["topic"], x["header"]["seq"]) for x in events if x["type"] == "message")


@pytest.mark.parametrize("start", ["", "&last=1", "&after=latest"])
def test_an_id_resumes_more_lanes_than_it_names_without_a_repeat(fleet_with, start):
    fleet = fleet_with(event_id_lanes_max=2)
    fleet.publish(*DEVICES[:9], *DEVICES[:9])
    first = [each for each in streamed(fleet, start) if "id" in each]
    fleet.publish(A, DEVICES[9])
    for cut in (len(first), len(first) * 2 // 3):  # the connection may lose the last events
        later = streamed(fleet, f"{start}&resume={first[cut - 1]['id']}")
        assert slots(later) == sorted([*slots(first[cut:]), (A, 3), (DEVICES[9], 1)])
    fleet.publish(B)
    assert slots(streamed(fleet, f"{start}&resume={later[-1].get('id') or later[-2]['id']}")) == [
        (B, 3)
    ]


def test_an_id_of_another_relay_repeats_and_does_not_skip(fleet_with):
    fleet = fleet_with(event_id_lanes_max=2)
    fleet.publish(*DEVICES[:9])
    *_, last = (each for each in streamed(fleet) if each["type"] == "message")
    fleet.publish(*DEVICES[:9])
    foreign = re.sub("~m[0-9a-f]{32}", "~m" + "0" * 32, last["id"])
    later = slots(streamed(fleet, f"&resume={foreign}"))
    assert ([x for x, seq in later if seq == 2], len(later)) == (DEVICES[:9], 16)


def test_an_id_does_not_skip_what_is_behind_the_positions_of_a_request(fleet_with):
    fleet = fleet_with(event_id_lanes_max=2)
    for topic in DEVICES[:4]:
        signer = fleet.signers[topic] = LaneSigner(SigningKey.generate(), topic_namespace(topic))
        old = [signer.sign(b"on", now_ms() - 2 * CLOCK_MARGIN_MS) for _ in range(2)]
        fleet.names.learn([topic])
        fleet.stand.ingest.history(old[0].parent, [WireMessage(x.header, x.blob) for x in old])
    positions = {fleet.lane(each): 1 for each in DEVICES[:4]}
    body = json.dumps({"patterns": ["/fleet/*/*"], "after": "latest", "positions": positions})
    answer = fleet.stand.fetch(
        "/v1/events?follow=false",
        method="POST",
        body=body.encode(),
        Content_Type="application/json",
    )
    first = [x for x in map(json.loads, answer.body.splitlines()) if "id" in x]
    assert slots(first) == [(each, 2) for each in DEVICES[:4]]
    unmarked = re.sub("~m[0-9a-f]{32}.*", "", first[0]["id"])
    later = streamed(fleet, f"&resume={unmarked}")
    assert set(slots(later)) >= set(slots(first))


def test_a_journal_that_cannot_go_back_or_was_dropped_gives_no_positions(monkeypatch):
    monkeypatch.setattr("luxrelay.node.api.http.stream_journal.ENDED_MAX", 10)
    journals, empty, lanes = Journals(), SubscribeRequest(namespaces=[]), [b"a" * 20, b"b" * 20]

    def marks(count):
        with journals.keeping(1, 100) as journal:
            return [journal.moved(Move(dict.fromkeys(lanes, n + 1))) for n in range(count)]

    def known(mark):
        return list(journals.completed(empty, mark).positions.values())

    first = marks(6)
    assert [known(each) for each in first[:3]] == [[], [2, 2], [3, 3]]
    (second,) = marks(1)
    assert (known(first[-1]), known(second)) == ([], [1, 1])


def test_a_pattern_is_not_refused_while_a_stored_or_unnamed_topic_may_match(fleet):
    def require(pattern, *listed):
        require_carried([TopicPattern.parse(pattern)], HostedNamespaces(listed), fleet.names)

    fleet.publish(A)
    require("/fleet/**")  # stored, and no longer carried
    with pytest.raises(GatewayError, match="carries none"):
        require("/shop/**")
    require("/shop/**", fleet.stand.relay.parts.hosted.entry(topic_namespace(SHOP)))  # by its id
    fleet.publish(SHOP, named=False)
    require("/shop/**")
