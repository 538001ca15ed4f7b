"""Which peers the operator has listed, whose messages are judged by validity alone."""

from typing import TYPE_CHECKING

from luxrelay.node.net.addresses import parse_peer_address, peer_id_from_text
from luxrelay.sync.rpc.stream_kinds import PREFIX

if TYPE_CHECKING:
    from luxrelay.node.config.loading import NodeConfig


def listed_peers(config: NodeConfig) -> frozenset[bytes]:
    """Return the ids in ``gossip.peers``."""
    return frozenset(parse_peer_address(each)[1] for each in config.gossip_peers)


def is_unlisted(config: NodeConfig, address: str) -> bool:
    """Return whether a sync client reads a relay that is in neither list of peers."""
    if not address.startswith(PREFIX):
        return address not in config.sync_peers
    return peer_id_from_text(address.removeprefix(PREFIX)) not in listed_peers(config)
