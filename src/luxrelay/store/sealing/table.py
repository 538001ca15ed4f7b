"""`RunTable`: the rows of the runs, their limits, and what is known not to be recorded.

The runs that a partner's messages make are kept apart from the others, with a limit and a floor of
their own. So no partner can push out the records of a private topic.

====  ===========================================  ================================================
kind  key                                          value
====  ===========================================  ================================================
u     `RunDay` ‖ topic ‖ lane ‖ `RunKind` ‖ count  sender, first and last sequence, oldest and
                                                   newest timestamp, digest
d     `RunDay`                                     the number of its runs
d     `RunDay` ‖ topic                             empty; some of its messages have no run
z                                                  both `RunTable.floors_ms`, the kind of signing
====  ===========================================  ================================================

The rows are in the table `layout.RUNS`. What a store had before it got that table lies below the
floor.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from enum import IntFlag
from struct import Struct
from typing import Final

from luxrelay.bus import MsgHeader
from luxrelay.bus._seals.seal import DAY_MS, EMPTY_DIGEST, SealedRun, chained
from luxrelay.errors import StoreError
from luxrelay.store import layout
from luxrelay.store.config import RelayStoreConfig
from luxrelay.store.rocks import Database
from luxrelay.store.slices import NEVER

DAYS_KEPT: Final = 30
"""Beside the present one; as long as the resolved time remembers its losses."""
_RUNS, _DAYS, _FLOORS = b"u", b"d", b"z"
_DAY: Final = Struct(">?I")
_VALUE: Final = Struct(">20sQQQQ32s")
_TIMES: Final = Struct(">QQ")
_ROW_BYTES: Final = 128
"""On the disk, where neighbouring keys share their beginning."""
_COUNT_BYTES: Final = 4
_COVERING_MAX: Final = 4096
"""Lanes for which `RunTable.covers` remembers a run; any other costs a scan."""

RunDay = tuple[bool, int]
"""Whether partners have brought the messages, and their UTC day."""
RunSeries = tuple[RunDay, bytes, bytes, int]
"""With topic, lane and `RunKind`; only the latest run of a series can grow."""
Tail = tuple[bytes, bytes, int, int, int, int, bytes]
"""The key of that run, and the fields of its value."""


class RunKind(IntFlag):
    """Messages of different kinds never share a run."""

    RETRY = 1
    """Partners get neither the messages nor their runs."""
    RIVAL = 2
    DOUBT = 4
    """A deleted message that a seal cannot list. Either its payload had not come, so it may be a
    retry; or it came to a slot with another content, so it may be in a run already."""
    ERASED = 8
    """Sequences of which a message was erased, for the relay's own exports. A lane's head lists
    only empty slots, and only until the lane begins again. Only a single message has a digest."""


class RunTable:
    """Changed and read under the writer's lock, except for `runs` and the methods below it.

    Each pair of values has that for the firm's own runs first, and then that for partners'.
    """

    def __init__(self, database: Database, config: RelayStoreConfig) -> None:
        self._database, self.config = database, config
        own = config.max_storage_bytes // 10 // _ROW_BYTES
        self.rows_max = own, own // 2
        self.floors_ms = [NEVER, NEVER]
        """Messages dated before these times may have no run. NEVER while none is recorded."""
        self._signing = b""
        self.rows: Counter[RunDay] = Counter()
        self._counted: dict[tuple[RunDay, bytes], int] = {}
        """The runs of some topics, on the days that have so many that one could exceed its part."""
        self.overflown: set[tuple[RunDay, bytes]] = set()
        """The topics that have begun too many runs on a day."""
        self.tails: dict[RunSeries, Tail] = {}
        """Of the lanes that were written last."""
        self._covering: dict[bytes, tuple[RunKind, SealedRun]] = {}
        """By lane, the run that `covers` has found last. A peer offers a run's messages in turn."""

    def load(self) -> None:
        """Read the counts of a store that records runs."""
        database = self._database
        if layout.RUNS in database.names and (floors := database.get(layout.RUNS, _FLOORS)):
            self.floors_ms, self._signing = [*_TIMES.unpack_from(floors)], floors[_TIMES.size :]
            for key, value in database.table(layout.RUNS).scan(b"", b"", _DAYS):
                if topic := key[_DAY.size :]:
                    self.overflown.add((_DAY.unpack_from(key), topic))
                else:
                    self.rows[_DAY.unpack(key)] = layout.read_u64(value)

    def begin(self, floor_ms: int, signing: bytes) -> None:
        """Record runs from now on, unless the store does so already; not yet durable."""
        # Only a clock that was far ahead, or a store without records, has a floor that late.
        is_ahead = self.floors_ms[0] > floor_ms + 2 * DAY_MS and floor_ms > 0
        if is_ahead or self.floors_ms[0] == NEVER or signing != self._signing:
            if layout.RUNS not in self._database.names:
                self._database.create(layout.RUNS)
            self._signing = signing
            self._set_floors([floor_ms, floor_ms])

    def trim(self, now_ms: int | None) -> bool:
        """Delete the days that are too old or exceed a limit; return whether there were any.

        With None, because the clock is suspect, no day is too old.
        """
        first_day, floors_ms = 0 if now_ms is None else now_ms // DAY_MS - DAYS_KEPT, [0, 0]
        totals = [0, 0]
        for (is_foreign, day), rows in sorted(self.rows.items(), reverse=True):
            totals[is_foreign] += rows
            if day < first_day or totals[is_foreign] > self.rows_max[is_foreign]:
                floors_ms[is_foreign] = floors_ms[is_foreign] or (day + 1) * DAY_MS
        if any(floors_ms):
            self._set_floors(list(map(max, floors_ms, self.floors_ms)))
        return any(floors_ms)

    def _set_floors(self, floors_ms: list[int]) -> None:
        batch = self._database.batch()
        batch.put(layout.RUNS, _FLOORS, _TIMES.pack(*floors_ms) + self._signing)
        for is_foreign in (False, True) if self.rows else ():
            start, stop = (_DAY.pack(is_foreign, x // DAY_MS) for x in (0, floors_ms[is_foreign]))
            for kind in _RUNS, _DAYS:
                batch.delete_range(layout.RUNS, kind + start, kind + stop)
        self._database.write(batch)
        self.floors_ms = floors_ms
        self.rows = Counter(
            {x: n for x, n in self.rows.items() if x[1] >= floors_ms[x[0]] // DAY_MS}
        )
        self.overflown = {each for each in self.overflown if each[0] in self.rows}
        self.tails, self._counted = {}, {}

    def is_crowded(self, day: RunDay) -> bool:
        """Return whether a day has too many runs to end each at the full hour."""
        return self.rows[day] > self.rows_max[day[0]] // 8

    def room(self, day: RunDay, topic: bytes) -> int:
        """Return how many more runs a topic may begin on a day: it must not fill the table."""
        half = self.rows_max[day[0]] // 2
        if self.rows[day] < half:
            return half
        if (day, topic) not in self._counted:
            prefix = _DAY.pack(*day) + topic
            keys = self._database.table(layout.RUNS).keys(prefix, layout.after(prefix), _RUNS)
            self._counted[day, topic] = sum(1 for _ in keys)
        return max(0, half - self._counted[day, topic])

    def count(self, day: RunDay, topic: bytes, begun: int) -> None:
        """Count the runs that a batch has written."""
        self.rows[day] += begun
        if (day, topic) in self._counted:
            self._counted[day, topic] += begun

    def tail(self, series: RunSeries) -> Tail | None:
        """Return the latest run of a series."""
        if (found := self.tails.get(series)) is not None:
            return found
        table, prefix = self._database.table(layout.RUNS), _prefix(series)
        if (key := table.last_key(prefix, layout.after(prefix), _RUNS)) is None:
            return None
        return _RUNS + key, *_fields(table.get(_RUNS + key) or b"")

    def runs(
        self, topic: bytes, day: int, start: bytes
    ) -> Iterator[tuple[bytes, RunKind, SealedRun]]:
        """Yield a topic's runs of a day from a position on, each with its position and kind.

        A run keeps its position while it grows. Read `floors_ms` and `overflown` afterwards.
        """
        for is_foreign in (False, True) if layout.RUNS in self._database.names else ():
            first, prefix = bytes([is_foreign]), _DAY.pack(is_foreign, day) + topic
            if start[:1] > first:
                continue
            begin, table = (
                prefix + start[1:] * (start[:1] == first),
                self._database.table(layout.RUNS),
            )
            for key, value in table.scan(begin, layout.after(prefix), _RUNS):
                lane, kind = key[len(prefix) : -1 - _COUNT_BYTES], RunKind(key[-1 - _COUNT_BYTES])
                yield (
                    first + key[len(prefix) :],
                    kind,
                    SealedRun(lane, *_fields(value), RunKind.RIVAL in kind),
                )

    def of_lane(self, topic: bytes, day: int, lane: bytes) -> Iterator[SealedRun]:
        """Yield the runs and the rivals that seals list of a lane on a day."""
        return (run for kind, run in self._of_lane(topic, day, lane) if kind < RunKind.DOUBT)

    def _of_lane(self, topic: bytes, day: int, lane: bytes) -> Iterator[tuple[RunKind, SealedRun]]:
        for start in b"\0" + lane, b"\1" + lane:
            for position, kind, run in self.runs(topic, day, start):
                if not position.startswith(start):
                    break
                yield kind, run

    def covers(self, topic: bytes, lane: bytes, seq: int, timestamp: int) -> bool:
        """Return whether seals list a message's sequence at its time, or doubt that time."""

        def has(row: tuple[RunKind, SealedRun]) -> bool:
            kind, run = row
            is_listed = kind < RunKind.DOUBT and run.first <= seq <= run.last
            return (
                is_listed or kind == RunKind.DOUBT
            ) and run.oldest_ms <= timestamp <= run.newest_ms

        day = timestamp // DAY_MS
        is_overflown = any(((x, day), topic) in self.overflown for x in (False, True))
        if is_overflown or timestamp < self.floors_ms[0]:
            return True
        if (found := self._covering.get(lane)) and has(found):
            return True
        if found := next(filter(has, self._of_lane(topic, day, lane)), None):
            if len(self._covering) >= _COVERING_MAX:
                self._covering = {}
            self._covering[lane] = found
        return found is not None

    def has_erased_only_others(self, topic: bytes, header: MsgHeader) -> bool:
        """Return whether a message is known to be none of those that were erased in its slot."""
        rows = self._of_lane(topic, header.timestamp // DAY_MS, header.namespace_id)
        erased = (x for kind, x in rows if kind == RunKind.ERASED)
        digests = {x.digest for x in erased if x.first <= header.seq <= x.last}
        own = chained(EMPTY_DIGEST, header.content_id)
        return bool(digests) and digests.isdisjoint((own, EMPTY_DIGEST))


def next_key(series: RunSeries, tail: Tail | None) -> bytes:
    """Return the key of the run after the latest."""
    count = 0 if tail is None else int.from_bytes(tail[0][-_COUNT_BYTES:]) + 1
    return _RUNS + _prefix(series) + count.to_bytes(_COUNT_BYTES)


def run_row(tail: Tail) -> tuple[bytes, bytes]:
    """Return the key and the value of a run."""
    return tail[0], _VALUE.pack(*tail[1:])


def day_key(day: RunDay, topic: bytes = b"") -> bytes:
    """Return the key of a day's count, or of the mark that a topic has had too many runs."""
    return _DAYS + _DAY.pack(*day) + topic


def _prefix(series: RunSeries) -> bytes:
    day, topic, lane, kind = series
    return _DAY.pack(*day) + topic + lane + bytes([kind])


def _fields(value: bytes) -> tuple[bytes, int, int, int, int, bytes]:
    if len(value) != _VALUE.size:
        raise StoreError("the row of a run cannot be read", code="store.corrupt")
    return _VALUE.unpack(value)
