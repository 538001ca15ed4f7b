"""Records that are delivered and acknowledged together, in the state machine of a group."""

import random

import pytest

from luxrelay.bus.model.groups import LEASE_S
from luxrelay.bus.records.index_sets import bits_of, indexes_of, lowest
from luxrelay.node.core.groups.coordination import frames
from luxrelay.node.core.groups.jobs.dispatch import MemberRecord
from luxrelay.node.core.groups.jobs.records import GroupJob

from .test_packs import got, held_by, join, put_pack, restart
from .test_state import A, World


def pack_id(world, seq=1):
    return world.slots[A][seq].header.content_id


def attempts(member):
    return {each.record: each.attempt for each in member.drain().singles()}


@pytest.mark.parametrize("seed", range(5))
def test_a_set_of_indexes_is_the_same_as_a_number(seed):
    rng = random.Random(seed)
    for indexes in ([], range(7, 300), sorted(rng.sample(range(4096), rng.randint(1, 99)))):
        assert list(indexes_of(bits := bits_of(indexes))) == list(indexes)
        assert list(indexes_of(lowest(bits, 20))) == list(indexes)[:20]


@pytest.mark.parametrize("by_id", [False, True])
def test_only_a_record_that_fails_costs_a_job_of_its_own(by_id, monkeypatch):
    made, post_init = [], GroupJob.__post_init__
    monkeypatch.setattr(GroupJob, "__post_init__", lambda x: made.append(x) or post_init(x))
    world, delivered = World(), []
    ids = put_pack(world, A, 1, 2000)
    member = join(world, 250)
    while member.jobs:
        delivered += (records := attempts(member)).items()
        done = [index for index in records if (index, records[index]) != (700, 1)]
        nak = {} if len(done) == len(records) else {ids[700]: 0}
        if by_id:
            world.report(member, ack=[ids[index] for index in done], nak=nak)
        else:
            world.report(member, ack_records={pack_id(world): bits_of(done)}, nak=nak)
    assert sorted(delivered) == sorted([(700, 2), *((index, 1) for index in range(2000))])
    assert (len(made), world.group.lag([world.head(A)])) == (11, 0)


def test_members_share_a_run_within_their_windows_and_the_limit_of_the_group():
    world = World()
    members = [join(world, window) for window in (3, 100, 512, 512)]
    put_pack(world, A, 1, 2000)
    world.run()
    assert [each.places for each in members] == [3, 100, 461, 460]
    assert sorted(x for each in members for x in got(each)) == [(1, x) for x in range(1024)]
    assert world.group.unacknowledged == 1024


@pytest.mark.parametrize("job_timers", [False, True])
@pytest.mark.parametrize("how", ["timeout", "disconnect"])
def test_each_unfinished_record_of_a_failed_run_has_had_one_attempt(how, job_timers):
    world = World()
    put_pack(world, A, 1, 40)
    member = join(world, 40, name="u", job_timers=job_timers)
    member.drain()
    world.report(member, ack_records={pack_id(world): bits_of(range(10))})
    if how == "disconnect":
        world.leave(member)
    world.run(30 if how == "timeout" else LEASE_S)
    assert got(member) == []
    failed = {job.record: job.attempts for job in world.group.jobs.packs.records()}
    assert failed == dict.fromkeys(range(10, 40), 1)


def test_a_record_that_makes_progress_outlasts_its_run():
    world = World()
    ids = put_pack(world, A, 1, 40)
    member = join(world, 40, job_timers=True)
    world.run(20)
    world.report(member, progress=ids[5:6])
    world.run(10)
    assert (held_by(member), got(member)) == (ids[5:6], [(1, 5)])
    assert set(member.jobs).isdisjoint(ids[:5])


@pytest.mark.parametrize("is_saved", [False, True])
def test_after_a_restart_a_member_keeps_and_finishes_its_part_of_a_run(is_saved):
    world = World()
    ids = put_pack(world, A, 1, 100)
    join(world, 50, name="u")
    restart(world, "u") if is_saved else world.restart({}, "u")
    world.group.join(member := MemberRecord("u"), ids[30:31], world.now)
    acknowledged = {pack_id(world): bits_of(range(30))}
    world.report(member, ack_records=acknowledged, window=1, records=True)
    other = join(world, 100)
    world.report(member, window=1)
    assert (held_by(member), sorted(got(other))) == (ids[30:31], [(1, x) for x in range(31, 100)])


def test_held_records_wait_until_they_are_allowed():
    world = World()
    put_pack(world, A, 1, 100)
    member = join(world, 0)
    pack = world.group.jobs[pack_id(world)].pack
    pack.held = bits_of(range(0, 100, 2))
    world.report(member, window=100)
    assert got(member) == [(1, index) for index in range(1, 100, 2)]
    pack.held = 0
    world.group.jobs.packs.allow(pack, late=1 << 4)
    world.run()
    late = {each.record: each.late for each in member.drain().singles()}
    assert late == {index: index == 4 for index in range(0, 100, 2)}


def test_a_run_passes_between_relays():
    world = World()
    put_pack(world, A, 1, 20)
    sent = frames.OutputFrame(1, join(world, 20).drain(), None)
    assert frames.decode(frames.encode(sent)) == sent
