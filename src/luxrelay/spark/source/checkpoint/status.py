"""The keys of a stream's offset that describe its state, and select no message. Pure.

A source written in Python cannot report metrics, but Spark shows its offsets in a query's progress.

    away:<relay>              since when the relay has not answered
    refused:<relay>           the same, if it refuses the token, also for a single topic
    behind                    the lag: rows that wait at the relays
    disputed:<relay>          sequences that it calls deleted, and that another relay never had
    resolved                  with ``waitForResolved``: the time before which rows are delivered
    served:<topic>:<relay>    the relay has had the topic; a date to catch up with (`absence`)
    token:<relay> <name>      0; the relay has listed the topic to a token (`token_topics`)
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

Servers = Mapping[str, Mapping[str, int]]
"""The relays that have had each topic, by its id as hex, each with the topic's date or 0."""


@dataclass(frozen=True, slots=True)
class Status:
    """The state of a stream when it planned a batch."""

    away: Mapping[str, int] = field(default_factory=dict)
    refused: frozenset[str] = frozenset()
    """The relays of ``away`` that refuse the token."""
    behind: int = 0
    resolved_ms: int = 0
    servers: Servers = field(default_factory=dict)
    token_topics: Mapping[str, str] = field(default_factory=dict)
    """A relay for each name."""
    disputed: Mapping[str, int] = field(default_factory=dict)

    @classmethod
    def parse(cls, offset: Mapping[str, int]) -> Status:
        """Return the status in a checked offset."""
        away, refused, servers = dict[str, int](), set[str](), dict[str, dict[str, int]]()
        for key in (x for x in offset if x.startswith(("away:", "refused:", "served:"))):
            kind, _, rest = key.partition(":")
            if kind == "served":
                topic, _, relay = rest.partition(":")
                servers.setdefault(topic, {})[relay] = offset[key]
                continue
            away[rest] = offset[key]
            if kind == "refused":
                refused.add(rest)
        behind, resolved_ms = offset.get("behind", 0), offset.get("resolved", 0)
        pairs = (x.removeprefix("token:").split(" ", 1) for x in offset if x.startswith("token:"))
        topics = {name: relay for relay, name in pairs}
        disputed = {x.partition(":")[2]: y for x, y in offset.items() if x.startswith("disputed:")}
        return cls(away, frozenset(refused), behind, resolved_ms, servers, topics, disputed)

    def entries(self) -> dict[str, int]:
        """Return its part of an offset."""
        numbers = {"behind": self.behind, "resolved": self.resolved_ms}
        keys = {key: number for key, number in numbers.items() if number}
        for relay, since_ms in self.away.items():
            keys[f"{'refused' if relay in self.refused else 'away'}:{relay}"] = since_ms
        keys |= {f"token:{relay} {name}": 0 for name, relay in self.token_topics.items()}
        keys |= {f"disputed:{relay}": count for relay, count in self.disputed.items()}
        for topic, relays in self.servers.items():
            keys |= {f"served:{topic}:{relay}": date_ms for relay, date_ms in relays.items()}
        return keys
