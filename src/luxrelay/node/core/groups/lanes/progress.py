"""`LaneProgress`: which sequences of one lane a group has read, and which it still has to.

Does no I/O.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from operator import itemgetter
from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.bus.answers import Gap
from luxrelay.bus.constants import MAX_U64
from luxrelay.bus.seq_ranges import SeqRanges, minus, of_seqs, union, within
from luxrelay.node.core.groups.values import Checkpoint, GroupPage, GroupRead, Known, LaneExtent
from luxrelay.node.store import NamespaceHead, StoredMessage
from luxrelay.node.store.ranges import spans

RANGES_MAX: Final = 256
"""The most ranges in each of a lane's lists."""
UNREAD_MAX: Final = 32_768
"""The most ranges in a lane's list of unread ones. Joining them would repeat jobs, so a group moves
them to disk long before, and only has to get through one step, or a failure of the disk."""


@dataclass(slots=True)
class LaneProgress:
    """Tracks which sequences of one lane a group has read, and which it has yet to read.

    Each sequence up to the position was read, has expired, or is in one of two lists.
    """

    namespace_id: NamespaceId
    checkpoint: Checkpoint = field(default_factory=Checkpoint)
    unread: SeqRanges = ()
    """These sequences are read again before anything above the position."""
    missing: SeqRanges = ()
    """Reported as missing. They are read again when a message arrives in them."""
    lost: SeqRanges = ()
    """Deleted before they were handled."""
    elsewhere: SeqRanges = ()
    """Finished by the word of peers, or before the group dropped the lane."""
    extent: LaneExtent = field(default_factory=LaneExtent)

    @property
    def position(self) -> int:
        """The highest sequence that was read or reported."""
        return self.checkpoint.seq

    @property
    def newest_ms(self) -> int:
        """The lane's newest timestamp, as far as the group knows; 0 if it knows none."""
        return max(self.extent.newest_ms, self.checkpoint.newest_ms)

    @property
    def last(self) -> int:
        """The highest sequence that the store is known to have had."""
        return max(self.position, self.extent.last)

    def known(self) -> Known:
        """Return what a comparison with the store needs."""
        top = max(self.last, self.elsewhere[-1][1] if self.elsewhere else 0)
        return Known(self.checkpoint, top, self.newest_ms)

    def extend(self, first: int, last: int, newest_ms: int) -> None:
        """Learn of stored sequences, or with 0 for both only of a timestamp."""
        lowest, highest, before_ms = self.extent
        first = min(first, lowest) if first and lowest else first or lowest
        self.extent = LaneExtent(first, max(last, highest), max(newest_ms, before_ms))

    def owed(self, last: int) -> list[tuple[int, int]]:
        """Return what is still to be read up to a sequence."""
        return within(union(self.unread, self.missing, [(self.position + 1, MAX_U64)]), 1, last)

    def unfinished(self, read: Iterable[int]) -> list[tuple[int, int]]:
        """Return what is unfinished up to the position, given the sequences that are jobs."""
        return union(self.unread, self.missing, within(of_seqs(read), 1, self.position))

    def reopen(self, ranges: Iterable[tuple[int, int]]) -> None:
        """Mark sequences as unread; those above the position will be read anyway."""
        self.unread = _bounded(self.unread, within(ranges, 1, self.position), most=UNREAD_MAX)

    def rewind(self, checkpoint: Checkpoint) -> None:
        """Move back to an earlier checkpoint, so that everything above it is read again."""
        self.checkpoint = checkpoint
        self.unread = within(self.unread, 1, checkpoint.seq)
        self.missing = within(self.missing, 1, checkpoint.seq)
        self.lost = within(self.lost, 1, checkpoint.seq)
        self.extent = self.extent._replace(last=min(self.extent.last, checkpoint.seq))

    def begin_again(self, after: int, head: NamespaceHead) -> list[Gap]:
        """Forget the earlier messages above a sequence; return those that were never handled."""
        gone = minus(within(self.owed(self.last), after + 1, MAX_U64), self.elsewhere)
        first, newest_ms = self.extent.first, self.newest_ms
        self.elsewhere = within(self.elsewhere, 1, after)
        self.extent = LaneExtent(first if 0 < first <= after else 1, after, newest_ms)
        parts = within(gone, first or MAX_U64, MAX_U64)
        return [Gap(self.namespace_id, *x, "expired", None, head.parent, newest_ms) for x in parts]

    def skip(self, done: SeqRanges, checkpoint: Checkpoint) -> None:
        """Pass sequences without reading them; the others up to the checkpoint stay unread."""
        unread = self.unread
        if checkpoint.seq > self.position:
            unread = union(unread, [(self.position + 1, checkpoint.seq)])
            newest_ms = max(checkpoint.newest_ms, self.checkpoint.newest_ms)
            self.checkpoint = checkpoint._replace(newest_ms=newest_ms)
        self.unread = _bounded(minus(unread, done), most=UNREAD_MAX)
        self.missing = _bounded(minus(self.missing, done))

    def hear(self, finished: SeqRanges) -> None:
        """Remember what a peer has finished; beyond the limit the lowest ranges are forgotten."""
        self.elsewhere = union(self.elsewhere, finished)[-RANGES_MAX:]

    def expire(self, head: NamespaceHead) -> list[Gap]:
        """Give up what was not read and is at or below the floor."""
        gone = self.owed(head.floor)
        self.skip(gone, Checkpoint(head.floor))
        self.extend(0, 0, head.floor_ms)
        return self.lose(gone, head)

    def lose(self, gone: SeqRanges, head: NamespaceHead) -> list[Gap]:
        """Record sequences as deleted; return the gaps of those that were never finished."""
        gone = minus(gone, head.erased)  # an erased job counts as finished
        self.lost = _bounded(self.lost, gone)
        # A lane that the store had forgotten goes on with a hole, and the floor passes that hole
        # with the first message above it. Nothing shows that the hole was ever a job.
        lowest = self.extent.first if self.extent.first <= head.floor else 1
        losses = within(minus(gone, self.elsewhere), lowest, MAX_U64)
        return [gap for first, last in losses for gap in head.deleted(first - 1, last)]

    def next_read(self, from_ms: int, limit: int) -> GroupRead:
        """Return the read of the lowest sequences that are unread."""
        after, to = (
            (self.unread[0][0] - 1, self.unread[0][1]) if self.unread else (self.position, 0)
        )
        return GroupRead(from_ms, self.namespace_id, after, to, limit)

    def advance(
        self, read: GroupRead, page: GroupPage, waits: Callable[[StoredMessage], bool]
    ) -> tuple[list[StoredMessage], list[Gap]]:
        """Move past a page; return the messages that it has passed, and the new gaps among them.

        Args:
            read: The result of `next_read`.
            page: The store's answer.
            waits: Whether a message still waits for the missing ones before it.

        """
        taken, reached, floor = list[StoredMessage](), read.after, page.head.floor
        deleted, missing = list[tuple[int, int]](), list[tuple[int, int]]()

        runs = spans(page.released)

        def pass_gap(last: int, ranges: list[tuple[int, int]]) -> None:
            nonlocal reached
            if last > reached:
                ranges.append((reached + 1, last))
                reached = last

        for message in page.messages:
            if (seq := message.seq) > reached + 1:
                pass_gap(min(floor, seq - 1), deleted)
                if seq > _past_range(runs, reached) + 1 and not read.to and waits(message):
                    break
                pass_gap(seq - 1, missing)
            taken.append(message)
            reached = seq
        else:
            # Rows may remain below the floor, so it says nothing of a page that is yet to be read.
            if not (page.more and page.messages):
                pass_gap(min(floor, read.to or floor), deleted)
            if not page.more:
                pass_gap(read.to or _past_range(runs, reached), missing)
        absent, missing, told = missing, minus(missing, runs), self.missing
        self._reach(read.after + 1, reached, taken, missing)
        if not (deleted or absent):
            return taken, []
        passed_ms = (span.newest_ms for span in page.released if span.first <= reached)
        self.extend(0, 0, max([page.head.floor_ms, *passed_ms]))
        deleted = deleted if page.is_queue else union(deleted, minus(absent, missing))
        new = minus(missing, union(told, self.elsewhere))
        holes = [Gap(self.namespace_id, *each, "missing", None, page.head.parent) for each in new]
        return taken, [*self.lose(deleted, page.head), *holes]

    def _reach(self, first: int, last: int, taken: list[StoredMessage], missing: SeqRanges) -> None:
        if last < first:
            return
        if self.unread or self.missing or self.lost or missing:
            passed = [(first, last)]
            self.unread, self.lost = minus(self.unread, passed), minus(self.lost, passed)
            self.missing = _bounded(minus(self.missing, passed), missing)
        seq, content_id, newest_ms = self.checkpoint
        if last >= seq:
            at_end = bool(taken) and taken[-1].seq == last
            seq, content_id = last, taken[-1].header.content_id if at_end else b""
        newest_ms = max([newest_ms, *(each.header.timestamp for each in taken)])
        self.checkpoint = Checkpoint(seq, content_id, newest_ms)


def _past_range(runs: SeqRanges, seq: int) -> int:
    """Return the end of the range that has the next sequence, or else ``seq``."""
    at = bisect_right(runs, seq, key=itemgetter(1))
    return runs[at][1] if at < len(runs) and runs[at][0] <= seq + 1 else seq


def _bounded(*lists: Iterable[tuple[int, int]], most: int = 0) -> list[tuple[int, int]]:
    """Return `RANGES_MAX` ranges at most; joining the lowest repeats messages and loses none."""
    found, most = union(*lists), most or RANGES_MAX
    if len(found) > most:
        found[: 1 - most] = [(found[0][0], found[-most][1])]
    return found
