"""Whom a new coordinator waits for, and what the leases that members bring along hold back."""

import pytest

from luxrelay.bus.model.groups import LEASE_S
from luxrelay.client.core.requests.envelopes import encode_request
from luxrelay.node.core.groups.jobs import dispatch
from luxrelay.node.core.groups.leases.awaited import FORGOTTEN_S, AwaitedMembers
from luxrelay.node.core.groups.leases.stale import CONFIRMED_S

from .test_state import NOW_MS, A, B, World, attempts, got, ids


def taken_over(*holders, **settings):
    world = World(**settings)
    world.put(A, 1, 2)
    world.restart({}, *holders)
    return world


def test_a_new_member_does_not_stand_in_for_one_that_may_run_a_job():
    world = taken_over("w")
    new = world.join(9, name="new")
    world.run(LEASE_S - 1)
    assert got(new) == []
    back = world.join(0, 1, name="w")
    assert (attempts(new), list(back.jobs)) == ([(2, 1)], ids(1))


def test_the_jobs_of_a_member_that_never_returns_are_marked():
    world = taken_over("w")
    new = world.join(9, name="new")
    assert world.group.wake_at() == LEASE_S
    world.run(LEASE_S)
    assert attempts(new) == [(1, 2), (2, 2)]


def test_nobody_is_awaited_long_after_the_last_word():
    world = taken_over("w")
    world.run(FORGOTTEN_S)
    assert got(world.join(9, name="new")) == [1, 2]


def test_a_request_waits_only_for_a_part_of_its_time():
    world = taken_over("w")
    world.put(B, 1, blob=encode_request("0" * 32, NOW_MS + 8000, b""))
    world.join(9, name="new")
    assert world.group.wake_at() == 2


def test_the_members_of_a_relay_that_sends_no_names_count_also_after_it_has_stopped():
    awaited = AwaitedMembers()
    for now, connected in enumerate([3, 1, 0]):
        awaited.hear(b"old", [], connected, now)
    assert awaited.are_missing(["u", "v"])
    assert not awaited.are_missing(["u", "v", "w"])


def test_a_relay_that_has_lost_its_members_does_not_overrule_the_one_that_has_them():
    awaited = AwaitedMembers()
    awaited.hear(b"before", ["u", "v"], 2, 0)
    awaited.hear(b"now", ["v", "w"], 2, 1)
    awaited.hear(b"before", [], 0, 2)
    assert awaited.names == ["v", "w"]
    awaited.hear(b"now", ["w"], 0, 3)
    assert awaited.names == ["w"]


@pytest.mark.parametrize(("end", "wait_s"), [("timeout", 30), ("leave", LEASE_S)])
def test_a_bare_lease_holds_its_lane_until_it_ends_like_any_other(end, wait_s):
    world = taken_over(ordered=True)
    holder = world.join(0, 2, name="w", job_timers=True)
    other = world.join(9)
    (lease,) = world.group.unplaced_leases()
    lease.key = A
    world.put(B, 1)
    if end == "leave":
        world.leave(holder)
    world.run(wait_s - 1)
    assert [each.message.namespace_id for each in other.drain().deliveries] == [B]
    world.report(other, ack=list(other.jobs))
    world.run(1)
    assert attempts(other) == [(1, 1)]
    world.report(other, ack=ids(1))
    assert attempts(other) == [(2, 2)]


def test_what_a_member_has_done_before_a_reset_that_it_missed_does_not_count():
    world = taken_over("w")
    world.group.reset({}, world.now, NOW_MS)
    world.group.join(member := dispatch.MemberRecord("w"), ids(2), world.now)
    world.group.reader.found([world.head(A)])
    world.report(member, ack=ids(1), window=9)
    assert attempts(member) == [(1, 2)]
    world.report(member, ack=ids(2))
    assert attempts(member) == [(2, 2)]


def test_a_member_is_stale_until_its_last_job_from_before_a_reset_is_confirmed():
    world = World()
    world.put(A, 1)
    busy, _ = world.join(1, name="busy"), world.join(1, name="idle")
    world.group.reset({}, world.now, NOW_MS)

    def stale_after(seconds):
        world.run(seconds)
        return world.group.stale.names(world.group.dispatcher.holders(), world.now)

    assert (stale_after(0), stale_after(CONFIRMED_S)) == ({"busy", "idle"}, {"busy"})
    world.report(busy, ack=ids(1))
    assert (stale_after(0), stale_after(CONFIRMED_S)) == ({"busy"}, set())


def test_bare_leases_have_a_limit(monkeypatch):
    monkeypatch.setattr(dispatch, "BARE_MAX", 2)
    assert list(World().join(0, 1, 2, 3).jobs) == ids(1, 2)
