"""The rules that give topics their settings: a topic's own, and those of patterns and prefixes.

`luxrelay.node.store.topic_settings` combines them. A topic whose name is not known may match any
rule, and has the longest time to live meanwhile.

Does no I/O.
"""

import json
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum, StrEnum, auto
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


class Inherits(Enum):
    """What a topic or a pattern with a rule of its own takes from the patterns that match it."""

    WHAT_KEEPS_MORE = auto()
    """A table of a file takes no quota, no shorter time to live and no eviction, so that adding
    one, for the sake of a policy for example, deletes no message."""
    ALL_BUT_QUOTA = auto()
    """The changes of 0.9.0 gave a topic its own account, and an upgrade must not evict from it."""
    ALL = auto()


class TopicRule(NamedTuple):
    """The values of a topic, a pattern or a prefix; 0 or None leaves one to the next rule."""

    text: str
    ttl_ms: int = 0
    quota_bytes: int = 0
    when_full: WhenFull | None = None
    packs: bool | None = None
    compress: bool | None = None
    keep_latest: bool | None = None
    queue_groups: tuple[str, ...] = ()
    inherits: Inherits = Inherits.WHAT_KEEPS_MORE
    shortened_ms: int = 0
    """The date of the change that has set ``ttl_ms``, if it has deleted messages."""

    @property
    def account(self) -> NamespaceId:
        """The account that a pattern's topics share; no topic has this id."""
        return NamespaceId(
            sha3_256(b"pattern\0" + self.text.encode()).digest()[: c.NAMESPACE_BYTES]
        )


class RuleKind(StrEnum):
    """What a rule is about."""

    TOPIC = "topic"
    PATTERN = "pattern"
    PREFIX = "prefix"
    JOBS = "jobs of"
    """The topic whose dead letters these are."""
    NAME = "default"
    """What follows from a topic's name, or from its being a queue."""


class RuleSource(NamedTuple):
    """A rule that applies to a topic."""

    kind: RuleKind
    rule: TopicRule


@dataclass(frozen=True)
class TopicRules:
    """All rules of a relay. The longest literal beginning counts first."""

    patterns: tuple[TopicRule, ...] = ()
    """The topics of one share its quota."""
    prefixes: tuple[TopicRule, ...] = ()
    """Each topic of one has its quota."""
    exempt: frozenset[NamespaceId] = frozenset()
    """Topics that are configured one by one, if there are patterns."""
    shared: frozenset[str] = frozenset()
    """Patterns of a consortium whose quota is not the operator's. Each of their topics has it for
    itself, unless the next rule gives more, so that sharing a topic never lowers its quota."""
    own: Mapping[NamespaceId, TopicRule] = field(default_factory=dict)
    """The rules of the topics that are configured one by one, with their names as the text."""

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
        """The longest time to live in `ttls_ms`; 0 without one."""
        return max(self.ttls_ms, default=0)

    def sources(self, topic: NamespaceId, name: str) -> tuple[RuleSource, ...]:
        """Return a topic's rules in the order in which they count; none if no rule carries it."""
        own = self.own.get(topic, TopicRule(name) if topic in self.exempt else None)
        patterns = self.matches(name) if name else []
        if own is None and "*" in name:
            # The name stands for all topics of a pattern, and ``*`` matches only some of ``**``.
            with suppress(BusArgumentError):
                wide = TopicPattern.parse(name)
                patterns = [x for x in patterns if TopicPattern.parse(x.text).covers(wide)]
        if own is None and not patterns:
            return ()
        wider = [RuleSource(RuleKind.PATTERN, each) for each in patterns]
        if prefixes := [x for x in self.prefixes if name.startswith(x.text)]:
            wider += (RuleSource(RuleKind.PREFIX, each) for each in prefixes)
            wider.sort(key=lambda each: -len(each.rule.text.partition("*")[0]))
        return tuple(wider) if own is None else (RuleSource(RuleKind.TOPIC, own), *wider)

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

    def ttls_of(self, names: Mapping[NamespaceId, str], default_ms: int) -> dict[NamespaceId, int]:
        """Return the times to live that follow from `encode` alone, for named and exempt topics."""
        if not self.ttls_ms:
            return {}
        found = dict.fromkeys(self.exempt, default_ms)
        for topic in names.keys() - self.exempt:
            ttls_ms = (each.rule.ttl_ms for each in self.sources(topic, names[topic]))
            found[topic] = next(filter(None, ttls_ms), default_ms)
        return found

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
