"""Runs blocking calls in threads, more cheaply than `trio.to_thread.run_sync`.

A call in a worker thread costs one turn of the loop. Trio's function takes two more, renames the
thread twice, and needs a waiting task. `OwnThread` and `SharedThread` run frequent calls in turn.
"""

import os
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from queue import SimpleQueue
from typing import Any, Final

import trio
from outcome import Error, Outcome, capture

_Done = Callable[[Exception | None], object]
_Job = tuple[Callable[[], object], _Done]
_UNLESS_ENDED: Final = suppress(trio.RunFinishedError)


def start_in_thread[Result](
    call: Callable[[], Result], done: Callable[[Outcome[Result]], object]
) -> None:
    """Start ``call``, and have the loop call ``done``, which must not raise, with its outcome."""
    token = trio.lowlevel.current_trio_token()

    def deliver(outcome: Outcome[Result]) -> None:
        with _UNLESS_ENDED:
            token.run_sync_soon(done, outcome)

    trio.lowlevel.start_thread_soon(call, deliver)


class OwnThread(trio.abc.Instrument):
    """One thread that runs calls in turn, for work that is too frequent for `start_in_thread`.

    It is woken only when the loop is about to wait for I/O. Woken earlier, it would find the GIL
    taken, and then pass it back and forth with the loop at each system call. It reports through a
    pipe of its own, which is less work than ``run_sync_soon``. It ends with the loop, so
    every call must be awaited by a task of the program.
    """

    def __init__(self) -> None:
        self._due: list[_Job] = []
        self._jobs: SimpleQueue[_Job | None] = SimpleQueue()
        self._ended: deque[tuple[_Done, Exception | None]] = deque()
        self._started = False

    def run(self, call: Callable[[], object], done: _Done, *, now: bool = False) -> None:
        """Start ``call``; the loop then gives its error or None to ``done``, which must not raise.

        Raises:
            RuntimeError, OSError: the system has no thread or descriptor left.

        """
        if not self._started:
            self._start()
        (self._jobs.put if now else self._due.append)((call, done))

    def before_io_wait(self, timeout: float) -> None:  # noqa: ARG002  trio's signature
        """See `trio.abc.Instrument`."""
        while self._due:
            self._jobs.put(self._due.pop(0))

    def _start(self) -> None:
        # Each side closes its own end, so that no write can meet a reused descriptor.
        reading, writing = os.pipe()
        try:
            threading.Thread(target=self._work, args=(writing,), name="commit", daemon=True).start()
        except RuntimeError:
            os.close(reading)
            os.close(writing)
            raise
        trio.lowlevel.spawn_system_task(self._report, reading)
        trio.lowlevel.add_instrument(self)
        self._started = True

    def _work(self, pipe: int) -> None:
        with open(pipe, "wb", buffering=0) as loop, suppress(BrokenPipeError):
            while job := self._jobs.get():
                self._ended.append((job[1], _error_of(job[0])))
                del job  # its payloads would stay until the next one
                loop.write(b".")

    async def _report(self, pipe: int) -> None:
        try:
            while True:
                await trio.lowlevel.wait_readable(pipe)
                for _ in os.read(pipe, 64):
                    done, error = self._ended.popleft()
                    done(error)
                    del done, error
        finally:
            self._jobs.put(None)
            os.close(pipe)


def _error_of(call: Callable[[], object]) -> Exception | None:
    try:
        call()
    except Exception as error:  # noqa: BLE001  the loop gets it
        return error
    return None


async def in_thread[Result](call: Callable[[], Result]) -> Result:
    """Return what ``call`` returns, which sees the task's context variables.

    Once it has begun, it is awaited also in a task that is cancelled. It reaches the loop only by
    a token.
    """
    await trio.lowlevel.checkpoint_if_cancelled()
    resume = partial(trio.lowlevel.reschedule, trio.lowlevel.current_task())
    start_in_thread(partial(copy_context().run, call), resume)
    result: Result = await _rescheduled()
    return result


class SharedThread:
    """Runs short calls in turn; those that have come since the last hop share the next."""

    def __init__(self) -> None:
        self._waiting: list[tuple[Callable[[], Any], trio.lowlevel.Task]] = []
        self._busy = False

    async def run[Result](self, call: Callable[[], Result]) -> Result:
        """Return what ``call`` returns, also in a task that is cancelled; on the loop."""
        entry = call, trio.lowlevel.current_task()
        if self._busy:
            self._waiting.append(entry)
        else:
            self._start([entry])
        result: Result = await _rescheduled()
        return result

    def _start(self, calls: list[tuple[Callable[[], Any], trio.lowlevel.Task]]) -> None:
        def done(outcomes: Outcome[list[Outcome[Any]]]) -> None:
            for (_, task), each in zip(calls, outcomes.unwrap(), strict=True):
                trio.lowlevel.reschedule(task, each)
            waiting, self._waiting, self._busy = self._waiting, [], False
            try:
                if waiting:
                    self._start(waiting)
            except RuntimeError as error:  # the system has no thread left
                for _, task in waiting:
                    trio.lowlevel.reschedule(task, Error(error))

        start_in_thread(lambda: [capture(call) for call, _ in calls], done)
        self._busy = True


async def _rescheduled() -> Any:
    return await trio.lowlevel.wait_task_rescheduled(lambda _: trio.lowlevel.Abort.FAILED)
