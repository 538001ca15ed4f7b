"""`LaneArrivals`: takes the notices of a group's new messages; no I/O.

A position alone proves nothing: a late message may fill a gap, a rival may win a slot, and a sender
may sign sequences again after a store has lost them. So every message that is stored at or below
the position reopens its slot, unless it is known. Where notices may have been missed, or one is
newer than all of its lane, the driver compares the checkpoints with the store.
"""

from collections.abc import Iterable, Sequence

from luxrelay.bus import NamespaceId
from luxrelay.bus.answers import Gap
from luxrelay.bus.constants import MAX_U64
from luxrelay.bus.seq_ranges import inside, minus, within
from luxrelay.node.core.groups.jobs.open_jobs import FINISHED_MAX, OpenJobs
from luxrelay.node.core.groups.lanes.lane_reader import GroupReader
from luxrelay.node.core.groups.losses.loss_reports import LossReports
from luxrelay.node.core.groups.values import (
    Arrival,
    LaneChange,
)
from luxrelay.node.core.groups.waiting.jobs import WaitingJobs


class LaneArrivals:
    """Updates one group's lanes when the store announces new messages."""

    def __init__(
        self, jobs: OpenJobs, waiting: WaitingJobs, reader: GroupReader, reports: LossReports
    ) -> None:
        self._jobs, self._lanes = jobs, jobs.lanes
        self._moved = waiting.lately_moved
        self._reader = reader
        self._reports, self._losses = reports, reports.losses
        self.doubted: dict[NamespaceId, list[Arrival]] = {}
        """The lanes that may have begun again, with the notices that wait for their comparison."""

    def note(self, name: NamespaceId, stored: Sequence[Arrival]) -> None:
        """Handle the notices of consecutive new messages of one lane."""
        _, top, newest_ms = self._lanes.entry(name).progress.known()
        reused = stored[0].seq <= top and any(
            x.timestamp > newest_ms for x in stored if x.seq <= top
        )
        if reused or name in self.doubted:
            self.doubted.setdefault(name, []).extend(stored)
        else:
            self._arrived(name, stored)

    def _arrived(self, name: NamespaceId, stored: Sequence[Arrival]) -> None:
        seqs, _, times = zip(*stored, strict=True)
        has_hole = min(seqs) > self._lanes.entry(name).progress.last + 1
        self._lanes.extend(name, min(seqs), max(seqs), max(times))
        from_ms = self._reader.before_hole(min(times)) if has_hole else min(times)
        self._reader.read_later(name, from_ms)
        if min(seqs) <= self._lanes[name].progress.position:
            self._reopen_for(name, stored)

    def _reopen_for(self, name: NamespaceId, stored: Iterable[Arrival]) -> None:
        """Have the new messages at or below a lane's position read, and not their slots' others."""
        lane = self._lanes[name]
        progress = lane.progress
        passed = (x for x in stored if x.seq <= progress.position)
        below = [
            x for x in passed if self._jobs.is_new(x.content_id) and x.content_id not in self._moved
        ]
        for seq, content_id, _ in below:
            was_read = not (inside(progress.unread, seq) or inside(progress.missing, seq))
            if seq in lane.only or (was_read and len(lane.only) < FINISHED_MAX):
                lane.only.setdefault(seq, set()).add(content_id)
            if was_read:  # what a peer has finished in this slot was another message
                progress.elsewhere = minus(progress.elsewhere, [(seq, seq)])
        if below:
            progress.reopen((x.seq, x.seq) for x in below)
            self._lanes.changed.add(name)

    def compared(self, differences: Iterable[LaneChange]) -> list[Gap]:
        """Reopen whatever may have been stored without a notice; return the gaps that it finds."""
        gaps = []
        for head, rewound, reused_after, arrived in differences:
            lane = self._lanes[name := head.namespace_id]
            progress = lane.progress
            if reused_after is not None:
                gaps += progress.begin_again(reused_after, head)
            if rewound is not None:
                progress.rewind(rewound)
                lane.forget_read()
            if rewound is not None or reused_after is not None:
                self._lanes.changed.add(name)
                self._reader.read_later(name)
            if head.messages or rewound is not None:
                self._lanes.extend(name, head.earliest_seq, head.latest_seq, head.newest_ms)
            if arrived := [*arrived, *self.doubted.pop(name, ())]:
                self._arrived(name, arrived)
            if filled := within(progress.missing, head.earliest_seq or MAX_U64, MAX_U64):
                progress.reopen(filled)
                lane.only = {seq: ids for seq, ids in lane.only.items() if not inside(filled, seq)}
                self._lanes.changed.add(name)
                self._reader.read_later(name)
        # Their sequences are in use again, so no peer's word could be about them.
        return self._reports.report_losses(list(map(self._losses.of, gaps)))
