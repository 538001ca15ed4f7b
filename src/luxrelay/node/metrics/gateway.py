"""The metrics of the gateway. Those not of groups restart from zero with the gateway."""

from typing import Final

from luxrelay.node.api.http.connection import ServerCounters
from luxrelay.node.api.service import GatewayStats
from luxrelay.node.metrics.families import (
    Families,
    counter_family,
    declared,
    declared_by,
    histogram_family,
)
from luxrelay.node.metrics.groups import group_metrics

_FAILURE_KINDS: Final = ("accept", "dashboard", "http call", "http connection", "websocket")


def gateway_metrics(stats: GatewayStats) -> Families:
    """Yield the metrics of both listeners, of subscriptions, groups and queries to the archive."""
    listeners = {"public": stats.public, "admin": stats.admin}
    yield from declared(stats, stats.streams, stats.older)
    yield from group_metrics(stats.groups)
    yield from declared_by("listener", ServerCounters, listeners)
    yield histogram_family(
        "luxrelay_gateway_request_ms",
        "Milliseconds from a request's headers to the last byte of its response, excluding "
        "streams.",
        {name: counters.taken.snapshot() for name, counters in listeners.items()},
        "listener",
    )
    yield counter_family(
        "luxrelay_gateway_contained",
        "Unexpected errors that ended one connection, by kind; each kind is logged.",
        {kind: stats.contained.get(kind, 0) for kind in _FAILURE_KINDS},
        "kind",
    )
