"""Where a stream's next micro-batch ends.

The limit is shared among the lanes (`offsets.advance`, `time_order`). Each lane then advances as
far as its messages have arrived with their payloads (`arrivals`), and the share that a waiting
lane does not use goes to the others. A range that a lane passes unread is recorded in the position
as *owed* (`position`), and is read once a relay has it, unless it expires first. The stream of
``ingest`` records no such ranges, because ``ingest`` keeps its own account, which also covers
rejected rows.

A range that not every listed relay reports as deleted is such a hole too (`agreement`).
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from itertools import groupby

from luxrelay.archive.source._checkpoint.position import OWED_MAX, Newness, Position
from luxrelay.archive.source._planning.batch_size import candidates, cut_to_bytes
from luxrelay.archive.source._planning.ranges import refuse_loss
from luxrelay.archive.source._planning.starts import unseen_starts
from luxrelay.archive.source._planning.time_order import RelayTimes, advance_in_time
from luxrelay.archive.source._relays.arrivals import ArrivalFinder, Arrivals, Measures
from luxrelay.archive.source._relays.survey import Survey
from luxrelay.archive.source.offsets import (
    Offsets,
    Span,
    advance,
    beside,
    described,
    expired_spans,
    joined,
    overlap,
    spans_between,
)
from luxrelay.archive.source.options import SourceOptions
from luxrelay.bus.constants import MAX_U64

_LOG = logging.getLogger("luxrelay.archive")


@dataclass(slots=True)
class BatchEnd:
    """The planning of one micro-batch; `position` raises as `ArrivalFinder`, or for a loss."""

    options: SourceOptions
    survey: Survey
    finder: ArrivalFinder
    now_ms: int
    horizon_ms: int
    """Every listed relay may have forgotten the lanes that are no newer."""
    room: int | None
    """Sequences that the batch may still take; None for all."""
    waiting: set[str] = field(default_factory=set)
    """Lanes that stand at an obstacle; those that are given are not looked at."""
    bytes_max: int | None = None
    """The limit in bytes, which needs one in sequences beside it."""
    until_ms: int | None = None
    """With a resolved time: only messages that were signed earlier are read."""
    late_bytes: int = 0
    """Of the owed messages that the batch takes out of turn."""
    has_late: bool = False
    """Whether any owed message has come."""
    _measures: dict[str, dict[int, Measures]] = field(default_factory=dict)
    """Of the messages that the batch reads in order, by lane and sequence."""

    def position(
        self,
        start: Position,
        target: Offsets,
        newness: Mapping[str, Newness],
        *,
        retry: bool = True,
        deleted: Sequence[Span] = (),
    ) -> Position:
        """Return the end of the batch.

        Args:
            start: Where it begins.
            target: How far the lanes are to be read in the end.
            newness: Of each namespace.
            retry: Look whether owed messages have come.
            deleted: What the only relays that carry its topic have deleted.

        """
        added = {name for name in target if newness.get(name) is Newness.ADDED}
        begin = dict(start.lasts)
        for name in added:
            if name in self.survey.reach:
                begin[name] = max(begin.get(name, 0), self._before_first(name, target[name]))
        owed, given_up, below = list(start.owed), list[Span](), Offsets()
        if retry:
            skipping = {span.namespace.hex() for span in deleted}
            standing = {name: last for name, last in begin.items() if name not in skipping}
            owed, given_up, below = self._still_owed(start, standing)
        # The last relay has confirmed these now.
        refuse_loss(self.options, self.survey, overlap(start.unconfirmed, given_up))
        # With failOnDataLoss=false they become owed, so that a later strict run does not fail.
        refuse_loss(self.options, self.survey, deleted)
        first = begin | below
        lasts, passed = self._advance(first | {x.namespace.hex(): x.last for x in deleted}, target)
        if ends := self._earlier_ends(first, target, passed):
            passed, lasts = beside(passed, spans_between(lasts | ends, lasts)), lasts | ends
            lasts = {name: last for name, last in lasts.items() if last or name in begin}
            self.waiting -= ends.keys()  # they have not reached their obstacles
        owed = beside(owed, beside(spans_between(below, {x: lasts[x] for x in below}), passed))
        lasts |= {name: max(lasts[name], begin[name]) for name in below}
        passed = joined([*beside(passed, owed), *deleted])
        selection = self.options.scope, self.options.pattern_texts, self.survey.reach.keys()
        end = replace(start.selecting(*selection), lasts=lasts)
        if self.options.deliver == "tasks":
            return end
        if passed:
            _LOG.warning(
                "source luxrelay: going on without %s; what comes before it expires is read late",
                described(passed, self.survey.names_of(passed)),
            )
        moved = {name: last for name, last in begin.items() if last > start.lasts.get(name, 0)}
        unseen = unseen_starts(self.options, self.survey, moved)
        unseen = overlap(unseen, spans_between(start.lasts, moved))
        owed, starts = [*owed, *unseen], joined([*start.owed_starts(), *unseen])
        kept = _newest(joined([*owed, *passed]))
        given_up += beside([*owed, *passed], kept)
        if given_up:
            text = described(given_up, self.survey.names_of(given_up))
            _LOG.warning("source luxrelay: no longer waiting for %s", text)
        expired = expired_spans(spans_between(begin, lasts), self.survey.reach)
        known = [x for x in expired if newness.get(x.namespace.hex()) is Newness.KNOWN]
        if start.horizon_ms:  # the start of a lane may have been read before the lane was dropped
            given_up, known = ([x for x in each if x.first > 1] for each in (given_up, known))
        if self.survey.down and self.options.heads == "contiguous":
            expired = []  # it is owed, or a relay has served it against its own head
        lost = sum(span.size for span in beside([*expired, *given_up], [*kept, *starts]))
        unconfirmed = tuple(overlap(kept, [*start.unconfirmed, *known]))
        began = {span.namespace.hex(): span.last for span in overlap(kept, starts)}
        return replace(
            end, owed=tuple(kept), unconfirmed=unconfirmed, began=began, lost=start.lost + lost
        )

    def _before_first(self, name: str, last: int) -> int:
        return min(self.survey.reach[name].earliest - 1, last)

    def _still_owed(
        self, start: Position, lasts: Offsets
    ) -> tuple[list[Span], list[Span], Offsets]:
        """Return what stays owed, what has expired, and the lanes that go on from further below.

        Those have read nothing above an owed range. Its messages may be newer than the backlog of
        other lanes, so they take their turn in time, and do not move Spark's watermark ahead.
        """
        kept, expired, below = list[Span](), list[Span](), Offsets()
        for found in self.finder.arrivals(start.owed, enough=self.room):
            name = found.span.namespace
            awaited = found.awaited()
            if name.hex() not in self.survey.reach and (
                self.survey.listed == 1 or start.dates.get(name.hex(), 0) < self.horizon_ms
            ):
                awaited = []  # the relays have forgotten the lane
            whole = [Span(name, seq, seq) for seq in sorted(found.whole)]
            expired += beside([found.span], [*awaited, *whole])
            kept += awaited
            self.has_late |= bool(whole)
            if whole and found.span.last == lasts.get(name.hex()):
                kept += whole
                below[name.hex()] = whole[0].first - 1
            else:
                kept += [x for x in whole if not self._takes_late(found.measures[x.first])]
        return kept, expired, below

    def _takes_late(self, message: Measures) -> bool:
        """Return whether an owed message that has come fits into the batch, and count it if so."""
        if self.until_ms is not None and message.signed_ms >= self.until_ms:
            return False
        size = self.late_bytes + message.size_bytes
        if self.bytes_max is not None and self.late_bytes and size > self.bytes_max:
            self.room = 0
        if self.room == 0:
            return False
        self.room, self.late_bytes = self.room and self.room - 1, size
        return True

    def _measure(self, found: Arrivals, last: int) -> None:
        taken = {seq: x for seq, x in found.measures.items() if found.span.first <= seq <= last}
        self._measures.setdefault(found.span.namespace.hex(), {}).update(taken)

    def _earlier_ends(self, begin: Offsets, target: Offsets, passed: Sequence[Span]) -> Offsets:
        """Return the ends of the lanes that the resolved time or the limit in bytes cuts short."""
        ends: Offsets = {}
        if self.until_ms is not None:
            if self.waiting and self.finder.faults:  # no lane may overtake one that was not listed
                return {name: begin.get(name, 0) for name in self._measures}
            for name, lane in self._measures.items():  # a relay may have hidden these from `target`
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
        cut = cut_to_bytes(self.options, self._measures, room, least)
        return ends | {name: min(last, ends.get(name, last)) for name, last in cut.items()}

    def _may_exceed(self, spans: Sequence[Span]) -> bool:
        """Return whether the lanes of some spans have more bytes stored than the batch takes."""
        heads = self.survey.by_lane({span.namespace.hex() for span in spans}).values()
        stored = sum(max(head.size_bytes for head in each) for each in heads)
        return self.bytes_max is not None and stored > self.bytes_max

    def _advance(self, begin: Offsets, target: Offsets) -> tuple[Offsets, list[Span]]:
        """Return the last sequences of the batch, and what it passes unread."""
        lasts, passed = dict(begin), list[Span]()
        is_final = self.options.rows == "raw" and self.options.deliver == "rows"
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
                last = min(passage.last, target[name])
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
        if self.room is None or self.options.deliver == "tasks":
            # `ingest` has no watermark, and equal shares keep a busy lane from delaying the others.
            end = advance(start, target, self.room)
        else:
            with closing(RelayTimes(self.finder)) as times:
                end = advance_in_time(start, target, self.room, times)
        return {name: last for name, last in end.items() if last > start[name]}


def _newest(owed: Sequence[Span]) -> list[Span]:
    lanes = groupby(owed, key=lambda span: span.namespace)
    return [span for _, spans in lanes for span in list(spans)[-OWED_MAX:]]
