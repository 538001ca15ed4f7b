"""`LogQueue`: the writer and the shipper of one handler in one process, and those who wait.

Theory of operation
-------------------
*A log call writes to a file*, and waits for nothing else unless the queue is full.
*The task competes for the turn* after its process has logged, while somebody waits, and when
records have lain in the spool for `_WATCH_S`. It keeps the turn until none has come for
`_LINGER_S`, so a busy machine has one connection and full packs.
*Waiting is polling*, because it may be another process that ships.
*The task takes no lock*: a signal handler may flush from any line of a log call.
"""

import math
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from typing import Final

import anyio

from luxrelay.base.os.system import FileLock
from luxrelay.bus.records.fields import Row
from luxrelay.client.blocking.loop_thread import LoopThread
from luxrelay.client.blocking.threads import ThreadWakeup
from luxrelay.client.io.flags import AsyncioFlag
from luxrelay.client.io.runtime import AnyioRuntime
from luxrelay.client.logs.records import dropped_in
from luxrelay.client.logs.reports import SHIPPING, ThrottledReport, report
from luxrelay.client.logs.shipper import LogRoute, LogShipper
from luxrelay.client.logs.spool import LogSpool, Positions, write_private
from luxrelay.client.logs.stranded import USER_FOLDER, note_if_empty
from luxrelay.client.logs.writer import SpoolWriter

_POLL_S: Final = 0.05
_FOLLOW_S: Final = 0.25
"""Time between two attempts to get the turn while nobody waits."""
_WATCH_S: Final = 1.0
_LINGER_S: Final = 1.0
_RETRY_S: Final = 2.0
_SILENT_S: Final = 300.0
"""Time without the turn and without progress after which a process reports that."""
_RELEASE_S: Final = 5.0
"""The longest wait for the task to end."""
_COUNTED_MAX: Final = 10_000
_MEMORY_WAIT_S: Final = 2.0
_CATCH_UP_S: Final = 2.0
_CATCH_UP_PAUSES: Final = 5
"""After a new handler has waited 2 s in vain, no other waits for the next 10 s."""


class LogQueue:
    """Takes records at once, and ships from `start` to `close`; see `LogHandler` for the limits."""

    def __init__(
        self, route: LogRoute, spool: LogSpool, bytes_max: int | None, wait_s: float
    ) -> None:
        self.spool, self.wait_s, self._topic = spool, wait_s, route.destination.topic
        self._key_file = route.destination.key_file
        self.writer = SpoolWriter(spool, route.destination, bytes_max)
        self.shipper = LogShipper(route, spool, self.writer)
        self.on_end: Callable[[], object] = lambda: None
        self.on_watch: Callable[[], object] = lambda: None
        """Called every `_WATCH_S` in the shipping thread."""
        self.has_logged = self.ended = False
        self._thread: LoopThread | None = None
        self._starts = [-math.inf]
        """The earliest time to start the threads. The caller that pops it is the one to start."""
        self._start_error = ""
        self._report_start, self._report_wait = ThrottledReport(), ThrottledReport()
        self._waiters: set[ThreadWakeup] = set()
        self._woken, self._stopped = AsyncioFlag(), AsyncioFlag()
        self._logged = self._is_idle = False
        self._finishing: Callable[[], bool] | None = None
        self._blocked_at = self._changed_at = self._memory_awaited_at = -math.inf
        self._stamp = spool.progress_stamp()
        self._serving: FileLock | None = None

    # The application's calls.

    def start(self) -> None:
        """Start the threads, unless they run. After a failure, a later call tries again."""
        try:
            if self.ended or time.monotonic() < self._starts[0]:
                return
            self._starts.pop()  # atomic, so only one thread gets past this line
        except IndexError:
            return
        context = Context()
        context.run(SHIPPING.set, True)
        try:
            if sys.is_finalizing():  # a new thread would never run
                raise RuntimeError("the interpreter has ended")  # noqa: TRY301
            self._thread = LoopThread(context)
            context.run(self._thread.start, self._run)
            self._start_error = ""
        except BaseException as error:
            self._starts.append(time.monotonic() + _RETRY_S * isinstance(error, Exception))
            if not isinstance(error, Exception):
                raise
            self._start_error = f"no thread could be started: {error}"
            self._report_start(f"log records for {self._topic} stay queued: {self._start_error}")

    def put(self, row: Row | None, block_s: float, *, start: bool) -> None:
        """Queue a record, or count it as dropped; None stands for one that could not be made."""
        writer, fits = self.writer, False
        try:
            # The room is not checked again after the wait. Another log call may have taken it, and
            # this record would then be dropped although it has waited.
            fits = row is not None and (writer.has_room() or self._wait_for_room(block_s))
        finally:  # also when a signal handler ends the wait with an exception
            if row is not None and fits:
                writer.put(row)
            else:
                writer.drop(full=row is not None)
        self.has_logged = self._logged = True
        # Checked after the put, so that this call or the ending task releases the record.
        if self.ended:
            self._release([], 0)
        elif self._is_idle:
            self._wake()
        elif start and self._starts:
            self.start()

    def _wait_for_room(self, block_s: float) -> bool:
        if not block_s:
            return False
        # All calls share one wait of `block_s`, which begins again only after progress.
        if self._blocked_at <= self._progress_at():
            self._blocked_at = time.monotonic()
        return self._wait(self.writer.has_room, block_s, self._blocked_at) or self.ended

    def await_memory(self) -> None:
        """Wait briefly until the relay has stored the records that are only in memory.

        After one wait in vain, later calls return at once until a relay has stored something.
        """
        if self._memory_awaited_at <= self.shipper.progress_at:
            self._memory_awaited_at = time.monotonic()
        writer, total = self.writer, self.writer.memory_total
        self._wait(
            lambda: writer.memory_settled >= total or bool(self.trouble),
            min(self.wait_s, _MEMORY_WAIT_S),
            self._memory_awaited_at,
            extend=False,
        )

    def flush(self, wait_s: float, *, extend: bool = True) -> bool:
        """Return whether the records so far are stored before ``wait_s`` without progress."""
        self.spool.sync()  # first, because the process may be killed while it waits
        reached, began = self._goal(), time.monotonic()
        self._wait(
            lambda: reached() or self.shipper.refused_at > began, wait_s, began, extend=extend
        )
        return reached()

    def catch_up(self) -> None:
        """Wait briefly until the spool's old records are stored, unless a recent wait has failed.

        A process that ends with ``os._exit`` after a few milliseconds has no other time to ship.
        """
        stalled, wait_s, stamp = self.spool.folder / "stalled", _CATCH_UP_S, self._stamp
        with suppress(OSError, ValueError):
            if (found := stalled.stat()).st_mtime_ns > stamp:
                waited_s = float(stalled.read_bytes())
                if 0 <= time.time() - found.st_mtime < _CATCH_UP_PAUSES * waited_s:
                    return
                wait_s = 2 * waited_s  # a failover may take longer
        wait_s = min(wait_s, self.wait_s, 4 * _CATCH_UP_S)
        reached, due = self._goal(), time.monotonic() + wait_s
        with suppress(OSError):
            if (turn := self.spool.lock_turn()) is None:
                return
            turn.release()
            # Written before the wait, because this process may be killed during it.
            write_private(stalled, b"%g" % wait_s)
        self._wait(lambda: reached() or bool(self.trouble) or time.monotonic() > due, wait_s, due)
        if time.monotonic() <= due or self.spool.progress_stamp() != stamp:
            with suppress(OSError):
                stalled.unlink()

    def finish(self) -> None:
        """Have the threads flush and end; takes no lock and does not wait."""
        reached, began = self._goal(), time.monotonic()

        def is_over() -> bool:
            has_waited = time.monotonic() > max(began, self._progress_at()) + self.wait_s
            if has_waited and not reached():
                self.report_rest()
            return not self.writer.has_memory and (has_waited or reached())

        self._finishing = is_over
        self.writer.release()
        self._wake()

    def close(self, wait_s: float, *, extend: bool = True) -> bool:
        """Flush and end the threads; return False if records are left, which it reports."""
        if self.ended:
            return True
        in_time = self.flush(wait_s, extend=extend)
        self.stop()
        if not in_time:
            self.report_rest()
        return in_time

    def stop(self) -> None:
        """End the threads, and leave the records in the spool."""
        if (thread := self._thread) is not None:
            thread.soon(self._stopped.set)
            self._wait(lambda: self.ended, _RELEASE_S, time.monotonic(), extend=False)
            thread.stop()
        self._end([], 0)

    def prepare_for_fork(self) -> None:
        """Release the slot's lock, and end the threads if a wait has started them."""
        if self._thread is None:
            self.writer.release()
        else:
            self.stop()

    @property
    def trouble(self) -> str:
        """Why nothing is being stored, if this process knows."""
        return self._start_error or self.shipper.trouble

    def report_rest(self) -> None:
        """Say on standard error what is not stored; before the end, once a minute at most."""
        say, why = report if self.ended else self._report_wait, self.trouble or "no answer in time"
        if count := self.spool.count(_COUNTED_MAX):
            say(
                f"{'at least ' * (count == _COUNTED_MAX)}{count} log records for {self._topic} are "
                f"still queued in {self.spool.folder} ({why}); the next handler with these "
                "settings sends them, or `luxrelay logs ship` with that folder"
            )
        elif not self.ended:
            say(f"log records for {self._topic} are still queued ({why})")

    def _goal(self) -> Callable[[], bool]:
        """Return a function that says whether the records that are queued now have been stored."""
        memory_total = self.writer.memory_total
        ends: Positions | None = None

        def reached() -> bool:
            nonlocal ends
            # Records in memory may still move to a file.
            if self.writer.memory_settled < memory_total:
                return False
            ends = self.spool.pending() if ends is None else ends
            return self.spool.has_stored(ends)

        return reached

    def _progress_at(self) -> float:
        if (stamp := self.spool.progress_stamp()) != self._stamp:
            self._stamp, self._changed_at = stamp, time.monotonic()
        return max(self._changed_at, self.shipper.progress_at)

    def _wait(
        self, reached: Callable[[], bool], wait_s: float, since: float, *, extend: bool = True
    ) -> bool:
        def left_s() -> float:
            return max(since, self._progress_at() if extend else since) + wait_s - time.monotonic()

        if not (is_reached := reached()) and left_s() > 0:
            self._waiters.add(changed := ThreadWakeup())
            try:
                self.start()
                self._wake()
                while not ((is_reached := reached()) or self.ended or self._start_error):
                    if (left := left_s()) <= 0:
                        break
                    changed.wait(min(left, _POLL_S))
            finally:
                self._waiters.discard(changed)
        return is_reached

    def _wake(self) -> None:
        self._is_idle = False
        if self._thread is not None:
            self._thread.soon(lambda: self._woken.set())  # noqa: PLW0108  the flag is replaced

    # The shipping task.

    async def _run(self) -> None:
        lost: tuple[list[Row], int] = [], 0
        try:
            await AnyioRuntime().race([self._work, self._maintain, self._stopped.wait])
        finally:
            try:
                with anyio.CancelScope(shield=True):
                    lost = await self.shipper.close()
            finally:
                self._note_serving(is_serving=False)
                self._end(*lost)
                assert self._thread is not None
                self._thread.stop()

    async def _maintain(self) -> bool:
        while True:
            await anyio.sleep(_WATCH_S)
            self.writer.maintain()
            # Here, because a log call must not wait for the disk. The process with the turn also
            # syncs for those that have ended.
            self.spool.sync(None if self.shipper.has_turn else self.writer.slot)
            self.on_watch()
            if self._is_finished():
                return True

    def _is_finished(self) -> bool:
        return self.ended or (self._finishing is not None and self._finishing())

    async def _pause(self, pause_s: float) -> None:
        await self._woken.wait(pause_s)
        self._woken = AsyncioFlag()

    async def _work(self) -> bool:
        seen, waiting_since = self.spool.pending(), time.monotonic()
        while not self._is_finished():
            is_due = self._logged or bool(self._waiters) or not self.spool.has_stored(seen)
            self._logged, seen = False, self.spool.pending()
            self._note_serving(is_serving=bool(seen))
            if not (self.writer.has_memory or (is_due and seen)):
                # Set before the check, so that a later log call ends the pause.
                self._is_idle = True
                await self._pause(0 if self._logged else _WATCH_S)
                self._is_idle = False
            elif await self.shipper.take_turn():
                pause_s = await self._use_turn()
                self.shipper.end_turn()
                self._notify()
                await self._pause(pause_s)
            else:
                await self._pause(_POLL_S if self._waiters else _FOLLOW_S)
                if time.monotonic() < max(waiting_since, self._progress_at()) + _SILENT_S:
                    continue
                why = self.trouble or "the process that ships them stores none; is it suspended?"
                report(f"log records for {self._topic} stay queued in {self.spool.folder}: {why}")
            waiting_since = time.monotonic()
        return True

    def _note_serving(self, *, is_serving: bool) -> None:
        """Hold the lock that tells other processes that the spool is not stranded."""
        if is_serving:
            self._serving = self._serving or self.spool.lock_serving()
        elif (lock := self._serving) is not None:
            self._serving = None
            lock.release()

    async def _use_turn(self) -> float:
        """Ship until there is a reason to stop; return the pause before the next turn."""
        shipper, shipped_at = self.shipper, time.monotonic()
        swept_at = shipped_at
        while (has_shipped := await shipper.ship()) is not None:
            now = time.monotonic()
            shipped_at = now if has_shipped else shipped_at
            # A killed process may have left half a frame, and a flush waits until that is deleted.
            if now > swept_at + _WATCH_S or (self._waiters and not has_shipped):
                swept_at = now
                self.spool.sweep()
            self._notify()
            if now > shipped_at + _LINGER_S or self._is_finished():
                return 0.0
            if not shipper.is_behind:
                await self._pause(_POLL_S)
            if shipper.is_asked_to_yield:
                return 2 * _FOLLOW_S
        return _RETRY_S

    # Shutting down.

    def _end(self, lost: list[Row], doubtful: int) -> None:
        self.on_end()
        self._release(lost, doubtful)  # first: a caller that sees the end may exit the process
        if USER_FOLDER.fullmatch((spools := self.spool.folder.parent).name):
            note_if_empty(spools, self._key_file)
        self.ended = True
        self._release([], 0)
        self._notify()

    def _release(self, lost: list[Row], doubtful: int) -> None:
        """Unlock the slot, and report records in memory as dropped; any thread may call it."""
        self.writer.release()
        rows = lost + self.writer.take_memory(math.inf)[0]
        if count := sum(dropped_in(each) or 1 for each in rows):
            doubt = f", of which {doubtful} may have been stored" if doubtful else ""
            why = self.trouble or "the handler was closed before a relay had answered"
            report(f"{count} log records for {self._topic} were dropped{doubt}: {why}")

    def _notify(self) -> None:
        for each in tuple(self._waiters):
            each.set()
