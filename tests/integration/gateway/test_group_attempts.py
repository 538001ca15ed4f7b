"""Attempts and waits that one relay takes from another; the test carries the frames."""

import pytest
import trio

from luxrelay.node.core.groups.peers import exchange, failure_outbox
from luxrelay.node.core.groups.peers.exchange import Frame
from luxrelay.node.core.groups.peers.failure_outbox import FailureOutbox
from luxrelay.node.core.groups.waiting import jobs as waiting

from .conftest import now_ms
from .test_group_lanes import copy, sender, works

__all__ = ["works"]
WAIT_MS = 60_000


def tell(source, target, outbox=None):
    """Send what an outbox has, by default all failures; return how many frames that took."""
    frames = []

    async def call(offer):
        frames.append(data := exchange.encode(Frame([offer]), now_ms()))
        (received,) = exchange.decode(data, now_ms()).groups
        merge = target.stand.relay.groups.merge
        return [await trio.to_thread.run_sync(target.on_loop, merge, received)]

    if outbox is None:
        (outbox := FailureOutbox()).send_all()
    source.on_loop(outbox.send, source.stand.relay.groups.runners, call)
    return len(frames)


def fail(relay, count, delay_ms=WAIT_MS, **join):
    socket = relay.socket(window=count, **join)
    ids = [socket.until("message")[-1]["contentId"] for _ in range(count)]
    socket.send(type="report", nak=dict.fromkeys(ids, delay_ms), window=0, id=1, sync=True)
    socket.until("saved")
    socket.close()
    relay.eventually(lambda: not relay.group.members)


def attempts(relay, count, **join):
    socket = relay.socket(window=1, **join)
    return [each["attempt"] for each in relay.take(socket, count)]


@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("was_read", [False, True])
def test_a_peer_continues_attempts_and_waits_also_after_a_restart(works, ordered, was_read):
    one, two = works("one"), works("two")
    copy(two, one.send(sender(), b"fails"))
    if was_read:
        fail(two, 1, 0, ordered=ordered)
    fail(one, 1, 0, ordered=ordered)
    fail(one, 1)
    tell(one, two)
    two.send(sender(), b"due")
    assert two.work(1, ordered=ordered) == [b"due"]
    two.stand.stop()
    two.start()
    two.send(sender(), b"due")
    assert two.work(1) == [b"due"]
    two.stand.stop()
    two.clock[0] += WAIT_MS + 1000
    two.start()
    assert attempts(two, 1) == [3]


def test_a_failure_that_comes_before_its_message_is_sent_again(works):
    one, two = works("one"), works("two")
    jobs = one.send(sender(), b"fails")
    fail(one, 1, 0)
    (outbox := FailureOutbox()).send_all()
    tell(one, two, outbox)
    assert outbox.waits
    copy(two, jobs)
    outbox.repeat()
    assert (tell(one, two, outbox), outbox.waits) == (1, False)
    assert attempts(two, 1) == [2]


def test_many_failures_wait_on_disk_at_every_relay(works, monkeypatch):
    monkeypatch.setattr(waiting, "IN_MEMORY_MAX", 8)
    monkeypatch.setattr(waiting, "HOLES_MAX", 4)
    monkeypatch.setattr(failure_outbox, "FAILURES_MAX", 7)
    one, two, three = works("one"), works("two"), works("three")
    jobs = one.send(sender(), *(b"%d" % n for n in range(20)))
    copy(two, jobs)
    copy(three, jobs)
    fail(one, 20)
    assert tell(one, two) == 3
    two.checked()
    (lane,) = two.saved().values()
    assert (lane.on_disk.failed > 12, len(lane.attempts) <= 4) == (True, True)
    tell(two, three)
    three.send(sender(), b"due")
    assert three.work(1) == [b"due"]
    three.pass_time(WAIT_MS + 1000)
    assert attempts(three, 20) == [2] * 20


def test_a_job_that_a_member_has_here_takes_no_attempt_from_a_peer(works):
    one, two = works("one"), works("two")
    copy(two, one.send(sender(), b"job"))
    fail(one, 1)
    socket = two.socket(window=1)
    job = socket.until("message")[-1]
    tell(one, two)
    socket.send(type="report", nak={job["contentId"]: 0})
    assert socket.until("message")[-1]["attempt"] == 2
