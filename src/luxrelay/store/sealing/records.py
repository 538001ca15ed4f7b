"""`SealRecords`: the interface of the store's runs to the relay that signs seals."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from luxrelay.bus._seals.seal import DAY_MS, SealedRun, SealPeriod
from luxrelay.store._locks import CallBarrier
from luxrelay.store.sealing.table import RunKind, RunTable
from luxrelay.store.writing.writer import StoreWriter

_PAGE_RUNS: Final = 512
"""About 100 kB in a seal, which cross a link of 64 kbit/s within `FETCH_S`."""


class RunPage(NamedTuple):
    """The runs of one part of a seal, and what they may lack."""

    runs: list[SealedRun]
    stop: bytes
    """The position of the next run; empty after the last."""
    floor_ms: int
    """Messages dated before this time may have no run."""
    partners_floor_ms: int
    """The same for those that partners have brought."""
    is_overflown: bool
    """Whether the topic has begun more runs on that day than it may."""


class RunPressure(NamedTuple):
    """How near the records are to their limits."""

    days: int | None
    """The whole days before the present one that they have; None while they have room for more."""
    overflown: list[bytes]
    """The topics that have had too many runs today or yesterday."""


class SealRecords:
    """Any thread may call it; all but `pressure` may raise `StoreError`."""

    def __init__(
        self, gate: CallBarrier, parts: Callable[[], tuple[RunTable, StoreWriter]]
    ) -> None:
        self._gate, self._parts = gate, parts

    def record_from(self, floor_ms: int, signing: bytes = b"") -> None:
        """Begin to record runs, unless the store does so already.

        Args:
            floor_ms: No message that the store has had so far is dated at or after it.
            signing: Stands for what senders sign. When it changes, the records begin again.

        """
        with self._gate.passage():
            table, writer = self._parts()
            with writer.lock:
                table.begin(floor_ms, signing)

    def page(
        self,
        topic: bytes,
        period: SealPeriod,
        start: bytes,
        wanted: Callable[[SealedRun, bool], bool],
    ) -> RunPage:
        """Return the runs that reach into a period, and the rivals of its day, from a position on.

        ``wanted`` gets each of them, and whether it consists of retries.
        """
        runs, stop = list[SealedRun](), b""
        with self._gate.passage():
            table, writer = self._parts()
            for position, kind, run in table.runs(topic, period.day, start):
                is_due = run.is_rival or period.meets(run.oldest_ms, run.newest_ms)
                if is_due and wanted(run, RunKind.RETRY in kind):
                    if len(runs) == _PAGE_RUNS:
                        stop = position
                        break
                    runs.append(run)
            with writer.lock:  # a batch is readable a moment before it is published
                marks = (((each, period.day), topic) in table.overflown for each in (False, True))
                return RunPage(runs, stop, table.floors_ms[0], table.floors_ms[1], any(marks))

    def pressure(self, now_ms: int) -> RunPressure:
        """Return it for the health check; takes no lock, and reads no disk."""
        table, today, days = self._parts()[0], now_ms // DAY_MS, []
        rows, overflown = dict(table.rows), [*table.overflown]
        for is_foreign in False, True:
            counts = {day: count for (x, day), count in rows.items() if x == is_foreign}
            # Another day like the fullest would not fit, so the oldest goes.
            if counts and sum(counts.values()) + max(counts.values()) > table.rows_max[is_foreign]:
                days.append(max(0, today - min(counts)))
        topics = {topic for (_, day), topic in overflown if day >= today - 1}
        return RunPressure(min(days, default=None), sorted(topics))
