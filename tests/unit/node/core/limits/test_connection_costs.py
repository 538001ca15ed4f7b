"""What a connection to the gateway costs its address before anybody has said a word."""

from luxrelay.base.limits.cost import CostConfig, Price
from luxrelay.base.limits.metering import SharedMeter
from luxrelay.node.core.config import GatewayConfig
from luxrelay.node.core.limits.client_rates import Rates

HOST = "192.0.2.7"
SECURE = GatewayConfig(listen="192.0.2.1:443", tls_certificate="cert.pem", tls_key="key.pem")
PLAIN = GatewayConfig(listen="127.0.0.1:80")


def rates(config: GatewayConfig, burst_us: float) -> tuple[Rates, SharedMeter]:
    """Return rates with a budget, at a time that stands still."""
    cost = CostConfig(stranger_us_per_s=1_000.0, stranger_burst_us=burst_us)
    meter = SharedMeter(cost, lambda: 0.0)
    return Rates(config, meter), meter


def paid(meter: SharedMeter) -> float:
    """Return what strangers were charged, microseconds."""
    return meter.stats().strangers_us


def test_a_handshake_is_part_of_the_price_of_a_connection() -> None:
    """With TLS a connection costs its handshake as well, without it does not."""
    for config, price in (
        (SECURE, Price.CONNECTION + Price.HANDSHAKE),
        (PLAIN, Price.CONNECTION),
    ):
        made, meter = rates(config, 1e6)
        assert made.connected(HOST) == 0
        assert paid(meter) == price


def test_a_connection_that_is_held_pays_its_handshake_too() -> None:
    """It shakes hands after a while, whatever its address owes; the debt grows with each."""
    made, meter = rates(SECURE, 1.0)
    made.connected(HOST)
    before = paid(meter)

    waits = [made.connected(HOST) for _ in range(3)]

    assert 0 < waits[0] < waits[1] < waits[2]
    assert paid(meter) - before == 3 * (Price.CONNECTION + Price.HANDSHAKE)


def test_a_token_gives_its_connection_back_to_the_address() -> None:
    """With its handshake, so that no number of token holders puts an address in debt."""
    for config in (SECURE, PLAIN):
        made, meter = rates(config, 1e6)
        made.connected(HOST)
        assert paid(meter) > 0
        made.proved(HOST)
        assert paid(meter) == 0
