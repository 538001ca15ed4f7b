"""`GapSearch`: asks the relays for what a stream has not delivered, and names a relay for that.

Every relay that does not give a message has a vote on its gap. A relay is named for a message that
another has given, unless it has declared that it lacks it. There is no I/O here.

A relay that is silent about a gap is asked for another 12 times ``failover_s``, and what it then
gives is ``late``.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.bus.answers import Gap
from luxrelay.bus.constants import MAX_U64
from luxrelay.bus.model.events import Beyond, Withheld
from luxrelay.bus.seq_ranges import SeqRanges, inside, minus, union, within
from luxrelay.client.core.reader.actions import FetchRanges, FetchRival, Leave, Steps
from luxrelay.client.core.reader.lanes import CLOCK_ERROR_MS, Lane, LaneTable
from luxrelay.client.core.reader.saved import Doubt
from luxrelay.client.core.reader.verdicts import GapVerdict, RangeAnswer, judge
from luxrelay.client.values import Message
from luxrelay.client.wire.events import Began

WAIT_PERIODS: Final = 12
"""The wait for a relay that has not confirmed a gap: a minute by default."""

_Answers = tuple[RangeAnswer | None, ...]


@dataclass(slots=True)
class StreamState:
    """The stream, or the last one."""

    relay: int
    opened_at: float
    has_start: bool = False
    """The relay was asked to choose where lanes without a position begin."""
    is_open: bool = False
    began: Began = Began({})  # noqa: RUF009  it is frozen
    expired_ms: int = 0
    """The relay has declared that it lacks what is dated up to here."""
    complete_ms: int = 0
    """The time up to which this stream's last progress event says that all was delivered. The
    table's may come from another relay."""
    waiting: dict[NamespaceId, int] = field(default_factory=dict)
    """Maps each lane to the sequence up to which the relay has declared that it lacks its end."""
    drops_lanes: bool = False
    forgotten_ms: int = 0
    """`LaneTable.forgotten_ms` when it began."""


@dataclass(slots=True)
class Fetched:
    """The new messages of one search, and the first relay that gave one."""

    limit: int = 0
    count: int = 0
    relay: int = 0
    parent: NamespaceId | None = None
    first: int = 0
    last: int = 0
    newest_ms: int = 0
    is_answered: bool = False
    doubt: tuple[int, int] | None = None
    """Is raised before the first message or open gap, so that no position is saved without it."""

    @property
    def is_full(self) -> bool:
        """Whether the search has to end."""
        return 0 < self.limit <= self.count


def _larger_first(message: Message) -> int:
    return -len(message.excerpt)


class GapSearch:
    """Asks the relays for the messages in a stream's gaps, and reports what stays missing.

    Relays are identified by their indexes in ``places``.
    """

    def __init__(self, table: LaneTable, places: Sequence[str], period_s: float) -> None:
        self.table, self._places, self.period_s = table, places, period_s
        self.stream = StreamState(0, 0.0)

    @property
    def has_forgotten(self) -> bool:
        """Whether the stream may continue a lane of which the table knows nothing any more."""
        return self.table.forgotten_ms != self.stream.forgotten_ms

    @property
    def others(self) -> list[int]:
        """The relays but the stream's, in the order in which they are asked."""
        count, own = len(self._places), self.stream.relay
        return [(own + step) % count for step in range(1, count)]

    def fill(
        self, gap: Gap, ranges: SeqRanges, relays: Sequence[int], given: _Answers, found: Fetched
    ) -> Steps[None]:
        """Deliver what the relays have of a new gap, and report the rest."""
        table, name = self.table, gap.namespace_id
        if table.senders.wants_lane(name) is False:
            table.settle(GapVerdict(gap, True, 0, False), is_excused=True)
            return

        def lacking(first: int, last: int, answers: _Answers) -> None:
            others = answers[len(given) :]
            for verdict in judge(replace(gap, first=first, last=last), answers):
                if not verdict.is_confirmed:
                    self._raise_doubt(name, found)
                table.settle(verdict, is_excused=self._is_excused(gap, verdict, given, others))

        # An archive would bring all the past of a lane that was forgotten.
        stored_only = table.get(name).is_fresh and table.forgotten_ms > 0
        fetch = FetchRanges(0, name, ranges, stored_only=stored_only)
        yield from self._search(fetch, relays, found, lacking, given)

    def _is_excused(self, gap: Gap, verdict: GapVerdict, own: _Answers, others: _Answers) -> bool:
        """Return whether a wanted lane's gap may pass without an event; nothing else decides that.

        It may if it precedes the first run, or was read in a lane that is forgotten. Where neither
        is shown, it is reported. Dates are a relay's word. So no excuse holds above a message that
        was delivered, and an excused gap is still asked for until it is confirmed.
        """
        table, last = self.table, verdict.gap.last
        if not table.get(gap.namespace_id).is_fresh:
            return False
        start = table.start_of(gap.parent_id, gap.topic)
        excused_ms = max(*start, table.horizon_ms * (table.forgotten_ms > 0))
        if gap.final and gap.newest_ms:
            return gap.newest_ms <= excused_ms
        if gap.final:  # what expired at the peers is undated; a new reader meets it before progress
            is_first_run = self.stream.expired_ms <= start.passed_ms + CLOCK_ERROR_MS
            is_new_reader = start.passed_ms > 0 and is_first_run and not table.horizon_ms
            return is_new_reader and verdict.gap.reason == "expired"
        if any(each and each.expired_to for each in own):  # this very stream has sent it
            return True
        dates = [x.expired_ms for x in others if x and last <= x.expired_to]
        return bool(dates) and all(0 < each <= excused_ms for each in dates)

    def _search(
        self,
        fetch: FetchRanges,
        relays: Sequence[int],
        found: Fetched,
        lacking: Callable[[int, int, _Answers], None],
        answers: _Answers = (),
    ) -> Steps[None]:
        """Ask the first relay, and the following ones for what it lacks, in order of sequence."""
        if not relays:
            self._take_excerpts(answers)
            for first, last in fetch.ranges:
                lacking(first, last, answers)
            return
        relay, ranges, has_more = relays[0], fetch.ranges, True
        while ranges and has_more and not found.is_full:
            limit = max(0, found.limit - found.count)
            answer = yield from self._ask(fetch._replace(relay=relay, ranges=ranges, limit=limit))
            found.is_answered |= answer is not None
            has_more = answer is not None and answer.has_more
            for message in (*(answer.messages if answer else ()), *[None] * (not has_more)):
                seq = MAX_U64 + 1 if message is None else message.header.seq
                if (below := within(ranges, 1, seq - 1)) and not found.is_full:
                    rest = fetch._replace(ranges=below)
                    yield from self._search(rest, relays[1:], found, lacking, (*answers, answer))
                is_asked, ranges = inside(ranges, seq), within(ranges, seq + 1, MAX_U64)
                if message is None or found.is_full:
                    continue
                if not message.excerpt:
                    self.take_fetched(relay, message, found)
                elif is_asked:
                    rest, own = fetch._replace(ranges=[(seq, seq)]), RangeAnswer.of_excerpt(message)
                    yield from self._search(rest, relays[1:], found, lacking, (*answers, own))
                else:  # another candidate for the slot
                    self.table.take_excerpt(message, is_old=True)

    def _ask(self, fetch: FetchRanges) -> Steps[RangeAnswer | None]:
        answer: RangeAnswer | None = yield fetch
        if answer is None:
            return None
        table, stream = self.table, self.stream
        if fetch.relay == stream.relay and not fetch.is_urgent:
            # It may have forgotten the lane, and its floor with it.
            is_old = 0 < table.get(fetch.lane).date_ms <= table.horizon_ms
            return answer._replace(expired_to=MAX_U64) if is_old else answer
        if answer.window_ms is None:
            return answer
        window_ms = max(answer.window_ms, table.horizon_ms + 1, stream.expired_ms + 1)
        return answer._replace(window_ms=window_ms)

    def take_fetched(self, relay: int, message: Message, found: Fetched) -> None:
        """Deliver a message that a relay was asked for, unless it has a hole below it."""
        table, header = self.table, message.header
        message = replace(message, late=False, completes=False, contested=False)
        self._raise_doubt(header.namespace_id, found)
        table.restart(message, fetched=True)
        has_hole = header.seq > table.get(header.namespace_id).seq + 1
        if not has_hole and table.take(message, fetched=True, is_old=True):
            if not found.first:
                found.relay, found.parent, found.first = relay, message.parent, header.seq
            found.first, found.last = min(found.first, header.seq), max(found.last, header.seq)
            found.count += 1
            found.newest_ms = max(found.newest_ms, header.timestamp)

    def judge_rival(self, excerpt: Message) -> Steps[None]:
        """Deliver what the relays have of a contested pack, and report the other records."""
        table, header = self.table, excerpt.header
        if not table.lacks_rival(excerpt):
            table.take_excerpt(excerpt, is_old=True)  # which may refuse it
            return
        answers: list[RangeAnswer | None] = [RangeAnswer.of_excerpt(excerpt)]
        for relay in self.others:
            answer: RangeAnswer | None = yield FetchRival(relay, excerpt)
            if answer and answer.messages:
                if not (given := answer.messages[0]).excerpt:
                    table.take(given, is_old=True)
                    return
                answer = RangeAnswer.of_excerpt(given)
            answers.append(answer)
        self._take_excerpts(answers)
        gap = Gap(header.namespace_id, header.seq, header.seq, "evicted", None, excerpt.parent)
        for verdict in judge(gap, answers):
            if not verdict.is_void:
                table.emit(verdict.gap)
            table.close_excerpt(verdict)

    def _take_excerpts(self, answers: Sequence[RangeAnswer | None]) -> None:
        for part in sorted((x.part for x in answers if x and x.part), key=_larger_first):
            self.table.take_excerpt(part, is_old=True)

    def _raise_doubt(self, name: NamespaceId, found: Fetched) -> None:
        if found.doubt:
            self.table.doubt(self.table.get(name), *found.doubt)
            found.doubt = None

    def newer(self, fetch: FetchRanges, relays: Sequence[int], found: Fetched) -> Steps[SeqRanges]:
        """Deliver what any relay has of a range that was signed again; return those sequences."""
        given, lacks = list[tuple[int, int]](), list[tuple[int, int]]()
        for relay in relays:
            lacks.clear()
            yield from self._search(fetch, [relay], found, lambda *part: lacks.append(part[:2]))
            given = union(given, minus(fetch.ranges, lacks))
        return given

    def refill(self) -> Steps[None]:
        """Ask all relays for the open gaps; those of an earlier run no stream would fill."""
        table = self.table
        for name in list(table.unsettled):
            source, found = self.stream.relay, Fetched()
            if (lane := table.lanes.get(name)) is not None and lane.gaps:
                yield from self._refill_lane(name, lane, found)
            if (lane := table.lanes.get(name)) is not None and lane.doubt:
                yield from self._seek_doubt(lane, lane.doubt)
            if (lane := table.lanes.get(name)) is None or not (lane.gaps or lane.doubt):
                del table.unsettled[name]
            if lane is not None and lane.skipped_by == source:
                yield from self.name(source, name, found)

    def _seek_doubt(self, lane: Lane, doubt: Doubt) -> Steps[None]:
        table, seq = self.table, doubt.seq
        since = lane.doubted_at = lane.doubted_at or table.now
        fetch = FetchRanges(0, lane.name, [(1, seq)], 0, doubt.date_ms + 1, True, False)
        unread = minus(doubt.unread, lane.gaps)
        # The stream's relay too: the doubt may have arisen at another.
        relays, found = [*self.others, self.stream.relay], Fetched()
        given = yield from self.newer(fetch, relays, found)
        if found.count:
            if 1 < found.first == given[0][0] and inside(unread, found.first):
                # No relay shows where it has begun again, so more may be gone below.
                table.report_beyond(Beyond(lane.name, found.first - 1, seq, anew=True))
            # What follows a new message was not read either, and exists if a newer one is above it.
            last = seq if table.get(lane.name).end_seq > seq else given[-1][1]
            holes = [x for x in minus([(found.first, last)], given) if x[0] <= found.last + 1]
            # Unless a relay has an older message there: processes that share a key take turns.
            older = fetch._replace(ranges=holes, since_ms=0)
            kept = yield from self.newer(older, relays, Fetched())
            table.reopen(lane.name, minus(holes, kept))
        if not found.is_answered:  # the client is cut off, so the wait begins again
            lane.doubted_at, lane.next_doubt_ms = None, 0
        if lane.doubt and table.get(lane.name).doubted_at == since and self._has_waited(since):
            next_ms, lane.doubted_at, lane.next_doubt_ms = lane.next_doubt_ms, None, 0
            lane.doubt = lane.doubt._replace(date_ms=next_ms) if next_ms else None
            table.emit(table.position(lane.name))

    def _refill_lane(self, name: NamespaceId, lane: Lane, found: Fetched) -> Steps[None]:
        table, pending = self.table, [0]
        wait = lane.wait if lane.wait and lane.wait[1] >= lane.gaps[0][0] else None
        waited_to = wait[1] if wait and self._has_waited(wait[0]) else 0
        evicted_to, date_ms = lane.evicted_to, lane.date_ms
        # An excused gap that is no longer quiet has become a hole, and was never reported.
        excused_to = 0 if lane.origin[1] else lane.origin[0]

        def lacking(first: int, last: int, answers: _Answers) -> None:
            reason = "evicted" if first <= evicted_to else "missing"
            # The lane may have been set back meanwhile.
            gap = Gap(name, first, min(last, table.get(name).seq), reason, newest_ms=date_ms)
            for verdict in judge(gap, answers, waited_to):
                table.settle(verdict, is_news=verdict.gap.first <= excused_to)
                if verdict.deleted_at and not (verdict.is_confirmed or verdict.is_disputed):
                    pending.append(verdict.gap.last)

        fetch = FetchRanges(0, name, lane.gaps, is_urgent=False)
        yield from self._search(fetch, [self.stream.relay, *self.others], found, lacking)
        begun = (table.now, pending[-1]) if waited_to or not wait else wait
        (lane := table.get(name)).wait = begun if pending[-1] else None
        if excused_to and not lane.origin[1]:
            lane.origin = min(excused_to, lane.quiet[-1][1] if lane.quiet else 0), 0

    def _has_waited(self, since: float) -> bool:
        return self.table.now - since >= WAIT_PERIODS * self.period_s

    def name(self, accused: int, name: NamespaceId, found: Fetched) -> Steps[bool]:
        """Name a relay for messages that another has given, and leave it, unless it is excused."""
        stream = self.stream
        if not found.count or accused != stream.relay or found.relay == accused:
            return False
        is_declared = found.last <= stream.waiting.get(name, 0) or stream.drops_lanes
        if is_declared or found.newest_ms <= stream.expired_ms:
            return False
        was_open = stream.is_open  # between two connections it could not have delivered them
        reason, parent = "another relay has messages that it has not delivered", found.parent
        if not (yield Leave(found.relay, reason, parent)):
            return False
        stream.is_open = False
        if was_open:
            places = self._places[accused], self._places[found.relay]
            self.table.emit(Withheld(*places, name, found.first, found.last))
        return True
