"""`Reader`: the state machine behind "one honest relay is enough", for one stream.

Theory of operation
-------------------
*Inputs*: the stream's events (`take`), the witnesses' heads (`claims`), two timers (`check` and
`refill`) and the time. *Outputs*: items for the application's queue, which `LaneTable` emits, and
requests. A method that needs relays is a generator: it yields a request and is sent the reply.
Several may be suspended at once, so none keeps a lane's record across a request.
*Holes*: only a verified message or a verdict moves a lane, and only to the next sequence. Whatever
a relay passes over, declared or not, is first sought at the other relays.
*Ends*: a withheld end leaves no hole, so a witness's head is compared with what has arrived.
Nothing follows from it until the witness has shown the message.
*Naming*: a relay is named for a message that another has given, unless it has declared that it
lacks it, or may merely be slow:

| The stream, since the last check | A head that is a period old |
|---|---|
| was quiet, has since been called complete, or its relay admits the lag | is fetched, and named |
| was busy, and has brought nothing as old as the head | is fetched a period later, in parts |
| was busy with older messages, as in a backlog | likewise, once its lane has stood for a turn |

Source: docs/development/reader.md.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

from luxrelay._model.events import Beyond, Dropped, Live, Missed, Progress, Waiting, Withheld
from luxrelay._model.pacing import MIN_BYTES_PER_S
from luxrelay.bus import NamespaceId
from luxrelay.bus.answers import Gap
from luxrelay.bus.constants import MAX_U64
from luxrelay.bus.seq_ranges import SeqRanges, minus, union, within
from luxrelay.client._core.reader.actions import FetchRanges, Lacks, Leave, Prove, Started, Steps
from luxrelay.client._core.reader.lanes import CLOCK_ERROR_MS, Lane, LaneTable
from luxrelay.client._core.reader.verdicts import GapVerdict, RangeAnswer, judge
from luxrelay.client._core.witnesses.claims import LOOKUPS_MAX, TURN_PERIODS, HeadClaim, HeadClaims
from luxrelay.client._wire.events import Began
from luxrelay.client.values import Event, Message

WAIT_PERIODS: Final = 12
"""The wait for a relay that has not confirmed a gap: a minute by default."""
_BUSY_PERIODS: Final = 2
_BUSY_MESSAGES_MAX: Final = 16
"""Fetched in one check beside a busy stream, which may bring them too."""
_BACKLOG_PER_S: Final = 20
"""Messages of a stream that counts as reading a backlog: about the slowest link's rate."""
_BACKLOG_PATIENCE: Final = 4
"""By this factor such a stream is left later, and still within the default time to live."""
_WAITING_MAX: Final = 4096

_Answers = tuple[RangeAnswer | None, ...]


class Settings(NamedTuple):
    """What a reader begins with."""

    places: Sequence[str]
    """The addresses of the relays; elsewhere a relay is its index."""
    period_s: float
    lanes_max: int
    since_ms: int = 0
    complete_ms: int = 0
    horizon_ms: int = 0
    """These three are saved, as in `Place`."""
    expects_oldest: bool = False
    """It is new and has one topic, so its first message is the oldest that is stored."""


class Load(NamedTuple):
    """What has occupied the stream since the last check."""

    received_bytes: int = 0
    """On its connection, also for other streams."""
    was_paused: bool = False
    """It was not read for a while, as during a search."""
    is_behind: bool = False
    """A new message has had to wait for the application."""


@dataclass(slots=True)
class _Stream:
    """The stream, or the last one."""

    relay: int
    opened_at: float
    has_start: bool = False
    """The relay was asked to choose where lanes without a position begin."""
    is_open: bool = False
    began: Began = Began({})  # noqa: RUF009  it is frozen
    expired_ms: int = 0
    """The relay has declared that it lacks what is dated up to here."""
    drops_lanes: bool = False
    forgotten_ms: int = 0
    """`LaneTable.forgotten_ms` when it began."""


@dataclass(slots=True)
class _Found:
    """The new messages of one search, and the first relay that gave one."""

    limit: int = 0
    count: int = 0
    relay: int = 0
    parent: NamespaceId | None = None
    first: int = 0
    last: int = 0
    newest_ms: int = 0

    @property
    def is_full(self) -> bool:
        return 0 < self.limit <= self.count


class Reader:
    """Call `set_time` before each input and each reply."""

    def __init__(self, table: LaneTable, claims: HeadClaims, settings: Settings) -> None:
        self.table, self.claims, self._emit = table, claims, table.emit
        self._places, self._period_s, self._lanes_max = settings[:3]
        self.since_ms, self.complete_ms, table.horizon_ms = settings[3:6]
        self._expects_oldest = settings.expects_oldest
        self.has_begun = False
        self._stream = _Stream(0, 0.0)
        self._waiting: dict[NamespaceId, int] = {}
        """Up to where the stream has declared that it lacks the ends of lanes."""
        self._moved_at = self._checked_at = self._taken_at = -math.inf
        self._taken, self._oldest_ms = 0, math.inf
        """How many messages the stream has brought since the last check, and the oldest of them."""
        self._patience = TURN_PERIODS
        """The periods after which a slow relay is left; it doubles, for the link may be slow."""

    def set_time(self, now: float, clock_ms: int) -> None:
        """Take monotonic seconds and the client's clock."""
        self.table.now, self.table.clock_ms = now, clock_ms
        if self._checked_at == -math.inf:
            self._checked_at = self._moved_at = now

    # The stream.

    def opened(self, relay: int, *, has_start: bool) -> None:
        """Note a new stream, which was asked to begin at the table's cursors."""
        if relay != self._stream.relay:
            self._moved_at = self.table.now
        self._stream = _Stream(relay, self.table.now, has_start, is_open=True)
        self._waiting, self.table.is_rewound = {}, False

    def closed(self) -> None:
        """Note that the stream has ended."""
        self._stream.is_open = False

    def take(self, event: Event | Began | Progress) -> Steps[None]:
        """Take the stream's next event; the one after it waits until these steps have ended."""
        match event:
            case Message():
                yield from self._message(event)
            case Gap():
                yield from self._gap(event)
            case Began():
                self._begin(event)
                yield from self._reach(event.positions)
            case Live():
                yield from self._reach(event.positions)
                self._emit(event)
            case Progress():
                self._progress(event)
            case Beyond(name, held, anew=True):  # it is reported once a signed message shows it
                if self.table.find(name):
                    self.table.rewind(name, max(0, held))
            case Beyond():
                self.table.report_beyond(event)
            case _:
                self._notice(event)
        if len(self.table.lanes) > self._lanes_max:
            self.table.limit(self._lanes_max)

    def _notice(self, event: Event) -> None:
        if isinstance(event, Waiting) and len(self._waiting) < _WAITING_MAX:
            self._waiting[event.namespace_id] = event.last
        self._stream.drops_lanes |= isinstance(event, Dropped) and event.lanes > 0
        self._emit(event)

    def _begin(self, began: Began) -> None:
        table, stream = self.table, self._stream
        stream.began = replace(began, positions={}, timestamps={})
        stream.expired_ms = min(began.expired_ms, table.clock_ms)
        stream.forgotten_ms, table.relay_horizon_ms = table.forgotten_ms, began.horizon_ms
        self._lanes_max = max(self._lanes_max, began.positions_max)
        # Later a relay chooses only by `since_ms`, and passes over nothing that is newer.
        until_ms = min(self.since_ms - 1, table.clock_ms) if self.has_begun else table.clock_ms
        starts = []
        for name, seq in began.positions.items() if stream.has_start else ():
            if 0 < seq <= MAX_U64 and table.find(name) is None:
                newest_ms = max(0, began.timestamps.get(name, 0))
                starts.append(table.start(name, seq, newest_ms, max(1, until_ms)))
        starts += [table.start(each, 0, 0, 0) for each in table.topics if each not in table.lanes]
        self._emit(Started(starts))
        # A later time would have the next relay pass over new lanes.
        since_ms = min(began.since_ms, max(1, table.clock_ms - CLOCK_ERROR_MS))
        self.has_begun, self.since_ms = True, self.since_ms or since_ms
        if 0 < self.complete_ms < began.forgotten_ms:
            self._emit(Missed(self.complete_ms))
            self._emit(Progress(began.forgotten_ms, 0))  # so that it is reported once
        if began.now_ms:
            self.complete_ms = max(self.complete_ms or began.gone_ms, began.forgotten_ms)

    def _progress(self, progress: Progress) -> None:
        began = self._stream.began
        self.complete_ms = progress.complete_ms or self.complete_ms
        # No horizon is later than what has expired by the relay's own time to live.
        ttl_ms = began.now_ms - began.expired_ms if began.expired_ms else 0
        horizon_ms = max(0, min(progress.horizon_ms, self.complete_ms - ttl_ms))
        if self.since_ms <= horizon_ms:  # all that the start has passed over is gone
            self.since_ms = 0
        if horizon_ms:
            self.table.retire_old(horizon_ms)
        self._emit(replace(progress, horizon_ms=horizon_ms))

    def _message(self, message: Message) -> Steps[None]:
        table, header, stream = self.table, message.header, self._stream
        name, seq = header.namespace_id, header.seq
        if self._expects_oldest:
            self._note_oldest(message)
        lane, found = table.lanes.get(name), None
        if lane is None or seq != lane.seq + 1:
            found = yield from self._approach(message)
            lane = table.get(name)
        if seq > lane.seq and not message.contested:
            lane.moved_at = table.now
        self._taken, self._taken_at = self._taken + 1, table.now
        self._oldest_ms = min(self._oldest_ms, header.timestamp)
        # An archive sends a forgotten lane again; no stored message had expired at the start.
        table.take(message, is_old=message.expires_at <= stream.began.now_ms)
        # A contested message only proves that the others exist; they may still follow.
        if found and not message.contested:
            yield from self._name(stream.relay, name, found)

    def _approach(self, message: Message) -> Steps[_Found | None]:
        """Bring a lane to just below a message; return what the stream's relay has left out."""
        table, name, seq = self.table, message.header.namespace_id, message.header.seq
        table.senders.wants(message)  # which tells whose lane a hole is in
        if message.contested and not (table.find(name) or Lane()).seq:
            return None  # a relay may send it before the lane has begun
        self._enter(name, seq - 1)
        is_anew = table.restart(message, fetched=False)
        found = yield from self._skipped(name, seq - 1, message.parent)
        if not is_anew:
            return found
        # The relay may have declared the hole, below the position that it was given.
        table.get(name).skipped_by = None
        return None

    def _note_oldest(self, message: Message) -> None:
        """Count a new reader as up to date until the first message of its topic's backlog.

        It gets no notice of progress before the end of that backlog. A relay that has restarted
        meanwhile cannot vouch for the time to live before its start, and `Missed` would follow.
        """
        self._expects_oldest = False
        complete_ms = min(message.header.timestamp - CLOCK_ERROR_MS, self._stream.began.now_ms)
        if complete_ms > self.complete_ms and not message.late:
            self.complete_ms = complete_ms
            self._emit(Progress(complete_ms, 0))

    def _enter(self, name: NamespaceId, seq: int) -> None:
        """Begin a lane where the stream does, if its relay is too old to name all its starts."""
        table, stream = self.table, self._stream
        if stream.has_start and not stream.began.now_ms and seq > 0 and not table.find(name):
            self._emit(table.start(name, seq, 0, table.clock_ms))

    def _reach(self, positions: Mapping[NamespaceId, int]) -> Steps[None]:
        """Take sequences up to which the relay says that it has sent everything."""
        source = self._stream.relay
        for name, seq in positions.items():
            self._enter(name, min(seq, MAX_U64))
            lane = self.table.find(name)
            if seq > lane.seq if lane else seq > 0 and not self._has_forgotten:
                found = yield from self._skipped(name, min(seq, MAX_U64), None)
                yield from self._name(source, name, found)

    @property
    def _has_forgotten(self) -> bool:
        """Whether the stream may continue a lane of which the table knows nothing any more."""
        return self.table.forgotten_ms != self._stream.forgotten_ms

    def _gap(self, gap: Gap) -> Steps[None]:
        table, name, source = self.table, gap.namespace_id, self._stream.relay
        if gap.reason == "displaced":
            if gap.last > (table.find(name) or Lane()).origin[0]:
                self._emit(gap)
            return
        if not 0 < (first := gap.first) <= (last := min(gap.last, MAX_U64)):
            return
        self._enter(name, first - 1)
        skipped = yield from self._skipped(name, first - 1, gap.parent_id)
        lane = table.get(name, gap.parent_id)
        # A relay's date cannot overrule a signed one, nor lie in the future.
        is_dated = lane.newest_ms <= gap.newest_ms <= table.clock_ms + CLOCK_ERROR_MS
        gap = replace(gap, last=last, newest_ms=gap.newest_ms * is_dated)
        if last <= lane.seq and minus([(first, last)], lane.gaps):
            if not gap.final:
                table.rewind(name, first - 1)
            elif 0 < lane.newest_ms < gap.newest_ms:  # it has begun again, and that is gone too
                table.set_back(name, first - 1)
        if gap.final and lane.cursor is not None:
            lane.cursor = max(lane.cursor, last) if last < lane.seq else None
        if gap.reason == "evicted":
            lane.evicted_to = last
        ranges = union(within(lane.gaps, first, last), within([(first, last)], lane.seq + 1, last))
        yield from self._fill(gap, ranges, self._others, (RangeAnswer.of_gap(gap),), _Found())
        yield from self._name(source, name, skipped)

    def _skipped(self, name: NamespaceId, last: int, parent: NamespaceId | None) -> Steps[_Found]:
        """Fill the hole up to a sequence that the stream has passed without declaring a gap."""
        found = _Found()
        while (lane := self.table.get(name, parent)).seq < last:
            hole = Gap(name, lane.seq + 1, last, "missing", None, parent)
            was_read = lane.is_fresh and self._has_forgotten
            lane.skipped_by = None if was_read else self._stream.relay
            own = RangeAnswer(expired_to=last * was_read)
            yield from self._fill(hole, [(hole.first, last)], self._others, (own,), found)
        return found

    @property
    def _others(self) -> list[int]:
        count, own = len(self._places), self._stream.relay
        return [(own + step) % count for step in range(1, count)]

    # Searching.

    def _fill(
        self, gap: Gap, ranges: SeqRanges, relays: Sequence[int], given: _Answers, found: _Found
    ) -> Steps[None]:
        """Deliver what the relays have of a new gap, and report the rest."""
        table, name = self.table, gap.namespace_id
        if table.senders.wants_lane(name) is False:
            table.settle(GapVerdict(gap, True, 0, False), is_excused=True)
            return

        def lacking(first: int, last: int, answers: _Answers) -> None:
            for verdict in judge(replace(gap, first=first, last=last), (*given, *answers)):
                table.settle(verdict, is_excused=self._is_excused(gap, verdict, bool(given)))

        # An archive would bring all the past of a lane that was forgotten.
        stored_only = table.get(name).is_fresh and table.forgotten_ms > 0
        fetch = FetchRanges(0, name, ranges, stored_only=stored_only)
        yield from self._search(fetch, relays, found, lacking)

    def _is_excused(self, gap: Gap, verdict: GapVerdict, is_of_stream: bool) -> bool:
        """Return whether a gap precedes the first run, or is of a lane that was forgotten.

        Dates are a relay's word. So no excuse holds above a message that was delivered, and an
        excused gap is still asked for until it is confirmed.
        """
        table = self.table
        if not table.get(gap.namespace_id).is_fresh:
            return False
        start = table.start_of(gap.parent_id, gap.topic)
        if gap.final and gap.newest_ms:
            return gap.newest_ms <= max(*start, table.horizon_ms * (table.forgotten_ms > 0))
        if gap.final:  # what expired at the peers is undated; a new reader meets it before progress
            is_new_reader = start.passed_ms > 0 and not table.horizon_ms
            return is_new_reader and verdict.gap.reason == "expired"
        is_declared = is_of_stream and table.get(gap.namespace_id).skipped_by is None
        return verdict.deleted_at > 0 and (not is_declared or self._has_forgotten)

    def _search(
        self,
        fetch: FetchRanges,
        relays: Sequence[int],
        found: _Found,
        lacking: Callable[[int, int, _Answers], None],
        answers: _Answers = (),
    ) -> Steps[None]:
        """Ask the first relay, and the following ones for what it lacks, in order of sequence."""
        if not relays:
            for first, last in fetch.ranges:
                lacking(first, last, answers)
            return
        relay, ranges, has_more = relays[0], fetch.ranges, True
        while ranges and has_more and not found.is_full:
            limit = max(0, found.limit - found.count)
            answer = yield from self._ask(fetch._replace(relay=relay, ranges=ranges, limit=limit))
            has_more = answer is not None and answer.has_more
            for message in (*(answer.messages if answer else ()), *[None] * (not has_more)):
                seq = MAX_U64 + 1 if message is None else message.header.seq
                if (below := within(ranges, 1, seq - 1)) and not found.is_full:
                    rest = fetch._replace(ranges=below)
                    yield from self._search(rest, relays[1:], found, lacking, (*answers, answer))
                ranges = within(ranges, seq + 1, MAX_U64)
                if message is not None and not found.is_full:
                    self._take_fetched(relay, message, found)

    def _ask(self, fetch: FetchRanges) -> Steps[RangeAnswer | None]:
        answer: RangeAnswer | None = yield fetch
        if answer is None:
            return None
        table, stream = self.table, self._stream
        if fetch.relay == stream.relay and not fetch.is_urgent:
            # It may have forgotten the lane, and its floor with it.
            is_old = 0 < table.get(fetch.lane).date_ms <= table.horizon_ms
            return answer._replace(expired_to=MAX_U64) if is_old else answer
        if answer.window_ms is None:
            return answer
        window_ms = max(answer.window_ms, table.horizon_ms + 1, stream.expired_ms + 1)
        return answer._replace(window_ms=window_ms)

    def _take_fetched(self, relay: int, message: Message, found: _Found) -> None:
        table, header = self.table, message.header
        message = replace(message, late=False, completes=False, contested=False)
        table.restart(message, fetched=True)
        has_hole = header.seq > table.get(header.namespace_id).seq + 1
        if not has_hole and table.take(message, fetched=True, is_old=True):
            if not found.first:
                found.relay, found.parent, found.first = relay, message.parent, header.seq
            found.count, found.last = found.count + 1, max(found.last, header.seq)
            found.newest_ms = max(found.newest_ms, header.timestamp)

    def _newer(self, fetch: FetchRanges, relays: Sequence[int], found: _Found) -> Steps[None]:
        """Deliver what was signed again in a range; each relay is asked for all of it."""
        for relay in relays:
            yield from self._search(fetch, [relay], found, lambda *_: None)

    def refill(self) -> Steps[None]:
        """Ask all relays for the open gaps; those of an earlier run no stream would fill."""
        table = self.table
        for name in list(table.unsettled):
            source, found = self._stream.relay, _Found()
            if (lane := table.lanes.get(name)) is not None and lane.gaps:
                yield from self._refill_lane(name, lane, found)
            if (lane := table.lanes.get(name)) is not None and lane.doubt:
                since, seq, newest_ms = lane.doubt
                if self._has_waited(since):
                    lane.doubt = None
                fetch = FetchRanges(0, name, [(1, seq - 1)], 0, newest_ms + 1, True, False)
                yield from self._newer(fetch, self._others, _Found())
            if (lane := table.lanes.get(name)) is None or not (lane.gaps or lane.doubt):
                del table.unsettled[name]
            if lane is not None and lane.skipped_by == source:
                yield from self._name(source, name, found)

    def _refill_lane(self, name: NamespaceId, lane: Lane, found: _Found) -> Steps[None]:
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
        yield from self._search(fetch, [self._stream.relay, *self._others], found, lacking)
        begun = (table.now, pending[-1]) if waited_to or not wait else wait
        (lane := table.get(name)).wait = begun if pending[-1] else None
        if excused_to and not lane.origin[1]:
            lane.origin = min(excused_to, lane.quiet[-1][1] if lane.quiet else 0), 0

    def _has_waited(self, since: float) -> bool:
        return self.table.now - since >= WAIT_PERIODS * self._period_s

    # The witnesses.

    def check(self, load: Load) -> Steps[None]:
        """Compare the witnesses' heads with what has arrived; call it about once a period."""
        now, stream = self.table.now, self._stream
        span_s, self._checked_at = now - self._checked_at, now
        taken, oldest_ms = self._taken, self._oldest_ms
        self._taken, self._oldest_ms = 0, math.inf
        if self._periods(self._moved_at) < 1 or (load.is_behind and not taken):
            return
        is_busy = stream.is_open and (
            load.received_bytes >= MIN_BYTES_PER_S * span_s or load.was_paused or load.is_behind
        )
        if not self.has_begun:
            waited = self._periods(stream.opened_at) / (_BACKLOG_PATIENCE if is_busy else 1)
            if stream.is_open and waited >= self._patience:
                self._patience *= 2
                yield Leave(None, "the subscription has not begun")
            return
        waiting: list[tuple[int, HeadClaim]] = []
        for witness in sorted(self.claims.accounts.keys() - {stream.relay}):
            unmet = self.claims.unmet(witness, self.table.now, self._period_s)
            overdue = [each for each in unmet if not is_busy or self._is_passed(each)]
            overdue = overdue or (yield from self._admitted(unmet))
            yield from self._fetch_heads(witness, overdue, stream.relay)
            if self._stream.relay != stream.relay or (is_busy and not stream.is_open):
                return
            slow = [x for x in reversed(unmet) if is_busy and self.table.owes(x.end)]
            yield from self._fetch_heads(
                witness, filter(partial(self._stays_away, oldest_ms), slow)
            )
            waiting += [(witness, each) for each in slow if self.table.owes(each.end)]
        if not waiting:
            self._patience = TURN_PERIODS
        elif not load.is_behind:
            factor = _BACKLOG_PATIENCE if taken >= _BACKLOG_PER_S * span_s else 1
            yield from self._leave_if_slow(*min(waiting, key=lambda x: x[1].since), factor)

    def _periods(self, since: float) -> float:
        """Return the periods since a time, of which only those at the stream's relay count."""
        return (self.table.now - max(since, self._moved_at)) / self._period_s

    def _is_passed(self, claim: HeadClaim) -> bool:
        """Return whether the relay has sent all that it had stored a period after a head came."""
        stream = self._stream
        due_s = max(0.0, claim.since + self._period_s - stream.opened_at)
        return stream.began.now_ms > 0 and stream.began.now_ms + 1000 * due_s <= self.complete_ms

    def _stays_away(self, oldest_ms: float, claim: HeadClaim) -> bool:
        if claim.end.timestamp < oldest_ms:
            return self._periods(claim.since) >= _BUSY_PERIODS
        lane = self.table.find(claim.end.lane) or Lane()
        is_overtaken = lane.moved_at < self._taken_at  # or the whole stream has stood
        return is_overtaken and self._periods(max(claim.since, lane.moved_at)) >= TURN_PERIODS

    def _admitted(self, claims: Sequence[HeadClaim]) -> Steps[list[HeadClaim]]:
        """Return a head of which the stream's relay admits that it lacks it, if one is found."""
        for claim in islice((each for each in claims if not each.is_held), LOOKUPS_MAX):
            if (lacks := (yield Lacks(claim.end))) is not False:
                return [claim] if lacks else []
            claim.is_held = True
        return []

    def _fetch_heads(
        self, witness: int, claims: Iterable[HeadClaim], accused: int | None = None
    ) -> Steps[None]:
        """Fetch lanes up to the heads that a witness can show; in part, unless one is accused."""
        table, began = self.table, self.table.now
        room = _BUSY_MESSAGES_MAX * (accused is None)
        for claim in claims:
            if table.now > began + self._period_s:  # the other witnesses must not wait
                return
            if not table.owes(claim.end):
                continue
            if (proof := (yield from self._proof(witness, claim))) is None:
                return
            yield from self._fetch_up_to(witness, proof, found := _Found(room))
            if found.is_full:
                return
            self.claims.drop(witness, claim, table.now)
            room -= found.count * bool(room)
            if accused is not None and (yield from self._name(accused, claim.end.lane, found)):
                return

    def _proof(self, witness: int, claim: HeadClaim) -> Steps[Message | None]:
        answer: RangeAnswer | None = yield Prove(witness, claim.end)
        proof = answer.messages[0] if answer and answer.messages else None
        if proof is not None and proof.header.seq != claim.end.seq:
            # It has to wait too, or a witness could show a message a moment before the stream does.
            end = claim.end._replace(seq=proof.header.seq, timestamp=proof.header.timestamp)
            if self.table.owes(end):
                self.claims.drop(witness, claim, self.table.now)
                self.claims.add(witness, [end], self.table.now)
                return None
            proof = None
        shows, turn_s = None if answer is None else bool(proof), TURN_PERIODS * self._period_s
        self.claims.answered(witness, claim, self.table.now, turn_s, shows=shows)
        return proof

    def _fetch_up_to(self, witness: int, proof: Message, found: _Found) -> Steps[None]:
        table, header, name = self.table, proof.header, proof.header.namespace_id
        lane = table.get(name, proof.parent)
        table.senders.wants(proof)
        # A witness that keeps messages for longer may have the lane from before it began again.
        is_repeat = header in table.ids and header.timestamp < lane.newest_ms
        if is_repeat or table.senders.wants_lane(name) is False:
            return
        if table.precedes_start(lane, proof):
            return
        # The stream's relay has a vote too: it may be honest and behind, and the witness a liar.
        relays = sorted([*self._others, self._stream.relay], key=lambda x: x != witness)
        if header.seq <= lane.seq:
            fetch = FetchRanges(0, name, [(1, header.seq)], 0, lane.date_ms + 1, True)
            yield from self._newer(fetch, [witness], found)
        if (first := table.get(name).seq + 1) < header.seq:
            hole = Gap(name, first, header.seq - 1, "missing", None, proof.parent)
            yield from self._fill(hole, [(first, hole.last)], relays, (), found)
        if not found.is_full:
            self._take_fetched(witness, proof, found)

    def _leave_if_slow(self, witness: int, claim: HeadClaim, factor: int) -> Steps[None]:
        is_due = self._periods(claim.since) >= self._patience * factor
        if is_due and (yield from self._proof(witness, claim)):
            self._patience *= 2
            yield Leave(witness, "it is slow to deliver messages that another relay has")

    def _name(self, accused: int, name: NamespaceId, found: _Found) -> Steps[bool]:
        """Name a relay for messages that another has given, and leave it, unless it is excused."""
        stream = self._stream
        if not found.count or accused != stream.relay or found.relay == accused:
            return False
        is_declared = found.last <= self._waiting.get(name, 0) or stream.drops_lanes
        if is_declared or found.newest_ms <= stream.expired_ms:
            return False
        was_open = stream.is_open  # between two connections it could not have delivered them
        reason, parent = "another relay has messages that it has not delivered", found.parent
        if not (yield Leave(found.relay, reason, parent)):
            return False
        stream.is_open = False
        if was_open:
            places = self._places[accused], self._places[found.relay]
            self._emit(Withheld(*places, name, found.first, found.last))
        return True
