"""Subscriptions to topics and patterns whose senders come and go, spoken frame by frame."""

import random
import shutil
from dataclasses import replace

import pytest
import trio
from plain_stream import Subscribe, subscribe

import luxrelay
from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.client import LaneSigner, Live, RelayClient
from luxrelay.node.api.http import event_json
from luxrelay.node.core.subscriptions import budget, horizon, lane_table, subscriber, topic
from luxrelay.node.core.subscriptions.subscriber import SubscriptionDriver
from luxrelay.node.store import NamespaceQuery, RelayStoreConfig
from luxrelay.sync.messages import WireMessage

from . import conftest
from .conftest import PARENT, TOPIC, TTL_MS, RunningGateway
from .test_multiplexing import Client

OTHER = "/shop/1/orders"
SCOPES = pytest.mark.parametrize(
    "scope", [{"topics": [TOPIC]}, {"patterns": ["/chat/**"]}], ids=["topic", "pattern"]
)
wall_ms = conftest.now_ms


class Room:
    """A relay whose wall clock the test moves on."""

    def __init__(self, folder, monkeypatch, store=None, **changes):
        self.ahead_ms, self.clients, self.subscribers = 0, [], []
        monkeypatch.setattr(conftest, "now_ms", self.now_ms)
        config = replace(conftest.GENEROUS, gap_wait_ms=1, **changes)
        self._start = lambda: RunningGateway(folder, config, named=[OTHER], store=store)
        self.start()
        monkeypatch.setattr(horizon, "INTERVAL_S", (0.01, 0.01))
        run = SubscriptionDriver.run
        monkeypatch.setattr(
            SubscriptionDriver, "run", lambda x: self.subscribers.append(x) or run(x)
        )

    def start(self):
        self.stand = self._start()
        self.store = self.stand.store
        self.store.believes = lambda *_: True

    def stop(self):
        while self.clients:
            self.clients.pop().close()
        assert not self.stand.service.stats().streams.faults
        self.stand.stop()

    def now_ms(self):
        return wall_ms() + self.ahead_ms

    def say(self, sender, text="x"):
        self.ahead_ms += 1
        return sender.sign(text.encode(), self.now_ms())

    def publish(self, *senders, text="x"):
        self.stand.publish([self.say(each, text) for each in senders])

    def wait(self, time_ms):
        """Let time pass, and the store delete."""
        self.ahead_ms += time_ms
        for _ in range(2):
            self.store.expire(self.now_ms())

    def open(self, token=None, credit=2**30, **members):
        self.clients.append(client := Client(self.stand.address, token or self.stand.token("read")))
        client.send(type="open", stream=1, credit=credit, subscribe=members)
        return client

    def follow(self, token=None, **members):
        client = self.open(token, **members)
        client.wait(lambda: client.of(1, "live"))
        return client


@pytest.fixture
def room_with(tmp_path, monkeypatch):
    made = []

    def make(**changes):
        made.append(Room(tmp_path, monkeypatch, **changes))
        return made[0]

    yield make
    made[0].stop()


@pytest.fixture
def room(room_with):
    return room_with()


def senders(count, parent=PARENT):
    return [LaneSigner(SigningKey.generate(), parent) for _ in range(count)]


def name(sender):
    return f"0x{sender.namespace_id.hex()}"


def slots(client, count=0):
    client.payloads(1, count)
    return [(x["header"]["namespaceId"], x["header"]["seq"]) for x in client.of(1)]


def story(client, count=0):
    """Return messages as their sequences, and gaps and rewinds in short."""
    client.payloads(1, count)
    short = {
        "message": lambda x: -x["header"]["seq"] if x.get("late") else x["header"]["seq"],
        "gap": lambda x: ("evicted" if x.get("evicted") else x["reason"], x["first"], x["last"]),
        "beyond": lambda x: ("anew" if x.get("anew") else "beyond", x["held"]),
    }
    return [short[x["type"]](x) for x in client.events[1] if x["type"] in short]


def position(client):
    """Return the members with which a client resumes."""
    headers = [each["header"] for each in client.of(1)]
    return {
        "positions": {x["namespaceId"]: x["seq"] for x in headers},
        "timestamps": {x["namespaceId"]: x["timestamp"] for x in headers},
    }


def await_progress(client):
    """Return the notice that follows the last message."""
    client.wait(lambda: client.events[1][-1]["type"] == "progress")
    return client.events[1][-1]


@SCOPES
def test_a_stalled_subscriber_learns_of_a_lane_that_passed_the_horizon_unread(room, scope):
    busy, passing = senders(2)
    client = room.follow(**scope, progress=True, credit=4096)
    for _ in range(3):
        room.publish(busy, text="x" * 100_000)
    client.payloads(1, 1)
    room.publish(passing)
    room.wait(10 * TTL_MS)
    client.send(type="credit", stream=1, bytes=2**24)

    client.wait(lambda: name(passing) in [each["namespaceId"] for each in client.of(1, "gap")])


# Oldest first.


@SCOPES
@pytest.mark.parametrize("size", [1, 5_000], ids=["memory", "disk"])
@pytest.mark.parametrize(("lanes", "count"), [(3, 12), (40, 80)])
def test_stored_messages_come_oldest_first(room_with, scope, size, lanes, count):
    """From the beginning and on resuming, with more lanes than a page has messages."""
    room, rng, all_ = room_with(subscription_page=16), random.Random(4), senders(lanes)
    order = [(x, room.say(x, "x" * size)) for x in rng.choices(all_, k=count)]
    room.stand.publish([message for _, message in sorted(order, key=lambda x: name(x[0]))])
    seqs = dict.fromkeys(map(name, all_), 0)
    expected = [(x, seqs.update({x: seqs[x] + 1}) or seqs[x]) for x in (name(s) for s, _ in order)]

    assert slots(room.follow(**scope)) == expected
    assert slots(room.follow(**scope, positions=dict(expected[:5]))) == expected[5:]
    assert slots(room.follow(**scope, maxRate=1000)) == expected


@SCOPES
def test_a_lane_with_a_hole_holds_up_no_other_and_keeps_progress_back(room, scope):
    ann, ben = senders(2)
    withheld = room.say(ann)
    room.publish(ann, ben, ben)
    client = room.follow(**scope, gapWaitMs=600_000, progress=True)
    (arrived,) = room.store.query(
        NamespaceQuery(namespace_id=ann.namespace_id), room.now_ms()
    ).messages

    assert slots(client) == [(name(ben), 1), (name(ben), 2)]
    assert client.of(1, "progress")[0]["completeMs"] < arrived.received_at
    room.stand.publish([withheld])
    assert slots(client, 4)[2:] == [(name(ann), 1), (name(ann), 2)]
    assert await_progress(client)["completeMs"] >= arrived.received_at


def test_a_position_for_all_lanes_says_nothing_of_the_topic_itself(room):
    assert story(room.follow(topics=[TOPIC], after=1)) == [("beyond", 0)]
    room.publish(*senders(1) * 2)
    assert story(room.follow(topics=[TOPIC], after=1)) == [2]


# Many lanes.


@pytest.mark.slow
def test_a_reader_without_a_token_gets_more_lanes_than_a_frame_names(room_with):
    """Although the setting is low."""
    room, all_ = room_with(subscription_lanes_max=2), senders(4200)
    for first in range(0, len(all_), 300):
        room.publish(*all_[first : first + 300])
    with room.stand.client() as reader:
        events = subscribe(reader, Subscribe(namespaces=[PARENT]))
        found = [next(events) for _ in range(len(all_) + 1)]
        events.close()

    assert [x.header.namespace_id for x in found[:-1]] == [x.namespace_id for x in all_]
    assert isinstance(found[-1], Live)
    assert len(found[-1].positions) == 4096


@SCOPES
@pytest.mark.parametrize("start", [{"after": "latest"}, {"last": 1}], ids=["latest", "last"])
def test_a_start_comes_in_parts_and_is_named_in_parts(room, monkeypatch, scope, start):
    monkeypatch.setattr(event_json, "NAMED_MAX", 4)
    room.publish(*(all_ := senders(10)))
    first = room.follow(**scope, **start, progress=True)
    parts = first.events[1][:3]
    known = position(first)
    for member in known:
        known[member] = {k: v for x in parts for k, v in x[member].items()} | known[member]
    room.publish(all_[0], new := senders(1)[0])
    second = room.open(**scope, more=True, progress=True)
    for lane, seq in known["positions"].items():
        part = {"positions": {lane: seq}, "timestamps": {lane: known["timestamps"].get(lane, 0)}}
        second.send(type="positions", stream=1, more=True, **part)
    second.send(type="positions", stream=1, more=False)
    second.wait(lambda: second.of(1, "live"))

    assert [(x["type"], x["more"]) for x in parts] == [
        ("subscribed", True),
        ("positions", True),
        ("positions", False),
    ]
    assert parts[0]["horizonMs"] < parts[0]["expiredMs"] < parts[0]["nowMs"]
    assert "since" not in parts[0]
    assert [x["type"] for x in first.events[1][-2:]] == ["progress", "live"]
    assert slots(second) == [(name(all_[0]), 2), (name(new), 1)]


def test_a_client_without_progress_gets_a_time_for_the_lanes_that_are_not_named(room, monkeypatch):
    for module in (lane_table, topic):
        monkeypatch.setattr(module, "NAMED_MAX", 4)
    room.publish(*(all_ := senders(10)))

    subscribed, live = room.follow(topics=[TOPIC], after="latest").events[1]

    assert list(subscribed["positions"])[1:] == list(map(name, all_[-3:]))
    assert (subscribed.keys(), live["type"]) == (
        {"type", "positions", "timestamps", "since"},
        "live",
    )


def test_of_too_many_positions_the_oldest_are_repeated(room):
    room.publish(*(all_ := senders(10)))
    known = position(room.follow(topics=[TOPIC]))
    room.stand.relay.subscriptions.positions_max = 8
    client = room.open(topics=[TOPIC], more=True)
    client.send(type="positions", stream=1, **known)
    client.wait(lambda: client.of(1, "live"))

    assert slots(client) == [(name(each), 1) for each in all_[:2]]


@SCOPES
def test_a_full_position_resumes_beside_as_many_other_lanes(room_with, monkeypatch, scope):
    """It has dropped none of its lanes yet, and the store lists none of them any more."""
    monkeypatch.setattr(subscriber, "positions_max", lambda _: 100)
    room = room_with()
    room.publish(*senders(100))
    token, gone = room.stand.token("read", topics=[TOPIC]), {f"{n:040x}": 1 for n in range(100)}
    client = room.open(token, **scope, positions=gone)
    client.wait(lambda: client.of(1, "live") or client.closed)

    assert (client.closed, len(client.of(1))) == ({}, 100)


def test_an_end_user_waits_for_its_own_readers_and_gets_everything(room_with, monkeypatch):
    """Its part has room for one of them at a time; nobody else waits meanwhile."""
    monkeypatch.setattr(budget, "TURN_S", 600.0)
    room = room_with(pattern_positions_max=1024, subscription_page=8)
    room.publish(*senders(100))
    token, positions = (
        room.stand.token("read", topics=[TOPIC]),
        room.stand.relay.subscriptions.budget,
    )
    stalled = room.open(token, credit=1, topics=[TOPIC])
    stalled.wait(lambda: stalled.of(1, "subscribed"))
    waiting = [room.open(token, topics=[TOPIC]) for _ in range(3)]

    assert len(slots(room.follow(room.stand.token("read", topics=[TOPIC]), topics=[TOPIC]))) == 100
    assert room.stand.on_loop(lambda: (positions.total, len(room.subscribers))) == (101, 2)
    stalled.send(type="credit", stream=1, bytes=2**30)
    for client in (stalled, *waiting):
        client.wait(lambda x=client: x.of(1, "live"))
        assert len(slots(client)) == 100
    assert room.stand.on_loop(lambda: positions.total) == 0


def test_an_end_user_that_reads_its_second_subscription_first_is_served(room_with, monkeypatch):
    monkeypatch.setattr(budget, "TURN_S", 0.0)
    room = room_with(pattern_positions_max=1024)
    room.publish(*senders(100))
    token = room.stand.token("read", topics=[TOPIC])
    unread = room.open(token, credit=1, topics=[TOPIC])
    unread.wait(lambda: unread.of(1, "subscribed"))

    assert len(slots(room.follow(token, topics=[TOPIC]))) == 100
    unread.wait(lambda: unread.closed)
    assert unread.closed[1]["code"] == "gateway.busy"


@pytest.mark.parametrize("hoarded", [500, 120], ids=["larger", "overdue"])
def test_end_users_that_fill_their_part_give_way(room_with, monkeypatch, hoarded):
    monkeypatch.setattr(budget, "TURN_S", 0.0 if hoarded == 120 else 600.0)
    room, junk = room_with(pattern_positions_max=1024), {f"{n:040x}": 1 for n in range(hoarded)}
    room.publish(*senders(100))
    tokens = [room.stand.token("read", topics=[TOPIC]) for _ in range(1 + 500 // hoarded)]
    oldest, *_ = (
        room.follow(x, topics=[TOPIC], positions=junk, after="latest") for x in tokens[1:]
    )

    assert len(slots(room.follow(tokens[0], topics=[TOPIC]))) == 100
    oldest.wait(lambda: oldest.closed)
    assert oldest.closed[1]["where"] == "gateway.pattern_positions_max"


def test_a_stalled_end_user_that_outgrows_its_part_is_closed(room_with):
    room = room_with(pattern_positions_max=1024)
    client = room.open(room.stand.token("read", topics=[TOPIC]), credit=1, topics=[TOPIC])
    client.send(type="open", stream=2, credit=1, subscribe={"topics": [TOPIC]})
    client.wait(lambda: client.of(1, "subscribed") and client.of(2, "subscribed"))
    room.publish(*senders(100))

    client.wait(lambda: client.closed)
    assert [each["code"] for each in client.closed.values()] == ["gateway.busy"]


# Forgetting.


@SCOPES
def test_the_tables_of_a_subscription_level_off(room, scope):
    client, sizes = room.follow(**scope, progress=True), []
    for _ in range(5):
        # The last continues a lane that the relay has forgotten, so it has a hole.
        room.publish(*senders(20), LaneSigner(SigningKey.generate(), PARENT, next_seq=9))
        slots(client, 21 * (len(sizes) + 1))
        await_progress(client)
        sizes.append(room.stand.service.stats().positions)
        room.wait(2 * TTL_MS)

    assert 21 <= min(sizes) <= max(sizes) <= 2 * 23
    assert [x for x in story(client) if isinstance(x, tuple)] == [("missing", 1, 8)] * 5


@SCOPES
@pytest.mark.parametrize("progress", [True, False])
def test_a_lane_that_was_read_and_forgotten_goes_on_without_a_gap(room, scope, progress):
    client, (ann, ben) = room.follow(**scope, progress=progress), senders(2)
    room.publish(ann, ann)
    slots(client, 2)
    room.wait(2 * TTL_MS)
    room.publish(ben)
    slots(client, 3)
    if progress:
        assert await_progress(client)["horizonMs"] > wall_ms()
    room.publish(ann)

    assert story(client, 4) == [1, 2, 1, 3]


@SCOPES
@pytest.mark.parametrize("away_ms", [TTL_MS + 60_000, 2 * TTL_MS], ids=["expired", "horizon"])
def test_a_lane_begins_again_below_the_position(room, scope, away_ms):
    """A client that keeps its positions is told so, or it would drop the messages as repeats."""
    live, key = room.follow(**scope), SigningKey.generate()
    room.publish(*[LaneSigner(key, PARENT)] * 3)
    slots(live, 3)
    known = position(live)
    room.wait(away_ms)
    room.publish(*senders(1))
    slots(live, 4)
    room.publish(*[LaneSigner(key, PARENT)] * 2)

    assert story(live, 6)[4:] == [("anew", 0), 1, 2]
    assert [x for x in story(room.follow(**scope, **known)) if x != 1] == [("anew", 0), 2]
    assert story(room.follow(**scope, after="latest")) == []


@SCOPES
def test_a_lane_begins_again_below_stored_messages(room, scope):
    key = SigningKey.generate()
    room.publish(*[old := LaneSigner(key, PARENT)] * 3)
    room.wait(TTL_MS // 2)
    room.publish(old, old)
    live = room.follow(**scope)
    known = position(live)
    room.wait(TTL_MS // 2 + 60_000)
    room.publish(new := LaneSigner(key, PARENT))

    expected = [("anew", 0), 1, ("missing", 2, 3), 4, 5]
    resumed = room.follow(**scope, **known)
    assert story(live, 8)[5:] == story(resumed, 3) == expected
    known["timestamps"][name(new)] = resumed.of(1)[0]["header"]["timestamp"]
    assert story(room.follow(**scope, **known)) == []
    room.publish(new)
    assert story(live, 9)[10:] == [-2]
    assert story(room.follow(**scope, **known), 1)[:2] == [("anew", 1), 2]


@pytest.mark.parametrize("seqs", [[1], [3], [2, 4], [3, 6]], ids=str)
@pytest.mark.parametrize("has_end", [False, True], ids=["all expired", "the end is served"])
def test_a_lane_begins_again_among_expired_messages(room, seqs, has_end):
    """The sender's relay has deleted them, and this one has not yet."""
    key = SigningKey.generate()
    room.publish(*[old := LaneSigner(key, PARENT)] * 4)
    room.ahead_ms += TTL_MS // 2 if has_end else 0
    room.publish(old)
    live = room.follow(topics=[TOPIC])
    known = position(live)
    room.ahead_ms += (TTL_MS // 2 if has_end else TTL_MS) + 60_000
    new = [room.say(LaneSigner(key, PARENT, next_seq=seq)) for seq in seqs]
    room.stand.ingest.history(PARENT, [WireMessage(each.header, each.blob) for each in new])

    resumed = room.follow(topics=[TOPIC], **known)
    assert story(resumed)[:2] == [("anew", seqs[0] - 1), seqs[0]]
    assert set(seqs) <= set(story(resumed))
    live.wait(lambda: story(live)[5:] == story(resumed))


@pytest.mark.parametrize("order", [[3, 6], [6, 3]], ids=str)
def test_a_new_message_among_expired_ones_of_a_short_lived_topic(room_with, order):
    """Another topic makes the slices so wide that the old and the new messages share one."""
    ttls = {topic_namespace(OTHER): 240 * TTL_MS}
    config = RelayStoreConfig(
        cold_store_ttl_ms=TTL_MS, namespace_ttls=ttls, retention_window_ms=240 * TTL_MS
    )
    room, key = room_with(store=config), SigningKey.generate()
    room.ahead_ms += -room.now_ms() % config.slice_width_ms()
    room.publish(*[LaneSigner(key, PARENT)] * 5)
    known = position(room.follow(topics=[TOPIC]))
    room.ahead_ms += TTL_MS + 60_000
    new = {seq: room.say(LaneSigner(key, PARENT, next_seq=seq)) for seq in (3, 6)}
    for each in map(new.get, order):
        room.stand.ingest.history(PARENT, [WireMessage(each.header, each.blob)])
    room.stop()
    room.start()

    resumed = room.follow(topics=[TOPIC], **known)

    assert story(resumed) == [("anew", 2), 3, ("expired", 4, 5), 6]


@pytest.mark.slow
@pytest.mark.parametrize("is_restored", [True, False], ids=["from a backup", "restarted"])
def test_a_gap_shows_the_sequences_that_were_signed_again_after_a_restore(
    room, tmp_path, is_restored
):
    def receive(count):
        """Return the gaps that the Python client reports with so many messages."""
        relays = luxrelay.connect(room.stand.address, room.stand.token("read"))
        events, saved = [], tmp_path / "position"
        with (
            luxrelay.Client(relays) as bus,
            bus.subscribe(TOPIC, position=saved, on_event=events.append) as messages,
        ):
            assert all(messages.receive(30) for _ in range(count))
        return [(x.first, x.last) for x in events if isinstance(x, luxrelay.Gap)]

    key, folder, backup = SigningKey.generate(), tmp_path / "store", tmp_path / "backup"
    room.publish(*[old := LaneSigner(key, PARENT)] * 3)
    room.stop()
    shutil.copytree(folder, backup)
    room.start()
    room.publish(old, old)
    known = position(room.follow(topics=[TOPIC]))
    assert receive(5) == []
    room.stop()
    if is_restored:
        shutil.rmtree(folder)
        backup.rename(folder)
    room.start()
    room.publish(*[LaneSigner(key, PARENT, next_seq=4) if is_restored else old] * 4)
    first_ms = room.follow(topics=[TOPIC]).of(1)[-4]["header"]["timestamp"]
    room.wait(TTL_MS + 60_000)
    room.stop()
    room.start()

    resumed = room.follow(topics=[TOPIC], **known)

    expected = [("anew", 3), ("expired", 4, 7)] if is_restored else [("expired", 6, 9)]
    assert story(resumed) == expected
    assert resumed.of(1, "gap")[0]["firstMs"] == first_ms
    room.publish(LaneSigner(key, PARENT, next_seq=expected[-1][2] + 1))
    assert receive(1) == [expected[-1][1:]]


def test_a_gap_shows_the_sequences_that_were_signed_again_at_another_relay(room):
    key = SigningKey.generate()
    room.publish(*[LaneSigner(key, PARENT)] * 5)
    known = position(room.follow(topics=[TOPIC]))
    room.ahead_ms += TTL_MS + 60_000
    new = map(room.say, [LaneSigner(key, PARENT, next_seq=3)] * 5)
    room.stand.ingest.history(PARENT, [WireMessage(each.header, each.blob) for each in new])
    room.wait(TTL_MS + 60_000)

    assert story(room.follow(topics=[TOPIC], **known)) == [("anew", 2), ("expired", 3, 7)]


@SCOPES
def test_a_gap_names_its_topic_and_its_time(room, scope):
    room.publish(*senders(1) * 2)
    newest_ms = room.follow(**scope).of(1)[-1]["header"]["timestamp"]
    room.wait(TTL_MS + 60_000)

    (gap,) = room.follow(**scope).of(1, "gap")

    assert (gap["reason"], gap["last"], gap["newestMs"]) == ("expired", 2, newest_ms)
    assert gap["parentId"] == f"0x{PARENT.hex()}"
    assert gap.get("topic") == (TOPIC if "patterns" in scope else None)


def test_a_lane_beyond_the_horizon_gives_its_gap_although_a_message_comes_at_the_start(
    room, monkeypatch
):
    room.publish(*senders(1))
    room.wait(2 * TTL_MS)
    reserve = budget.PositionReservation.reserve

    async def publish_and_reserve(claim, count):
        await trio.to_thread.run_sync(room.publish, *senders(1))
        await reserve(claim, count)

    monkeypatch.setattr(budget.PositionReservation, "reserve", publish_and_reserve)

    assert set(story(room.follow(topics=[TOPIC], progress=True))) == {("expired", 1, 1), 1}


@SCOPES
def test_a_gap_says_evicted(room, scope):
    (sender,) = senders(1)
    room.publish(sender)
    room.store.config.namespace_quotas[PARENT] = 50_000
    for _ in range(20):
        room.publish(sender, text="x" * 4_000)

    evicted, *stored = story(room.follow(**scope))

    assert (evicted, stored[-1]) == (("evicted", 1, stored[0] - 1), 21)


def test_an_unknown_lane_is_reported_only_within_the_horizon(room):
    old, new = map(name, senders(2))
    times = {old: room.now_ms() - 2 * TTL_MS, new: room.now_ms()}

    client = room.follow(topics=[TOPIC], positions={old: 1, new: 1}, timestamps=times)

    assert [each["namespaceId"] for each in client.of(1, "beyond")] == [new]


@SCOPES
def test_a_limited_token_learns_no_time_of_another_topic(room, monkeypatch, scope):
    marked_ms = room.now_ms() // 60_000 * 60_000 - 120_001
    monkeypatch.setattr(room.store, "forgotten_ms", lambda *_: marked_ms)
    room.publish(secret := senders(1, topic_namespace(OTHER))[0])
    room.wait(0)
    limited = room.stand.token("read", topics=[TOPIC])

    own = room.follow(limited, **scope, progress=True, positions={name(secret): 1})
    trusted = room.follow(**scope, progress=True)

    assert own.events[1][0]["forgottenMs"] == marked_ms + 1
    assert trusted.events[1][0]["forgottenMs"] == marked_ms
    assert story(own) == [("beyond", 0)] * ("topics" in scope)


def test_the_window_of_a_head_does_not_show_a_limited_token_that_a_topic_exists(room):
    room.store.config.namespace_ttls[other := topic_namespace(OTHER)] = 1_000
    token = room.stand.token("read", topics=[TOPIC])
    with RelayClient(room.stand.address, token=token) as client:
        window_start_ms = client.head(other).window_start_ms

    assert window_start_ms <= room.now_ms() - TTL_MS
