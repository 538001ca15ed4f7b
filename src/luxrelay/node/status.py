"""Status of the node for pages, metrics and gateway."""

import threading
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict
from functools import partial
from typing import Any, Final

import trio

from luxrelay import __version__
from luxrelay.bus import Code
from luxrelay.bus.model.fitness import Service
from luxrelay.gossip import PeerId
from luxrelay.gossip.stats import PeerStats
from luxrelay.node.api.service import GatewayStats
from luxrelay.node.assembly import Parts
from luxrelay.node.cluster.consortium.table import ConsortiumMetrics
from luxrelay.node.config.loading import NodeConfig
from luxrelay.node.core.commit.verdict_counts import PeerVerdicts
from luxrelay.node.core.fitness.assessment import Fitness, Problem
from luxrelay.node.core.fitness.rules import NOT_SERVING, RULES
from luxrelay.node.core.rounds import Rounds
from luxrelay.node.lifecycle.modules import DOWN, Modules
from luxrelay.node.metrics.collector import NodeMetrics, Sources, Standing
from luxrelay.node.metrics.topics import TopicSources
from luxrelay.node.net.addresses import peer_text
from luxrelay.node.net.stats import NetStats
from luxrelay.node.observe import ObserverStats, Views
from luxrelay.node.store import RelayStore

_OF_THE_DISK: Final = frozenset({"data-folder", "disk-stalled", "disk-full", "disk-failed"})


class Readiness:
    """Says since when the node is ready, and whether it is stopping."""

    def __init__(self) -> None:
        self._ready_at: float | None = None
        self.stopping = threading.Event()
        """Set when the node has begun to stop."""

    def ready(self) -> None:
        """Say that everything has started."""
        self._ready_at = time.monotonic()

    @property
    def serving(self) -> bool:
        """Whether the node has started and has not begun to stop."""
        return self._ready_at is not None and not self.stopping.is_set()

    def uptime_s(self) -> float:
        """Return the seconds since the node was ready."""
        return 0.0 if self._ready_at is None else time.monotonic() - self._ready_at


def views_of(
    config: NodeConfig,
    parts: Parts,
    modules: Modules,
    readiness: Readiness,
    *,
    gateway: Callable[[], GatewayStats],
    pages: Callable[[], ObserverStats],
    rounds: Rounds,
    tokens: Callable[[], str],
    channels: Callable[[], Mapping[str, int]],
) -> Views:
    """Return what the pages show; each is called from their threads."""
    read_net = _from_loop(parts.driver.stats)
    healthy = partial(_health, parts, modules, rounds=rounds, tokens=tokens)
    metrics = NodeMetrics(
        Sources(
            net=read_net,
            store=parts.store.stats,
            sync=parts.server.stats,
            verdicts=parts.ingest.counts,
            latency=parts.gossip_ingest.latency,
            uptime_s=readiness.uptime_s,
            clock_ms=parts.clock_ms,
            catch_up=parts.catch_up.context.state.totals,
            blobs=parts.catch_up.blobs.stats,
            streams=lambda: asdict(parts.streams.counters),
            catch_up_lag=parts.catch_up.lag,
            rates=parts.guards.rates.refused,
            provider=parts.guards.provider,
            provider_held=lambda: parts.gossip_ingest.held.count,
            modules=modules.status,
            rounds=rounds.view,
            round_ages=rounds.ages_s,
            faults=rounds.faults.counts,
            standing=partial(_standing, config, parts),
            disk=lambda: parts.disk.stats,
            memory=lambda: parts.memory.stats,
            gateway=gateway,
            pages=pages,
            certificates=parts.certificates.stats,
            replicas=(parts.replicas.counters, parts.replicas.signer.counters),
            refused=lambda: parts.network.refused,
            tasks=_from_loop(lambda: trio.lowlevel.current_statistics().tasks_living),
            topics=TopicSources(
                blocks=parts.blobs.topics.blocks.totals,
                hints=lambda: parts.blobs.topics.hints.taken,
                wanted=parts.blobs.wanted.view,
                put_off=lambda: parts.blobs.uplink.put_off,
                hosted=parts.hosted.numbers,
                names=parts.names.numbers,
                channels=channels,
                policies=parts.policies.store.metrics,
                streams=parts.links.metrics,
                consortium=parts.consortium.metrics if parts.consortium else ConsortiumMetrics,
                resolved=parts.resolved.report.metrics,
                fetch_latency=parts.catch_up.blobs.latency.snapshot,
                blobs=None if parts.blobs.exchange is None else parts.blobs.exchange.counters,
            ),
        )
    )

    def status() -> dict[str, Any]:
        return {
            "name": config.name,
            "version": __version__,
            "network": config.network,
            "time_ms": parts.clock_ms(),
            "role": config.peering.role,
            "carry": config.following.carry,
            "patterns": parts.topics.config.patterns,
            "topic_streams": parts.links.view(),
            "consortium": parts.consortium and parts.consortium.view(),
            "resolved": parts.resolved.report.view(),
            "configured_peers": len(config.gossip_peers) + len(config.peering.bootstrap),
            **_fitness_view(parts.fitness.look()),
            "uptime_s": round(readiness.uptime_s(), 1),
            "modules": modules.status(),
            "store": _store_view(parts.store),
            "topics": parts.names.numbers(),
            "catch_up": parts.catch_up.view(),
            "erasure": parts.erasure_streams.view(),
            "revocations": parts.revocations.view(),
            "rounds": rounds.view(),
            "network_health": parts.network.view(),
            "blocks": parts.blobs.topics.blocks.view(),
            "wanted": parts.blobs.wanted.view(),
            **_net_view(read_net(), parts.gossip_ingest.refused),
        }

    return Views(metrics=metrics.exposition, healthy=healthy, status=status)


def lifecycle_problems(readiness: Readiness, modules: Modules) -> Iterator[Problem]:
    """Report a node that starts or stops, or of which a module is down."""
    if not readiness.serving:
        yield Problem(NOT_SERVING, "the relay is starting or stopping", "wait")
    elif down := _down(modules):
        yield Problem(NOT_SERVING, f"modules are down: {', '.join(down)}", "see the log")


def _down(modules: Modules) -> list[str]:
    return sorted(name for name, each in modules.status().items() if each["state"] in DOWN)


def _fitness_view(fitness: Fitness) -> dict[str, Any]:
    return {
        "ready": fitness.ready,
        "fault": next((x.text for x in fitness.problems if x.check in _OF_THE_DISK), ""),
        "impaired": {},
        **fitness.impaired_json(),
        "problems": [asdict(each) for each in fitness.problems],
    }


def _health(
    parts: Parts, modules: Modules, *, rounds: Rounds, tokens: Callable[[], str]
) -> tuple[bool, dict[str, Any]]:
    """Return whether the node is ready, and why not; it waits for neither the loop nor the disk."""
    fitness = parts.fitness.look()
    ages = {name: kind["ended_s"] for name, kind in rounds.view().items()}
    shown = {**_fitness_view(fitness), "down": _down(modules), **parts.network.view()}
    # A warning only: peers and readers are served meanwhile.
    shown |= {"publishing_waits_ms": parts.barrier.left_ms()}
    shown |= {"hanging": rounds.hanging(), "round_ended_s": ages}
    # A token file that became broken leaves the tokens as they were: a warning only.
    return fitness.ready, shown | ({"tokens": broken} if (broken := tokens()) else {})


def _standing(config: NodeConfig, parts: Parts) -> Standing:
    fitness = parts.fitness.look()
    return Standing(
        ready=fitness.ready,
        troubles={name: name in fitness.troubles for name in RULES},
        impaired={each.value: each in fitness.impaired for each in Service},
        refused={each.value: fitness.refuses(each) for each in Service},
        damaged=bool(parts.store.damage),
        checks=parts.store.scrub.passes,
        peers_wanted=max(len(config.gossip_peers), bool(config.peering.bootstrap)),
    )


def _from_loop[Read](read: Callable[[], Read]) -> Callable[[], Read]:
    """Return a reader that may be called from any thread: the loop owns what it reads."""
    token = trio.lowlevel.current_trio_token()

    def call() -> Read:
        return trio.from_thread.run_sync(read, trio_token=token)

    return call


def _store_view(store: RelayStore) -> dict[str, Any]:
    stats = store.stats()
    return {
        "messages": stats.messages,
        "namespaces": stats.namespaces,
        "size_bytes": stats.size_bytes,
    }


def _net_view(net: NetStats, refused: PeerVerdicts) -> dict[str, Any]:
    def seen(peers: Mapping[PeerId, PeerStats]) -> dict[str, Any]:
        return {
            peer_text(PeerId(peer)): _peer_view(stats, refused.of(peer))
            | ({"role": net.roles[peer]} if peer in net.roles else {})
            for peer, stats in peers.items()
        }

    return {
        "peers": seen(net.router.peers),
        "departed": seen(net.router.departed),
        "mesh": dict(net.router.mesh),
    }


def _peer_view(stats: PeerStats, refused: Mapping[Code, int]) -> dict[str, Any]:
    return {
        "received": stats.received,
        "duplicates": stats.duplicates,
        "accepted": stats.accepted,
        "ignored": stats.ignored,
        "rejected": stats.rejected,
        "malformed": stats.malformed,
        "unheard": stats.unheard,
        "refused": {code.name.lower(): count for code, count in sorted(refused.items())},
    }
