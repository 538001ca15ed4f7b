"""`GroupDatabase`: the connection to one group's SQLite file, and its one open transaction.

Changes collect in a transaction that only the group's next save commits, so the file always has the
state of one moment. SQLite rolls that transaction back if the disk refuses a write, although the
group has long gone on. So the changes are also kept as calls, and are then applied again.

A backup of a running relay may copy the file and its write-ahead log at different times, and SQLite
would combine any two. So each save writes two numbers into the first page: its own, and that of the
last save before the log began. The file's own number must lie between them.
"""

import errno
import os
import sqlite3
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from itertools import islice
from pathlib import Path
from typing import Any, Final

from luxrelay.base.limits.descriptors import descriptors_max
from luxrelay.base.os import fs
from luxrelay.base.os.files import make_folder, sync_folder
from luxrelay.base.os.system import open_file

OPEN_MAX: Final = 512
"""The files that a relay keeps open between uses; each may take `CACHE_KIB` of memory."""
CACHE_KIB: Final = 1024
_DESCRIPTORS_PART: Final = 8
"""They take at most this part of the process's descriptors, two each."""
UNSAVED_MAX: Final = 256
"""The changes that are kept while the disk refuses saves; further ones are refused too."""
_LOG_BYTES_MAX: Final = 1024 * 1024
_NUMBERS: Final = 2**15
"""The numbers of saves wrap around here, so that two fit into SQLite's ``application_id``."""
_NUMBERS_AT: Final = 68
"""The offset of that field in the file."""
_PRAGMAS: Final = (
    "journal_mode = WAL",
    "synchronous = FULL",
    "fullfsync = ON",
    "wal_autocheckpoint = 0",  # `GroupDatabase` has to know when a log begins
    f"cache_size = -{CACHE_KIB}",
    "secure_delete = ON",  # a freed page may have the error text of an erased job
)

type Connection = sqlite3.Connection
type Change[Result] = Callable[[Connection], Result]


class DamagedError(OSError):
    """The file is missing, or SQLite cannot make sense of it."""


class OpenFiles:
    """Closes the files of a relay's groups that were used least recently, beyond a limit."""

    def __init__(self) -> None:
        self._limit = min(OPEN_MAX, descriptors_max() // (2 * _DESCRIPTORS_PART))
        self._lock = threading.Lock()
        self._open: dict[GroupDatabase, None] = {}

    def note_use(self, database: GroupDatabase) -> None:
        """Record that a file is open and in use; blocks."""
        with self._lock:
            self._open.pop(database, None)
            oldest = list(islice(self._open, max(0, len(self._open) + 1 - self._limit)))
            self._open[database] = None
        for each in oldest:
            each.disconnect_if_idle()

    def note_closed(self, database: GroupDatabase) -> None:
        """Record that a file is closed."""
        with self._lock:
            self._open.pop(database, None)


class GroupDatabase:
    """One group's SQLite file. Any thread may call its methods, which block and raise `OSError`."""

    def __init__(self, path: Path, open_files: OpenFiles) -> None:
        self.path = path
        self._open_files = open_files
        self.lock = threading.RLock()
        """Held by each method, and by callers that need several to follow each other."""
        self._connection: Connection | None = None
        self._unsaved: list[Change[object]] = []
        self._is_new = False
        self._is_failing = False
        self._is_closed = False
        self._first_save = 0
        self._last_save = 0
        self.is_mixed = False
        """The log was of another time than the file, so rows may be missing without an error."""
        self.is_lost = False
        """The file is damaged or gone, and only `begin_again` helps."""

    @property
    def has_changes(self) -> bool:
        """Whether a save is due for what `change` has done."""
        return bool(self._unsaved)

    def begin_again(self, create: Change[None], *, new_file: bool) -> None:
        """Drop the unsaved changes, and have the next save begin with ``create``."""
        with self.lock:
            self._disconnect()
            self._unsaved = [create]
            self._is_new |= new_file or self.is_lost
            self.is_lost = False
            self.is_mixed = False

    @contextmanager
    def using(self) -> Iterator[Connection]:
        """Lock the file, and yield a connection that shows the unsaved changes."""
        with self.lock:
            if self._is_closed or self.is_lost:
                raise OSError(errno.EIO, "it is closed or damaged", str(self.path))
            try:
                with translated_errors(self.path):
                    yield self._begin()
            except BaseException as error:
                self.is_lost |= isinstance(error, DamagedError)
                self._roll_back()
                raise

    def _roll_back(self) -> None:
        # The connection stays, because a new one could find a failed commit whole in the log.
        try:
            if self._connection is not None:
                self._connection.rollback()
        except sqlite3.Error:
            self.is_lost = True

    def _connect(self) -> Connection:
        if self._is_new:
            make_folder(self.path.parent)
            remove_database(self.path)
            os.close(open_file(self.path, os.O_WRONLY | os.O_CREAT))  # for its mode
            sync_folder(self.path.parent)
        _require_file(self.path)
        with self.path.open("rb") as file:  # first, since closing it would end SQLite's lock
            own = int.from_bytes(file.read(_NUMBERS_AT + 4)[_NUMBERS_AT:]) % _NUMBERS
        connection = connect(self.path)
        try:
            # Until it is known to fit, the log must stay apart from the file.
            connection.setconfig(sqlite3.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, True)
            # It has to come before the first write, and setting it again would be a write.
            for pragma in ("auto_vacuum = FULL", *_PRAGMAS) if self._is_new else _PRAGMAS:
                connection.execute("PRAGMA " + pragma)
            (numbers,) = connection.execute("PRAGMA application_id").fetchone()
            first, self._last_save = divmod(numbers, _NUMBERS)
            self._first_save = own
            self.is_mixed = (own - first) % _NUMBERS > (self._last_save - first) % _NUMBERS
            connection.setconfig(sqlite3.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, self.is_mixed)
        except BaseException:
            connection.close()
            raise
        self._is_new = False
        return connection

    def _begin(self) -> Connection:
        if self._connection is None:
            self._connection = self._connect()
        self._open_files.note_use(self)
        if not self._connection.in_transaction:
            self._connection.execute("BEGIN")
            for change in self._unsaved:
                change(self._connection)
        return self._connection

    def select(self, query: str, *values: object) -> list[Any]:
        """Return the rows of a query."""
        with self.using() as connection:
            return connection.execute(query, values).fetchall()

    def change[Result](self, change: Change[Result]) -> Result:
        """Apply a change that the next save makes durable; it may be called again until then."""
        with self.lock:
            if self._is_failing and len(self._unsaved) >= UNSAVED_MAX:
                raise OSError(errno.ENOSPC, "the disk refuses its saves", str(self.path))
            with self.using() as connection:
                before = connection.total_changes
                result = change(connection)
                if connection.total_changes != before:
                    self._unsaved.append(change)
            return result

    def save[Result](self, change: Change[Result]) -> Result:
        """Apply a last change, and commit it with all before it, durably."""
        with self.lock:
            self._is_failing = True
            with self.using() as connection:
                _require_file(self.path)  # SQLite would go on writing to a deleted one
                result = change(connection)
                number = (self._last_save + 1) % _NUMBERS
                numbers = self._first_save * _NUMBERS + number
                connection.execute(f"PRAGMA application_id = {numbers}")
                connection.execute("COMMIT")
            self._last_save = number
            self._unsaved.clear()
            self._is_failing = False
            with suppress(OSError):  # the save is durable in the log, and the next one tries again
                if Path(f"{self.path}-wal").stat().st_size > _LOG_BYTES_MAX:
                    self.empty_log()
            return result

    def empty_log(self) -> None:
        """Move the log into the file, which drops all earlier pages; nothing may be unsaved."""
        with self.using() as connection:
            connection.execute("ROLLBACK")
            connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
            self._first_save = self._last_save

    def disconnect_if_idle(self) -> None:
        """Free the descriptors until the next use, unless the file is in use or has changes."""
        if self.lock.acquire(blocking=False):
            try:
                if not self._unsaved:
                    self._disconnect()
            finally:
                self.lock.release()

    def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        self._open_files.note_closed(self)
        if connection is not None:
            with suppress(sqlite3.Error):  # what was saved is in its log
                connection.close()

    def close(self) -> None:
        """End its use; unsaved changes are dropped."""
        with self.lock:
            self._disconnect()
            self._is_closed = True

    def remove(self) -> None:
        """Delete the file, durably, and end its use."""
        with self.lock:
            self._disconnect()
            remove_database(self.path)
            if fs.exists(self.path.parent):
                sync_folder(self.path.parent)
            self._is_closed = True


def connect(path: Path, options: str = "mode=rw") -> Connection:
    """Open an existing SQLite file for this connection alone."""
    _require_file(path)
    uri = f"{path.absolute().as_uri()}?{options}"
    connection = sqlite3.connect(uri, uri=True, isolation_level=None, check_same_thread=False)
    # The log then needs no file of shared memory, which a full disk would refuse.
    connection.execute("PRAGMA locking_mode = EXCLUSIVE")
    return connection


def _require_file(path: Path) -> None:
    if not fs.exists(path):
        raise DamagedError(errno.ENOENT, "the file was deleted", str(path))


def remove_database(path: Path) -> None:
    """Delete a SQLite file with its logs."""
    for suffix in ("", "-wal", "-shm", "-journal"):
        path.with_name(path.name + suffix).unlink(missing_ok=True)


@contextmanager
def translated_errors(path: Path) -> Iterator[None]:
    """Raise SQLite's errors as `OSError`, or as `DamagedError` if trying again cannot help."""
    try:
        yield
    except sqlite3.Error as error:
        # An error without a code is of a text that is not UTF-8.
        code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_ERROR) & 0xFF
        is_damage = code in {sqlite3.SQLITE_ERROR, sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB}
        raise (DamagedError if is_damage else OSError)(errno.EIO, str(error), str(path)) from error
