"""``group work``: what becomes of a job and its program when the worker is stopped or killed."""

import os
import signal
import subprocess
import sys
from contextlib import closing, suppress

import psutil
import pytest

from luxrelay import Client
from luxrelay.client import connect

from ..client.test_failover import Link  # noqa: TID252  the tests are no package
from .conftest import TOPIC
from .test_consumer_groups import WAIT_S, one, relay, relays  # noqa: F401

# ruff: noqa: F811  the fixtures are imported
pytestmark = pytest.mark.slow
SLEEPS = "sleep 600 & echo $$ $!; wait"


@pytest.fixture
def working(relay, tmp_path):
    """Start a worker on one job; return it, and the processes whose ids its script prints."""
    workers, programs = [], []

    def start(script, *options, gateway=relay.stand.address):
        relay.publish(b"job")
        words = ["group", "work", TOPIC, "billing", "--gateway", gateway, *options]
        worker = subprocess.Popen(
            [sys.executable, "-m", "luxrelay", *words, "--", "sh", "-c", script],
            env=os.environ | {"LUXRELAY_TOKEN": relay.token, "XDG_CONFIG_HOME": str(tmp_path)},
            stdout=subprocess.PIPE,
            start_new_session=True,
        )
        workers.append(worker)
        programs.extend(psutil.Process(int(each)) for each in worker.stdout.readline().split())
        return worker, programs

    yield start
    for each in programs:
        with suppress(psutil.NoSuchProcess):
            each.kill()
    for each in workers:
        with each:
            each.kill()


def has_ended(process):
    with suppress(psutil.NoSuchProcess):
        return process.status() == psutil.STATUS_ZOMBIE
    return True


@pytest.mark.parametrize(
    ("trap", "number", "program_first"),
    [
        ("", signal.SIGTERM, False),
        ("", signal.SIGTERM, True),
        ("trap 'exit 1' TERM;", signal.SIGTERM, False),
        ("trap 'exit 130' INT;", signal.SIGINT, False),
    ],
)
def test_a_stop_of_worker_and_program_costs_no_attempt(relay, working, trap, number, program_first):
    worker, (program, _) = working(trap + SLEEPS, "--max-attempts", "1")
    for each in (program, worker) if program_first else (worker, program):
        each.send_signal(number)
    worker.wait(WAIT_S)
    assert (one(relay.member()).attempt, relay.status().dead_lettered) == (1, 0)


def test_a_stop_without_a_connection_costs_no_attempt(relay, working, eventually):
    with closing(Link(connect(relay.stand.address))) as link:
        worker, (program, _) = working(SLEEPS, "--max-attempts", "1", gateway=link.url)
        link.cut()
        eventually(lambda: not relay.status().members)
        for each in worker, program:
            each.terminate()
        eventually(lambda: has_ended(program))
        with pytest.raises(subprocess.TimeoutExpired):
            worker.wait(1.5)
        link.state = "open"
        worker.wait(WAIT_S)
    assert (one(relay.member()).attempt, relay.status().dead_lettered) == (1, 0)


def test_a_program_that_alone_gets_the_signal_has_failed(relay, working, eventually):
    _, (program, _) = working(SLEEPS, "--max-attempts", "1")
    program.terminate()
    eventually(lambda: relay.status().dead_lettered == 1)


@pytest.mark.parametrize("after_a_stop", [False, True])
def test_a_killed_workers_program_ends_with_its_children(working, eventually, after_a_stop):
    worker, programs = working(f"read job; trap '' TERM; {SLEEPS}")
    for each in psutil.Process(worker.pid).children(recursive=True) if after_a_stop else ():
        eventually(lambda each=each: each in programs or ignores_sigterm(each))
        each.terminate()
    os.killpg(worker.pid, signal.SIGKILL)
    eventually(lambda: all(map(has_ended, programs)), 60)


def ignores_sigterm(process):
    listed = subprocess.check_output(["ps", "-o", "sigignore=", "-p", str(process.pid)])  # noqa: S607
    return int(listed, 16) >> (signal.SIGTERM - 1) & 1


def test_a_frozen_workers_program_ends_at_its_time_limit(working, eventually):
    worker, programs = working(f"read job; {SLEEPS}", "--job-timeout-s", "2")
    worker.send_signal(signal.SIGSTOP)
    eventually(lambda: all(map(has_ended, programs)), 60)


@pytest.mark.parametrize("reconnects", [False, True])
def test_a_returned_job_delays_a_close_only_until_the_relay_has_it(
    relay, eventually, monkeypatch, reconnects
):
    waits = []

    async def flush(_, wait_s):
        waits.append(wait_s)

    relay.publish(b"job")
    with (
        closing(Link(connect(relay.stand.address))) as link,
        Client(connect(link.url, relay.token)) as client,
        client.subscribe(TOPIC, group="billing", ack="explicit") as jobs,
    ):
        job = jobs.receive(WAIT_S)
        if reconnects:
            link.cut()
            eventually(lambda: job._member._link is None)
        job._release()
        link.state = "open"
        jobs.receive(WAIT_S).ack()
        eventually(lambda: not job._member._reports.unconfirmed_acks)
        link.cut()
        eventually(lambda: job._member._link is None)
        monkeypatch.setattr(type(job._member), "_flush", flush)
    assert waits == []
