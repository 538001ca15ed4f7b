"""The gossip topics that a relay's configuration makes it subscribe to and announce on."""

from collections.abc import Iterable
from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.gossip import topic_for_namespace
from luxrelay.gossip.roles import NodeRole, role_topics
from luxrelay.gossip.topics import TopicKind, global_topic
from luxrelay.node.config.node import NodeConfig

ROLE: Final = "role"
"""The entry of `global_topics` that stands for the topics of the role."""


def global_topics_of(config: NodeConfig) -> tuple[str, ...]:
    """Return the names of the global topics a node follows, each once."""
    names: dict[str, None] = {}
    for entry in config.following.global_topics:
        if entry == ROLE:
            names |= dict.fromkeys(role_topics(NodeRole(config.peering.role), config.network))
        else:
            names[global_topic(config.network, TopicKind(entry))] = None
    return tuple(names)


def announced_topics_of(config: NodeConfig) -> frozenset[str]:
    """Return the global topics on which a node announces what is published through it.

    Headers and hints on the topics it follows; a node that follows those of its role announces on
    both whatever its role, or validators would not hear of a light node's messages.
    """
    if ROLE in config.following.global_topics:
        kinds = (TopicKind.HEADERS_GLOBAL, TopicKind.BLOBS_AVAILABLE)
        return frozenset(global_topic(config.network, kind) for kind in kinds)
    return frozenset(global_topics_of(config))


def headers_only_of(config: NodeConfig) -> frozenset[NamespaceId]:
    """Return the namespaces whose own topics a node does not follow."""
    return frozenset(entry.namespace_id for entry in config.namespaces if entry.headers_only)


def followed_topics(config: NodeConfig, namespaces: Iterable[NamespaceId]) -> tuple[str, ...]:
    """Return every topic a node follows: the global ones, then one for each of its namespaces.

    A namespace with ``headers_only`` gets no topic, since ``headers/global`` carries its headers.
    """
    unheard = headers_only_of(config)
    own = [topic_for_namespace(config.network, each) for each in namespaces if each not in unheard]
    return (*global_topics_of(config), *own)
