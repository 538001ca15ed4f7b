"""`IdTable`: the part of a group's table that has the ids for which jobs have run.

A save only appends *runs*: one row with all the ids that a message has finished. Ids are hashes, so
adding each to an index at once would write a page for each. They enter and leave the index in
large sorted batches instead, and until then they are looked up in memory.

A batch takes several transactions, which keeps the log short and lets saves pass. Each of them may
be repeated, and the runs change last, so a crash in between loses nothing.
"""

import json
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import AbstractContextManager
from itertools import batched
from typing import TYPE_CHECKING, Any, Final

from luxrelay.bus import ContentId
from luxrelay.bus.seq_ranges import SeqRanges
from luxrelay.node.core.groups.values import ID_KEY_BYTES, TIME_MS_MAX, FinishedIds, split_keys
from luxrelay.node.core.groups.waiting.id_set import IdSet

if TYPE_CHECKING:
    from sqlite3 import Connection

BATCH_MAX: Final = 65_536
"""Ids that wait for the index, and that leave it together."""
ID_BYTES: Final = 80
RUN_BYTES: Final = 96
"""What an id and a run count as: their rows, with the room that pages leave free."""
_TRANSACTION_MAX: Final = 2048
_CONTENT: Final = "substr(?, 1, 16)"
"""Half of a content id names a message, which saves a fifth of the room of a plain job."""
_SCHEMA: Final = (
    # Only rows of 0.8.0 have a content id.
    (
        "CREATE TABLE IF NOT EXISTS ids"
        " (id_key, sent_ms, content_id, PRIMARY KEY (id_key, sent_ms)) WITHOUT ROWID"
    ),
    "DROP INDEX IF EXISTS ids_by_content",
    "DROP INDEX IF EXISTS ids_by_age",
    (
        "CREATE TABLE id_runs"
        " (run INTEGER PRIMARY KEY AUTOINCREMENT, content_id, sent_ms, saved_ms, keys)"
    ),
    "INSERT INTO id_runs SELECT NULL, substr(content_id, 1, 16), sent_ms, sent_ms, id_key FROM ids",
    "CREATE INDEX id_runs_by_content ON id_runs (content_id)",
    "CREATE INDEX id_runs_by_age ON id_runs (sent_ms, saved_ms)",
    (
        "CREATE TABLE id_state AS SELECT coalesce(max(run), 0) AS last_indexed,"  # noqa: S608
        f" count(*) * {ID_BYTES + RUN_BYTES} AS size_bytes, 0 AS evicted_ms FROM id_runs"
    ),
)
_ADD_WITHOUT_KEYS: Final = (
    "ALTER TABLE id_state ADD COLUMN without_keys_ms",
    "UPDATE id_state SET without_keys_ms = (SELECT coalesce(max(sent_ms), 0) FROM id_runs)",
)
# One statement takes many ids: their keys as one blob, and a JSON array with a number for each.
_KEY: Final = f"substr(?1, {ID_KEY_BYTES} * each.key + 1, {ID_KEY_BYTES})"
_EACH: Final = f"SELECT {_KEY}, each.value FROM json_each(?2) AS each"  # noqa: S608
_INDEX: Final = f"INSERT OR IGNORE INTO ids (id_key, sent_ms) {_EACH}"
_UNINDEX: Final = f"DELETE FROM ids WHERE (id_key, sent_ms) IN ({_EACH})"  # noqa: S608
_NEAR: Final = f"id_key = {_KEY} AND sent_ms > each.value - ?3 AND sent_ms < each.value + ?3"
_FINISHED: Final = f"SELECT id_key FROM json_each(?2) AS each CROSS JOIN ids WHERE {_NEAR}"  # noqa: S608
_FIRSTS: Final = (
    "SELECT id_key, due_ms FROM json_each(?2) AS each CROSS JOIN jobs INDEXED BY by_id"  # noqa: S608
    f" WHERE taken = 0 AND is_copy = 0 AND {_NEAR}"
)
_ANY_WAITS: Final = "SELECT 1 FROM jobs INDEXED BY by_id WHERE id_key IS NOT NULL LIMIT 1"
_WAKE_COPIES: Final = (
    "UPDATE jobs SET due_ms = 0, since_ms = sent_ms WHERE id_key = ? AND is_copy = 1 AND due_ms > 0"
)
_UNINDEXED: Final = (
    "SELECT run, sent_ms, keys FROM id_runs WHERE run > (SELECT last_indexed FROM id_state)"
)
_OLDEST: Final = (
    "SELECT run, sent_ms, keys FROM id_runs INDEXED BY id_runs_by_age"
    " WHERE sent_ms BETWEEN ? AND ? AND saved_ms <= ?"
    " AND run <= (SELECT last_indexed FROM id_state) ORDER BY sent_ms"
)

type _Run = tuple[int, int, bytes]
"""Its number, the timestamp of its message, and its keys."""
type _Use = Callable[[], AbstractContextManager[Connection]]


class IdTable:
    """Stores, in a group's table, the ids for which jobs have run.

    Its methods block and raise `OSError`; only one at a time may `index`, `expire` or `evict`.

    Args:
        exists: Returns whether the table has a file.
        using: Locks the table.
        changing: Does that for a transaction.
    """

    def __init__(self, exists: Callable[[], bool], using: _Use, changing: _Use) -> None:
        self._exists, self._using, self._changing = exists, using, changing
        self.unindexed = IdSet()
        self.size_bytes = 0
        self.evicted_ms = 0
        """The latest timestamp of an id that was deleted for lack of room."""

    def open(self, database: Connection) -> None:
        """Begin, in the table's first transaction."""
        columns = [row[1] for row in database.execute("PRAGMA table_info(id_state)")]
        if not columns:
            for statement in _SCHEMA:
                database.execute(statement)
        if "without_keys_ms" not in columns:
            for statement in _ADD_WITHOUT_KEYS:
                database.execute(statement)
        self._read_unindexed(database)
        self._account(database, 0)

    def _read_unindexed(self, database: Connection) -> None:
        unindexed = IdSet()
        for _, sent_ms, keys in database.execute(_UNINDEXED):
            unindexed.add(split_keys(keys), sent_ms)
        self.unindexed = unindexed

    def _account(self, database: Connection, added_bytes: int, evicted_ms: int = 0) -> None:
        update = "UPDATE id_state SET size_bytes = size_bytes + ?, evicted_ms = max(evicted_ms, ?)"
        if added_bytes or evicted_ms:
            database.execute(update, (added_bytes, evicted_ms))
        query = "SELECT size_bytes, evicted_ms FROM id_state"
        self.size_bytes, self.evicted_ms = database.execute(query).fetchone()

    def add(self, database: Connection, finished: Iterable[FinishedIds], now_ms: int) -> None:
        """Add ids in the transaction of a save, and make their waiting copies due."""
        runs: dict[tuple[ContentId, int], list[bytes]] = {}
        for content_id, sent_ms, keys in finished:
            runs.setdefault((content_id, sent_ms), []).extend(keys)
        rows = [(*message, now_ms, b"".join(keys)) for message, keys in runs.items()]
        database.executemany(f"INSERT INTO id_runs VALUES (NULL, {_CONTENT}, ?, ?, ?)", rows)  # noqa: S608
        self._account(database, sum(_bytes_of(row[-1]) for row in rows))
        if rows and database.execute(_ANY_WAITS).fetchall():
            database.executemany(_WAKE_COPIES, ((x,) for keys in runs.values() for x in keys))
        for (_, sent_ms), keys in runs.items():
            self.unindexed.add(keys, sent_ms)

    # Questions.

    def look_up(
        self, keys: Collection[bytes], sent_ms: int, window_ms: int
    ) -> tuple[set[bytes], dict[bytes, int]]:
        """Return which ids of a message have run, and when the firsts among the rows are due."""
        if not self._exists():
            return set(), {}
        values = b"".join(keys), json.dumps([sent_ms] * len(keys)), window_ms
        with self._using() as database:
            finished = self.unindexed.near(keys, sent_ms, window_ms)
            finished.update(key for (key,) in database.execute(_FINISHED, values))
            waits = database.execute(_ANY_WAITS).fetchall()
            return finished, dict(database.execute(_FIRSTS, values)) if waits else {}

    def of_message(self, content_id: ContentId) -> list[FinishedIds]:
        """Return the ids for which a message, or its records, have run."""
        query = f"SELECT sent_ms, keys FROM id_runs WHERE content_id = {_CONTENT}"  # noqa: S608
        rows = self._select(query, content_id)
        return [FinishedIds(content_id, sent_ms, split_keys(keys)) for sent_ms, keys in rows]

    def without_keys_ms(self) -> int:
        """Return the latest timestamp of an id that was hashed without its record key, or 0."""
        found = self._select("SELECT without_keys_ms FROM id_state")
        return found[0][0] if found else 0

    def oldest_ms(self) -> int | None:
        """Return the lowest timestamp of an id."""
        found = self._select("SELECT sent_ms FROM id_runs ORDER BY sent_ms LIMIT 1")
        return found[0][0] if found else None

    def _select(self, query: str, *values: object) -> list[Any]:
        if not self._exists():
            return []
        with self._using() as database:
            return database.execute(query, values).fetchall()

    # Batches.

    def index(self) -> None:
        """Move the ids that are in memory to the index."""
        if runs := self._select(_UNINDEXED):
            self._for_each_id(_INDEX, runs)
            with self._changing() as database:
                database.execute("UPDATE id_state SET last_indexed = ?", [max(runs)[0]])
                self._read_unindexed(database)

    def expire(self, times: SeqRanges, saved_ms: int) -> bool:
        """Delete ids of some timestamps that were saved by a time; return whether more are left."""
        most_bytes = 2 * BATCH_MAX * ID_BYTES  # so that they leave faster than they come
        runs = self._oldest(times, saved_ms, most_bytes)
        return self._delete(runs) >= most_bytes

    def evict(self, size_bytes: int) -> None:
        """Delete the oldest ids, up to a batch, to free so many bytes."""
        most_bytes = min(size_bytes, BATCH_MAX * ID_BYTES)
        if runs := self._oldest([(0, TIME_MS_MAX)], TIME_MS_MAX, most_bytes):
            with self._changing() as database:  # first, so that no look-up misses them unawares
                self._account(database, 0, evicted_ms=runs[-1][1])
            self._delete(runs)

    def _oldest(self, times: SeqRanges, saved_ms: int, size_bytes: int) -> list[_Run]:
        runs: list[_Run] = []
        with self._using() as database:
            for span in times:
                cursor = database.execute(_OLDEST, (*span, saved_ms))
                while size_bytes > 0 and (run := cursor.fetchone()):
                    runs.append(run)
                    size_bytes -= _bytes_of(run[2])
                cursor.close()
        return runs

    def _delete(self, runs: Sequence[_Run]) -> int:
        if size_bytes := sum(_bytes_of(keys) for _, _, keys in runs):
            self._for_each_id(_UNINDEX, runs)
            with self._changing() as database:
                database.executemany("DELETE FROM id_runs WHERE run = ?", (x[:1] for x in runs))
                self._account(database, -size_bytes)
        return size_bytes

    def _for_each_id(self, statement: str, runs: Iterable[_Run]) -> None:
        keys, times = list[bytes](), list[int]()
        for _, sent_ms, joined in runs:
            keys += (own := split_keys(joined))
            times += [sent_ms] * len(own)
        order = sorted(range(len(keys)), key=keys.__getitem__)
        for some in batched(order, _TRANSACTION_MAX, strict=False):
            values = b"".join([keys[at] for at in some]), json.dumps([times[at] for at in some])
            with self._changing() as database:
                database.execute(statement, values)


def _bytes_of(keys: bytes) -> int:
    return RUN_BYTES + ID_BYTES * len(keys) // ID_KEY_BYTES
