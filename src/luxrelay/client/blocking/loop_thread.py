"""`LoopThread`: an event loop in a thread, on which blocking code makes calls.

The loop must need no lock that a caller may hold while it waits for the loop:

- *A handler's lock*, which a handler that publishes holds. The loop never runs a handler; a second
  thread hands its records to them.
- *The lock of the logging module*, which ``dictConfig`` holds while it makes and closes handlers.
  The loop checks a logger's level without it.
- *An import's lock*. The caller imports what the loop will need, so a fork cannot copy a module
  that the loop is halfway through, on whose lock the child would wait for ever.

A callback of the application may still block the loop, so a caller can limit its wait for that.
"""

import asyncio
import atexit
import logging
import math
import os
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from contextvars import Context
from functools import cache, partial
from importlib import import_module
from typing import Any, Final

import anyio

from luxrelay.bus.crypto import ed25519, row_hashes
from luxrelay.client.blocking.threads import ThreadWakeup, start_beside, start_native
from luxrelay.client.io.flags import AsyncioFlag
from luxrelay.client.io.tasks import choose_asyncio, patching_gevent, spawn

POLL_S: Final = 0.5
"""A wait without a timeout does not notice Ctrl-C on Windows."""
_STOP_S: Final = 30.0
_LOG_FLUSH_S: Final = 2.0
"""Short, because whoever stops the loop may hold the lock of a handler."""
_LOG_IDLE_S: Final = 60.0
_RECORDS_MAX: Final = 10_000
_USED_BY_LOOP: Final = (
    "anyio._backends._asyncio",
    "anyio.from_thread",
    "encodings.idna",
    "luxrelay.client.io.asyncio_stream",
)
"""Modules that would else be imported on first use."""
_BY_THREAD: Final[dict[tuple[int, int], LoopThread]] = {}


class LoopEndedError(Exception):
    """The loop ended before a call did."""


class LoopBlockedError(Exception):
    """The loop has run nothing for as long as a caller would wait."""


def _this_thread() -> tuple[int, int]:
    return os.getpid(), threading.get_native_id()


def _divert(record: logging.LogRecord) -> bool:
    if (loop := _BY_THREAD.get(_this_thread())) is not None:
        loop.log_later(record)
    return loop is None


def _is_enabled_for(logger: logging.Logger, level: int) -> bool:
    if _this_thread() not in _BY_THREAD:
        return type(logger).isEnabledFor(logger, level)
    return not logger.disabled and logger.manager.disable < level >= logger.getEffectiveLevel()


for _logger in map(logging.getLogger, ("luxrelay.client", "luxrelay.channel", "asyncio")):
    _logger.addFilter(_divert)
    _logger.isEnabledFor = partial(_is_enabled_for, _logger)  # type: ignore[method-assign]


@cache
def import_for_loop() -> None:
    """Import what a loop will need."""
    for name in _USED_BY_LOOP:
        with suppress(ImportError):  # anyio may rename its backend
            import_module(name)
    ed25519.backend()
    row_hashes.backend()


@atexit.register
def _end_loops_under_gevent() -> None:
    """End the loops that no client's hook has, as of a dropped client; see `start_native`."""
    for (pid, _), loop in list(_BY_THREAD.items()):
        if pid == os.getpid() and patching_gevent():
            loop._end(switch=False)  # noqa: SLF001  another greenlet could start a further one


class _Call[Result]:
    """One call; only the loop's thread changes it."""

    def __init__(self, function: Callable[[], Awaitable[Result]]) -> None:
        self._function = function
        self._scope: anyio.CancelScope | None = None
        self._cancelled = False
        self.is_over = False
        """Whether the function has ended, or will never begin."""
        self.ended = ThreadWakeup()
        self.results: list[Result] = []
        self.error: BaseException | None = None

    async def run(self) -> None:
        try:
            with anyio.CancelScope() as self._scope:
                if not self._cancelled:
                    self.results.append(await self._function())
        except asyncio.CancelledError:
            raise
        except BaseException as error:  # noqa: BLE001 - raised in the caller's thread
            self.error = error
        finally:
            self._end()

    def cancel(self) -> None:
        self._cancelled = True
        if self._scope is None:
            self._end()
        else:
            self._scope.cancel()

    def _end(self) -> None:
        self.is_over = True
        self.ended.set()


class LoopThread:
    """A running asyncio loop, until `stop`; its two threads run in copies of ``context``."""

    def __init__(self, context: Context | None = None) -> None:
        import_for_loop()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._stopping = AsyncioFlag()
        self._records: deque[logging.LogRecord] = deque(maxlen=_RECORDS_MAX)
        self._started, self._logged = ThreadWakeup(), ThreadWakeup()
        self._watchers: list[ThreadWakeup] = []
        self._has_run = self._ended = self._log_ended = False
        self._logger_id = self._turns = 0
        self._error: BaseException | None = None
        context = Context() if context is None else context
        self._threads = [start_beside(partial(context.copy().run, self._log), "luxrelay-log")]
        try:
            run = partial(context.copy().run, self._run)
            self._threads.append(start_native(run, "luxrelay-loop", self._note_end))
            self._wait_for_start()
        except RuntimeError:  # the system starts no further thread
            self._note_end()
            raise
        except BaseException:
            self.stop()
            raise

    def _wait_for_start(self) -> None:
        while self._loop is None:
            if self._ended:
                raise self._error or LoopEndedError
            self._started.wait(POLL_S)

    @property
    def is_current(self) -> bool:
        """Whether the caller runs in the loop's thread, where `call` could never return."""
        return _BY_THREAD.get(_this_thread()) is self

    def call[Result](
        self,
        function: Callable[[], Awaitable[Result]],
        blocked_s: float = math.inf,
        least_s: float = 0.0,
    ) -> Result:
        """Return what a coroutine function returns; an interrupt of the caller cancels it.

        Raises:
            LoopEndedError: the loop was stopped first.
            LoopBlockedError: it has run nothing for ``blocked_s``, and the call has taken
                ``least_s``; it is cancelled.

        """
        call, turns, polls, waited_s = _Call(function), -1, 0, 0.0
        try:
            self.start(call.run)
            while not self._ended and not call.ended.wait(POLL_S):
                # Counted in polls: a process that was suspended has no blocked loop.
                turns, polls = self._turns, polls + 1 if turns == self._turns else 0
                waited_s += POLL_S
                if polls * POLL_S >= blocked_s and waited_s >= least_s:
                    raise LoopBlockedError  # noqa: TRY301
                if not polls and blocked_s < math.inf:
                    self.soon(self._count_turn)
        except BaseException as error:
            self.soon(call.cancel)
            # Until the loop has cancelled it, a call can still queue its message, which would then
            # follow those that the caller sends next.
            if not (call.is_over or self._ended or isinstance(error, LoopBlockedError)):
                call.ended.wait(POLL_S)
            raise
        if not call.results:
            raise call.error or LoopEndedError
        return call.results[0]

    def start(self, run: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Start a task on the loop, without waiting for it."""
        self.soon(lambda: spawn(run))

    def stop(self) -> None:
        """Cancel all tasks; another thread also waits for them and for their log records."""
        if self.is_current:
            self._stopping.set()
            return
        self._end()
        if threading.get_ident() != self._logger_id:
            self._wait_until(lambda: self._log_ended, _LOG_FLUSH_S)
        if self._log_ended:  # only their last steps are left, during which a host must not fork
            for thread in filter(None, self._threads):
                thread.join(_LOG_FLUSH_S)

    def _end(self, *, switch: bool = True) -> None:
        self.soon(self._stopping.set)
        self._wait_until(lambda: self._ended, _STOP_S, switch=switch)

    def _wait_until(
        self, reached: Callable[[], bool], wait_s: float, *, switch: bool = True
    ) -> None:
        self._watchers.append(changed := ThreadWakeup())
        due = time.monotonic() + wait_s
        while not reached() and (left_s := due - time.monotonic()) > 0:
            changed.wait(left_s, switch=switch)

    def _count_turn(self) -> None:
        self._turns += 1

    def log_later(self, record: logging.LogRecord) -> None:
        """Queue a record for the logging thread."""
        self._records.append(record)
        self._logged.set()

    def soon(self, callback: Callable[[], None]) -> None:
        """Have the loop call a function, unless it has ended; takes no lock."""
        if (loop := self._loop) is not None:
            with suppress(RuntimeError):  # the loop is closed, and `_ended` is about to say so
                loop.call_soon_threadsafe(callback)
        elif not self._has_run:
            callback()

    def _run(self) -> None:
        async def main() -> None:
            self._loop = asyncio.get_running_loop()
            self._started.set()
            await self._stopping.wait()

        _BY_THREAD[_this_thread()] = self
        choose_asyncio()
        try:
            asyncio.run(main())
        except Exception as error:  # noqa: BLE001 - raised by the constructor
            self._error = error
        finally:
            self._has_run = True
            self._loop = None  # its finalizers run here, where no Ctrl-C can be lost in them

    def _note_end(self) -> None:
        self._ended = True
        for each in (self._started, self._logged, *self._watchers):
            each.set()
        if self.is_current:
            del _BY_THREAD[_this_thread()]

    def _log(self) -> None:
        self._logger_id = threading.get_ident()
        while not self._ended or self._records:
            if not self._records:
                self._logged.wait(_LOG_IDLE_S)
                continue
            record = self._records.popleft()
            with suppress(Exception):  # a handler's failure must not cost the later records
                logging.getLogger(record.name).handle(record)
        self._log_ended = True
        for each in tuple(self._watchers):
            each.set()
