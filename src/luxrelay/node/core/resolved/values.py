"""The values of the resolved time. `book.py` has the rule.

A *source* acknowledges messages: a relay of the cluster, or another member of the consortium. Its
*row* is the time before which this relay has all of them. A *mark* carries rows over a link, once a
second; the manual calls it a report.

Times are Unix milliseconds. A period includes its start and excludes its end.

Does no I/O.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from functools import lru_cache
from typing import Any, Final, NamedTuple

from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.bus.constants import LIVE_TOLERANCE_MS, MAX_U64
from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.node.core.resolved.periods import Period, without

HELD_MAX: Final = 64
"""Topics that can each have an earlier time in a row; beyond that, the whole row is set back."""
PASSED_MAX: Final = 8
"""Periods that a row keeps for each held topic."""
AHEAD_MS: Final = 2 * LIVE_TOLERANCE_MS + 1
"""How far a message can be dated ahead: by a client, at a relay whose clock is ahead too."""

_EMPTY: Final[Mapping[Any, Any]] = {}
"""A default that the codec can write as JSON, unlike a `MappingProxyType`."""

parsed: Final = lru_cache(1024)(TopicPattern.parse)


@lru_cache(4096)
def _matches(pattern: str, name: str) -> bool:
    return parsed(pattern).matches(name)


@lru_cache(1024)
def _overlap(pattern: str, other: str) -> bool:
    return parsed(pattern).overlaps(parsed(other))


class MarkSource(NamedTuple):
    """A source of acknowledgements: a relay of the cluster, or all relays of another member."""

    name: str
    """A peer id as text, or the member's name."""
    is_member: bool = False


@dataclass(frozen=True, slots=True, order=True)
class TopicCover:
    """One topic, or without an ``id`` the topics of a pattern."""

    id: NamespaceId = NamespaceId(b"")  # noqa: RUF009  bytes are immutable
    name: str = field(default="", compare=False)
    """Empty if the relay does not know the topic's name."""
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
        """Return whether a topic may be covered; one without a name may match any pattern."""
        return topic == self.id if self.id else not name or _matches(self.pattern, name)

    def overlaps(self, other: TopicCover) -> bool:
        """Return whether the two covers may have a topic in common."""
        if other.id:
            return self.includes(other.id, other.name)
        if self.id:
            return other.includes(self.id, self.name)
        return _overlap(self.pattern, other.pattern)


ANY: Final = TopicCover(pattern="**")


class SourceRow(NamedTuple):
    """A source's messages that are dated before ``time_ms`` are stored, or lie in a loss."""

    time_ms: int
    held: Mapping[TopicCover, int] = _EMPTY
    """Single topics with an earlier time."""
    unknown: bool = False
    """The time cannot advance, because a relay on the way sends no marks."""
    passed: Mapping[TopicCover, tuple[Period, ...]] = _EMPTY
    """Maps a held topic to the later periods that lack nothing. A refused message of 10:00 holds
    its topic at 10:00, and the period from 10:01 to 10:02 can still close."""

    @property
    def floor_ms(self) -> int:
        """The time that holds for all topics."""
        return min(self.held.values()) if self.held else self.time_ms

    def at(self, topics: TopicCover) -> int:
        """Return the time of some topics."""
        if not self.held:
            return self.time_ms
        if topics.id:
            return self.held.get(topics, self.time_ms)
        return min((ms for x, ms in self.held.items() if x.overlaps(topics)), default=self.time_ms)

    def reached(self, topics: TopicCover, since_ms: int) -> int:
        """Return the time until which some topics lack nothing from ``since_ms`` on."""
        if not self.passed:
            return self.at(topics)
        ends = (
            max([ms, *(end for start, end in self.passed.get(x, ()) if start <= since_ms < end)])
            for x, ms in self.held.items()
            if x.overlaps(topics)
        )
        return min(ends, default=self.time_ms)

    def open_periods(self, topic: TopicCover) -> list[Period]:
        """Return the periods in which messages of one topic may still come."""
        return without([(self.at(topic), MAX_U64)], self.passed.get(topic, ()))

    def passing(self, periods: Mapping[TopicCover, Iterable[Period]]) -> SourceRow:
        """Return the row with the latest of these periods as `passed`."""
        passed = {
            topic: tuple(kept[-PASSED_MAX:])
            for topic, ms in self.held.items()
            if (kept := without(periods.get(topic, ()), [(0, ms), (self.time_ms, MAX_U64)]))
        }
        return self._replace(passed=passed)

    def holding(self, holds: Iterable[tuple[TopicCover, int]]) -> SourceRow:
        """Return the row with each topic set back to its time; a pattern sets back all topics."""
        time_ms, held, passed = self.time_ms, {**self.held}, {**self.passed}
        for topics, ms in holds:
            if passed and topics in passed:
                passed[topics] = tuple(without(passed[topics], [(ms, MAX_U64)]))
            if topics.id:
                held[topics] = min(ms, held.get(topics, ms))
            elif ms < time_ms:
                time_ms = ms
        if not held:
            return SourceRow(time_ms, held, self.unknown)
        if len(held) > HELD_MAX:
            time_ms = min(time_ms, sorted(held.values())[HELD_MAX])
        row = SourceRow(time_ms, {k: v for k, v in held.items() if v < time_ms}, self.unknown)
        return row.passing(passed) if passed else row

    def advanced(self, new: SourceRow) -> SourceRow:
        """Return a row that has, for each topic, the later time of the two rows."""
        if not (self.held or new.held) and new.time_ms >= self.time_ms:
            return new
        held = ((x, max(self.at(x), new.at(x))) for x in {*self.held, *new.held})
        row = SourceRow(max(self.time_ms, new.time_ms), unknown=new.unknown).holding(held)
        if not (self.passed or new.passed):
            return row
        return row.passing({x: self.passed.get(x, ()) + new.passed.get(x, ()) for x in row.held})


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
        """Whether a span with this reason is reported as a possible loss."""
        return self not in _NO_LOSS


_NO_LOSS: Final = frozenset({LossReason.UNRECORDED, LossReason.JOINED})


class LostSpan(NamedTuple):
    """A period of some topics in which messages may be missing."""

    topics: TopicCover
    reason: LossReason
    since_ms: int
    until_ms: int
    learned_ms: int = 0
    """When this relay recorded the span, or last widened it."""


class SharingTerms(NamedTuple):
    """What a relay believes that its firm exchanges with one member."""

    ours: tuple[str, ...] = ()
    """The patterns that this firm shares."""
    closed: tuple[str, ...] = ()
    """The limits that leave out that member, or this firm."""
    theirs: tuple[str, ...] | None = None
    """The patterns that the member shares; None until its first mark."""


class Sharing(NamedTuple):
    """One interval in which the same topics crossed between this relay and a member."""

    terms: SharingTerms
    until_ms: int = 0
    """0 while the interval lasts."""
    unstated_ms: int = 0
    """From this time to the interval's end, the member may have kept back messages of the topics
    that stopped crossing. It equals ``until_ms`` if the member states such losses itself."""
    partly: tuple[str, ...] = ()
    """Further patterns, which crossed only at other relays of the cluster or only at times."""


class PeerTerms(NamedTuple):
    """What a relay tells its cluster about one member."""

    terms: SharingTerms
    is_linked: bool = False
    """Whether the relay has ``terms.theirs`` from an open link to the member."""
    is_stated: bool = True
    """Whether the member reports what it has not delivered of a topic that stops crossing."""


class Pause(NamedTuple):
    """An interval in which a source acknowledges nothing, after it has delivered all messages."""

    since_ms: int
    until_ms: int = 0
    """0 while the source is retired."""
    learned_ms: int = 0
    """All earlier messages of the source had arrived here by this time, by this relay's clock."""
    resumed_ms: int = 0
    """The end of the pause before this one, which a row may have yet to pass."""


class PartnerProgress(NamedTuple):
    """How much of this firm's messages one relay of a partner has confirmed."""

    floor_ms: int = 0
    """The partner has the messages that are dated before this time."""
    answered_ms: int = 0
    """The partner has the messages that had arrived at this relay before this time."""
    retired_ms: int = 0
    """When that relay's last mark arrived, if it was retired then."""
    omitted_ms: int = 0
    """Topics stopped crossing after it had left, and it may lack their messages up to this date."""


class MarkCursor(NamedTuple):
    """What a receiver keeps for one sending relay, by that relay's clock; zeros before a mark."""

    marked_ms: int = 0
    """When the table of the last mark was taken; 0 after the last mark of a retired sender."""
    answered_ms: int = 0
    """The receiver has answered every message that had arrived at the sender before this."""


class MarkPosition(NamedTuple):
    """A receiver's answer to a mark: its cursor for the sender, and the times of its rows."""

    cursor: MarkCursor
    floors: Mapping[MarkSource, int]
    """The `SourceRow.floor_ms` of each row that the sender may move."""
    forwards: bool = False
    """Tells a relay of the cluster that the roster leaves out that the receiver passes the answered
    messages on to every member, or reports them as undelivered."""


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
    """The patterns of ``shares`` that a member's row holds for; None for all."""
    members: tuple[str, ...] = ()
    """The names in the sender's roster."""
    heard: tuple[MarkSource, ...] | None = None
    """The sources that the sender knows to have started; None in a mark that was too large."""
    is_retired: bool = False
    """Whether the sender refuses publishers."""
    pauses: Mapping[MarkSource, Pause] = _EMPTY
    """An open pause is stated only once the receiver has answered all messages of its source."""
    terms: SharingTerms | None = None
    """Tells a partner the terms up to which the losses include all that has stopped crossing."""
    cluster_terms: Mapping[str, PeerTerms] | None = None
    """Tells the cluster each member's terms. None on a stream means that they have not changed."""
    undelivered: Mapping[MarkSource, tuple[LostSpan, ...]] = _EMPTY
    """Tells the cluster the recent part of `ResolvedTable.undelivered`."""
    running: Mapping[MarkSource, int] = _EMPTY
    """See `ResolvedTable.running`."""
    records_ms: int = 0
    """Tells the cluster when the sender's records begin."""


class ResolvedTable(NamedTuple):
    """A relay's rows and losses at one moment."""

    own: MarkSource
    since_ms: int
    """When the relay's records begin."""
    taken_ms: int
    whole_ms: int
    """Every message that had arrived before this time has its payload, or lies in a loss."""
    runs: tuple[tuple[int, int], ...]
    """The first and the last `taken_ms` of each run of the relay on this store."""
    rows: Mapping[MarkSource, SourceRow]
    """Including the relay's own row."""
    cursors: Mapping[str, MarkCursor]
    losses: Mapping[MarkSource, tuple[LostSpan, ...]]
    carried: Mapping[TopicCover, int]
    """Maps each topic and pattern to the time since which the relay has carried it; 0 for all the
    time."""
    shared: Mapping[MarkSource, tuple[Sharing, ...]]
    """Each member's intervals, the oldest first. A removed member's stay until they age out."""
    peer_shares: Mapping[str, tuple[str, ...]] = _EMPTY
    """What each peer of the cluster shares."""
    peer_floors: Mapping[MarkSource, Mapping[MarkSource, int]] = _EMPTY
    """The last `MarkPosition.floors` from a relay of each source."""
    unheard: frozenset[MarkSource] = frozenset()
    """The sources that no relay has seen running; they owe nothing if they are removed."""
    pauses: Mapping[MarkSource, Pause] = _EMPTY
    """The last pause of each source, and an endless one for each former relay of the cluster."""
    terms: Mapping[str, PeerTerms] = _EMPTY
    """This relay's terms, by member."""
    peer_terms: Mapping[str, Mapping[str, PeerTerms]] = _EMPTY
    """The terms of each peer of the cluster that has stated them."""
    deliveries: Mapping[str, PartnerProgress] = _EMPTY
    """The progress of each partner's relay, and of each peer that `MarkPosition.forwards`, by peer
    id."""
    undelivered: Mapping[MarkSource, tuple[LostSpan, ...]] = _EMPTY
    """Maps each member to this firm's messages that it lacked when their topics stopped
    crossing."""
    vouches_from_ms: int = 0
    """If this is later than ``since_ms``, a former store of this relay may have had earlier
    messages."""
    settled_ms: int = 0
    """The end of the last interval in ``shared`` from the table's first format. Its loss was
    reported at once, so waiting for the member now would reopen closed periods."""
    headers_only: Mapping[TopicCover, int] = _EMPTY
    """Maps each topic to the time until which the relay has kept only its headers; `MAX_U64` if it
    still does."""
    running: Mapping[MarkSource, int] = _EMPTY
    """A member's time without its relays that have retired or have never started, if it has any.
    It closes no period, but shows that the member is not silent. It is not saved."""

    def is_retired(self, source: MarkSource) -> bool:
        """Return whether a source has delivered all its messages, and acknowledges no more."""
        return source in self.pauses and not self.pauses[source].until_ms

    def owes_nothing(self, source: MarkSource) -> bool:
        """Return whether a source has no messages to deliver, as far as this relay knows."""
        return self.is_retired(source) or source in self.unheard

    def joined_ms(self, source: MarkSource) -> int:
        """Return the time at which a source's row began."""
        joined = (x for x in self.losses.get(source, ()) if x.reason is LossReason.JOINED)
        return max([self.since_ms, *(x.until_ms for x in joined if x.topics == ANY)])

    def reset(self, marked_ms: int) -> list[LostSpan]:
        """Return what is lost if a peer has a mark that this store has not made.

        The store was wiped, repaired or restored then, and may lack what the relay acknowledged
        between the runs before and after that mark.
        """
        if not marked_ms:
            return []
        for first, last in reversed(self.runs):
            if first <= marked_ms <= last:
                return []
        before = max((last for _, last in self.runs if last < marked_ms), default=0)
        after = min((first for first, _ in self.runs if first > marked_ms), default=self.taken_ms)
        return [reset_between(before, after)]


def reset_between(before_ms: int, after_ms: int) -> LostSpan:
    """Return the loss of what a relay may have acknowledged between two readings of its clock."""
    since_ms = max(0, before_ms - LIVE_TOLERANCE_MS)
    return LostSpan(ANY, LossReason.RESET, since_ms, after_ms + LIVE_TOLERANCE_MS + 1)
