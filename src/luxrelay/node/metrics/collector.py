"""Collect a relay's Prometheus metrics.

Most are declared on the field that counts them (`luxrelay.base.metrics`). Here are the snapshots
to read, and the metrics that are computed from several values. Labels come from bounded sets.

Source: LP-6420 §9, LP-6421 §8, LP-6491; decisions G30, P45.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.registry import Collector

from luxrelay.base.metrics import counter, gauge
from luxrelay.bus import Code, NamespaceId, VerdictKind
from luxrelay.node.api.service import GatewayStats
from luxrelay.node.certificates.in_use import CertificateStats
from luxrelay.node.cluster.replicas.replicas import ReplicaCounters
from luxrelay.node.cluster.replicas.storage_signer import SignerCounters
from luxrelay.node.core.commit.batch import Origin
from luxrelay.node.core.commit.verdict_counts import VerdictCounts
from luxrelay.node.core.latency import LatencyHistogram
from luxrelay.node.core.provider.checks import ProviderChecks
from luxrelay.node.health.disk import DiskStats
from luxrelay.node.health.memory import MemoryStats
from luxrelay.node.health.network import MostRefused
from luxrelay.node.health.provider import provider_metrics
from luxrelay.node.mesh.catch_up.state import CatchUpTotals
from luxrelay.node.metrics.families import (
    Families,
    counter_family,
    cumulative,
    declared,
    gauge_family,
    histogram_family,
)
from luxrelay.node.metrics.gateway import gateway_metrics
from luxrelay.node.metrics.network import network_metrics
from luxrelay.node.metrics.topics import TopicSources, topic_metrics
from luxrelay.node.net.reconcile import ReconcileStreamCounters
from luxrelay.node.net.stats import NetStats
from luxrelay.node.observe import ObserverStats
from luxrelay.node.store import StoreStats
from luxrelay.node.sync.blob_driver import FetchStats
from luxrelay.node.sync.stats import LATENCY_BOUNDS_MS, SyncServerStats


@dataclass(frozen=True, slots=True, kw_only=True)
class Standing:
    """Whether the relay is a full replica."""

    ready: int = gauge("luxrelay_ready", "1 while /healthz answers 200.")
    troubles: Mapping[str, int] = gauge(
        "luxrelay_trouble", "1 while the relay has this trouble.", labels=("trouble",)
    )
    impaired: Mapping[str, int] = gauge(
        "luxrelay_service_impaired",
        "1 while the relay tells its clients that this service is impaired.",
        labels=("service",),
    )
    refused: Mapping[str, int] = gauge(
        "luxrelay_service_refused", "1 while the relay refuses this service.", labels=("service",)
    )
    damaged: int = gauge("luxrelay_store_damaged", "1 once damage was found, until the repair.")
    checks: int = counter("luxrelay_store_checks", "Passes of the background check that ended.")
    peers_wanted: int = gauge(
        "luxrelay_peers_configured", "Peers in gossip.peers; at least 1 with gossip.bootstrap."
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class Sources:
    """Where the numbers come from; each is called at every scrape, from the scraping thread."""

    net: Callable[[], NetStats]
    store: Callable[[], StoreStats]
    sync: Callable[[], SyncServerStats]
    verdicts: VerdictCounts
    latency: LatencyHistogram
    """The latency of gossiped messages, from their timestamp to their commit here."""
    uptime_s: Callable[[], float]
    clock_ms: Callable[[], int]
    catch_up: Callable[[], dict[str, int]]
    blobs: Callable[[], dict[str, int]]
    streams: Callable[[], dict[str, int]]
    catch_up_lag: Callable[[], dict[NamespaceId | None, int]]
    rates: Callable[[], dict[str, int]]
    modules: Callable[[], dict[str, dict[str, Any]]]
    rounds: Callable[[], dict[str, dict[str, Any]]]
    round_ages: Callable[[], dict[str, float]]
    faults: Callable[[], dict[str, int]]
    gateway: Callable[[], GatewayStats]
    topics: TopicSources = field(default_factory=TopicSources)
    pages: Callable[[], ObserverStats] = ObserverStats
    certificates: Callable[[], CertificateStats] = CertificateStats
    replicas: tuple[ReplicaCounters, SignerCounters] = field(
        default_factory=lambda: (ReplicaCounters(), SignerCounters())
    )
    refused: Callable[[], Iterable[MostRefused]] = tuple
    """The reasons for which most input from peers was recently refused."""
    provider: ProviderChecks | None = None
    provider_held: Callable[[], int] = lambda: 0
    standing: Callable[[], Standing] = Standing
    disk: Callable[[], DiskStats] = DiskStats
    memory: Callable[[], MemoryStats] = MemoryStats
    tasks: Callable[[], int] = lambda: 0
    """Tasks of the event loop."""


class NodeMetrics:
    """The node's registry, apart from any other in the process."""

    def __init__(self, sources: Sources) -> None:
        """Register one collector for all."""
        self._registry = CollectorRegistry()
        self._registry.register(NodeCollector(sources))

    def exposition(self) -> bytes:
        """Return the Prometheus text of this moment."""
        return generate_latest(self._registry)


class NodeCollector(Collector):
    """Yields every metric from the components' snapshots."""

    def __init__(self, sources: Sources) -> None:
        """Read from ``sources`` at every scrape."""
        self._sources = sources

    def collect(self) -> Families:
        """Yield the current value of every metric."""
        sources = self._sources
        yield from _process(sources)
        yield from _messages(sources)
        yield from provider_metrics(sources.provider, sources.provider_held())
        yield from network_metrics(sources.net(), sources.refused())
        yield from _store(sources.store(), sources.clock_ms())
        yield from _sync_port(sources.sync())
        yield from _catch_up(sources)
        yield from gateway_metrics(sources.gateway())
        pages = sources.pages()
        yield from declared(pages, pages.pages, *sources.replicas, sources.standing())
        yield from declared(sources.certificates(), sources.disk(), sources.memory())
        yield from topic_metrics(sources.topics)

    def describe(self) -> Families:
        """Describe nothing, so that registering the collector does not take snapshots."""
        return iter(())


def _process(sources: Sources) -> Families:
    yield gauge_family(
        "luxrelay_uptime_seconds", "Seconds since the relay became ready.", sources.uptime_s()
    )
    yield gauge_family(
        "luxrelay_process_tasks",
        "Tasks in the event loop; each connection and stream has a few.",
        sources.tasks(),
    )
    modules = sources.modules().items()
    yield gauge_family(
        "luxrelay_module_up",
        "1 while a module of the relay is running.",
        {name: module["state"] == "running" for name, module in modules},
        "module",
    )
    yield counter_family(
        "luxrelay_module_restarts",
        "Restarts of a failed module.",
        {name: module["restarts"] for name, module in modules},
        "module",
    )
    rounds = sources.rounds()
    yield gauge_family(
        "luxrelay_round_ended_seconds",
        "Seconds since a round of background work (catch-up, reconcile, blobs, retention) last "
        "ended, or since the start if none has.",
        dict(zip(rounds, sources.round_ages().values(), strict=True)),
        "round",
    )
    yield gauge_family(
        "luxrelay_round_left_behind",
        "Hung threads of background rounds that were abandoned.",
        {name: each["left_behind"] for name, each in rounds.items()},
        "round",
    )
    ends = {}
    for name, each in rounds.items():
        ends[name, "whole"] = each["rounds"] - each["failed"]
        ends[name, "cut"] = each["cut"]
        ends[name, "failed"] = each["failed"] - each["cut"]
    yield counter_family(
        "luxrelay_rounds",
        "Rounds of background work, by outcome: whole, cut (timed out) or failed.",
        ends,
        "round",
        "end",
    )
    yield counter_family(
        "luxrelay_faults_contained",
        "Unexpected errors that ended one round of background work, by kind.",
        sources.faults(),
        "kind",
    )


def _messages(sources: Sources) -> Families:
    verdicts, records = sources.verdicts.snapshot(), sources.verdicts.records()
    yield counter_family(
        "luxrelay_records_stored",
        "Records stored, by source (the label door): publish for this relay's clients, and gossip "
        "or sync for the copies of peers.",
        {each.value: records[each.value] for each in Origin},
        "door",
    )
    yield counter_family(
        "luxrelay_verdicts",
        "Messages validated, by source (the label door: gossip, claims, publish, sync), verdict "
        "and code.",
        verdicts,
        "door",
        "verdict",
        "code",
    )
    yield counter_family(
        "luxda_headers_processed",
        "Headers accepted from all sources.",
        sum(n for (kind, _, code), n in verdicts.items() if code is Code.OK and kind != "claims"),
    )
    yield counter_family(
        "luxrelay_sync_messages_rejected",
        "Messages from other relays that were too old for this store.",
        verdicts.get(("sync", VerdictKind.IGNORE, Code.EXPIRED), 0),
    )
    yield counter_family(
        "luxrelay_rate_limited",
        "Live messages refused by a rate limit, by layer (peer, global, namespace, sender).",
        sources.rates(),
        "layer",
    )
    latency = sources.latency.snapshot()
    yield histogram_family(
        "relay_message_latency_ms",
        "Milliseconds from the timestamp of a gossiped header to its commit on this relay.",
        latency,
    )
    yield histogram_family(
        "luxda_relay_latency_ms",
        "Milliseconds from the timestamp of a gossiped header to its commit on this relay.",
        latency,
    )


def _store(store: StoreStats, now_ms: int) -> Families:
    if not store.hot_hits + store.hot_misses:  # 0 would say that every lookup has missed
        store = replace(store, hit_rate=math.nan)
    yield from declared(store, store.gc)
    oldest = store.oldest_timestamp
    yield gauge_family(
        "relay_store_window_seconds",
        "Age of the oldest stored message, in seconds.",
        max(0.0, (now_ms - oldest) / 1000) if oldest else 0.0,
    )
    buckets = [("+Inf" if b == math.inf else str(b), n) for b, n in store.gc.duration_buckets]
    yield histogram_family(
        "luxrelay_gc_cycle_duration_seconds",
        "Duration of deletion cycles, in seconds.",
        (buckets, store.gc.duration_sum_s),
    )


def _sync_port(sync: SyncServerStats) -> Families:
    yield from declared(sync)
    yield counter_family("luxrelay_sync_errors", "Sync calls that failed.", sync.errors)
    yield histogram_family(
        "relay_sync_latency_ms",
        "Duration of sync calls, in milliseconds.",
        {
            method: (cumulative(LATENCY_BOUNDS_MS, each.counts), each.sum_ms)
            for method, each in sync.latency.items()
        },
        "method",
    )
    yield counter_family(
        "luxrelay_sync_mishaps",
        "Calls ended by an unexpected exception, by call and exception class.",
        {kind.partition(" ")[::2]: count for kind, count in sync.mishaps.items()},
        "call",
        "exception",
    )


def _catch_up(sources: Sources) -> Families:
    yield from declared(
        CatchUpTotals(**sources.catch_up()),
        FetchStats(**sources.blobs()),
        ReconcileStreamCounters(**sources.streams()),
    )
    yield gauge_family(
        "luxrelay_catch_up_lag_messages",
        "Messages of a hosted namespace and its lanes still missing after the last catch-up. A "
        "relay that hosts every namespace reports one total.",
        {"every" if n is None else n.hex(): lag for n, lag in sources.catch_up_lag().items()},
        "namespace",
    )
