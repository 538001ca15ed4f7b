"""`IdTable`: the part of a group's file that has the ids for which jobs have run.

A save only appends rows, each with some ids of one message. `IdIndex` finds an id's row, and is
built from the rows: after a start in batches, and then as they come.

Each statement here takes or returns many rows as one JSON value, because Python gives up the GIL
for every row that it passes to SQLite or gets from it.
"""

import json
import threading
from collections.abc import Collection, Iterable, Sequence
from itertools import batched
from typing import Final, NamedTuple

from luxrelay.bus import ContentId
from luxrelay.bus.seq_ranges import SeqRanges
from luxrelay.node.core.groups.storage.database import Connection, DamagedError, GroupDatabase
from luxrelay.node.core.groups.values import ID_KEY_BYTES, TIME_MS_MAX, FinishedIds, split_keys
from luxrelay.node.core.groups.waiting.id_index import ROWS_MAX, IdIndex

BATCH_MAX: Final = 8192
"""The rows that are indexed or deleted in one step."""
ROW_IDS_MAX: Final = 60
"""The ids in one row. Four such rows fill a page, and the check of a hit reads little."""
ID_BYTES: Final = 32
ROW_BYTES: Final = 96
"""What an id and a row count as, with the index and the room that pages leave free."""
_CONTENT_BYTES: Final = 16
"""Half of a content id names a message, which saves a fifth of the room of a plain job."""
SCHEMA: Final = (
    "CREATE TABLE ids (number INTEGER PRIMARY KEY, content_id, sent_ms, saved_ms, keys)",
    "CREATE INDEX ids_by_content ON ids (content_id)",
    "CREATE INDEX ids_by_age ON ids (sent_ms, saved_ms)",
)
_FIRST, _SECOND, _THIRD = (f"json_extract(each.value, '$[{at}]')" for at in range(3))
_INSERT: Final = (
    f"REPLACE INTO ids SELECT ?3 + each.key, substr(?1, {_FIRST}, {_CONTENT_BYTES}), {_THIRD}, ?4,"  # noqa: S608
    f" substr(?1, {_FIRST} + {_CONTENT_BYTES}, {_SECOND}) FROM json_each(?2) AS each"
)
_CONFIRM: Final = (
    f"SELECT json_group_array({_FIRST}) FROM json_each(?2) AS each"  # noqa: S608
    f" CROSS JOIN ids ON number = {_SECOND} WHERE abs(sent_ms - ?3) < ?4"
    f" AND instr(keys, substr(?1, {ID_KEY_BYTES} * {_FIRST} + 1, {ID_KEY_BYTES}))"
)
_COUNT: Final = f"length(keys) / {ID_KEY_BYTES}"
_NEXT_ROWS: Final = (
    f"SELECT json_group_array(number), json_group_array({_COUNT}), group_concat(hex(keys), '')"  # noqa: S608
    " FROM (SELECT number, keys FROM ids WHERE number > ? AND number <= ? ORDER BY number LIMIT ?)"
)
_OLDEST: Final = (
    "SELECT json_group_array(json_array(sent_ms, number, count))"  # noqa: S608
    f" FROM (SELECT sent_ms, number, {_COUNT} AS count FROM ids INDEXED BY ids_by_age"
    " WHERE sent_ms BETWEEN ? AND ? AND saved_ms <= ? ORDER BY sent_ms LIMIT ?)"
)
_DELETE: Final = "DELETE FROM ids WHERE number IN (SELECT value FROM json_each(?))"


class IdTotals(NamedTuple):
    """What a group's file says of all its ids."""

    last_row: int = 0
    """The highest number that a row has ever had."""
    size_bytes: int = 0
    evicted_ms: int = 0
    """The latest timestamp of an id that was deleted for lack of room."""
    without_keys_ms: int = 0
    """The latest timestamp of an id that was hashed without its record key."""


class _Row(NamedTuple):
    sent_ms: int
    number: int
    ids: int


class IdTable:
    """Stores the ids for which jobs have run. Its methods block, and raise `OSError`."""

    def __init__(self, database: GroupDatabase, totals: IdTotals) -> None:
        self._database = database
        self.totals = totals
        """Whoever changes it has locked the file."""
        self._index = IdIndex(database.path.parent)
        self._indexed = 0
        """The number up to which the index has the rows."""
        self._index_lock = threading.RLock()

    def add(self, connection: Connection, finished: Iterable[FinishedIds], now_ms: int) -> IdTotals:
        """Add ids in the transaction of a save; return what `totals` is once that is committed."""
        messages: dict[tuple[ContentId, int], list[bytes]] = {}
        for content_id, sent_ms, keys in finished:
            messages.setdefault((content_id, sent_ms), []).extend(keys)
        data = bytearray()
        rows = []
        for (content_id, sent_ms), keys in messages.items():
            for some in batched(keys, ROW_IDS_MAX, strict=False):
                rows.append((len(data) + 1, ID_KEY_BYTES * len(some), sent_ms))
                data += content_id[:_CONTENT_BYTES] + b"".join(some)
        totals = self.totals
        if rows:
            connection.execute(_INSERT, (data, json.dumps(rows), totals.last_row + 1, now_ms))
        added_bytes = ROW_BYTES * len(rows) + ID_BYTES * sum(map(len, messages.values()))
        return totals._replace(
            last_row=totals.last_row + len(rows), size_bytes=totals.size_bytes + added_bytes
        )

    # Questions.

    def finished(self, keys: Collection[bytes], sent_ms: int, window_ms: int) -> set[bytes]:
        """Return which ids have run for a message that is less than a window from a time."""
        if not self.totals.size_bytes:
            return set()
        joined = b"".join(keys)
        with self._index_lock:
            while self.unindexed:
                self.index()
            candidates = self._index.candidates(joined)
        if not candidates:
            return set()
        values = joined, json.dumps(candidates), sent_ms, window_ms
        ((positions,),) = self._database.select(_CONFIRM, *values)
        return set(map(list(keys).__getitem__, json.loads(positions)))

    def of_message(self, content_id: ContentId) -> list[FinishedIds]:
        """Return the ids for which a message, or its records, have run."""
        if not self.totals.size_bytes:
            return []
        query = "SELECT sent_ms, keys FROM ids WHERE content_id = ?"
        rows = self._database.select(query, content_id[:_CONTENT_BYTES])
        return [FinishedIds(content_id, sent_ms, split_keys(keys)) for sent_ms, keys in rows]

    def oldest_ms(self) -> int | None:
        """Return the lowest timestamp of an id."""
        if not self.totals.size_bytes:
            return None
        found: int | None = self._database.select("SELECT min(sent_ms) FROM ids")[0][0]
        return found

    # Batches.

    @property
    def unindexed(self) -> int:
        """An upper bound of the rows that `index` has yet to read."""
        return self.totals.last_row - self._indexed

    def index(self) -> None:
        """Add the next batch of rows to the index."""
        with self._index_lock:
            last = min(self.totals.last_row, self._indexed + ROWS_MAX)
            if last == self._indexed:
                return
            with self._database.using() as connection:
                found = connection.execute(_NEXT_ROWS, (self._indexed, last, BATCH_MAX)).fetchone()
                rows, counts = map(json.loads, found[:2])
                keys = bytes.fromhex(found[2] or "")
                if not all(counts) or len(keys) != ID_KEY_BYTES * sum(counts):
                    raise DamagedError(0, "a row of ids is damaged", str(self._database.path))
            if rows:
                self._index.add(rows, counts, keys)
            self._indexed = max(rows) if len(rows) == BATCH_MAX else last

    def expire(self, times: SeqRanges, saved_ms: int) -> bool:
        """Delete ids of some timestamps that were saved by a time; return whether more are left."""
        rows = self._oldest(times, saved_ms)
        self._delete(rows)
        return len(rows) == BATCH_MAX

    def evict(self, size_bytes: int) -> None:
        """Delete the oldest ids, up to a batch, to free a number of bytes."""
        rows = []
        for row in self._oldest([(0, TIME_MS_MAX)], TIME_MS_MAX):
            if size_bytes > 0:
                rows.append(row)
                size_bytes -= _bytes_of(row)
        if rows:
            self._delete(rows, evicted_ms=rows[-1].sent_ms)
            return
        with self._database.lock:  # or a wrong total would have this called for ever
            if not self._database.select("SELECT 1 FROM ids LIMIT 1"):
                self.totals = self.totals._replace(size_bytes=0)

    def _oldest(self, times: SeqRanges, saved_ms: int) -> list[_Row]:
        rows: list[_Row] = []
        for span in times:
            if len(rows) < BATCH_MAX:
                ((found,),) = self._database.select(_OLDEST, *span, saved_ms, BATCH_MAX - len(rows))
                rows += map(_Row._make, json.loads(found))
        return sorted(rows)

    def _delete(self, rows: Sequence[_Row], evicted_ms: int = 0) -> None:
        if not rows:
            return
        numbers = json.dumps([row.number for row in rows])
        with self._index_lock:
            with self._database.lock:
                self._database.change(lambda x: x.execute(_DELETE, [numbers]))
                self.totals = self.totals._replace(
                    size_bytes=self.totals.size_bytes - sum(map(_bytes_of, rows)),
                    evicted_ms=max(self.totals.evicted_ms, evicted_ms),
                )
            self._index.remove((x.number, x.ids) for x in rows if x.number <= self._indexed)


def _bytes_of(row: _Row) -> int:
    return ROW_BYTES + ID_BYTES * row.ids
