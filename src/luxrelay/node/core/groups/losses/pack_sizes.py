"""`PackSizes`: how many records a group loses with a pack, which the store then no longer shows.

Beyond `SIZES_MAX` packs, only the sum of each range of sequences is kept. That is exact for a range
that is lost whole; a part of it counts in proportion.
"""

import threading
from collections.abc import Mapping, Sequence
from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.bus.seq_ranges import inside, minus, union
from luxrelay.node.core.groups.lanes.lane_table import GroupLaneTable
from luxrelay.node.core.groups.values import LostJobs, PackSum

SIZES_MAX: Final = 8192
"""Packs of a group that each have a number, apart from those whose loss is being reported."""
SUMS_MAX: Final = 32
"""Ranges of one lane; beyond that, the shortest neighbours are joined."""

Sizes = Mapping[NamespaceId, Mapping[int, int]]
Sums = Mapping[NamespaceId, Sequence[PackSum]]


class PackSizes:
    """Remembers how many records of each pack one group has not finished; no I/O."""

    def __init__(self, lanes: GroupLaneTable) -> None:
        self._lanes = lanes
        self._sizes: dict[NamespaceId, dict[int, int]] = {}
        self._sums: dict[NamespaceId, Sequence[PackSum]] = {}
        self._count = 0
        """An upper bound of the number of entries in ``_sizes``."""
        self._unsaved: dict[NamespaceId, dict[int, int]] = {}
        self._unsaved_sums: dict[NamespaceId, Sequence[PackSum]] = {}
        self._noting = threading.Lock()

    def note(self, name: NamespaceId, sizes: Mapping[int, int]) -> None:
        """Learn how many records are unfinished, by sequence; any thread may call it."""
        if not sizes:
            return
        known = self._sizes.get(name, {})
        new = sorted((seq, size) for seq, size in sizes.items() if known.get(seq) != size)
        with self._noting:
            sums = self._sums.get(name, ())
            summed_to = sums[-1].last if sums else 0
            self._set(name, {seq: size for seq, size in new if seq in known})
            new = [(seq, size) for seq, size in new if seq not in known and seq > summed_to]
            # A lane goes on with sums while it has any, or a joined range would span single packs.
            room = 0 if sums else max(0, SIZES_MAX - self._count)
            self._set(name, dict(new[:room]))
            if rest := new[room:]:
                added = PackSum(rest[0][0], rest[-1][0], sum(size - 1 for _, size in rest))
                self._sums[name] = self._unsaved_sums[name] = _limited([*sums, added])

    def note_lost(self, name: NamespaceId, sizes: Mapping[int, int]) -> None:
        """Do as `note` does for packs that the group has begun, which no sum describes."""
        with self._noting:
            self._set(name, sizes)

    def _set(self, name: NamespaceId, sizes: Mapping[int, int]) -> None:
        known = self._sizes.get(name, {})
        if new := {seq: size for seq, size in sizes.items() if known.get(seq) != size}:
            self._count += sum(seq not in known for seq in new)
            self._sizes.setdefault(name, {}).update(new)
            self._unsaved.setdefault(name, {}).update(new)

    def restore(self, sizes: Sizes, sums: Sums) -> None:
        """Take the result of `to_save`."""
        with self._noting:
            for name, own in sizes.items():
                self._set(name, own)
            self._sums.update(sums)
            self._unsaved_sums.update(sums)

    def to_save(self, *, whole: bool) -> tuple[Sizes, Sums]:
        """Return all numbers and sums, or those that have changed since the last call."""
        with self._noting:
            unsaved = self._unsaved, self._unsaved_sums
            self._unsaved, self._unsaved_sums = {}, {}
            if not whole:
                return unsaved
            return {x: y.copy() for x, y in self._sizes.items() if y}, self._sums.copy()

    def of(self, name: NamespaceId, seq: int) -> int:
        """Return the unfinished records of a pack; 0 if their number is not known exactly."""
        return self._sizes.get(name, {}).get(seq, 0)

    def take(self, loss: LostJobs) -> int:
        """Return the number of jobs in a loss; a pack that was never noted counts as one."""
        sizes, lost = self._sizes.get(loss.lane, {}), range(loss.first, loss.last + 1)
        sums = self._sums.get(loss.lane, ())
        count = loss.last - loss.first + 1
        seqs = lost if count < len(sizes) else [seq for seq in list(sizes) if seq in lost]
        count += _share(sums, loss.first, loss.last)
        for seq in seqs:
            if (size := sizes.pop(seq, None)) is not None:
                count += size - 1 - _share(sums, seq, seq)
        return count

    def forget_settled(self) -> None:
        """Forget the packs that are finished, or whose loss was reported."""
        with self._noting:
            for name in self._sizes.keys() | self._sums.keys():
                self._forget_settled(name)
            self._count = sum(map(len, self._sizes.values()))

    def _forget_settled(self, name: NamespaceId) -> None:
        sizes, sums = self._sizes.get(name, {}), self._sums.get(name, ())
        if (lane := self._lanes.get(name)) is None:
            sizes.clear()
            kept = []
        else:
            unreported = union((each.first, each.last) for each in lane.unreported)
            settled = minus(union(lane.finished(), lane.progress.lost), unreported)
            top = settled[-1][1] if settled else 0
            for seq in [seq for seq in sizes if seq <= top and inside(settled, seq)]:
                del sizes[seq]
            kept = [each for each in sums if minus([(each.first, each.last)], settled)]
        if len(kept) < len(sums):
            self._sums[name] = self._unsaved_sums[name] = kept
        if not kept:
            self._sums.pop(name, None)
        if not sizes:
            self._sizes.pop(name, None)


def _limited(sums: list[PackSum]) -> list[PackSum]:
    if len(sums) > SUMS_MAX:
        at = min(range(len(sums) - 1), key=lambda x: sums[x + 1].last - sums[x].first)
        lower, upper = sums[at : at + 2]
        sums[at : at + 2] = [PackSum(lower.first, upper.last, lower.further + upper.further)]
    return sums


def _share(sums: Sequence[PackSum], first: int, last: int) -> int:
    """Return the further records of some sequences; the shares of a range add up to its sum."""
    return sum(_up_to(each, last) - _up_to(each, first - 1) for each in sums)


def _up_to(summed: PackSum, seq: int) -> int:
    length = summed.last - summed.first + 1
    return summed.further * min(max(0, seq - summed.first + 1), length) // length
