"""The index by key of a group's waiting rows; `WaitingTable` gives each call its transaction.

An entry belongs to one row of ``jobs``, and is deleted with it.
"""

from collections.abc import Iterable, Mapping
from itertools import batched
from typing import Final

from luxrelay.node.core.groups.keys.message_keys import time_of
from luxrelay.node.core.groups.storage.database import Connection
from luxrelay.node.core.groups.values import NEVER_MS, KeyEntry

SCHEMA: Final = (
    (
        "CREATE TABLE keys"
        " (key, place, job INTEGER, has_timer, PRIMARY KEY (key, place, job)) WITHOUT ROWID"
    ),
    "CREATE INDEX keys_by_job ON keys (job)",
    (
        "CREATE TRIGGER keys_go AFTER DELETE ON jobs"
        " BEGIN DELETE FROM keys WHERE job = old.rowid; END"
    ),
)
_LIVE: Final = " FROM keys CROSS JOIN jobs ON jobs.rowid = job"
_WAKE: Final = (
    "UPDATE jobs SET due_ms = min(due_ms, ?1) WHERE (due_ms = ?2 OR pack IS NOT NULL) AND rowid "
)
"""A plain job with a time of its own keeps it; the records of a pack have theirs in its state."""
_ASKED_MAX: Final = 512


def add(database: Connection, row: int | None, entries: Iterable[KeyEntry]) -> None:
    """Add the keys of a new row."""
    values = ((key, place, row, has_timer) for key, place, has_timer in entries)
    database.executemany("INSERT OR IGNORE INTO keys VALUES (?, ?, ?, ?)", values)


def of_slot(database: Connection, slot: bytes) -> list[KeyEntry]:
    """Return the keys of a slot's rows."""
    query = "SELECT key, place FROM jobs CROSS JOIN keys ON job = jobs.rowid WHERE slot = ?"
    return [KeyEntry(*each) for each in database.execute(query, [slot])]


def has_any(database: Connection) -> bool:
    """Return False only if no row has a key."""
    return database.execute("SELECT 1 FROM keys LIMIT 1").fetchone() is not None


def follow(
    database: Connection, questions: Mapping[bytes, bytes], ahead: int, now_ms: int
) -> dict[bytes, bytes]:
    """Return the first place of each key that has one, and make its rows below a place due.

    The keys share ``ahead`` rows beyond their first. A row is due just after its message's date, so
    that it is not read before older ones.
    """
    keys = _known(database, questions)
    columns = "SELECT place, job, has_timer, pack IS NOT NULL"
    query = columns + _LIVE + " WHERE key = ? ORDER BY place LIMIT ?"
    firsts = dict[bytes, bytes]()
    due = dict[int, int]()
    for key in keys:
        rows = database.execute(query, (key, 1 + ahead // len(keys))).fetchall()
        for place, row, has_timer, is_pack in rows:
            firsts.setdefault(key, place)
            if has_timer or place >= questions[key]:
                break
            due[row] = min(time_of(place) + 1, now_ms)
            if is_pack:  # further ones would only displace each other from memory
                break
    database.executemany(_WAKE + "= ?3", ((ms, NEVER_MS, row) for row, ms in due.items()))
    return firsts


def _known(database: Connection, keys: Iterable[bytes]) -> list[bytes]:
    found: list[bytes] = []
    for some in batched(keys, _ASKED_MAX, strict=False):
        query = (
            f"SELECT column1 FROM (VALUES {','.join(['(?)'] * len(some))})"  # noqa: S608  constants
            " WHERE EXISTS (SELECT 1 FROM keys WHERE key = column1)"
        )
        found += (key for (key,) in database.execute(query, some))
    return found


def wake_firsts(database: Connection) -> None:
    """Make each key's first row due, since a restart forgets whose turn it was."""
    # SQLite takes the other columns from the row that has the minimum.
    firsts = "SELECT job, has_timer, min(place)" + _LIVE + " GROUP BY key"
    chosen = f"IN (SELECT job FROM ({firsts}) WHERE NOT has_timer)"  # noqa: S608  constants
    database.execute(_WAKE + chosen, (0, NEVER_MS))
