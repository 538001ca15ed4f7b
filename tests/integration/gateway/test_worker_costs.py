"""What a fast worker does for each job, by counts."""

import asyncio
import threading
from collections import Counter

import pytest

from luxrelay import AsyncClient, Client, Group
from luxrelay.bus.records.pack import PackHead
from luxrelay.client.core.groups.member import GroupMember
from luxrelay.node.core.groups.jobs.records import GroupJob
from luxrelay.node.core.groups.state import GroupMachine

from .conftest import TOPIC
from .test_consumer_groups import WAIT_S, relay, relays
from .test_new_packs import send

__all__ = ["relay", "relays"]
COUNT = 3000


@pytest.mark.parametrize("concurrency", [1, 8])
@pytest.mark.parametrize("in_tasks", [False, True])
def test_most_jobs_cost_no_wait_no_id_and_no_job_at_the_relay(
    relay, eventually, monkeypatch, in_tasks, concurrency
):
    counts, seen, stop = Counter(), [], threading.Event()

    def count(kind, name, weight=lambda *_: 1):
        original = getattr(kind, name)
        monkeypatch.setattr(
            kind, name, lambda *x: counts.update({name: weight(*x)}) or original(*x)
        )

    count(GroupMember, "take")
    count(GroupJob, "__post_init__")
    count(GroupMachine, "report", lambda _group, _member, report, _now: len(report.ack))
    for first in range(0, COUNT, 1000):
        send(relay, *map(str, range(first, first + 1000)))

    def handle(job):
        seen.append((int(job.id), job.attempt))
        if len(seen) == COUNT:
            stop.set()

    options = {"group": "billing", "concurrency": concurrency, "stop": stop}

    async def work():
        async with AsyncClient(relay.stand.address, relay.token) as client:
            await client.work(TOPIC, handle, **options)

    if in_tasks:
        asyncio.run(work())
    else:
        with Client(relay.stand.address, relay.token) as client:
            client.work(TOPIC, handle, **options)
    assert sorted(seen) == [(number, 1) for number in range(COUNT)]
    eventually(lambda: relay.status().lag == 0)
    assert counts["report"] == 0
    assert max(counts["take"], counts["__post_init__"]) < COUNT // 3, counts


def run_with(form, relay, handle, stop):
    """Run a handler in one of the ways that a client has, until it sets ``stop``."""
    options = {"group": Group("billing", ordered="key")}
    slots = {"concurrency": 8, "stop": stop, "retry_delays_s": [0]}

    def settle(job):
        try:
            handle(job)
        except KeyError:
            job.nak()
        job.ack()

    async def in_tasks():
        async with AsyncClient(relay.stand.address, relay.token) as client:
            if form == "tasks":
                await client.work(TOPIC, handle, **options, **slots)
                return
            async with client.subscribe(TOPIC, **options) as jobs:
                while not stop.is_set():
                    settle(await jobs.receive(WAIT_S))

    if form in ("tasks", "async subscriber"):
        asyncio.run(in_tasks())
        return
    with Client(relay.stand.address, relay.token) as client:
        if form == "threads":
            client.work(TOPIC, handle, **options, **slots)
            return
        with client.subscribe(TOPIC, **options) as jobs:
            while not stop.is_set():
                settle(jobs.receive(WAIT_S))


@pytest.mark.parametrize("form", ["threads", "tasks", "subscriber", "async subscriber"])
def test_the_jobs_of_few_keys_run_in_order_with_few_reports(relay, eventually, monkeypatch, form):
    reports, report = [], GroupMachine.report
    monkeypatch.setattr(GroupMachine, "report", lambda *x: reports.append(0) or report(*x))
    with Client(relay.stand.address, relay.token, pack=True) as client:
        for number in range(COUNT):
            client.send(TOPIC, str(number), key="abc"[number % 3])
    runs, stop = {key: [] for key in "abc"}, threading.Event()

    def handle(job):
        runs[job.key].append((int(job.text), job.attempt))
        if (job.text, job.attempt) == ("1500", 1):
            raise KeyError
        if sum(map(len, runs.values())) > COUNT:
            stop.set()

    run_with(form, relay, handle, stop)

    expected = {key: [(x, 1) for x in range(at, COUNT, 3)] for at, key in enumerate("abc")}
    expected["a"].insert(501, (1500, 2))
    assert runs == expected
    eventually(lambda: relay.status().lag == 0)
    assert len(reports) < COUNT // 10


def test_a_backlog_is_counted_without_expanding_its_packs(relay, eventually, monkeypatch):
    relay.member().close()
    eventually(lambda: not relay.status().members)
    expanded, columns = [], PackHead.columns
    for first in range(0, 300, 100):
        send(relay, *map(str, range(first, first + 100)))
    monkeypatch.setattr(PackHead, "columns", lambda *x: expanded.append(0) or columns(*x))
    assert (relay.status().lag, expanded) == (300, [])
