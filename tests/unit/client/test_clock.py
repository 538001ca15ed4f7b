"""Whose time a client signs with, in virtual time."""

import pytest
import trio

from .test_core import TOPIC, virtual
from .virtual import MemoryRelay, opened, true_ms

MINUTE, YEAR = 60_000, 365 * 86_400_000


def cluster(*ahead_ms):
    log = []
    return [MemoryRelay(log, ahead_ms=each) for each in ahead_ms]


async def error_ms(lanes, relay):
    """Publish, and return how far the message is dated ahead, in whole seconds."""
    await lanes.lane(TOPIC).publish(b"x")
    return round(relay.log[-1].header.timestamp - true_ms(), -3)


@pytest.mark.parametrize("device_ms", [0, 10 * MINUTE, -YEAR])
@pytest.mark.parametrize("jump_ms", [MINUTE, -MINUTE, YEAR, -YEAR // 2])
@pytest.mark.parametrize("running", [False, True])
@virtual
async def test_one_relays_time_is_not_adopted(device_ms, jump_ms, running, caplog):
    relays = cluster(0 if running else jump_ms, 0, 0)
    _, lanes = await opened(*relays, clock_ms=lambda: true_ms() + device_ms)
    assert await error_ms(lanes, relays[0]) == 0
    relays[0].ahead_ms = jump_ms
    assert await error_ms(lanes, relays[0]) == 0
    assert [each.header.seq for each in relays[0].log] == [1, 2]
    assert caplog.text.count("its time is not used") == 1


async def exact_error_ms(lanes, relay):
    """Publish, and return how far the timestamp lies outside the call and the trip before it."""
    began_ms = true_ms() - 10
    await lanes.lane(TOPIC).publish(b"x")
    timestamp = relay.log[-1].header.timestamp
    return timestamp - min(max(began_ms, timestamp), true_ms())


@pytest.mark.parametrize("device_ms", [-3000, -200, -30, 60, 3000])
@pytest.mark.parametrize("count", [1, 3])
@virtual
async def test_a_small_error_is_corrected_and_only_a_large_one_is_logged(device_ms, count, caplog):
    relays = cluster(*[0] * count)
    _, lanes = await opened(*relays, clock_ms=lambda: true_ms() + device_ms)
    assert await exact_error_ms(lanes, relays[0]) == 0
    assert caplog.text.count("using the relay's time") == (abs(device_ms) == 3000)


@pytest.mark.parametrize("odd", range(3))
@pytest.mark.parametrize("device_ms", [0, -3000])
@virtual
async def test_a_relay_that_is_a_little_behind_is_outvoted(odd, device_ms):
    relays = cluster(*(-3000 * (each == odd) for each in range(3)))
    _, lanes = await opened(*relays, clock_ms=lambda: true_ms() + device_ms)
    assert await exact_error_ms(lanes, relays[0]) == 0


@pytest.mark.parametrize("step_ms", [-3000, 3000])
@virtual
async def test_a_clock_that_is_set_while_a_lane_is_open_is_corrected(step_ms):
    relays, device_ms = cluster(0, 0, 0), 0
    _, lanes = await opened(*relays, clock_ms=lambda: true_ms() + device_ms)
    assert await exact_error_ms(lanes, relays[0]) == 0
    device_ms = step_ms
    await trio.sleep(1)
    assert await exact_error_ms(lanes, relays[0]) == 0


@virtual
async def test_a_drift_is_noticed_without_a_refusal():
    (relay,) = cluster(0)
    _, lanes = await opened(relay)
    for _ in range(12):
        await lanes.lane(TOPIC).publish(b"x")
        relay.ahead_ms += 100
        await trio.sleep(30)
    assert await exact_error_ms(lanes, relay) >= 900


@virtual
async def test_a_correction_never_dates_a_message_before_an_earlier_one():
    ahead, lagging = MemoryRelay([], ahead_ms=3000), MemoryRelay([])
    lagging.up = False
    _, lanes = await opened(ahead, lagging)
    await lanes.lane(TOPIC).publish(b"first")
    ahead.up, lagging.up = False, True
    await lanes.lane(TOPIC).publish(b"second")
    assert lagging.log[-1].header.timestamp >= ahead.log[-1].header.timestamp


@virtual
async def test_a_small_correction_costs_a_busy_lane_no_questions():
    relays = cluster(0, 0, 0)
    _, lanes = await opened(*relays, clock_ms=lambda: true_ms() - 30)
    await lanes.lane(TOPIC).publish(b"x")
    before = [[name for name, _ in each.calls].count("limits") for each in relays]
    for _ in range(20):
        await trio.sleep(3)
        await lanes.lane(TOPIC).publish(b"x")
    assert [[name for name, _ in each.calls].count("limits") for each in relays] == before


@virtual
async def test_a_clock_that_agrees_with_its_relay_asks_no_other():
    relays = cluster(0, YEAR, YEAR)
    core, _ = await opened(*relays)
    assert core.relay_time_ms() == true_ms()
    assert len(relays[1].calls) == 1, "whether signatures are bound"


@virtual
async def test_deadlines_of_requests_follow_the_majority_too():
    core, _ = await opened(*cluster(YEAR, 0, 0))
    assert core.relay_time_ms() == true_ms()


@pytest.mark.parametrize("ahead_ms", [(YEAR, 0), (MINUTE, 0, YEAR)])
@virtual
async def test_without_a_majority_the_own_clock_decides(ahead_ms):
    relays = cluster(*ahead_ms)
    _, lanes = await opened(*relays)
    assert await error_ms(lanes, relays[0]) == 0


@pytest.mark.parametrize("hanging", [False, True])
@virtual
async def test_a_wrong_device_publishes_at_the_only_relay_that_answers(hanging):
    relays = cluster(0, 0, 0)
    for relay in relays[1:]:
        relay.up = False
        if hanging:
            relay.limits = trio.sleep_forever
    _, lanes = await opened(*relays, clock_ms=lambda: true_ms() + YEAR)
    assert await error_ms(lanes, relays[0]) == 0
    assert trio.current_time() < 6


@virtual
async def test_a_relay_that_hangs_delays_no_majority():
    relays = cluster(0, 0, 0)
    relays[1].limits = trio.sleep_forever
    core, _ = await opened(*relays)
    await core.compare_clocks(core.relays, relays[0], lambda: true_ms() + YEAR)
    assert relays[2].calls
    assert trio.current_time() < 1


@virtual
async def test_a_time_is_dropped_when_the_other_relays_are_back_and_contradict_it():
    relays = cluster(YEAR, 0, 0)
    relays[1].up = relays[2].up = False
    _, lanes = await opened(*relays)
    assert await error_ms(lanes, relays[0]) == YEAR
    relays[1].up = relays[2].up = True
    await trio.sleep(31)
    assert await error_ms(lanes, relays[0]) == 0
    assert [each.header.seq for each in relays[0].log] == [1, 2]


@virtual
async def test_many_lanes_share_one_comparison():
    relays = cluster(0, 0, 0)
    _, lanes = await opened(*relays, clock_ms=lambda: true_ms() + YEAR)
    for topic in range(30):
        await lanes.lane(f"/core/1/{topic}").send(b"x")
    await lanes.flush()
    assert [name for name, _ in relays[1].calls].count("limits") <= 3, "also to open, and for heads"


@virtual
async def test_a_head_at_the_edge_of_the_tolerance_fails_no_message():
    """The client continues after it, while it is still from the future for the relay."""
    (relay,) = cluster(5 * MINUTE)
    _, lanes = await opened(relay)
    await lanes.lane(TOPIC).publish(b"from the future")
    relay.ahead_ms = -4_000
    await trio.sleep(271)
    await lanes.lane(TOPIC).publish(b"next")
    assert [each.header.seq for each in relay.log] == [1, 2]
