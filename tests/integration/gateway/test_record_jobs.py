"""The records of packs as jobs: their dead letters, their waits on disk, and their figures."""

import pytest
from group_files import read_group
from old_retries import originals_after

from luxrelay import DeadLetter, Group
from luxrelay.bus import MsgHeader
from luxrelay.bus.erasure.orders import Erasures, Order, OrderScope
from luxrelay.bus.records import leaves
from luxrelay.bus.records.envelope import MessageEnvelope, wrap
from luxrelay.bus.records.excerpt import sign_pack
from luxrelay.bus.records.pack import encode_attributes, pack, record_id
from luxrelay.errors import ClientRemoteError
from luxrelay.node.core.groups.jobs import census
from luxrelay.node.core.groups.losses import pack_sizes
from luxrelay.node.core.groups.peers import failure_outbox
from luxrelay.node.core.groups.waiting import jobs as waiting

from .conftest import PARENT, TTL_MS, now_ms
from .test_consumer_groups import DEAD, delivered, one
from .test_group_attempts import tell
from .test_group_lanes import copy, sender, works

__all__ = ["works"]
WAIT_MS = 60_000


def send_pack(relay, signer, count, *, signed=True):
    """Publish a pack whose records say their sequence and index."""
    seq, time_ms = signer.next_seq, now_ms() + 1
    rows = [(b"<%d.%d>" % (seq, x), encode_attributes({"n": str(x)})) for x in range(count)]
    blob = pack(rows)
    if signed:
        place = {"namespace": signer.namespace_id, "seq": seq, "timestamp": time_ms}
        blob = sign_pack(blob, signer._key, **place, seed=bytes(32))
    return relay.send(signer, blob)


def join(relay, window, **more):
    socket = relay.socket(**more)
    socket.send(type="report", window=window, records=True)
    return socket


def leave(relay, socket, **report):
    socket.send(type="report", window=0, id=1, sync=True, **report)
    socket.until("saved")
    socket.close()
    relay.eventually(lambda: not relay.group.members)


def fail_odd(relay, count):
    """Finish the records with an even index, and have the others wait."""
    jobs = delivered(socket := join(relay, count), count)
    nak = {each["recordId"]: WAIT_MS for each in jobs if each["index"] % 2}
    leave(relay, socket, nak=nak, ack=[x["recordId"] for x in jobs if x["recordId"] not in nak])


def finish(relay, count):
    jobs = delivered(socket := join(relay, 256), count)
    leave(relay, socket, ack=[each["recordId"] for each in jobs])
    assert relay.status().lag == 0
    return sorted((int(x["header"]["seq"]), x["index"], x["attempt"]) for x in jobs)


def order_for(content_id):
    return Order(OrderScope.MESSAGE, content_id, now_ms() + 1)


@pytest.mark.parametrize("signed", [True, False])
def test_the_dead_letter_and_the_retry_of_a_record_concern_that_record_alone(works, signed):
    relay = works()
    (sent,) = send_pack(relay, sender(), 3, signed=signed)
    with relay.subscriber(group=Group("billing"), ack="explicit") as member:
        jobs = [one(member) for _ in range(3)]
        assert [each.payload for each in jobs] == [b"<1.0>", b"<1.1>", b"<1.2>"]
        jobs[0].ack()
        jobs[1].reject("no")
        published = one(relay.subscriber(DEAD))
        relay.eventually(lambda: (relay.status().lag, relay.status().dead_lettered) == (1, 1))

    data = published.payload
    assert (b"<1.0>" in data, b"<1.1>" in data, b"<1.2>" in data) == (False, True, False)
    assert DeadLetter.decode(data).payload == (b"<1.1>" if signed else None)
    letter = DeadLetter.decode(data, unproven=True)
    assert (letter.payload, letter.attributes) == (b"<1.1>", {"n": "1"})
    assert (letter.index, letter.proven) == (1, signed)
    assert letter.header.content_id == jobs[1].header.content_id
    for forged in (data.replace(b"<1.1>", b"<9.9>"), data.replace(b'"index": 1', b'"index": 2')):
        if signed:
            with pytest.raises(ClientRemoteError, match="does not match"):
                DeadLetter.decode(forged)

    header = MsgHeader.decode(sent.header)
    envelope = MessageEnvelope(retry=True, originals=originals_after(header, MessageEnvelope(), 1))
    targets = [header.content_id, *(each.header.content_id for each in jobs)]
    for blob in (data, wrap(letter.payload, envelope)):
        covers = [Erasures([order_for(x)]).covers(published.header, PARENT, blob) for x in targets]
        assert covers == [True, False, True, False]
    store = relay.stand.store
    for index, stays in ((0, True), (1, False)) if signed else ():
        orders = [order_for(jobs[index].header.content_id)._replace(slot=header.content_id)]
        store.eraser.enforce(orders)
        store.eraser.sweep(orders)
        assert store.has(published.header.content_id) == stays


@pytest.mark.parametrize("is_open", [False, True])
def test_an_erased_record_is_finished_and_its_neighbours_run_once(works, is_open):
    relay = works()
    (sent,) = send_pack(relay, sender(), 5)
    pack_id = MsgHeader.decode(sent.header).content_id
    orders = [order_for(record_id(pack_id, 3))._replace(slot=pack_id)]
    member = relay.subscriber(group=Group("billing"), ack="explicit") if is_open else None
    jobs = [one(member)] if is_open else []
    relay.stand.store.eraser.enforce(orders)
    relay.stand.store.eraser.sweep(orders)
    relay.eventually(lambda: relay.status().lag == 4)
    member = member or relay.subscriber(group=Group("billing"), ack="explicit")
    jobs += [one(member) for _ in range(4 - len(jobs))]
    assert [(each.index, each.attempt) for each in jobs] == [(0, 1), (1, 1), (2, 1), (4, 1)]
    for each in jobs[:3]:
        each.ack()
    jobs[3].reject()
    assert DeadLetter.decode(one(relay.subscriber(DEAD)).payload).payload == b"<1.4>"
    relay.eventually(lambda: relay.status().lag == 0)


@pytest.mark.parametrize("in_memory_max", [2, 1000])
def test_an_erased_record_that_waits_is_not_counted_without_members(
    works, monkeypatch, in_memory_max
):
    monkeypatch.setattr(waiting, "IN_MEMORY_MAX", in_memory_max)
    relay = works()
    (sent,) = send_pack(relay, sender(), 6)
    fail_odd(relay, 6)
    relay.checked()
    relay.stand.stop()
    relay.start()
    pack_id = MsgHeader.decode(sent.header).content_id

    orders = [order_for(record_id(pack_id, x))._replace(slot=pack_id) for x in (2, 3)]
    relay.stand.store.eraser.enforce(orders)
    relay.stand.store.eraser.sweep(orders)

    relay.eventually(lambda: (relay.status().lag, relay.status().delayed) == (2, 2))


def test_records_wait_on_disk_at_every_relay_and_are_counted_there(works, monkeypatch):
    monkeypatch.setattr(waiting, "IN_MEMORY_MAX", 8)
    monkeypatch.setattr(failure_outbox, "FAILURES_MAX", 7)
    relays, signer = [works(name) for name in ("one", "two", "three")], sender()
    for _ in range(6):
        sent = send_pack(relays[0], signer, 10)
        copy(relays[1], sent)
        copy(relays[2], sent)
    assert [each.status().lag for each in relays] == [60] * 3
    fail_odd(relays[0], 60)
    relays[0].checked()
    tell(relays[0], relays[1])
    relays[1].checked()
    tell(relays[1], relays[2])
    for relay in relays:
        relay.checked()
        relay.stand.stop()
        relay.start()
        status, (lane,) = relay.status(), relay.saved().values()
        assert (status.lag, status.delayed, status.unacknowledged) == (30, 30, 30)
        assert (lane.on_disk.rows >= 4, status.oldest) == (True, None)
    relays[0].clock[0] += WAIT_MS + 10_000
    waited = [(seq, index, 2) for seq in range(1, 7) for index in range(1, 10, 2)]
    assert [finish(each, 30) for each in relays] == [waited] * 3


def test_packs_beyond_what_one_count_reads_are_estimated(works, monkeypatch):
    relay, signer = works(), sender()
    monkeypatch.setattr(census, "READ_MAX", 1)
    for _ in range(20):
        send_pack(relay, signer, 7)
    assert relay.status().lag == 140


def test_unread_packs_that_expire_count_as_their_records(works):
    relay, signer = works(), sender()
    for count in (7, 5):
        send_pack(relay, signer, count)
        relay.send(signer, b"plain")
    relay.checked()
    relay.clock[0] += 2 * TTL_MS
    relay.stand.store.expire(now_ms())
    relay.checked()
    assert (relay.status().lag, relay.status().expired) == (0, 14)


def test_packs_that_expire_while_the_relay_is_down_count_as_their_records(works, monkeypatch):
    relay, signer = works(), sender()
    monkeypatch.setattr(census, "READ_MAX", 0)
    for count in (7, 5):
        send_pack(relay, signer, count)
    relay.checked()
    relay.stand.stop()
    relay.clock[0] += 2 * TTL_MS
    relay.start()
    relay.stand.store.expire(now_ms())
    relay.checked()
    assert (relay.status().lag, relay.status().expired) == (0, 12)


@pytest.mark.parametrize("restarts", [False, True])
def test_a_backlog_of_packs_is_counted_from_a_table_of_limited_size(works, monkeypatch, restarts):
    monkeypatch.setattr(pack_sizes, "SIZES_MAX", 4, raising=False)
    monkeypatch.setattr(pack_sizes, "SUMS_MAX", 3, raising=False)
    relay, signer, counts = works(), sender(), range(2, 22)
    for count in counts:
        send_pack(relay, signer, count)
        relay.send(signer, b"plain")
    assert relay.status().lag == (jobs := sum(counts) + len(counts))
    relay.checked()
    (path,) = (relay.folder / "groups").glob("*.sqlite")
    saved = read_group(path)
    assert [len(x) for x in saved.pack_sizes.values()] == [4]
    assert [len(x) for x in saved.pack_sums.values()] == [3]
    if restarts:
        relay.stand.stop()
        relay.start()
    relay.pass_time(TTL_MS - len(counts) - 1)
    assert 0 < relay.status().expired < jobs
    relay.pass_time(TTL_MS)
    assert (relay.status().lag, relay.status().expired) == (0, jobs)
    assert not relay.group._state.losses.sizes.to_save(whole=True)[1]


def test_the_letters_of_a_batch_share_the_hashing_of_their_pack(works, monkeypatch):
    relay, hashes, hash_rows = works(), [], leaves.sha256_rows
    send_pack(relay, sender(), 1000)
    jobs = delivered(socket := join(relay, 20), 20)
    monkeypatch.setattr(leaves, "sha256_rows", lambda x: hashes.extend(x[-1]) or hash_rows(x))
    leave(relay, socket, reject=[each["recordId"] for each in jobs])
    relay.eventually(lambda: relay.status().dead_lettered == 20)
    assert 1000 <= len(hashes) < 5000
    letters = relay.subscriber(DEAD)
    payloads = {DeadLetter.decode(one(letters).payload).payload for _ in jobs}
    assert payloads == {b"<1.%d>" % index for index in range(20)}
