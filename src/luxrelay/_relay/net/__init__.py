"""libp2p on trio: the host, and the driver of the gossip router. Loads libp2p on first use."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from luxrelay._relay.net._stats import DriverCounters, LinkCounters, NetStats
    from luxrelay._relay.net._verdicts import Validator
    from luxrelay._relay.net.config import DEFAULT_PORT, MESHSUB, NetConfig
    from luxrelay._relay.net.driver import GossipDriver
    from luxrelay._relay.net.host import HostStats, RelayHost
    from luxrelay._relay.net.raw_peer import RawPubsubPeer, raw_pubsub_peer
    from luxrelay._relay.net.streams import RelayStream

__all__ = [
    "DEFAULT_PORT",
    "MESHSUB",
    "DriverCounters",
    "GossipDriver",
    "HostStats",
    "LinkCounters",
    "NetConfig",
    "NetStats",
    "RawPubsubPeer",
    "RelayHost",
    "RelayStream",
    "Validator",
    "raw_pubsub_peer",
]

_MODULES = {
    "DEFAULT_PORT": "config",
    "MESHSUB": "config",
    "NetConfig": "config",
    "GossipDriver": "driver",
    "Validator": "_verdicts",
    "HostStats": "host",
    "RelayHost": "host",
    "RelayStream": "streams",
    "DriverCounters": "_stats",
    "LinkCounters": "_stats",
    "NetStats": "_stats",
    "RawPubsubPeer": "raw_peer",
    "raw_pubsub_peer": "raw_peer",
}


def __getattr__(name: str) -> object:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)
