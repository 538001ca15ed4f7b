"""An end user over the CPU budget is slowed down evenly, and gets all of the budget."""

from itertools import pairwise
from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock

from luxrelay.base.limits.cost import CostConfig
from luxrelay.base.limits.metering import SharedMeter
from luxrelay.node.api.http.sessions import count_request
from luxrelay.node.core.access.auth import Caller, Scope, TopicLimit
from luxrelay.node.core.config import GatewayConfig
from luxrelay.node.core.limits.client_rates import Rates

TOPICS = TopicLimit(names=(), prefixes=("/a/",), namespaces=frozenset())
USER = Caller(key=b"jwt-a", scopes=frozenset({Scope.READ}), name="a", topics=TOPICS)
SECONDS, FRAME_US = 30, 4_000
FRAME_S = FRAME_US / CostConfig().stranger_us_per_s


async def idle(_):
    await trio.sleep(SECONDS)


def saturate(sockets, beside=idle):
    """Return the meter's counters, and when each socket's frames were admitted."""
    clock = MockClock(autojump_threshold=0)

    def now():  # each reading takes time, or the rounding error of a debt would never be paid
        clock.jump(1e-7)
        return clock.current_time()

    meter = SharedMeter(CostConfig(stranger_burst_us=FRAME_US), now)
    relay = SimpleNamespace(rates=Rates(GatewayConfig(), meter))
    admitted = [[0.0] for _ in range(sockets)]

    async def send_frames(times):
        with relay.rates.subscription(USER) as caller:
            while True:
                await count_request(relay, caller, wait=True, cost_us=FRAME_US)
                times.append(trio.current_time())

    async def main():
        async with trio.open_nursery() as nursery:
            for times in admitted:
                nursery.start_soon(send_frames, times)
            await beside(relay.rates)
            nursery.cancel_scope.cancel()

    trio.run(main, clock=clock)
    return meter.stats(), admitted


@pytest.mark.parametrize("sockets", [2, 8, 32])
def test_sockets_take_turns_and_waiting_is_free(sockets, caplog):
    stats, admitted = saturate(sockets)
    longest_s = max(b - a for times in admitted for a, b in pairwise([*times, SECONDS]))
    assert longest_s <= (sockets + 1) * FRAME_S
    frames = sum(len(times) - 1 for times in admitted)
    assert SECONDS / FRAME_S <= frames <= 1.2 * SECONDS / FRAME_S + sockets
    assert stats.waited
    assert not stats.refused
    assert caplog.text.count("sync.stranger_ms_per_s") == 1


def test_requests_get_their_turn_beside_busy_sockets():
    async def call(rates):
        for _ in range(20):
            await rates.account(USER).pay_off()
            rates.request(USER, trio.current_time(), FRAME_US)

    stats, _ = saturate(8, call)
    assert not stats.refused


def test_a_subscription_that_new_messages_pay_for_does_not_wait_for_the_others():
    async def read(rates):
        rates.account(USER).settle(1_000 * FRAME_US)
        await trio.sleep(1)
        with rates.subscription(USER) as caller, trio.fail_after(2):
            account = rates.account(caller)
            account.settle(FRAME_US)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(account.charge, 0)
                await trio.sleep(0.1)
                account.earn(1_000, 0, 1)

    stats, _ = saturate(1, read)
    assert stats.waited == 2
