"""`LogQueue`: the records of a logging handler in one process, and the task that publishes them.

Theory of operation
-------------------
*A log call never waits for the event loop* unless it is asked to: it appends to a deque. The task
takes a batch, waits for its outcome for as long as that takes, and only then frees its room.
*Every record is accounted for once*: it is stored, or counted in a record of its own, or counted on
standard error. A count goes to standard error when the relay refuses it too, or at closing.
*The task takes no lock.* A signal handler may flush from any line of a log call. Each counter
therefore has one writer, either the task or the callers.
"""

from __future__ import annotations

import _thread
import math
import os
import sys
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context, ContextVar
from datetime import UTC, datetime
from functools import partial
from typing import Final

from luxrelay.bus._pack import Row, encode_attributes, pack
from luxrelay.client._blocking.loop_thread import POLL_S, LoopThread
from luxrelay.client._blocking.threads import ThreadWakeup
from luxrelay.client._core.activity import LOG
from luxrelay.client._core.lanes.lane import PublishLane
from luxrelay.client._core.lanes.queued import row_bytes
from luxrelay.client._core.ports import Job
from luxrelay.client._io.flags import AsyncioFlag
from luxrelay.client.client import AsyncClient
from luxrelay.errors import PublishError

SHIPPING: Final = ContextVar("luxrelay_shipping", default=False)
"""True in the threads that work for a queue; publishing what they log could go on for ever."""
_BATCH_BYTES: Final = 1024 * 1024
_FULL: Final = "the queue was full, or they could not be formatted"
_CLOSED: Final = "the handler was closed"
_RELEASE_S: Final = 5.0
"""Time in which the task ends after it was told to give up."""
_REFUSALS_EVERY_S: Final = 60.0
"""Time between two lines on standard error while the relay refuses everything."""


def attributes_of(level: str, logger: str, created_s: float, **more: str) -> bytes:
    """Return the encoded attributes of a record."""
    moment = datetime.fromtimestamp(created_s, UTC).isoformat(timespec="microseconds")
    return encode_attributes({"level": level, "logger": logger, "time": moment, **more})


def report(words: str) -> None:
    """Write a line to standard error; `sys.stderr` has a lock, and may lead back to logging."""
    with suppress(OSError):
        os.write(2, f"luxrelay: {words}\n".encode(errors="backslashreplace"))


class LogQueue:
    """Takes records at once, and publishes them from `start` to `close`.

    Args:
        client: Lazy and packing, with no limit on its waits; not opened yet.
        topic: Where the records go.
        bytes_max: The size from which the queue is full.
    """

    def __init__(self, client: AsyncClient, topic: str, bytes_max: int) -> None:
        self._client, self._topic, self._bytes_max = client, topic, bytes_max
        self._rows: deque[Row] = deque()
        self._waiters: set[ThreadWakeup] = set()
        self._thread: LoopThread | None = None
        self._given_up, self._closing = AsyncioFlag(), False
        self._on_end: Callable[[], object] = lambda: None
        self.ended = False
        """The task takes no more records."""

        # Written by callers. gevent leaves this lock as it is, and a signal handler may reenter it.
        self._lock = _thread.RLock()
        self._put_bytes = self._dropped = 0
        self._waited_at = -math.inf
        """When a caller first had to wait since the last progress."""
        self._woken: AsyncioFlag | None = None
        self._warned_at = -math.inf

        # Written by the task.
        self._settled_bytes = self._offered = 0
        """How far it has come in `_put_bytes` and in `_dropped`."""
        self._arrived = AsyncioFlag()
        self._taken = 0
        """Records of the batch that is under way."""
        self._lost = self._announced = 0
        """Records that were refused; those of them and of `_dropped` that have been counted."""
        self._failed = 0
        """The lane's failures that are known, which includes counts that were refused."""
        self._why, self._reported_at = _FULL, -math.inf

    # The application's calls.

    def start(self, on_end: Callable[[], object]) -> None:
        """Start the threads; if that fails, the records are reported as dropped."""
        context, self._on_end = Context(), on_end
        context.run(SHIPPING.set, True)
        if sys.is_finalizing():  # a new thread would never run
            self._end("the interpreter has ended")
            return
        try:
            self._thread = LoopThread(context)
            context.run(self._thread.start, self._run)
        except BaseException as error:
            self._end(f"no thread could be started: {error!r}")
            if not isinstance(error, Exception):
                raise

    def put(self, row: Row | None, block_s: float) -> None:
        """Queue a record, or count it as dropped; None stands for one that could not be made."""
        size = 0 if row is None else row_bytes(row)
        fits = False
        try:
            # Decided once: another caller may take the room that this one has waited for.
            fits = bool(size) and (
                self._has_room() or self._wait(self._has_room, block_s, self._stuck_since())
            )
        finally:  # also when a signal handler ends the wait with an exception
            self._append(row if fits else None, size)

    def _append(self, row: Row | None, size: int) -> None:
        with self._lock:
            if row is not None:
                self._put_bytes += size  # without a call, in which a signal handler could log
                self._rows.append(row)
            else:
                self._dropped += 1
        if self.ended:  # after the append, so that either this or the task's end sees the record
            self._report_rest(_CLOSED)
        else:
            self._wake()

    def flush(self, wait_s: float, *, once: bool = False) -> bool:
        """Return whether the records so far are accounted for before ``wait_s`` without progress.

        With ``once``, the time that such calls have already waited in vain counts too.
        """
        put_bytes, dropped = self._put_bytes, self._dropped
        since = self._stuck_since() if once else time.monotonic()
        if self._wait(
            lambda: self._settled_bytes >= put_bytes and self._offered >= dropped, wait_s, since
        ):
            return True
        if since != self._warned_at:  # the process may be about to end without another word
            self._warned_at, count = since, len(self._rows) + self._taken
            report(f"{count} log records for {self._topic} are still queued after {wait_s:g} s")
        return False

    def close(self, wait_s: float) -> bool:
        """Flush and end the threads; return False if it gave up and reported the rest."""
        self.finish()
        in_time = self._wait(lambda: self.ended, wait_s, time.monotonic())
        if self._thread is not None:
            self._thread.soon(self._given_up.set)
            self._wait(lambda: self.ended, _RELEASE_S, time.monotonic())
            self._thread.stop()
        self._end(_CLOSED)
        return in_time

    def finish(self) -> None:
        """Have the threads end once the queue is empty; takes no lock and does not wait."""
        self._closing = True
        self._wake()

    def _has_room(self) -> bool:
        return self._put_bytes - self._settled_bytes < self._bytes_max

    @property
    def _progress_at(self) -> float:
        return self._client._lanes.sender.progress_at  # noqa: SLF001

    def _stuck_since(self) -> float:
        """Return when the waits began; each of many log calls must not take the whole time."""
        if self._waited_at <= self._progress_at:
            self._waited_at = time.monotonic()
        return self._waited_at

    def _wait(self, reached: Callable[[], bool], wait_s: float, since: float) -> bool:
        def left_s() -> float:
            return max(since, self._progress_at) + wait_s - time.monotonic()

        if not (is_reached := reached()) and left_s() > 0:
            self._waiters.add(changed := ThreadWakeup())
            try:
                self._wake()  # a log call that a signal has interrupted may not have done so yet
                while not ((is_reached := reached()) or self.ended) and (left := left_s()) > 0:
                    changed.wait(min(left, POLL_S))
            finally:
                self._waiters.discard(changed)
        if is_reached:
            self._waited_at = -math.inf
        return is_reached or self.ended

    def _wake(self) -> None:
        if self._thread is not None and (flag := self._arrived) is not self._woken:
            self._thread.soon(flag.set)
            self._woken = flag  # last, so that Ctrl-C cannot leave it set in vain

    # The task.

    async def _run(self) -> None:
        client, why = self._client, ""
        lane = client._lanes.lane(self._topic)  # noqa: SLF001
        try:
            await client
            try:
                jobs: list[Job[bool]] = [partial(self._work, lane), self._given_up.wait]
                await client._core.runtime.race(jobs)  # noqa: SLF001
            finally:
                await client._end()  # noqa: SLF001  without a flush, whose error would count again
        except Exception as error:  # noqa: BLE001 - nobody waits for it
            why = str(error) or repr(error)
        finally:
            stats, doubtful = lane.stats, 0
            if self._taken:
                self._note_failures(lane)
                self._taken, doubtful = stats.queued + stats.unanswered, stats.unanswered
            if stats.queued or stats.unanswered:
                why = why or lane.trouble or "the relay did not answer"
            self._end(why or self._why, doubtful)
            assert self._thread is not None
            self._thread.stop()

    async def _work(self, lane: PublishLane) -> bool:
        while True:
            self._arrived = AsyncioFlag()  # before the check, so that a later record sets this one
            left_s = self._reported_at + _REFUSALS_EVERY_S - time.monotonic()
            if self._rows or self._offered < self._dropped or (self._unannounced and left_s <= 0):
                await self._publish_batch(lane)
            elif self._closing:
                return True
            else:
                await self._arrived.wait(left_s if self._unannounced else math.inf)

    @property
    def _unannounced(self) -> int:
        return self._dropped + self._lost - self._announced

    async def _publish_batch(self, lane: PublishLane) -> None:
        size = 0
        while self._rows and size < _BATCH_BYTES:
            row = self._rows.popleft()
            size, self._taken = size + row_bytes(row), self._taken + 1
            await lane.send(row)
        await lane.drain()
        self._note_failures(lane)
        self._taken = 0
        try:
            await lane.raise_failed()
        except PublishError as error:
            self._why = error.what
        dropped = self._dropped
        if count := self._unannounced:
            await self._announce(lane, count)
        self._settled_bytes, self._offered = self._settled_bytes + size, dropped
        self._notify()

    def _note_failures(self, lane: PublishLane) -> None:
        failed = (stats := lane.stats).refused + stats.unknown
        self._lost, self._failed = self._lost + failed - self._failed, failed

    async def _announce(self, lane: PublishLane, count: int) -> None:
        words = f"{count} log records were dropped: {self._why}"
        attributes = attributes_of("WARNING", LOG.name, time.time(), dropped=str(count))
        try:
            await lane.publish(pack([(words.encode(errors="replace"), attributes)]))
        except PublishError as error:
            self._why, self._failed = error.what, self._failed + 1
            if time.monotonic() < self._reported_at + _REFUSALS_EVERY_S:
                return
            self._reported_at = time.monotonic()
            self._report(count, self._why)
        self._announced, self._why = self._announced + count, _FULL

    # The end.

    def _end(self, why: str, doubtful: int = 0) -> None:
        self._on_end()
        self._report_rest(why, doubtful)  # first: a caller that sees the end may exit the process
        self.ended = True
        self._report_rest(why)
        self._notify()

    def _report_rest(self, why: str, doubtful: int = 0) -> None:
        """Count all that is left; once the task has ended, any thread may."""
        count = self._unannounced
        self._announced += count
        count, self._taken = count + self._taken, 0
        with suppress(IndexError):
            while self._rows.popleft():
                count += 1
        if count > 0:
            self._report(count, why, doubtful)

    def _report(self, count: int, why: str, doubtful: int = 0) -> None:
        doubt = f", of which {doubtful} may have been stored" if doubtful else ""
        report(f"{count} log records for {self._topic} were dropped{doubt}: {why}")

    def _notify(self) -> None:
        for each in tuple(self._waiters):
            each.set()
