"""`PartnerLosses`: which possible losses of partners a group's workers have yet to hear of; no I/O.

Each relay of a cluster learns of such a loss by itself. The periods that a worker has confirmed
travel between the relays, and one that takes a group over reports only what they do not cover.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from operator import attrgetter
from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.bus.answers import Gap
from luxrelay.bus.constants import LIVE_TOLERANCE_MS
from luxrelay.bus.model.events import Missed
from luxrelay.node.core.groups.jobs.dispatch import Dispatcher
from luxrelay.node.core.groups.values import LostPeriod
from luxrelay.node.core.resolved.notices import LossNotices, Told
from luxrelay.node.core.resolved.values import LossReason

PERIODS_MAX: Final = 256
"""Periods that are remembered; a worker may be told of older ones again."""
_MARKS_APART_MS: Final = 2000
"""A loss begins no earlier than the last mark that a relay has, and marks come once a second."""


class PartnerLosses:
    """Reports the possible losses of partners to one group's workers, until they confirm them.

    ``told`` and ``confirmed`` come from the group's file.
    """

    def __init__(self, dispatcher: Dispatcher, told: Told, confirmed: Iterable[LostPeriod]) -> None:
        self._dispatcher = dispatcher
        self._told = self._told_and_confirmed = told
        self.confirmed = self._saved = _latest(confirmed)
        """The lost periods that a worker has confirmed at any relay; replaced at each change."""
        self._found: frozenset[LostPeriod] = frozenset()
        """The lost periods as this relay has dated them; any difference from these is a further
        loss."""
        self._unconfirmed: dict[Missed, frozenset[LostPeriod]] = {}

    def tell(self, notices: LossNotices, topic: NamespaceId, created_ms: int) -> list[Missed]:
        """Report the new losses to the workers, and return the events."""
        found, told = notices.missed([topic], self._told, created_ms)
        events = []
        for event in found:
            spans = notices.news_of(event.source, [topic], self._told, created_ms)
            periods = [LostPeriod(event.source, x.reason, x.since_ms, x.until_ms) for x in spans]
            self._found = _latest([*self._found, *periods])
            if news := [each for each in periods if not self._is_confirmed(each)]:
                events.append(told_as := replace(event, since_ms=min(x.since_ms for x in news)))
                self._unconfirmed[told_as] = _latest([*self._unconfirmed.get(told_as, ()), *news])
        if found:
            self._told = told
            self._dispatcher.tell_missed(events)
            untold = set(self._dispatcher.untold_missed())  # it has a limit
            self._unconfirmed = {x: y for x, y in self._unconfirmed.items() if x in untold}
        return events

    def confirm(self, gaps: Iterable[Gap | Missed]) -> bool:
        """Follow `Dispatcher.confirm`; return whether that is news for the peers."""
        events = {x for x in gaps if isinstance(x, Missed) and x in self._unconfirmed}
        events.difference_update(self._dispatcher.untold_missed())  # the loss has grown since
        return self.hear([period for each in events for period in self._unconfirmed.pop(each)])

    def hear(self, periods: Sequence[LostPeriod]) -> bool:
        """Remember confirmed periods; return whether any was new."""
        confirmed = _latest([*self.confirmed, *periods])
        if confirmed == self.confirmed:
            return False
        self.confirmed = confirmed
        for event in self._dispatcher.untold_missed():
            if event in self._unconfirmed and all(
                map(self._is_confirmed, self._unconfirmed[event])
            ):
                del self._unconfirmed[event]
                self._dispatcher.confirm([event])
        return True

    def _is_confirmed(self, period: LostPeriod) -> bool:
        return any(self._covers(each, period) for each in self.confirmed)

    def _covers(self, told: LostPeriod, period: LostPeriod) -> bool:
        if (told.source, told.reason) != (period.source, period.reason):
            return False
        if told.until_ms <= period.since_ms or period.until_ms <= told.since_ms:
            return False
        if told in self._found:
            before_ms = after_ms = 0
        elif told.reason == LossReason.REMOVED:  # dated by when each relay has learned of it
            before_ms = after_ms = LIVE_TOLERANCE_MS
        else:
            before_ms, after_ms = _MARKS_APART_MS, 0
        begins_within = told.since_ms - before_ms <= period.since_ms
        return begins_within and period.until_ms <= told.until_ms + after_ms

    def told_to_save(self) -> Told:
        """Return up to when a restart need not report each partner's losses again."""
        if not self._dispatcher.untold_missed():
            self._told_and_confirmed = self._told
        return self._told_and_confirmed

    def confirmed_to_save(self, *, whole: bool) -> list[LostPeriod]:
        """Return all confirmed periods, or those that are new since the last call."""
        saved, self._saved = self._saved, self.confirmed
        return sorted(self.confirmed if whole else self.confirmed - saved)


def _latest(periods: Iterable[LostPeriod]) -> frozenset[LostPeriod]:
    ordered = sorted(sorted(set(periods)), key=attrgetter("until_ms"))
    return frozenset(ordered[-PERIODS_MAX:])
