"""`AsyncForm`: the base of the asynchronous clients, which opens and closes them.

The work is done by parts of the core: lanes, subscriptions, members. A subclass starts them in
`_open` and flushes them in `_close`. Each client is written once, for anyio; its `BlockingForm`
runs the same object on a loop in a thread, so the two cannot differ.

Source: docs/reference/client.md.
"""

import atexit
import math
import os
import weakref
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AsyncExitStack
from enum import IntEnum, auto
from types import TracebackType
from typing import ClassVar, Final, NoReturn, Self

import anyio
import anyio.lowlevel

from luxrelay.client.arguments import expect, optional_timeout
from luxrelay.client.connection import Connection, connect
from luxrelay.client.core.activity import LOG, Activity, Disconnection, Receiving, Signal, not_open
from luxrelay.client.core.status import STATUS_TIMEOUT_S, ClientStatus, read_status, status_of
from luxrelay.client.io.connected_core import ConnectedCore
from luxrelay.client.io.references import alias, when_unreferenced
from luxrelay.client.io.tasks import running_loop, running_task, spawn
from luxrelay.errors import ClientArgumentError, LuxRelayError

_IN_USE_S: Final = 1.0
"""Seconds between two checks of a client that was dropped while it was in use."""


def _nobody() -> None:
    return None


def forked_error(topic: str) -> ClientArgumentError:
    """Return the error for a client that a forked child cannot use."""
    return ClientArgumentError(
        "it was opened before a fork and belongs to the parent process",
        where=topic,
        hint="open another in this process",
    )


class Stage(IntEnum):
    """How far closing has come. It only rises, and may skip a stage."""

    RUNNING = auto()
    """Nobody has begun to close it; it may not be open yet."""
    FLUSHING = auto()
    """`AsyncForm.finish` is under way, and calls are still taken."""
    CLOSED = auto()
    """Calls are refused."""
    RELEASING = auto()
    """Its task is to release the resources."""
    ENDED = auto()
    """Its task has ended."""


class AsyncForm(ABC):
    """The base of the asynchronous clients, each of which lives as long as its ``async with``.

    A task of its own opens and releases its resources, so any task of the loop may close it.

    Args:
        name: Stands for it in errors.
        relay: Its relays; by default ``connect()``.
    """

    _ends_unreferenced: ClassVar[bool] = False
    """It serves only the application, so it closes once that has dropped it."""

    def __init__(self, name: str, relay: Connection | None) -> None:
        if relay is not None:
            expect(relay, Connection, "relay", "give relay=connect(url, token)")
        self._name = name
        self._relay = relay or connect()
        self._stack = AsyncExitStack()
        """What its task releases."""
        self._core = self._make_core()
        self._entered = self._opened = False
        self._stage = Stage.RUNNING
        self._unreferenced = False
        self._abandoned = False
        """Its task was cancelled from outside while it was open."""
        self._changes = Signal(self._core.runtime)
        self._receiver: Callable[[], object] = _nobody
        """Returns the task that was given the last message, without keeping its frames alive."""
        self._pid = os.getpid()
        self._loop: anyio.lowlevel.EventLoopToken | None = None
        self._host_scope: anyio.CancelScope
        self._host_error: Exception | None = None
        self._changed_ms = self._core.runtime.wall_ms()
        """When it was made, or closed."""

    def _make_core(self) -> ConnectedCore:
        core = ConnectedCore(self._relay)
        self._stack.push_async_callback(core.aclose)
        return core

    @property
    def _closed(self) -> bool:
        return self._stage >= Stage.CLOSED

    @property
    def _ended(self) -> bool:
        return self._stage is Stage.ENDED

    def _advance(self, stage: Stage) -> None:
        self._stage, self._changed_ms = max(self._stage, stage), self._core.runtime.wall_ms()

    async def status(self, timeout_s: float = STATUS_TIMEOUT_S) -> ClientStatus:
        """Return whether it is connected, and how far behind; any task may ask, also after closing.

        It makes one small request, and waits ``timeout_s`` seconds at most for a relay's answer.
        """
        timeout_s = optional_timeout(timeout_s) or STATUS_TIMEOUT_S
        if self._closed or not self._opened:
            return self._closed_status()
        self._require_own_loop()
        return await read_status(self._core, self._readers(), timeout_s)

    def _closed_status(self) -> ClientStatus:
        return status_of(Disconnection(self._changed_ms, "it is not open"))

    def _readers(self) -> Iterable[Activity]:
        return [each for each in self._core.readers if not each.closed]

    def _begin(self) -> None:
        if self._entered:
            raise ClientArgumentError(
                "it was already opened", where=self._name, hint="make another"
            )
        self._entered = True
        self._pid, self._loop = os.getpid(), anyio.lowlevel.current_token()
        self._host_scope = anyio.CancelScope()
        # The task runs an alias, or it would itself be a reference that keeps this alive.
        host = alias(self) if self._ends_unreferenced else self
        if host is not self:
            dropped = self._core.runtime.from_any_thread(host._dropped)  # noqa: SLF001
            self._stack.callback(when_unreferenced(self, dropped))
        spawn(host._host)  # noqa: SLF001

    async def __aenter__(self) -> Self:
        self._begin()
        try:
            while not self._opened and not self._ended:
                await self._changes.wait()
        except BaseException:
            self._host_scope.cancel()
            await self._end()
            raise
        if self._ended:
            await self._end()
        return self

    async def _host(self) -> None:
        """Open, wait for `_end`, release."""
        try:
            with self._host_scope:
                try:
                    await self._open()
                    self._opened = True
                    _OPEN.add(self)
                    self._changes.notify()
                    await self._stay_open()
                except (anyio.get_cancelled_exc_class(), KeyboardInterrupt) as error:
                    if self._opened:  # the loop ends, and nobody has closed this
                        self._abandoned = True
                        with anyio.CancelScope(shield=True):
                            await self.finish(error)
                    raise
                finally:
                    self._advance(Stage.CLOSED)
                    await self._stack.aclose()  # without the error, which a task group would wrap
        except Exception as error:  # noqa: BLE001 - raised by `_end`
            self._core.explain(error)
            self._host_error = error
        finally:
            # Python drops a Ctrl-C that is raised in a finalizer. Those of the loop and of `_OPEN`
            # would else run in a later garbage collection, in any thread of the application.
            self._stage, self._receiver = Stage.ENDED, _nobody
            if not self._abandoned:  # else a call on the next loop has to learn what went wrong
                self._loop = None
            _OPEN.discard(self)
            self._changes.notify()

    async def _stay_open(self) -> None:
        while self._stage < Stage.RELEASING:
            if self._unreferenced and self._stage is Stage.RUNNING and not self._in_use():
                self._advance(Stage.CLOSED)  # whoever closes it too now waits for this task
                try:
                    await self._close(None)
                except LuxRelayError as error:
                    LOG.warning("%s", error)
                return
            await self._changes.wait(_IN_USE_S if self._unreferenced else math.inf)

    def _dropped(self) -> None:
        """Note that the application refers to it no more."""
        self._unreferenced = True
        self._changes.notify()

    async def _close_when_unused(self, receiver: Callable[[], object]) -> None:
        """Close it for a blocking form that was dropped; ``receiver`` returns a thread."""
        self._receiver = receiver
        self._dropped()
        await self._until_ended()

    def _in_use(self) -> bool:
        """Return whether it has to outlive its references: for its queue, readers or jobs."""
        return False

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if not self._ended:
            self._require_own_loop()
        await self._leave(error, by_receiver=self._receiver() is running_task())

    async def _leave(self, error: BaseException | None, *, by_receiver: bool) -> None:
        try:
            await self.finish(error, by_receiver=by_receiver)
        finally:
            await self._end()

    async def finish(
        self, error: BaseException | None = None, *, by_receiver: bool = False
    ) -> None:
        """Flush or save, once.

        Args:
            error: The exception that ended the block, if any.
            by_receiver: Whether the task that received the last message left the block; only then
                does that message count as handled.
        """
        if self._closed:
            return
        self._advance(Stage.FLUSHING)
        if error is None and by_receiver:
            self._handled()
        try:
            await self._close(error)
        except LuxRelayError as second:
            if error is None or isinstance(error, SystemExit):
                raise
            if second is not error:  # the first error is the one to be raised
                LOG.warning("%s", second)
        except anyio.get_cancelled_exc_class():
            self._warn_of_unsent()
            raise
        finally:
            self._advance(Stage.CLOSED)

    @abstractmethod
    async def _open(self) -> None:
        """Reach the relay and start the tasks."""

    @abstractmethod
    async def _close(self, error: BaseException | None) -> None:
        """Flush or save."""

    async def _before_receiving(self) -> None:  # noqa: B027  most are open by then
        """Do what the first `receive` needs."""

    def _handled(self) -> None:  # noqa: B027  a client has none
        """Count the last message that was given out as handled."""

    def _warn_of_unsent(self) -> None:  # noqa: B027  a subscriber has none
        """Log what is queued, if anything: it will not be flushed."""

    async def _end(self) -> None:
        """Have the resources released; raise what opening or releasing them raised."""
        self._advance(Stage.RELEASING)
        self._changes.notify()
        with anyio.CancelScope(shield=True):
            await self._until_ended()
        error, self._host_error = self._host_error, None
        if error is not None:
            raise error

    async def _until_ended(self) -> None:
        while self._entered and not self._ended:
            await self._changes.wait()

    async def _receive[Result, End](
        self,
        take: Callable[[float | None, Receiving], Awaitable[Result | None]],
        timeout_s: float | None,
        otherwise: Callable[[], End],
    ) -> Result | End:
        receiving = Receiving()
        try:
            await self._before_receiving()
            self._require_own_loop()
            message = await take(timeout_s, receiving)
            if message is not None:
                self._receiver = weakref.ref(running_task())
            return otherwise() if message is None else message
        except BaseException:
            receiving.raised = True
            raise

    def _require_own_loop(self) -> None:
        if self._entered and self._pid != os.getpid():
            raise forked_error(self._name)
        if self._loop is not None and self._loop.native_token is not running_loop():
            raise ClientArgumentError(
                "it was opened on another event loop",
                where=self._name,
                hint="use it within one asyncio.run or trio.run, or use the blocking class",
            )

    def _require_open(self) -> None:
        self._require_own_loop()
        if self._closed and self._abandoned:
            raise ClientArgumentError(
                "it is not open: its tasks were cancelled from outside, which closes it",
                where=self._name,
                hint="cancel your own tasks only, not all of asyncio.all_tasks()",
            )
        if self._closed or not self._entered:
            raise not_open(self._name)


_OPEN: Final[weakref.WeakSet[AsyncForm]] = weakref.WeakSet()


@atexit.register
def _warn_of_unclosed() -> None:
    """Report the queues of asynchronous clients whose loop was left without being ended."""
    for each in list(_OPEN):
        if not each._closed and each._pid == os.getpid():  # noqa: SLF001
            each._warn_of_unsent()  # noqa: SLF001


def stop_iteration() -> NoReturn:
    """End a ``for`` loop; an ``otherwise`` of `_receive`."""
    raise StopIteration


def stop_async_iteration() -> NoReturn:
    """End an ``async for`` loop."""
    raise StopAsyncIteration
