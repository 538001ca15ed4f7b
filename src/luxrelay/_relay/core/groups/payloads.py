"""`PayloadFetcher`: gets the payloads that the jobs of one group lack."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

import trio

from luxrelay._relay.core.groups.dispatch import Dispatcher
from luxrelay._relay.core.groups.records import GroupJob
from luxrelay._relay.core.parts import RelayParts

_RETRY_S: Final = 2.0


class PayloadFetcher:
    """Takes all that have arrived, and one at a time from peers; ``supply`` gets each."""

    def __init__(
        self,
        parts: RelayParts,
        dispatcher: Dispatcher,
        supply: Callable[[GroupJob, bytes], Awaitable[None]],
    ) -> None:
        self._parts, self._dispatcher, self._supply = parts, dispatcher, supply
        self._due, self._fetching = trio.Event(), False

    def wake(self, *, arrived: bool = False) -> None:
        """Start if a job lacks its payload; only one that has ``arrived`` ends a pause."""
        if self._dispatcher.lacking and (arrived or not self._fetching):
            self._due.set()

    async def run(self) -> None:
        """Fetch until cancelled."""
        parts, dispatcher = self._parts, self._dispatcher
        while True:
            while not dispatcher.lacking:
                self._due = trio.Event()
                await self._due.wait()
            self._fetching = True
            self._due, jobs = trio.Event(), list(dispatcher.lacking)
            for job in jobs:
                commitment = job.message.header.blob_commitment
                get = parts.blob if job is jobs[0] else parts.store.get_blob
                # A peer may take long, which must not delay a stop.
                blob = await trio.to_thread.run_sync(  # type: ignore[call-arg]  # old stubs
                    get, commitment, abandon_on_cancel=True
                )
                if blob is not None:
                    await self._supply(job, blob)
                    self._due.set()
                elif job is jobs[0] and job in dispatcher.lacking:
                    dispatcher.lacking[job] = dispatcher.lacking.pop(job)  # the next one's turn
            with trio.move_on_after(_RETRY_S):
                await self._due.wait()
            self._fetching = False
