"""`WaitingTable`: a group's waiting jobs, finished ids and slots, in SQLite beside its file.

The group's file names a *version* of the table, and the two are synced one after the other, the
table first. A row therefore records in which version it was added and in which it was taken, and
opening undoes what is later than the file. A taken row is deleted once a saved file is past it.

A table that is missing, damaged or does not have the file's version is *lost*. The file has the
span of each lane's rows, and the group then reads those spans again: that repeats jobs and skips
none. The keys of a row count only while that row does. A group creates its table only when it has
something to put there.
"""

import errno
import json
import os
import sqlite3
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from luxrelay.base.os import fs
from luxrelay.base.os.files import make_folder, sync_folder
from luxrelay.base.os.system import open_file
from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus.constants import MAX_U64, NAMESPACE_BYTES
from luxrelay.bus.seq_ranges import SeqRanges, union
from luxrelay.node.core.groups.keys import index
from luxrelay.node.core.groups.storage.saved_jobs import pack_json, pack_of
from luxrelay.node.core.groups.values import (
    NEVER_MS,
    FinishedIds,
    FinishedMessage,
    Slot,
    TableVersion,
    WaitingRow,
)
from luxrelay.node.core.groups.waiting.id_table import IdTable

CACHE_KIB: Final = 1024
"""All that a table keeps in memory, however many rows it has."""
FINISHED_MAX: Final = 4 * 1024 * 1024
"""The earliest finished slots that are remembered: a peer that returns after an absence offers its
jobs again from where it stopped."""
LATEST_FINISHED_MAX: Final = 256 * 1024
"""The latest ones that are remembered too, because the other peers may still have their jobs."""
DROPPED_LANES_MAX: Final = 16_384
"""Lanes whose dropped slots have a span; beyond it, one span covers all slots of all lanes."""
_LOG_BYTES_MAX: Final = 8 * 1024 * 1024
_SCHEMA: Final = (
    "CREATE TABLE version (identity, newest, oldest, syncs)",
    (
        "CREATE TABLE jobs (slot, content_id, due_ms, since_ms, attempts, suspect, reason, error,"
        " id_key, sent_ms, is_copy, added, taken)"
    ),
    "CREATE INDEX by_slot ON jobs (slot)",
    "CREATE INDEX by_due ON jobs (due_ms) WHERE taken = 0",
    "CREATE INDEX by_age ON jobs (since_ms) WHERE taken = 0 AND since_ms > 0",
    "CREATE INDEX by_id ON jobs (id_key, is_copy) WHERE id_key IS NOT NULL",
    "CREATE INDEX by_taken ON jobs (taken) WHERE taken > 0",
    # The rowids are in the order of arrival.
    "CREATE TABLE finished (slot, content_id, at_ms, UNIQUE (slot, content_id))",
)
_PACK_COLUMNS: Final = (
    "ALTER TABLE jobs ADD COLUMN pack",
    "ALTER TABLE jobs ADD COLUMN records DEFAULT 1",
)
"""The state of a pack as JSON, and its unfinished records; a table without them gets them."""
_DROPPED_SCHEMA: Final = (
    "CREATE TABLE IF NOT EXISTS dropped (lane PRIMARY KEY, low, high, at_ms) WITHOUT ROWID"
)
"""The span of each lane's finished slots that found no room; an empty lane stands for all."""
_ROWS: Final = (
    "SELECT slot, content_id, due_ms, since_ms, attempts, suspect, reason, error, pack FROM jobs"
    " WHERE taken = 0 AND "
)
_WITH_ERRORS: Final = (
    "SELECT rowid, slot, content_id, due_ms, since_ms, attempts, suspect, reason, error, pack"
    " FROM jobs WHERE error != '' OR instr(pack, '\"dead\"')"
)
_SLOTS: Final = "SELECT slot FROM jobs WHERE taken = 0 AND slot BETWEEN ? AND ? ORDER BY slot "
_SURPLUS: Final = (
    " FROM finished WHERE rowid"
    " BETWEEN (SELECT min(rowid) FROM finished) + ? AND (SELECT max(rowid) FROM finished) - ?"
)
_WIDEN_DROPPED: Final = (
    "INSERT INTO dropped VALUES (?1, ?2, ?2, ?3) ON CONFLICT (lane)"
    " DO UPDATE SET low = min(low, ?2), high = max(high, ?2), at_ms = ?3"
)


class WaitingTable:
    """Stores a group's waiting jobs, finished ids and finished slots in SQLite.

    Any thread may call its methods. They block, and raise `OSError`.

    Args:
        path: Its file.
        version: What the group's file names.
        exists: False for a table that is yet to be created.
    """

    def __init__(self, path: Path, version: TableVersion, *, exists: bool) -> None:
        self.path, self._version, self.exists = path, version, exists
        self._lock = threading.Lock()
        self._database: sqlite3.Connection | None = None
        self.lost = False
        """It is of no further use, and the group needs a new one."""
        self.next_due_ms: int | None = 0 if exists else None
        """When the first row is due; None without one, and 0 until the table is opened."""
        self.ids = IdTable(lambda: self.exists, self._using, self._changing)

    # Waiting jobs.

    def add(self, rows: Iterable[WaitingRow], number: int) -> None:
        """Add rows in a new version."""
        insert = "INSERT INTO jobs VALUES (?,?,?,?,?,?,?,?,?,?,?,?,?,?,?)"
        with self._changing() as database:
            for row in rows:
                cursor = database.execute(insert, _values(row, number))
                if row.keys:
                    index.add(database, cursor.lastrowid, row.keys)
            database.execute("UPDATE version SET newest = ?", [number])

    def clear_errors(self, cleared: Callable[[WaitingRow], WaitingRow]) -> None:
        """Rewrite the error texts of all rows, and empty the log that has their old values."""
        if not self.exists or self.lost:
            return
        with self._changing(durable=True) as database:
            for rowid, *values in database.execute(_WITH_ERRORS).fetchall():
                if (row := cleared(before := _row(values))) != before:
                    pack = row.pack and json.dumps(pack_json(row.pack))
                    change = "UPDATE jobs SET error = ?, pack = ? WHERE rowid = ?"
                    database.execute(change, (row.error, pack, rowid))
        with self._using() as database:
            database.execute("PRAGMA wal_checkpoint(TRUNCATE)")

    def due(self, now_ms: int, limit: int) -> list[Slot]:
        """Return the slots of the rows that are due first."""
        query = "SELECT slot FROM jobs WHERE taken = 0 AND due_ms <= ? ORDER BY due_ms LIMIT ?"
        return list(dict.fromkeys(_slot(key) for (key,) in self._select(query, now_ms, limit)))

    def slots(self, lane: NamespaceId, ranges: SeqRanges, limit: int) -> list[Slot]:
        """Return the lowest slots in some ranges that have rows."""
        keys: list[bytes] = []
        for first, last in ranges:
            if len(keys) < limit:
                bounds = _key((lane, first)), _key((lane, last))
                keys += (x for (x,) in self._select(_SLOTS + "LIMIT ?", *bounds, limit - len(keys)))
        return list(map(_slot, dict.fromkeys(keys)))

    def take(
        self, slots: Collection[Slot], number: int
    ) -> tuple[list[WaitingRow], dict[NamespaceId, tuple[int, int]]]:
        """Remove the rows of slots in a new version; return them, and their lanes' new spans."""
        rows, spans, keys = list[WaitingRow](), {}, list(map(_key, slots))
        with self._changing() as database:
            for key in keys:
                found = list(map(_row, database.execute(_ROWS + "slot = ?", [key])))
                if entries := index.of_slot(database, key):
                    found[0] = found[0]._replace(keys=entries)
                rows += found
            update = "UPDATE jobs SET taken = ? WHERE taken = 0 AND slot = ?"
            database.executemany(update, ((number, key) for key in keys))
            database.execute("UPDATE version SET newest = ?", [number])
            for lane in {lane for lane, _ in slots}:
                bounds = _key((lane, 0)), _key((lane, MAX_U64))
                first = database.execute(_SLOTS + "LIMIT 1", bounds).fetchone()
                last = database.execute(_SLOTS + "DESC LIMIT 1", bounds).fetchone()
                spans[lane] = (_slot(first[0])[1], _slot(last[0])[1]) if first else (0, 0)
        return rows, spans

    def seqs(self, lane: NamespaceId, first: int, last: int, limit: int) -> list[int]:
        """Return the lowest sequences of a range that have a row, now or in the saved version."""
        query = "SELECT DISTINCT slot FROM jobs WHERE slot BETWEEN ? AND ? ORDER BY slot LIMIT ?"
        found = self._select(query, _key((lane, first)), _key((lane, last)), limit)
        return [_slot(key)[1] for (key,) in found]

    def failed(self, after: Slot, limit: int) -> list[WaitingRow]:
        """Return the lowest rows above a slot that are packs or have failed, up to a weight."""
        query = _ROWS + "slot > ? AND (attempts > 0 OR pack IS NOT NULL) ORDER BY slot LIMIT ?"
        rows = []
        for row in map(_row, self._select(query, _key(after), limit)):
            rows.append(row)
            if (limit := limit - max(1, row.failed)) <= 0:
                break
        return rows

    def rows(self, slot: Slot) -> list[WaitingRow]:
        """Return the rows of a slot."""
        return list(map(_row, self._select(_ROWS + "slot = ?", _key(slot))))

    def oldest_due(self, now_ms: int) -> WaitingRow | None:
        """Return the row with the lowest ``since_ms`` among those that are due."""
        if self.next_due_ms is None or self.next_due_ms > now_ms:
            return None
        query = "since_ms > 0 AND since_ms <= ?1 AND +due_ms <= ?1 ORDER BY since_ms LIMIT 1"
        found = self._select(_ROWS + query, now_ms)
        return _row(found[0]) if found else None

    def first_since(self, time_ms: int) -> int | None:
        """Return the lowest ``since_ms`` of a row from a time on."""
        query = "SELECT since_ms FROM jobs WHERE taken = 0 AND since_ms > 0 AND since_ms >= ?"
        found = self._select(query + " ORDER BY since_ms LIMIT 1", time_ms)
        return found[0][0] if found else None

    def count_delayed(self, now_ms: int) -> int:
        """Return how many jobs are not due; a row never read has its delay in ``since_ms``."""
        query = "SELECT sum(records) FROM jobs WHERE taken = 0 AND max(due_ms, since_ms) > ?"
        return sum(count or 0 for (count,) in self._select(query + " AND reason = ''", now_ms))

    def count_further_records(self) -> int:
        """Return how many records the rows have beyond one each."""
        query = "SELECT sum(records - 1) FROM jobs WHERE taken = 0 AND pack IS NOT NULL"
        return sum(count or 0 for (count,) in self._select(query))

    # Keys.

    def follow_keys(
        self, questions: Mapping[bytes, bytes], ahead: int, now_ms: int
    ) -> tuple[dict[bytes, bytes], bool]:
        """Return `index.follow`, and whether the table has any keys."""
        if not self.exists:
            return {}, False
        with self._changing() as database:
            return index.follow(database, questions, ahead, now_ms), index.has_any(database)

    def wake_keys(self) -> None:
        """Do as `index.wake_firsts` does."""
        if self.exists:
            with self._changing() as database:
                index.wake_firsts(database)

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
                for key, content_id in self._select(query, *bounds, limit - len(found)):
                    found.setdefault(_slot(key)[1], []).append(content_id)
        return found

    def dropped(self, lane: NamespaceId) -> SeqRanges:
        """Return where slots were dropped for lack of room, and would not be forgotten yet."""
        found = self._select("SELECT low, high FROM dropped WHERE lane IN (?, x'')", lane)
        return union((int.from_bytes(low), int.from_bytes(high)) for low, high in found)

    def forget_finished(self, before_ms: int, limit: int) -> int:
        """Delete some slots that were finished before a time; return how many."""
        oldest = self._select("SELECT rowid, at_ms FROM finished ORDER BY rowid LIMIT 1")
        if not oldest or oldest[0][1] >= before_ms:
            return 0
        query = "DELETE FROM finished WHERE rowid < ? AND at_ms < ?"
        with self._changing() as database:
            database.execute("DELETE FROM dropped WHERE at_ms < ?", [before_ms])
            return database.execute(query, (oldest[0][0] + limit, before_ms)).rowcount

    # Its file.

    def sync(
        self,
        ids: Iterable[FinishedIds],
        saved: int,
        finished: Sequence[FinishedMessage] = (),
        now_ms: int = 0,
    ) -> None:
        """Add finished ids and slots, and make all versions durable; the file has ``saved``."""
        with self._changing(durable=True) as database:
            if finished:
                slots = ((_key(x[:2]), x.content_id, now_ms) for x in finished)
                database.executemany("INSERT OR IGNORE INTO finished VALUES (?, ?, ?)", slots)
                _drop_finished(database, now_ms)
            self.ids.add(database, ids, now_ms)
            database.execute("DELETE FROM jobs WHERE taken > 0 AND taken <= ?", [saved])
            # The counter changes a page, without which a commit would sync nothing.
            database.execute("UPDATE version SET oldest = ?, syncs = syncs + 1", [saved])

    def close(self) -> None:
        """End its use."""
        with self._lock:
            self.lost, database, self._database = True, self._database, None
            if database is not None:
                with suppress(sqlite3.Error):  # what was synced is in its log
                    database.close()

    def remove(self) -> None:
        """Close it, and delete its files."""
        self.close()
        self._unlink()

    def _unlink(self) -> None:
        for suffix in ("-wal", "-journal", ""):
            self.path.with_name(self.path.name + suffix).unlink(missing_ok=True)

    def _select(self, query: str, *values: object) -> list[Any]:
        if not self.exists:
            return []
        with self._using() as database:
            return database.execute(query, values).fetchall()

    @contextmanager
    def _changing(self, *, durable: bool = False) -> Iterator[sqlite3.Connection]:
        with self._using() as database:
            database.execute(f"PRAGMA synchronous = {'FULL' if durable else 'NORMAL'}")
            with database:
                database.execute("BEGIN")
                yield database
                next_due_ms = _next_due_ms(database)
            self.next_due_ms = next_due_ms

    @contextmanager
    def _using(self) -> Iterator[sqlite3.Connection]:
        with self._lock:
            try:
                if self._database is None and not self.lost:
                    self._database = self._connect()
                if self._database is None or self.lost:
                    raise sqlite3.DatabaseError("it does not fit the state of its group")
                yield self._database
            except sqlite3.Error as error:
                code = getattr(error, "sqlite_errorcode", 0) & 0xFF
                is_damage = code == sqlite3.SQLITE_ERROR or type(error) is sqlite3.DatabaseError
                self.lost |= is_damage
                raise OSError(errno.EIO, str(error), str(self.path)) from error

    def _connect(self) -> sqlite3.Connection | None:
        if not self.exists:
            make_folder(self.path.parent)
            self._unlink()  # of a group that was lost, or whose file names no table
            os.close(open_file(self.path, os.O_WRONLY | os.O_CREAT))  # for its mode
            sync_folder(self.path.parent)
        elif not fs.exists(self.path):
            return None
        database = sqlite3.connect(self.path, isolation_level=None, check_same_thread=False)
        try:
            for pragma in (
                "locking_mode = EXCLUSIVE",
                *(() if self.exists else ("auto_vacuum = FULL",)),
                "journal_mode = WAL",
                f"journal_size_limit = {_LOG_BYTES_MAX}",
                f"cache_size = -{CACHE_KIB}",
                "fullfsync = ON",
                "secure_delete = FAST",  # a deleted row may have the error text of an erased job
            ):
                database.execute("PRAGMA " + pragma)
            with database:
                database.execute("BEGIN")
                (self._return_to_version if self.exists else self._create)(database)
                for statement in (_DROPPED_SCHEMA, *index.SCHEMA):
                    database.execute(statement)
                if "pack" not in (
                    x[1] for x in database.execute("PRAGMA table_info(jobs)").fetchall()
                ):
                    for statement in _PACK_COLUMNS:
                        database.execute(statement)
                self.ids.open(database)
                next_due_ms = _next_due_ms(database)
        except BaseException:
            database.close()
            raise
        self.exists, self.next_due_ms = True, next_due_ms
        return database

    def _create(self, database: sqlite3.Connection) -> None:
        for statement in _SCHEMA:
            database.execute(statement)
        database.execute("INSERT INTO version VALUES (?, 0, 0, 0)", [self._version.identity])

    def _return_to_version(self, database: sqlite3.Connection) -> None:
        identity, number = self._version
        query = "SELECT newest FROM version WHERE identity = ? AND ? BETWEEN oldest AND newest"
        if (found := database.execute(query, (identity, number)).fetchone()) is None:
            raise sqlite3.DatabaseError("it does not have the version of its group")
        if found[0] > number:
            database.execute("DELETE FROM jobs WHERE added > ?", [number])
            database.execute("UPDATE jobs SET taken = 0 WHERE taken > 0 AND taken > ?", [number])
            database.execute("UPDATE version SET newest = ?", [number])


def _drop_finished(database: sqlite3.Connection, now_ms: int) -> None:
    """Replace the finished slots beyond the limits with their spans."""
    limits = FINISHED_MAX, LATEST_FINISHED_MAX
    if not (keys := database.execute("SELECT slot" + _SURPLUS, limits).fetchall()):
        return
    database.execute("DELETE" + _SURPLUS, limits)
    slots = ((key[:NAMESPACE_BYTES], key[NAMESPACE_BYTES:], now_ms) for (key,) in keys)
    database.executemany(_WIDEN_DROPPED, slots)
    if database.execute("SELECT count(*) FROM dropped").fetchone()[0] > DROPPED_LANES_MAX:
        database.execute("DELETE FROM dropped")
        everything = b"", bytes(8), MAX_U64.to_bytes(8), now_ms
        database.execute("INSERT INTO dropped VALUES (?, ?, ?, ?)", everything)


def _next_due_ms(database: sqlite3.Connection) -> int | None:
    found: Sequence[int | None] = database.execute(
        "SELECT min(due_ms) FROM jobs WHERE taken = 0"
    ).fetchone()
    return found[0]


def _key(slot: Slot) -> bytes:
    """Return a slot as bytes, since SQLite's integers end at half the range of sequences."""
    return slot[0] + slot[1].to_bytes(8)


def _slot(key: bytes) -> Slot:
    return NamespaceId(key[:NAMESPACE_BYTES]), int.from_bytes(key[NAMESPACE_BYTES:])


def _values(row: WaitingRow, number: int) -> tuple[object, ...]:
    job = _key(row.slot), *row[1:8], *(row.job_id or (None, None)), row.is_copy, number, 0
    if row.pack is None:
        return *job, None, 1
    return *job, json.dumps(pack_json(row.pack)), row.pack.unfinished.bit_count()


def _row(values: Sequence[Any]) -> WaitingRow:
    key, content_id, due_ms, since_ms, attempts, suspect, reason, error, text = values
    pack = None
    with suppress(ValueError, TypeError, AttributeError):  # without it the records are repeated
        pack = None if text is None else pack_of(json.loads(text))
    state = attempts, bool(suspect), reason, error
    due_ms = 0 if due_ms == NEVER_MS else due_ms  # once read again, its keys hold it
    return WaitingRow(_slot(key), content_id, due_ms, since_ms, *state, pack=pack)
