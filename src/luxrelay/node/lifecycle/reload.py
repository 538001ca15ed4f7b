"""Compares two configurations: what a running node can apply, and what needs a restart."""

from collections.abc import Collection
from dataclasses import dataclass, fields, replace
from typing import Final

from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.node.config.loading import NodeConfig
from luxrelay.node.config.namespaces import NamespaceEntry, topics_of
from luxrelay.node.config.node import RELOADABLE
from luxrelay.node.parts.subscription_config import headers_only_of

_OF_TOPICS: Final = ("namespaces", "topic_rules", "retention")


@dataclass(frozen=True, slots=True)
class ConfigChanges:
    """How a new configuration differs from the one in force."""

    taken: tuple[str, ...]
    """Fields that are taken over now."""
    refused: tuple[str, ...]
    """Fields that need a restart; the old values stay in force."""


def changes_between(old: NodeConfig, new: NodeConfig) -> ConfigChanges:
    """Return what differs between two files."""
    differing = [
        field.name
        for field in fields(NodeConfig)
        if field.compare
        and field.name not in _OF_TOPICS
        and getattr(old, field.name) != getattr(new, field.name)
    ]
    taken = [name for name in differing if name in RELOADABLE]
    refused = [name for name in differing if name not in RELOADABLE]
    if headers_only_of(old) != headers_only_of(new):
        refused.append("headers_only")
    if _topics(old) != _topics(with_topics_of(old, new)):
        taken.append("topics")
    return ConfigChanges(tuple(taken), tuple(refused))


def with_topics_of(old: NodeConfig, new: NodeConfig) -> NodeConfig:
    """Return a configuration with the topics of a new file.

    The links and the partners learn of ``headers_only`` and of shared topics only at a start. While
    those differ, no more than the policies of the carried topics are taken.
    """
    if headers_only_of(old) == headers_only_of(new) and old.consortium == new.consortium:
        return _with_entries(old, new.namespaces, new)
    patterns = [TopicPattern.parse(each) for each in old.patterns]
    carried = {entry.namespace_id: entry for entry in old.namespaces}
    for entry in new.namespaces:
        if (before := carried.get(entry.namespace_id)) is not None:
            source = replace(
                before.source, policy_hash=entry.source.policy_hash, policy_file=entry.policy_file
            )
            carried[entry.namespace_id] = replace(
                before, policy_hash=entry.policy_hash, policy_file=entry.policy_file, source=source
            )
        elif old.following.carry == "open" or any(x.matches(entry.content_topic) for x in patterns):
            carried[entry.namespace_id] = entry
    return _with_entries(old, carried.values(), old)


def _with_entries(
    old: NodeConfig, entries: Collection[NamespaceEntry], rules_of: NodeConfig
) -> NodeConfig:
    # What they inherit depends on store.ttl_ms, which keeps its old value.
    retention = rules_of.retention
    namespaces, rules = topics_of(entries, rules_of.topic_rules.patterns, retention, old.ttl_ms)
    return replace(old, namespaces=namespaces, topic_rules=rules, retention=retention)


def _topics(config: NodeConfig) -> object:
    tables = {each.namespace_id: each.source for each in config.namespaces}
    return tables, config.topic_rules.patterns, config.retention
