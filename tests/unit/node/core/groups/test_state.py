"""The state machine of a consumer group, against a store in memory."""

import random
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import pytest
from group_files import through_file

from luxrelay.bus import ContentId, MsgHeader, NamespaceId, SigningKey, sha3_commitment
from luxrelay.bus.answers import Gap
from luxrelay.bus.model.events import Missed
from luxrelay.bus.model.groups import LEASE_S, MemberReport
from luxrelay.client.core.requests.envelopes import encode_request
from luxrelay.node.core.groups.jobs import dispatch, open_jobs, records
from luxrelay.node.core.groups.jobs.dispatch import MemberRecord
from luxrelay.node.core.groups.lanes import progress
from luxrelay.node.core.groups.lanes.lane_table import GroupLaneTable
from luxrelay.node.core.groups.lanes.progress import LaneProgress
from luxrelay.node.core.groups.state import GroupMachine
from luxrelay.node.core.groups.values import (
    Arrival,
    Checkpoint,
    Counts,
    FinishedMessage,
    Forgotten,
    GroupLimits,
    GroupPage,
    GroupSettings,
    LaneChange,
    SavedLane,
    StoredSlots,
)
from luxrelay.node.store import NamespaceHead, StoredMessage

A, B, TOPIC = (NamespaceId(each * 20) for each in (b"a", b"b", b"t"))
NOW_MS = 1_800_000_000_000
KEY = SigningKey.generate()


@cache
def message(lane: NamespaceId, seq: int, blob: bytes = b"x") -> StoredMessage:
    header = MsgHeader(
        namespace_id=lane,
        seq=seq,
        timestamp=NOW_MS,
        blob_commitment=sha3_commitment(blob),
        blob_len=len(blob),
        policy_hash=b"p" * 32,
    )
    return StoredMessage(KEY.sign_header(header).encode(), blob, NOW_MS, NOW_MS + 10**9)


def ids(*seqs: int) -> list[ContentId]:
    return [message(A, seq).header.content_id for seq in seqs]


class World:
    """A group, its store and its clock."""

    def __init__(self, limits: GroupLimits | None = None, **settings: object) -> None:
        self.settings = replace(GroupSettings(dead_letters="/dead"), **settings)  # type: ignore[arg-type]
        self.limits = limits or GroupLimits(gap_wait_ms=0)
        self.slots: dict[NamespaceId, dict[int, StoredMessage]] = {}
        self.now, self.catching_up = 0.0, False
        self.gaps: list[Gap] = []
        self.restart({})

    def restart(self, lanes: dict[NamespaceId, SavedLane], *holders: str) -> None:
        table = GroupLaneTable(lanes, Forgotten(), self.now)
        self.group = GroupMachine(
            "/t", self.settings, self.limits, table, Counts(), epoch_ms=NOW_MS
        )
        self.group.awaited.hear(b"", holders, 0, self.now)

    def head(self, lane: NamespaceId, floor: int = 0) -> NamespaceHead:
        seqs = [seq for seq in self.slots.get(lane, ()) if seq > floor]
        return NamespaceHead(
            namespace_id=lane,
            parent=TOPIC,
            earliest_seq=min(seqs, default=0),
            latest_seq=max(seqs, default=floor),
            messages=len(seqs),
            floor=floor,
        )

    def put(self, lane: NamespaceId, *seqs: int, blob: bytes = b"x") -> None:
        for seq in seqs:
            stored = self.slots.setdefault(lane, {})[seq] = message(lane, seq, blob)
            self.group.arrivals.note(lane, [Arrival(seq, stored.header.content_id, NOW_MS)])

    def join(self, window: int, *holding: int, **more: Any) -> MemberRecord:
        self.group.join(member := MemberRecord(**more), ids(*holding), self.now)
        self.group.reader.found(map(self.head, self.slots))
        self.report(member, window=window)
        return member

    def report(self, member: MemberRecord, **report: object) -> None:
        self.group.report(member, MemberReport(**report), self.now)  # type: ignore[arg-type]
        self.run()

    def leave(self, member: MemberRecord) -> None:
        self.group.dispatcher.leave(member, self.now)
        self.run()

    def run(self, seconds: float = 0.0) -> None:
        group = self.group
        self.now += seconds
        group.wake(self.now, NOW_MS + round(1000 * self.now))
        group.dispatch(self.now)
        while group.reader.wants_read:
            reads, now_ms = group.reader.next_reads().reads, NOW_MS + round(1000 * self.now)
            _, name, after, to, limit = reads[0]
            found = [x for seq, x in sorted(self.slots[name].items()) if after < seq <= (to or seq)]
            limit = min(limit or group.reader.room, group.reader.room)
            pages = {
                name: GroupPage(found[:limit], self.head(name), NOW_MS if found[limit:] else None)
            }
            self.gaps += group.reader.read(
                reads, pages, self.now, now_ms, catching_up=self.catching_up
            )
            group.dispatch(self.now)


def got(member: MemberRecord) -> list[int]:
    return [each.message.seq for each in member.drain().deliveries]


def attempts(member: MemberRecord) -> list[tuple[int, int]]:
    return [(each.message.seq, each.attempt) for each in member.drain().deliveries]


def join_at_random(world: World, rng: random.Random) -> MemberRecord:
    """Join without a name, or with one that may be absent or connected, and claim any messages."""
    name = rng.choice(["", "u", "v", "w", "x"])
    return world.join(3, *rng.sample(range(1, 41), 8 * bool(name)), name=name)


@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("seed", range(6))
def test_whatever_happens_every_stored_message_is_finished(seed: int, ordered: bool) -> None:
    """Messages come out of order and are displaced; members fail; the relay restarts."""
    rng = random.Random(seed)
    world = World(GroupLimits(unacknowledged_max=12, gap_wait_ms=0), ordered=ordered)
    unsent = [(lane, seq) for seq in range(1, 41) for lane in (A, B)]
    members: list[MemberRecord] = []
    finished: set[bytes] = set()

    def step(choice: float) -> None:
        member = rng.choice(members)
        member.drain()
        held = rng.sample(list(member.jobs), rng.randint(0, len(member.jobs)))
        if choice < 0.5:
            finished.update(held)
            world.report(member, ack=held, window=rng.randint(1, 6))
        elif choice < 0.75 and unsent:
            world.put(*unsent.pop(rng.randrange(min(len(unsent), 6))))
        elif choice < 0.78:
            world.put(rng.choice((A, B)), rng.randint(1, 20), blob=b"rival")
        elif choice < 0.88:
            world.report(member, **{rng.choice(("nak", "release")): dict.fromkeys(held, 500)})
        elif choice < 0.93:
            members.remove(member)
            world.leave(member)
        elif choice < 0.96:
            members.clear()
            world.restart(world.group.saved())
        world.run(40.0 if choice > 0.98 else 0.2)
        for job in list(world.group.dispatcher.dead):
            finished.add(job.content_id)
            world.group.dead_lettered(job, world.now, fault="")

    for turn in range(900):
        members[:] = [each for each in members if not each.replaced]
        members += [join_at_random(world, rng) for _ in range(3 - len(members))]
        step(rng.random() if turn < 500 else 0.6 if unsent else 0.0)
        held = [job for job in world.group.jobs.values() if job.holder in members]
        leases = [content_id for member in members for content_id in member.jobs]
        assert len(leases) == len(set(leases))
        assert len(held) == len({job.content_id for job in held}) <= 12
        assert not ordered or len(held) == len({job.message.namespace_id for job in held})

    stored = {x.header.content_id for slots in world.slots.values() for x in slots.values()}
    assert len(stored) == 80
    assert stored <= finished
    assert world.group.lag(map(world.head, (A, B))) == 0


def test_a_message_that_kills_workers_takes_no_other_with_it() -> None:
    """A killed worker has not sent its last acknowledgements either."""
    world, poison, deliveries = World(max_attempts=1), message(A, 5).header.content_id, 0
    world.put(A, *range(1, 11))
    member = world.join(10)
    while member.jobs:
        member.drain()
        if poison in member.jobs:
            deliveries += 1
            world.leave(member)
            member = world.join(10)
        else:
            world.report(member, ack=list(member.jobs))
    assert [(job.message.seq, job.reason) for job in world.group.dispatcher.dead] == [
        (5, "disconnect")
    ]
    assert deliveries == 2


def test_the_timeout_runs_for_one_message_at_a_time() -> None:
    world = World(ack_wait_ms=1000)
    world.put(A, 1, 2, 3)
    slow = world.join(3)
    other = world.join(3)
    for seq in got(slow)[:2]:
        world.run(0.9)
        world.report(slow, ack=[message(A, seq).header.content_id])
    assert (got(other), world.group.wake_at()) == ([], 2.8)
    world.run(1.0)
    assert (got(other), slow.drain().revoked) == ([3], True)


@pytest.mark.parametrize("how", ["leave", "time out", "release", "nak", "delay"])
def test_jobs_that_come_back_together_keep_their_order_and_go_first(how: str) -> None:
    world = World(ack_wait_ms=1000)
    world.put(A, *range(1, 6))
    member = world.join(3, job_timers=True)
    held = ids(*got(member))

    if how == "leave":
        world.leave(member)
    elif how == "delay":
        world.report(member, window=0, release=dict.fromkeys(held, 500))
    elif how != "time out":
        world.report(member, window=0, **{how: dict.fromkeys(held, 0)})
    world.run(1.0)

    assert got(world.join(5)) == [1, 2, 3, 4, 5]


def test_a_nak_delays_its_own_sender_only() -> None:
    world = World(ordered=True)
    world.put(A, 1, 2)
    member = world.join(5)
    assert got(member) == [1]
    world.report(member, nak=dict.fromkeys(member.jobs, 5000))
    world.put(B, 1)
    world.run(4.0)
    assert [each.message.namespace_id for each in member.drain().deliveries] == [B]
    world.run(1.0)
    assert [(each.message.seq, each.attempt) for each in member.drain().deliveries] == [(1, 2)]


def test_attempts_survive_a_restart_and_a_dead_letter_waits_until_it_is_stored() -> None:
    world = World(max_attempts=2)
    world.put(A, 1)
    world.leave(world.join(1))
    world.restart(world.group.saved())
    world.leave(world.join(1))
    (job,) = world.group.dispatcher.dead
    world.group.dead_lettered(job, world.now, fault="refused")
    assert world.group.saved()[A].unfinished == [(1, 1)]
    world.run(dispatch.DEAD_LETTER_RETRY_S)
    world.group.dead_lettered(job, world.now, fault="")
    assert (world.group.saved()[A].unfinished, world.group.counts.dead_lettered) == ((), 1)


def test_after_a_restart_deliveries_wait_for_the_acknowledgements_of_the_others() -> None:
    world = World()
    world.put(A, 1, 2)
    world.restart({}, "", "", "")
    first, second = world.join(5), MemberRecord()
    world.group.join(second, (), world.now)
    world.report(second, ack=[message(A, 1).header.content_id])
    assert got(first) == []
    world.run(LEASE_S)
    assert got(first) == [2]


@pytest.mark.parametrize(("catching_up", "wait_s"), [(False, 3), (True, 120)])
def test_an_ordered_group_waits_for_a_missing_message(catching_up: bool, wait_s: int) -> None:
    world = World(GroupLimits(gap_wait_ms=3000), ordered=True)
    world.catching_up = catching_up
    member = world.join(1)
    world.put(A, 1, 3)
    world.run()
    world.report(member, ack=ids(*got(member)))
    world.run(wait_s - 1)
    assert (got(member), world.gaps) == ([], [])
    world.run(1)
    assert (got(member), world.gaps) == ([3], [Gap(A, 2, 2, "missing")])
    world.put(A, 2)
    world.report(member, ack=list(member.jobs))
    assert [(each.message.seq, each.late) for each in member.drain().deliveries] == [(2, True)]


def test_the_hole_below_a_forgotten_lane_is_waited_for_briefly_and_is_no_loss() -> None:
    world = World(GroupLimits(gap_wait_ms=3000), ordered=True)
    world.catching_up = True
    member = world.join(1)
    world.put(A, 101)
    world.put(B, 1)
    world.run()
    assert got(member) == [1]
    world.report(member, ack=list(member.jobs))
    world.run(3)
    assert got(member) == [101]
    world.report(member, ack=list(member.jobs))
    assert world.group.reports.expire([world.head(A, 101)]) == []
    assert (world.group.counts.expired, world.group.saved()[A].unfinished) == (0, ())


def test_what_leaves_the_store_unfinished_is_reported() -> None:
    world = World()
    world.put(A, 1, 3)
    member = world.join(2)
    failed = message(A, 3).header.content_id
    world.report(member, nak={failed: 60_000})
    (job,), head = world.group.reports.expirable(), world.head(A, 3)
    gaps = world.group.reports.expire([head]) + world.group.reports.expire_jobs(
        [(job, head)], world.now
    )
    assert gaps == member.drain().gaps[1:] == [Gap(A, 2, 2, "expired"), Gap(A, 3, 3, "expired")]
    assert (world.group.counts.expired, world.group.saved()[A].unfinished) == (2, [(1, 1)])


def test_a_member_that_does_not_read_gets_no_more() -> None:
    world = World()
    world.put(A, 1, 2)
    member = world.join(2)
    for _ in range(5):
        world.report(member, release=dict.fromkeys(member.jobs, 0))
    assert got(member) == [1, 2]
    world.group.dispatcher.tell([Gap(A, 1, 1, "missing")] * (dispatch.GAPS_MAX + 1))
    assert len(member.drain().gaps) == dispatch.GAPS_MAX


def test_large_payloads_come_with_the_job_within_a_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    blob = bytes(dispatch.SMALL_BYTES_MAX + 1)
    monkeypatch.setattr(dispatch, "KEPT_BYTES_MAX", 3 * len(blob))
    monkeypatch.setattr(records, "OUTPUT_BYTES_MAX", 2 * len(blob))
    world = World()
    world.put(A, 1, 2, 3, 4, blob=blob)
    member = world.join(9)
    assert [each.message.blob for each in member.drain().deliveries] == [blob, blob]
    world.run()
    assert [each.message.blob for each in member.drain().deliveries] == [blob, None]
    assert world.group.dispatcher.kept_bytes == 0


def test_limits_repeat_messages_and_skip_none(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(progress, "RANGES_MAX", 2)
    monkeypatch.setattr(progress, "UNREAD_MAX", 2)
    monkeypatch.setattr(open_jobs, "FINISHED_MAX", 1)
    lane = LaneProgress(A, Checkpoint(9))
    lane.reopen([(1, 1), (3, 3), (5, 5)])
    assert lane.unread == [(1, 3), (5, 5)]
    world = World()
    member = world.join(9)
    world.put(A, 1, 2)
    world.run()
    world.report(member, ack=ids(*got(member)))
    world.put(A, 4, 6, 8)
    world.run()
    world.report(member, ack=list(member.jobs))
    assert (got(member), world.group.saved()[A].unfinished) == ([4, 6, 8], [(3, 5), (7, 7)])
    world.put(A, 3)
    world.run()
    assert got(member) == [3]


# Members that work on several jobs at once.


def test_each_job_has_its_own_timer_and_progress_restarts_it() -> None:
    world = World(ack_wait_ms=1000)
    world.put(A, 1, 2, 3)
    busy, other = world.join(3, job_timers=True), world.join(3)
    assert got(busy) == [1, 2, 3]
    world.run(0.9)
    world.report(busy, progress=ids(1), ack=ids(3))
    world.run(0.2)
    output = busy.drain()
    assert (output.timed_out, output.revoked, list(busy.jobs)) == (ids(2), False, ids(1))
    assert (got(other), busy.window) == ([2], 0)


def test_a_rejected_job_is_a_dead_letter_at_once() -> None:
    world = World()
    world.put(A, 1)
    world.report(world.join(1), reject=ids(1), errors={ids(1)[0]: "no such item"})
    (job,) = world.group.dispatcher.dead
    assert (job.attempts, job.reason, job.error) == (1, "reject", "no such item")


def test_concurrent_jobs_are_isolated_only_after_a_second_death_and_stall_nobody_else() -> None:
    world = World()
    world.put(A, 1, 2)
    world.leave(world.join(2, job_timers=True))
    again = world.join(2, job_timers=True)
    assert sorted(got(again)) == [1, 2]
    world.put(A, 3, 4, 5)
    others = [world.join(1) for _ in range(3)]
    world.leave(again)
    world.put(A, 6, 7, 8)
    for member in others:
        world.report(member, window=2)
    assert sorted(len(each.jobs) for each in others) == [1, 1, 2]


def test_a_suspect_runs_beside_other_jobs_until_its_last_attempt() -> None:
    world = World(max_attempts=4)
    world.put(A, 1, 2, 3)
    for _ in range(2):
        world.leave(world.join(3, job_timers=True))
    world.put(A, 4, 5)
    member = world.join(3, job_timers=True)
    assert got(member) == [1, 4, 5]
    world.leave(member)
    alone, other = world.join(3, job_timers=True), world.join(3, job_timers=True)
    assert (got(alone), got(other)) == ([1], [2, 4, 5])
    world.leave(alone)
    assert [job.seq for job in world.group.dispatcher.dead] == [1]


@pytest.mark.parametrize("returns", [True, False])
def test_holders_and_delays_survive_a_restart(returns: bool, tmp_path: Path) -> None:
    world = World(ack_wait_ms=600_000)
    world.put(A, 1, 2, 3)
    world.report(world.join(3, name="w"), nak={ids(3)[0]: 100_000})
    world.restart(through_file(tmp_path, world.group.saved()), "w")
    other = world.join(9)
    assert got(other) == []
    if returns:
        holder = world.join(0, 1, name="w")
        assert (list(holder.jobs), got(holder), got(other)) == (ids(1), [], [2])
    world.run(LEASE_S - 1)
    assert got(other) == []
    world.run(1)
    assert attempts(other) == ([] if returns else [(1, 2), (2, 2)])
    world.run(100 - LEASE_S)
    assert [(x.message.seq, x.attempt) for x in other.drain().deliveries] == [(3, 2)]


def test_a_member_keeps_its_job_on_a_new_connection_and_at_another_relay() -> None:
    world = World()
    world.put(A, 1, 2)
    moved = world.join(1, 1, name="w")
    assert (list(moved.jobs), got(moved)) == (ids(1), [])
    again = world.join(1, 1, name="w")
    world.leave(moved)
    assert [(x.seq, x.attempts) for x in again.jobs.values()] == [(1, 0)]


@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("noticed", [True, False])
def test_a_member_that_returns_keeps_its_job_however_often(noticed: bool, ordered: bool) -> None:
    world = World(max_attempts=1, ordered=ordered)
    world.put(A, 1, *[2] * ordered)
    member, other = world.join(1, name="w", job_timers=True), world.join(1)
    for _ in range(20):
        before = member
        if noticed:
            world.leave(before)
        world.run(LEASE_S - 1)
        member = world.join(1, 1, name="w", job_timers=True)
        world.report(member, progress=ids(1))
        assert (got(member), got(other), before.replaced) == ([], [], not noticed)
    assert [(x.seq, x.attempts) for x in member.jobs.values()] == [(1, 0)]


@pytest.mark.parametrize(("ack_wait_ms", "wait_s"), [(30_000, LEASE_S), (2000, 2)])
def test_a_member_that_does_not_return_has_failed(ack_wait_ms: int, wait_s: float) -> None:
    world = World(ack_wait_ms=ack_wait_ms)
    world.put(A, 1)
    world.leave(world.join(1, name="w"))
    other = world.join(1, 1, name="not w")
    assert (other.jobs, world.group.wake_at()) == ({}, wait_s)
    world.run(wait_s)
    assert attempts(other) == [(1, 2)]
    assert world.join(1, 1, name="w").jobs == {}


@pytest.mark.parametrize("how", ["drop", "half-open", "restart", "restart, first back"])
@pytest.mark.parametrize("sets_window", [True, False])
def test_what_was_finished_meanwhile_counts_and_what_never_came_has_no_attempt(
    how: str, sets_window: bool
) -> None:
    world = World()
    world.put(A, 1, 2, 3, 4)
    member = world.join(4, name="w")
    if how == "drop":
        world.leave(member)
    elif how != "half-open":
        world.restart(world.group.saved(), "w")
    member = MemberRecord("w")
    if how == "restart, first back":
        world.group.join(member, ids(1), world.now)
    other = world.join(9)
    if how != "restart, first back":
        world.group.join(member, ids(1), world.now)
    for seq in (2, 3):  # the TypeScript client sends a report for each
        world.run()
        world.report(member, ack=ids(seq))
    assert got(other) == []
    if sets_window:
        world.report(member, window=0)
    else:
        world.run(LEASE_S)
    is_marked = "restart" in how and not sets_window  # it may have had more to acknowledge
    assert (attempts(other), list(member.jobs)) == ([(4, 1 + is_marked)], ids(1))
    assert not any(job.attempts for job in other.jobs.values())


@pytest.mark.parametrize(("timeout_s", "wait_s"), [(10, 2.5), (1, 0.5), (600, LEASE_S)])
def test_the_request_of_a_killed_member_is_passed_on_in_time(timeout_s: int, wait_s: float) -> None:
    world = World()
    world.put(A, 1, blob=encode_request("0" * 32, NOW_MS + 1000 * timeout_s, bytes(5000)))
    world.leave(world.join(1, name="w"))
    assert world.group.wake_at() == wait_s


def test_a_replaced_connection_gets_no_jobs() -> None:
    world = World()
    stale = world.join(1, name="w")
    world.join(0, name="w")
    world.report(stale, window=5)
    world.put(A, 1)
    world.run()
    assert (got(stale), got(world.join(1))) == ([], [1])


@pytest.mark.parametrize("job_timers", [True, False])
def test_reconnects_do_not_keep_a_hung_job_from_timing_out(job_timers: bool) -> None:
    world = World(ack_wait_ms=30_000)
    world.put(A, 1)
    member, other = world.join(1, name="w", job_timers=job_timers), world.join(1)
    while not other.jobs and world.now < 100:
        world.leave(member)
        world.run(1)
        member = world.join(1, 1, name="w", job_timers=job_timers)
        world.run(5)
    assert (attempts(other), world.now) == ([(1, 2)], 36)


def test_only_members_with_jobs_are_remembered() -> None:
    world = World(GroupLimits(unacknowledged_max=4, gap_wait_ms=0))
    world.put(A, *range(1, 10))
    for number in range(50):
        world.leave(world.join(1, name=f"w{number}"))
    named = world.group.dispatcher._named
    assert len(named) == 4
    world.report(world.join(0), ack=ids(1))
    assert len(named) == 3
    world.group.reset({}, world.now, NOW_MS)
    assert len(named) == 3
    world.run(LEASE_S)
    assert (named, world.group.wake_at()) == ({}, None)


def test_what_blocks_a_lane_is_reported_until_it_ends() -> None:
    world = World(ordered=True, max_attempts=1)
    world.slots[A] = {1: replace(message(A, 1), blob=None), 2: message(A, 2)}
    member, earlier = world.join(1, name="w"), world.join(0)
    dispatcher = world.group.dispatcher
    world.run(dispatch.PAYLOAD_WAIT_S)
    assert [(x.seq, x.reason) for x in member.drain().blocked] == [(1, "payload")]
    assert (earlier.drain().blocked, member.jobs) == ([], {})
    (job,) = dispatcher.lacking
    world.group.jobs.supply(job, message(A, job.seq), None, world.now)
    world.run()
    world.report(member, nak={job.content_id: 0})
    world.group.dead_lettered(job, world.now, fault="not a writer")
    assert "not a writer" in world.join(0, name="late").drain().blocked[0].detail
    world.run(dispatch.DEAD_LETTER_RETRY_S)
    world.group.dead_lettered(job, world.now, fault="")
    assert dispatcher.blocked == {}


def test_expired_messages_are_counted_once_without_a_member() -> None:
    world = World()
    for _ in range(2):
        world.group.reports.expire([world.head(A, 50)])
    assert (world.group.counts.expired, world.group.merging.finished(A)) == (50, [])
    assert world.join(1).drain().gaps == [Gap(A, 1, 50, "expired")]


def test_a_partners_loss_is_repeated_until_a_member_confirms_it() -> None:
    world, events = World(), [Missed(5, "shipper")]
    dying = world.join(1)
    world.group.dispatcher.tell_missed(events)
    assert dying.drain().missed == world.join(1).drain().missed == events
    world.group.dispatcher.tell_missed([Missed(5, "shipper")])  # it has grown
    world.group.dispatcher.confirm(events)
    again = world.join(1).drain().missed
    assert again == events
    world.group.dispatcher.confirm(again)
    assert not world.join(1).drain().missed


# Progress of peers.


def merge(world: World, ranges: list[tuple[int, int]], *contents: StoredMessage) -> None:
    named = [FinishedMessage(A, each.seq, each.header.content_id) for each in contents]
    slots = {x.seq: [y.header.content_id] for x in named if (y := world.slots[A].get(x.seq))}
    world.group.merging.hear(A, ranges, NOW_MS)
    stored = StoredSlots(slots, Checkpoint(max(slots, default=0)), world.head(A))
    world.group.merging.merge(named, stored, world.now)


def test_a_peer_finishes_only_the_contents_that_it_names() -> None:
    world = World()
    world.put(A, 1, 2, 4, 6)
    world.put(A, 3, blob=b"the peer has not seen this")
    merge(world, [(1, 1), (3, 5)], *(message(A, seq) for seq in (1, 3, 4, 5)))
    assert world.group.merging.wanted(A, [(1, 1), (3, 5)]) == [(3, 3), (5, 5)]
    world.restart(world.group.saved())
    merge(world, [(5, 5)], message(A, 5))
    world.put(A, 5)
    assert got(world.join(9)) == [2, 3, 6]


def test_what_a_peer_has_finished_and_deleted_is_no_loss_here() -> None:
    world = World()
    world.put(A, 5)
    merge(world, [(1, 3)])
    world.group.reports.expire([world.head(A, 4)])
    assert world.group.counts.expired == 1


def test_a_restart_repeats_neither_content_of_a_contested_slot() -> None:
    world = World()
    world.put(A, 1)
    member = world.join(1)
    assert got(member) == [1]
    world.report(member, ack=ids(1))
    world.put(A, 1, blob=b"rival")
    world.run()
    (rival,) = member.jobs
    assert world.group.saved()[A].only == {1: [rival]}
    world.report(member, ack=[rival])
    world.restart(world.group.saved())
    world.group.arrivals.compared([LaneChange(world.head(A), arrived=[Arrival(1, rival)])])
    assert got(world.join(1)) == []


def test_a_nak_counts_that_comes_before_a_new_coordinator_has_read_its_job() -> None:
    world = World()
    world.put(A, 1)
    world.group.join(member := MemberRecord("w"), ids(1), world.now)
    world.group.reader.found([world.head(A)])
    world.report(member, nak=dict.fromkeys(ids(1), 5000), window=1)
    assert ([x.attempts for x in world.group.merging.take_failures()], got(member)) == ([1], [])
    world.run(5.0)
    assert attempts(member) == [(1, 2)]


def test_a_member_that_has_followed_the_group_to_another_relay_has_not_failed() -> None:
    world = World()
    world.put(A, 1)
    world.leave(world.join(1, name="w"))
    world.group.dispatcher.coordinates = False
    world.run(60.0)
    assert (world.group.merging.take_failures(), attempts(world.join(1))) == ([], [(1, 1)])


def test_a_rejected_job_is_not_delivered_again_after_a_restart(tmp_path: Path) -> None:
    world = World()
    world.put(A, 1)
    world.report(world.join(1), reject=ids(1), errors=dict.fromkeys(ids(1), "no such item"))
    world.restart(through_file(tmp_path, world.group.saved()))
    assert got(world.join(1)) == []
    assert [(x.reason, x.error) for x in world.group.dispatcher.dead] == [
        ("reject", "no such item")
    ]
