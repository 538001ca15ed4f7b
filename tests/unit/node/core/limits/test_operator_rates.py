"""An operator's token is charged for many requests at once, and its limits still hold."""

from contextlib import suppress

import pytest

from luxrelay.base.limits.cost import CostConfig
from luxrelay.base.limits.metering import SharedMeter
from luxrelay.errors import GatewayError
from luxrelay.node.core.access.auth import Caller, Scope
from luxrelay.node.core.config import GatewayConfig
from luxrelay.node.core.limits.client_rates import Rates

CALLER = Caller(key=b"id", scopes=frozenset({Scope.PUBLISH}), name="app")


def admitted(call):
    """Return how often a call succeeds before it is refused."""
    count = 0
    with suppress(GatewayError):
        while count < 20_000:
            call()
            count += 1
    return count


def request(rates, cost_us):
    if not rates.account(CALLER).prepaid_request(cost_us):
        rates.request(CALLER, 0.0, cost_us)


@pytest.mark.parametrize("per_s", [1, 5_000])
def test_the_rate_of_requests_is_exact(per_s):
    rates = Rates(GatewayConfig(requests_per_s=per_s))
    assert admitted(lambda: request(rates, 200)) == 3 * per_s


def test_the_rate_of_bytes_holds():
    rates = Rates(GatewayConfig(publish_bytes_per_s=1_000_000))
    assert 9_990 <= admitted(lambda: rates.publish(CALLER, 300, 0.0)) <= 10_000


@pytest.mark.parametrize("afterwards_us", [0, 300])
def test_the_cpu_budget_is_overdrawn_by_a_hundredth_and_read_rarely(afterwards_us):
    reads = []
    meter = SharedMeter(CostConfig(known_us_per_s=5_000_000), clock=lambda: reads.append(0) or 0.0)
    rates = Rates(GatewayConfig(), meter)

    def call():
        request(rates, 500 - afterwards_us)
        if afterwards_us:
            rates.account(CALLER).settle(afterwards_us)

    assert 10_000 <= admitted(call) <= 10_101
    assert len(reads) < 500
    assert admitted(call) == 0
