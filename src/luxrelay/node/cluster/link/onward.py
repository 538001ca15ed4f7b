"""`OnwardGossip`: announces to peers without a link what the links have brought."""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

import trio

from luxrelay.bus import NamespaceId
from luxrelay.bus.constants import LIVE_TOLERANCE_MS
from luxrelay.node.core.commit.batch import Batch
from luxrelay.node.core.topics.hosted import HostedNamespaces
from luxrelay.node.mesh.gossip.announce import MeshAnnouncer

QUEUED_MAX: Final = 256
"""Commits that wait for gossip; its peers fetch further ones."""

_Items = Sequence[tuple[str, bytes]]


class OnwardGossip:
    """Announces linked messages by gossip, without delaying the link. Create it on the loop.

    ``left_out`` is called with the topic of messages that are not announced; None for any.
    """

    def __init__(
        self,
        announcer: MeshAnnouncer,
        hosted: HostedNamespaces,
        publish: Callable[[_Items], Awaitable[object]],
        left_out: Callable[[NamespaceId | None], None],
    ) -> None:
        self._left_out = left_out
        self._announcer, self._hosted, self._publish = announcer, hosted, publish
        self._queue, self._queued = trio.open_memory_channel[_Items](QUEUED_MAX)
        self._token = trio.lowlevel.current_trio_token()

    def announce(self, batch: Batch, now_ms: int) -> None:
        """Sign for the messages of topics with a mesh that peers still take as new; any thread."""
        if not self._announcer.audience.is_there():
            return
        meshed = {each for each in set(batch.parents) if not self._hosted.by_pattern(each)}
        rows, late = [], set()
        for row, (header, parent) in enumerate(zip(batch.headers, batch.parents, strict=True)):
            if parent in meshed and abs(now_ms - header.timestamp) < LIVE_TOLERANCE_MS:
                rows.append(row)
            elif parent in meshed:
                late.add(parent)
        for parent in late:
            self._left_out(parent)
        if items := self._announcer.sign(batch.select(rows), now_ms).items:
            with suppress(trio.RunFinishedError):
                self._token.run_sync_soon(self._put, items)

    def _put(self, items: _Items) -> None:
        try:
            self._queue.send_nowait(items)
        except trio.WouldBlock:
            self._left_out(None)

    async def keep(self) -> None:
        """Publish until cancelled."""
        while True:
            await self._publish(await self._queued.receive())
