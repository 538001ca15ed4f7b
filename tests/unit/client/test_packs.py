"""Records under one signature: how a lane packs them, and how a reader gets them."""

from dataclasses import dataclass

import pytest
import trio

from luxrelay.bus import Code, MsgHeader, SigningKey, VerdictKind, sha3_commitment, topic_namespace
from luxrelay.bus.answers import Head
from luxrelay.bus.records.envelope import read_envelope
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.records.pack import PACK_BYTES_MAX, RECORDS_MAX, encode_attributes
from luxrelay.bus.verdict import Receipt
from luxrelay.client import LaneSigner
from luxrelay.client.core.envelope import PayloadWrapper
from luxrelay.client.core.lanes.backlog import PublishBacklog
from luxrelay.client.core.lanes.pending import PendingRecords
from luxrelay.client.core.message import MessageSource
from luxrelay.errors import PublishError

from .test_core import TOPIC, virtual
from .virtual import MemoryRelay, opened

LINES = [b"%0100d" % number for number in range(3000)]


@dataclass(eq=False)
class Relay(MemoryRelay):
    bytes_max: int = 2**21
    code: int = Code.BLOB_TOO_LARGE
    is_behind: bool = False
    """As in a real relay, nothing of a request is stored behind a pack that is too large."""

    async def submit(self, messages, replicas):
        self.is_behind = False
        return await super().submit(messages, replicas)

    def _store(self, outgoing):
        if outgoing.blob.endswith(b"stuck"):
            return Receipt(verdict=VerdictKind.IGNORE, code=self.code, retry_after_ms=30_000)
        if len(outgoing.blob) > self.bytes_max:
            self.is_behind |= bool(read_envelope(outgoing.blob))
            return Receipt(verdict=VerdictKind.IGNORE, code=self.code, reason="no")
        if self.is_behind:
            return Receipt(verdict=VerdictKind.IGNORE, code=Code.SEQUENCE_GAP, reason="behind")
        return super()._store(outgoing)

    def read(self):
        sources = (MessageSource(each.header, each.blob, TOPIC, "") for each in self.log)
        return [message for source in sources for message in source.messages()]

    def payloads(self):
        return [each.payload for each in self.read()]


async def sent(relay, payloads, **limits):
    _, lanes = await opened(relay, **limits)
    for payload in payloads:
        await lanes.lane(TOPIC).send((payload, b""))
    return lanes


@pytest.mark.parametrize(("payloads", "count"), [(LINES, 7), ([b""] * (RECORDS_MAX + 1), 2)])
@virtual
async def test_waiting_records_fill_packs(payloads, count):
    lanes = await sent(relay := Relay(), payloads)
    assert lanes.stats.queued == len(payloads)
    await lanes.flush()
    assert (relay.payloads(), len(relay.log)) == (payloads, count)
    assert max(len(each.blob) for each in relay.log) <= PACK_BYTES_MAX
    assert all(Excerpt.of_pack(each.header, each.blob) for each in relay.log)
    assert (lanes.stats.stored, lanes.sender.queue.size_bytes) == (len(payloads), 0)


@virtual
async def test_a_lone_record_is_a_pack_and_waits_for_no_other():
    await (await sent(relay := Relay(), [b"alone"])).flush()
    assert [each.packed for each in relay.read()] == [True]
    assert trio.current_time() < 0.1


@virtual
async def test_other_messages_keep_their_place_and_their_form():
    _, lanes = await opened(relay := Relay())
    wrapper, lane = PayloadWrapper(pack=True), lanes.lane(TOPIC)
    calls = [
        ({"a": "1"}, None, 0),
        (None, None, 0),
        (None, "id", 0),
        (None, None, 1),
        ({}, None, 0),
    ]
    for options in calls:
        await lane.send(wrapper.queued(b"x", None, *options))
    await lane.publish(b"y")
    assert [(x.header.seq, x.packed, x.index, x.attributes) for x in relay.read()] == [
        (1, True, 0, {"a": "1"}),
        (1, True, 1, {}),
        (2, False, 0, {}),
        (3, False, 0, {}),
        (4, True, 0, {}),
        (5, False, 0, {}),
    ]
    assert wrapper.queued(large := bytes(2**21), None, None, None, 0) == large


@virtual
async def test_a_thread_changes_topics_without_waiting_for_the_loop():
    """A wait for each record would leave a few records in each pack."""
    _, lanes = await opened(relay := Relay())
    for topic in (TOPIC, other := f"{TOPIC}/other"):
        await lanes.send(topic, (LINES[0], b""))
    for line in LINES[1:100]:
        assert all(lanes.send_here(topic, (line, b"")) for topic in (TOPIC, other))
    await trio.sleep(1)
    assert sorted(relay.payloads()) == sorted(2 * LINES[:100])
    assert (len(relay.log), lanes.stats.stored) == (2, 200)


@virtual
async def test_a_threads_record_does_not_wait_for_a_topic_that_is_stuck():
    _, lanes = await opened(relay := Relay())
    await lanes.send(TOPIC, (b"first", b""))
    await lanes.send(f"{TOPIC}/stuck", (b"stuck", b""))
    await trio.sleep(10)
    assert lanes.send_here(TOPIC, (b"second", b""))
    await trio.sleep(1)
    assert relay.payloads() == [b"first", b"second"]
    await lanes.stop()


@pytest.mark.parametrize("code", [Code.BLOB_TOO_LARGE, Code.RATE_LIMITED])
@virtual
async def test_packs_shrink_to_a_limit_of_the_relay(code):
    await (await sent(relay := Relay(bytes_max=5000, code=code), LINES)).flush()
    assert relay.payloads() == LINES
    assert [each.header.seq for each in relay.log] == list(range(1, len(relay.log) + 1))
    assert len(relay.sent) - len(relay.log) == 4


@pytest.mark.parametrize("code", [Code.BLOB_TOO_LARGE, Code.RATE_LIMITED])
@pytest.mark.parametrize("count", [100, 480, 3000], ids=["one pack", "a small last one", "many"])
@virtual
async def test_packs_shrink_to_a_limit_that_was_lowered(code, count):
    await (lanes := await sent(relay := Relay(code=code), LINES)).flush()
    for relay.bytes_max in (5000, 1000):
        for line in LINES[:count]:
            await lanes.lane(TOPIC).send((line, b""))
        await lanes.lane(TOPIC).send(b"plain")
        await lanes.flush()
    assert relay.payloads() == [*LINES, *2 * [*LINES[:count], b"plain"]]
    assert [each.header.seq for each in relay.log] == list(range(1, len(relay.log) + 1))


@pytest.mark.parametrize("code", [Code.BLOB_TOO_LARGE, Code.RATE_LIMITED])
@virtual
async def test_only_the_record_that_is_too_large_fails(code):
    lanes = await sent(relay := Relay(bytes_max=5000, code=code), [b"a", bytes(6000), *LINES])
    with pytest.raises(PublishError, match="message 2 was refused") as caught:
        await lanes.flush()
    assert (caught.value.payloads, relay.payloads()) == ((bytes(6000),), [b"a", *LINES])


@virtual
async def test_an_error_gives_back_each_record():
    lanes = await sent(Relay(bytes_max=0, code=Code.POLICY_VIOLATION), LINES)
    await lanes.lane(TOPIC).send((b"last", encode_attributes({"a": "1"})))
    with pytest.raises(PublishError) as caught:
        await lanes.flush()
    error = caught.value
    assert (list(error.payloads), error.options[-1]) == (
        [*LINES, b"last"],
        {"attributes": {"a": "1"}},
    )
    assert len(error.topics) == lanes.stats.refused == len(LINES) + 1


@virtual
async def test_the_queue_is_bounded_and_closing_gives_it_back():
    _, lanes = await opened(relay := Relay(), queue_bytes_max=10_000, wait_s=1)
    relay.up, count = False, 0
    with pytest.raises(PublishError, match="queue is full"):  # noqa: PT012
        while count < 10_000:
            await lanes.lane(TOPIC).send((b"", b""))
            count += 1
    with pytest.raises(PublishError) as caught:
        await lanes.close(None)
    assert len(caught.value.payloads) == count
    await lanes.stop()


def with_signed_pack():
    backlog = PublishBacklog(LaneSigner(SigningKey.generate(), topic_namespace(TOPIC)))
    backlog.add_records(PendingRecords(LINES[:7]), 1)
    return backlog, backlog.outgoing(*backlog.batch(1, 1, 1000))


def proven_payloads(outgoing):
    header = MsgHeader.decode(outgoing.header)
    assert header.blob_commitment == sha3_commitment(outgoing.blob)
    return [payload for payload, _ in Excerpt.of_pack(header, outgoing.blob).rows.values()]


def test_a_later_run_sends_a_recorded_pack_unchanged_or_signs_it_twice_again():
    killed, first = with_signed_pack()
    (later := PublishBacklog(killed.signer)).restore(killed.state())
    assert later.records == 7
    assert later.outgoing(*later.batch(1, 1, 2000)) == first

    later.unsign()
    second = later.outgoing(*later.batch(1, 1, 3000))
    assert second.blob != first.blob
    assert proven_payloads(second) == proven_payloads(first) == LINES[:7]


def test_a_pack_whose_earlier_header_turns_up_is_sent_with_that_headers_blob():
    backlog, first = with_signed_pack()
    (message,) = backlog.signed
    backlog.answered([message], [Receipt(verdict=VerdictKind.IGNORE, code=Code.TIMESTAMP_INVALID)])
    assert backlog.unsign_from(message)
    assert backlog.outgoing(*backlog.batch(1, 1, 2000)).blob != first.blob

    backlog.answered([message], [Receipt(verdict=VerdictKind.IGNORE, code=Code.CONTENTION)])
    signer = backlog.signer
    head = Head(namespace_id=signer.namespace_id, parent_id=signer.parent, latest_seq=1)
    backlog.slots_to_read([message], head, [])
    backlog.shown([message], [MsgHeader.decode(first.header)])
    assert backlog.outgoing(message) == first
