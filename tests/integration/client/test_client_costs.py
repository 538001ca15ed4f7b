"""What a message costs a client: frames, task switches, thread hops, timers and system calls."""

import asyncio
import hashlib
import selectors
from collections import Counter
from contextlib import suppress
from functools import partial

import anyio
import pytest

from luxrelay import (
    AsyncClient,
    Client,
    LaneSigner,
    SigningKey,
    connect,
)
from luxrelay.bus import lane, topic_namespace
from luxrelay.client import AsyncRelayClient, Query
from luxrelay.client.io import multiplexed_relay
from luxrelay.client.io.asyncio_stream import AsyncioStream
from luxrelay.client.io.dialler import RelayDialler
from luxrelay.client.io.runtime import AnyioRuntime
from luxrelay.client.io.waiting import LateError
from luxrelay.client.wire.multiplexing import Multiplexer
from luxrelay.errors import ClientUnreachableError, PublishError
from luxrelay.node.core.access.tokens import TokenFile

from .conftest import PATIENCE_S, ROOM, evict, held, now_ms, started

pytestmark = pytest.mark.slow
COUNTED = {
    "switches": [(asyncio.BaseEventLoop, "call_soon")],
    "hops": [(asyncio.BaseEventLoop, "call_soon_threadsafe")],
    "timers": [(asyncio.BaseEventLoop, "call_at")],
    "writes": [(AsyncioStream, "write")],
    "registrations": [(selectors.DefaultSelector, x) for x in ("register", "modify", "unregister")],
}


@pytest.fixture
def counts(monkeypatch):
    found = Counter()

    def counting(name, real):
        def call(*values, **options):
            found[name] += 1
            return real(*values, **options)

        return call

    for name, places in COUNTED.items():
        for owner, method in places:
            monkeypatch.setattr(owner, method, counting(name, getattr(owner, method)))
    return found


@pytest.fixture
def frames(monkeypatch):
    """The requests that are sent on multiplexed sockets, and the HTTP calls."""
    found, request, call = [], Multiplexer.request, AsyncRelayClient.call

    def on_socket(mux, frame, body, pending):
        found.append(frame)
        request(mux, frame, body, pending)

    def by_http(client, made):
        found.append({"type": made.method})
        return call(client, made)

    monkeypatch.setattr(Multiplexer, "request", on_socket)
    monkeypatch.setattr(AsyncRelayClient, "call", by_http)
    return found


def kinds(frames):
    return [each["type"] for each in frames]


def usual(samples):
    """Return the median of each count; a slow machine adds timers and ended tasks to some."""
    return {x: sorted(each[x] for each in samples)[len(samples) // 2] for x in COUNTED}


def costs(switches, hops=0, timers=0, writes=1):
    return dict(zip(COUNTED, (switches, hops, timers, writes, 0), strict=True))


def limited(node, relay, *prefixes):
    tokens = TokenFile(node.folder / "data", 100)
    name = f"user-{len(prefixes)}-{now_ms()}"
    token, _ = tokens.new(name, ("read", "publish"), now_ms(), topic_prefixes=prefixes)
    return connect(relay.url, token)


def lane_of(topic, key):
    return lane(topic_namespace(topic), key.public_field)


def test_what_a_publish_a_delivery_and_a_request_cost_a_task(relay, topic, counts):
    async def sampled(call, before=None):
        samples = []
        for _ in range(21):
            if before:
                before()
            counts.clear()
            await call()
            samples.append(counts.copy())
        return usual(samples)

    async def main():
        async with AsyncClient(relay) as client, AsyncClient(relay) as server:
            # The lane, the reader, the lane, the caller.
            assert await sampled(partial(client.publish, topic, "x")) == costs(4)

            reader = await client.subscribe(f"{topic}/in")
            with relay.client() as other:  # it blocks, so the loop has nothing of its work
                signer = LaneSigner(SigningKey.generate(), topic_namespace(f"{topic}/in"))
                publish = lambda: other.publish([signer.sign(b"x", now_ms())])  # noqa: E731
                # The reader, the feed, the caller.
                assert await sampled(reader.receive, publish) == costs(3, writes=0)

            service = await server.respond(f"{topic}/ask")

            async def serve():
                async for request in service:
                    await service.reply(request, "y")

            serving = asyncio.create_task(serve())
            both_ends = await sampled(partial(client.request, f"{topic}/ask", "x", PATIENCE_S))
            assert both_ends.pop("switches") <= 15
            assert both_ends == {"hops": 0, "timers": 1, "writes": 2, "registrations": 0}
            serving.cancel()

    asyncio.run(main())


def test_a_blocking_publish_adds_one_call_to_the_loop(relay, topic, counts):
    samples = []
    with Client(relay) as sender:
        for _ in range(21):
            counts.clear()
            sender.publish(topic, "x")
            samples.append(counts.copy())
    found = usual(samples)
    assert found.pop("switches") <= 6
    assert found == {"hops": 1, "timers": 0, "writes": 1, "registrations": 0}


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
@pytest.mark.parametrize("key", [None, SigningKey.generate()], ids=["new key", "given key"])
def test_lanes_that_are_ready_together_share_a_frame(relay, topic, frames, backend, key):
    """Also the first: a new topic takes no request of its own."""
    topics = [f"{topic}/{n}" for n in range(32)]

    async def main():
        async def publish(name):
            receipt = await client.publish(name, name)
            assert (await client.publish(name, "again")).digest != receipt.digest

        async with AsyncClient(relay, key=key) as client, anyio.create_task_group() as tasks:
            for name in topics:
                tasks.start_soon(publish, name)
        return client._lanes.sender.key

    used = anyio.run(main, backend=backend)
    assert [(x["type"], len(x["topics"])) for x in frames] == [("publish", 32)] * 2
    assert [len(x.get("lanes", ())) for x in frames] == [32 * (key is not None), 0]
    assert all(held(relay, lane_of(x, used)) == [x.encode(), b"again"] for x in topics)


def test_a_lane_that_is_not_new_after_all_goes_on_behind_its_head(relay, topic, frames):
    key, old, new, later = SigningKey.generate(), *(f"{topic}/{x}" for x in "abc")
    with Client(relay, key=key) as client:
        client.publish(old, "one")
        client.publish(later, "one")

    async def main():
        async with AsyncClient(relay, key=key) as client:
            await asyncio.gather(client.publish(new, "one"), client.publish(old, "two"))
            frames.clear()
            await client.publish(later, "two")

    asyncio.run(main())
    assert kinds(frames)[-3:] == ["lanes", "GET", "publish"], "it asks, also for proof of the head"
    assert kinds(frames).count("publish") == 1
    stored = [held(relay, lane_of(each, key)) for each in (old, new, later)]
    assert stored == [[b"one", b"two"], [b"one"], [b"one", b"two"]]


@pytest.mark.parametrize("before", [[], [b"earlier"]], ids=["new", "in use"])
def test_a_conditional_publish_whose_answer_is_lost_is_stored_once(
    relay, topic, monkeypatch, frames, before
):
    key, real = SigningKey.generate(), multiplexed_relay.MultiplexedRelay.submit_if_empty
    with Client(relay, key=key) as publisher:
        for payload in before:
            publisher.publish(topic, payload)

    async def lost(*values):
        await real(*values)
        raise ClientUnreachableError("the link is cut")

    monkeypatch.setattr(multiplexed_relay.MultiplexedRelay, "submit_if_empty", lost)
    frames.clear()
    with Client(relay, key=key) as client:
        client.publish(topic, "once")
        assert kinds(frames).count("publish") == 2
        assert client.stats.retries == 1
    assert held(relay, publisher.lane(topic)) == [*before, b"once"]


@pytest.mark.parametrize("ours_was_stored", [False, True])
def test_a_lost_refusal_of_a_condition_puts_nothing_behind_the_readers(
    node, monkeypatch, ours_was_stored
):
    """The lane's first message is gone, so the relay would take another one for sequence 1."""
    relay = started(node, store={"namespace_quota_bytes": 100_000})
    key, real = SigningKey.generate(), multiplexed_relay.MultiplexedRelay.submit_if_empty
    other, own_lane = LaneSigner(key, topic_namespace(ROOM)), lane_of(ROOM, key)
    payload = bytes(19_000)  # eviction begins with the largest lane

    async def lost(*values):
        assert bool(await real(*values)) == ours_was_stored
        evict(relay, own_lane)
        if not ours_was_stored:  # another process with the key goes on
            raw.publish([other.sign(b"newer", now_ms() + 1000)])
        raise ClientUnreachableError("the link is cut")

    monkeypatch.setattr(multiplexed_relay.MultiplexedRelay, "submit_if_empty", lost)
    with relay.client() as raw, Client(relay, key=key) as client:
        if not ours_was_stored:
            raw.publish([other.sign(bytes(20_000), now_ms() - 1000)])
        client.publish(ROOM, payload)
        found = [(x.header.seq, len(x.blob)) for x in raw.messages(Query(namespace_id=own_lane))]
        assert raw.head(own_lane).latest_seq == (1 if ours_was_stored else 3), found
    assert ours_was_stored or found[-1] == (3, len(payload))


def test_a_publisher_tries_a_hanging_handshake_ever_less_often(monkeypatch):
    """Its messages wait for each attempt, as behind a proxy that never answers an upgrade."""
    now, attempts = [0.0], []

    async def hanging(*_):
        attempts.append(now[0])
        raise LateError("no answer in time")

    async def main():
        runtime = AnyioRuntime()
        runtime.now = lambda: now[0]
        client = connect("http://127.0.0.1:1", "token").async_client()
        dialler = RelayDialler(client, runtime)
        for now[0] in range(1000):
            with suppress(ClientUnreachableError):
                await dialler.socket()

    monkeypatch.setattr("luxrelay.client.io.dialler.upgrade", hanging)
    asyncio.run(main())
    assert attempts == [0, 5, 15, 35, 75, 155, 315, 615, 915]


def test_a_forbidden_topic_fails_no_other_in_its_frame(module_node, relay, frames):
    async def main():
        async with AsyncClient(limited(module_node, relay, "/mine/")) as client:
            calls = [client.publish(x, "x") for x in ("/mine/1/a", "/theirs/1/b", "/mine/1/c")]
            return await asyncio.gather(*calls, return_exceptions=True)

    first, refused, last = asyncio.run(main())
    assert len(frames[0]["topics"]) == 3
    assert (first.stored, type(refused), last.stored) == (True, PublishError, True)


def test_a_large_payload_is_hashed_once_at_each_end(relay, topic, monkeypatch):
    payload, hashed, real = bytes(range(256)) * 1024, [], hashlib.sha3_256
    monkeypatch.setattr(hashlib, "sha3_256", lambda x=b"": hashed.append(len(x)) or real(x))
    with Client(relay) as client:
        client.publish(topic, payload)
        assert sum(size >= len(payload) for size in hashed) == 1
        assert client.subscribe(topic).receive(PATIENCE_S).payload == payload
        assert sum(size >= len(payload) for size in hashed) == 2
