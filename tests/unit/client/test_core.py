"""Lanes, subscriptions, members and requests through outages of hours, in virtual time."""

import random
from dataclasses import replace
from functools import wraps
from itertools import pairwise

import pytest
import trio

from luxrelay.bus import Code, VerdictKind, sender_address
from luxrelay.bus.verdict import Receipt
from luxrelay.client.core.activity import Receiving
from luxrelay.client.core.lanes import table
from luxrelay.client.core.requests.caller import Callers
from luxrelay.client.core.requests.reply_topic import ReplyTopic
from luxrelay.client.core.requests.service import RequestService
from luxrelay.client.core.topics import Topics
from luxrelay.client.subscriber import _reader
from luxrelay.errors import ClientRefusedError, PublishError, ReplicationError, RequestTimeoutError

from .virtual import MemoryRelay, in_virtual_time, opened, true_ms

TOPIC = "/core/1/a"


def virtual(test):
    return wraps(test)(lambda *values, **named: in_virtual_time(lambda: test(*values, **named)))


def stored(relay, lane):
    """Return a lane's payloads; it has each sequence once, and time does not go back in it."""
    headers = [each.header for each in relay.lane(lane.id)]
    assert [each.seq for each in headers] == list(range(1, len(headers) + 1))
    assert all(a.timestamp <= b.timestamp for a, b in pairwise(headers))
    return [each.blob for each in relay.lane(lane.id)]


async def reading(core, topics, **options):
    reader = _reader(core, Topics(topics), latest=False, on_event=lambda _: None, **options)
    await reader.open()
    return reader


async def take(reader, timeout_s=3600):
    return await reader.take(timeout_s, Receiving())


@pytest.mark.parametrize("seed", range(5))
@virtual
async def test_lost_requests_answers_and_relays_lose_and_repeat_nothing(seed):
    rng, log = random.Random(seed), []
    relays = [
        MemoryRelay(log, fate=lambda: rng.choice(["", "", "request", "answer"])) for _ in range(3)
    ]
    core, lanes = await opened(*relays, seed=seed)
    topics = [f"/core/1/{n}" for n in range(3)]
    reader, payloads = await reading(core, topics), [b"%d" % n for n in range(20)]
    for payload in payloads:
        down = rng.choice(relays)
        for relay in relays:
            relay.up = relay is not down
        for topic in topics:
            await lanes.lane(topic).send(payload)
        await trio.sleep(rng.random())
    await lanes.flush()
    read = [await take(reader) for _ in range(60)]
    assert await take(reader, 30) is None
    for topic in topics:
        assert stored(relays[0], lanes.lane(topic)) == payloads
        assert [each.payload for each in read if each.topic == topic] == payloads
    assert len({each.digest for relay in relays for each in relay.sent}) == 60, "none signed twice"


@virtual
async def test_an_outage_is_waited_out_with_bounded_pauses_and_one_warning(caplog):
    _, lanes = await opened(relay := MemoryRelay())
    relay.up = False
    for n in range(50):
        await lanes.lane(f"/core/1/{n}").send(b"x")
    with pytest.raises(PublishError, match="no message was stored for 60 s: it is down"):
        await lanes.flush()
    assert trio.current_time() == pytest.approx(60, abs=1)
    assert 60 / 3 < sum(time > 30 for _, time in relay.calls) * 2 < 3 * 60  # not of each lane
    assert caplog.text.count("trying again") == 1
    relay.up = True
    await lanes.flush()
    assert (lanes.stats.stored, len(relay.log)) == (50, 50)
    assert trio.current_time() < 65


@virtual
async def test_closing_in_an_outage_waits_once_and_returns_all_messages():
    _, lanes = await opened(relay := MemoryRelay())
    relay.up = False
    for name in "abc":
        await lanes.lane(name).send(name.encode())
    with pytest.raises(PublishError) as caught:
        await lanes.close(None)
    assert trio.current_time() < 61
    assert (caught.value.topics, caught.value.payloads) == (("a", "b", "c"), (b"a", b"b", b"c"))


@virtual
async def test_a_message_that_grew_old_in_an_outage_keeps_its_sequence():
    _, lanes = await opened(relay := MemoryRelay(), wait_s=7200)
    relay.fate = lambda: "request" * (trio.current_time() < 300)
    await lanes.lane(TOPIC).publish(b"old")
    assert stored(relay, lanes.lane(TOPIC)) == [b"old"]


@virtual
async def test_a_lane_keeps_to_the_relays_rate():
    relay = MemoryRelay(document={"senderMessagesPerS": 2, "senderBurstMessages": 10})
    _, lanes = await opened(relay)
    for _ in range(50):
        await lanes.lane(TOPIC).send(b"x")
    await lanes.flush()
    assert trio.current_time() == pytest.approx(20, abs=1)


@virtual
async def test_an_idle_lane_has_no_task_and_is_forgotten_beyond_the_limit(monkeypatch):
    monkeypatch.setattr(table, "LANES_MAX", 2)
    _, lanes = await opened(relay := MemoryRelay())
    first = lanes.lane(TOPIC)
    for topic in (TOPIC, "b", "c", TOPIC):
        await lanes.lane(topic).publish(b"x")
        await trio.sleep(2)
        assert lanes.lane(topic).is_idle
    assert lanes.lane(TOPIC) is not first
    assert (stored(relay, first), lanes.stats.stored) == ([b"x", b"x"], 4)


@virtual
async def test_all_topics_share_one_queue_and_a_new_one_still_gets_in():
    _, lanes = await opened(relay := MemoryRelay(), queue_max=4)
    relay.up = False
    for topic in "aabb":
        await lanes.lane(topic).send(b"x")
    with pytest.raises(PublishError, match="no message was stored"):
        await lanes.lane("a").send(b"too many")
    await lanes.lane("c").send(b"x")
    assert lanes.stats.queued == 5


@pytest.mark.parametrize(
    ("before", "fate", "seq"), [("", "refused", 2), ("request", "may have", 3)]
)
@virtual
async def test_a_refused_token_settles_the_message_and_the_lane_goes_on(before, fate, seq):
    _, lanes = await opened(relay := MemoryRelay())
    lane, refusal = lanes.lane(TOPIC), ClientRefusedError("gateway.scope: not this topic")
    refusal.status, refusal.problem = 403, {"code": "gateway.scope"}
    await lane.publish(b"first")
    fates = [before] if before else []

    def refuse():
        if not fates:
            raise refusal
        return fates.pop()

    relay.fate = refuse
    with pytest.raises(PublishError, match=f"{fate}.*not this topic") as caught:
        await lane.publish(b"refused")
    relay.fate = lambda: ""
    await lane.publish(b"next")
    assert caught.value.payloads == (b"refused",)
    assert [(x.header.seq, x.blob) for x in relay.log] == [(1, b"first"), (seq, b"next")]


@pytest.mark.parametrize("error_ms", [45_000, -45_000, 86_400_000])
@virtual
async def test_a_wrong_clock_is_corrected_and_reported_once(error_ms, caplog):
    _, lanes = await opened(relay := MemoryRelay(), clock_ms=lambda: true_ms() + error_ms)
    for topic in "ab":
        await lanes.lane(topic).publish(b"x")
    assert len(relay.sent) == 2
    assert caplog.text.count("using the relay's time") == 1


@virtual
async def test_a_clock_that_is_set_while_the_client_runs_costs_no_refusal():
    error_ms = [0]
    _, lanes = await opened(relay := MemoryRelay(), clock_ms=lambda: true_ms() + error_ms[0])
    for error_ms[0] in (0, 3_600_000, 0):
        await lanes.lane(TOPIC).publish(b"x")
    assert (stored(relay, lanes.lane(TOPIC)), len(relay.sent)) == ([b"x"] * 3, 3)


@virtual
async def test_the_time_of_one_relay_is_no_floor_at_another():
    first, second = MemoryRelay(ahead_ms=25_000), MemoryRelay()
    second.up = False
    _, lanes = await opened(first, second)
    await lanes.lane(TOPIC).publish(b"x")
    assert first.log[0].header.timestamp > true_ms() + 24_000
    first.up, second.up = False, True
    await lanes.lane("other").publish(b"moves the client")
    await lanes.lane(TOPIC).publish(b"y")
    assert second.log[-1].header.timestamp <= true_ms()


@virtual
async def test_topics_beyond_a_streams_limit_get_further_streams():
    relay = MemoryRelay(document={"subscriptionNamespacesMax": 2})
    core, lanes = await opened(relay)
    reader = await reading(core, list("abcde"))
    for topic in "abcde":
        await lanes.lane(topic).publish(b"x")
    assert sorted([(await take(reader)).topic for _ in range(5)]) == list("abcde")
    assert sorted(len(each["namespaces"]) for each in relay.frames) == [1, 2, 2]


def limit_streams(relay, until_s):
    """Refuse streams for their rate until a time."""
    open_stream = relay.open_stream

    async def limited(request):
        if trio.current_time() < until_s:
            error = ClientRefusedError("too fast")
            error.status, error.problem, error.retry_after = 429, {"code": "gateway.rate"}, 0.2
            raise error
        return await open_stream(request)

    relay.open_stream = limited


@pytest.mark.parametrize("group", [None, "workers"])
@virtual
async def test_opening_waits_a_minute_for_a_relay_that_limits_its_rate(group):
    core, lanes = await opened(relay := MemoryRelay())
    await lanes.lane(TOPIC).publish(b"a")
    limit_streams(relay, 30)
    assert (await take(await reading(core, TOPIC, group=group))).payload == b"a"
    limit_streams(relay, 1000)
    with pytest.raises(ClientRefusedError, match="too fast"):
        await reading(core, TOPIC, group=group)
    assert 90 < trio.current_time() < 105


@virtual
async def test_a_member_keeps_its_jobs_over_a_restart_and_repeats_its_acknowledgement():
    core, lanes = await opened(relay := MemoryRelay())
    for payload in (b"a", b"b", b"c"):
        await lanes.lane(TOPIC).publish(payload)
    member = await reading(core, TOPIC, group="workers", in_flight_max=2)
    first, second = await take(member), await take(member)
    assert await take(member, 10) is None
    relay.up = False
    first.ack()
    await trio.sleep(100)
    relay.up = True
    assert (await take(member)).payload == b"c"
    joins = [each for each in relay.frames if each["type"] == "join"]
    assert joins[1]["holding"] == [second.header.content_id.hex()]
    assert joins[0]["member"] == joins[1]["member"]
    assert [x for each in relay.frames for x in each.get("ack", ())] == [
        first.header.content_id.hex()
    ]


@virtual
async def test_a_request_is_finished_by_its_reply_or_its_deadline():
    core, lanes = await opened(requests := MemoryRelay())
    address = sender_address(lanes.sender.key.public_field)
    callers = Callers(core, lanes.lane, address)
    member = _reader(core, Topics(TOPIC), latest=False, group="service", in_flight_max=8)
    service = RequestService(core, TOPIC, member, ReplyTopic(core, TOPIC, None), lanes.lane)
    await service.open()

    def finished():
        return {x for each in requests.frames for x in each.get("ack", ())}

    async def answer():
        ignored = await take(service)
        await trio.sleep(50)
        assert not finished()
        answered = await take(service)
        assert finished() == {ignored.header.content_id.hex()}
        await service.reply(answered, b"yes", ok=True)
        await member.ack()
        assert answered.header.content_id.hex() in finished()

    async with trio.open_nursery() as tasks:
        tasks.start_soon(answer)
        with pytest.raises(RequestTimeoutError):
            await callers.request(TOPIC, b"ignored", 100, [], None)
        await trio.sleep(2)
        assert (await callers.request(TOPIC, b"again", 100, [], None)).payload == b"yes"


@virtual
async def test_lanes_sign_only_when_their_batch_may_leave(monkeypatch):
    """Else those at the end of a long queue would be refused for their timestamps."""
    monkeypatch.setattr("luxrelay.client.core.client._BATCHES_MAX", 2)
    _, lanes = await opened(relay := MemoryRelay())
    for n in range(10):
        await lanes.lane(f"/core/1/{n}").send(b"x")
    await lanes.flush()
    assert len(relay.log) == 10
    assert max(each.received_at - each.header.timestamp for each in relay.log) <= 11
    assert len({each.received_at for each in relay.log}) >= 5


@virtual
async def test_the_wait_for_replicas_grows_until_a_busy_relay_can_meet_it():
    waits = []

    class Busy(MemoryRelay):
        async def submit(self, messages, replicas):
            waits.append(replicas.wait_s)
            receipts = await super().submit(messages, replicas)
            await trio.sleep(min(replicas.wait_s, 5))
            if replicas.wait_s >= 5:
                return [replace(each, stored_by=("a", "b")) for each in receipts]
            error = ReplicationError("1 of 2 relays has the message")
            error.receipts = [replace(each, stored_by=("a",)) for each in receipts]
            raise error

    _, lanes = await opened(Busy(), replicas=2)
    receipt = await lanes.lane(TOPIC).publish(b"x")
    assert (len(receipt.stored_by), waits) == (2, [2, 15])


@virtual
async def test_a_message_in_doubt_waits_for_a_relay_that_takes_nothing_for_now():
    class Full(MemoryRelay):
        def _store(self, outgoing):
            if self.log and trio.current_time() < 20:
                return Receipt(verdict=VerdictKind.IGNORE, code=Code.CATCHING_UP, reason="full")
            return replace(
                super()._store(outgoing), stored_by=("a", "b")[: 1 + len(self.sent) // 2]
            )

    _, lanes = await opened(relay := Full(), replicas=2)
    receipt = await lanes.lane(TOPIC).publish(b"x")
    assert (len(receipt.stored_by), len(relay.log), trio.current_time() > 20) == (2, 1, True)


@pytest.mark.parametrize("answer_s", [0.1, 1.5])
@virtual
async def test_opening_waits_for_a_busy_relay_no_longer_than_the_application_allows(answer_s):
    core, _ = await opened(MemoryRelay())
    core.busy_max_s, began = 3, trio.current_time()

    async def refuse():
        await trio.sleep(answer_s)
        error = ClientRefusedError("it asks its peers")
        error.status, error.retry_after = 503, 1
        raise error

    with pytest.raises(ClientRefusedError, match="it asks its peers"):
        await core.first(refuse)
    assert 2 < trio.current_time() - began < 3.01
