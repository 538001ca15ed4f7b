"""The lanes' shares of a link, and what a measurement of it changes."""

import asyncio

import pytest

from luxrelay.bus.model.pacing import FIRST_BYTES, LEAST_BYTES, FairOrder, SendWindow
from luxrelay.client.core.lanes.uplink import Uplink
from luxrelay.client.io.runtime import AnyioRuntime

MIB = 1024 * 1024


def batches(window, bytes_per_s, round_trip_s, count, now=0.0):
    """Send as one lane does, and return the size of each batch."""
    sizes = []
    for _ in range(count):
        if window.wants_round_trip(now):
            window.answered(window.ping(now), now + round_trip_s)
        sizes.append(size := min(window.size_bytes, MIB))
        window.sent(size, now)
        window.answered(window.ping(now), now := now + round_trip_s + size / bytes_per_s)
    return sizes


def test_a_batch_takes_half_a_second_of_a_slow_link_and_grows_again():
    window = SendWindow()
    assert 15_000 < batches(window, 32_000, 0.05, 5)[-1] < 17_000
    assert batches(window, 1e8, 0.05, 5, now=100)[-1] == MIB


def test_a_long_round_trip_is_not_taken_for_a_slow_link_even_if_it_comes_later():
    window = SendWindow()
    assert batches(window, 1e8, 0.3, 4)[-1] == MIB
    assert batches(window, 1e8, 2.0, 30, now=100)[-1] == MIB


@pytest.mark.parametrize(("first_s", "size_bytes"), [(3.0, MIB), (0.01, MIB // 6)])
def test_a_late_answer_shrinks_it_only_if_the_bytes_have_delayed_it(first_s, size_bytes):
    window = SendWindow()
    batches(window, 1e8, 0.01, 5)
    ahead = window.ping(100)
    window.sent(MIB, 100)
    behind = window.ping(100)
    window.answered(ahead, 100 + first_s)
    window.answered(behind, 103.02)
    assert min(window.size_bytes, MIB) == pytest.approx(size_bytes, rel=0.05)


def test_timeouts_shrink_it_at_once():
    window = SendWindow()
    batches(window, 1e8, 0.01, 5)
    window.timed_out()
    assert window.size_bytes == FIRST_BYTES // 2
    for _ in range(9):
        window.timed_out()
    assert window.size_bytes == LEAST_BYTES


def test_small_items_pass_a_large_one_but_not_for_ever():
    order, passed = FairOrder(), 0
    order.add("large", 10_000)
    order.add("small", 100)
    while order.pop() == "small":
        passed += 1
        order.add("small", 100)
    assert 100 <= passed <= 200


def test_backlogs_wait_unsigned_and_a_small_batch_passes_them():
    async def main():
        uplink = Uplink(AnyioRuntime())
        first = await uplink.take(FIRST_BYTES)
        second, gone, third = (asyncio.create_task(uplink.take(FIRST_BYTES)) for _ in range(3))
        await asyncio.sleep(0)
        assert (await uplink.take(300)).is_small
        gone.cancel()
        uplink.give_back(first)
        await second
        assert not third.done()
        uplink.unanswered_bytes = uplink.window.sent(FIRST_BYTES, 0)
        uplink.grant()
        await asyncio.sleep(0)
        assert not third.done()
        uplink.window.arrived(FIRST_BYTES, 0)  # the second waits for replicas
        uplink.grant()
        await third
        assert uplink.taken_bytes == 2 * FIRST_BYTES

    asyncio.run(main())


def test_a_long_upload_is_measured_first_and_dated_for_its_arrival():
    async def leads(bytes_per_s):
        uplink, probes = Uplink(AnyioRuntime()), []

        async def probe(size_bytes):
            probes.append(size_bytes)
            uplink.window.measured(size_bytes, size_bytes / bytes_per_s, 0)

        uplink.probe = probe
        return [await uplink.lead_ms(x) // 1000 for x in (100_000, 2 * MIB, 2 * MIB)], len(probes)

    assert asyncio.run(leads(32_000)) == ([0, 55, 55], 1)
    assert asyncio.run(leads(1e7)) == ([0, 0, 0], 1)
