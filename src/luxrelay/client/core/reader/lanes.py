"""`LaneTable`: one record for each lane, and the rules by which a message or a verdict changes it.

Theory of operation
-------------------
*Decides* whether a message is new, in order or late, whether its lane has begun again, and whether
a gap is reported. *Does not know* relays: `Reader` asks them, and closes every hole before the
message above it gets here.
*Order*: each change is emitted as it is made. The position file applies the same items once the
application has handled them, so it is this table as it was a little earlier.
*Interleaving*: the stream, the witnesses and the search for open gaps may bring one message in any
order. So every rule depends on the record alone, and a repeat changes nothing.
*Time* does not run backwards in a lane. A message at or below the position that is newer than all
before it was therefore never read: its sender has begun again, or the position was false.

Source: docs/development/reader.md; LP-6411 §2.3.
"""

import math
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from luxrelay.bus import NamespaceId
from luxrelay.bus.answers import Gap, Head
from luxrelay.bus.crypto.kzg_blob import unverifiable
from luxrelay.bus.model.events import Beyond
from luxrelay.bus.model.topics import ReportedHead
from luxrelay.bus.seq_ranges import GAPS_MAX, SeqRanges, inside, minus, union, within
from luxrelay.client.core.reader.actions import Item, Passed
from luxrelay.client.core.reader.handled import HandledMessages, short_id
from luxrelay.client.core.reader.saved import Doubt, HandledLane, RetiredLanes
from luxrelay.client.core.reader.sweeps import Sweeps
from luxrelay.client.core.reader.verdicts import GapVerdict
from luxrelay.client.core.senders import KnownSenders
from luxrelay.client.values import Message

CLOCK_ERROR_MS: Final = 60_000
"""The most by which a message's timestamp may differ from the client's clock."""
_RECENT_MS: Final = 600_000
"""No message as young as this is taken for one of a lane that was read and forgotten."""


@dataclass(slots=True)
class Lane(HandledLane):
    """What a reader knows of one lane, beside what is saved."""

    is_fresh: bool = False
    """This run has found it without a position, and has delivered nothing of it."""
    start_ms: int = -1
    """`TopicStart.start_ms`, once a message has needed it."""
    cursor: int | None = None
    """Where the stream stands while it is below `seq`."""
    is_probed: bool = False
    """The stream's next message shows whether the relay has the lane as it was read."""
    repeats: tuple[int, int] = 0, 0
    """What is at or below this sequence and timestamp may come again."""
    moved_at: float = -math.inf
    """When the stream last brought its next message."""
    evicted_to: int = 0
    """A stream has called the lane evicted up to this sequence, which a head does not say."""
    skipped_by: int | None = None
    """The relay that has left a hole in it without declaring a gap."""
    wait: tuple[float, int] | None = None
    """Says since when a confirmation of the lane's gaps is awaited, and up to which sequence."""
    doubted_at: float | None = None
    """When its doubt was first asked for."""
    next_doubt_ms: int = 0
    """The date of a doubt that has arisen since, and that gets a wait of its own."""
    is_backdated: bool = False
    """The message at `end_seq` is older than one below it, so it may precede a new beginning."""

    @property
    def end_seq(self) -> int:
        """`seq` without a gap at the end, whose messages may not even exist yet."""
        return self.gaps[-1][0] - 1 if self.gaps and self.gaps[-1][1] == self.seq else self.seq

    @property
    def resume_after(self) -> tuple[int, int]:
        """The sequence behind which the next stream begins, and the timestamp to name; or 0."""
        # An undated start may be false, and only a date lets the next relay show that.
        seq, date_ms = self.end_seq, self.date_ms if self.origin[0] else self.newest_ms
        return (seq, date_ms) if self.cursor is None else (min(seq, self.cursor), 0)

    @property
    def is_unconfirmed(self) -> bool:
        """Whether the stream was set back, and has yet to show that the end is as it was read."""
        return self.cursor is not None and self.cursor < self.end_seq

    def is_continued_by(self, seq: int) -> bool:
        """Return False if its newest message may follow other messages than were read."""
        return seq > self.end_seq and not (self.is_unconfirmed or self.is_backdated)


class TopicStart(NamedTuple):
    """When the first run began to read a topic, Unix milliseconds."""

    start_ms: int = 0
    """What is dated up to here precedes the start, until its lane has a later message."""
    passed_ms: int = 0
    """What is dated up to here had expired by then."""


class ReaderMemory(NamedTuple):
    """What all streams of a subscription have read, also what waits in its queue."""

    ids: HandledMessages
    retired: RetiredLanes
    senders: KnownSenders


class LaneTable:
    """The lanes of one stream.

    Args:
        saved: The lane that moved last is last.
        topics: Their own namespaces are never retired; a record of one shows that it has begun.
        memory: Is updated here.
        start_of: Returns the start of a topic, given what is known of its id and its name.
        emit: Takes each item for the application's queue.
    """

    def __init__(
        self,
        saved: Iterable[HandledLane],
        topics: Collection[NamespaceId],
        memory: ReaderMemory,
        start_of: Callable[[NamespaceId | None, str | None], TopicStart],
        emit: Callable[[Item], None],
    ) -> None:
        self.lanes: OrderedDict[NamespaceId, Lane] = OrderedDict(
            (each.name, Lane(*each.fields())) for each in saved
        )
        self.unsettled = {x.name: None for x in self.lanes.values() if x.gaps or x.doubt}
        """Includes all that have a gap or a doubt."""
        self.topics, self.start_of, self.emit = topics, start_of, emit
        self.ids, self._retired, self.senders = memory
        self.now, self.clock_ms = 0.0, 0
        """Monotonic seconds and the client's clock, as `Reader.set_time` has last given them."""
        self.horizon_ms = self.relay_horizon_ms = 0
        """The horizon at the last progress event, and the relay's horizon when the stream began."""
        self.complete_ms = 0
        """Everything that the relay had stored by this time was delivered; Unix milliseconds."""
        self.has_begun = False
        """A relay has taken one of this run's streams."""
        self.is_rewound = False
        """A cursor was set back, so the open stream has to be replaced."""
        self._saved_forgotten_ms, self._began_at = self.forgotten_ms, math.inf
        self._sweeps = Sweeps()

    @property
    def forgotten_ms(self) -> int:
        """A lane without a record may have been read if it is dated up to here."""
        return self._retired.forgotten_ms

    def find(self, name: NamespaceId) -> Lane | None:
        """Return the record of a lane, or what remains of it since it was retired."""
        if (lane := self.lanes.get(name)) is None and (end := self._retired.get(name)):
            seq, newest_ms, origin_seq = end
            origin = (origin_seq, newest_ms) if origin_seq else (0, 0)
            return Lane(name, None, seq, seq, newest_ms, origin, repeats=(seq, newest_ms))
        return lane

    def peek(self, name: NamespaceId) -> Lane:
        """Return the record of a lane, or that of a new one, without keeping it."""
        return self.find(name) or Lane(name, is_fresh=True)

    def get(self, name: NamespaceId, parent: NamespaceId | None = None) -> Lane:
        """Return the record of a lane, which is made if there is none."""
        if (lane := self.lanes.get(name)) is None:
            lane = self.lanes[name] = self.peek(name)
            lane.parent = parent
            if lane.origin[0]:  # the position may have retired it too
                self.emit(self.position(name))
        lane.parent = lane.parent or parent
        return lane

    def position(self, name: NamespaceId) -> HandledLane:
        """Return what is saved of a lane."""
        return HandledLane(*self.lanes[name].fields())

    def start(self, name: NamespaceId, seq: int, newest_ms: int, until_ms: int) -> HandledLane:
        """Begin a lane behind a sequence that a relay has chosen, and that it dates so."""
        if newest_ms > self.clock_ms + CLOCK_ERROR_MS:  # no witness could show that it is false
            newest_ms = self.clock_ms
        origin = (seq, max(newest_ms, until_ms)) if seq else (0, 0)
        self.lanes[name] = Lane(name, None, seq, seq * bool(newest_ms), newest_ms, origin)
        self.lanes[name].is_fresh = not seq
        return self.position(name)

    # Messages.

    def restart(self, message: Message, *, fetched: bool) -> bool:
        """Set a lane back if a message shows that it has begun again; return whether it has."""
        header, name = message.header, message.header.namespace_id
        lane, seq = self.get(name, message.parent), header.seq
        if seq > lane.seq or header in self.ids or inside(lane.gaps, seq):
            return False
        # A contested message may well be newer, so it counts only where the end is in question.
        is_in_question = lane.seq == lane.origin[0] or lane.is_unconfirmed
        if message.contested and (name == message.parent or not is_in_question):
            return False
        if not 0 < lane.date_ms < header.timestamp or self.precedes_start(lane, message):
            return False
        self.doubt(lane, seq - 1)  # the relay may have left out the first messages of the new lane
        is_unordered = message.late or message.completes or message.contested
        if is_unordered or (lane.is_probed and not fetched):
            return False
        same = seq - 1 if fetched or lane.cursor is None else min(lane.cursor, seq - 1)
        # The stream sends the candidates for one slot one after another.
        self.set_back(name, same, is_news=seq < lane.seq or lane.cursor is not None)
        return True

    def doubt(self, lane: Lane, seq: int, date_ms: int | None = None) -> None:
        """Have all relays asked for what is newer than the lane or a date, up to a sequence."""
        date_ms = lane.date_ms if date_ms is None else date_ms
        if seq and date_ms:
            # Prolonging the wait instead would fetch ever more while doubts keep arising.
            if lane.doubted_at is not None:
                lane.next_doubt_ms = min(lane.next_doubt_ms or date_ms, date_ms)
            old = lane.doubt or Doubt(seq, date_ms, seq)
            lane.doubt = old._replace(seq=max(seq, old.seq), date_ms=min(date_ms, old.date_ms))
            self.unsettled[lane.name] = None
            self.emit(self.position(lane.name))

    def set_back(self, name: NamespaceId, seq: int, *, is_news: bool = True) -> None:
        """Expect the sequences above one again, because they may have been signed again."""
        lane = self.lanes[name]
        if is_news:
            self.report_beyond(Beyond(name, seq, lane.seq, anew=True))
        self._expect_repeats(lane)
        lane.set_back(seq)
        lane.cursor, lane.is_probed, lane.is_backdated = None, False, False
        self.emit(self.position(name))

    def take(self, message: Message, *, fetched: bool = False, is_old: bool = False) -> bool:
        """Take a message that has no hole below it; return whether it was new and wanted.

        Args:
            message: Verified, and of the reader's topics.
            fetched: It has not come on the stream.
            is_old: It may be of a lane that was read and forgotten.
        """
        header, name = message.header, message.header.namespace_id
        lane, seq, time_ms = self.get(name, message.parent), header.seq, header.timestamp
        is_next = seq > lane.seq
        is_missing = not is_next and inside(lane.gaps, seq)
        is_new = self._is_new(lane, message, is_missing=is_missing, is_old=is_old)
        is_late = is_missing or (not is_next and self._is_late(lane, message, fetched=fetched))
        is_newest = time_ms > lane.newest_ms and (is_next or is_missing) and not message.contested
        if is_newest and not lane.is_continued_by(seq):
            self.doubt(lane, lane.end_seq)
        if not (fetched or message.late or message.completes or message.contested):
            if lane.is_probed and is_new and not (is_next or is_missing):
                self._read_probed_lanes_again()
                return False
            lane.cursor, lane.is_probed = seq if seq < lane.seq else None, False
        is_wanted = self.senders.wants(message) and is_new
        if is_new and not is_wanted and (refused := self.senders.refusal(message)):
            self.emit(refused)
        if is_wanted and message.blob is None and not unverifiable(header):
            if is_next and not message.contested:
                self.settle(GapVerdict(Gap(name, seq, seq, "coming"), False, 0, True))
            return False
        if message.contested:
            self._take_contested(message, is_wanted=is_wanted)
            return is_wanted
        if not (is_new or is_next or is_missing):
            return False
        self._pass_on(message, is_wanted=is_wanted, is_late=is_late)
        self._advance(lane, message, fetched=fetched)
        lane.is_fresh &= not is_new
        return is_wanted

    def _take_contested(self, message: Message, *, is_wanted: bool) -> None:
        """It moves nothing, for the slot's other content may still be owed."""
        header, lane = message.header, self.get(message.header.namespace_id)
        if self.ids.add_contested(short_id(header)):
            self._pass_on(message, is_wanted=is_wanted, is_late=True)
            if header.timestamp > max(lane.newest_ms, lane.told_ms):
                lane.told_ms = header.timestamp
                self.emit(self.position(lane.name))

    def lacks_rival(self, message: Message) -> bool:
        """Return whether a contested message is new and wanted."""
        lane = self.get(message.header.namespace_id, message.parent)
        is_new = self._is_new(lane, message, is_missing=False, is_old=True)
        return is_new and self.senders.wants(message)

    def close_excerpt(self, verdict: GapVerdict) -> None:
        """Remember a pack of which no relay has more, as a relay may send it again as contested."""
        if verdict.is_confirmed and verdict.part:
            self._take_contested(replace(verdict.part, contested=True), is_wanted=False)

    def _is_new(self, lane: Lane, message: Message, *, is_missing: bool, is_old: bool) -> bool:
        return not (
            message.header in self.ids
            or self.precedes_start(lane, message)
            or (is_old and lane.is_fresh and message.header.timestamp <= self.read_ms)
            or self._was_read(lane, message, is_missing=is_missing)
        )

    def take_excerpt(self, message: Message, *, is_old: bool) -> None:
        """Pass on an excerpt that has no hole below it; only the verdict on its gap moves the lane.

        It may be passed on again, since the subscription knows which records were delivered.
        """
        seq, lane = message.header.seq, self.get(message.header.namespace_id, message.parent)
        if not self._is_new(lane, message, is_missing=inside(lane.gaps, seq), is_old=is_old):
            return
        if self.senders.wants(message):
            self.emit(replace(message, late=message.contested or seq <= lane.seq))
            lane.is_fresh = False
            self._end_excuse(lane, seq)
        elif seq > lane.seq and (refused := self.senders.refusal(message)):
            self.emit(refused)

    def _end_excuse(self, lane: Lane, seq: int) -> None:
        """Have what was excused from a delivered excerpt upwards count as missing."""
        excused_to, origin_ms = lane.origin
        if origin_ms or not inside(within(lane.quiet, 1, excused_to), seq):
            return
        for first, last in within(lane.quiet, seq + 1, excused_to):
            self.emit(Gap(lane.name, first, last, "missing", None, lane.parent))
        lane.quiet = minus(lane.quiet, [(seq, excused_to)])
        lane.origin = seq - 1, 0
        self.emit(self.position(lane.name))

    def _pass_on(self, message: Message, *, is_wanted: bool, is_late: bool) -> None:
        if is_late != message.late or message.completes:
            message = replace(message, late=is_late, completes=False)
        if is_wanted and message.blob is None:
            header = message.header
            place = header.namespace_id, header.seq, header.seq
            self.emit(Gap(*place, "unverifiable", None, message.parent))
        self.emit(message if is_wanted and message.blob is not None else Passed(message))

    def _advance(self, lane: Lane, message: Message, *, fetched: bool) -> None:
        header, name, seq = message.header, message.header.namespace_id, message.header.seq
        self.ids.add(short_id(header), header.timestamp)
        is_next, had_gaps = seq > lane.seq, bool(lane.gaps)
        if is_next or seq > lane.end_seq:
            # In a topic's own namespace several keys write, and their timestamps have no order.
            lane.is_backdated = header.timestamp < lane.newest_ms and name != message.parent
        lane.advance(seq, header.timestamp)
        if is_next:
            self.lanes.move_to_end(name)
        elif had_gaps and lane.quiet and seq <= lane.origin[0]:
            lane.quiet = within(lane.quiet, 1, seq - 1)  # what was excused above it is now a hole
            self.emit(self.position(name))
        if fetched:
            self._expect_repeats(lane)

    def precedes_start(self, lane: Lane, message: Message) -> bool:
        """Return whether a message was published before the first run began."""
        header = message.header
        if lane.start_ms < 0:
            lane.start_ms = self.start_of(message.parent, None).start_ms
        if header.timestamp > lane.start_ms and header.timestamp > lane.origin[1]:
            return False
        end = ReportedHead(header.namespace_id, message.parent, header.seq, header.timestamp)
        return self._is_before(lane, end, lane.start_ms)

    def _is_before(self, lane: Lane, end: ReportedHead, start_ms: int) -> bool:
        origin_seq, origin_ms = lane.origin
        # A lane that has begun again is below its origin, and a relay may have kept the old one.
        if origin_seq and end.timestamp <= origin_ms and end.seq <= origin_seq:
            return True
        # If the clock has gone back since the start, new messages are dated before it.
        start_ms = min(start_ms, self.clock_ms - CLOCK_ERROR_MS)
        is_above = end.seq > max(lane.seq, lane.repeats[0])  # also above where it was set back from
        # Until the lane has left its origin, its date is only what a relay said at the start.
        has_moved = not lane.is_fresh and (lane.seq > origin_seq or lane.newest_ms >= origin_ms)
        has_begun = has_moved and lane.newest_ms > start_ms and is_above
        return end.timestamp <= start_ms and not has_begun

    def _was_read(self, lane: Lane, message: Message, *, is_missing: bool) -> bool:
        """Judge by its sequence a message that is too old for the remembered ids to tell."""
        seq, time_ms = message.header.seq, message.header.timestamp
        if message.contested or (time_ms > self.ids.forgotten_ms and lane.date_ms):
            return False
        if lane.doubt and time_ms > lane.doubt.date_ms and inside(lane.doubt.unread, seq):
            return False
        # A relay's word can set a lane back and open a gap, but only a signed date shows news.
        if any(first <= seq <= last and time_ms <= ms for first, last, ms in lane.former):
            return True
        if is_missing:
            return False
        if seq <= lane.repeats[0] and time_ms <= lane.repeats[1]:
            return True
        # In a topic's own namespace several keys may have one slot.
        may_share = lane.moved_at > -math.inf or message.header.namespace_id == message.parent
        is_candidate = message.late or (seq == lane.seq and may_share)
        return seq <= lane.seq and not is_candidate and not 0 < lane.date_ms < time_ms

    def _is_late(self, lane: Lane, message: Message, *, fetched: bool) -> bool:
        is_next_candidate = message.header.seq == lane.seq and lane.cursor is None
        return fetched or message.late or message.completes or not is_next_candidate

    def _expect_repeats(self, lane: Lane) -> None:
        lane.repeats = max(lane.repeats[0], lane.seq), lane.newest_ms

    # Gaps.

    def settle(
        self, verdict: GapVerdict, *, is_excused: bool = False, is_news: bool = True
    ) -> None:
        """Take a part of a gap that no relay has given.

        Args:
            verdict: What the relays say of it.
            is_excused: It precedes the first run, or was read, so it is never reported.
            is_news: False if it is reported only once it is final.
        """
        gap, name = verdict.gap, verdict.gap.namespace_id
        lane = self.get(name, gap.parent_id)
        before, parts = lane.fields(), within(lane.gaps, gap.first, gap.last)
        if gap.first <= lane.seq + 1 <= gap.last:
            parts = union(parts, [(lane.seq + 1, gap.last)])
            lane.seq = gap.last
            lane.origin = (gap.last, 0) if is_excused and lane.is_fresh else lane.origin
            self.lanes.move_to_end(name)
            if gap.newest_ms and (is_excused or (gap.final and not verdict.is_disputed)):
                lane.dated_seq, lane.newest_ms = gap.last, max(lane.newest_ms, gap.newest_ms)
            elif gap.final:  # one relay's date must not make a new beginning look old
                lane.told_ms = max(lane.told_ms, gap.newest_ms)
        if not (is_excused or verdict.is_void) and (is_news or gap.final):
            for first, last in minus(parts, lane.quiet):
                self.emit(replace(gap, first=first, last=last, parent_id=lane.parent))
        if verdict.is_confirmed:
            lane.gaps, lane.quiet = minus(lane.gaps, parts), minus(lane.quiet, parts)
        elif parts:
            lane.gaps, self.unsettled[name] = union(lane.gaps, parts)[-GAPS_MAX:], None
            if gap.final or is_excused:
                lane.quiet = union(lane.quiet, parts)[-GAPS_MAX:]
        if lane.fields() != before:
            self.emit(self.position(name))
        self.close_excerpt(verdict)

    def reopen(self, name: NamespaceId, ranges: SeqRanges) -> None:
        """Report as missing what the position has passed as if it was read."""
        lane = self.get(name)
        for first, last in minus(within(ranges, 1, lane.seq), lane.gaps):
            lane.gaps = union(lane.gaps, [(first, last)])[-GAPS_MAX:]
            self.emit(Gap(name, first, last, "missing", None, lane.parent))
            self.emit(self.position(name))

    # Reading again.

    def rewind(self, name: NamespaceId, seq: int) -> bool:
        """Note that the stream is behind a sequence; False unless that lowers its cursor."""
        lane = self.get(name)
        if seq >= (lane.seq if lane.cursor is None else lane.cursor):
            return False
        lane.cursor = seq
        self._expect_repeats(lane)
        return True

    def compare(self, heads: Mapping[NamespaceId, Head]) -> None:
        """Set cursors back where a relay's lane may differ from the one that was read.

        A stream begins one message before the relay's head or the position, whichever is lower,
        and at 0 if the head is newer without being higher. No request is made for a single lane.
        """
        for name, lane in self.lanes.items():
            if not (seq := lane.dated_seq) or not lane.seq:
                continue
            head = heads.get(name) or Head(namespace_id=name, parent_id=name)
            held, is_newer = max(head.latest_seq, head.floor_seq), head.newest_ms > lane.newest_ms
            after = 0 if is_newer and held <= seq else max(min(held, seq) - 1, head.floor_seq)
            if after >= seq or (held >= seq and head.newest_ms == lane.newest_ms):
                continue
            self.is_rewound |= self.rewind(name, after)
            lane.is_probed = bool(lane.cursor) and (is_newer or after < held)
            if 0 < held < seq and not is_newer:
                self.report_beyond(Beyond(name, held, lane.seq))

    def _read_probed_lanes_again(self) -> None:
        """One new stream serves them all, however many have begun again."""
        for name, lane in self.lanes.items():
            if lane.is_probed:
                lane.is_probed = False
                self.is_rewound |= self.rewind(name, 0)

    def report_beyond(self, event: Beyond) -> None:
        """Report it, unless the lane is so old that a relay may forget it and its sender too."""
        date_ms = self.peek(event.namespace_id).date_ms
        if not 0 < date_ms <= max(self.horizon_ms, self.relay_horizon_ms):
            self.emit(event)

    # Witnesses.

    def owes(self, end: ReportedHead) -> bool:
        """Return whether the application lacks the message of a head, if it exists."""
        if self.senders.wants_lane(end.lane) is False:
            return False
        lane = self.peek(end.lane)
        if end.seq <= lane.seq and (
            not 0 < lane.date_ms < end.timestamp or inside(lane.gaps, end.seq)
        ):
            return False
        if lane.is_fresh and end.timestamp <= self.read_ms:
            return False
        return not self._is_before(lane, end, self.start_of(end.parent, None).start_ms)

    @property
    def read_ms(self) -> int:
        """`forgotten_ms`, as far as no relay can have raised it to hide a message.

        A relay can sign lanes of its own and have them retired. So this run's lanes count only
        once every witness has had the time to show what was hidden before.
        """
        self._began_at = min(self._began_at, self.now)
        has_settled = 1000 * (self.now - self._began_at) > _RECENT_MS
        forgotten_ms = self.forgotten_ms if has_settled else self._saved_forgotten_ms
        return min(forgotten_ms, self.horizon_ms, self.clock_ms - _RECENT_MS)

    # Retiring.

    def retire_old(self, horizon_ms: int) -> None:
        """Retire the lanes that a horizon has passed, unless something is still asked for."""
        self.horizon_ms = horizon_ms
        if self._sweeps.is_due(len(self.lanes)):
            for name, lane in list(self.lanes.items()):
                if lane.is_behind(horizon_ms, self.clock_ms):
                    self._retire(name)

    def limit(self, lanes_max: int) -> None:
        """Retire the lanes that moved longest ago."""
        while len(self.lanes) > max(lanes_max, len(self.topics)):
            self._retire(next(each for each in self.lanes if each not in self.topics))

    def _retire(self, name: NamespaceId) -> None:
        if name not in self.topics:
            self._retired.add(self.lanes.pop(name))
