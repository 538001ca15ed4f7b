"""`PayloadFetcher`: gets the payloads that the jobs of one group lack."""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Final

import trio

from luxrelay.node.core.groups.jobs.dispatch import Dispatcher
from luxrelay.node.core.groups.jobs.open_packs import records_in
from luxrelay.node.core.groups.jobs.records import GroupJob
from luxrelay.node.core.parts import RelayParts
from luxrelay.node.store import StoredMessage

_RETRY_S: Final = 2.0


class PayloadFetcher:
    """Takes all that have arrived, and one at a time from peers; ``supply`` gets each."""

    def __init__(
        self,
        parts: RelayParts,
        dispatcher: Dispatcher,
        supply: Callable[[GroupJob, StoredMessage], Awaitable[None]],
    ) -> None:
        self._parts, self._dispatcher, self._supply = parts, dispatcher, supply
        self._due, self._fetching = trio.Event(), False

    def wake(self, *, arrived: bool = False) -> None:
        """Start if a job lacks its payload; only one that has ``arrived`` ends a pause."""
        if self._dispatcher.lacking and (arrived or not self._fetching):
            self._due.set()

    async def run(self) -> None:
        """Fetch until cancelled."""
        dispatcher = self._dispatcher
        while True:
            while not dispatcher.lacking:
                self._due = trio.Event()
                await self._due.wait()
            self._fetching = True
            self._due, jobs = trio.Event(), list(dispatcher.lacking)
            for job in jobs:
                fetch = partial(self._fetch, job.message, from_peers=job is jobs[0])
                # A peer may take long, which must not delay a stop.
                message = await trio.to_thread.run_sync(  # type: ignore[call-arg]  # old stubs
                    fetch, abandon_on_cancel=True
                )
                if message is not None:
                    await self._supply(job, message)
                    self._due.set()
                elif job is jobs[0] and job in dispatcher.lacking:
                    dispatcher.postpone_payload(job)  # the next one's turn
            with trio.move_on_after(_RETRY_S):
                await self._due.wait()
            self._fetching = False

    def _fetch(self, message: StoredMessage, *, from_peers: bool) -> StoredMessage | None:
        """Return a message with its blob, or with the excerpt that has taken its place; blocks."""
        parts, header = self._parts, message.header
        if parts.store.eraser.orders.records_of(header.content_id):
            stored, _ = parts.store.get_contents([header.content_id], parts.clock_ms())
            if stored and records_in(stored[0]):
                return stored[0]
        blob = (parts.blob if from_peers else parts.store.get_blob)(header.blob_commitment)
        return None if blob is None else replace(message, blob=blob)
