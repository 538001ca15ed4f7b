"""Decides which days are closed, by the relays' resolved times. Pure.

A relay's *resolved time* says that every message dated before it is in that relay's store, or in a
reported loss. Once the archive has read up to heads that were listed after such a statement, the
statement holds for the archive too. Any listed relay may lie or carry topics of its own, so the
earliest time counts, and the losses of all.

Relays keep these records for 30 days; the table ``days`` keeps the result. It does not know the
archive's own gaps, which may still be filled: the audit adds those.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import asdict, replace
from datetime import date, timedelta
from itertools import islice
from typing import Final

from luxrelay._model.resolution import PossibleLoss, Resolution
from luxrelay.archive.rows.schema import MAX_TIMESTAMP_MS, MS_PER_DAY, Row

LOSSES_MAX: Final = 100
"""Losses of one relay that are kept for a day."""
RECORDED_DAYS: Final = 30
"""How far back relays know their losses."""
_REASON_CHARS: Final = 300
_EPOCH: Final = date(1970, 1, 1)

Answers = Mapping[str, Resolution]
"""Those of all listed relays, by address."""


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
    return row["closed_at"] is None or any(x["reason"] == "silent" for x in row["losses"])


def unknown(reason: str, closed_at: int | None) -> Row:
    """Return the columns of a day of which nothing is known; without ``closed_at``, not yet."""
    values = {"state": "unknown", "reason": reason[:_REASON_CHARS], "closed_at": closed_at}
    return values | {"resolved_ms": None, "losses": []}


def judged(day: date, answers: Answers, now_ms: int, before: Row | None) -> Row:
    """Return the columns of a day that the archive has read throughout.

    They change only when the verdict does, so an idle archive commits about once a day.
    """
    new = _by_relays(day, answers, now_ms)
    if before is None or before["closed_at"] is None:
        return new
    return new if new["resolved_ms"] and new["losses"] != before["losses"] else before


def _by_relays(day: date, answers: Answers, now_ms: int) -> Row:
    since_ms, until_ms = period_of(day)
    resolved_ms = now_ms  # no relay can close a day that has not ended
    for relay, answer in answers.items():
        if answer.resolved_ms is None:
            return unknown(f"relay {relay} states no resolved time: {answer.reason}", None)
        if answer.known_since_ms > since_ms:
            return unknown(f"the records of relay {relay} begin later", None)
        resolved_ms = min(resolved_ms, answer.resolved_ms)
    if resolved_ms < until_ms:
        names = {x.source for y in answers.values() for x in y.holders if x.resolved_ms < until_ms}
        waits = f"waiting for {', '.join(sorted(names)) or 'the relays'}"
        return unknown(waits if until_ms <= now_ms else "", None) | {"state": "open"}
    losses = {x for y in answers.values() for x in islice(_within(day, y.losses), LOSSES_MAX)}
    return {
        "state": "lost" if losses else "complete",
        "reason": "",
        "closed_at": now_ms,
        "resolved_ms": resolved_ms,
        "losses": sorted(map(asdict, losses), key=lambda loss: [*loss.values()]),
    }


def _within(day: date, losses: Iterable[PossibleLoss]) -> Iterator[PossibleLoss]:
    since_ms, until_ms = period_of(day)
    for loss in losses:
        if loss.since_ms < until_ms and loss.until_ms > since_ms:
            first, end = max(loss.since_ms, since_ms), min(loss.until_ms, until_ms)
            yield replace(loss, since_ms=first, until_ms=end)
