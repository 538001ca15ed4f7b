"""`WaitingTable`: the part of a group's file that has its waiting jobs and finished slots.

A change of its rows becomes durable with the next save, together with the lanes that account for
it. Each lane knows the span of its rows. If the file is damaged, the group reads those spans again:
that repeats jobs and skips none.
"""

import json
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus.constants import MAX_U64, NAMESPACE_BYTES
from luxrelay.bus.seq_ranges import SeqRanges, union
from luxrelay.node.core.groups.keys import index
from luxrelay.node.core.groups.storage.database import Change, Connection, GroupDatabase
from luxrelay.node.core.groups.storage.saved_jobs import ERROR_MARK, pack_json, pack_of
from luxrelay.node.core.groups.values import (
    ID_KEY_BYTES,
    NEVER_MS,
    FinishedIds,
    FinishedMessage,
    Slot,
    WaitingRow,
)

FINISHED_MAX: Final = 4 * 1024 * 1024
"""The earliest finished slots that are remembered: a peer that returns after an absence offers its
jobs again from where it stopped."""
LATEST_FINISHED_MAX: Final = 256 * 1024
"""The latest ones that are remembered too, because the other peers may still have their jobs."""
DROPPED_LANES_MAX: Final = 16_384
"""Lanes whose dropped slots have a span; beyond it, one span covers all slots of all lanes."""
SCHEMA: Final = (
    (
        "CREATE TABLE jobs (number INTEGER PRIMARY KEY, slot, content_id, due_ms, since_ms,"
        " attempts, suspect, reason, id_key, sent_ms, is_copy, records, pack)"
    ),
    "CREATE INDEX by_slot ON jobs (slot)",
    "CREATE INDEX by_due ON jobs (due_ms)",
    "CREATE INDEX by_age ON jobs (since_ms) WHERE since_ms > 0",
    "CREATE INDEX firsts_by_id ON jobs (id_key) WHERE id_key IS NOT NULL AND is_copy = 0",
    "CREATE INDEX copies_by_id ON jobs (id_key) WHERE is_copy = 1",
    # The texts of a job or a pack lie apart, so that an erasure can write all their pages again.
    "CREATE TABLE errors (job INTEGER PRIMARY KEY, error, pack)",
    (
        "CREATE TRIGGER errors_go AFTER DELETE ON jobs"
        " BEGIN DELETE FROM errors WHERE job = old.number; END"
    ),
    *index.SCHEMA,
    # The rowids are in the order of arrival.
    "CREATE TABLE finished (slot, content_id, at_ms, UNIQUE (slot, content_id))",
    # The span of each lane's finished slots that found no room; an empty lane stands for all.
    "CREATE TABLE dropped (lane PRIMARY KEY, low, high, at_ms) WITHOUT ROWID",
)
_COLUMNS: Final = (
    "slot, content_id, due_ms, since_ms, attempts, suspect, reason, coalesce(error, ''),"
    " coalesce(errors.pack, jobs.pack)"
)
_ROWS: Final = f"SELECT {_COLUMNS} FROM jobs LEFT JOIN errors ON job = number WHERE "  # noqa: S608
_WITH_ERRORS: Final = f"SELECT job, {_COLUMNS} FROM errors CROSS JOIN jobs ON number = job"  # noqa: S608
_SLOTS: Final = "SELECT slot FROM jobs WHERE slot BETWEEN ? AND ? ORDER BY slot "
# These two take the keys of ids as one blob, and the position of each in a JSON array.
_ID_KEY: Final = f"substr(?1, each.value, {ID_KEY_BYTES})"
_FIRSTS: Final = (
    f"SELECT id_key, due_ms FROM json_each(?2) AS each CROSS JOIN jobs ON id_key = {_ID_KEY}"  # noqa: S608
    " WHERE is_copy = 0 AND abs(sent_ms - ?3) < ?4"
)
_WAKE_COPIES: Final = (
    "UPDATE jobs SET due_ms = 0, since_ms = sent_ms WHERE is_copy = 1 AND +due_ms > 0"  # noqa: S608
    f" AND id_key IN (SELECT {_ID_KEY} FROM json_each(?2) AS each)"
)
_SUMMARY: Final = (
    "SELECT (SELECT min(due_ms) FROM jobs),"
    " EXISTS (SELECT 1 FROM jobs INDEXED BY firsts_by_id WHERE id_key IS NOT NULL AND is_copy = 0),"
    " EXISTS (SELECT 1 FROM jobs INDEXED BY copies_by_id WHERE is_copy = 1)"
)
_SURPLUS: Final = (
    " FROM finished WHERE rowid"
    " BETWEEN (SELECT min(rowid) FROM finished) + ? AND (SELECT max(rowid) FROM finished) - ?"
)
_WIDEN_DROPPED: Final = (
    "INSERT INTO dropped VALUES (?1, ?2, ?2, ?3) ON CONFLICT (lane)"
    " DO UPDATE SET low = min(low, ?2), high = max(high, ?2), at_ms = ?3"
)


class WaitingTable:
    """Stores a group's waiting jobs and finished slots; it is empty until `load` is called.

    Any thread may call its methods. They block, and raise `OSError`.
    """

    def __init__(self, database: GroupDatabase) -> None:
        self._database = database
        self.next_due_ms: int | None = None
        """When the first row is due; None without one."""
        self._has_firsts = False
        self._has_copies = False
        self._has_finished = False
        self.has_errors = False
        """Whether an error text was written since the last erasure."""
        self._taken: set[bytes] = set()
        """The slots whose rows the last save still had."""

    def load(self) -> None:
        """Learn what the file has, so that questions about what it lacks need not open it."""
        with self._database.using() as connection:
            self._summarize(connection)
            self._has_finished = any(connection.execute("SELECT 1 FROM finished LIMIT 1"))

    def _summarize(self, connection: Connection) -> None:
        self.next_due_ms, self._has_firsts, self._has_copies = _summary(connection)

    @property
    def has_rows(self) -> bool:
        """Whether any job waits here."""
        return self.next_due_ms is not None

    def _select(self, query: str, *values: object) -> list[Any]:
        return self._database.select(query, *values) if self.has_rows else []

    def _change[Result](self, change: Change[Result]) -> Result:
        # The summary is taken only here, since a change that is applied again has an outdated one.
        with self._database.lock:
            result, summary = self._database.change(lambda x: (change(x), _summary(x)))
            self.next_due_ms, self._has_firsts, self._has_copies = summary
        return result

    # Waiting jobs.

    def add(self, rows: Sequence[WaitingRow]) -> None:
        """Add rows."""
        self._change(lambda connection: self.insert(connection, rows))

    def insert(self, connection: Connection, rows: Sequence[WaitingRow]) -> None:
        """Add rows in a transaction that the caller has."""
        insert = "INSERT INTO jobs VALUES (NULL,?,?,?,?,?,?,?,?,?,?,?,?)"
        for row in rows:
            pack = row.pack and json.dumps(pack_json(row.pack))
            has_errors = bool(row.error) or ERROR_MARK in (pack or "")
            values = *_values(row), "" if pack and has_errors else pack
            number = connection.execute(insert, values).lastrowid
            if has_errors:
                self.has_errors = True
                connection.execute("INSERT INTO errors VALUES (?, ?, ?)", (number, row.error, pack))
            if row.keys:
                index.add(connection, number, row.keys)

    def due(self, now_ms: int, limit: int) -> list[Slot]:
        """Return the slots of the rows that are due first."""
        query = "SELECT slot FROM jobs WHERE due_ms <= ? ORDER BY due_ms LIMIT ?"
        with self._database.using() as connection:
            if not (found := connection.execute(query, (now_ms, limit)).fetchall()):
                self._summarize(connection)  # a save that woke copies has failed
        return list(dict.fromkeys(_slot(key) for (key,) in found))

    def slots(self, lane: NamespaceId, ranges: SeqRanges, limit: int) -> list[Slot]:
        """Return the lowest slots in some ranges that have rows."""
        keys: list[bytes] = []
        for first, last in ranges:
            if len(keys) < limit:
                bounds = _key((lane, first)), _key((lane, last))
                keys += (x for (x,) in self._select(_SLOTS + "LIMIT ?", *bounds, limit - len(keys)))
        return list(map(_slot, dict.fromkeys(keys)))

    def take(
        self, slots: Collection[Slot]
    ) -> tuple[list[WaitingRow], dict[NamespaceId, tuple[int, int]]]:
        """Remove the rows of slots; return them, and their lanes' new spans."""
        keys = list(map(_key, slots))

        def delete(
            connection: Connection,
        ) -> tuple[list[WaitingRow], dict[NamespaceId, tuple[int, int]]]:
            rows: list[WaitingRow] = []
            for key in keys:
                found = list(map(row_of, connection.execute(_ROWS + "slot = ?", [key])))
                if entries := index.of_slot(connection, key):
                    found[0] = found[0]._replace(keys=entries)
                rows += found
            connection.executemany("DELETE FROM jobs WHERE slot = ?", zip(keys))
            self._taken.update(keys)
            return rows, {lane: _span(connection, lane) for lane in {x for x, _ in slots}}

        return self._change(delete)

    def seqs(self, lane: NamespaceId, first: int, last: int, limit: int) -> list[int]:
        """Return the lowest sequences of a range that have a row, now or in the last save."""
        query = "SELECT DISTINCT slot FROM jobs WHERE slot BETWEEN ? AND ? ORDER BY slot LIMIT ?"
        low, high = _key((lane, first)), _key((lane, last))
        with self._database.using() as connection:
            keys = {key for (key,) in connection.execute(query, (low, high, limit))}
            keys.update(key for key in self._taken if low <= key <= high)
        return [_slot(key)[1] for key in sorted(keys)[:limit]]

    def forget_taken(self) -> None:
        """Record that the removals are saved; it does not block."""
        self._taken = set()

    def count(self, lane: NamespaceId) -> int:
        """Return how many rows a lane has."""
        query = "SELECT count(*) FROM jobs WHERE slot BETWEEN ? AND ?"
        return sum(x for (x,) in self._select(query, _key((lane, 0)), _key((lane, MAX_U64))))

    def firsts(self, keys: Collection[bytes], sent_ms: int, window_ms: int) -> dict[bytes, int]:
        """Return when the rows are due that will run for some ids of a message."""
        if not self._has_firsts:
            return {}
        return dict(self._select(_FIRSTS, *_joined(keys), sent_ms, window_ms))

    def failed(self, after: Slot, limit: int) -> list[WaitingRow]:
        """Return the lowest rows above a slot that are packs or have failed, up to a weight."""
        query = _ROWS + "slot > ? AND (attempts > 0 OR jobs.pack IS NOT NULL) ORDER BY slot LIMIT ?"
        rows = []
        for row in map(row_of, self._select(query, _key(after), limit)):
            rows.append(row)
            if (limit := limit - max(1, row.failed)) <= 0:
                break
        return rows

    def rows(self, slot: Slot) -> list[WaitingRow]:
        """Return the rows of a slot."""
        return list(map(row_of, self._select(_ROWS + "slot = ?", _key(slot))))

    def oldest_due(self, now_ms: int) -> WaitingRow | None:
        """Return the row with the lowest ``since_ms`` among those that are due."""
        if self.next_due_ms is None or self.next_due_ms > now_ms:
            return None
        query = "since_ms > 0 AND since_ms <= ?1 AND +due_ms <= ?1 ORDER BY since_ms LIMIT 1"
        found = self._select(_ROWS + query, now_ms)
        return row_of(found[0]) if found else None

    def first_since(self, time_ms: int) -> int | None:
        """Return the lowest ``since_ms`` of a row from a time on."""
        query = "SELECT since_ms FROM jobs WHERE since_ms > 0 AND since_ms >= ?"
        found = self._select(query + " ORDER BY since_ms LIMIT 1", time_ms)
        return found[0][0] if found else None

    def count_delayed(self, now_ms: int) -> int:
        """Return how many jobs are not due; a row never read has its delay in ``since_ms``."""
        query = "SELECT sum(records) FROM jobs WHERE max(due_ms, since_ms) > ?"
        return sum(count or 0 for (count,) in self._select(query + " AND reason = ''", now_ms))

    def count_further_records(self) -> int:
        """Return how many records the rows have beyond one each."""
        query = "SELECT sum(records - 1) FROM jobs WHERE pack IS NOT NULL"
        return sum(count or 0 for (count,) in self._select(query))

    # Keys.

    def follow_keys(
        self, questions: Mapping[bytes, bytes], ahead: int, now_ms: int
    ) -> tuple[dict[bytes, bytes], bool]:
        """Return `index.follow`, and whether the table has any keys."""
        if not self.has_rows:
            return {}, False
        return self._change(lambda x: (index.follow(x, questions, ahead, now_ms), index.has_any(x)))

    def wake_keys(self) -> None:
        """Do as `index.wake_firsts` does."""
        if self.has_rows:
            self._change(index.wake_firsts)

    # Finished slots.

    def finished(
        self, lane: NamespaceId, ranges: SeqRanges, limit: int
    ) -> dict[int, list[ContentId]]:
        """Return the contents of the lowest finished slots in some ranges."""
        query = (
            "SELECT slot, content_id FROM finished WHERE slot IN (SELECT DISTINCT slot"
            " FROM finished WHERE slot BETWEEN ? AND ? ORDER BY slot LIMIT ?)"
        )
        found: dict[int, list[ContentId]] = {}
        for first, last in ranges:
            if len(found) < limit:
                bounds = _key((lane, first)), _key((lane, last))
                for key, content_id in self._select_finished(query, *bounds, limit - len(found)):
                    found.setdefault(_slot(key)[1], []).append(content_id)
        return found

    def dropped(self, lane: NamespaceId) -> SeqRanges:
        """Return where slots were dropped for lack of room, and would not be forgotten yet."""
        found = self._select_finished("SELECT low, high FROM dropped WHERE lane IN (?, x'')", lane)
        return union((int.from_bytes(low), int.from_bytes(high)) for low, high in found)

    def forget_finished(self, before_ms: int, limit: int) -> int:
        """Delete some slots that were finished before a time; return how many."""
        oldest = self._select_finished("SELECT rowid, at_ms FROM finished ORDER BY rowid LIMIT 1")
        if not oldest or oldest[0][1] >= before_ms:
            return 0
        query = "DELETE FROM finished WHERE rowid < ? AND at_ms < ?"

        def delete(connection: Connection) -> int:
            connection.execute("DELETE FROM dropped WHERE at_ms < ?", [before_ms])
            return connection.execute(query, (oldest[0][0] + limit, before_ms)).rowcount

        return self._database.change(delete)

    def _select_finished(self, query: str, *values: object) -> list[Any]:
        return self._database.select(query, *values) if self._has_finished else []

    # In the transaction of a save.

    def add_finished(
        self, connection: Connection, finished: Sequence[FinishedMessage], now_ms: int
    ) -> None:
        """Add finished slots."""
        if finished:
            self._has_finished = True
            slots = ((_key(x[:2]), x.content_id, now_ms) for x in finished)
            connection.executemany("INSERT OR IGNORE INTO finished VALUES (?, ?, ?)", slots)
            _drop_finished(connection, now_ms)

    def wake_copies(self, connection: Connection, finished: Collection[FinishedIds]) -> None:
        """Make the rows due that are copies of jobs which have run."""
        if finished and self._has_copies:
            connection.execute(_WAKE_COPIES, _joined([x for ids in finished for x in ids.keys]))
            self._summarize(connection)

    def clear_errors(
        self, connection: Connection, cleared: Callable[[WaitingRow], WaitingRow]
    ) -> bool:
        """Write the error texts again, as ``cleared`` returns them; return whether any is left."""
        rows = {job: cleared(row_of(rest)) for job, *rest in connection.execute(_WITH_ERRORS)}
        # SQLite leaves copies behind when it moves rows between pages, so all the pages must go.
        connection.execute("DELETE FROM errors")
        values = (
            (job, x.error, x.pack and json.dumps(pack_json(x.pack))) for job, x in rows.items()
        )
        connection.executemany("INSERT INTO errors VALUES (?, ?, ?)", values)
        return bool(rows)


def _drop_finished(connection: Connection, now_ms: int) -> None:
    """Replace the finished slots beyond the limits with their spans."""
    limits = FINISHED_MAX, LATEST_FINISHED_MAX
    if not (keys := connection.execute("SELECT slot" + _SURPLUS, limits).fetchall()):
        return
    connection.execute("DELETE" + _SURPLUS, limits)
    slots = ((key[:NAMESPACE_BYTES], key[NAMESPACE_BYTES:], now_ms) for (key,) in keys)
    connection.executemany(_WIDEN_DROPPED, slots)
    if connection.execute("SELECT count(*) FROM dropped").fetchone()[0] > DROPPED_LANES_MAX:
        connection.execute("DELETE FROM dropped")
        everything = b"", bytes(8), MAX_U64.to_bytes(8), now_ms
        connection.execute("INSERT INTO dropped VALUES (?, ?, ?, ?)", everything)


def _summary(connection: Connection) -> tuple[int | None, bool, bool]:
    next_due_ms, has_firsts, has_copies = connection.execute(_SUMMARY).fetchone()
    return next_due_ms, bool(has_firsts), bool(has_copies)


def _span(connection: Connection, lane: NamespaceId) -> tuple[int, int]:
    bounds = _key((lane, 0)), _key((lane, MAX_U64))
    first = connection.execute(_SLOTS + "LIMIT 1", bounds).fetchone()
    last = connection.execute(_SLOTS + "DESC LIMIT 1", bounds).fetchone()
    return (_slot(first[0])[1], _slot(last[0])[1]) if first else (0, 0)


def _joined(keys: Collection[bytes]) -> tuple[bytes, str]:
    joined = b"".join(keys)
    return joined, json.dumps(list(range(1, len(joined), ID_KEY_BYTES)))


def _key(slot: Slot) -> bytes:
    """Return a slot as bytes, since SQLite's integers end at half the range of sequences."""
    return slot[0] + slot[1].to_bytes(8)


def _slot(key: bytes) -> Slot:
    return NamespaceId(key[:NAMESPACE_BYTES]), int.from_bytes(key[NAMESPACE_BYTES:])


def _values(row: WaitingRow) -> tuple[object, ...]:
    records = 1 if row.pack is None else row.pack.unfinished.bit_count()
    return _key(row.slot), *row[1:7], *(row.job_id or (None, None)), row.is_copy, records


def row_of(values: Sequence[Any]) -> WaitingRow:
    """Return the job that some columns describe, without its id and its keys."""
    key, content_id, due_ms, since_ms, attempts, suspect, reason, error, text = values
    pack = None
    with suppress(ValueError, TypeError, AttributeError):  # without it the records are repeated
        pack = pack_of(json.loads(text)) if text else None
    state = attempts, bool(suspect), reason, error
    due_ms = 0 if due_ms == NEVER_MS else due_ms  # once read again, its keys hold it
    return WaitingRow(_slot(key), content_id, due_ms, since_ms, *state, pack=pack)
