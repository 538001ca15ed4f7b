"""`ToldLosses`: the lost jobs that a worker has confirmed, at this relay or at a peer; no I/O.

Every relay of a cluster finds a loss by itself, each at its own time and in its own ranges. So the
confirmations travel, and a relay that takes a group over leaves out what they cover.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from operator import attrgetter
from typing import Final

from luxrelay._relay.core.groups.values import LostJobs
from luxrelay.bus import NamespaceId
from luxrelay.bus.answers import Gap
from luxrelay.bus.seq_ranges import minus, union

TOLD_MAX: Final = 1024
"""Ranges that are remembered; a worker may be told of older ones again."""


class ToldLosses:
    """Of one group."""

    def __init__(self) -> None:
        self.ranges: frozenset[LostJobs] = frozenset()
        """Replaced at each change, so any thread may read it."""
        self._saved = self.ranges

    def add(self, losses: Iterable[LostJobs]) -> bool:
        """Remember confirmed losses; return whether any was new."""
        joined: list[LostJobs] = []
        for each in sorted(self.ranges.union(x._replace(evicted=False) for x in losses)):
            if joined and joined[-1].lane == each.lane and each.first <= joined[-1].last + 1:
                lane, first, last, newest_ms, _ = joined.pop()
                last, newest_ms = max(last, each.last), max(newest_ms, each.newest_ms)
                joined.append(LostJobs(lane, first, last, newest_ms))
            else:
                joined.append(each)
        joined.sort(key=attrgetter("newest_ms"))
        return self._set(frozenset(joined[-TOLD_MAX:]))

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
        told: dict[NamespaceId, list[tuple[int, int]]] = {}
        for each in self.ranges:
            told.setdefault(each.lane, []).append((each.first, each.last))
        news = []
        for gap in gaps:
            whole = [(gap.first, gap.last)]
            rest = minus(whole, union(told.get(gap.namespace_id, ()))) if gap.expired else whole
            news += [gap] if rest == whole else [replace(gap, first=x, last=y) for x, y in rest]
        return news
