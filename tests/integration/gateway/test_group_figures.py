"""Due, delayed and running jobs are counted apart, with and without members."""

import pytest

from luxrelay.bus import MsgHeader
from luxrelay.bus.records.envelope import MessageEnvelope, wrap
from luxrelay.node.core.groups.jobs import census
from luxrelay.node.core.groups.lanes import reading
from luxrelay.node.core.groups.peers.exchange import LaneOffer
from luxrelay.node.core.groups.values import FinishedMessage
from luxrelay.node.core.groups.waiting import jobs as waiting
from luxrelay.node.health.groups import UNATTENDED_MS, group_problems

from .conftest import now_ms
from .test_group_attempts import fail
from .test_group_lanes import sender, works

__all__ = ["works"]
DELAY_MS = 60_000
LATER = wrap(b"later", MessageEnvelope(delay_ms=DELAY_MS))


def figures(relay):
    status = relay.status()
    return status.due, status.delayed, status.running, status.oldest and status.oldest.header.seq


def warnings(relay):
    relay.checked()
    problems = group_problems(relay.stand.relay.groups, lambda: now_ms() + UNATTENDED_MS)
    return [each.check for each in problems]


def test_without_members_a_due_job_shows_behind_the_delayed_ones(works, monkeypatch):
    monkeypatch.setattr(census, "READ_MAX", 100)
    relay, one = works(), sender()
    for _ in range(3):
        relay.send(one, *[LATER] * 100)
    relay.eventually(lambda: figures(relay) == (0, 300, 0, None))
    assert warnings(relay) == []
    relay.send(one, b"now")
    relay.clock[0] += 5000
    assert (figures(relay), relay.status().oldest.age_ms) == ((1, 300, 0, 301), 5000)
    assert warnings(relay) == ["group-backlog"]

    reads, read = [], reading.messages_in
    monkeypatch.setattr(reading, "messages_in", lambda *x, **y: reads.append(x) or read(*x, **y))
    assert (figures(relay), reads) == ((1, 300, 0, 301), [])
    relay.clock[0] += DELAY_MS
    assert figures(relay) == (301, 0, 0, 301)


def test_a_job_that_waits_for_its_retry_is_delayed_also_after_a_restart(works):
    relay = works()
    relay.send(sender(), b"fails", b"runs", b"waits", LATER)
    fail(relay, 1)
    relay.socket(window=1).until("message")
    assert figures(relay) == (1, 2, 1, 2)
    relay.stand.stop()
    relay.start()
    assert figures(relay) == (2, 2, 0, 2)


@pytest.mark.parametrize("has_member", [False, True])
def test_in_an_ordered_group_the_jobs_behind_a_delayed_one_are_delayed(works, has_member):
    relay = works()
    relay.work(0, ordered=True)
    relay.send(sender(), LATER, b"behind")
    if has_member:
        relay.socket(window=1)
    relay.checked()
    assert figures(relay) == (0, 2, 0, None)


def test_delayed_jobs_between_those_that_a_peer_has_finished_are_delayed(works, monkeypatch):
    monkeypatch.setattr(waiting, "HOLES_MAX", 4)
    relay = works()
    headers = [MsgHeader.decode(x.header) for x in relay.send(sender(), *[LATER, b"done"] * 10)]
    done = [FinishedMessage(x.namespace_id, x.seq, x.content_id) for x in headers[1::2]]
    relay.on_loop(relay.group.progress.merge, [LaneOffer(headers[0].namespace_id, (), done)])
    relay.checked()
    assert relay.saved()[headers[0].namespace_id].on_disk.rows
    assert figures(relay) == (0, 10, 0, None)
    relay.clock[0] += DELAY_MS
    assert figures(relay) == (10, 0, 0, 1)
