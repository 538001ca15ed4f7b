"""Build the parameters of the gossip port and the router from a relay's configuration."""

from luxrelay import __version__
from luxrelay.base.settings.field import arguments_for, values_in
from luxrelay.bus import kzg_available
from luxrelay.bus.records.pack import NEWEST_FORMAT
from luxrelay.gossip import DiversityParams, GossipParams, ScoreParams
from luxrelay.gossip.announcements import INLINE_BLOB_MAX
from luxrelay.gossip.roles import NodeRole
from luxrelay.node.cluster.consortium.roster import ADDRESSES_MAX
from luxrelay.node.config.node import NodeConfig
from luxrelay.node.net.config import NetConfig
from luxrelay.node.parts.tuning import tuned_mesh, tuned_scores


def outbound_max(config: NodeConfig) -> int:
    """Return the number of outbound connection slots: about a third of all.

    Every configured peer gets one of them.
    """
    return max(config.connections_max * 16 // 50, len(config.gossip_peers), 1)


def guards_format(config: NodeConfig) -> bool:
    """Return whether readers must announce the newest format of packs.

    On the open network anybody can gossip such a pack, and would stop the older readers with it.
    """
    return not config.peering.on_open_network


def takes_new_packs(config: NodeConfig) -> bool:
    """Return whether clients and partners may send packs of the newest format."""
    return config.pack_format == NEWEST_FORMAT and guards_format(config)


def verifies_kzg(config: NodeConfig) -> bool:
    """Return whether the node accepts KZG commitments."""
    return config.kzg in {"auto", "on"} and kzg_available()


def net_config_of(config: NodeConfig) -> NetConfig:
    """Return the configuration of the gossip port.

    Raises:
        ConfigError: two of them do not fit together.

    """
    outbound, peering = outbound_max(config), config.peering
    # The roster changes while the relay runs, and nobody else can take these slots.
    partners = ADDRESSES_MAX if config.consortium.roster else 0
    arguments = arguments_for(NetConfig, values_in(config, peering))
    arguments.update(peering.bounds)
    # Peers forward signed envelopes as they are. A node that refused what others send by default
    # would penalise them all.
    arguments["inline_blob_max"] = max(config.inline_blob_max, INLINE_BLOB_MAX)
    return NetConfig(
        listen=config.gossip_listen,
        peers=config.gossip_peers,
        outbound_max=outbound + partners,
        inbound_max=config.connections_max - outbound + partners,
        inbox_max=config.inbox_max,
        network=config.network,
        roles=(peering.role,),
        verifies_kzg=verifies_kzg(config),
        pack_format=NEWEST_FORMAT if takes_new_packs(config) else 1,
        checks_blocks=bool(peering.validators or config.following.block_proposers),
        validator_proof=peering.validator_proof,
        agent=f"luxrelay/{__version__}",
        announce=peering.announce,
        bootstrap=peering.bootstrap,
        **arguments,
    )


def gossip_params_of(config: NodeConfig) -> GossipParams:
    """Return the parameters of the router.

    Raises:
        GossipArgumentError: what the file changes does not fit.

    """
    base = GossipParams(
        peers_max=config.connections_max,
        pending_max=config.inbox_max,
        peer_exchange=config.peering.exchange,
        exempt_loopback=config.peering.exempt_loopback,
        light=config.peering.role == NodeRole.LIGHT,
        **arguments_for(GossipParams, values_in(config)),
    )
    return tuned_mesh(base, config.peering.tuning.mesh)


def score_params_of(config: NodeConfig) -> ScoreParams:
    """Return the parameters of peer scoring.

    Raises:
        GossipArgumentError: what the file changes does not fit.

    """
    return tuned_scores(config.peering.tuning.scores)


def diversity_of(config: NodeConfig) -> DiversityParams:
    """Return the limits on peer diversity and rotation."""
    outbound, peering = outbound_max(config), config.peering
    values = values_in(peering, peering.tuning)
    values["gossip.outbound_distinct_min"] = min(peering.tuning.outbound_distinct_min, outbound)
    return DiversityParams(outbound_max=outbound, **arguments_for(DiversityParams, values))
