"""Builds the parts of one relay from its configuration.

Each part gets what it needs as arguments, so `assemble` lists them in the order of their
dependencies. What two parts need of each other is an object of its own that comes before both, such
as `GossipState` or `CatchUpState`. A part that only wants to hear of events subscribes to them.
"""

import random
import threading
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial

import trio

from luxrelay.bus import NamespaceId, SigningKey
from luxrelay.gossip import PeerId
from luxrelay.gossip.roles import NodeRole
from luxrelay.node.api.grpc.server import RelaySyncServer
from luxrelay.node.certificates.in_use import Certificates
from luxrelay.node.changes.keeper import ChangeKeeper
from luxrelay.node.cluster.consortium.table import MemberTable
from luxrelay.node.cluster.erasure.eraser import Eraser
from luxrelay.node.cluster.erasure.lookup import OrderLookup
from luxrelay.node.cluster.erasure.streams import ErasureStreams
from luxrelay.node.cluster.link.backlog import WorkKind
from luxrelay.node.cluster.link.links import PeerLinks
from luxrelay.node.cluster.link.onward import OnwardGossip
from luxrelay.node.cluster.peer_fitness import PeerFitness
from luxrelay.node.cluster.policies import PolicyStreams, policy_problems
from luxrelay.node.cluster.refill import StartupRefill
from luxrelay.node.cluster.replicas.replicas import ReplicaCollector
from luxrelay.node.cluster.seals import SealStreams
from luxrelay.node.cluster.tables.streams import TableStreams
from luxrelay.node.config.loading import NodeConfig
from luxrelay.node.core.clock import RelayClock, wall_ms
from luxrelay.node.core.commit.clients import ClientIngest
from luxrelay.node.core.commit.pipeline import Ingest
from luxrelay.node.core.commit.receipts import ReceiptIssuer
from luxrelay.node.core.commit.startup import StartupBarrier
from luxrelay.node.core.commit.tracing import Traces
from luxrelay.node.core.feed import CommitFeed
from luxrelay.node.core.fitness.monitor import FitnessMonitor
from luxrelay.node.core.limits.load import PublishLoad
from luxrelay.node.core.limits.reader_memory import ReaderMemory
from luxrelay.node.core.membership import PeerMembership
from luxrelay.node.core.provider.checks import ProviderChecks
from luxrelay.node.core.resolved.keeper import ResolvedKeeper
from luxrelay.node.core.resolved.notices import LossNotices
from luxrelay.node.core.rounds import Rounds
from luxrelay.node.core.seals.service import SealService
from luxrelay.node.core.tables import TableService
from luxrelay.node.core.topics.current import CurrentTopics
from luxrelay.node.core.topics.directory import TopicDirectory
from luxrelay.node.core.topics.hosted import HostedNamespaces
from luxrelay.node.core.topics.pack_offer import PackOffer
from luxrelay.node.core.wakeup import LoopWakeup
from luxrelay.node.health.assembly import (
    health_parts_of,
    network_health_of,
    pattern_problems,
    start_problems,
)
from luxrelay.node.health.disk import DiskWatch
from luxrelay.node.health.displacements import Displacements
from luxrelay.node.health.evictions import Evictions
from luxrelay.node.health.filling import filling_problems
from luxrelay.node.health.lanes import lane_problems
from luxrelay.node.health.memory import MemoryWatch
from luxrelay.node.health.network import NetworkHealth
from luxrelay.node.health.problems import Health
from luxrelay.node.health.provider import provider_problems
from luxrelay.node.health.roles import MissingPayloads, dialling_problems
from luxrelay.node.health.seals import seal_problems
from luxrelay.node.health.tables import table_problems
from luxrelay.node.health.throttling import Throttling
from luxrelay.node.lifecycle.first_catch_up import FirstCatchUp, startup_barrier_of
from luxrelay.node.mesh.catch_up.displaced import DisplacedSync
from luxrelay.node.mesh.catch_up.gossip_blame import GossipBlame
from luxrelay.node.mesh.catch_up.listed_peers import listed_peers
from luxrelay.node.mesh.catch_up.peer_heads import PeerHeads
from luxrelay.node.mesh.catch_up.side import CatchUpSide
from luxrelay.node.mesh.catch_up.state import CatchUpState
from luxrelay.node.mesh.gossip.announce import LoopSpread, Spread
from luxrelay.node.mesh.gossip.envelopes import GossipIngest
from luxrelay.node.mesh.only_copies.keeper import OnlyCopyKeeper
from luxrelay.node.mesh.repair.driver import Repairer
from luxrelay.node.net.bans import steady_ms
from luxrelay.node.net.driver import GossipDriver
from luxrelay.node.net.host import RelayHost
from luxrelay.node.net.reconcile import ReconcileStreams
from luxrelay.node.parts.blobs import BlobSide, blob_side_of, blob_ttl_ms_of
from luxrelay.node.parts.catch_up import (
    catch_up_context_of,
    catch_up_of,
    catch_up_state_of,
    displaced_sync_of,
    policy_streams_of,
)
from luxrelay.node.parts.changes import change_keeper_of
from luxrelay.node.parts.consortium import consortium_of
from luxrelay.node.parts.erasure import erasure_of, order_lookup_of
from luxrelay.node.parts.foundation import BaseParts, base_of
from luxrelay.node.parts.gossip import driver_of, gossip_ingest_of
from luxrelay.node.parts.ingest import (
    admission_rules_of,
    announcer_of,
    backlog_of,
    client_ingest_of,
    ingest_of,
)
from luxrelay.node.parts.link import links_of
from luxrelay.node.parts.message_limits import MessageLimits, make_guards
from luxrelay.node.parts.only_copies import confirming_of, only_copies_of
from luxrelay.node.parts.packs import pack_offer_of, withheld_pack_problems
from luxrelay.node.parts.refill import refill_of
from luxrelay.node.parts.repair import repair_notices_of, repairer_of
from luxrelay.node.parts.replicas import replicas_of
from luxrelay.node.parts.revocations import RevocationParts
from luxrelay.node.parts.seals import seals_of
from luxrelay.node.parts.sync_port import reconcile_streams_of, subscriptions_of, sync_server_of
from luxrelay.node.parts.tables import tables_of
from luxrelay.node.policies import CurrentPolicies
from luxrelay.node.store import RelayStore


@dataclass(frozen=True, slots=True, kw_only=True)
class Parts:
    """What one relay is made of."""

    identity: SigningKey
    store: RelayStore
    load: PublishLoad
    guards: MessageLimits
    ingest: Ingest
    client_ingest: ClientIngest
    gossip_ingest: GossipIngest
    barrier: StartupBarrier
    replicas: ReplicaCollector
    pack_offer: Callable[[NamespaceId], PackOffer]
    host: RelayHost
    driver: GossipDriver
    spread: Spread
    announce_backlog: Callable[[], Awaitable[None]]
    only_copies: OnlyCopyKeeper | None
    confirm_copies: Callable[[], Awaitable[None]]
    server: RelaySyncServer
    streams: ReconcileStreams
    catch_up: CatchUpSide
    catch_up_due: LoopWakeup
    repairer: Repairer
    blame: GossipBlame
    blobs: BlobSide
    feed: CommitFeed
    policies: CurrentPolicies
    policy_streams: PolicyStreams
    revocations: RevocationParts
    changes: ChangeKeeper
    topics: CurrentTopics
    eraser: Eraser
    erasure_orders: OrderLookup
    erasure_streams: ErasureStreams
    hosted: HostedNamespaces
    names: TopicDirectory
    membership: PeerMembership
    links: PeerLinks
    resolved: ResolvedKeeper
    losses: LossNotices
    seals: SealService
    seal_streams: SealStreams
    tables: TableService
    table_streams: TableStreams
    consortium: MemberTable | None
    onward: OnwardGossip
    network: NetworkHealth
    health: Health
    fitness: FitnessMonitor
    peer_fitness: PeerFitness
    disk: DiskWatch
    memory: MemoryWatch
    reader_memory: ReaderMemory
    displacements: Displacements
    displaced_sync: DisplacedSync
    first: FirstCatchUp
    refill: StartupRefill
    peer_heads: PeerHeads
    certificates: Certificates
    clock: RelayClock
    clock_ms: Callable[[], int]


def assemble(
    config: NodeConfig,
    identity: SigningKey,
    store: RelayStore,
    policies: CurrentPolicies,
    *,
    rng: random.Random,
    stopping: threading.Event,
    traces: Traces,
    rounds: Rounds,
    store_is_new: bool = False,
    provider: ProviderChecks | None = None,
    clock_ms: Callable[[], int] = wall_ms,
) -> Parts:
    """Return the parts of a relay on an open store; nothing listens yet.

    Called on the trio loop, which gossip and the gateway's feed will run on.

    Raises:
        LuxRelayError: a file that the configuration names cannot be read.

    """
    base = base_of(
        config, identity, store, policies, rng=rng, store_is_new=store_is_new, clock_ms=clock_ms
    )
    changes = change_keeper_of(base)
    blobs, checks = blob_side_of(base), health_parts_of(base)
    seals, seal_streams = seals_of(base)
    progress, catch_up_due = catch_up_state_of(base), LoopWakeup()

    # Validating and storing.
    guards = make_guards(config, store, provider, base.meters)
    ingest = ingest_of(
        base, guards, progress, wanted=blobs.wanted, fitness=checks.fitness, traces=traces
    )
    receipts, peer_heads = ReceiptIssuer(store, base.clock.now_ms), PeerHeads(store, ingest.history)
    barrier = startup_barrier_of(config, base.known, peer_heads, store_is_new=store_is_new)

    # Gossip, and the streams to peers.
    gossip_ingest = gossip_ingest_of(base, ingest, blobs.topics)
    driver = driver_of(base, gossip_ingest, receipts, progress, catch_up_due)
    spread, blame = (
        LoopSpread(driver, listed_peers(config)),
        GossipBlame(driver.app_score, steady_ms),
    )
    replicas, policy_streams = (
        replicas_of(base, ingest, checks.peers.lacks),
        policy_streams_of(base),
    )
    notices = repair_notices_of(base, ingest)
    backlog = backlog_of(base, guards.rates, ingest.validator, notices)
    announcer = announcer_of(base, spread, blobs.topics, backlog)
    onward = OnwardGossip(announcer, base.hosted, driver.publish, notices.tell_all)
    feed = _feed(base, progress)
    displaced_sync = displaced_sync_of(base, ingest)
    links = links_of(
        base,
        ingest,
        barrier,
        signer=replicas.signer,
        receipts=receipts,
        driver=driver,
        gossip=gossip_ingest,
        onward=onward,
        take_losses=displaced_sync.take_losses,
        exchange_policies=partial(_before_messages, changes, policy_streams),
    )

    # Catching up.
    context = catch_up_context_of(base, ingest, progress, blame, stopping)
    first = FirstCatchUp(
        config, base.known, barrier, host=base.host, peers=context.peers, state=progress
    )
    catch_up = catch_up_of(
        base, context, ingest, barrier=barrier, first=first, blobs=blobs, spread=spread, feed=feed
    )

    # Clients, and the sync port.
    only_copies = only_copies_of(base, ingest, driver)
    client_ingest = client_ingest_of(
        base,
        ingest,
        barrier=barrier,
        rules=admission_rules_of(base, ingest.validator, first, links),
        receipts=receipts,
        announcer=announcer,
        only_copies=only_copies,
    )
    revocations = RevocationParts(base, changes)
    subscriptions = subscriptions_of(base, ingest, feed)
    server = sync_server_of(
        base, client_ingest, subscriptions, replicas, blobs.uplink, sealer=seals.answer_in_thread
    )
    streams = reconcile_streams_of(base, server)

    repairer = repairer_of(
        base,
        catch_up,
        catch_up_due,
        notices,
        streams=streams,
        policies=policy_streams,
        gossip_ingest=gossip_ingest,
    )
    refill = refill_of(
        base,
        first,
        catch_up,
        catch_up_due,
        streams=streams,
        policies=policy_streams,
        links=links,
        wanted=blobs.wanted,
        rounds=rounds,
        repairer=repairer,
    )
    tables, table_streams = tables_of(base, checks.fitness, refill, links)
    eraser, erasure_streams = erasure_of(base, feed, refill, ingest, changes=changes.exchange)

    parts = Parts(
        identity=identity,
        store=store,
        load=PublishLoad(),
        policies=policies,
        host=base.host,
        hosted=base.hosted,
        names=base.names,
        certificates=base.certificates,
        clock=base.clock,
        clock_ms=base.clock.now_ms,
        blobs=blobs,
        guards=guards,
        ingest=ingest,
        barrier=barrier,
        gossip_ingest=gossip_ingest,
        driver=driver,
        spread=spread,
        announce_backlog=partial(backlog.keep, announcer.sign_delayed, driver.publish),
        only_copies=only_copies,
        confirm_copies=confirming_of(base, only_copies),
        blame=blame,
        replicas=replicas,
        pack_offer=pack_offer_of(base, ingest, guards.rates),
        policy_streams=policy_streams,
        membership=base.membership,
        revocations=revocations,
        changes=changes,
        topics=base.topics,
        links=links,
        resolved=ResolvedKeeper(
            base.resolved, store, ingest, base.hosted, lambda: replicas.default_replicas
        ),
        losses=base.losses,
        seals=seals,
        erasure_orders=order_lookup_of(base, eraser),
        seal_streams=seal_streams,
        tables=tables,
        table_streams=table_streams,
        consortium=consortium_of(base, links),
        feed=feed,
        peer_heads=peer_heads,
        first=first,
        catch_up=catch_up,
        catch_up_due=catch_up_due,
        repairer=repairer,
        displaced_sync=displaced_sync,
        onward=onward,
        client_ingest=client_ingest,
        server=server,
        streams=streams,
        refill=refill,
        eraser=eraser,
        erasure_streams=erasure_streams,
        health=checks.health,
        fitness=checks.fitness,
        peer_fitness=checks.peers,
        disk=checks.disk,
        memory=checks.memory,
        reader_memory=base.reader_memory,
        network=network_health_of(base, ingest.counts, driver),
        displacements=Displacements(store, base.hosted, base.clock.now_ms),
    )
    _subscribe(parts)
    _add_health_checks(base, parts)
    return parts


async def _before_messages(changes: ChangeKeeper, policies: PolicyStreams, peer: PeerId) -> None:
    await changes.heard(peer)
    await policies.before_messages(peer)


def _feed(base: BaseParts, catch_up: CatchUpState) -> CommitFeed:
    return CommitFeed(
        trio.lowlevel.current_trio_token().run_sync_soon,
        expects=lambda topic: (
            catch_up.expects(topic)
            or base.repair.expects(topic)
            or base.links.expects(base.hosted.by_pattern(topic))
            or base.resolved.behind(topic)
        ),
        credit=base.meters.stored,
        awaited_peers=base.links.awaited_peers,
    )


def _subscribe(parts: Parts) -> None:
    """Subscribe the observers of commits, in the order in which they are called."""
    parts.ingest.written.subscribe(parts.replicas.written)
    parts.replicas.writes.subscribe(parts.links.server.written)
    parts.ingest.commits.subscribe(parts.links.table.committed)
    parts.ingest.commits.subscribe(parts.catch_up.context.linked.committed)
    parts.ingest.commits.subscribe(parts.feed.committed)
    parts.ingest.commits.subscribe(parts.replicas.committed)
    parts.replicas.commits.subscribe(parts.links.server.committed)
    parts.ingest.commits.subscribe(parts.replicas.signer.committed)
    parts.ingest.commits.subscribe(parts.gossip_ingest.committed)
    parts.store.reopened.subscribe(parts.feed.store_reopened)
    parts.links.changed.subscribe(parts.catch_up_due.tell)
    parts.changes.lengthened.subscribe(parts.links.compare_again)
    wanted, topics = parts.blobs.wanted, parts.topics
    topics.changed.subscribe(lambda: wanted.set_ttl(blob_ttl_ms_of(topics.config)))
    parts.displaced_sync.lost.subscribe(parts.feed.lost)
    parts.displaced_sync.lost.subscribe(lambda _: parts.links.server.changed(WorkKind.COMPARE))


def _add_health_checks(base: BaseParts, parts: Parts) -> None:
    """Add the checks that follow those of disk and store; equally grave ones keep this order."""
    provider, finality = parts.guards.provider, parts.guards.finality
    parts.health.add(
        parts.network.problems,
        parts.first.problems,
        parts.revocations.problems,
        parts.changes.problems,
        lambda: provider_problems(provider) if provider else (),
        lambda: finality.problems() if finality else (),
        partial(parts.catch_up.loop.behind.problems, parts.load.is_high),
        Throttling(base.meters.peers.peers, parts.guards.rates.take_limited_peers).problems,
        parts.displacements.problems,
        Evictions(parts.store, parts.hosted).problems,
        partial(filling_problems, parts.store, parts.hosted),
        partial(lane_problems, parts.store),
        partial(seal_problems, parts.store, parts.names, parts.clock_ms),
        partial(table_problems, parts.store, parts.clock_ms),
        parts.table_streams.problems,
        partial(parts.links.problems, parts.load.is_high),
        partial(pattern_problems, base),
        partial(withheld_pack_problems, base),
        parts.certificates.problems,
        lambda: parts.consortium.problems() if parts.consortium else (),
        partial(policy_problems, parts.policies.store, base.config),
        parts.resolved.retirement.problems,
        parts.resolved.report.problems,
        parts.eraser.problems,
        parts.erasure_streams.problems,
        parts.refill.pending,
        parts.refill.warnings,
        base.repair.problems,
        partial(start_problems, parts.barrier, parts.refill),
        lambda: parts.only_copies.problems() if parts.only_copies else (),
        partial(dialling_problems, base.config, base.gossip),
    )
    if base.config.peering.role == NodeRole.DA_OPERATOR:
        relists = parts.store.config.blob_bound() is None
        parts.health.add(MissingPayloads(parts.blobs.wanted, relists=relists).problems)
