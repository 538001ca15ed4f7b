"""The settings of ``[gossip]``, in the groups in which `NodeConfig` holds them."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from luxrelay.base.settings.checks import list_of, match, one_of
from luxrelay.base.settings.field import setting, setting_of
from luxrelay.base.settings.paths import path_text
from luxrelay.gossip import DiversityParams
from luxrelay.node.config.addresses import ANNOUNCED_ADDRESS, KEY_FIELD, PEER_ID
from luxrelay.node.net.config import BlobConfig, NetConfig
from luxrelay.node.net.names import PEER_ADDRESS

OPERATORS_MAX: Final = 32
"""Most operators; the key of each may be tried on a hint."""
PROPOSERS_MAX: Final = 1024
"""Most proposers."""
OPEN_NETWORK_KEYS: Final = ("gossip.open", "gossip.bootstrap", "gossip.dht")
"""Each of these puts a relay on the open network."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Tuning:
    """Overrides of the router's parameters, and peer diversity by location."""

    mesh: tuple[str, ...] = setting(
        (),
        key="gossip.mesh",
        check=list_of(match(r"[a-z_]{1,40}=[0-9a-z.+-]{1,24}", "a change such as 'd=8'"), 64),
    )
    """Overrides of `GossipParams`, such as 'd=8' and 'd_hi=16'. They are validated together at
    startup (LP-6420 §4.1)."""
    scores: tuple[str, ...] = setting(
        (),
        key="gossip.scores",
        check=list_of(
            match(
                r"[a-z_0-9]{1,40}(\.[a-z_0-9]{1,40})?=[0-9a-z.+-]{1,24}",
                "a change such as 'namespace.weight=0.7'",
            ),
            64,
        ),
    )
    """Overrides of `ScoreParams`, or of a topic's `TopicScoreParams`, such as
    'headers_global.mesh_deliveries_weight=0.5' (LP-6420 §5)."""
    places: Path | None = setting(None, key="gossip.places", unit="path", check=path_text())
    """File that maps networks to autonomous systems and regions, one per line, such as
    192.0.2.0/24,64500,EU. Without it neither is limited (LP-6420 §6.1)."""
    system_peers_max: int = setting_of(DiversityParams, "asn_max")
    regions_min: int = setting_of(DiversityParams, "regions_min")
    outbound_distinct_min: int = setting_of(DiversityParams, "outbound_distinct_min")


@dataclass(frozen=True, slots=True, kw_only=True)
class Peering:
    """Which peers a relay connects to, and how many."""

    open: bool = setting(False, key="gossip.open")
    """Put this relay on the open network, where any relay may connect and read its topics.
    `bootstrap` or `dht` do the same, so only a network's first relay needs this key. Any other
    relay admits only `peers` and the relays of its roster."""
    bootstrap: tuple[str, ...] = setting(
        (), key="gossip.bootstrap", unit="multiaddress", check=list_of(PEER_ADDRESS, 64)
    )
    """Peers to dial first. Unlike `peers`, they are not kept connected once others are known
    (LP-6420 §1.2)."""
    announce: tuple[str, ...] = setting(
        (), key="gossip.announce", unit="multiaddress", check=list_of(ANNOUNCED_ADDRESS, 8)
    )
    """Addresses at which others can dial this node, published in its signed peer record. If empty,
    the listen addresses other than 0.0.0.0. Peers drop host names from a record: a name serves
    only those that have it in their configuration or their roster."""
    exchange: bool = setting_of(NetConfig, "exchange")
    dht: bool = setting_of(NetConfig, "dht")
    dht_interval_ms: int = setting_of(NetConfig, "dht_interval_s")
    outbound_target: int = setting_of(NetConfig, "outbound_target")
    peers_min: int = setting_of(DiversityParams, "peers_min")
    rotation_interval_ms: int = setting_of(DiversityParams, "rotation_interval_s")
    rotation_count: int = setting_of(DiversityParams, "rotation_count")
    group_peers_max: int = setting_of(DiversityParams, "subnet_max")
    address_connections_max: int = setting_of(NetConfig, "address_connections_max")
    subnet_connections_max: int = setting_of(NetConfig, "subnet_connections_max")
    private_group_peers_max: int = setting_of(DiversityParams, "private_subnet_max")
    private_address_connections_max: int = setting_of(NetConfig, "private_address_connections_max")
    private_subnet_connections_max: int = setting_of(NetConfig, "private_subnet_connections_max")
    handshakes_max: int = setting_of(NetConfig, "handshakes_max")
    handshakes_per_s: int = setting_of(NetConfig, "handshakes_per_s")
    exempt_loopback: bool = setting_of(NetConfig, "loopback_exempt")
    unread_max: int = setting_of(NetConfig, "unread_max")
    connection_unread_max: int = setting_of(NetConfig, "connection_unread_max")
    role: str = setting(
        "relay", key="gossip.role", check=one_of("validator", "relay", "light", "da-operator")
    )
    """Role that this node announces. Other nodes leave light nodes out of their meshes (LP-6420
    §1.1)."""
    validator_proof: bytes = setting(
        b"",
        key="gossip.validator_proof",
        unit="hex",
        check=match(r"|(0x)?([0-9a-fA-F]{2}){1,16384}", "hex digits"),
    )
    """Proof that a validator vouches for this node's peer id."""
    validators: frozenset[bytes] = setting(
        frozenset(), key="gossip.validators", unit="hex", check=list_of(KEY_FIELD, 1024)
    )
    """Public key fields of validators; relays that they vouch for are trusted more. If empty,
    validators.keys."""
    require_hello: bool = setting_of(NetConfig, "require_hello")
    clock_peers_min: int = setting(2, key="gossip.clock_peers_min", unit="peers", low=1, high=1000)
    """Configured peers that must agree on another time before this relay's clock is wrong."""
    clock_warn_ms: int = setting(
        5_000, key="gossip.clock_warn_ms", unit="milliseconds", low=100, high=30_000
    )
    """Offset from the configured peers' median clock above which the log and the health check
    warn."""
    refused_arrivals_min: int = setting(
        10, key="gossip.refused_arrivals_min", unit="messages", low=1, high=1_000_000
    )
    """Messages from peers in a minute that are needed before the node reports that it refused most
    of them."""
    bounds: Mapping[str, float | int]
    """The other settings that `NetConfig` declares, as arguments of its constructor."""
    tuning: Tuning

    @property
    def on_open_network(self) -> bool:
        """Whether any relay may connect."""
        return self.open or self.dht or bool(self.bootstrap)


def on_open_network(values: Mapping[str, Any]) -> bool:
    """Return `Peering.on_open_network` for settings by their keys, before they are built."""
    return any(values[key] for key in OPEN_NETWORK_KEYS)


@dataclass(frozen=True, slots=True, kw_only=True)
class Following:
    """Which topics a relay follows, and how it exchanges blobs."""

    global_topics: tuple[str, ...] = setting(
        ("role",),
        key="gossip.global_topics",
        check=list_of(
            one_of(
                "role", "headers/global", "blocks/proposed", "blocks/finalized", "blobs/available"
            ),
            5,
        ),
    )
    """Which of the four global topics to subscribe to: `role` for those of the node's role, or
    their names; empty for none (LP-6420 §1.1, §2.2)."""
    carry: str = setting("listed", key="gossip.carry", check=one_of("listed", "open"))
    """Which namespaces this node accepts. `listed`: those in this file and those that an operator
    adds. `open`: every namespace with the default policy or one that arrives with it; the node
    subscribes to whatever its applications publish to or read."""
    followed_max: int = setting(
        1_024, key="gossip.followed_max", unit="namespaces", low=1, high=1_900
    )
    """Maximum namespaces subscribed at run time, in addition to those in this file. An open node
    evicts the least recently used of those that applications requested."""
    follow_demands_per_minute: int = setting(
        300, key="gossip.follow_demands_per_minute", unit="namespaces", high=100_000
    )
    """New namespaces per minute that applications may make an open node subscribe to; 0 for none.
    A token that is not limited to topics is exempt from any other number."""
    block_proposers: tuple[str, ...] = setting(
        (), key="gossip.block_proposers", unit="peer id", check=list_of(PEER_ID, PROPOSERS_MAX)
    )
    """Peers whose block announcements are accepted and forwarded. If empty: the configured peers
    and the validators that validators.keys vouches for, or everybody if there are no such keys."""
    hint_operators: tuple[str, ...] = setting(
        (), key="gossip.hint_operators", unit="peer id", check=list_of(PEER_ID, OPERATORS_MAX)
    )
    """DA operators whose blob hints may name other peers. They are dialled for a missing blob
    even without a hint."""
    blob_streams: bool = setting(True, key="gossip.blob_streams")
    """Serve and fetch blobs over libp2p streams."""
    blob_bytes_per_s: int = setting_of(BlobConfig, "peer_bytes_per_s")
    blob_requests_per_s: int = setting_of(BlobConfig, "peer_requests_per_s")
    blob_limit_known: bool = False
    """Whether those two rates also apply to configured peers; true if the file sets one of them."""
    blob_silence_ms: int = setting_of(BlobConfig, "stall_s")
    blob_partial_bytes_max: int = setting(
        32 * 1024 * 1024,
        key="gossip.blob_partial_bytes_max",
        unit="bytes",
        low=2 * 1024 * 1024,
        high=2**33,
    )
    """Memory for partly fetched blobs."""
