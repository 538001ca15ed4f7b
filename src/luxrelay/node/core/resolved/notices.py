"""`LossNotices`: tells subscribers and groups of the other members' possible losses.

A notice ends no subscription and moves no position. A liar can state losses without end, so each
member's are passed on only once in `PAUSE_MS`. Within a cluster `Absence` reports what was lost: a
possible loss follows every wipe there, even if each message had a second copy.
"""

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from hashlib import sha3_256
from typing import Final, NamedTuple

from luxrelay.base.observers import Observers
from luxrelay.bus import NamespaceId
from luxrelay.bus.constants import LIVE_TOLERANCE_MS
from luxrelay.bus.model.events import EarlierLoss, Missed
from luxrelay.bus.model.requests import HANDLED_BYTES
from luxrelay.node.core.resolved.outlook import STALE_MS, marked_ms, possible_losses
from luxrelay.node.core.resolved.service import ResolvedTime
from luxrelay.node.core.resolved.values import (
    ANY,
    LossReason,
    LostSpan,
    MarkSource,
    SourceRow,
    TopicCover,
)
from luxrelay.node.core.topics.selection import TopicSelection
from luxrelay.node.store import RelayStoreConfig

PAUSE_MS: Final = 10_000
EARLIER_MAX: Final = 8
"""Losses of one member at the start of a subscription; the oldest of more are merged."""

Followed = Sequence[NamespaceId] | TopicSelection
Told = Mapping[str, int]
"""Maps each member to when the last loss that a reader knows of was recorded."""


class _Announced(NamedTuple):
    """The losses of one member."""

    at_ms: int
    recorded: Sequence[LostSpan]
    by_topic: Mapping[bytes, dict[LostSpan, int]]
    """When the whole cluster has announced each loss; a pattern's losses are under the empty id."""


def _loss_id(member: str, spans: Iterable[LostSpan]) -> str:
    """Return the same at each relay that knows of the same losses."""
    stated = {(x.topics.id.hex(), x.topics.pattern, x.since_ms, x.until_ms) for x in spans}
    return sha3_256(json.dumps([member, sorted(stated)]).encode()).digest()[:HANDLED_BYTES].hex()


def _news(spans: Iterable[LostSpan], member: str, told: Told, since_ms: int) -> list[LostSpan]:
    after_ms = told.get(member, since_ms - 1)
    return [each for each in spans if each.learned_ms > after_ms]


class LossNotices:
    """Notifies subscribers and groups of the other consortium members' possible losses.

    It runs on the event loop.
    """

    def __init__(self, resolved: ResolvedTime, config: RelayStoreConfig) -> None:
        self._resolved, self._config = resolved, config
        self._moved: dict[MarkSource, tuple[int, int]] = {}
        """The time of each member, and since when it has stood there."""
        self._members: dict[str, _Announced] = {}
        self.changed: Observers[()] = Observers()
        """Notified when `missed` may have news."""
        self.look(starting=True)

    async def keep(self) -> None:
        """Pass on new losses until cancelled."""
        while True:
            await self._resolved.published.wait()
            self.look()

    def look(self, *, starting: bool = False) -> None:
        """Pass on the losses that are due."""
        now_ms, before, self._members = self._resolved.clock_ms(), self._members, {}
        table = self._resolved.book.table
        for source in sorted(each for each in {*table.rows, *table.losses} if each.is_member):
            if not (recorded := [*possible_losses(table, source), *self._silences(source, now_ms)]):
                continue
            old = self._members[source.name] = before.get(source.name, _Announced(0, (), {}))
            self._await_cluster(source, now_ms)
            if old.recorded == recorded or 0 <= now_ms - old.at_ms < PAUSE_MS:
                continue
            by_topic = dict[bytes, dict[LostSpan, int]]()
            for span in recorded:
                # A reader that has not heard of the loss must have a position before this time.
                at_ms = min(now_ms, span.learned_ms + 2 * PAUSE_MS) if starting else now_ms + 1
                at_ms = old.by_topic.get(span.topics.id, {}).get(span, at_ms)
                by_topic.setdefault(span.topics.id, {})[span] = at_ms
            self._members[source.name] = _Announced(now_ms, recorded, by_topic)
            self._await_cluster(source, now_ms)
        if self._members != before:
            self.changed.notify()

    def _await_cluster(self, member: MarkSource, now_ms: int) -> None:
        """Treat a loss as news until every peer has it, because a reader may fail over to here."""
        table = self._resolved.book.table
        row = table.rows.get(member, SourceRow(0))
        peers = (table.peer_floors.get(each, {}) for each in table.rows if not each.is_member)
        if floors := [each[member] for each in peers if member in each]:
            for spans in self._members[member.name].by_topic.values():
                for span, at_ms in spans.items():
                    if at_ms == now_ms + 1 or min(floors) < min(span.until_ms, row.at(span.topics)):
                        spans[span] = now_ms + 2 * PAUSE_MS  # a peer may pause before its notice

    def _silences(self, member: MarkSource, now_ms: int) -> Iterator[LostSpan]:
        """Yield a span of each time to live that a member has been silent for."""
        table = self._resolved.book.table
        if (
            (row := table.rows.get(member)) is None
            or row.unknown
            or table.is_retired(member)
            or not marked_ms(table, member, ANY)
        ):
            self._moved.pop(member, None)
            return
        if self._moved.get(member, (0, 0))[0] != row.time_ms:
            self._moved[member] = row.time_ms, now_ms
        # After a stop of this relay every row is old, until the links have opened.
        if now_ms - self._moved[member][1] >= STALE_MS:
            for until_ms in sorted({row.time_ms + each for each in self._config.ttls_ms()}):
                if (due_ms := until_ms + LIVE_TOLERANCE_MS) <= now_ms:
                    yield LostSpan(ANY, LossReason.SILENT, row.time_ms, until_ms, due_ms)

    def _concerns(self, span: LostSpan, topics: TopicCover) -> bool:
        if span.reason is not LossReason.SILENT:
            return span.topics.overlaps(topics)
        ttl_ms = self._config.ttl_ms_of(topics.id, topics.name or topics.pattern)
        return span.until_ms - span.since_ms == ttl_ms

    def missed(
        self, followed: Followed, told: Told, since_ms: int = 0
    ) -> tuple[list[Missed], Told]:
        """Return an event for each member with new losses, and what the reader knows after them.

        Losses that were recorded before ``since_ms`` are no news.
        """
        events, known = [], dict[str, int]()
        for member in self._members:
            spans = dict(self._of(member, followed))
            if news := [each.since_ms for each in _news(spans, member, told, since_ms)]:
                events.append(Missed(min(news), member, _loss_id(member, spans)))
            if spans:
                known[member] = max(each.learned_ms for each in spans)
        return events, known

    def news_of(self, member: str, followed: Followed, told: Told, since_ms: int) -> list[LostSpan]:
        """Return the losses that a member's event from `missed` stands for."""
        return _news(dict(self._of(member, followed)), member, told, since_ms)

    def earlier(self, followed: Followed) -> list[EarlierLoss]:
        """Return the losses so far, from which a reader that resumes picks those of its absence."""
        found, now_ms = list[EarlierLoss](), self._resolved.clock_ms()
        for member in self._members:
            announced = dict(self._of(member, followed))
            spans = ((-min(ms, now_ms + 1), x.since_ms) for x, ms in announced.items())
            kept, loss_id = list[EarlierLoss](), _loss_id(member, announced)
            for before_ms, since_ms in sorted(spans):  # the latest first
                if not kept or since_ms < kept[-1].since_ms:
                    at_ms = kept.pop().at_ms if len(kept) == EARLIER_MAX else -before_ms
                    kept.append(EarlierLoss(member, since_ms, at_ms, loss_id))
            found += kept
        return found

    def _of(self, member: str, followed: Followed) -> Iterator[tuple[LostSpan, int]]:
        resolved, by_topic = self._resolved, self._members[member].by_topic
        asked: Iterable[TopicCover]
        if isinstance(followed, TopicSelection):
            asked = map(TopicCover.matching, followed.patterns)
        else:
            asked = map(resolved.topic, followed)
        crossing = [each for each in asked if resolved.crosses(member, each)]
        for span, at_ms in by_topic.get(b"", {}).items() if crossing else ():
            if any(self._concerns(span, each) for each in crossing):
                yield span, at_ms
        if not isinstance(followed, TopicSelection):
            # By id, because the relay may not know the name of a topic that has lost all messages.
            yield from (each for topic in followed for each in by_topic.get(topic, {}).items())
        elif crossing:
            named = (each for spans in by_topic.values() for each in spans.items())
            yield from (each for each in named if followed.includes(each[0].topics.name))
