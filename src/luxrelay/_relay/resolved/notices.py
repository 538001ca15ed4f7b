"""`LossNotices`: tells subscribers and groups of the other members' possible losses.

A notice ends no subscription and moves no position. A liar can state losses without end, so each
member's are passed on only once in `PAUSE_MS`. Within a cluster `Absence` reports what was lost: a
possible loss follows every wipe there, even if each message had a second copy.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from luxrelay._model.events import Missed
from luxrelay._relay.resolved.service import ResolvedTime
from luxrelay._relay.resolved.values import LostSpan, Topics
from luxrelay._relay.topics.selection import TopicSelection
from luxrelay.bus import NamespaceId

PAUSE_MS: Final = 10_000

Followed = Sequence[NamespaceId] | TopicSelection
Told = Mapping[str, int]
"""For each member, when the last loss that a reader knows of was recorded."""


class _Announced(NamedTuple):
    """The losses of one member."""

    at_ms: int
    recorded: Sequence[LostSpan]
    by_topic: Mapping[bytes, Mapping[LostSpan, int]]
    """With the time at which each was passed on; those of patterns are under the empty id."""


class LossNotices:
    """On the loop."""

    def __init__(self, resolved: ResolvedTime) -> None:
        self._resolved = resolved
        self._members: dict[str, _Announced] = {}
        self.listeners: set[Callable[[], None]] = set()
        """Called when `missed` may have news."""
        self.look(starting=True)

    async def keep(self) -> None:
        """Pass on new losses until cancelled."""
        while True:
            await self._resolved.published.wait()
            self.look()

    def look(self, *, starting: bool = False) -> None:
        """Pass on the losses that are due."""
        now_ms, before, self._members = self._resolved.clock_ms(), self._members, {}
        for source, recorded in self._resolved.book.table.losses.items():
            if not (source.is_member and any(each.reason.is_loss for each in recorded)):
                continue
            old = self._members[source.name] = before.get(source.name, _Announced(0, (), {}))
            if old.recorded == recorded or 0 <= now_ms - old.at_ms < PAUSE_MS:
                continue
            by_topic = dict[bytes, dict[LostSpan, int]]()
            for span in (each for each in recorded if each.reason.is_loss):
                # It must be later than the progress of any reader that has not heard of it.
                at_ms = min(now_ms, span.learned_ms + 2 * PAUSE_MS) if starting else now_ms + 1
                at_ms = old.by_topic.get(span.topics.id, {}).get(span, at_ms)
                by_topic.setdefault(span.topics.id, {})[span] = at_ms
            self._members[source.name] = _Announced(now_ms, recorded, by_topic)
        for listener in list(self.listeners) if self._members != before else ():
            listener()

    def missed(
        self, followed: Followed, told: Told, since_ms: int = 0
    ) -> tuple[list[Missed], Told]:
        """Return an event for each member with new losses, and what the reader knows after them.

        Losses that were recorded before ``since_ms`` are no news.
        """
        events, known = [], dict[str, int]()
        for member in self._members:
            after_ms, spans = told.get(member, since_ms - 1), dict(self._of(member, followed))
            if news := [each.since_ms for each in spans if each.learned_ms > after_ms]:
                events.append(Missed(min(news), member))
            if spans:
                known[member] = max(each.learned_ms for each in spans)
        return events, known

    def latest_ms(self, followed: Followed) -> int:
        """Return when the last loss was passed on; a reader that left before has not heard it."""
        return max((ms for x in self._members for _, ms in self._of(x, followed)), default=0)

    def _of(self, member: str, followed: Followed) -> Iterator[tuple[LostSpan, int]]:
        resolved, by_topic = self._resolved, self._members[member].by_topic
        asked: Iterable[Topics]
        if isinstance(followed, TopicSelection):
            asked = map(Topics.matching, followed.patterns)
        else:
            asked = map(resolved.topic, followed)
        crossing = [each for each in asked if resolved.crosses(member, each)]
        for span, at_ms in by_topic.get(b"", {}).items() if crossing else ():
            if any(map(span.topics.overlaps, crossing)):
                yield span, at_ms
        if not isinstance(followed, TopicSelection):
            # By id, because the relay may not know the name of a topic that has lost all messages.
            yield from (each for topic in followed for each in by_topic.get(topic, {}).items())
        elif crossing:
            named = (each for spans in by_topic.values() for each in spans.items())
            yield from (each for each in named if followed.includes(each[0].topics.name))
