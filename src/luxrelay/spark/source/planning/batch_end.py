"""Proposes where a stream's next micro-batch ends.

The limit is shared among the lanes (`offsets.advance`, `time_order`). Each lane then advances as
far as its messages have arrived with their payloads (`arrivals`), and the share that a waiting lane
does not use goes to the others. The ledger decides what becomes of a range that is passed unread.
"""

from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from statistics import fmean
from typing import NamedTuple

from luxrelay.bus.constants import MAX_U64
from luxrelay.bus.records.body import EXPANSION_MAX
from luxrelay.bus.records.pack import END_BYTES
from luxrelay.spark.source.checkpoint.position import Position
from luxrelay.spark.source.ledger.erasures import erased_ranges
from luxrelay.spark.source.ledger.facts import PageFindings
from luxrelay.spark.source.offsets import Offsets, Span, advance, joined, spans_between
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.planning.batch_size import (
    candidates,
    candidates_by_records,
    cut_to_limits,
    rows_of,
)
from luxrelay.spark.source.planning.evidence import findings_of
from luxrelay.spark.source.planning.time_order import RelayTimes, advance_in_time
from luxrelay.spark.source.relays.arrivals import ArrivalFinder, Arrivals, Measures, Passage
from luxrelay.spark.source.relays.survey import Survey


class Proposal(NamedTuple):
    """A proposed end of a micro-batch, as the arguments of `SourceLedger.settle`."""

    lasts: Offsets
    findings: PageFindings
    examined: list[Span]


@dataclass(slots=True)
class BatchEnd:
    """The planning of one micro-batch; `propose` raises as `ArrivalFinder`."""

    options: SourceOptions
    survey: Survey
    finder: ArrivalFinder
    now_ms: int
    room: int | None
    """Sequences that the batch may still take; None for all."""
    waiting: set[str] = field(default_factory=set)
    """Lanes that stand at an obstacle; those that are given are not looked at."""
    bytes_max: int | None = None
    """The limit in bytes, which needs one in sequences beside it."""
    until_ms: int | None = None
    """The resolved time, if one is used: only messages that were signed earlier are read."""
    weights: Mapping[str, float] = field(default_factory=dict)
    """`found_weights` of earlier plannings."""
    late_bytes: int = 0
    """The total size of the owed messages that the batch takes out of turn."""
    has_late: bool = False
    """Whether any owed message has come."""
    _room_rows: int = field(init=False)
    """Rows that the batch may take beside the owed messages."""
    found: list[Arrivals] = field(default_factory=list)
    """What the pages have shown."""
    _measures: dict[str, dict[int, Measures]] = field(default_factory=dict)
    """The measures of the messages that the batch reads in order, by lane and sequence."""
    _erased: dict[str, list[tuple[int, int]]] | None = None

    def __post_init__(self) -> None:
        self._room_rows = self.room or 0

    def found_weights(self) -> dict[str, float]:
        """Return the mean rows of a message, for the lanes that `propose` has looked at."""
        return {
            name: fmean([rows_of(self.options, each) for each in lane.values()])
            for name, lane in self._measures.items()
            if lane
        }

    def propose(self, start: Position, skips: Offsets, target: Offsets, *, retry: bool) -> Proposal:
        """Return how far the batch goes.

        Args:
            start: Where it begins.
            skips: Where the ledger lets some lanes go on.
            target: How far the lanes are to be read in the end.
            retry: Look whether owed messages have come.

        """
        begin = {**start.lasts, **skips}
        examined, late, below = self._owed(start.owed if retry else (), begin)
        first = begin | below
        lasts, passed = self._advance(first, target)
        if ends := self._earlier_ends(first, target, passed):
            lasts = {name: last for name, last in (lasts | ends).items() if last or name in begin}
            # These lanes now end before the hole or the missing payload at which they would wait.
            self.waiting -= ends.keys()
        in_order = spans_between(first, lasts)
        findings = findings_of(self.options, self.survey, in_order, late, self.found)
        findings.failed = self.finder.faults.keys()
        return Proposal(lasts | {x: max(lasts[x], begin[x]) for x in below}, findings, examined)

    def _before_first(self, name: str, last: int) -> int:
        return min(self.survey.reach[name].earliest - 1, last)

    def _owed(self, owed: Sequence[Span], lasts: Offsets) -> tuple[list[Span], list[Span], Offsets]:
        """Return the owed ranges that were examined, those to read late, and lanes to set back.

        A lane is set back if it has read nothing above an owed range whose messages have come.
        Those messages may be newer than the backlog of other lanes. So they are read in time order
        with that backlog, and do not move Spark's watermark ahead.
        """
        examined, late, below, enough = list[Span](), list[Span](), Offsets(), self.room
        for found in self.finder.arrivals(owed, enough=enough):
            name, _, last = found.span
            self.found.append(found)
            self.has_late |= bool(found.whole)
            is_cut = enough is not None and len(found.whole) >= max(1, enough)
            examined.append(found.span._replace(last=max(found.whole)) if is_cut else found.span)
            if found.whole and last == lasts.get(name.hex()):
                below[name.hex()] = min(found.whole) - 1
            else:
                taken = (
                    seq for seq in sorted(found.whole) if self._takes_late(found.measures[seq])
                )
                late += (Span(name, seq, seq) for seq in taken)
        return examined, late, below

    def _takes_late(self, message: Measures) -> bool:
        """Return whether an owed message that has come fits into the batch, and count it if so."""
        if self.until_ms is not None and message.signed_ms >= self.until_ms:
            return False
        size = self.late_bytes + message.size_bytes
        room_rows = self._room_rows - rows_of(self.options, message)
        is_full = self.bytes_max is not None and (size > self.bytes_max or room_rows < 0)
        if is_full and self.late_bytes:
            self.room = 0
        if self.room == 0:
            return False
        self.room, self.late_bytes = self.room and self.room - 1, size
        self._room_rows = room_rows
        return True

    def _measure(self, found: Arrivals, last: int) -> None:
        taken = {seq: x for seq, x in found.measures.items() if found.span.first <= seq <= last}
        self._measures.setdefault(found.span.namespace.hex(), {}).update(taken)

    def _earlier_ends(self, begin: Offsets, target: Offsets, passed: Sequence[Span]) -> Offsets:
        """Return the ends of the lanes that the resolved time or a limit cuts short."""
        ends: Offsets = {}
        if self.until_ms is not None:
            if self.waiting and self.finder.faults:  # no lane may overtake one that was not listed
                return {name: begin.get(name, 0) for name in self._measures}
            # Check the timestamps again: a relay may have hidden a newer message when `target` was
            # computed.
            for name, lane in self._measures.items():
                if newer := [seq for seq, x in lane.items() if x.signed_ms >= self.until_ms]:
                    last = ends[name] = min(newer) - 1
                    self._measures[name] = {seq: x for seq, x in lane.items() if seq <= last}
            # A hole just below a message that waits may be newer than the resolved time itself.
            for namespace, first, last in passed:
                name = namespace.hex()
                if first <= ends.get(name, target[name]) <= last:
                    ends[name] = first - 1
        if self.bytes_max is None:
            return ends
        room, least = self.bytes_max - self.late_bytes, 0 if self.late_bytes else 1
        cut = cut_to_limits(self.options, self._measures, room, self._room_rows, least)
        return ends | {name: min(last, ends.get(name, last)) for name, last in cut.items()}

    def _may_exceed(self, spans: Sequence[Span]) -> bool:
        """Return whether the lanes of some spans may store more than the batch takes."""
        heads = self.survey.by_lane({span.namespace.hex() for span in spans}).values()
        stored = sum(max(head.size_bytes for head in each) for each in heads)
        rows_max = EXPANSION_MAX * stored // END_BYTES
        may_have_more_rows = self.options.gives_records and rows_max > self._room_rows
        return self.bytes_max is not None and (stored > self.bytes_max or may_have_more_rows)

    def _advance(self, begin: Offsets, target: Offsets) -> tuple[Offsets, list[Span]]:
        """Return the last sequences of the batch, and what it passes unread."""
        lasts, passed = dict(begin), list[Span]()
        is_final = self.options.gives_raw_rows
        # Nothing can still arrive before the resolved time, so no lane waits at an obstacle.
        now_ms = self.now_ms if self.until_ms is None else 2 * MAX_U64
        while self.room != 0:
            going = {
                name: last
                for name, last in target.items()
                if last > lasts.get(name, 0) and name not in self.waiting
                if name in self.survey.reach
            }
            spans = spans_between(lasts, self._shares(lasts, going))
            if self.options.heads == "latest":
                for found in self.finder.arrivals(spans) if self._may_exceed(spans) else ():
                    self._measure(found, found.span.last)
                return lasts | {span.namespace.hex(): span.last for span in spans}, passed
            waiting = len(self.waiting)
            for found in self.finder.arrivals(spans, now_ms):
                name = found.span.namespace.hex()
                passage = found.passage(now_ms, is_final=is_final)
                if not found.due and passage.last < found.span.last:
                    passage = self._past_erased(found.span, passage)
                last = min(passage.last, target[name])
                self.found.append(found)
                self._measure(found, last)
                if last >= found.span.first:
                    lasts[name] = last
                if last < found.span.last:
                    self.waiting.add(name)
                # A raw row says by itself that its payload is missing.
                unread = [*passage.holes, *(passage.bare if self.options.rows != "raw" else ())]
                passed += [span._replace(last=min(span.last, last)) for span in unread]
                if self.room is not None:
                    self.room = max(0, self.room - sum(seq <= last for seq in found.due))
            if len(self.waiting) == waiting:
                break
        return lasts, joined(passed)

    def _past_erased(self, span: Span, passage: Passage) -> Passage:
        """Return the passage of a span in which no page has a message, up to its last erased one.

        A lane passes a hole when the message behind it is due. If that message is erased, the lane
        would wait for its sender's next one, and not report the erasure until then.
        """
        if self._erased is None:
            heads = (x for held in self.survey.heads.values() for x in held if x.erased)
            lanes = self.survey.by_lane({head.namespace_id.hex() for head in heads})
            self._erased = {name: erased_ranges(each) for name, each in lanes.items()}
        top = max((last for _, last in self._erased.get(span.namespace.hex(), ())), default=0)
        # `ingest` compares its gaps with the signed orders.
        if top <= passage.last or self.options.deliver != "rows":
            return passage
        unread = Span(span.namespace, passage.last + 1, min(top, span.last))
        return Passage(unread.last, [unread], [])

    def _shares(self, lasts: Offsets, target: Offsets) -> Offsets:
        """Return how far the limit lets each lane go; it counts from a lane's first message."""
        start = {
            name: max(lasts.get(name, 0), self._before_first(name, last - 1))
            for name, last in target.items()
        }
        backlog = {name: last - start[name] for name, last in target.items()}
        if self.room is not None and self.bytes_max is not None:
            heads = self.survey.by_lane(backlog.keys())
            self.room = min(self.room, candidates(backlog, heads, self.bytes_max))
            if backlog and self._room_rows > 0:
                by_records = candidates_by_records(backlog, self.weights, self._room_rows)
                self.room = min(self.room, by_records)
        if self.room is None or self.options.deliver == "tasks":
            # `ingest` has no watermark, and equal shares keep a busy lane from delaying the others.
            end = advance(start, target, self.room)
        else:
            with closing(RelayTimes(self.finder)) as times:
                end = advance_in_time(start, target, self.room, times)
        return {name: last for name, last in end.items() if last > start[name]}
