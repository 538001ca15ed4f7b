"""`PositionLog`: a subscriber's position file, a snapshot followed by an append log.

The first line is the snapshot, which is written whole and synced. Each further line is a CRC-32 in
hexadecimal, a space and a record. An append is not synced: it survives the process, and `sync`
makes it survive a power cut. Reading stops at the first line that fails its checksum, so a torn
tail leaves an earlier position and never a later one. The checksum starts from the snapshot's, so
that lines of an older file, which a power cut can expose, fail it too. Once a pack is read, one
line is a `PositionCell`.

The file is replaced by a new snapshot on opening, on closing, after a failed write or sync, and
when the log outgrows the snapshot; that keeps the cost of a record independent of the number of
lanes. Version 1 is a snapshot alone, on any number of lines. Version 2 has no ids of messages,
and version 3 no records of packs.

The snapshot names the first topic as ``namespace``, and any others as ``otherNamespaces``. A file
is taken by a subscriber that has at least one of them.
"""

import io
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import anyio

from luxrelay.base.os.files import DISK
from luxrelay.base.os.formats import log_lines, log_records, log_seed
from luxrelay.base.os.mounts import overwrites_in_place
from luxrelay.base.os.system import open_file
from luxrelay.base.parsing.text import parse_json
from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus import NamespaceId
from luxrelay.client.state.position_cell import (
    MappedCell,
    PositionCell,
    WrittenCell,
    cell_line,
    cell_record,
)
from luxrelay.client.state.state_file import StateFile, in_thread

VERSION: Final = 4
POSITIONS_BYTES_MAX: Final = 8 * 1024**3
"""Room for as many lanes as the largest store lists."""
_SYNC_S: Final = 1.0
_FORMER_TOPICS_MAX: Final = 1024
"""Topics of earlier runs that a file still names."""
_LOG_BYTES_MIN: Final = 1024 * 1024
"""A log is compacted when it is larger than this and than its snapshot."""


def parse_log(data: bytes) -> tuple[Any, list[Any]]:
    """Return the snapshot of a position file and its intact records.

    Raises:
        ValueError: the snapshot is not JSON.

    """
    first, *lines = data.split(b"\n")
    try:
        snapshot = parse_json(first)
    except ValueError:
        return parse_json(data), []
    seed = log_seed(first)
    for number, line in enumerate(lines):
        if record := cell_record(line, seed):
            lines[number] = log_lines([record], seed).rstrip(b"\n")
    return snapshot, [parse_json(each) for each in log_records(lines, seed)]


class _Descriptor(io.FileIO):
    """A file that closes with its last reference, which an application thread may hold.

    No Python code runs for that: Ctrl-C would be raised inside it, and Python would drop it.
    """

    __del__ = io.FileIO.close


class LogAppender:
    """The log behind one snapshot; any thread may append.

    Its descriptor is closed with the last reference, so a thread that is overtaken by a compaction
    writes to the replaced file and not to whatever has been given that number since.
    """

    def __init__(self, path: Path, snapshot: bytes) -> None:
        self._handle = open_file(path, os.O_RDWR | os.O_APPEND)
        self._owner = _Descriptor(self._handle, "w")
        self._seed = log_seed(snapshot.rstrip(b"\n"))
        self._cell: PositionCell | None = None
        self._path = path
        self._may_have_cell = hasattr(os, "pwrite")
        self._cell_failure = threading.Event()
        """The cell must not refer to this object: a cycle would keep the file open."""
        self._synced = len(snapshot), b""
        """The file's size and the cell's content at the last sync."""
        self.free_bytes = max(_LOG_BYTES_MIN, len(snapshot))
        """What may still be appended before a compaction is due."""
        self.failed = False
        """The log may lack records, so nothing more is appended."""

    def append(self, records: Sequence[bytes]) -> bool:
        """Append in one write; return False if the file needs a new snapshot instead."""
        return self._write(log_lines(records, self._seed))

    def _write(self, data: bytes) -> bool:
        if not self.failed:
            self.free_bytes -= len(data)
            try:
                if DISK.write(self._handle, data) == len(data):
                    return True
            except OSError:  # reported if the snapshot cannot be written either
                pass
            self.failed = True
        return False

    def cell(self) -> PositionCell | None:
        """Return the log's cell, which the first call appends; None if there can be none."""
        if self._cell_failure.is_set():
            self.failed = True
        if self._cell is None and self._may_have_cell and not self.failed:
            try:
                line = cell_line(self._seed, os.fstat(self._handle).st_size)
                if self._write(line):
                    self._cell = self._cell_at(line)
            except OSError, ValueError:
                self._may_have_cell = False
        return self._cell

    def _cell_at(self, line: bytes) -> PositionCell:
        if overwrites_in_place(self._handle):
            return MappedCell(self._handle, line)
        # With O_APPEND, Linux appends whatever the offset.
        file = _Descriptor(open_file(self._path, os.O_RDWR), "r+")
        if not os.path.sameopenfile(file.fileno(), self._handle):
            raise ValueError("the file was replaced")
        return WrittenCell(file, line, self._cell_failure.set)

    async def sync(self) -> None:
        """Make the records durable, or set `failed`."""
        try:
            found = os.fstat(self._handle)
            written = found.st_size, b"" if self._cell is None else bytes(self._cell)
            if not found.st_nlink or self._cell_failure.is_set():  # without a link it is deleted
                self.failed = True
            elif written != self._synced:
                await in_thread(lambda: DISK.sync(self._handle))
                self._synced = written
        except OSError:  # a second fsync would succeed without having written anything
            self.failed = True


class PositionLog:
    """Saves records and snapshots, on the event loop; without a path it does nothing.

    Args:
        path: The file.
        topics: The subscriber's namespaces.
        snapshot: Returns the state that all records so far have led to.
        save_every: Records that are collected for one write.

    """

    def __init__(
        self,
        path: Path | str | None,
        topics: Sequence[NamespaceId],
        snapshot: Callable[[], dict[str, Any]],
        save_every: int,
    ) -> None:
        self._file = StateFile(path, "positions", topics[0], version=VERSION)
        self.name = str(path or "")
        self.topics = dict.fromkeys(topics)
        """The topics of this run and, once the file is open, those for which it has positions."""
        self._snapshot = snapshot
        self.save_every = save_every
        self.unwritten: list[bytes] = []
        self.appender: LogAppender | None = None
        """None without a file, and while it is being replaced."""
        self._busy = anyio.Lock()

    @contextmanager
    def opened(self, restore: Callable[[Any, list[Any]], None]) -> Iterator[None]:
        """Lock the file, and give its snapshot and records to ``restore`` if it exists.

        Raises:
            ClientFileError: it is damaged, in use, of another topic, or of a newer version.

        """

        def load(data: bytes) -> None:
            snapshot, records = parse_log(data)
            self._file.check_version(snapshot)
            names = [snapshot["namespace"], *snapshot.get("otherNamespaces", ())]
            saved = [NamespaceId(from_hex(each)) for each in names]
            if self.topics.keys().isdisjoint(saved):
                raise OSError(0, "it belongs to another topic")
            former = [each for each in saved if each not in self.topics]
            self.topics |= dict.fromkeys(former[:_FORMER_TOPICS_MAX])
            restore(snapshot, records)

        with self._file.locked(load, POSITIONS_BYTES_MAX):
            try:
                yield
            finally:
                self.appender = None

    @property
    def needs_snapshot(self) -> bool:
        """Whether `compact` has to come before the next message."""
        if (appender := self.appender) is None:
            return self._file.path is not None
        return appender.failed or appender.free_bytes < 0

    def add(self, record: bytes, *, at_once: bool = False) -> None:
        """Append a record, ``at_once`` or when ``save_every`` have been collected."""
        if self._file.path is not None:
            self.unwritten.append(record)
            if at_once or len(self.unwritten) >= self.save_every:
                self._write()

    async def sync(self) -> None:
        """Make all records durable.

        Raises:
            ClientFileError: the file cannot be written.

        """
        self._write()
        await self._sync_written()
        if self.needs_snapshot:
            await self.compact()

    async def sync_periodically(self) -> None:
        """Sync what has been written once a second, until cancelled."""
        while self._file.path is not None:
            await anyio.sleep(_SYNC_S)
            await self._sync_written()

    async def compact(self) -> None:
        """Replace the file by a snapshot, durably, also in a task that is cancelled.

        Raises:
            ClientFileError: the file cannot be written; it is as it was.

        """
        if (path := self._file.path) is None:
            return
        with anyio.CancelScope(shield=True):
            async with self._busy:
                _, *others = (each.hex() for each in self.topics)
                named = {"otherNamespaces": others} if others else {}
                data = self._file.encode(named | self._snapshot()) + b"\n"
                # Closed first, because Windows replaces no open file.
                self.appender, self.unwritten = None, []
                await self._file.write(data)
                with self._file.errors():
                    self.appender = LogAppender(path, data)
                self._write()

    def _write(self) -> None:
        if self.unwritten and self.appender is not None:
            self.appender.append(self.unwritten)
            self.unwritten = []

    async def _sync_written(self) -> None:
        with anyio.CancelScope(shield=True):
            async with self._busy:
                if self.appender is not None:
                    await self.appender.sync()
