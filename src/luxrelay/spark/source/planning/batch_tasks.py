"""The planner of a batch read.

It waits ``holePatienceMs`` for payloads that are on their way, reads all that the relays have
then, and warns of the rest. It fails for a loss where a stream with the same start would.
"""

import logging
import time
from dataclasses import replace
from typing import Final

from luxrelay.errors import ArchiveError
from luxrelay.spark.source.checkpoint.position import Position
from luxrelay.spark.source.clock import Clock
from luxrelay.spark.source.ledger.balance import check_balance
from luxrelay.spark.source.ledger.facts import Facts, ReadKind
from luxrelay.spark.source.ledger.forgetting import blind_relays, missed_until
from luxrelay.spark.source.ledger.rules import RangeVerdict
from luxrelay.spark.source.ledger.steps import SourceLedger, Step
from luxrelay.spark.source.losses import loss_hint, missed_text, refuse_loss, warn_of
from luxrelay.spark.source.offsets import (
    Offsets,
    beside,
    end_offsets,
    joined,
    lost_spans,
    spans_between,
)
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.planning.bounds import last_offsets, require_known
from luxrelay.spark.source.planning.division import (
    accept_erased_records,
    partitions_of,
    with_offers,
    with_plan,
    with_policies,
)
from luxrelay.spark.source.planning.evidence import by_heads, facts_of, without_hidden
from luxrelay.spark.source.planning.period import Period
from luxrelay.spark.source.planning.repeats import RepeatFinder
from luxrelay.spark.source.planning.selection import added_at_first
from luxrelay.spark.source.planning.starts import (
    first_position,
    warning_of_doubts,
    warning_of_starts,
)
from luxrelay.spark.source.planning.stream_view import StreamView
from luxrelay.spark.source.relays.absence import Coverage, not_served
from luxrelay.spark.source.relays.arrivals import await_payloads
from luxrelay.spark.source.relays.coverage import require_copies, require_refilled
from luxrelay.spark.source.relays.forks import NewForks
from luxrelay.spark.source.relays.remains import cut_packs, maybe_cut
from luxrelay.spark.source.relays.restarts import view_of
from luxrelay.spark.source.relays.survey import Survey
from luxrelay.spark.source.task_source import Planned
from luxrelay.spark.source.tasks.late_contents import (
    within,
)
from luxrelay.spark.source.tasks.partitions import (
    RelayPartition,
    windows_of,
)

_LOG: Final = logging.getLogger("luxrelay.archive")


def batch_tasks(options: SourceOptions, clock: Clock) -> list[RelayPartition]:
    """Return the tasks of a read."""
    forks = {**options.starting_position.forks, **options.ending_position.forks}
    return _planned(replace(options, forks=forks), clock)


def later_tasks(options: SourceOptions, clock: Clock, end: Position) -> list[RelayPartition]:
    """Return the tasks for what has come since the end of a plan."""
    return _planned(replace(options, forks=end.forks), clock, end)


def _planned(
    options: SourceOptions, clock: Clock, after: Position | None = None
) -> list[RelayPartition]:
    """Return the tasks of a read, or of what has come ``after`` the end of its plan."""
    while True:
        try:
            planner = _BatchPlanner(options, clock)
            return planner.tasks() if after is None else planner.rest(after)
        except NewForks as new:
            options = replace(options, forks={**options.forks, **new.forks})


class _BatchPlanner:
    """One planning of a batch read."""

    def __init__(self, options: SourceOptions, clock: Clock) -> None:
        self._options, self._clock = options, clock
        self._view = StreamView(options, ReadKind.BATCH, clock.now_ms, time.monotonic)

    def tasks(self) -> list[RelayPartition]:
        options, view = self._options, self._view
        period = None if options.ending_ms is None else Period(options, options.ending_ms)
        if period:
            period.await_close()
        view.follow(options.starting_position)
        survey, first = view.outlast(self._start)
        # Written ending offsets name no alias. Each task then asks all relays for every numbering.
        is_single = options.read_mode == "any" and isinstance(options.starting, str)
        may_fork = options.ending is None or options.continues or is_single
        forked = view.forks.applied(first, survey) if may_fork else first
        begin, survey = view_of(options, forked, survey)
        end = last_offsets(options, survey.reach, dict(begin.lasts), survey.doubted)
        if period:
            end = period.last_offsets(survey, end)
            period.check(survey)
        if not spans_between(begin.lasts, end) and options.ending is None:
            view.surveyor.refuse_stalled(survey.down, begin.lasts)
        view.warn_once("doubts", warning_of_doubts(survey, begin.lasts))
        if options.starting == "earliest" and not period:
            view.warn_once("starts", warning_of_starts(survey, begin.lasts))
        tasks = self._tasks(begin, end, survey, self._facts(first, begin, survey))
        if options.ending is not None or period or options.deliver == "tasks":
            return tasks
        last = tasks.pop() if tasks else RelayPartition(())
        lasts = {**begin.lasts, **end}
        # A date tells a lane's numbering from one that another cluster begins later.
        dates = {lane: date_ms for lane, date_ms in survey.dates.items() if lasts.get(lane)}
        ended = Position(lasts, dates=dates, from_ms=begin.from_ms, forks=options.forks)
        return [*tasks, replace(last, planned_end=ended)]

    def rest(self, start: Position) -> list[RelayPartition]:
        """Return the tasks for what the relays that answer have above the end of a plan."""
        options, view = self._options, self._view
        view.outage.allow(options.outage_ms)
        survey = view.outlast(view.survey)
        start = view.forks.applied(start, survey)
        ends = end_offsets(survey.reach, start.lasts).items()
        newer = {lane: last for lane, last in ends if last > start.lasts.get(lane, 0)}
        newer = {lane: last for lane, last in newer.items() if survey.reach[lane].held}
        if not newer:
            return []
        facts = facts_of(view.surveyor, survey, start, ReadKind.BATCH)
        is_given = not isinstance(options.starting, str)
        facts = replace(facts, added=newer.keys() - (start.lasts.keys() if is_given else set()))
        return self._tasks(start, {**start.lasts, **newer}, survey, facts, is_rest=True)

    def _start(self) -> tuple[Survey, Position]:
        """Return the heads and the start, unless a relay is absent that the read needs."""
        options, view = self._options, self._view
        surveyor, survey, given = view.surveyor, self._survey(), options.starting_position
        if options.continues and view.recall(given, survey, given.complete_ms):
            survey = self._survey()
        if not survey.reach:
            surveyor.refuse_stalled(survey.down, {})
        if options.fail_on_data_loss:
            coverage = Coverage(options, survey, surveyor.denied)
            if error := coverage.unserved({}, surveyor.faults):
                raise error
            # If the answering relays have only expired lanes, an absent relay may have all the
            # messages. A read of a period need not fail for that: the resolved time covers it.
            is_period = bool(options.parents) and options.ending_ms is not None
            is_open = options.starting == "earliest" and not is_period
            if survey.down and is_open and not any(each.held for each in survey.reach.values()):
                raise not_served("any of the messages", survey.down, surveyor.faults)
            if options.ending is None and options.ending_ms is None:
                require_copies(options, survey, surveyor.faults)
        require_refilled(options, survey)
        require_known(options, survey.stated)
        if options.starting == "earliest" and options.starting_ms is None:
            survey = without_hidden(options, survey, survey.reach.keys())
        strict = replace(options, fail_on_unknown=options.fail_on_unknown is not False)
        return survey, first_position(strict, survey, surveyor.faults)

    def _survey(self) -> Survey:
        self._view.wake()  # a batch read has no later chance
        return self._view.survey()

    def _facts(self, first: Position, begin: Position, survey: Survey) -> Facts:
        options, view = self._options, self._view
        if not options.continues:
            facts = facts_of(view.surveyor, survey, begin, ReadKind.BATCH)
            return replace(facts, added=added_at_first(options, begin, facts.topics))
        _, _, facts = view.facts(first, begin, survey, first.complete_ms, None)
        blind = blind_relays(begin, first.complete_ms, facts, holds=False)
        until_ms = missed_until(blind, facts.listed, first.status.servers)
        if until_ms and options.ending is None:
            what = missed_text((first.complete_ms, until_ms))
            if options.fail_on_data_loss:
                hint = loss_hint(options)
                raise ArchiveError(
                    what, where="startingOffsets", hint=hint, code="archive.data_loss"
                )
            _LOG.warning("source luxrelay: %s", what)
        return facts

    def _tasks(
        self, start: Position, end: Offsets, survey: Survey, facts: Facts, *, is_rest: bool = False
    ) -> list[RelayPartition]:
        options, view = self._options, self._view
        is_given = not isinstance(options.starting, str)
        if not is_given and options.deliver == "rows":  # what is erased by now precedes the read
            facts = replace(facts, pass_erasures=True)
        step = self._settled(start, end, survey, facts, is_rest=is_rest)
        # What the ending offset still owes belongs to the read that begins there.
        later = options.ending_position.owed
        read = beside(step.spans(RangeVerdict.READ), later)
        spans = beside([*spans_between(start.lasts, end), *read], later)
        if options.heads == "contiguous":
            await_payloads(options, survey.heads, spans, self._clock)
        tasks = partitions_of(
            options,
            survey,
            view.forks,
            read,
            facts.added,
            windows=windows_of(start),
            is_batch=True,
            continued=end.keys() - facts.added if is_given and options.deliver == "rows" else set(),
        )
        older = (x for x in maybe_cut(survey) if x.namespace.hex() in facts.added or not is_given)
        accept_erased_records(tasks, step, older)
        if options.deliver == "rows":
            view.contests.poll(survey.heads)
        else:
            tasks = with_plan(tasks, step, spans, facts.added, Planned())
        offers = [x for each in within(view.contests, spans) for x in each.offers.values()]
        view.owners.refresh(survey.down, options.starting_position.policies)
        whole = with_offers(tasks, survey, offers, [offer.content for offer in offers])
        whole = with_policies(whole, view.owners, start.from_ms)
        RepeatFinder(options, view).mark(whole, start, survey)
        return whole

    def _settled(
        self, start: Position, end: Offsets, survey: Survey, facts: Facts, *, is_rest: bool
    ) -> Step:
        """Return the read as one step of the ledger."""
        options = self._options
        ledger = SourceLedger(start, start, facts, is_end_given=True)
        # Of the ranges that a copied offset owes, a hole that no relay has filled is no loss.
        owed = [*beside(start.owed, lost_spans(start.owed, survey.reach)), *start.unconfirmed]
        findings = by_heads(options, survey, [*spans_between(start.lasts, end), *owed])
        findings.cut = cut_packs(options, survey, findings.read)
        if not (is_rest or isinstance(options.starting, str)) and options.ending is None:
            # What was deleted above a given offset is a loss, also if nothing follows it.
            skips = ((x, last) for x, last in ledger.skips().items() if x not in facts.added)
            end = end | {lane: max(last, end.get(lane, 0)) for lane, last in skips}
        step = ledger.settle(end, findings, joined(owed))
        check_balance(start, step)
        refuse_loss(options, step, facts)
        warn_of(step, facts)
        return step
