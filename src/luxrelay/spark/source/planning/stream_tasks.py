"""Plans the tasks of a micro-batch whose end is in the checkpoint.

The tasks read what the ledger has entered as read. If an earlier run has planned the end, the
ledger judges the batch again, and the plan has a corrected end for what is gone by then.
"""

import logging
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from types import MappingProxyType
from typing import Final, NamedTuple

from pyspark.sql.datasource import InputPartition

from luxrelay.errors import ArchiveError
from luxrelay.spark.rows.schema import MAX_I64
from luxrelay.spark.source.checkpoint.position import Position
from luxrelay.spark.source.checkpoint.start import SavedStart
from luxrelay.spark.source.connection import Copies
from luxrelay.spark.source.ledger.erasures import since_ms
from luxrelay.spark.source.ledger.facts import Facts, ReadKind
from luxrelay.spark.source.ledger.replay import corrected, given_up_ms, stored_count
from luxrelay.spark.source.ledger.rules import RangeVerdict
from luxrelay.spark.source.ledger.steps import SourceLedger, Step
from luxrelay.spark.source.losses import held_back, loss_hint, refuse_loss, warn_of
from luxrelay.spark.source.offsets import (
    Span,
    beside,
    described,
    lost_spans,
    overlap,
    spans_between,
)
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.planning.division import (
    accept_erased_records,
    partitions_of,
    with_offers,
    with_plan,
    with_policies,
)
from luxrelay.spark.source.planning.evidence import findings_of
from luxrelay.spark.source.planning.repeats import RepeatFinder
from luxrelay.spark.source.planning.selection import is_narrowed
from luxrelay.spark.source.planning.starts import (
    may_still_come,
    unseen_added,
)
from luxrelay.spark.source.planning.stream_view import StreamView
from luxrelay.spark.source.relays.absence import not_served
from luxrelay.spark.source.relays.contests import Offer
from luxrelay.spark.source.relays.remains import cut_packs
from luxrelay.spark.source.relays.restarts import as_planned, current
from luxrelay.spark.source.relays.survey import Survey
from luxrelay.spark.source.task_source import Planned
from luxrelay.spark.source.tasks.late_contents import offers_of
from luxrelay.spark.source.tasks.partitions import windows_of
from luxrelay.spark.source.tasks.reading import Window

_LOG: Final = logging.getLogger("luxrelay.archive")


class JudgedBatch(NamedTuple):
    """A micro-batch as the ledger has judged it."""

    start: Position
    """The batch's start, with its restarts and the present options."""
    step: Step
    facts: Facts
    survey: Survey
    copies: Copies
    """The messages that the planner has verified."""
    until_ms: Mapping[bytes, int] = MappingProxyType({})
    """The date of each lane that has begun again since the batch was first planned."""
    excused: Sequence[Span] = ()
    """What the first attempt of a query's first batch has found to be before the start."""


class TaskPlanner:
    """Plans the tasks of a micro-batch whose end is in the checkpoint.

    Its methods raise `SyncUnreachableError` while a needed relay is away, and for a loss.
    """

    def __init__(self, options: SourceOptions, view: StreamView) -> None:
        self._options, self._view = options, view
        self._repeats = RepeatFinder(options, view)

    def has_tasks(self, start: Position, end: Position, first: frozenset[str] | None) -> bool:
        """Return whether a batch has anything to read, or to enter into an archive's account."""
        return end.has_rows_since(start) or bool(self._unseen_at_first(start, first))

    def again(self, start: Position, end: Position, saved: SavedStart) -> JudgedBatch:
        """Return a batch whose end an earlier run has planned; its step has the corrected end."""
        options, view, begin = self._options, self._view, start.restarted(end.restarts)
        new, late = beside(end.new_since(begin), saved.excused), end.late_since(begin)
        # Lanes may have begun again since, and a cluster with another numbering may have returned.
        survey = view.forks.as_numbered(end, [*new, *late], self._survey_for(new, end))
        survey, until_ms = as_planned(options, end, current(begin, survey))
        # The end may be the only record of a topic that the token now hides.
        view.reporter.unserved(end, survey)
        begin, survey, facts = view.facts(start, begin, survey, start.complete_ms, None)
        facts = replace(facts, is_narrowed=is_narrowed(options, end))
        if saved.size:  # it began with whatever the relays still had
            facts = replace(facts, added=end.lasts.keys())
        finder, spans = view.finder(survey), [*new, *late]
        found = finder.arrivals(sorted(spans)) if facts.reader is ReadKind.STREAM else ()
        findings = findings_of(options, survey, spans, (), found)
        findings.failed = finder.faults.keys()
        findings.cut = cut_packs(options, survey, findings.read)
        step = SourceLedger(begin, begin, facts, is_end_given=True).settle(
            dict(begin.lasts), findings, spans
        )
        refuse_loss(options, step, facts)
        warn_of(step, facts)
        right = corrected(begin, end, step, is_strict=options.fail_on_data_loss)
        if saved.size and (count := saved.size - stored_count(begin, end, facts)) > 0:
            right = self._without(count, right, survey)
        step = step._replace(end=right)
        return JudgedBatch(begin, step, facts, survey, finder.copies, until_ms, saved.excused)

    def _without(self, count: int, end: Position, survey: Survey) -> Position:
        """Fail or warn for the messages by which a first batch is below `SavedStart.size`."""
        what = f"{count} messages of the interrupted first micro-batch"
        if self._options.fail_on_data_loss:
            if survey.down:
                raise not_served(what, survey.down, self._view.surveyor.faults)
            what += " were deleted from the relays before they were read"
            hint = loss_hint(self._options)
            raise ArchiveError(what, where="source luxrelay", hint=hint, code="archive.data_loss")
        _LOG.warning("source luxrelay: no relay that answers has %s", what)
        return replace(end, lost=count)

    def tasks(
        self, start: Position, batch: JudgedBatch, first: frozenset[str] | None
    ) -> list[InputPartition]:
        """Return the tasks of a batch; ``first`` is `Run.first`."""
        options, (_, step, facts, survey, copies, until_ms, _) = self._options, batch
        end, begin = step.end, start.restarted(step.end.restarts)
        windows = windows_of(begin)
        for lane, date_ms in until_ms.items():
            windows[lane] = windows.get(lane, Window())._replace(until_ms=date_ms)
        read, exact = step.spans(RangeVerdict.READ), facts.reader is ReadKind.STREAM
        tasks_of = partial(
            partitions_of,
            options,
            survey,
            self._view.forks,
            exact=exact,
            windows=windows,
            copies=copies,
        )
        tasks = tasks_of(beside(read, begin.owed), facts.added)
        if facts.reader is ReadKind.ARCHIVE:
            spans = beside(end.new_since(begin), batch.excused)
            lanes = (span.namespace.hex() for span in spans)
            dates = ((bytes.fromhex(x), start.dates.get(x, 0), end.dates.get(x, 0)) for x in lanes)
            unseen = self._unseen_at_first(start, first) + unseen_added(survey, start, facts.added)
            more = Planned(dates=tuple(dates), unseen=tuple(unseen))
            tasks = with_plan(tasks, step, spans, facts.added, more)
        tasks += tasks_of(overlap(read, begin.owed), facts.added, late=True)
        for task in tasks:
            task.since_ms = {
                x.namespace: _since_ms(x.namespace.hex(), end, facts) for x in task.spans
            }
            if exact and not (options.fail_on_data_loss or task.planned.aliases):
                task.given_up_ms = {
                    x.namespace: given_up_ms(facts, x.namespace.hex()) for x in task.spans
                }
        accept_erased_records(tasks, step)
        offers = self._offers(start, end, survey)
        # A content that relays no longer list as contested may still be in its slot.
        apart = [*start.late, *end.read, *(offer.content for offer in offers)]
        # Fetch the policies again, because an earlier run may have planned this batch.
        self._view.policies(start, end, survey)
        whole = with_offers(tasks, survey, offers, apart)
        self._repeats.mark(with_policies(whole, self._view.owners, end.from_ms), begin, survey)
        return [*whole]

    def _survey_for(self, spans: list[Span], end: Position) -> Survey:
        """Return a survey, with the resting relays if the others lack a part of a batch."""
        self._view.follow(end)
        survey = self._view.survey()
        if self._view.resting and lost_spans(spans, survey.reach):
            self._view.wake()
            survey = self._view.survey()
        return survey

    def _unseen_at_first(self, start: Position, away: frozenset[str] | None) -> list[Span]:
        """Return the ranges below the first batch of ``ingest`` that may still come."""
        reads_all = (self._options.deliver, self._options.starting) == ("tasks", "earliest")
        survey = self._view.surveyor.last
        if not reads_all or away is None or survey is None:
            return []
        return spans_between({}, start.lasts) if away else may_still_come(survey, start.lasts)

    def _offers(self, start: Position, end: Position, survey: Survey) -> list[Offer]:
        """Return the contested messages that a batch delivers."""
        contents = end.late.keys() - start.late.keys() - start.read.keys()
        if not contents:
            return []
        # A restarted driver knows no contests yet.
        self._view.contests.poll(survey.heads)
        offers = offers_of(self._view.contests, contents)
        if gone := sorted(contents - {offer.content for offer in offers}):
            spans = [Span(name, seq, seq) for name, seq, _ in gone]
            if survey.down and self._options.fail_on_data_loss:
                raise held_back(spans, survey.down)
            _LOG.warning("source luxrelay: contested messages have expired: %s", described(spans))
        return offers


def _since_ms(lane: str, end: Position, facts: Facts) -> int:
    """Return the date up to which a lane's packs may have lost records before the stream began."""
    return MAX_I64 if lane in facts.added else since_ms(end, facts, lane)
