"""The health page warns before a job expires, and says what would have saved a lost one."""

from contextlib import closing

import pytest

from luxrelay.bus.records.envelope import MessageEnvelope, wrap
from luxrelay.node.core.groups.waiting import jobs
from luxrelay.node.health.groups import group_problems

from .conftest import TOPIC, TTL_MS, now_ms
from .test_group_lanes import sender, works

__all__ = ["works"]


def said(relay, check):
    problems = group_problems(relay.stand.relay.groups, now_ms)
    return [f"{each.text}: {each.remedy}" for each in problems if each.check == check]


@pytest.mark.parametrize(
    ("join", "remedy"),
    [(None, "start its workers"), ({}, "add workers"), ({"ordered": True}, "speed up its workers")],
)
def test_a_due_job_is_announced_well_before_it_expires(works, join, remedy):
    relay = works()
    relay.send(sender(), b"waits")
    busy = None if join is None else relay.socket(0, **join)
    relay.pass_time(TTL_MS // 4)
    assert said(relay, "group-expiring") == []
    relay.pass_time(TTL_MS // 4)
    (warning,) = said(relay, "group-expiring")
    assert f"message 1, which expires in {TTL_MS // 120_000} min: {remedy}" in warning
    if busy:
        busy.close()
    relay.work(1)
    relay.checked()
    assert said(relay, "group-expiring") == []


@pytest.mark.parametrize("in_memory", [512, 0])
def test_so_is_a_job_that_waits_between_its_attempts(works, monkeypatch, eventually, in_memory):
    monkeypatch.setattr(jobs, "IN_MEMORY_MAX", in_memory)
    relay = works()
    relay.send(sender(), b"fails")
    member = relay.socket(1, maxAttempts=0)
    failed = member.until("message")[-1]["contentId"]
    member.send(type="report", nak={failed: TTL_MS})
    eventually(lambda: relay.status().delayed)
    relay.pass_time(TTL_MS // 2)
    (warning,) = said(relay, "group-expiring")
    assert "repair what makes that job fail" in warning


def test_a_delay_is_no_cause_until_the_job_has_been_due_for_long(works):
    relay = works()
    relay.send(sender(), wrap(b"later", MessageEnvelope(delay_ms=TTL_MS // 2)))
    relay.pass_time(6 * TTL_MS // 10)
    assert said(relay, "group-expiring") == []
    relay.pass_time(TTL_MS // 4)
    assert len(said(relay, "group-expiring")) == 1


def test_an_expired_job_is_not_cured_by_a_queue(works):
    relay = works()
    relay.send(sender(), b"lost")
    relay.pass_time(TTL_MS + 1000)
    (warning,) = said(relay, "group-expired")
    assert ("raise the topic's ttl_ms" in warning, "queue" in warning) == (True, False)
    assert said(relay, "group-expiring") == []


@pytest.mark.parametrize("state", ["unread", "read", "on disk"])
def test_a_job_is_not_due_between_its_expiry_and_its_deletion(works, monkeypatch, state):
    if state == "on disk":
        monkeypatch.setattr(jobs, "IN_MEMORY_MAX", 0)
    relay, one = works(), sender()
    envelope = MessageEnvelope(delay_ms=TTL_MS // 4) if state == "on disk" else None
    relay.send(one, *[wrap(b"lost", envelope)] * 3)
    if state != "unread":
        with closing(relay.socket(0)):
            relay.eventually(lambda: relay.group._state.lanes[one.namespace_id].progress.position)
    relay.checked()
    assert relay.group._state.lanes[one.namespace_id].on_disk.rows == 3 * (state == "on disk")
    relay.clock[0] += TTL_MS // 2
    relay.send(one, b"stays")
    relay.clock[0] += TTL_MS // 2 + 1000
    relay.checked()
    assert (relay.status().due, relay.status().expired, relay.stand.store.stats().messages) == (
        1,
        3,
        4,
    )

    relay.pass_time(0)
    assert (relay.work(1), relay.status().expired) == ([b"stays"], 3)
    assert sum(x.last - x.first + 1 for x in relay.gaps) == 3


@pytest.mark.parametrize(
    ("counted", "remedy"), [((), "make it a queue"), (("other",), "add the group to")]
)
def test_an_evicted_job_is(works, monkeypatch, counted, remedy):
    relay, one = works(namespace_quota_bytes=20_000), sender()
    monkeypatch.setitem(relay.stand.relay.parts.queues, TOPIC, counted)
    for _ in range(5):
        relay.send(one, bytes(6000))
    relay.checked()
    (warning,) = said(relay, "group-expired")
    assert remedy in warning
