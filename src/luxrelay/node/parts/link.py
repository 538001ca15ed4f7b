"""Builds the links of a relay to its configured peers."""

import secrets
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from luxrelay.bus import topic_namespace
from luxrelay.bus.answers import DisplacedLoss
from luxrelay.gossip import PeerId
from luxrelay.gossip.roles import NodeRole
from luxrelay.node.cluster.link.declined import Declined
from luxrelay.node.cluster.link.links import PeerLinks
from luxrelay.node.cluster.link.onward import OnwardGossip
from luxrelay.node.cluster.link.outbound import LinkServer
from luxrelay.node.cluster.link.partner_links import PartnerLinks
from luxrelay.node.cluster.link.parts import OwnSelection, StreamParts
from luxrelay.node.cluster.link.terms import OwnTerms, Settings
from luxrelay.node.cluster.link.terms_exchange import TermsExchange
from luxrelay.node.cluster.replicas.storage_signer import StorageSigner
from luxrelay.node.core.commit.batch import Batch
from luxrelay.node.core.commit.pipeline import Ingest
from luxrelay.node.core.commit.receipts import ReceiptIssuer
from luxrelay.node.core.commit.startup import StartupBarrier
from luxrelay.node.lifecycle.repair import names_peers
from luxrelay.node.mesh.gossip.envelopes import GossipIngest
from luxrelay.node.net.driver import GossipDriver
from luxrelay.node.parts.foundation import BaseParts
from luxrelay.node.parts.packs import allows_shared_packs
from luxrelay.node.parts.peering import takes_new_packs
from luxrelay.node.parts.subscription_config import headers_only_of
from luxrelay.node.store.durability import copies


def links_of(
    base: BaseParts,
    ingest: Ingest,
    barrier: StartupBarrier,
    *,
    signer: StorageSigner,
    receipts: ReceiptIssuer,
    driver: GossipDriver,
    gossip: GossipIngest,
    onward: OnwardGossip,
    take_losses: Callable[[Sequence[DisplacedLoss]], None],
    exchange_policies: Callable[[PeerId], Awaitable[None]],
) -> PeerLinks:
    """Return both sides of the links; the host answers them from now on."""
    config = base.config

    def arrived(batch: Batch) -> None:
        now_ms = base.clock.now_ms()
        gossip.latency.observe_all([now_ms - each.timestamp for each in batch.headers])
        onward.announce(batch, now_ms)

    own = OwnSelection(
        base.hosted,
        headers_only_of(config),
        others_whole=config.peering.role != NodeRole.VALIDATOR,
        fetches=config.following.blob_streams,
    )
    parts = StreamParts(
        store=base.store,
        names=base.names,
        hosted=base.hosted,
        policies=base.policies.store,
        ingest=ingest,
        own=own,
        membership=base.membership,
        meter=base.meters.peers,
        declined=Declined(base.policies.store),
        resolved=base.resolved,
        clock_ms=base.clock.now_ms,
        sign=signer.sign_receipts,
        arrived=arrived,
        shown=receipts.cache.shown,
        take_losses=take_losses,
        exchange_policies=exchange_policies,
        takes_new_packs=takes_new_packs(config),
    )
    cleared = None if base.roster is None else base.roster.peers.cleared
    server = LinkServer(parts, base.links, driver.set_direct, secrets.token_bytes, cleared)
    patience_s = config.sync_limits.refill_wait_ms / 1000
    terms = TermsExchange(parts, base.host, base.links, _terms_of(base))
    base.topics.changed.subscribe(lambda: terms.revise(_terms_of(base)))
    partners = PartnerLinks(
        parts,
        base.host,
        base.links,
        server,
        driver.keep_connected,
        patience_s=patience_s,
        refills=base.store_is_new,
        exchange=terms,
    )
    if base.membership.closed and base.store_is_new:
        partners.passed.subscribe(barrier.require("partners"))
    if base.membership.closed and not names_peers(config):
        barrier.open()  # only a peer of the cluster could end that wait
    # A link subscribes once its peer's changes are in force, so it covers the cluster's topics.
    is_restored = copies.is_copy(base.store._folder.path)  # noqa: SLF001  no user needs it
    has_lost_data = is_restored or (base.store_is_new and not base.is_first_start)
    return PeerLinks(
        parts,
        base.host,
        base.links,
        server,
        barrier,
        partners=partners,
        may_lack_topics=has_lost_data and bool(config.change_keys),
    )


def _terms_of(base: BaseParts) -> OwnTerms:
    config, store = base.config, base.store.config

    def of_topic(name: str) -> Settings:
        topic = topic_namespace(name)
        ttl = {"ttl_ms": store.ttl_ms_of(topic, name)}
        if topic in store.queues:  # a full queue only makes its senders wait
            return {**ttl, "queue": True}
        # Only a quota that the operator has set: a default follows from the size of the disk.
        quota_bytes = base.topics.configured(topic, name).quota_bytes
        return {**ttl, "quota_bytes": quota_bytes or store.namespace_quota_bytes}

    settings = {
        "node.network": config.network,
        "node.signing": config.signing,
        "node.unsigned_sidecars": config.unsigned_sidecars,
        "store.blobs_enabled": store.blobs_enabled,
        "store.blob_bytes_max": store.blob_bytes_max,
        "store.blob_cache_bytes": store.blob_cache_bytes,
        "store.blob_ttl_ms": store.blob_ttl_ms,
    }
    now = base.topics.config
    names = [x.content_topic for x in now.namespaces]
    names += [f"{each.text}*" for each in now.topic_rules.prefixes]
    return OwnTerms(settings, of_topic, now.patterns, names, partial(allows_shared_packs, base))
