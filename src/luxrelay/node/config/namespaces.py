"""The ``[[namespace]]`` tables, and the ``[[retention]]`` tables that give them defaults."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from luxrelay.base.parsing.wire import from_hex
from luxrelay.base.settings.checks import boolean, list_of, match, one_of, text
from luxrelay.base.settings.field import arguments_for, setting
from luxrelay.base.settings.load import Document
from luxrelay.base.settings.paths import path_text
from luxrelay.base.settings.units import YEAR_MS
from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.bus.changes.change import TOPIC_SETTINGS
from luxrelay.bus.model.groups import GROUP_NAME, GROUP_NAME_RULE
from luxrelay.bus.policies.signed_policy import SignedPolicy
from luxrelay.bus.policy import default_policy
from luxrelay.bus.topics.patterns import NAME_BYTES_MAX, TopicPattern, looks_like_pattern
from luxrelay.errors import BusArgumentError, ConfigError
from luxrelay.node.store.topic_rules import Inherits, RuleKind, TopicRule, TopicRules, WhenFull
from luxrelay.node.store.topic_settings import settings_of

NAMESPACES_MAX: Final = 1024
"""Most [[namespace]] tables in one file."""
PATTERNS_MAX: Final = 256
"""Most of them with a pattern."""
_QUEUE_GROUPS_MAX: Final = 16
_TTL_MS_MIN: Final = 1000
_SHORT_TTL: Final = "ttl_ms is below a second", 'give milliseconds, or a duration such as "7d"'


def _boolean_or_empty(value: object) -> str | None:
    return None if isinstance(value, str) and not value else boolean(value)


@dataclass(frozen=True, slots=True, kw_only=True)
class NamespaceTable:
    """One table as the file gives it."""

    content_topic: str = setting("", key="namespace.content_topic", check=text(0, 1024))
    """Content topic from which the namespace id is derived."""
    id: str = setting(
        "", key="namespace.id", unit="hex", check=match(r"|(0x)?[0-9a-fA-F]{40}", "40 hex digits")
    )
    """Namespace id, as an alternative to content_topic."""
    pattern: str = setting("", key="namespace.pattern", check=text(0, NAME_BYTES_MAX))
    """Carries every topic whose name matches, as an alternative to content_topic: `*` is one part
    of the path, a last `**` the rest. Such topics have the default open policy and no gossip mesh,
    and travel between relays that list each other in gossip.peers, and to the members of a
    consortium if they are shared. A topic's own table comes first.
    Of the other keys, compress, keep_latest, packs, quota_bytes, ttl_ms and when_full apply."""
    policy_hash: str = setting(
        "",
        key="namespace.policy_hash",
        unit="hex",
        check=match(r"|(0x)?[0-9a-fA-F]{64}", "64 hex digits"),
        reloadable=True,
    )
    """Hash of the policy in force; if empty, that of the namespace's default open policy."""
    policy_file: Path | None = setting(
        None, key="namespace.policy_file", unit="path", check=path_text(), reloadable=True
    )
    """File of signed policy documents; with it the node also checks writers, signature schemes and
    sidecars. A relative path starts at the configuration file's folder."""
    quota_bytes: int = setting(0, key="namespace.quota_bytes", unit="bytes", high=2**50)
    """Maximum size of this namespace with its lanes; 0 for that of its prefix, else
    store.namespace_quota_bytes. With a pattern: of all its topics together."""
    when_full: str = setting("", key="namespace.when_full", check=one_of("", "evict", "refuse"))
    """What it does when its quota is full. If empty, a topic whose name ends in /replies evicts,
    and any other follows its pattern or store.when_full; a topic's own table inherits only
    `refuse`. A pattern that chooses otherwise than the one whose quota it would share gets a quota
    of that size to itself."""
    packs: bool | str = setting("", key="namespace.packs", check=_boolean_or_empty)
    """true or false: whether senders may pack records unasked. If empty, a matching pattern
    decides, else node.packs."""
    compress: bool | str = setting("", key="namespace.compress", check=_boolean_or_empty)
    """true or false: whether senders compress their packs. The size of a compressed pack says
    something about its records. If empty, a matching pattern decides, else they do."""
    keep_latest: bool | str = setting("", key="namespace.keep_latest", check=_boolean_or_empty)
    """true or false: whether the newest record of each key outlives the time to live, in the
    topic's table. If empty, a matching pattern decides, else it does not."""
    headers_only: bool = setting(False, key="namespace.headers_only")
    """Receive headers from headers/global instead of the namespace's own topic, and fetch a payload
    when a reader requests it; for validators and indexers (LP-6420 §2.2)."""
    thin_ratio: int = setting(0, key="namespace.thin_ratio", high=1_000_000)
    """Keep only every Nth message (2 or more) once older than store.thin_after_ms; 0 keeps all. A
    policy file must have the retention class Ephemeral."""
    ttl_ms: int = setting(0, key="namespace.ttl_ms", unit="milliseconds", high=YEAR_MS)
    """Time to live of its messages, a second or more; 0 for that of its prefix, else store.ttl_ms,
    or that of a matching pattern if it is longer. A change also applies to stored messages.
    Dead letters stay at least as long as the messages of their topic."""
    queue_groups: tuple[str, ...] = setting(
        (),
        key="namespace.queue_groups",
        unit="group names",
        check=list_of(match(GROUP_NAME.pattern, GROUP_NAME_RULE), _QUEUE_GROUPS_MAX),
    )
    """Makes the topic a queue for these consumer groups. When its quota is full, messages that all
    of them have finished are deleted; if there are none, clients are refused and peers are not."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RetentionTable:
    """Defaults for the topics that begin alike."""

    prefix: str = setting("", key="retention.prefix", check=text(0, 1024))
    """Beginning of the content topics that the table applies to; the longest match counts, and a
    value in a topic's own table comes first. It applies to the topics that a [[namespace]]
    table names or matches; a pattern's value counts unless the prefix is longer than its literal
    beginning."""
    ttl_ms: int = setting(0, key="retention.ttl_ms", unit="milliseconds", high=YEAR_MS)
    """Time to live of their messages, a second or more; 0 for store.ttl_ms."""
    quota_bytes: int = setting(0, key="retention.quota_bytes", unit="bytes", high=2**50)
    """Maximum size of each of them; 0 for store.namespace_quota_bytes."""

    @property
    def rule(self) -> TopicRule:
        """It as the store takes it."""
        return TopicRule(self.prefix, self.ttl_ms, self.quota_bytes)


@dataclass(frozen=True, slots=True)
class NamespaceEntry:
    """A namespace this node carries."""

    namespace_id: NamespaceId
    """The parent namespace; its lanes are carried with it."""
    policy_hash: bytes
    """Hash of the policy in force, 32 bytes; empty when ``policy_file`` says it."""
    content_topic: str
    """The content topic it was derived from, or an empty text."""
    policy_file: Path | None = None
    """Signed policy documents, or None when only the hash is known."""
    quota_bytes: int = field(default=0, compare=False)
    """Bytes of the namespace with its lanes; 0 for the quota that all others have."""
    thin_ratio: int = field(default=0, compare=False)
    """Every Nth of the older messages is kept; 0 keeps all."""
    headers_only: bool = field(default=False, compare=False)
    """Its headers come from ``headers/global``; its own topic is not subscribed."""
    ttl_ms: int = field(default=0, compare=False)
    """0 for the time to live that all others have."""
    queue_groups: tuple[str, ...] = field(default=(), compare=False)
    """The groups for which it is a queue."""
    table: int = field(default=0, compare=False, repr=False)
    """Which of the file's tables it is, counted from 0; `NAMESPACES_MAX` for none."""
    when_full: WhenFull | None = field(default=None, compare=False)
    """None for what the store does."""
    packs: bool | None = field(default=None, compare=False)
    """Whether senders may pack unasked; None if the table does not say."""
    compress: bool | None = field(default=None, compare=False)
    """Whether they may compress; None likewise."""
    keep_latest: bool | None = field(default=None, compare=False)
    """Whether it has a table; None likewise."""
    source: NamespaceTable = field(default=NamespaceTable(), compare=False, repr=False)
    """The table that it was made of, without what prefixes and patterns add."""
    documents: tuple[SignedPolicy, ...] = field(default=(), repr=False)
    """The signed policy that a change of the cluster has given it."""
    inherits: Inherits = field(default=Inherits.WHAT_KEEPS_MORE, compare=False, repr=False)
    shortened_ms: int = field(default=0, compare=False, repr=False)
    """The date of the change that has set its own time to live, if that has deleted messages."""

    @property
    def rule(self) -> TopicRule:
        """Its own values, as the store takes them."""
        return _rule(self.content_topic, self.source)._replace(
            queue_groups=self.queue_groups, inherits=self.inherits, shortened_ms=self.shortened_ms
        )


def namespaces_of(
    document: Document, base: Path, ttl_ms: int, shared: Sequence[str] = ()
) -> tuple[tuple[NamespaceEntry, ...], TopicRules, tuple[RetentionTable, ...]]:
    """Return the valid entries, patterns and prefixes, and report the others to the document.

    ``ttl_ms`` is the store's. What is ``shared`` with partners is carried without a table too.
    """
    entries: dict[NamespaceId, NamespaceEntry] = {}
    patterns: list[TopicRule] = []
    for index, values in enumerate(document.tables("namespace", NAMESPACES_MAX)):
        where = document.where("namespace", occurrence=index)
        try:
            table = NamespaceTable(**arguments_for(NamespaceTable, values, base))
            if table.pattern:
                patterns.append(rule_of(table, patterns, where))
                continue
            entry = replace(entry_of(table, where), table=index)
        except ConfigError as error:
            document.report(error)
            continue
        if entry.namespace_id in entries:
            problem = f"namespace {entry.namespace_id.hex()} is listed twice"
            document.report(ConfigError(problem, where=where, hint="remove one of the tables"))
        entries[entry.namespace_id] = entry
    for each in shared:
        if not looks_like_pattern(each):
            # A pattern's quota would no longer apply to a topic that has an entry.
            if not any(TopicPattern.parse(rule.text).matches(each) for rule in patterns):
                entry = entry_of(NamespaceTable(content_topic=each), document.where("consortium"))
                entries.setdefault(entry.namespace_id, replace(entry, table=NAMESPACES_MAX))
        elif all(rule.text != each for rule in patterns):
            patterns.append(TopicRule(each))
    prefixes = tuple(_prefixes(list(entries.values()), patterns, document, base).values())
    return *topics_of(entries.values(), patterns, prefixes, ttl_ms), prefixes


def topics_of(
    entries: Collection[NamespaceEntry],
    patterns: Sequence[TopicRule],
    prefixes: Sequence[RetentionTable],
    ttl_ms: int,
) -> tuple[tuple[NamespaceEntry, ...], TopicRules]:
    """Return the entries with what they inherit, and the rules for the topics of the patterns."""
    own = {each.namespace_id: each.rule for each in entries}
    exempt = frozenset(own if patterns else ())
    rules = TopicRules(tuple(patterns), tuple(each.rule for each in prefixes), exempt, own=own)
    return tuple(_completed(each, rules, ttl_ms) for each in entries), rules


def _prefixes(
    entries: list[NamespaceEntry], patterns: list[TopicRule], document: Document, base: Path
) -> dict[str, RetentionTable]:
    rules: dict[str, RetentionTable] = {}
    for index, values in enumerate(document.tables("retention", NAMESPACES_MAX)):
        rule = RetentionTable(**arguments_for(RetentionTable, values, base))
        problem, hint = "", ""
        if not rule.prefix or rule.prefix in rules:
            problem, hint = "the prefix is missing or listed twice", "give each table its own"
        elif 0 < rule.ttl_ms < _TTL_MS_MIN:
            problem, hint = _SHORT_TTL
        elif not any(each.content_topic.startswith(rule.prefix) for each in entries) and not any(
            TopicPattern.parse(each.text).under(rule.prefix) for each in patterns
        ):
            problem = f"no content_topic of a [[namespace]] table begins with {rule.prefix!r}"
            hint = "add a table for its topics, or one with a pattern; a prefix takes no wildcard"
        if problem:
            where = document.where("retention", occurrence=index)
            document.report(ConfigError(problem, where=where, hint=hint))
        rules[rule.prefix] = rule
    return rules


def _completed(entry: NamespaceEntry, rules: TopicRules, store_ms: int) -> NamespaceEntry:
    """Return an entry with the values that rules give it; those of the store stay 0 or None."""
    found = settings_of(rules, TopicRule("", store_ms), entry.namespace_id, entry.content_topic)
    # Whether it shares a pattern's quota may depend on store.when_full, so the store decides that.
    giver = found.sources.get("quota_bytes")
    is_own = giver is not None and giver.kind is not RuleKind.PATTERN
    return replace(
        entry,
        ttl_ms=found.ttl_ms if "ttl_ms" in found.sources else 0,
        quota_bytes=found.quota_bytes if is_own else 0,
        when_full=found.when_full if "when_full" in found.sources else None,
    )


def table_of_rule(rule: TopicRule) -> NamespaceTable:
    """Undo `rule_of`."""
    given = {name: value for name in TOPIC_SETTINGS if (value := getattr(rule, name)) is not None}
    return NamespaceTable(pattern=rule.text, **given)


def _rule(text: str, table: NamespaceTable) -> TopicRule:
    choice = WhenFull(table.when_full) if table.when_full else None
    flags = _chosen(table.packs), _chosen(table.compress), _chosen(table.keep_latest)
    return TopicRule(text, table.ttl_ms, table.quota_bytes, choice, *flags)


def rule_of(table: NamespaceTable, earlier: Sequence[TopicRule], where: str) -> TopicRule:
    """Return the rule of a table with a pattern; raises `ConfigError`."""
    rule = _rule(table.pattern, table)
    others = replace(
        table, compress="", keep_latest="", packs="", ttl_ms=0, quota_bytes=0, when_full=""
    )
    if others != NamespaceTable(pattern=rule.text):
        what = (
            "a pattern takes only compress, keep_latest, packs, ttl_ms, quota_bytes and when_full"
        )
        hint = "a topic with a policy, a queue or a thin_ratio needs a table of its own"
        raise ConfigError(what, where=where, hint=hint)
    try:
        TopicPattern.parse(rule.text)
    except BusArgumentError as error:
        raise ConfigError(error.what, where=where, hint=error.hint) from error
    if 0 < rule.ttl_ms < _TTL_MS_MIN:
        raise ConfigError(_SHORT_TTL[0], where=where, hint=_SHORT_TTL[1])
    if any(each.text == rule.text for each in earlier):
        raise ConfigError("the pattern is listed twice", where=where, hint="remove one table")
    if len(earlier) == PATTERNS_MAX:
        raise ConfigError(f"more than {PATTERNS_MAX} patterns", where=where, hint="use wider ones")
    return rule


def _chosen(value: object) -> bool | None:
    return value if isinstance(value, bool) else None


def entry_of(table: NamespaceTable, where: str) -> NamespaceEntry:
    """Return the entry of a table without a pattern; raises `ConfigError`."""
    topic = table.content_topic
    if bool(topic) == bool(table.id):
        raise ConfigError(
            "a namespace needs either content_topic or id",
            where=where,
            hint="give one of the two, or a pattern",
        )
    namespace = topic_namespace(topic) if topic else NamespaceId(from_hex(table.id))
    if not any(namespace):
        raise ConfigError("the all-zero namespace is invalid", where=where, hint="give another id")
    if table.thin_ratio == 1:
        raise ConfigError("thin_ratio is 1", where=where, hint="0 keeps all, 2 every second one")
    if 0 < table.ttl_ms < _TTL_MS_MIN:
        raise ConfigError(_SHORT_TTL[0], where=where, hint=_SHORT_TTL[1])
    if table.queue_groups and (not topic or table.thin_ratio or table.when_full == WhenFull.EVICT):
        hint = "groups name their topic by content_topic, and thinning or eviction deletes jobs"
        raise ConfigError("this namespace cannot be a queue", where=where, hint=hint)
    if table.keep_latest is True and (not topic or table.headers_only):
        hint = "give its content_topic, and leave out headers_only"
        raise ConfigError("this namespace cannot have a table", where=where, hint=hint)
    if table.policy_file and table.policy_hash:
        raise ConfigError(
            "policy_file and policy_hash exclude each other",
            where=where,
            hint="give one of the two",
        )
    policy_hash = from_hex(table.policy_hash)
    if not policy_hash and not table.policy_file:
        policy_hash = default_policy(namespace).policy_hash
    return NamespaceEntry(
        namespace,
        policy_hash,
        topic,
        table.policy_file,
        table.quota_bytes,
        table.thin_ratio,
        table.headers_only,
        table.ttl_ms,
        tuple(dict.fromkeys(table.queue_groups)),
        packs=_chosen(table.packs),
        compress=_chosen(table.compress),
        keep_latest=_chosen(table.keep_latest),
        source=table,
    )
