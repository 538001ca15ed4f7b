"""Pages of history and subscriptions that start within it, by HTTP and by the Python client."""

import json
import threading
from base64 import b64decode
from contextlib import ExitStack
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from luxrelay.bus import MsgHeader, SigningKey, topic_namespace
from luxrelay.bus.model.history import cursor_of
from luxrelay.cli.main import main
from luxrelay.client import Client, LaneSigner, Last, Live, SubscriberConfig, connect
from luxrelay.client.io.http_relay import HttpRelay
from luxrelay.errors import ClientArgumentError, ClientRefusedError, ClientRemoteError
from luxrelay.node.store import IncomingMessage, PutOutcome

from .conftest import GENEROUS, PARENT, TOPIC, RunningGateway, now_ms

PATIENCE_S = 120
OTHER = "/chat/1/other"
MINUTE_MS = 60_000


class Room:
    """Signs messages, and keeps them in the order of pages."""

    def __init__(self, senders, parent=PARENT):
        self.keys, self.parent = [SigningKey.generate() for _ in range(senders)], parent
        self.seqs = [0] * senders
        self.began_ms = now_ms() - 10 * MINUTE_MS
        self.messages = []

    def say(self, sender, at_ms, blob=None):
        self.seqs[sender] += 1
        # A new signer lets time go backwards.
        signer = LaneSigner(self.keys[sender], self.parent, next_seq=self.seqs[sender])
        message = signer.sign(blob or b"line %d" % len(self.messages), at_ms)
        self.messages.append(message)
        return message

    def fill(self, count):
        """Let the senders take turns, two in each millisecond."""
        senders = len(self.keys)
        return [self.say(7 * n % senders, self.began_ms + n // 2) for n in range(count)]

    @property
    def lines(self):
        ordered = sorted(self.messages, key=lambda each: cursor_of(MsgHeader.decode(each.header)))
        return [each.blob for each in ordered]


def store(stand, messages, *, blobs=True):
    """Store messages of any age, as a catch-up does; nobody is subscribed yet."""
    incoming = [
        IncomingMessage(
            header=MsgHeader.decode(each.header),
            blob=each.blob if blobs else None,
            parent=each.parent,
            received_at=now_ms(),
        )
        for each in messages
    ]
    assert set(stand.store.put_many(incoming, now_ms())) == {PutOutcome.STORED}


@pytest.fixture
def stands(tmp_path):
    with ExitStack() as stack:

        def start(name, **changes):
            (tmp_path / name).mkdir()
            config = replace(GENEROUS, anonymous="anybody", **changes)
            made = RunningGateway(tmp_path / name, config, named=[OTHER])
            stack.callback(made.stop)
            return made

        yield start


def relays(*stands, token=""):
    return connect([each.address for each in stands], token, timeout_s=PATIENCE_S)


def take(subscriber, count):
    return [subscriber.receive(PATIENCE_S).payload for _ in range(count)]


def then_only(stand, room, subscriber):
    """Publish a message; it must be the next, so nothing older was on its way."""
    stand.publish([last := room.say(0, now_ms())])
    assert take(subscriber, 1) == [last.blob]


def events(stand, query, **headers):
    answer = stand.fetch(f"/v1/events?topic={TOPIC}&follow=false&{query}", **headers)
    assert answer.status == 200, answer.body
    return [json.loads(line) for line in answer.body.splitlines()]


def texts(found):
    return [b64decode(each["blob"]) for each in found if "blob" in each]


def test_pages_go_back_to_the_beginning_at_whichever_relay_is_up(stands):
    first, second, room = stands("a"), stands("b", page_messages_max=7), Room(5)
    messages = room.fill(120)
    store(first, messages)
    store(second, messages[::-1])

    with Client(relays(first, second)) as client:
        newest = client.history(TOPIC)
        assert (
            client.history(TOPIC, 1, newest.messages[-1].cursor).messages == newest.messages[-2:-1]
        )
        first.stop()
        older = client.history(TOPIC, before=newest.cursor)
        oldest = client.history(TOPIC, before=older.cursor)
        assert len(client.history(OTHER)) == 0

    assert [len(each) for each in (newest, older, oldest)] == [50, 50, 20]
    assert [each.payload for each in (*oldest, *older, *newest)] == room.lines
    assert oldest.cursor is None
    assert {each.topic for each in newest} == {TOPIC}


def test_large_payloads_come_whole_from_the_relay_that_has_them(stands, caplog):
    first, second, room = stands("a"), stands("b"), Room(2)
    *whole, elsewhere, nowhere = (
        room.say(n % 2, room.began_ms + n, bytes([n]) * 2_000_000) for n in range(6)
    )
    store(first, whole)
    store(first, [elsewhere, nowhere], blobs=False)
    store(second, [elsewhere])

    with Client(relays(first, second)) as client:
        page = client.history(TOPIC)

    assert [each.payload for each in page] == room.lines[:-1]
    assert [each.encode() for each in page.unavailable] == [nowhere.header]
    assert "no relay gives the payloads" in caplog.text


def test_a_token_limits_history_to_its_topics(stands):
    stand, room = stands("a"), Room(2)
    store(stand, room.fill(3))
    with Client(relays(stand, token=stand.token("read", topics=[TOPIC]))) as client:
        assert len(client.history(TOPIC)) == 3
        with pytest.raises(ClientRefusedError, match=r"gateway\.scope"):
            client.history(OTHER)
    with Client(relays(stand)) as client, pytest.raises(ClientRefusedError, match="not carry"):
        client.history("/chat/1/misspelt")


@pytest.mark.parametrize(
    "change",
    [
        lambda page, _: replace(page, messages=page.messages[::-1]),
        lambda page, _: replace(page, messages=page.messages[:1] * 2),
        lambda page, _: replace(page, next_cursor=cursor_of(page.messages[-1].header)),
        lambda _, other: other,
    ],
    ids=["order", "repeat", "cursor", "topic"],
)
def test_a_wrong_page_is_refused(stands, monkeypatch, change):
    stand, other = stands("a"), Room(1, parent=topic_namespace(OTHER))
    store(stand, [*Room(2).fill(5), *other.fill(2)])
    real = HttpRelay.history

    async def changed(relay, topic, limit, before):
        foreign = await real(relay, topic_namespace(OTHER), limit, before)
        return change(await real(relay, topic, limit, before), foreign)

    monkeypatch.setattr(HttpRelay, "history", changed)
    with Client(relays(stand)) as client, pytest.raises(ClientRemoteError):
        client.history(TOPIC, 3)


def test_bad_requests_are_named(stands):
    stand = stands("a")
    for query, where in {
        "history?limit=5": "query",
        f"history?topic={TOPIC}&before=12": "query before",
        f"events?topic={TOPIC}&last=0": "query last",
        f"events?topic={TOPIC}&last=10001": "query last",
        f"events?topic={TOPIC}&last=1&since=5": "subscribe",
        f"events?topic={TOPIC}&last=1&after=latest": "subscribe",
        f"events?topic={TOPIC}&last=1&lanes=false": "subscribe.lanes",
    }.items():
        answer = stand.fetch(f"/v1/{query}")
        assert (answer.status, answer.json["where"]) == (400, where)
    with Client(relays(stand)) as client:
        for wrong in (
            lambda: client.history(TOPIC, 0),
            lambda: client.history(TOPIC, before="yesterday"),
            lambda: client.history([TOPIC]),
            lambda: client.subscribe(TOPIC, start=Last(0)),
            lambda: client.subscribe(TOPIC, start=50),
            lambda: client.subscribe(TOPIC, start=datetime(2026, 1, 1)),  # noqa: DTZ001
            lambda: client.subscribe(TOPIC, start=Last(1), group="workers"),
        ):
            with pytest.raises(ClientArgumentError):
                wrong()


@pytest.mark.parametrize("count", [1, 50, 1000])
def test_the_last_messages_come_in_order_and_then_the_new_ones(stands, count):
    stand, room, seen = stands("a"), Room(9), []
    store(stand, room.fill(600))
    wanted = room.lines[-count:]

    with Client(relays(stand)) as client:
        subscriber = client.subscribe(TOPIC, start=Last(count), on_event=seen.append)
        assert take(subscriber, len(wanted)) == wanted
        then_only(stand, room, subscriber)

    assert [type(each) for each in seen] == [Live]


def test_a_pattern_starts_with_the_last_messages_of_each_topic(stands, tmp_path):
    stand = stands("a")
    rooms = {TOPIC: Room(4), OTHER: Room(3, parent=topic_namespace(OTHER))}
    for room in rooms.values():
        store(stand, room.fill(40))
    relay = relays(stand)
    options = {"position": tmp_path / "position", "start": Last(12)}

    with (
        Client(relay) as client,
        client.subscribe(pattern="/chat/1/*", **options | {"position": None}) as subscriber,
    ):
        whole = [subscriber.receive(PATIENCE_S) for _ in range(24)]
    found = []
    for count in (5, 19):
        with (
            Client(relay) as client,
            client.subscribe(pattern="/chat/1/*", **options) as subscriber,
        ):
            found += [subscriber.receive(PATIENCE_S) for _ in range(count)]
    for topic, room in rooms.items():
        assert [each.payload for each in whole if each.topic == topic] == room.lines[-12:]
    assert sorted(each.cursor for each in found) == sorted(each.cursor for each in whole)
    with Client(relay) as client, client.subscribe(pattern="/chat/1/*", **options) as subscriber:
        then_only(stand, rooms[TOPIC], subscriber)


def test_a_start_at_a_time_cuts_no_lane_whose_clock_went_back(stands):
    stand, room = stands("a"), Room(3)
    at = room.began_ms
    times = [(0, 100), (0, 300), (0, 50), (0, 60), (1, 199), (1, 200), (1, 400), (2, 10)]
    store(stand, [room.say(sender, at + ms, b"%d" % ms) for sender, ms in times])
    since = datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=at + 200)

    for start in (since, Last(3)):
        with Client(relays(stand)) as client, client.subscribe(TOPIC, start=start) as subscriber:
            assert take(subscriber, 5) == [b"200", b"300", b"50", b"60", b"400"]
            assert subscriber.receive(0.05) is None
    with Client(relays(stand)) as client, client.subscribe(TOPIC, start=since) as subscriber:
        take(subscriber, 5)
        then_only(stand, room, subscriber)


def test_what_has_expired_before_the_start_is_no_gap(stands):
    stand, room = stands("a"), Room(2)
    old = [room.say(n % 2, now_ms() - 3_700_000 + n) for n in range(4)]
    past = now_ms() - 200_000
    arrived = [
        IncomingMessage(
            header=MsgHeader.decode(x.header), blob=x.blob, parent=PARENT, received_at=past
        )
        for x in old
    ]
    assert set(stand.store.put_many(arrived, past)) == {PutOutcome.STORED}
    store(stand, room.fill(4))

    for _ in ("not deleted yet", "deleted"):
        for query in ("last=100", "since=1"):
            found = events(stand, query)
            assert texts(found) == room.lines[4:]
            assert "gap" not in {each["type"] for each in found}
        stand.store.expire(now_ms())


def test_starts_beside_publishing_skip_and_repeat_nothing(stands):
    stand, room, stop = stands("a"), Room(4), threading.Event()
    store(stand, room.fill(40))

    def publish():
        while not stop.is_set():
            # Clocks differ, so a new message is often older than the newest stored one.
            stand.publish([room.say(n, now_ms() - 5000 * n) for n in range(4)])

    publisher = threading.Thread(target=publish)
    publisher.start()
    try:
        for _ in range(6):
            with (
                Client(relays(stand)) as client,
                client.subscribe(TOPIC, start=Last(5)) as subscriber,
            ):
                marker, lanes = Room(1).say(0, now_ms() - 20_000), {}
                stand.publish([marker])
                marked = MsgHeader.decode(marker.header).namespace_id
                while marked not in lanes or sum(map(len, lanes.values())) < 30:
                    header = subscriber.receive(PATIENCE_S).header
                    lanes.setdefault(header.namespace_id, []).append(header.seq)
            assert all(each == list(range(each[0], each[-1] + 1)) for each in lanes.values())
    finally:
        stop.set()
        publisher.join()


def test_the_last_messages_go_on_at_another_relay(stands):
    first, second, room = stands("a"), stands("b"), Room(6)
    messages = [room.say(n % 5, room.began_ms + n, b"%5d" % n * 20_000) for n in range(90)]
    store(first, messages)
    store(second, messages)
    config = SubscriberConfig(queue_max=2)

    with Client(relays(first, second)) as client:
        subscriber = client.subscribe(TOPIC, start=Last(80), config=config)
        found = take(subscriber, 3)
        first.stop()
        found += take(subscriber, 77)
        assert found == room.lines[-80:]
        then_only(second, room, subscriber)


def test_a_position_file_outranks_the_start_of_its_topics(stands, tmp_path):
    stand, room, other = stands("a"), Room(6), Room(2, parent=topic_namespace(OTHER))
    quiet = room.say(5, room.began_ms - 1)
    store(stand, [quiet, *(room.say(n % 4, room.began_ms + n) for n in range(40)), *other.fill(9)])
    wanted = room.lines[-10:]
    relay = relays(stand)
    options = {"position": tmp_path / "position"}
    with Client(relay) as client, client.subscribe(TOPIC, start=Last(10), **options) as subscriber:
        assert take(subscriber, 4) == wanted[:4]
    away = [room.say(sender, now_ms() - 20_000 + sender) for sender in (4, 5)]
    stand.publish(away)

    with (
        Client(relay) as client,
        client.subscribe([TOPIC, OTHER], start=Last(2), **options) as subscriber,
    ):
        found = [subscriber.receive(PATIENCE_S) for _ in range(10)]
        then_only(stand, room, subscriber)

    assert [x.payload for x in found if x.topic == TOPIC] == wanted[4:] + [x.blob for x in away]
    assert [x.payload for x in found if x.topic == OTHER] == other.lines[-2:]


def test_a_displaced_message_from_before_the_start_stays_there(stands, tmp_path):
    stand, room = stands("a"), Room(1)
    key = room.keys[0]
    rivals = [LaneSigner(key, PARENT).sign(text, room.began_ms - 1) for text in (b"a", b"b")]
    for each in sorted(rivals, key=lambda x: MsgHeader.decode(x.header).content_id, reverse=True):
        store(stand, [each])
    room.seqs[0] = 1
    store(stand, room.fill(3))
    relay = relays(stand)
    options = {"position": tmp_path / "position", "start": Last(2)}

    assert texts(events(stand, "last=2")) == room.lines[-2:]
    for count in (2, 0):
        with Client(relay) as client, client.subscribe(TOPIC, **options) as subscriber:
            assert take(subscriber, count) == room.lines[1 : 1 + count]
            then_only(stand, room, subscriber)


def test_a_rate_slows_the_last_messages_and_keeps_their_order(stands):
    stand, room = stands("a"), Room(3)
    store(stand, room.fill(70))
    body = json.dumps({"namespaces": [PARENT.hex()], "last": 60, "maxRate": 50}).encode()

    answer = stand.fetch(
        "/v1/events?follow=false", method="POST", body=body, Content_Type="application/json"
    )

    assert texts(map(json.loads, answer.body.splitlines())) == room.lines[-60:]


def test_sub_prints_the_last_messages_or_those_since_a_time(stands, capfd):
    stand, room = stands("a"), Room(3)
    store(stand, room.fill(20))
    for start in (("--last", "4"), ("--since", str(room.began_ms + 8))):
        assert main(["sub", TOPIC, "--gateway", stand.address, "--count", "4", *start]) == 0
        assert capfd.readouterr().out.encode().splitlines() == room.lines[-4:]


@pytest.mark.slow
@pytest.mark.parametrize("senders", [300, 4200])
def test_many_senders_resume_within_the_last_messages(stands, tmp_path, senders):
    """An event id names 128 lanes, and a request 4,096; the others stay skipped."""
    stand, room = stands("a"), Room(senders)
    store(stand, room.fill(2 * senders))
    wanted = room.lines[-50:]
    relay = relays(stand)
    options = {"position": tmp_path / "position", "start": Last(50)}

    whole = events(stand, "last=50")
    with Client(relay) as client, client.subscribe(TOPIC, **options) as subscriber:
        assert take(subscriber, 20) == texts(whole)[:20] == wanted[:20]
    stand.publish([away := room.say(1, now_ms() - 20_000)])

    for at, rest in ((0, wanted), (20, wanted[20:]), (51, [])):
        resumed = events(stand, "last=50", Last_Event_ID=whole[at]["id"])
        assert texts(resumed) == [*rest, away.blob]
        assert {each["type"] for each in resumed} == {"subscribed", "message", "live", "end"}
    with Client(relay) as client, client.subscribe(TOPIC, **options) as subscriber:
        assert take(subscriber, 31) == [*wanted[20:], away.blob]
        then_only(stand, room, subscriber)
