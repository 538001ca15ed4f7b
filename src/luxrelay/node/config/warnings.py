"""Find settings that are valid but do not have the effect that their value promises.

These are warnings, not errors, because the relay works with such a file. Only keys that
differ from their default are reported, because the operator did not choose the others.
"""

from collections.abc import Iterator, Mapping
from fnmatch import fnmatchcase
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final

from luxrelay.base.os import fs
from luxrelay.base.settings.load import Document
from luxrelay.base.settings.units import duration_text
from luxrelay.bus.topics.topic_warning import topic_warning
from luxrelay.node.config.consortium import is_public
from luxrelay.node.config.namespaces import NamespaceEntry
from luxrelay.node.config.node import NodeConfig
from luxrelay.node.config.settings import KEYS, OPEN_NETWORK, PROFILES
from luxrelay.node.core.limits.capacity import Capacity
from luxrelay.node.parts.peering import outbound_max

ARCHIVE_WAIT_MS: Final = 30 * 86_400_000
"""Age up to which an expired message waits for the archive: the store's retention window."""

CAPPED_BY: Final = (
    ("store.namespace_quota_bytes", "store.max_storage_bytes"),
    ("store.blob_cache_bytes", "store.max_storage_bytes"),
    ("store.blob_ttl_ms", "store.ttl_ms"),
    ("store.hot_ttl_ms", "store.ttl_ms"),
    ("store.gc_short_interval_ms", "store.expire_interval_ms"),
    ("gossip.peers_min", "gossip.connections_max"),
    ("gossip.first_byte_ms", "gossip.handshake_ms"),
    ("gossip.peer_pending_max", "gossip.inbox_max"),
    ("gossip.slow_bytes", "gossip.queue_bytes_max"),
    ("sync.start_hold_ms", "sync.start_wait_ms"),
    ("sync.peer_bytes_per_s", "sync.out_bytes_per_s"),
    ("sync.peer_publishers_max", "sync.publishers_max"),
    ("sync.peer_subscribers_max", "sync.subscribers_max"),
    ("limits.peer_messages_per_s", "limits.node_messages_per_s"),
    ("limits.namespace_messages_per_s", "limits.node_messages_per_s"),
    ("limits.sender_messages_per_s", "limits.node_messages_per_s"),
    ("gateway.anonymous_subscribers_max", "gateway.subscribers_max"),
    ("gateway.subscribers_max", "gateway.connections_max"),
    ("gateway.body_bytes_max", "gateway.bodies_bytes_max"),
    ("gateway.asking_bytes_max", "gateway.body_bytes_max"),
    ("gateway.anonymous_requests_per_s", "gateway.requests_per_s"),
)
"""A key, and the key that limits the same thing if it is lower and not 0."""

NEEDS: Final = (
    ("store.blob_*", "store.blobs_enabled"),
    ("gossip.dht_*", "gossip.dht"),
    ("gossip.blob_*_per_s", "gossip.blob_streams"),
    ("gossip.system_peers_max", "gossip.places"),
    ("gossip.regions_min", "gossip.places"),
    ("sync.*publisher*", "sync.allow_publish"),
    ("sync.validators", "sync.tls_client_ca"),
    ("finality.refresh_ms", "finality.file"),
    ("gateway.jwt_*", "gateway.jwt_issuer"),
    ("gateway.archive_*", "gateway.archive"),
    ("channel.epoch_size_ms", "channel.rate_limit_enabled"),
    ("channel.messages_per_epoch", "channel.rate_limit_enabled"),
    ("channel.counting", "channel.rate_limit_enabled"),
    ("gateway.*", "gateway.listen"),
)
"""Keys, and the key without which they do nothing."""

_USED_BY_COMMANDS: Final = frozenset({"gateway.tokens_max", "gateway.token_lock_ms"})
_MOVED_IN_NODE: Final = (
    "archive_fallback", "blobs", "catch_up", "erasure", "gateway.server", "ingress", "modules",
    "network_health", "resolved", "rounds", "_damage", "_displaced_sync", "_displacements",
    "_first_catch_up", "_known_peers", "_policy_sync", "_refill", "_repair", "_topic_stream",
)  # fmt: skip
_MOVED: Final = frozenset(
    {
        "net",
        "net.peer_streams",
        "_cluster",
        "_cluster.consortium",
        "_cluster.consortium.versions",
        *(f"node.{name}" for name in _MOVED_IN_NODE),
    }
)
"""Loggers that have kept their names when their modules moved."""
_PACKAGE: Final = Path(__file__).parents[2]


def warnings_of(config: NodeConfig, values: Mapping[str, Any], lines: Document) -> tuple[str, ...]:
    """Return a line for each such setting, which begins with where it stands."""
    defaults = {each.key: each.default for each in KEYS} | PROFILES[config.profile]
    reasons = dict([*_capped(config, values), *_contradicted(config, values), *_unused(values)])
    found = [
        f"{lines.where(key.partition('.')[0], key.partition('.')[2])}: {reason}"
        for key, reason in reasons.items()
        if values[key] != defaults[key]
    ]
    found += [
        f"{lines.where('namespace', name, index)}: {reason}"
        for index, name, reason in _of_namespaces(config)
    ]
    found += [
        f"{lines.where('retention', 'prefix', index)}: a prefix takes no wildcard, so "
        f"{rule.text!r} applies only to names with a star; end it before the star, or give a "
        "[[namespace]] table with this pattern"
        for index, rule in enumerate(config.topic_rules.prefixes)
        if "*" in rule.text
    ]
    return tuple(found)


def _capped(config: NodeConfig, values: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    caps = [(key, values[other], other) for key, other in CAPPED_BY]
    caps += [
        (key, outbound_max(config), "the outbound third of gossip.connections_max")
        for key in ("gossip.outbound_target", "gossip.outbound_distinct_min")
    ]
    connections = Capacity.of(config.gateway).connections
    caps += [
        (key, connections, "gateway.connections_max")
        for key in ("gateway.connections_per_address_max", "gateway.anonymous_subscribers_max")
    ]
    lanes = config.gateway.event_id_lanes_fitting
    caps.append(("gateway.event_id_lanes_max", lanes, "what fits into gateway.head_bytes_max"))
    for key, cap, cause in caps:
        if 0 < cap < values[key]:
            yield key, f"{values[key]:,} is limited to {cap:,} by {cause}"


def _unused(values: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    for pattern, switch in NEEDS:
        if not values[switch]:
            for key, value in values.items():
                # To turn off what is off already promises nothing.
                if value and fnmatchcase(key, pattern) and key not in _USED_BY_COMMANDS:
                    yield key, f"has no effect without {switch}"


def _contradicted(config: NodeConfig, values: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    if not any(entry.thin_ratio for entry in config.namespaces):
        yield "store.thin_after_ms", "has no effect without a namespace that has a thin_ratio"
    if config.following.carry != "open":
        yield "gossip.follow_demands_per_minute", 'has no effect without gossip.carry = "open"'
    if config.consortium.roster is not None:
        yield from _beside_a_roster(config)
    if config.patterns and not config.gossip_peers:
        yield "sync.peers", "does not bring the topics of patterns; list them in gossip.peers too"
        reason = "does not bring the topics of patterns; name each shared topic in a [[namespace]]"
        yield "gossip.bootstrap", f"{reason}, or list your own relays in gossip.peers"
    yield from _of_announced(config)
    if config.ttl_ms >= ARCHIVE_WAIT_MS:
        reason = "keeps nothing beyond store.ttl_ms: messages wait for an archive until 30 days old"
        yield "sync.allow_handoff", reason
    if wrong := [host for host in values["sync.known_hosts"] if not _is_address(host)]:
        yield "sync.known_hosts", f"{wrong[0]!r} is no IP address and matches no caller"
    if wrong := [name for name in config.log_levels if not _is_module(name)]:
        yield "node.log_levels", f"no package or module is called {wrong[0]!r}"
    for key in ("node.log_levels", "gossip.mesh", "gossip.scores"):
        names = [entry.partition("=")[0] for entry in values[key]]
        if twice := [name for name in names if names.count(name) > 1]:
            yield key, f"{twice[0]!r} is given twice; the last value counts"


def _of_announced(config: NodeConfig) -> Iterator[tuple[str, str]]:
    announced = config.peering.announce
    if config.peering.bootstrap and announced and all(x.startswith("/dns") for x in announced):
        reason = "has only names, which only peers that list this relay dial; add an IP address"
        yield "gossip.announce", reason


def _beside_a_roster(config: NodeConfig) -> Iterator[tuple[str, str]]:
    """Yield what the roster does not close, and an operator may need open."""
    gateway = config.gateway
    if not config.consortium.share:
        yield "consortium.roster", "no topic crosses without consortium.share"
    listeners = (gateway.listen, gateway.grpc_listen)
    if any(
        x and (is_public(x) or gateway.behind_proxy) and gateway.reads_without_token(x)
        for x in listeners
    ):
        yield "gateway.anonymous", "lets anybody read every topic, whatever the roster says"
    if is_public(config.http_listen):
        yield "http.listen", "shows members and the ids of private topics to all who reach it"


def _of_namespaces(config: NodeConfig) -> Iterator[tuple[int, str, str]]:
    most = config.max_storage_bytes
    for entry in config.namespaces:
        index = entry.table
        if warning := topic_warning(entry.content_topic, takes_patterns=True):
            yield index, "content_topic", warning
        if entry.quota_bytes > most:
            reason = f"{entry.quota_bytes:,} is limited to {most:,} by store.max_storage_bytes"
            yield index, "quota_bytes", reason
        if entry.queue_groups and not config.gateway.listen:
            reason = "needs gateway.listen: without groups, a full queue never gets room"
            yield index, "queue_groups", reason
        if entry.queue_groups and _has_default_ttl(config, entry):
            reason = (
                f"the jobs of {entry.content_topic} expire after the default of "
                f"{duration_text(config.ttl_ms)}, also if they are unfinished; give this table "
                'a ttl_ms, such as "7d"'
            )
            yield index, "queue_groups", reason
        if entry.thin_ratio and config.store_limits.thin_after_ms >= (
            entry.ttl_ms or config.ttl_ms
        ):
            yield index, "thin_ratio", "has no effect: messages expire before store.thin_after_ms"


def _has_default_ttl(config: NodeConfig, entry: NamespaceEntry) -> bool:
    return not entry.ttl_ms and config.ttl_ms == OPEN_NETWORK["store.ttl_ms"]


def _is_address(text: str) -> bool:
    try:
        ip_address(text)
    except ValueError:
        return False
    return True


def _is_module(name: str) -> bool:
    path = _PACKAGE.joinpath(*name.split("."))
    return name in _MOVED or fs.is_dir(path) or fs.is_file(path.with_suffix(".py"))
