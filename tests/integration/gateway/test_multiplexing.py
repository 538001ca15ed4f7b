"""The subprotocol luxrelay.v2, spoken frame by frame."""

import json
import socket
import threading
import time
from base64 import b64decode
from collections import defaultdict
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import trio
from packed import signed_pack
from wsproto.events import BytesMessage, CloseConnection, Message, Ping

from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.bus.proofs.storage_receipt import StorageReceipt, content_ids, tally
from luxrelay.client import LaneSigner
from luxrelay.node.api.http import connection, sinks
from luxrelay.node.api.http.group_frames import JoinMessage, ReportMessage
from luxrelay.node.api.http.multiplex.frames import FRAMES
from luxrelay.node.api.http.subscribe_request import SubscribeMessage
from luxrelay.node.core.access.tokens import TokenFile

from .conftest import GENEROUS, PARENT, TOPIC, RunningGateway, now_ms
from .end_users import BrowserSocket, Issuer

OTHER = "/chat/1/other"


class Client(BrowserSocket):
    """Sorts what comes into the events of streams and the answers."""

    answers_pings = True

    def __init__(self, address, token, *offers):
        super().__init__(address, token, protocols=("luxrelay.v2", "luxrelay.v1", *offers))
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._socket.settimeout(30)
        self.events, self.owed = defaultdict(list), defaultdict(int)
        self.answers, self.closed, self.close_code = {}, {}, None
        self._stream, self._last_id = None, 0
        self.wait(lambda: "hello" in self.answers)
        self.hello = self.answers.pop("hello")

    def wait(self, condition):
        while not condition():
            assert self.close_code is None
            self._sort(self._message())

    def _message(self):
        parts, until = [], time.monotonic() + 300
        while not isinstance(event := self._event(), CloseConnection):
            assert time.monotonic() < until, "only pings come"
            if isinstance(event, Message):
                parts.append(event.data)
                if event.message_finished:
                    return json.loads("".join(parts))
            elif isinstance(event, Ping) and self.answers_pings:
                self._send(event.response())
        return {"type": "close", "code": event.code}

    def _sort(self, value):
        match value["type"]:
            case "events":
                self._stream = value["stream"]
                self.owed[self._stream] += value["cost"]
            case "hello" | "result" | "error" | "pong" | "fitness":
                self.answers[
                    value.get("id", "fitness" if value["type"] == "fitness" else "hello")
                ] = value
            case "closed":
                self.closed[value["stream"]] = value.get("problem")
            case "close":
                self.close_code = value["code"]
            case _:
                self.events[self._stream].append(value)

    def start(self, kind, messages=(), **members):
        self._last_id += 1
        value = {"type": kind, "id": self._last_id, **members}
        if messages:
            head, body = json.dumps(value).encode(), b"".join(x.encode() for x in messages)
            self._send(BytesMessage(len(head).to_bytes(4) + head + body))
        else:
            self.send(**value)
        return self._last_id

    def answer(self, number):
        self.wait(lambda: number in self.answers)
        return self.answers.pop(number)

    def ask(self, kind, messages=(), **members):
        return self.answer(self.start(kind, messages, **members))

    def subscribe(self, stream, *topics, credit=2**20, **members):
        """Return the problem, or None once the stream is live."""
        wanted = {"topics": topics or [TOPIC], **members}
        self.send(type="open", stream=stream, credit=credit, subscribe=wanted)
        self.wait(lambda: stream in self.closed or self.of(stream, "live"))
        return self.closed.pop(stream, None)

    def join(self, stream):
        self.send(type="open", stream=stream, join={"topic": TOPIC, "group": "workers"})
        self.wait(lambda: self.of(stream, "joined"))

    def of(self, stream, kind="message"):
        return [each for each in self.events[stream] if each["type"] == kind]

    def payloads(self, stream, count):
        self.wait(lambda: len(self.of(stream)) >= count)
        return [b64decode(each["blob"]) for each in self.of(stream)]


@pytest.fixture
def dial():
    clients = []

    def make(stand, token=None):
        token = stand.token("read", "publish") if token is None else token
        clients.append(Client(stand.address, token))
        return clients[-1]

    yield make
    for each in clients:
        each.close()


@pytest.fixture
def issuer(tmp_path):
    return Issuer(tmp_path)


def signed(*payloads, topic=TOPIC, key=None):
    signer = LaneSigner(key or SigningKey.generate(), topic_namespace(topic))
    return [signer.sign(each, now_ms()) for each in payloads]


def lane_of(key, topic=TOPIC):
    return {"topic": topic, "lane": LaneSigner(key, topic_namespace(topic)).namespace_id.hex()}


def test_the_relay_greets_and_still_speaks_the_first_subprotocol(stand, dial):
    before = now_ms()
    client = dial(stand)
    assert client.subprotocol == "luxrelay.v2"
    assert before <= client.hello["time"] <= client.ask("ping")["time"] <= now_ms()
    assert (client.hello["ready"], client.hello["tokenExpiresAt"]) == (True, None)
    assert client.hello["limits"] == stand.fetch("/v1/limits").json
    with closing(BrowserSocket(stand.address, "")) as old:
        assert old.subprotocol == "luxrelay.v1"


def test_streams_open_and_close_apart(stand, dial):
    client = dial(stand)
    assert client.subscribe(1) is client.subscribe(2) is None
    assert client.subscribe(3, after="soon")["where"] == "subscribe.after"
    client.send(type="close", stream=1)
    assert client.ask("publish", signed(b"a", b"b"))["receipts"][1]["stored"]
    assert client.payloads(2, 2) == [b"a", b"b"]
    assert (client.closed.pop(1), client.of(1)) == (None, [])
    client.events[1].clear()
    assert client.subscribe(1) is None
    assert client.payloads(1, 2) == [b"a", b"b"]


@pytest.mark.parametrize(
    ("frame", "where"),
    [
        ({"type": "credit", "bytes": -1}, "credit.bytes"),
        ({"type": "report", "window": 1}, "report"),
        ({"type": "open", "subscribe": {"topics": [TOPIC]}}, "open.stream"),
    ],
)
def test_an_invalid_frame_ends_only_its_stream(stand, dial, frame, where):
    client = dial(stand)
    assert client.subscribe(1) is client.subscribe(2) is None
    client.send(stream=1, **frame)
    client.send(type="nonsense")
    client.ask("publish", signed(b"a"))
    assert client.payloads(2, 1) == [b"a"]
    assert client.closed[1]["where"] == where
    assert client.answers[None]["problem"]["where"] == "type"


def test_a_stream_without_credit_waits_beside_receipts_and_then_reads_the_store(stand, dial):
    client, payloads = dial(stand), [b"%d" % n for n in range(20)]
    assert client.subscribe(1, credit=1, after="latest") is client.subscribe(2) is None
    for each in signed(*payloads):
        assert client.ask("publish", [each])["receipts"][0]["stored"]
    assert client.payloads(2, 20) == payloads
    assert client.of(1) == []
    client.send(type="credit", stream=1, bytes=client.owed[1])
    assert client.payloads(1, 20) == payloads


def test_credit_is_overdrawn_by_one_page_at_most(stand_with, dial):
    stand = stand_with(subscription_page=8)
    stand.store_line(40)
    client = dial(stand)
    client.send(type="open", stream=1, credit=1000, subscribe={"topics": [TOPIC]})
    assert client.subscribe(2) is None
    count = 0
    while count < 40:
        client.payloads(1, count + 1)
        client.ask("lanes", lanes=[])
        assert len(client.of(1)) <= count + 8
        count = len(client.of(1))
        client.send(type="credit", stream=1, bytes=client.owed.pop(1))


def test_credit_and_pages_count_the_records_of_packs(stand, dial):
    signer = LaneSigner(SigningKey.generate(), PARENT)
    stand.publish([signed_pack(signer, *[b""] * 4096) for _ in range(20)])
    client = dial(stand)

    client.send(type="open", stream=1, subscribe={"topics": [TOPIC]})

    client.payloads(1, 1)
    for _ in range(3):
        client.ask("lanes", lanes=[])
    assert len(client.of(1)) <= 3
    while len(client.of(1)) < 20:
        client.send(type="credit", stream=1, bytes=client.owed.pop(1))
        client.payloads(1, len(client.of(1)) + 1)


def test_more_than_the_socket_takes_arrives_whole_while_streams_are_closed(stand, dial):
    payloads = [bytes([n]) * 200_000 for n in range(8)]
    stand.publish(signed(*payloads))
    client = dial(stand)
    for stream in range(6):
        client.send(type="open", stream=stream, credit=2**30, subscribe={"topics": [TOPIC]})
    client.wait(lambda: any(map(client.of, range(6))))
    for stream in range(1, 6):
        client.send(type="close", stream=stream)
    assert client.payloads(0, 8) == payloads


def test_subscribers_of_both_subprotocols_share_one_encoding(stand, dial, monkeypatch):
    encoded, encode = [], sinks.message_json
    monkeypatch.setattr(sinks, "message_json", lambda *a, **k: encoded.append(1) or encode(*a, **k))
    clients = dial(stand), dial(stand)
    for client in clients:
        assert client.subscribe(1, after="latest") is client.subscribe(7, after="latest") is None
    with closing(BrowserSocket(stand.address, "", f"/v1/stream?namespace={PARENT.hex()}")) as old:
        old.until("live")
        stand.store_line(1)
        old.until("message")
    assert all(x.payloads(stream, 1) == [b"message 1"] for x in clients for stream in (1, 7))
    assert len(encoded) == 1


def test_publishes_overlap_up_to_a_limit_that_the_refusal_names(stand_with, dial):
    stand, go_on = stand_with(socket_requests_max=2), threading.Event()
    submit = stand.relay.submit

    async def answer_later(done, outcome):
        await trio.to_thread.run_sync(go_on.wait, 60)
        done(outcome)

    def slow(*arguments, **options):
        if options["replicas"] is None:
            return submit(*arguments, **options)
        later = partial(trio.lowlevel.spawn_system_task, answer_later, arguments[-1])
        return submit(*arguments[:-1], later, **options)

    stand.relay.submit = slow
    client, messages = dial(stand), signed(b"replicated")
    first = client.start("publish", messages, replicas=1, nonce="ab" * 16)
    assert client.ask("publish", signed(b"plain"))["receipts"][0]["stored"]
    client.start("publish", signed(b"second"), replicas=1, nonce="cd" * 16)
    refusal = client.ask("publish", signed(b"third"))["problem"]
    assert (refusal["code"], refusal["where"]) == ("gateway.busy", "gateway.socket_requests_max")
    go_on.set()
    result = client.answer(first)
    receipts, ids = (
        map(StorageReceipt.of, result["storageReceipts"]),
        content_ids([messages[0].header]),
    )
    signers, _ = tally(receipts, b"\xab" * 16, ids, result["relays"])
    assert [len(each) for each in signers] == [1]


def test_a_repeated_request_of_a_named_publisher_is_accepted_again(stand, dial):
    messages = signed(b"once")
    verdicts = [
        dial(stand, token).ask("publish", messages, publisher=name)["receipts"][0]["verdict"]
        for token in [stand.token("publish")]
        for name in ("a", "a", "b")
    ]
    assert verdicts[0] == verdicts[1] != verdicts[2]


def test_a_first_message_needs_no_question_and_a_refusal_brings_the_head(stand, dial):
    client, key = dial(stand), SigningKey.generate()
    empty = [lane_of(key) | {"empty": True}]
    result = client.ask("publish", signed(b"first", key=key), lanes=empty)
    assert result["receipts"][0]["stored"]
    assert "lanes" not in result
    conflict = client.ask("publish", signed(b"forgetful", key=key), lanes=empty)["problem"]
    refused = client.ask("publish", signed(b"rival", key=key), lanes=[lane_of(key)])
    asked = client.ask("lanes", lanes=[lane_of(key), lane_of(key, OTHER)])["lanes"]
    assert (conflict["code"], refused["receipts"][0]["stored"]) == ("gateway.conflict", False)
    for described in conflict["lanes"][0], refused["lanes"][0], asked[0]:
        assert (described["head"]["latestSeq"], described["gaps"]) == (1, [])
        assert described["policy"] == stand.fetch(f"/v1/namespaces/{PARENT.hex()}/policy").json
    assert asked[1]["problem"]["code"] == "gateway.absent"


def test_a_member_settles_beside_a_subscription_and_its_close_frees_its_jobs(stand, dial):
    stand.store_line(2)
    client = dial(stand)
    assert client.subscribe(1) is None
    client.join(2)
    client.send(type="report", stream=2, window=2)
    client.payloads(2, 2)
    client.send(type="report", stream=2, ack=[client.of(2)[0]["contentId"]], id=5, sync=True)
    client.wait(lambda: client.of(2, "saved"))
    client.send(type="close", stream=2)
    client.join(3)
    client.send(type="report", stream=3, window=2)
    assert client.payloads(3, 1) == [b"message 2"]
    assert (client.of(3)[0]["attempt"], client.owed[3]) == (2, 0)


def test_a_token_for_a_prefix_names_topics_in_frames(tmp_path, issuer, dial):
    config = replace(GENEROUS, **issuer.settings)
    stand = RunningGateway(tmp_path / "relay", config, unnamed=["/mine/1/a"])
    try:
        client = dial(stand, issuer.token(topics=[], topic_prefixes=["/mine/"]))
        assert client.subscribe(1, "/mine/1/a") is None
        assert client.subscribe(2, TOPIC)["code"] == "gateway.scope"
        mine, key = signed(b"a", topic="/mine/1/a"), SigningKey.generate()
        assert client.ask("publish", mine)["problem"]["code"] == "gateway.scope"
        foreign = client.ask("publish", signed(b"b"), topics=[TOPIC, "/mine/1/a"])
        assert foreign["problem"]["code"] == "gateway.scope"
        client.ask("publish", mine, topics=["/mine/1/a"])
        assert client.payloads(1, 1) == [b"a"]
        stand.store_line(1, key=key)
        lanes = [lane_of(key), lane_of(key) | {"topic": "/mine/1/a"}]
        forbidden, disguised = client.ask("lanes", lanes=lanes)["lanes"]
        assert (forbidden["problem"]["code"], disguised["head"]["latestSeq"]) == (
            "gateway.scope",
            0,
        )
    finally:
        stand.stop()


def test_a_new_token_closes_what_it_does_not_allow(stand_with, issuer, dial):
    client = dial(stand_with(**issuer.settings), issuer.token(topics=[TOPIC, OTHER]))
    assert client.subscribe(1) is client.subscribe(2, OTHER) is None
    client.join(3)
    for token, code in (issuer.token("bob"), "gateway.conflict"), ("a.b.c", "gateway.token"):
        assert client.ask("refresh", token=token)["problem"]["code"] == code
    assert client.closed == {}
    result = client.ask("refresh", token=issuer.token(seconds=900, topics=[OTHER]))
    assert result["tokenExpiresAt"] > client.hello["tokenExpiresAt"] > now_ms()
    assert {x: y["code"] for x, y in client.closed.items()} == dict.fromkeys(
        (1, 3), "gateway.scope"
    )
    assert client.ask("publish", signed(b"a"))["problem"]["code"] == "gateway.scope"


@pytest.mark.slow
def test_a_connection_lasts_as_long_as_its_newest_token(stand, dial):
    old, old_token = stand.tokens.new("app", ["read"], now_ms())
    new, new_token = stand.tokens.new("app", ["read"], now_ms())
    renewed, witness = dial(stand, old), dial(stand, old)
    assert renewed.ask("refresh", token=new)["type"] == "result"
    stand.tokens.revoke(old_token.id)
    witness.wait(lambda: witness.close_code)
    assert renewed.subscribe(1) is None
    stand.tokens.revoke(new_token.id)
    renewed.wait(lambda: renewed.close_code)
    assert witness.close_code == renewed.close_code == 4401


def test_limits_count_the_streams_of_all_connections(stand_with, issuer, dial, eventually):
    stand = stand_with(streams_max=6, user_streams_max=2, **issuer.settings)
    first, second = dial(stand, issuer.token()), dial(stand, issuer.token())
    assert [first.subscribe(n) for n in range(3)] == [None] * 3
    assert second.subscribe(0) is None
    assert second.subscribe(1)["where"] == "gateway.user_streams_max"
    bob, operator = dial(stand, issuer.token("bob")), dial(stand)
    assert bob.subscribe(0) is bob.subscribe(1) is None
    assert bob.subscribe(2)["where"] == "gateway.streams_max"
    assert [operator.subscribe(n) for n in range(4)] == [None] * 4
    assert operator.subscribe(4)["where"] == "gateway.streams_max"
    first.close()
    eventually(lambda: second.subscribe(1) is None)


def test_above_the_rate_requests_are_refused_and_credit_is_not_lost(stand_with, dial):
    stand = stand_with(anonymous_requests_per_s=5)
    client = dial(stand, "")
    assert client.subscribe(1, credit=1, after="latest") is None
    stand.store_line(1)
    asked = [client.start("lanes", lanes=[]) for _ in range(40)]
    client.send(type="credit", stream=1, bytes=2**20)
    assert client.payloads(1, 1) == [b"message 1"]
    refusals = [x["problem"] for x in map(client.answer, asked) if "problem" in x]
    assert {x["where"] for x in refusals} == {"gateway.anonymous_requests_per_s"}


def test_a_slot_is_taken_when_it_is_checked(stand_with, issuer, monkeypatch, eventually):
    stand, token = stand_with(user_subscribers_max=2, **issuer.settings), issuer.token()
    (kind,) = [x for x in vars(connection).values() if hasattr(x, "_upgrade")]
    upgrade, refused, sockets = kind._upgrade, threading.Event(), []

    async def slow(*arguments):
        await trio.to_thread.run_sync(refused.wait, 5)
        await upgrade(*arguments)

    def open_one():
        sockets.append(BrowserSocket(stand.address, token))
        refused.set()

    monkeypatch.setattr(kind, "_upgrade", slow)
    threads = [threading.Thread(target=open_one) for _ in range(6)]
    for step in threading.Thread.start, threading.Thread.join:
        list(map(step, threads))
    list(map(BrowserSocket.close, sockets))
    assert sorted(each.status for each in sockets) == [101] * 2 + [503] * 4
    eventually(lambda: open_one() or sockets[-1].close() or sockets[-1].status == 101)


@pytest.mark.parametrize(
    ("file", "messages"),
    [
        ("development/multiplexing.md", FRAMES),
        (
            "reference/http.md",
            {"subscribe": SubscribeMessage, "join": JoinMessage, "report": ReportMessage},
        ),
    ],
)
def test_the_page_names_every_frame_and_member(file, messages):
    page = (Path(__file__).parents[3] / "docs" / file).read_text()
    names = [x for name, kind in messages.items() for x in (name, *kind.names)]
    assert [x for x in names if f"`{x}`" not in page and f'"{x}"' not in page] == []


@pytest.mark.slow
@pytest.mark.long
def test_an_operator_uses_a_thousand_new_topics_through_one_socket(new_node):
    node = new_node("open")
    node.sections["gossip"]["carry"] = "open"
    node.sections["gateway"] = {"listen": "127.0.0.1:0"}
    del node.sections["limits"]
    address = node.start().gateway
    token, _ = TokenFile(node.folder / "data", 10).new("app", ["read", "publish"], now_ms())
    topics, key = [f"/fleet/1/{n}" for n in range(1000)], SigningKey.generate()
    with closing(Client(address, token)) as client:
        for stream, topic in enumerate(topics[:500]):  # a reader is the first at these
            client.send(type="open", stream=stream, subscribe={"topics": [topic]})
        client.wait(lambda: client.closed or client.of(499, "live"))
        for first in range(0, 1000, 250):
            batch = topics[first : first + 250]
            messages = [signed(each.encode(), topic=each, key=key)[0] for each in batch]
            lanes = [lane_of(key, each) | {"empty": True} for each in batch]
            result = client.ask("publish", messages, lanes=lanes)
            assert [x["reason"] for x in result["receipts"] if not x["stored"]] == []
        for stream, topic in enumerate(topics[500:], 500):
            client.send(type="open", stream=stream, subscribe={"topics": [topic]})
        assert [client.payloads(n, 1) for n in range(1000)] == [[x.encode()] for x in topics]
        assert not any(x.get("notCarried") for n in range(1000) for x in client.of(n, "live"))
