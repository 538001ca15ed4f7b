"""Every setting of a relay's file, collected from the dataclasses that declare them."""

from typing import Any, Final

from luxrelay.base.settings.field import settings_of
from luxrelay.base.settings.load import REPEATED
from luxrelay.base.settings.units import DAY_MS, MIB, MINUTE_MS
from luxrelay.channel.params import RateLimitConfig, SdsConfig, SegmentationConfig
from luxrelay.node.config.channel import ChannelSection
from luxrelay.node.config.consortium import ConsortiumSection
from luxrelay.node.config.gossip import Following, Peering, Tuning
from luxrelay.node.config.limits import RateLimits
from luxrelay.node.config.namespaces import NamespaceTable, RetentionTable
from luxrelay.node.config.node import NodeConfig
from luxrelay.node.config.store import StoreLimits
from luxrelay.node.config.sync import SyncLimits
from luxrelay.node.core.config import GatewayConfig
from luxrelay.node.core.provider.config import ProviderConfig
from luxrelay.node.net.config import NetConfig

SECTIONS: Final = (
    "node", "gossip", "store", "sync", "http", "limits", "fees", "provider", "finality",
    "validators", "gateway", "channel", "consortium",
)  # fmt: skip
"""The tables that occur once."""
_OWNERS: Final = (
    NodeConfig, Peering, NetConfig, Following, Tuning, StoreLimits, SyncLimits, RateLimits,
    GatewayConfig, SdsConfig, RateLimitConfig, SegmentationConfig, ChannelSection, NamespaceTable,
    ProviderConfig, RetentionTable, ConsortiumSection,
)  # fmt: skip
"""The dataclasses that the loader fills."""

KEYS: Final = tuple(
    sorted(
        {each.key: each for owner in _OWNERS for each in settings_of(owner).values()}.values(),
        key=lambda each: (*SECTIONS, *REPEATED).index(each.section),
    )
)
"""All configuration keys, in the order of the template and the reference."""


OPEN_NETWORK: Final[dict[str, Any]] = {
    "store.ttl_ms": 10 * MINUTE_MS,
    "store.max_storage_bytes": 1024 * MIB,
    "store.when_full": "evict",
}
"""The defaults on the open network and of a light node, which others' stores back (LP-6421)."""

PROFILES: Final[dict[str, dict[str, Any]]] = {
    "relay": {},
    "store": {
        "store.ttl_ms": 30 * DAY_MS,
        "store.max_storage_bytes": 64 * 1024 * MIB,
        "store.expire_interval_ms": 10 * MINUTE_MS,
    },
    "light": {
        "gossip.role": "light",
        "gossip.connections_max": 12,
        "gossip.inline_blob_max": 4 * 1024,
        "store.ttl_ms": 2 * MINUTE_MS,
        "store.max_storage_bytes": 64 * MIB,
        "store.when_full": "evict",
        "limits.node_messages_per_s": 2_000,
    },
    "messenger": {
        "gossip.connections_max": 16,
        "store.ttl_ms": DAY_MS,
        "store.max_storage_bytes": 1024 * MIB,
        "sync.allow_publish": True,
        "limits.node_messages_per_s": 2_000,
    },
    "validator": {
        "gossip.role": "validator",
        "gossip.connections_max": 100,
        "store.ttl_ms": 60 * MINUTE_MS,
        "store.max_storage_bytes": 8 * 1024 * MIB,
    },
    "da-operator": {
        "gossip.role": "da-operator",
        "gossip.carry": "open",
        "store.ttl_ms": DAY_MS,
        "store.max_storage_bytes": 64 * 1024 * MIB,
    },
}
"""The defaults that each profile changes (LP-6490); a value in the file takes precedence."""
