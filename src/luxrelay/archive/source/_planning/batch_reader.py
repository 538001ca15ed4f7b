"""The planner of a batch read.

It waits ``holePatienceMs`` for payloads that are on their way, reads all that the relays have
then, and warns of the rest.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from dataclasses import replace
from typing import Final

import pyarrow as pa
from pyspark.sql.datasource import (
    DataSourceReader,
    InputPartition,
)

from luxrelay.archive.jvm_errors import carried, carry
from luxrelay.archive.source._checkpoint.position import Position
from luxrelay.archive.source._clock import Clock
from luxrelay.archive.source._ledger.balance import check_balance
from luxrelay.archive.source._ledger.facts import ReadKind
from luxrelay.archive.source._ledger.rules import RangeVerdict
from luxrelay.archive.source._ledger.steps import SourceLedger, Step
from luxrelay.archive.source._losses import refuse_loss, warn_of
from luxrelay.archive.source._outage import Outage
from luxrelay.archive.source._planning.bounds import last_offsets, require_known
from luxrelay.archive.source._planning.division import (
    partitions_of,
    with_offers,
    with_plan,
    with_policies,
)
from luxrelay.archive.source._planning.evidence import by_heads, facts_of, without_hidden
from luxrelay.archive.source._planning.period import Period
from luxrelay.archive.source._planning.selection import added_at_first
from luxrelay.archive.source._planning.starts import (
    first_position,
    warning_of_doubts,
    warning_of_starts,
)
from luxrelay.archive.source._relays.absence import Coverage, not_served
from luxrelay.archive.source._relays.arrivals import await_payloads
from luxrelay.archive.source._relays.contests import Contests
from luxrelay.archive.source._relays.owners import OwnerPolicies
from luxrelay.archive.source._relays.restarts import view_of
from luxrelay.archive.source._relays.survey import Survey, Surveyor
from luxrelay.archive.source._tasks.late_contents import (
    within,
)
from luxrelay.archive.source._tasks.partitions import (
    read_partition,
    windows_of,
)
from luxrelay.archive.source.offsets import (
    Offsets,
    spans_between,
)
from luxrelay.archive.source.options import SourceOptions
from luxrelay.archive.source.task_source import Planned
from luxrelay.errors import ArchiveArgumentError

_LOG: Final = logging.getLogger("luxrelay.archive")


class RelayBatchReader(DataSourceReader):
    """Reads once, from the starting offsets to the heads of now."""

    def __init__(
        self, options: SourceOptions, columns: pa.Schema, clock: Clock | None = None
    ) -> None:
        if options.wait_for_resolved:
            what, hint = "waitForResolved is an option of streams", "give endingTimestamp"
            raise carry(ArchiveArgumentError(what, where="source luxrelay", hint=hint))
        self._options = options
        self._clock = clock or Clock()
        self._columns = columns

    def partitions(self) -> list[InputPartition]:
        """Return the tasks; none when there is nothing to read."""
        options = self._options
        period = None if options.ending_ms is None else Period(options, options.ending_ms)
        with carried():
            if period:
                period.await_close()
            surveyor, outage = Surveyor(options), Outage(0)
            survey = outage.outlast(lambda: self._survey(surveyor, outage))
            if options.starting == "earliest" and options.starting_ms is None:
                survey = without_hidden(options, survey, survey.reach.keys())
            begin, survey = view_of(options, first_position(options, survey), survey)
            start = dict(begin.lasts)
            end = last_offsets(options, survey.reach, start, survey.doubted)
            if period:
                end = period.last_offsets(survey, end)
                period.check(survey)
            step, added = self._settled(surveyor, survey, begin, end)
            spans = spans_between(start, end)
            if not spans and options.ending is None:
                surveyor.refuse_stalled(survey.down, start)
            if warning := warning_of_doubts(survey, start):
                _LOG.warning("source luxrelay: %s", warning)
            reads_all = options.starting == "earliest" and not period
            if reads_all and (warning := warning_of_starts(survey, start)):
                _LOG.warning("source luxrelay: %s", warning)
            if options.heads == "contiguous":
                await_payloads(options, survey.heads, spans, self._clock)
        read, contests = step.spans(RangeVerdict.READ), Contests(options)
        tasks = partitions_of(options, survey, read, added, windows=windows_of(begin))
        if options.deliver == "rows":
            contests.poll(survey.heads)
        else:
            tasks = with_plan(tasks, step, spans, added, Planned())
        offers = [x for each in within(contests, spans) for x in each.offers.values()]
        with carried():
            (owners := OwnerPolicies(options)).refresh(
                survey.down, options.starting_position.policies
            )
        whole = with_offers(tasks, survey, offers, [offer.content for offer in offers])
        return with_policies(whole, owners)

    def _settled(
        self, surveyor: Surveyor, survey: Survey, start: Position, end: Offsets
    ) -> tuple[Step, set[str]]:
        """Return the read as one step of the ledger, and the lanes that begin where relays do."""
        options, facts = self._options, facts_of(surveyor, survey, start, ReadKind.BATCH)
        facts = replace(facts, added=(added := added_at_first(options, start, facts.topics)))
        ledger = SourceLedger(start, start, facts, is_end_given=True)
        findings = by_heads(survey, spans_between(start.lasts, end))
        if not isinstance(options.starting, str) and options.ending is None:
            # What was deleted above a given offset is a loss, also if nothing follows it.
            skips = ((x, last) for x, last in ledger.skips().items() if x in start.lasts)
            end = end | {lane: max(last, end[lane]) for lane, last in skips}
        step = ledger.settle(end, findings)
        check_balance(start, step)
        refuse_loss(options, step, facts)
        warn_of(step, facts)
        return step, added

    def _survey(self, surveyor: Surveyor, outage: Outage) -> Survey:
        """Return the heads, unless a relay is absent that the read cannot do without."""
        options = self._options
        try:
            survey = surveyor.survey()
        finally:
            if surveyor.awaits_token:
                outage.allow(options.outage_ms)
        # Only after a first answer: until then an outage looks like a wrong address.
        outage.allow(options.outage_ms)
        if not survey.reach:
            surveyor.refuse_stalled(survey.down, {})
        if options.fail_on_data_loss:
            if error := Coverage(options, survey, surveyor.denied).unserved({}, surveyor.faults):
                raise error
            # If the answering relays have only expired lanes, an absent relay may have all the
            # messages. A read of a period need not fail for that: the resolved time covers it.
            is_period = bool(options.parents) and options.ending_ms is not None
            is_open = options.starting == "earliest" and not is_period
            if survey.down and is_open and not any(each.held for each in survey.reach.values()):
                raise not_served("any of the messages", survey.down, surveyor.faults)
        require_known(options, survey.stated)
        return survey

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        """Yield the raw rows of one task as Arrow batches."""
        return read_partition(self._options, partition, self._columns)
