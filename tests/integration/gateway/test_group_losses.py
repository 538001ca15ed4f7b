"""Jobs that one relay has deleted and another has, and losses of a time that a relay has missed.

The tests carry the frames between two relays.
"""

import time
from contextlib import closing

import pytest
import trio
from plain_stream import Subscribe, subscribe

from luxrelay.bus.records.envelope import MessageEnvelope, wrap
from luxrelay.client import LaneSigner, Live, Message, Missed, RelayClient
from luxrelay.client.core.subscriptions.place import Place
from luxrelay.node.core.groups.losses import loss_reports
from luxrelay.node.core.groups.peers import exchange
from luxrelay.node.core.groups.peers.absence import ASKING_S, Absence
from luxrelay.node.core.groups.peers.exchange import Frame
from luxrelay.node.core.groups.runner import GroupRunner
from luxrelay.node.core.subscriptions import horizon

from .conftest import PARENT, TOPIC, TTL_MS, now_ms
from .end_users import BrowserSocket
from .test_group_lanes import copy, sender, works

__all__ = ["works"]


def sent(frame):
    return exchange.decode(exchange.encode(frame))


@pytest.fixture
def pair(works, monkeypatch):
    """A relay with a small quota has evicted the first of its jobs, and its peer has them all."""
    small, large = works("small", namespace_quota_bytes=20_000), works("large")
    small.check_losses = GroupRunner._check_losses
    monkeypatch.setattr(GroupRunner, "_check_losses", lambda _: None)
    small.group._state._has_peers = small.group._state.reports._has_peers = lambda: True
    one = sender()
    for _ in range(5):
        copy(large, small.send(one, bytes(6000)))
    small.checked()
    return small, large


def ask(small, large=None):
    """Make one check of the losses, and have the peer answer."""
    small.stand.on_loop(lambda: small.check_losses(small.group))
    if large is not None:
        lanes = [small.group.progress.offer(each, ()) for each in small.lanes()]
        (offer,) = sent(Frame([small.group.offer()._replace(lanes=lanes)])).groups
        (answer,) = sent(Frame([large.on_loop(large.stand.relay.groups.merge, offer)])).groups
        small.on_loop(small.group.progress.merge_deleted, answer.lanes)


def test_jobs_that_a_peer_has_are_not_lost_also_after_a_restart(pair):
    small, large = pair
    small.stand.stop()
    small.start()
    for _ in range(3):
        ask(small, large)
    assert (small.group.lacks_jobs, large.stand.on_loop(lambda: large.group.keeps_jobs)) == (
        True,
        True,
    )
    large.work(5)
    small.on_loop(
        small.group.progress.merge, [large.group.progress.offer(x, ()) for x in large.lanes()]
    )
    for _ in range(3):
        ask(small, large)
    assert (small.group.lacks_jobs, small.status().expired) == (False, 0)


def test_they_are_lost_once_no_peer_has_them(pair):
    small, large = pair
    for _ in range(3):
        ask(small, large)
    evicted = small.stand.store.head(small.lanes()[0]).floor
    assert (evicted > 0, small.status().expired) == (True, 0)
    for _ in range(4):
        ask(small)
    assert (small.group.lacks_jobs, small.status().expired) == (False, evicted)
    small.work(5 - evicted)
    assert [(x.first, x.last, x.reason) for x in small.gaps] == [(1, evicted, "evicted")]


def seq_of(job):
    return job["header"]["seq"]


def hold(small, large):
    """Have a member of an ordered group wait at the small relay, for jobs that the peer has."""
    socket = small.socket(1, ordered=True)
    small.eventually(lambda: small.group._state.jobs)
    for _ in range(3):
        ask(small, large)
    socket.send(type="report", id=1, sync=True)
    assert {each["type"] for each in socket.until("saved")} == {"saved"}
    return socket, small.stand.store.head(small.lanes()[0]).floor


def test_an_ordered_lane_waits_until_a_peer_has_run_its_deleted_jobs(pair):
    small, large = pair
    socket, evicted = hold(small, large)
    large.take(large.socket(1), evicted)
    large.eventually(lambda: large.status().lag == 5 - evicted)
    offers = [large.group.progress.offer(x, ()) for x in large.lanes()]
    small.on_loop(small.group.progress.merge, offers)
    ask(small, large)
    (job,) = small.take(socket, 1)
    assert (seq_of(job), job.get("late", False), small.gaps) == (evicted + 1, False, [])


def test_an_ordered_lane_goes_on_after_the_gap_once_no_peer_has_them(pair):
    small, large = pair
    socket, evicted = hold(small, large)
    for _ in range(4):
        ask(small)
    assert seq_of(*small.take(socket, 1)) == evicted + 1
    assert [(x.first, x.last, x.reason) for x in small.gaps] == [(1, evicted, "evicted")]


def test_a_peer_that_takes_over_too_late_marks_the_earlier_jobs(pair, monkeypatch):
    small, large = pair
    socket, evicted = hold(small, large)
    monkeypatch.setattr(loss_reports, "HOLD_S", 0.0)
    ask(small, large)
    small.take(socket, 5 - evicted)
    assert [(x.first, x.last, x.reason) for x in small.gaps] == [(1, evicted, "missing")]
    small.eventually(lambda: small.status().lag == 0)
    (name,) = small.lanes()
    contents, _ = small.on_loop(small.group.progress.contents, name, [(1, 5)], 10)
    large.on_loop(large.group.progress.merge, [small.group.progress.offer(name, contents)])
    jobs = large.take(large.socket(1, ordered=True), evicted)
    assert [(seq_of(x), x.get("late")) for x in jobs] == [(n + 1, True) for n in range(evicted)]
    assert small.status().expired == 0


def test_a_copy_that_was_read_ahead_makes_no_earlier_job_late(works):
    relay, with_id = works(), wrap(b"once", MessageEnvelope(id="17"))
    relay.send(sender(), with_id, b"second", b"third", with_id, b"fifth")
    jobs = relay.take(relay.socket(1, ordered=True), 4)
    assert [(seq_of(x), x.get("late", False)) for x in jobs] == [(n, False) for n in (1, 2, 3, 5)]


def cut_off(relay):
    absence = Absence(relay.stand.store, b"peer", now_ms)
    for silent_s, now in (0.0, 0.0), (float("inf"), ASKING_S + 1):
        absence.look(silent_s, now)
    relay.on_loop(absence.save, now)
    return absence


def restart(relay):
    relay.stand.stop()
    relay.start()


def meet(asking, absence, answering, now):
    """Have a relay ask what it has missed, and the peer send that."""
    theirs = Absence(answering.stand.store, b"asking", now_ms)

    async def question(frame):
        return sent(Frame(marks=await theirs.answer(sent(frame).missed_ms)))

    async def losses(frame):
        offer = absence.believed(sent(frame).groups[0], now)
        await trio.to_thread.run_sync(asking.on_loop, asking.stand.relay.groups.merge, offer)

    absence.look(0.0, now)
    asking.on_loop(absence.send, (), question, now)
    answering.on_loop(theirs.send, [answering.group], losses, now)


@pytest.mark.parametrize("restarts", [False, True])
def test_a_relay_that_was_away_reports_what_expired_meanwhile_and_nothing_else(works, restarts):
    away, peer = works("away", cold_store_ttl_ms=10 * TTL_MS), works("peer")
    copy(away, peer.send(sender(), b"both have it"))
    away.clock[0] += 10_000
    absence = cut_off(away)
    away.clock[0] += 10_000
    peer.send(sender(), b"missed", b"missed")
    peer.pass_time(TTL_MS + 1000)
    assert peer.status().expired == 3
    if restarts:
        away.send(sender(), b"while cut off")
        restart(away)
        restart(peer)
        absence = Absence(away.stand.store, b"peer", now_ms)

    for now in (ASKING_S + 10, ASKING_S + 20):
        meet(away, absence, peer, now)
    assert (away.status().expired, away.stand.store.forgotten_ms(PARENT)) == (2, now_ms() + 1)
    assert away.work(1 + restarts)[0] == b"both have it"
    assert [(x.first, x.last, x.reason) for x in away.gaps] == [(1, 2, "expired")]
    restart(away)
    assert away.stand.store.forgotten_ms(PARENT) == now_ms() + 1


def test_a_loss_waits_for_a_worker_over_restarts_and_is_reported_once(works):
    relay = works("alone")
    relay.send(sender(), b"lost", b"lost")
    relay.pass_time(TTL_MS + 1000)
    for payload in (b"first", b"second"):
        restart(relay)
        restart(relay)
        relay.send(sender(), payload)
        assert relay.work(1) == [payload]
        assert [(x.first, x.last, x.reason) for x in relay.gaps] == [(1, 2, "expired")]


def test_a_loss_is_not_repeated_by_a_restart_before_its_jobs_are_deleted(works, monkeypatch):
    relay, one = works("alone"), sender()
    relay.send(one, b"handled")
    assert relay.work(1) == [b"handled"]
    relay.send(one, b"lost", b"lost")
    relay.checked()
    monkeypatch.setattr(type(relay.stand.store), "expire", lambda *_, **__: 0)
    relay.clock[0] += TTL_MS + 1000
    for payload in (b"first", b"second"):
        relay.send(sender(), payload)
        assert relay.work(1) == [payload]
        assert ([(x.first, x.last) for x in relay.gaps], relay.status().expired) == ([(2, 3)], 2)
        restart(relay)


def test_a_loss_waits_for_a_worker_over_a_reset_and_a_restart(works):
    relay = works("alone")
    relay.send(sender(), b"lost", b"lost")
    relay.pass_time(TTL_MS + 1000)
    relay.on_loop(relay.stand.relay.groups.reset, TOPIC, "billing", "earliest")
    restart(relay)
    relay.send(sender(), b"next")
    assert relay.work(1) == [b"next"]
    assert [(x.first, x.last, x.reason) for x in relay.gaps] == [(1, 2, "expired")]


@pytest.mark.parametrize("restarts", [False, True])
def test_a_gap_is_repeated_until_a_worker_confirms_it(works, eventually, restarts):
    relay = works("alone")
    relay.send(sender(), b"lost", b"lost")
    relay.pass_time(TTL_MS + 1000)
    with closing(BrowserSocket(relay.stand.address, relay.token)) as dying:
        dying.send(type="join", topic=TOPIC, group="billing")
        assert dying.until("gap")[-1]["type"] == "gap"
        dying.send(type="report", gaps=0, id=1, sync=True)  # as if it had crossed the gap
        dying.until("saved")
    if restarts:
        restart(relay)

    def fail(event):
        raise LookupError(event.first, event.last)

    def a_failing_worker_confirms():
        with pytest.raises(LookupError, match="1, 2"):
            relay.subscriber(group="billing", on_event=fail).receive(60)
        eventually(lambda: not relay.group.members)
        return not relay.group._state.reports.unsent_losses()

    eventually(a_failing_worker_confirms)  # its abrupt end may overtake its report
    relay.send(sender(), b"next")
    assert (relay.work(1), relay.gaps) == ([b"next"], [])


def pass_on_confirmations(source, target):
    offer = source.group.offer()._replace(told=sorted(source.group.told))
    target.on_loop(target.stand.relay.groups.merge, *sent(Frame([offer])).groups)
    target.checked()


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("found_first", [False, True])
def test_a_relay_that_takes_over_repeats_no_confirmed_loss(works, found_first, restarts):
    first, one = works("first", cold_store_ttl_ms=TTL_MS // 2), sender()
    second = works("second")
    copy(second, first.send(one, b"lost", b"lost"))
    second.send(one, b"lost only there")
    first.pass_time(TTL_MS // 2 + 1000)
    first.send(sender(), b"next")
    first.work(1)
    assert [(x.first, x.last) for x in first.gaps] == [(1, 2)]

    if not found_first:
        pass_on_confirmations(first, second)
    second.pass_time(TTL_MS)
    if found_first:
        pass_on_confirmations(first, second)
    if restarts:
        restart(second)
    second.send(sender(), b"next")
    second.work(1)
    assert ([(x.first, x.last) for x in second.gaps], second.status().expired) == ([(3, 3)], 3)


def test_a_confirmation_does_not_cover_sequences_that_are_used_again(works):
    relay, one = works(), sender()
    for _ in range(2):
        relay.send(LaneSigner(one._key, PARENT), b"lost")
        relay.pass_time(TTL_MS + 1000)
        relay.send(sender(), b"next")
        relay.work(1)
    assert [(x.first, x.last) for x in relay.gaps] == [(1, 1), (1, 1)]


@pytest.mark.parametrize("lost", [2, 3, 4])
def test_a_peers_old_confirmation_hides_no_second_loss_of_the_same_sequences(works, lost):
    relay, away, one = works("relay"), works("away"), sender()
    copy(away, relay.send(LaneSigner(one._key, PARENT), *[b"lost"] * 3))
    relay.pass_time(TTL_MS + 1000)
    relay.send(sender(), b"next")
    relay.work(1)
    pass_on_confirmations(relay, away)

    relay.send(LaneSigner(one._key, PARENT), *[b"lost again"] * lost)
    relay.pass_time(TTL_MS + 1000)
    pass_on_confirmations(away, relay)
    relay.send(sender(), b"next")
    relay.work(1)
    assert [(x.first, x.last) for x in relay.gaps] == [(1, 3), (1, lost)]


def test_a_loss_is_found_behind_a_later_lane_that_came_through_a_third_relay(works):
    away, peer = works("away"), works("peer")
    absence = cut_off(away)
    away.clock[0] += 10_000
    peer.send(sender(), b"lost")
    copy(away, peer.send(sender(), b"through a third"))
    peer.pass_time(TTL_MS + 1000)

    meet(away, absence, peer, ASKING_S + 10)
    assert away.stand.store.forgotten_ms(PARENT) == now_ms() + 1


@pytest.mark.parametrize(("stop_ms", "is_missed"), [(60_000, False), (TTL_MS + 1000, True)])
def test_a_restart_during_the_first_backlog_of_several_topics_is_no_loss(works, stop_ms, is_missed):
    """A long stop is one, even after a further restart."""
    relay, place = works(), Place()
    relay.clock[0] += 2 * TTL_MS
    relay.send(sender(), b"unread")

    def first_event(place):
        wanted = Subscribe(namespaces=[PARENT, bytes(20)])
        with (
            RelayClient(f"http://{relay.stand.address}") as client,
            closing(subscribe(client, wanted, place=place)) as events,
        ):
            return next(events)

    assert isinstance(first_event(place), Message)
    assert place.complete_ms == now_ms() - TTL_MS
    for passed_ms in (stop_ms, 1000):
        relay.stand.stop()
        relay.clock[0] += passed_ms
        relay.start()
        relay.send(sender(), b"new")
    assert isinstance(first_event(place), Missed) == is_missed


@pytest.mark.parametrize("apart_ms", [TTL_MS + 1000, 3 * TTL_MS])
@pytest.mark.parametrize("lost", [True, False], ids=["lost", "through-a-third"])
def test_a_reader_that_stays_connected_learns_what_its_relay_has_missed(
    works, monkeypatch, eventually, lost, apart_ms
):
    monkeypatch.setattr(horizon, "IDLE_INTERVAL_S", (0.01, 0.01))
    away, peer, place, seen = works("away"), works("peer"), Place(), []
    absence = cut_off(away)
    cut_ms = now_ms()

    def read_until_new_message():
        time.sleep(0.1)  # for notices of progress
        away.send(sender(), b"new")
        while not isinstance(event := next(events), Message):
            seen.append(event)

    with (
        RelayClient(f"http://{away.stand.address}") as client,
        closing(subscribe(client, Subscribe(namespaces=[PARENT]), place=place)) as events,
    ):
        assert isinstance(next(events), Live)
        away.clock[0] += 10_000
        signed = peer.send(sender(), b"at the peer")
        if not lost:
            copy(away, signed)
            assert next(events).blob == b"at the peer"
        peer.pass_time(apart_ms)
        away.pass_time(0)
        eventually(lambda: read_until_new_message() or place.complete_ms > cut_ms + TTL_MS)
        for now in (ASKING_S + 10, ASKING_S + 20):
            meet(away, absence, peer, now)
            read_until_new_message()
        eventually(lambda: read_until_new_message() or seen or not lost)
    missed = [each.since_ms <= cut_ms for each in seen if isinstance(each, Missed)]
    assert (missed, bool(seen)) == ([True] * lost, lost)
