"""The reader of a stream: it answers Spark's calls, and decides when a query waits or fails.

`stream_ends` plans where each micro-batch ends, and `stream_tasks` its tasks.
"""

import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import count
from typing import NamedTuple

import pyarrow as pa
from pyspark.sql.datasource import (
    DataSourceStreamReader,
    InputPartition,
)
from pyspark.sql.streaming.datasource import (
    ReadAllAvailable,
    ReadLimit,
    ReadMaxRows,
    SupportsTriggerAvailableNow,
)

from luxrelay.errors import ArchiveArgumentError, SyncUnreachableError
from luxrelay.spark.jvm_errors import carried, carry
from luxrelay.spark.source.checkpoint.position import Position
from luxrelay.spark.source.checkpoint.start import SavedStart
from luxrelay.spark.source.checkpoint.status import Status
from luxrelay.spark.source.ledger.rules import RangeVerdict
from luxrelay.spark.source.losses import held_back
from luxrelay.spark.source.offsets import (
    Offsets,
    beside,
    joined,
)
from luxrelay.spark.source.options import OUTAGE_MS, SourceOptions
from luxrelay.spark.source.outage import Outage
from luxrelay.spark.source.planning.bounds import LATEST
from luxrelay.spark.source.planning.corrections import Corrections, UncheckedFile
from luxrelay.spark.source.planning.evidence import stream_reader
from luxrelay.spark.source.planning.execution import Running, StreamExecution
from luxrelay.spark.source.planning.lag import backlog
from luxrelay.spark.source.planning.selection import require_same_rows, warning_of_rows
from luxrelay.spark.source.planning.stream_ends import EndPlanner, Planning
from luxrelay.spark.source.planning.stream_tasks import JudgedBatch, TaskPlanner
from luxrelay.spark.source.planning.stream_view import StreamView
from luxrelay.spark.source.relays.forks import NewForks
from luxrelay.spark.source.relays.pacing import IdlePace
from luxrelay.spark.source.relays.resting import LanesWoken, RestingLanes
from luxrelay.spark.source.relays.survey import Survey
from luxrelay.spark.source.relays.token_topics import relays_with_token
from luxrelay.spark.source.tasks.columns import offered_columns
from luxrelay.spark.source.tasks.partitions import (
    read_partition,
)
from luxrelay.spark.source.tasks.reading import CHUNK_SEQUENCES
from luxrelay.spark.source.tasks.task_reader import TaskReader


class _Proposed(NamedTuple):
    """An offset that Spark may hand back, and what is known of it."""

    offset: Offsets
    position: Position
    """The proposed position, without the resting lanes."""
    batch: JudgedBatch | None = None
    """The batch that ends there, if this run has planned it."""


class RelayStreamReader(DataSourceStreamReader, SupportsTriggerAvailableNow):
    """Reads from offset to offset; an offset is ``{namespace hex: last sequence read}``.

    It has further keys for the lanes' dates and for what the stream is owed (`position`).
    """

    def __init__(self, options: SourceOptions, columns: pa.Schema | None = None) -> None:
        if options.ending is not None or options.ending_ms is not None:
            what = "a stream has no endingOffsets and no endingTimestamp"
            hint = "use trigger(availableNow=True) to end it"
            raise carry(ArchiveArgumentError(what, where="source luxrelay", hint=hint))
        if options.outage_ms is None:
            options = replace(options, outage_ms=OUTAGE_MS)
        self._options = options
        self._columns = offered_columns(options) if columns is None else columns
        self._execution = StreamExecution()
        self._resting = RestingLanes()
        self._make_planners()
        self._corrections = Corrections(options.relays)
        self._unchecked = UncheckedFile()
        self._initial: Offsets | None = None
        self._start = self._end = _Proposed({}, Position())  # of the newest planning
        self._planned_from: Position | None = None
        self._last: Planning | None = None
        self._unserved = Outage(options.outage_ms)
        self._pace = IdlePace()

    def _make_planners(self) -> None:
        options = self._options
        view = StreamView(options, stream_reader(options), _now_ms, _monotonic, self._resting)
        self._view = view
        self._ends, self._tasks = EndPlanner(options, view), TaskPlanner(options, view)

    def __reduce__(self) -> tuple[object, ...]:
        return TaskReader, (replace(self._options, forks={}), self._columns)

    def initialOffset(self) -> Offsets:  # noqa: N802  # PySpark's name
        """Return where the first run begins; Spark asks several times and keeps no answer.

        It does keep where a batch ends. So the first end has the start too (`SavedStart`), and
        ``latest`` begins with an empty batch, from a mark to the heads of the first planning.
        """
        if self._initial is None:
            offset, down = LATEST, frozenset[str]()
            if self._options.starting != "latest":
                position, down = self._view.outlast(
                    lambda: self._ends.first_position(self._execution)
                )
                offset = position.offset()
            first = None if self._options.continues else down
            self._initial, self._execution = (
                offset,
                replace(self._execution, first=first, has_batch=False),
            )
        return dict(self._initial)

    def getDefaultReadLimit(self) -> ReadLimit:  # noqa: N802  # PySpark's name
        """Return the limit of a micro-batch; the one in bytes applies whenever this does."""
        return ReadMaxRows(self._options.rows_max)

    def prepareForTriggerAvailableNow(self) -> None:  # noqa: N802  # PySpark's name
        """Fix the end of this run at the current heads."""
        self._view.outlast(self._fix_end)

    def _fix_end(self) -> None:
        self._execution = replace(self._execution, fixed=self._view.resolved_survey())

    def latestOffset(self, start: Offsets, limit: ReadLimit | None) -> Offsets:  # noqa: N802
        """Return the end of the next micro-batch: ``start`` itself when nothing is new."""
        if self._execution.has_batch:
            self._initial, self._execution = None, replace(self._execution, first=None)
        if start == LATEST:
            planning = self._view.outlast(lambda: self._with_forks(self._plan_latest))
            newest = self._with_status(Position(), planning) or Position()
            return newest.offset() | SavedStart().entries()
        if start != self._start.offset:
            self._start = _Proposed(dict(start), self._position(start))
            self._rest_lanes()
        self._execution = replace(self._execution, unchecked=self._unchecked.load(start))
        end, batch = self._with_woken_lanes(limit)
        self._execution = replace(self._execution, has_planned=True)
        saved: Offsets = {}
        if start == self._initial:
            end = end or self._start.position
            excused = batch.step.spans(RangeVerdict.BEFORE_START) if batch else ()
            begin = batch.start if batch else self._start.position
            saved = SavedStart(begin, tuple(excused)).entries()
        if end is None:
            return start
        self._end = _Proposed(end.offset() | self._resting.keys() | saved, end, batch)
        return dict(self._end.offset)

    def _rest_lanes(self) -> None:
        """Take the quiet lanes out of a new start, if it has many."""
        options, execution, position = self._options, self._execution, self._start.position
        survey = self._view.surveyor.last
        needs_all = (
            # These look at the lanes that have been read.
            options.forks or options.namespaces or options.wait_for_resolved,
            options.deliver != "rows" or options.unique_ids != "false",
            # These plan by an earlier survey, or from a position of their own.
            execution.fixed or self._corrections.of(self._start.offset),
            self._start.offset == self._initial,  # `SavedStart` repeats it
        )
        if any(needs_all):
            return
        if not self._resting.is_due(position):
            return
        if survey and survey.tell_horizons and not (survey.down or position.status.away):
            # The next planning looks for what has gone from the last batch.
            entries = execution.running.batch.step.entries if execution.running else ()
            unchecked = self._unchecked.load(self._start.offset)
            position = self._resting.rest(
                options,
                position,
                survey.stated,
                survey.topics,
                {x.namespace for x in (*(each.span for each in entries), *unchecked.spans)},
                # Otherwise it would ask whether the token still allows each hidden topic.
                shows_all_topics=bool(relays_with_token(options)) and not options.scope,
            )
            self._start = self._start._replace(position=position)

    def _with_woken_lanes(
        self, limit: ReadLimit | None
    ) -> tuple[Position | None, JudgedBatch | None]:
        """Return `_next_end`, which begins again each time that resting lanes wake."""
        self._resting.wake(contest.slot.namespace for contest in self._view.contests)
        while True:
            if self._resting.has_woken:
                position = self._resting.with_woken(self._start.position)
                self._start = self._end = self._start._replace(position=position)
            with suppress(LanesWoken):
                return self._next_end(self._start, limit)

    def _plan_latest(self) -> Planning:
        return self._ends.latest(self._execution)

    def _position(self, offset: Offsets) -> Position:
        """Return an offset's position; Spark hands the last two back several times."""
        for known in (self._start, self._end):
            if known.offset == offset:
                return known.position
        self._wake_all()
        with carried():
            position = Position.parse(offset)
            require_same_rows(self._options, position)
        self._view.warn_once("rows", warning_of_rows(self._options, position))
        return position

    def _wake_all(self) -> None:
        """Give up the positions that lack resting lanes, before one is used that has them all."""
        if self._resting or self._resting.has_woken:
            self._resting.wake()
            self._resting.with_woken(Position())
            self._start = self._end = _Proposed({}, Position())

    def _next_end(
        self, logged: _Proposed, limit: ReadLimit | None
    ) -> tuple[Position | None, JudgedBatch | None]:
        """Return the end of the next batch, if there is one, and that batch if it has entries."""
        right = self._corrections.of(logged.offset)
        # Spark drops the limit for a run of one batch, as with the trigger `once`.
        is_first = not (self._execution.has_planned or self._execution.fixed)
        is_only = is_first and isinstance(limit, ReadAllAvailable)
        if right and not is_only:
            return right, None  # an empty batch saves the correction in the checkpoint at once
        start = right or logged.position
        # While a correction is pending, no batch may read owed ranges. The start that Spark has
        # logged lacks the correction's ranges, so a repeated batch would differ.
        plan = partial(self._plan, start, limit, keeps_owed=right is not None)
        if self._execution.fixed or is_only:  # "nothing is new" would end such a run as a success
            attempts = count()
            end = self._view.outlast(lambda: self._next_of_execution(start, plan, next(attempts)))
            if end is None or is_only:
                self._warn_of_rest(end or start)
        else:
            if pause_s := self._pace.pause_s(_monotonic()):
                time.sleep(pause_s)
            end = self._next_of_stream(start, plan)
            self._pace.planned(_monotonic(), has_rows=bool(end and end.has_rows_since(start)))
        return end or right, self._last.batch if end and self._last else None

    def _plan(self, start: Position, limit: ReadLimit | None, *, keeps_owed: bool) -> Planning:
        def attempt() -> Planning:
            # The end may have been fixed before Spark passed the start, which selects more topics.
            if self._view.follow(start) and self._execution.fixed:
                self._fix_end()
            return self._ends.next_end(start, limit, self._execution, keeps_owed=keeps_owed)

        if start is not self._planned_from:
            self._use_forks(start.forks)
        self._planned_from, self._last = start, self._with_forks(attempt)
        unchecked = self._execution.unchecked.after_planning(self._last.unseen, self._last.deleted)
        self._unchecked.save(self._start.offset, unchecked)
        self._execution = replace(self._execution, running=None, unchecked=unchecked)
        return self._last

    def _with_forks(self, plan: Callable[[], Planning]) -> Planning:
        """Return a planning, which begins again each time that it finds a further numbering."""
        while True:
            try:
                return plan()
            except NewForks as new:
                self._use_forks({**self._options.forks, **new.forks})

    def _use_forks(self, forks: Mapping[str, int]) -> None:
        """Plan with these forks from now on; all that the planners know is of the former ones."""
        if forks == self._options.forks:
            return
        self._options = replace(self._options, forks=forks)
        self._make_planners()
        self._view.outage.allow(self._options.outage_ms)
        if self._execution.fixed:
            self._fix_end()

    def _next_of_stream(self, start: Position, plan: Callable[[], Planning]) -> Position | None:
        """Return the end of the next batch in a query that keeps running."""
        bound, last = self._view.bound, self._last
        has_rested = self._planned_from is start and last and last.end is None
        if bound and has_rested and not bound.is_due(_now_ms()):
            return None
        if self._unserved.is_over:
            self._view.wake()  # the relay may be back
        try:
            planning = plan()
        except SyncUnreachableError as error:
            # Spark asks again; meanwhile the query can be stopped, and other sources go on.
            with carried():
                self._view.outage.pause(error)
            self._last = None
            return self._with_status(start, self._outage(start))
        self._view.outage.end()
        if unserved := self._view.unserved(start, planning.survey):
            with carried():
                self._unserved.note(unserved)  # the other topics go on meanwhile
        else:
            self._unserved.end()
        return self._with_status(start, planning)

    def _outage(self, start: Position) -> Planning:
        """Return what is known while no relay answers."""
        surveyor = self._view.surveyor
        reach = surveyor.last.reach if surveyor.last else {}
        behind = self._ends.lag.rows(reach, start.lasts)
        down = (*surveyor.faults, *self._view.resting)
        return Planning(None, Survey({}, down, {}, {}), behind=behind)

    def _next_of_execution(
        self, start: Position, plan: Callable[[], Planning], attempt: int
    ) -> Position | None:
        """Return the same in a run that is to end, which an absent relay must not cut short."""
        if attempt:
            self._view.wake()
            if self._execution.fixed:
                self._fix_end()
        planning = plan()
        view, fixed, reached = self._view, self._execution.fixed, planning.end or start
        if not (self._execution.has_read or reached.has_rows_since(start)):
            view.surveyor.refuse_stalled(planning.left_out, reached.lasts)
        # A relay that has returned since the end was fixed has not been read either.
        unserved = view.unserved(start, fixed or planning.survey)
        unserved = unserved or view.unserved(start, planning.survey)
        end = self._with_status(start, planning)
        # A topic has no relay. Fail only now, after the other topics have been read.
        if unserved and (end is None or not fixed):
            raise unserved
        return end

    def _warn_of_rest(self, end: Position) -> None:
        """Warn if a run ends before the messages that the relays had at its start."""
        survey = self._execution.fixed or self._view.surveyor.last
        unread = sum(span.size for span in backlog(survey.reach, end.lasts)) if survey else 0
        if unread and self._options.deliver == "rows":  # `ingest` reports each relay's lag
            cause = "the resolved time" if self._view.bound else "a missing message or a limit"
            away = f"; {', '.join(end.status.away)} cannot be read" if end.status.away else ""
            text = f"this run may end with {unread} messages unread, behind {cause}{away}"
            self._view.warn_once("rest", f"{text}. The next run reads them")

    def _with_status(self, start: Position, planning: Planning) -> Position | None:
        """Return the end of a batch with the stream's status; None if neither is worth a batch."""
        end, reporter, bound = planning.end or start, self._view.reporter, self._view.bound
        has_batch = planning.end is not None and end != start
        if self._options.deliver == "tasks":  # `ingest` reports the rest of the status itself
            servers = reporter.status(start.status, (), 0).servers
            return replace(end, status=Status(servers=servers)) if has_batch else None
        if self._execution.fixed and self._execution.has_notified and not has_batch:
            return None  # a relay that comes and goes must not keep a run from ending
        down = {*planning.survey.down, *self._ends.unreadable}
        status = replace(
            reporter.status(start.status, down, _now_ms()),
            behind=planning.behind,
            disputed=end.status.disputed,
            resolved_ms=(bound.resolved_ms or start.status.resolved_ms) if bound else 0,
        )
        # The last offset of a run is all that its user sees of it.
        is_last = bool(self._execution.fixed) and status.behind != start.status.behind
        if not reporter.is_due(start.status, status, _monotonic(), has_batch=has_batch or is_last):
            return None
        if not has_batch:
            self._execution = replace(self._execution, has_notified=True)
        return replace(end, status=status)

    def reportLatestOffset(self) -> Offsets | None:  # noqa: N802  # PySpark's name
        """Return how far the relays reach, for ``latestOffset`` in the query's progress."""
        return self._last.available if self._last else None

    def partitions(self, start: Offsets, end: Offsets) -> list[InputPartition]:
        """Return the tasks of a micro-batch; the same sequences each time it is planned."""
        self._execution = replace(self._execution, has_batch=True)
        if (start, end) != (self._start.offset, self._end.offset):
            self._wake_all()
        logged = self._position(end)
        batch = self._end.batch if end == self._end.offset else None
        # Spark names a checkpoint's newest offset by a batch from that offset to itself.
        saved = None if start == end else SavedStart.parse(end)
        if saved and not batch:
            before = saved.position or logged
        else:
            before = logged if start == LATEST else self._position(start)
        if not self._tasks.has_tasks(before, logged, self._execution.first):
            if start != end:
                self._hand_over(start, end, None)
            return []
        if batch is None and self._resting:  # judging it again takes a survey
            self._wake_all()
            return self.partitions(start, end)
        if batch is None:
            again = partial(self._again, before, end, logged, saved or SavedStart())
            batch = self._view.outlast(again)
        self._hand_over(start, end, batch)
        since = self._execution.running.since if self._execution.running else _monotonic()
        self._execution = replace(self._execution, has_read=True, running=Running(batch, since))
        return self._view.outlast(partial(self._tasks.tasks, before, batch, self._execution.first))

    def _hand_over(self, start: Offsets, end: Offsets, batch: JudgedBatch | None) -> None:
        """Save the unchecked rows under a batch's end, with those that its tasks may go without."""
        options, rows = self._options, self._unchecked.load(end, start)
        if self._last and self._last.end and end == self._end.offset:
            rows = rows.only(beside(rows.spans, self._last.deleted))
        if batch:  # if it runs again, the ledger has judged it again
            rows = rows.only(beside(rows.spans, joined(x.span for x in batch.step.entries)))
        if batch and options.deliver == "rows" and not options.fail_on_data_loss:
            # A task gets its first chunk at once, so what that lacks precedes the first row.
            read = (
                x._replace(
                    first=x.first + CHUNK_SEQUENCES * (x.namespace.hex() in batch.facts.added)
                )
                for x in batch.step.spans(RangeVerdict.READ)
            )
            rows = rows.including([span for span in read if span.size > 0], batch.facts)
        self._unchecked.save(end, rows)

    def _again(
        self, start: Position, offset: Offsets, logged: Position, saved: SavedStart
    ) -> JudgedBatch:
        """Return a batch that an earlier run has planned."""
        # A sink may have kept the rows of an earlier attempt, so keep that attempt's correction.
        end = self._corrections.of(offset) or logged
        self._use_forks(end.forks)
        batch = self._tasks.again(start, end, saved)
        right, down = batch.step.end, (*batch.survey.down, *batch.facts.denying)
        # A correction is a local file, and the next run may be on another machine. So a strict
        # query waits for the absent relays instead of relying on a correction.
        must_wait = self._options.fail_on_data_loss and down
        if must_wait and (holes := beside(right.owed, [*end.owed, *right.accounted()])):
            raise held_back(holes, down)
        if right != end:
            self._corrections.save(offset, right)
        return batch

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        """Yield the raw rows of one task as Arrow batches."""
        return read_partition(replace(self._options, forks={}), partition, self._columns)


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


def _monotonic() -> float:
    return time.monotonic()
