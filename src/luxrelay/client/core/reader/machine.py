"""`Reader`: the state machine behind "one honest relay is enough", for one stream.

Theory of operation
-------------------
*Inputs*: the stream's events (`take`), the witnesses' heads (`claims`), two timers (`EndCheck`
and `GapSearch.refill`) and the time. *Outputs*: items for the application's queue, which
`LaneTable` emits, and requests. A method that needs relays is a generator: it yields a request and
is sent the reply. Several may be suspended at once, so none keeps a lane's record across a request.
*Holes*: only a verified message or a verdict moves a lane, and only to the next sequence. Whatever
a relay passes over, declared or not, is first sought at the other relays.

Source: docs/development/reader.md.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from luxrelay.bus import NamespaceId
from luxrelay.bus.answers import Gap
from luxrelay.bus.constants import MAX_U64
from luxrelay.bus.model.events import Beyond, Dropped, Live, Missed, Progress, Waiting, unheard
from luxrelay.bus.seq_ranges import inside, minus, union, within
from luxrelay.client.core.reader.actions import Started, Steps
from luxrelay.client.core.reader.ends import EndCheck
from luxrelay.client.core.reader.lanes import CLOCK_ERROR_MS, LaneTable
from luxrelay.client.core.reader.search import Fetched, GapSearch, StreamState
from luxrelay.client.core.reader.verdicts import RangeAnswer
from luxrelay.client.core.witnesses.claims import HeadClaims
from luxrelay.client.values import Event, Message
from luxrelay.client.wire.events import Began

_WAITING_MAX: Final = 4096


class Settings(NamedTuple):
    """The settings with which a subscription's reader begins."""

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


class Reader:
    """The state machine that checks one stream for messages that its relay has left out.

    Call `set_time` before each input and each reply.
    """

    def __init__(self, table: LaneTable, claims: HeadClaims, settings: Settings) -> None:
        self.table, self.claims, self._emit = table, claims, table.emit
        self.search = GapSearch(table, settings.places, settings.period_s)
        self.ends = EndCheck(self.search, claims)
        self._lanes_max, self._expects_oldest = settings.lanes_max, settings.expects_oldest
        self.since_ms, table.complete_ms, table.horizon_ms = settings[3:6]

    def set_time(self, now: float, clock_ms: int) -> None:
        """Take monotonic seconds and the client's clock."""
        self.table.now, self.table.clock_ms = now, clock_ms
        if self.ends.checked_at == -math.inf:
            self.ends.checked_at = self.ends.moved_at = now

    def opened(self, relay: int, *, has_start: bool) -> None:
        """Note a new stream, which was asked to begin at the table's cursors."""
        if relay != self.search.stream.relay:
            self.ends.moved_at = self.table.now
        self.search.stream = StreamState(relay, self.table.now, has_start, is_open=True)
        self.table.is_rewound = False

    def closed(self) -> None:
        """Note that the stream has ended."""
        self.search.stream.is_open = False

    def take(self, event: Event | Began | Progress) -> Steps[None]:
        """Take the stream's next event; the one after it waits until these steps have ended."""
        match event:
            case Message():
                yield from self._excerpt(event) if event.excerpt else self._message(event)
            case Gap():
                yield from self._gap(event, RangeAnswer.of_gap(event))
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
        stream = self.search.stream
        if isinstance(event, Waiting) and len(stream.waiting) < _WAITING_MAX:
            stream.waiting[event.namespace_id] = event.last
        stream.drops_lanes |= isinstance(event, Dropped) and event.lanes > 0
        self._emit(event)

    def _begin(self, began: Began) -> None:
        table, stream = self.table, self.search.stream
        stream.began = replace(began, positions={}, timestamps={})
        stream.expired_ms = min(began.expired_ms, table.clock_ms)
        stream.forgotten_ms, table.relay_horizon_ms = table.forgotten_ms, began.horizon_ms
        self._lanes_max = max(self._lanes_max, began.positions_max)
        # Later, also in another run, a relay chooses by `since_ms`, and passes over nothing newer.
        is_later = table.has_begun or self.since_ms > 0
        until_ms = min(self.since_ms - 1, table.clock_ms) if is_later else table.clock_ms
        starts = []
        for name, seq in began.positions.items() if stream.has_start else ():
            if 0 < seq <= MAX_U64 and table.find(name) is None:
                newest_ms = max(0, began.timestamps.get(name, 0))
                newest_ms = min(newest_ms, until_ms) if self.since_ms else newest_ms
                starts.append(table.start(name, seq, newest_ms, max(1, until_ms)))
        starts += [table.start(each, 0, 0, 0) for each in table.topics if each not in table.lanes]
        self._emit(Started(starts))
        # A later time would have the next relay pass over new lanes.
        since_ms = min(began.since_ms, max(1, table.clock_ms - CLOCK_ERROR_MS))
        table.has_begun, self.since_ms = True, self.since_ms or since_ms
        for missed in unheard(began.losses, table.complete_ms):
            self._emit(missed)
        if 0 < table.complete_ms < began.forgotten_ms:
            self._emit(Missed(table.complete_ms))
            self._emit(Progress(began.forgotten_ms, 0))  # so that it is reported once
        table.complete_ms = max(table.complete_ms or began.gone_ms, began.forgotten_ms)

    def _progress(self, progress: Progress) -> None:
        table, began = self.table, self.search.stream.began
        self.search.stream.complete_ms = progress.complete_ms or self.search.stream.complete_ms
        table.complete_ms = progress.complete_ms or table.complete_ms
        # No horizon is later than what has expired by the relay's own time to live.
        ttl_ms = began.now_ms - began.expired_ms if began.expired_ms else 0
        horizon_ms = max(0, min(progress.horizon_ms, table.complete_ms - ttl_ms))
        if self.since_ms <= horizon_ms:  # all that the start has passed over is gone
            self.since_ms = 0
        if horizon_ms:
            table.retire_old(horizon_ms)
        self._emit(replace(progress, horizon_ms=horizon_ms))

    def _message(self, message: Message) -> Steps[None]:
        table, header, stream = self.table, message.header, self.search.stream
        name, seq = header.namespace_id, header.seq
        if self._expects_oldest:
            self._note_oldest(message)
        lane, found = table.lanes.get(name), None
        if lane is None or seq != lane.seq + 1:
            found = yield from self._approach(message)
            lane = table.get(name)
        if seq > lane.seq and not message.contested:
            lane.moved_at = table.now
        # An archive sends a forgotten lane again; no stored message had expired at the start.
        is_delivered = table.take(message, is_old=message.expires_at <= stream.began.now_ms)
        self.ends.note(message, is_delivered=is_delivered)
        # A contested message only proves that the others exist; they may still follow.
        if found and not message.contested:
            yield from self.search.name(stream.relay, name, found)

    def _excerpt(self, message: Message) -> Steps[None]:
        """Take it as the relay's word that some records are erased, which the others may deny."""
        table, header, source = self.table, message.header, self.search.stream.relay
        name, seq = header.namespace_id, header.seq
        if self._expects_oldest:
            self._note_oldest(message)
        found = yield from self._approach(message)
        lane = table.get(name, message.parent)
        self.ends.note(message, is_delivered=seq > lane.seq)
        is_missing = not message.contested and (seq > lane.seq or inside(lane.gaps, seq))
        if message.contested:
            yield from self.search.judge_rival(message)
        elif not is_missing:  # a repeat, or another candidate for its slot
            table.take_excerpt(message, is_old=True)
        elif seq > lane.seq:
            lane.moved_at = table.now
        if is_missing or not (message.late or message.completes or message.contested):
            gap = Gap(name, seq, seq, "evicted", None, message.parent, header.timestamp, True)
            yield from self._gap(gap, RangeAnswer.of_excerpt(message))
        if found and not message.contested:
            yield from self.search.name(source, name, found)

    def _approach(self, message: Message) -> Steps[Fetched | None]:
        """Bring a lane to just below a message; return what the stream's relay has left out."""
        table, name, seq = self.table, message.header.namespace_id, message.header.seq
        table.senders.wants(message)  # which tells whose lane a hole is in
        if message.contested and not table.peek(name).seq:
            return None  # a relay may send it before the lane has begun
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
        table, self._expects_oldest = self.table, False
        complete_ms = min(
            message.header.timestamp - CLOCK_ERROR_MS, self.search.stream.began.now_ms
        )
        if complete_ms > table.complete_ms and not message.late:
            table.complete_ms = complete_ms
            self._emit(Progress(complete_ms, 0))

    def _reach(self, positions: Mapping[NamespaceId, int]) -> Steps[None]:
        """Take sequences up to which the relay says that it has sent everything."""
        source = self.search.stream.relay
        for name, seq in positions.items():
            lane = self.table.find(name)
            if seq > lane.seq if lane else seq > 0 and not self.search.has_forgotten:
                found = yield from self._skipped(name, min(seq, MAX_U64), None)
                yield from self.search.name(source, name, found)

    def _gap(self, gap: Gap, said: RangeAnswer) -> Steps[None]:
        table, name, source = self.table, gap.namespace_id, self.search.stream.relay
        if gap.reason == "displaced":
            if gap.last > table.peek(name).origin[0]:
                self._emit(gap)
            return
        if not 0 < (first := gap.first) <= (last := min(gap.last, MAX_U64)):
            return
        skipped = yield from self._skipped(name, first - 1, gap.parent_id)
        lane = table.get(name, gap.parent_id)
        # A relay's date cannot overrule a signed one, nor lie in the future.
        is_dated = lane.newest_ms <= gap.newest_ms <= table.clock_ms + CLOCK_ERROR_MS
        gap = replace(gap, last=last, newest_ms=gap.newest_ms * is_dated)
        if minus(within([(first, last)], 1, lane.seq), lane.gaps):
            # Above the position a newer date is no news, so there only the first message's counts.
            date_ms = gap.newest_ms if last <= lane.seq else min(gap.first_ms, gap.newest_ms)
            if gap.final and 0 < lane.newest_ms < date_ms > lane.told_ms:  # it has begun again
                table.set_back(name, first - 1)
            elif last <= lane.seq and not gap.final:
                table.rewind(name, first - 1)
        if gap.final and lane.cursor is not None:
            lane.cursor = max(lane.cursor, last) if last < lane.seq else None
        if gap.reason == "evicted" and not said.part:
            lane.evicted_to = last
        ranges = union(within(lane.gaps, first, last), within([(first, last)], lane.seq + 1, last))
        # A relay that has deleted the lane up to here cannot show that it has begun again below.
        # Another may, if it gives a part of the gap or has yet to confirm it.
        found = Fetched(doubt=(lane.end_seq, lane.date_ms) if gap.final else None)
        yield from self.search.fill(gap, ranges, self.search.others, (said,), found)
        yield from self.search.name(source, name, skipped)

    def _skipped(self, name: NamespaceId, last: int, parent: NamespaceId | None) -> Steps[Fetched]:
        """Fill the hole up to a sequence that the stream has passed without declaring a gap."""
        found = Fetched()
        while (lane := self.table.get(name, parent)).seq < last:
            hole = Gap(name, lane.seq + 1, last, "missing", None, parent)
            was_read = lane.is_fresh and self.search.has_forgotten
            lane.skipped_by = None if was_read else self.search.stream.relay
            own = RangeAnswer(expired_to=last * was_read)
            # After the lane was set back, the stream's relay may have sent them already.
            source = [self.search.stream.relay] * (lane.seq < lane.repeats[0])
            relays = [*self.search.others, *source]
            yield from self.search.fill(hole, [(hole.first, last)], relays, (own,), found)
        return found
