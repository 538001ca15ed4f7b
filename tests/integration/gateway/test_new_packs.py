"""Packs of format 2 at a relay: who gets them, and the ids and delays of their records."""

import json
import urllib.error
import urllib.request
from base64 import b64decode

import grpc
import pytest

from luxrelay import Client, DeadLetter, connect
from luxrelay.base.proto import relay_gateway_pb2, relay_node_pb2, relay_sync_pb2
from luxrelay.base.proto.relay_gateway_pb2_grpc import RelayGatewayStub
from luxrelay.base.proto.relay_node_pb2_grpc import RelayNodeStub
from luxrelay.base.proto.relay_sync_pb2_grpc import RelaySyncStub
from luxrelay.bus import MsgHeader
from luxrelay.bus.erasure.orders import Order, OrderScope
from luxrelay.bus.records.envelope import MessageEnvelope, unwrap, wrap
from luxrelay.bus.records.fields import encode_fields
from luxrelay.bus.records.pack import new_pack, record_id
from luxrelay.client import Outgoing, TopicMessage
from luxrelay.node.core.groups.waiting import driver

from .conftest import PARENT, TOPIC, now_ms
from .end_users import BrowserSocket
from .test_consumer_groups import DEAD, relays

__all__ = ["relays"]
FILLER = b"." * 100
WAIT_S = 20.0


@pytest.fixture
def relay(relays):
    return relays()


def send(relay, *ids, delay_ms=0, change=bytes):
    """Publish a compressed pack; each record has an id, that as its key, and its place."""
    seq = relay.signer.next_seq
    payloads = [b"%d.%d" % (seq, index) + FILLER for index in range(len(ids))]
    cells = [encode_fields({"a": "1"}, each, each) for each in ids]
    blob = change(new_pack((payloads, cells), compress=True, delay_ms=delay_ms))
    header, _, blob = relay.signer._sign(blob, now_ms(), seed=bytes(32 * (change is bytes)))
    relay.stand.publish([Outgoing(header=header.encode(), blob=blob, parent=PARENT)])
    return header


def take(subscriber, count):
    found = []
    while len(found) < count:
        event = subscriber.receive(timeout_s=WAIT_S)
        assert event is not None
        found += [event] * isinstance(event, TopicMessage)
    return found


def places(jobs):
    return [each.payload.removesuffix(FILLER).decode() for each in jobs]


def work(relay, count, eventually):
    """Return the places of so many jobs, which must be all that the group has."""
    with relay.subscriber(group="billing", ack="explicit") as member:
        jobs = []
        for _ in range(count):
            jobs += take(member, 1)
            jobs[-1].ack()
        eventually(lambda: relay.status().lag == 0)
    return places(jobs)


def get(relay, path, accept="*/*"):
    headers = {"Accept": accept, "Authorization": f"Bearer {relay.token}"}
    request = urllib.request.Request(f"http://{relay.stand.address}{path}", headers=headers)
    try:
        with urllib.request.urlopen(request, timeout=WAIT_S) as answer:  # noqa: S310
            return answer.status, answer.read(), answer.headers
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read(), error.headers


def test_a_reader_gets_each_record_with_its_fields_and_a_proof(relay):
    relay.publish(wrap(b"", MessageEnvelope(key="S1", deleted=True)))
    send(relay, *"abcdefgh")
    lone, *records = take(relay.subscriber(start="earliest"), 9)
    assert (lone.key, lone.deleted, lone.attributes) == ("S1", True, {})
    assert [(x.id, x.key, x.deleted) for x in records] == [(x, x, False) for x in "abcdefgh"]
    assert records[3].attributes == {"a": "1"}
    assert records[3].proof()
    with Client(connect(relay.stand.address, relay.token)) as client:
        assert [each.key for each in client.history(TOPIC)] == ["S1", *"abcdefgh"]


def test_http_gives_the_pack_only_to_a_reader_that_has_announced_it(relay):
    relay.publish(b"plain")
    header = send(relay, *"abcdefgh")
    lane = f"/v1/namespaces/{header.namespace_id.hex()}/messages"
    blob = f"/v1/blobs/{header.blob_commitment.hex()}"
    slot = f"/v1/messages/{header.message_id.hex()}"
    for path in (lane, blob, slot, f"/v1/history?topic={TOPIC}", "/v1/messages"):
        status, body, _ = get(relay, path)
        assert (status, json.loads(body)["code"]) == (406, "gateway.format"), path
        assert get(relay, path, "application/json;packs=2")[0] == 200
    assert get(relay, blob, "*/*;packs=2")[2]["Vary"] == "Accept"
    assert get(relay, f"{lane}?to_seq=1")[0] == 200


def test_an_event_stream_gives_single_records_to_anybody(relay):
    send(relay, *"abcdefgh", delay_ms=7)
    _, body, _ = get(relay, f"/v1/events?topic={TOPIC}&after=0&follow=false")
    events = [each for each in map(json.loads, body.splitlines()) if each["type"] == "message"]
    envelopes = [unwrap(b64decode(each["blob"]))[0] for each in events]
    assert envelopes == [MessageEnvelope({"a": "1"}, x, 7, key=x) for x in "abcdefgh"]


def test_grpc_gives_the_pack_only_to_a_reader_that_has_announced_it(relays):
    relay = relays(grpc_listen="127.0.0.1:0")
    header = send(relay, *"abcdefgh")
    commitment = header.blob_commitment
    with grpc.insecure_channel(relay.stand.grpc) as channel:
        sync, gateway = RelaySyncStub(channel), RelayGatewayStub(channel)
        following = relay_node_pb2.SubscribeRequest(namespaces=[PARENT])
        calls = (
            (sync.SyncNamespace, relay_sync_pb2.SyncRequest(namespace_id=header.namespace_id)),
            (sync.GetMessages, relay_sync_pb2.GetMessagesRequest(ids=[header.message_id])),
            (sync.GetBlob, relay_sync_pb2.GetBlobRequest(commitment=commitment)),
            (sync.GetBlobParts, relay_sync_pb2.GetBlobPartsRequest(commitment=commitment)),
            (gateway.ReadBlob, relay_gateway_pb2.ReadBlobRequest(commitment=commitment)),
            (gateway.SearchMessages, relay_gateway_pb2.SearchRequest()),
            (RelayNodeStub(channel).Subscribe, following),
        )

        def has_pack(call, request, *more):
            metadata = [("authorization", f"Bearer {relay.token}"), *more]
            answer = call(request, metadata=metadata, timeout=WAIT_S)
            frames = answer if isinstance(answer, grpc.Call) else [answer]
            return any(b"lux.pack.2" in each.SerializeToString() for each in frames)

        for call, request in calls:
            with pytest.raises(grpc.RpcError) as caught:
                has_pack(call, request)
            assert caught.value.code() is grpc.StatusCode.FAILED_PRECONDITION, request
            assert has_pack(call, request, ("luxrelay-packs", "2"))


@pytest.mark.parametrize("is_live", [False, True])
def test_a_socket_that_has_not_announced_it_is_closed_before_the_pack(relay, is_live):
    if not is_live:
        send(relay, *"abcdefgh")
    socket = BrowserSocket(relay.stand.address, relay.token)
    socket.send(type="subscribe", namespaces=[PARENT.hex()], after=0)
    if is_live:
        socket.until("live")
        send(relay, *"abcdefgh")
    events = socket.until("message")
    socket.close()
    assert "message" not in [each["type"] for each in events]
    assert "gateway.format" in str(events[-1])


def test_a_member_that_has_not_announced_it_costs_the_jobs_no_attempt(relay):
    send(relay, *"abcdefgh")
    socket = relay.socket(member="old")
    socket.send(type="report", window=8, records=True)
    assert "gateway.format" in str(socket.until("message")[-1])
    jobs = take(relay.subscriber(group="billing"), 8)
    assert [each.attempt for each in jobs] == [1] * 8


@pytest.mark.parametrize("ordered", [False, True])
def test_a_group_runs_each_id_once_in_and_between_packs_and_messages(relay, ordered, eventually):
    relay.socket(ordered=ordered).close()
    relay.publish(wrap(b"first", MessageEnvelope(id="a", key="a")))
    send(relay, "a", "b", "b", None, "c", None)
    relay.publish(wrap(b"copy", MessageEnvelope(id="c", key="c")))
    send(relay, "c", "d", "b")
    send(relay, "d", "a")
    assert sorted(work(relay, 6, eventually)) == ["2.1", "2.3", "2.4", "2.5", "4.1", "first"]
    assert relay.status().duplicates == 7
    relay.stand.stop()
    relay.start()
    send(relay, *"abcde")
    assert work(relay, 1, eventually) == ["6.4"]


def test_a_copy_waits_while_its_first_is_retried(relay, eventually):
    send(relay, "a", "b")
    send(relay, "a", "c")
    member = relay.subscriber(group="billing", ack="explicit")
    first, *others = take(member, 3)
    assert places([first, *others]) == ["1.0", "1.1", "2.1"]
    first.nak()
    (again,) = take(member, 1)
    assert (places([again]), again.attempt) == (["1.0"], 2)
    for job in (again, *others):
        job.ack()
    eventually(lambda: relay.status().lag == 0)
    assert relay.status().duplicates == 1


def test_a_read_with_too_many_ids_is_divided(relay, eventually, monkeypatch):
    monkeypatch.setattr(driver, "READ_IDS_MAX", 10)
    for first in range(0, 30, 6):
        send(relay, *map(str, range(first, first + 8)))
    assert len(set(work(relay, 32, eventually))) == 32


def test_a_delayed_pack_waits_also_after_an_erasure(relay):
    header = send(relay, *"abcdefgh", delay_ms=1500)
    erased = Order(OrderScope.MESSAGE, record_id(header.content_id, 2), now_ms() + 1)
    relay.stand.store.eraser.enforce([erased])
    relay.stand.store.eraser.sweep([erased])
    (stored,), _ = relay.stand.store.get_contents([header.content_id], now_ms())
    assert stored.excerpt
    member = relay.subscriber(group="billing")
    jobs = take(member, 1)
    assert now_ms() >= header.timestamp + 1500
    assert [each.key for each in jobs + take(member, 6)] == list("abdefgh")


def test_the_dead_letter_of_a_record_keeps_its_fields_and_counts_for_its_id(relay, eventually):
    header = send(relay, *"abcdefgh")
    with relay.subscriber(group="billing", ack="explicit") as member:
        for job in take(member, 8):
            job.reject("no") if job.id == "c" else job.ack()
        (message,) = take(relay.subscriber(DEAD, start="earliest"), 1)
        eventually(lambda: relay.status().lag == 0)
    letter = DeadLetter.decode(message.payload)
    assert (letter.id, letter.key, letter.index, letter.proven) == ("c", "c", 2, True)
    assert not letter.deleted
    assert MsgHeader.decode(letter.header.encode()) == header
    send(relay, "c", "z")
    assert work(relay, 1, eventually) == ["2.1"]


def test_a_pack_that_does_not_expand_is_one_job(relay, eventually):
    send(relay, *"abcdefgh", change=lambda blob: blob.replace(b"\x28\xb5\x2f\xfd", bytes(4)))
    send(relay, "a", "b")
    with relay.subscriber(group="billing", ack="explicit") as member:
        jobs = take(member, 3)
        for job in jobs:
            job.ack()
        eventually(lambda: relay.status().lag == 0)
    assert [each.packed for each in jobs] == [False, True, True]
