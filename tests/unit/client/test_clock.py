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
