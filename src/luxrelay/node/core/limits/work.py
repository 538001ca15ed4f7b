"""Blocking work in a bounded number of threads, with a bounded queue.

The CPU time of a thread is charged to the caller that the task works for (`PAYER`).
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Hashable

import trio

from luxrelay.base.limits.metering import PAYER, SharedMeter
from luxrelay.errors import GatewayError
from luxrelay.node.core.limits.reader_memory import READ_COST_BYTES, ReaderMemory
from luxrelay.node.core.limits.refusals import busy_refusal
from luxrelay.node.core.limits.threads import in_thread


class WorkerPool:
    """Runs blocking calls beside the loop."""

    def __init__(
        self,
        at_once_max: int,
        waiting_max: int,
        meter: SharedMeter | None = None,
        *,
        key: str = "work_waiting_max",
        memory: ReaderMemory | None = None,
    ) -> None:
        """Run ``at_once_max`` calls at once, let ``waiting_max`` wait and refuse the rest.

        Requests without token get half of both, so that the others do not wait behind them.
        ``key`` is the setting that a refusal names, and ``memory`` the budget for `read`.
        """
        self._key = key
        self.at_once_max = at_once_max
        self.meter = meter
        """The CPU budget of callers; None sets no limit."""
        self._limiter = trio.CapacityLimiter(at_once_max)
        self._strangers = trio.CapacityLimiter(max(1, at_once_max // 2))
        self._waiting_max = waiting_max
        self.refused = 0
        self.memory = memory
        self._awaiting_memory: Counter[trio.CapacityLimiter] = Counter()

    async def run[Result](self, call: Callable[[], Result]) -> Result:
        """Return what the call returns.

        Raises:
            GatewayError: too many wait already (``gateway.busy``).

        """
        limiter, waiting_max = self._queue()
        if limiter.statistics().tasks_waiting >= waiting_max:
            raise self.refusal(f"{waiting_max} requests wait")
        return await self.wait_and_run(call)

    async def read[Result](
        self, call: Callable[[], Result], size_bytes: int = READ_COST_BYTES
    ) -> Result:
        """Do as `run` does, for a call that takes up to ``size_bytes`` for a reader's answer."""
        if self.memory is None:
            return await self.run(call)
        limiter, waiting_max = self._queue()
        if limiter.statistics().tasks_waiting + self._awaiting_memory[limiter] >= waiting_max:
            raise self.refusal(f"{waiting_max} requests wait")
        share = self.memory.share()
        try:
            # The memory comes first, so that a read that waits for it keeps no thread from others.
            self._awaiting_memory[limiter] += 1
            try:
                await share.reserve(size_bytes)
            finally:
                self._awaiting_memory[limiter] -= 1
            return await self.wait_and_run(call)
        finally:
            share.release()

    def refusal(self, why: str) -> GatewayError:
        """Count a call that is refused because too many wait, and return its error."""
        self.refused += 1
        return busy_refusal(self._key, f"the node is busy: {why}")

    def _queue(self) -> tuple[trio.CapacityLimiter, int]:
        payer = PAYER.get()
        if payer is None or payer.known:
            return self._limiter, self._waiting_max
        return self._strangers, max(1, self._waiting_max // 2)

    async def wait_and_run[Result](self, call: Callable[[], Result]) -> Result:
        """Do as `run` does, but never refuse; the callers' number has a limit of its own."""
        meter, payer, (limiter, _) = self.meter, PAYER.get(), self._queue()

        def charged() -> Result:
            if meter is None or payer is None:
                return call()
            with meter.measured(payer, 0.0):
                return call()

        try:
            limiter.acquire_nowait()  # without a turn of the loop
        except trio.WouldBlock:
            await limiter.acquire()
        try:
            return await in_thread(charged)
        finally:
            limiter.release()


class SharedReads[Result]:
    """Lets concurrent callers with the same key share one read; it runs on the loop."""

    def __init__(self) -> None:
        self._under_way: dict[Hashable, tuple[trio.Event, list[Result]]] = {}

    async def get(self, key: Hashable, read: Callable[[], Awaitable[Result]]) -> Result:
        """Return what ``read`` returns, or what the read of the same key does that is under way.

        A read that fails or is cancelled concerns its own caller alone: another one reads then.
        """
        while (other := self._under_way.get(key)) is not None:
            await other[0].wait()
            if other[1]:
                return other[1][0]
        done, found = self._under_way[key] = trio.Event(), []
        try:
            found.append(await read())
        finally:
            del self._under_way[key]
            done.set()
        return found[0]
