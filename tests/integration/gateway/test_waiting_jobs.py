"""Jobs that wait for a retry, a delay or their id, on a relay whose wall clock stands still."""

import random
import shutil
import sqlite3
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import replace
from typing import Any

import pytest
from group_files import read_group

from luxrelay.bus import ContentId, MsgHeader, topic_namespace
from luxrelay.bus.records.envelope import MessageEnvelope, unwrap, wrap
from luxrelay.bus.seq_ranges import of_seqs
from luxrelay.client import Outgoing
from luxrelay.errors import GatewayError
from luxrelay.node.core.groups.jobs import open_jobs
from luxrelay.node.core.groups.lanes.reading import heads_of
from luxrelay.node.core.groups.peers.exchange import GroupOffer, LaneOffer
from luxrelay.node.core.groups.values import FinishedMessage, Totals
from luxrelay.node.core.groups.waiting import jobs as waiting
from luxrelay.node.core.groups.waiting.table import WaitingTable
from luxrelay.node.health.groups import group_problems

from .conftest import TTL_MS, now_ms
from .end_users import BrowserSocket
from .test_consumer_groups import DEAD, delivered, payloads_of
from .test_group_lanes import QUEUE, Works, copy, sender, works  # noqa: F401  a fixture

MINUTE_MS, HOUR_MS = 60_000, 3_600_000


@pytest.fixture
def make(works: Callable[..., Works], monkeypatch: pytest.MonkeyPatch) -> Callable[..., Works]:  # noqa: F811
    """Return relays that keep four waiting jobs in memory, and forget at once what is finished."""
    monkeypatch.setattr(waiting, "IN_MEMORY_MAX", 4)
    monkeypatch.setattr(waiting, "HOLES_MAX", 4)
    monkeypatch.setattr(open_jobs, "FINISHED_MAX", 1)
    return works


@pytest.fixture
def relay(make: Callable[..., Works]) -> Works:
    return make()


def job(name: object, **envelope: Any) -> bytes:
    return wrap(str(name).encode(), MessageEnvelope(**envelope))


def names(payloads: Sequence[bytes]) -> list[str]:
    return [unwrap(each)[1].decode() for each in payloads]


def content_id(message: Outgoing) -> ContentId:
    return MsgHeader.decode(message.header).content_id


def texts(numbers: range) -> list[str]:
    return list(map(str, numbers))


def in_memory(relay: Works) -> int:
    relay.checked()
    return len(relay.group._state.jobs)


def restart(relay: Works, **settings: int) -> None:
    relay.stand.stop()
    relay._config = replace(relay._config, **settings)
    relay.start()


def confirm(socket: BrowserSocket, **report: Any) -> None:
    socket.send(type="report", id=1, sync=True, **report)
    assert "message" not in [each["type"] for each in socket.until("saved")]


def fail(relay: Works, count: int, delay_ms: int = MINUTE_MS, **join: Any) -> None:
    socket = relay.socket(1, **join)
    for _ in range(count):
        socket.send(type="report", nak={delivered(socket, 1)[0]["contentId"]: delay_ms})
    confirm(socket)
    socket.close()
    relay.eventually(lambda: not relay.group.members)


def test_retries_and_delays_wait_on_disk_and_survive_a_restart(relay: Works) -> None:
    relay.send(signer := sender(), *map(job, range(30)))
    fail(relay, 30)
    later = [job(x, delay_ms=2 * MINUTE_MS * (x % 2)) for x in range(100, 160)]
    relay.send(signer, *later)
    assert names(relay.work(30)) == texts(range(100, 160, 2))
    assert in_memory(relay) <= 4
    assert len(relay.saved()[signer.namespace_id].in_memory) <= 4
    restart(relay)
    assert (relay.status().lag, relay.status().unacknowledged) == (60, 30)
    relay.clock[0] += MINUTE_MS + 10_000
    socket = relay.socket(1)
    retried = relay.take(socket, 30)
    assert sorted(names(payloads_of(retried)), key=int) == texts(range(30))
    assert {each["attempt"] for each in retried} == {2}
    confirm(socket)
    assert relay.status().oldest is None
    relay.clock[0] += MINUTE_MS
    due = relay.take(socket, 30)
    assert sorted(names(payloads_of(due))) == texts(range(101, 160, 2))
    assert {(each["attempt"], each.get("late", False)) for each in due} == {(1, False)}
    confirm(socket)
    assert (relay.status().lag, relay.saved()[signer.namespace_id].unfinished) == (0, ())


@pytest.mark.parametrize("ordered", [False, True])
def test_waiting_jobs_leave_room_for_others(relay: Works, ordered: bool) -> None:
    restart(relay, group_unacknowledged_max=3)
    for number in range(20):
        relay.send(sender(), job(number, delay_ms=MINUTE_MS), job(f"after {number}"))
    relay.send(sender(), b"good")
    assert relay.work(1 if ordered else 21, ordered=ordered)[-1] == b"good"
    relay.clock[0] += MINUTE_MS + 100
    done = names(relay.work(40 if ordered else 20))
    assert not ordered or all(done.index(x) < done.index(f"after {x}") for x in texts(range(20)))
    assert relay.status().lag == 0


def test_a_delay_ends_by_the_wall_clock_and_its_age_begins_then(relay: Works) -> None:
    relay.send(sender(), job("later", delay_ms=50))
    assert relay.status().oldest is None
    socket = relay.socket(1)
    relay.clock[0] += 49
    for _ in range(5):
        relay.checked()
    confirm(socket)
    assert (relay.status().oldest, relay.status().lag) == (None, 1)
    relay.clock[0] += 8
    delivered(socket, 1)
    assert relay.status().oldest.age_ms == 7


def test_the_oldest_job_shows_also_on_disk(relay: Works) -> None:
    relay.send(signer := sender(), b"oldest")
    fail(relay, 1, HOUR_MS)
    relay.send(signer, *map(job, range(8)))
    fail(relay, 8)
    assert (in_memory(relay) <= 4, relay.status().delayed, relay.status().oldest) == (True, 9, None)
    relay.clock[0] += HOUR_MS + 1000
    assert relay.status().oldest.header.seq == 1


@pytest.mark.parametrize("fault", ["damaged", "rows missing", "deleted in use"])
def test_without_its_rows_a_group_repeats_and_skips_nothing(relay: Works, fault: str) -> None:
    relay.send(sender(), *(job(x, delay_ms=MINUTE_MS * (x % 2)) for x in range(20)))
    relay.work(10)
    assert in_memory(relay) <= 4
    (path,) = relay.folder.glob("groups/*.sqlite")
    if fault == "deleted in use":
        shutil.rmtree(path.parent)
        with pytest.raises(GatewayError, match="deleted"):
            relay.on_loop(relay.group.saver.save)
        relay.checked()
        assert read_group(path).lanes
    relay.stand.stop()
    if fault != "deleted in use":
        with closing(sqlite3.connect(path)) as database, database:
            database.execute("DROP TABLE jobs" if fault == "damaged" else "DELETE FROM jobs")
    relay.clock[0] += 2 * MINUTE_MS
    relay.start()
    socket, missing = relay.socket(1), set(texts(range(1, 20, 2)))
    while missing:
        missing -= set(names(payloads_of(relay.take(socket, 1))))


def test_jobs_stay_in_memory_while_the_disk_refuses_them(
    relay: Works, monkeypatch: pytest.MonkeyPatch
) -> None:
    refused = []

    def refuse(*_: object) -> None:
        refused.append(None)
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(WaitingTable, "add", refuse)
    relay.send(sender(), *(job(x, delay_ms=MINUTE_MS) for x in range(9)), b"good")
    assert relay.work(1) == [b"good"]
    relay.eventually(lambda: refused)
    relay.clock[0] += 2 * MINUTE_MS
    assert sorted(names(relay.work(9))) == texts(range(9))


def test_jobs_that_expire_on_disk_are_reported_and_no_others(relay: Works) -> None:
    relay.send(sender(), *(job(x, delay_ms=9 * TTL_MS * (x % 2)) for x in range(40)))
    relay.work(20)
    relay.pass_time(2 * TTL_MS)
    assert (relay.status().expired, relay.status().lag, relay.lanes()) == (20, 0, [])


def test_a_rival_of_a_job_on_disk_runs_once_and_so_does_the_job(relay: Works) -> None:
    signer = sender()
    sent = relay.send(signer, *(job(x, delay_ms=MINUTE_MS) for x in range(9)), b"good")
    relay.work(1)
    assert in_memory(relay) <= 4
    rivals = (sender(signer, next_seq=7).sign(b"%d" % x, relay.clock[0]) for x in range(9999))
    copy(relay, [winner := next(x for x in rivals if content_id(x) < content_id(sent[6]))])
    assert relay.work(1) == [winner.blob]
    relay.clock[0] += 2 * MINUTE_MS
    assert sorted(names(relay.work(9))) == texts(range(9))
    assert relay.status().lag == 0


def test_a_queue_releases_what_is_finished_among_jobs_on_disk(make: Callable[..., Works]) -> None:
    relay, signer = make(queues=QUEUE), sender()
    relay.send(signer, *(job(x, delay_ms=MINUTE_MS * (x % 2)) for x in range(40)))
    relay.work(20)
    assert in_memory(relay) <= 4
    free = relay.group.released(relay.stand.store.head(signer.namespace_id))
    assert (free.last, free.finished) == (1, of_seqs(range(1, 40, 2)))


# Ids.


def test_an_id_runs_once_within_its_window_also_after_a_restart(relay: Works) -> None:
    relay.send(sender(), job("first", id="a"), job("copy", id="a"), job("other", id="b"))
    assert names(relay.work(2, window=9)) == ["first", "other"]
    restart(relay)
    relay.clock[0] += HOUR_MS - MINUTE_MS
    relay.send(sender(), job("copy", id="a"), job("put back", id="a", retry=True))
    assert names(relay.work(1)) == ["put back"]
    relay.clock[0] += MINUTE_MS
    relay.send(sender(), job("an hour later", id="a"))
    assert names(relay.work(1)) == ["an hour later"]
    assert (relay.status().lag, relay.status().duplicates) == (0, 1)


def test_a_repeat_has_the_same_id_and_the_same_record_key(relay: Works) -> None:
    for key in ("a", "b", None, "a", None):
        relay.send(sender(), job(key, id="1", key=key))
    assert names(relay.work(3, window=9)) == ["a", "b", "None"]
    relay.eventually(lambda: relay.status().duplicates == 2)


def test_ids_that_were_stored_without_their_keys_still_stop_repeats(relay: Works) -> None:
    relay.send(sender(), job("first", id="1"))
    relay.work(1)
    relay.checked()
    ids = relay.group.file.ids
    ids.totals = ids.totals._replace(without_keys_ms=relay.clock[0])  # as the migration sets it
    relay.on_loop(relay.group.saver.save)
    restart(relay)
    relay.send(sender(), job("repeat", id="1", key="a"), job("other", id="2", key="a"))
    assert names(relay.work(1)) == ["other"]


def test_a_reset_forgets_the_ids(relay: Works) -> None:
    relay.send(sender(), job("first", id="a"), job("copy", id="a"))
    relay.work(1)
    relay.admin("reset", "earliest")
    assert names(relay.work(1)) == ["first"]
    relay.admin("delete")
    assert not list(relay.folder.glob("groups/*.sqlite*"))


def test_a_group_may_keep_senders_apart(relay: Works) -> None:
    relay.work(0, idsPerSender=True)
    restart(relay)
    for name in ("alice", "bob"):
        relay.send(sender(), job(name, id="a"), job("copy", id="a"))
    assert names(relay.work(2, window=9)) == ["alice", "bob"]


@pytest.mark.parametrize("ordered", [False, True])
def test_copies_wait_until_the_first_is_finished(relay: Works, ordered: bool) -> None:
    for name in ("first", "copy", "copy"):
        relay.send(sender(), *(job(name, id=str(x), delay_ms=MINUTE_MS) for x in range(12)))
    relay.send(sender(), b"good")
    assert relay.work(1, window=9, ordered=ordered) == [b"good"]
    assert in_memory(relay) <= 4
    assert relay.status().lag == 36
    relay.clock[0] += MINUTE_MS + 2
    socket = relay.socket(9)
    ran = {unwrap(each)[0].id for each in payloads_of(relay.take(socket, 12))}
    relay.clock[0] += MINUTE_MS
    relay.eventually(lambda: relay.status().lag == 0)
    confirm(socket)
    assert len(ran) == 12


@pytest.mark.parametrize("count", [1, 9], ids=["in memory", "on disk"])
def test_a_copy_runs_if_the_first_is_lost(relay: Works, count: int) -> None:
    relay.send(sender(), *(job("first", id=str(x), delay_ms=9 * TTL_MS) for x in range(count)))
    relay.pass_time(TTL_MS - MINUTE_MS)
    relay.send(sender(), *(job("copy", id=str(x)) for x in range(count)), b"good")
    assert relay.work(1) == [b"good"]
    relay.pass_time(2 * MINUTE_MS)
    relay.clock[0] += 10 * MINUTE_MS
    assert names(relay.work(count)) == ["copy"] * count


def test_the_copies_of_a_dead_letter_do_not_run(relay: Works) -> None:
    relay.send(sender(), job("first", id="a"), job("copy", id="a"))
    fail(relay, 1, maxAttempts=1)
    relay.eventually(lambda: relay.status().lag == 0)
    assert (relay.status().dead_lettered, relay.status().duplicates) == (1, 1)


def test_evicted_dead_letters_are_counted_and_show_on_the_health_page(
    make: Callable[..., Works],
) -> None:
    relay = make(namespace_quotas={topic_namespace(DEAD): 100_000})

    def problems() -> list[str]:
        relay.checked()
        return [x.check for x in group_problems(relay.stand.relay.groups, now_ms)]

    for count, expected in ((1, []), (4, ["group-dead-letters"])):
        relay.send(sender(), *[bytes(30_000)] * count)
        fail(relay, count, maxAttempts=1)
        relay.eventually(lambda: relay.status().lag == 0)
        assert problems() == expected
    (lane,) = heads_of(relay.stand.store, topic_namespace(DEAD))
    assert relay.status().dead_letters_evicted == 5 - lane.messages > 0


def test_the_totals_of_peers_are_kept_apart_from_a_relays_own_counts(relay: Works) -> None:
    relay.work(0, maxAttempts=1)
    for theirs in (Totals(7, 3), Totals(2, 1)):
        offer = GroupOffer(relay.group.record, totals=theirs)
        relay.on_loop(relay.stand.relay.groups.merge, offer)
    relay.send(sender(), b"fails")
    fail(relay, 1)
    relay.eventually(lambda: relay.status().lag == 0)
    restart(relay)
    assert (relay.status().totals, relay.status().dead_lettered) == ((7, 4), 1)


def test_old_ids_are_deleted_but_not_before_their_copies_are_read(relay: Works) -> None:
    restart(relay, group_id_window_ms=1000)
    relay.send(signer := sender(), job("first", id="a"))
    relay.work(1)
    relay.send(signer, job("copy", id="a"), b"good")
    relay.pass_time(MINUTE_MS)
    assert relay.work(1) == [b"good"]
    relay.checked()
    assert relay.group.file.ids.oldest_ms() is None


# Peers.


def test_a_peer_keeps_the_holes_on_disk_and_takes_over(make: Callable[..., Works]) -> None:
    one, other, signer = make("one"), make("other"), sender()
    payloads = (job(x, id=str(x), delay_ms=MINUTE_MS * (x % 2)) for x in range(60))
    copy(other, sent := one.send(signer, *payloads))
    one.work(30)
    one.checked()
    name, progress = signer.namespace_id, one.group.progress
    offer, _ = one.on_loop(progress.behind_waiting, name, 0)
    assert offer.ranges
    assert all(first == last and first % 2 for first, last in offer.ranges)
    contents, _ = one.on_loop(progress.contents, name, [(1, 60)], 99)
    assert [each.seq for each in contents] == list(range(1, 60, 2))

    def merge(contents: Sequence[FinishedMessage]) -> list[LaneOffer]:
        offer = LaneOffer(name, of_seqs(x.seq for x in contents), contents)
        return other.on_loop(other.group.progress.merge, [offer])

    assert merge(contents) == []
    other.checked()
    assert len(other.saved()[name].in_memory) <= 4
    assert merge(contents) == []
    some = random.Random(1).sample(range(2, 61, 2), 10)
    merge([FinishedMessage(name, x, content_id(sent[x - 1])) for x in some])
    other.send(sender(), job("copy", id="0"), b"good")
    assert other.work(1) == [b"good"]
    other.clock[0] += 2 * MINUTE_MS
    left = [str(seq - 1) for seq in range(2, 61, 2) if seq not in some]
    assert sorted(names(other.work(20)), key=int) == left
    assert other.status().lag == 0
