"""`DayCloser`: saves the relays' resolved times and losses in the table ``days`` (`rows.days`)."""

import json
import logging
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import date, timedelta
from typing import Final, NamedTuple

from luxrelay.archive.rows.days import (
    RECORDED_DAYS,
    day_of,
    days_between,
    given_up,
    is_awaited,
    is_unsettled,
    judged,
    may_change,
    period_of,
    unknown,
)
from luxrelay.archive.rows.schema import DAYS
from luxrelay.archive.tables.commits import Run, change_rows
from luxrelay.archive.tables.delta import all_rows, erased
from luxrelay.archive.tables.folder import ArchiveFolder
from luxrelay.bus import topic_namespace
from luxrelay.bus.model.verdict import PeriodVerdict
from luxrelay.errors import LuxRelayError, SyncUnreachableError
from luxrelay.spark.rows.schema import Row
from luxrelay.spark.source.checkpoint.position import Position
from luxrelay.spark.source.offsets import end_offsets
from luxrelay.spark.source.relays.asking import no_relay_answers
from luxrelay.spark.source.relays.resolved import ResolvedQuestions, printable
from luxrelay.spark.source.relays.restarts import as_planned, current
from luxrelay.spark.source.relays.survey import Survey, Surveyor

_PATIENCE_MS: Final = 3_600_000
"""Heads that the archive has not reached in this time may be gone, and are listed again."""


class _Statement(NamedTuple):
    """The relays' verdicts from a day on, and the heads that they listed afterwards."""

    first: date
    verdicts: Mapping[date, PeriodVerdict]
    survey: Survey
    at_ms: int
    forks: Mapping[str, int]
    """The forks that the survey has found."""


class DayCloser:
    """Asks the relays before batches are read, and saves their answers afterwards.

    A day waits for ``members`` and for the relays' own clusters; with None, for all members.
    """

    def __init__(self, surveyor: Surveyor, members: Sequence[str] | None = None) -> None:
        self._surveyor, self._options = surveyor, surveyor.options
        self._members = None if members is None else tuple(members)
        asked = replace(self._options, members=self._members)
        # A relay that refuses the question may be readable all the same.
        self._questions = ResolvedQuestions(asked, for_archive=True)
        self._statement: _Statement | None = None
        self._reads_all, self._warned = False, ""
        self.is_timed = False
        """Relays have stated a resolved time, now or earlier; a seal needs one."""

    def __reduce__(self) -> tuple[object, ...]:
        return type(self), (self._surveyor, self._members)

    def begin(self, run: Run, *, is_first: bool) -> None:
        """Ask the relays; if other topics are read from now on, give up the days that are open."""
        self._statement, rows = None, saved_days(run.folder)
        if rows and not self._is_in_scope(run, rows[max(rows)]):
            days = [day for day, row in rows.items() if is_unsettled(row)]
            days += days_between(max(rows) + timedelta(1), day_of(run.now_ms))
            partly = {x: given_up(x, run.now_ms, rows.get(x)) for x in days}
            self._write(run, rows, {max(rows): rows[max(rows)]} | partly)
        self.ask(run)
        # A first run without one of the relays begins above what only that relay still has.
        is_first = is_first and self._statement is not None
        self._reads_all = is_first and self._options.starting == "earliest"

    def ask(self, run: Run) -> None:
        """Take a new statement, unless the archive is still reading towards the last one."""
        if self._statement and run.now_ms - self._statement.at_ms < _PATIENCE_MS:
            return
        self._statement, rows, today = None, saved_days(run.folder), day_of(run.now_ms)
        oldest, self.is_timed = today - timedelta(RECORDED_DAYS), self.is_timed or bool(rows)
        pending = (day for day, row in rows.items() if day >= oldest and may_change(row))
        first = min(today, max(rows) + timedelta(1), *pending) if rows else oldest
        with suppress(SyncUnreachableError):  # the days stay open until all relays answer
            verdicts = self._verdicts(first, today)
            # An archive of an open network gets no rows; one with a misspelt member has the reason.
            is_timed = any(each.resolved_ms is not None for each in verdicts.values())
            self.is_timed |= is_timed
            self._warn_of_members(verdicts[today].untimed)
            is_wanted = rows or is_timed or self._members is not None
            if is_wanted and not (survey := self._surveyor.survey()).down:
                forks = self._surveyor.options.forks
                self._statement = _Statement(first, verdicts, survey, run.now_ms, forks)

    def _warn_of_members(self, untimed: str) -> None:
        if self._members and untimed and untimed != self._warned:
            what = "no day closes for the named members"
            logging.getLogger("luxrelay.archive").warning("%s", printable(what, [untimed]))
        self._warned = untimed

    def save(self, run: Run, position: Position) -> None:
        """Save the statement, if ``position`` and the account have reached its heads."""
        if self._statement and self._statement.forks != position.forks:
            self._statement = None  # its heads are of other lanes than the position's
        with suppress(SyncUnreachableError):
            if (said := self._statement) is None or not self._has_reached(position, said.survey):
                return
            rows, today, first = saved_days(run.folder), day_of(said.at_ms), said.first
            changes: dict[date, Row] = {}
            if not rows:
                first = self._first_whole_day(said)
                for day, verdict in said.verdicts.items():
                    # Messages from before the archive's start are archived too, if they come.
                    if day < first and (day == today or _holds_back(day, verdict)):
                        partly = given_up(day, run.now_ms)
                        changes[day] = judged(day, verdict, self._members, run.now_ms, partly)
            gone = set(erased(run.folder))
            for day in days_between(first, today):
                # The answers say nothing of a day that was closed for other topics.
                if day not in rows or (may_change(rows[day]) and self._is_in_scope(run, rows[day])):
                    verdict = _without_names(said.verdicts[day], gone)
                    changes[day] = judged(day, verdict, self._members, run.now_ms, rows.get(day))
            for day, row in rows.items():
                if day < first and row["state"] == "open":
                    changes[day] = unknown("the relays no longer have its records", run.now_ms, row)
            self._write(run, rows, changes)
            self._statement = None

    def _has_reached(self, position: Position, survey: Survey) -> bool:
        survey = current(position, survey)
        ends = end_offsets(survey.reach, position.lasts)
        if any(last > position.lasts.get(name, 0) for name, last in ends.items()):
            return False
        survey, restarted = as_planned(self._surveyor.options, position, survey)
        return not (restarted or survey.down)

    def _first_whole_day(self, said: _Statement) -> date:
        """Return from which day on a new archive has read all; later, what expires is a gap."""
        first = day_of(said.at_ms) + timedelta(1)
        # Asked again, because messages may have expired while the archive was reading.
        verdicts = self._verdicts(said.first, day_of(said.at_ms)) if self._reads_all else {}
        for day, verdict in reversed(verdicts.items()):
            if verdict.expired or verdict.resolved_ms is None:
                break
            first = day
            if verdict.state == "unknown":
                break
        return first

    def _verdicts(self, first: date, last: date) -> dict[date, PeriodVerdict]:
        days = [*days_between(first, last)]
        said = self._questions.ask(self._options.relays, *map(period_of, days))
        if faults := said[0].faults:
            raise no_relay_answers(faults)
        return {day: each.verdict() for day, each in zip(days, said, strict=True)}

    def _scope(self, run: Run) -> Row:
        """Return what must stay the same for the archive to notice every message that it misses."""
        topics = json.dumps(sorted(self._options.scope | self._options.pattern_texts))
        return {"topics": topics, "checkpoint": run.folder.marker.checkpoint}

    def _is_in_scope(self, run: Run, row: Row) -> bool:
        return self._scope(run).items() <= row.items()

    def _write(self, run: Run, rows: Mapping[date, Row], changes: Mapping[date, Row]) -> None:
        new = (row | {"date": day} | self._scope(run) for day, row in changes.items())
        change_rows(run, DAYS, rows.values(), [*rows.values(), *new])


def _holds_back(day: date, verdict: PeriodVerdict) -> bool:
    return verdict.resolved_ms is not None and is_awaited(day, verdict)


def saved_days(folder: ArchiveFolder) -> dict[date, Row]:
    """Return the table ``days``."""
    return {row["date"]: row for row in all_rows(folder, DAYS)}


def erase_names(run: Run, namespaces: Collection[bytes]) -> None:
    """Take the names of erased topics out of the saved losses."""

    def unnamed(losses: Iterable[Row]) -> list[Row]:
        return [each | {"topic": _unless_erased(each["topic"], namespaces)} for each in losses]

    rows = saved_days(run.folder).values()
    change_rows(run, DAYS, rows, (row | {"losses": unnamed(row["losses"])} for row in rows))


def _without_names(verdict: PeriodVerdict, namespaces: Collection[bytes]) -> PeriodVerdict:
    losses = (replace(x, topic=_unless_erased(x.topic, namespaces)) for x in verdict.losses)
    return verdict._replace(losses=tuple(losses))


def _unless_erased(topic: str, namespaces: Collection[bytes]) -> str:
    with suppress(LuxRelayError):  # a relay may state any text
        if topic_namespace(topic) in namespaces:
            return "**"
    return topic
