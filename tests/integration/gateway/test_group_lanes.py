"""A group whose senders come and go: what it remembers, what it reports, and in which order."""

import json
import random
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import trio
from group_files import read_group

from luxrelay.bus import MsgHeader, NamespaceId, SigningKey
from luxrelay.client import Gap, LaneSigner, Outgoing
from luxrelay.node.core.groups import runner
from luxrelay.node.core.groups.losses.expiry import Expiry
from luxrelay.node.core.groups.peers.exchange import LaneOffer
from luxrelay.node.core.groups.storage import saver
from luxrelay.node.core.groups.storage.saved_group import rows_of
from luxrelay.node.core.groups.values import FinishedMessage, SavedLane
from luxrelay.node.store import RelayStoreConfig
from luxrelay.node.store.queues import Releasable
from luxrelay.node.store.slices import Slices
from luxrelay.sync.messages import WireMessage

from .conftest import PARENT, TOPIC, TTL_MS, now_ms
from .end_users import BrowserSocket
from .test_consumer_groups import Relay, payloads_of

HORIZON_MS = TTL_MS + TTL_MS // 2
QUEUE = frozenset({PARENT})


class Works(Relay):
    """A relay whose wall clock a test advances, with the group ``billing``."""

    eventually: Callable[..., Any]
    clock: list[int]
    looks: list[object]
    gaps: list[Gap]

    @property
    def group(self) -> runner.GroupRunner:
        return self.stand.relay.groups.runners[TOPIC, "billing"]

    def send(self, signer: LaneSigner, *payloads: bytes) -> list[Outgoing]:
        self.clock[0] += 1
        signed = [signer.sign(each, now_ms()) for each in payloads]
        self.stand.publish(signed)
        return signed

    def take(self, socket: BrowserSocket, count: int) -> list[dict[str, Any]]:
        """Finish so many jobs, one after another, and keep the gaps that come with them."""
        jobs = []
        for _ in range(count):
            *others, job = socket.until("message")
            self.gaps += [Gap.of(each) for each in others if each["type"] == "gap"]
            socket.send(type="report", ack=[job["contentId"]])
            jobs.append(job)
        return jobs

    def work(self, count: int, window: int = 1, **join: Any) -> list[bytes]:
        """Be a member for so many jobs."""
        socket = self.socket(window, **join)
        jobs = self.take(socket, count)
        socket.send(type="report", id=1, sync=True)
        assert "message" not in [each["type"] for each in socket.until("saved")]
        socket.close()
        self.eventually(lambda: not self.group.members)
        return payloads_of(jobs)

    def checked(self) -> None:
        """Wait until the group has reported and dropped all that it can, and saved that."""
        for _ in range(2):
            seen = len(self.looks)
            self.eventually(lambda seen=seen: len(self.looks) > seen + 1)
            self.on_loop(self.group.saver.save)

    def on_loop(self, call: Callable[..., Any], *values: Any) -> Any:
        return trio.from_thread.run(call, *values, trio_token=self.stand._token)

    def pass_time(self, duration_ms: int) -> None:
        self.checked()
        self.clock[0] += duration_ms
        self.stand.store.expire(now_ms())
        self.checked()

    @contextmanager
    def without_notices(self) -> Iterator[None]:
        """Store messages that the group learns of only after a restart."""
        self.stand.on_loop(self.group.scope.cancel)
        self.eventually(lambda: not self.stand.feed.followers)
        yield
        self.stand.stop()
        self.start()

    def lanes(self) -> list[NamespaceId]:
        return list(self.on_loop(self.group.progress.lanes))

    def saved(self) -> dict[NamespaceId, SavedLane]:
        (path,) = (self.folder / "groups").glob("*.sqlite")
        return dict(read_group(path).lanes)


@pytest.fixture
def works(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, eventually: Callable[..., Any]
) -> Iterator[Callable[..., Works]]:
    clock, look = [now_ms()], Expiry.look
    monkeypatch.setattr(time, "time_ns", lambda: clock[0] * 1_000_000)
    monkeypatch.setattr(runner, "EXPIRY_CHECK_S", 0.01)
    monkeypatch.setattr(runner, "_EXPIRY_PAUSE_FACTOR", 1)
    monkeypatch.setattr(saver, "SAVE_S", 0.0)
    made: list[Works] = []

    def counted(self: Expiry, *values: Any) -> Any:
        next((x.looks for x in made if x.stand.store is self._store), []).append(None)
        return look(self, *values)

    def make(name: str = "relay", **store: Any) -> Works:
        relay = Works(
            tmp_path / name, stack, RelayStoreConfig(**{"cold_store_ttl_ms": TTL_MS} | store)
        )
        relay.clock, relay.eventually, relay.looks, relay.gaps = clock, eventually, [], []
        made.append(relay)
        relay.work(0)
        return relay

    monkeypatch.setattr(Expiry, "look", counted)
    with ExitStack() as stack:
        yield make


def sender(like: LaneSigner | None = None, next_seq: int = 1) -> LaneSigner:
    return LaneSigner(like._key if like else SigningKey.generate(), PARENT, next_seq=next_seq)


def copy(relay: Works, messages: Sequence[Outgoing]) -> None:
    wire = [WireMessage(header=each.header, blob=each.blob) for each in messages]
    assert all(verdict.accepted for verdict in relay.stand.ingest.history(PARENT, wire))


# What it remembers.


def test_a_lane_goes_at_the_horizon_and_goes_on_without_a_gap(works: Callable[..., Works]) -> None:
    relay, senders = works(), [sender() for _ in range(3)]
    for each in senders:
        relay.send(each, b"first", b"second")
    relay.work(6)
    relay.pass_time(TTL_MS + 1)
    assert len(relay.lanes()) == 3
    relay.pass_time(HORIZON_MS - TTL_MS)
    assert (relay.lanes(), relay.saved()) == ([], {})
    relay.stand.stop()
    relay.start()
    relay.send(senders[0], b"third")
    assert (relay.work(1), relay.gaps) == ([b"third"], [])
    relay.send(senders[1], b"unhandled")
    relay.pass_time(TTL_MS + 1)
    relay.work(0)
    assert relay.status().expired == 1


@pytest.mark.slow
def test_the_released_lanes_of_a_queue_do_not_stay(works: Callable[..., Works]) -> None:
    relay, first = works(namespaces_max=5, queues=QUEUE), sender()
    socket = relay.socket(window=1)
    for number, each in enumerate([first, *(sender() for _ in range(30))]):
        relay.send(each, b"%d" % number)
        relay.take(socket, 1)
        socket.send(type="report", id=number, sync=True)
        socket.until("saved")
    relay.checked()
    assert first.namespace_id not in relay.lanes()
    assert len(relay.saved()) <= 2 * len(relay.lanes()) <= 2 * (5 + 5)
    relay.send(first, b"again")
    assert payloads_of(relay.take(socket, 1)) == [b"again"]
    assert (relay.gaps, relay.status().expired) == ([], 0)


def test_a_group_follows_more_senders_than_it_keeps_idle_ones(works: Callable[..., Works]) -> None:
    relay, senders = works(), [sender() for _ in range(4)]
    relay.stand.stop()
    relay._config = replace(relay._config, group_lanes_max=1)
    relay.start()
    for payload in (b"first", b"second"):
        for each in senders:
            relay.send(each, payload)
        assert relay.work(4) == [payload] * 4
        relay.checked()


def test_a_lane_with_a_contested_slot_goes_without_a_fault(
    works: Callable[..., Works], caplog: pytest.LogCaptureFixture
) -> None:
    relay, one = works(), sender()
    both = [sender(one).sign(each, now_ms()) for each in (b"one", b"rival")]
    for each in both:
        relay.stand.ingest.history(PARENT, [WireMessage(header=each.header, blob=each.blob)])
    relay.work(2)
    relay.pass_time(2 * HORIZON_MS)
    assert relay.lanes() == []
    assert "failure contained" not in caplog.text


def test_the_file_of_an_earlier_release_shrinks(works: Callable[..., Works]) -> None:
    relay, one = works(), sender()
    relay.send(one, b"handled")
    relay.work(1)
    relay.send(one, b"waits")
    relay.eventually(lambda: relay.saved()[one.namespace_id].extent.last == 2)
    relay.stand.stop()
    (path,) = relay.folder.glob("groups/*.sqlite*")
    rows = rows_of(read_group(path), whole=True)
    name = one.namespace_id.hex()
    old = {"version": 1, "group": rows["group"], "lanes": {name: rows[f"lane {name}"][0]}}
    old |= {key: rows["progress"][key] for key in ("store", "checked_ms", "counts")}
    for number in range(500):  # an entry that only an expiry has made has no timestamp
        dated = ["ab" * 32, now_ms() - HORIZON_MS] if number % 2 else ["", 0]
        old["lanes"][f"{number:040x}"] = [7, *dated, [], []]
    path.with_suffix(".group").write_text(json.dumps(old) + "\n")
    relay.start()
    relay.checked()
    assert list(relay.saved()) == [one.namespace_id]
    assert (relay.work(1), relay.gaps, relay.status().expired) == ([b"waits"], [], 0)


# What it reports.


@pytest.mark.parametrize("down", [False, True], ids=["without workers", "down"])
def test_it_reports_what_expired_even_if_the_store_has_forgotten_the_lanes(
    works: Callable[..., Works], down: bool
) -> None:
    relay, senders = works(namespaces_max=5, forgotten_max=1), [sender() for _ in range(4)]
    relay.send(senders[0], b"handled")
    relay.work(1)
    for each in senders:
        relay.send(each, b"lost", b"lost")
    relay.checked()
    with relay.without_notices() if down else ExitStack():
        for _ in range(3):
            relay.clock[0] += HORIZON_MS
            relay.stand.store.expire(now_ms())
        assert sum(relay.stand.store.head(x.namespace_id).floor > 0 for x in senders) < 4
    relay.checked()
    relay.send(sender(), b"new")
    relay.work(1)
    told = {(x.namespace_id, x.first, x.last, x.reason, x.topic, x.parent_id) for x in relay.gaps}
    lost = ((x.namespace_id, x.next_seq - 2, x.next_seq - 1) for x in senders)
    assert told == {(*each, "expired", TOPIC, PARENT) for each in lost}
    assert (relay.status().expired, len(relay.lanes())) == (8, 1)


def test_an_eviction_is_called_so(works: Callable[..., Works]) -> None:
    relay, one = works(namespace_quota_bytes=20_000), sender()
    for _ in range(4):
        relay.send(one, bytes(6000))
    floor = relay.stand.store.head(one.namespace_id).floor
    relay.work(4 - floor)
    assert floor
    assert {(x.reason, x.topic) for x in relay.gaps} == {("evicted", TOPIC)}
    assert (relay.gaps[-1].last, relay.status().expired) == (floor, floor)


@pytest.mark.parametrize("handled", [False, True])
def test_the_hole_below_a_forgotten_lane_is_no_loss(
    works: Callable[..., Works], handled: bool
) -> None:
    relay = works()
    relay.send(sender(next_seq=5001), b"goes on")
    if handled:
        assert relay.work(1, ordered=True) == [b"goes on"]
    relay.pass_time(HORIZON_MS)
    assert (relay.status().expired, relay.lanes()) == (0 if handled else 1, [])


def test_a_queue_releases_a_lane_above_that_hole(works: Callable[..., Works]) -> None:
    relay, one = works(namespace_quota_bytes=20_000, queues=QUEUE), sender(next_seq=101)
    for _ in range(5):
        relay.send(one, bytes(6000))
        relay.work(1)
        relay.checked()
    assert relay.stand.store.head(one.namespace_id).floor > 101
    assert relay.status().expired == 0


def test_earlier_messages_of_that_hole_come_late(works: Callable[..., Works]) -> None:
    relay, one = works(), sender()
    earlier = one.sign(b"earlier", now_ms())
    relay.send(one, b"later")
    relay.work(1, ordered=True)
    copy(relay, [earlier])
    (job,) = relay.take(relay.socket(window=1), 1)
    assert (payloads_of([job]), job["late"]) == ([b"earlier"], True)


# A lane that begins again.


@pytest.mark.parametrize("count", [1, 3, 5])
@pytest.mark.parametrize("noticed", [True, False], ids=["while it runs", "while it is down"])
def test_a_lane_that_begins_again_is_worked(
    works: Callable[..., Works], noticed: bool, count: int
) -> None:
    relay, one = works(), sender()
    relay.send(one, b"old", b"old", b"old")
    relay.work(3)
    relay.pass_time(TTL_MS + 1)
    payloads, again = [b"new %d" % number for number in range(count)], sender(one)
    with ExitStack() if noticed else relay.without_notices():
        copy(relay, [again.sign(each, now_ms()) for each in payloads])
    jobs = relay.take(relay.socket(window=1, ordered=True), count)
    assert (payloads_of(jobs), [x for x in jobs if x.get("late")]) == (payloads, [])
    relay.checked()
    assert (relay.gaps, relay.status().expired) == ([], 0)


@pytest.mark.parametrize("noticed", [True, False], ids=["while it runs", "while it is down"])
def test_it_may_begin_again_below_stored_messages(
    works: Callable[..., Works], noticed: bool
) -> None:
    relay, one = works(), sender()
    relay.send(one, b"old", b"old", b"old")
    relay.clock[0] += TTL_MS // 2
    relay.send(one, b"still stored")
    relay.work(4)
    relay.pass_time(TTL_MS // 2 + 1)
    again = sender(one)
    for payload in (b"new 1", b"new 2"):
        relay.clock[0] += 1
        with ExitStack() if noticed else relay.without_notices():
            copy(relay, [again.sign(payload, now_ms())])
        assert relay.work(1) == [payload]
    relay.checked()
    assert (relay.gaps, relay.status().expired) == ([], 0)


def test_what_was_owed_when_a_lane_began_again_is_lost(works: Callable[..., Works]) -> None:
    relay, one = works(), sender()
    relay.send(one, b"handled")
    relay.work(1)
    relay.send(one, b"lost", b"lost")
    relay.checked()
    with relay.without_notices():
        relay.clock[0] += TTL_MS + 1
        relay.stand.store.expire(now_ms())
        copy(relay, [sender(one).sign(b"new", now_ms())])
    assert (relay.work(1), relay.gaps) == ([b"new"], [Gap(one.namespace_id, 2, 3, "expired")])


@pytest.mark.parametrize("dated", [True, False], ids=["of this release", "of 0.2.0"])
@pytest.mark.parametrize("first", ["word", "message"])
def test_a_peers_word_on_the_earlier_messages_finishes_no_new_one(
    works: Callable[..., Works], first: str, dated: bool
) -> None:
    relay, one = works(), sender()
    header = MsgHeader.decode(one.sign(b"old", now_ms()).header)
    named = [FinishedMessage(one.namespace_id, 1, header.content_id)]
    word = [LaneOffer(one.namespace_id, [(1, 1)], named, header.timestamp * dated)]
    if first == "word":
        relay.on_loop(relay.group.progress.merge, word)
    relay.clock[0] += TTL_MS
    relay.send(sender(one), b"new")
    if first == "message":
        relay.on_loop(relay.group.progress.merge, word)
    relay.checked()
    assert relay.status().lag == 1
    if dated or first == "word":
        relay.pass_time(TTL_MS + 1)
        assert relay.status().expired == 1


def test_a_new_message_is_not_named_to_a_peer_before_its_notice(
    works: Callable[..., Works],
) -> None:
    relay, one = works(queues=QUEUE), sender()
    relay.send(one, b"old")
    relay.work(1)
    relay.pass_time(TTL_MS + 1)
    relay.stand.on_loop(relay.stand.feed._listeners.clear)
    copy(relay, [sender(one).sign(b"new", now_ms())])
    assert relay.on_loop(relay.group.progress.contents, one.namespace_id, [(1, 1)], 9) == ([], 0)
    assert relay.group.released(relay.stand.store.head(one.namespace_id)) == Releasable()


# A released lane that lives at a peer.


@pytest.mark.parametrize("case", ["same", "rival", "no queue"])
def test_a_peer_finishes_a_dropped_lane_only_if_it_has_the_same(
    works: Callable[..., Works], case: str
) -> None:
    one, queues = sender(), frozenset() if case == "no queue" else QUEUE
    relay = works(namespaces_max=2, namespace_quota_bytes=20_000, queues=queues)
    peer = works("peer")
    jobs = relay.send(one, b"first", bytes(12_000))
    copy(peer, [jobs[0], sender(one, 2).sign(b"rival", now_ms()) if case == "rival" else jobs[1]])
    relay.work(2)
    for _ in range(4):
        relay.send(sender(), bytes(12_000))
        relay.work(1)
    relay.checked()
    assert one.namespace_id not in relay.lanes()
    offers = [peer.group.progress.offer(each, ()) for each in peer.lanes()]
    peer.on_loop(
        peer.group.progress.merge_deleted, relay.on_loop(relay.group.progress.merge, offers)
    )
    assert peer.status().lag == (0 if case == "same" else 2)


def test_its_word_finishes_no_new_message_below_the_same_last_one(
    works: Callable[..., Works],
) -> None:
    relay, peer, one = works(), works("peer"), sender()
    copy(peer, relay.send(one, b"old"))
    relay.clock[0] += TTL_MS // 2
    copy(peer, relay.send(one, b"still stored"))
    relay.work(2)
    peer.work(2)
    peer.pass_time(TTL_MS // 2 + 1)
    relay.stand.store.expire(now_ms() + TTL_MS // 2)
    copy(peer, [sender(one).sign(b"new", now_ms())])
    peer.checked()
    offers = [peer.group.progress.offer(one.namespace_id, ())]
    (answer,) = relay.on_loop(relay.group.progress.merge, offers)
    assert answer.deleted.header_hash
    peer.on_loop(peer.group.progress.merge_deleted, [answer])
    assert peer.status().lag == 1


# Oldest first.


def backlog(relay: Works, senders: int, count: int) -> list[bytes]:
    """Store runs of the messages of several senders, in another order than that of their times."""
    rng, lanes = random.Random(senders), [sender() for _ in range(senders)]
    signed, lane = [], lanes[0]
    for number in range(count):
        relay.clock[0] += 1
        lane = rng.choice(lanes) if rng.random() < 0.8 else lane
        signed.append((lane.namespace_id, lane.sign(b"%d" % number, now_ms())))
    copy(relay, [each for _, each in sorted(signed, key=lambda each: each[0])])
    return [b"%d" % number for number in range(count)]


@pytest.mark.slow
@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("senders", [3, 300])
def test_a_backlog_is_worked_oldest_first_also_after_a_restart(
    works: Callable[..., Works], senders: int, ordered: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    relay = works()
    monkeypatch.setattr(runner, "EXPIRY_CHECK_S", 5.0)
    payloads = backlog(relay, senders, 400)
    socket = relay.socket(window=1, ordered=ordered)
    jobs = relay.take(socket, 100)
    socket.send(type="report", id=1, sync=True)
    socket.until("saved")
    relay.stand.stop()
    relay.start()
    jobs += relay.take(relay.socket(window=1), 300)
    assert payloads_of(jobs) == payloads


def test_a_senders_order_is_kept_against_its_clock(works: Callable[..., Works]) -> None:
    relay, one, other = works(), sender(), sender()
    times = ((one, 5), (one, 1), (other, 3), (one, 9), (other, 7))
    signed = []
    for signer, age_ms in times:
        signed.append(sender(signer, signer.next_seq).sign(b"%d" % age_ms, now_ms() + age_ms))
        signer.next_seq += 1
    copy(relay, signed)
    assert relay.work(5, window=5) == [b"3", b"5", b"1", b"7", b"9"]


@pytest.mark.slow
def test_a_backlog_of_few_senders_is_read_in_pages(
    works: Callable[..., Works], monkeypatch: pytest.MonkeyPatch
) -> None:
    relay, scans, scan = works(), list[None](), Slices.scan
    monkeypatch.setattr(runner, "EXPIRY_CHECK_S", 5.0)
    payloads = backlog(relay, 4, 1000)
    monkeypatch.setattr(Slices, "scan", lambda *values: scans.append(None) or scan(*values))
    assert relay.work(1000, window=256) == payloads
    assert len(scans) <= 4 * 6
