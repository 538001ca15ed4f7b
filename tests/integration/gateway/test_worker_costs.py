"""What a fast worker does for each job, by counts."""

import asyncio
import threading
from collections import Counter

import pytest

from luxrelay import AsyncClient, Client
from luxrelay.client.core.groups.member import GroupMember
from luxrelay.node.core.groups.jobs.records import GroupJob
from luxrelay.node.core.groups.state import GroupMachine

from .conftest import TOPIC
from .test_consumer_groups import relay, relays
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
