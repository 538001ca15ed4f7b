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
    ADDED,
    CARRIED,
    CUT_OFFS,
    DELETED,
    ORIGIN,
    POLICY,
    SHORTENED,
    TIME_MAX_MS,
    TOPIC_SETTINGS,
    Change,
    ChangeSubject,
    Origin,
    SubjectKind,
    by_subject,
    latest,
)
from luxrelay.bus.changes.cut_offs import SignedCutOff, joined
from luxrelay.bus.policies.policy_file import DOCUMENTS_MAX
from luxrelay.bus.policies.registry import PolicyRegistry, RegistryConfig
from luxrelay.bus.policies.signed_policy import SignedPolicy
from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.errors import ConfigError, LuxRelayError
from luxrelay.node.config.namespaces import (
    NAMESPACES_MAX,
    NamespaceEntry,
    NamespaceTable,
    entry_of,
    rule_of,
    table_of_rule,
    topics_of,
)
from luxrelay.node.config.node import NodeConfig
from luxrelay.node.core.topics.hosted import HostedNamespace, add_documents
from luxrelay.node.store.config import CLOSED_QUOTA_PERCENT
from luxrelay.node.store.topic_rules import Inherits, TopicRule, TopicRules, WhenFull
from luxrelay.node.store.topic_settings import settings_of as effective_settings

_CUT_OFFS_MAX: Final = 4_096
"""The most cut-offs in one change; a new pattern has one for each deleted topic that it carries
again."""
_KEEPS: Final[Mapping[str, Callable[[Any], Any]]] = {
    "when_full": lambda choice: choice != WhenFull.EVICT,
    # A queue deletes what all its groups have finished, and any other topic nothing.
    "queue_groups": lambda groups: (not groups, len(groups), sorted(groups)),
    "keep_latest": lambda choice: choice is True,
    "packs": lambda choice: choice is False,
    "compress": lambda choice: choice is False,
    ORIGIN: lambda origin: origin == Origin.OWN,
    POLICY: lambda documents: (len(documents), documents),
}
"""Orders the values of a setting by how much they keep; any other is ordered as it is."""


class Decided(NamedTuple):
    """The value of one topic setting after all changes are applied."""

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
    return replace(config, namespaces=namespaces, topic_rules=rules, file_topics=None)


def tables_of(config: NodeConfig) -> dict[ChangeSubject, NamespaceTable]:
    """Return the tables of a configuration that name a topic or a pattern."""
    named = (x for x in config.namespaces if x.content_topic)
    tables = {ChangeSubject(SubjectKind.TOPIC, x.content_topic): x.source for x in named}
    rules = config.topic_rules.patterns
    return tables | {ChangeSubject(SubjectKind.PATTERN, x.text): table_of_rule(x) for x in rules}


def decided(config: NodeConfig, changes: Collection[Change]) -> dict[str, Decided]:
    """Return the settings that the changes of one topic or pattern have."""
    found, newest = {}, latest(changes)
    deletions, cut_offs = newest.pop(DELETED, []), newest.pop(CUT_OFFS, [])
    newest.pop(SHORTENED, None)
    for name, rivals in newest.items():
        winner = max(rivals, key=lambda x: _rank(config, x, name)) if rivals[1:] else rivals[0]
        losers = tuple(x for x in rivals if x.values[name] != winner.values[name])
        found[name] = Decided(winner.values[name], winner, () if name == ORIGIN else losers)
    # A deletion that was withdrawn, or has lost against another change, deletes nothing.
    if deletions := [x for x in deletions if x.values[CARRIED] == found[CARRIED].value]:
        last = max(deletions, key=lambda each: each.values[DELETED])
        found[DELETED] = Decided(last.values[DELETED], last, ())
    # The same holds for its cut-off. A command of 0.9.0 may have deleted the subject since.
    deleted_ms = found[DELETED].value if DELETED in found else 0
    cut_offs = [x for x in cut_offs if x.values.get(DELETED, 0) >= deleted_ms]
    if cut_offs := [x for x in cut_offs if x.values[CARRIED] == found[CARRIED].value]:
        found[CUT_OFFS] = Decided(joined(*(x.values[CUT_OFFS] for x in cut_offs)), cut_offs[0], ())
    if (retention := found.get("ttl_ms")) is not None:
        change = retention.change
        # A command of 0.9.0 shows only by its key that it may have deleted. It gets the earliest
        # date, so that the upgrade ends no message that was restored on purpose.
        is_undated = SHORTENED not in change.values and change.key in config.erase_keys
        dated_ms = max(1, change.time_ms) if change.values.get(SHORTENED) else int(is_undated)
        found[SHORTENED] = Decided(dated_ms, change, ())
    return found


def _rank(config: NodeConfig, change: Change, name: str) -> Any:
    if (value := change.values[name]) is None:
        value = _without_a_change(as_written(config), change.subject.name, name)
    return _KEEPS.get(name, lambda number: number)(value)


def _without_a_change(config: NodeConfig, text: str, name: str) -> Any:
    if name not in TOPIC_SETTINGS:
        return ()
    quota_bytes = config.max_storage_bytes * CLOSED_QUOTA_PERCENT // 100
    defaults = TopicRule("", config.ttl_ms, quota_bytes, WhenFull(config.when_full))
    settings = effective_settings(config.topic_rules, defaults, topic_namespace(text), text)
    return getattr(settings, name)


def values_of(config: NodeConfig, changes: Iterable[Change]) -> dict[ChangeSubject, dict[str, Any]]:
    """Return the values that changes give each topic and pattern, except for the unset ones."""
    subjects = by_subject(x for x in changes if x.subject.kind is not SubjectKind.TOKEN)
    return {
        subject: {k: x.value for k, x in decided(config, own).items() if x.value is not None}
        for subject, own in sorted(subjects.items())
    }


def with_changes(config: NodeConfig, changes: Iterable[Change]) -> NodeConfig:
    """Return a configuration with the topics of its file and of these changes, and no others."""
    return with_values(config, values_of(config, changes))


def with_values(
    config: NodeConfig, values: Mapping[ChangeSubject, Mapping[str, Any]]
) -> NodeConfig:
    """Do as `with_changes` does, with the result of `values_of`."""
    config = as_written(config)
    if not values:
        return config
    patterns = list(config.topic_rules.patterns)
    for (kind, text), own in values.items():
        if kind is SubjectKind.PATTERN:
            _change_pattern(patterns, text, own)
    carriers = TopicRules(tuple(patterns))
    entries = {each.namespace_id: each for each in config.namespaces}
    for (kind, name), own in values.items():
        if kind is SubjectKind.TOPIC:
            topic = topic_namespace(name)
            is_taken = config.following.carry == "open" or bool(carriers.matches(name))
            if entry := _entry(name, entries.get(topic), own, is_taken_anyway=is_taken):
                entries[topic] = entry
            else:
                entries.pop(topic, None)
    namespaces, rules = topics_of(entries.values(), patterns, config.retention, config.ttl_ms)
    written = config.namespaces, config.topic_rules
    return replace(config, namespaces=namespaces, topic_rules=rules, file_topics=written)


def _change_pattern(patterns: list[TopicRule], text: str, values: Mapping[str, Any]) -> None:
    """Change, add or remove one in a list; of two with the same beginning, the first counts."""
    at = next((number for number, each in enumerate(patterns) if each.text == text), len(patterns))
    written = patterns.pop(at) if at < len(patterns) else None
    if not values[CARRIED]:
        return
    table = NamespaceTable(pattern=text) if written is None else table_of_rule(written)
    rule = rule_of(_changed(table, values), (), text)._replace(shortened_ms=_shortened_ms(values))
    if ORIGIN in values and not table.quota_bytes:
        rule = rule._replace(inherits=Inherits.ALL)
    if ORIGIN in values and written is None:
        # The values of /logs/*/audit must count before those of /logs/**.
        own = TopicPattern.parse(text)
        wider = (n for n, x in enumerate(patterns) if TopicPattern.parse(x.text).covers(own))
        at = next(wider, at)
    patterns.insert(at, rule)


def _shortened_ms(values: Mapping[str, Any]) -> int:
    return int(values[SHORTENED]) if "ttl_ms" in values else 0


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
    name: str, written: NamespaceEntry | None, values: Mapping[str, Any], *, is_taken_anyway: bool
) -> NamespaceEntry | None:
    """Return a topic's entry; None if it needs none, because it is deleted."""
    table, inherits = NamespaceTable(), Inherits.ALL
    if written is not None:
        table = written.source
        if values[CARRIED] and not (DELETED in values and values.get(ORIGIN) == Origin.PATTERN):
            inherits = Inherits.WHAT_KEEPS_MORE
        else:  # a deletion has cleared the file's settings too
            table = NamespaceTable(policy_hash=table.policy_hash, policy_file=table.policy_file)
    elif values[CARRIED] and ORIGIN not in values:
        inherits = Inherits.ALL_BUT_QUOTA
    has_policy_in_file = bool(table.policy_file or table.policy_hash)
    if values[CARRIED]:
        table = _changed(table, values)
    elif not (is_taken_anyway and (has_policy_in_file or POLICY in values)):
        return None  # with a policy it keeps an entry, or the name would be open to every writer
    table = replace(table, content_topic=name, id="")
    if table.queue_groups and (table.thin_ratio or table.when_full == WhenFull.EVICT):
        table = replace(table, thin_ratio=0, when_full=WhenFull.REFUSE)  # these delete jobs
    entry = replace(
        entry_of(table, name),
        table=written.table if written else NAMESPACES_MAX,
        inherits=inherits,
        shortened_ms=_shortened_ms(values) if values[CARRIED] else 0,
    )
    if POLICY in values and not has_policy_in_file:
        return replace(entry, policy_hash=b"", documents=_documents(values[POLICY]))
    return entry


def _documents(texts: Iterable[str]) -> tuple[SignedPolicy, ...]:
    return tuple(SignedPolicy.decode(from_hex(each)) for each in texts)


def objection(change: Change, network: str) -> str:
    """Return what is wrong with the values of a topic's or a pattern's change; empty if nothing."""
    values = change.values
    if not isinstance(values.get(CARRIED), bool):
        return f"{CARRIED} is neither true nor false"
    deleted_ms = values.get(DELETED, 1 if values[CARRIED] else 0)
    if type(deleted_ms) is not int or not 0 < deleted_ms < TIME_MAX_MS:
        return f"{DELETED}: expected a time"
    if unknown := values.keys() - {CARRIED, DELETED, POLICY, *ADDED, *TOPIC_SETTINGS}:
        return f"this release knows no setting {min(unknown)[:64]!r}"
    return _objection_to_added(values) or _objection_to_settings(change, network)


def _objection_to_added(values: Mapping[str, Any]) -> str:
    if values.get(ORIGIN, Origin.OWN) not in tuple(Origin):
        return f"{ORIGIN}: expected own or pattern"
    if not isinstance(values.get(SHORTENED, False), bool):
        return f"{SHORTENED} is neither true nor false"
    cut_offs = values.get(CUT_OFFS, [])
    if not isinstance(cut_offs, list) or len(cut_offs) > _CUT_OFFS_MAX:
        return f"{CUT_OFFS}: expected a list of at most {_CUT_OFFS_MAX:,}"
    try:
        for each in cut_offs:
            SignedCutOff.from_json(each)
    except ValueError as error:
        return f"{CUT_OFFS}: {error}"
    return ""


def _objection_to_settings(change: Change, network: str) -> str:
    (kind, name), values = change.subject, change.values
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
