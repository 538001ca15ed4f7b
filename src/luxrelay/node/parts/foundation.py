"""`BaseParts`: the parts of a relay that need only its configuration and its data folder."""

import logging
import random
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final

from luxrelay.base.limits.metering import SharedMeter
from luxrelay.bus import NamespaceId, SigningKey
from luxrelay.gossip import GossipRouter, PeerId, topic_for_namespace
from luxrelay.gossip.peer_ids import peer_id_of
from luxrelay.gossip.resign import EnvelopeSigner
from luxrelay.node.certificates.in_use import Certificates
from luxrelay.node.cluster.consortium.files import RosterFiles
from luxrelay.node.cluster.consortium.versions import DRAIN_S, RosterVersions, put_in_force
from luxrelay.node.cluster.link.table import LinkTable
from luxrelay.node.config.loading import NodeConfig
from luxrelay.node.core.clock import RelayClock
from luxrelay.node.core.groups.lanes.reading import store_id
from luxrelay.node.core.limits.meters import Meters
from luxrelay.node.core.limits.reader_memory import ReaderMemory
from luxrelay.node.core.log import field_log
from luxrelay.node.core.membership import PeerMembership
from luxrelay.node.core.resolved.notices import LossNotices
from luxrelay.node.core.resolved.service import ResolvedTime
from luxrelay.node.core.topics.current import CurrentTopics
from luxrelay.node.core.topics.directory import TopicDirectory
from luxrelay.node.core.topics.hosted import HostedNamespaces
from luxrelay.node.core.topics.name_table import NameTable
from luxrelay.node.lifecycle.former_store import has_run_before
from luxrelay.node.lifecycle.known_peers import KnownPeers
from luxrelay.node.lifecycle.repair import names_peers
from luxrelay.node.mesh.catch_up.listed_peers import listed_peers
from luxrelay.node.mesh.repair.state import RepairState
from luxrelay.node.net.bans import BanList, steady_ms
from luxrelay.node.net.config import NetConfig
from luxrelay.node.net.gossip_state import GossipState
from luxrelay.node.net.host import RelayHost
from luxrelay.node.net.peer_clocks import PeerClocks
from luxrelay.node.parts.peering import (
    diversity_of,
    gossip_params_of,
    net_config_of,
    score_params_of,
)
from luxrelay.node.parts.resolved import resolved_of
from luxrelay.node.parts.serving import meters_of
from luxrelay.node.parts.tuning import read_places
from luxrelay.node.policies import CurrentPolicies, hosted_of
from luxrelay.node.store import RelayStore

log = field_log(logging.getLogger("luxrelay.node.assembly"))

BANS_FILE: Final = "bans.json"
"""Where the data folder keeps who is not let in."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BaseParts:
    """What the builders of all other parts start from."""

    config: NodeConfig
    """The configuration as of the start; a reload does not change it."""
    topics: CurrentTopics
    identity: SigningKey
    store: RelayStore
    store_is_new: bool
    is_first_start: bool
    """Neither the store nor the identity has been used before."""
    policies: CurrentPolicies
    rng: random.Random
    clock: RelayClock
    peer_clocks: PeerClocks
    certificates: Certificates
    meters: Meters
    reader_memory: ReaderMemory
    membership: PeerMembership
    roster: RosterVersions | None
    host: RelayHost
    router: GossipRouter
    """Only its driver may call it, apart from the methods that allow any thread."""
    gossip: GossipState
    peer_follows: Callable[[NamespaceId], bool]
    """Whether a connected peer is subscribed to a namespace's gossip topic."""
    hosted: HostedNamespaces
    names: TopicDirectory
    known: KnownPeers
    links: LinkTable
    resolved: ResolvedTime
    losses: LossNotices
    repair: RepairState

    @property
    def expects_peers(self) -> bool:
        """Whether the relay names a peer, or has had one in an earlier run."""
        return names_peers(self.config) or bool(self.known.earlier)


def base_of(
    config: NodeConfig,
    identity: SigningKey,
    store: RelayStore,
    policies: CurrentPolicies,
    *,
    rng: random.Random,
    store_is_new: bool,
    clock_ms: Callable[[], int],
) -> BaseParts:
    """Return the parts on an open store; raises `LuxRelayError` if a file cannot be read."""
    path = config.consortium.roster
    roster = None
    if path is not None:
        roster = RosterFiles(path, config.data_dir, config.consortium.share, config.copies_dir)
    offered = None if roster is None else config.consortium.share
    membership = PeerMembership(
        peer_id_of(identity.public_field[1:]),
        listed_peers(config),
        offered,
        is_open=config.peering.on_open_network,
    )
    if roster is not None:
        put_in_force(roster.at_start, membership)
    peer_clocks = PeerClocks(membership.cluster, peers_min=config.peering.clock_peers_min)
    clock = RelayClock(peer_clocks, clock_ms, steady_ms)

    def sync_refusal(peer: bytes) -> str:
        return versions.peers.sync_refusal(peer, versions.current.removed) if versions else ""

    certificates = Certificates(config, clock.now_ms)
    meters = meters_of(config, membership, sync_refusal)
    host = _host(config, identity, meters.peers, membership, clock.machine_ms)
    router = _router(config, rng, host.peer_id, EnvelopeSigner(identity, clock.now_ms))

    def peer_follows(namespace: NamespaceId) -> bool:
        return router.has_subscribers(topic_for_namespace(config.network, namespace))

    names = NameTable()
    hosted = _hosted(config, store, names, peer_follows)
    policies.attach(hosted)
    directory = TopicDirectory(store, hosted.topics, names)

    def recent_topics() -> Iterable[str]:
        since_ms = clock.now_ms() - round(1000 * DRAIN_S)
        topics = store._deliveries.topics_since(since_ms)  # noqa: SLF001  no user needs it
        return map(directory.name_of, topics)

    versions: RosterVersions | None = (
        RosterVersions(host, membership, roster, recent_topics) if roster else None
    )
    known = KnownPeers(
        config.data_dir, store_id(store), store_is_new=store_is_new, admits=membership.admits
    )
    has_run = has_run_before(config, known)
    # The peers of a cluster have what a former store has acknowledged, or report its loss.
    is_successor = not membership.cluster and has_run and store_is_new
    resolved = resolved_of(
        config,
        store,
        membership,
        names=directory,
        hosted=hosted,
        host=host,
        clock_ms=clock.now_ms,
        is_outdated=known.ran_without_marks,
        follows_a_lost_store=is_successor,
    )
    return BaseParts(
        config=config,
        topics=CurrentTopics(config),
        identity=identity,
        store=store,
        store_is_new=store_is_new,
        is_first_start=store_is_new and not has_run,
        policies=policies,
        rng=rng,
        clock=clock,
        peer_clocks=peer_clocks,
        certificates=certificates,
        meters=meters,
        reader_memory=ReaderMemory(config.gateway.answers_bytes_max),
        membership=membership,
        roster=versions,
        host=host,
        router=router,
        gossip=GossipState(host.config),
        peer_follows=peer_follows,
        hosted=hosted,
        names=directory,
        known=known,
        links=LinkTable(membership.cluster, host.peer_id),
        resolved=resolved,
        losses=LossNotices(resolved, store.config),
        repair=RepairState(rng, config.sync_limits.declined_ms / 1000),
    )


def _host(
    config: NodeConfig,
    identity: SigningKey,
    meter: SharedMeter,
    gate: PeerMembership,
    clock_ms: Callable[[], int],
) -> RelayHost:
    bounds = net_config_of(config)
    bans = _bans(config, bounds, clock_ms)
    return RelayHost(identity.seed, bounds, bans=bans, clock_ms=clock_ms, meter=meter, gate=gate)


def _bans(config: NodeConfig, net_config: NetConfig, clock_ms: Callable[[], int]) -> BanList:
    """Return the list of bans that the data folder holds."""
    bans = BanList(net_config.bans_max, config.data_dir / BANS_FILE, wall_ms=clock_ms)
    bans.load(steady_ms())
    if bans.set_aside is not None:
        log(
            logging.WARNING,
            "the ban list is unreadable; starting with an empty one",
            kept_as=str(bans.set_aside),
        )
    return bans


def _router(
    config: NodeConfig, rng: random.Random, own_id: PeerId, signer: EnvelopeSigner
) -> GossipRouter:
    places = config.peering.tuning.places
    return GossipRouter(
        gossip_params_of(config),
        rng=rng,
        own_id=own_id,
        scores=score_params_of(config),
        diversity=diversity_of(config),
        resolver=None if places is None else read_places(places),
        validators=config.peering.validators,
        signer=signer,
    )


def _hosted(
    config: NodeConfig,
    store: RelayStore,
    names: NameTable,
    peer_follows: Callable[[NamespaceId], bool],
) -> HostedNamespaces:
    """Return what the node carries: of its configuration, and of its folder."""

    def parent_held(namespace: NamespaceId) -> NamespaceId | None:
        head = store.head(namespace)
        return head.parent if head.latest_seq else None

    hosted = hosted_of(config, parent_held, steady_ms, names, peer_follows)
    if hosted.set_aside is not None:
        words = "the list of followed namespaces is unreadable; starting with an empty one"
        log(logging.WARNING, words, kept_as=str(hosted.set_aside))
    return hosted
