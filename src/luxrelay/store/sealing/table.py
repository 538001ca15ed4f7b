"""`RunTable`: the rows of the runs, their limits, and what is known not to be recorded.

====  ==============================================  =============================================
kind  key                                             value
====  ==============================================  =============================================
u     day (4) ‖ topic ‖ lane ‖ `RunKind` ‖ count (4)  sender, first and last sequence, oldest and
                                                      newest timestamp, digest
d     day (4)                                         the number of its runs
d     day (4) ‖ topic, or `PARTNERS`                  empty; some of their messages have no run
z                                                     `RunTable.floor_ms` (8) ‖ the kind of signing
====  ==============================================  =============================================

The rows are in the table `layout.RUNS`. Earlier releases take that for a slice that a crash has
left, and drop it. So whatever they store after a rollback lies below the floor of the next table.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from enum import IntFlag
from struct import Struct
from typing import Final

from luxrelay.bus._seals.seal import DAY_MS, Run
from luxrelay.errors import StoreError
from luxrelay.store import layout
from luxrelay.store.config import RelayStoreConfig
from luxrelay.store.rocks import Database
from luxrelay.store.slices import NEVER

DAYS_KEPT: Final = 30
"""Beside the present one; as long as the resolved time remembers its losses."""
PARTNERS: Final = b"partners"
"""The account of all runs that partners' messages begin. Any other account is a topic."""
RUNS, DAYS = b"u", b"d"
_VALUE: Final = Struct(">20sQQQQ32s")
_FLOOR: Final = b"z"
_ROW_BYTES: Final = 128
"""On the disk, where neighbouring keys share their beginning."""
_DAY_BYTES: Final = 4
_COUNT_BYTES: Final = 4

RunSeries = tuple[int, bytes, bytes, int]
"""Day, topic, lane and `RunKind`; only the latest of their runs can grow."""
Tail = tuple[bytes, bytes, int, int, int, int, bytes]
"""The key of that run, and the fields of its value."""


class RunKind(IntFlag):
    """Messages of different kinds never share a run."""

    RETRY = 1
    """Partners get neither the messages nor their runs."""
    RIVAL = 2


class RunTable:
    """Changed under the writer's lock; any thread may read it."""

    def __init__(self, database: Database, config: RelayStoreConfig) -> None:
        self.database = database
        self.rows_max = config.max_storage_bytes // 10 // _ROW_BYTES
        self.floor_ms = NEVER
        """Messages dated before this time may have no run. NEVER while none is recorded."""
        self._signing = b""
        self.rows: Counter[int] = Counter()
        """By day."""
        self.begun: dict[int, Counter[bytes]] = {}
        """By day and account, since the store was opened."""
        self.overflown: set[tuple[int, bytes]] = set()
        """Days and accounts that have begun too many runs."""
        self.tails: dict[RunSeries, Tail] = {}
        """Of the lanes that were written last."""

    def load(self) -> None:
        """Read the counts of a store that records runs."""
        database = self.database
        if layout.RUNS in database.names and (floor := database.get(layout.RUNS, _FLOOR)):
            self.floor_ms, self._signing = layout.read_u64(floor), floor[8:]
            for key, value in database.table(layout.RUNS).scan(b"", b"", DAYS):
                day, account = int.from_bytes(key[:_DAY_BYTES]), key[_DAY_BYTES:]
                if account:
                    self.overflown.add((day, account))
                else:
                    self.rows[day] = layout.read_u64(value)

    def begin(self, floor_ms: int, signing: bytes) -> None:
        """Record runs from now on, unless the store does so already; not yet durable."""
        if self.floor_ms == NEVER or signing != self._signing:
            self._signing = signing
            if layout.RUNS not in self.database.names:
                self.database.create(layout.RUNS)
            self._raise_floor(floor_ms)

    def end(self) -> None:
        """Delete all runs, and record no more."""
        self.floor_ms = NEVER
        self._forget(NEVER)
        if layout.RUNS in self.database.names:
            self.database.drop(layout.RUNS)

    def trim(self, now_ms: int | None) -> bool:
        """Delete the days that are too old or exceed the limit; return whether there were any.

        With None, because the clock is suspect, no day is too old.
        """
        first_day, total = 0 if now_ms is None else now_ms // DAY_MS - DAYS_KEPT, self.rows.total()
        doomed = []
        for day in sorted(self.rows):
            if day < first_day or total > self.rows_max:
                total -= self.rows[day]
                doomed.append(day)
        # Late messages are few, and a counter for each topic of each day would be large.
        self.begun = dict(sorted(self.begun.items())[-2:])
        if doomed:
            self._raise_floor(max(self.floor_ms, (doomed[-1] + 1) * DAY_MS))
        return bool(doomed)

    def _raise_floor(self, floor_ms: int) -> None:
        batch, day = self.database.batch(), floor_ms // DAY_MS
        batch.put(layout.RUNS, _FLOOR, layout.u64(floor_ms) + self._signing)
        for kind in (RUNS, DAYS) if self.rows else ():
            batch.delete_range(layout.RUNS, kind, kind + day_key(day))
        self.floor_ms = floor_ms  # first, so that a reader which misses the rows knows of it
        self.database.write(batch)
        self._forget(day)

    def _forget(self, before_day: int) -> None:
        self.rows = Counter({day: rows for day, rows in self.rows.items() if day >= before_day})
        self.overflown = {each for each in self.overflown if each[0] >= before_day}
        self.tails = {}

    def room(self, day: int, account: bytes) -> int:
        """Return how many more runs an account may begin on a day."""
        return self.rows_max // 2 - (self.begun[day][account] if day in self.begun else 0)

    def tail(self, series: RunSeries) -> Tail | None:
        """Return the latest run of a series."""
        if (found := self.tails.get(series)) is not None:
            return found
        table, prefix = self.database.table(layout.RUNS), _prefix(series)
        if (key := table.last_key(prefix, layout.after(prefix), RUNS)) is None:
            return None
        return RUNS + key, *_fields(table.get(RUNS + key) or b"")

    @staticmethod
    def next_key(series: RunSeries, tail: Tail | None) -> bytes:
        """Return the key of the run after the latest."""
        count = 0 if tail is None else int.from_bytes(tail[0][-_COUNT_BYTES:]) + 1
        return RUNS + _prefix(series) + count.to_bytes(_COUNT_BYTES)

    def runs(self, topic: bytes, day: int, start: bytes) -> Iterator[tuple[bytes, RunKind, Run]]:
        """Yield a topic's runs of a day from a position on, each with its position and kind.

        A run keeps its position while it grows. Read `floor_ms` and `overflown` afterwards.
        """
        if layout.RUNS not in self.database.names:
            return
        prefix, table = day_key(day) + topic, self.database.table(layout.RUNS)
        for key, value in table.scan(prefix + start, layout.after(prefix), RUNS):
            position = key[len(prefix) :]
            lane, kind = position[: -1 - _COUNT_BYTES], RunKind(position[-1 - _COUNT_BYTES])
            yield position, kind, Run(lane, *_fields(value), RunKind.RIVAL in kind)


def day_key(day: int) -> bytes:
    """Return the beginning of a day's keys, after their kind."""
    return day.to_bytes(_DAY_BYTES)


def _prefix(series: RunSeries) -> bytes:
    day, topic, lane, kind = series
    return day_key(day) + topic + lane + bytes([kind])


def run_row(tail: Tail) -> tuple[bytes, bytes]:
    """Return the key and the value of a run."""
    return tail[0], _VALUE.pack(*tail[1:])


def _fields(value: bytes) -> tuple[bytes, int, int, int, int, bytes]:
    if len(value) != _VALUE.size:
        raise StoreError("the row of a run cannot be read", code="store.corrupt")
    return _VALUE.unpack(value)
