"""Derives the store's limits from a relay's configuration, and checks that the two fit."""

from contextlib import suppress
from dataclasses import replace

from luxrelay.base.settings.field import arguments_for, values_in
from luxrelay.bus import verify_headers
from luxrelay.bus.policy import RetentionClass
from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.errors import ConfigError, StoreError
from luxrelay.node.config.loading import NodeConfig
from luxrelay.node.config.memory_budget import MemoryBudget
from luxrelay.node.policies import CurrentPolicies
from luxrelay.node.store import RelayStore, RelayStoreConfig, TimeQuery
from luxrelay.node.store.stats import DeclaredRate
from luxrelay.node.store.topic_rules import TopicRules


def store_config_of(config: NodeConfig) -> RelayStoreConfig:
    """Return the bounds of the store."""
    defaults = RelayStoreConfig()
    rocksdb_bytes = MemoryBudget.of(config.memory_bytes_max).rocksdb_bytes
    store = RelayStoreConfig(
        # The window ends every message's life, so it must not be shorter than the TTL.
        retention_window_ms=max(config.longest_ttl_ms, defaults.retention_window_ms),
        namespace_quotas={
            entry.namespace_id: entry.quota_bytes
            for entry in config.namespaces
            if entry.quota_bytes
        },
        namespace_ttls=config.namespace_ttls,
        max_storage_bytes=config.max_storage_bytes,
        topic_rules=config.topic_rules,
        queues=frozenset(x.namespace_id for x in config.namespaces if x.queue_groups),
        topic_choices={x.namespace_id: x.when_full for x in config.namespaces if x.when_full},
        closed_network=not config.peering.on_open_network,
        thin_ratios={
            entry.namespace_id: entry.thin_ratio for entry in config.namespaces if entry.thin_ratio
        },
        write_buffer_bytes=min(defaults.write_buffer_bytes, rocksdb_bytes),
        block_cache_bytes=min(defaults.block_cache_bytes, rocksdb_bytes),
        gc_interval_ms=config.expire_interval_ms,
        # A subscription asks the archive only for the lanes that the store lists.
        lasting_heads_max=config.store_limits.namespaces_max if config.gateway.archive else None,
        **arguments_for(RelayStoreConfig, values_in(config, config.store_limits)),
    )
    return replace(store, topic_rules=_with_shared_quotas(config, store.default_quota_bytes()))


def _with_shared_quotas(config: NodeConfig, default_bytes: int) -> TopicRules:
    """Return the rules, in which a topic of a shared pattern without a quota has half the store.

    That is as much as partners may fill, so that a lower quota does not refuse what they send.
    """
    rules = config.topic_rules
    bounded = [TopicPattern.parse(each.text) for each in rules.patterns if each.quota_bytes]
    unbounded = {
        each.text
        for each in rules.patterns
        if each.text in config.consortium.share
        and not any(other.covers(TopicPattern.parse(each.text)) for other in bounded)
    }
    if not unbounded:
        return rules
    quota_bytes = max(config.max_storage_bytes // 2, default_bytes)
    patterns = (
        x._replace(quota_bytes=quota_bytes) if x.text in unbounded else x for x in rules.patterns
    )
    return replace(rules, patterns=tuple(patterns), shared=frozenset(unbounded))


def require_ephemeral(config: NodeConfig, policies: CurrentPolicies, now_ms: int) -> None:
    """Every namespace that is thinned may lose messages early, as far as its policy is known.

    Raises:
        ConfigError: a policy in force has another retention class than Ephemeral.

    Source: P16, J3.

    """
    for entry in config.namespaces:
        for record in policies.in_force(entry.namespace_id, None, now_ms)[:1]:
            if entry.thin_ratio and record.policy.retention_class is not RetentionClass.EPHEMERAL:
                raise ConfigError(
                    f"namespace {entry.namespace_id.hex()} is thinned, its policy is not Ephemeral",
                    where="thin_ratio",
                    hint="remove thin_ratio, or carry another policy",
                )


def require_same_signing(config: NodeConfig, store: RelayStore, now_ms: int) -> None:
    """Refuse a change of ``node.signing`` while messages that were signed the other way live.

    Nothing in a header says which way it was signed, so peers, readers and the archive would all
    take those messages for forgeries.

    Raises:
        ConfigError: the newest stored message verifies in the other mode.

    """
    other, network = ("literal", "") if config.signing == "bound" else ("bound", config.network)
    with suppress(StoreError):  # the check for damage reports it
        newest = store.query_time(TimeQuery(limit=1, descending=True), now_ms).messages
        if any(verify_headers([each.header for each in newest], network)):
            raise ConfigError(
                f'the store has messages that were signed for signing = "{other}"',
                where="node.signing",
                hint=f'set it back to "{other}"; change it on all relays at once, after their '
                "messages have expired or with new stores",
            )


def declared_rates(
    config: NodeConfig, policies: CurrentPolicies, now_ms: int
) -> list[DeclaredRate]:
    """Return what the policy files allow to come in now; a namespace without one declares none.

    Source: P31.
    """
    return [
        DeclaredRate(
            namespace_id=entry.namespace_id,
            messages_per_s=record.policy.messages_per_second,
            bytes_per_s=record.policy.bytes_per_second,
        )
        for entry in config.namespaces
        for record in policies.in_force(entry.namespace_id, None, now_ms)[:1]
        if record.policy.sets_rate
    ]
