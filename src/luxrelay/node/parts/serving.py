"""Build the limits of the sync port and the status pages from a relay's configuration."""

import re
from collections.abc import Callable
from typing import Final

from luxrelay.base.limits.cost import CostConfig
from luxrelay.base.limits.fairness import FairnessConfig
from luxrelay.base.limits.metering import SharedMeter, pace_here
from luxrelay.base.limits.peer_meter import PeerMeter
from luxrelay.base.settings.field import arguments_for, values_in
from luxrelay.node.config.loading import NodeConfig
from luxrelay.node.core.limits.meters import Meters
from luxrelay.node.core.membership import PeerMembership
from luxrelay.node.observe import ObserverConfig
from luxrelay.node.parts.peering import guards_format
from luxrelay.node.parts.store import store_config_of
from luxrelay.node.store import RelayStoreConfig
from luxrelay.node.store.config import CurrentTtls
from luxrelay.sync.rpc.config import SyncServerConfig

_SHORT: Final = 12
"""Threads for calls that are short, beside one for each stream."""
_REFUSED: Final = 4
"""Calls at once above the threads, so that a refusal can be said."""


def serving_of(config: NodeConfig, store: RelayStoreConfig | None = None) -> SyncServerConfig:
    """Return the bounds of the sync port; the gateway over gRPC has its window and rates."""
    host, _, port = config.sync_listen.rpartition(":")
    limits, store = config.sync_limits, store or store_config_of(config)
    lasting = SyncServerConfig().streams_max + limits.publishers_max + limits.subscribers_max
    return SyncServerConfig(
        host=host,
        port=int(port),
        window_ms=store.unnamed_ttl_ms(),
        namespace_windows=CurrentTtls(store),
        _guards_format=guards_format(config),
        limit_local=not limits.exempt_loopback,
        _known_exempt=limits.known_exempt,
        validator_keys=limits.validator_keys,
        workers=lasting + _SHORT,
        calls_max=lasting + _SHORT + _REFUSED,
        fairness=FairnessConfig(**arguments_for(FairnessConfig, values_in(limits))),
        **arguments_for(SyncServerConfig, values_in(limits)),
    )


_IN_MULTIADDRESS: Final = re.compile(r"^/ip[46]/([^/]+)/")


def known_hosts(config: NodeConfig) -> frozenset[str]:
    """Return the addresses of the hosts that the operator has named; no name is resolved."""
    found = set(config.sync_limits.known_hosts)
    found |= {peer.rpartition(":")[0].strip("[]") for peer in config.sync_peers}
    found |= {match[1] for each in config.gossip_peers if (match := _IN_MULTIADDRESS.match(each))}
    return frozenset(found)


def meter_of(config: NodeConfig) -> SharedMeter:
    """Return the meter of what clients cost, at all ports together."""
    return SharedMeter(_budgets(config), known_hosts=known_hosts(config), pace=pace_here())


def _peer_meter(
    config: NodeConfig, membership: PeerMembership, sync_refusal: Callable[[bytes], str]
) -> PeerMeter:
    return PeerMeter(
        _budgets(config),
        known_hosts=known_hosts(config),
        known_peers=membership.cluster,
        pace=pace_here(),
        member_of=membership.firm_of,
        sync_refusal=sync_refusal,
    )


def _budgets(config: NodeConfig) -> CostConfig:
    return CostConfig(**arguments_for(CostConfig, values_in(config.sync_limits)))


def meters_of(
    config: NodeConfig, membership: PeerMembership, sync_refusal: Callable[[bytes], str]
) -> Meters:
    """Return the meters of a configuration, with full buckets."""
    return Meters(meter_of(config), _peer_meter(config, membership, sync_refusal))


def pages_of(config: NodeConfig) -> ObserverConfig:
    """Return what the port of the operator's pages allows; its meter is its own."""
    return ObserverConfig(
        listen=config.http_listen,
        hosts=(*config.http_hosts, config.http_listen.rpartition(":")[0]),
        known_hosts=sorted(known_hosts(config)),
        pace=pace_here(),
        **arguments_for(ObserverConfig, values_in(config, config.sync_limits)),
    )
