"""What an archive has deleted or left out on purpose, in the terms of seals."""

from collections import defaultdict
from functools import lru_cache, partial
from typing import Final

import pyarrow.compute as pc

from luxrelay.archive.rows.finished_rows import runs_of
from luxrelay.archive.rows.schema import MESSAGES
from luxrelay.archive.seals.ordered import OrderedErasures
from luxrelay.archive.seals.schedule import TopicDay
from luxrelay.archive.seals.table import SealTable, date_of, seals_of
from luxrelay.archive.tables.account import restarts_of
from luxrelay.archive.tables.delta import (
    erasure_orders,
    erasures,
    lasting_orders,
    retired,
    table_batches,
)
from luxrelay.archive.tables.folder import ArchiveFolder
from luxrelay.archive.tables.missing_reasons import passed_by_time, passed_rows
from luxrelay.bus import seq_ranges
from luxrelay.bus.constants import MAX_U64
from luxrelay.bus.erasure.orders import OrderScope
from luxrelay.bus.seals.seal import SealedRun
from luxrelay.bus.seals.unaccounted import UnsureErasures
from luxrelay.bus.seq_ranges import SeqRanges
from luxrelay.spark.rows.schema import MS_PER_DAY

_READS_KEPT: Final = 8
"""Results of reading a day's seals or messages, which most runs of a day share."""
_INCOMPLETE: Final = (
    "an erasure has no date or no sequence in the archive, as under 0.7.0, and a sender has used "
    "a sequence twice. Give `archive erase` the relays' orders again, or prove the times around it"
)


class ErasedTopics:
    """The topics that are erased by their id, or by an order up to a time."""

    def __init__(self, folder: ArchiveFolder) -> None:
        orders = erasures(folder).until_ms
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
        sealed = lru_cache(_READS_KEPT)(partial(_sealed, folder))
        archived = lru_cache(_READS_KEPT)(partial(_archived_after, folder))
        restarted_ms = {lane: min(times) for lane, times in restarts_of(folder).items() if times}
        self._ordered = OrderedErasures(
            [*erasure_orders(folder), *lasting_orders(folder)],
            lambda topic, day, lane: sealed(TopicDay(day, topic)).get(lane, ()),
            lambda after_ms, lane: seq_ranges.union(archived(after_ms).get(lane, ())),
            restarted_ms,
        )
        self._floors = retired(folder)
        rows = passed_rows(folder)
        self._passed = passed_by_time(x for x in rows if x.oldest_ms is not None)
        undated = [x for x in rows if x.oldest_ms is None]
        self._undated = passed_by_time(undated)
        self._of_any_numbering = passed_by_time(
            x for x in undated if restarted_ms.get(x.namespace_id, MAX_U64) < x.times[1]
        )

    def of(self, topic: bytes, run: SealedRun) -> SeqRanges:
        """Return those of a run."""
        retained = seq_ranges.within([(0, self._floors.get(run.lane, 0))], run.first, run.last)
        return seq_ranges.union(self._ordered.of(topic, run), self._passed.of(run), retained)

    def unsure(self, topic: bytes, run: SealedRun) -> UnsureErasures:
        """Return what the records of 0.7.0 add to `of`."""
        ambiguous = self._of_any_numbering.of(run)
        undated = seq_ranges.minus(self._undated.of(run), ambiguous)
        possible = seq_ranges.union(ambiguous, self._ordered.possible(topic, run))
        return UnsureErasures(undated, possible, _INCOMPLETE)


def _sealed(folder: ArchiveFolder, subject: TopicDay) -> dict[bytes, list[SealedRun]]:
    """Return the runs of a topic and day, by lane."""
    found = defaultdict[bytes, list[SealedRun]](list)
    for seal in seals_of(subject, SealTable(folder).of([subject])[subject]):
        for run in seal.runs() if seal.content else ():
            found[run.lane].append(run)
    return found


def _archived_after(folder: ArchiveFolder, after_ms: int) -> dict[bytes, list[tuple[int, int]]]:
    """Return by lane the sequences that are dated after a time, on its day or the next."""
    day, found = after_ms // MS_PER_DAY, defaultdict[bytes, list[tuple[int, int]]](list)
    condition = (pc.field("date") >= date_of(day)) & (pc.field("date") <= date_of(day + 1))
    condition &= pc.field("timestamp") > after_ms
    for batch in table_batches(folder, MESSAGES, ["namespace_id", "seq"], condition):
        for lane, first, last in runs_of(*batch.columns):
            found[lane].append((first, last))
    return found
