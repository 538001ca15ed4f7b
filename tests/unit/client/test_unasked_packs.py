"""When `send` packs without being asked to, and that its results stay those of records."""

import os
import random
import subprocess
import sys
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from itertools import accumulate
from pathlib import Path

import pytest
import trio

from luxrelay.bus import Code
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.records.pack import encode_attributes, pack, record_count, rows_of
from luxrelay.client.core.envelope import PayloadWrapper, arguments_of
from luxrelay.client.core.lanes.packing import BUSY_FROM, PACE_S
from luxrelay.client.core.lanes.pending import PendingRecords
from luxrelay.errors import PublishError
from luxrelay.node.core.commit.payload_limit import PayloadLimit

from . import one_key
from .test_core import TOPIC, virtual
from .test_packs import LINES, Relay
from .virtual import ROUND_TRIP_S, opened


@dataclass(eq=False)
class PackingRelay(Relay):
    allows: bool = True
    says: dict = field(default_factory=dict)
    """Further fields of its answer about a lane."""
    stored_at: list = field(default_factory=list)

    def _store(self, outgoing):
        self.stored_at.append(trio.current_time())
        return super()._store(outgoing)

    async def lane_status(self, parent, lane):
        return replace(await super().lane_status(parent, lane), packs=self.allows, **self.says)

    def counts(self):
        return [record_count(each.blob) for each in self.log]

    def payloads(self):
        return [payload for each in self.log for payload, _ in arguments_of(each.blob)]


async def unasked(relay, **limits):
    return (await opened(relay, packs_unasked=True, **limits))[1]


async def send_all(lanes, payloads, topic=TOPIC):
    for payload in payloads:
        if not lanes.send_here(topic, (payload, b"")):
            await lanes.send(topic, (payload, b""))


@virtual
async def test_a_short_burst_is_plain_and_a_long_one_is_packed():
    lanes = await unasked(relay := PackingRelay())
    await send_all(lanes, short := LINES[: BUSY_FROM - 1])
    await lanes.flush()
    assert [each.blob for each in relay.log] == short

    await send_all(lanes, 4 * LINES)
    await lanes.flush()
    assert relay.payloads() == short + 4 * LINES
    packed = relay.log[len(short) :]
    assert len(packed) < 30
    assert all(Excerpt.of_pack(each.header, each.blob) for each in packed)
    assert (lanes.stats.stored, lanes.sender.queue.records) == (len(short) + 4 * len(LINES), 0)


@pytest.mark.parametrize("version", [1, 2])
@pytest.mark.parametrize(
    ("document", "rate", "per_s", "burst"),
    [
        ({}, (200, 50), 200, 50),
        ({}, (40, 1000), 40, 1000),
        ({"senderMessagesPerS": 20, "senderBurstMessages": 60}, None, 20, 60),
    ],
    ids=["burst of a policy", "rate of a policy", "rate of a sender"],
)
@virtual
async def test_packs_keep_to_the_burst_and_the_rate(document, rate, per_s, burst, version):
    relay = PackingRelay(document=document, says={"rate": rate, "pack_format": version})
    lanes = await unasked(relay)
    await send_all(lanes, LINES[:1500])
    await lanes.flush()
    assert relay.payloads() == LINES[:1500]
    assert max(relay.counts()) == min(per_s, burst)
    for at, records in zip(relay.stored_at, accumulate(relay.counts()), strict=True):
        assert records <= burst + per_s * (at - relay.stored_at[0])
    assert relay.stored_at[-1] < 1.2 * 1500 / per_s


@pytest.mark.parametrize(("allows", "cell"), [(False, b""), (True, b"Ran id\0")])
@virtual
async def test_a_busy_sender_that_cannot_pack_says_why_once(caplog, allows, cell):
    lanes = await unasked(PackingRelay(allows=allows, says={"pack_obstacle": "the reason"}))
    for count, expected in (BUSY_FROM - 1, 0), (30, 1), (30, 1):
        for number in range(count):
            await lanes.send(f"{TOPIC}/{number % 2}", (b"x", cell))
        await lanes.flush()
        assert caplog.text.count("so sending is many times slower: the reason") == expected


@virtual
async def test_a_sender_packs_soon_after_an_obstacle_has_gone(caplog):
    relay = PackingRelay(allows=False, says={"pack_obstacle": "a partner is not heard yet"})
    lanes = await unasked(relay)
    await send_all(lanes, LINES[:BUSY_FROM])
    await lanes.flush()
    relay.allows, relay.says = True, {"pack_obstacle": "only the first format"}
    await trio.sleep(1.5)
    await send_all(lanes, LINES[:100])
    await lanes.flush()
    assert relay.counts()[-1] > 1
    assert "first format" not in caplog.text


@virtual
async def test_a_sender_that_flushes_often_packs_until_it_pauses():
    lanes = await unasked(relay := PackingRelay())
    for _ in range(40):
        await send_all(lanes, LINES[:10])
        await lanes.flush()
    assert relay.counts() == 250 * [1] + 15 * [10]
    assert trio.current_time() < 40 * PACE_S  # a caller that waits is not paced

    await trio.sleep(60)
    await send_all(lanes, LINES[:100])
    await lanes.flush()
    assert relay.counts()[-100:] == 100 * [1]


@pytest.mark.parametrize("topics", [1, 4])
@virtual
async def test_a_steady_sender_packs_and_makes_few_requests(topics):
    lanes = await unasked(relay := PackingRelay())
    for number, line in enumerate(LINES[:2000]):
        if number == 1000:
            relay.calls.clear()
            before = len(relay.log)
        await send_all(lanes, [line], f"{TOPIC}/{number % topics}")
        await trio.sleep(0.001)
    await trio.sleep(2 * PACE_S)
    assert sorted(relay.payloads()) == LINES[:2000]
    assert len(relay.calls) <= topics * (1 / PACE_S + 3)
    assert len(relay.log) - before <= topics * (1 / PACE_S + 3)


@virtual
async def test_a_lone_record_of_a_busy_sender_leaves_at_once_and_plain():
    lanes = await unasked(relay := PackingRelay())
    await send_all(lanes, LINES)
    await lanes.flush()
    await send_all(lanes, [b"alone"])
    await trio.sleep(1.1 * ROUND_TRIP_S)
    assert relay.log[-1].blob == b"alone"


@virtual
async def test_the_relays_setting_is_followed_when_it_changes():
    lanes, found = await unasked(relay := PackingRelay()), []
    for relay.allows in (False, True, False):
        before = len(relay.log)
        await send_all(lanes, LINES[:1100])
        await lanes.flush()
        found.append(len(relay.log) - before)
        await trio.sleep(11)
    assert found == [1100, 3, 1100]


@virtual
async def test_records_of_several_topics_queue_up_together():
    lanes = await unasked(relay := PackingRelay())
    for number in range(8):
        await send_all(lanes, LINES[:200], f"{TOPIC}/{number}")
    await lanes.flush()
    assert relay.counts() == 8 * [200]


@pytest.mark.parametrize("allows", [True, False])
@virtual
async def test_a_kill_loses_no_more_records_than_the_queue_holds(allows):
    lanes = await unasked(relay := PackingRelay(allows=allows), queue_max=1500)
    for count, line in enumerate(LINES, 1):
        await send_all(lanes, [line])
        if count % 100 == 1:
            assert count - sum(relay.counts()) <= 1500
    await lanes.flush()
    assert relay.payloads() == LINES


@virtual
async def test_a_plain_record_has_the_bytes_of_a_published_one():
    lanes, wrapper = await unasked(relay := PackingRelay()), PayloadWrapper(pack=True)
    calls = [(b"", None), (b"a", {}), (b"b", {"n": "1"}), (pack([(b"no pack", b"")]), None)]
    for payload, attributes in calls:
        await lanes.send(TOPIC, wrapper.queued(payload, None, attributes, None, 0))
    await lanes.flush()
    assert [each.blob for each in relay.log] == [wrapper.blob(*x, None, 0) for x in calls]


@virtual
async def test_a_limit_that_every_plain_record_meets_refuses_none():
    lanes = await unasked(relay := PackingRelay(bytes_max=len(LINES[0])))
    await send_all(lanes, LINES[:1100])
    await lanes.flush()
    assert [each.blob for each in relay.log] == LINES[:1100]


@virtual
async def test_only_the_record_that_is_too_large_is_given_back():
    lanes = await unasked(relay := PackingRelay(bytes_max=5000))
    await send_all(lanes, LINES[:700])
    await lanes.send(TOPIC, (bytes(6000), encode_attributes({"n": "1"})))
    await send_all(lanes, LINES[700:])
    with pytest.raises(PublishError, match="message 701 was refused") as caught:
        await lanes.flush()
    assert caught.value.payloads == (bytes(6000),)
    assert caught.value.options == ({"attributes": {"n": "1"}},)
    assert (relay.payloads(), lanes.stats.refused) == (LINES, 1)


@pytest.mark.parametrize("allows", [True, False])
@virtual
async def test_closing_gives_back_each_record_that_is_not_stored(allows):
    lanes = await unasked(relay := PackingRelay(allows=allows), wait_s=1)
    await send_all(lanes, 2 * LINES)
    relay.up = False
    with pytest.raises(PublishError) as caught:
        await lanes.close(None)
    await lanes.stop()
    assert relay.payloads() + list(caught.value.payloads) == 2 * LINES


@virtual
async def test_a_pack_that_was_signed_ahead_is_cut_again_for_a_lower_limit():
    lanes = await unasked(relay := PackingRelay(code=Code.BLOB_TOO_LARGE))
    await send_all(lanes, 3 * LINES)
    relay.bytes_max = 10_000
    await send_all(lanes, 2 * LINES)
    await lanes.flush()
    assert relay.payloads() == 5 * LINES


@pytest.mark.parametrize("allows", [True, False])
@virtual
async def test_runs_of_records_follow_the_same_rule(allows):
    lanes = await unasked(relay := PackingRelay(allows=allows))
    for first in range(0, 1200, 400):
        await lanes.lane(TOPIC).send_records(PendingRecords(LINES[first : first + 400]))
    await lanes.flush()
    await lanes.lane(TOPIC).send_records(PendingRecords(LINES[1200:1201]))
    await lanes.flush()
    assert relay.payloads() == LINES[:1201]
    assert sum(len(rows_of(each.blob) or ()) for each in relay.log) == 1200 * allows


@pytest.mark.parametrize("limit", [{"queue_max": 50}, {"queue_bytes_max": 50 * len(LINES[0])}])
@virtual
async def test_a_run_keeps_to_the_limits_of_the_queue(limit):
    lanes = await unasked(relay := PackingRelay(), **limit)
    await lanes.lane(TOPIC).send_records(PendingRecords(LINES[:400]))
    await lanes.flush()
    assert relay.payloads() == LINES[:400]
    assert 25 < lanes.sender.queue.records_peak <= 50


@pytest.mark.parametrize("shape", ["with ids", "of uneven size"])
@virtual
async def test_packs_need_no_more_requests_than_plain_messages(shape):
    wrapper, rng, requests = PayloadWrapper(pack=True), random.Random(0), {}
    calls = [(LINES[n], None, None, None if n % 3 else str(n), 0) for n in range(1100)]
    if shape == "of uneven size":
        calls = [(bytes(rng.randint(5000, 24_000)), None, None, None, 0) for _ in calls]
    for allows in (True, False):
        lanes = await unasked(relay := PackingRelay(allows=allows, document={"defaultReplicas": 1}))
        for call in calls:
            await lanes.send(TOPIC, wrapper.queued(*call))
        await lanes.flush()
        assert relay.payloads() == [payload for payload, *_ in calls]
        assert (len(relay.log) < len(calls)) == allows
        requests[allows] = [name for name, _ in relay.calls].count("submit")
    assert requests[True] <= requests[False] + 3  # each new largest size ends a batch


@pytest.mark.parametrize("count", [1, 2], ids=["one relay", "two relays"])
@virtual
async def test_a_relay_keeps_the_sequences_behind_a_pack_that_is_too_large(tmp_path, count):
    with ExitStack() as stack:
        relays = [one_key.Relay(x, stack) for x in one_key.open_stores(stack, tmp_path)[:count]]
        _, lanes = await opened(*relays)
        await send_all(lanes, LINES[:200], one_key.TOPIC)
        await lanes.flush()
        for relay in relays:
            relay.paths.client_ingest._payloads = PayloadLimit(5000, 0, None)
        await send_all(lanes, LINES[:100], one_key.TOPIC)
        await lanes.send(one_key.TOPIC, b"plain")
        await lanes.flush()
    log = [each for relay in relays for each in relay.log]
    payloads = [payload for each in log for payload, _ in arguments_of(each.blob)]
    assert payloads == [*LINES[:200], *LINES[:100], b"plain"]
    assert [each.header.seq for each in log] == list(range(1, len(log) + 1))


def test_the_nightlys_folder_forces_packs_on():
    code = (
        "from luxrelay import Client\n"
        "print(Client('127.0.0.1:1', lazy=True)._inner._lanes.sender.packs_unasked)"
    )
    folder = Path(__file__).parents[2] / "support/forced_packs"
    variables = os.environ | {"PYTHONPATH": str(folder)}
    assert subprocess.check_output([sys.executable, "-c", code], env=variables).split() == [
        b"False"
    ]
