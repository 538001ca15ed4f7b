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
from luxrelay.bus._seals.seal import EMPTY_DIGEST, SealedRun, chained
from luxrelay.bus.header import message_id
from luxrelay.bus.seq_ranges import SeqRanges


class ErasedTopics:
    """The topics that are erased by their id, or by an order up to a time."""

    def __init__(self, folder: ArchiveFolder) -> None:
        self._orders = orders = erasures(folder).until_ms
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
        self._alone = {chained(EMPTY_DIGEST, x) for x in self._orders[OrderScope.MESSAGE]}
        """The digests of the runs that consist of one message which an order names."""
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
        if run.digest in self._alone or any(
            self._orders[x].get(y, -1) >= run.newest_ms for x, y in targets.items()
        ):
            return [(run.first, run.last)]
        passed = self._passed.get(run.lane, [])
        start = bisect_left(passed, run.first, key=itemgetter(1))
        near = passed[start : bisect_right(passed, run.last, key=itemgetter(0))]
        deleted = seq_ranges.union(near, self._by_slot(run), [(0, self._floors.get(run.lane, 0))])
        return seq_ranges.within(deleted, run.first, run.last)

    def _by_slot(self, run: SealedRun) -> SeqRanges:
        """Return the sequences of a run whose slots are erased up to its end."""
        orders, lane = self._orders[OrderScope.MESSAGE], NamespaceId(run.lane)
        seqs = range(run.first, run.last + 1) if orders else ()
        return seq_ranges.of_seqs(
            seq for seq in seqs if orders.get(message_id(lane, seq), -1) >= run.newest_ms
        )
