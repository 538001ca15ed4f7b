"""The values of the resolved time; no I/O. `book.py` has the rule.

Times are Unix milliseconds. A period includes its start and excludes its end.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from functools import lru_cache
from typing import Final, NamedTuple

from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.bus._patterns import TopicPattern
from luxrelay.bus.constants import LIVE_TOLERANCE_MS

HELD_MAX: Final = 64
"""Topics that a row holds back one by one; further ones hold back the whole row."""

parsed: Final = lru_cache(1024)(TopicPattern.parse)


class MarkSource(NamedTuple):
    """Who acknowledges messages: a relay of the cluster, or all relays of another member."""

    name: str
    """A peer id as text, or the member's name."""
    is_member: bool = False


@dataclass(frozen=True, slots=True, order=True)
class TopicCover:
    """One topic, or without an ``id`` the topics of a pattern."""

    id: NamespaceId = NamespaceId(b"")  # noqa: RUF009  bytes are immutable
    name: str = field(default="", compare=False)
    """Empty if the relay does not know it."""
    pattern: str = ""

    @classmethod
    def named(cls, name: str) -> TopicCover:
        """Return the topic of a name."""
        return cls(topic_namespace(name), name)

    @classmethod
    def matching(cls, pattern: TopicPattern) -> TopicCover:
        """Return the topics of a pattern, which is one topic if it has no wildcard."""
        is_name = all(isinstance(each, str) for each in pattern.parts)
        return cls.named(pattern.text) if is_name else cls(pattern=pattern.text)

    def includes(self, topic: NamespaceId, name: str) -> bool:
        """Return whether a topic may be one of them; one without a name may match any pattern."""
        return topic == self.id if self.id else not name or parsed(self.pattern).matches(name)

    def overlaps(self, other: TopicCover) -> bool:
        """Return whether they may have a topic in common."""
        if other.id:
            return self.includes(other.id, other.name)
        if self.id:
            return other.includes(self.id, self.name)
        return parsed(self.pattern).overlaps(parsed(other.pattern))


ANY: Final = TopicCover(pattern="**")


@dataclass(frozen=True, slots=True)
class SourceRow:
    """A source's messages that are dated before this have been stored, or lie in a loss."""

    time_ms: int
    held: Mapping[TopicCover, int] = field(default_factory=dict)
    """Single topics with an earlier time."""
    unknown: bool = False
    """The time cannot advance, because a relay on the way sends no marks."""

    @property
    def floor_ms(self) -> int:
        """The time that holds for all topics."""
        return min(self.held.values(), default=self.time_ms)

    def at(self, topics: TopicCover) -> int:
        """Return the time of some topics."""
        if topics.id:
            return self.held.get(topics, self.time_ms)
        return min((ms for x, ms in self.held.items() if x.overlaps(topics)), default=self.time_ms)

    def holding(self, holds: Iterable[tuple[TopicCover, int]]) -> SourceRow:
        """Return it with these topics at these times at most; a pattern holds back all topics."""
        time_ms, held = self.time_ms, dict(self.held)
        for topics, ms in holds:
            if topics.id:
                held[topics] = min(ms, held.get(topics, ms))
            else:
                time_ms = min(time_ms, ms)
        if len(held) > HELD_MAX:
            time_ms = min(time_ms, sorted(held.values())[HELD_MAX])
        return SourceRow(time_ms, {k: v for k, v in held.items() if v < time_ms}, self.unknown)

    def advanced(self, new: SourceRow) -> SourceRow:
        """Return the later time of each topic."""
        if not (self.held or new.held) and new.time_ms >= self.time_ms:
            return new
        held = ((x, max(self.at(x), new.at(x))) for x in {*self.held, *new.held})
        return SourceRow(max(self.time_ms, new.time_ms), unknown=new.unknown).holding(held)


class LossReason(StrEnum):
    """Why a row has passed a period without its messages."""

    DELETED = "deleted"
    REFUSED = "refused"
    PAYLOAD = "payload"
    RESET = "reset"
    REMOVED = "removed"
    SILENT = "silent"
    UNRECORDED = "unrecorded"
    """No loss, but unknown: a relay on the way kept no records then."""
    JOINED = "joined"
    """No loss: the source did not belong to the cluster or the consortium yet."""

    @property
    def is_loss(self) -> bool:
        """Whether readers get it as a possible loss."""
        return self not in {LossReason.UNRECORDED, LossReason.JOINED}


class LostSpan(NamedTuple):
    """A period of some topics in which messages may be missing."""

    topics: TopicCover
    reason: LossReason
    since_ms: int
    until_ms: int
    learned_ms: int = 0
    """When this relay recorded it, or last widened it."""


class Sharing(NamedTuple):
    """The patterns that cross with one member, for as long as they stay the same."""

    ours: tuple[str, ...] = ()
    closed: tuple[str, ...] = ()
    """The limits that leave out that member, or this firm."""
    theirs: tuple[str, ...] | None = None
    """None until its first mark."""
    until_ms: int = 0
    """0 while it lasts."""
    row_ms: int = 0
    """How far the member's row had come by then."""


class MarkCursor(NamedTuple):
    """What a receiver keeps for one sending relay, by that relay's clock; zeros before a mark."""

    marked_ms: int = 0
    """When the table of the last mark was taken."""
    answered_ms: int = 0
    """The receiver has answered every message that had arrived at the sender before this."""


class MarkPosition(NamedTuple):
    """What a receiver has of a sender."""

    cursor: MarkCursor
    floors: Mapping[MarkSource, int]
    """The `SourceRow.floor_ms` of each row that the sender may move."""


class Mark(NamedTuple):
    """A sender's statement of what the receiver has answered."""

    cursor: MarkCursor
    rows: Mapping[MarkSource, SourceRow]
    losses: Mapping[MarkSource, tuple[LostSpan, ...]]
    yours_ms: int = 0
    """The `MarkCursor.marked_ms` that the sender keeps for the receiver."""
    behind: bool = False
    """Whether a backlog or a comparison is under way."""
    shares: tuple[str, ...] | None = None
    """The patterns that the sender's firm exchanges with this partner; in a cluster, its own."""
    passes: tuple[str, ...] | None = None
    """Those of ``shares`` that a member's row holds for; None for all."""
    members: tuple[str, ...] = ()
    """The names in the sender's roster."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ResolvedTable:
    """A relay's rows and losses at one moment."""

    own: MarkSource
    since_ms: int
    """When its records begin."""
    taken_ms: int
    whole_ms: int
    """Every message that had arrived before this is whole, or lies in a loss."""
    runs: tuple[tuple[int, int], ...]
    """The first and the last `taken_ms` of each run of the relay on this store."""
    rows: Mapping[MarkSource, SourceRow]
    """With the relay's own."""
    cursors: Mapping[str, MarkCursor]
    losses: Mapping[MarkSource, tuple[LostSpan, ...]]
    carried: Mapping[TopicCover, int]
    """Since when the relay has carried each topic and pattern; 0 for all the time."""
    shared: Mapping[MarkSource, tuple[Sharing, ...]]
    """For each member, the oldest first; it outlasts a removal while the member has losses."""
    peer_shares: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """What each peer of the cluster shares."""
    peer_floors: Mapping[MarkSource, Mapping[MarkSource, int]] = field(default_factory=dict)
    """The last `MarkPosition.floors` from a relay of each source."""

    def reset(self, marked_ms: int) -> list[LostSpan]:
        """Return what is lost if a peer has a mark that this store has not made.

        The store was wiped, repaired or restored then, and may lack what the relay acknowledged
        between the runs before and after that mark.
        """
        if not marked_ms or any(first <= marked_ms <= last for first, last in self.runs):
            return []
        before = max((last for _, last in self.runs if last < marked_ms), default=0)
        after = min((first for first, _ in self.runs if first > marked_ms), default=self.taken_ms)
        return [reset_between(before, after)]


def reset_between(before_ms: int, after_ms: int) -> LostSpan:
    """Return the loss of what a relay may have acknowledged between two readings of its clock."""
    since_ms = max(0, before_ms - LIVE_TOLERANCE_MS)
    return LostSpan(ANY, LossReason.RESET, since_ms, after_ms + LIVE_TOLERANCE_MS + 1)
