"""`SealRecords`: the interface of the store's runs to the relay that signs seals."""

from collections.abc import Callable
from typing import NamedTuple

from luxrelay.bus.seals.seal import DAY_MS, SealedRun, SealPeriod
from luxrelay.errors import StoreError
from luxrelay.node.store.ledger import Ledger
from luxrelay.node.store.locks import CallBarrier
from luxrelay.node.store.sealing.fingerprints import DeletedMessage, fingerprint
from luxrelay.node.store.sealing.paging import RunPage, RunPager, RunQuery
from luxrelay.node.store.sealing.table import ERASURES, OWN, SealCoverage
from luxrelay.node.store.slices import NEVER
from luxrelay.node.store.writing.writer import StoreWriter


class RunPressure(NamedTuple):
    """How near the records are to their limits."""

    days: int | None
    """The whole days before the present one that they have; None while they have room for more."""
    overflown: list[bytes]
    """The topics that have had too many runs today or yesterday."""


class SealRecords:
    """Gives the relay that signs seals access to the store's runs of messages.

    Any thread may call it; all but `pressure` may raise `StoreError`.
    """

    def __init__(self, gate: CallBarrier, parts: Callable[[], tuple[Ledger, StoreWriter]]) -> None:
        self._gate = gate
        self._parts = parts
        self._pending: tuple[int, bytes] | None = None
        """The arguments of a `record_from` that is not written yet."""

    def record_from(self, floor_ms: int, signing: bytes = b"") -> None:
        """Begin to record runs, unless the store does so already.

        While the disk refuses writes, this is left to `begin_pending`.

        Args:
            floor_ms: No message that the store has had so far is dated at or after it.
            signing: Stands for what senders sign. When it changes, the records begin again.

        """
        with self._gate.passage(), self._parts()[1].lock:
            self._pending = floor_ms, signing
            self.begin_pending()

    def begin_pending(self) -> None:
        """Complete `record_from`; call it after a reopening, before anything else can write."""
        if self._pending is None:
            return
        floor_ms, signing = self._pending
        ledger = self._parts()[0]
        database = ledger.slices.database
        has_runs = ledger.runs.floors_ms[OWN] != NEVER
        try:
            ledger.runs.begin(floor_ms, signing)
            if not database.failed:
                ledger.runs.fingerprints.begin(floor_ms * has_runs)
        except StoreError:
            if not database.failed:
                raise
        if not database.failed:
            self._pending = None

    def page(self, query: RunQuery) -> RunPage:
        """Return the runs of one part of a seal."""
        with self._gate.passage():
            ledger, writer = self._parts()
            page = RunPager(ledger, query).page()
            with writer.lock:  # a batch is readable a moment before it is published
                page.floor_ms, page.partners_floor_ms = ledger.runs.floors_ms
                days = ((is_foreign, query.period.day) for is_foreign in (False, True))
                page.is_overflown = any((x, query.topic) in ledger.runs.overflown for x in days)
                page.lacks_erased = ledger.runs.lacks_erasures(query.topic, query.period.day)
            return page

    def of_lane(self, topic: bytes, day: int, lane: bytes) -> list[SealedRun]:
        """Return the runs and the rivals of a topic's lane on a day."""
        with self._gate.passage():
            return list(self._parts()[0].runs.of_lane(topic, day, lane))

    def covers(self, topic: bytes, lane: bytes, seq: int, timestamp: int, content: bytes) -> bool:
        """Return whether seals lose nothing if a message that is not stored never arrives."""
        day_ms = timestamp // DAY_MS * DAY_MS
        message = DeletedMessage(fingerprint(content), timestamp, timestamp)
        with self._gate.passage():
            table = self._parts()[0].runs
            gone = [*table.fingerprints.at(lane, seq, SealPeriod(day_ms, day_ms + DAY_MS))]
            return table.listing(topic, (lane, seq), message, gone) is SealCoverage.COVERED

    def pressure(self, now_ms: int) -> RunPressure:
        """Return how full the records are, for health; takes no lock, and reads no disk."""
        table, today, days = self._parts()[0].runs, now_ms // DAY_MS, []
        rows, overflown = dict(table.rows), [*table.overflown]
        for is_foreign in False, True:
            counts = {day: count for (x, day), count in rows.items() if x == is_foreign}
            # Another day like the fullest would not fit, so the oldest goes.
            if counts and sum(counts.values()) + max(counts.values()) > table.rows_max[is_foreign]:
                days.append(max(0, today - min(counts)))
        topics = {topic for (x, day), topic in overflown if x < ERASURES and day >= today - 1}
        return RunPressure(min(days, default=None), sorted(topics))
