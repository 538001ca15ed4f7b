"""A publish with a timeout ends in time, and is right about what becomes of its message."""

import random

import pytest
import trio

from luxrelay.bus import Code, SigningKey, VerdictKind
from luxrelay.bus.verdict import Receipt
from luxrelay.client import PublisherConfig
from luxrelay.client.core.client import ClientCore
from luxrelay.client.core.lanes.table import PublishLaneTable
from luxrelay.client.core.relay_choice import RelayChoice
from luxrelay.client.sender import make_sender
from luxrelay.errors import PublishError

from .virtual import MemoryRelay, VirtualRuntime, in_virtual_time, opened, true_ms

TOPIC = "/jobs/1/orders"


def stored(relay):
    """Return the payloads, which have each sequence from 1 on once."""
    found = sorted(relay.log, key=lambda each: each.header.seq)
    assert [each.header.seq for each in found] == list(range(1, len(found) + 1))
    return [each.blob for each in found]


async def timed_out(lanes, payload, timeout_s=2.0):
    began = trio.current_time()
    with pytest.raises(PublishError) as caught:
        await lanes.lane(TOPIC).publish(payload, timeout_s=timeout_s)
    assert timeout_s <= trio.current_time() - began + 1e-6 <= 1.12 * timeout_s
    return caught.value


class FullRelay(MemoryRelay):
    full = False

    def _store(self, outgoing):
        # As a real relay does, it knows a duplicate before it looks for room.
        if self.full and all(each.header.encode() != outgoing.header for each in self.log):
            return Receipt(verdict=VerdictKind.IGNORE, code=Code.STORE_FULL, reason="it is full")
        return super()._store(outgoing)


@pytest.mark.parametrize("count", [1, 3])
def test_waiting_for_room_on_a_full_disk_is_logged(count, caplog):
    async def test():
        relays = [FullRelay() for _ in range(count)]
        _, lanes = await opened(*relays)
        for relay in relays:
            relay.full = True
        await lanes.lane(TOPIC).send(b"waits")
        await trio.sleep(20)
        assert 1 <= caplog.text.count("it is full") <= count
        relays[0].full = False
        await lanes.flush()
        assert stored(relays[0]) == [b"waits"]

    in_virtual_time(test)


class ImpairedRelay(FullRelay):
    def _store(self, outgoing):
        if self.full:
            refusal = {"code": Code.CATCHING_UP, "reason": "it is full", "retry_after_ms": 1000}
            return Receipt(verdict=VerdictKind.IGNORE, **refusal)
        return super()._store(outgoing)


@pytest.mark.parametrize("kind", [FullRelay, ImpairedRelay])
def test_a_relay_that_returns_with_a_full_disk_is_logged_again(kind, caplog):
    async def test():
        _, lanes = await opened(relay := kind())
        relay.up, relay.full = False, True
        await lanes.lane(TOPIC).send(b"waits")
        await trio.sleep(10)
        relay.up = True
        await trio.sleep(20)
        assert [caplog.text.count(each) for each in ("it is down", "it is full")] == [1, 1]

    in_virtual_time(test)


@pytest.mark.parametrize(("fault", "value"), [("up", False), ("full", True)])
def test_a_message_that_no_relay_has_is_withdrawn_from_among_others(fault, value):
    async def test():
        _, lanes = await opened(relay := FullRelay())
        lane = lanes.lane(TOPIC)
        await lane.publish(b"first")
        setattr(relay, fault, value)
        await lane.send(b"before")
        async with trio.open_nursery() as tasks:
            tasks.start_soon(lane.send, b"after")
            error = await timed_out(lanes, b"late!")
        assert (error.withdrawn, error.payloads, error.topics) == (True, (b"late!",), (TOPIC,))
        setattr(relay, fault, not value)
        await lanes.flush()
        assert stored(relay) == [b"first", b"before", b"after"]
        assert (lanes.stats.stored, lanes.stats.refused, lanes.sender.queue.size_bytes) == (3, 1, 0)

    in_virtual_time(test)


def test_a_message_whose_answer_is_lost_is_not_withdrawn():
    async def test():
        _, lanes = await opened(relay := MemoryRelay(fate=lambda: "answer"))
        assert not (await timed_out(lanes, b"sent")).withdrawn
        assert (await timed_out(lanes, b"behind it")).withdrawn
        relay.fate = lambda: ""
        await lanes.flush()
        assert stored(relay) == [b"sent"]

    in_virtual_time(test)


def test_the_wait_for_room_counts_and_withdrawals_are_no_progress():
    async def test():
        _, lanes = await opened(relay := MemoryRelay(), queue_max=2, wait_s=5)
        relay.up, began = False, trio.current_time()

        async def patient():
            with pytest.raises(PublishError) as caught:
                await lanes.lane(TOPIC).publish(b"patient")
            assert not caught.value.withdrawn
            assert trio.current_time() - began == pytest.approx(5)

        async with trio.open_nursery() as tasks:
            tasks.start_soon(patient)
            for _ in range(4):
                await timed_out(lanes, b"withdrawn")
        await lanes.lane(TOPIC).send(b"fills the queue")
        assert (await timed_out(lanes, b"no room", 8.0)).withdrawn
        relay.up = True
        await lanes.flush()
        assert stored(relay) == [b"patient", b"fills the queue"]

    in_virtual_time(test)


@pytest.mark.parametrize("seed", range(6))
def test_exactly_the_withdrawn_messages_are_never_stored(seed):
    rng, kept, withdrawn = random.Random(seed), [], []

    async def publish(lanes, payload):
        try:
            await lanes.lane(TOPIC).publish(payload, timeout_s=rng.choice([0.005, 0.03, 0.3, 3]))
        except PublishError as error:
            if error.withdrawn:
                withdrawn.append(payload)
                return
        kept.append(payload)

    async def test():
        log, fates = [], ["", "", "", "", "request", "answer"]
        relays = [FullRelay(log, fate=lambda: rng.choice(fates)) for _ in range(1 + seed % 2)]
        _, lanes = await opened(*relays, seed=seed)
        async with trio.open_nursery() as tasks:
            for number in range(120):
                tasks.start_soon(publish, lanes, b"%03d" % number)
                await trio.sleep(rng.choice([0.001, 0.01, 0.2]))
                if rng.random() < 0.2:
                    relay = rng.choice(relays)
                    relay.up, relay.full = rng.random() < 0.6, rng.random() < 0.3
        for relay in relays:
            relay.up, relay.full = True, False
        await lanes.flush()
        assert stored(relays[0]) == sorted(kept)

    in_virtual_time(test)
    assert min(len(kept), len(withdrawn)) > 5


def test_a_lane_signs_nothing_before_it_knows_the_network():
    async def test():
        relay = MemoryRelay(up=False, document={"network": "ours", "signing": "bound"})
        core = ClientCore(VirtualRuntime(0), RelayChoice([relay], ["relay"]))
        lanes = PublishLaneTable(
            core, make_sender(SigningKey.generate(), PublisherConfig(clock_ms=true_ms))
        )
        await lanes.lane(TOPIC).send(b"queued")
        assert (await timed_out(lanes, b"withdrawn")).withdrawn
        relay.up = True
        await lanes.flush()
        assert stored(relay) == [b"queued"]
        assert relay.checks.bound_network == "ours"
        relay.checks.check(relay.log[0].header, b"queued")

    in_virtual_time(test)
