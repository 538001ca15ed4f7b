"""What a relay lists of its topics."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from luxrelay.base.parsing.wire import from_hex, to_hex
from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.bus.constants import NAMESPACE_BYTES

CHANGED_TOPICS_MAX: Final = 64
"""Topics in one question for `ChangedLanes`."""
WATCHED_TOPICS_MAX: Final = 256
"""Topics of one stream of heads."""

_BOUNDS: Final = ("ttlMs", "quotaBytes", "usedBytes")


@dataclass(frozen=True, slots=True)
class TopicInfo:
    """A topic whose name a relay knows, with what that relay stores of it."""

    name: str
    """Text that a publisher chose; escape it before you show it."""
    messages: int = 0
    """Stored messages; each record of a pack is one."""
    size_bytes: int = 0
    """The size of its messages in the store, indexes included."""
    lanes: int = 0
    """Lanes with stored messages; each sender has one."""
    last_timestamp: int = 0
    """The timestamp of the newest message, Unix milliseconds; 0 if there was none."""
    ttl_ms: int = field(default=0, compare=False)
    """How long the relay keeps its messages; 0 if it does not say, as to a limited token."""
    quota_bytes: int = field(default=0, compare=False)
    """Its quota, which it may share with the other topics of a pattern; 0 likewise."""
    used_bytes: int = field(default=0, compare=False)
    """What counts against that quota."""

    @property
    def namespace_id(self) -> NamespaceId:
        """The hash of the name."""
        return topic_namespace(self.name)

    def to_json(self) -> dict[str, Any]:
        """Return it as ``GET /v1/topics`` lists it."""
        bounds = self.ttl_ms, self.quota_bytes, self.used_bytes
        return {
            "topic": self.name,
            "namespaceId": to_hex(self.namespace_id),
            "messages": self.messages,
            "sizeBytes": self.size_bytes,
            "lanes": self.lanes,
            "lastTimestamp": self.last_timestamp,
            **(dict(zip(_BOUNDS, bounds, strict=True)) if self.ttl_ms else {}),
        }

    @classmethod
    def of(cls, value: Mapping[str, Any]) -> TopicInfo:
        """Parse a JSON object; a malformed one raises the built-in error that it causes."""
        numbers = (int(value[x]) for x in ("messages", "sizeBytes", "lanes", "lastTimestamp"))
        bounds = (int(value.get(each, 0)) for each in _BOUNDS)
        return cls(value["topic"].encode().decode(), *numbers, *bounds)


class TopicPage(NamedTuple):
    """A page of topics in the order in which a relay learnt their names."""

    topics: Sequence[TopicInfo]
    next_cursor: bytes
    """After the last page it asks for the names that are learnt later."""
    has_more: bool
    unnamed: int = 0
    """Topics that have messages and no known name; 0 unless counts were asked for."""


class ReportedHead(NamedTuple):
    """The latest message that a relay says it has of a lane."""

    lane: NamespaceId
    parent: NamespaceId
    seq: int
    timestamp: int

    def to_json(self) -> dict[str, Any]:
        """Return it with the names of a head's members."""
        return {
            "namespaceId": to_hex(self.lane),
            "parentId": to_hex(self.parent),
            "latestSeq": self.seq,
            "latestTimestamp": self.timestamp,
        }

    @classmethod
    def of(cls, said: Mapping[str, Any]) -> ReportedHead:
        """Read what `to_json` returns; raises what a wrong form raises."""
        lane, parent = (from_hex(said[x], NAMESPACE_BYTES) for x in ("namespaceId", "parentId"))
        seq, time_ms = int(said["latestSeq"]), int(said["latestTimestamp"])
        return cls(NamespaceId(lane), NamespaceId(parent), seq, time_ms)


class ChangedLanes(NamedTuple):
    """The lanes of some topics that have changed at one relay."""

    lanes: Mapping[NamespaceId, tuple[int, int]]
    """The latest sequence of each and its timestamp, the newest change first."""
    cursor: str
    """The cursor for the next request to that relay."""
    complete: bool
    """They are all since the cursor of the question."""

    def to_json(self) -> dict[str, Any]:
        """Return the answer of ``GET /v1/changes``."""
        lanes = [
            {"namespaceId": to_hex(x), "latestSeq": seq, "latestTimestamp": time_ms}
            for x, (seq, time_ms) in self.lanes.items()
        ]
        return {"lanes": lanes, "nextCursor": self.cursor, "complete": self.complete}

    @classmethod
    def of(cls, said: Mapping[str, Any]) -> ChangedLanes:
        """Read what `to_json` returns; raises what a wrong form raises."""
        lanes = {
            NamespaceId(from_hex(each["namespaceId"], NAMESPACE_BYTES)): (
                int(each["latestSeq"]),
                int(each["latestTimestamp"]),
            )
            for each in said["lanes"]
        }
        return cls(lanes, str(said["nextCursor"]), said["complete"] is True)
