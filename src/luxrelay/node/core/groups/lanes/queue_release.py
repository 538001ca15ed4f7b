"""`QueueRelease`: how much of each lane one group lets its queue delete."""

from collections.abc import Callable, Iterable, Mapping
from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.bus.constants import MAX_U64
from luxrelay.bus.seq_ranges import SeqRanges, minus, of_seqs, union, within
from luxrelay.node.core.groups.lanes.lane_table import gone_up_to
from luxrelay.node.core.groups.values import SavedLane
from luxrelay.node.store import NamespaceHead
from luxrelay.node.store.queues import Releasable

ROWS_MAX: Final = 4096
"""Waiting jobs of a lane that one answer reads from disk, while the store's writer waits."""


class QueueRelease:
    """Works out which sequences of each lane a group lets its queue delete.

    It uses only the group's saved state, so that a crash cannot reopen a deleted job.

    Args:
        on_disk: `WaitingDriver.saved_seqs`.

    """

    def __init__(self, on_disk: Callable[[NamespaceId, int, int, int], list[int] | None]) -> None:
        self._on_disk = on_disk
        self._after: dict[NamespaceId, int] = {}
        """Maps each lane with more than `ROWS_MAX` rows to where the next answer goes on."""
        self._lanes: dict[NamespaceId, tuple[SavedLane, int]] = {}
        """Each lane's state, and the time up to which it includes all arrivals."""
        self.settled_ms = 0
        """No peer has what is missing below a message that came before this time."""
        self.partners_ms: int | None = None
        """No partner has what is missing below a message that came before this time; None if the
        topic crosses to none."""

    def saved(self, lanes: Mapping[NamespaceId, SavedLane], checked_ms: int) -> None:
        """Learn of durable states."""
        self._lanes.update((name, (lane, checked_ms)) for name, lane in lanes.items())

    def forget(self, names: Iterable[NamespaceId] | None = None) -> None:
        """Forget some lanes, or all."""
        for name in list(self._lanes) if names is None else names:
            self._lanes.pop(name, None)
            self._after.pop(name, None)

    def released(self, head: NamespaceHead) -> Releasable:
        """Return what may go of a lane; any thread."""
        if (found := self._lanes.get(head.namespace_id)) is None:
            return Releasable()
        lane, checked_ms = found
        (position, _, read_ms), (first, last, newest_ms) = lane.checkpoint, lane.extent
        goes_on = head.latest_seq > max(position, last) and head.latest_timestamp == head.newest_ms
        is_lane = head.parent != head.namespace_id
        if is_lane and head.newest_ms > max(read_ms, newest_ms) and not goes_on:
            return Releasable()  # it may have begun again
        finished = minus([(1, position)], lane.unfinished) if position else ()
        if lane.on_disk.rows:
            among = self._among_waiting(head.namespace_id, lane)
            # After a later save the table may have deleted rows that this state still needs.
            finished = union(finished, among if self._lanes.get(head.namespace_id) is found else ())
        free = Releasable(position, checked_ms, finished, lane.elsewhere, self.settled_ms)
        if (partners_ms := self.partners_ms) is not None:
            free = free._replace(has_partners=True)
        if not lane.unfinished:
            return free
        absent = within(lane.elsewhere, 1, head.earliest_seq - 1)
        unfinished = within(minus(lane.unfinished, absent), gone_up_to(head) + 1, MAX_U64)
        if unfinished and unfinished[0][0] < first <= head.earliest_seq and not head.floor:
            # The sender continues a lane that the store had forgotten, or its past is yet to come.
            unfinished = within(unfinished, first, MAX_U64)
            brought_ms = MAX_U64 if partners_ms is None else partners_ms
            free = free._replace(passable_ms=min(self.settled_ms, brought_ms))
        last = unfinished[0][0] - 1 if unfinished else position
        return free._replace(last=last)

    def _among_waiting(self, name: NamespaceId, lane: SavedLane) -> SeqRanges:
        """Return what is finished in the next part of the span of a lane's rows."""
        first = max(lane.on_disk.first, self._after.pop(name, 0) + 1)
        last = min(lane.on_disk.last, lane.checkpoint.seq)
        if first > last or (seqs := self._on_disk(name, first, last, ROWS_MAX)) is None:
            return ()
        if len(seqs) == ROWS_MAX:
            last = self._after[name] = seqs[-1]
        return minus([(first, last)], union(of_seqs(seqs), lane.in_memory))
