"""`GroupLaneTable`: the lanes of which a group keeps a state, and when it drops one; without I/O.

A lane has an entry from its first stored message on, read or not, so that its loss is noticed. The
entry is *idle* once the store has no message of the lane and each sequence is finished or reported.
An idle entry goes when the topic's horizon passes its newest message, or earlier if too many are
idle. The table therefore follows the store, and needs no limit of its own on lanes with messages.

Two timestamps stand for all dropped entries (`Forgotten`), beside the empty heads that the store
keeps on disk. What was deleted of a lane without an entry is no loss if it is dated up to the
first; if it is also dated after the second, the group has finished it, and can tell a peer so.
Neither makes this relay skip a stored message.

Does no I/O.
"""

from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import replace
from heapq import nsmallest
from typing import NamedTuple

from luxrelay.bus import NamespaceId
from luxrelay.bus.answers import Gap
from luxrelay.bus.seq_ranges import minus, union
from luxrelay.node.core.groups.lanes.lane import GroupLaneState
from luxrelay.node.core.groups.lanes.progress import LaneProgress
from luxrelay.node.core.groups.values import Deleted, Forgotten, LaneExtent, SavedLane
from luxrelay.node.store import NamespaceHead


class HeadsSurvey(NamedTuple):
    """A topic's heads, sorted by the action that each needs."""

    news: Sequence[NamespaceHead]
    """The heads to pass to `GroupLaneTable.expire`."""
    idle: Sequence[NamespaceHead]
    """The heads to pass to `GroupLaneTable.drop`."""
    contested: Sequence[NamespaceId]
    """The lanes to pass to `GroupLaneTable.forget_contested`."""


class GroupLaneTable(dict[NamespaceId, GroupLaneState]):
    """The entries of one group; only the task that reads the store adds and removes them."""

    def __init__(
        self, lanes: Mapping[NamespaceId, SavedLane], forgotten: Forgotten, now: float
    ) -> None:
        super().__init__(
            (name, GroupLaneState.load(name, each, now)) for name, each in lanes.items()
        )
        self.forgotten = forgotten
        self.changed: set[NamespaceId] = set()
        """The lanes whose state is to be saved."""
        self.extended: set[NamespaceId] = set()
        """Lanes that have only grown. Their save can wait: the store's heads show the same."""

    def entry(self, name: NamespaceId) -> GroupLaneState:
        """Return the entry of a lane, which is created if need be."""
        if (lane := self.get(name)) is None:
            lane = self[name] = GroupLaneState(LaneProgress(name, extent=LaneExtent(first=0)))
        return lane

    def extend(self, name: NamespaceId, first: int, last: int, newest_ms: int) -> None:
        """Learn of stored sequences."""
        progress = self.entry(name).progress
        before = progress.extent
        progress.extend(first, last, newest_ms)
        if progress.extent != before:
            # After a long stop the store may no longer list a new lane, or know where it went on.
            (self.extended if progress.extent.first == before.first else self.changed).add(name)

    def adopt(self, head: NamespaceHead) -> GroupLaneState:
        """Return the entry of a lane, which is created from its head if need be.

        A head extends no entry, or the notices of a lane that began again would not look newer.
        """
        if (name := head.namespace_id) not in self:
            is_loss = head.floor and not self._is_accounted(head)
            self.extend(name, 1 if is_loss else head.earliest_seq, head.latest_seq, head.newest_ms)
        self.excuse(head)
        return self[name]

    def excuse(self, head: NamespaceHead) -> None:
        """Count no loss for what a lane had lost or finished when it was dropped."""
        progress = self[head.namespace_id].progress
        if self._is_accounted(head) and not 0 < progress.extent.first <= head.floor:
            progress.hear([(1, head.floor)])

    def _is_accounted(self, head: NamespaceHead) -> bool:
        """Return whether a lane's deleted messages are those of an entry that was dropped."""
        return head.floor > 0 and 0 < head.floor_ms <= self.forgotten.newest_ms

    def survey(
        self,
        listed: Iterable[NamespaceHead],
        unlisted: Iterable[NamespaceHead],
        kept: Container[NamespaceId],
        horizon_ms: int,
        idle_max: int,
    ) -> HeadsSurvey:
        """Sort out the few heads that need the loop; changes nothing, so a thread may call it.

        Args:
            listed: The topic's heads in the store.
            unlisted: The heads of the other entries.
            kept: Lanes that have displaced messages.
            horizon_ms: The topic's horizon.
            idle_max: How many idle entries may stay.

        """
        contested = [name for name, lane in self.items() if lane.contested]
        news, idle = list[NamespaceHead](), list[tuple[bool, int, NamespaceHead]]()
        for is_listed, heads in ((True, listed), (False, unlisted)):
            for head in heads:
                if (lane := self.get(name := head.namespace_id)) is None:
                    news += [head] * (head.messages > 0 or not self._is_accounted(head))
                    continue
                progress = lane.progress
                newest_ms = max(progress.newest_ms, head.newest_ms, head.floor_ms)
                past = (newest_ms > 0 or not is_listed) and newest_ms <= horizon_ms
                floor = gone_up_to(head)
                if past and not head.messages:  # the store may have forgotten the lane by now
                    floor = max(floor, head.latest_seq, progress.last)
                if _owes(progress, floor):
                    news.append(head if floor == head.floor else replace(head, floor=floor))
                # A listed head without a date would be taken for new at the next survey.
                elif self._is_idle(head) and name not in kept and (head.floor_ms or not is_listed):
                    idle.append((_has_lost(progress), newest_ms, head))
        gone = [head for _, newest_ms, head in idle if newest_ms <= horizon_ms]
        # An entry with a loss goes last, since it ends what the group can say of all older lanes.
        rest = [each for each in idle if each[1] > horizon_ms]
        excess = nsmallest(max(0, len(rest) - idle_max), rest, key=lambda each: each[:2])
        return HeadsSurvey(news, [*gone, *(head for _, _, head in excess)], contested)

    def _is_idle(self, head: NamespaceHead) -> bool:
        lane = self[name := head.namespace_id]
        progress = lane.progress
        if head.messages or lane.jobs or lane.on_disk.rows or progress.unread or progress.missing:
            return False
        # Its last state must be in the file, which keeps the lane until the next snapshot.
        return progress.position >= progress.last and not (name in self.changed or lane.unreported)

    def expire(self, head: NamespaceHead) -> list[Gap]:
        """Give up what a lane has lost; return the gaps."""
        lane = self.adopt(head)
        if not _owes(lane.progress, floor := gone_up_to(head)):
            return []
        gaps = lane.progress.expire(replace(head, floor=floor))
        lane.forget_read()
        self.changed.add(head.namespace_id)
        return gaps

    def would_lose(self, head: NamespaceHead) -> bool:
        """Return whether `expire` may have gaps."""
        progress = self.adopt(head).progress
        return bool(minus(progress.owed(gone_up_to(head)), progress.elsewhere))

    def drop(self, heads: Iterable[NamespaceHead]) -> list[NamespaceId]:
        """Drop the entries that are still idle; return their names."""
        dropped = [head for head in heads if self._is_idle(head)]
        newest_ms, lost_ms = self.forgotten
        for head in dropped:
            self.extended.discard(head.namespace_id)
            progress = self.pop(head.namespace_id).progress
            newest_ms = max(newest_ms, head.floor_ms)
            lost_ms = max(lost_ms, head.floor_ms) if _has_lost(progress) else lost_ms
        self.forgotten = Forgotten(newest_ms, lost_ms)
        return [head.namespace_id for head in dropped]

    def forget_contested(self, names: Iterable[NamespaceId], before: float) -> None:
        """Forget the contested contents that no comparison will take for new any more."""
        for name in names:
            lane = self[name]
            lane.contested = {x: at for x, at in lane.contested.items() if at >= before}
            self.extended.add(name)

    def deleted(self, head: NamespaceHead, *, releases: bool) -> Deleted | None:
        """Return the beginning of a lane that was finished and has left the store, if any.

        Args:
            head: The lane's head.
            releases: The topic is a queue for this group, so it evicts only what was finished.

        """
        last, certain = gone_up_to(head), True
        if (lane := self.get(head.namespace_id)) is not None:
            done = union(lane.finished(), lane.progress.elsewhere)
            last = min(last, done[0][1]) if done and done[0][0] == 1 else 0
        elif self._is_accounted(head) and head.floor_ms > self.forgotten.lost_ms:
            certain = releases and head.evicted_seq >= last
        else:
            last = 0
        if last and certain and last == head.latest_seq:
            return Deleted(last, head.latest_header_hash, self.forgotten.lost_ms)
        return Deleted(last) if last else None


def gone_up_to(head: NamespaceHead) -> int:
    """Return the sequence up to which a lane has left the store; rows may be below its floor."""
    return min(head.floor, head.earliest_seq - 1) if head.messages else head.floor


def _owes(progress: LaneProgress, last: int) -> bool:
    lowest = [ranges[0][0] for ranges in (progress.unread, progress.missing) if ranges]
    return min(lowest, default=progress.position + 1) <= last


def _has_lost(progress: LaneProgress) -> bool:
    return bool(progress.lost and minus(progress.lost, progress.elsewhere))
