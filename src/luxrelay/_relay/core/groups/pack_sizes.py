"""`PackSizes`: how many records a group loses with a pack, which the store then no longer shows."""

from __future__ import annotations

import threading
from collections.abc import Mapping

from luxrelay._relay.core.groups.lane_table import GroupLaneTable
from luxrelay._relay.core.groups.values import LostJobs
from luxrelay.bus import NamespaceId
from luxrelay.bus.seq_ranges import inside, minus, union


class PackSizes:
    """Has a number for at most each unfinished pack; no I/O."""

    def __init__(self, lanes: GroupLaneTable) -> None:
        self._lanes = lanes
        self._sizes: dict[NamespaceId, dict[int, int]] = {}
        self._unsaved: dict[NamespaceId, dict[int, int]] = {}
        self._noting = threading.Lock()

    def note(self, name: NamespaceId, sizes: Mapping[int, int]) -> None:
        """Learn how many records are unfinished, by sequence; any thread may call it."""
        if not sizes:
            return
        known = self._sizes.get(name, {})
        if new := {seq: size for seq, size in sizes.items() if known.get(seq) != size}:
            with self._noting:
                self._sizes.setdefault(name, {}).update(new)
                self._unsaved.setdefault(name, {}).update(new)

    def to_save(self, *, whole: bool) -> dict[NamespaceId, dict[int, int]]:
        """Return all numbers, or those that were noted since the last call."""
        with self._noting:
            unsaved, self._unsaved = self._unsaved, {}
            return {x: y.copy() for x, y in self._sizes.items() if y} if whole else unsaved

    def take(self, loss: LostJobs) -> int:
        """Return the number of jobs in a loss; a pack that was never noted counts as one."""
        sizes, lost = self._sizes.get(loss.lane, {}), range(loss.first, loss.last + 1)
        count = loss.last - loss.first + 1
        seqs = lost if count < len(sizes) else [seq for seq in list(sizes) if seq in lost]
        return count + sum(sizes.pop(seq, 1) - 1 for seq in seqs)

    def forget_settled(self) -> None:
        """Forget the packs that are finished, or whose loss was reported."""
        for name, sizes in list(self._sizes.items()):
            if (lane := self._lanes.get(name)) is None or not sizes:
                with self._noting:
                    del self._sizes[name]
                continue
            unreported = union((each.first, each.last) for each in lane.unreported)
            settled = minus(union(lane.finished(), lane.progress.lost), unreported)
            top = settled[-1][1] if settled else 0
            for seq in [seq for seq in list(sizes) if seq <= top and inside(settled, seq)]:
                del sizes[seq]
