"""`SpoolWriter`: appends one process's records to a slot of the spool, or keeps them in memory.

Records stay in memory only while the spool cannot be written. They keep their order: later ones
queue behind them, and all move to the file as soon as that works again.

*A signal handler or a finalizer may log from any line here.* Such a nested call appends to the open
file, but never opens or closes one. *The queue's task never waits for the lock*, because the nested
call may be waiting for that task. Each counter has one writer: the lock's holder, or the task.
"""

import _thread
import errno
import math
import os
import shutil
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from luxrelay.base.os.system import FileLock
from luxrelay.bus.records.fields import Row
from luxrelay.client.core.lanes.pending import row_bytes
from luxrelay.client.logs.batch import saved_end
from luxrelay.client.logs.destination import LogDestination
from luxrelay.client.logs.records import drop_notice
from luxrelay.client.logs.reports import ThrottledReport, report
from luxrelay.client.logs.segment import (
    SEGMENT_BYTES,
    SEGMENT_BYTES_MAX,
    OpenSegment,
    SegmentPosition,
    SpoolSegment,
    encode_frame,
)
from luxrelay.client.logs.spool import QUEUE_FULL, SLOTS_MAX, LogSpool

_CHECK_S: Final = 0.001
"""Time between two checks that the open file still exists; each costs as much as a write."""
_MEMORY_BYTES_MAX: Final = 32 * 1024 * 1024
"""Unless a limit is given, this much may be queued in memory, however full the disk is."""
_STEP_BYTES: Final = 4 * 1024 * 1024
"""What is written beyond that between two looks at the free space."""
_RESERVE_SHARE: Final = 0.05
_RESERVE_BYTES_MAX: Final = 1024**3
"""This much of the disk is left to the application and the system."""
_POD_RESERVE_SHARE: Final = 0.2
"""By default the kubelet evicts pods, and deletes their spools, once less than 15 % is free."""
_SEGMENTS_WANTED: Final = 32
"""A long queue gets larger segments, because each new one costs a listing of the folder."""
_RETRY_S: Final = 1.0
"""Time between two attempts to use a spool that has failed."""


def _reserve_bytes(disk_bytes: int) -> float:
    if "KUBERNETES_SERVICE_HOST" in os.environ:  # the kubelet sets it in every container
        return disk_bytes * _POD_RESERVE_SHARE
    return min(disk_bytes * _RESERVE_SHARE, _RESERVE_BYTES_MAX)


class SpoolWriter:
    """Locks a slot of the spool at the first log call, and unlocks it when all is stored.

    Without ``bytes_max``, the queue is limited by the free space of the spool's disk.
    """

    def __init__(self, spool: LogSpool, destination: LogDestination, bytes_max: int | None) -> None:
        self._spool, self._destination = spool, destination
        self._follows_disk = bytes_max is None
        self._bytes_max = bytes_max or _MEMORY_BYTES_MAX
        self._disk_bytes = 0
        """What the disk has room for in addition to that."""
        self._lock = _thread.RLock()  # gevent does not patch this lock
        self._busy = self._spilling = False
        self.slot = 0
        self._slot_lock: FileLock | None = None
        self._file: OpenSegment | None = None
        self._slot_bytes = 0
        """An upper bound for the bytes in this slot that are not stored."""
        self._measured_stamp = 0
        self._failed_at = self._checked_at = -math.inf
        self._failing = False
        self._report_failure, self._report_full = ThrottledReport(), ThrottledReport()

        self._memory: deque[Row] = deque()
        self._drops: deque[int] = deque()
        """Counts of dropped records that are not in a file yet; a deque, whose pop is atomic."""
        self.memory_total = 0
        """All that ever went to memory: the bytes of each record, and 1 for each dropped one."""
        self._spilled = self._shipped = 0

    # Log calls.

    def has_room(self) -> bool:
        """Return whether the queue is below its limit."""
        if self._file is not None and self._is_below_limit():
            return True
        self._exclusively(self._review)
        return self._is_below_limit()

    def _is_below_limit(self) -> bool:
        in_memory = self.memory_total - self._spilled - self._shipped
        return max(0, self._slot_bytes - self._disk_bytes) + in_memory < self._bytes_max

    def put(self, row: Row) -> None:
        """Keep a record, whether there is room or not."""
        with self._lock:
            nested = self._busy
            try:
                self._busy = True
                if self._memory and not nested:
                    self._spill()
                if self._memory or not self._write(row, nested=nested):
                    size = row_bytes(row)
                    # No function call in this line: a signal handler could run during one.
                    self.memory_total += size
                    self._memory.append(row)
            finally:
                self._busy = nested

    def drop(self, *, full: bool) -> None:
        """Count a record as dropped."""
        if full:
            self._report_full(f"the queue for {self._destination.topic} is full: dropping records")
        with self._lock:
            self.memory_total += 1
            self._drops.append(self._take_drops() + 1)
            self._exclusively(self._spill)

    def release(self) -> None:
        """Unlock the slot; the next log call locks one again."""
        self._failed_at = -math.inf
        self._exclusively(self._spill, wait=False)
        self._exclusively(self._close, wait=False)

    # Calls of the shipping task.

    @property
    def memory_settled(self) -> int:
        """How much of ``memory_total`` is stored, or in a file."""
        return self._spilled + self._shipped

    @property
    def has_memory(self) -> bool:
        """Whether records or counts of drops are in memory, which only this process can ship."""
        return self.memory_settled < self.memory_total

    def take_memory(self, bytes_max: float) -> tuple[list[Row], int]:
        """Return the oldest records in memory, and the number to give to `shipped` for them."""
        rows, size = [], 0
        with suppress(IndexError):
            while size < bytes_max and not self._spilling:
                rows.append(self._memory.popleft())
                size += row_bytes(rows[-1])
        if drops := self._take_drops():
            rows.append(drop_notice(drops, QUEUE_FULL))
        return rows, size + drops

    def shipped(self, size: int) -> None:
        """Free the room of records from `take_memory`."""
        self._shipped += size

    def maintain(self) -> None:
        """Retry a spool that has failed, and delete the slot's files if they are stored."""
        self._exclusively(self._maintain, wait=False)

    # Methods that run under the lock.

    def _exclusively(self, work: Callable[[], object], *, wait: bool = True) -> None:
        if wait:
            with self._lock:  # unlike acquire(), Ctrl-C cannot leave it held
                if not self._busy:
                    try:
                        self._busy = True
                        work()
                    finally:
                        self._busy = False
        elif self._lock.acquire(blocking=False):
            try:
                self._exclusively(work)
            finally:
                self._lock.release()

    def _take_drops(self) -> int:
        try:
            return self._drops.popleft()
        except IndexError:
            return 0

    def _own_segments(self) -> list[SpoolSegment]:
        return self._spool.slots().get(self.slot, [])

    def _review(self) -> None:
        if self._open() and self._spool.progress_stamp() != self._measured_stamp:
            with suppress(OSError):
                self._measure()
        if self._follows_disk and self._slot_bytes >= self._bytes_max:
            with suppress(OSError):
                total, _, free = shutil.disk_usage(self._spool.folder)
                if free > _reserve_bytes(total) + _STEP_BYTES:
                    self._disk_bytes = self._slot_bytes - self._bytes_max + _STEP_BYTES

    def _measure(self) -> None:
        self._measured_stamp = self._spool.progress_stamp()
        self._slot_bytes = self._spool.queued_bytes(self._own_segments())
        self._disk_bytes = 0

    def _maintain(self) -> None:
        self._spill()
        self._measured_stamp = -1  # some file systems keep times only to the second
        if (file := self._file) is not None:
            with suppress(OSError):
                if file.was_deleted() or SegmentPosition.covers(*file.segment.positions()):
                    self._close()

    def _can_append(self) -> bool:
        """Return whether the open file has room, and the shipper would find a record in it."""
        if (file := self._file) is None or file.was_shortened():
            return False
        if file.size >= SEGMENT_BYTES and (
            file.size >= min(self._slot_bytes // _SEGMENTS_WANTED, SEGMENT_BYTES_MAX)
        ):
            return False
        # An operator who clears a disk may delete the open file, which nobody would read again.
        if (now := time.monotonic()) > self._checked_at + _CHECK_S:
            self._checked_at = now
            return not file.was_deleted()
        return True

    def _write(self, row: Row, *, nested: bool = False) -> bool:
        if not (nested or self._can_append()):
            self._close_file()
            self._open()
        if (file := self._file) is None:
            return False
        size = len(frame := encode_frame(row))
        self._slot_bytes += size
        try:
            file.append(frame)
        except OSError as error:
            if not nested:
                self._fail(error)
            return False
        self._failing = False
        return True

    def _spill(self) -> None:
        """Move what is in memory to the file, as far as that works."""
        if not (self._memory or self._drops) or not self._open():
            return
        try:
            self._spilling = True
            while self._memory and self._write(self._memory[0]):
                self._spilled += row_bytes(self._memory.popleft())
        finally:
            self._spilling = False
        if self._file is not None and (drops := self._take_drops()):
            try:
                self._file.segment.count_drops(drops)
                self._spilled += drops
            except OSError as error:
                self._drops.append(drops)
                self._fail(error)

    def _open(self) -> bool:
        """Return whether a segment is open, after opening one if it is time to try."""
        if self._file is None and time.monotonic() >= self._failed_at + _RETRY_S:
            try:
                if self._slot_lock is None:
                    self._claim()
                self._open_segment()
            except OSError as error:
                self._fail(error)
        return self._file is not None

    def _claim(self) -> None:
        self._spool.create(self._destination)
        for slot in range(SLOTS_MAX):
            self.slot, self._slot_lock = slot, self._spool.lock_slot(slot)
            if self._slot_lock is not None:
                self._measure()
                return
        raise OSError(errno.EBUSY, f"{SLOTS_MAX} other handlers write to it")

    def _open_segment(self) -> None:
        last, file = max(self._own_segments(), default=None), None
        if last is not None:
            with suppress(OSError):
                file = last.resume(partial(saved_end, last))
        self._file = file or self._spool.create_segment(self.slot, last)

    def _fail(self, error: OSError) -> None:
        self._failed_at = time.monotonic()
        self._close()
        if not self._failing:
            self._failing = True
            self._report_failure(
                f"the spool {self._spool.folder} cannot be written ({error.strerror}): log records "
                f"for {self._destination.topic} are queued in memory, and lost if this process is "
                "killed; set XDG_STATE_HOME to a writable folder with free space"
            )

    def _close_file(self) -> None:
        file, self._file = self._file, None
        if file is not None:
            if file.was_deleted():
                report(f"files of {self._spool.folder} were deleted: any records in them are lost")
                # The lock file may be deleted too, and would then exclude no other process.
                self._unlock()
            file.close()

    def _close(self) -> None:
        self._close_file()
        if self._slot_lock is not None:
            with suppress(OSError):
                self._spool.delete_stored(self._own_segments())
        self._unlock()

    def _unlock(self) -> None:
        lock, self._slot_lock, self._slot_bytes = self._slot_lock, None, 0
        if lock is not None:
            lock.release()
