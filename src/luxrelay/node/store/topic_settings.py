"""`settings_of`: the effective settings of a topic. Whoever needs one of them asks here.

Each value comes from the first source that has it: the topic's own rule, then the patterns and
prefixes by the length of their literal beginning, then the defaults. The cluster's changes are in
the rules already. Three things do not follow that order:

- A rule whose `Inherits` is not ``ALL`` takes less from the wider ones.
- The topics that share a quota are evicted from or refused together. So a rule that chooses
  otherwise than the pattern with the quota gets an account of its own, of the same size.
- Dead letters stay at least as long as their jobs, or a parked key could never be retried. So a
  pattern that does not evict the jobs does not evict their letters either.

Does no I/O.
"""

import sys
from collections.abc import Collection, Mapping, Sequence
from functools import lru_cache
from typing import Any, Final, NamedTuple

from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.bus.model.groups import DEAD_LETTERS
from luxrelay.bus.topics.patterns import TopicPattern, looks_like_pattern
from luxrelay.node.store.topic_rules import (
    Inherits,
    RuleKind,
    RuleSource,
    TopicRule,
    TopicRules,
    WhenFull,
    default_choice,
)

_CACHED: Final = 1_024
"""Combinations of rules whose settings are remembered; most topics share a few."""
_FLAGS: Final = ("keep_latest", "packs", "compress")


class TopicSettings(NamedTuple):
    """What applies to one topic."""

    ttl_ms: int
    quota_bytes: int
    when_full: WhenFull | None
    queue_groups: tuple[str, ...]
    keep_latest: bool | None
    packs: bool | None
    compress: bool | None
    """Each of the three flags is None if neither a rule nor the defaults have it."""
    shared_account: NamespaceId | None
    """The account of the pattern whose topics share the quota; None if the topic has its own."""
    sources: Mapping[str, RuleSource]
    """The rule that has given each value, by the name of its field; defaults are left out."""

    @property
    def evicts(self) -> bool:
        """Whether the oldest messages go when the quota is full."""
        return self.when_full is WhenFull.EVICT


def settings_of(
    rules: TopicRules, defaults: TopicRule, topic: NamespaceId, name: str
) -> TopicSettings:
    """Return a topic's settings; its name is empty if it is not known.

    A pattern's text gives the settings of those of its topics that have no narrower rule.
    """
    found = _resolved(rules.sources(topic, name), defaults, default_choice(name), rules.shared)
    jobs = name.removesuffix(DEAD_LETTERS)
    if jobs != name and jobs and (sources := rules.sources(topic_namespace(jobs), jobs)):
        of_jobs = _resolved(sources, defaults, None, rules.shared)
        is_spared = found.evicts and not of_jobs.evicts
        if is_spared and found.sources.get("when_full") in sources and not looks_like_pattern(name):
            found = _refusing(found, jobs, of_jobs, sources)
        if of_jobs.ttl_ms > found.ttl_ms:
            rule = of_jobs.sources.get("ttl_ms", RuleSource(RuleKind.JOBS, defaults)).rule
            source = RuleSource(RuleKind.JOBS, rule._replace(text=jobs))
            return found._replace(
                ttl_ms=of_jobs.ttl_ms, sources={**found.sources, "ttl_ms": source}
            )
    return found


def _refusing(
    letters: TopicSettings, jobs: str, of_jobs: TopicSettings, rules_of_jobs: Sequence[RuleSource]
) -> TopicSettings:
    """Take dead letters out of an account that evicts, as their jobs have been."""
    chooser = RuleSource(RuleKind.JOBS, TopicRule(jobs, when_full=WhenFull.REFUSE))
    sources = {**letters.sources, "when_full": chooser}
    letters = letters._replace(when_full=WhenFull.REFUSE, shared_account=None, sources=sources)
    if of_jobs.shared_account is None or sources.get("quota_bytes") not in rules_of_jobs:
        return letters
    # Names are free, so jobs that share a quota must not get one for each topic of letters.
    return letters._replace(
        quota_bytes=of_jobs.quota_bytes,
        shared_account=of_jobs.shared_account,
        sources={**sources, "quota_bytes": of_jobs.sources["quota_bytes"]},
    )


@lru_cache(_CACHED)
def _resolved(
    sources: Sequence[RuleSource],
    defaults: TopicRule,
    by_name: WhenFull | None,
    shared: frozenset[str],
) -> TopicSettings:
    groups = sources[0].rule.queue_groups if sources else ()
    givers = {name: _first(sources, name) for name in _FLAGS}
    givers["ttl_ms"] = _ttl_giver(sources, defaults)
    givers["queue_groups"] = sources[0] if groups else None
    giver, owner = _quota_giver(sources, shared)
    givers["quota_bytes"] = giver
    chooser = _chooser(sources, by_name)
    if owner is not None:
        chooser, owner = _within_quota(sources, owner, defaults)
    if groups and chooser is not None and chooser.rule.when_full is WhenFull.EVICT:
        chooser = RuleSource(RuleKind.NAME, TopicRule("", when_full=WhenFull.REFUSE))
    givers["when_full"] = chooser
    chosen = {name: source for name, source in givers.items() if source is not None}
    values: dict[str, Any] = {
        name: getattr(chosen[name].rule if name in chosen else defaults, name) for name in givers
    }
    if groups:  # eviction would delete jobs, and a queue counts its room alone
        values["when_full"], owner = WhenFull.REFUSE, None
    account = None if owner is None else owner.rule.account
    return TopicSettings(**values, shared_account=account, sources=chosen)


def _first(sources: Sequence[RuleSource], name: str) -> RuleSource | None:
    unset = TopicRule._field_defaults[name]
    return next((each for each in sources if getattr(each.rule, name) != unset), None)


def _inherits(sources: Sequence[RuleSource]) -> Inherits:
    """Return how much the topic takes from patterns; without a rule of its own, it takes all."""
    has_own = sources and sources[0].kind is RuleKind.TOPIC
    return sources[0].rule.inherits if has_own else Inherits.ALL


def _without_patterns(sources: Sequence[RuleSource]) -> list[RuleSource]:
    """Return a topic's own rule and its longest prefix; one that has only an id takes none."""
    found = [each for each in sources if each.kind is not RuleKind.PATTERN]
    return found[: 2 if found and found[0].rule.text else 1]


def _ttl_giver(sources: Sequence[RuleSource], defaults: TopicRule) -> RuleSource | None:
    giver = _first(sources, "ttl_ms")
    if giver is None or giver.kind is RuleKind.TOPIC:
        return giver
    otherwise = _first(_without_patterns(sources), "ttl_ms")
    if not any(each.kind is RuleKind.PATTERN for each in sources):
        return otherwise
    is_longer = giver.rule.ttl_ms > (defaults if otherwise is None else otherwise.rule).ttl_ms
    return giver if is_longer or _inherits(sources) is not Inherits.WHAT_KEEPS_MORE else otherwise


def _quota_giver(
    sources: Sequence[RuleSource], shared: Collection[str]
) -> tuple[RuleSource | None, RuleSource | None]:
    """Return the rule that gives the quota, and the pattern whose topics share it, if any."""
    if _inherits(sources) is not Inherits.ALL:
        return _first(_without_patterns(sources), "quota_bytes"), None
    least = None
    for each in sources:
        is_pattern = each.kind is RuleKind.PATTERN
        if is_pattern and each.rule.text in shared:
            least = each
        elif least is not None and each.rule.quota_bytes:
            return max(least, each, key=lambda source: source.rule.quota_bytes), None
        elif each.rule.quota_bytes:
            return each, each if is_pattern else None
    return least, None


def _chooser(sources: Sequence[RuleSource], by_name: WhenFull | None) -> RuleSource | None:
    """Return the rule that says what a topic with an account of its own does when it is full."""
    named = RuleSource(RuleKind.NAME, TopicRule("", when_full=by_name)) if by_name else None
    chooser = _first(sources, "when_full")
    if chooser is None:
        return named
    if chooser.kind is RuleKind.TOPIC or _inherits(sources) is not Inherits.WHAT_KEEPS_MORE:
        return chooser
    return named or (chooser if chooser.rule.when_full is WhenFull.REFUSE else None)


def _within_quota(
    sources: Sequence[RuleSource], owner: RuleSource, defaults: TopicRule
) -> tuple[RuleSource | None, RuleSource | None]:
    """Return the rule that chooses for a topic under a pattern's quota, and the account's owner."""
    at = sources.index(owner)
    # Only what holds for all of the pattern's topics may choose for their account.
    common = _first([each for each in sources[at:] if _covers(each, owner)], "when_full")
    is_inherited = common is not None and common is not owner
    if common is not None and is_inherited and owner.rule.inherits is not Inherits.ALL:
        common = common if common.rule.when_full is WhenFull.REFUSE else None
    narrower = _first(sources[:at], "when_full")
    choice = (defaults if common is None else common.rule).when_full
    if narrower is None or narrower.rule.when_full is choice:
        return narrower or common, owner
    return narrower, narrower if _covers(owner, narrower) else None


def _covers(wide: RuleSource, narrow: RuleSource) -> bool:
    are_patterns = wide.kind is narrow.kind is RuleKind.PATTERN
    parse = TopicPattern.parse
    return are_patterns and parse(wide.rule.text).covers(parse(narrow.rule.text))


def pattern_accounts(rules: TopicRules, defaults: TopicRule) -> dict[NamespaceId, TopicSettings]:
    """Return the settings of each account that the topics of a pattern share."""
    found = {}
    for rule in rules.patterns:
        settings = settings_of(rules, defaults, rule.account, rule.text)
        if settings.shared_account == rule.account:
            found[rule.account] = settings
    return found


class RuledTopics:
    """The settings that the store looks up by id for each message, for every topic with a name.

    Args:
        rules: The rules.
        defaults: What applies where no rule does.
        ttls: The times to live of the topics that are configured one by one.
        choices: What those topics do when they are full.

    """

    def __init__(
        self,
        rules: TopicRules,
        defaults: TopicRule,
        ttls: Mapping[NamespaceId, int],
        choices: Mapping[NamespaceId, WhenFull],
    ) -> None:
        self._rules = rules
        self._defaults = defaults
        self._configured = frozenset(ttls)
        self._chosen = frozenset(choices)
        self.ttls = rules.ttls_of({}, defaults.ttl_ms) | dict(ttls)
        self.accounts: dict[NamespaceId, tuple[NamespaceId, int]] = {}
        self.choices = {x.account: x.when_full for x in rules.patterns if x.when_full}
        for account, settings in pattern_accounts(rules, defaults).items():
            if settings.when_full and "when_full" in settings.sources:
                self.choices[account] = settings.when_full
        self.choices.update(choices)
        self.families: dict[NamespaceId, str] = {}
        self.update({topic: rule.text for topic, rule in rules.own.items()})

    def update(self, names: Mapping[NamespaceId, str], gone: Collection[NamespaceId] = ()) -> None:
        """Apply the rules to new names, and forget the topics that the store no longer has."""
        for topic, name in names.items():
            self._note(topic, settings_of(self._rules, self._defaults, topic, name))
            if topic not in self._rules.exempt and (matches := self._rules.matches(name)):
                # With the first part of the name, since one pattern may carry every application.
                application = name.lstrip("/").partition("/")[0]
                self.families[topic] = sys.intern(f"{matches[0].text} {application}")
        for topic in gone:
            if topic not in self._rules.own:
                self._forget(topic)

    def _note(self, topic: NamespaceId, settings: TopicSettings) -> None:
        sources = settings.sources
        # Without an entry a topic would count as unnamed, and get the longest time of any pattern.
        if topic not in self._configured and (self._rules.longest_ttl_ms or "ttl_ms" in sources):
            self.ttls[topic] = settings.ttl_ms
        if "quota_bytes" in sources:
            self.accounts[topic] = settings.shared_account or topic, settings.quota_bytes
        if topic not in self._chosen and settings.when_full and "when_full" in sources:
            self.choices[topic] = settings.when_full

    def _forget(self, topic: NamespaceId) -> None:
        self.families.pop(topic, None)
        self.accounts.pop(topic, None)
        if topic not in self._chosen:
            self.choices.pop(topic, None)
        if topic not in self._configured and topic not in self._rules.exempt:
            self.ttls.pop(topic, None)
