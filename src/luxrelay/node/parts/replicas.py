"""Builds the parts of a relay that sign and collect storage receipts."""

import secrets
from collections.abc import Callable
from contextlib import suppress

from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus.proofs.storage_receipt import peer_text
from luxrelay.errors import GatewayError
from luxrelay.gossip import PeerId
from luxrelay.gossip.peer_ids import peer_id_of
from luxrelay.gossip.roles import NodeRole
from luxrelay.node.cluster.replicas.links import StorageLinks
from luxrelay.node.cluster.replicas.replicas import ReplicaCollector
from luxrelay.node.cluster.replicas.storage_signer import CopyIntake, StorageSigner
from luxrelay.node.cluster.replicas.wire import STORAGE
from luxrelay.node.core.commit.pipeline import Ingest
from luxrelay.node.net.addresses import parse_peer_address
from luxrelay.node.parts.foundation import BaseParts
from luxrelay.node.parts.subscription_config import headers_only_of


def replicas_of(
    base: BaseParts, ingest: Ingest, lacks: Callable[[bytes, NamespaceId, str], bool]
) -> ReplicaCollector:
    """Return both sides of the storage protocol; the host answers it from now on."""
    config, host, hosted = base.config, base.host, base.hosted
    headers_only = headers_only_of(config)

    def accepts(parent: NamespaceId) -> bool:
        with suppress(GatewayError, OSError):  # an open relay stores it without following it
            hosted.demanded(parent)
        return parent not in headers_only and hosted.carries(parent)

    def follows(parent: NamespaceId) -> bool:
        # The name of a new topic, by which a pattern would match, comes only with its message.
        return parent in hosted or bool(hosted.patterns)

    def fetching(content_id: ContentId) -> bool:
        return any(ingest.wanted.is_awaited((content_id, sidecar)) for sidecar in (False, True))

    def is_shared(peer: bytes, topic: NamespaceId) -> bool:
        return base.membership.may_have(peer, base.names.name_of(topic))

    may_have = is_shared if base.membership.closed else None
    intake = CopyIntake(
        follows=follows, accepts=accepts, fetching=fetching, ingest=ingest.history_batch
    )
    signer = StorageSigner(
        base.identity,
        base.store,
        host,
        intake=intake,
        meter=base.meters.peers,
        clock_ms=base.clock.now_ms,
        fitness=ingest.fitness,
        may_have=may_have,
    )
    host.handle(STORAGE, signer.serve, partners=True)
    peers = [host.peer_id, *(parse_peer_address(each)[1] for each in config.gossip_peers)]
    # Only a peer id that contains an Ed25519 key lets a client verify a receipt.
    relays = [peer_text(each[-32:]) for each in peers if peer_id_of(each[-32:]) == each]
    is_clustered = not config.peering.on_open_network and config.peering.role != NodeRole.LIGHT
    collector = ReplicaCollector(
        signer,
        StorageLinks(host),
        relays,
        secrets.token_bytes,
        may_have,
        holds_back=lambda peer: base.roster is not None and base.roster.peers.holds_back(peer),
        lacks=lambda peer, topic: lacks(peer, topic, base.names.get(topic)),
        default=config.default_replicas or (None if is_clustered else 1),
    )
    for each in base.known.light:  # one that is away now would count as a second disk
        collector.note_role(each, is_light=True)

    def met(peer: PeerId, _dialled: bool) -> None:
        if (hello := base.gossip.hello_of(peer)) is not None and peer in peers:
            collector.note_role(peer_text(peer[-32:]), is_light=hello.role == NodeRole.LIGHT)
            base.known.remember_light(frozenset(relays).difference(collector.relays))

    base.gossip.met.subscribe(met)
    return collector
