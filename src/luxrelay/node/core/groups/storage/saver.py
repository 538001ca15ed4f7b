"""`Saver`: makes the changes of one group durable, many of them with one sync."""

import logging
from collections.abc import Callable
from functools import partial
from typing import Final

import trio

from luxrelay.errors import GatewayError
from luxrelay.node.core.groups.storage.file import Cleared, GroupFile
from luxrelay.node.core.groups.storage.saved_group import SavedGroup
from luxrelay.node.core.groups.waiting.driver import WaitingDriver
from luxrelay.node.core.limits.threads import in_thread
from luxrelay.node.core.log import field_log

log = field_log(logging.getLogger("luxrelay.node.gateway"))

SAVE_S: Final = 0.05
"""How long changes are collected before a save, unless a caller waits for them."""
_RETRY_S: Final = 1.0


class Saver:
    """Writes a group's file; on the loop.

    Args:
        file: Where to.
        waiting: Has the finished ids and slots, and changes the waiting rows.
        state: Returns the whole state for True, else that of the lanes changed since its last call.
        on_saved: Called after each write.

    """

    def __init__(
        self,
        file: GroupFile,
        waiting: WaitingDriver,
        state: Callable[[bool], SavedGroup],
        on_saved: Callable[[], None],
    ) -> None:
        self._file, self._waiting = file, waiting
        self._state = state
        self._on_saved = on_saved
        self._lock = waiting.rows_lock
        self._due, self._urgent = trio.Event(), trio.Event()
        self._has_saved = trio.Event()
        self._failing = self._deleted = self._whole = False
        self.begun = self.saved = 0
        """The numbers of the last write that was begun, and of the last that is durable."""

    def request(self, *, urgent: bool = False, whole: bool = False) -> int:
        """Request a save of the current state; return the value that `saved` then reaches."""
        self._whole |= whole
        self._due.set()
        if urgent:
            self._urgent.set()
        return self.begun + 1

    async def wait(self, save: int) -> None:
        """Return once a result of `request` is durable, or while the disk refuses."""
        while self.saved < save and not self._failing:
            await self._has_saved.wait()

    async def run(self) -> None:
        """Save what is requested, until cancelled."""
        while True:
            await self._due.wait()
            if not self._urgent.is_set():
                with trio.move_on_after(SAVE_S):
                    await self._urgent.wait()
            self._due, self._urgent = trio.Event(), trio.Event()
            try:
                await self.save()
            except GatewayError:  # deliveries go on, and no acknowledgement is confirmed
                self.request()
                await trio.sleep(_RETRY_S)

    @property
    def pending(self) -> bool:
        """Whether a request has not been served."""
        return self._due.is_set()

    async def save(self, *, whole: bool = False, cleared: Cleared | None = None) -> None:
        """Save the present state now, also in a task that is cancelled; see `GroupFile.save`.

        Raises:
            GatewayError: the disk refuses (``store.io``).

        """
        with trio.CancelScope(shield=True):
            try:
                self._lock.acquire_nowait()  # without a turn of the loop
            except trio.WouldBlock:
                await self._lock.acquire()
            try:
                if not self._deleted:
                    await self._save(whole or self._whole or self._file.needs_whole, cleared)
            finally:
                self._lock.release()

    async def _save(self, whole: bool, cleared: Cleared | None) -> None:
        self.begun += 1
        self._whole = False
        state = self._state(whole)
        finished, table_saved = self._waiting.to_save()
        try:
            await self._on_disk(
                partial(self._file.save, state, finished, whole=whole, cleared=cleared)
            )
        finally:
            self._has_saved.set()
            self._has_saved = trio.Event()
        self.saved = self.begun
        self._on_saved()
        table_saved()  # last: a queue must know the new state before the old one's rows may go

    async def delete(self) -> None:
        """Remove the file for good; raises as `save` does."""
        async with self._lock:
            await self._on_disk(self._file.database.remove)
            self._deleted = True

    async def _on_disk(self, call: Callable[[], None]) -> None:
        try:
            await in_thread(call)
        except OSError as error:
            what = f"the state of a group cannot be saved: {error.strerror}"
            if not self._failing:
                log(logging.ERROR, what, file=str(self._file.path))
            self._failing = True
            raise GatewayError(what, hint="check the relay's disk", code="store.io") from error
        self._failing = False
