"""`OwedMessages`: what one peer has not answered; no I/O.

A link has several queues, which overtake each other, so a mark cannot travel behind the messages.
Every message is listed here as well. Only an answer, a loss or a comparison takes it off the list,
so a case that the link forgets stalls the mark and loses nothing.

A comparison cannot find what was deleted before it ran. It ends with the store's record of
deletions: what had arrived since the peer's last answer, and is gone, is a possible loss.
"""

import threading
from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import chain, islice
from types import MappingProxyType
from typing import Final, NamedTuple, Protocol

from luxrelay.bus import NamespaceId
from luxrelay.bus.constants import LIVE_TOLERANCE_MS, MAX_U64
from luxrelay.node.core.resolved.periods import Period
from luxrelay.node.core.resolved.spans import merged
from luxrelay.node.core.resolved.values import (
    AHEAD_MS,
    ANY,
    HELD_MAX,
    PASSED_MAX,
    LossReason,
    LostSpan,
    MarkCursor,
    MarkPosition,
    TopicCover,
)
from luxrelay.node.store.routes import AcceptedBy

BEHIND_MS: Final = 3000
"""A link is behind while a message has waited this long, or since before its stream."""
COMPARED_TOPICS_MAX: Final = 64
"""Topics that can each wait for a comparison; beyond that, all topics wait."""
_LAG_SAMPLE: Final = 64
_NAMES_MIN: Final = 1024
_FOREIGN_LOSSES_MAX: Final = 4096
DEFER_MS: Final = 15_000
"""Long enough for the marks of the cluster's other relays to reach a partner."""


class DatedMessage(Protocol):
    """A hashable message with a topic, a lane and a timestamp."""

    @property
    def parent(self) -> NamespaceId:
        """The message's topic."""

    @property
    def lane(self) -> NamespaceId:
        """The sender's lane in that topic."""

    @property
    def timestamp(self) -> int:
        """The signed date."""


class Debt(NamedTuple):
    """A summary of the unanswered messages of one `AcceptedBy`."""

    holds: Mapping[TopicCover, int]
    """The oldest date in each topic."""
    queued_ms: int
    """When the first owed message was queued; 0 if that is not known."""
    losses: tuple[LostSpan, ...]
    behind: bool
    periods: Mapping[TopicCover, Sequence[Period]] = MappingProxyType({})
    """Maps a topic with messages that the peer has refused for now to all dates that are owed."""


class _Part:
    """The messages of one `AcceptedBy`."""

    def __init__(self) -> None:
        self.queued: OrderedDict[DatedMessage, int] = OrderedDict()
        """Each message with the time of its commit."""
        self.waiting: set[DatedMessage] = set()
        """Refused for the moment, or completed by a payload; they may have arrived at any time."""
        self.to_compare: dict[TopicCover, int] = {}
        self.comparing: dict[TopicCover, int] = {}
        self.losses: tuple[LostSpan, ...] = ()


class OwedMessages:
    """Lists the messages that one peer has not answered yet.

    It is thread-safe. A new list begins with a pending comparison of all messages.
    """

    def __init__(self, name_of: Callable[[NamespaceId], str]) -> None:
        self._name_of = name_of
        self._lock = threading.Lock()
        self._parts = {by: _Part() for by in AcceptedBy}
        self._found: dict[DatedMessage, AcceptedBy] = {}
        self._packs: dict[DatedMessage, int] = {}
        """The records of the owed packs. One that only a comparison has found counts as one."""
        self.position = MarkPosition(MarkCursor(), {})
        """The peer's last answer to a mark; it has no floors if the peer takes no marks."""
        self.divisions: Sequence[str] = ()
        """The shared and the limited patterns; see `merged`."""
        self._opened_ms = 0
        self._deferral: tuple[int, int] | None = None
        """The date at which marks are held before a loss, and since when."""
        self._names: dict[NamespaceId, str] = {}
        """The relay may forget a topic's name while its messages are owed."""
        self._names_max = _NAMES_MIN
        self._foreign: dict[DatedMessage, LossReason] = {}
        """The latest lost messages of other firms, which may turn out to be this firm's."""
        self.compare(0)

    def _topic(self, topic: NamespaceId) -> TopicCover:
        return TopicCover(topic, self._names.get(topic) or self._name_of(topic))

    def _remember_names(self, messages: Iterable[DatedMessage]) -> None:
        for topic in {each.parent for each in messages}:
            self._names[topic] = self._name_of(topic) or self._names.get(topic, "")
        if len(self._names) > self._names_max:
            lists = (chain(part.queued, part.waiting) for part in self._parts.values())
            owed = {each.parent for each in chain(self._found, self._foreign, *lists)}
            self._names = {topic: name for topic, name in self._names.items() if topic in owed}
            self._names_max = 2 * len(self._names) + _NAMES_MIN

    def owe(self, messages: Sequence[DatedMessage], by: AcceptedBy, at_ms: int) -> None:
        """List the messages of a commit, before the link queues them."""
        with self._lock:
            self._parts[by].queued.update(dict.fromkeys(messages, at_ms))
            self._remember_names(messages)

    def note_packs(self, records: Mapping[DatedMessage, int]) -> None:
        """Take the sizes of packs that are about to be owed."""
        with self._lock:
            self._packs.update(records)

    def owe_again(self, messages: Sequence[DatedMessage], by: AcceptedBy) -> None:
        """List messages of earlier commits."""
        with self._lock:
            self._parts[by].waiting.update(messages)
            self._remember_names(messages)

    def reclaim(self, is_own: Callable[[NamespaceId], bool]) -> None:
        """Count messages as this firm's if their lane has turned out to be its own.

        For example, a partner passes on a message of this firm before the peer that accepted it.
        """
        theirs, ours = self._parts[AcceptedBy.PARTNER], self._parts[AcceptedBy.CLUSTER]
        with self._lock:
            listed = [*theirs.queued, *theirs.waiting, *self._foreign]
            lanes, spans = set(filter(is_own, {each.lane for each in listed})), []
            for each in (x for x in listed if x.lane in lanes) if lanes else ():
                if (reason := self._foreign.pop(each, None)) is not None:
                    period = each.timestamp, each.timestamp + 1
                    spans.append(LostSpan(self._topic(each.parent), reason, *period))
                elif each in theirs.queued:
                    ours.queued[each] = theirs.queued.pop(each)
                elif each in theirs.waiting:
                    theirs.waiting.remove(each)
                    ours.waiting.add(each)
            self._add_losses(AcceptedBy.CLUSTER, spans)

    # Answers.

    def settle(self, messages: Iterable[DatedMessage]) -> None:
        """Remove messages that the peer has, or is not meant to get."""
        answered = set(messages)
        with self._lock:
            for each in answered if self._found else ():
                self._found.pop(each, None)
            for each in answered if self._packs else ():
                self._packs.pop(each, None)
            for part in self._parts.values():
                for each in answered if part.queued else ():
                    part.queued.pop(each, None)
                part.waiting -= answered

    def postpone(self, message: DatedMessage) -> None:
        """Keep a message that the peer has refused for the moment."""
        with self._lock:
            if (by := self._remove(message)) is not None:
                self._parts[by].waiting.add(message)

    def lose(self, messages: Iterable[DatedMessage], reason: LossReason) -> None:
        """Turn messages that the peer will never get into losses."""
        dates: dict[AcceptedBy, dict[NamespaceId, list[int]]] = {}
        with self._lock:
            for each in messages:
                self._packs.pop(each, None)
                if (by := self._remove(each)) is not None:
                    dates.setdefault(by, {}).setdefault(each.parent, []).append(each.timestamp)
                    if by is AcceptedBy.PARTNER:
                        self._foreign[each] = reason
            if len(self._foreign) > 2 * _FOREIGN_LOSSES_MAX:
                self._foreign = dict(list(self._foreign.items())[-_FOREIGN_LOSSES_MAX:])
            for by, topics in dates.items():
                periods = ((self._topic(k), min(x), max(x) + 1) for k, x in topics.items())
                self._add_losses(by, (LostSpan(x, reason, low, end) for x, low, end in periods))

    def report(self, spans: Sequence[LostSpan]) -> None:
        """Add losses of this relay's own messages."""
        if spans:
            with self._lock:
                self._add_losses(AcceptedBy.SELF, spans)

    def _add_losses(self, by: AcceptedBy, spans: Iterable[LostSpan]) -> None:
        self._parts[by].losses = merged([*self._parts[by].losses, *spans], self.divisions)

    def _remove(self, message: DatedMessage) -> AcceptedBy | None:
        found = [self._found.pop(message)] if message in self._found else []
        for by, part in self._parts.items():
            if part.queued.pop(message, None) is not None or message in part.waiting:
                part.waiting.discard(message)
                found.append(by)
        return min(found, default=None)

    # Comparisons.

    def compare(self, from_ms: int) -> None:
        """Owe a comparison of all messages from a date on."""
        with self._lock:
            _lower(self._parts[AcceptedBy.SELF].to_compare, ANY, from_ms)

    def leave_to_comparison(self, message: DatedMessage) -> None:
        """Replace a message that the link no longer queues by a comparison of its topic."""
        with self._lock:
            self._packs.pop(message, None)
            if (by := self._remove(message)) is not None:
                dates, topic = self._parts[by].to_compare, self._topic(message.parent)
                fits = topic in dates or len(dates) < COMPARED_TOPICS_MAX
                _lower(dates, topic if fits else ANY, message.timestamp)

    def begin_comparison(self) -> None:
        """Note that a comparison begins, which covers all that was left to one so far."""
        with self._lock:
            for part in self._parts.values():
                while part.to_compare:
                    _lower(part.comparing, *part.to_compare.popitem())

    @property
    def is_comparing(self) -> bool:
        """Whether a comparison has begun and not ended."""
        return any(part.comparing for part in self._parts.values())

    def found(self, arrivals: Iterable[tuple[DatedMessage, AcceptedBy, int]]) -> None:
        """List the messages that a comparison offers next, each with the time of its arrival."""
        # The peer has answered the messages that arrived before its cursor. If it refuses one of
        # those now, it has deleted it since, which is no loss.
        since_ms = self.position.cursor.answered_ms
        with self._lock:
            self._found = {each: by for each, by, at_ms in arrivals if at_ms >= since_ms}
            self._remember_names(self._found)

    def end_comparison(self, deleted: Iterable[tuple[TopicCover, AcceptedBy, int]]) -> None:
        """End a comparison; ``deleted`` has the newest dates of what it could not find."""
        spans: dict[AcceptedBy, list[LostSpan]] = {}
        with self._lock:
            compared = [(by, *x) for by, y in self._parts.items() for x in y.comparing.items()]
            for topics, deleted_by, newest_ms in deleted:
                for by, sought, from_ms in compared:
                    if sought.overlaps(topics):
                        lost = sought if sought.id else topics
                        span = LostSpan(lost, LossReason.DELETED, from_ms, newest_ms + 1)
                        spans.setdefault(max(by, deleted_by), []).append(span)
            for by, part in self._parts.items():
                self._add_losses(by, spans.get(by, ()))
                part.comparing = {}
            self._found = {}

    # Marks.

    def opened(self, now_ms: int) -> None:
        """Note that a stream begins; the link is behind until all queued messages are answered."""
        self._opened_ms = now_ms

    def moved(self, position: MarkPosition, now_ms: int) -> None:
        """Record the peer's position, and forget the losses that all its rows have passed."""
        if position.cursor.answered_ms > now_ms:  # this relay's clock was set back
            position = position._replace(cursor=position.cursor._replace(answered_ms=0))
        floor_ms = min(position.floors.values(), default=0)
        with self._lock:
            self.position = position
            if self._foreign:
                self._foreign = {k: v for k, v in self._foreign.items() if k.timestamp >= floor_ms}
            self._opened_ms = min(self._opened_ms, now_ms)
            for part in self._parts.values():
                if part.losses:
                    part.losses = tuple(each for each in part.losses if each.until_ms > floor_ms)

    def defers(self, spans: Sequence[LostSpan], now_ms: int) -> bool:
        """Return whether marks are held before some losses, which another relay may not have.

        The wait begins again each time that the peer's row passes the first of them.
        """
        if not spans:
            self._deferral = None
            return False
        floor_ms = min(self.position.floors.values(), default=0)
        if self._deferral is None or floor_ms > self._deferral[0]:
            self._deferral = max(floor_ms, min(each.since_ms for each in spans)), now_ms
        # No other relay's mark can pass a loss that is still within the clients' tolerance.
        began_ms = min(max(self._deferral), self._deferral[1] + AHEAD_MS)
        return self._deferral[1] <= now_ms < began_ms + LIVE_TOLERANCE_MS + DEFER_MS

    def debts(self, before_ms: int, now_ms: int) -> dict[AcceptedBy, Debt]:
        """Return what is owed; only messages dated before ``before_ms`` hold their topics back."""
        with self._lock:
            return {by: self._debt(part, before_ms, now_ms) for by, part in self._parts.items()}

    def _debt(self, part: _Part, before_ms: int, now_ms: int) -> Debt:
        if not (part.queued or part.waiting or part.to_compare or part.comparing):
            return Debt({}, now_ms, part.losses, behind=False)
        dates: dict[NamespaceId, int] = {}
        for each in [x for x in chain(part.queued, part.waiting) if x.timestamp < before_ms]:
            if each.timestamp < dates.get(each.parent, before_ms):
                dates[each.parent] = each.timestamp
        holds = {self._topic(topic): ms for topic, ms in dates.items()}
        compared = [*part.to_compare.items(), *part.comparing.items()]
        for topics, from_ms in compared:
            _lower(holds, topics, from_ms)
        queued_ms = min(part.queued.values(), default=now_ms)
        has_waited = queued_ms < max(now_ms - BEHIND_MS, self._opened_ms)
        # A topic that the peer keeps refusing is held, and says nothing of the other topics.
        refused = {each.parent for each in part.waiting} if compared else ()
        behind = any(x.id not in refused for x, _ in compared) or bool(part.queued and has_waited)
        periods = self._owed_periods(part, compared) if part.waiting else {}
        queued_ms = 0 if compared or part.waiting else queued_ms
        return Debt(holds, queued_ms, part.losses, behind, periods)

    def _owed_periods(
        self, part: _Part, compared: Sequence[tuple[TopicCover, int]]
    ) -> dict[TopicCover, list[Period]]:
        dates: dict[NamespaceId, list[int]] = {}
        for each in part.waiting:
            dates.setdefault(each.parent, []).append(each.timestamp)
        for each in (x for x in part.queued if x.parent in dates):
            dates[each.parent].append(each.timestamp)
        found = {}
        for parent, times in sorted(dates.items())[:HELD_MAX]:
            topic, is_few = self._topic(parent), len(times) < PASSED_MAX
            periods = [(x, x + 1) for x in times] if is_few else [(min(times), max(times) + 1)]
            found[topic] = periods + [(ms, MAX_U64) for x, ms in compared if x.overlaps(topic)]
        return found

    def lag(self, now_ms: int) -> tuple[int, int | None]:
        """Return how many records are owed, and about the date of the oldest.

        What the peer gets from another relay counts only once it has waited.
        """
        with self._lock:
            lists: list[Mapping[DatedMessage, int] | set[DatedMessage]] = [self._found]
            for by, part in self._parts.items():
                waited_ms = now_ms - next(iter(part.queued.values()), now_ms)
                counts = by is AcceptedBy.SELF or waited_ms > BEHIND_MS
                lists += [part.waiting, part.queued] if counts else [part.waiting]
            first = (each.timestamp for listed in lists for each in islice(listed, _LAG_SAMPLE))
            packed = (n - 1 for x, n in self._packs.items() if any(x in each for each in lists))
            return sum(map(len, lists)) + sum(packed), min(first, default=None)


def _lower(dates: dict[TopicCover, int], topics: TopicCover, time_ms: int) -> None:
    dates[topics] = min(time_ms, dates.get(topics, time_ms))
