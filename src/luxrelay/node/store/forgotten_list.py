"""`ForgottenList`: the lanes that the store has stopped listing, in the order in which it did so.

A mark (`luxrelay.node.store.horizons`) only says that a reader may have missed something. This list
says what, back to `ForgottenList.whole_since_ms`. It has the last ``forgotten_max`` lanes.

Its rows are in the table `layout.FORGOTTEN_LIST`. In a store without that table the list begins at
the opening.

====  ===============  ============================================================================
kind  key              value
====  ===============  ============================================================================
f     number (8)       `ForgottenLane` ‖ the latest arrival of all lanes up to this number (8)
g     topic id (20)    number of its last lane (8) ‖ its latest arrival (8) ‖ its name
z                      `_Totals`
====  ===============  ============================================================================
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from functools import cache
from itertools import count, islice
from struct import Struct
from typing import Final, NamedTuple

from luxrelay.bus import constants as c
from luxrelay.bus.erasure.orders import Erasures, OrderScope
from luxrelay.node.store import layout
from luxrelay.node.store.rocks import Database, RowBatch

SCANNED_MAX: Final = 8_192
"""Rows that one page looks at."""

_TABLE: Final = layout.FORGOTTEN_LIST
_LANES: Final = b"f"
_NAMES: Final = b"g"
_TOTALS_KEY: Final = b"z"
_LANE: Final = Struct(">20s20sQQQQ")
_NAMED: Final = Struct(">QQ")
_TOTALS: Final = Struct(">QQQQQ")
_CURSOR: Final = Struct(">QQ")
"""The id of a list in this process, and the number of the next row."""
_IDS: Final = count(1)


class ForgottenLane(NamedTuple):
    """A lane that is no longer listed; the fields are in the order of its row."""

    parent_id: bytes
    namespace_id: bytes
    last_seq: int
    newest_timestamp: int
    arrived_ms: int


class ForgottenPage(NamedTuple):
    """Some lanes, each with the name of its topic; that is empty if it is not known."""

    lanes: list[tuple[ForgottenLane, str]]
    cursor: bytes = b""
    has_more: bool = False
    restarted: bool = True


class _Totals(NamedTuple):
    first: int = 0
    end: int = 0
    """The rows have the numbers from ``first`` up to, not including, this one."""
    latest_ms: int = 0
    whole_since_ms: int = 0
    store_since_ms: int = 0


class ForgottenList:
    """Lists the lanes that the store has stopped listing, in the order in which it did so.

    Any thread may read it, and the holder of the writer's lock change it.
    """

    def __init__(self, rows_max: int) -> None:
        self._rows_max = rows_max
        self._id = next(_IDS)
        self._totals: _Totals | None = None
        """None while the store keeps no list."""
        self._staged: _Totals | None = None
        self.erasures = Erasures()
        """The store's; the name of an erased topic is not kept."""

    @property
    def whole_since_ms(self) -> int:
        """Every forgotten lane with a later arrival is in the list."""
        return self._totals.whole_since_ms if self._totals else c.MAX_U64

    @property
    def store_since_ms(self) -> int:
        """When the store was created, or last repaired or restored; 0 if that is not known."""
        return self._totals.store_since_ms if self._totals else 0

    def load(self, database: Database) -> None:
        """Read the totals."""
        if _TABLE in database.names and (value := database.get(_TABLE, _TOTALS_KEY)):
            self._totals = _Totals(*_TOTALS.unpack(value))

    def begin(self, database: Database, marked_ms: int, now_ms: int, *, is_fresh: bool) -> None:
        """Start the list of a store that has none, or that may have lost rows.

        Args:
            database: The store's, just opened for writing.
            marked_ms: The latest arrival in any lane that has been forgotten so far.
            now_ms: Wall clock.
            is_fresh: The store is new, restored, or has lost writes.

        """
        if _TABLE not in database.names:
            database.create(_TABLE)
        elif self._totals is None:
            is_fresh = True  # a repair leaves the table empty, because it has no clock
        elif not is_fresh:
            return
        self._totals = (self._totals or _Totals())._replace(
            whole_since_ms=marked_ms, store_since_ms=now_ms if is_fresh else 0
        )
        batch = database.batch()
        batch.put(_TABLE, _TOTALS_KEY, _TOTALS.pack(*self._totals))
        database.write(batch)
        database.sync()

    def stage(self, database: Database, batch: RowBatch, lanes: Sequence[ForgottenLane]) -> None:
        """Write some lanes and delete the oldest beyond the limit; call `publish` afterwards."""
        self._staged = None
        if not lanes or (totals := self._totals) is None:
            return
        first = max(totals.first, min(totals.end, totals.end + len(lanes) - self._rows_max))
        whole_since_ms, latest_ms = totals.whole_since_ms, totals.latest_ms
        for number, lane in islice(self._rows(database, totals.first), first - totals.first):
            whole_since_ms = max(whole_since_ms, lane.arrived_ms)
            batch.delete(_TABLE, _LANES + layout.u64(number))
            if self._named(database, lane.parent_id)[0] == number:
                batch.delete(_TABLE, _NAMES + lane.parent_id)
        arrived, erased_ms = dict[bytes, int](), self.erasures.until_ms[OrderScope.TOPIC]
        for number, lane in enumerate(lanes, totals.end):
            topic, latest_ms = lane.parent_id, max(latest_ms, lane.arrived_ms)
            batch.put(_TABLE, _LANES + layout.u64(number), _LANE.pack(*lane, latest_ms))
            _, before_ms, name = self._named(database, topic)
            if lane.newest_timestamp <= erased_ms.get(topic, 0) and not name:
                whole_since_ms = max(whole_since_ms, lane.arrived_ms)  # no pattern will find it
            elif name := name or database.get(layout.META, layout.TOPIC_PREFIX + topic) or b"":
                arrived[topic] = max(arrived.get(topic, before_ms), lane.arrived_ms)
                batch.put(_TABLE, _NAMES + topic, _NAMED.pack(number, arrived[topic]) + name)
        # Before the rows go, so that a reader that does not find them finds the later time.
        self._totals = totals = totals._replace(whole_since_ms=whole_since_ms)
        self._staged = totals._replace(
            first=first, end=totals.end + len(lanes), latest_ms=latest_ms
        )
        batch.put(_TABLE, _TOTALS_KEY, _TOTALS.pack(*self._staged))

    def publish(self) -> None:
        """Note that the batch of `stage` is written."""
        self._totals, self._staged = self._staged or self._totals, None

    def erase_names(self, database: Database, topics: Iterable[bytes]) -> None:
        """Delete the names of some topics; not yet durable."""
        if (totals := self._totals) is None:
            return
        batch, whole_since_ms = database.batch(), totals.whole_since_ms
        for topic in topics:
            _, arrived_ms, name = self._named(database, topic)
            if name:
                batch.delete(_TABLE, _NAMES + topic)
                whole_since_ms = max(whole_since_ms, arrived_ms)  # no pattern will find its lanes
        if len(batch):
            self._totals = totals._replace(whole_since_ms=whole_since_ms)
            batch.put(_TABLE, _TOTALS_KEY, _TOTALS.pack(*self._totals))
            database.write(batch)

    def page(
        self,
        database: Database,
        since_ms: int,
        cursor: bytes,
        limit: int,
        selects: Callable[[bytes, str], bool],
    ) -> ForgottenPage:
        """Return the next lanes with an arrival after a time; an unknown cursor lists all.

        ``selects`` is called with the id and the name of each topic.
        """
        if (totals := self._totals) is None:
            return ForgottenPage([])

        def latest_at(number: int) -> int:
            value = database.get(_TABLE, _LANES + layout.u64(number))
            return _LANE.unpack(value)[-1] if value else 0

        @cache
        def selected_name(topic: bytes) -> str | None:
            name = self._named(database, topic)[2].decode(errors="replace")
            return name if selects(topic, name) else None

        list_id, following = _CURSOR.unpack(cursor) if len(cursor) == _CURSOR.size else (0, 0)
        if restarted := list_id != self._id:
            following = bisect_right(range(totals.end), since_ms, totals.first, key=latest_at)
        found, has_more = list[tuple[ForgottenLane, str]](), False
        for scanned, (number, lane) in enumerate(self._rows(database, following)):
            if has_more := len(found) == limit or scanned == SCANNED_MAX:
                break
            following = number + 1
            if lane.arrived_ms > since_ms and (name := selected_name(lane.parent_id)) is not None:
                found.append((lane, name))
        return ForgottenPage(found, _CURSOR.pack(self._id, following), has_more, restarted)

    @staticmethod
    def _rows(database: Database, first: int) -> Iterable[tuple[int, ForgottenLane]]:
        for key, value in database.table(_TABLE).scan(layout.u64(first), b"", _LANES):
            yield layout.read_u64(key), ForgottenLane(*_LANE.unpack(value)[:-1])

    @staticmethod
    def _named(database: Database, topic: bytes) -> tuple[int, int, bytes]:
        """Return the fields of a topic's row; without one, a number that no lane has."""
        if (value := database.get(_TABLE, _NAMES + topic)) is None:
            return -1, 0, b""
        number, arrived_ms = _NAMED.unpack_from(value)
        return number, arrived_ms, value[_NAMED.size :]
