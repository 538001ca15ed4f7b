"""Keys, ids, delays and deletions on their way through a lane, in each format that relays offer."""

import random
from dataclasses import dataclass, replace

import pytest
import trio

from luxrelay.bus import Code, VerdictKind
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.records.pack import PACK_BYTES_MAX, delay_of, format_of
from luxrelay.bus.verdict import Receipt
from luxrelay.client.core.envelope import PayloadWrapper, arguments_of
from luxrelay.errors import ClientArgumentError, PublishError

from .test_core import TOPIC, virtual
from .test_packs import LINES
from .test_unasked_packs import PackingRelay, send_all, unasked

WRAPPER = PayloadWrapper(pack=True)
OPTIONS = [
    {},
    {"key": "schlüssel"},
    {"id": "job"},
    {"attributes": {"a": "1"}, "id": "job", "key": "k" * 1024},
    {"key": "gone", "deleted": True},
]
CALLS = [
    (b"" if "deleted" in options else LINES[number], options | delay)
    for delay in ({}, {"delay_s": 1.5}, {"delay_s": 2})
    for number, options in enumerate(20 * OPTIONS)
]


@dataclass(eq=False)
class OfferingRelay(PackingRelay):
    version: int = 2
    compress: bool = True
    retry_after_ms: int = 1000

    async def lane_status(self, parent, lane):
        status = await super().lane_status(parent, lane)
        return replace(status, pack_format=self.version, compress=self.compress)

    def _store(self, outgoing):
        if format_of(outgoing.blob) > self.version:
            code, wait_ms = Code.CATCHING_UP, self.retry_after_ms
            return Receipt(verdict=VerdictKind.IGNORE, code=code, retry_after_ms=wait_ms)
        return super()._store(outgoing)


def queued(payload, *, attributes=None, id=None, delay_s=0, key=None, deleted=False):  # noqa: A002
    return WRAPPER.queued(payload, None, attributes, id, delay_s, key, deleted)


async def send_calls(lanes):
    for payload, options in CALLS:
        if not lanes.send_here(TOPIC, item := queued(payload, **options)):
            await lanes.send(TOPIC, item)


@pytest.mark.parametrize(
    ("offer", "formats", "messages"),
    [({}, {2}, 3), ({"version": 1}, {0, 1}, 261), ({"allows": False}, {0}, 300)],
    ids=["new format", "old format", "plain"],
)
@virtual
async def test_a_reader_gets_each_record_with_its_fields(offer, formats, messages):
    lanes = await unasked(relay := OfferingRelay(**offer))
    await send_calls(lanes)
    await lanes.flush()
    assert [(x.payload, x.attributes, x.id, x.key, x.deleted) for x in relay.read()] == [
        (payload, x.get("attributes", {}), x.get("id"), x.get("key"), "deleted" in x)
        for payload, x in CALLS
    ]
    assert [call for each in relay.log for call in arguments_of(each.blob)] == CALLS
    assert ({format_of(each.blob) for each in relay.log}, len(relay.log)) == (formats, messages)
    for each in relay.log:
        if format_of(each.blob):
            assert Excerpt.of_pack(each.header, each.blob).delay_ms == delay_of(each.blob)
    assert lanes.sender.queue.size_bytes == 0


@virtual
async def test_an_error_gives_back_the_arguments_of_each_call():
    lanes = await unasked(OfferingRelay(bytes_max=0, code=Code.POLICY_VIOLATION))
    await send_calls(lanes)
    await lanes.lane(TOPIC).drain()
    last = {"key": "last", "delay_s": 3}
    with pytest.raises(PublishError) as caught:
        await lanes.send(TOPIC, queued(b"x", **last))
    error = caught.value
    assert list(zip(error.payloads, error.options, strict=True)) == [*CALLS, (b"x", last)]


@pytest.mark.parametrize(
    ("payload", "options", "words"),
    [
        (b"x", {"key": "k", "deleted": True}, "a deletion has no payload"),
        (b"", {"deleted": True}, "a deletion needs a record key"),
        (b"x", {"key": ""}, "1 to 1024 bytes"),
        (b"x", {"key": b"k"}, "expected str"),
        (b"x", {"attributes": {"luxrelay.key": "k"}}, "luxrelay.key"),
        (bytes(2**21), {"key": "k"}, "exceed the limit"),
        (bytes(2**21 + 1), {}, "exceeds the limit"),
    ],
    ids=range(7),
)
def test_bad_arguments_are_refused_by_the_call(payload, options, words):
    with pytest.raises(ClientArgumentError, match=words):
        queued(payload, **options)


@pytest.mark.parametrize(
    ("compress", "is_random", "is_smaller"),
    [(True, False, True), (False, False, False), (True, True, False)],
)
@virtual
async def test_packs_are_compressed_where_that_is_allowed_and_helps(
    compress, is_random, is_smaller
):
    rng = random.Random(0)
    payloads = [rng.randbytes(100) for _ in LINES] if is_random else LINES
    lanes = await unasked(relay := OfferingRelay(compress=compress))
    await send_all(lanes, payloads)
    await lanes.flush()
    sizes = [len(each.blob) for each in relay.log]
    assert (relay.payloads(), sum(sizes) < 100 * len(LINES)) == (payloads, is_smaller)
    assert max(sizes) <= PACK_BYTES_MAX


@virtual
async def test_a_sender_never_unpacks_what_it_has_packed(monkeypatch):
    monkeypatch.setattr("luxrelay.bus.records.pack.decode_body", None)
    lanes = await unasked(OfferingRelay())
    await send_all(lanes, 4 * LINES)
    await lanes.flush()
    assert lanes.stats.stored == 4 * len(LINES)


@pytest.mark.parametrize("retry_after_ms", [0, 1000])
@virtual
async def test_packs_are_cut_again_for_a_relay_that_no_longer_offers_their_format(retry_after_ms):
    lanes = await unasked(relay := OfferingRelay(retry_after_ms=retry_after_ms))
    await send_calls(lanes)
    await lanes.flush()
    relay.version = 1
    await send_calls(lanes)
    await lanes.flush()
    assert [call for each in relay.log for call in arguments_of(each.blob)] == 2 * CALLS
    assert [each.header.seq for each in relay.log] == list(range(1, len(relay.log) + 1))
    assert trio.current_time() < 15
