"""`ReaderMemory`: one budget for all that a relay reads, expands and buffers for its readers.

Theory of operation
-------------------
A reader has a `MemoryShare`. It *reserves* the most that a read can take, and then *holds* what the
read took until its client has taken that. As the budget fills, three rules apply in turn:

1. A subscriber's pages shrink with the number of readers that hold memory.
2. From three quarters on, reads wait, and callers take turns. A reader that has held its memory for
   `PATIENCE_S` is then evicted, so that stalled readers cannot stop the others.
3. Above the limit, readers are evicted at once. One reader always fits: a stream and its connection
   both count a page while it passes between them, so neither evicts the other.

The victim is the largest share of the caller that holds most. It loses no message, since it resumes
at its position. Callers without an operator's token have a quarter of the budget.
Sizes are estimates in bytes. Everything runs on the loop.
"""

import gc
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

import trio

from luxrelay.base.limits.cost import Payer
from luxrelay.base.limits.metering import PAYER
from luxrelay.bus.constants import MAX_BLOB_BYTES
from luxrelay.errors import GatewayError
from luxrelay.node.core.limits.refusals import busy_refusal

COPIES: Final = 3
"""A message takes this many times its size while it is sent: as read, encoded, and joined."""
READ_COST_BYTES: Final = COPIES * MAX_BLOB_BYTES
"""What a small read reserves, because even the smallest page may have the largest message."""
FREE_BYTES: Final = 16 * 1024
"""Up to this much is not counted. It is part of the cost of a connection, and those have a
limit."""
PATIENCE_S: Final = 2.0
WAIT_S: Final = 60.0
"""The longest wait for room."""
_LOOK_S: Final = 0.1
_UNWIND_S: Final = 0.2
_ABANDONED_PART: Final = 4
_UNTRUSTED_PART: Final = 4
_PAGE_PARTS: Final = 8
_SPARE_READERS: Final = 4
_ENCLOSING: Final[ContextVar[MemoryShare | None]] = ContextVar("enclosing_share", default=None)
"""The share of the `ReaderMemory.reading` block in which a task runs, or was started."""


def page_cost_bytes(page_bytes_max: int) -> int:
    """Return what to reserve for a page of messages with this limit."""
    return max(COPIES * page_bytes_max, READ_COST_BYTES)


class _Pool:
    """The counters and the queue of all readers, or of the untrusted ones."""

    def __init__(self, bytes_max: int) -> None:
        self.bytes_max = bytes_max
        self.wait_bytes = bytes_max * 3 // 4
        self.held_bytes = 0
        self.reserved_bytes = 0
        self.holders: dict[MemoryShare, None] = {}
        self.waiting: OrderedDict[str, OrderedDict[MemoryShare, tuple[int, trio.Event]]] = (
            OrderedDict()
        )
        """Maps each caller in turn to its shares with what they want and what wakes them."""

    def victim(self, since_max: float, spared: MemoryShare | None = None) -> MemoryShare | None:
        """Return the share to evict, among those that have held memory since a time or longer."""
        by_caller: Counter[str] = Counter()
        for each in self.holders:
            by_caller[each.caller] += each.held_bytes
        candidates = (
            x
            for x in self.holders
            if x.since <= since_max and not (spared and spared.is_same_reader(x))
        )
        return max(candidates, key=lambda x: (by_caller[x.caller], x.held_bytes), default=None)


class ReaderMemory:
    """The budget of a relay, given ``gateway.answers_bytes_max``."""

    def __init__(self, bytes_max: int) -> None:
        self._all = _Pool(bytes_max)
        self._untrusted = _Pool(bytes_max // _UNTRUSTED_PART)
        self._is_watching = False
        self._abandoned_bytes = 0
        self._is_collecting = False
        self.evicted = 0
        """How many readers have lost their memory to others."""

    @property
    def held_bytes(self) -> int:
        """What waits for clients now; any thread may read it."""
        return self._all.held_bytes

    def share(
        self, end: Callable[[GatewayError], object] = lambda _: None, payer: Payer | None = None
    ) -> MemoryShare:
        """Return an empty share, by default of `PAYER`; an eviction calls ``end``. Any thread."""
        payer = payer or PAYER.get()
        pools = (self._all,) if payer is None or payer.known else (self._untrusted, self._all)
        return MemoryShare(self, pools, "" if payer is None else payer.name, end)

    @contextmanager
    def reading(self) -> Iterator[MemoryShare]:
        """Yield a share that lasts for the block.

        Raises:
            GatewayError: it was evicted, which has cancelled the block (``gateway.busy``).

        """
        with trio.CancelScope() as scope:
            share = self.share(lambda _: scope.cancel())
            entered = _ENCLOSING.set(share)
            try:
                yield share
                share.release()  # all was sent, so nothing is abandoned
            finally:
                _ENCLOSING.reset(entered)
                share.close()
        if scope.cancelled_caught:
            raise _too_slow()

    def evict(self, share: MemoryShare) -> None:
        """Free a share's memory, and stop its reader."""
        self.evicted += 1
        share.close()
        share.end(_too_slow())

    def abandon(self, size_bytes: int) -> None:
        """Free the buffers of a reader that has ended in the middle of a write.

        The exception that ended it keeps them in a reference cycle. Python collects cycles by the
        number of new objects and not by their size, so a few large pages would stay for long.
        """
        self._abandoned_bytes += size_bytes
        is_due = self._abandoned_bytes * _ABANDONED_PART >= self._all.bytes_max
        if is_due and not self._is_collecting:
            self._is_collecting = True
            trio.lowlevel.spawn_system_task(self._collect, name="buffers of ended readers")

    async def _collect(self) -> None:
        await trio.sleep(_UNWIND_S)
        self._abandoned_bytes, self._is_collecting = 0, False
        gc.collect()

    def admit_waiting(self) -> None:
        """Let the reads that wait begin, as far as there is room; the operator's come first."""
        for pool in self._all, self._untrusted:
            while pool.waiting:
                caller, shares = next(iter(pool.waiting.items()))
                share, (size_bytes, admitted) = next(iter(shares.items()))
                if not share.has_room:
                    break
                pool.waiting.move_to_end(caller)
                share.stop_waiting()
                share.count(0, size_bytes)
                admitted.set()

    def watch(self) -> None:
        """Evict overdue readers for as long as others wait."""
        if not self._is_watching:
            self._is_watching = True
            # No waiting reader's task may do this, because it can be cancelled.
            trio.lowlevel.spawn_system_task(self._watch, name="memory of readers")

    async def _watch(self) -> None:
        while self._all.waiting or self._untrusted.waiting:
            since_max = trio.current_time() - PATIENCE_S
            # Reservations end by themselves, so only what is held is a reason to evict.
            for pool in self._untrusted, self._all:
                while (
                    (pool.waiting or self._untrusted.waiting)
                    and pool.held_bytes >= pool.wait_bytes
                    and (victim := pool.victim(since_max))
                ):
                    self.evict(victim)
            await trio.sleep(_LOOK_S)
        self._is_watching = False


class MemoryShare:
    """One reader's part of the budget; its owner must `release` it at last."""

    def __init__(
        self,
        memory: ReaderMemory,
        pools: tuple[_Pool, ...],
        caller: str,
        end: Callable[[GatewayError], object],
    ) -> None:
        self._memory = memory
        self._pools = pools
        """The pools in which it counts; it waits in the first."""
        self._reserved_bytes = 0
        self._is_closed = False
        self._is_small = False
        """The last thing that it has sent was too small to count."""
        self.enclosing = _ENCLOSING.get()
        """The connection's share, if this is that of a stream on a multiplexed connection."""
        self.caller = caller
        self.end = end
        self.held_bytes = 0
        self.since = 0.0
        """When it began to hold memory."""

    @property
    def has_room(self) -> bool:
        """Whether a read may begin now."""
        return all(x.held_bytes + x.reserved_bytes < x.wait_bytes for x in self._pools)

    @property
    def page_bytes(self) -> int:
        """The size of the messages that it should read at once.

        The n-th reader that stalls keeps 1/n of a part of the budget, so that thousands fit. The
        size is a power of two, because only equal reads are shared between subscribers.
        """
        pool = self._pools[0]
        cost_bytes = pool.bytes_max // _PAGE_PARTS // (len(pool.holders) + _SPARE_READERS)
        return 1 << (max(cost_bytes // COPIES, FREE_BYTES).bit_length() - 1)

    def is_same_reader(self, other: MemoryShare) -> bool:
        """Return whether another share is this one, its connection's, or one of its streams'."""
        return other is self or other is self.enclosing or other.enclosing is self

    async def reserve(self, size_bytes: int = READ_COST_BYTES) -> None:
        """Give up what it has, wait for room, and reserve memory until the next `hold`.

        Raises:
            GatewayError: there was no room for `WAIT_S` (``gateway.busy``).

        """
        self.release()
        if self.has_room:  # then nobody waits in its pool
            self.count(0, size_bytes)
            return
        admitted = trio.Event()
        queue = self._pools[0].waiting.setdefault(self.caller, OrderedDict())
        queue[self] = size_bytes, admitted
        if self._is_small:  # it will be done at once, so it need not wait behind backlogs
            queue.move_to_end(self, last=False)
        self._memory.watch()
        try:
            with trio.move_on_after(WAIT_S):
                await admitted.wait()
        finally:
            if not admitted.is_set():
                self.stop_waiting()
        if not admitted.is_set():
            raise busy_refusal("answers_bytes_max", "other readers use all memory for readers")

    def stop_waiting(self) -> None:
        """Leave the queue."""
        waiting = self._pools[0].waiting
        del waiting[self.caller][self]
        if not waiting[self.caller]:
            del waiting[self.caller]

    def hold(self, size_bytes: int) -> None:
        """Count what waits for its client, in place of all that it has had; this may evict."""
        if size_bytes:
            self._is_small = size_bytes <= FREE_BYTES
        if size_bytes <= FREE_BYTES or self._is_closed:
            self.release()
            return
        self.count(size_bytes, 0)
        for pool in self._pools:
            while pool.held_bytes > pool.bytes_max and (
                victim := pool.victim(trio.current_time(), spared=self)
            ):
                self._memory.evict(victim)
        self._memory.admit_waiting()

    def release(self) -> None:
        """Count nothing any longer."""
        if self.held_bytes or self._reserved_bytes:
            self.count(0, 0)
            self._memory.admit_waiting()

    def close(self) -> None:
        """Release it for good, whatever the tasks of its reader still report while they end."""
        self._is_closed = True
        self._memory.abandon(self.held_bytes)
        self.release()

    def count(self, held_bytes: int, reserved_bytes: int) -> None:
        """Set its two amounts, without applying any rule."""
        if held_bytes and not self.held_bytes:
            self.since = trio.current_time()
        for pool in self._pools:
            pool.held_bytes += held_bytes - self.held_bytes
            pool.reserved_bytes += reserved_bytes - self._reserved_bytes
            if held_bytes:
                pool.holders[self] = None
            else:
                pool.holders.pop(self, None)
        self.held_bytes = held_bytes
        self._reserved_bytes = reserved_bytes


def _too_slow() -> GatewayError:
    what = "this reader is slow, and readers use all the memory"
    return busy_refusal("answers_bytes_max", what, "resume at your position")
