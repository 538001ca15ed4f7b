"""A relay's refusals with status 429, as the client reads them."""

import json
from types import SimpleNamespace

import pytest

from luxrelay.bus.model.rates import Exceeded
from luxrelay.client.calls import GatewayResponse, refused
from luxrelay.client.core.relay_choice import is_over_budget
from luxrelay.client.wire.refusals import exceeded
from luxrelay.errors import GatewayError
from luxrelay.node.api.http.problem import problem
from luxrelay.node.core.access.auth import Caller
from luxrelay.node.core.config import GatewayConfig
from luxrelay.node.core.limits.client_rates import Rates

CALLER = Caller(key=b"k", scopes=frozenset(), name="k", requests_per_s=1, publish_bytes_per_s=1000)


def problem_of(limit):
    """Return the problem of the first request that exceeds a limit, while time stands still."""
    rates = Rates(GatewayConfig())
    if limit is Exceeded.CPU:
        rates = Rates(GatewayConfig(), SimpleNamespace(refuse=lambda *_: "no CPU time is left"))
        rates.account = lambda _: SimpleNamespace(try_charge=lambda _: 1.0)
    call = {
        Exceeded.REQUESTS: lambda: rates.request(CALLER, 0.0),
        Exceeded.CPU: lambda: rates.request(CALLER, 0.0),
        Exceeded.BYTES: lambda: rates.publish(CALLER, 2000, 0.0),
        Exceeded.BURST: lambda: rates.publish(CALLER, 4000, 0.0),
    }[limit]
    with pytest.raises(GatewayError) as caught:
        _ = [call() for _ in range(4)]
    return problem(caught.value)


def read(document):
    return refused(GatewayResponse(429, {}, json.dumps(document).encode()))


@pytest.mark.parametrize("limit", Exceeded)
def test_the_member_decides_whatever_the_text_says(limit):
    misleading = {"detail": "never fit", "where": "requests_per_s"}
    assert exceeded(read(problem_of(limit) | misleading)) is limit
    assert is_over_budget(read(problem_of(limit))) == (limit is not Exceeded.REQUESTS)


@pytest.mark.parametrize("document", [{}, {"exceeded": "a later one"}, {"exceeded": ["burst"]}])
def test_a_proxy_or_an_unknown_limit_is_waited_for(document):
    assert exceeded(read(document)) is None
