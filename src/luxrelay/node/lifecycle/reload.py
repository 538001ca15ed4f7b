"""Compares two configurations: what a running node can apply, and what needs a restart."""

from dataclasses import dataclass, fields, replace
from typing import Final

from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.node.config.loading import NamespaceEntry, NodeConfig
from luxrelay.node.config.node import RELOADABLE

_SHOWN: Final = {"topic_rules": "pattern"}


@dataclass(frozen=True, slots=True)
class ConfigChanges:
    """How a new configuration differs from the one in force."""

    taken: tuple[str, ...]
    """Fields that are taken over now."""
    refused: tuple[str, ...]
    """Fields that need a restart; the old values stay in force."""


def changes_between(old: NodeConfig, new: NodeConfig) -> ConfigChanges:
    """Return what differs; namespaces may change their policies, not come or go."""
    differing = [
        field.name
        for field in fields(NodeConfig)
        if field.compare
        and field.name != "namespaces"
        and getattr(old, field.name) != getattr(new, field.name)
    ]
    taken = [name for name in differing if name in RELOADABLE]
    refused = [_SHOWN.get(name, name) for name in differing if name not in RELOADABLE]
    if _names(old.namespaces) != _names(new.namespaces):
        refused.append("namespaces")
    elif _quotas(old.namespaces) != _quotas(new.namespaces):
        refused.append("quota_bytes")
    elif _ratios(old.namespaces) != _ratios(new.namespaces):
        refused.append("thin_ratio")
    elif old.namespace_ttls != new.namespace_ttls:
        refused.append("ttl_ms")
    elif _queues(old.namespaces) != _queues(new.namespaces):
        refused.append("queue_groups")
    elif _choices(old.namespaces) != _choices(new.namespaces):
        refused.append("when_full")
    elif _packs(old.namespaces) != _packs(new.namespaces):
        refused.append("packs")
    elif _compression(old.namespaces) != _compression(new.namespaces):
        refused.append("compress")
    if _names(old.namespaces) == _names(new.namespaces) and old.namespaces != new.namespaces:
        taken.append("policies")
    return ConfigChanges(tuple(taken), tuple(refused))


def with_carried_namespaces(old: NodeConfig, new: NodeConfig) -> NodeConfig:
    """Return a new configuration with the tables of the topics that are carried until a restart.

    Their policies apply at once, also while other tables have come or gone.
    """
    patterns = [TopicPattern.parse(each) for each in old.patterns]
    carried = {entry.namespace_id: entry for entry in old.namespaces}
    for entry in new.namespaces:
        is_matched = any(each.matches(entry.content_topic) for each in patterns)
        if entry.namespace_id in carried or is_matched or old.following.carry == "open":
            carried[entry.namespace_id] = entry
    return replace(new, namespaces=tuple(carried.values()))


def _names(entries: tuple[NamespaceEntry, ...]) -> set[tuple[bytes, bool]]:
    return {(bytes(entry.namespace_id), entry.headers_only) for entry in entries}


def _ratios(entries: tuple[NamespaceEntry, ...]) -> dict[bytes, int]:
    return {bytes(entry.namespace_id): entry.thin_ratio for entry in entries}


def _quotas(entries: tuple[NamespaceEntry, ...]) -> dict[bytes, int]:
    return {bytes(entry.namespace_id): entry.quota_bytes for entry in entries}


def _choices(entries: tuple[NamespaceEntry, ...]) -> dict[bytes, str | None]:
    return {bytes(entry.namespace_id): entry.when_full for entry in entries}


def _compression(entries: tuple[NamespaceEntry, ...]) -> dict[bytes, bool | None]:
    return {bytes(entry.namespace_id): entry.compress for entry in entries}


def _packs(entries: tuple[NamespaceEntry, ...]) -> dict[bytes, bool | None]:
    return {bytes(entry.namespace_id): entry.packs for entry in entries}


def _queues(entries: tuple[NamespaceEntry, ...]) -> dict[bytes, set[str]]:
    return {bytes(entry.namespace_id): set(entry.queue_groups) for entry in entries}
