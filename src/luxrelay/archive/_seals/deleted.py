"""What an archive has deleted or left out on purpose, in the terms of seals."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import defaultdict
from operator import itemgetter

from luxrelay.archive._seals.schedule import TopicDay
from luxrelay.archive.tables.delta import erasures, retired
from luxrelay.archive.tables.folder import ArchiveFolder
from luxrelay.archive.tables.missing_reasons import passed_spans
from luxrelay.bus import NamespaceId, seq_ranges
from luxrelay.bus._erasure import OrderScope
from luxrelay.bus._seals.seal import SealedRun
from luxrelay.bus.header import message_id
from luxrelay.bus.seq_ranges import SeqRanges


class ErasedTopics:
    """The topics that are erased by their id, or by an order up to a time."""

    def __init__(self, folder: ArchiveFolder) -> None:
        self._erasures = erasures(folder)
        self._orders = orders = self._erasures.until_ms
        self.until_ms = {
            topic: max(
                orders[scope].get(topic, -1) for scope in (OrderScope.TOPIC, OrderScope.LANE)
            )
            for topic in (*orders[OrderScope.TOPIC], *orders[OrderScope.LANE])
        }

    def covers(self, subject: TopicDay) -> bool:
        """Return whether a topic is erased for a whole day."""
        return self.until_ms.get(subject.topic, -1) >= subject.period.until_ms - 1


class DeletedSequences(ErasedTopics):
    """The sequences that were erased, were deleted by `retain`, or are Ephemeral."""

    def __init__(self, folder: ArchiveFolder) -> None:
        super().__init__(folder)
        self._floors, self._passed = (
            retired(folder),
            defaultdict[bytes, list[tuple[int, int]]](list),
        )
        for lane, first, last in passed_spans(folder):
            self._passed[lane].append((first, last))

    def of(self, topic: bytes, run: SealedRun) -> SeqRanges:
        """Return those of a run. Orders count too, since relays may have erased it unread."""
        targets = {
            OrderScope.TOPIC: topic,
            OrderScope.LANE: run.lane,
            OrderScope.SENDER: run.sender,
        }
        if any(self._orders[x].get(y, -1) >= run.newest_ms for x, y in targets.items()):
            return [(run.first, run.last)]
        passed = self._passed.get(run.lane, [])
        start = bisect_left(passed, run.first, key=itemgetter(1))
        near = passed[start : bisect_right(passed, run.last, key=itemgetter(0))]
        deleted = seq_ranges.union(near, [(0, self._floors.get(run.lane, 0))])
        return seq_ranges.within(deleted, run.first, run.last)

    def named(self, lane: bytes, ranges: SeqRanges) -> SeqRanges:
        """Return the sequences among some for which an order names a message.

        One that relays have erased unread leaves no gap if another message has its sequence.
        """
        if not self._orders[OrderScope.MESSAGE]:
            return []
        seqs = (seq for first, last in ranges for seq in range(first, last + 1))
        names_slot, name = self._erasures.names_slot, NamespaceId(lane)
        return seq_ranges.of_seqs(seq for seq in seqs if names_slot(message_id(name, seq)))
