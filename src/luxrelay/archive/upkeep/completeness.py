"""`audit`: archived ranges, missing ranges, and relays that may still serve them.

What is missing comes from the account, recomputed from the rows of ``messages`` (`account`).
Beside that it asks the tables for the relays that served the messages and for the rejects, and the
relays for their heads.

Source: 21-52; decisions H17, J11, P25, P26, P42.
"""

import json
import logging
import time
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import date
from functools import partial
from itertools import groupby, islice
from typing import TYPE_CHECKING, Final

import pyarrow.compute as pc

from luxrelay.archive.own_session import own_session
from luxrelay.archive.policies import current_rules
from luxrelay.archive.rows.days import day_of
from luxrelay.archive.rows.gaps import GapRow, above
from luxrelay.archive.rows.schema import MESSAGES, REJECTS, RUNS
from luxrelay.archive.seals.audit import KnownLosses, audit_seals
from luxrelay.archive.session import ArchiveSession
from luxrelay.archive.settings import bounded
from luxrelay.archive.tables.account import (
    Count,
    counted,
    dates_of,
    dropped_spans,
    extents_of,
    late_starts,
    open_gaps,
    restarts_of,
)
from luxrelay.archive.tables.commits import read_table, running, spark_errors
from luxrelay.archive.tables.delta import all_rows, retired
from luxrelay.archive.tables.drain import drain
from luxrelay.archive.tables.folder import ArchiveFolder, _committed_position, open_folder
from luxrelay.archive.tables.missing_reasons import rejected_codes
from luxrelay.archive.tables.root import Root
from luxrelay.archive.tables.staging import staged
from luxrelay.archive.upkeep.accepted import KIND, Accepted, record
from luxrelay.archive.upkeep.closing import saved_days
from luxrelay.archive.upkeep.contested import unarchived
from luxrelay.archive.upkeep.day_audit import DayAudit, audit_days, late_counts, with_seals
from luxrelay.archive.upkeep.denied import TokenTopics, accept_denied, denied_topics
from luxrelay.bus.model.resolution import PossibleLoss
from luxrelay.bus.seals.seal import SealPeriod
from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.errors import ArchiveArgumentError, ArchiveError
from luxrelay.spark.rows.rules import ArchiveRules
from luxrelay.spark.rows.schema import MAX_I64, Row
from luxrelay.spark.source.aliases import forked_lanes
from luxrelay.spark.source.checkpoint.position import Position, Restart
from luxrelay.spark.source.offsets import (
    Span,
    beside,
    expired_spans,
    head_seq,
    joined,
    lost_spans,
    overlap,
)
from luxrelay.spark.source.options import SourceOptions, raw_options
from luxrelay.spark.source.relays.asking import ask_each
from luxrelay.spark.source.relays.contests import Contests
from luxrelay.spark.source.relays.restarts import as_planned, current
from luxrelay.spark.source.relays.survey import Survey, Surveyor
from luxrelay.sync.heads import PeerHead
from luxrelay.sync.rpc.readiness import is_unready

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

NAMESPACES_MAX: Final = 100_000
"""Namespaces listed one by one; beyond, the report says that it is cut."""
GAPS_MAX: Final = 1_000
"""Gaps listed of one namespace."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ArchiveGap:
    """Sequences that the archive does not hold, or only without their payloads."""

    namespace: bytes
    """The namespace, 20 bytes."""
    first: int
    """Lowest missing sequence."""
    last: int
    """Highest missing sequence."""
    held_by: tuple[str, ...] = ()
    """Relays whose heads say that they may hold them; empty when no relay was asked."""
    rejected: tuple[int, ...] = ()
    """Codes by which rows of these sequences were rejected; empty where nobody served any."""
    topic: str | None = None
    """The name of its topic, if that is known."""
    evicted: bool = False
    """Relays have deleted some of them before they expired, because a quota or a store was full."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Behind:
    """A namespace in which the relays are ahead of the archive."""

    namespace: bytes
    """The namespace, 20 bytes."""
    archived: int
    """Highest sequence archived; 0 for none."""
    head: int
    """Highest sequence of any relay."""
    rejected: tuple[int, ...] = ()
    """Codes by which rows in between were rejected, where nothing of the namespace is archived."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NamespaceAudit:
    """One namespace."""

    namespace: bytes
    """The namespace, 20 bytes."""
    first: int
    """Lowest sequence archived."""
    last: int
    """Highest sequence archived."""
    rows: int
    """Rows in the table."""
    slots: int
    """Distinct sequences."""
    contested: int
    """Sequences with more than one content id."""
    duplicates: int
    """Rows beyond one for each content id; must be 0."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AuditReport:
    """What the archive holds and what it lacks."""

    namespaces: tuple[NamespaceAudit, ...]
    """Each namespace, in order of ids, 100,000 at most."""
    gaps: tuple[ArchiveGap, ...]
    """Sequences that were planned and have no message with its payload, 1,000 ranges a namespace at
    most. What was passed over or deleted on purpose is none."""
    behind: tuple[Behind, ...]
    """Where the relays are ahead."""
    rejected_by_code: dict[int, int]
    """Rejected rows by code (`luxrelay.bus.Code`)."""
    messages_by_copies: dict[int, int]
    """How many messages were served by 1, 2, … relays."""
    messages_by_relay: dict[str, int]
    """How many messages each relay served."""
    unreachable: tuple[str, ...] = ()
    """Relays whose heads could not be asked for."""
    cut: bool = False
    """There are more namespaces or gaps than are listed."""
    compared: tuple[str, ...] = ()
    """Relays whose heads were read; without any, an empty `behind` means nothing."""
    late_starts: tuple[ArchiveGap, ...] = ()
    """The first sequences of lanes that no relay has ever had, as when a key has published
    elsewhere before, or a relay is catching up. They are archived if they come, and do not make the
    archive incomplete."""
    unnamed: int | None = None
    """In an archive of patterns, topics at the relays that match none because no relay knows
    their name; None in any other, or when no relay was asked."""
    missed: tuple[tuple[int, int], ...] = ()
    """The periods, in Unix milliseconds, in which the archive was away for so long that relays no
    longer list all lanes of that time. It may lack messages for which no gap is known."""
    accepted_gaps: tuple[ArchiveGap, ...] = ()
    """Gaps that the operator has accepted as lost; they are not among `gaps`."""
    accepted_missed: tuple[tuple[int, int], ...] = ()
    """Missed periods that the operator has accepted; they are not among `missed`."""
    days: tuple[DayAudit, ...] = ()
    """The state of each day, in order. Losses and differences from seals affect `complete`."""
    denied: tuple[tuple[str, str], ...] = ()
    """Topics that the archive has read and that a token no longer allows, each as its name and the
    relay that denies it."""
    unready: tuple[str, ...] = ()
    """Relays that fail their health check, as during a refill, so their heads may lack messages."""
    waiting: tuple[date, ...] = ()
    """Past days that are still open, because they wait for a relay, a member or an ingest."""

    @property
    def rows(self) -> int:
        """Rows of the messages table."""
        return sum(entry.rows for entry in self.namespaces)

    @property
    def duplicates(self) -> int:
        """Rows beyond one for each message; must be 0."""
        return sum(entry.duplicates for entry in self.namespaces)

    @property
    def contested(self) -> int:
        """Slots with more than one content."""
        return sum(entry.contested for entry in self.namespaces)

    @property
    def rejected(self) -> int:
        """Rows of the rejects table."""
        return sum(self.rejected_by_code.values())

    @property
    def copies(self) -> int:
        """Copies that the relays served, all messages together."""
        return sum(copies * count for copies, count in self.messages_by_copies.items())

    @property
    def missing(self) -> int:
        """Sequences in the listed gaps."""
        return sum(gap.last - gap.first + 1 for gap in self.gaps)

    @property
    def complete(self) -> bool:
        """True when nothing is missing, doubled or still to be read, apart from accepted losses."""
        return not (self.has_faults or self.unreachable or self.unready or self.waiting)

    @property
    def has_faults(self) -> bool:
        """True when it is incomplete whatever absent relays and open days may still bring."""
        lacks = self.gaps or self.behind or self.denied or self.missed or _reported_losses(self)
        return bool(lacks or self.duplicates or self.cut or _differences(self))


def _differences(report: AuditReport) -> set[str]:
    """Return the differences from seals that the operator has not accepted."""
    return {each for day in report.days for each in day.seals.unaccepted}


def _reported_losses(report: AuditReport) -> list[PossibleLoss]:
    """Return the losses that relays have reported and the operator has not accepted."""
    return [loss for day in report.days if not day.accepted for loss in day.losses]


def audit(
    session: ArchiveSession,
    *,
    out: Root,
    relays: Sequence[str] = (),
    tls: Mapping[str, str] | None = None,
    rules: ArchiveRules | None = None,
    accept_loss: bool = False,
) -> AuditReport:
    """Return what the archive at ``out`` contains and lacks.

    Without ``accept_loss`` it changes nothing, but first commits the rows that batches have staged.

    Args:
        session: A running Spark.
        out: The archive folder.
        relays: Addresses of relays to compare heads with; none to look at the tables alone.
        tls: As in `ingest`.
        rules: As in `ingest`; namespaces of the class Ephemeral are not waited for.
        accept_loss: Record as accepted the missed times, the losses of closed days, the denied
            topics, the differences from seals, and the gaps of which no relay has anything. All
            ``relays`` must be ready.

    Raises:
        ArchiveArgumentError: ``accept_loss`` is given, and not every relay could be asked.
        ArchiveError: ``archive.foreign`` when there is no archive; ``archive.failed`` when Spark
            ends with an error.
        SyncUnreachableError: relays were given and none of them answers.
    """
    folder = open_folder(out)
    options = raw_options(relays, tls) if relays else None
    position = Position()
    with suppress(ArchiveError):  # the next ingest repairs it
        position, _ = _committed_position(folder.checkpoint)
    options = options and replace(options, forks=position.forks)
    unready = _unready(options) if options else ()  # first: a refill may end after the survey
    survey = _surveyed(position, options) if options else Survey({}, (), {}, {})
    heads, unreachable = survey.heads, survey.down
    # A gap is lost for certain only if every relay has been asked, or the operator has accepted it.
    unsure = not relays or bool(unreachable or unready)
    if accept_loss and unsure:
        raise ArchiveArgumentError(
            "a loss can be accepted only when every relay has said that it lacks the messages",
            where=", ".join((*unreachable, *unready)),
            hint="name the live relays, once they are ready",
        )
    saved = saved_days(folder)
    _drain_if_staged(session, folder)
    with spark_errors("audit"), own_session(session.spark) as spark, bounded(spark):
        found = counted(spark, folder)
        by_copies, by_relay = _copies(spark, folder)
        rejected = _rejected(spark, folder)
        late_messages = late_counts(spark, folder, saved)
    namespaces = [NamespaceAudit(**row) for row in found.namespaces]
    survey, renewed = _since_restarts(folder, options, position, survey)
    read, floors, plain = _reached(folder, position, found, renewed)
    behind = _behind(plain, survey.heads, floors, rules := current_rules(rules, folder), read)
    unseen = beside(late_starts(folder), found.extents.values())
    late = lost_spans(unseen, survey.reach)
    missing = joined([*found.missing, *beside(unseen, late), *_contested(folder, options, heads)])
    expected = [Span(bytes.fromhex(x), y.expected, y.earliest - 1) for x, y in survey.reach.items()]
    expected = [span for span in expected if span.first <= span.last]
    late = overlap(late, [*late_starts(folder, certain=True), *expected])
    recorded = open_gaps(folder)
    gaps = [*_named(_located(_listed(folder, missing), survey.heads), recorded, survey)]
    gaps += [
        ArchiveGap(**x.span._asdict(), topic=x.topic, evicted=bool(x.evicted))
        for x in recorded
        if x.superseded
    ]
    report = AuditReport(
        namespaces=tuple(namespaces[:NAMESPACES_MAX]),
        gaps=tuple(gaps),
        behind=tuple(_explained(folder, behind)),
        rejected_by_code=rejected,
        messages_by_copies=dict(sorted(by_copies.items())),
        messages_by_relay=dict(sorted(by_relay.items())),
        unreachable=unreachable,
        cut=len(namespaces) > NAMESPACES_MAX
        or len(gaps) < len(missing) + sum(bool(x.superseded) for x in recorded),
        compared=tuple(relay for relay in relays if relay not in unreachable),
        late_starts=tuple(ArchiveGap(**span._asdict()) for span in late[:NAMESPACES_MAX]),
        unnamed=survey.unnamed if options and position.patterns else None,
        missed=_missed(folder, position),
        denied=tuple(denied_topics(folder, options, survey).items()),
        unready=unready,
    )
    may_come = dict.fromkeys(missing, True)
    may_come |= {_span(gap): bool(gap.held_by) or unsure for gap in gaps}
    may_come |= {_span(gap): False for gap in _apart_from(Accepted(folder), report).accepted_gaps}
    now_ms = time.time_ns() // 1_000_000
    days = audit_days(
        folder, saved, gaps=may_come, missed=report.missed, late=late_messages, now_ms=now_ms
    )
    report = replace(report, days=days, waiting=_waiting(days, saved, relays, now_ms))
    if accept_loss:
        report = _accept(session, folder, report)
    # After the losses, which explain differences that then need no acceptance of their own.
    compared = partial(_with_seals, folder, _apart_from(Accepted(folder), report), saved, rules)
    if (differences := _differences(report := compared(now_ms))) and accept_loss:
        with running(session.spark, folder.path, KIND) as run:
            record(run, (), 0, differences=differences)
        return compared(now_ms)
    return report


def _waiting(
    days: Iterable[DayAudit], saved: Mapping[date, Row], relays: Sequence[str], now_ms: int
) -> tuple[date, ...]:
    """Return the past days that are open; without relays, as of the last ingest."""
    today = day_of(now_ms) if relays else max(saved, default=date.min)
    return tuple(each.day for each in days if each.state == "open" and each.day < today)


def _with_seals(
    folder: ArchiveFolder,
    report: AuditReport,
    saved: Mapping[date, Row],
    rules: ArchiveRules,
    now_ms: int,
) -> AuditReport:
    losses = (loss for day in report.days if day.accepted for loss in day.losses)
    periods = [*report.accepted_missed, *((x.since_ms, x.until_ms) for x in losses)]
    known = KnownLosses(
        gaps=[*map(_span, report.accepted_gaps)],
        periods=[SealPeriod(*each) for each in periods],
        differences=Accepted(folder).differences,
    )
    seals = audit_seals(folder, saved, known, rules, now_ms)
    return replace(report, days=with_seals(report.days, seals))


def _accept(session: ArchiveSession, folder: ArchiveFolder, report: AuditReport) -> AuditReport:
    """Record the losses that are not accepted yet; return the report without denied topics."""
    open_losses = _apart_from(Accepted(folder), report)
    lost = [_span(gap) for gap in open_losses.gaps if not gap.held_by]
    if (reported := _reported_losses(open_losses)) or lost or open_losses.missed or report.denied:
        with running(session.spark, folder.path, KIND) as run:
            if report.denied:
                accept_denied(run, dict(report.denied))
            record(run, lost, max((until for _, until in report.missed), default=0), reported)
    return replace(report, denied=())


def _apart_from(accepted: Accepted, report: AuditReport) -> AuditReport:
    """Return a report with the accepted losses listed apart."""
    gaps: dict[bool, list[ArchiveGap]] = {True: [], False: []}
    for gap in report.gaps:
        gaps[accepted.take(_span(gap))].append(gap)
    until_ms = accepted.until_ms
    return replace(
        report,
        gaps=tuple(gaps[False]),
        accepted_gaps=tuple(gaps[True]),
        days=tuple(replace(day, accepted=accepted.covers(day.losses)) for day in report.days),
        missed=tuple((max(x, until_ms), y) for x, y in report.missed if y > until_ms),
        accepted_missed=tuple((x, min(y, until_ms)) for x, y in report.missed if x < until_ms),
    )


def _span(gap: ArchiveGap) -> Span:
    return Span(gap.namespace, gap.first, gap.last)


def _unready(options: SourceOptions) -> tuple[str, ...]:
    answers, _ = ask_each(options, options.relays, lambda _, client: is_unready(client))
    return tuple(relay for relay, fails in answers.items() if fails)


def _surveyed(position: Position, options: SourceOptions) -> Survey:
    """Return the relays' heads, of the patterns of the last ingest if it had any.

    They are taken as stated: the archive is not complete while any relay says that it lacks more.
    """
    patterns = tuple(map(TopicPattern.parse, position.patterns))
    surveyor = Surveyor(replace(options, patterns=patterns))
    surveyor.keep(position)
    return surveyor.survey().as_stated()


def _reached(
    folder: ArchiveFolder, position: Position, found: Count, renewed: set[bytes]
) -> tuple[dict[bytes, int], dict[bytes, int], list[NamespaceAudit]]:
    """Return how far lanes were read, deleted and archived, in their relays' present numbering."""
    # The offsets also have what the archive has begun above.
    read = {bytes.fromhex(x): seq for x, seq in position.lasts.items()}
    read |= {x: max(last, read.get(x, 0)) for x, _, last in found.extents.values()}
    read |= dict.fromkeys(renewed, 0)
    # The highest sequence of a lane may be of its earlier messages, or of another cluster's.
    renumbered = renewed | {lane for _, lane, _, _ in forked_lanes(position.forks)}
    floors = {x: seq for x, seq in retired(folder).items() if x not in renumbered or seq == MAX_I64}
    unsure = renumbered | restarts_of(folder).keys()
    plain = [NamespaceAudit(**row) for row in found.namespaces if row["namespace"] not in unsure]
    return read, floors, plain


def _since_restarts(
    folder: ArchiveFolder, options: SourceOptions | None, position: Position, survey: Survey
) -> tuple[Survey, set[bytes]]:
    """Return the survey without heads from before a restart, and the lanes with an unread one."""
    if options is None:
        return survey, set()
    names = set(map(bytes.fromhex, survey.reach))
    # The account also knows the lanes that the offsets have dropped.
    dates = {name.hex(): date for name, date in dates_of(folder, names).items()}
    for name, at_ms in position.dates.items():
        dates[name] = max(at_ms, dates.get(name, 0))
    lasts = {x.hex(): span.last for x, span in extents_of(folder, names).items()}
    restarts = {x.hex(): Restart(0, MAX_I64, y[-1]) for x, y in restarts_of(folder, names).items()}
    known = Position({**position.lasts, **lasts}, dates=dates, restarts=restarts)
    survey = current(known, survey)
    return survey, set(as_planned(options, known, survey)[1])


def _missed(folder: ArchiveFolder, position: Position) -> tuple[tuple[int, int], ...]:
    """Return the times that the receipts name, the checkpoint before its receipt, and denials."""
    rows = all_rows(folder, RUNS, pc.match_substring(pc.field("details"), '"missed":'))
    found = [*(json.loads(row["details"]).get("missed") for row in rows), position.missed]
    found += TokenTopics.read(folder).missed
    return tuple(dict(sorted((since, until) for since, until in filter(None, found))).items())


def _named(
    gaps: Iterable[ArchiveGap], recorded: Sequence[GapRow], survey: Survey
) -> Iterable[ArchiveGap]:
    """Add to each gap its topic and whether it was evicted, by the table or by the relays."""
    spans = {gap: _span(gap) for gap in gaps}
    topics = {row.namespace_id: row.topic for row in recorded if row.topic}
    topics |= survey.names_of(spans.values())
    early = [row.span for row in recorded if row.evicted and not row.superseded]
    early += survey.evicted(expired_spans(spans.values(), survey.reach))
    untouched = set(beside(spans.values(), early))
    for gap, span in spans.items():
        yield replace(gap, topic=topics.get(gap.namespace), evicted=span not in untouched)


def _drain_if_staged(session: ArchiveSession, folder: ArchiveFolder) -> None:
    """Commit the staged rows if possible; a user who may only read still gets an audit."""
    if not staged(folder):
        return
    try:
        with running(session.spark, folder.path, "audit") as run:
            drain(run)
    except ArchiveError as error:
        logging.getLogger("luxrelay.archive").warning(
            "the audit lacks the rejects and losses of the newest batches: %s", error.what
        )


def _contested(
    folder: ArchiveFolder, options: SourceOptions | None, relays: Iterable[str]
) -> list[Span]:
    """Return the sequences that have a message, and lack another that their sender signed."""
    spans = above(dropped_spans(folder), retired(folder))
    if options is not None:
        contests = Contests(options, held=True)
        contests.poll(relays)
        spans += [offer.slot for offer in unarchived(folder, contests)]
    return spans


def _listed(folder: ArchiveFolder, missing: Sequence[Span]) -> list[ArchiveGap]:
    """Return the first gaps of each namespace, with what was rejected there."""
    lanes = groupby(missing, key=lambda span: span.namespace)
    listed = [span for _, spans in lanes for span in islice(spans, GAPS_MAX)]
    codes = rejected_codes(folder, listed)
    return [ArchiveGap(**span._asdict(), rejected=codes.get(span, ())) for span in listed]


def _copies(spark: SparkSession, folder: ArchiveFolder) -> tuple[Counter[int], Counter[str]]:
    """Return how many messages have each number of copies, and how many each relay served."""
    by_copies, by_relay = Counter[int](), Counter[str]()
    if folder.has_table(MESSAGES):
        for names, count in read_table(spark, folder, MESSAGES).groupBy("relays").count().collect():
            by_copies[len(names)] += count
            by_relay.update(dict.fromkeys(names, count))
    return by_copies, by_relay


def _rejected(spark: SparkSession, folder: ArchiveFolder) -> dict[int, int]:
    if not folder.has_table(REJECTS):
        return {}
    counted = read_table(spark, folder, REJECTS).groupBy("code").count().collect()
    return dict(sorted((code, count) for code, count in counted))


def _located(
    gaps: Iterable[ArchiveGap], heads: Mapping[str, Sequence[PeerHead]]
) -> Iterable[ArchiveGap]:
    """Add to each gap the relays that may still hold some of it."""
    ranges: dict[bytes, list[tuple[str, PeerHead]]] = {}
    for relay, held in heads.items():
        for head in held:
            if head.earliest_seq:
                ranges.setdefault(head.namespace_id, []).append((relay, head))
    for gap in gaps:
        holders = tuple(
            relay
            for relay, head in ranges.get(gap.namespace, ())
            if head.earliest_seq <= gap.last and gap.first <= head.latest_seq
        )
        yield replace(gap, held_by=holders)


def _behind(
    namespaces: Iterable[NamespaceAudit],
    heads: Mapping[str, Sequence[PeerHead]],
    floors: Mapping[bytes, int],
    rules: ArchiveRules,
    read: Mapping[bytes, int],
) -> list[Behind]:
    """Return where relays are ahead of what was read, or deleted on purpose since."""
    archived = dict(floors)
    for entry in namespaces:
        archived[entry.namespace] = max(entry.last, archived.get(entry.namespace, 0))
    furthest: dict[bytes, int] = {}
    for held in heads.values():
        for head in held:
            name = bytes(head.namespace_id)
            # Of a namespace that the archive has not begun, only what relays have can be owed.
            owed = name in read or name in archived or 0 < head.earliest_seq <= MAX_I64
            if owed and not rules.passed_over(head.namespace_id, head.parent_id):
                furthest[name] = max(furthest.get(name, 0), head_seq(head))
    return [
        Behind(namespace=name, archived=archived.get(name, 0), head=head)
        for name, head in sorted(furthest.items())
        if head > max(archived.get(name, 0), read.get(name, 0))
    ]


def _explained(folder: ArchiveFolder, behind: Sequence[Behind]) -> Iterable[Behind]:
    """Add by which codes everything was rejected, where nothing of a namespace is archived."""
    empty = {each: Span(each.namespace, 1, each.head) for each in behind if not each.archived}
    codes = rejected_codes(folder, list(empty.values()))
    for each in behind:
        span = empty.get(each)
        yield each if span is None else replace(each, rejected=codes.get(span, ()))
