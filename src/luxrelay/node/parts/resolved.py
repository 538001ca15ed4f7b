"""Builds the resolved time of a relay."""

from collections.abc import Callable, Iterator

from luxrelay.gossip.roles import NodeRole
from luxrelay.node.config.loading import NodeConfig
from luxrelay.node.core.membership import PeerMembership
from luxrelay.node.core.resolved.service import ResolvedTime
from luxrelay.node.core.resolved.values import ANY, TopicCover
from luxrelay.node.core.topics.directory import TopicDirectory
from luxrelay.node.core.topics.hosted import HostedNamespaces
from luxrelay.node.net.host import RelayHost
from luxrelay.node.parts.subscription_config import headers_only_of
from luxrelay.node.store import RelayStore


def resolved_of(
    config: NodeConfig,
    store: RelayStore,
    membership: PeerMembership,
    *,
    names: TopicDirectory,
    hosted: HostedNamespaces,
    host: RelayHost,
    clock_ms: Callable[[], int],
    is_outdated: bool,
    follows_a_lost_store: bool,
) -> ResolvedTime:
    """Return it as the store has saved it."""

    def carried() -> Iterator[TopicCover]:
        if hosted.everything and config.peering.role != NodeRole.VALIDATOR:
            yield ANY
            return
        yield from map(TopicCover.matching, hosted.patterns)
        yield from (TopicCover(each.namespace_id, each.content_topic) for each in hosted.entries())

    # A sync peer without a link may be anybody, and states no time.
    follows = bool(config.sync_peers) and not config.gossip_peers

    return ResolvedTime(
        store,
        membership,
        names,
        own=host.peer_id,
        carried=carried,
        headers_only=headers_only_of(config),
        is_open=config.peering.on_open_network or follows,
        clock_ms=clock_ms,
        is_outdated=is_outdated,
        follows_a_lost_store=follows_a_lost_store,
        # With more of them than the cluster has relays, some belong to another cluster.
        sync_peers=config.sync_peers if len(config.sync_peers) <= len(config.gossip_peers) else (),
    )
