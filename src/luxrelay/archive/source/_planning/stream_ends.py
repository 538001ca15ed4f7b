"""Plans the positions of a stream: where it begins, and where each micro-batch ends.

It asks every relay for its heads and splits them into ranges, with at most ``maxRowsPerTrigger``
rows and ``maxBytesPerTrigger`` bytes per micro-batch, the oldest first, unless Spark asks for
``ReadAllAvailable``. An empty range gets no partition. A lane waits at a missing message or
payload, for ``holePatienceMs``, while the others go on (`batch_end`).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import replace
from typing import Final, NamedTuple

from luxrelay.archive.jvm_errors import carried
from luxrelay.archive.rows.schema import MAX_I64
from luxrelay.archive.source._checkpoint.position import Position, Restart
from luxrelay.archive.source._planning.batch_end import BatchEnd
from luxrelay.archive.source._planning.bounds import require_known
from luxrelay.archive.source._planning.forgetting import (
    complete_ms,
    dated,
    forgotten_unread_ms,
    is_stale,
    missed_since,
    pruned,
    with_gone,
    with_missed,
)
from luxrelay.archive.source._planning.replay import stored_count
from luxrelay.archive.source._planning.reporting import backlog
from luxrelay.archive.source._planning.starts import (
    first_position,
    holes_at_time,
    unseen_starts,
)
from luxrelay.archive.source._planning.stream_tasks import Seen
from luxrelay.archive.source._planning.stream_view import REST_TIMES, StreamView
from luxrelay.archive.source._pyspark import (
    ReadLimit,
    ReadMaxRows,
)
from luxrelay.archive.source._relays.arrivals import ArrivalFinder
from luxrelay.archive.source._relays.restarts import current, view_of
from luxrelay.archive.source._relays.survey import Survey
from luxrelay.archive.source._tasks.late_contents import (
    with_contests,
)
from luxrelay.archive.source.offsets import (
    Offsets,
    Span,
    end_offsets,
    spans_between,
)
from luxrelay.archive.source.options import SourceOptions

_QUICK_S: Final = 0.05
_RETRY_MAX_S: Final = 5.0
"""After a planning that took longer than the first, lanes that wait and ranges that are owed are
left alone for ``REST_TIMES`` as long, up to the second: Spark plans a hundred times a second."""
_FORGOTTEN_BY_SOME: Final = (
    "messages may have been missed: not all relays confirm it, but one reports that it has deleted"
    " lanes which this query has not seen"
)


class _Idle(NamedTuple):
    """A planning that found every lane at its end."""

    start: Position
    listed: Survey
    survey: Survey
    """The heads of ``listed`` that count."""


class EndPlanner:
    """Plans the batches of one run of a query."""

    def __init__(self, options: SourceOptions, view: StreamView) -> None:
        self._options, self._view = options, view
        self.fixed: Survey | None = None
        """The heads at which a run under ``availableNow`` ends."""
        self.has_batch = False
        """Whether Spark has asked for the tasks of a batch."""
        self.keeps_owed = False
        """Whether owed messages are left for a later batch."""

        # What the last planning has found.
        self.seen = Seen({}, {}, ())
        self.available: Offsets | None = None
        self.behind = self.first_size = 0
        self.left_out: list[str] = []
        """The relays that it has gone without."""
        self.unreadable: Collection[str] = ()
        """The relays that list heads, but fail to show messages."""

        self._idle: _Idle | None = None  # while it holds, only a change needs another planning
        self._complete_ms = 0  # the offset has this only as of the last batch
        self._waiting: set[str] = set()
        self._retry_at = float("-inf")

    def first_position(self) -> Position:
        """Return where a new query begins."""
        survey = self._view.survey() if self.fixed else self._view.resolved_survey()
        if not survey.reach and (self.fixed or self._options.fail_on_unknown):
            self._view.surveyor.refuse_stalled(survey.down, {})
        require_known(self._options, survey.stated)
        self._view.first = set(survey.down)
        first, horizon = first_position(self._options, survey), self._view.surveyor.horizon
        unseen = unseen_starts(self._options, survey, first.lasts)
        unseen = sorted([*unseen, *holes_at_time(self._options, survey, first.lasts)])
        if (survey.doubted or unseen) and isinstance(self._options.starting, str):
            # Should the other relays confirm these deletions, they were before the query began.
            now_ms = horizon.now_ms if horizon else self._view.now_ms()
            began = {span.namespace.hex(): span.last for span in unseen}
            first = replace(first, horizon_ms=now_ms, owed=tuple(unseen), began=began)
        return first

    def latest_position(self, survey: Survey) -> Position:
        """Return the same for ``startingOffsets=latest``."""
        with carried():
            require_known(self._options, survey.stated)
        scope, patterns = self._options.scope, self._options.pattern_texts
        survey, horizon = current(Position(), survey), self._view.surveyor.horizon
        newest = Position(end_offsets(survey.reach), scope=scope, patterns=patterns)
        newest = dated(newest, newest, survey)
        if horizon is not None:  # what relays have deleted by now is not a loss
            newest = replace(newest, horizon_ms=horizon.horizon_ms, complete_ms=horizon.now_ms)
        self._view.reporter.unserved(newest, survey)
        return self._with_lanes(self._with_contests(newest, newest, survey), survey)

    def fix_end(self) -> None:
        """End this run at the current heads."""
        self.fixed = self._view.resolved_survey()

    def next_end(self, start: Position, limit: ReadLimit | None) -> tuple[Position, Survey]:
        """Return the end of the next batch, and the heads that count for it."""
        idle = self._idle if self._idle and self._idle.start is start else None
        if not idle and self._view.surveyor.keep(start) and self.fixed:
            self.fix_end()  # it was fixed before Spark named the start
        listed = self.fixed or self._view.resolved_survey()
        self._view.watch(listed, start, once=bool(self.fixed))
        if idle and idle.listed is listed:
            end, survey = start, idle.survey
        else:
            end, survey = self._advance(start, listed, limit)
        end = self._kept_up(start, self._with_contests(start, end, survey), survey)
        if end != start:
            end = self._with_lanes(end, survey)
            end = replace(end, policies=self._view.policies(start, end, survey))
        return end, survey

    def _with_lanes(self, end: Position, survey: Survey) -> Position:
        if survey.listed == 1 or self._options.scope:
            return replace(end, lanes=frozenset())
        # Only a head with messages has had to prove its parent.
        heads = (head for held in survey.heads.values() for head in held if head.earliest_seq)
        proven = {x.namespace_id.hex() for x in heads if x.parent_id != x.namespace_id}
        return replace(end, lanes=(end.lanes | proven).intersection(end.lasts))

    def _advance(
        self, start: Position, listed: Survey, limit: ReadLimit | None
    ) -> tuple[Position, Survey]:
        """Return how far the lanes go in the next batch, and the heads that count for it."""
        options, began = self._options, self._view.monotonic()
        with carried():
            begin, survey = view_of(options, start, self._view.survey() if self.fixed else listed)
        target = end_offsets(survey.reach, begin.lasts)
        if self.fixed:  # what came later, or is only at a relay that is down, waits for a later run
            fixed = self.fixed.reach
            target = {x: min(last, fixed[x].last) for x, last in target.items() if x in fixed}
        self.available = target
        room, bytes_max = _limits(options, limit)
        retry = bool(self.fixed or self._view.bound) or began >= self._retry_at
        retry &= not self.keeps_owed
        waiting = set() if retry else self._waiting
        # `ingest` needs no proof of each message: its account finds what a batch has lacked.
        verifies = len(options.relays) > 1 and options.deliver == "rows"
        finder = ArrivalFinder(
            options, survey.heads, self._view.surveyor.verifier if verifies else None
        )
        horizon = self._view.surveyor.horizon
        horizon_ms = horizon.horizon_ms if horizon and survey.tell_horizons else 0
        now_ms, horizon_ms = self._view.now_ms(), 0 if survey.down else horizon_ms
        if retry:
            self.unreadable = finder.faults  # filled below, also if the planning then fails
        batch = BatchEnd(options, survey, finder, now_ms, horizon_ms, room, waiting, bytes_max)
        with carried():
            newness, deleted = self._view.newness(start, survey), self._view.deleted(begin, survey)
            allowed, batch.until_ms = self._allowed(begin, target, listed, survey)
            end = batch.position(begin, allowed, newness, retry=retry, deleted=deleted)
        if not batch.waiting:  # the other relays had everything
            self.unreadable = ()
        self.seen = Seen(finder.copies, survey.parents, survey.down)
        self.left_out = [*finder.faults, *survey.down]
        self._view.rest([*finder.faults, *{*survey.down} - {*listed.down}], began)
        end = dated(begin, end, survey)
        if options.deliver == "rows":  # `ingest` has its audit
            end, self.behind = with_gone(end, survey), backlog(survey.reach, end.lasts)
            if self._view.first is not None and options.starting == "earliest":
                self.first_size = stored_count(begin, end, survey)
        settled = end == start and not spans_between(start.lasts, target)
        settled &= not start.owed or (retry and _heads_will_show(start.owed, survey))
        self._idle = (
            _Idle(start, listed, survey) if settled and survey.down == listed.down else None
        )
        self._waiting, took_s = batch.waiting, self._view.monotonic() - began
        # No pause while late messages come: the limits may have left some for the next batch.
        if retry and took_s > _QUICK_S and not batch.has_late:
            self._retry_at = began + min(REST_TIMES * took_s, _RETRY_MAX_S)
        return end, survey

    def _allowed(
        self, start: Position, target: Offsets, listed: Survey, survey: Survey
    ) -> tuple[Offsets, int | None]:
        """Return `ResolvedBound.limit`, if the options ask for one."""
        if self._view.bound is None:
            return target, None
        # The rows of a topic whose relay is away would come behind the watermark.
        if self._view.unserved(start, listed) or self._view.unserved(start, survey):
            return {}, 0
        return self._view.bound.limit(start, target, survey, listed.down, self._view.now_ms())

    def _kept_up(self, start: Position, end: Position, survey: Survey) -> Position:
        """Return the end of a batch, updated for the lanes that the relays have forgotten."""
        options, horizon = self._options, self._view.surveyor.horizon
        if horizon is None:
            return (
                end if end is start or end == start else pruned(options, start, end, survey, None)
            )
        known_ms = max(start.complete_ms, self._complete_ms)
        idle = self._idle is not None and self._idle.start is start
        now_ms = max(known_ms, horizon.now_ms if idle else complete_ms(end, survey, horizon))
        by_any = (forgotten_unread_ms(options, x) for x in self._view.surveyor.horizons.values())
        if max(by_any, default=0) > known_ms > 0 and (
            survey.down or forgotten_unread_ms(options, horizon) <= known_ms
        ):
            self._view.warn_once("forgotten", _FORGOTTEN_BY_SOME)
        if survey.down and known_ms and forgotten_unread_ms(options, horizon) > known_ms:
            now_ms = known_ms  # that time is judged when all relays answer
        elif missed := self._missed(start, known_ms, survey):
            end, now_ms = with_missed(end, *missed), max(now_ms, missed[1])
        elif start.complete_ms:
            self._complete_ms = now_ms
        # A run that is to end makes no second empty batch, however slow the first one was.
        if end == start and (
            (self.fixed and self.has_batch) or not is_stale(start, now_ms, horizon)
        ):
            return start
        return pruned(options, start, replace(end, complete_ms=now_ms), survey, horizon)

    def _missed(self, start: Position, known_ms: int, survey: Survey) -> tuple[int, int] | None:
        horizon = self._view.surveyor.horizon
        begins_now = self._view.first is not None and not known_ms
        if horizon is None or begins_now or survey.down:
            return None
        with carried():
            return missed_since(self._options, start, known_ms, survey, horizon)

    def _with_contests(self, start: Position, end: Position, survey: Survey) -> Position:
        if self._options.deliver == "tasks":  # `ingest` knows which contents it has
            return end
        began = self._view.monotonic()
        self._view.contests.poll(survey.heads)
        self._view.rest(self._view.contests.faults, began)
        return with_contests(
            start,
            end,
            self._view.contests,
            survey.down,
            now_ms=self._view.now_ms(),
            patience_ms=self._options.hole_patience_ms,
            first=self._view.first is not None,
        )

    def with_restarts(self, before: Position, after: Position) -> Position:
        """Return an end that was planned without its start, with the restarts between them.

        It also looks for losses, as the planning would have: the next one begins at this end.
        """

        def looked() -> tuple[Position, Survey, tuple[int, int] | None]:
            begin, survey = view_of(self._options, before, self._view.survey())
            return begin, survey, self._missed(before, before.complete_ms, survey)

        begin, survey, missed = self._view.outlast(looked)
        after = with_missed(after, *missed) if missed else after
        found = {x: y for x, y in begin.restarts.items() if after.dates.get(x, 0) > y.since_ms}
        for name in after.lasts.keys() - before.lasts.keys() - survey.reach.keys():
            if after.dates.get(name, MAX_I64) <= before.horizon_ms:  # read and dropped
                found[name] = Restart(after.lasts[name])
        return replace(after, restarts={**after.restarts, **found})


def _heads_will_show(owed: Iterable[Span], survey: Survey) -> bool:
    """Return whether no owed message can come or expire without a change of some relay's heads."""
    lanes = ((span, survey.reach.get(span.namespace.hex())) for span in owed)
    return all(reach and reach.held and span.last < reach.earliest for span, reach in lanes)


def _limits(options: SourceOptions, limit: ReadLimit | None) -> tuple[int | None, int | None]:
    """Return the sequences and bytes of a micro-batch, counting each message once."""
    if not isinstance(limit, ReadMaxRows):
        return None, None
    copies = len(options.relays) if (options.rows, options.read_mode) == ("raw", "all") else 1
    # The tasks of `ingest` join the copies before Spark sees their payloads.
    bytes_max = options.bytes_max // (copies if options.deliver == "rows" else 1)
    return max(1, limit.max_rows // copies), bytes_max
