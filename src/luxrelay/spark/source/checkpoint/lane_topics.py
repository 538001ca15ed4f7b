"""The topics of an offset's lanes, where those are kept for less long than others. Pure.

    topic:<topic>:<lanes>   how far the topic's horizon lies back; the start of each lane's id

A lane leaves the offset when its topic's horizon has passed it. By then no relay may be able to
name that topic, as after the loss of a store, and the lane would stay for the longest retention.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from itertools import batched
from typing import Final

DIGITS: Final = 16
"""How many hex digits of a lane's id are kept: too many for a sender to find a signing key that
matches another's lane."""
_PREFIX: Final = "topic:"
_LANES_PER_KEY: Final = 3_000
"""Spark's parser takes keys of up to 50,000 characters."""


@dataclass(frozen=True)
class LaneTopics:
    """Maps the lanes of one position to their topics; ids are hex."""

    _topics: Mapping[str, str] = field(default_factory=dict)
    lags_ms: Mapping[str, int] = field(default_factory=dict)
    """The longest time back to each topic's horizon that one of its relays has stated."""

    @classmethod
    def parse(cls, offset: Mapping[str, int]) -> LaneTopics:
        """Return the lanes' topics that a checked offset has."""
        topics, lags_ms = dict[str, str](), dict[str, int]()
        for key in (each for each in offset if each.startswith(_PREFIX)):
            _, topic, lanes = key.split(":")
            topics |= {lanes[at : at + DIGITS]: topic for at in range(0, len(lanes), DIGITS)}
            lags_ms[topic] = offset[key]
        return cls(topics, lags_ms)

    @cached_property
    def entries(self) -> Mapping[str, int]:
        """Its part of an offset."""
        lanes: dict[str, list[str]] = {}
        for lane, topic in sorted(self._topics.items()):
            lanes.setdefault(topic, []).append(lane)
        return {
            f"{_PREFIX}{topic}:{''.join(some)}": self.lags_ms[topic]
            for topic, own in lanes.items()
            for some in batched(own, _LANES_PER_KEY, strict=False)
        }

    def of(self, lane: str) -> str | None:
        """Return a lane's topic."""
        return self._topics.get(lane[:DIGITS])

    def including(self, topics: Mapping[str, str], lags_ms: Mapping[str, int]) -> LaneTopics:
        """Return a copy with the topics of some lanes, and the lags that relays state for those."""
        new = {lane[:DIGITS]: topic for lane, topic in topics.items() if self.of(lane) != topic}
        longer = {x: y for x, y in lags_ms.items() if y > self.lags_ms.get(x, -1)}
        if not (new or longer):
            return self
        return LaneTopics({**self._topics, **new}, {**self.lags_ms, **longer})

    def without(self, lanes: Iterable[str]) -> LaneTopics:
        """Return a copy without some lanes."""
        if not (gone := {lane[:DIGITS] for lane in lanes if self.of(lane)}):
            return self
        topics = {lane: topic for lane, topic in self._topics.items() if lane not in gone}
        return LaneTopics(topics, {topic: self.lags_ms[topic] for topic in {*topics.values()}})
