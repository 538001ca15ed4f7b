"""`Restores`: notices that the files of the groups may be older than what their members have run.

Peers cannot always make up for that, since they may have been restored too, or have been away. So
every job that was sent before such a start counts as a possible repeat.
"""

from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from luxrelay.errors import GatewayError
from luxrelay.node.core.groups.jobs.returning import RETURN_WAIT_S
from luxrelay.node.core.groups.storage.saver import Saver
from luxrelay.node.core.limits.threads import in_thread
from luxrelay.node.core.parts import RelayParts
from luxrelay.node.store.durability import copies

CLAIM_S: Final = RETURN_WAIT_S
"""A backup that is younger may pass for the original. It then looks like the files of a killed
relay, whose groups mark the jobs of this much further time."""


class Restores:
    """Tells the folder of a relay's groups from a copy; on the loop."""

    def __init__(self, parts: RelayParts) -> None:
        self._parts = parts
        self.repeats_ms = 0
        """Jobs that were sent up to this time may have run, whatever the files say."""
        self._lock = trio.Lock()
        self._saves: dict[Saver, int] = {}

    async def look(self) -> None:
        """Set `repeats_ms`; call it at the start, before any group runs."""
        parts = self._parts
        self.repeats_ms = parts.store.gone_back_ms
        if await in_thread(partial(copies.is_copy, parts.groups_folder)):
            self.repeats_ms = parts.clock_ms()

    async def claim(self, savers: Iterable[Saver]) -> None:
        """Make earlier backups recognisable, unless no group has changed since the last call."""
        async with self._lock:
            saves = {each: each.saved for each in savers}
            if saves == self._saves:
                return
            with suppress(OSError, GatewayError):  # health reports the disk
                # The marks first, or a restart would forget that the folder was a copy.
                for saver in saves if self.repeats_ms else ():
                    if not saver.saved:
                        await saver.save()
                await in_thread(partial(copies.claim, self._parts.groups_folder))
                self._saves = saves
