"""`RunTable`: the rows of the runs, their limits, and what is known not to be recorded.

The runs that a partner's messages make are kept apart from the others, with a limit and a floor of
their own. So no partner can push out the records of a private topic. The records of erasures
have two further limits, so that they push out no run, and no seal depends on them.

====  ===========================================  ================================================
kind  key                                          value
====  ===========================================  ================================================
u     `RunDay` ‖ topic ‖ lane ‖ `RunKind` ‖ count  sender, first and last sequence, oldest and
                                                   newest timestamp, digest; the latest of a series
                                                   may have a `RunPause` too
d     `RunDay`                                     the number of its runs
d     `RunDay` ‖ topic                             empty; some of its messages have no run
e                                                  both `RunTable.erasure_floors_ms`
z                                                  both `RunTable.floors_ms`, the kind of signing
====  ===========================================  ================================================

The rows are in the table `layout.RUNS`. What a store had before it got that table lies below the
floor.
"""

import threading
from collections import Counter
from collections.abc import Collection, Iterator
from enum import Enum, IntFlag, auto
from struct import Struct
from typing import Final, NamedTuple

from luxrelay.bus.seals.seal import DAY_MS, SealedRun
from luxrelay.errors import StoreError
from luxrelay.node.store import layout
from luxrelay.node.store.config import RelayStoreConfig
from luxrelay.node.store.rocks import Database
from luxrelay.node.store.sealing.fingerprints import FINGERPRINT_BYTES, DeletedMessage, Fingerprints
from luxrelay.node.store.sealing.lookup import RangeIndex
from luxrelay.node.store.slices import NEVER

DAYS_KEPT: Final = 30
"""The days that are kept beside the present one, as long as the resolved time remembers its
losses."""
_RUNS, _DAYS, _FLOORS, _ERASURE_FLOORS = b"u", b"d", b"z", b"e"
_DAY: Final = Struct(">BI")
_VALUE: Final = Struct(">20sQQQQ32s")
_PAUSE: Final = Struct(">QQ32sQ32s")
_TIMES: Final = Struct(">QQ")
_ROW_BYTES: Final = 128
"""The size of a row on the disk, where neighbouring keys share their beginning."""
_COUNT_BYTES: Final = 4
_INDEXED_MIN: Final = 16
"""A series with fewer rows is read again for each question."""
_INDEXED_MAX: Final = 262_144
"""Rows in the indexes, about 35 MB. Beyond that, only the index that is in use stays."""
ACCOUNTS: Final = range(4)
OWN, FOREIGN, ERASURES, FOREIGN_ERASURES = ACCOUNTS
"""The accounts for the firm's own runs and for partners' runs, and the same two for
`RunKind.ERASED`."""

RunDay = tuple[int, int]
"""An account, and the UTC day of the messages."""
RunSeries = tuple[RunDay, bytes, bytes, int]
"""A day, a topic, a lane and a `RunKind`; only the latest run of such a series can grow."""
RunFields = tuple[bytes, int, int, int, int, bytes]
"""Sender, first and last sequence, oldest and newest timestamp, and digest of a row."""
Tail = tuple[bytes, bytes, int, int, int, int, bytes, "RunPause | None"]
"""The key of that run, and the fields of its value."""


class RunPause(NamedTuple):
    """What it takes to split a run at its last pause that was longer than the time to live."""

    last: int
    newest_ms: int
    digest: bytes
    """These three are of the messages before the pause, and the others of those after it."""
    resumed_ms: int
    later_digest: bytes

    def split(self, fields: RunFields) -> tuple[RunFields, RunFields]:
        """Return the parts of a run before and after the pause."""
        sender, first, last, oldest_ms, newest_ms, _ = fields
        return (
            (sender, first, self.last, oldest_ms, self.newest_ms, self.digest),
            (sender, self.last + 1, last, self.resumed_ms, newest_ms, self.later_digest),
        )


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
    only empty slots, and without their times."""


LISTED_KINDS: Final = range(RunKind.DOUBT)
"""The kinds of the rows that a seal lists."""


class SealCoverage(Enum):
    """What seals say of a message that is not stored."""

    COVERED = auto()
    """They list it, or doubt its time."""
    ABSENT = auto()
    UNSURE = auto()
    """A run has its sequence and time, and nothing shows with which content."""


class RunTable:
    """Stores the seals' runs. Use it under the writer's lock, except from `runs` downwards.

    Limits and floors are in the order of the accounts.
    """

    def __init__(self, database: Database, config: RelayStoreConfig) -> None:
        self._database, self.config = database, config
        own = config.max_storage_bytes // 10 // _ROW_BYTES
        self.rows_max = own, own // 2, own // 4, own // 8
        self.fingerprints = Fingerprints(database, config.max_storage_bytes)
        self.floors_ms = [NEVER, NEVER]
        """Messages dated before these times may have no run. NEVER while none is recorded."""
        self.erasure_floors_ms = [0, 0]
        """The records of erasures before these times have been deleted."""
        self._signing = b""
        self.rows: Counter[RunDay] = Counter()
        self._counted: dict[tuple[RunDay, bytes], int] = {}
        """The runs of some topics, on the days that have so many that one could exceed its part."""
        self.overflown: set[tuple[RunDay, bytes]] = set()
        """The topics that have begun too many runs on a day."""
        self.tails: dict[RunSeries, Tail] = {}
        """The latest run of each series whose lane was written recently."""
        self._indexes: dict[RunSeries, tuple[bytes, RangeIndex]] = {}
        """The rows before the latest, which no longer change, with the key that follows them."""
        self._indexed = 0
        self._indexing = threading.Lock()
        self._dropped: dict[bytes, bytes] = {}
        """Start and stop of the deleted keys that await `compact`; one range for each limit."""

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
            if floors := database.get(layout.RUNS, _ERASURE_FLOORS):
                self.erasure_floors_ms = [*_TIMES.unpack(floors)]
            self.fingerprints.load()

    def begin(self, floor_ms: int, signing: bytes) -> None:
        """Record runs from now on, unless the store does so already; not yet durable."""
        # Only a clock that was far ahead, or a store without records, has a floor that late.
        is_ahead = self.floors_ms[0] > floor_ms + 2 * DAY_MS and floor_ms > 0
        if is_ahead or self.floors_ms[0] == NEVER or signing != self._signing:
            self.floors_ms = [NEVER, NEVER]  # until the new ones are written, no run is valid
            if self._database.failed:
                return
            if layout.RUNS not in self._database.names:
                self._database.create(layout.RUNS)
            self._signing = signing
            self._set_floors([floor_ms, floor_ms])

    def trim(self, now_ms: int | None) -> None:
        """Delete the days that are too old or exceed a limit; `compact` frees their space.

        With None, because the clock is suspect, no day is too old.
        """
        first_day = 0 if now_ms is None else now_ms // DAY_MS - DAYS_KEPT
        floors_ms, totals = [0] * len(ACCOUNTS), [0] * len(ACCOUNTS)
        for (account, day), rows in sorted(self.rows.items(), reverse=True):
            totals[account] += rows
            if day < first_day or totals[account] > self.rows_max[account]:
                floors_ms[account] = floors_ms[account] or (day + 1) * DAY_MS
        if any(floors_ms):
            of_runs = list(map(max, floors_ms, self.floors_ms, strict=False))
            self._set_floors(of_runs, floors_ms[ERASURES:])
        days = [
            (_RUNS + _DAY.pack(account, 0), _RUNS + _DAY.pack(account, floor_ms // DAY_MS))
            for account, floor_ms in enumerate(floors_ms)
            if floor_ms
        ]
        for start, stop in *days, *self.fingerprints.trim(first_day * DAY_MS):
            self._dropped[start] = max(stop, self._dropped.get(start, b""))

    def compact(self) -> None:
        """Free the space of what `trim` has deleted, once the disk has room; needs no lock."""
        # No new row sorts among those keys, so RocksDB would keep their files.
        for start in [*self._dropped]:
            stop = self._dropped.pop(start, None)
            if stop and not self._database.compact_range(layout.RUNS, start, stop):
                self._dropped.setdefault(start, stop)

    def _set_floors(self, floors_ms: list[int], erasures_ms: Collection[int] = (0, 0)) -> None:
        batch = self._database.batch()
        batch.put(layout.RUNS, _FLOORS, _TIMES.pack(*floors_ms) + self._signing)
        erasures_ms = list(map(max, erasures_ms, self.erasure_floors_ms, strict=True))
        if any(erasures_ms):
            batch.put(layout.RUNS, _ERASURE_FLOORS, _TIMES.pack(*erasures_ms))
        first_days = [x // DAY_MS for x in (*floors_ms, *erasures_ms)]
        for account, first_day in enumerate(first_days if self.rows else ()):
            start, stop = _DAY.pack(account, 0), _DAY.pack(account, first_day)
            for kind in _RUNS, _DAYS:
                batch.delete_range(layout.RUNS, kind + start, kind + stop)
        self._database.write(batch)
        self.floors_ms = floors_ms
        self.erasure_floors_ms = erasures_ms
        self.rows = Counter({x: n for x, n in self.rows.items() if x[1] >= first_days[x[0]]})
        self.overflown = {each for each in self.overflown if each[0] in self.rows}
        self.tails, self._counted = {}, {}
        with self._indexing:
            self._indexes, self._indexed = {}, 0

    def lacks_erasures(self, topic: bytes, day: int) -> bool:
        """Return whether some erasures of a topic's day may have no record."""
        is_overflown = any(
            ((account, day), topic) in self.overflown for account in (ERASURES, FOREIGN_ERASURES)
        )
        began_ms = max(self.floors_ms[OWN], self.fingerprints.since_ms or 0)
        return is_overflown or day * DAY_MS < max(began_ms, *self.erasure_floors_ms)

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
        value = table.get(_RUNS + key) or b""
        return _RUNS + key, *_fields(value), _pause(value)

    def runs(
        self, topic: bytes, day: int, start: bytes
    ) -> Iterator[tuple[bytes, RunKind, SealedRun]]:
        """Yield a topic's runs of a day from a position on, each with its position and kind.

        A run keeps its position while it grows. Read `floors_ms` and `overflown` afterwards.

        A row with a `RunPause` comes as two runs with one position, since it may yet be split. An
        export has only the messages of its own seals' runs, so no run may shrink once it is sealed.
        """
        for account in ACCOUNTS if layout.RUNS in self._database.names else ():
            first, prefix = bytes([account]), _DAY.pack(account, day) + topic
            if start[:1] > first:
                continue
            begin, table = (
                prefix + start[1:] * (start[:1] == first),
                self._database.table(layout.RUNS),
            )
            for key, value in table.scan(begin, layout.after(prefix), _RUNS):
                lane, kind = key[len(prefix) : -1 - _COUNT_BYTES], RunKind(key[-1 - _COUNT_BYTES])
                position, fields = first + key[len(prefix) :], _fields(value)
                for each in pause.split(fields) if (pause := _pause(value)) else [fields]:
                    yield position, kind, SealedRun(lane, *each, RunKind.RIVAL in kind)

    def of_lane(self, topic: bytes, day: int, lane: bytes) -> Iterator[SealedRun]:
        """Yield the runs and the rivals that seals list of a lane on a day."""
        for start in bytes([OWN]) + lane, bytes([FOREIGN]) + lane:
            for position, kind, run in self.runs(topic, day, start):
                if not position.startswith(start):
                    break
                if kind in LISTED_KINDS:
                    yield run

    def listing(
        self,
        topic: bytes,
        slot: tuple[bytes, int],
        message: DeletedMessage,
        gone: Collection[DeletedMessage],
    ) -> SealCoverage:
        """Return what seals say of a message; ``gone`` have left its slot, and are of its day."""
        (lane, seq), (own, timestamp, _) = slot, message
        days = [(account, timestamp // DAY_MS) for account in (OWN, FOREIGN)]
        if (
            any(each.fingerprint == own for each in gone)
            or timestamp < self.floors_ms[OWN]
            or any((x, topic) in self.overflown for x in days)
            or any(self.rows_at((x, topic, lane, RunKind.DOUBT), timestamp) for x in days)
        ):
            return SealCoverage.COVERED
        series = ((day, topic, lane, kind) for day in days for kind in LISTED_KINDS)
        runs = [run for each in series for run in self.rows_at(each, seq)]
        alone = {x.digest[:FINGERPRINT_BYTES] for x in runs if x.first == x.last}
        if own in alone:
            return SealCoverage.COVERED
        # Each longer run that could have it must be known to have another message there.
        longer = [x for x in runs if x.first < x.last and x.oldest_ms <= timestamp <= x.newest_ms]
        others = [each for each in gone if each.fingerprint not in alone]
        if len(others) >= len(longer) and all(
            any(x.oldest_ms <= run.newest_ms and run.oldest_ms <= x.newest_ms for x in others)
            for run in longer
        ):
            return SealCoverage.ABSENT
        # Otherwise an upgrade would cast doubt on each finished job that a peer still has.
        is_earlier = timestamp < (self.fingerprints.since_ms or 0)
        return SealCoverage.COVERED if is_earlier else SealCoverage.UNSURE

    def rows_at(self, series: RunSeries, number: int) -> list[SealedRun]:
        """Return the rows of a series that have a sequence; of doubts, those that have a time.

        A lane can have a row for each message, and a peer can offer a copy of each. So a long
        series is read only once, and after that from its latest row on.
        """
        day, _, lane, kind = series
        if not self.rows[day]:
            return []
        prefix, table = _prefix(series), self._database.table(layout.RUNS)
        with self._indexing:
            start, index = self._indexes.pop(series, (prefix, RangeIndex()))
            self._indexed -= index.size
            latest = b""
            for key, value in table.scan(start, layout.after(prefix), _RUNS):
                if latest:
                    index.add(*_range_of(kind, latest), latest)
                start, latest = key, value
            if index.size >= _INDEXED_MIN:
                if self._indexed + index.size > _INDEXED_MAX:
                    self._indexes, self._indexed = {}, 0
                self._indexes[series] = start, index
                self._indexed += index.size
            values = [*index.at(number)]
        if latest:
            low, high = _range_of(kind, latest)
            values += [latest] * (low <= number <= high)
        return [SealedRun(lane, *_fields(each)) for each in values]


def _range_of(kind: int, value: bytes) -> tuple[int, int]:
    _, first, last, oldest_ms, newest_ms, _ = _fields(value)
    return (oldest_ms, newest_ms) if kind == RunKind.DOUBT else (first, last)


def next_key(series: RunSeries, tail: Tail | None) -> bytes:
    """Return the key of the run after the latest."""
    count = 0 if tail is None else int.from_bytes(tail[0][-_COUNT_BYTES:]) + 1
    return _RUNS + _prefix(series) + count.to_bytes(_COUNT_BYTES)


def run_row(tail: Tail) -> tuple[bytes, bytes]:
    """Return the key and the value of a run."""
    value, pause = _VALUE.pack(*tail[1:-1]), tail[-1]
    return tail[0], value + _PAUSE.pack(*pause) if pause else value


def day_key(day: RunDay, topic: bytes = b"") -> bytes:
    """Return the key of a day's count, or of the mark that a topic has had too many runs."""
    return _DAYS + _DAY.pack(*day) + topic


def _prefix(series: RunSeries) -> bytes:
    day, topic, lane, kind = series
    return _DAY.pack(*day) + topic + lane + bytes([kind])


def _pause(value: bytes) -> RunPause | None:
    rest = value[_VALUE.size :]
    return RunPause(*_PAUSE.unpack(rest)) if rest else None


def _fields(value: bytes) -> RunFields:
    if len(value) - _VALUE.size not in {0, _PAUSE.size}:
        raise StoreError("the row of a run cannot be read", code="store.corrupt")
    return _VALUE.unpack_from(value)
