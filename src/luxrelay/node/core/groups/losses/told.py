"""`ToldLosses`: the lost jobs that a worker has confirmed, at this relay or at a peer; no I/O.

Every relay of a cluster finds a loss by itself, each at its own time and in its own ranges. So the
confirmations travel, and a relay that takes a group over leaves out what they cover.

A sender may number from 1 again once its lane is forgotten, which takes a time to live. So a
confirmation does not cover a loss that is dated much later. It must cover one that is dated a
little later: a loss has the date of its lane's newest deleted message, and relays delete at
different moments.
"""

from collections.abc import Iterable
from dataclasses import replace
from operator import attrgetter
from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.bus.answers import Gap
from luxrelay.bus.seq_ranges import minus, union
from luxrelay.node.core.groups.values import LostJobs

TOLD_MAX: Final = 1024
"""Ranges that are remembered; a worker may be told of older ones again."""
_APART_MS_MAX: Final = 3_600_000
"""The most by which two running relays' dates of one loss are taken to differ."""


class ToldLosses:
    """Remembers the lost jobs that one group's workers have confirmed.

    ``ttl_ms`` is the time to live of the group's topic.
    """

    def __init__(self, ttl_ms: int) -> None:
        self._apart_ms = min(ttl_ms, _APART_MS_MAX)
        self.ranges: frozenset[LostJobs] = frozenset()
        """Replaced at each change, so any thread may read it."""
        self._saved = self.ranges

    def add(self, losses: Iterable[LostJobs]) -> bool:
        """Remember confirmed losses; return whether any was new."""
        joined: list[LostJobs] = []
        for each in sorted(self.ranges.union(x._replace(evicted=False) for x in losses)):
            if joined and joined[-1].lane == each.lane and each.first <= joined[-1].last + 1:
                joined[-1] = self._joined(joined[-1], each)
            else:
                joined.append(each)
        joined.sort(key=attrgetter("newest_ms"))
        return self._set(frozenset(joined[-TOLD_MAX:]))

    def _joined(self, lower: LostJobs, upper: LostJobs) -> LostJobs:
        """Join two ranges that touch, or keep the newer if it may have reused the sequences."""
        if self._is_outdated(upper, lower.newest_ms):
            return lower
        if upper.first <= lower.last and self._is_outdated(lower, upper.newest_ms):
            return upper
        newest_ms = max(lower.newest_ms, upper.newest_ms)
        return lower._replace(last=max(lower.last, upper.last), newest_ms=newest_ms)

    def _is_outdated(self, told: LostJobs, newest_ms: int) -> bool:
        return newest_ms - told.newest_ms >= self._apart_ms

    def forget(self, losses: Iterable[LostJobs]) -> bool:
        """Forget ranges whose sequences are in use again; return whether there were any."""
        return self._set(self.ranges.difference(losses))

    def _set(self, ranges: frozenset[LostJobs]) -> bool:
        if has_changed := ranges != self.ranges:
            self.ranges = ranges
        return has_changed

    def to_save(self, *, whole: bool) -> list[LostJobs] | None:
        """Return the ranges, or None if the file has them; a ``whole`` file begins without any."""
        saved = frozenset() if whole else self._saved
        self._saved = self.ranges
        return None if saved == self.ranges else sorted(self.ranges)

    def news_in(self, gaps: Iterable[Gap]) -> list[Gap]:
        """Return the parts of some gaps that no worker has confirmed."""
        told: dict[NamespaceId, list[LostJobs]] = {}
        for each in self.ranges:
            told.setdefault(each.lane, []).append(each)
        news = []
        for gap in gaps:
            whole = [(gap.first, gap.last)]
            of_lane = told.get(gap.namespace_id, []) if gap.expired else []
            current = (x for x in of_lane if not self._is_outdated(x, gap.newest_ms or 0))
            rest = minus(whole, union((x.first, x.last) for x in current))
            news += (
                [gap] if list(rest) == whole else [replace(gap, first=x, last=y) for x, y in rest]
            )
        return news
