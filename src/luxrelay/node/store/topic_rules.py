"""Times to live, quotas and the choice to evict, as they follow from the names of topics.

The store looks them up by id for every message, so a name is matched once, when it is learnt.
A topic whose name is not known may match any rule, and has the longest time to live meanwhile.

Does no I/O.
"""

import json
import sys
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from enum import StrEnum
from functools import cached_property
from hashlib import sha3_256
from typing import Final, NamedTuple

from luxrelay.bus import NamespaceId
from luxrelay.bus import constants as c
from luxrelay.bus.topics.patterns import PatternIndex, TopicPattern
from luxrelay.errors import BusArgumentError

REPLIES: Final = "/replies"
"""The end of the names of reply topics. They evict, since nobody reads an old reply."""


class WhenFull(StrEnum):
    """What happens to a message when its quota or the store is full."""

    EVICT = "evict"
    """The oldest messages of its quota, or of the whole store, are evicted for it."""
    REFUSE = "refuse"
    """It is refused as FULL until others expire."""


def default_choice(name: str) -> WhenFull | None:
    """Return what a topic does by its name alone; None for what the store does."""
    return WhenFull.EVICT if name.endswith(REPLIES) else None


class TopicRule(NamedTuple):
    """The values of a pattern or a prefix; 0 leaves one to the next rule, or to the default."""

    text: str
    ttl_ms: int = 0
    quota_bytes: int = 0
    when_full: WhenFull | None = None
    packs: bool | None = None
    compress: bool | None = None
    keep_latest: bool | None = None

    @property
    def account(self) -> NamespaceId:
        """The account that a pattern's topics share; no topic has this id."""
        return NamespaceId(
            sha3_256(b"pattern\0" + self.text.encode()).digest()[: c.NAMESPACE_BYTES]
        )


@dataclass(frozen=True)
class TopicRules:
    """The rules for the topics that patterns carry. The longest literal beginning counts first."""

    patterns: tuple[TopicRule, ...] = ()
    """The topics of one share its quota."""
    prefixes: tuple[TopicRule, ...] = ()
    """Each topic of one has its quota."""
    exempt: frozenset[NamespaceId] = frozenset()
    """Topics that are configured one by one."""
    shared: frozenset[str] = frozenset()
    """Patterns of a consortium whose quota is not the operator's. Each of their topics has it for
    itself, unless the next rule gives more, so that sharing a topic never lowers its quota."""

    @cached_property
    def _parsed(self) -> list[tuple[TopicPattern, TopicRule]]:
        return [(TopicPattern.parse(rule.text), rule) for rule in self.patterns]

    @cached_property
    def _index(self) -> PatternIndex[int]:
        index: PatternIndex[int] = PatternIndex()
        for number, (pattern, _) in enumerate(self._parsed):
            index.add(pattern, number)
        return index

    @property
    def ttls_ms(self) -> list[int]:
        """The times to live that a topic may get."""
        rules = (*self.patterns, *self.prefixes) if self.patterns else ()
        return [each.ttl_ms for each in rules if each.ttl_ms]

    @cached_property
    def longest_ttl_ms(self) -> int:
        """The longest of them; 0 without one."""
        return max(self.ttls_ms, default=0)

    def resolve(self, topic: NamespaceId, name: str) -> tuple[int, NamespaceId, int]:
        """Return a topic's time to live, its account and that account's quota; 0 for a default."""
        return (0, topic, 0) if topic in self.exempt else self._values(topic, name)

    def matches(self, name: str) -> list[TopicRule]:
        """Return the patterns that match a name, the longest literal beginning first."""
        matched = (self.patterns[each] for each in sorted(self._index.match(name)))
        return sorted(matched, key=lambda rule: -len(rule.text.partition("*")[0]))

    def pattern_of(self, name: str) -> str:
        """Return the pattern that counts first for a name; ``**`` without one."""
        return next((rule.text for rule in self.matches(name)), "**")

    def longest_ttl_ms_of(self, pattern: TopicPattern, default_ms: int) -> int:
        """Return the longest time to live that a name which a pattern matches may get.

        With ``/**`` for a week and ``/logs/**`` for an hour, that of ``/logs/*`` is an hour.
        """
        if not self.longest_ttl_ms:
            return default_ms
        # Each rule that can apply: the length of its beginning, its time, whether it always does.
        own = [(x, y) for x, y in self._parsed if x.overlaps(pattern)]
        rules = [(len(x.beginning), y.ttl_ms, x.covers(pattern)) for x, y in own]
        is_carried = any(always for *_, always in rules)
        rules += [
            (len(x.text), x.ttl_ms, is_carried and pattern.beginning.startswith(x.text))
            for x in self.prefixes
            if pattern.under(x.text)
        ]
        rules = [*(each for each in rules if each[1]), (-1, default_ms, True)]
        least = max(length for length, _, always in rules if always)
        return max(ttl_ms for length, ttl_ms, _ in rules if length >= least)

    def inherited_ttl_ms(self, topic: NamespaceId, name: str, otherwise_ms: int) -> int:
        """Return what a table without a time to live takes from the patterns; 0 for nothing.

        It takes only a longer time than it has otherwise, so that adding the table, for the sake
        of a policy for example, deletes no message.
        """
        ttl_ms = self._values(topic, name)[0] if name else 0
        return ttl_ms if ttl_ms > otherwise_ms else 0

    def _values(self, topic: NamespaceId, name: str) -> tuple[int, NamespaceId, int]:
        matched = [self.patterns[each] for each in sorted(self._index.match(name))]
        if not matched:
            return 0, topic, 0
        rules = [(each.text.partition("*")[0], each, each.account) for each in matched]
        rules += [(each.text, each, topic) for each in self.prefixes if name.startswith(each.text)]
        rules.sort(key=lambda each: -len(each[0]))
        ttl_ms = next((rule.ttl_ms for _, rule, _ in rules if rule.ttl_ms), 0)
        least = 0
        for _, rule, account in rules:
            if rule.text in self.shared and account != topic:
                least = rule.quota_bytes
            elif rule.quota_bytes:
                return ttl_ms, topic if least else account, max(least, rule.quota_bytes)
        return ttl_ms, topic, least

    def ttls_of(self, names: Mapping[NamespaceId, str], default_ms: int) -> dict[NamespaceId, int]:
        """Return the times to live of the named and the exempt topics; nothing is inherited."""
        if not self.ttls_ms:
            return {}
        found = {x: self.resolve(x, name)[0] or default_ms for x, name in names.items()}
        return dict.fromkeys(self.exempt, default_ms) | found

    def encode(self) -> bytes:
        """Return the record from which a later start learns what was in force; empty for none."""
        patterns = [(x.text, x.ttl_ms, x.quota_bytes) for x in self.patterns]
        prefixes = [(x.text, x.ttl_ms, x.quota_bytes) for x in self.prefixes]
        rules = [patterns, prefixes, sorted(each.hex() for each in self.exempt)]
        return json.dumps(rules).encode() if self.ttls_ms else b""

    @classmethod
    def decode(cls, data: bytes) -> TopicRules:
        """Undo `encode`; a damaged record counts as none, which shortens no message's life."""
        try:
            patterns, prefixes, exempt = json.loads(data)
            rules = cls(
                tuple(TopicRule(str(x), int(ttl), int(quota)) for x, ttl, quota in patterns),
                tuple(TopicRule(str(x), int(ttl), int(quota)) for x, ttl, quota in prefixes),
                frozenset(NamespaceId(bytes.fromhex(each)) for each in exempt),
            )
            return rules if rules._index else cls()
        except ValueError, TypeError, BusArgumentError:
            return cls()


class RuledTopics:
    """What the rules give each topic with a known name; updated in place.

    Args:
        rules: The rules.
        ttls: The times to live of the topics that are configured one by one.
        default_ms: That of a named topic to which no rule gives one.
        choices: What the topics that are configured one by one do when they are full.

    """

    def __init__(
        self,
        rules: TopicRules,
        ttls: Mapping[NamespaceId, int],
        default_ms: int,
        choices: Mapping[NamespaceId, WhenFull],
    ) -> None:
        self._rules = rules
        self._default_ms = default_ms
        self._has_values = bool(rules.patterns) and any(
            each.ttl_ms or each.quota_bytes for each in (*rules.patterns, *rules.prefixes)
        )
        self._configured = frozenset(ttls)
        self.ttls = rules.ttls_of({}, default_ms) | dict(ttls)
        self.accounts: dict[NamespaceId, tuple[NamespaceId, int]] = {}
        self._chosen = frozenset(choices)
        self.choices = {x.account: x.when_full for x in rules.patterns if x.when_full}
        self.choices.update(choices)
        self.families: dict[NamespaceId, str] = {}

    def update(self, names: Mapping[NamespaceId, str], gone: Collection[NamespaceId] = ()) -> None:
        """Apply the rules to new names, and forget the topics that the store no longer has."""
        for topic, name in names.items():
            self._classify(topic, name)
        for topic in gone:
            self.families.pop(topic, None)
            if topic not in self._chosen:
                self.choices.pop(topic, None)
        if self._has_values:
            self._apply_values(names, gone)

    def _classify(self, topic: NamespaceId, name: str) -> None:
        matches = [] if topic in self._rules.exempt else self._rules.matches(name)
        if matches:
            # With the first part of the name, since one pattern may carry every application.
            application = name.lstrip("/").partition("/")[0]
            self.families[topic] = sys.intern(f"{matches[0].text} {application}")
        choice = next((x.when_full for x in matches if x.when_full), default_choice(name))
        if choice and topic not in self._chosen:
            self.choices[topic] = choice

    def _apply_values(
        self, names: Mapping[NamespaceId, str], gone: Collection[NamespaceId]
    ) -> None:
        rules, default_ms = self._rules, self._default_ms
        for topic, name in names.items():
            ttl_ms, account, quota_bytes = rules.resolve(topic, name)
            if topic in rules.exempt:  # a table that gives only the id learns the name late
                ttl_ms = rules.inherited_ttl_ms(topic, name, default_ms)
            if rules.longest_ttl_ms and topic not in self._configured:
                self.ttls[topic] = ttl_ms or default_ms
            if quota_bytes:
                self.accounts[topic] = account, quota_bytes
        for topic in gone:
            self.accounts.pop(topic, None)
            if topic not in self._configured and topic not in rules.exempt:
                self.ttls.pop(topic, None)
