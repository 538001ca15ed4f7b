"""`KnownIds`: the ids that a read has delivered lately, and which new records repeat one. Pure.

As in a group, two records are copies if they have one id and their timestamps are less than a
window apart. A record is never a copy of itself, so one that is judged twice is not lost.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from luxrelay.bus.seq_ranges import minus, union, within
from luxrelay.spark.rows.schema import MAX_I64

DIGEST_BYTES: Final = 16
_SLACK_MS: Final = 300_000
"""Ids are kept this much longer than a batch needs them, since the next may have older rows."""


class Ids(NamedTuple):
    """Records with an id, as columns."""

    digests: NDArray[np.bytes_]
    """A digest for each record, which covers its id, its topic and possibly its sender."""
    times_ms: NDArray[np.int64]
    marks: NDArray[np.uint64]
    """The start of the content id."""

    @classmethod
    def joined(cls, parts: Sequence[Ids]) -> Ids:
        """Return the records of one or more parts, in their order."""
        return cls(*map(np.concatenate, zip(*parts, strict=True)))

    @property
    def size(self) -> int:
        """The number of records."""
        return len(self.digests)

    def at(self, places: NDArray[np.intp] | NDArray[np.bool_]) -> Ids:
        """Return the ids that an array of indexes or a mask selects."""
        return Ids(self.digests[places], self.times_ms[places], self.marks[places])


class KnownIds:
    """A few arrays that are sorted by digest, each under half the size of the one before it."""

    def __init__(self, window_ms: int) -> None:
        self._window_ms = window_ms
        self._runs: list[Ids] = []
        self._periods: list[tuple[int, int]] = []
        self._forgotten_ms = 0

    def __len__(self) -> int:
        return sum(run.size for run in self._runs)

    def unknown_periods(self, new: Ids) -> list[tuple[int, int]]:
        """Return the periods whose earlier records `repeats` needs first, with both ends."""
        times_ms = np.unique(new.times_ms)
        apart = np.flatnonzero(np.diff(times_ms) > 2 * self._window_ms)
        firsts_ms = np.maximum(times_ms[np.append(0, apart + 1)] - self._window_ms, 0)
        lasts_ms = times_ms[np.append(apart, -1)] + self._window_ms
        return minus(zip(firsts_ms.tolist(), lasts_ms.tolist(), strict=True), self._periods)

    def add_earlier(self, earlier: Ids, first_ms: int, last_ms: int) -> None:
        """Remember the records of a period that were delivered for certain.

        ``earlier`` also has those of the window before it. Whether a record that follows a copy was
        delivered depends on all copies before that, and in doubt a repeat passes.
        """
        earlier = earlier.at(np.lexsort((earlier.times_ms, earlier.digests)))
        is_kept = (earlier.times_ms >= first_ms) & (earlier.times_ms <= last_ms)
        is_new_id = earlier.digests[1:] != earlier.digests[:-1]
        is_kept[1:] &= is_new_id | (np.diff(earlier.times_ms) >= self._window_ms)
        self._add(earlier.at(is_kept))

    def _add(self, delivered: Ids) -> None:
        runs = [delivered]
        while self._runs and self._runs[-1].size <= 2 * sum(each.size for each in runs):
            runs.insert(0, self._runs.pop())
        merged = Ids.joined(runs)
        self._runs.append(merged.at(np.argsort(merged.digests, kind="stable")))

    def cover(self, first_ms: int, last_ms: int) -> None:
        """Record that `add_earlier` has had all of a period."""
        self._periods = union(self._periods, [(first_ms, last_ms)])

    def repeats(self, new: Ids) -> NDArray[np.bool_]:
        """Return which of one or more records are repeats, and remember the others."""
        order = np.lexsort((new.times_ms, new.digests))
        ordered = new.at(order)
        is_repeat = self._are_known(ordered)
        kept = -1
        is_shared = ordered.digests[1:] == ordered.digests[:-1]
        shared = np.append(is_shared, values=False) | np.append(arr=False, values=is_shared)
        for place in np.flatnonzero(shared & ~is_repeat).tolist():
            is_repeat[place] = (
                kept >= 0
                and ordered.digests[kept] == ordered.digests[place]
                and ordered.times_ms[place] - ordered.times_ms[kept] < self._window_ms
            )
            kept = kept if is_repeat[place] else place
        self._add(ordered.at(~is_repeat))
        self._forget(int(new.times_ms.min()) - self._window_ms - _SLACK_MS)
        found = np.empty(new.size, np.bool_)
        found[order] = is_repeat
        return found

    def _are_known(self, new: Ids) -> NDArray[np.bool_]:
        found = np.zeros(new.size, np.bool_)
        for run in self._runs:
            rows = np.arange(new.size)
            places = np.searchsorted(run.digests, new.digests)
            ends = np.searchsorted(run.digests, new.digests, side="right")
            while (is_open := (places < ends) & ~found[rows]).any():
                rows, places, ends = rows[is_open], places[is_open], ends[is_open]
                is_near = abs(run.times_ms[places] - new.times_ms[rows]) < self._window_ms
                found[rows] = is_near & (run.marks[places] != new.marks[rows])
                places += 1
        return found

    def _forget(self, before_ms: int) -> None:
        # Not at every batch, since this copies all ids.
        if abs(before_ms - self._forgotten_ms) > _SLACK_MS:
            self._forgotten_ms = before_ms
            self._periods = within(self._periods, before_ms, MAX_I64)
            self._runs = [run.at(run.times_ms >= before_ms) for run in self._runs]
