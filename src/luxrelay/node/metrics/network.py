"""The metrics of the gossip port and the router."""

from collections.abc import Iterable
from typing import Final

from prometheus_client.core import (
    GaugeHistogramMetricFamily,
)

from luxrelay.gossip.stats import GossipStats, Histogram, TopicStats
from luxrelay.node.health.network import MostRefused
from luxrelay.node.metrics.families import (
    Buckets,
    Families,
    counter_family,
    cumulative,
    declared,
    declared_by,
    gauge_family,
    histogram_family,
)
from luxrelay.node.net.clashes import ClashKind
from luxrelay.node.net.stats import NetStats

_SCORE_BOUNDS: Final = (
    -5000.0,
    -2500.0,
    -1000.0,
    -100.0,
    -10.0,
    0.0,
    1.0,
    10.0,
    50.0,
    100.0,
    200.0,
)
"""The thresholds of LP-6420, and the scores that good peers reach."""


def network_metrics(net: NetStats, refused: Iterable[MostRefused]) -> Families:
    """Yield the metrics of connections, clocks and the router."""
    host, clock = net.host, net.clock
    yield from declared(net, host, host.swarm, host.mux, net.driver)
    yield from declared(net.greeting, net.exchange, net.news)
    yield gauge_family("luxda_peer_count", "Peers connected.", host.peers)
    yield counter_family(
        "luxrelay_net_records_refused",
        "Invalid peer records, plus peer exchange requests that came too often.",
        net.exchange.refused + net.exchange.hurried,
    )
    yield gauge_family("luxrelay_net_bans", "Peers currently banned.", len(net.bans))
    yield gauge_family(
        "luxrelay_clock_offset_ms",
        "Milliseconds by which this relay's clock is ahead of the median of its configured peers.",
        clock.offset_ms,
    )
    yield gauge_family(
        "luxrelay_clock_spread_ms",
        "Median distance of the peers' clocks from their median, in milliseconds.",
        clock.spread_ms,
    )
    yield gauge_family(
        "luxrelay_clock_peers",
        "Peers whose clocks are compared with this relay's; 0 while there are too few.",
        clock.peers if clock.known else 0,
    )
    yield gauge_family(
        "luxrelay_net_quiet_seconds",
        "Seconds since any peer sent data; 0 if no peer is connected or configured.",
        net.quiet_s or 0.0,
    )
    yield gauge_family(
        "luxrelay_refused_share",
        "Share of the last minute's input from peers that was refused for one reason (a verdict "
        "code, or network for peers of another network). Reported only above 0.5.",
        {each.reason: each.share for each in refused},
        "reason",
    )
    yield gauge_family(
        "luxrelay_identity_clashes",
        "Identities and addresses that two relays were recently seen to share.",
        {kind.value: sum(clash.kind is kind for clash in net.clashes) for kind in ClashKind},
        "kind",
    )
    yield from router_metrics(net.router)


def router_metrics(router: GossipStats) -> Families:
    """Yield the router's counters, with the propagation and peer metrics of LP-6420 §9."""
    yield from declared(router)
    yield from declared_by("topic", TopicStats, router.topics)
    topics = router.topics.items()
    yield gauge_family(
        "relay_duplicate_ratio",
        "Share of received messages that were duplicates, 0 to 1, by topic.",
        {topic: _ratio(each.duplicates, each.received) for topic, each in topics},
        "topic",
    )
    yield gauge_family(
        "relay_invalid_ratio",
        "Share of validated messages that were rejected, 0 to 1, by topic.",
        {
            topic: _ratio(each.rejected, each.accepted + each.ignored + each.rejected)
            for topic, each in topics
        },
        "topic",
    )
    yield histogram_family(
        "luxrelay_gossip_forward_ms",
        "Milliseconds from receiving a message to forwarding it.",
        _snapshot(router.forward_ms),
    )
    yield histogram_family(
        "relay_connection_duration",
        "Duration of closed connections, in seconds.",
        _snapshot(router.durations_s),
    )
    scores = Histogram.of(_SCORE_BOUNDS)
    for peer in router.peers.values():
        scores.observe(peer.score)
    yield GaugeHistogramMetricFamily(
        "relay_peer_score_distribution",
        "Current scores of the connected peers.",
        *_snapshot(scores),
    )


def _snapshot(histogram: Histogram) -> tuple[Buckets, float]:
    return cumulative(histogram.bounds, histogram.counts), histogram.total


def _ratio(part: int, whole: int) -> float:
    return part / whole if whole else 0.0
