"""Jobs that expire after their group has read them, while it has a worker."""

import pytest
import trio

from luxrelay.bus import MsgHeader
from luxrelay.bus.model.groups import id_of_job
from luxrelay.bus.records.pack import INDEX_BYTES, pack
from luxrelay.client import Gap, Group
from luxrelay.node.core.groups import runner
from luxrelay.node.core.groups.jobs import returning
from luxrelay.node.core.groups.lanes import reading
from luxrelay.node.core.groups.losses import loss_reports
from luxrelay.node.core.groups.peers.exchange import LaneOffer

from .conftest import TOPIC, TTL_MS, now_ms
from .end_users import BrowserSocket
from .test_consumer_groups import one, payloads_of
from .test_group_lanes import copy, sender, works
from .test_group_losses import ask
from .test_group_order import copy as copy_rivals
from .test_group_order import two_processes

__all__ = ["works"]

ordered_or_not = pytest.mark.parametrize("ordered", [False, True], ids=["unordered", "ordered"])


@pytest.fixture
def relay(works, monkeypatch):
    """A relay whose store deletes nothing by itself; a real one does so up to an hour late."""
    monkeypatch.setattr(loss_reports, "RUNS_LONG_S", 0.0)
    relay = works()
    relay.delete_expired = lambda expire=relay.stand.store.expire: expire(now_ms())
    monkeypatch.setattr(type(relay.stand.store), "expire", lambda *_, **__: 0)
    return relay


def lost(gaps):
    assert {each.reason for each in gaps} <= {"expired"}
    return sorted(seq for each in gaps for seq in range(each.first, each.last + 1))


def time_out(relay):
    """Let `ack_wait_s` pass for the jobs that the workers have."""

    def end_timers():
        for member in relay.group._members:
            member.active_at -= 3600
            for job in member.jobs.values():
                job.given_at -= 3600
        relay.group.step()

    relay.stand.on_loop(end_timers)


def stop_checks(relay, monkeypatch):
    monkeypatch.setattr(runner, "EXPIRY_CHECK_S", 3600.0)
    relay.eventually(lambda: relay.stand.on_loop(lambda: is_far(relay.group._expiry_at)))


def is_far(deadline):
    return deadline > trio.current_time() + 1800


@ordered_or_not
@pytest.mark.parametrize("deleted", [False, True], ids=["stored", "deleted"])
@pytest.mark.parametrize(
    ("settings", "options"),
    [({}, {}), ({"max_attempts": 0}, {"max_in_flight": 1})],
    ids=["defaults", "endless"],
)
def test_an_expired_job_that_times_out_is_reported_and_the_group_goes_on(
    relay, monkeypatch, *, ordered, deleted, settings, options
):
    stop_checks(relay, monkeypatch)  # the group must not stand still until the next one
    signer, events = sender(), []
    relay.send(signer, b"never acknowledged", b"behind it", b"behind it")
    group = Group("billing", ordered=ordered, **settings)
    worker = relay.subscriber(group=group, ack="explicit", on_event=events.append, **options)
    assert one(worker).payload == b"never acknowledged"
    relay.clock[0] += TTL_MS + 1000
    if deleted:
        relay.delete_expired()
    time_out(relay)
    relay.send(signer, b"new")
    assert one(worker).payload == b"new"
    relay.eventually(lambda: lost([x for x in events if isinstance(x, Gap)]) == [1, 2, 3])
    assert relay.status().expired == 3


@ordered_or_not
@pytest.mark.parametrize("deleted", [False, True], ids=["stored", "deleted"])
def test_a_job_that_expires_while_it_runs_is_no_loss_but_those_behind_it_are(
    relay, ordered, deleted
):
    signer = sender()
    relay.send(signer, b"slow", b"behind it", b"behind it")
    socket = relay.socket(1, ordered=ordered)
    job = socket.until("message")[-1]
    relay.clock[0] += TTL_MS + 1000
    if deleted:
        relay.delete_expired()
    relay.checked()
    assert relay.status().expired == 2
    socket.send(type="report", ack=[job["contentId"]])
    relay.send(signer, b"new")
    assert payloads_of(relay.take(socket, 1)) == [b"new"]
    relay.checked()
    assert (lost(relay.gaps), relay.status().expired) == ([2, 3], 2)


def test_a_job_that_waits_for_a_retry_is_reported_before_the_store_deletes_it(relay):
    relay.send(sender(), b"fails")
    worker = relay.subscriber(group="billing", ack="explicit")
    one(worker).nak(600)
    relay.eventually(lambda: relay.group._state.dispatcher.delayed)
    relay.clock[0] += TTL_MS + 1000
    relay.checked()
    assert relay.status().expired == 1


def test_no_job_expires_by_a_clock_that_the_store_does_not_believe(relay, monkeypatch):
    relay.send(sender(), b"first", b"second")
    socket = relay.socket(1)
    job = socket.until("message")[-1]
    monkeypatch.setattr(type(relay.stand.store), "believes", lambda *_: False)
    relay.clock[0] += TTL_MS + 1000
    relay.checked()
    socket.send(type="report", ack=[job["contentId"]])
    assert (payloads_of(relay.take(socket, 1)), relay.status().expired) == ([b"second"], 0)


@pytest.mark.parametrize("acknowledged", [True, False])
def test_a_peer_counts_no_loss_while_a_worker_elsewhere_runs_the_job(
    works, monkeypatch, acknowledged
):
    peer, serving = works("peer"), works("serving")
    peer.check_losses = runner.GroupRunner._check_losses
    monkeypatch.setattr(runner.GroupRunner, "_check_losses", lambda _: None)
    peer.group._state.reports._has_peers = lambda: True
    copy(peer, serving.send(sender(), b"slow", b"behind it"))
    socket = serving.socket(1)
    job = socket.until("message")[-1]
    peer.pass_time(TTL_MS + 1000)
    for _ in range(4):
        ask(peer, serving)
    assert peer.status().expired == 1

    if acknowledged:
        socket.send(type="report", ack=[job["contentId"]])
    else:
        time_out(serving)
    serving.eventually(lambda: not serving.group._state.jobs)
    offers = [serving.group.progress.offer(name, ()) for name in serving.lanes()]
    peer.on_loop(peer.group.progress.merge, offers)
    for _ in range(4):
        ask(peer, serving)
    expected = 1 if acknowledged else 2
    assert (peer.status().expired, serving.status().expired) == (expected, expected)


def expire_while_running(relay, *, deleted):
    relay.clock[0] += TTL_MS + 1000
    if deleted:
        relay.delete_expired()
    relay.checked()


def restart(relay):
    relay.stand.stop()
    relay.start()
    relay.checked()


def on_state(relay, call):
    return relay.stand.on_loop(lambda: call(relay.group._state))


def rejoin(relay, holding, member="one"):
    socket = BrowserSocket(relay.stand.address, relay.token)
    relay._stack.callback(socket.close)
    socket.send(type="join", topic=TOPIC, group="billing", member=member, holding=holding)
    socket.until("joined")
    return socket


def settle(relay, socket, **report):
    socket.send(type="report", id=1, sync=True, window=1, **report)
    relay.gaps += [Gap.of(x) for x in socket.until("saved") if x["type"] == "gap"]
    relay.checked()


@ordered_or_not
@pytest.mark.parametrize("expiry", ["stored", "deleted", "while stopped"])
@pytest.mark.parametrize("end", ["ack", "nak", "ack at once"])
def test_a_job_that_outlives_its_message_and_a_restart_is_lost_only_if_it_fails(
    relay, ordered, expiry, end
):
    signer = sender()
    relay.send(signer, b"slow")
    job = relay.socket(1, ordered=ordered, member="one").until("message")[-1]["contentId"]
    if expiry != "while stopped":
        expire_while_running(relay, deleted=expiry == "deleted")
    relay.stand.stop()
    relay.clock[0] += TTL_MS + 1000
    relay.start()
    relay.checked()
    assert relay.status().expired == 0

    socket = rejoin(relay, [] if end == "ack at once" else [job])
    if end != "ack at once":
        settle(relay, socket)
        assert relay.status().expired == 0
    settle(relay, socket, **({"nak": {job: 0}} if end == "nak" else {"ack": [job]}))
    relay.send(signer, b"new")

    assert payloads_of(relay.take(socket, 1)) == [b"new"]
    assert (lost(relay.gaps), relay.status().expired) == (([1], 1) if end == "nak" else ([], 0))


def test_that_job_is_lost_if_its_worker_does_not_return(relay, monkeypatch):
    relay.send(sender(), b"slow")
    relay.socket(1, member="one").until("message")
    expire_while_running(relay, deleted=True)
    monkeypatch.setattr(returning, "RETURN_WAIT_S", 0.0)
    restart(relay)
    relay.eventually(lambda: relay.status().expired == 1)


def test_that_job_is_lost_if_it_hangs_after_the_return(relay):
    relay.send(sender(), b"slow")
    job = relay.socket(1, member="one").until("message")[-1]["contentId"]
    expire_while_running(relay, deleted=True)
    restart(relay)
    settle(relay, rejoin(relay, [job]))
    restart(relay)
    settle(relay, rejoin(relay, [job]))
    assert relay.status().expired == 0

    def pass_ack_wait(state):
        state.reports.check_losses(trio.current_time() + 3600)

    on_state(relay, pass_ack_wait)
    relay.eventually(lambda: relay.status().expired == 1)


@pytest.mark.parametrize(("records", "expired"), [(2, 0), (5, 3)])
def test_a_pack_that_outlives_a_restart_loses_only_its_unfinished_records(relay, records, expired):
    (sent,) = relay.send(sender(), pack([(b"%d" % each, b"") for each in range(records)]))
    pack_id = MsgHeader.decode(sent.header).content_id
    first, second = (id_of_job(pack_id, index).hex() for index in range(2))
    socket = rejoin(relay, [])
    settle(relay, socket, records=True)
    settle(relay, socket, ack=[first])
    expire_while_running(relay, deleted=True)
    restart(relay)

    socket = rejoin(relay, [second])
    settle(relay, socket, ack=[first])  # as after a confirmation that was lost
    assert relay.status().expired == 0
    settle(relay, socket, ack=[second])

    relay.eventually(lambda: on_state(relay, lambda state: not state.losses.lanes))
    assert relay.status().expired == expired


@pytest.mark.parametrize("deleted", [False, True], ids=["stored", "deleted"])
@pytest.mark.parametrize("acknowledged", [True, False])
def test_a_peer_that_takes_over_counts_only_the_job_that_fails(
    relay, works, monkeypatch, deleted, acknowledged
):
    peer, serving = relay, works("serving")
    peer.check_losses = runner.GroupRunner._check_losses
    monkeypatch.setattr(runner.GroupRunner, "_check_losses", lambda _: None)
    peer.group._state.reports._has_peers = lambda: True
    copy(peer, serving.send(sender(), b"slow"))
    job = serving.socket(1).until("message")[-1]["contentId"]
    expire_while_running(peer, deleted=deleted)
    if deleted:  # only the answer tells it the job's id
        ask(peer, serving)

    peer.stand.on_loop(lambda: peer.group.expect_return(trio.current_time()))
    for _ in range(4):
        ask(peer)
    socket = rejoin(peer, [job])
    settle(peer, socket)
    on_state(peer, lambda state: setattr(state.returning, "_failover_until", 0.0))
    for _ in range(4):
        ask(peer)
    assert peer.status().expired == 0
    settle(peer, socket, **({"ack": [job]} if acknowledged else {"nak": {job: 0}}))
    ask(peer)

    assert peer.status().expired == (not acknowledged)


def test_the_search_among_the_losses_returns_only_the_named_jobs(relay, monkeypatch):
    found, slots_in = [], reading.slots_in
    monkeypatch.setattr(reading, "slots_in", lambda *x: found.append(slots_in(*x)) or found[-1])
    for _ in range(3):
        relay.send(sender(), b"one", b"two")
    job = relay.socket(1, member="one").until("message")[-1]["contentId"]
    relay.stand.stop()
    relay.clock[0] += TTL_MS + 1000
    relay.start()
    relay.checked()

    settle(relay, rejoin(relay, [job]))

    assert {f"0x{each.hex()}" for slots in found for each in slots} == {job}


def run_one_of_two_rivals(relay, *, ordered=False, late=False):
    """Return the id of a running job; another with its sequence waits."""
    earlier, later = two_processes(1, 1)
    copy_rivals(relay, earlier)
    if not late:
        copy_rivals(relay, later)
    job = relay.socket(1, ordered=ordered, member="one").until("message")[-1]["contentId"]
    relay.checked()
    copy_rivals(relay, later)
    relay.checked()
    return job


@ordered_or_not
@pytest.mark.parametrize("late", [False, True], ids=["together", "late"])
def test_a_returned_job_does_not_hide_the_loss_of_another_with_its_sequence(relay, ordered, late):
    job = run_one_of_two_rivals(relay, ordered=ordered, late=late)
    relay.stand.stop()
    relay.clock[0] += TTL_MS + 1000
    relay.start()
    relay.checked()

    settle(relay, rejoin(relay, [job]), ack=[job])

    relay.eventually(lambda: on_state(relay, lambda state: not state.losses.lanes))
    assert relay.status().expired == 1


def test_nor_does_it_if_the_store_has_deleted_only_the_other(relay, monkeypatch):
    job = run_one_of_two_rivals(relay)
    relay.stand.stop()
    relay.clock[0] += TTL_MS + 1000
    relay.start()
    relay.checked()
    monkeypatch.setattr(reading, "contents", lambda *_: {1: [bytes.fromhex(job[2:])]})

    settle(relay, rejoin(relay, [job]), ack=[job])

    relay.eventually(lambda: on_state(relay, lambda state: not state.losses.lanes))
    assert relay.status().expired == 1


def test_the_search_leaves_out_a_job_whose_rival_has_expired(relay):
    earlier, later = two_processes(1, 1)
    copy_rivals(relay, earlier)
    copy_rivals(relay, later)
    headers = [MsgHeader.decode(each.header) for each in earlier + later]
    endings = {each.content_id[INDEX_BYTES:] for each in headers}
    relay.clock[0] += TTL_MS + 1000

    lanes = {headers[0].namespace_id: [(1, 1)]}
    assert not reading.slots_in(relay.stand.store, lanes, endings, returning.IDS_MAX)


def test_a_peer_learns_that_a_job_with_a_rival_runs_but_not_its_id(relay):
    run_one_of_two_rivals(relay)
    (name,) = (x for x, lane in on_state(relay, lambda x: list(x.lanes.items())) if lane.jobs)
    offer = LaneOffer(name, (), (), now_ms(), None, [(1, 1)])
    relay.clock[0] += TTL_MS + 1000

    (answer,) = relay.on_loop(relay.group.progress.merge, [offer])

    assert (list(answer.deleted_jobs), list(answer.contents)) == ([(1, 1)], [])
