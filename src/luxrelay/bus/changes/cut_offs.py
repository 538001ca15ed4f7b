"""`SignedCutOff`: a change's statement that some messages were deleted, and must stay so. Pure.

A deletion and a short retention exclude messages only while they are in force. The change that ends
them therefore says what they had excluded, and the subject's later changes repeat that.

Source: docs/development/peer-formats.md.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from luxrelay.bus.changes.change import TIME_MAX_MS
from luxrelay.bus.topics.patterns import TopicPattern, is_name, looks_like_pattern
from luxrelay.errors import BusArgumentError


def names_of(text: str) -> TopicPattern:
    """Return the names that a topic or a pattern stands for; raises `BusArgumentError`."""
    return TopicPattern.parse(text) if looks_like_pattern(text) else TopicPattern.exactly(text)


@dataclass(frozen=True)
class SignedCutOff:
    """The messages of a topic or a pattern that are dated up to a time."""

    topics: str
    until_ms: int
    with_tables: bool
    """True after a deletion. A retention ends only the messages of the log."""
    spared: tuple[str, ...] = ()
    """The topics and patterns that kept these messages at the time, by settings of their own."""

    @cached_property
    def _parsed(self) -> tuple[TopicPattern, frozenset[str], list[TopicPattern]]:
        patterns = [names_of(each) for each in self.spared if looks_like_pattern(each)]
        return names_of(self.topics), frozenset(self.spared), patterns

    def applies_to(self, name: str) -> bool:
        """Return whether it is about a topic."""
        topics, spared, patterns = self._parsed
        if name in spared or not topics.matches(name):
            return False
        return not any(each.matches(name) for each in patterns)

    def includes(self, other: SignedCutOff) -> bool:
        """Return whether it makes another cut-off of the same topics needless."""
        is_wider = set(self.spared) <= set(other.spared)
        return (
            is_wider and self.until_ms >= other.until_ms and self.with_tables >= other.with_tables
        )

    def to_json(self) -> dict[str, Any]:
        """Return it as a change has it."""
        return {
            "topics": self.topics,
            "untilMs": self.until_ms,
            "withTables": self.with_tables,
            "spared": list(self.spared),
        }

    @classmethod
    def from_json(cls, value: object) -> SignedCutOff:
        """Undo `to_json`; raises `ValueError`."""
        match value:
            case {
                "topics": str(topics),
                "untilMs": int(until_ms),
                "withTables": bool(with_tables),
                "spared": list(spared),
            } if 0 < until_ms < TIME_MAX_MS and all(map(is_name, (topics, *spared))):
                try:
                    for each in topics, *spared:
                        names_of(each)
                except BusArgumentError as error:
                    raise ValueError(error.what) from None
                return cls(topics, until_ms, with_tables, tuple(sorted(set(spared))))
        raise ValueError("expected topics, untilMs, withTables and spared")


def joined(*lists: Iterable[object]) -> list[dict[str, Any]]:
    """Return several lists of cut-offs as one, without the needless ones; raises `ValueError`."""
    by_topics: dict[str, list[SignedCutOff]] = {}
    for new in (SignedCutOff.from_json(each) for some in lists for each in some):
        known = by_topics.setdefault(new.topics, [])
        if not any(each.includes(new) for each in known):
            known[:] = [*(each for each in known if not new.includes(each)), new]
    return [each.to_json() for known in by_topics.values() for each in known]
