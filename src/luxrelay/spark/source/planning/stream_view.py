"""What a read knows of its relays, for planning both the ends of its batches and their tasks."""

import logging
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Final

from luxrelay.errors import SyncUnreachableError
from luxrelay.spark.jvm_errors import carried
from luxrelay.spark.rows.schema import MAX_I64
from luxrelay.spark.source.checkpoint.position import Position
from luxrelay.spark.source.ledger.facts import SKEW_MS, Facts, ReadKind
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.outage import Outage
from luxrelay.spark.source.planning.evidence import (
    facts_of,
    oldest_recalled_ms,
    recalled_ms,
    repeats_of,
    without_hidden,
)
from luxrelay.spark.source.planning.reporting import Reporter
from luxrelay.spark.source.planning.resolved_stream import ResolvedBound
from luxrelay.spark.source.planning.selection import (
    added_at_first,
    of_added_relays,
    of_added_topics,
    since_by_topic,
    with_selection,
)
from luxrelay.spark.source.planning.starts import warning_of_doubts
from luxrelay.spark.source.relays.arrivals import ArrivalFinder
from luxrelay.spark.source.relays.contests import Contests
from luxrelay.spark.source.relays.forks import ForkFinder
from luxrelay.spark.source.relays.owners import OwnerPolicies
from luxrelay.spark.source.relays.resting import RestingLanes
from luxrelay.spark.source.relays.standings import expected, standings_by_heads
from luxrelay.spark.source.relays.survey import Survey, Surveyor

SLOW_S: Final = 1.0
"""A survey that takes longer than this and misses relays has waited for them."""
REST_TIMES: Final = 5
REST_MAX_S: Final = 60.0
"""The longest time for which a slow relay is left out of surveys.

Below that, it is left out for `REST_TIMES` times as long as the survey has waited for it.
"""
WATCH_S: Final = 60.0
"""Seconds between a stream's checks whether relays are behind its checkpoint."""
_LOG: Final = logging.getLogger("luxrelay.archive")


class StreamView:
    """Surveys the relays, waits through outages, and leaves slow relays out for a while."""

    def __init__(
        self,
        options: SourceOptions,
        reader: ReadKind,
        now_ms: Callable[[], int],
        monotonic: Callable[[], float],
        lanes: RestingLanes | None = None,
    ) -> None:
        self._reader = reader
        self._options, self.now_ms, self.monotonic = options, now_ms, monotonic
        self.surveyor, self.contests = Surveyor(options, lanes), Contests(options)
        self.owners, self.reporter = OwnerPolicies(options), Reporter(self.surveyor)
        self.bound = ResolvedBound(options) if options.wait_for_resolved else None
        self.forks = ForkFinder(self.surveyor, monotonic)
        # Until a relay has answered, an outage cannot be told from a wrong address.
        self.outage = Outage(0)
        self._resting: dict[str, float] = {}  # relays, and until when they are not asked
        self._followed = Position()
        self._recalled: tuple[Position, Survey, int] | None = None
        self._watch_at = float("-inf")
        self._warned: dict[str, str] = {}

    @property
    def resting(self) -> Collection[str]:
        """The relays that are left out for a while."""
        return self._resting.keys()

    def wake(self) -> None:
        """Ask the resting relays again from the next survey on."""
        self._resting.clear()

    def follow(self, position: Position) -> bool:
        """Survey for a position from now on; return whether that selects more than before."""
        if position is self._followed:
            return False
        self._followed = position
        return self.surveyor.keep(position)

    def recall(self, start: Position, survey: Survey, known_ms: int) -> bool:
        """Ask from now on for the forgotten lanes that concern a position.

        Returns:
            Whether ``survey`` may lack some of them.

        """
        # Spark plans a hundred times a second, and this looks at every lane.
        if not (self._recalled and self._recalled[0] is start and self._recalled[1] is survey):
            horizon_ms = self.surveyor.horizon.horizon_ms if self.surveyor.horizon else 0
            oldest_ms = oldest_recalled_ms(self._options, start, survey, horizon_ms)
            self._recalled = start, survey, oldest_ms
        times = (recalled_ms(start, relay, known_ms) for relay in survey.heads if known_ms)
        since_ms = min([self._recalled[2], *times])
        return since_ms < MAX_I64 and self.surveyor.recall(max(0, since_ms - SKEW_MS))

    def outlast[ResultT](self, call: Callable[[], ResultT]) -> ResultT:
        """Return what ``call`` returns, waiting through an outage."""
        with carried():
            return self.outage.outlast(call)

    def survey(self) -> Survey:
        """Return a survey; a relay that hung in one is left out for a while, if another answers."""
        options, began = self._options, self.monotonic()
        self._resting = {relay: end for relay, end in self._resting.items() if end > began}
        awake = tuple(relay for relay in options.relays if relay not in self._resting)
        try:
            with carried():
                survey = self.surveyor.survey(awake)
        except SyncUnreachableError:
            if self.surveyor.awaits_token:
                self.outage.allow(options.outage_ms)
            if not self._resting:
                raise
            self._resting.clear()
            return self.survey()
        self.outage.allow(options.outage_ms)
        self.rest(self.surveyor.faults, began)
        return survey

    def resolved_survey(self) -> Survey:
        """Return a survey that has everything before the resolved time, if the options need one."""
        if self.bound:
            began, since_ms = self.monotonic(), self._followed.status.resolved_ms
            resting = [relay for relay, end in self._resting.items() if end > began]
            try:
                self.rest(self.bound.refresh(resting, since_ms, self.now_ms()), began)
            except SyncUnreachableError:
                self._resting.clear()
                with suppress(SyncUnreachableError):  # the status names the relays that are away
                    self.surveyor.survey()
                if self.surveyor.awaits_token:
                    self.outage.allow(self._options.outage_ms)
                raise
        return self.survey()

    def rest(self, failed: Iterable[str], began: float) -> None:
        """Leave relays out for a while that have failed in a slow step."""
        waited_s = self.monotonic() - began
        if waited_s > SLOW_S:
            end = began + waited_s + min(REST_TIMES * waited_s, REST_MAX_S)
            self._resting |= dict.fromkeys(failed, end)

    def facts(
        self,
        start: Position,
        begin: Position,
        survey: Survey,
        known_ms: int,
        first: frozenset[str] | None,
    ) -> tuple[Position, Survey, Facts]:
        """Return the start with the present options, the heads that count, and their facts.

        Args:
            start: The saved position.
            begin: The same with its restarts.
            survey: The heads that apply to it.
            known_ms: Up to when it is complete.
            first: See `Run.first`.

        Raises:
            SyncUnreachableError: every relay fails.

        """
        options, reader = self._options, self._reader
        facts = facts_of(self.surveyor, survey, begin, reader, known_ms)
        # A relay that has gone since the start is waited for: it may have the first messages.
        if first is not None and first.issuperset(survey.down):
            added = added_at_first(options, start, facts.topics)
        else:
            added = of_added_topics(options, start, facts) | of_added_relays(options, start, facts)
        unchecked = {*added}
        if reader is ReadKind.LATEST:  # it plans by the heads alone, so no page would show a loss
            unchecked |= {x for x, y in survey.reach.items() if y.last > begin.lasts.get(x, 0)}
        if (shown := without_hidden(options, survey, unchecked)) is not survey:
            survey, facts = shown, facts_of(self.surveyor, shown, begin, reader, known_ms)
        self.reporter.unserved(start, survey)
        denying = self.reporter.denying(start.status)
        facts = replace(facts, added=added, denying=denying)
        begin = with_selection(options, begin, facts, is_first=first is not None)
        repeats = repeats_of(options, start, survey, facts) if options.deliver == "rows" else {}
        return begin, survey, replace(facts, since=since_by_topic(start, facts), repeats=repeats)

    def finder(self, survey: Survey) -> ArrivalFinder:
        """Return the finder for one batch."""
        # `ingest` needs no proof of each message: its table of gaps finds what a batch has lacked.
        verifies = len(self._options.relays) > 1 and self._options.deliver == "rows"
        return ArrivalFinder(
            self._options, survey.heads, self.surveyor.verifier if verifies else None
        )

    def unserved(self, start: Position, survey: Survey) -> SyncUnreachableError | None:
        """Return the error for topics that no relay serves, if those fail the query."""
        error = self.reporter.unserved(start, survey)
        # An archive that stopped would lose its other topics too, so `ingest` reports afterwards.
        is_fatal = self._options.fail_on_data_loss and self._options.deliver == "rows"
        return error if is_fatal else None

    def policies(self, start: Position, end: Position, survey: Survey) -> Mapping[str, int]:
        """Learn the owners' policies for a batch with rows; return the versions for its end."""
        saved = {
            x: max(start.policies.get(x, 0), end.policies.get(x, 0))
            for x in {*start.policies, *end.policies}
        }
        if not (self._options.owners and end.has_rows_since(start)):
            return saved
        began = self.monotonic()
        with carried():
            versions = self.owners.refresh([*survey.down, *self._resting], saved, end.status.away)
        self.rest(self.owners.faults, began)
        return versions

    def watch(self, survey: Survey, start: Position, *, once: bool) -> None:
        """Warn of relays that are behind the offsets; again only when the numbers change."""
        # Only a warning: heads do not tell a lost store from one that is catching up.
        if self.monotonic() < self._watch_at:
            return
        self._watch_at = self.monotonic() + (float("inf") if once else WATCH_S)
        offsets = expected(self._options, start, survey, self.surveyor.horizon)
        for relay, stands in standings_by_heads(self._options, survey.stated, offsets).items():
            self.warn_once(relay, stands.warning(relay))
        self.warn_once("doubts", warning_of_doubts(survey, start.lasts))

    def warn_once(self, subject: str, warning: str) -> None:
        """Log a warning, unless it was the last one on its subject."""
        if warning and warning != self._warned.get(subject):
            _LOG.warning("source luxrelay: %s", warning)
        self._warned[subject] = warning
