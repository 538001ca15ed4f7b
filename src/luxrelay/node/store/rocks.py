"""The only user of rocksdict: tables, atomic batches and scans; errors become `StoreError`.

rocksdict raises plain ``Exception`` with RocksDB's text. A handle that is still referenced keeps
the database open behind a closed one, so every handle lives in this module and goes with `close`.

Source: architecture, rule 8; decisions P9.
"""

import os
import re
import shutil
import sys
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Final

from rocksdict import (
    AccessType,
    BlockBasedIndexType,
    BlockBasedOptions,
    BottommostLevelCompaction,
    Cache,
    CompactOptions,
    DBCompressionType,
    Options,
    Rdict,
    RdictIter,
    ReadOptions,
    WriteBatch,
)

from luxrelay.base.os import fs
from luxrelay.errors import StoreError

MIB: Final = 1024 * 1024
OPEN_FILES_MAX: Final = 512
LOG_FILES_MAX: Final = 4
LOG_FILE_BYTES_MAX: Final = MIB
MANIFEST_BYTES_MAX: Final = 4 * MIB
"""Every slice that comes or goes is a record there; RocksDB's own bound is a gibibyte."""
BLOCK_BYTES: Final = 16 * 1024
"""RocksDB's own 4 KiB hold three rows of 1 KiB, and a page paid a system call for each three."""
BLOOM_BITS_PER_KEY: Final = 10
"""A message is looked for by its id in every slice: where it is not, this spares the read."""
_CURRENT: Final = "CURRENT"
"""RocksDB's file that names the current manifest."""
_OF_BINDING: Final = "rocksdict-config.json"
_ERRORS: Final = "rocksdb.background-errors"
_FILE: Final = r"(?m)^ (\d+):(\d+)\["
"""The number and the size of a file in RocksDB's listing."""
_COMPACTION_BYTES_MAX: Final = 1600 * MIB
"""RocksDB's default for ``max_compaction_bytes``."""
_LEVEL_0_FILES_MAX: Final = 1 << 20
"""RocksDB would delay writes from 20 such files on and stop them at 36, which a pause of compaction
can exceed. A write that waits holds the interpreter lock, so slower reads are the lesser harm."""


class RocksTable:
    """One column family: rows of bytes in order of their keys.

    A table; once dropped it stays readable, and its files are deleted after the last reader.

    An iterator keeps the database open and locked, and the traceback of an error keeps its frame's
    variables. So every method drops its iterator, also when it raises.
    """

    __slots__ = ("_path", "_rows", "handle", "name")

    def __init__(self, root: Rdict, path: Path, name: str) -> None:
        self.name = name
        self._path = path
        self._rows: Rdict | None = None
        self.handle: object = None
        """Names the table in a batch."""
        self.attach(root)

    def attach(self, root: Rdict) -> None:
        """Read from ``root``, which has been opened again."""
        self._rows = root.get_column_family(self.name)
        self.handle = root.get_column_family_handle(self.name)

    @property
    def rows(self) -> Rdict:
        """Rocksdict's view of the table.

        Raises:
            StoreError: ``store.closed``.

        """
        if self._rows is None:
            raise StoreError("the database is closed", where=str(self._path), code="store.closed")
        return self._rows

    def get(self, key: bytes) -> bytes | None:
        """Return the value of ``key``, None without one."""
        rows = self.rows
        try:
            value: bytes | None = rows.get(key)
        except Exception as error:
            raise _ours(error, self._path) from error
        return value

    def get_many(self, keys: list[bytes]) -> list[bytes | None]:
        """Return what `get` does for each key, in one call of RocksDB."""
        rows = self.rows
        try:
            values: list[bytes | None] = rows.get(keys)  # type: ignore[arg-type,assignment]
        except Exception as error:
            raise _ours(error, self._path) from error
        return values

    def scan(self, start: bytes, stop: bytes, kind: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        """Yield rows from ``start`` to below ``stop`` (empty: to the end), as of the first row.

        Close the iterator, or use it up, before the database is closed.

        Args:
            start: Where to begin.
            stop: Where to end.
            kind: One byte in front of every key that is meant; it is not part of ``start``, of
                ``stop``, or of the keys yielded. Empty for all rows.

        Raises:
            StoreError: ``store.corrupt`` or ``store.io``; a damaged block never looks like the
                end, as it does to rocksdict's own ``items``.

        """
        table, skip, bound = self.rows, len(kind), _bound(stop, kind)
        rows: RdictIter | None
        try:
            rows = table.iter(_below(bound))
            rows.seek(kind + start)
            while rows.valid():
                yield rows.key()[skip:], rows.value()
                rows.next()
            rows.status()
        except Exception as error:
            raise _ours(error, self._path) from error
        finally:
            rows = None

    def keys(self, start: bytes, stop: bytes, kind: bytes = b"") -> Iterator[bytes]:
        """Yield the keys that `scan` would yield."""
        table, skip, bound = self.rows, len(kind), _bound(stop, kind)
        rows: RdictIter | None
        try:
            rows = table.iter(_below(bound))
            rows.seek(kind + start)
            while rows.valid():
                yield rows.key()[skip:]
                rows.next()
            rows.status()
        except Exception as error:
            raise _ours(error, self._path) from error
        finally:
            rows = None

    def scan_back(self, start: bytes, stop: bytes, kind: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows that `scan` would yield, the last one first."""
        table, skip, lowest, bound = self.rows, len(kind), kind + start, _bound(stop, kind)
        rows: RdictIter | None
        try:
            rows = table.iter(_below(bound))
            rows.seek_to_last()
            # rocksdict's own lower bound does not end the iteration.
            while rows.valid() and (key := rows.key()) >= lowest:
                yield key[skip:], rows.value()
                rows.prev()
            rows.status()
        except Exception as error:
            raise _ours(error, self._path) from error
        finally:
            rows = None

    def last_key(self, start: bytes, stop: bytes, kind: bytes) -> bytes | None:
        """Return the highest key from ``start`` to below ``stop``, None without one."""
        table = self.rows
        rows: RdictIter | None
        try:
            rows = table.iter(ReadOptions())
            end = _bound(stop, kind)
            rows.seek_for_prev(end)
            if rows.valid() and rows.key() == end:
                rows.prev()
            found = rows.key() if rows.valid() else b""
            rows.status()
        except Exception as error:
            raise _ours(error, self._path) from error
        finally:
            rows = None
        return found[len(kind) :] if found >= kind + start else None

    def file_bytes(self) -> int:
        """Return the size of its files, deleted rows included."""
        return self.rows.property_int_value("rocksdb.live-sst-files-size") or 0

    def compaction_bytes(self) -> int:
        """Return the most that one automatic compaction writes.

        RocksDB limits those between its lower levels. One from level 0 takes that whole level and
        the next that has files, however much has gathered there during a pause.
        """
        listing = self.rows.property_value("rocksdb.sstables") or ""
        levels = (re.findall(_FILE, each) for each in listing.split("--- level ")[1:])
        first, *lower = [sum(int(size) for _, size in files) for files in levels] or [0]
        from_first = first + next(filter(None, lower), 0) if first else 0
        return min(first + sum(lower), max(from_first, _COMPACTION_BYTES_MAX))

    def has_deletions(self) -> bool:
        """Return whether its files have a deleted row's marker, and so perhaps its value."""
        properties = self.rows.property_value("rocksdb.aggregated-table-properties") or ""
        return "# deletions=0;" not in properties

    def file_numbers(self) -> set[int]:
        """Return the numbers of its present files."""
        listing = self.rows.property_value("rocksdb.sstables") or ""
        return {int(number) for number, _ in re.findall(_FILE, listing)}

    def detach(self) -> None:
        """Nothing is read from the table any more; the last to do so frees its files."""
        rows, self._rows, self.handle = self._rows, None, None
        if rows is not None:
            rows.close()


class RowBatch:
    """Rows that are written all or none, in the order they were given."""

    __slots__ = ("_tables", "native")

    def __init__(self, tables: dict[str, RocksTable]) -> None:
        self._tables = tables
        self.native = WriteBatch(raw_mode=True)

    def __len__(self) -> int:
        return len(self.native)

    def put(self, family: str, key: bytes, value: bytes) -> None:
        """Add a row."""
        self.native.put(key, value, self._tables[family].handle)  # type: ignore[arg-type]  # opaque here

    def delete(self, family: str, key: bytes) -> None:
        """Remove a row; nothing when there is none."""
        self.native.delete(key, self._tables[family].handle)  # type: ignore[arg-type]  # opaque here

    def delete_range(self, family: str, start: bytes, stop: bytes) -> None:
        """Remove the rows from ``start`` to below ``stop``."""
        self.native.delete_range(start, stop, self._tables[family].handle)  # type: ignore[arg-type]  # opaque here

    def put_rows(self, table: RocksTable, rows: Iterable[tuple[bytes, bytes]]) -> None:
        """Add rows to one table."""
        put, handle = self.native.put, table.handle
        for key, value in rows:
            put(key, value, handle)  # type: ignore[arg-type]  # opaque here

    def delete_rows(self, table: RocksTable, keys: Iterable[bytes]) -> None:
        """Remove rows from one table."""
        delete, handle = self.native.delete, table.handle
        for key in keys:
            delete(key, handle)  # type: ignore[arg-type]  # opaque here


class Database:
    """An open RocksDB whose keys and values are bytes."""

    __slots__ = (
        "_cache",
        "_cache_bytes",
        "_compacted_files",
        "_families",
        "_is_read_only",
        "_path",
        "_paused",
        "_root",
        "_tables",
        "_wal_bytes_max",
        "_write_buffer_bytes",
        "write_error",
    )

    def __init__(
        self,
        path: Path,
        families: Sequence[str],
        *,
        write_buffer_bytes: int,
        block_cache_bytes: int,
        wal_bytes_max: int,
        compacted_files: int,
        read_only: bool,
    ) -> None:
        """Use `open`."""
        self._path = path
        self._families = tuple(families)
        self._write_buffer_bytes = write_buffer_bytes
        self._wal_bytes_max = wal_bytes_max
        self._compacted_files = compacted_files
        self._cache = Cache(block_cache_bytes)
        self._cache_bytes = block_cache_bytes
        self.write_error = ""
        """Why a write was refused: RocksDB refuses every other until `reopen`."""
        self._tables: dict[str, RocksTable] = {}
        self._paused: frozenset[str] = frozenset()
        """The tables whose automatic compaction is disabled."""
        self._root = self._open(read_only=True) if read_only else self._open_as_room_allows()

    @classmethod
    def open(
        cls,
        path: Path,
        families: Sequence[str],
        *,
        write_buffer_bytes: int,
        block_cache_bytes: int,
        wal_bytes_max: int = 256 * MIB,
        compacted_files: int = 4,
        read_only: bool = False,
    ) -> Database:
        """Return the database in ``path``, created when there is none.

        If the disk is too full to open it for writing, it is open for reading, and ``failed``.

        Args:
            path: Folder of RocksDB's files.
            families: Column families that are there afterwards; others that are found are opened
                as well.
            write_buffer_bytes: Memory for rows not yet in table files.
            block_cache_bytes: Memory for blocks of table files.
            wal_bytes_max: Bytes of the write-ahead log above which its oldest rows are flushed.
            compacted_files: Flushed files of a table that are compacted together.
            read_only: Show the database as it is now, beside a process that writes it; nothing is
                created or changed, and later writes are not seen.

        Raises:
            StoreError: ``store.locked``, ``store.corrupt`` or ``store.io``.

        """
        return cls(
            path,
            families,
            write_buffer_bytes=write_buffer_bytes,
            block_cache_bytes=block_cache_bytes,
            wal_bytes_max=wal_bytes_max,
            compacted_files=compacted_files,
            read_only=read_only,
        )

    @property
    def path(self) -> Path:
        """The folder of its files."""
        return self._path

    def _open_as_room_allows(self) -> Rdict:
        # An attempt that fails half way leaves its table files until one succeeds.
        if self.file_bytes()[0] > _free_bytes(self._path):
            refusal = StoreError("the disk has no room to open the store", where=str(self._path))
        else:
            try:
                root = self._open(read_only=False)
            except StoreError as error:
                if not any(words in error.what for words in _NO_ROOM):
                    raise
                refusal = error
            else:
                # Only half, since the free space includes the reserve that is lent for an opening.
                if self._paused and (spare_bytes := _free_bytes(self._path) // 2) > MIB:
                    with suppress(StoreError):  # the store is usable, and a write reports the disk
                        self.pause_compactions_above(spare_bytes)
                return root
        try:
            root = self._open(read_only=True)
        except StoreError as error:
            raise refusal from error
        self.write_error = refusal.what
        return root

    def _open(self, *, read_only: bool) -> Rdict:
        access = AccessType.read_only() if read_only else AccessType.read_write()
        size, path = self._write_buffer_bytes, self._path
        try:
            names = dict.fromkeys(self._families)
            with _linked(path) if read_only else nullcontext(path) as path:
                if read_only or fs.exists(path / _CURRENT):
                    names |= dict.fromkeys(Rdict.list_cf(str(path), Options(raw_mode=True)))
                if not read_only and self.file_bytes()[1] > _free_bytes(path):
                    # A compaction would begin at once, and might take the last of the room.
                    self._paused = frozenset(names)
                root = Rdict(
                    str(path),
                    _database_options(size, self._wal_bytes_max, read_only=read_only),
                    {
                        x: _family_options(
                            self._cache, size, self._compacted_files, paused=x in self._paused
                        )
                        for x in names
                    },
                    access,
                )
            for name, table in self._tables.items():
                if name in names:
                    table.attach(root)
            missing = [name for name in names if name not in self._tables]
            self._tables |= {name: RocksTable(root, self._path, name) for name in missing}
            self._tables = {name: self._tables[name] for name in names}
        except Exception as error:
            text = str(error).strip().replace(str(path), str(self._path))
            if _FILE_GONE in text and fs.is_dir(self._path):
                raise StoreError(
                    f"a file of the database is gone: RocksDB reports: {text}",
                    where=str(self._path),
                    code="store.corrupt",
                ) from error
            raise _ours(Exception(text), self._path) from error
        self._is_read_only = read_only
        return root

    def reopen(self) -> None:
        """Reopen the database for writing; the caller must have exclusive access.

        It may then hold more or less than before, because only reopening shows which of the last
        writes survived. When it cannot be opened for writing it is open for reading, and ``failed``
        stays True.

        Raises:
            StoreError: ``store.corrupt`` or ``store.io``.

        """
        for close in [*(table.detach for table in self._tables.values()), self._root.close]:
            with suppress(Exception):  # it cannot flush; what it had not written is in its log
                close()
        try:
            self._root = self._open(read_only=False)
        except StoreError:
            self._root = self._open(read_only=True)
            raise
        self.write_error = ""

    @property
    def failed(self) -> bool:
        """Whether there is a `write_error`."""
        return bool(self.write_error)

    def _write_failed(self, error: Exception) -> StoreError:
        if self.failed and self._is_read_only:  # RocksDB would not name the reason
            return StoreError(self.write_error, where=str(self._path))
        ours = _ours(error, self._path)
        self.write_error = ours.what
        return ours

    @property
    def names(self) -> list[str]:
        """The tables that are open."""
        return list(self._tables)

    def table(self, name: str) -> RocksTable:
        """Return an open table.

        Raises:
            StoreError: ``store.closed``, or ``store.corrupt`` when there is none.

        """
        found = self._tables.get(name)
        if found is None:
            code = "store.corrupt" if self._tables else "store.closed"
            raise StoreError(f"there is no table {name}", where=str(self._path), code=code)
        return found

    def create(self, name: str) -> RocksTable:
        """Return a new, empty table."""
        self._await_disk()
        try:
            self._root.create_column_family(
                name, _family_options(self._cache, self._write_buffer_bytes, self._compacted_files)
            ).close()
            table = self._tables[name] = RocksTable(self._root, self._path, name)
        except Exception as error:
            raise self._write_failed(error) from error
        return table

    def drop(self, name: str) -> None:
        """Drop a table; its files are deleted after its last reader ends."""
        self._await_disk()
        self._tables.pop(name, None)
        try:
            self._root.drop_column_family(name)
        except Exception as error:
            raise self._write_failed(error) from error

    def _await_disk(self) -> None:
        """Return once the disk has completed a sync; other threads run meanwhile.

        rocksdict holds the interpreter lock while it creates, drops or configures a table, and
        RocksDB syncs in each. So a disk that is already stalled must hold up the caller here.
        """
        with suppress(OSError), tempfile.TemporaryFile(dir=self._path, buffering=0) as probe:
            probe.write(b"\x00")
            os.fsync(probe.fileno())

    def get(self, family: str, key: bytes) -> bytes | None:
        """Return the value of ``key``, None without one."""
        return self.table(family).get(key)

    def scan(self, family: str, start: bytes, stop: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield what `RocksTable.scan` yields."""
        return self.table(family).scan(start, stop)

    def keys(self, family: str, start: bytes, stop: bytes) -> Iterator[bytes]:
        """Yield what `RocksTable.keys` yields."""
        return self.table(family).keys(start, stop)

    def read_through(self, name: str, start: bytes, rows_max: int, bytes_max: int) -> bytes:
        """Read rows only to have their blocks checked; return the next key, or empty at the end.

        The blocks do not enter the cache. A table that was dropped is at its end.
        """
        table = self._tables.get(name)
        if table is None:
            return b""
        options = ReadOptions()
        options.fill_cache(False)  # type: ignore[call-arg]  # rocksdict's stub omits it
        rows: RdictIter | None
        try:
            rows = table.rows.iter(options)
            rows.seek(start)
            while rows.valid() and rows_max > 0 and bytes_max > 0:
                rows_max, bytes_max = rows_max - 1, bytes_max - len(rows.value())
                rows.next()
            rows.status()
            return bytes(rows.key()) if rows.valid() else b""
        except Exception as error:
            raise _ours(error, self._path) from error
        finally:
            rows = None

    def batch(self) -> RowBatch:
        """Return an empty batch for this database."""
        return RowBatch(self._tables)

    def write(self, batch: RowBatch) -> None:
        """Write a batch atomically; it reaches the operating system, but is not synced."""
        try:
            self._root.write(batch.native)
        except Exception as error:
            raise self._write_failed(error) from error

    def sync(self) -> None:
        """Everything written before the call is on the disk.

        The interpreter lock is free meanwhile; a write with ``sync`` set would hold it.
        """
        try:
            self._root.flush_wal(sync=True)
        except Exception as error:
            raise self._write_failed(error) from error

    def file_bytes(self) -> tuple[int, int]:
        """Return the bytes of the write-ahead log, and of all files with it."""
        return file_bytes(self._path)

    def flush(self) -> None:
        """Rows in memory go to table files in the background; their log is deleted after that."""
        try:
            for table in self._tables.values():
                table.rows.flush(wait=False)
        except Exception as error:
            raise self._write_failed(error) from error

    def pause_compaction(self, names: frozenset[str]) -> None:
        """Disable automatic compaction for exactly these tables, also after `reopen`."""
        before, self._paused = self._paused, names
        for name in () if self.failed else (before ^ names) & self._tables.keys():
            option = {"disable_auto_compactions": str(name in names).lower()}
            self._await_disk()
            try:
                if table := self._tables.get(name):  # unless it was dropped meanwhile
                    table.rows.set_options(option)
            except Exception as error:
                raise _ours(error, self._path) from error

    def pause_compactions_above(self, spare_bytes: int) -> None:
        """Pause exactly the tables in which one compaction might write more than this."""
        needs = {name: self.table(name).compaction_bytes() for name in self.names}
        too_large = (name for name, need in needs.items() if need > max(spare_bytes, MIB))
        self.pause_compaction(frozenset(too_large))

    def compact_range(self, name: str, start: bytes, stop: bytes) -> bool:
        """Rewrite the files of a table that have some keys; False if the disk has no room now."""
        if self.failed or name in self._paused:
            return False
        rows = self.table(name).rows
        try:
            rows.compact_range(start, stop, _compact_options())
        except Exception as error:
            raise _ours(error, self._path) from error
        return True

    def compact(self, table: RocksTable) -> bool:
        """Rewrite a table without its deleted rows; return whether that has worked.

        Other threads run meanwhile.
        """
        rows, options = table.rows, _compact_options()
        try:
            files, errors = table.file_numbers(), self._root.property_int_value(_ERRORS)
            rows.compact_range(None, None, options)
            # RocksDB's C interface discards the status. A compaction that is refused leaves the old
            # files; one that fails half way may have replaced them, but it is counted.
            is_rewritten = files.isdisjoint(table.file_numbers())
            return is_rewritten and errors == self._root.property_int_value(_ERRORS)
        except Exception as error:
            raise _ours(error, self._path) from error

    def live_files(self) -> set[str]:
        """Return the names of the table files that belong to the present state."""
        try:
            return {Path(each["name"]).name for each in self._root.live_files()}
        except Exception as error:
            raise _ours(error, self._path) from error

    def trim_cache(self, size_bytes: int) -> None:
        """Drop the least recently used blocks beyond a size; RocksDB keeps those of dead files."""
        self._cache.set_capacity(min(size_bytes, self._cache_bytes))
        self._cache.set_capacity(self._cache_bytes)

    def identity(self) -> bytes:
        """Return the name that RocksDB gave the database when it made it, 64 bytes at most."""
        try:
            with (self._path / "IDENTITY").open("rb") as file:
                return file.read(64)
        except OSError:
            return b""

    def sequence(self) -> int:
        """Return RocksDB's number of the last row written."""
        try:
            return int(self._root.latest_sequence_number())
        except Exception as error:
            raise _ours(error, self._path) from error

    def close(self) -> None:
        """Close the database, and release its files for the next process."""
        try:
            with ExitStack() as closing:  # one that cannot flush must not keep the folder locked
                closing.callback(self._root.close)
                for table in self._tables.values():
                    closing.callback(table.detach)
        except Exception as error:
            raise _ours(error, self._path) from error
        finally:
            self._tables.clear()


def file_bytes(path: Path) -> tuple[int, int]:
    """Return what `Database.file_bytes` does, of a database that need not be open."""
    log = every = 0
    with suppress(OSError), os.scandir(path) as files:
        for file in files:
            with suppress(FileNotFoundError):  # compacted away meanwhile
                size = file.stat().st_size
                every += size
                log += size if file.name.endswith(".log") else 0
    return log, every


def _compact_options() -> CompactOptions:
    options = CompactOptions()
    # A file that is only moved to the last level would keep its markers.
    options.set_bottommost_level_compaction(BottommostLevelCompaction.force_optimized())
    return options


def _free_bytes(path: Path) -> int:
    try:
        return shutil.disk_usage(path).free
    except OSError:  # a new database, or one whose opening will report the error
        return sys.maxsize


def rebuild(path: Path) -> None:
    """Rebuild the manifest in ``path`` from the table files and logs that exist.

    Raises:
        StoreError: ``store.io`` or ``store.corrupt``.

    """
    try:
        Rdict.repair(str(path), Options(raw_mode=True))
    except Exception as error:
        raise _ours(error, path) from error


@contextmanager
def _linked(path: Path) -> Iterator[Path]:
    """Yield a temporary folder of links to a database's files, or else the database's own.

    rocksdict writes a file of its own at every opening, which fails on a read-only disk. A reader
    opens all files at once, so it needs the links no longer than that.
    """
    with ExitStack() as stack:
        try:
            links = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="luxrelay-")))
            for file in path.absolute().iterdir():
                if file.name != _OF_BINDING:
                    (links / file.name).symlink_to(file)
            (links / _OF_BINDING).write_bytes(b"{}")  # fails here if that disk is full
        except OSError:
            links = path
        yield links


def _below(bound: bytes) -> ReadOptions:
    """Return options for reading below ``bound``, which must live as long as the iterator.

    rocksdict hands RocksDB the address of the bytes and keeps no copy.
    """
    options = ReadOptions()
    if bound:
        options.set_iterate_upper_bound(bound)
    return options


def _bound(stop: bytes, kind: bytes) -> bytes:
    """Return the key at which a scan ends; empty for none."""
    if stop or not kind:
        return kind + stop
    return bytes([kind[0] + 1])


def _database_options(write_buffer_bytes: int, wal_bytes_max: int, *, read_only: bool) -> Options:
    options = Options(raw_mode=True)
    options.create_if_missing(create_if_missing=not read_only)
    options.create_missing_column_families(create_missing_cfs=not read_only)
    options.set_db_write_buffer_size(write_buffer_bytes)
    # One thread writes: what lets several insert side by side would only cost it time.
    options.set_allow_concurrent_memtable_write(allow=False)
    options.set_enable_write_thread_adaptive_yield(enabled=False)
    options.set_max_total_wal_size(wal_bytes_max)
    options.set_max_manifest_file_size(MANIFEST_BYTES_MAX)
    # A reader beside a writer opens every table file at once: the writer may remove its name.
    options.set_max_open_files(-1 if read_only else OPEN_FILES_MAX)
    options.set_keep_log_file_num(LOG_FILES_MAX)
    options.set_max_log_file_size(LOG_FILE_BYTES_MAX)
    return options


def _family_options(
    cache: Cache, write_buffer_bytes: int, compacted_files: int, *, paused: bool = False
) -> Options:
    blocks = BlockBasedOptions()
    blocks.set_block_cache(cache)
    blocks.set_block_size(BLOCK_BYTES)
    blocks.set_bloom_filter(BLOOM_BITS_PER_KEY, block_based=False)
    # RocksDB keeps a whole index and filter in memory for each open file: 8 bytes a message.
    # Partitions are read through the block cache instead. Caching whole ones is no substitute: the
    # filter of a file of 0.8.0 can exceed a shard of the cache, and would be read at each lookup.
    blocks.set_index_type(BlockBasedIndexType.two_level_index_search())
    blocks.set_partition_filters(True)
    options = Options(raw_mode=True)
    options.set_block_based_table_factory(blocks)
    options.set_write_buffer_size(write_buffer_bytes)
    options.set_disable_auto_compactions(paused)
    options.set_level_zero_file_num_compaction_trigger(compacted_files)
    options.set_max_bytes_for_level_base(compacted_files * 64 * MIB)  # RocksDB's ratio
    options.set_level_zero_slowdown_writes_trigger(_LEVEL_0_FILES_MAX)
    options.set_level_zero_stop_writes_trigger(_LEVEL_0_FILES_MAX)
    options.set_compression_type(DBCompressionType.lz4())
    return options


_FILE_GONE: Final = "No such file or directory"
"""RocksDB's words, at its opening, for a file that it names and does not find."""
_NO_ROOM: Final = ("No space left on device", "Disk quota exceeded")
_BY_TEXT: Final = (
    ("lock hold by", "store.locked"),
    ("While lock file", "store.locked"),
    ("Corruption", "store.corrupt"),
    ("DB instance already closed", "store.closed"),
)
"""RocksDB's words for a fault and our code; the first that occurs in the text decides."""


def _ours(error: Exception, path: Path) -> StoreError:
    if isinstance(error, StoreError):
        return error
    text = str(error)
    code = next((code for words, code in _BY_TEXT if words in text), "store.io")
    return StoreError(f"RocksDB reports: {text.strip()}", where=str(path), code=code)
