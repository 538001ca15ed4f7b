"""Leases with several records of a key, in the state machine of a group."""

from dataclasses import replace

import pytest

from luxrelay.bus.model.groups import LEASE_S, LEASE_WINDOW_MAX, WINDOW_MAX, id_of_job
from luxrelay.bus.records.index_sets import bits_of
from luxrelay.bus.records.order import message_order
from luxrelay.node.core.groups.jobs import open_jobs
from luxrelay.node.core.groups.jobs.records import MemberRecord
from luxrelay.node.core.groups.lanes import pace
from luxrelay.node.core.groups.values import GroupPage, JobMetadata, MessageKeys

from . import test_state
from .test_packs import erase, join, put_pack, restart
from .test_state import A, World


@pytest.fixture(name="world")
def keyed_world(monkeypatch):
    """A group ordered by key, whose `put_keys` stores a pack with one record for each letter."""
    world, metadata = World(by_key=True, max_attempts=2), {}
    monkeypatch.setattr(test_state, "GroupPage", lambda *x: GroupPage(*x, metadata=metadata))
    run = world.run

    def put_keys(seq, letters):
        ids = put_pack(world, A, seq, len(letters))
        header = world.slots[A][seq].header
        keys = {index: each.encode() for index, each in enumerate(letters)}
        found = MessageKeys(message_order(header), keys)
        metadata[header.content_id] = JobMetadata(None, keys=found)
        return ids

    def run_without_peers(seconds=0.0):
        world.group.jobs.key_order.peers_asked_at = float("inf")
        run(seconds)

    world.put_keys, world.run = put_keys, run_without_peers
    return world


def chaining(world, window=100, chained=100, **more):
    member = join(world, 0, **more)
    world.report(member, window=window, chained=chained)
    return member


def leases(member):
    return [(x.message.seq, list(x.indexes), x.chained_by) for x in member.drain().deliveries]


def attempts(member):
    return [(each.record, each.attempt) for each in member.drain().singles()]


def records(world, indexes, seq=1):
    return {world.slots[A][seq].header.content_id: bits_of(indexes)}


def test_only_a_member_that_asks_for_chains_gets_a_second_record_of_a_key(world):
    ids = world.put_keys(1, "abab")
    member = join(world, 100)
    assert leases(member) == [(1, [0], ""), (1, [1], "")]
    world.report(member, ack=ids[:1])
    assert leases(member) == [(1, [2], "")]


@pytest.mark.parametrize(
    ("window", "chained", "indexes"),
    [(100, 100, range(7)), (100, 2, [0, 1, 2, 3, 6]), (4, 100, [0, 1, 2, 6])],
)
def test_a_lease_has_the_first_record_of_each_key_and_then_what_fits(
    world, window, chained, indexes
):
    world.put_keys(1, "abababc")
    assert leases(chaining(world, window, chained)) == [(1, list(indexes), "key")]


def test_a_key_goes_on_only_when_its_whole_chain_has_ended(world):
    world.put_keys(1, "aab")
    world.put_keys(2, "abab")
    member, other = chaining(world), chaining(world)
    member.drain()
    world.report(member, ack_records=records(world, [0, 2]))
    assert (leases(member), leases(other)) == ([], [(2, [1, 3], "key")])
    world.report(member, ack_records=records(world, [1]))
    assert leases(member) == [(2, [0, 2], "key")]


@pytest.mark.parametrize("is_released_late", [False, True])
def test_after_a_failure_the_rest_of_a_chain_waits_for_the_retry(world, is_released_late):
    ids = world.put_keys(1, "aaaa")
    member, other = chaining(world), chaining(world)
    rest = records(world, [2, 3])
    failure = {"ack": ids[:1], "nak": {ids[1]: 1000}, "window": 0}
    world.report(member, **failure, release_records={} if is_released_late else rest)
    assert [each.record for each in world.group.merging.take_failures()] == [None, 1]
    if is_released_late:
        world.run(2)
        assert leases(other) == []
        world.report(member, release_records=rest)
    world.run(1)
    assert attempts(other) == [(1, 2)]
    world.report(other, ack=ids[1:2])
    assert attempts(other) == [(2, 1), (3, 1)]


@pytest.mark.parametrize("how", ["timeout", "disconnect"])
@pytest.mark.parametrize("restarts", [False, True])
def test_the_records_of_a_lost_chain_run_again_one_by_one_and_marked(world, how, restarts):
    ids = world.put_keys(1, "aaa")
    member = chaining(world, name="u", job_timers=True)
    if how == "disconnect":
        world.leave(member)
    world.run(30 if how == "timeout" else LEASE_S)
    if restarts:
        restart(world)
    other = chaining(world)
    for index, each in enumerate(ids):
        assert attempts(other) == [(index, 2)]
        world.report(other, ack=[each])


def test_a_timeout_makes_no_dead_letter_of_a_record_that_waited_behind_another():
    world = World(ordered=True, max_attempts=1)
    ids = put_pack(world, A, 1, 3)
    member = chaining(world, job_timers=True)
    assert leases(member) == [(1, [0, 1, 2], "all")]
    world.run(30)
    (dead,) = world.group.dispatcher.dead
    assert dead.content_id == ids[0]
    world.group.dead_lettered(dead, world.now, fault="")
    world.report(member, window=9)
    assert attempts(member) == [(1, 2)]


def test_an_ordered_lane_waits_for_the_end_of_its_lease():
    world = World(ordered=True)
    put_pack(world, A, 1, 5)
    put_pack(world, A, 2, 2)
    member = chaining(world, chained=2)
    for seq, indexes in [(1, [0, 1, 2]), (1, [3, 4]), (2, [0, 1])]:
        assert leases(member) == [(seq, indexes, "all")]
        world.report(member, ack_records=records(world, indexes[:1], seq))
        assert leases(member) == []
        world.report(member, ack_records=records(world, indexes[1:], seq))
    assert world.group.lag([world.head(A)]) == 0


def test_the_keys_that_a_lease_frees_stay_together(world):
    for seq in (1, 2, 3):
        world.put_keys(seq, "abcdef" * 2)
    members = [join(world, 0) for _ in range(3)]
    for each in members:
        each.window = each.chained = 100
    world.run()
    for seq in (1, 2, 3):
        for each in members:
            ((found, indexes, _),) = leases(each)
            assert (found, len(indexes)) == (seq, 4)
            world.report(each, ack_records=records(world, indexes, seq))


def fast_members(world, count, chained=LEASE_WINDOW_MAX):
    world.limits = replace(world.limits, unacknowledged_max=2 * LEASE_WINDOW_MAX)
    world.restart({})
    return [chaining(world, LEASE_WINDOW_MAX, chained) for _ in range(count)]


def sizes(member):
    return [(seq, len(indexes)) for seq, indexes, _ in leases(member)]


def keys_from(first, count):
    return [str(each) for each in range(first, first + count)]


@pytest.mark.parametrize(
    ("chained", "expected"),
    [(LEASE_WINDOW_MAX, [[], [], [(1, 900)]]), (LEASE_WINDOW_MAX - 1, [[(1, 300)]] * 3)],
)
def test_only_a_fast_member_gets_all_keys_of_a_pack(world, chained, expected):
    members = fast_members(world, 3, chained)
    world.put_keys(1, keys_from(0, 90) * 10)
    world.run()
    assert sorted(map(sizes, members)) == expected


def test_a_pack_waits_until_a_fast_member_has_room_for_all_of_it(world):
    one, other = fast_members(world, 2)
    for seq in (1, 2, 3):
        world.put_keys(seq, keys_from(1200 * seq, 1200))
    world.run()
    world.run()  # one turn opens only two of them
    assert (sizes(one), sizes(other)) == ([(1, 1200)], [(2, 1200)])
    world.report(other, ack_records=records(world, range(400), 2))
    assert (sizes(one), sizes(other)) == ([], [(3, 1200)])


def test_a_record_that_has_waited_for_its_key_follows_its_pack(world):
    one, other = fast_members(world, 2)
    world.put_keys(1, keys_from(0, 100))
    world.put_keys(2, keys_from(99, 100))
    world.run()
    assert (sizes(one), sizes(other)) == ([(1, 100)], [(2, 99)])
    world.report(one, ack_records=records(world, range(100)))
    assert (leases(one), leases(other)) == ([], [(2, [0], "")])


def test_jobs_that_hang_keep_no_pack_from_a_fast_member(world):
    members = fast_members(world, 2)
    for seq in (1, 2):
        world.put_keys(seq, keys_from(1000 * seq, WINDOW_MAX))
    world.put_keys(3, keys_from(3000, 2000))
    world.run()
    assert sum(each.places for each in members) == 2 * WINDOW_MAX + 2000


def test_what_a_member_gives_back_on_becoming_slow_goes_to_another(world):
    members = fast_members(world, 3)
    world.put_keys(1, keys_from(0, 90))
    world.run()
    assert sizes(members[0]) == [(1, 90)]
    world.report(members[0], release_records=records(world, range(1, 90)), window=1, chained=0)
    assert sizes(members[1]) == [(1, 89)]
    world.report(members[1], release_records=records(world, range(2, 90)), window=1, chained=0)
    assert sizes(members[2]) == [(1, 88)]


@pytest.mark.parametrize("reconnects", [False, True])
@pytest.mark.parametrize("what", ["record", "pack"])
@pytest.mark.parametrize("order", ["key", "sender"])
def test_a_running_job_that_is_erased_keeps_its_key(world, order, what, reconnects):
    if order == "key":
        world.put_keys(1, "aa")
        world.put_keys(2, "aa")
    else:
        world = World(ordered=True)
        put_pack(world, A, 1, 2)
        put_pack(world, A, 2, 2)
    pack_id = world.slots[A][1].header.content_id
    member, other = join(world, 1, name="u"), join(world, 1)
    if what == "record":
        erase(world, A, 1, 0)
    else:
        world.group.jobs.close_erased(world.group.jobs[pack_id], world.now)
    if reconnects:
        member = join(world, 0, [id_of_job(pack_id, 0)], name="u")
    world.report(member, window=0)
    assert leases(other) == []
    world.report(member, ack=[id_of_job(pack_id, 0)])
    assert leases(other) == [(1, [1], "") if what == "record" else (2, [0], "")]


def test_a_running_message_that_is_erased_keeps_its_lane_over_a_reconnect():
    world = World(ordered=True)
    world.put(A, 1, 2)
    world.join(1, name="u")
    other = world.join(1)
    (first,) = test_state.ids(1)
    world.group.jobs.close_erased(world.group.jobs[first], world.now)
    member = world.join(0, 1, name="u")
    assert leases(other) == []
    world.report(member, nak={first: 0})
    assert test_state.got(other) == [2]


def test_an_acknowledgement_that_is_forgotten_before_its_job_is_read_still_marks_it(monkeypatch):
    monkeypatch.setattr(open_jobs, "FINISHED_MAX", 2)
    world = World()
    ids = put_pack(world, A, 1, 4)
    world.restart({})
    world.group.join(member := MemberRecord(), (), world.now)
    world.report(member, ack=ids[:3])
    assert attempts(join(world, 9)) == [(0, 2), (3, 1)]


@pytest.mark.parametrize("is_fast", [False, True])
def test_reading_pauses_only_while_the_waiting_jobs_end_quickly(world, monkeypatch, is_fast):
    monkeypatch.setattr(pace, "FULL_BYTES", 1)
    monkeypatch.setattr(pace, "RENEWING_RECORDS", 2)
    world.put_keys(1, "a" * 9)
    member = chaining(world)
    member.drain()
    world.put_keys(2, "bc")
    world.run(pace.PAUSE_S / 2)
    world.report(member, ack_records=records(world, range(1 + is_fast)))
    assert leases(member) == []
    world.run(pace.PAUSE_S / 2)
    assert bool(leases(member)) != is_fast


def test_a_job_that_is_erased_before_its_member_returns_still_gets_a_lease():
    world = World(ordered=True)
    world.put(A, 1, 2)
    world.join(0)
    (first,) = test_state.ids(1)
    world.group.jobs.close_erased(world.group.jobs[first], world.now)
    assert list(world.join(0, 1, name="u").jobs) == [first]
