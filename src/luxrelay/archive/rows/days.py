"""Decides which days are closed, by the relays' resolved times. Pure.

A relay's *resolved time* says that every message dated before it is in that relay's store, or in a
reported loss. Once the archive has read up to heads that were listed after such a statement, the
statement holds for the archive too. `bus.model.verdict` has the rule by which the answers of
several relays count together.

Relays keep these records for 30 days; the table ``days`` keeps the result. It does not know the
archive's own gaps, which may still be filled: the audit adds those.

Does no I/O.
"""

from collections.abc import Collection, Iterable, Iterator
from dataclasses import asdict, replace
from datetime import date, timedelta
from itertools import groupby
from typing import Final

from luxrelay.bus.model.resolution import PossibleLoss
from luxrelay.bus.model.verdict import PeriodVerdict
from luxrelay.spark.rows.schema import MAX_TIMESTAMP_MS, MS_PER_DAY, Row

LOSSES_MAX: Final = 100
"""Losses that are kept for a day; beyond that, those of each source and reason are merged."""
RECORDED_DAYS: Final = 30
"""How far back relays know their losses."""
_REASON_CHARS: Final = 300
_PARTLY_READ: Final = "the archive has not read the same topics for the whole day"
_OPEN: Final = {"state": "open"}
_EPOCH: Final = date(1970, 1, 1)


def day_of(time_ms: int) -> date:
    """Return the UTC day of a time."""
    return _EPOCH + timedelta(min(time_ms, MAX_TIMESTAMP_MS) // MS_PER_DAY)


def period_of(day: date) -> tuple[int, int]:
    """Return the first millisecond of a day, and that of the next."""
    since_ms = (day - _EPOCH).days * MS_PER_DAY
    return since_ms, since_ms + MS_PER_DAY


def days_between(first: date, last: date) -> Iterator[date]:
    """Yield the days from one to another, with both."""
    return (first + timedelta(number) for number in range((last - first).days + 1))


def may_change(row: Row) -> bool:
    """Return whether relays are still asked about a day; they may withdraw a silence's loss."""
    if is_unsettled(row):
        return True
    return bool(row["resolved_ms"]) and any(x["reason"] == "silent" for x in row["losses"])


def is_unsettled(row: Row) -> bool:
    """Return whether a day has no verdict yet, or was given up while messages could still come."""
    if row["closed_at"] is None:
        return True
    has_not_ended = row["closed_at"] < period_of(row["date"])[1]
    return is_given_up(row) and (row["state"] == "open" or has_not_ended)


def is_given_up(row: Row) -> bool:
    """Return whether no later answer makes a day complete."""
    return row["closed_at"] is not None and not row["resolved_ms"]


def is_awaited(day: date, verdict: PeriodVerdict) -> bool:
    """Return whether the relays may still get messages of a day, whatever else they cannot tell."""
    is_behind = verdict.resolved_ms is not None and verdict.resolved_ms < period_of(day)[1]
    return verdict.state == "open" or is_behind


def given_up(day: date, now_ms: int, before: Row | None = None) -> Row:
    """Return the columns of a partly read day; a past one is open until the relays resolve it."""
    row = unknown(_PARTLY_READ, now_ms, before)
    return row if period_of(day)[1] > now_ms else row | _OPEN


def unknown(reason: str, closed_at: int | None, before: Row | None = None) -> Row:
    """Return the columns of a day that cannot be judged; without ``closed_at``, not yet."""
    values = {"state": "unknown", "reason": reason[:_REASON_CHARS], "closed_at": closed_at}
    return values | {"resolved_ms": None, "losses": before["losses"] if before else []}


def judged(
    day: date,
    verdict: PeriodVerdict,
    members: Collection[str] | None,
    now_ms: int,
    before: Row | None,
) -> Row:
    """Return the columns of a day.

    They change only when the verdict does, so an idle archive commits about once a day.
    """
    has_ended = period_of(day)[1] <= now_ms
    if before and is_given_up(before):
        if not has_ended:
            return before
        if is_awaited(day, verdict):
            return before | _waiting(verdict)
        return unknown(_PARTLY_READ, now_ms, before)
    if not has_ended:  # no relay can close it yet
        is_unknown = verdict.state == "unknown"
        return unknown(verdict.reason, None) if is_unknown else unknown("", None) | _OPEN
    losses = _losses(day, verdict.losses, before["losses"] if before else ())
    new = unknown(verdict.reason, None) | {"state": verdict.state, "losses": losses}
    if is_awaited(day, verdict):
        new |= _waiting(verdict)
    elif verdict.is_closed:
        named = f"of the other members, it covers only: {', '.join(sorted(members or ()))}"
        new |= {
            "state": "lost" if losses else "complete",
            "reason": "" if members is None else named[:_REASON_CHARS],
            "closed_at": now_ms,
            "resolved_ms": min(now_ms, verdict.resolved_ms or 0),
        }
    if before is None or before["closed_at"] is None:
        return new
    return new if new["resolved_ms"] and new["losses"] != before["losses"] else before


def _waiting(verdict: PeriodVerdict) -> Row:
    names = ", ".join(sorted({each.source for each in verdict.holders})) or "the relays"
    reason = f"waiting for {names}; {verdict.reason}".removesuffix("; ")
    return _OPEN | {"reason": reason[:_REASON_CHARS]}


def _losses(day: date, reported: Iterable[PossibleLoss], saved: Iterable[Row]) -> list[Row]:
    """Return a day's losses. A saved one stays, since its relay may be wiped or unlisted later."""
    kept = (PossibleLoss(**each) for each in saved if each["reason"] != "silent")
    losses = _merged(_within(day, [*reported, *kept]))
    if len(losses) > LOSSES_MAX:
        since_ms, until_ms = period_of(day)
        losses = _merged(PossibleLoss(x.source, "**", since_ms, until_ms, x.reason) for x in losses)
    return sorted(map(asdict, losses[:LOSSES_MAX]), key=lambda loss: [*loss.values()])


def _merged(losses: Iterable[PossibleLoss]) -> list[PossibleLoss]:
    """Return them without those that lie within another of the same source, topic and reason."""
    ordered = sorted(losses, key=lambda x: (x.source, x.topic, x.reason, x.since_ms, -x.until_ms))
    found: list[PossibleLoss] = []
    for _, alike in groupby(ordered, lambda x: (x.source, x.topic, x.reason)):
        until_ms = 0
        for loss in alike:
            if loss.until_ms > until_ms:
                found.append(loss)
                until_ms = loss.until_ms
    return found


def _within(day: date, losses: Iterable[PossibleLoss]) -> Iterator[PossibleLoss]:
    since_ms, until_ms = period_of(day)
    for loss in losses:
        if loss.since_ms < until_ms and loss.until_ms > since_ms:
            first, end = max(loss.since_ms, since_ms), min(loss.until_ms, until_ms)
            yield replace(loss, since_ms=first, until_ms=end)
