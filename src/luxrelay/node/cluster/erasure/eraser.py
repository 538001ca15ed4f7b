"""`Eraser`: applies a relay's erasure orders to its store, and knows how far that has got.

Deleting and rewriting files are two tasks, so that a long compaction delays no later order.
"""

import logging
from collections.abc import Callable, Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import Final

import trio

from luxrelay.base.os import fs
from luxrelay.bus import ContentId
from luxrelay.bus.constants import LIVE_TOLERANCE_MS
from luxrelay.bus.erasure.erase_keys import NOT_KEPT, STILL_LISTED, UNLISTED
from luxrelay.bus.erasure.orders import UNTIL_MAX_MS, Order, OrderScope
from luxrelay.errors import NodeError, StoreError
from luxrelay.node.cluster.erasure.book import (
    CHECKPOINT_BYTES,
    EARLY,
    LOGGED_MAX,
    BookState,
    OrderBook,
    log,
)
from luxrelay.node.cluster.erasure.spare_orders import SpareOrders
from luxrelay.node.cluster.erasure.uncut_packs import UncutPacks
from luxrelay.node.core.fitness.assessment import Problem
from luxrelay.node.core.rounds import abandoned_on_cancel
from luxrelay.node.core.wakeup import LoopWakeup
from luxrelay.node.store import RelayStore

_LOOK_S: Final = 0.5
"""Another process writes the file, so it is polled."""
_RETRY_S: Final = 5.0
_RECENT_MS: Final = 86_400_000
"""An older order says nothing about the messages that a wrong clock has dated since."""
_AHEAD_MAX: Final = 10_000
_WITH_RECORDS: Final = b"r"
"""Follows a stored checkpoint if the records that its orders name are gone too. Otherwise a start
looks for them again: some are in `UncutPacks`, or the store is of 0.7.0, which erased none."""
_AHEAD: Final = (
    "messages of an erased sender or topic stay, because they are dated in the future",
    "if this relay's clock is right, give the order again at this relay",
)
_UNRETIRED: Final = (
    "the key of some orders has left node.erase_keys, so a new or restored store ignores them",
    "retire that key with `luxrelay erase --retire`",
)
_REMEDIES: Final = {
    UNLISTED: "list its key, or retire that key with `luxrelay erase --retire`",
    NOT_KEPT: "keep or drop it with `luxrelay erase --retire`, or delete the line",
    STILL_LISTED: "take that key out of node.erase_keys, and restart the relay",
    EARLY: "correct the clock, wait for that date, or delete the line",
}
_OTHER_REMEDY: Final = "delete the line, and give the order again if you need it"


class Eraser:
    """Deletes the messages that erasure orders cover from the store; it runs on the loop.

    Args:
        store: The relay's store.
        book: The relay's erasure orders.
        damaged: Where a repair leaves the old store.
        swept: Called in a thread with the orders whose messages were just deleted.
        spare: Has a copy of the orders; None if the relay needs none.
    """

    def __init__(
        self,
        store: RelayStore,
        book: OrderBook,
        damaged: Path,
        swept: Callable[[Sequence[Order]], None],
        spare: SpareOrders | None,
    ) -> None:
        self._store, self.book, self._on_swept = store, book, swept
        self._damaged, self._spare = damaged, spare
        self._pending: list[Order] = []
        self._ahead: list[tuple[int, ContentId]] = []
        """The times and ids of some messages that recent orders have missed by their dates."""
        self.uncut = UncutPacks(store)
        self._swept = self._purged = BookState()
        self._sweeping = trio.Lock()
        self.due, self._purge_due = LoopWakeup(), LoopWakeup()
        self._faults: dict[str, tuple[str, str]] = {}
        """What is wrong, and the remedy."""

    @property
    def done(self) -> int:
        """The position in the book up to which no file of the data folder has erased payloads.

        It is -1 while something stays that has no position, such as an ignored line.
        """
        stays = "copy" in self._faults or self._ahead or self.uncut or self.book.state.ignored
        return -1 if stays else self._purged.length

    @property
    def fault(self) -> str:
        """Why it does not get on; empty if it does."""
        return next((f"{text}; {remedy}" for text, remedy in self._obstacles()), "")

    def problems(self) -> Iterator[Problem]:
        """Warn of what keeps this relay from confirming, or would after a restore; any thread."""
        found = [*self._obstacles(), *[_UNRETIRED] * self.book.has_unretired_key()]
        return (Problem("erasure", *each, failing=False) for each in found)

    def _obstacles(self) -> list[tuple[str, str]]:
        faults = [*self._faults.copy().values(), *[_AHEAD] * bool(self._ahead)]
        faults += self.uncut.obstacles()
        if ignored := self.book.state.ignored:
            faults.append((str(ignored), _REMEDIES.get(ignored.why, _OTHER_REMEDY)))
        return faults

    async def start(self) -> None:
        """Apply the file's orders; call it before any port opens.

        Raises:
            NodeError: the file cannot be read.

        """

        def load() -> None:
            try:
                stored = self._store.eraser.checkpoint()
            except StoreError:  # the check for damage reports it
                stored = b""
            checkpoint = stored[:CHECKPOINT_BYTES]
            self._store.eraser.enforce(checkpointed := self.book.load(checkpoint))
            if stored[CHECKPOINT_BYTES:] != _WITH_RECORDS:
                self._pending = [each for each in checkpointed if each.may_name_record]
            self._swept = BookState(checkpoint=checkpoint)
            if self.book.state.checkpoint == checkpoint and not (
                self.book.state.ignored or self._pending
            ):
                self._purged = self.book.state
            if self._spare is not None:
                self._spare.restore()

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
        while self.book.authority.keys or self.book.state.stamp[0] or self._faults:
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
            fault = error.what, "free disk space or repair the store; the relay tries again"
            if self._faults.get(name) != fault:
                log(logging.ERROR, "erasing has failed, and is tried again", error=str(error))
            self._faults[name] = fault
        else:
            self._faults.pop(name, None)

    def _sweep(self) -> None:
        new, state = self.book.take()
        if self._spare is not None:
            self._spare.save(state.length)
        # It may be the only copy of what the repair could not read, so the operator deletes it.
        if state.length and fs.exists(self._damaged):
            self._faults["copy"] = (
                f"{self._damaged} may have the messages",
                f"delete {self._damaged}",
            )
        else:
            self._faults.pop("copy", None)
        self._pending += new
        for order in new[:LOGGED_MAX]:
            about = {"scope": order.scope.value, "target": order.target.hex()}
            log(logging.INFO, "erasure order", **about, until_ms=order.until_ms)
        if state.withdrawn != self._swept.withdrawn:
            self._pending = self.book.orders()
            self._store.eraser.orders.replace(self._pending)
            self.uncut.clear()
        if self._pending:
            self._store.eraser.enforce(self._pending)
            count = self._store.eraser.sweep(self._pending, self.uncut.add, self.book.clock_ms)
            self._on_swept(self._pending)
            log(logging.INFO, "erased", orders=len(self._pending), messages=count)
            self._ahead = (self._dated_ahead(self._pending) + self._ahead)[:_AHEAD_MAX]
            self._pending = []
        self._follow_uncut()
        latest_ms = self.book.clock_ms() + LIVE_TOLERANCE_MS
        while (x := self._ahead) and (x[-1][0] <= latest_ms or not self._store.has(x[-1][1])):
            x.pop()
        # Under the earlier checkpoint, a restart finds those messages again.
        self._swept = state._replace(checkpoint=self._swept.checkpoint) if self._ahead else state

    def _follow_uncut(self) -> None:
        eraser = self._store.eraser
        self.uncut.forget_deleted()
        if self.uncut and (stored := eraser.checkpoint())[CHECKPOINT_BYTES:]:
            eraser.keep_checkpoint(stored[:CHECKPOINT_BYTES])

    def _dated_ahead(self, orders: list[Order]) -> list[tuple[int, ContentId]]:
        """Return what was signed before some orders, but is dated later than now.

        The command covers only those that its own relay has.
        """
        now_ms = self.book.clock_ms()
        found = self._store.eraser.find(
            each._replace(until_ms=UNTIL_MAX_MS)
            for each in orders
            if each.scope is not OrderScope.MESSAGE and each.until_ms > now_ms - _RECENT_MS
        )
        dated = ((each.named.timestamp, each.header.content_id) for each in found)
        return list(islice((x for x in dated if x[0] > now_ms + LIVE_TOLERANCE_MS), _AHEAD_MAX))

    def _purge(self) -> None:
        state = self._swept
        suffix = _WITH_RECORDS if state.checkpoint and not self.uncut else b""
        self._store.eraser.purge(state.checkpoint + suffix)
        self._purged = state
        log(logging.INFO, "the store's files have no erased payloads", orders=state.length)
