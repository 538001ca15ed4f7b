"""`LogSpool`: the folder in which the processes of one user keep the records for one destination.

===========================  ==================================================================
``spool.json``               the `LogDestination`; touched to ask for the turn
``SLOT.lock``                held by the process that writes the segments of this slot
``SLOT-INDEX-RANDOM.records``  a `SpoolSegment`; only a slot's last one can grow
``turn.lock``                held by the process that ships; touched when it has stored a batch
``batch.json``               the batch that is under way, as it was signed
``key.pem``                  the key of handlers that were given none
``stalled``                  how long a new handler has last waited in vain
===========================  ==================================================================

A new process continues the lowest free slot. The files are therefore bounded by the number of
processes that run at once, however many have ended. Only locks say who is alive, never process
ids, so containers may share the folder. Nobody waits for a lock.
"""

from __future__ import annotations

import errno
import heapq
import json
import os
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from hashlib import sha3_256
from itertools import chain, islice
from operator import itemgetter
from pathlib import Path
from typing import Final, TypeAlias

from luxrelay._os.files import read_bounded
from luxrelay._os.formats import check_version
from luxrelay._os.system import FileLock, open_file, open_to_others
from luxrelay._parsing.text import parse_json
from luxrelay.bus._pack import Row
from luxrelay.client._logs.records import drop_notice
from luxrelay.client._logs.reports import ThrottledReport
from luxrelay.client._logs.segment import SEGMENT_NAME, SegmentPosition, SpoolSegment
from luxrelay.client.connection import file_errors
from luxrelay.client.exchange import Endpoint
from luxrelay.errors import ClientFileError

QUEUE_FULL: Final = "the queue was full, or they could not be formatted"
_DAMAGED: Final = "a part of their file is damaged, which may have held more"
_VERSION: Final = 1
_DESCRIPTION: Final = "spool.json"
_DESCRIPTION_BYTES_MAX: Final = 64 * 1024
_TURN: Final = "turn.lock"
_IDLE_SPOOLS_MAX: Final = 64
"""Beyond so many, empty spools are deleted after `_IDLE_S`: a topic may be named for its day."""
_IDLE_S: Final = 86_400
_PASSING: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.EIO, errno.ESTALE})
"""Errors of a folder that may well have records, unlike one that is missing or another user's."""

Positions: TypeAlias = dict[str, SegmentPosition]
"""By the name of the segment."""
_Entry: TypeAlias = tuple[int, Row, str, tuple[int, int]]
"""A record's time, the record, its segment's name and the position that follows it."""


def relay_places(urls: Sequence[str]) -> set[str]:
    """Return addresses in a form in which two spellings of one are equal."""
    return {each.place + each.prefix for each in (Endpoint.of(url, "") for url in urls)}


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


def spools_in(folder: Path) -> list[LogSpool]:
    """Return the spools in a `spools_folder`; raises OSError."""
    return [LogSpool(each) for each in sorted(folder.iterdir()) if each.is_dir()]


def write_private(path: Path, data: bytes) -> None:
    """Overwrite a file of mode 0600, without a sync."""
    flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC
    with os.fdopen(open_file(path, flags, follow_links=False), "wb") as file:
        file.write(data)


@dataclass(frozen=True, slots=True, kw_only=True)
class LogDestination:
    """What `luxrelay logs ship` has to know of a handler. It has no secret."""

    topic: str
    relays: Sequence[str]
    sender: str = ""
    """The address of the handler's key; empty if the spool has the key."""
    key_file: str = ""
    replicas: int = 1
    trusted_relays: Sequence[str] = ()
    withhold_topics: bool = False
    bound_network: str | None = None

    @property
    def folder_name(self) -> str:
        """Equal for the handlers that share a spool."""
        relays = sorted(relay_places(self.relays))
        identity: list[object] = [_VERSION, self.topic, relays, self.sender]
        # Whoever has the turn ships with its own settings, which must not weaken another's.
        identity += [self.replicas, sorted(self.trusted_relays)]
        identity += [self.withhold_topics, self.bound_network]
        return sha3_256(json.dumps(identity).encode()).hexdigest()[:24]

    @classmethod
    def read(cls, folder: Path) -> LogDestination:
        """Return that of a spool; raises `ClientFileError`."""
        with file_errors(path := folder / _DESCRIPTION, "a log spool"):
            found = parse_json(read_bounded(path, _DESCRIPTION_BYTES_MAX))
            version, name = found["version"], "the log spool"
            check_version(version, supported=_VERSION, name=name, where=path, error=ClientFileError)
            return cls(**{name: found[name] for name in cls.__dataclass_fields__})


class LogSpool:
    """One process's view of a spool, which need not exist. Any thread may read."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._unmarked: Positions = {}
        """What is stored although its segment could not be marked."""
        self._report = ThrottledReport()
        self._was_listed = False

    def create(self, destination: LogDestination) -> None:
        """Make or repair the folder; raises OSError."""
        if not self.folder.is_absolute():
            raise OSError(errno.ENOENT, "there is no home folder")
        is_new = not self.folder.exists()
        for folder in (self.folder.parent, self.folder):
            folder.mkdir(0o700, parents=True, exist_ok=True)
            self._require_own(folder)
            if open_to_others(folder.stat()):  # Kubernetes opens a volume to its fsGroup
                folder.chmod(0o700)
        os.close(open_file(self.folder / _TURN, os.O_RDWR | os.O_CREAT, follow_links=False))
        path = self.folder / _DESCRIPTION
        data = json.dumps({"version": _VERSION, **asdict(destination)}).encode()
        with suppress(OSError):
            if read_bounded(path, _DESCRIPTION_BYTES_MAX) == data:
                return
        # Not truncated first: on a full disk, the space might not come back.
        with os.fdopen(open_file(path, os.O_WRONLY | os.O_CREAT, follow_links=False), "wb") as file:
            file.write(data)
            file.truncate()
        if is_new:
            self._review_others(destination.topic)

    def _review_others(self, topic: str) -> None:
        """Point out what a change of the settings has left behind, and delete unused spools."""
        others = [each for each in spools_in(self.folder.parent) if each.folder != self.folder]
        others.sort(key=LogSpool.progress_stamp, reverse=True)
        for index, other in enumerate(others):
            idle_s = time.time() - (other.progress_stamp() or time.time_ns()) / 1e9
            with suppress(OSError, ClientFileError):
                files = list(other.folder.iterdir())  # first, so that no new segment is among them
                if other.pending() != {}:
                    if LogDestination.read(other.folder).topic == topic:
                        self._report(
                            f"{other.folder} has log records for {topic} with other "
                            "settings; if no handler uses those, run `luxrelay logs ship`"
                        )
                elif index >= _IDLE_SPOOLS_MAX and idle_s > _IDLE_S:
                    for each in files:
                        each.unlink()
                    other.folder.rmdir()

    @staticmethod
    def _require_own(folder: Path) -> None:
        """Refuse another user's folder, whose files would be signed with our key."""
        found = folder.lstat()
        if hasattr(os, "geteuid") and found.st_uid != os.geteuid():
            raise PermissionError(errno.EPERM, f"{folder} belongs to user {found.st_uid}")

    # Locks.

    def _lock(self, name: str) -> FileLock | None:
        self._require_own(self.folder)
        return try_lock(self.folder / name)

    def lock_slot(self, slot: int) -> FileLock | None:
        """Return the lock of a slot; None while another has it. Raises OSError."""
        return self._lock(f"{slot}.lock")

    def lock_turn(self) -> FileLock | None:
        """Return the shipper's lock; None while another has it. Raises OSError."""
        return self._lock(_TURN)

    # Signals between processes: the times of files, which can be set on a full disk.

    def _touch(self, name: str) -> None:
        with suppress(OSError):
            os.utime(self.folder / name, ns=(time.time_ns(),) * 2)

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
        self._touch(_DESCRIPTION)

    def request_stamp(self) -> int:
        """Return a number that `ask_for_turn` changes, as does deleting the folder."""
        return self._touched(_DESCRIPTION)

    # Reading.

    def slots(self) -> dict[int, list[SpoolSegment]]:
        """Return the segments of each slot, the oldest first; raises OSError."""
        found: dict[int, list[SpoolSegment]] = {}
        self._require_own(self.folder)
        for name in sorted(os.listdir(self.folder)):  # noqa: PTH208  no Path for each name
            if parts := SEGMENT_NAME.fullmatch(name):
                found.setdefault(int(parts[1]), []).append(SpoolSegment(self.folder, name))
        self._was_listed = True
        return found

    def _known_slots(self) -> dict[int, list[SpoolSegment]] | None:
        try:
            return self.slots()
        except (FileNotFoundError, NotADirectoryError):
            return {}
        except OSError as error:
            if self._was_listed or error.errno in _PASSING:  # else the writer reports it
                self._report(f"log records may still be queued in {self.folder}: {error.strerror}")
            return None if error.errno in _PASSING else {}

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
                except OSError:  # reading reports it, and no flush may succeed meanwhile
                    stored, written = SegmentPosition(), SegmentPosition(sys.maxsize)
                if not stored.covers(written):
                    ends[segment.name] = written
                    break
        return ends

    def has_stored(self, ends: Mapping[str, SegmentPosition] | None) -> bool:
        """Return whether all is stored that was `pending`."""
        if ends is None:
            return False
        try:
            for name, end in ends.items():
                stored, written = self._positions(SpoolSegment(self.folder, name))
                if not (stored.covers(end) or stored.covers(written)):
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
        if written.drops > announced:
            notice = drop_notice(written.drops - announced, QUEUE_FULL)
            yield 0, notice, segment.name, (offset, written.drops)

    def _of_slot(self, segments: Sequence[SpoolSegment]) -> Iterator[_Entry]:
        for segment in segments:
            try:
                yield from self._unstored(segment)
            except FileNotFoundError:
                continue
            except OSError as error:
                if error.errno in {errno.EMFILE, errno.ENFILE}:  # it passes, so keep the order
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
        return rows, {name: SegmentPosition(*end) for name, end in ends.items()}

    def count(self, count_max: int | None = None) -> int:
        """Return how many records are not stored."""
        entries = chain.from_iterable(map(self._of_slot, self._readable_slots().values()))
        return sum(1 for _ in islice(entries, count_max))

    # After storing.

    def mark_stored(self, ends: Mapping[str, SegmentPosition]) -> None:
        """Note that a batch is stored."""
        for name, end in ends.items():
            segment = SpoolSegment(self.folder, name)
            try:
                segment.mark_stored(max(end, self._positions(segment)[0]))
            except FileNotFoundError:
                continue
            except OSError as error:  # a copy-on-write file system needs space even for this
                self._unmarked[name] = end
                self._report(f"log records in {segment.path} may be sent twice: {error.strerror}")
        self._touch(_TURN)
        for segments in self._readable_slots().values():
            self.delete_stored(segments[:-1])

    def delete_stored(self, segments: Sequence[SpoolSegment]) -> None:
        """Delete the first segments of a slot, as far as they are stored; none may still grow."""
        for segment in segments:
            with suppress(OSError):
                if next(self._unstored(segment), None) is not None:
                    return
                segment.path.unlink()
                self._unmarked.pop(segment.name, None)

    def sweep(self) -> None:
        """Delete the stored segments that no writer has open."""
        for slot, segments in self._readable_slots().items():
            self.delete_stored(segments[:-1])
            with suppress(OSError):
                # Looked at first, since a writer that finds the slot locked begins another.
                is_stored = next(self._unstored(segments[-1]), None) is None
                if is_stored and (lock := self.lock_slot(slot)) is not None:
                    try:
                        self.delete_stored(segments)
                    finally:
                        lock.release()
