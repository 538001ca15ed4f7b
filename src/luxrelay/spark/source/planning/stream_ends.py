"""Plans the positions of a stream: where it begins, and where each micro-batch ends.

It asks every relay for its heads and splits them into ranges, with at most ``maxRowsPerTrigger``
rows and ``maxBytesPerTrigger`` bytes per micro-batch, the oldest first, unless Spark asks for
``ReadAllAvailable``. An empty range gets no partition. A lane waits at a missing message or
payload, for ``holePatienceMs``, while the others go on (`batch_end`).
"""

import logging
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final, NamedTuple

from pyspark.sql.streaming.datasource import ReadLimit, ReadMaxRows

from luxrelay.errors import SyncUnreachableError
from luxrelay.spark.jvm_errors import carried
from luxrelay.spark.rows.schema import MAX_I64
from luxrelay.spark.source.aliases import alias_of, forked_lanes
from luxrelay.spark.source.checkpoint.position import Position, ahead_of
from luxrelay.spark.source.ledger.balance import check_balance
from luxrelay.spark.source.ledger.facts import SKEW_MS, Facts, PageFindings, ReadKind
from luxrelay.spark.source.ledger.forgetting import (
    blind_relays,
    complete_ms,
    is_stale,
    missed_until,
    with_lanes_dropped,
)
from luxrelay.spark.source.ledger.replay import UncheckedRows
from luxrelay.spark.source.ledger.rules import RangeVerdict
from luxrelay.spark.source.ledger.steps import SourceLedger, Step, with_missed
from luxrelay.spark.source.losses import missed_text, refuse_loss, warn_of
from luxrelay.spark.source.offsets import (
    Offsets,
    Span,
    beside,
    described,
    end_offsets,
    joined,
    lost_spans,
    spans_between,
)
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.planning.batch_end import BatchEnd
from luxrelay.spark.source.planning.bounds import require_known
from luxrelay.spark.source.planning.evidence import (
    facts_of,
    with_remains,
    without_hidden,
)
from luxrelay.spark.source.planning.execution import StreamExecution
from luxrelay.spark.source.planning.lag import LagCounter
from luxrelay.spark.source.planning.selection import (
    has_other_relays,
    is_narrowed,
    refuse_other_source,
    warning_of_changes,
    warning_of_repeats,
    with_selection,
)
from luxrelay.spark.source.planning.starts import (
    first_position,
    holes_at_time,
    past_hidden,
    unseen_starts,
)
from luxrelay.spark.source.planning.stream_tasks import JudgedBatch
from luxrelay.spark.source.planning.stream_view import REST_TIMES, StreamView
from luxrelay.spark.source.relays.arrivals import ArrivalFinder
from luxrelay.spark.source.relays.coverage import require_refilled
from luxrelay.spark.source.relays.forks import NewForks, forks_of
from luxrelay.spark.source.relays.restarts import View, current, view_of
from luxrelay.spark.source.relays.survey import Survey
from luxrelay.spark.source.tasks.late_contents import with_contests

_LOG: Final = logging.getLogger("luxrelay.archive")
_SLOW_BATCH_S: Final = 1.0
"""After a batch that took this long, what has arrived meanwhile counts as lag."""
_QUICK_S: Final = 0.05
_RETRY_MAX_S: Final = 5.0
"""The longest pause before waiting lanes and owed ranges are examined again.

Spark plans a hundred times a second. So after a planning that took longer than `_QUICK_S`, they are
left alone for ``REST_TIMES`` times its duration.
"""
_FORGOTTEN_BY_SOME: Final = (
    "messages may have been missed: not all relays confirm it, but one reports that it has deleted"
    " lanes which this query has not seen"
)


class _Idle(NamedTuple):
    """A planning that found every lane at its end."""

    start: Position
    listed: Survey
    planning: Planning
    news: object
    """What the relays said of lanes that they do not list."""
    retention_ms: int
    """The time back to the latest horizon."""
    until_ms: int
    """When an owed range may have become overdue."""


class Planning(NamedTuple):
    """The result of planning one micro-batch."""

    end: Position | None
    """None if there is no batch."""
    survey: Survey
    """The heads that count."""
    batch: JudgedBatch | None = None
    available: Offsets | None = None
    """How far the lanes could be read."""
    behind: int = 0
    left_out: Collection[str] = ()
    """The relays that it has gone without."""
    deleted: Sequence[Span] = ()
    """The unchecked rows that are gone; its end reports them."""
    unseen: Sequence[Span] = ()
    """The ranges that no answering relay has."""


class EndPlanner:
    """Plans the batches of one run of a query."""

    def __init__(self, options: SourceOptions, view: StreamView) -> None:
        self._options, self._view = options, view
        self._idle: _Idle | None = None  # while this is set, plan only if something has changed
        self._available: Offsets | None = None
        self._unreadable: Collection[str] = ()
        self._complete_ms = 0  # newer than the offset's value, which changes only with a batch
        self._waiting: set[str] = set()
        self._retry_at = float("-inf")
        self._weights: Mapping[str, float] = {}  # the mean rows of a message, when last read
        self.lag = LagCounter(options)

    @property
    def unreadable(self) -> Collection[str]:
        """The relays that list heads but fail to show messages, also in a planning that failed."""
        return self._unreadable

    def first_position(self, execution: StreamExecution) -> tuple[Position, frozenset[str]]:
        """Return where a new query begins, and the relays that are down."""
        options, view = self._options, self._view
        survey = view.survey() if execution.fixed else view.resolved_survey()
        if not survey.reach and (execution.fixed or options.fail_on_unknown):
            view.surveyor.refuse_stalled(survey.down, {})
        require_refilled(options, survey)
        require_known(options, survey.stated, by_default=False)
        survey = without_hidden(options, survey, survey.reach.keys())
        first, down = first_position(options, survey, view.surveyor.faults), frozenset(survey.down)
        if not isinstance(options.starting, str):
            return first, down
        unseen = unseen_starts(options, survey, first.lasts)
        unseen = sorted([*unseen, *holes_at_time(options, survey, first.lasts)])
        began = {span.namespace.hex(): span.last for span in unseen}
        first = replace(first, owed=tuple(unseen), began=began)
        return past_hidden(options, survey, first), down

    def latest(self, execution: StreamExecution) -> Planning:
        """Plan the empty first batch of ``startingOffsets=latest``."""
        options, view = self._options, self._view
        survey = view.survey()
        require_refilled(options, survey)
        require_known(options, survey.stated, by_default=False)
        view.forks.require_known(Position(), survey)
        survey = current(Position(), survey)
        lasts = end_offsets(survey.reach)
        newest = Position(lasts, dates={x: y for x, y in survey.dates.items() if x in lasts})
        newest = past_hidden(options, survey, newest)
        before = ahead_of(newest.lasts, spans_between({}, survey.doubted))
        newest = replace(newest, before=before)
        facts = facts_of(view.surveyor, survey, newest, ReadKind.STREAM)
        newest = with_selection(options, newest, facts, is_first=True)
        if survey.down:
            newest = replace(newest, unknown=frozenset({"deletions"}))
        if horizon := view.surveyor.horizon:  # what relays have deleted by now is not a loss
            newest = replace(newest, horizon_ms=horizon.horizon_ms, complete_ms=horizon.now_ms)
        view.reporter.unserved(newest, survey)
        newest = self._with_contests(newest, newest, survey, execution)
        return Planning(self._with_lanes(newest, survey), survey)

    def next_end(
        self,
        start: Position,
        limit: ReadLimit | None,
        execution: StreamExecution,
        *,
        keeps_owed: bool,
    ) -> Planning:
        """Plan the next batch; with ``keeps_owed`` it leaves owed messages to a later one."""
        view = self._view
        listed = execution.fixed or view.resolved_survey()
        if view.recall(start, listed, self._known_ms(start)) and not execution.fixed:
            listed = view.survey()
        view.watch(listed, start, once=bool(execution.fixed))
        idle = self._idle
        if (
            idle
            and idle.start is start
            and idle.listed is listed
            and self._stays_idle(idle, execution)
        ):
            return idle.planning
        with carried():
            return self._plan(start, listed, limit, execution, keeps_owed=keeps_owed)

    def _known_ms(self, start: Position) -> int:
        return max(start.complete_ms, self._complete_ms)

    def _news(self, start: Position) -> object:
        """Return the times of forgotten lanes and new stores that are later than a position."""
        known_ms, found = self._known_ms(start), []
        for relay, each in self._view.surveyor.horizons.items():
            times = (
                each.forgotten_ms,
                each.store_since_ms,
                *(x.arrived_ms for x in each.last_forgotten),
            )
            found += [(relay, time_ms) for time_ms in times if time_ms > known_ms]
        return found

    def _stays_idle(self, idle: _Idle, execution: StreamExecution) -> bool:
        """Return whether nothing but the time has changed since a planning that found nothing."""
        start, now_ms = idle.start, self._view.surveyor.now_ms
        if self._news(start) != idle.news or self._is_stale(
            start, now_ms, idle.retention_ms, execution
        ):
            return False
        if (
            now_ms >= idle.until_ms
            or self._with_contests(start, start, idle.planning.survey, execution) != start
        ):
            return False
        if start.complete_ms and not idle.news:
            self._complete_ms = now_ms
        return True

    def _is_stale(
        self, start: Position, now_ms: int, retention_ms: int, execution: StreamExecution
    ) -> bool:
        # A run that is to end makes no second empty batch, however slow the first one was.
        is_done = self._view.surveyor.horizon is None or (execution.fixed and execution.has_batch)
        return not is_done and is_stale(start, now_ms, retention_ms)

    def _with_lanes(self, end: Position, survey: Survey) -> Position:
        """Return an end with what it must know of its lanes: their forks, and which are proven."""
        end = replace(end, forks=forks_of(self._options.forks, end.lasts))
        if survey.listed == 1 or self._options.scope:
            return replace(end, lanes=frozenset())
        # Only a head with messages has had to prove its parent.
        heads = (head for held in survey.heads.values() for head in held if head.earliest_seq)
        proven = {x.namespace_id.hex() for x in heads if x.parent_id != x.namespace_id}
        return replace(end, lanes=(end.lanes | proven).intersection(end.lasts))

    def _plan(
        self,
        start: Position,
        listed: Survey,
        limit: ReadLimit | None,
        execution: StreamExecution,
        *,
        keeps_owed: bool,
    ) -> Planning:
        options, view, began = self._options, self._view, self._view.monotonic()
        survey = view.survey() if execution.fixed else listed
        begin, survey, facts = self._start_of(start, survey, execution)
        ledger = SourceLedger(start, begin, facts)
        begin, target = ledger.start, end_offsets(survey.reach, ledger.start.lasts)
        # What came later, or is only at a relay that is down, waits for a later run.
        if execution.fixed:
            fixed = execution.fixed.reach
            target = {x: min(last, fixed[x].last) for x, last in target.items() if x in fixed}
        retry = not keeps_owed and (bool(execution.fixed or view.bound) or began >= self._retry_at)
        finder = view.finder(survey)
        if retry:
            # The finder adds to this dictionary below, also if the planning then fails.
            self._unreadable = finder.faults
        room, bytes_max = _limits(options, limit)
        allowed, until_ms = self._allowed(begin, target, listed, survey)
        waiting = set() if retry else self._waiting
        planner = BatchEnd(
            options,
            survey,
            finder,
            view.now_ms(),
            room,
            waiting,
            bytes_max,
            until_ms,
            self._weights,
        )
        proposal = planner.propose(begin, ledger.skips(), allowed, retry=retry)
        weights = {**self._weights, **planner.found_weights()}
        self.lag.keep(begin, survey.reach)
        self.lag.note(planner.found, is_final=False)
        self._weights = {x: y for x, y in weights.items() if y > 1 and x in survey.reach}
        findings = with_remains(proposal.findings, finder, survey, facts.added, proposal.lasts)
        step = ledger.settle(proposal.lasts, findings, proposal.examined)
        refuse_loss(options, step, facts)
        if not planner.waiting:  # no lane waits, so the relays that answered had everything
            self._unreadable = ()
        view.rest([*finder.faults, *{*survey.down} - {*listed.down}], began)
        self._waiting, took_s = planner.waiting, view.monotonic() - began
        # No pause while late messages come: the limits may have left some for the next batch.
        if retry and took_s > _QUICK_S and not planner.has_late:
            self._retry_at = began + min(REST_TIMES * took_s, _RETRY_MAX_S)
        unchecked = self._unchecked(start, facts, execution)
        if deleted := self._deleted(unchecked, survey, facts):
            step = step._replace(end=with_missed(step.end, *unchecked.period))
        batch = self._finished(
            start, JudgedBatch(begin, step, facts, survey, finder.copies), execution
        )
        end = batch.step.end if batch else None
        self._count_backlog(end or start, survey, finder.faults)
        behind = self._behind(begin, end or start, facts, execution)
        left_out, unseen = [*finder.faults, *survey.down], lost_spans(unchecked.spans, facts.reach)
        planning = Planning(end, survey, batch, target, behind, left_out, deleted, unseen)
        is_idle = batch is None and not spans_between(start.lasts, target)
        is_idle &= not start.owed or (retry and _heads_will_show(step, proposal.findings))
        retention_ms = facts.now_ms - facts.latest_horizon_ms
        is_young = any(x.is_kept and x.case and not x.case.is_overdue for x in step.entries)
        due_ms = facts.now_ms + facts.grace_ms if is_young and facts.grace_ms else MAX_I64
        idle = _Idle(start, listed, planning, self._news(start), retention_ms, due_ms)
        self._idle = idle if is_idle and survey.down == listed.down else None
        self._available = target
        return planning

    def _start_of(
        self, start: Position, survey: Survey, execution: StreamExecution
    ) -> tuple[Position, Survey, Facts]:
        """Return `StreamView.facts` for the next batch; refuse another source's checkpoint."""
        options, view = self._options, self._view
        is_resumed = execution.first is None and options.deliver == "rows"
        is_moved = is_resumed and has_other_relays(options, start)
        forks = view.forks.after_move(start, survey) if is_moved else {}
        if forks and not options.fail_on_data_loss:
            raise NewForks(forks)
        begin, survey = self._continued(start, survey)
        begin, survey, facts = view.facts(
            start, begin, survey, self._known_ms(start), execution.first
        )
        if is_resumed:
            refuse_other_source(options, start, facts, is_renumbered=bool(forks))
        return begin, survey, facts

    def _continued(self, start: Position, survey: Survey) -> View:
        """Return where each lane continues, and the heads that apply to it."""
        view, found = self._view, self._compared(start, survey)
        if view.resting and view.forks.has_clusters and found.start.restarts != start.restarts:
            # What looks like a restart is a further numbering if a resting cluster has the lane.
            view.wake()
            return self._compared(start, view.survey())
        return found

    def _compared(self, start: Position, survey: Survey) -> View:
        """Return `view_of`, without the relays that fail while the clusters' lanes are compared.

        Otherwise a lane could be read at one cluster, and get the date of another's numbering.
        """
        forks = self._view.forks
        position = forks.applied(start, survey)
        while forks.failed:
            left_out = min(forks.failed)  # the last cluster needs no comparison
            heads = {relay: held for relay, held in survey.heads.items() if relay != left_out}
            survey = survey.with_heads(heads)._replace(stated={x: survey.stated[x] for x in heads})
            position = forks.applied(start, survey)
        return view_of(self._options, position, survey)

    def _count_backlog(self, end: Position, survey: Survey, failed: Collection[str]) -> None:
        began = self._view.monotonic()
        heads = {relay: held for relay, held in survey.heads.items() if relay not in failed}
        finder = ArrivalFinder(self._options, heads)
        with suppress(SyncUnreachableError):  # a later planning counts the rest
            found = finder.arrivals(self.lag.uncounted(survey.reach, end.lasts))
            self.lag.note(found, is_final=True)
        self._view.rest(finder.faults, began)

    def _behind(
        self, start: Position, end: Position, facts: Facts, execution: StreamExecution
    ) -> int:
        """Return the lag after a batch."""
        if self._options.deliver != "rows":  # `ingest` reports its lag in the audit
            return 0
        behind = self.lag.rows(facts.reach, end.lasts)
        # A job can be slower than its senders although every batch takes the whole backlog. So what
        # has arrived during a slow batch counts as lag too.
        is_slow = (
            execution.running and self._view.monotonic() - execution.running.since >= _SLOW_BATCH_S
        )
        if is_slow and self._available and not execution.fixed:
            return max(behind, self.lag.rows(facts.reach, {**start.lasts, **self._available}))
        return behind

    def _finished(
        self, start: Position, batch: JudgedBatch, execution: StreamExecution
    ) -> JudgedBatch | None:
        """Return a batch with its complete offset, checked; None if that is not worth saving."""
        options, view = self._options, self._view
        begin, step, facts, survey, *_ = batch
        end = self._with_contests(start, step.end, survey, execution)
        end, now_ms = self._with_unseen_lanes(begin, end, facts, execution)
        has_news = end != start or end.status.disputed != start.status.disputed
        retention_ms = facts.now_ms - facts.latest_horizon_ms
        if not (has_news or self._is_stale(start, now_ms, retention_ms, execution)):
            self._complete_ms = now_ms if start.complete_ms else 0
            return None
        given = frozenset(() if isinstance(options.starting, str) else options.starting)
        step = with_lanes_dropped(
            start, begin, step._replace(end=replace(end, complete_ms=now_ms)), facts, given
        )
        check_balance(begin, step)
        warn_of(step, facts)
        if step.end.missed and step.end.missed != start.missed:
            _LOG.warning("source luxrelay: %s", missed_text(step.end.missed))
        if execution.first is None and options.deliver == "rows":
            view.warn_once("changes", warning_of_changes(options, start, facts))
            view.warn_once("repeats", warning_of_repeats(start, step, facts))
        end = self._with_lanes(step.end, survey)
        end = replace(end, policies=view.policies(start, end, survey))
        return batch._replace(step=step._replace(end=end))

    def _unchecked(
        self, start: Position, facts: Facts, execution: StreamExecution
    ) -> UncheckedRows:
        """Return the unchecked rows, without those that are stored in a newly found numbering."""
        rows, moved = execution.unchecked, list[Span]()
        if is_narrowed(self._options, start):  # a lane that is no longer selected has no head
            rows = rows.only([x for x in rows.spans if x.namespace.hex() in facts.heads])
        for key, lane, _, number in forked_lanes(self._options.forks):
            reach = facts.reach.get(alias_of(lane, number).hex())
            if key not in start.forks and reach and reach.held:
                moved.append(Span(lane, reach.earliest, reach.last))
        return rows.only(beside(rows.spans, joined(moved))) if moved else rows

    def _deleted(self, unchecked: UncheckedRows, survey: Survey, facts: Facts) -> list[Span]:
        """Return the rows of earlier batches that their tasks may have lacked."""
        gone = unchecked.deleted(facts)
        if unchecked.spans and facts.reader is ReadKind.STREAM:
            # Heads do not show a deleted payload, or an expired message that a token cannot get.
            firsts = {x.namespace: x._replace(last=x.first) for x in reversed(unchecked.spans)}
            found = ArrivalFinder(self._options, survey.heads).arrivals([*firsts.values()])
            gone += [x.span for x in found if not x.whole and any(x.deleted.values())]
        if gone := joined(gone):
            text = "source luxrelay: deleted while their batch ran, or before the next one: %s"
            _LOG.warning(text, described(gone))
        return gone

    def _with_unseen_lanes(
        self, start: Position, end: Position, facts: Facts, execution: StreamExecution
    ) -> tuple[Position, int]:
        """Return an end with a missed period if lanes may have come and gone, and its new time."""
        if self._view.surveyor.horizon is None:
            return end, end.complete_ms
        known_ms = self._known_ms(start)
        now_ms = max(known_ms, complete_ms(end, facts))
        if execution.first is not None and not known_ms:
            return end, now_ms
        blind = blind_relays(start, known_ms, facts, holds=self._options.handoff)
        if until_ms := missed_until(blind, facts.listed, start.status.servers):
            since_ms = min(facts.seen_ms[relay] for relay in blind)
            # A relay may move that time at every planning, and each longer period makes a batch.
            slack_ms = SKEW_MS if end.missed and until_ms > end.missed[1] else 0
            return with_missed(end, since_ms, until_ms + slack_ms), max(now_ms, until_ms)
        if blind and known_ms:
            self._view.warn_once("forgotten", _FORGOTTEN_BY_SOME)
            # Every answering relay may have lost lanes, but an absent one may know them. Keep the
            # old time, so that this period is judged when all relays answer.
            if blind.keys() == facts.relays.keys():
                return end, known_ms
        return end, now_ms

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

    def _with_contests(
        self, start: Position, end: Position, survey: Survey, execution: StreamExecution
    ) -> Position:
        # `ingest` removes duplicates by content, and needs no record of contests.
        if self._options.deliver == "tasks":
            return end
        began = self._view.monotonic()
        self._view.contests.poll(survey.heads, survey.versions)
        self._view.rest(self._view.contests.faults, began)
        return with_contests(
            start,
            end,
            self._view.contests,
            survey.down,
            now_ms=self._view.now_ms(),
            patience_ms=self._options.hole_patience_ms,
            first=execution.first is not None,
        )


def _heads_will_show(step: Step, findings: PageFindings) -> bool:
    """Return whether no owed range can change its verdict before some relay's heads change."""
    starts = (x.case for x in step.entries if x.verdict is RangeVerdict.OWED and x.span.first == 1)
    is_young = any(case and not case.is_overdue for case in starts)
    return not (is_young or findings.bare or findings.deferred or findings.failed)


def _limits(options: SourceOptions, limit: ReadLimit | None) -> tuple[int | None, int | None]:
    """Return the sequences and bytes of a micro-batch, counting each message once."""
    if not isinstance(limit, ReadMaxRows):
        return None, None
    copies = len(options.relays) if (options.rows, options.read_mode) == ("raw", "all") else 1
    # The tasks of `ingest` join the copies before Spark sees their payloads.
    bytes_max = options.bytes_max // (copies if options.deliver == "rows" else 1)
    return max(1, limit.max_rows // copies), bytes_max
