"""The gateway of a node from the node's own parts.

Source: docs/reference/http.md; LP-6490.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import asdict
from functools import partial
from typing import Any, Final

from luxrelay import __version__
from luxrelay.bus import topic_namespace
from luxrelay.bus.erasure.orders import Erasures
from luxrelay.errors import AddressError
from luxrelay.gossip import PeerId
from luxrelay.gossip.roles import NodeRole
from luxrelay.node.api.http.dashboard.live import Dashboard
from luxrelay.node.api.http.dashboard.state import DashboardSources
from luxrelay.node.api.service import GatewayService
from luxrelay.node.assembly import Parts
from luxrelay.node.certificates.in_use import Certificates
from luxrelay.node.changes.calls import ChangeCalls
from luxrelay.node.changes.revoking import RevocationCalls, Revoker
from luxrelay.node.config.loading import NodeConfig
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.node.core.blocks.calls import BlockCalls
from luxrelay.node.core.blocks.finalized_file import FINALIZED_FILE
from luxrelay.node.core.feed import RECENT_MAX
from luxrelay.node.core.groups.storage.folder import GROUPS_FOLDER
from luxrelay.node.core.history.archive_fallback import OlderMessages
from luxrelay.node.core.parts import BannedPeer, GroupPeers, PeerControl, RelayParts
from luxrelay.node.core.relay import Relay
from luxrelay.node.core.resolved.outlook import PartnerOutlook
from luxrelay.node.core.topics.hosted import HostedNamespace
from luxrelay.node.erasure.calls import ErasureCalls
from luxrelay.node.health.groups import group_problems
from luxrelay.node.health.problems import Problem
from luxrelay.node.mesh.catch_up.listed_peers import listed_peers
from luxrelay.node.net.addresses import peer_id_from_text, peer_text
from luxrelay.node.net.driver import GossipDriver
from luxrelay.node.observe import Views
from luxrelay.node.parts.peering import guards_format
from luxrelay.node.parts.serving import serving_of
from luxrelay.node.parts.subscription_config import global_topics_of

_PEER_ID_BYTES: Final = range(34, 65)


def relay_of(config: NodeConfig, node: Parts, views: Views, tokens: TokenFile) -> Relay:
    """Return what the gateway does on every transport.

    ``tokens`` is already read, so that the tokens of the start apply if the file is damaged later.
    """
    parts = RelayParts(
        store=node.store,
        ingest=node.client_ingest,
        load=node.load,
        reader_memory=node.reader_memory,
        is_shared=node.membership.shares,
        membership=node.membership,
        replicas=node.replicas,
        pack_offer=node.pack_offer,
        guards_format=guards_format(config),
        feed=node.feed,
        blocks=_block_calls(config, node),
        tokens=tokens,
        revocations=node.revocations.users,
        revoked_tokens=node.revocations.tokens,
        peers=_control(node),
        identity=node.identity,
        groups_folder=config.data_dir / GROUPS_FOLDER,
        blob=node.catch_up.blobs.get,
        older=older_of(config, node.certificates, node.store.eraser.orders),
        net=node.driver.stats,
        explain=partial(_explain, node.driver),
        status=views.status,
        hosted=node.hosted,
        names=node.names,
        resolved=node.resolved.time,
        seals=node.seals,
        tables=node.tables,
        erasure_orders=node.erasure_orders.find,
        partners=PartnerOutlook(node.resolved.time, node.store) if node.consortium else None,
        losses=node.losses if node.consortium else None,
        policies=node.policies.store,
        meter=node.server.meter,
        config=config.gateway,
        clock_ms=node.clock_ms,
        info={
            "name": config.name,
            "version": __version__,
            "network": config.network,
            "networkId": config.network_id,
            "peerId": node.host.peer_text,
            "signing": config.signing,
        },
        message_rates=node.guards.public,
        in_order=node.ingest.validator.in_order,
        group_peers=GroupPeers(host=node.host, listed=listed_peers(config)),
        queues=node.topics.queues,
        queues_changed=node.topics.changed,
        erasures=ErasureCalls(config, node.eraser.book, views.status),
        revoking=RevocationCalls(
            Revoker(node.revocations.users, node.revocations.tokens, tokens, config.gateway),
            node.changes.book,
            node.revocations.view,
            node.host.peer_text,
            node.clock_ms,
        ),
        changes=ChangeCalls(
            node.changes, node.host.peer_text, node.peer_fitness.peer_names, node.clock_ms
        ),
    )
    return Relay(parts)


def gateway_of(config: NodeConfig, node: Parts, views: Views, relay: Relay) -> GatewayService:
    """Return the transports and the dashboard of a relay; they are not running yet."""
    sources = DashboardSources(
        store=node.store,
        counts=node.ingest.counts,
        latency=node.gossip_ingest.latency,
        net=node.driver.stats,
        explain=partial(_explain, node.driver),
        status=views.status,
        healthy=views.healthy,
        namespaces=partial(_shown_topics, node),
        clock_ms=node.clock_ms,
        info=relay.parts.info,
        listed_peers=config.gossip_peers,
        peer_names=node.peer_fitness.peer_names,
        unreached=node.peer_fitness.unreached,
    )
    serving = serving_of(config, node.store.config)
    dashboard = Dashboard(sources, relay)
    return GatewayService(
        relay, dashboard, serving, node.server.counters, node.certificates.gateway
    )


def health_checks_of(relay: Relay) -> list[Callable[[], Iterable[Problem]]]:
    """Return the checks that hold only while this gateway runs."""
    groups = partial(group_problems, relay.groups, relay.parts.clock_ms)
    if relay.jwts is None:
        return [groups]
    return [groups, partial(_key_file_problems, relay.jwts.key_file.trouble)]


def _explain(driver: GossipDriver, peer: PeerId) -> Mapping[str, Any] | None:
    terms = driver.explain(peer)
    return None if terms is None else asdict(terms)


def _key_file_problems(trouble: Callable[[], str]) -> list[Problem]:
    # Only a warning: relays share the file, and the operator's own tokens still work.
    text = trouble()
    return (
        [Problem("jwt-keys", text, "correct gateway.jwt_key_file", failing=False)] if text else []
    )


def older_of(
    config: NodeConfig, certificates: Certificates, erasures: Erasures
) -> OlderMessages | None:
    """Return the archive that a configuration names; None without one."""
    if not config.gateway.archive:
        return None
    network = config.network if config.signing == "bound" else ""
    return OlderMessages(
        config.gateway.archive, tls=certificates.peers, network=network, erasures=erasures
    )


def _block_calls(config: NodeConfig, node: Parts) -> BlockCalls:
    return BlockCalls(
        node.blobs.topics.blocks,
        node.identity,
        network=config.network,
        validator=config.peering.role == NodeRole.VALIDATOR,
        proposers=set(map(peer_id_from_text, config.following.block_proposers)),
        followed=global_topics_of(config),
        publish=node.driver.publish,
        clock_ms=node.clock_ms,
        finalized=config.data_dir / FINALIZED_FILE,
    )


def _control(node: Parts) -> PeerControl:
    def known(text: str) -> PeerId | None:
        try:
            peer = peer_id_from_text(text)
        except AddressError:
            return None
        # A multihash: of SHA2-256 34 bytes, of a key itself somewhat more.
        return peer if len(peer) in _PEER_ID_BYTES else None

    async def disconnect(text: str) -> bool:
        peer = known(text)
        if peer is None or not node.host.is_connected(peer):
            return False
        await node.host.disconnect(peer)
        return True

    async def ban(text: str, seconds: int, reason: str) -> bool:
        peer = known(text)
        if peer is None:
            return False
        await node.driver.ban(peer, seconds, reason)
        return True

    def lift(text: str) -> bool:
        peer = known(text)
        return peer is not None and node.driver.lift_ban(peer)

    def bans() -> list[BannedPeer]:
        return [
            BannedPeer(peer_text(peer), each.until_ms, each.reason)
            for peer, each in node.host.banned().items()
        ]

    return PeerControl(disconnect=disconnect, ban=ban, lift=lift, bans=bans)


def _shown_topics(node: Parts) -> list[HostedNamespace]:
    """Return the followed topics, and of those of patterns the latest written and the first."""
    names, hosted = node.names, node.hosted
    recent = node.store._deliveries.newest_topics(RECENT_MAX)  # noqa: SLF001  no user needs it
    first = map(topic_namespace, names.matching(hosted.patterns, "", RECENT_MAX))
    return [
        *hosted.entries(),
        *(
            HostedNamespace(namespace_id=x, content_topic=names.name_of(x), policy_hash=b"")
            for x in filter(hosted.by_pattern, dict.fromkeys([*recent, *first]))
        ),
    ]
