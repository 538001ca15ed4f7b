"""Builds the parts of a relay that fetch from peers what it has missed."""

import threading
from functools import partial
from typing import Final

from luxrelay.node.cluster.policies import PolicyStreams, exchange_over_grpc
from luxrelay.node.config.loading import NodeConfig
from luxrelay.node.core.commit.pipeline import Ingest
from luxrelay.node.core.commit.startup import StartupBarrier
from luxrelay.node.core.feed import CommitFeed
from luxrelay.node.lifecycle.first_catch_up import FirstCatchUp
from luxrelay.node.mesh.catch_up.blobs import BlobCatchUp
from luxrelay.node.mesh.catch_up.context import CatchUpContext, heads_max_of
from luxrelay.node.mesh.catch_up.displaced import DisplacedSync
from luxrelay.node.mesh.catch_up.driver import CatchUpLoop
from luxrelay.node.mesh.catch_up.gossip_blame import GossipBlame
from luxrelay.node.mesh.catch_up.linked_peers import LinkedPeers
from luxrelay.node.mesh.catch_up.reconciler import Reconciler
from luxrelay.node.mesh.catch_up.side import CatchUpSide
from luxrelay.node.mesh.catch_up.sink import StoreSink
from luxrelay.node.mesh.catch_up.state import CatchUpState
from luxrelay.node.mesh.catch_up.sync_peers import SyncPeers
from luxrelay.node.mesh.gossip.announce import Spread
from luxrelay.node.net.bans import steady_ms
from luxrelay.node.parts.blobs import BlobSide
from luxrelay.node.parts.foundation import BaseParts
from luxrelay.node.sync.reconcile_driver import ContentTurns, ReconcilePlan
from luxrelay.sync.handover import GossipHandover, HandoverConfig
from luxrelay.sync.postponed import PostponedMessages
from luxrelay.sync.rpc.identity_proof import identity_proof

PULL_INTERVAL_MAX_MS: Final = 10_000
"""A node that looks at its peers' heads less often than this does not live by catching up."""


def may_replace_gossip(config: NodeConfig) -> bool:
    """Return whether catching up runs often enough to replace gossip on a slow link."""
    return bool(config.sync_peers) and config.sync_interval_ms <= PULL_INTERVAL_MAX_MS


def catch_up_state_of(base: BaseParts) -> CatchUpState:
    """Return the state of a relay that has not caught up yet."""
    return CatchUpState(
        has_peers=bool(base.config.sync_peers),
        interval_ms=base.config.sync_interval_ms,
        handover=_handover(base) if may_replace_gossip(base.config) else GossipHandover(),
        steady_ms=steady_ms,
    )


def _handover(base: BaseParts) -> GossipHandover:
    host = base.host
    bounds = HandoverConfig(
        drain_ms=base.config.sync_limits.drain_ms,
        # A listing meets the queue while it grows, before packets wait that long.
        slow_listing_ms=round(1000 * host.config.pull_after_s / 2),
        pause_ms=round(1000 * host.config.pull_after_s),
    )
    return GossipHandover(
        base.gossip.pulls, lambda: host.bytes_in, steady_ms, bounds, accepted=base.router.accepted
    )


def catch_up_context_of(
    base: BaseParts,
    ingest: Ingest,
    state: CatchUpState,
    blame: GossipBlame,
    stopping: threading.Event,
) -> CatchUpContext:
    """Return the sync peers, and the sink for what any peer serves."""
    limits = base.config.sync_limits
    peers = SyncPeers(
        base.config.sync_peers,
        heads_max=heads_max_of(base.store),
        tls=base.certificates.peers,
        identity_proof=identity_proof(base.identity),
        slow_hosts=lambda: base.gossip.pulling_hosts,
        blamed=blame.note,
        steady_ms=steady_ms,
    )
    postponed = PostponedMessages(limits.postponed_max)
    return CatchUpContext(
        store=base.store,
        sink=StoreSink(base.store, ingest, postponed, limits.declined_ms, state.received),
        peers=peers,
        state=state,
        linked=LinkedPeers(base.links, steady_ms),
        parents=base.hosted.caught_up,
        stopping=stopping,
        clock_ms=base.clock.now_ms,
        steady_ms=steady_ms,
    )


def catch_up_of(
    base: BaseParts,
    context: CatchUpContext,
    ingest: Ingest,
    *,
    barrier: StartupBarrier,
    first: FirstCatchUp,
    blobs: BlobSide,
    spread: Spread,
    feed: CommitFeed,
) -> CatchUpSide:
    """Return the three kinds of round; `Background` runs them."""
    config, limits = base.config, base.config.sync_limits
    fetcher = BlobCatchUp(
        context,
        ingest,
        others=blobs.peers,
        config=blobs.fetching,
        kept=partial(blobs.hint_at, spread=spread),
    )
    exchange = partial(exchange_over_grpc, base.policies.store)
    loop = CatchUpLoop(context, barrier, fetcher, exchange_policies=exchange, lacking=feed.lacking)
    plan = ReconcilePlan(ttl_ms=config.longest_ttl_ms, without_max=limits.reconcile_without_max)
    reconciler = Reconciler(context, plan, ContentTurns(limits.reconcile_ids_max), first.answered)
    return CatchUpSide(context, loop, reconciler, fetcher)


def policy_streams_of(base: BaseParts) -> PolicyStreams:
    """Return the exchange of policy versions with gossip peers; the host answers it from now on."""
    # A relay that asks readers for a certificate does not show its writer lists to any peer.
    private = base.config.sync_limits.tls_client_ca is not None
    return PolicyStreams(
        base.policies.store,
        base.host,
        base.meters.peers,
        base.membership.cluster,
        named_only=private,
        has_link=base.links.epoch,
        membership=base.membership,
        name_of=base.names.name_of,
    )


def displaced_sync_of(base: BaseParts, ingest: Ingest) -> DisplacedSync:
    """Return what fetches the displaced messages of configured peers."""
    return DisplacedSync(
        base.store,
        ingest.history,
        parents=base.hosted.caught_up,
        by_pattern=base.hosted.by_pattern,
        clock_ms=base.clock.now_ms,
    )
