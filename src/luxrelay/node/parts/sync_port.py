"""Builds the sync port, and the streams on which gossip peers make the same calls."""

from typing import Final

from luxrelay.bus.model.fitness import Service
from luxrelay.bus.model.requests import SubscribeRequest
from luxrelay.bus.policies.policy_pages import PolicySource
from luxrelay.node.api.grpc.server import RelaySyncServer
from luxrelay.node.api.grpc.subscriptions import GrpcSubscriptions
from luxrelay.node.api.grpc.sync_port import SyncPortPublisher
from luxrelay.node.cluster.replicas.replicas import ReplicaCollector
from luxrelay.node.core.commit.clients import ClientIngest
from luxrelay.node.core.commit.pipeline import Ingest
from luxrelay.node.core.feed import CommitFeed
from luxrelay.node.core.limits.work import WorkerPool
from luxrelay.node.core.subscriptions.sink import Sink
from luxrelay.node.core.subscriptions.subscriber import SubscriptionContext, SubscriptionLimits
from luxrelay.node.core.subscriptions.topic import TopicSubscriptions
from luxrelay.node.net.reconcile import ReconcileStreams
from luxrelay.node.parts.foundation import BaseParts
from luxrelay.node.parts.serving import serving_of
from luxrelay.sync.rpc.seal_calls import Sealer
from luxrelay.sync.rpc.uplink import BlobUplink

_SUBSCRIBER_THREADS: Final = 8


def sync_server_of(
    base: BaseParts,
    ingest: ClientIngest,
    followed: GrpcSubscriptions,
    replicas: ReplicaCollector,
    uplink: BlobUplink,
    *,
    sealer: Sealer,
) -> RelaySyncServer:
    """Return the server; it does not listen yet."""
    config, store = base.config, base.store
    publisher = SyncPortPublisher(ingest, base.names, replicas, config.sync_limits.publishers_max)
    return RelaySyncServer(
        store,
        serving_of(config, store.config),
        clock_ms=base.clock.now_ms,
        publisher=publisher if config.allow_publish else None,
        hold=ingest.barrier.hold,
        before_head=ingest.barrier.before_head,
        followed=followed,
        handoff=store if config.allow_handoff else None,
        subscribed=base.hosted,
        meter=base.meters.clients,
        peers=base.meters.peers,
        uplink=uplink,
        policies=base.policies.store.answer,
        network=config.network_id and f"{config.network}/{config.network_id}",
        tls=base.certificates.sync,
        directory=base.names,
        resolver=base.resolved,
        sealer=sealer,
        documents=PolicySource(config.network, lambda: base.policies.store.chains, base.hosted),
    )


def subscriptions_of(base: BaseParts, ingest: Ingest, feed: CommitFeed) -> GrpcSubscriptions:
    """Return those of the sync port, with their own threads: a busy gateway must not stall them."""
    # Each subscriber makes one read at a time.
    waiting_max = 4 * max(1, base.config.sync_limits.subscribers_max)
    subscriptions = SubscriptionContext(
        store=base.store,
        feed=feed,
        work=WorkerPool(_SUBSCRIBER_THREADS, waiting_max, base.meters.clients),
        memory=base.reader_memory,
        limits=SubscriptionLimits(),
        clock_ms=base.clock.now_ms,
        in_order=ingest.validator.in_order,
        hosts=base.hosted.asked,
        losses=base.losses if base.membership.closed else None,
    )
    topics = TopicSubscriptions(subscriptions)

    async def serve(request: SubscribeRequest, sink: Sink) -> None:
        with ingest.fitness.serving(Service.SUBSCRIBE):
            await topics.serve(request, sink)

    return GrpcSubscriptions(serve)


def reconcile_streams_of(base: BaseParts, server: RelaySyncServer) -> ReconcileStreams:
    """Return the streams over which gossip peers read the store, as far as they may."""
    config, limits, among = base.config, base.config.sync_limits, None
    if limits.tls_client_ca is not None:
        # Gossip shows no certificate, so only relays that the operator has named twice are
        # answered: by their key in gossip.peers, and by the same host in sync.peers.
        hosts = {peer.rpartition(":")[0].strip("[]") for peer in config.sync_peers}
        named = (address.split("/") for address in config.gossip_peers)
        among = {parts[-1] for parts in named if parts[2] in hosts}
    answers = limits.reconcile_stream and among != set()
    return ReconcileStreams(base.host, server.servicer if answers else None, among=among)
