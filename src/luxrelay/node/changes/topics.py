"""The topics of a relay: those of its file, with the cluster's changes on top. No I/O.

A value that a change sets comes before the file's. Where several changes set one value and none
replaces the other, the one that keeps more counts.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import replace
from typing import Any, Final, NamedTuple

from luxrelay.base.parsing.wire import from_hex
from luxrelay.base.settings.field import settings_of
from luxrelay.bus import topic_namespace
from luxrelay.bus.changes.change import (
    CARRIED,
    DELETED,
    POLICY,
    TIME_MAX_MS,
    TOPIC_SETTINGS,
    Change,
    ChangeSubject,
    SubjectKind,
    by_subject,
    latest,
)
from luxrelay.bus.policies.policy_file import DOCUMENTS_MAX
from luxrelay.bus.policies.registry import PolicyRegistry, RegistryConfig
from luxrelay.bus.policies.signed_policy import SignedPolicy
from luxrelay.errors import ConfigError, LuxRelayError
from luxrelay.node.config.namespaces import (
    NAMESPACES_MAX,
    NamespaceEntry,
    NamespaceTable,
    TopicDeletion,
    entry_of,
    rule_of,
    table_of_rule,
    topics_of,
)
from luxrelay.node.config.node import NodeConfig
from luxrelay.node.core.topics.hosted import HostedNamespace, add_documents
from luxrelay.node.store.config import CLOSED_QUOTA_PERCENT
from luxrelay.node.store.topic_rules import TopicRules, WhenFull

_KEEPS: Final[Mapping[str, Callable[[Any], Any]]] = {
    "when_full": lambda choice: choice != WhenFull.EVICT,
    # A queue deletes what all its groups have finished, and any other topic nothing.
    "queue_groups": lambda groups: (not groups, len(groups), sorted(groups)),
    "keep_latest": lambda choice: choice is True,
    "packs": lambda choice: choice is False,
    "compress": lambda choice: choice is False,
    POLICY: lambda documents: (len(documents), documents),
}
"""Orders the values of a setting by how much they keep; any other is ordered as it is."""


class Decided(NamedTuple):
    """One setting after all changes."""

    value: Any
    """None leaves it to the file."""
    change: Change
    rivals: tuple[Change, ...]
    """The changes that have set another value at the same time, and lost."""


def as_written(config: NodeConfig) -> NodeConfig:
    """Return a configuration with only the topics of its file."""
    if config.file_topics is None:
        return config
    namespaces, rules = config.file_topics
    return replace(config, namespaces=namespaces, topic_rules=rules, deletions={}, file_topics=None)


def tables_of(config: NodeConfig) -> dict[ChangeSubject, NamespaceTable]:
    """Return the tables of a configuration that name a topic or a pattern."""
    named = (x for x in config.namespaces if x.content_topic)
    tables = {ChangeSubject(SubjectKind.TOPIC, x.content_topic): x.source for x in named}
    rules = config.topic_rules.patterns
    return tables | {ChangeSubject(SubjectKind.PATTERN, x.text): table_of_rule(x) for x in rules}


def decided(config: NodeConfig, changes: Collection[Change]) -> dict[str, Decided]:
    """Return the settings that the changes of one topic or pattern have."""
    found, newest = {}, latest(changes)
    deletions = newest.pop(DELETED, [])
    for name, rivals in newest.items():
        winner = max(rivals, key=lambda x: _rank(config, x, name)) if rivals[1:] else rivals[0]
        losers = tuple(x for x in rivals if x.values[name] != winner.values[name])
        found[name] = Decided(winner.values[name], winner, losers)
    # A deletion that was withdrawn, or has lost against another change, deletes nothing.
    if deletions := [x for x in deletions if x.values[CARRIED] == found[CARRIED].value]:
        last = max(deletions, key=lambda each: each.values[DELETED])
        found[DELETED] = Decided(last.values[DELETED], last, ())
    return found


def _rank(config: NodeConfig, change: Change, name: str) -> Any:
    if (value := change.values[name]) is None:
        value = _without_a_change(as_written(config), change.subject, name)
    return _KEEPS.get(name, lambda number: number)(value)


def _without_a_change(config: NodeConfig, subject: ChangeSubject, name: str) -> Any:
    topic = topic_namespace(subject.name)
    entry = next((each for each in config.namespaces if each.namespace_id == topic), None)
    table = tables_of(config).get(subject, NamespaceTable())
    ttl_ms, _, quota_bytes = config.topic_rules.resolve(topic, subject.name)
    default = {
        "ttl_ms": ttl_ms or config.ttl_ms,
        "quota_bytes": quota_bytes or config.max_storage_bytes * CLOSED_QUOTA_PERCENT // 100,
        "when_full": config.when_full,
    }
    if name in default:
        return getattr(entry or table, name) or default[name]
    return getattr(table, name, ())


def with_changes(config: NodeConfig, changes: Iterable[Change]) -> NodeConfig:
    """Return a configuration with the topics of its file and of these changes, and no others."""
    config = as_written(config)
    subjects = by_subject(x for x in changes if x.subject.kind is not SubjectKind.TOKEN)
    if not subjects:
        return config
    values = {
        subject: {k: x.value for k, x in decided(config, own).items() if x.value is not None}
        for subject, own in sorted(subjects.items())
    }
    patterns = {each.text: each for each in config.topic_rules.patterns}
    for (kind, text), own in values.items():
        if kind is SubjectKind.PATTERN and not own[CARRIED]:
            patterns.pop(text, None)
        elif kind is SubjectKind.PATTERN:
            rule = patterns.get(text)
            table = NamespaceTable(pattern=text) if rule is None else table_of_rule(rule)
            patterns[text] = rule_of(_changed(table, own), (), text)
    prefixes = tuple(each.rule for each in config.retention)
    rules = TopicRules(tuple(patterns.values()), prefixes)
    entries = {each.namespace_id: each for each in config.namespaces}
    for (kind, name), own in values.items():
        topic = topic_namespace(name)
        if kind is SubjectKind.TOPIC and not own[CARRIED]:
            entries.pop(topic, None)
        elif kind is SubjectKind.TOPIC:
            entries[topic] = _entry(name, entries.get(topic), own, rules)
    namespaces, rules = topics_of(entries.values(), rules.patterns, config.retention, config.ttl_ms)
    written = config.namespaces, config.topic_rules
    deletions = {
        k: TopicDeletion(x[DELETED], x[CARRIED]) for k, x in values.items() if DELETED in x
    }
    return replace(
        config, namespaces=namespaces, topic_rules=rules, deletions=deletions, file_topics=written
    )


def depends_on_unlisted(changes: Collection[Change], keys: Collection[bytes]) -> bool:
    """Return whether a subject would differ at a new relay, which takes only listed keys' changes.

    An older change that only an unlisted key's has replaced would count there again.
    """
    return latest(changes) != latest([each for each in changes if each.key in keys])


def unlisted_key_warnings(config: NodeConfig, changes: Collection[Change]) -> list[str]:
    """Return a line for each key that has signed what counts, and that a file does not list."""
    keys, warnings = config.change_keys, []
    subjects = (own for own in by_subject(changes).values() if depends_on_unlisted(own, keys))
    counting = [each for own in subjects for each in own]
    for key in sorted({each.key for each in counting} - keys):
        kinds = Counter(each.subject.kind for each in counting if each.key == key)
        tokens = kinds[SubjectKind.TOKEN]
        text = f"node.operator_keys does not list {key.hex()}: "
        text += f"the {tokens:,} tokens that it has signed end with a restart; " * bool(tokens)
        adopt = "run `luxrelay cluster adopt` with a listed key, to keep its topics"
        warnings.append(text + (adopt if kinds.total() > tokens else "make new ones if needed"))
    return warnings


def _changed(table: NamespaceTable, values: Mapping[str, Any]) -> NamespaceTable:
    table = replace(table, **{name: values[name] for name in TOPIC_SETTINGS if name in values})
    return replace(table, queue_groups=tuple(table.queue_groups))


def _entry(
    name: str, written: NamespaceEntry | None, values: Mapping[str, Any], rules: TopicRules
) -> NamespaceEntry:
    if written is None:
        # One value of its own must not cost a topic the others that its pattern gives it.
        ttl_ms = rules.resolve(topic_namespace(name), name)[0]
        choice = next((each.when_full for each in rules.matches(name) if each.when_full), "")
        table = NamespaceTable(ttl_ms=ttl_ms, when_full=choice)
    else:
        table = written.source
    table = replace(_changed(table, values), content_topic=name, id="")
    if table.queue_groups and (table.thin_ratio or table.when_full == WhenFull.EVICT):
        table = replace(table, thin_ratio=0, when_full=WhenFull.REFUSE)  # these delete jobs
    entry = replace(entry_of(table, name), table=written.table if written else NAMESPACES_MAX)
    if POLICY in values and not (table.policy_file or table.policy_hash):
        return replace(entry, policy_hash=b"", documents=_documents(values[POLICY]))
    return entry


def _documents(texts: Iterable[str]) -> tuple[SignedPolicy, ...]:
    return tuple(SignedPolicy.decode(from_hex(each)) for each in texts)


def objection(change: Change, network: str) -> str:
    """Return what is wrong with the values of a topic's or a pattern's change; empty if nothing."""
    (kind, name), values = change.subject, change.values
    if not isinstance(values.get(CARRIED), bool):
        return f"{CARRIED} is neither true nor false"
    deleted_ms = values.get(DELETED, 1 if values[CARRIED] else 0)
    if type(deleted_ms) is not int or not 0 < deleted_ms < TIME_MAX_MS:
        return f"{DELETED}: expected a time"
    if unknown := values.keys() - {CARRIED, DELETED, POLICY, *TOPIC_SETTINGS}:
        return f"this release knows no setting {min(unknown)[:64]!r}"
    given = {key: values[key] for key in TOPIC_SETTINGS if values.get(key) is not None}
    for key, value in given.items():
        if expected := settings_of(NamespaceTable)[key].check(value):
            return f"{key}: expected {expected}"
        if value == "" or (type(value) is int and not value):
            return f"{key}: expected a value, or null for none"
    try:
        if kind is SubjectKind.PATTERN:
            rule_of(_changed(NamespaceTable(pattern=name), given), (), name)
        else:
            entry_of(_changed(NamespaceTable(content_topic=name), given), name)
        if values.get(POLICY) is not None:
            _check_policy(change, network)
    except LuxRelayError as error:
        return error.what
    return ""


def _check_policy(change: Change, network: str) -> None:
    texts = change.values[POLICY]
    try:
        if change.subject.kind is SubjectKind.PATTERN or not 0 < len(texts) <= DOCUMENTS_MAX:
            raise ConfigError(f"only a topic has a policy, of 1 to {DOCUMENTS_MAX} documents")
        documents = _documents(map(str, texts) if isinstance(texts, list) else ["?"])
    except ValueError, TypeError:
        raise ConfigError("a policy is a list of documents in hex") from None
    topic = topic_namespace(change.subject.name)
    hosted = HostedNamespace(
        namespace_id=topic, content_topic="", policy_hash=b"", documents=documents
    )
    add_documents(PolicyRegistry(RegistryConfig(network=network)), hosted)
