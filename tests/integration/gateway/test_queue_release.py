"""One unfinished job does not fill a queue: what groups, peers and readers see of the others."""

from collections.abc import Callable

import pytest

from luxrelay.client import Gap, Group, LaneSigner, Outgoing
from luxrelay.node.core.groups.peers import exchange
from luxrelay.node.core.groups.peers.exchange import Frame, GroupOffer
from luxrelay.node.core.groups.peers.replication import Replication
from luxrelay.node.core.groups.values import FinishedMessage
from luxrelay.node.core.groups.waiting import table
from luxrelay.node.core.groups.waiting.finished_slots import KEEP_MS
from luxrelay.sync.messages import WireMessage

from .conftest import PARENT, now_ms
from .test_consumer_groups import WAIT_S, payloads_of
from .test_group_lanes import QUEUE, Works, copy, sender, works

__all__ = ["works"]

SMALL = {"namespace_quota_bytes": 20_000, "queues": QUEUE}
JOB = bytes(6000)


def work_behind_a_slow_job(relay: Works, one: LaneSigner, count: int = 5) -> list[Outgoing]:
    """Return the jobs, of which the queue then has the unfinished first one and the last two."""
    socket, jobs = relay.socket(window=2), relay.send(one, b"slow")
    socket.until("message")
    for number in range(count):
        jobs += relay.send(one, JOB)
        relay.take(socket, 1)
        socket.send(type="report", id=number + 1, sync=True)
        socket.until("saved")
    assert relay.stand.store.gaps(one.namespace_id) == [(2, count - 1)]
    socket.close()
    relay.eventually(lambda: not relay.group.members)
    return jobs


def exchange_progress(offering: Works, answering: Works) -> None:
    offers = [offering.group.progress.offer(each, ()) for each in offering.lanes()]
    answers = answering.on_loop(answering.group.progress.merge, offers)
    frame = exchange.decode(exchange.encode(Frame([GroupOffer(answering.group.record, answers)])))
    offering.on_loop(offering.group.progress.merge_deleted, frame.groups[0].lanes)


def test_only_the_slow_job_is_left_also_after_a_restart(works: Callable[..., Works]) -> None:
    relay = works(**SMALL)
    work_behind_a_slow_job(relay, sender())
    relay.stand.stop()
    relay.start()
    assert relay.work(1) == [b"slow"]
    relay.checked()
    assert (relay.status().lag, relay.status().expired, relay.gaps) == (0, 0, [])


def test_a_reset_reports_no_loss(works: Callable[..., Works]) -> None:
    relay = works(**SMALL)
    work_behind_a_slow_job(relay, sender())
    relay.admin("reset", "earliest")
    assert relay.work(3) == [b"slow", JOB, JOB]
    relay.checked()
    assert (relay.status().lag, relay.status().expired, relay.gaps) == (0, 0, [])


@pytest.mark.parametrize("group", [None, "audit"])
def test_other_readers_get_a_final_gap(works: Callable[..., Works], group: str | None) -> None:
    relay, one = works(**SMALL), sender()
    if group:
        relay.subscriber(group=Group(group)).close()
        relay.eventually(lambda: not any(x.members for x in relay.stand.relay.groups.statuses()))
    work_behind_a_slow_job(relay, one)
    events: list[object] = []
    how = {"group": Group(group)} if group else {"start": "earliest"}
    reader = relay.subscriber(on_event=events.append, **how)
    assert [reader.receive(WAIT_S).payload for _ in range(3)] == [b"slow", JOB, JOB]
    assert [x for x in events if isinstance(x, Gap)] == [Gap(one.namespace_id, 2, 4, "evicted")]


@pytest.mark.parametrize("case", ["same", "signed again"])
def test_a_peer_that_was_away_repeats_no_released_job(
    works: Callable[..., Works], case: str
) -> None:
    relay, peer, one = works(**SMALL), works("peer", **SMALL), sender()
    jobs = work_behind_a_slow_job(relay, one)
    copy(peer, [*jobs[:2], jobs[2] if case == "same" else sender(one, 3).sign(b"new", now_ms())])
    exchange_progress(peer, relay)
    expected = [b"slow"] if case == "same" else [b"slow", JOB, b"new"]
    assert peer.work(len(expected), window=5) == expected


def test_an_earlier_job_that_a_peer_has_in_a_released_slot_runs(
    works: Callable[..., Works], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also after a restart, and however long that peer was away."""
    monkeypatch.setattr(Replication, "connected", lambda _: (0, 1))
    relay, peer, one = works(**SMALL), works("peer", **SMALL), sender()
    earlier = sender(one, 3).sign(b"earlier", now_ms() + 2)
    jobs = work_behind_a_slow_job(relay, one)
    relay.stand.stop()
    relay.start()
    relay.pass_time(2 * KEEP_MS)
    copy(peer, [*jobs[:2], earlier])
    exchange_progress(peer, relay)
    _name_finished(relay, peer, one)
    assert peer.status().lag == 2

    wire = [WireMessage(header=each.header, blob=each.blob) for each in (jobs[1], earlier)]
    relay.stand.ingest.history(PARENT, wire)
    assert sorted(relay.work(2, window=5)) == [b"earlier", b"slow"]


def test_it_also_runs_if_the_queue_had_no_room_to_remember_its_slot(
    works: Callable[..., Works], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Replication, "connected", lambda _: (0, 1))
    monkeypatch.setattr(table, "FINISHED_MAX", 1)
    monkeypatch.setattr(table, "LATEST_FINISHED_MAX", 1)
    relay, peer, one = works(**SMALL), works("peer", **SMALL), sender()
    earlier = sender(one, 3).sign(b"earlier", now_ms() + 2)
    jobs = work_behind_a_slow_job(relay, one)
    copy(peer, [*jobs[:2], earlier])
    exchange_progress(peer, relay)
    _name_finished(relay, peer, one)
    assert peer.status().lag == 2

    wire = [WireMessage(header=each.header, blob=each.blob) for each in (jobs[1], earlier)]
    relay.stand.ingest.history(PARENT, wire)
    assert sorted(relay.work(2, window=5)) == [b"earlier", b"slow"]


def test_slots_that_were_dropped_of_another_lane_repeat_nothing(
    works: Callable[..., Works], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(table, "FINISHED_MAX", 1)
    monkeypatch.setattr(table, "LATEST_FINISHED_MAX", 1)
    relay, peer, one = works(**SMALL), works("peer", **SMALL), sender()
    jobs, other = work_behind_a_slow_job(relay, one), sender().namespace_id
    relay.group.finished.add([FinishedMessage(other, seq, bytes(32)) for seq in range(1, 6)])
    relay.on_loop(relay.group.saver.save)

    copy(peer, jobs[:3])
    exchange_progress(peer, relay)
    relay.stand.ingest.history(PARENT, [WireMessage(header=jobs[1].header, blob=jobs[1].blob)])

    assert peer.status().lag == 1
    assert relay.stand.store.gaps(one.namespace_id) == [(2, 4)]


def test_a_peer_stops_expecting_the_jobs_that_it_never_had(works: Callable[..., Works]) -> None:
    relay, peer, one = works(**SMALL), works("peer", **SMALL), sender()
    jobs = work_behind_a_slow_job(relay, one)
    copy(peer, [jobs[0], *jobs[4:]])
    _name_finished(relay, peer, one)
    peer.pass_time(1)
    assert peer.stand.store.expected(one.namespace_id) == []
    assert (peer.status().lag, peer.status().expired) == (1, 0)
    assert payloads_of(peer.take(peer.socket(window=5), 1)) == [b"slow"]


def test_a_full_replica_releases_by_the_progress_of_its_peer(works: Callable[..., Works]) -> None:
    relay, peer, one = works(), works("peer", **SMALL), sender()
    socket = relay.socket(window=2)
    copy(peer, relay.send(one, b"slow"))
    socket.until("message")
    for number in range(6):
        copy(peer, relay.send(one, JOB))
        relay.take(socket, 1)
        socket.send(type="report", id=number + 1, sync=True)
        socket.until("saved")
        _name_finished(relay, peer, one)
        peer.on_loop(peer.group.saver.save)
    assert peer.stand.store.head(one.namespace_id).size_bytes <= 20_000
    assert peer.work(1, window=5) == [b"slow"]


def _name_finished(relay: Works, peer: Works, one: LaneSigner) -> None:
    progress = relay.group.progress
    named, _ = relay.on_loop(progress.contents, one.namespace_id, [(1, 99)], 99)
    peer.on_loop(peer.group.progress.merge, [progress.offer(one.namespace_id, named)])
