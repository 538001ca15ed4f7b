"""Up-to-date subscribers share a topic's live feed: counts of reads, encodings and wake-ups."""

import json
import random
import socket
import ssl
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import replace
from http.client import HTTPConnection, HTTPSConnection
from itertools import islice, takewhile
from typing import Any

import pytest
import trio
from plain_stream import Subscribe, subscribe

from luxrelay.bus import MsgHeader, SigningKey
from luxrelay.client import NO_RETRY, Event, LaneSigner, Live, Message
from luxrelay.errors import ClientRefusedError
from luxrelay.node.api.http import sinks
from luxrelay.node.api.http.event_ids import EventIds
from luxrelay.node.api.http.paid_reads import PaidReads
from luxrelay.node.core.subscriptions.subscriber import SubscriptionDriver
from luxrelay.sync import PublishItem

from .conftest import PARENT, TTL_MS, RunningGateway, now_ms

pytestmark = pytest.mark.slow
Maker = Callable[..., RunningGateway]
Lines = Iterator[dict[str, Any]]
LATEST = f"namespace={PARENT.hex()}&after=latest"


def websocket(
    stack: ExitStack, stand: RunningGateway, *scopes: str, **wishes: Any
) -> Iterator[Event]:
    """Return a subscription that has received `Live`."""
    wanted = Subscribe(**{"namespaces": [PARENT], "after": "latest", **wishes})
    client = stack.enter_context(stand.client(*scopes))
    events = stack.enter_context(closing(subscribe(client, wanted, retry=NO_RETRY)))
    next(each for each in events if isinstance(each, Live))
    return events


def event_stream(stack: ExitStack, stand: RunningGateway, query: str = LATEST) -> Lines:
    """Return the events of a stream from its beginning, without pings."""
    connection = HTTPConnection(stand.address, timeout=60)
    if certificate := stand.config.tls_certificate:
        context = ssl.create_default_context(cafile=certificate)
        port = int(stand.address.rpartition(":")[2])
        connection = HTTPSConnection("localhost", port, timeout=60, context=context)
    stack.enter_context(closing(connection)).request("GET", f"/v1/events?{query}")
    body = stack.enter_context(connection.getresponse())
    return (each for each in map(json.loads, body) if each["type"] != "ping")


def live_stream(stack: ExitStack, stand: RunningGateway, query: str = LATEST) -> Lines:
    """Return a stream that has received ``live``."""
    lines = event_stream(stack, stand, query)
    next(each for each in lines if each["type"] == "live")
    return lines


def subscribers(stand: RunningGateway) -> list[Any]:
    """Return the relay's subscribers, once all of them sleep."""

    async def asleep() -> list[Any]:
        with trio.fail_after(60):
            while True:
                feeds = list(stand.relay._topics._live_feeds.values())
                for feed in feeds:
                    await feed.settle()
                found = [x for feed in feeds for paid in feed.members.values() for x in paid]
                if all(each._asleep for each in found):
                    return found
                await trio.sleep(0.005)

    return trio.from_thread.run(asleep, trio_token=stand._token)


def count_calls(patch: pytest.MonkeyPatch, *targets: tuple[Any, str]) -> Counter[str]:
    """Count the calls of functions, by their names."""
    counts: Counter[str] = Counter()

    def counted(name: str, call: Any) -> Any:
        return lambda *given, **named: counts.update([name]) or call(*given, **named)

    for owner, name in targets:
        patch.setattr(owner, name, counted(name, getattr(owner, name)))
    return counts


def new_senders(count: int) -> list[LaneSigner]:
    return [LaneSigner(SigningKey.generate(), PARENT) for _ in range(count)]


@pytest.mark.parametrize(("size", "queries"), [(10, 0), (5_000, 1)], ids=["memory", "disk"])
def test_a_commit_is_read_once_and_encoded_once_for_each_format(
    stand: RunningGateway, monkeypatch: pytest.MonkeyPatch, size: int, queries: int
) -> None:
    """A new sender's first message too; no subscriber's task wakes."""
    with ExitStack() as stack:
        sockets = [websocket(stack, stand, blobs=blobs) for blobs in ("held", "later") * 2]
        streams = [live_stream(stack, stand) for _ in range(4)]
        subscribers(stand)
        counts = count_calls(
            monkeypatch,
            (stand.store, "newest"),
            (stand.store, "query"),
            (sinks._HttpSink, "_encode_message"),
            (EventIds, "moved"),
            (SubscriptionDriver, "_wake_up"),
        )
        for sender in 2 * new_senders(2):
            counts.clear()
            written = stand.service.stats().streams.at_once
            stand.publish([message := sender.sign(bytes(size), now_ms())])
            header = MsgHeader.decode(message.header)
            assert [getattr(next(each), "header", None) for each in sockets] == [header] * 4
            assert [next(each)["header"]["seq"] for each in streams] == [header.seq] * 4
            subscribers(stand)
            assert counts == Counter(newest=1, query=queries, _encode_message=2, moved=1)
            assert stand.service.stats().streams.at_once - written == 8


def test_many_senders_cost_a_subscription_neither_memory_nor_reads(
    stand: RunningGateway, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Whether it replayed them, received them live or came later."""
    monkeypatch.setattr("luxrelay.node.core.subscriptions.lane_table.CURRENT_S", 3_600.0)
    senders = new_senders(60)
    stand.publish([each.sign(b"x", now_ms()) for each in senders[:30]])
    with ExitStack() as stack:
        replayed = websocket(stack, stand, after=0)
        first = live_stream(stack, stand)
        subscribers(stand)
        stand.publish([each.sign(b"x", now_ms()) for each in senders[30:]])
        assert len(list(islice(replayed, 30))) == len(last := list(islice(first, 30))) == 30
        reads = [(stand.store, name) for name in ("heads", "head", "newest", "query")]
        counts = count_calls(monkeypatch, *reads)
        subscribed, live = islice(event_stream(stack, stand), 2)
        assert not counts
        heads = {PARENT.hex(): 0} | {each.namespace_id.hex(): 1 for each in senders}
        for event in (subscribed, live):
            assert {k.removeprefix("0x"): v for k, v in event["positions"].items()} == heads
        assert len(subscribed["timestamps"]) == 60
        assert set(live["id"].split("~")) == set(last[-1]["id"].split("~"))
        states = [each._state.lanes for each in subscribers(stand)]
        assert [len(each) for each in states] == [0, 0, 0]


def test_a_stalled_subscriber_delays_nobody_and_then_reads_the_store(stand_with: Maker) -> None:
    """It is sent far more than its socket holds."""
    stand, senders = stand_with(stall_ms=600_000), new_senders(3)
    with ExitStack() as stack:
        stalled, reading = live_stream(stack, stand), websocket(stack, stand)
        for number in range(90):
            stand.publish([senders[number % 3].sign(bytes(100_000), now_ms())])
            assert isinstance(next(reading), Message)
        assert stand.service.stats().streams.messages < 180
        seqs = defaultdict(list)
        for event in islice(stalled, 90):
            seqs[event["header"]["namespaceId"]].append(event["header"]["seq"])
        assert list(seqs.values()) == [list(range(1, 31))] * 3
        assert all(not each._state.lanes.cursors for each in subscribers(stand))


def test_over_tls_the_encoding_is_shared_too(
    stand_with: Maker, certificate: tuple[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each subscriber's task writes what the feed has left with it."""
    stand = stand_with(tls_certificate=certificate[0], tls_key=certificate[1])
    with ExitStack() as stack:
        streams = [live_stream(stack, stand) for _ in range(3)]
        subscribers(stand)
        counts = count_calls(monkeypatch, (EventIds, "moved"))
        stand.store_line(2)
        for each in streams:
            assert [event["header"]["seq"] for event in islice(each, 2)] == [1, 2]
        assert counts["moved"] == 2


def test_subscribers_that_filter_share_encodings_only_of_the_same_form(
    stand: RunningGateway,
) -> None:
    """Both read for themselves, in the same turn."""
    key = SigningKey.generate()
    sender = MsgHeader.decode(LaneSigner(key, PARENT).sign(b"x", now_ms()).header).sender_address
    with ExitStack() as stack:
        streams = [websocket(stack, stand, senders=[sender], blobs=x) for x in ("held", "none")]
        subscribers(stand)
        stand.store_line(1, key=key)
        assert [next(each).blob for each in streams] == [b"message 1", None]


def test_a_lane_beside_its_parent_is_sent_once(stand: RunningGateway) -> None:
    """Two live feeds have its messages."""
    sender = stand.store_line(1)
    with ExitStack() as stack:
        both = websocket(stack, stand, namespaces=[sender.namespace_id, PARENT])
        alone = websocket(stack, stand, namespaces=[sender.namespace_id])
        for seq in range(2, 6):
            subscribers(stand)
            stand.publish([sender.sign(b"x", now_ms())])
            assert [next(each).header.seq for each in (both, alone)] == [seq, seq]


def test_an_event_stream_of_http_1_0_has_no_chunks(stand: RunningGateway) -> None:
    """Although it shares the feed with one that has."""
    host, _, port = stand.address.rpartition(":")
    with ExitStack() as stack:
        chunked = live_stream(stack, stand)
        plain = stack.enter_context(socket.create_connection((host, int(port)), timeout=60))
        plain.sendall(f"GET /v1/events?{LATEST} HTTP/1.0\r\nHost: {host}\r\n\r\n".encode())
        lines = stack.enter_context(plain.makefile("rb"))
        next(line for line in lines if b'"live"' in line)
        subscribers(stand)
        stand.store_line(1)
        assert json.loads(next(lines)) == next(chunked)


def test_idle_connections_have_no_frequent_timers(stand: RunningGateway) -> None:
    """One task pings them all; progress wakes an idle one a few times in a time to live."""

    def deadlines() -> int:
        heap = trio._core._run.GLOBAL_RUN_CONTEXT.runner.deadlines._heap
        soon = trio.current_time() + TTL_MS / 1000 / 4
        return sum(at == scope._registered_deadline < soon for at, _, scope in heap)

    with ExitStack() as stack:
        websocket(stack, stand, "read")
        subscribers(stand)
        before = stand.on_loop(deadlines)
        for _ in range(10):
            websocket(stack, stand, "read")
            live_stream(stack, stand)
        subscribers(stand)
        assert stand.on_loop(deadlines) < before + 10


def test_tokens_get_more_subscriptions_than_callers_without(
    stand_with: Maker, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With default settings they count neither as anonymous nor as connections."""
    monkeypatch.setattr("luxrelay.node.core.limits.capacity.CONNECTIONS", 4)
    monkeypatch.setattr("luxrelay.node.core.limits.capacity.ANONYMOUS_SUBSCRIBERS", 2)
    monkeypatch.setattr("luxrelay.node.core.limits.capacity.descriptors_max", lambda: 2_048 + 8)
    stand = stand_with()
    with ExitStack() as stack:
        for _ in range(2):
            websocket(stack, stand)
        with pytest.raises(ClientRefusedError, match=r"gateway\.anonymous_subscribers_max"):
            websocket(stack, stand)
        for _ in range(8):
            websocket(stack, stand, "read")
        with pytest.raises(ClientRefusedError, match=r"gateway\.subscribers_max.*ulimit -n"):
            websocket(stack, stand, "read")


def sequences_before_last(events: Iterator[Event]) -> dict[bytes, list[int]]:
    """Return the sequences of each lane, up to the message with the payload ``last``."""
    headers, seqs = (each.header for each in events if isinstance(each, Message)), defaultdict(list)
    for header in takewhile(lambda each: each.blob_len != len(b"last"), headers):
        seqs[header.namespace_id].append(header.seq)
    return seqs


@pytest.mark.parametrize("passing", [True, False])
@pytest.mark.parametrize("seed", range(3))
def test_no_order_of_commits_and_stalls_loses_or_repeats_a_message(
    stand_with: Maker, monkeypatch: pytest.MonkeyPatch, seed: int, passing: bool
) -> None:
    """Commits with gaps, large blobs and lost notices, to sockets that take all, some or none."""
    stand, rng = (
        stand_with(gap_wait_ms=600_000),
        random.Random(seed),
    )
    taken, send_now = random.Random(seed), PaidReads.send_now
    monkeypatch.setattr(
        PaidReads,
        "send_now",
        lambda self, data: send_now(self, data[: taken.choice([0, 9, None, None])]),
    )
    senders, withheld, counts = new_senders(2 if passing else 8), [], Counter[bytes]()
    with ExitStack() as stack:
        streams = [websocket(stack, stand, after=0, blobs=x) for x in ("held", "none", "later")]
        pool = ThreadPoolExecutor(len(streams))
        stack.callback(pool.shutdown, wait=False)
        readers = [pool.submit(sequences_before_last, each) for each in streams]
        for step in range(60):
            if step % 15 == 14 and passing:
                stand.publish([*withheld, senders[0].sign(b"x", now_ms())])
                counts[senders[0].namespace_id] += 1
                subscribers(stand)
                senders, withheld = new_senders(2), []
            batch = []
            for sender in rng.choices(senders, k=rng.randint(1, 4)):
                message = sender.sign(bytes(rng.choice([1, 1, 1, 5_000])), now_ms())
                (withheld if rng.random() < 0.1 else batch).append(message)
                counts[sender.namespace_id] += 1
            if rng.random() < 0.3:
                batch, withheld = [*withheld, *batch], []
            if batch:
                stand.publish(batch)
            if rng.random() < 0.05:
                stand.on_loop(lambda: [x.look_everywhere() for x in stand.feed._listeners[PARENT]])
            if rng.random() < 0.7:
                subscribers(stand)
        stand.publish([*withheld, senders[0].sign(b"x", now_ms())])
        counts[senders[0].namespace_id] += 1
        subscribers(stand)
        stand.publish([senders[0].sign(b"last", now_ms())])
        for reader in readers:
            assert reader.result(60) == {x: list(range(1, n + 1)) for x, n in counts.items()}


def test_a_rival_of_a_message_before_the_subscription_is_not_sent(stand: RunningGateway) -> None:
    """The live feed remembers that slot, but for an earlier subscriber."""
    ann, ben = SigningKey.generate(), SigningKey.generate()
    plain = MsgHeader.decode(LaneSigner(ann, PARENT).sign(b"x", now_ms()).header)

    def publish(key: SigningKey, seq: int) -> None:
        subscribers(stand)
        header = key.sign_header(replace(plain, namespace_id=PARENT, seq=seq))
        assert stand.client_ingest.publish([PublishItem(header=header.encode(), blob=b"x")])[
            0
        ].stored

    with ExitStack() as stack:
        early = live_stream(stack, stand)
        publish(ann, 1)
        assert next(early)["header"]["seq"] == 1
        late = live_stream(stack, stand)
        publish(ben, 1)
        publish(ann, 2)
        assert [each["header"]["seq"] for each in islice(early, 2)] == [1, 2]
        assert next(late)["header"]["seq"] == 2
