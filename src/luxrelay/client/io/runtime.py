"""`AnyioRuntime`: the core's time and tasks on asyncio or trio."""

import asyncio
import os
import random
import secrets
import socket
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, suppress
from functools import partial
from typing import Any, Final

import anyio
import anyio.lowlevel
import anyio.to_thread

from luxrelay.client.core.ports import Flag, Job
from luxrelay.client.io.flags import AsyncioFlag, new_flag, share_loop
from luxrelay.client.io.tasks import LIBRARY, patching_gevent, running_trio, spawn
from luxrelay.client.io.transport import in_background

WORKERS_MAX: Final = 40
"""Threads that the clients of one event loop use at a time."""
_WORKERS: Final = anyio.lowlevel.RunVar[anyio.CapacityLimiter]("luxrelay-workers")


def _workers() -> anyio.CapacityLimiter:
    """Return the limiter of the running loop's clients.

    anyio's default one belongs to the application. FastAPI's handlers can take all of it, and then
    wait for a publish that needs a thread itself.
    """
    if (limiter := _WORKERS.get(None)) is None:
        _WORKERS.set(limiter := anyio.CapacityLimiter(WORKERS_MAX))
    return limiter


async def in_worker[Result](call: Callable[[], Result]) -> Result:
    """Return what a call returns that waits for the disk or computes; it is not cut short."""
    if patching_gevent() is None:
        return await anyio.to_thread.run_sync(call, limiter=_workers())
    # A worker is then a greenlet of this thread. anyio would lend it to other loops, for which it
    # never runs once this one has ended.
    await anyio.lowlevel.checkpoint()
    with anyio.CancelScope(shield=True):
        result = await in_background(call)
    return result  # noqa: RET504  for mypy, a scope may swallow an exception


class _Task:
    def __init__(self, job: Job[None]) -> None:
        # A callback of the loop may start a task, and anyio finds asyncio only from within one.
        self._scope: anyio.CancelScope | None = None
        self._started = self._cancelled = False
        self._ended = new_flag()
        spawn(partial(self._run, job))

    async def _run(self, job: Job[None]) -> None:
        self._started = True
        try:
            if not self._cancelled:
                with anyio.CancelScope() as self._scope:
                    await job()
        finally:
            self._ended.set()

    def cancel(self) -> None:
        self._cancelled = True
        if self._scope is not None:
            self._scope.cancel()

    async def ended(self) -> None:
        if self._started:  # a loop that ends may never start it
            with anyio.CancelScope(shield=True):
                await self._ended.wait()


class AnyioRuntime:
    """Implements `ports.Runtime` on the event loop that calls it."""

    def __init__(self) -> None:
        self.rng = random.Random()  # noqa: S311  it spreads load, it hides nothing

    def now(self) -> float:
        """Return the loop's time."""
        if LIBRARY.name == "trio":  # anyio takes several times as long to find the loop
            return float(running_trio().current_time())
        return asyncio.get_running_loop().time()

    def monotonic(self) -> float:
        """Return the system's monotonic time."""
        return time.monotonic()

    def wall_ms(self) -> int:
        """Return the system's clock."""
        return time.time_ns() // 1_000_000

    def token_hex(self, size_bytes: int) -> str:
        """Draw from the system's generator."""
        return secrets.token_hex(size_bytes)

    def process_name(self) -> str:
        """Return ``HOST.PID``, without the host's domain."""
        return f"{socket.gethostname().partition('.')[0]}.{os.getpid()}"

    async def sleep(self, seconds: float) -> None:
        """Wait on the loop."""
        await (anyio.sleep(seconds) if seconds > 0 else anyio.lowlevel.checkpoint())

    async def share(self) -> None:
        """Give up a turn of the loop, on asyncio about once a millisecond."""
        await share_loop()

    def timeout(
        self, seconds: float | None, *, shield: bool = False
    ) -> AbstractContextManager[Any]:
        """Return a cancel scope."""
        return anyio.move_on_after(seconds, shield=shield)

    def flag(self) -> Flag:
        """Return a new flag for the running loop."""
        return new_flag() if LIBRARY.name == "trio" else AsyncioFlag()

    def spawn(self, job: Job[None]) -> _Task:
        """Start a task that belongs to the loop, so that any task may end it."""
        return _Task(job)

    async def together(self, jobs: Sequence[Job[None]]) -> None:
        """Run jobs in a task group."""
        await _first_ends(jobs, also_results=False)

    async def race[Result](self, jobs: Sequence[Job[Result]]) -> Result:
        """Run jobs in a task group until one ends; a result goes before a simultaneous error."""
        return (await _first_ends(jobs, also_results=True))[0]

    async def compute[Result](self, work: Callable[[], Result]) -> Result:
        """Use a worker thread."""
        return await in_worker(work)

    def from_any_thread(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Schedule on the running loop; nothing happens once that has ended."""
        if (trio := running_trio()) is not None:
            soon = trio.lowlevel.current_trio_token().run_sync_soon
        else:
            soon = asyncio.get_running_loop().call_soon_threadsafe

        def call() -> None:
            with suppress(RuntimeError):
                soon(callback)

        return call


async def _first_ends[Result](jobs: Sequence[Job[Result]], *, also_results: bool) -> list[Result]:
    results: list[Result] = []
    errors: list[Exception] = []

    async def run(job: Job[Result]) -> None:
        try:
            results.append(await job())
        except Exception as error:  # noqa: BLE001 - raised below, where no group wraps it
            errors.append(error)
        if errors or also_results:
            tasks.cancel_scope.cancel()

    async with anyio.create_task_group() as tasks:
        for job in jobs:
            tasks.start_soon(run, job)
    if errors and not (also_results and results):
        raise errors[0]
    return results
