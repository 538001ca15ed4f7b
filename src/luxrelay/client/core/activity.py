"""`Activity`: the base of lanes, subscriptions, members and requests, and what they wait with."""

import logging
import math
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Final, NamedTuple, Protocol

from luxrelay.client.core.ports import Flag, Job, Runtime, Task
from luxrelay.errors import ClientArgumentError

LOG: Final = logging.getLogger("luxrelay.client")


@dataclass(slots=True)
class Receiving:
    """One call of ``receive``; the message of a call that raised never reached the application."""

    raised: bool = False

    @property
    def is_finished(self) -> bool:
        """Whether its message has reached the application, as far as is known."""
        return not self.raised


class Disconnection(NamedTuple):
    """Says since when something does not work, in Unix milliseconds, and why."""

    since_ms: int
    reason: str


class ProgramEnd(SystemExit):
    """The interpreter exits, so the application can no longer handle an error."""


def raises_to_application(error: BaseException | None) -> bool:
    """Return whether the application gets an error of closing, after a block that ended so."""
    return error is None or (isinstance(error, SystemExit) and not isinstance(error, ProgramEnd))


def interrupted(error: BaseException | None) -> bool:
    """Return whether a block was left by cancellation or Ctrl-C, after which nothing waits."""
    return error is not None and not isinstance(error, Exception | SystemExit)


def not_open(where: str) -> ClientArgumentError:
    """Return the error for a call before opening or after closing."""
    return ClientArgumentError("it is not open", where=where, hint="use it inside its `with` block")


class Signal:
    """Wakes the tasks that wait now."""

    __slots__ = ("_flag", "_runtime")

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._flag: Flag | None = None

    def notify(self) -> None:
        """Wake all tasks that are waiting for this signal."""
        flag, self._flag = self._flag, None
        if flag is not None:
            flag.set()

    def wait(self, timeout_s: float = math.inf) -> Awaitable[bool]:
        """Await the next `notify`; the result is False if the timeout came first."""
        if self._flag is None:
            self._flag = self._runtime.flag()
        return self._flag.wait(timeout_s)


class FairSemaphore:
    """A semaphore that serves in order."""

    def __init__(self, runtime: Runtime, count: int) -> None:
        self._runtime = runtime
        self._free = count
        self._waiting: deque[Flag] = deque()

    async def acquire(self) -> None:
        """Take a slot; no other task runs if one is free."""
        if self._free:
            self._free -= 1
            return
        self._waiting.append(flag := self._runtime.flag())
        try:
            await flag.wait()
        except BaseException:
            if flag in self._waiting:
                self._waiting.remove(flag)
            else:  # it was given the slot at the same moment
                self.release()
            raise

    def release(self) -> None:
        """Give a slot to the next that waits."""
        if self._waiting:
            self._waiting.popleft().set()
        else:
            self._free += 1

    @contextmanager
    def releasing(self) -> Iterator[None]:
        """Release an acquired slot when the block ends."""
        try:
            yield
        finally:
            self.release()


class _Core(Protocol):
    runtime: Runtime
    explain: Callable[[Exception], None]


class Activity:
    """Owns tasks until `stop`; the application's next call raises the first error of one."""

    def __init__(self, core: _Core) -> None:
        self._runtime = core.runtime
        self._explain = core.explain
        self._changes = Signal(core.runtime)
        self._tasks: set[Task] = set()
        self.failure: Exception | None = None
        self.closed = False
        self._ended: Disconnection | None = None

    @property
    def outage(self) -> Disconnection | None:
        """What keeps it from working, if anything does."""
        return self._ended

    def impairment(self) -> str:
        """Return why its relay last said that it cannot serve it fully; empty if it did not."""
        return ""

    def lag_ms(self) -> int | None:
        """Return `ClientStatus.lag_s` in milliseconds."""
        return None

    def _spawn(self, job: Job[object]) -> None:
        async def guarded() -> None:
            try:
                await job()
            except Exception as error:  # noqa: BLE001 - raised by the application's next call
                self._explain(error)
                self.failure = self.failure or error
                self._ended = self._ended or Disconnection(self._runtime.wall_ms(), str(error))
                self._changes.notify()
            finally:
                self._tasks.discard(task)

        if not self.closed:
            task = self._runtime.spawn(guarded)
            self._tasks.add(task)

    async def _change(self, timeout_s: float = math.inf) -> bool:
        """Return whether a change comes in time; raise if a task has failed."""
        if self.failure is not None:
            raise self.failure
        return await self._changes.wait(timeout_s)

    async def stop(self) -> None:
        """End the tasks and release everything; nothing is flushed."""
        self.closed = True
        self._changes.notify()
        tasks, self._tasks = self._tasks, set()
        for task in tasks:
            task.cancel()
        for task in tasks:
            await task.ended()
