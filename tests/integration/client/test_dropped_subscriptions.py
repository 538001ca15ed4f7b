"""A reader that nothing refers to is closed, unless its messages can still be settled."""

import asyncio
import gc
import threading

import anyio
import pytest

from luxrelay import AsyncClient, Client
from luxrelay.client.io.multiplexed_socket import _Stream

from .conftest import PATIENCE_S

pytestmark = pytest.mark.slow


@pytest.fixture
def streams(monkeypatch):
    """Those that clients have open at a relay."""
    found, opened, closed = set(), _Stream.__init__, _Stream.aclose
    monkeypatch.setattr(_Stream, "__init__", lambda *x: found.add(x[0]) or opened(*x))
    monkeypatch.setattr(_Stream, "aclose", lambda stream: found.discard(stream) or closed(stream))
    monkeypatch.setattr("luxrelay.client.running._IN_USE_S", 0.01)
    return found


async def until(condition):
    with anyio.fail_after(PATIENCE_S):
        while not condition():  # noqa: ASYNC110
            await anyio.sleep(0.01)


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
@pytest.mark.parametrize("group", [None, "workers"])
def test_a_cancelled_visitor_leaves_nothing(relay, topic, streams, backend, group):
    seen = []

    async def visit(client):
        async for message in client.subscribe(topic, group=group):
            seen.append(message.text)  # noqa: PERF401

    async def main():
        async with AsyncClient(relay) as client:
            await client.publish(topic, "tick")
            kept = await client.subscribe(topic)
            async with anyio.create_task_group() as visitors:
                visitors.start_soon(visit, client)
                await until(lambda: seen)
                assert len(streams) == 2
                visitors.cancel_scope.cancel()
            await until(lambda: gc.collect() >= 0 and len(streams) == 1)
            assert (await kept.receive(PATIENCE_S)).text == "tick"

    anyio.run(main, backend=backend)


def test_a_visitor_who_leaves_during_the_opening_leaves_nothing(relay, topic, streams):
    async def main():
        async with AsyncClient(relay) as client:
            visitor = asyncio.ensure_future(client.subscribe(topic).receive())
            while not streams:  # noqa: ASYNC110
                await asyncio.sleep(0)
            visitor.cancel()
            del visitor
            await until(lambda: gc.collect() >= 0 and not streams)

    asyncio.run(main())


def test_blocking_readers_release_their_streams_and_threads(relay, topic, streams, eventually):
    with Client(relay) as client:
        client.publish(topic, "tick")
        threads = set(threading.enumerate())
        assert next(client.subscribe(topic)).text == "tick"
        client.respond(topic)
        eventually(lambda: not streams and set(threading.enumerate()) <= threads)


def test_a_job_keeps_its_subscription_open(relay, topic, streams, eventually):
    with Client(relay) as client:
        client.publish(topic, "first")
        job = next(client.subscribe(topic, group="workers"))
        client.publish(topic, "second")
        job.in_progress()
        client.flush()
        assert len(streams) == 1
        job.ack(wait=True)
        del job
        eventually(lambda: not streams)
        assert next(client.subscribe(topic, group="workers")).text == "second"


def test_an_acknowledgement_is_sent_although_the_client_closes_too(relay, topic):
    for number in map(str, range(5)):
        with Client(relay) as client:
            client.publish(topic, number)
            job = next(client.subscribe(topic, group="workers"))
            assert job.text == number
            job.ack()
            del job
