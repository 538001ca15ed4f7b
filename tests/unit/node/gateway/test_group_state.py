"""The state machine of a consumer group, against a store in memory."""

from __future__ import annotations

import random
from dataclasses import replace
from functools import cache
from pathlib import Path

import pytest

from luxrelay._model.groups import Report
from luxrelay._relay.groups import dispatch, file, progress, state
from luxrelay._relay.groups.dispatch import Member
from luxrelay._relay.groups.file import GroupFile, SavedGroup, read_group
from luxrelay._relay.groups.progress import LaneProgress
from luxrelay._relay.groups.state import Group, GroupLimits
from luxrelay._relay.groups.values import (
    Checkpoint,
    Counts,
    GroupRecord,
    GroupSettings,
    Page,
    SavedLane,
)
from luxrelay.bus import MsgHeader, NamespaceId, SigningKey, sha3_commitment
from luxrelay.bus.answers import Gap
from luxrelay.store import StoredMessage

A, B = NamespaceId(b"a" * 20), NamespaceId(b"b" * 20)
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


class World:
    """A group, its store and its clock."""

    def __init__(self, limits: GroupLimits | None = None, **settings: object) -> None:
        self.settings = replace(GroupSettings(dead_letters="/dead"), **settings)  # type: ignore[arg-type]
        self.limits = limits or GroupLimits(gap_wait_ms=0)
        self.slots: dict[NamespaceId, dict[int, StoredMessage]] = {}
        self.floors: dict[NamespaceId, int] = {}
        self.now, self.catching_up = 0.0, False
        self.gaps: list[Gap] = []
        self.restart({})

    def restart(self, lanes: dict[NamespaceId, SavedLane], members: int = 0) -> None:
        self.group = Group(self.settings, self.limits, lanes, Counts(members=members), self.now)

    def put(self, lane: NamespaceId, *seqs: int, blob: bytes = b"x") -> None:
        for seq in seqs:
            stored = self.slots.setdefault(lane, {})[seq] = message(lane, seq, blob)
            self.group.note(lane, [(seq, stored.header.content_id)])

    def join(self, window: int) -> Member:
        member = self.group.join()
        self.group.found({lane: max(slots) for lane, slots in self.slots.items() if slots})
        self.report(member, window=window)
        return member

    def report(self, member: Member, **report: object) -> None:
        self.group.report(member, Report(**report), self.now)  # type: ignore[arg-type]
        self.run()

    def leave(self, member: Member) -> None:
        self.group.dispatcher.leave(member, self.now)
        self.run()

    def run(self, seconds: float = 0.0) -> None:
        group = self.group
        self.now += seconds
        group.wake(self.now)
        group.dispatch(self.now)
        while reads := group.next_reads():
            read, now_ms = reads[0], NOW_MS + round(1000 * self.now)
            slots = sorted(self.slots[read.namespace_id].items())
            found = [x for seq, x in slots if read.after < seq <= (read.to or seq)]
            limit = min(read.limit or group.room, group.room)
            page = Page(found[:limit], self.floors.get(read.namespace_id, 0), len(found) > limit)
            self.gaps += group.page(read, page, self.now, now_ms, catching_up=self.catching_up)
            group.forget_idle_lanes()
            group.dispatch(self.now)


def got(member: Member) -> list[int]:
    return [each.message.seq for each in member.drain().deliveries]


@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("seed", range(6))
def test_whatever_happens_every_stored_message_is_finished(seed: int, ordered: bool) -> None:
    """Messages come out of order and are displaced; members fail; the relay restarts."""
    rng = random.Random(seed)
    world = World(GroupLimits(unacknowledged_max=12, gap_wait_ms=0), ordered=ordered)
    unsent = [(lane, seq) for seq in range(1, 41) for lane in (A, B)]
    members: list[Member] = []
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
            world.group.dead_lettered(job, world.now, stored=True)

    for turn in range(900):
        members += [world.join(3) for _ in range(3 - len(members))]
        step(rng.random() if turn < 500 else 0.6 if unsent else 0.0)
        held = [job for member in members for job in member.jobs.values()]
        assert len(held) == len({job.content_id for job in held}) <= 12
        assert not ordered or len(held) == len({job.message.namespace_id for job in held})

    stored = {x.header.content_id for slots in world.slots.values() for x in slots.values()}
    assert len(stored) == 80
    assert stored <= finished
    assert [world.group.backlog(lane, 0, 40) for lane in (A, B)] == [0, 0]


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
    world.group.dead_lettered(job, world.now, stored=False)
    assert world.group.saved()[A].unfinished == [(1, 1)]
    world.run(dispatch.DEAD_LETTER_RETRY_S)
    world.group.dead_lettered(job, world.now, stored=True)
    assert (world.group.saved()[A].unfinished, world.group.counts.dead_lettered) == ([], 1)


def test_after_a_restart_deliveries_wait_for_the_acknowledgements_of_the_others() -> None:
    world = World()
    world.put(A, 1, 2)
    world.restart({}, members=3)
    first, second = world.join(5), world.group.join()
    world.report(second, ack=[message(A, 1).header.content_id])
    assert got(first) == []
    world.run(state.REJOIN_S)
    assert got(first) == [2]


@pytest.mark.parametrize(("catching_up", "wait_s"), [(False, 3), (True, 120)])
def test_an_ordered_group_waits_for_a_missing_message(catching_up: bool, wait_s: int) -> None:
    world = World(GroupLimits(gap_wait_ms=3000), ordered=True)
    world.catching_up = catching_up
    world.put(A, 2)
    member = world.join(1)
    world.run(wait_s - 1)
    assert (got(member), world.gaps) == ([], [])
    world.run(1)
    assert (got(member), world.gaps) == ([2], [Gap(A, 1, 1, "missing")])
    world.put(A, 1)
    world.report(member, ack=list(member.jobs))
    assert [(each.message.seq, each.late) for each in member.drain().deliveries] == [(1, True)]


def test_what_leaves_the_store_unfinished_is_reported() -> None:
    world = World()
    world.put(A, 1, 3)
    member = world.join(2)
    failed = message(A, 3).header.content_id
    world.report(member, nak={failed: 60_000})
    assert world.group.expirable() == ([A], [failed])
    gaps = world.group.expire({A: 3}, [failed], world.now)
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


def test_large_payloads_are_not_kept() -> None:
    world = World()
    world.put(A, 1, blob=bytes(state.INLINE_BYTES_MAX + 1))
    assert [each.message.blob for each in world.join(1).drain().deliveries] == [None]


def test_limits_repeat_messages_and_skip_none(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(progress, "RANGES_MAX", 2)
    monkeypatch.setattr(state, "FINISHED_MAX", 1)
    lane = LaneProgress(A, Checkpoint(9))
    lane.reopen([(1, 1), (3, 3), (5, 5)])
    assert lane.unread == [(1, 3), (5, 5)]
    world = World(GroupLimits(lanes_max=1, gap_wait_ms=0))
    member = world.join(9)
    for name, seqs, expected in ((A, [1], [1]), (B, [1], [1]), (A, [2], [1, 2])):
        world.put(name, *seqs)
        world.run()
        assert got(member) == expected
        world.report(member, ack=list(member.jobs))
        assert list(world.group.saved()) == [name]
    world.put(A, 4, 6, 8)
    world.run()
    world.report(member, ack=list(member.jobs))
    assert (got(member), world.group.saved()[A].unfinished) == ([4, 6, 8], [(3, 5), (7, 7)])
    world.put(A, 3)
    world.run()
    assert got(member) == [3]


def test_a_torn_file_gives_an_earlier_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(file, "_LOG_BYTES_MIN", 700)
    record = GroupRecord(topic="/t", name="g", owner="", settings=GroupSettings(), created_ms=1)

    def at(seq: int) -> SavedGroup:
        lanes = {A: SavedLane(Checkpoint(seq, b"c" * 32, 5), [(1, 1)], {1: 2})}
        return SavedGroup(record=record, store_id="s", checked_ms=1, counts=Counts(), lanes=lanes)

    log = GroupFile(tmp_path, "/t", "g")
    log.replace(at(seq := 1))
    while not log.needs_snapshot:
        log.append(at(seq := seq + 1))
    assert (seq, read_group(log.path)) == (4, at(4))
    whole = log.path.read_bytes()
    log.path.write_bytes(whole[:-9])
    assert read_group(log.path) == at(3)
    log.path.write_bytes(whole.replace(b'[3, "', b'[9, "'))
    assert read_group(log.path) == at(2)
