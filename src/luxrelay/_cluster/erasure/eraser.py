"""`Eraser`: applies a relay's erasure orders to its store, and knows how far that has got.

Deleting and rewriting files are two tasks, so that a long compaction delays no later order.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from pathlib import Path
from typing import Final

import trio

from luxrelay._cluster.erasure.book import BookState, OrderBook, log
from luxrelay._relay.rounds import abandoned_on_cancel
from luxrelay._relay.wakeup import LoopWakeup
from luxrelay.bus._erasure import Order
from luxrelay.errors import NodeError, StoreError
from luxrelay.store import RelayStore

_LOOK_S: Final = 0.5
"""Another process writes the file, so it is polled."""
_RETRY_S: Final = 5.0
_LOGGED_MAX: Final = 100
"""Orders that are logged one by one when many come at once, as they do after a lost disk."""


class Eraser:
    """On the loop.

    Args:
        store: The relay's.
        book: Its orders.
        damaged: Where a repair leaves the old store.
        swept: Called in a thread when messages were deleted.

    """

    def __init__(
        self, store: RelayStore, book: OrderBook, damaged: Path, swept: Callable[[], None]
    ) -> None:
        self._store, self.book, self._on_swept = store, book, swept
        self._damaged = damaged
        self._pending: list[Order] = []
        self._swept = self._purged = BookState()
        self._sweeping = trio.Lock()
        self.due, self._purge_due = LoopWakeup(), LoopWakeup()
        self._faults: dict[str, str] = {}

    @property
    def done(self) -> int:
        """The position in the book up to which no file of the data folder has erased payloads."""
        return -1 if "copy" in self._faults else self._purged.length

    @property
    def fault(self) -> str:
        """Why it does not get on; empty if it does."""
        return max(self._faults.copy().values(), default="")

    async def start(self) -> None:
        """Apply the file's orders; call it before any port opens.

        Raises:
            NodeError: the file cannot be read.

        """

        def load() -> None:
            try:
                mark = self._store.eraser.mark()
            except StoreError:  # the check for damage reports it
                mark = b""
            self._store.eraser.enforce(self.book.load(mark))
            if self.book.state.mark == mark:
                self._purged = BookState(int.from_bytes(mark[:8]), mark=mark)

        await trio.to_thread.run_sync(load)
        await self.sweep()

    async def sweep(self) -> None:
        """Delete the messages of all orders that have come; a failure becomes the `fault`."""
        async with self._sweeping:
            await self._attempt("sweep", self._sweep)
        if self._swept.length > self._purged.length:
            self._purge_due.tell()

    async def keep_sweeping(self) -> None:
        """Apply new orders until cancelled."""
        while self.book.authority.keys or self._faults:
            await self.due.wait(_RETRY_S if "sweep" in self._faults else _LOOK_S)
            await self.sweep()
        await trio.sleep_forever()

    async def keep_purging(self) -> None:
        """Rewrite the store's files after each sweep, until cancelled."""
        while True:
            while self._swept.length <= self._purged.length:
                await self._purge_due.wait(_RETRY_S)
            began = trio.current_time()
            await self._attempt("purge", self._purge)
            # Many orders share the next compaction, and the disk is left alone half of the time.
            took_s = trio.current_time() - began
            await trio.sleep(max(took_s, _RETRY_S if "purge" in self._faults else _LOOK_S))

    async def _attempt(self, name: str, step: Callable[[], None]) -> None:
        try:
            await abandoned_on_cancel(step)
        except (NodeError, StoreError) as error:
            if self._faults.get(name) != error.what:
                log(logging.ERROR, "erasing has failed, and is tried again", error=str(error))
            self._faults[name] = error.what
        else:
            self._faults.pop(name, None)

    def _sweep(self) -> None:
        new, state = self.book.take()
        # It may be the only copy of what the repair could not read, so the operator deletes it.
        if state.length and self._damaged.exists():
            self._faults["copy"] = f"delete {self._damaged}, which may have the messages"
        else:
            self._faults.pop("copy", None)
        self._pending += new
        for order in new[:_LOGGED_MAX]:
            about = {"scope": order.scope.value, "target": order.target.hex()}
            log(logging.INFO, "erasure order", **about, until_ms=order.until_ms)
        if self._pending:
            self._store.eraser.enforce(self._pending)
            count = self._store.eraser.sweep(self._pending)
            self._on_swept()
            log(logging.INFO, "erased", orders=len(self._pending), messages=count)
            self._pending = []
        self._swept = state

    def _purge(self) -> None:
        state = self._swept
        self._store.eraser.purge(state.mark)
        self._purged = state
        log(logging.INFO, "the store's files have no erased payloads", orders=state.length)
