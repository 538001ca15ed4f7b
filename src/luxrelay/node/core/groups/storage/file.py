"""`GroupFile`: the durable state of one group, in one SQLite file.

A save is one transaction. It has the rows of `SavedGroup` that have changed, the finished ids and
slots, and whatever has happened to the waiting jobs since the save before. Only a save of the whole
state removes rows of `SavedGroup`; a lane that comes back after a restart is dropped again.
"""

import json
import zlib
from collections.abc import Callable, Collection, Sequence
from contextlib import closing
from functools import partial
from hashlib import sha3_256
from pathlib import Path
from typing import Any, Final, NamedTuple

from luxrelay.base.os.formats import check_version
from luxrelay.errors import NodeError
from luxrelay.node.core.groups.storage.database import (
    Connection,
    DamagedError,
    GroupDatabase,
    OpenFiles,
    connect,
    translated_errors,
)
from luxrelay.node.core.groups.storage.saved_group import (
    SavedGroup,
    group_of,
    rows_of,
    without_table,
)
from luxrelay.node.core.groups.storage.saved_jobs import ERROR_MARK
from luxrelay.node.core.groups.values import FinishedIds, FinishedMessage, GroupKey, WaitingRow
from luxrelay.node.core.groups.waiting import id_table, table
from luxrelay.node.core.groups.waiting.id_table import IdTable, IdTotals
from luxrelay.node.core.groups.waiting.table import WaitingTable

SUFFIX: Final = ".sqlite"
_VERSION: Final = 2
"""Version 1 was a log in JSON; see `migration`."""
_ROWS_MIN: Final = 4096
"""The whole state is saved once updates have written this many rows, and as many as it had."""
_SCHEMA: Final = (
    "CREATE TABLE state (name TEXT PRIMARY KEY, value)",
    *table.SCHEMA,
    *id_table.SCHEMA,
    f"PRAGMA user_version = {_VERSION}",
)
_TABLES: Final = "SELECT name FROM sqlite_master WHERE type = 'table'"
_OWN_ROW: Final = "file"
_WRITE: Final = "REPLACE INTO state SELECT key, value FROM json_each(?)"

type Cleared = Callable[[WaitingRow], WaitingRow]
"""Returns a waiting job without the error texts that are erased."""


class Finished(NamedTuple):
    """What a save adds to the tables of finished ids and slots."""

    ids: Collection[FinishedIds] = ()
    slots: Sequence[FinishedMessage] = ()
    now_ms: int = 0


class GroupFile:
    """One group's file, which must be loaded or begun before its use.

    Its methods block and raise `OSError`. Call one at a time, and none while the rows of `table`
    change.
    """

    def __init__(self, path: Path, open_files: OpenFiles) -> None:
        self.path = path
        self.database = GroupDatabase(path, open_files)
        self.table = WaitingTable(self.database)
        self.ids = IdTable(self.database, IdTotals())
        self._free_rows = 0
        self._has_errors = False

    @classmethod
    def new(cls, folder: Path, key: GroupKey, open_files: OpenFiles) -> GroupFile:
        """Return the file of a new group; its first save replaces what is there. Does no I/O."""
        topic, name = key
        digest = sha3_256(f"{name}\n{topic}".encode()).hexdigest()[:32]
        file = cls(folder / f"{digest}{SUFFIX}", open_files)
        file.database.begin_again(_create, new_file=True)
        return file

    def load(self) -> SavedGroup | None:
        """Return the state in the file; None if its first save did not end.

        Raises:
            ValueError: it is damaged.
            NodeError: a later release has written it (``store.version``).
            OSError: it cannot be read.

        """
        try:
            return self._load()
        except (DamagedError, TypeError, LookupError, AttributeError) as error:
            raise ValueError(str(error)) from error
        finally:
            self.database.disconnect_if_idle()  # which also empties the log that a crash has left

    def _load(self) -> SavedGroup | None:
        ((version,),) = self.database.select("PRAGMA user_version")
        if not version:
            return None
        require_version(version, _VERSION, self.path)
        found = self.database.select("SELECT name, value FROM state ORDER BY rowid")
        rows = {name: _checked_value(name, value) for name, value in found}
        saved = group_of(rows)
        totals, self._has_errors = rows[_OWN_ROW]
        self.ids.totals = IdTotals(*map(int, totals))
        try:
            self.table.load()
            waiting = ((name, x.on_disk.rows) for name, x in saved.lanes.items() if x.on_disk.rows)
            has_rows = all(self.table.count(name) >= count for name, count in waiting)
            if has_rows and not self.database.is_mixed:
                return saved
        except DamagedError:
            pass
        self.database.is_lost = True
        return without_table(saved)

    def clear(self) -> None:
        """Have the next save, which must be whole, replace all that the file has."""
        self._has_errors = self.has_errors
        self.database.begin_again(_create, new_file=False)
        self.table = WaitingTable(self.database)
        self.ids = IdTable(self.database, IdTotals())
        self._free_rows = 0

    @property
    def needs_whole(self) -> bool:
        """Whether the next save must have the whole state."""
        return self._free_rows <= 0

    @property
    def has_errors(self) -> bool:
        """Whether its bytes may have a worker's error text."""
        return self._has_errors or self.table.has_errors

    def save(
        self,
        state: SavedGroup,
        finished: Finished,
        *,
        whole: bool,
        cleared: Cleared | None = None,
    ) -> None:
        """Save a whole state or an update, atomically and durably.

        With ``cleared``, which needs a whole state, no byte stays of any text that the state and
        the cleared rows no longer have.
        """
        rows = {name: _with_checksum(name, x) for name, x in rows_of(state, whole=whole).items()}
        state_has_errors = any(ERROR_MARK in each for each in rows.values())
        self._has_errors |= state_has_errors
        # Other rows are replaced, so only these make the table grow.
        added = sum(not name.startswith(("lane ", "progress")) for name in rows)
        free_rows = max(_ROWS_MIN, len(rows)) if whole else self._free_rows - added
        self._free_rows = 0  # if this save fails, no later update has its changes

        def write(connection: Connection) -> tuple[IdTotals, bool]:
            has_errors = self.has_errors
            if cleared is not None:
                has_errors = self.table.clear_errors(connection, cleared) or state_has_errors
            if whole:
                connection.execute("DELETE FROM state")
            self.table.add_finished(connection, finished.slots, finished.now_ms)
            self.table.wake_copies(connection, finished.ids)
            totals = self.ids.add(connection, finished.ids, finished.now_ms)
            rows[_OWN_ROW] = _with_checksum(_OWN_ROW, [totals, has_errors])
            connection.execute(_WRITE, [json.dumps(rows)])
            return totals, has_errors

        with self.database.lock:
            self.ids.totals, has_errors = self.database.save(write)
            if cleared is not None:
                self.database.empty_log()
                self._has_errors = has_errors
                self.table.has_errors = False
        self._free_rows = free_rows


def _with_checksum(name: str, value: object) -> str:
    """Return a row's text. SQLite has no checksums, and a wrong digit here could skip jobs."""
    text = json.dumps(value)
    return f"{_checksum(name, text)} {text}"


def _checked_value(name: str, stored: str) -> Any:
    checksum, _, text = stored.partition(" ")
    if checksum != _checksum(name, text):
        raise ValueError("a row has a wrong checksum")
    return json.loads(text)


def _checksum(name: str, text: str) -> str:
    return f"{zlib.crc32(f'{name} {text}'.encode()):08x}"


def _create(connection: Connection) -> None:
    for (name,) in connection.execute(_TABLES).fetchall():
        connection.execute(f'DROP TABLE "{name}"')
    for statement in _SCHEMA:
        connection.execute(statement)


def check_file(path: Path) -> None:
    """Raise as `GroupFile.load` does for a later release's file; a relay may be using it."""
    try:
        with translated_errors(path), closing(connect(path, "immutable=1")) as connection:
            (version,) = connection.execute("PRAGMA user_version").fetchone()
    except DamagedError as error:
        raise ValueError(str(error)) from error
    require_version(version, _VERSION, path)


def require_version(found: object, supported: int, path: Path) -> None:
    """Raise `NodeError` for the format of a later release, and `ValueError` for no version."""
    check_version(
        found,
        supported=supported,
        name="the state of a consumer group",
        where=path,
        error=partial(NodeError, code="store.version"),
    )
