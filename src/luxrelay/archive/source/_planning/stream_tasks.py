"""Plans the tasks of a micro-batch whose end is in the checkpoint.

Only which relays have its messages can still change. If none has some of them, the plan has a
corrected end (`replay`).
"""

from __future__ import annotations

import logging
from collections import Counter
from dataclasses import replace
from functools import partial
from typing import Final, NamedTuple

from pyspark.sql.datasource import (
    InputPartition,
)

from luxrelay.archive.source._checkpoint.position import OWED_MAX, Position
from luxrelay.archive.source._ledger.losses import held_back
from luxrelay.archive.source._planning.ranges import refuse_loss
from luxrelay.archive.source._planning.replay import corrected, corrected_first, stored_count
from luxrelay.archive.source._planning.starts import (
    first_position,
    may_still_come,
    unseen_added,
)
from luxrelay.archive.source._planning.stream_view import StreamView
from luxrelay.archive.source._relays.arrivals import ArrivalFinder
from luxrelay.archive.source._relays.contests import Offer
from luxrelay.archive.source._relays.restarts import as_planned, current
from luxrelay.archive.source._relays.survey import Survey
from luxrelay.archive.source._tasks.late_contents import (
    offers_of,
)
from luxrelay.archive.source._tasks.partitions import (
    RelayPartition,
    partitions_of,
    windows_of,
    with_offers,
    with_policies,
)
from luxrelay.archive.source._tasks.reading import Window
from luxrelay.archive.source.offsets import (
    Span,
    beside,
    described,
    expired_spans,
    joined,
    lost_spans,
    overlap,
    spans_between,
)
from luxrelay.archive.source.options import SourceOptions
from luxrelay.archive.source.relays import Copies

_LOG: Final = logging.getLogger("luxrelay.archive")


class Seen(NamedTuple):
    """What the planning of a batch's end has found."""

    copies: Copies
    """The messages that it has verified."""
    parents: dict[str, str]
    """Of their lanes."""
    down: tuple[str, ...]


class BatchPlan(NamedTuple):
    """The tasks of a micro-batch."""

    tasks: list[InputPartition]
    end: Position
    """Where the stream stands after them."""
    down: tuple[str, ...]


class TaskPlanner:
    """Its methods raise `SyncUnreachableError` while a needed relay is away, and for a loss."""

    def __init__(self, options: SourceOptions, view: StreamView) -> None:
        self._options, self._view = options, view

    def has_tasks(self, start: Position, end: Position) -> bool:
        """Return whether a batch has anything to read, or to enter into an archive's account."""
        return end.has_rows_since(start) or bool(self._unseen_at_first(start))

    def first_again(self, end: Position) -> BatchPlan:
        """Return `plan` for a query's interrupted first batch, whose start Spark has not saved."""
        self._view.resting.clear()
        options, survey = self._options, self._view.survey()
        start, self._view.first = first_position(options, survey), set(survey.down)
        right = corrected_first(options, start, end, survey, self._view.surveyor.faults)
        plan = self.plan(start, replace(right, lost=end.lost))
        # A further attempt compares with the size that is left, and so counts nothing twice.
        status = replace(end.status, planned=stored_count(start, plan.end, survey))
        if right.lost > end.lost:
            return plan._replace(end=replace(right, status=status))
        return plan._replace(end=replace(plan.end, status=status))

    def plan(self, start: Position, end: Position, seen: Seen | None = None) -> BatchPlan:
        """Return the tasks of a batch; ``seen`` is None if an earlier run has planned its end."""
        options, begin = self._options, start.restarted(end.restarts)
        survey, windows = self._survey_for(begin, end), windows_of(begin)
        newness, survey = self._view.newness(start, survey), current(begin, survey)
        if seen is None:  # lanes may have begun again since
            survey, later = as_planned(options, end, survey)
            for lane, until_ms in later.items():
                windows[lane] = windows.get(lane, Window())._replace(until_ms=until_ms)
        exact = options.heads == "contiguous" and options.deliver == "rows"
        # Beyond this limit a lane passes holes that it does not record.
        exact &= max(Counter(x.namespace for x in end.owed).values(), default=0) < OWED_MAX
        copies, parents, down = seen or Seen({}, {}, ())
        if copies:
            survey = survey._replace(parents=parents | survey.parents)
        copied = [Span(name, seq, seq) for name, seq in copies]
        if exact and not options.fail_on_data_loss and {*survey.down} - {*down}:
            end = self._without_absent(begin, end, survey, copied)
        spans, kept = end.new_since(begin), {name for name, _ in copies}
        late = [
            x
            for x in end.late_since(begin)
            if survey.down or x.namespace.hex() in survey.reach or x.namespace in kept
        ]
        tasks_of = partial(partitions_of, exact=exact, windows=windows, copies=copies)
        tasks = tasks_of(options, survey, spans, newness)
        unseen = self._unseen_at_first(start) + unseen_added(options, survey, start, spans, newness)
        if (tasks or unseen) and options.deliver == "tasks":
            tasks = tasks or [RelayPartition(())]
            lanes = (span.namespace.hex() for span in spans)
            dates = ((bytes.fromhex(x), start.dates.get(x, 0), end.dates.get(x, 0)) for x in lanes)
            tasks[0].planned = tasks[0].planned._replace(dates=tuple(dates), unseen=tuple(unseen))
        tasks += tasks_of(options, survey, late, None)
        if options.deliver == "rows":
            deleted = (
                beside(overlap(self._view.deleted(begin, survey), spans), copied) if exact else []
            )
            refuse_loss(options, survey, deleted)
            asked = [span for task in tasks for span in task.spans]
            end = corrected(
                begin, end, survey, newness, asked=asked, kept=copied, deleted=deleted, exact=exact
            )
        offers = self._offers(start, end, survey)
        # A content that relays no longer list as contested may still be in its slot.
        apart = [*start.late, *end.read, *(offer.content for offer in offers)]
        self._view.policies(start, end, survey)  # an earlier run may have planned it
        whole = with_policies(with_offers(tasks, survey, offers, apart), self._view.owners)
        return BatchPlan(whole, end, survey.down)

    def _survey_for(self, start: Position, end: Position) -> Survey:
        """Return a survey, with the resting relays if the others lack a part of the batch."""
        self._view.surveyor.keep(end)
        survey = self._view.survey()
        if self._view.resting and lost_spans(end.new_since(start), survey.reach):
            self._view.resting.clear()
            survey = self._view.survey()
        return survey

    def _without_absent(
        self, start: Position, end: Position, survey: Survey, copied: list[Span]
    ) -> Position:
        """Return the end of a batch, owed what only the relays that have gone since may have."""
        spans = beside([*end.new_since(start), *end.late_since(start)], copied)
        if end.lost > start.lost:  # the planning has counted these
            spans = beside(spans, expired_spans(spans, survey.reach))
        # Heads do not show the holes within a lane.
        finder = ArrivalFinder(self._options, survey.heads, self._view.surveyor.verifier)
        absent = [span for found in finder.arrivals(spans) for span in found.awaited()]
        return replace(end, owed=tuple(joined([*end.owed, *absent])))

    def _unseen_at_first(self, start: Position) -> list[Span]:
        """Return what the first batch of ``ingest`` begins above, if it may still come."""
        reads_all = (self._options.deliver, self._options.starting) == ("tasks", "earliest")
        away, survey = self._view.first, self._view.surveyor.last
        if not reads_all or away is None or survey is None:
            return []
        return spans_between({}, start.lasts) if away else may_still_come(survey, start.lasts)

    def _offers(self, start: Position, end: Position, survey: Survey) -> list[Offer]:
        """Return the contested messages that a batch delivers."""
        contents = end.late.keys() - start.late.keys() - start.read.keys()
        if not contents:
            return []
        self._view.contests.poll(survey.heads)  # after a restart nothing is known of them
        offers = offers_of(self._view.contests, contents)
        if gone := sorted(contents - {offer.content for offer in offers}):
            spans = [Span(name, seq, seq) for name, seq, _ in gone]
            if survey.down and self._options.fail_on_data_loss:
                raise held_back(spans, survey.down)
            _LOG.warning("source luxrelay: contested messages have expired: %s", described(spans))
        return offers
