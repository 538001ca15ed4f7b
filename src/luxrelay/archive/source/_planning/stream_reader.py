"""The reader of a stream: it answers Spark's calls, and decides when a query waits or fails.

`stream_ends` plans where each micro-batch ends, and `stream_tasks` its tasks.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator
from dataclasses import replace
from functools import partial

import pyarrow as pa
from pyspark.sql.datasource import (
    DataSourceStreamReader,
    InputPartition,
)

from luxrelay.archive.jvm_errors import carried, carry
from luxrelay.archive.source._checkpoint.position import Position
from luxrelay.archive.source._checkpoint.status import Status
from luxrelay.archive.source._losses import held_back
from luxrelay.archive.source._outage import Outage
from luxrelay.archive.source._planning.bounds import LATEST
from luxrelay.archive.source._planning.corrections import Corrections
from luxrelay.archive.source._planning.reporting import backlog
from luxrelay.archive.source._planning.selection import require_same_rows
from luxrelay.archive.source._planning.stream_ends import EndPlanner
from luxrelay.archive.source._planning.stream_tasks import JudgedBatch, TaskPlanner
from luxrelay.archive.source._planning.stream_view import StreamView
from luxrelay.archive.source._pyspark import (
    READ_LIMITS,
    ReadAllAvailable,
    ReadLimit,
    ReadMaxRows,
    SupportsTriggerAvailableNow,
    has_pyspark,
)
from luxrelay.archive.source._relays.pacing import IdlePace
from luxrelay.archive.source._tasks.columns import offered_columns
from luxrelay.archive.source._tasks.partitions import (
    read_partition,
)
from luxrelay.archive.source.offsets import (
    beside,
)
from luxrelay.archive.source.options import OUTAGE_MS, SourceOptions
from luxrelay.errors import ArchiveArgumentError, SyncUnreachableError


class RelayStreamReader(DataSourceStreamReader, SupportsTriggerAvailableNow):
    """Reads from offset to offset; an offset is ``{namespace hex: last sequence read}``.

    It has further keys for the lanes' dates and for what the stream is owed (`position`).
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
        self._columns = offered_columns(options) if columns is None else columns
        self._view = view = StreamView(options, _now_ms, _monotonic)
        self._ends, self._tasks = EndPlanner(options, view), TaskPlanner(options, view)
        self._corrections = Corrections(options.relays)
        self._initial: dict[str, int] | None = None
        self._parsed: tuple[dict[str, int], Position] = {}, Position()
        self._proposed = self._parsed
        self._batch: JudgedBatch | None = None  # the batch that ends at the proposed offset
        self._rests_at: Position | None = None  # where the last planning found nothing to read
        self._unserved = Outage(options.outage_ms)
        self._has_planned = self._has_read = self._has_failed = False
        self._pace = IdlePace()
        self._notices = 0  # the batches that only had a new status
        # An older Spark does not say when its first batch is the only one.
        self._may_be_only = not has_pyspark(READ_LIMITS)

    def __reduce__(self) -> tuple[object, ...]:
        return type(self), (self._options, self._columns)  # a task needs nothing of the planning

    def initialOffset(self) -> dict[str, int]:  # noqa: N802  # PySpark's name
        """Return where the first run begins; Spark asks several times and keeps no answer.

        It does keep where a batch ends. So ``latest`` begins with an empty batch, from a mark to
        the heads of the first planning.
        """
        if self._initial is None or self._view.first is None:
            self._view.first, self._ends.has_batch = set(), False
            is_latest = self._options.starting == "latest"
            first = None if is_latest else self._view.outlast(self._ends.first_position)
            self._initial = first.offset() if first else LATEST
        return dict(self._initial)

    def getDefaultReadLimit(self) -> ReadLimit:  # noqa: N802  # PySpark's name
        """Return the limit of a micro-batch; the one in bytes applies whenever this does."""
        return ReadMaxRows(self._options.rows_max)

    def latestOffset(self, start: dict[str, int], limit: ReadLimit | None) -> dict[str, int]:  # noqa: N802
        """Return the end of the next micro-batch: ``start`` itself when nothing is new."""
        if self._ends.has_batch:
            self._view.first, self._ends.first_size = None, 0
        if start == LATEST:
            survey = self._view.outlast(self._view.survey)
            newest = self._ends.latest_position(survey)
            return self._with_status(Position(), newest, survey.down).offset()
        if start != self._parsed[0]:
            self._parsed = dict(start), self._position(start)
            self._view.resolved_ms = self._parsed[1].status.resolved_ms
        logged, right = self._parsed[1], self._corrections.of(self._parsed[0])
        # While a correction is pending, no batch may read owed ranges. The start that Spark has
        # logged lacks the correction's ranges, so a repeated batch would differ.
        begin, self._ends.keeps_owed = right or logged, right is not None
        # Spark 4.2 drops the limit for a run of one batch, as with the trigger `once`.
        is_only = isinstance(limit, ReadAllAvailable) and not (
            self._ends.fixed or self._has_planned
        )
        is_only, self._has_planned = is_only or self._may_be_only, True
        self._ends.batch = None
        if right and not is_only:
            end = right  # an empty batch saves the correction in the checkpoint at once
        elif self._ends.fixed or is_only:  # "nothing is new" would end such a run as a success
            end = self._view.outlast(lambda: self._next_of_run(begin, limit))
            if end is begin or is_only:
                self._warn_of_rest(end)
        else:
            if pause_s := self._pace.pause_s(_monotonic()):
                time.sleep(pause_s)
            end = self._next_of_stream(begin, limit)
            has_rows = end is not begin and end.has_rows_since(begin)
            self._pace.planned(_monotonic(), has_rows=has_rows)
        self._may_be_only = False
        if end is logged:
            return start
        self._proposed, self._batch = (end.offset(), end), self._ends.batch
        return dict(self._proposed[0])

    def _position(self, offset: dict[str, int]) -> Position:
        """Return an offset's position; Spark hands the last two back several times."""
        known = (position for each, position in (self._parsed, self._proposed) if each == offset)
        with carried():
            position = next(known, None) or Position.parse(offset)
            if offset != self._initial:
                require_same_rows(self._options, position)
        return position

    def _next_of_stream(self, start: Position, limit: ReadLimit | None) -> Position:
        """Return the end of the next batch in a query that keeps running."""
        if self._view.bound and self._rests_at is start and not self._view.bound.is_due(_now_ms()):
            return start
        if self._unserved.is_over:
            self._view.resting.clear()  # the relay may be back
        try:
            end, survey = self._ends.next_end(start, limit)
        except SyncUnreachableError as error:
            # Spark asks again; meanwhile the query can be stopped, and other sources go on.
            with carried():
                self._view.outage.pause(error)
            last = self._view.surveyor.last
            self._ends.behind = backlog(last.reach if last else {}, start.lasts)
            return self._with_status(
                start, start, {*self._view.surveyor.faults, *self._view.resting}
            )
        self._view.outage.end()
        self._rests_at = start if self._view.bound and end == start else None
        if unserved := self._view.unserved(start, survey):
            with carried():
                self._unserved.note(unserved)  # the other topics go on meanwhile
        else:
            self._unserved.end()
        return self._with_status(start, end, survey.down)

    def _next_of_run(self, start: Position, limit: ReadLimit | None) -> Position:
        """Return the same in a run that is to end, which an absent relay must not cut short."""
        if self._has_failed:
            self._view.resting.clear()
            if self._ends.fixed:
                self._ends.fix_end()
        self._has_failed = False
        end, survey = self._ends.next_end(start, limit)
        self._has_failed, has_rows = True, end.has_rows_since(start)
        if not (self._has_read or has_rows):
            self._view.surveyor.refuse_stalled(self._ends.left_out, end.lasts)
        # A relay that has returned since the end was fixed has not been read either.
        unserved = self._view.unserved(start, self._ends.fixed or survey)
        unserved = unserved or self._view.unserved(start, survey)
        end = self._with_status(start, end, survey.down)
        # A topic has no relay. Fail only now, after the other topics have been read.
        if unserved and (end is start or not self._ends.fixed):
            raise unserved
        self._has_failed = False
        return end

    def _warn_of_rest(self, end: Position) -> None:
        """Warn if a run ends before the messages that the relays had at its start."""
        survey = self._ends.fixed or self._view.surveyor.last
        count = backlog(survey.reach, end.lasts) if survey else 0
        if count and self._options.deliver == "rows":  # `ingest` reports each relay's lag
            cause = "the resolved time" if self._view.bound else "a missing message or a limit"
            away = f"; {', '.join(end.status.away)} cannot be read" if end.status.away else ""
            text = f"this run may end with {count} messages unread, behind {cause}{away}"
            self._view.warn_once("rest", f"{text}. The next run reads them")

    def _with_status(self, start: Position, end: Position, down: Collection[str]) -> Position:
        """Return the end of a batch with the stream's status; ``start`` itself for no batch."""
        has_batch = end is not start and end != start
        if self._options.deliver == "tasks":  # `ingest` reports the rest of the status itself
            servers = self._view.reporter.status(start.status, (), 0).servers
            return replace(end, status=Status(servers=servers)) if has_batch else start
        if self._ends.fixed and self._notices and not has_batch:
            return start  # a relay that comes and goes must not keep a run from ending
        status = self._view.reporter.status(
            start.status, {*down, *self._ends.unreadable}, _now_ms()
        )
        status = replace(
            status,
            behind=self._ends.behind,
            planned=self._ends.first_size if has_batch else 0,
            disputed=end.status.disputed,
        )
        resolved_ms = (
            (self._view.bound.resolved_ms or status.resolved_ms) if self._view.bound else 0
        )
        status = replace(status, resolved_ms=resolved_ms)
        # The last offset of a run is all that its user sees of it.
        is_last = bool(self._ends.fixed) and status.behind != start.status.behind
        now = time.monotonic()
        if not self._view.reporter.is_due(
            start.status, status, now, has_batch=has_batch or is_last
        ):
            return start
        self._notices += not has_batch
        return replace(end, status=status)

    def reportLatestOffset(self) -> dict[str, int] | None:  # noqa: N802  # PySpark's name
        """Return how far the relays reach, for ``latestOffset`` in the query's progress."""
        return self._ends.available

    def prepareForTriggerAvailableNow(self) -> None:  # noqa: N802  # PySpark's name
        """Fix the end of this run at the current heads."""
        self._view.outlast(self._ends.fix_end)

    def partitions(self, start: dict[str, int], end: dict[str, int]) -> list[InputPartition]:
        """Return the tasks of a micro-batch; the same sequences each time it is planned."""
        self._ends.has_batch = True
        if start == LATEST:
            return []
        before, logged = self._position(start), self._position(end)
        batch = self._batch if logged is self._proposed[1] else None
        is_first_again = not batch and self._view.first is not None and logged.status.planned > 0
        if not (is_first_again or self._tasks.has_tasks(before, logged)):
            return []
        self._has_read = True
        if batch is None:
            again = partial(self._again, before, end, logged, is_first=is_first_again)
            before, batch = self._view.outlast(again)
        self._ends.note_run(batch)
        return self._view.outlast(partial(self._tasks.tasks, before, batch))

    def _again(
        self, start: Position, offset: dict[str, int], logged: Position, *, is_first: bool
    ) -> tuple[Position, JudgedBatch]:
        """Return the start of a batch that an earlier run has planned, and the batch."""
        # A sink may have kept the rows of an earlier attempt, so keep that attempt's correction.
        end = self._corrections.of(offset) or logged
        start, batch = (
            self._tasks.first_again(end) if is_first else (start, self._tasks.again(start, end))
        )
        right, down = batch.step.end, (*batch.survey.down, *batch.facts.denying)
        # A correction is a local file, and the next run may be on another machine. So a strict
        # query waits for the absent relays instead of relying on a correction.
        must_wait = self._options.fail_on_data_loss and (down or self._may_be_only)
        if must_wait and (holes := beside(right.owed, [*end.owed, *right.accounted()])):
            raise held_back(holes, down)
        if right != end:
            self._corrections.save(offset, right)
        return start, batch

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        """Yield the raw rows of one task as Arrow batches."""
        return read_partition(self._options, partition, self._columns)


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


def _monotonic() -> float:
    return time.monotonic()
