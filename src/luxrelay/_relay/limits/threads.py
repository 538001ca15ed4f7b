"""Calls a function in a worker thread, at the cost of one turn of the loop.

`trio.to_thread.run_sync` takes two more turns, renames the thread twice, and needs a waiting task.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Any, Final, TypeVar

import trio
from outcome import Error, Outcome, capture

Result = TypeVar("Result")
_UNLESS_ENDED: Final = suppress(trio.RunFinishedError)


def start_in_thread(call: Callable[[], Result], done: Callable[[Outcome[Result]], object]) -> None:
    """Start ``call``, and have the loop call ``done``, which must not raise, with its outcome."""
    token = trio.lowlevel.current_trio_token()

    def deliver(outcome: Outcome[Result]) -> None:
        with _UNLESS_ENDED:
            token.run_sync_soon(done, outcome)

    trio.lowlevel.start_thread_soon(call, deliver)


class AtEndOfTurn(trio.abc.Instrument):
    """Calls functions, which must not raise, just before the loop waits for I/O.

    A worker that is woken earlier finds the GIL taken, and then passes it back and forth with the
    loop at each system call.
    """

    def __init__(self) -> None:
        self._calls: list[Callable[[], None]] = []
        self._installed = False

    def add(self, call: Callable[[], None]) -> None:
        """Call a function at the end of this turn; on the loop."""
        if not self._installed:
            trio.lowlevel.add_instrument(self)
            self._installed = True
        self._calls.append(call)

    def before_io_wait(self, timeout: float) -> None:  # noqa: ARG002  trio's signature
        """See `trio.abc.Instrument`."""
        while self._calls:
            self._calls.pop(0)()


async def in_thread(call: Callable[[], Result]) -> Result:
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

    async def run(self, call: Callable[[], Result]) -> Result:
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
