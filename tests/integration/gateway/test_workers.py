"""`Client.work` and `Client.serve`, and the calls that settle a job."""

import asyncio
import os
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise

import anyio
import pytest

from luxrelay import AsyncClient, Client, DeadLetter, Group
from luxrelay.client import workers
from luxrelay.client.core.requests import service as _service
from luxrelay.errors import ClientArgumentError, RequestFailedError

from .conftest import TOPIC
from .test_consumer_groups import DEAD, PRIVATE, WAIT_S, one, orders, relay, relays  # noqa: F401

# ruff: noqa: F811  the fixtures are imported


@pytest.fixture
def client(relay):
    with Client(relay.stand.address, relay.token) as opened:
        yield opened


def test_a_worker_acknowledges_retries_with_delays_and_gives_up(relay, client, eventually):
    relay.publish(b"fails", b"rejects", *orders(20))
    stop, runs = threading.Event(), []

    def handle(job):
        runs.append((job.payload, time.monotonic()))
        if job.text == "rejects":
            job.reject("no such item")
        if job.text == "fails":
            raise KeyError("a secret")

    with ThreadPoolExecutor() as pool:
        settings = {"group": Group("g", max_attempts=3), "retry_delays_s": [0.05, 0.2]}
        worker = pool.submit(client.work, TOPIC, handle, concurrency=3, stop=stop, **settings)
        try:
            letters = relay.subscriber(DEAD)
            found = {x.payload: x for x in (DeadLetter.decode(one(letters).payload) for _ in "12")}
            eventually(lambda: relay.status().lag == 0)
        finally:
            stop.set()
        worker.result(WAIT_S)
    assert sorted(each for each, _ in runs) == sorted([*[b"fails"] * 3, b"rejects", *orders(20)])
    first, second = (b - a for a, b in pairwise(at for each, at in runs if each == b"fails"))
    assert (first >= 0.05, second >= 0.2) == (True, True)
    assert (found[b"rejects"].attempts, found[b"rejects"].error) == (1, "no such item")
    assert found[b"fails"].error.startswith("KeyError at test_workers.py:")


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_lets_running_jobs_finish_and_gives_back_the_rest(relay, client, number):
    relay.publish(*orders(10))
    done, before = [], signal.getsignal(signal.SIGTERM)
    both = threading.Barrier(2, lambda: os.kill(os.getpid(), number), WAIT_S)

    def handle(job):
        both.wait()
        time.sleep(0.3)
        done.append(job.payload)

    interrupt = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        client.work(TOPIC, handle, group="billing", concurrency=2)
    except KeyboardInterrupt:
        assert number == signal.SIGINT
    finally:
        signal.signal(signal.SIGINT, interrupt)
    assert (len(done), signal.getsignal(signal.SIGTERM)) == (2, before)
    member = relay.member()
    rest = [one(member) for _ in range(8)]
    assert {(x.payload, x.attempt) for x in rest} == {(x, 1) for x in orders(10) if x not in done}


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_a_job_longer_than_its_timeout_runs_once(relay, backend):
    relay.publish(b"long")
    stop, attempts = threading.Event(), []

    async def handle(job):
        attempts.append(job.attempt)
        await anyio.sleep(3)
        stop.set()

    async def main():
        async with AsyncClient(relay.stand.address, relay.token) as client:
            await client.work(
                TOPIC, handle, group=Group("g", ack_wait_s=2), concurrency=2, stop=stop
            )

    anyio.run(main, backend=backend)
    assert (attempts, relay.status().lag) == ([1], 0)


def test_a_bad_request_fails_alone(client):
    stop, replies = threading.Event(), {"reply_topic": PRIVATE}

    def answer(request):
        if request.text == "refuse":
            raise RequestFailedError("not for sale")
        return {"text": "ok", "number": 7, "nothing": None}[request.text]

    def ask(text):
        try:
            return client.request(TOPIC, text, WAIT_S, **replies).text
        except RequestFailedError as error:
            return error.reason

    with ThreadPoolExecutor() as pool:
        service = pool.submit(client.serve, TOPIC, answer, group="g", stop=stop, **replies)
        try:
            answers = list(map(ask, ("a secret", "number", "refuse", "nothing", "text")))
        finally:
            stop.set()
        service.result(WAIT_S)
    assert answers[0] == "the service has failed with KeyError"
    assert answers[1].startswith("the service has failed")
    assert answers[2:] == ["not for sale", "", "ok"]


def test_a_blocking_worker_acknowledges_nothing_that_it_would_have_to_await(relay, client):
    relay.publish(b"job")

    async def handle(_job):
        raise AssertionError

    for handler in (handle, lambda job: handle(job)):  # noqa: PLW0108  it hides what it returns
        with pytest.raises(ClientArgumentError, match="awaitable"):
            client.work(TOPIC, handler, group="g")
    assert relay.status().lag == 1


def test_the_calls_of_a_subscriber_settle_only_the_last_job(relay):
    relay.publish(b"skipped", b"done", b"failed")
    with relay.subscriber(group="billing", ack="explicit") as jobs:
        one(jobs)
        one(jobs)
        jobs.in_progress()
        jobs.ack()
        jobs.ack()
        one(jobs)
        with ThreadPoolExecutor() as pool, pytest.raises(ClientArgumentError):
            pool.submit(jobs.ack).result()
        jobs.nak()
    member = relay.member()
    again = {(each.payload, each.attempt) for each in (one(member), one(member))}
    assert (again, relay.status().lag) == ({(b"skipped", 1), (b"failed", 2)}, 1)


async def await_a_cancelled_task(item):
    if item.text == "bad":
        task = asyncio.ensure_future(asyncio.sleep(WAIT_S))
        task.cancel()
        await task
    return "ok"


def test_a_cancelled_subtask_fails_only_its_job(relay):
    relay.publish(b"bad", b"good")
    letters, stop = relay.subscriber(DEAD), threading.Event()
    settings = {"group": Group("g", max_attempts=2), "retry_delays_s": [0], "stop": stop}

    async def main():
        async with AsyncClient(relay.stand.address, relay.token) as client:
            worker = asyncio.create_task(client.work(TOPIC, await_a_cancelled_task, **settings))
            letter = DeadLetter.decode((await asyncio.to_thread(one, letters)).payload)
            assert not worker.done()
            stop.set()
            await worker
            return letter

    letter = asyncio.run(main())
    assert (letter.payload, letter.attempts, "CancelledError" in letter.error) == (b"bad", 2, True)


def test_a_cancelled_subtask_fails_only_its_request(relay, caplog):
    settings, stop = {"reply_topic": DEAD}, threading.Event()

    async def main():
        async with AsyncClient(relay.stand.address, relay.token) as client:
            serve = client.serve(PRIVATE, await_a_cancelled_task, group="g", stop=stop, **settings)
            service = asyncio.create_task(serve)
            with pytest.raises(RequestFailedError, match="CancelledError"):
                await client.request(PRIVATE, "bad", WAIT_S, **settings)
            assert (await client.request(PRIVATE, "good", WAIT_S, **settings)).text == "ok"
            stop.set()
            await service

    asyncio.run(main())
    assert "without end" not in caplog.text  # though this topic has none for dead letters


@pytest.mark.parametrize("how", ["asyncio", "trio", "task", "all tasks"])
def test_a_cancelled_worker_ends_and_its_job_has_not_failed(relay, how, caplog):
    relay.publish(b"job")

    async def main():
        own = None

        async def handle(_job):
            if own is None:
                scope.cancel()
            else:
                if how == "all tasks":
                    asyncio.current_task().cancel()
                own.cancel()
            await anyio.sleep_forever()

        async with AsyncClient(relay.stand.address, relay.token) as client:
            with anyio.CancelScope() as scope:
                if "task" not in how:
                    await client.work(TOPIC, handle, group="billing")
                own = asyncio.create_task(client.work(TOPIC, handle, group="billing"))
                await asyncio.wait([own])
        assert scope.cancelled_caught if own is None else own.cancelled()

    anyio.run(main, backend="trio" if how == "trio" else "asyncio")
    assert (one(relay.member()).attempt, "has failed" in caplog.text) == (1, False)


def test_a_handler_that_exits_or_is_cancelled_uses_an_attempt(relay, client):
    relay.publish(b"poison")
    settings = {"group": Group("g", max_attempts=3), "retry_delays_s": [0]}

    def handle(job):
        if job.attempt == 1:
            raise asyncio.CancelledError
        sys.exit(job.attempt)

    async def main():
        async with AsyncClient(relay.stand.address, relay.token) as other:
            await other.work(TOPIC, handle, **settings)

    with pytest.raises(SystemExit, match="2"):
        client.work(TOPIC, handle, **settings)
    with pytest.raises(SystemExit, match="3"):
        anyio.run(main, backend="trio")
    assert DeadLetter.decode(one(relay.subscriber(DEAD)).payload).attempts == 3


def test_a_service_ends_during_an_outage_and_warns_of_its_reply(relay, monkeypatch, caplog):
    monkeypatch.setattr(_service, "_ENDING_S", 0.1)
    stop, replies = threading.Event(), {"reply_topic": PRIVATE}
    asked, away = threading.Event(), threading.Event()

    def answer(_request):
        asked.set()
        away.wait(WAIT_S)

    def serve():
        with Client(relay.stand.address, relay.token) as client:
            client.serve(TOPIC, answer, group="g", stop=stop, **replies)

    async def ask():
        async with AsyncClient(relay.stand.address, relay.token) as client:
            request = asyncio.create_task(client.request(TOPIC, "price", WAIT_S, **replies))
            assert await asyncio.to_thread(asked.wait, WAIT_S)
            await client.flush()
            request.cancel()
            await asyncio.wait([request])

    with ThreadPoolExecutor() as pool:
        service = pool.submit(serve)
        try:
            asyncio.run(ask())
            relay.stand.stop()
        finally:
            away.set()
            stop.set()
        try:
            service.result(WAIT_S / 2)
        finally:
            relay.start()
    assert f"a reply of {TOPIC} was not stored" in caplog.text


def test_a_topic_that_looks_like_a_wildcard_gets_a_warning(relay, caplog):
    async def main():
        async with AsyncClient(relay.stand.address, relay.token) as client:
            client.subscribe("/fleet/1/*")

    asyncio.run(main())
    assert caplog.text.count("there are no wildcards") == 1
    assert "pattern=" in caplog.text


def test_a_worker_is_not_advised_to_give_a_pattern(relay, caplog):
    async def main():
        async with AsyncClient(relay.stand.address, relay.token) as client:
            client.subscribe("/fleet/1/*", group="workers")

    asyncio.run(main())
    assert ("no wildcards" in caplog.text, "pattern=" in caplog.text) == (True, False)


def test_a_handler_that_hangs_fails_at_its_time_limit_and_the_worker_goes_on(
    relay, client, eventually
):
    """The abandoned handler neither finishes its job later nor keeps the worker from ending."""
    relay.publish(b"hangs", *orders(3))
    stop, release, done = threading.Event(), threading.Event(), []

    def handle(job):
        if job.text == "hangs":
            release.wait(WAIT_S)
        done.append(job.payload)

    with ThreadPoolExecutor() as pool:
        settings = {"group": Group("g", max_attempts=2), "retry_delays_s": [0], "timeout_s": 0.3}
        worker = pool.submit(client.work, TOPIC, handle, stop=stop, **settings)
        try:
            letter = DeadLetter.decode(one(relay.subscriber(DEAD)).payload)
            eventually(lambda: relay.status().lag == 0)
            stop.set()
            worker.result(WAIT_S)
            assert sorted(set(done)) == orders(3)
        finally:
            stop.set()
            release.set()
    assert (letter.attempts, letter.error) == (2, "the handler ran longer than 0.3 s")


def test_a_stop_that_waits_long_for_a_handler_says_so_once(
    relay, client, eventually, monkeypatch, caplog
):
    monkeypatch.setattr(workers, "_SLOW_STOP_S", 0)
    relay.publish(b"hangs")
    stop = threading.Event()

    def hang(_job):
        stop.set()
        eventually(lambda: "is stopping" in caplog.text)

    client.work(TOPIC, hang, group="g", stop=stop)

    assert caplog.text.count(f"is stopping, but message 1 of {TOPIC} has been running") == 1


def test_a_worker_ends_when_too_many_handlers_hang(relay, client, monkeypatch):
    monkeypatch.setattr(workers, "ABANDONED_MAX", 3)
    relay.publish(*orders(10))
    release, begun = threading.Event(), []

    def hang(job):
        begun.append(job)
        release.wait(WAIT_S)

    try:
        with pytest.raises(ClientArgumentError, match="3 handlers still run"):
            client.work(TOPIC, hang, group="g", timeout_s=0.01)
    finally:
        release.set()
    assert (len(begun), relay.status().lag) == (3, 10)


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_an_async_handler_is_cancelled_at_its_time_limit(relay, backend):
    relay.publish(b"hangs once")
    stop, ended = threading.Event(), []

    async def handle(job):
        try:
            await anyio.sleep_forever() if job.attempt == 1 else stop.set()
        finally:
            ended.append(job.attempt)

    async def main():
        async with AsyncClient(relay.stand.address, relay.token) as client:
            await client.work(
                TOPIC, handle, group="g", retry_delays_s=[0], stop=stop, timeout_s=0.1
            )

    anyio.run(main, backend=backend)
    assert (ended, relay.status().lag) == ([1, 2], 0)


@pytest.mark.parametrize("timeout_s", [0, -1, "5", float("nan")])
def test_a_time_limit_is_a_positive_number(client, timeout_s):
    with pytest.raises(ClientArgumentError, match="timeout_s"):
        client.work(TOPIC, print, group="g", timeout_s=timeout_s)
