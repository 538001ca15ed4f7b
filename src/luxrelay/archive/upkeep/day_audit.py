"""The audit's verdict on each day: the table ``days``, less what the archive itself lacks."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import date
from typing import TYPE_CHECKING, Final

import pyarrow as pa

from luxrelay.archive.rows.days import day_of, days_between, is_given_up
from luxrelay.archive.rows.gaps import GapRow
from luxrelay.archive.rows.schema import MESSAGES, NAMESPACES
from luxrelay.archive.seals.audit import SealAudit
from luxrelay.archive.tables.account import gap_rows, restarts_of
from luxrelay.archive.tables.commits import read_table
from luxrelay.archive.tables.delta import file_counts, rows_of
from luxrelay.archive.tables.folder import ArchiveFolder
from luxrelay.bus.model.resolution import PeriodState, PossibleLoss
from luxrelay.spark.rows.schema import Row
from luxrelay.spark.source.ledger.facts import SKEW_MS
from luxrelay.spark.source.offsets import Span

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

_UNRECORDED: Final = "no ingest has saved a resolved time for it"
_UNREAD: Final = "no ingest has read past its end at all relays yet"


@dataclass(frozen=True, slots=True, kw_only=True)
class DayAudit:
    """Whether the archive has every message that is dated on one UTC day."""

    day: date
    state: PeriodState
    """``complete``; ``lost`` if it is closed with losses; ``open``; or ``unknown``."""
    reason: str = ""
    """Why it is not complete, where `losses` do not say it; or which members it covers."""
    losses: tuple[PossibleLoss, ...] = ()
    """Periods in which messages may never have reached the relays."""
    accepted: bool = False
    """The operator has accepted all of `losses`."""
    late: int = 0
    """Messages that reached the relays after the day was closed. They are archived."""
    seals: SealAudit = field(default_factory=SealAudit)
    """How its messages compare with its seals."""


def with_seals(days: Iterable[DayAudit], seals: Mapping[date, SealAudit]) -> tuple[DayAudit, ...]:
    """Return the days with the results for their seals, and the days that have only seals."""
    found = {x: DayAudit(day=x, state="unknown", reason=_UNRECORDED) for x in seals}
    found |= {each.day: each for each in days}
    return tuple(replace(found[x], seals=seals.get(x, SealAudit())) for x in sorted(found))


def late_counts(
    spark: SparkSession, folder: ArchiveFolder, saved: Mapping[date, Row]
) -> dict[date, int]:
    """Return how many messages of each closed day the relays received after it was closed."""
    if not (closed := _closed(saved)):
        return {}
    times = spark.createDataFrame(pa.table({"date": [*closed], "closed_at": [*closed.values()]}))
    rows = read_table(spark, folder, MESSAGES).select("date", "received_at")
    late = rows.join(times.hint("broadcast"), "date").where("received_at > closed_at")
    return {row[0]: row[1] for row in late.groupBy("date").count().collect()}


def _closed(saved: Mapping[date, Row]) -> dict[date, int]:
    return {day: row["closed_at"] for day, row in saved.items() if row["resolved_ms"]}


def audit_days(
    folder: ArchiveFolder,
    saved: Mapping[date, Row],
    *,
    gaps: Mapping[Span, bool],
    missed: Iterable[tuple[int, int]],
    late: Mapping[date, int],
    now_ms: int,
) -> tuple[DayAudit, ...]:
    """Return the days that have messages or a saved state, and those since, in order.

    Args:
        folder: The archive.
        saved: The table ``days``, read before the gaps: a running ingest may close another day.
        gaps: What the archive lacks, each with whether a relay may still have it.
        missed: Periods in which it may have missed whole lanes, by the relays' clocks.
        late: From `late_counts`.
        now_ms: The time.

    """
    held = file_counts(folder, MESSAGES) if folder.has_table(MESSAGES) else {}
    days = {x: DayAudit(day=x, state="unknown", reason=_UNRECORDED) for x in held if x}
    for day in days_between(max(saved), day_of(now_ms)) if saved else ():
        days[day] = DayAudit(day=day, state="open", reason=_UNREAD)
    for day, row in saved.items():
        days[day] = DayAudit(
            day=day,
            state=row["state"],
            reason=row["reason"] or (_UNREAD if row["state"] == "open" else ""),
            losses=tuple(PossibleLoss(**each) for each in row["losses"]),
            late=late.get(day, 0),
        )
    # No ingest has asked the relays since this day has ended, so it may still get messages.
    if saved and (newest := max(saved)) < day_of(now_ms) and is_given_up(saved[newest]):
        days[newest] = replace(days[newest], state="open", reason=_UNREAD)
    closed = _closed(saved)
    for day, may_come in {(day, gaps[gap]) for day, gap in _gap_days(folder, gaps, closed)}:
        if not may_come:
            days[day] = replace(days[day], state="lost", reason="the archive has a gap")
        elif days[day].state == "complete":
            days[day] = replace(days[day], state="open", reason="a relay may still fill a gap")
    for since_ms, until_ms in missed:
        for day, closed_at in closed.items():
            # A lane that came and went may have been a partner's backlog, of any day still open.
            if closed_at > since_ms and day <= day_of(until_ms + SKEW_MS):
                days[day] = replace(days[day], state="lost", reason="the archive was away too long")
    return tuple(days[day] for day in sorted(days))


def _gap_days(
    folder: ArchiveFolder, gaps: Collection[Span], closed: Mapping[date, int]
) -> Iterator[tuple[date, Span]]:
    """Yield each gap with the closed days on which its messages may be dated."""
    if not (names := {gap.namespace for gap in gaps if closed}):
        return
    summaries, records = defaultdict[bytes, list[Row]](list), defaultdict[bytes, list[GapRow]](list)
    # In a lane that has begun again, sequences say nothing about dates.
    for row in rows_of(folder, NAMESPACES, names - restarts_of(folder, names).keys()):
        summaries[row["namespace_id"]].append(row)
    for record in gap_rows(folder):
        records[record.namespace_id].append(record)
    for gap in gaps:
        own = (x for x in records[gap.namespace] if x.first <= gap.last and gap.first <= x.last)
        days = _days_of(gap, summaries[gap.namespace], [x.seen_at for x in own], closed)
        yield from ((day, gap) for day in days)


def _days_of(
    gap: Span, summaries: Sequence[Row], seen_at: Sequence[int], closed: Mapping[date, int]
) -> list[date]:
    """Return the days between the messages around a gap.

    Without such a message, the time at which the gap was found bounds it: its messages existed by
    then, and are of no day that was closed earlier.
    """
    before = max((x["date"] for x in summaries if x["first_seq"] < gap.first), default=None)
    after = min((x["date"] for x in summaries if x["last_seq"] > gap.last), default=None)
    found_ms = min(seen_at, default=0)
    first = before or min((x for x, at in closed.items() if at >= found_ms), default=date.max)
    last = after or (day_of(max(seen_at) + SKEW_MS) if seen_at else date.max)
    if after and first > after:  # a sender's clock went back, or rows were deleted from the table
        first, last = (after, before) if before else (date.min, after)
    return [day for day in closed if first <= day <= last]
