"""Tracks which messages some relay has with their payload, and so how far a lane can be read.

A head says neither where the holes of a lane are nor whether a header has its payload. So the
planner reads the headers of a range first, with each payload's start. A lane waits at a hole or a
bare header until that has become *due*: ``holePatienceMs`` after a relay received the header, or
the one behind the hole. The relay's times show that without any saved state.

The offset of a stream is final, so `ArrivalFinder` follows `agreement` there. A message that the
heads of all listed relays cover is at the honest one, whichever that is. Any other must have a
valid signature. The first of those are fetched whole, checked, and kept for the tasks, since the
relay that has shown them may not serve them again.
"""

import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median_low
from typing import Any, Final, NamedTuple

from luxrelay.bus.seq_ranges import minus, of_seqs
from luxrelay.errors import SyncRemoteError
from luxrelay.spark.rows.schema import MAX_I64
from luxrelay.spark.source.clock import Clock
from luxrelay.spark.source.connection import (
    CHUNK_ALONE,
    CONTENTS_MAX,
    Copies,
    due_ms,
    has_arrived,
    records_of,
    size_of,
    timestamp_of,
)
from luxrelay.spark.source.ledger.facts import SKEW_MS
from luxrelay.spark.source.offsets import Span, deleted_upto, joined
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.relays.agreement import Heads, gone_upto, held_by_all
from luxrelay.spark.source.relays.asking import Faults, ask_each, no_relay_answers
from luxrelay.spark.source.relays.headers import MARKS
from luxrelay.spark.source.relays.verifier import Verifier
from luxrelay.sync.heads import PeerHead
from luxrelay.sync.messages import LaneRange, PageFlow, SyncPage, WireMessage
from luxrelay.sync.rpc.client import RelaySyncClient
from luxrelay.sync.rpc.config import LANES_MAX

COPIES_BYTES: Final = 4 * 1024 * 1024
"""The size limit of the payloads that the planner checks and keeps, per relay and micro-batch."""
_WHOLE: Final = PageFlow(silence_s=10.0)
_PAUSE_S: Final = 0.25


class Passage(NamedTuple):
    """How far a lane may be read."""

    last: int
    holes: list[Span]
    """Ranges up to ``last`` that relays still expect."""
    bare: list[Span]
    """Ranges up to ``last`` whose payloads no relay has."""


class Measures(NamedTuple):
    """What decides whether a message fits into a micro-batch."""

    size_bytes: int
    signed_ms: int
    received_ms: int
    records: int


@dataclass(slots=True)
class Arrivals:
    """The messages of one range that any of the relays has."""

    span: Span
    whole: set[int] = field(default_factory=set)
    due: dict[int, int] = field(default_factory=dict)
    """When the wait ends for a header's payload or for a hole below it, by sequence.

    It includes the headers that were seen above the range.
    """
    gone: int = 0
    """Messages that are missing up to this sequence will never arrive."""
    bare_due: dict[int, list[int]] = field(default_factory=dict)
    """When the wait ends for each header without a payload, by the sender's and relays' clocks."""
    measures: dict[int, Measures] = field(default_factory=dict)
    cut: set[int] = field(default_factory=set)
    """The messages of `whole` that have come as an excerpt."""
    stripped: set[int] = field(default_factory=set)
    """The headers in one relay's answer whose payloads it has had and deleted."""
    deleted: dict[str, list[Span]] = field(default_factory=dict)
    """The spans that each relay does not serve and no longer expects, or has deleted the payload
    of."""

    def note(self, messages: Iterable[WireMessage], patience_ms: int) -> None:
        """Record the messages that a relay served."""
        latest_ms = time.time_ns() // 1_000_000 + SKEW_MS
        for message in messages:
            seq, due = message.seq, due_ms(message, patience_ms)
            if message.received_at > latest_ms:  # the lane would wait while its messages expire
                due = timestamp_of(message) + patience_ms
            self.due[seq] = min(due, self.due.get(seq, due))
            self.measures[seq] = Measures(
                size_of(message), timestamp_of(message), message.received_at, records_of(message)
            )
            if not has_arrived(message):
                self.bare_due.setdefault(seq, [timestamp_of(message) + patience_ms]).append(due)
                if message.blob_deleted:
                    self.stripped.add(seq)
            elif seq <= self.span.last:
                self.whole.add(seq)
                self.cut.update([seq] if message.excerpt else ())

    def add(self, other: Arrivals) -> None:
        """Record what one more relay has."""
        # A header without its payload does not say how many records that has.
        filled = {seq: other.measures[seq] for seq in other.whole - self.whole}
        self.measures = other.measures | self.measures | filled
        self.whole |= other.whole
        self.cut |= other.cut
        both = {x: min(self.due[x], other.due[x]) for x in self.due.keys() & other.due.keys()}
        self.due |= other.due | both
        for seq, (signed, *dues) in other.bare_due.items():
            self.bare_due.setdefault(seq, [signed]).extend(dues)

    def _payload_due(self, seq: int) -> int:
        """Return when the wait for a payload ends; where relays differ, the signed time decides."""
        signed, *dues = self.bare_due.get(seq, [0, self.due[seq]])
        return median_low([min(dues), max(dues), signed])

    def passage(self, now_ms: int, *, is_final: bool) -> Passage:
        """Return the range up to its first obstacle that is not due, or past a hole at its end.

        With ``is_final``, a header that passes without its payload is never read again, so one
        relay's times do not cut that wait short.
        """
        name, reached = self.span.namespace, self.span.first - 1
        holes, bare = [], []
        # Any later message ends the wait, so one relay cannot prolong it by its times of arrival.
        last_due = max((seq for seq, at_ms in self.due.items() if at_ms <= now_ms), default=0)
        for seq in sorted(self.due):
            if reached >= self.span.last:
                break
            reached = max(reached, min(seq - 1, self.gone))
            due = seq <= last_due
            if reached < seq - 1:
                if not due:
                    break
                holes.append(Span(name, reached + 1, seq - 1))
                reached = seq - 1
            if seq > self.span.last:
                break
            if seq not in self.whole:
                if not due or (is_final and self._payload_due(seq) > now_ms):
                    break
                bare.append(Span(name, seq, seq))
            reached = seq
        else:
            reached = max(reached, min(self.span.last, self.gone))
        return Passage(reached, holes, joined(bare))


@dataclass(slots=True)
class ArrivalFinder:
    """Finds out what has arrived, for one plan."""

    options: SourceOptions
    heads: Heads
    """The heads of each relay that answers."""
    verifier: Verifier | None = None
    """Without one, the word of any relay shows that a message has arrived."""
    from_ms: int = 0
    """Messages that were signed earlier are left out."""
    faults: Faults = field(default_factory=dict)
    """The relays that have failed, and are not asked again."""
    copies: Copies = field(default_factory=dict)
    """The whole messages that the verifier has checked."""
    _room: dict[str, int] = field(default_factory=dict)

    def arrivals(
        self, spans: Sequence[Span], now_ms: int | None = None, *, enough: int | None = None
    ) -> list[Arrivals]:
        """Return what has arrived of each span; a relay is asked for what those before it lack.

        Args:
            spans: Ranges that do not overlap.
            now_ms: For `Arrivals.passage`: look behind a hole at the end of a span, and not far
                beyond an obstacle that is not due then.
            enough: Look no further in a span once a relay has shown this many whole messages.

        Raises:
            SyncUnreachableError: every relay fails.

        """
        found, names = [Arrivals(span) for span in spans], {span.namespace for span in spans}
        most = MAX_I64 if enough is None else enough
        lanes: dict[bytes, dict[str, PeerHead]] = {name: {} for name in names}
        for relay, held in self.heads.items() if spans else ():
            for stated in (each for each in held if each.namespace_id in names):
                lanes[stated.namespace_id][relay] = stated
        if self.verifier:
            self._note_common(found, lanes, now_ms, most)
        reported: list[list[int]] = [[] for _ in found]
        for relay in self.heads:
            lacking = [
                (number, _Question(Arrivals(each.span), head, each, most))
                for number, each in enumerate(found)
                if len(each.whole) < each.span.size
                and (head := lanes[each.span.namespace].get(relay))
            ]
            asked = {relay: [question for _, question in lacking]}
            answered = self._ask(asked, now_ms, self.verifier)
            for number, question in lacking:
                if answered:
                    found[number].add(question.arrivals)
                    found[number].deleted[relay] = question.deleted()
                reported[number].append(question.gone(answered=bool(answered)))
        for each, marks in zip(found, reported, strict=True):
            each.gone = gone_upto(marks, len(self.options.relays))
        if self.faults and self.faults.keys() >= self.heads.keys():
            raise no_relay_answers(self.faults)
        return found

    def _note_common(
        self,
        found: Sequence[Arrivals],
        lanes: Mapping[bytes, Mapping[str, PeerHead]],
        now_ms: int | None,
        enough: int,
    ) -> None:
        """Note the messages that the heads of all relays cover, and that came whole."""
        listed = len(self.options.relays)
        common = [
            (each, span)
            for each in found
            if (span := held_by_all(each.span, lanes[each.span.namespace].values(), listed))
        ]
        # Heads do not show a payload that is still on its way. A stream that keeps up meets those,
        # and asking all relays for one page takes no longer than asking one.
        relays = [relay for relay in self.heads if relay not in self.faults]
        if sum(span.size for _, span in common) > CHUNK_ALONE:
            del relays[1:]
        asked = {
            relay: [
                _Question(Arrivals(x), lanes[x.namespace][relay], Arrivals(x), enough)
                for _, x in common
            ]
            for relay in relays
        }
        if len(self._ask(asked, now_ms, None)) == len(relays):
            for (each, _), *answers in zip(common, *asked.values(), strict=True) if relays else ():
                each.whole = set.intersection(*(x.arrivals.whole for x in answers))
                each.due = {seq: answers[0].arrivals.due[seq] for seq in each.whole}
                each.measures = {seq: answers[0].arrivals.measures[seq] for seq in each.whole}

    def _ask(
        self, asked: Mapping[str, list[_Question]], now_ms: int | None, verifier: Verifier | None
    ) -> list[str]:
        """Put questions to some relays at once, and return those that have answered."""

        def ask(relay: str, client: RelaySyncClient) -> _RelayProbe:
            room = self._room.get(relay, COPIES_BYTES) if verifier else 0
            probe = _RelayProbe(client, self.options, now_ms, self.from_ms, verifier, room)
            probe.at(asked[relay])
            return probe

        relays = [relay for relay in asked if asked[relay] and relay not in self.faults]
        headers = max((sum(y.arrivals.span.size for y in asked[x]) for x in relays), default=0)
        probes, faults = ask_each(self.options, relays, ask, headers)
        self.faults |= faults
        for relay, probe in probes.items() if verifier else ():
            self._room[relay] = probe.room
            self.copies |= {(name, x.seq): (relay, x) for name, x in probe.copies}
        return [*probes]


def await_payloads(
    options: SourceOptions, heads: Heads, spans: Sequence[Span], clock: Clock
) -> None:
    """Return when the payloads of recent headers have arrived or are due; raises as the finder."""
    patience_ms, now_ms = options.hole_patience_ms, clock.now_ms()
    from_ms, end_ms = max(0, now_ms - patience_ms - SKEW_MS), now_ms + patience_ms
    recent = {
        x.namespace_id for held in heads.values() for x in held if x.latest_timestamp >= from_ms
    }
    spans = [span for span in spans if span.namespace in recent]
    finder = ArrivalFinder(options, heads, from_ms=from_ms)
    while now_ms < end_ms and (
        spans := joined(
            Span(found.span.namespace, seq, seq)
            for found in finder.arrivals(spans)
            for seq, due in found.due.items()
            if due > now_ms and seq not in found.whole
        )
    ):
        clock.sleep(_PAUSE_S)
        now_ms = clock.now_ms()


@dataclass(slots=True)
class _Question:
    """What one relay is asked about one span."""

    arrivals: Arrivals
    """What the relay has answered."""
    head: PeerHead
    known: Arrivals
    """What others have shown before."""
    enough: int
    """Whole messages after which no further page is asked for."""
    after: int = 0
    """The next page is of the sequences above this one and up to ``last``, from ``cursor``."""
    reached: int = 0
    last: int = 0
    cursor: bytes = b""
    stopped: bool = False
    """The relay has messages above ``reached`` that were not looked at."""
    room: int = CONTENTS_MAX
    """Pages without a new sequence that the relay may still answer with."""

    def gone(self, *, answered: bool) -> int:
        """Return up to where the relay says that it has deleted what it has not served."""
        if not answered:
            return deleted_upto(self.head)
        found, last, earliest = self.arrivals, self.head.contiguous_seq, self.head.earliest_seq
        # A token is not served what has expired, and its deletion will close the holes below it.
        is_asked = found.span.first <= earliest <= found.span.last
        if is_asked and earliest not in found.due and earliest not in self.known.whole:
            last = max(last, earliest)
        return min(last, self.reached if self.stopped else MAX_I64)

    def deleted(self) -> list[Span]:
        """Return what the relay has deleted, up to its first header above the span."""
        found, (name, first, last) = self.arrivals, self.arrivals.span
        if len(found.whole) == found.span.size:
            return []
        last = min((seq - 1 for seq in found.due if seq > last), default=last)
        last = min(last, self.gone(answered=True))
        unserved = minus([(first, last)], of_seqs(found.due)) if first <= last else []
        return joined(Span(name, *each) for each in (*unserved, *of_seqs(found.stripped)))


@dataclass(slots=True)
class _RelayProbe:
    """Asks one relay which messages have arrived, for many lanes in a call."""

    client: RelaySyncClient
    options: SourceOptions
    now_ms: int | None
    from_ms: int
    verifier: Verifier | None
    room: int
    """Bytes of payloads that may still be fetched and kept."""
    copies: list[tuple[bytes, WireMessage]] = field(default_factory=list)
    """Each with its lane, which may be an alias (`forks`)."""

    def at(self, asked: Sequence[_Question]) -> None:
        rounds: list[list[_Question]] = []  # a call may name a namespace once
        count: dict[bytes, int] = {}
        for question in asked:
            head, (name, first, last) = question.head, question.arrivals.span
            while first in question.known.whole:
                first += 1
            if not head.earliest_seq or head.latest_seq < first:
                continue
            if self.now_ms is None and head.earliest_seq > last:
                continue
            dense = head.earliest_seq <= first and head.contiguous_seq >= last
            # With a verifier, another relay may deny that a hole at the end of the span is deleted.
            if self.now_ms is not None and (self.verifier or not dense):
                last = min(head.latest_seq, MAX_I64)
            question.after, question.reached, question.last = first - 1, first - 1, last
            number = count[name] = count.get(name, -1) + 1
            if number == len(rounds):
                rounds.append([])
            rounds[number].append(question)
        for questions in rounds:
            while questions:
                some = questions[:LANES_MAX]
                questions[: len(some)] = self._ask(some)

    def _ask(self, questions: list[_Question]) -> list[_Question]:
        """Return the questions that one call has left open."""
        # After a bad copy, fetch this relay's payloads whole: their first bytes prove nothing.
        whole = self.room > 0 or bool(self.verifier and self.client.address in self.verifier.named)
        pages = self._pages(questions, whole=whole)
        if not pages:
            raise SyncRemoteError("the relay answers for no lane", where=self.client.address)
        left = []
        for question, page in zip(questions, pages, strict=False):
            found, before = question.arrivals, question.reached
            messages = self._believed(question, page.messages, whole=whole)
            found.note(messages, self.options.hole_patience_ms)
            if not page.status.has_more:
                continue
            question.reached = page.messages[-1].seq if page.messages else before
            question.room -= question.reached <= before
            if question.room < 0:
                raise SyncRemoteError("the relay's pages do not move on", where=self.client.address)
            is_done = question.reached > found.span.last or len(found.whole) >= question.enough
            if is_done or self._waits(question, messages, before):
                question.stopped = True
                continue
            question.cursor = page.status.next_cursor
            if not question.cursor:  # the page was cut off
                question.after = question.reached
            left.append(question)
        return left + questions[len(pages) :]

    def _believed(
        self, question: _Question, messages: list[WireMessage], *, whole: bool
    ) -> list[WireMessage]:
        if self.verifier is None:
            return messages
        known, last = question.known.whole, question.arrivals.span.last
        behind = next((each.seq for each in messages if each.seq > last), last)
        new = [each for each in messages if each.seq not in known and each.seq <= behind]
        due, patience_ms = question.known.due, self.options.hole_patience_ms
        for each in (x for x in messages if x.seq in known):  # the earliest arrival counts
            due[each.seq] = min(due[each.seq], due_ms(each, patience_ms))
        valid = self.verifier.valid(
            self.client.address, question.head.parent_id, new, payloads=whole
        )
        if self.room > 0:
            self.room -= sum(len(x.header) + len(x.blob) + len(x.excerpt) for x in messages)
            name = question.head.namespace_id
            self.copies += [(name, x) for x in valid if has_arrived(x) and x.seq <= last]
        return valid

    def _pages(self, questions: Sequence[_Question], *, whole: bool) -> Sequence[SyncPage]:
        asked: dict[str, Any] = {"held": True, "from_time": self.from_ms, "flow": MARKS}
        if whole:
            asked |= {"flow": _WHOLE, "max_bytes": COPIES_BYTES}
        lanes = [
            LaneRange(
                namespace_id=x.head.namespace_id,
                from_seq=x.after,
                to_seq=x.last,
                cursor=x.cursor,
            )
            for x in questions
        ]
        if len(lanes) > 1:
            return self.client.sync_lanes(lanes, CHUNK_ALONE, **asked)
        (lane,) = lanes  # a relay of the base protocol knows only this call
        bounds = lane.namespace_id, lane.from_seq, lane.to_seq
        return [self.client.sync_page(*bounds, CHUNK_ALONE, cursor=lane.cursor, **asked)]

    def _waits(self, question: _Question, messages: Sequence[WireMessage], before: int) -> bool:
        """Return whether a page has an obstacle at which the lane would wait."""
        if self.now_ms is None:
            return False
        found, known = question.arrivals, question.known
        for message in messages:
            seq = message.seq
            after_hole = seq > before + 1 and seq - 1 not in found.due and seq - 1 not in known.due
            obstacle = after_hole or not (seq in found.whole or seq in known.whole)
            if obstacle and found.due[seq] > self.now_ms:
                return True
            before = seq
        return False
