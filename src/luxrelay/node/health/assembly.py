"""Builds a relay's `FitnessMonitor` and what it reads."""

from collections.abc import Iterator
from functools import lru_cache, partial
from typing import NamedTuple

from luxrelay.node.cluster.peer_fitness import PeerFitness
from luxrelay.node.cluster.refill import StartupRefill
from luxrelay.node.cluster.retention import OwnTopics, own_topics
from luxrelay.node.core.commit.startup import StartupBarrier
from luxrelay.node.core.commit.verdict_counts import VerdictCounts
from luxrelay.node.core.fitness.assessment import Problem
from luxrelay.node.core.fitness.monitor import FitnessMonitor
from luxrelay.node.core.groups.storage.folder import GROUPS_FOLDER
from luxrelay.node.folder import STORE_FOLDER
from luxrelay.node.health.damage import damage_problems
from luxrelay.node.health.disk import DiskWatch
from luxrelay.node.health.memory import MemoryWatch
from luxrelay.node.health.network import NetworkHealth, NetworkSources
from luxrelay.node.health.problems import Health
from luxrelay.node.lifecycle.repair import names_peers
from luxrelay.node.mesh.catch_up.listed_peers import listed_peers
from luxrelay.node.net.driver import GossipDriver
from luxrelay.node.parts.foundation import BaseParts
from luxrelay.node.store.durability.folder import DATABASE, MARKER


class HealthParts(NamedTuple):
    """The monitor and its inputs; other parts add their checks to ``health``."""

    health: Health
    disk: DiskWatch
    memory: MemoryWatch
    peers: PeerFitness
    fitness: FitnessMonitor


def health_parts_of(base: BaseParts) -> HealthParts:
    """Return the monitor of a relay, with the checks of its disk, its store and its memory."""
    config, store, has_peers = base.config, base.store, base.expects_peers
    folder = config.data_dir / STORE_FOLDER
    disk = DiskWatch(
        store,
        [folder / DATABASE, folder, config.data_dir, config.data_dir / GROUPS_FOLDER],
        [folder / MARKER, folder / DATABASE / "LOCK"],
        stall_s=config.disk_stall_ms / 1000,
    )
    health = Health(disk.problems, partial(damage_problems, store, has_peers=has_peers))
    memory = MemoryWatch(config.memory_bytes_max)
    health.add(memory.problems)

    @lru_cache(1)
    def own_at(_revision: int) -> OwnTopics:
        followed = (each for each in base.hosted.entries() if each.origin == "call")
        return own_topics(base.topics.config, store.config, followed)

    def own() -> OwnTopics:
        return own_at(base.hosted.revision)

    peers = PeerFitness(
        base.host,
        listed_peers(config),
        own,
        base.peer_clocks,
        hello_of=base.gossip.hello_of,
        name=config.name,
    )
    health.add(peers.problems)
    fitness = FitnessMonitor(
        health.problems, peers.offered, has_peers=has_peers, incomplete=base.repair.impairment
    )
    return HealthParts(health, disk, memory, peers, fitness)


def network_health_of(
    base: BaseParts, counts: VerdictCounts, driver: GossipDriver
) -> NetworkHealth:
    """Return the checks of the relay's clock and of its peers."""

    def alone_s() -> float:
        # Catch-up and the resolved time report absent sync peers and partners.
        if names_peers(base.config) or base.config.consortium.roster or not driver.book.remembered:
            return 0.0
        return (base.host.steady_ms() - base.host.heard_ms) / 1000

    return NetworkHealth(
        NetworkSources(
            clock=base.clock.view,
            quiet_s=driver.quiet_s,
            greeted=driver.greeted,
            clashes=driver.clashes.view,
            verdicts=counts.snapshot,
            reason=counts.reason,
            objection=driver.objection,
            alone_s=alone_s,
        ),
        clock_warn_ms=base.config.peering.clock_warn_ms,
        silence_max_s=base.host.config.silence_max_s,
        arrivals_min=base.config.peering.refused_arrivals_min,
    )


def pattern_problems(base: BaseParts) -> Iterator[Problem]:
    """Warn a relay that has peers, but none to which the topics of its patterns could travel."""
    patterns = base.topics.config.patterns
    if patterns and not base.links.inbound and base.gossip.links:
        more = f" and {len(patterns) - 1:,} more" if len(patterns) > 1 else ""
        text = f"the topics of the pattern {patterns[0]}{more} stay at this relay"
        remedy = "name each shared topic in a [[namespace]], or list your relays in gossip.peers"
        yield Problem("patterns", text, remedy, failing=False)


def start_problems(barrier: StartupBarrier, refill: StartupRefill) -> Iterator[Problem]:
    """Report that publishers are held, unless the refill says so already."""
    if refill.done and barrier.left_ms():
        text = "publishing waits for a first catch-up, in case the relay has had peers"
        yield Problem("starting", text, "wait for sync.start_wait_ms", failing=False)
