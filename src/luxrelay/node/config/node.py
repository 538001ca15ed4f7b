"""`NodeConfig`: the whole configuration of a relay."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from luxrelay.base.settings.checks import list_of, match, one_of
from luxrelay.base.settings.field import REQUIRED, setting, setting_of, settings_of
from luxrelay.base.settings.paths import path_text
from luxrelay.base.settings.units import DAY_MS, MINUTE_MS
from luxrelay.bus import NamespaceId
from luxrelay.bus.proofs.storage_receipt import REPLICAS_MAX
from luxrelay.bus.rules.limits import LimitConfig
from luxrelay.gossip import GossipParams
from luxrelay.node.config.addresses import (
    ANY_PORT,
    KEY_FIELD,
    LISTEN_ADDRESS,
    host_port,
)
from luxrelay.node.config.channel import ChannelSection
from luxrelay.node.config.consortium import ConsortiumSection
from luxrelay.node.config.gossip import Following, Peering
from luxrelay.node.config.namespaces import NamespaceEntry, RetentionTable
from luxrelay.node.config.store import StoreLimits
from luxrelay.node.config.sync import SyncLimits
from luxrelay.node.core.config import HOST_NAME, GatewayConfig
from luxrelay.node.core.provider.config import ProviderConfig
from luxrelay.node.net.config import NetConfig
from luxrelay.node.net.names import PEER_ADDRESS
from luxrelay.node.observe import ObserverConfig
from luxrelay.node.store.config import RelayStoreConfig
from luxrelay.node.store.topic_rules import TopicRules

SYNC_PEERS_MAX: Final = 32
"""Most relays one catch-up may ask; each is a bit in the history of a hole."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeConfig:
    """A validated configuration; docs/reference/config.md describes each setting."""

    name: str = setting(
        "relay",
        key="node.name",
        check=match(r"[A-Za-z0-9._-]{1,64}", "1 to 64 of A-Z a-z 0-9 . _ -"),
    )
    """Name of this node in logs and on its status pages."""
    profile: str = setting(
        "relay",
        key="node.profile",
        check=one_of("relay", "store", "light", "messenger", "validator", "da-operator"),
    )
    """Kind of node; selects the defaults of other keys."""
    network: str = setting(
        "devnet", key="node.network", check=match(r"[a-z0-9-]{1,32}", "1 to 32 of a-z 0-9 -")
    )
    """Name of the network. It is part of every topic name."""
    network_id: str = setting(
        "", key="node.network_id", check=match(r"[a-z0-9-]{0,64}", "up to 64 of a-z 0-9 -")
    )
    """Tells this network from others of the same name; `luxrelay cluster init` draws one. Give all
    its relays the same. Senders remember their sequences under it, and forget them if it is set or
    changed later. It is in no signature and no topic name."""
    signing: str = setting("literal", key="node.signing", check=one_of("literal", "bound"))
    """What senders sign: `literal` is the header hash of LP-6411; `bound`, for closed networks, is
    the whole header and the network's name. All nodes and senders of a network must agree, and a
    relay does not start while it stores messages of the other kind."""
    unsigned_sidecars: bool = setting(False, key="node.unsigned_sidecars")
    """Accept messages with a TFHE sidecar under signing = "literal", where no signature covers the
    sidecar reference and any relay can replace it."""
    # Off by default, because every relay and reader of the network must have the extra.
    kzg: str = setting("", key="node.kzg", check=one_of("", "auto", "on", "off"))
    """Whether to accept KZG commitments. `auto` does if `luxrelay[kzg]` is installed, and pauses
    for some seconds at the first one to load the trusted setup; `on` loads it at the start, and
    fails without the extra. Empty means `off`, and under `luxrelay dev` `auto`."""
    data_dir: Path = setting(REQUIRED, key="node.data_dir", unit="path", check=path_text(1))
    """Folder of the store and the identity key; created if missing. A relative path starts at the
    configuration file's folder."""
    keys_dir: Path | None = setting(None, key="node.keys_dir", unit="path", check=path_text())
    """Folder that has identity.pem and tokens.json instead of data_dir, so that the relay keeps its
    peer id and its tokens when it loses its data. Move both files there before you set it."""
    spare_dir: Path | None = setting(None, key="node.spare_dir", unit="path", check=path_text())
    """Writable folder that outlasts data_dir, for copies of a consortium's newest roster and of
    the erasure orders of a firm's only relay. Empty means keys_dir."""
    log_level: str = setting(
        "info",
        key="node.log_level",
        check=one_of("debug", "info", "warning", "error"),
        reloadable=True,
    )
    """Lowest severity that is logged."""
    log_levels: Mapping[str, str] = setting(
        {},
        key="node.log_levels",
        check=list_of(
            match(
                r"[a-z_]{1,32}(\.[a-z_]{1,32}){0,3}=(debug|info|warning|error)",
                "a package or module and its level, such as 'node.catch_up=debug'",
            ),
            64,
        ),
        reloadable=True,
    )
    """Log levels of single packages or modules, such as 'node.catch_up=debug'."""
    default_replicas: int = setting(
        0, key="node.default_replicas", unit="relays", high=REPLICAS_MAX
    )
    """Relays that must have synced a message before its receipt, unless the publisher gives
    `replicas`. 0 means 2 at a relay with gossip.peers, and 1 at a lone relay, at a light node and
    on the open network."""
    packs: bool = setting(False, key="node.packs")
    """Let senders put the records that queue up into one signed message. It does not apply on
    the open network, with fees or a provider, or to a thinned topic: there namespace.packs
    decides. A shared topic needs it at every firm, with node.pack_format = 2."""
    pack_format: int = setting(1, key="node.pack_format", low=1, high=2)
    """The newest format of packs that senders may use. Format 2 is compressed, and also holds ids
    and delays. Set it once every relay and every reader runs 0.9.0 or later; older ones cannot
    read it."""
    restart_modules: bool = setting(True, key="node.restart_modules")
    """Restart a failed module after a pause. If false, or after eight failed starts in a row, the
    node shuts down with exit code 1."""
    stop_grace_ms: int = setting(
        8_000, key="node.stop_grace_ms", unit="milliseconds", low=1_000, high=10 * MINUTE_MS
    )
    """Time allowed for shutdown after SIGTERM. After it the process logs what hangs and exits with
    code 3; no acknowledged message is lost."""
    memory_bytes_max: int = setting(0, key="node.memory_bytes_max", unit="bytes", high=2**50)
    """Memory that the relay may use, if it shares a machine or a cgroup with other programs. 0
    means the cgroup's limit, or else the machine's memory. The relay warns at 75 % of it, and
    refuses publishers at 90 %."""
    traces: str = setting(
        "",
        key="node.traces",
        unit="url",
        check=match(
            r"|https?://[A-Za-z0-9._:\[\]-]{1,256}(/[A-Za-z0-9._/-]{0,256})?", "an http address"
        ),
    )
    """OTLP endpoint that receives a span for each batch of messages, such as http://127.0.0.1:4318;
    empty disables tracing. Needs luxrelay[traces]."""
    gossip_listen: tuple[str, ...] = setting(
        ("/ip4/127.0.0.1/tcp/9640",),
        key="gossip.listen",
        unit="multiaddress",
        check=list_of(LISTEN_ADDRESS, 8),
    )
    """Addresses on which libp2p listens; port 0 picks a free port."""
    gossip_peers: tuple[str, ...] = setting(
        (), key="gossip.peers", unit="multiaddress", check=list_of(PEER_ADDRESS, 64)
    )
    """Peers to keep connected. Each address ends in /p2p/ and the peer id."""
    connections_max: int = setting(
        50, key="gossip.connections_max", unit="connections", low=2, high=1000
    )
    """Maximum connections, inbound and outbound together; must exceed the number of `peers`
    (LP-6420 §1.2)."""
    inline_blob_max: int = setting_of(NetConfig, "inline_blob_max")
    inbox_max: int = setting(8192, key="gossip.inbox_max", unit="messages", low=16, high=1_000_000)
    """Maximum messages waiting for validation; further ones are ignored without a penalty."""
    heartbeat_ms: int = setting_of(GossipParams, "heartbeat_interval_s")
    peering: Peering
    following: Following
    ttl_ms: int = setting_of(RelayStoreConfig, "cold_store_ttl_ms", default=7 * DAY_MS)
    max_storage_bytes: int = setting(0, key="store.max_storage_bytes", unit="bytes", high=2**50)
    """Maximum size of all stored messages, including their index rows. 0 means 40 % of the volume
    that has data_dir, shared equally with the gossip.peers on this host, and at least 1 GiB; on the
    open network the default is 1 GiB. If a file of the profile `relay` sets only a
    namespace_quota_bytes above 1 GiB, it is at least four times that. Peers' copies, and partners'
    messages, can each add up to half as much again."""
    durability: str = setting_of(RelayStoreConfig, "durability")
    when_full: str = setting_of(RelayStoreConfig, "when_full", default="refuse")
    namespace_quota_bytes: int = setting_of(RelayStoreConfig, "namespace_quota_bytes", default=0)
    expire_interval_ms: int = setting(
        MINUTE_MS, key="store.expire_interval_ms", unit="milliseconds", low=100, high=DAY_MS
    )
    """Interval between deletions of expired messages."""
    check_interval_ms: int = setting(
        MINUTE_MS, key="store.check_interval_ms", unit="milliseconds", high=30 * DAY_MS
    )
    """Pause between two passes of the background check, which reads the whole store slowly to find
    damage; 0 disables it."""
    disk_stall_ms: int = setting(10_000, key="store.stall_ms", unit="milliseconds", high=DAY_MS)
    """Time that one write or sync may take before the relay reports its disk as stalled, and sends
    its clients to other relays; 0 for no limit."""
    store_limits: StoreLimits
    sync_listen: str = setting(
        "127.0.0.1:9641", key="sync.listen", unit="host:port", check=host_port(ANY_PORT)
    )
    """Address of the RelaySync service; port 0 picks a free port."""
    sync_peers: tuple[str, ...] = setting(
        (),
        key="sync.peers",
        unit="host:port",
        check=list_of(host_port(ANY_PORT[1:]), SYNC_PEERS_MAX),
    )
    """Relays from which this node catches up."""
    sync_interval_ms: int = setting(
        5000, key="sync.interval_ms", unit="milliseconds", low=100, high=DAY_MS
    )
    """Interval between checks of the sync peers' heads."""
    allow_publish: bool = setting(False, key="sync.allow_publish")
    """Accept signed messages from applications on the sync port."""
    allow_handoff: bool = setting(False, key="sync.allow_handoff")
    """Accept an archive's watermarks on the sync port, and keep expired messages until the archive
    has read them."""
    sync_limits: SyncLimits
    http_listen: str = setting(
        "127.0.0.1:9642", key="http.listen", unit="host:port", check=host_port(ANY_PORT)
    )
    """Address of /metrics, /healthz and /status; port 0 picks a free port."""
    http_hosts: tuple[str, ...] = setting((), key="http.hosts", check=list_of(HOST_NAME, 64))
    """Host names accepted for these pages besides localhost, IP addresses and the host in `listen`.
    Others are refused to prevent DNS rebinding, so list the name that a scraper uses. A probe of
    /healthz gets its status code under any name."""
    http_accepts_per_s: int = setting_of(ObserverConfig, "accepts_per_s")
    http_clients_max: int = setting_of(ObserverConfig, "clients_max")
    http_timeout_ms: int = setting_of(ObserverConfig, "timeout_ms")
    http_stranger_ms_per_s: int = setting_of(ObserverConfig, "stranger_ms_per_s")
    http_stranger_burst_ms: int = setting_of(ObserverConfig, "stranger_burst_ms")
    limits: LimitConfig
    prepaid_issuers: tuple[bytes, ...] = setting(
        (), key="fees.prepaid_issuers", unit="hex", check=list_of(KEY_FIELD, 64)
    )
    """Public key fields whose prepaid quotas this node honours; their usage is recorded in the
    store (LP-6411 §2.9)."""
    free_tier: bool = setting(True, key="fees.free_tier")
    """Accept messages without a fee proof."""
    provider: ProviderConfig = field(default_factory=ProviderConfig)
    finality_file: Path | None = setting(None, key="finality.file", unit="path", check=path_text())
    """File of signed finality statements in hex, one per line, followed as it grows. Without
    it every message is pending. A relative path starts at the configuration file's folder."""
    finality_signers: tuple[bytes, ...] = setting(
        (), key="finality.signers", unit="hex", check=list_of(KEY_FIELD, 64)
    )
    """Public key fields whose finality statements are accepted. If empty, validators.keys."""
    finality_refresh_ms: int = setting(
        5_000, key="finality.refresh_ms", unit="milliseconds", low=100, high=86_400_000
    )
    """Interval between checks of the file."""
    erase_keys: tuple[bytes, ...] = setting(
        (), key="node.erase_keys", unit="hex", check=list_of(KEY_FIELD, 64)
    )
    """Public key fields whose erasure orders this relay obeys; `luxrelay cluster init` makes one.
    Give all relays the same, and retire a replaced key with `luxrelay node erase --retire`."""
    operator_keys: tuple[bytes, ...] = setting(
        (), key="node.operator_keys", unit="hex", check=list_of(KEY_FIELD, 64)
    )
    """Public key fields that may change the cluster's topics and add tokens, as those of
    node.erase_keys may too; `luxrelay cluster init` makes one. Give all relays the same, and run
    `luxrelay cluster adopt` when you replace one."""
    gateway: GatewayConfig
    channel: ChannelSection = field(default_factory=ChannelSection)
    namespaces: tuple[NamespaceEntry, ...]
    topic_rules: TopicRules = field(default_factory=TopicRules)
    """The tables with a pattern, and the prefixes that apply to their topics."""
    retention: tuple[RetentionTable, ...] = ()
    file_topics: tuple[tuple[NamespaceEntry, ...], TopicRules] | None = field(
        default=None, compare=False, repr=False
    )
    """The file's ``namespaces`` and ``topic_rules``, if the cluster's changes are in those."""
    warnings: tuple[str, ...] = field(default=(), compare=False)
    """Settings that are valid but limited by another, without effect, or probably mistyped."""
    consortium: ConsortiumSection = field(default_factory=ConsortiumSection)
    given: frozenset[str] = field(default=frozenset(), compare=False)
    """The keys to which the file or the environment gives a value."""

    @property
    def tokens_dir(self) -> Path:
        """The folder of the token file."""
        return self.keys_dir or self.data_dir

    @property
    def change_keys(self) -> frozenset[bytes]:
        """The key fields that may sign changes of the cluster."""
        return frozenset((*self.operator_keys, *self.erase_keys))

    @property
    def copies_dir(self) -> Path | None:
        """The folder for copies that outlast the data folder, if there is one."""
        return self.spare_dir or self.keys_dir

    @property
    def in_cluster(self) -> bool:
        """Whether the relay lists peers, outside the open network."""
        return bool(self.gossip_peers) and not self.peering.on_open_network

    @property
    def namespace_ttls(self) -> dict[NamespaceId, int]:
        """The times to live of the namespaces that have their own."""
        return {each.namespace_id: each.ttl_ms for each in self.namespaces if each.ttl_ms}

    @property
    def patterns(self) -> list[str]:
        """The patterns whose topics are carried."""
        return [each.text for each in self.topic_rules.patterns]

    @property
    def longest_ttl_ms(self) -> int:
        """The time after which no message is left, in any namespace."""
        return max((self.ttl_ms, *self.namespace_ttls.values(), *self.topic_rules.ttls_ms))


RELOADABLE: Final = frozenset(
    {"limits", *(name for name, each in settings_of(NodeConfig).items() if each.reloadable)}
)
"""The fields that a running relay takes over, besides its topics."""
