"""Missing messages, read again from relays that have them by now.

Every run of ``ingest`` ends with `retry`. It asks the relays which sequences of the open gaps they
have whole, which costs a few headers, and starts Spark only for those. It leaves out what a relay
has served invalid before. `refetch` recomputes the account and reads all of it, as after a change
of the rules. Both also fetch the contested messages that the archive lacks (`contested`). Rows are
checked as in ``ingest`` and merged, so running again is harmless.

Source: decisions P25, J8.
"""

import logging
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Final

import pyarrow as pa

from luxrelay.archive.rows.gaps import GapRow
from luxrelay.archive.session import ArchiveSession
from luxrelay.archive.steps import step
from luxrelay.archive.tables.account import (
    fillable_gaps,
    late_starts,
    note_causes,
    note_dropped,
    note_erased_gaps,
    note_late_starts,
    recount,
    restarts_of,
    settle_account,
)
from luxrelay.archive.tables.batches import BatchWriter
from luxrelay.archive.tables.commits import Run, running
from luxrelay.archive.tables.delta import erased
from luxrelay.archive.tables.derived import refresh
from luxrelay.archive.tables.drain import drain
from luxrelay.archive.tables.folder import ArchiveFolder, _committed_position
from luxrelay.archive.tables.missing_reasons import rejected_spans
from luxrelay.archive.tables.root import Root
from luxrelay.archive.upkeep.contested import unarchived
from luxrelay.archive.upkeep.ordered_gaps import excerpted, ordered
from luxrelay.errors import ArchiveError, LuxRelayError, SyncUnreachableError
from luxrelay.spark.rows.rules import ArchiveRules
from luxrelay.spark.rows.schema import MAX_I64
from luxrelay.spark.source.checkpoint.position import Position
from luxrelay.spark.source.offsets import Span, beside, expired_spans, joined, lost_spans, split
from luxrelay.spark.source.options import SourceOptions, raw_options
from luxrelay.spark.source.relays.arrivals import ArrivalFinder, Arrivals
from luxrelay.spark.source.relays.contests import Contests, Offer
from luxrelay.spark.source.relays.forks import ForkFinder
from luxrelay.spark.source.relays.survey import Survey, Surveyor, survey_of
from luxrelay.spark.source.task_source import deliver
from luxrelay.spark.source.tasks.reading import Window

SEQUENCES_MAX: Final = 100_000
"""Most sequences in one query of a relay, and in one merge."""
_BRIDGE: Final = 64
OFFERS_MAX: Final = 1_000
"""Contested messages of one merge."""


@dataclass(frozen=True, slots=True)
class Retried:
    """The result of asking the relays again for the messages of open gaps."""

    messages: int = 0
    exhausted: dict[str, set[GapRow]] = field(default_factory=dict)
    """Maps each relay that was asked to the open gaps that it cannot fill."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RefetchReport:
    """What `refetch` found."""

    asked: int
    """Sequences that were missing."""
    messages: int
    """Messages that relays still had."""
    rejected: int
    """Rows that are no messages."""
    open_gaps: int
    """Gaps that are left."""
    missing: int
    """Sequences in them."""


def refetch(
    session: ArchiveSession,
    *,
    out: Root,
    relays: Sequence[str],
    rules: ArchiveRules | None = None,
    tls: Mapping[str, str] | None = None,
    also: Sequence[Span] = (),
) -> RefetchReport:
    """Read the open gaps of the archive at ``out`` again, and return the result.

    Args:
        session: A running Spark.
        out: The archive folder.
        relays: Addresses of relays to ask, 1 to 64.
        rules: As in `ingest`.
        tls: As in `ingest`.
        also: Further sequences to read, of which something is missing
            (`verification.VerifyReport.missing_here`).

    Raises:
        ArchiveArgumentError: an address is none.
        ArchiveError: ``archive.foreign``, ``archive.busy``, or ``archive.failed``.
        SyncUnreachableError: no relay answers.

    """
    options = raw_options(relays, tls)
    options = replace(options, bound_network=(rules and rules.network) or "")
    with running(session.spark, out, "refetch") as run:
        drain(run)
        recount(run)
        with suppress(ArchiveError):  # the next ingest replaces a damaged checkpoint
            options = replace(options, forks=_committed_position(run.folder.checkpoint)[0].forks)
        missing = joined([*(gap.span for gap in fillable_gaps(run.folder)), *also])
        survey = survey_of(options)
        reader = _RangeReader(run, options, rules or ArchiveRules(), survey)
        reader.read(_held([*missing, *late_starts(run.folder)], survey))
        reader.read_contested(again=True)
        run.details |= {"relays": options.relays, "rows": reader.writer.rows_by_relay}
        made = refresh(run)
    return RefetchReport(
        asked=sum(span.size for span in missing),
        messages=reader.messages,
        rejected=sum(batch.rejected for batch in reader.writer.batches),
        open_gaps=made.open_gaps,
        missing=made.missing,
    )


def retry(
    run: Run, surveyor: Surveyor, rules: ArchiveRules, stop: threading.Event | None
) -> Retried:
    """Fill the gaps that the relays can fill; a failure leaves them open, and ends no run."""
    if stop is not None and stop.is_set():
        return Retried()
    options, gaps = surveyor.options, fillable_gaps(run.folder)
    try:
        with step("asking for the gaps"):
            survey = surveyor.survey()
            if not survey.down and note_late_starts(run, gaps, survey):
                gaps = fillable_gaps(run.folder)
            claimed = survey.erased([x.span for x in gaps])
            if gone := ordered(run.folder, claimed, survey.parents, survey.names_of(claimed)):
                note_erased_gaps(run, gone)
                settle_account(run)
                gaps = fillable_gaps(run.folder)
            if spans := [gap.span for gap in gaps]:
                evicted = survey.evicted(expired_spans(spans, survey.reach))
                note_causes(run, survey.names_of(spans), evicted)
            stored = {bytes.fromhex(name) for name, reach in survey.reach.items() if reach.held}
            wanted = joined([*spans, *late_starts(run.folder, stored)])
            offers = offered(options, survey, run.folder, wanted)
            reader = _RangeReader(run, options, rules, survey, stop)
            reader.read(joined(span for spans in offers.values() for span in spans))
            reader.read_contested(again=False)
    except LuxRelayError as error:
        if error.code == "archive.busy":
            raise
        if gaps or not isinstance(error, SyncUnreachableError):
            logging.getLogger("luxrelay.archive").warning("left for the next run: %s", error)
        return Retried()
    if reader.writer.batches:
        drain(run)
        gaps = fillable_gaps(run.folder)
    exhausted = {}
    for relay, spans in offers.items():
        untouched = set(beside((gap.span for gap in gaps), spans))
        lanes = {span.namespace for span in spans}
        exhausted[relay] = {x for x in gaps if x.namespace_id not in lanes or x.span in untouched}
    return Retried(reader.messages, exhausted)


def offered(
    options: SourceOptions, survey: Survey, folder: ArchiveFolder, missing: Sequence[Span]
) -> dict[str, list[Span]]:
    """Return what of ``missing`` each relay that answers has whole, and has not served invalid."""
    held = _held(missing, survey)
    rejected = rejected_spans(folder, {span.namespace for span in held})
    offers, cut = {}, excerpted(folder, held)
    for relay, heads in survey.heads.items():
        with suppress(SyncUnreachableError):
            wanted = beside(held, rejected.get(relay, ()))
            whole = [
                span
                for part in _parts(_bridged(wanted))
                for found in ArrivalFinder(options, {relay: heads}).arrivals(part)
                for span in _news(found, cut)
            ]
            offers[relay] = beside(wanted, beside(wanted, whole))
    return offers


def _news(found: Arrivals, cut: Sequence[Span]) -> list[Span]:
    """Return what has arrived, except excerpts where the archive has one already."""
    name = found.span.namespace
    excerpts = beside([Span(name, seq, seq) for seq in sorted(found.cut)], cut)
    return joined([*(Span(name, seq, seq) for seq in found.whole - found.cut), *excerpts])


def _bridged(spans: Sequence[Span]) -> list[Span]:
    """Join ranges that lie close together: each range of a lane costs a call."""
    wider = joined(span._replace(last=span.last + _BRIDGE) for span in spans)
    return [span._replace(last=span.last - _BRIDGE) for span in wider]


def _held(spans: Sequence[Span], survey: Survey) -> list[Span]:
    return beside(spans, lost_spans(spans, survey.reach))


def _parts(spans: Sequence[Span]) -> list[tuple[Span, ...]]:
    return split(spans, 1 + sum(span.size for span in spans) // SEQUENCES_MAX)


def _windows(folder: ArchiveFolder, names: set[bytes]) -> dict[bytes, Window]:
    """Return which messages may fill the gaps of some lanes."""
    if not names:
        return {}
    windows = {x: Window(MAX_I64, times[-1]) for x, times in restarts_of(folder, names).items()}
    position = Position()
    if not folder.mixed and folder.marker.checkpoints == 1:  # else every batch is merged
        with suppress(ArchiveError):  # the next ingest replaces it
            position, _ = _committed_position(folder.checkpoint)
    for name in names if position.horizon_ms else ():
        if name.hex() not in position.lasts:
            # A batch would append a newer message of a dropped lane a second time.
            windows[name] = windows.get(name, Window())._replace(until_ms=position.horizon_ms)
    return windows


class _RangeReader:
    """Has executors read ranges, and merges what they find."""

    def __init__(
        self,
        run: Run,
        options: SourceOptions,
        rules: ArchiveRules,
        survey: Survey,
        stop: threading.Event | None = None,
    ) -> None:
        self._run, self._survey = run, survey
        self._forks = ForkFinder(Surveyor(options), time.monotonic)
        self._windows: dict[bytes, Window] = {}
        self._options = replace(
            options, fail_on_data_loss=False, heads="latest", deliver="tasks", outage_ms=0, forks={}
        )
        self.writer = BatchWriter(
            run.folder,
            None,
            barred=erased(run.folder),
            stop=stop,
            again=True,
            rules=rules,
            relays=self._options,
        )

    @property
    def messages(self) -> int:
        return sum(batch.messages for batch in self.writer.batches)

    def read(self, spans: Sequence[Span]) -> None:
        self._windows = _windows(self._run.folder, {span.namespace for span in spans})
        for others, group in self._forks.by_others(spans, {}).items():
            for part in _parts(group):
                self._write([(x, ()) for x in split(part, self._options.partitions)], others)

    def read_contested(self, *, again: bool) -> None:
        """Read the contested messages that the archive lacks; ``again`` also rejected ones."""
        folder, contests = self._run.folder, Contests(self._options, held=True)
        contests.poll(self._survey.heads)
        if contests.lost:
            note_dropped(self._run, [*contests.lost.values()])
        offers = unarchived(folder, contests)
        if not again:
            rejected = rejected_spans(folder, {offer.content.namespace for offer in offers})
            offers = [x for x in offers if beside([x.slot], rejected.get(x.source, ()))]
        for first in range(0, len(offers), OFFERS_MAX):
            self._write([((), tuple(offers[first : first + OFFERS_MAX]))])

    def _write(
        self,
        parts: Sequence[tuple[tuple[Span, ...], tuple[Offer, ...]]],
        others: frozenset[str] = frozenset(),
    ) -> None:
        """Merge what some tasks read, which do not ask the relays in ``others``."""
        # These import PySpark.
        from luxrelay.spark.source.planning.division import with_real_lanes  # noqa: PLC0415
        from luxrelay.spark.source.tasks import partitions  # noqa: PLC0415

        if self.writer.stopped.is_set():
            return
        survey, tasks = self._survey, list[pa.RecordBatch]()
        for spans, offers in parts:
            part = partitions.RelayPartition(
                spans,
                survey.down,
                survey.lanes(spans),
                offers=offers,
                windows=partitions.windows_within(self._windows, spans),
                others=others,
            )
            part = with_real_lanes(part, self._forks.lanes)
            tasks += deliver(partitions.RelayTask(self._options, part))
        frame = self._run.spark.createDataFrame(pa.Table.from_batches(tasks))
        frame = frame.repartition(len(tasks)) if len(tasks) > 1 else frame.coalesce(1)
        self.writer.write(frame, len(self.writer.batches))
