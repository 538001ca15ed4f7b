"""A mistake in a worker's handler finishes no job whose work was not done."""

import threading
import time

import anyio
import pytest

from luxrelay import AsyncClient, Client
from luxrelay.errors import ClientArgumentError

from .conftest import TOPIC
from .test_consumer_groups import one, relay, relays  # noqa: F401

# ruff: noqa: F811  the fixtures are imported


def work(relay, handler, **options):
    async def main():
        async with AsyncClient(relay.stand.address, relay.token) as client:
            with anyio.fail_after(60):
                await client.work(TOPIC, handler, group="billing", retry_delays_s=[0], **options)

    anyio.run(main)


def test_the_calls_of_a_job_may_be_awaited(relay):
    relay.publish(b"job")
    stop, steps = threading.Event(), []

    async def handle(job):
        await job.in_progress()
        await (job.nak() if job.attempt == 1 else job.ack())
        steps.append(job.attempt)
        if job.attempt == 2:
            stop.set()

    work(relay, handle, stop=stop)
    assert (steps, relay.status().lag) == ([1, 2], 0)


def test_a_wait_that_is_refused_finishes_nothing(relay):
    relay.publish(b"job")
    stop = threading.Event()

    async def handle(job):
        stop.set()
        await job.ack(wait=True)

    work(relay, handle, stop=stop)
    assert one(relay.member()).attempt == 2


def test_a_blocking_handler_may_return_what_ack_returns(relay):
    relay.publish(b"job")
    stop = threading.Event()
    with Client(relay.stand.address, relay.token) as client:
        client.work(
            TOPIC, lambda job: job.ack() or stop.set() or job.ack(), group="billing", stop=stop
        )
    assert relay.status().lag == 0


def yields(job):
    yield job


async def yields_async(job):
    yield job


@pytest.mark.parametrize("handler", [yields, yields_async, lambda job: (x for x in job.text)])
def test_a_generator_is_refused_and_its_job_keeps_all_attempts(relay, handler):
    relay.publish(b"job")
    with pytest.raises(ClientArgumentError, match="generator"):
        work(relay, handler)
    with (
        Client(relay.stand.address, relay.token) as client,
        pytest.raises(ClientArgumentError, match="generator"),
    ):
        client.work(TOPIC, handler, group="billing")
    assert one(relay.member()).attempt == 1


@pytest.mark.parametrize("is_async", [False, True])
def test_a_time_limit_fails_a_handler_that_blocks_the_loop(relay, caplog, is_async):
    relay.publish(b"job")
    stop = threading.Event()

    def plain(_job):
        stop.set()
        time.sleep(0.1)

    async def blocks(job):
        plain(job)

    work(relay, blocks if is_async else plain, timeout_s=0.05, stop=stop)
    assert one(relay.member()).attempt == 2
    assert ("cannot be cancelled" in caplog.text) != is_async


def test_a_plain_handler_within_its_time_limit_finishes_its_job(relay):
    relay.publish(b"job")
    stop = threading.Event()

    def plain(_job):
        stop.set()

    work(relay, plain, timeout_s=600, stop=stop)
    assert relay.status().lag == 0


def test_a_member_that_changes_a_setting_says_so(relay, caplog):
    relay.member(ack_wait_s=5)
    relay.member(ack_wait_s=5, max_attempts=2)
    (said,) = (each for each in caplog.messages if "has changed" in each)
    assert "maxAttempts of the group billing from 5 to 2" in said
