"""The planner of a stream.

It asks every relay for its heads and splits them into ranges, with at most ``maxRowsPerTrigger``
rows and ``maxBytesPerTrigger`` bytes per micro-batch, the oldest first, unless Spark asks for
``ReadAllAvailable``. An empty range gets no partition. A lane waits at a missing message or
payload, for ``holePatienceMs``, while the others go on (`_batch_end`).
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

import pyarrow as pa
from pyspark.sql.datasource import (
    DataSourceStreamReader,
    InputPartition,
)

from luxrelay.archive.jvm_errors import carried, carry
from luxrelay.archive.rows.schema import MAX_I64
from luxrelay.archive.source._agreement import deleted_by_carriers
from luxrelay.archive.source._arrivals import ArrivalFinder
from luxrelay.archive.source._batch_end import BatchEnd
from luxrelay.archive.source._bounds import LATEST, require_known
from luxrelay.archive.source._columns import offered_columns
from luxrelay.archive.source._contests import Contests, Offer
from luxrelay.archive.source._forgetting import (
    complete_ms,
    dated,
    expected,
    forgotten_unread_ms,
    is_stale,
    missed_since,
    pruned,
    with_gone,
    with_missed,
)
from luxrelay.archive.source._late_contents import (
    offers_of,
    with_contests,
)
from luxrelay.archive.source._losses import held_back
from luxrelay.archive.source._outage import Outage, ResultT
from luxrelay.archive.source._owners import OwnerPolicies
from luxrelay.archive.source._partitions import (
    RelayPartition,
    partitions_of,
    read_partition,
    windows_of,
    with_offers,
    with_policies,
)
from luxrelay.archive.source._planning import (
    first_position,
    newness_at_first,
    unseen_added,
    unseen_starts,
    warning_of_doubts,
)
from luxrelay.archive.source._position import OWED_MAX, Newness, Position, Restart
from luxrelay.archive.source._pyspark import (
    READ_LIMITS,
    ReadLimit,
    ReadMaxRows,
    SupportsTriggerAvailableNow,
    has_pyspark,
)
from luxrelay.archive.source._ranges import refuse_loss
from luxrelay.archive.source._reading import Window
from luxrelay.archive.source._replay import corrected, corrected_first, stored_count
from luxrelay.archive.source._reporting import Reporter, backlog
from luxrelay.archive.source._resolved_stream import ResolvedBound
from luxrelay.archive.source._restarts import as_planned, current, view_of
from luxrelay.archive.source._standings import standings_by_heads
from luxrelay.archive.source._survey import Survey, Surveyor
from luxrelay.archive.source.offsets import (
    Offsets,
    Span,
    beside,
    described,
    end_offsets,
    lost_spans,
    overlap,
    spans_between,
)
from luxrelay.archive.source.options import OUTAGE_MS, SourceOptions
from luxrelay.archive.source.relays import Copies
from luxrelay.errors import ArchiveArgumentError, SyncUnreachableError

SLOW_S: Final = 1.0
"""A survey that takes longer than this and misses relays has waited for them."""
REST_TIMES: Final = 5
REST_MAX_S: Final = 60.0
"""Such relays are left out of surveys for so many times the wait, and so long at most."""
_QUICK_S: Final = 0.05
_RETRY_MAX_S: Final = 5.0
"""After a planning that took longer than the first, lanes that wait and ranges that are owed are
left alone for ``REST_TIMES`` as long, up to the second: Spark plans a hundred times a second."""
WATCH_S: Final = 60.0
"""Seconds between a stream's checks whether relays are behind its checkpoint."""

_FORGOTTEN_BY_SOME: Final = (
    "messages may have been missed: not all relays confirm it, but one reports that it has deleted"
    " lanes which this query has not seen"
)
_LOG: Final = logging.getLogger("luxrelay.archive")


class _Idle(NamedTuple):
    """A planning that found every lane at its end."""

    start: Position
    listed: Survey
    survey: Survey
    """The heads of ``listed`` that count."""


class RelayStreamReader(DataSourceStreamReader, SupportsTriggerAvailableNow):
    """Reads from offset to offset; an offset is ``{namespace hex: last sequence read}``.

    It has further keys for the lanes' dates and for what the stream is owed (`_position`).
    """

    def __init__(self, options: SourceOptions, columns: pa.Schema | None = None) -> None:
        if options.ending is not None or options.ending_ms is not None:
            what = "a stream has no endingOffsets and no endingTimestamp"
            hint = "use trigger(availableNow=True) to end it"
            raise carry(ArchiveArgumentError(what, where="source luxrelay", hint=hint))
        if (
            options.fail_on_unknown is None
        ):  # such a stream may wait for a namespace's first message
            options = replace(options, fail_on_unknown=False)
        if options.outage_ms is None:
            options = replace(options, outage_ms=OUTAGE_MS)
        self._options = options
        # Until a relay has answered, an outage cannot be told from a wrong address.
        self._outage, self._owners = Outage(0), OwnerPolicies(options)
        self._columns = offered_columns(options) if columns is None else columns
        self._end: Survey | None = None
        self._available: dict[str, int] | None = None
        self._resting: dict[str, float] = {}  # relays, and until when they are not asked
        self._watch_at = float("-inf")
        self._warned: dict[str, str] = {}
        self._surveyor = Surveyor(options)
        self._contests = Contests(options)
        # The last planning, if it found every lane at its end: only a change needs another.
        self._idle: _Idle | None = None
        self._parsed: tuple[dict[str, int], Position] = {}, Position()
        self._proposed = self._parsed
        # Of the last planning, for its tasks: the verified copies, and the parents of their lanes.
        self._copies: Copies = {}
        self._parents: dict[str, str] = {}
        # The offset has this only as of the last batch.
        self._complete_ms = 0
        # Until the query's first micro-batch is planned: the relays that were down at its start.
        self._first: set[str] | None = None
        self._planned = False
        self._waiting: set[str] = set()
        self._retry_at = float("-inf")
        self._left_out: list[str] = []  # the relays that the last planning has gone without
        self._has_read = self._has_failed = False
        self._first_size = 0
        self._unreadable: Collection[str] = ()  # relays that list heads, but fail to show messages
        self._bound = ResolvedBound(options) if options.wait_for_resolved else None
        self._rests_at: Position | None = None  # where the last planning found nothing to read
        self._initial: dict[str, int] | None = None
        self._reporter, self._unserved = Reporter(self._surveyor), Outage(options.outage_ms)
        self._behind = self._notices = 0  # the lag; the batches that only had a new status
        # The end of the last batch, and what it should have been.
        self._correction: tuple[Position, Position] | None = None
        # An older Spark does not say when its first batch is the only one.
        self._may_be_only = not has_pyspark(READ_LIMITS)

    def initialOffset(self) -> dict[str, int]:  # noqa: N802  # PySpark's name
        """Return where the first run begins; Spark asks several times and keeps no answer.

        It does keep where a batch ends. So ``latest`` begins with an empty batch, from a mark to
        the heads of the first planning.
        """
        if self._initial is None or self._first is None:
            self._first, self._planned = set(), False
            is_latest = self._options.starting == "latest"
            self._initial = LATEST if is_latest else self._outlast(self._first_offsets)
        return dict(self._initial)

    def _first_offsets(self) -> dict[str, int]:
        survey = self._take_survey() if self._end else self._resolved_survey()
        if not survey.reach and (self._end or self._options.fail_on_unknown):
            self._surveyor.refuse_stalled(survey.down, {})
        require_known(self._options, survey.stated)
        self._first = set(survey.down)
        first, horizon = first_position(self._options, survey), self._surveyor.horizon
        unseen = unseen_starts(self._options, survey, first.lasts)
        if (survey.doubted or unseen) and isinstance(self._options.starting, str):
            # Should the other relays confirm these deletions, they were before the query began.
            now_ms = horizon.now_ms if horizon else _now_ms()
            first = replace(first, horizon_ms=now_ms, owed=tuple(unseen))
        return first.offset()

    def getDefaultReadLimit(self) -> ReadLimit:  # noqa: N802  # PySpark's name
        """Return the limit of a micro-batch; the one in bytes applies whenever this does."""
        return ReadMaxRows(self._options.rows_max)

    def latestOffset(self, start: dict[str, int], limit: ReadLimit | None) -> dict[str, int]:  # noqa: N802
        """Return the end of the next micro-batch: ``start`` itself when nothing is new."""
        if self._planned:
            self._first, self._first_size = None, 0
        if start == LATEST:
            survey = self._await_survey()
            with carried():
                require_known(self._options, survey.stated)
            scope, patterns = self._options.scope, self._options.pattern_texts
            survey, horizon = current(Position(), survey), self._surveyor.horizon
            newest = Position(end_offsets(survey.reach), scope=scope, patterns=patterns)
            newest = dated(newest, newest, survey)
            if horizon is not None:  # what relays have deleted by now is not a loss
                newest = replace(newest, horizon_ms=horizon.horizon_ms, complete_ms=horizon.now_ms)
            self._reporter.unserved(newest, survey)
            newest = self._with_contests(newest, newest, survey)
            return self._with_status(Position(), newest, survey.down).offset()
        if start != self._parsed[0]:
            self._parsed = dict(start), self._position(start)
        begin = self._parsed[1]
        if self._correction and self._correction[0] == begin:
            end = self._correction[1]
        elif self._end or self._may_be_only:  # "nothing is new" would end such a run as a success
            end = self._outlast(lambda: self._next_of_run(begin, limit))
        else:
            end = self._next_of_stream(begin, limit)
        self._may_be_only = False
        if end is begin:
            return start
        self._proposed = end.offset(), end
        return dict(self._proposed[0])

    def _position(self, offset: dict[str, int]) -> Position:
        """Return an offset's position; Spark hands the last two back several times."""
        known = (position for each, position in (self._parsed, self._proposed) if each == offset)
        return next(known, None) or Position.parse(offset)

    def _next_of_stream(self, start: Position, limit: ReadLimit | None) -> Position:
        """Return the end of the next batch in a query that keeps running."""
        if self._bound and self._rests_at is start and not self._bound.is_due(_now_ms()):
            return start
        if self._unserved.is_over:
            self._resting.clear()  # the relay may be back
        try:
            end, survey = self._next(start, limit)
        except SyncUnreachableError as error:
            # Spark asks again; meanwhile the query can be stopped, and other sources go on.
            with carried():
                self._outage.pause(error)
            self._behind = backlog(self._surveyor.reach, start.lasts)
            return self._with_status(start, start, {*self._surveyor.faults, *self._resting})
        self._outage.end()
        self._rests_at = start if self._bound and end == start else None
        if unserved := self._unserved_topics(start, survey):
            with carried():
                self._unserved.note(unserved)  # the other topics go on meanwhile
        else:
            self._unserved.end()
        return self._with_status(start, end, survey.down)

    def _next_of_run(self, start: Position, limit: ReadLimit | None) -> Position:
        """Return the same in a run that is to end, which an absent relay must not cut short."""
        if self._has_failed:
            self._resting.clear()
            if self._end:
                self._fix_end()
        self._has_failed = False
        end, survey = self._next(start, limit)
        self._has_failed, has_rows = True, _has_rows(start, end)
        if not (self._has_read or has_rows):
            self._surveyor.refuse_stalled(self._left_out, end.lasts)
        # A relay that has returned since the end was fixed has not been read either.
        unserved = self._unserved_topics(start, self._end or survey)
        unserved = unserved or self._unserved_topics(start, survey)
        end = self._with_status(start, end, survey.down)
        if unserved and (end is start or not self._end):  # all else has been read by then
            raise unserved
        self._has_failed = False
        return end

    def _unserved_topics(self, start: Position, survey: Survey) -> SyncUnreachableError | None:
        if self._options.deliver == "tasks":  # an archive that stops loses the other topics too
            return None
        error = self._reporter.unserved(start, survey)
        return error if self._options.fail_on_data_loss else None

    def _with_status(self, start: Position, end: Position, down: Collection[str]) -> Position:
        """Return the end of a batch with the stream's status; ``start`` itself for no batch."""
        has_batch = end is not start and end != start
        # A relay that comes and goes must not keep a run from ending.
        if self._options.deliver == "tasks" or (self._end and self._notices and not has_batch):
            return end if has_batch else start
        status = self._reporter.status(start.status, {*down, *self._unreadable}, _now_ms())
        status = replace(status, behind=self._behind, planned=self._first_size if has_batch else 0)
        resolved_ms = (self._bound.resolved_ms or status.resolved_ms) if self._bound else 0
        status = replace(status, resolved_ms=resolved_ms)
        if not self._reporter.is_due(start.status, status, time.monotonic(), has_batch=has_batch):
            return start
        self._notices += not has_batch
        return replace(end, status=status)

    def _next(self, start: Position, limit: ReadLimit | None) -> tuple[Position, Survey]:
        options, idle = (
            self._options,
            self._idle if self._idle and self._idle.start is start else None,
        )
        if not idle and self._surveyor.keep(start.matching(options.pattern_texts)) and self._end:
            self._fix_end()  # it was fixed before Spark named the start
        listed = self._end or self._resolved_survey()
        self._watch(listed, start)
        if idle and idle.listed is listed:
            end, survey = start, idle.survey
        else:
            end, survey = self._advance(start, listed, limit)
        end = self._kept_up(start, self._with_contests(start, end, survey), survey)
        if end != start:
            end = replace(end, policies=self._policies(start, end, survey))
        return end, survey

    def _policies(self, start: Position, end: Position, survey: Survey) -> Mapping[str, int]:
        """Learn the owners' policies for a batch with rows; return the versions for its end."""
        saved = {
            x: max(start.policies.get(x, 0), end.policies.get(x, 0))
            for x in {*start.policies, *end.policies}
        }
        if not (self._options.owners and _has_rows(start, end)):
            return saved
        began = time.monotonic()
        with carried():
            versions = self._owners.refresh([*survey.down, *self._resting], saved, end.status.away)
        self._rest(self._owners.faults, began)
        return versions

    def _advance(
        self, start: Position, listed: Survey, limit: ReadLimit | None
    ) -> tuple[Position, Survey]:
        """Return how far the lanes go in the next batch, and the heads that count for it."""
        options, began = self._options, time.monotonic()
        with carried():
            begin, survey = view_of(options, start, self._take_survey() if self._end else listed)
        target = end_offsets(survey.reach, begin.lasts)
        if self._end:  # what came later, or is only at a relay that is down, waits for a later run
            fixed = self._end.reach
            target = {x: min(last, fixed[x].last) for x, last in target.items() if x in fixed}
        self._available = target
        room, bytes_max = _limits(options, limit)
        retry = bool(self._end or self._bound) or began >= self._retry_at
        waiting = set() if retry else self._waiting
        # `ingest` needs no proof of each message: its account finds what a batch has lacked.
        verifies = len(options.relays) > 1 and options.deliver == "rows"
        finder = ArrivalFinder(options, survey.heads, self._surveyor.verifier if verifies else None)
        horizon = self._surveyor.horizon
        horizon_ms = horizon.horizon_ms if horizon and survey.tell_horizons else 0
        now_ms, horizon_ms = _now_ms(), 0 if survey.down else horizon_ms
        if retry:
            self._unreadable = finder.faults  # filled below, also if the planning then fails
        batch = BatchEnd(options, survey, finder, now_ms, horizon_ms, room, waiting, bytes_max)
        with carried():
            newness, deleted = self._newness(start, survey), self._deleted(begin, survey)
            allowed, batch.until_ms = self._allowed(begin, target, listed, survey)
            end = batch.position(begin, allowed, newness, retry=retry, deleted=deleted)
        if not batch.waiting:  # the other relays had everything
            self._unreadable = ()
        self._copies, self._parents = finder.copies, survey.parents
        self._left_out = [*finder.faults, *survey.down]
        self._rest([*finder.faults, *{*survey.down} - {*listed.down}], began)
        end = dated(begin, end, survey)
        if options.deliver == "rows":  # `ingest` has its audit
            end, self._behind = with_gone(end, survey), backlog(survey.reach, end.lasts)
            if self._first is not None and options.starting == "earliest":
                self._first_size = stored_count(begin, end, survey)
        settled = end == start and not start.owed and not spans_between(start.lasts, target)
        self._idle = (
            _Idle(start, listed, survey) if settled and survey.down == listed.down else None
        )
        self._waiting, took_s = batch.waiting, time.monotonic() - began
        # No pause while late messages come: the limits may have left some for the next batch.
        if retry and took_s > _QUICK_S and not batch.late_bytes:
            self._retry_at = began + min(REST_TIMES * took_s, _RETRY_MAX_S)
        return end, survey

    def _allowed(
        self, start: Position, target: Offsets, listed: Survey, survey: Survey
    ) -> tuple[Offsets, int | None]:
        """Return `ResolvedBound.limit`, if the options ask for one."""
        if self._bound is None:
            return target, None
        # The rows of a topic whose relay is away would come behind the watermark.
        if self._unserved_topics(start, listed) or self._unserved_topics(start, survey):
            return {}, 0
        return self._bound.limit(start, target, survey, listed.down, _now_ms())

    def _deleted(self, start: Position, survey: Survey) -> list[Span]:
        """Return the losses in topics that not every relay carries."""
        if survey.down or survey.listed == 1 or self._first is not None:
            return []
        if not survey.doubted and all(len(x.said) == survey.listed for x in survey.reach.values()):
            return []
        forgotten = {relay: each.forgotten_ms for relay, each in self._surveyor.horizons.items()}
        stated = current(start, survey.as_stated())
        newness = self._newness(start, stated)
        lasts = {x: last for x, last in start.lasts.items() if newness.get(x) is Newness.KNOWN}
        return deleted_by_carriers(stated.heads, lasts, start.dates, forgotten)

    def _kept_up(self, start: Position, end: Position, survey: Survey) -> Position:
        """Return the end of a batch, updated for the lanes that the relays have forgotten."""
        options, horizon = self._options, self._surveyor.horizon
        if horizon is None:
            return (
                end if end is start or end == start else pruned(options, start, end, survey, None)
            )
        known_ms = max(start.complete_ms, self._complete_ms)
        idle = self._idle is not None and self._idle.start is start
        now_ms = max(known_ms, horizon.now_ms if idle else complete_ms(end, survey, horizon))
        by_any = (forgotten_unread_ms(options, x) for x in self._surveyor.horizons.values())
        if max(by_any, default=0) > known_ms > 0 and (
            survey.down or forgotten_unread_ms(options, horizon) <= known_ms
        ):
            self._warn_once("forgotten", _FORGOTTEN_BY_SOME)
        if survey.down and known_ms and forgotten_unread_ms(options, horizon) > known_ms:
            now_ms = known_ms  # that time is judged when all relays answer
        elif missed := self._missed(start, known_ms, survey):
            end, now_ms = with_missed(end, *missed), max(now_ms, missed[1])
        elif start.complete_ms:
            self._complete_ms = now_ms
        # A run that is to end makes no second empty batch, however slow the first one was.
        if end == start and ((self._end and self._planned) or not is_stale(start, now_ms, horizon)):
            return start
        return pruned(options, start, replace(end, complete_ms=now_ms), survey, horizon)

    def _missed(self, start: Position, known_ms: int, survey: Survey) -> tuple[int, int] | None:
        horizon = self._surveyor.horizon
        begins_now = self._first is not None and not known_ms
        if horizon is None or begins_now or survey.down:
            return None
        with carried():
            return missed_since(self._options, start, known_ms, survey, horizon)

    def _with_contests(self, start: Position, end: Position, survey: Survey) -> Position:
        if self._options.deliver == "tasks":  # `ingest` knows which contents it has
            return end
        began = time.monotonic()
        self._contests.poll(survey.heads)
        self._rest(self._contests.faults, began)
        return with_contests(
            start,
            end,
            self._contests,
            survey.down,
            now_ms=_now_ms(),
            patience_ms=self._options.hole_patience_ms,
            first=self._first is not None,
        )

    def _newness(self, start: Position, survey: Survey) -> dict[str, Newness]:
        # A relay that has gone since the start is waited for: it may have the first messages.
        if self._first is not None and self._first.issuperset(survey.down):
            return newness_at_first(self._options, start.lasts, survey)
        scoped = bool(self._options.scope or self._options.patterns)
        return start.newness(survey.parents, survey.topics, scoped=scoped)

    def reportLatestOffset(self) -> dict[str, int] | None:  # noqa: N802  # PySpark's name
        """Return how far the relays reach, for ``latestOffset`` in the query's progress."""
        return self._available

    def prepareForTriggerAvailableNow(self) -> None:  # noqa: N802  # PySpark's name
        """Fix the end of this run at the current heads."""
        self._outlast(self._fix_end)

    def _fix_end(self) -> None:
        self._end = self._resolved_survey()

    def _resolved_survey(self) -> Survey:
        """Return a survey that has everything before the resolved time, if the options need one."""
        if self._bound:
            began, since_ms = time.monotonic(), self._parsed[1].status.resolved_ms
            resting = [relay for relay, end in self._resting.items() if end > began]
            try:
                self._rest(self._bound.refresh(resting, since_ms, _now_ms()), began)
            except SyncUnreachableError:
                self._resting.clear()
                with suppress(SyncUnreachableError):  # the status names the relays that are away
                    self._surveyor.survey()
                if self._surveyor.awaits_token:
                    self._outage.allow(self._options.outage_ms)
                raise
        return self._take_survey()

    def partitions(self, start: dict[str, int], end: dict[str, int]) -> list[InputPartition]:
        """Return the tasks of a micro-batch; the same sequences each time it is planned."""
        self._planned = True
        if start == LATEST:
            return []
        before, after = self._position(start), self._position(end)
        if self._first is not None and after.status.planned and after is not self._proposed[1]:
            return self._outlast(lambda: self._first_tasks_again(after))
        if not (_has_rows(before, after) or self._unseen_at_first(before)):
            return []
        return self._outlast(lambda: self._tasks(before, after))

    def with_restarts(self, start: dict[str, int], end: dict[str, int]) -> dict[str, int]:
        """Return an end that was planned without its start, with the restarts between them.

        It also looks for losses, as the planning would have: the next one begins at this end.
        """
        before, after = Position.parse(start), Position.parse(end)

        def looked() -> tuple[Position, Survey, tuple[int, int] | None]:
            begin, survey = view_of(self._options, before, self._take_survey())
            return begin, survey, self._missed(before, before.complete_ms, survey)

        begin, survey, missed = self._outlast(looked)
        after = with_missed(after, *missed) if missed else after
        found = {x: y for x, y in begin.restarts.items() if after.dates.get(x, 0) > y.since_ms}
        for name in after.lasts.keys() - before.lasts.keys() - survey.reach.keys():
            if after.dates.get(name, MAX_I64) <= before.horizon_ms:  # read and dropped
                found[name] = Restart(after.lasts[name])
        return replace(after, restarts={**after.restarts, **found}).offset()

    def _first_tasks_again(self, end: Position) -> list[InputPartition]:
        self._resting.clear()
        options, survey = self._options, self._take_survey()
        start, self._first = first_position(options, survey), set(survey.down)
        right = corrected_first(options, start, end, survey, self._surveyor.faults)
        tasks = self._tasks(start, end)
        self._correction = (end, right) if right != end else None
        return tasks

    def _tasks(self, start: Position, end: Position) -> list[InputPartition]:
        # The batch's end is fixed; only which relays hold its messages can still change.
        options, begin = self._options, start.restarted(end.restarts)
        self._has_read = True
        spans, windows = end.new_since(begin), windows_of(begin)
        self._surveyor.keep(end.matching(options.pattern_texts))
        survey = self._take_survey()
        if self._resting and lost_spans(spans, survey.reach):
            self._resting.clear()
            survey = self._take_survey()
        newness, survey = self._newness(start, survey), current(begin, survey)
        if (
            end is not self._proposed[1]
        ):  # planned before a restart: lanes may have begun again since
            survey, later = as_planned(options, end, survey)
            for lane, until_ms in later.items():
                windows[lane] = windows.get(lane, Window())._replace(until_ms=until_ms)
        exact = options.heads == "contiguous" and options.deliver == "rows"
        # Beyond this limit a lane passes holes that it does not record.
        exact &= max(Counter(x.namespace for x in end.owed).values(), default=0) < OWED_MAX
        copies = self._copies if end is self._proposed[1] else {}
        if copies:
            survey = survey._replace(parents=self._parents | survey.parents)
        kept = {name for name, _ in copies}
        late = [
            x
            for x in end.late_since(begin)
            if survey.down or x.namespace.hex() in survey.reach or x.namespace in kept
        ]
        tasks_of = partial(partitions_of, exact=exact, windows=windows, copies=copies)
        tasks = tasks_of(options, survey, spans, newness)
        unseen = self._unseen_at_first(start) + unseen_added(options, survey, spans, newness)
        if (tasks or unseen) and options.deliver == "tasks":
            tasks = tasks or [RelayPartition(())]
            lanes = (span.namespace.hex() for span in spans)
            dates = ((bytes.fromhex(x), start.dates.get(x, 0), end.dates.get(x, 0)) for x in lanes)
            tasks[0].planned = tasks[0].planned._replace(dates=tuple(dates), unseen=tuple(unseen))
        tasks += tasks_of(options, survey, late, None)
        if options.deliver == "rows":
            copied = [Span(name, seq, seq) for name, seq in copies]
            deleted = beside(overlap(self._deleted(begin, survey), spans), copied) if exact else []
            refuse_loss(options, survey, deleted)
            asked = [span for task in tasks for span in task.spans]
            right = corrected(
                begin, end, survey, newness, asked=asked, kept=copied, deleted=deleted, exact=exact
            )
            # A correction is saved only by the next batch, which a run may not have.
            is_risky = options.fail_on_data_loss and (survey.down or self._may_be_only)
            if is_risky and (holes := beside(right.owed, end.owed)):
                raise held_back(holes, survey.down)
            self._correction = (end, right) if right != end else None
        offers = self._offers(start, end, survey)
        # A content that relays no longer list as contested may still be in its slot.
        apart = [*start.late, *end.read, *(offer.content for offer in offers)]
        self._policies(start, end, survey)  # an earlier run may have planned it
        return with_policies(with_offers(tasks, survey, offers, apart), self._owners)

    def _unseen_at_first(self, start: Position) -> list[Span]:
        """Return what the first batch of ``ingest`` begins above, if a relay was away."""
        reads_all = (self._options.deliver, self._options.starting) == ("tasks", "earliest")
        return spans_between({}, start.lasts) if self._first and reads_all else []

    def _offers(self, start: Position, end: Position, survey: Survey) -> list[Offer]:
        """Return the contested messages that a batch delivers."""
        contents = end.late.keys() - start.late.keys() - start.read.keys()
        if not contents:
            return []
        self._contests.poll(survey.heads)  # after a restart nothing is known of them
        offers = offers_of(self._contests, contents)
        if gone := sorted(contents - {offer.content for offer in offers}):
            spans = [Span(name, seq, seq) for name, seq, _ in gone]
            if survey.down and self._options.fail_on_data_loss:
                raise held_back(spans, survey.down)
            _LOG.warning("source luxrelay: contested messages have expired: %s", described(spans))
        return offers

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        """Yield the raw rows of one task as Arrow batches."""
        return read_partition(self._options, partition, self._columns)

    def _outlast(self, call: Callable[[], ResultT]) -> ResultT:
        with carried():
            return self._outage.outlast(call)

    def _await_survey(self) -> Survey:
        return self._outlast(self._take_survey)

    def _take_survey(self) -> Survey:
        """Return a survey; a relay that hung in one is left out for a while, if another answers."""
        options, began = self._options, time.monotonic()
        self._resting = {relay: end for relay, end in self._resting.items() if end > began}
        awake = tuple(relay for relay in options.relays if relay not in self._resting)
        try:
            with carried():
                survey = self._surveyor.survey(awake)
        except SyncUnreachableError:
            if self._surveyor.awaits_token:
                self._outage.allow(options.outage_ms)
            if not self._resting:
                raise
            self._resting.clear()
            return self._take_survey()
        self._outage.allow(options.outage_ms)
        self._rest(self._surveyor.faults, began)
        return survey

    def _rest(self, failed: Iterable[str], began: float) -> None:
        """Leave relays out for a while that have failed in a slow step."""
        waited_s = time.monotonic() - began
        if waited_s > SLOW_S:
            end = began + waited_s + min(REST_TIMES * waited_s, REST_MAX_S)
            self._resting |= dict.fromkeys(failed, end)

    def _watch(self, survey: Survey, start: Position) -> None:
        """Warn of relays that are behind the offsets; again only when the numbers change."""
        # Only a warning: heads do not tell a lost store from one that is catching up.
        if time.monotonic() < self._watch_at:
            return
        self._watch_at = time.monotonic() + (float("inf") if self._end else WATCH_S)
        offsets = expected(self._options, start, survey, self._surveyor.horizon)
        for relay, stands in standings_by_heads(self._options, survey.stated, offsets).items():
            self._warn_once(relay, stands.warning(relay))
        self._warn_once("doubts", warning_of_doubts(survey, start.lasts))

    def _warn_once(self, subject: str, warning: str) -> None:
        if warning and warning != self._warned.get(subject):
            _LOG.warning("source luxrelay: %s", warning)
        self._warned[subject] = warning


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


def _limits(options: SourceOptions, limit: ReadLimit | None) -> tuple[int | None, int | None]:
    """Return the sequences and bytes of a micro-batch, counting each message once."""
    if not isinstance(limit, ReadMaxRows):
        return None, None
    copies = len(options.relays) if (options.rows, options.read_mode) == ("raw", "all") else 1
    # The tasks of `ingest` join the copies before Spark sees their payloads.
    bytes_max = options.bytes_max // (copies if options.deliver == "rows" else 1)
    return max(1, limit.max_rows // copies), bytes_max


def _has_rows(start: Position, end: Position) -> bool:
    """Return whether a micro-batch has anything to read."""
    begin = start.restarted(end.restarts)
    return bool(
        end.new_since(begin) or end.late_since(begin) or end.late.keys() - start.late.keys()
    )
