"""How long a group keeps the ids of finished jobs, and the ids of records that run together."""

import pytest

from luxrelay.bus.records.announcement import SUBPROTOCOL_OFFER
from luxrelay.bus.records.envelope import MessageEnvelope, wrap
from luxrelay.node.core.groups.jobs import open_jobs
from luxrelay.node.core.groups.peers import exchange
from luxrelay.node.core.groups.peers.exchange import Frame, GroupOffer
from luxrelay.node.core.groups.waiting import id_room, id_table
from luxrelay.node.core.groups.waiting import jobs as waiting
from luxrelay.node.health.groups import group_problems

from .conftest import TOPIC, now_ms
from .end_users import BrowserSocket
from .test_consumer_groups import delivered, payloads_of
from .test_group_lanes import copy, sender, works  # noqa: F401  a fixture
from .test_new_packs import send
from .test_waiting_jobs import MINUTE_MS, job, make, names, relay, restart

__all__ = ["make", "relay"]
FORTY = [f"id-{number}" for number in range(40)]


def tell(one, other, name):
    """Give a peer all that is finished of a lane, as it travels."""
    contents, _ = one.on_loop(one.group.progress.contents, name, [(1, 99)], 99)
    offer = GroupOffer(one.group.record, [one.group.progress.offer(name, contents)])
    (offer,) = exchange.decode(exchange.encode(Frame([offer]))).groups
    other.on_loop(other.group.progress.merge, offer.lanes)


def has_id(relay, message):
    relay.checked()
    return bool(relay.group.file.ids.of_message(message))


def member(relay):
    protocols = "luxrelay.v1", SUBPROTOCOL_OFFER
    socket = BrowserSocket(relay.stand.address, relay.token, protocols=protocols)
    relay._stack.callback(socket.close)
    socket.send(type="join", topic=TOPIC, group="billing")
    socket.until("joined")
    socket.send(type="report", window=256, records=True)
    return socket


def finish(relay, socket, jobs):
    socket.send(type="report", ack=[x.get("recordId", x["contentId"]) for x in jobs], id=1)
    assert "message" not in [each["type"] for each in socket.until("saved")]
    relay.eventually(lambda: relay.status().lag == 0)


def test_a_stuck_job_keeps_no_later_ids_at_its_relay_or_at_a_peer(make):
    one, other, signer = make("one"), make("other"), sender()
    for each in (one, other):
        restart(each, group_id_window_ms=1000)
    copy(other, one.send(signer, job("stuck", id="a")))
    stuck = one.socket(1, member="stuck", ackWaitMs=10**7)
    delivered(stuck, 1)
    one.pass_time(MINUTE_MS)
    copy(other, one.send(signer, job("later", id="b"), job("last", id="c")))
    later, _ = one.take(one.socket(1), 2)
    later = bytes.fromhex(later["contentId"].removeprefix("0x"))
    one.eventually(lambda: one.status().lag == 1)
    tell(one, other, signer.namespace_id)
    assert [has_id(each, later) for each in (one, other)] == [True, True]
    one.pass_time(MINUTE_MS)
    assert [has_id(each, later) for each in (one, other)] == [False, False]


def test_a_job_whose_id_has_found_no_room_is_marked_and_reported(relay, monkeypatch):
    monkeypatch.setattr(id_room, "ROOM_BYTES_MIN", room_bytes := 20 * id_table.ROW_BYTES)
    monkeypatch.setattr("luxrelay.node.core.groups.registry.STORE_PART", 2**60)
    restart(relay)

    def warnings():
        return [each.check for each in group_problems(relay.stand.relay.groups, now_ms)]

    signer = sender()
    for name in FORTY:
        relay.send(signer, job(name, id=name))
    assert names(relay.work(40, 40)) == FORTY
    relay.checked()
    assert 0 < relay.group.file.ids.totals.size_bytes <= room_bytes
    restart(relay)
    assert warnings() == []
    relay.send(signer, job("known", id=FORTY[-1]), job("forgotten", id=FORTY[0]), b"no id")
    assert [each["attempt"] for each in delivered(relay.socket(9), 2)] == [2, 1]
    assert (relay.status().duplicates, warnings()) == (1, ["group-ids"])


@pytest.mark.parametrize("packed", [False, True])
def test_a_copy_waits_for_its_first_in_a_run(relay, packed, monkeypatch):
    monkeypatch.setattr(waiting, "IN_MEMORY_MAX", 512)
    send(relay, *FORTY)
    jobs = delivered(socket := member(relay), 40)
    assert len(relay.group._state.jobs.packs.records()) == 1
    if packed:
        send(relay, *FORTY[5:30])
    else:
        relay.publish(wrap(b"copy", MessageEnvelope(id=FORTY[7], key=FORTY[7])))
    relay.checked()
    finish(relay, socket, jobs)
    assert relay.status().duplicates == (25 if packed else 1)


def test_the_ids_of_a_run_outlast_a_restart_and_reach_a_peer(make):
    one, other = make("one"), make("other")
    header = send(one, *FORTY)
    socket = member(one)
    finish(one, socket, delivered(socket, 40))
    restart(one)
    tell(one, other, header.namespace_id)
    for each in (one, other):
        send(each, *FORTY, "new")
        socket = member(each)
        finish(each, socket, jobs := delivered(socket, 1))
        assert (jobs[0]["index"], each.status().duplicates) == (40, 40)


def test_a_job_does_not_wait_for_its_repeat_that_is_on_disk_behind_its_key(relay, monkeypatch):
    # A copy may end while its row is written, and would then be counted again.
    monkeypatch.setattr(open_jobs, "FINISHED_MAX", 4096)
    relay.send(signer := sender(), job("running", key="k"))
    socket = relay.socket(1, ordered="key")
    running = delivered(socket, 1)
    for name in 2 * FORTY:
        relay.send(signer, job(name, key="k", id=name))
    relay.checked()
    assert relay.group._state.lanes[signer.namespace_id].on_disk.rows > 40
    socket.send(type="report", ack=[running[0]["contentId"]])
    assert names(payloads_of(relay.take(socket, 40))) == FORTY
    relay.eventually(lambda: relay.status().lag == 0)
    assert relay.status().duplicates == 40


def test_a_delayed_copy_in_a_pack_does_not_outwait_its_id(relay):
    restart(relay, group_id_window_ms=1000)
    send(relay, "a", "b")
    send(relay, "a", "c", delay_ms=10 * MINUTE_MS)
    socket = member(relay)
    socket.send(type="report", ack=[each["recordId"] for each in delivered(socket, 2)])
    relay.eventually(lambda: relay.status().lag <= 2)
    relay.pass_time(5 * MINUTE_MS)
    restart(relay)
    relay.pass_time(6 * MINUTE_MS)
    socket = member(relay)
    finish(relay, socket, jobs := delivered(socket, 1))
    assert jobs[0]["index"] == 1
