"""`LogSpool`: the folder in which the processes of one user keep the records for one destination.

===================  ==========================================================================
``spool.json``       the `LogDestination`, with a copy; touched to ask for the turn
``SLOT.lock``        held by the process that writes the segments of this slot
``SLOT-….records``   a `SpoolSegment`, with its length file; only a slot's last one can grow
``turn.lock``        held by the process that ships; touched when it has stored a batch
``stored``           touched with ``turn.lock``; see `migration.py`
``serving-N.lock``   held by a process that is trying to ship, also between its turns
``batch.json``       the batch that is under way, as it was signed
``key.pem``          the key of handlers that were given none
``stalled``          how long a new handler has last waited in vain
===================  ==========================================================================

A new process continues the lowest free slot. The files are therefore bounded by the number of
processes that run at once, however many have ended. Only locks say who is alive, never process
ids, so containers may share the folder. Nobody waits for a lock.
"""

import errno
import heapq
import os
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import chain, islice
from operator import itemgetter
from pathlib import Path
from typing import Final

from luxrelay.base.os import fs
from luxrelay.base.os.files import DISK
from luxrelay.base.os.system import FileLock, is_locked, open_file, open_to_others
from luxrelay.bus.records.fields import Row
from luxrelay.client.logs.destination import COPY, DESCRIPTION, LogDestination
from luxrelay.client.logs.location import empty_marker, link_spools
from luxrelay.client.logs.records import drop_notice
from luxrelay.client.logs.reports import ThrottledReport
from luxrelay.client.logs.segment import (
    LENGTH_SUFFIX,
    SEGMENT_NAME,
    OpenSegment,
    SegmentPosition,
    SpoolSegment,
)

QUEUE_FULL: Final = "the queue was full, or they could not be formatted"
_DAMAGED: Final = "a part of their file is damaged, which may have held more"
_SHORTENED: Final = (
    "their file has vanished or become shorter; its {} lost bytes may have held more"
)
SLOTS_MAX: Final = 4096
_TURN: Final = "turn.lock"
STORED: Final = "stored"
_IDLE_SPOOLS_MAX: Final = 64
"""Beyond this many spools, empty spools are deleted after `_IDLE_S`: a topic may be named for its
day."""
_IDLE_S: Final = 86_400
_TEMPORARY: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.EIO, errno.ESTALE})
"""After these errors the folder may have records; after others it is missing or another user's."""

type Positions = dict[str, SegmentPosition]
"""Maps the name of each segment to the position in it."""
type _Entry = tuple[int, Row, str, tuple[int, int]]
"""A record's time, the record, its segment's name and the position that follows it."""


def try_lock(path: Path) -> FileLock | None:
    """Return the lock of a file, which is made if missing; None while another has it."""
    handle, held = open_file(path, os.O_RDWR | os.O_CREAT, follow_links=False), False
    lock = FileLock(handle, path)
    try:
        held = lock.acquire()
    finally:
        if not held:
            lock.close()
    return lock if held else None


def spools_in(folder: Path, *, of_any_user: bool = False) -> list[LogSpool]:
    """Return the spools in a `spools_folder`; raises OSError."""
    return [LogSpool(x, of_any_user=of_any_user) for x in sorted(folder.iterdir()) if fs.is_dir(x)]


def write_private(path: Path, data: bytes) -> None:
    """Overwrite a file of mode 0600, without a sync."""
    flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC
    with os.fdopen(open_file(path, flags, follow_links=False), "wb") as file:
        file.write(data)


def sync_file(path: Path) -> None:
    """Make a file's contents outlast a power cut, if it exists; raises OSError."""
    with suppress(FileNotFoundError):
        handle = open_file(path, os.O_RDWR, follow_links=False)
        try:
            DISK.sync(handle)
        finally:
            os.close(handle)


def _require_own(folder: Path) -> None:
    found = folder.lstat()
    if hasattr(os, "geteuid") and found.st_uid != os.geteuid():
        raise PermissionError(errno.EPERM, f"{folder} belongs to user {found.st_uid}")


class LogSpool:
    """One process's view of a spool, which need not exist. Any thread may read.

    Another user's folder is refused, because its records would be signed with our key. Set
    ``of_any_user`` only to look at a spool, or to ship one that an operator has named.
    """

    def __init__(self, folder: Path, *, of_any_user: bool = False) -> None:
        self.folder, self._of_any_user = folder, of_any_user
        self._unmarked: Positions = {}
        """What is stored although its segment could not be marked."""
        self._report, self._report_loss = ThrottledReport(), ThrottledReport()
        self._was_listed = False
        self._synced: dict[str, SegmentPosition | None] = {}
        """How far each segment is synced; None once that is all that it will ever have."""

    def create(self, destination: LogDestination) -> None:
        """Make or repair the folder; raises OSError."""
        if not self.folder.is_absolute():
            raise OSError(errno.ENOENT, "there is no home folder")
        is_new = not fs.exists(self.folder)
        for folder in (self.folder.parent, self.folder):
            folder.mkdir(0o700, parents=True, exist_ok=True)
            _require_own(folder)
            if open_to_others(folder.stat()):  # Kubernetes opens a volume to its fsGroup
                folder.chmod(0o700)
        for name in (_TURN, STORED):
            os.close(open_file(self.folder / name, os.O_RDWR | os.O_CREAT, follow_links=False))
        destination.write(self.folder)
        link_spools(self.folder.parent, destination.key_file)
        if is_new:
            self._delete_unused_spools()

    def _delete_unused_spools(self) -> None:
        others = [each for each in spools_in(self.folder.parent) if each.folder != self.folder]
        others.sort(key=LogSpool.progress_stamp, reverse=True)
        for other in others[_IDLE_SPOOLS_MAX:]:
            idle_s = time.time() - (other.progress_stamp() or time.time_ns()) / 1e9
            with suppress(OSError):
                # List before the check, so that a segment which is created after it is not deleted.
                files = list(other.folder.iterdir())
                if idle_s > _IDLE_S and not other.has_unstored():
                    for each in files:
                        each.unlink()
                    other.folder.rmdir()

    def create_segment(self, slot: int, last: SpoolSegment | None) -> OpenSegment:
        """Return a new segment that follows the last one of a slot; raises OSError."""
        created = SpoolSegment.following(self.folder, slot, last).create()
        with suppress(OSError):
            empty_marker(self.folder.parent).unlink()
        return created

    def is_own(self) -> bool:
        """Return whether the folder exists and belongs to this user."""
        try:
            _require_own(self.folder)
        except OSError:
            return False
        return True

    def _require_allowed(self) -> None:
        if not self._of_any_user:
            _require_own(self.folder)

    # Locks.

    def _lock(self, name: str) -> FileLock | None:
        self._require_allowed()
        return try_lock(self.folder / name)

    def lock_slot(self, slot: int) -> FileLock | None:
        """Return the lock of a slot; None while another has it. Raises OSError."""
        return self._lock(f"{slot}.lock")

    def lock_turn(self) -> FileLock | None:
        """Return the shipper's lock; None while another has it. Raises OSError."""
        return self._lock(_TURN)

    def lock_serving(self) -> FileLock | None:
        """Return a lock that makes `is_served` true; None if none can be had."""
        with suppress(OSError):
            locks = (self._lock(f"serving-{number}.lock") for number in range(SLOTS_MAX))
            return next(filter(None, locks), None)
        return None

    def is_served(self) -> bool:
        """Return whether a running process writes or ships here; raises OSError."""
        return any(is_locked(x) for x in self.folder.iterdir() if x.suffix == ".lock")

    # Signals between processes: the times of files, which can be set on a full disk.

    def _touch(self, *names: str) -> None:
        now_ns = time.time_ns()
        for name in names:
            with suppress(OSError):
                os.utime(self.folder / name, ns=(now_ns, now_ns))

    def _touched(self, name: str) -> int:
        try:
            return (self.folder / name).stat().st_mtime_ns
        except OSError:
            return 0

    def progress_stamp(self) -> int:
        """Return a number that changes when any process has stored a batch."""
        return self._touched(_TURN)

    def ask_for_turn(self) -> None:
        """Have the shipper end its turn after the present batch."""
        self._touch(DESCRIPTION)

    def request_stamp(self) -> int:
        """Return a number that `ask_for_turn` changes, as does deleting the folder."""
        return self._touched(DESCRIPTION)

    # Reading.

    def slots(self) -> dict[int, list[SpoolSegment]]:
        """Return the segments of each slot, the oldest first; raises OSError."""
        found: dict[int, list[SpoolSegment]] = {}
        self._require_allowed()
        names = os.listdir(self.folder)  # noqa: PTH208  no Path for each name
        # A segment that has vanished is listed by its length file.
        for name in sorted({each.removesuffix(LENGTH_SUFFIX) for each in names}):
            if parts := SEGMENT_NAME.fullmatch(name):
                found.setdefault(int(parts[1]), []).append(SpoolSegment(self.folder, name))
        self._was_listed = True
        return found

    def _known_slots(self) -> dict[int, list[SpoolSegment]] | None:
        try:
            return self.slots()
        except FileNotFoundError, NotADirectoryError:
            return {}
        except OSError as error:
            # For a folder that was never listed, the writer reports the error.
            if self._was_listed or error.errno in _TEMPORARY:
                self._report(f"log records may still be queued in {self.folder}: {error.strerror}")
            return None if error.errno in _TEMPORARY else {}

    def _readable_slots(self) -> dict[int, list[SpoolSegment]]:
        return self._known_slots() or {}

    def _positions(self, segment: SpoolSegment) -> tuple[SegmentPosition, SegmentPosition]:
        try:
            stored, written = segment.positions()
        except FileNotFoundError:  # it was stored and deleted
            return SegmentPosition(), SegmentPosition()
        return max(stored, self._unmarked.get(segment.name, stored)), written

    def pending(self) -> Positions | None:
        """Return where each slot ends that has something to ship; None if that is not known now."""
        if (slots := self._known_slots()) is None:
            return None
        ends = {}
        for segments in slots.values():
            for segment in reversed(segments):
                try:
                    stored, written = self._positions(segment)
                except OSError:  # `read` reports the error; no flush may succeed meanwhile
                    stored, written = SegmentPosition(), SegmentPosition(sys.maxsize)
                if not stored.covers(written):
                    ends[segment.name] = written
                    break
        return ends

    def has_unstored(self) -> bool:
        """Return whether there is a record or a notice to ship; raises OSError."""
        segments = chain.from_iterable(self.slots().values())
        return any(next(self._unstored(each), None) for each in segments)

    def has_stored(
        self, ends: Mapping[str, SegmentPosition] | None, *, or_lost: bool = True
    ) -> bool:
        """Return whether all records up to ``ends``, a result of `pending`, are stored.

        Without ``or_lost``, a position beyond the end of a shortened file does not count as stored.
        """
        if ends is None:
            return False
        try:
            for name, end in ends.items():
                stored, written = self._positions(segment := SpoolSegment(self.folder, name))
                is_over = stored.covers(written) and (or_lost or not fs.exists(segment.path))
                if not (stored.covers(end) or is_over):
                    return False
        except OSError:
            return False
        return True

    def queued_bytes(self, segments: Sequence[SpoolSegment]) -> int:
        """Return how much of some segments is not stored."""
        size = 0
        for segment in segments:
            with suppress(OSError):
                stored, written = self._positions(segment)
                size += max(0, written.offset - stored.offset)
        return size

    def _unstored(self, segment: SpoolSegment) -> Iterator[_Entry]:
        (offset, announced), written = self._positions(segment)
        for time_ns, end, row in segment.frames(offset) if offset < written.offset else ():
            offset = end
            yield time_ns, row or drop_notice(1, _DAMAGED), segment.name, (end, announced)
        if offset < written.offset and (missing := segment.missing_bytes()):
            offset, why = written.offset, _SHORTENED.format(missing)
            yield 0, drop_notice(1, why), segment.name, (offset, announced)
        if written.drops > announced:
            notice = drop_notice(written.drops - announced, QUEUE_FULL)
            yield 0, notice, segment.name, (offset, written.drops)

    def _of_slot(self, segments: Sequence[SpoolSegment]) -> Iterator[_Entry]:
        for segment in segments:
            try:
                yield from self._unstored(segment)
            except OSError as error:
                if error.errno in {errno.EMFILE, errno.ENFILE}:  # temporary: retry in order
                    return
                self._report(f"the log records in {segment.path} cannot be read: {error.strerror}")

    def read(self, bytes_max: int) -> tuple[list[Row], Positions]:
        """Return the oldest records, and where they end. Slots are merged by time."""
        rows, ends, size = [], {}, 0
        slots = map(self._of_slot, self._readable_slots().values())
        for _, row, name, end in heapq.merge(*slots, key=itemgetter(0)):
            rows.append(row)
            ends[name], size = end, size + len(row[0]) + len(row[1])
            if size >= bytes_max:
                break
        for segment in (SpoolSegment(self.folder, name) for name in ends):
            with suppress(OSError):
                if missing := segment.missing_bytes():
                    self._report_loss(
                        f"{segment.path} has vanished or become shorter, by {missing} bytes: log "
                        "records in them are lost, unless they were stored before"
                    )
        return rows, {name: SegmentPosition(*end) for name, end in ends.items()}

    def count(self, count_max: int | None = None) -> int:
        """Return how many records are not stored."""
        entries = chain.from_iterable(map(self._of_slot, self._readable_slots().values()))
        return sum(1 for _ in islice(entries, count_max))

    def sync(self, slot: int | None = None) -> None:
        """Make the unstored records of one slot, or of all, outlast a power cut; this may block."""
        before = self._synced
        synced: dict[str, SegmentPosition | None] = {}
        try:
            for number, segments in self._readable_slots().items():
                for segment in segments:
                    known = before.get(segment.name, SegmentPosition(0))
                    if known is not None and slot in {None, number}:
                        known = self._sync_segment(segment, known, may_grow=segment is segments[-1])
                    synced[segment.name] = known
        except OSError as error:
            self._report(f"log records in {self.folder} cannot be synced: {error.strerror}")
        else:
            self._synced = synced

    def _sync_segment(
        self, segment: SpoolSegment, known: SegmentPosition, *, may_grow: bool
    ) -> SegmentPosition | None:
        stored, written = self._positions(segment)
        if not (stored.covers(written) or known.covers(written)):
            # In this order, the length on the disk is never that of records which are not.
            sync_file(segment.path)
            sync_file(segment.length_path)
            if not known.offset:  # its name is new, and so may the spool be
                sync_file(self.folder / COPY)
                for folder in (self.folder, self.folder.parent, self.folder.parent.parent):
                    with suppress(PermissionError):
                        DISK.sync_folder(folder)
            known = written
        return known if may_grow else None

    # After storing.

    def mark_stored(self, ends: Mapping[str, SegmentPosition]) -> None:
        """Note that a batch is stored, and delete the full segments that it completes."""
        for name, end in ends.items():
            segment = SpoolSegment(self.folder, name)
            try:
                segment.mark_stored(max(end, self._positions(segment)[0]))
            except OSError as error:  # a copy-on-write file system needs space even for this
                self._unmarked[name] = end
                self._report(f"log records in {segment.path} may be sent twice: {error.strerror}")
        self._touch(STORED, _TURN)
        for segments in self._readable_slots().values():
            self.delete_stored(segments[:-1])

    def delete_stored(self, segments: Sequence[SpoolSegment]) -> None:
        """Delete the first segments of a slot, as far as they are stored; none may still grow."""
        for segment in segments:
            with suppress(OSError):
                if next(self._unstored(segment), None) is not None:
                    return
                segment.delete()
                self._unmarked.pop(segment.name, None)

    def sweep(self) -> None:
        """Delete the stored segments that no writer has open."""
        for slot, segments in self._readable_slots().items():
            self.delete_stored(segments[:-1])
            with suppress(OSError):
                # Checked before locking: a writer that finds its slot locked takes another slot.
                is_stored = next(self._unstored(segments[-1]), None) is None
                if is_stored and (lock := self.lock_slot(slot)) is not None:
                    try:
                        self.delete_stored(segments)
                    finally:
                        lock.release()
