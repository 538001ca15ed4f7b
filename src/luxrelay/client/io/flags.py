"""Flags whose waits have a timeout, on the primitives of asyncio and trio themselves.

Every message waits several times and nearly no wait times out. An event within a cancel scope of
anyio sets and cancels a timer for each. Here all waits of an asyncio loop share one timer, which is
set again only when it fires or when a wait is due before it.
"""

import asyncio
import math
from typing import Any, ClassVar, Final
from weakref import WeakKeyDictionary, ref

import anyio.lowlevel

from luxrelay.client.core.ports import Flag
from luxrelay.client.io.tasks import running_trio

_SLICE_S: Final = 0.001
"""How long a task that never has to wait may keep an asyncio loop to itself."""
_SLACK_S: Final = 5e-6
"""Lateness allowed for each wait, so that looking through all of them takes a hundredth at most."""


class _Waits:
    """The timed waits of one asyncio loop. It must not refer to the loop, its weak key."""

    last: ClassVar[_Waits | None] = None
    """The waits that were used last, in any thread; most processes have one loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = ref(loop)
        self.due: dict[asyncio.Future[None], float] = {}
        self.turned_at = -math.inf
        """When the loop is last known to have run its other tasks."""
        self.timer_at = math.inf

    def set_timer(self, loop: asyncio.AbstractEventLoop, at: float) -> None:
        if at < self.timer_at:
            self.timer_at = at
            loop.call_at(at, self._expire, loop, at)

    def _expire(self, loop: asyncio.AbstractEventLoop, at: float) -> None:
        if at != self.timer_at:  # an earlier timer has replaced this one
            return
        now, following = max(at, loop.time()), math.inf  # a timer may fire a little early
        for future, due in self.due.items():
            # Not by ``now``: a loop that is late has not read its sockets since ``at``.
            if due > at:
                following = min(following, due)
            elif not future.done():
                future.set_result(None)
        self.timer_at = math.inf
        self.set_timer(loop, max(following, now + _SLACK_S * len(self.due)))


_WAITS: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, _Waits]] = WeakKeyDictionary()


def _waits_of(loop: asyncio.AbstractEventLoop) -> _Waits:
    _Waits.last = waits = _WAITS.get(loop) or _WAITS.setdefault(loop, _Waits(loop))
    return waits


class AsyncioFlag:
    """A `ports.Flag` for asyncio: an event that is set once, whose waits have a timeout."""

    __slots__ = ("_futures", "_is_set")

    def __init__(self) -> None:
        self._is_set = False
        self._futures: dict[asyncio.Future[None], None] = {}

    def set(self) -> None:
        """Wake all that wait, in the order in which they came."""
        self._is_set = True
        for future in self._futures:
            if not future.done():
                future.set_result(None)

    async def wait(self, timeout_s: float = math.inf) -> bool:
        """Return whether it was set in time."""
        if self._is_set:
            return True
        loop = asyncio.get_running_loop()
        future, waits = loop.create_future(), _Waits.last
        if waits is None or waits.loop() is not loop:
            waits = _waits_of(loop)
        try:
            self._futures[future] = None
            if timeout_s < math.inf:
                waits.due[future] = due = loop.time() + timeout_s
                if due < waits.timer_at:
                    waits.set_timer(loop, due)
            await future
        finally:
            self._futures.pop(future, None)
            waits.due.pop(future, None)
        waits.turned_at = loop.time()
        return self._is_set


class _TrioFlag:
    __slots__ = ("_event", "_trio", "set")

    def __init__(self, trio: Any) -> None:
        self._trio, self._event = trio, trio.Event()
        self.set = self._event.set

    async def wait(self, timeout_s: float = math.inf) -> bool:
        if timeout_s < math.inf:
            with self._trio.move_on_after(max(0.0, timeout_s)):
                await self._event.wait()
        else:
            await self._event.wait()
        return bool(self._event.is_set())


def new_flag() -> Flag:
    """Return a flag for the running loop."""
    return AsyncioFlag() if (trio := running_trio()) is None else _TrioFlag(trio)


def next_turn() -> tuple[asyncio.AbstractEventLoop | None, float]:
    """Return the running loop, and its time until which calls may skip `share_loop`.

    A cancellation then waits for a later call. On trio no call may, and the loop is None.
    """
    if running_trio() is not None:
        return None, 0.0
    loop = asyncio.get_running_loop()
    return loop, _waits_of(loop).turned_at + _SLICE_S


async def share_loop() -> None:
    """Implement `ports.Runtime.share`; trio's users expect a checkpoint in every call."""
    if (trio := running_trio()) is not None:
        await trio.lowlevel.checkpoint()
        return
    loop = asyncio.get_running_loop()
    if loop.time() - (waits := _waits_of(loop)).turned_at < _SLICE_S:
        await anyio.lowlevel.checkpoint_if_cancelled()
    else:
        await asyncio.sleep(0)
        waits.turned_at = loop.time()
