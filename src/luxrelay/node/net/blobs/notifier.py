"""`BlobNotifier`: tells a peer when it may ask for a blob again.

A peer that asked for a blob that we are fetching ourselves is notified when it begins to arrive
(`BlobRequest.here`), so that along a chain of relays each asks once.
"""

from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress

import trio

from luxrelay.errors import NetError
from luxrelay.gossip import PeerId
from luxrelay.node.net.blobs.wire import BLOB_RANGES, BlobRequest
from luxrelay.node.net.config import BlobConfig
from luxrelay.node.net.host import RelayHost
from luxrelay.node.net.stats import BlobCounters
from luxrelay.node.net.streams import encode_frame


class BlobNotifier:
    """Remembers the peers that got no blob, and sends their notifications."""

    def __init__(
        self,
        host: RelayHost,
        coming: Callable[[bytes], bool],
        config: BlobConfig,
        counters: BlobCounters,
    ) -> None:
        self._host = host
        self._coming = coming
        self._config = config
        self._counters = counters
        self._asked_us: OrderedDict[tuple[bytes, PeerId], None] = OrderedDict()
        self._asked_early: OrderedDict[tuple[bytes, PeerId], None] = OrderedDict()
        self._notifying = trio.CapacityLimiter(config.tells_max)
        self._notifications: dict[PeerId, list[bytes]] = {}
        self._news_in, self._news = trio.open_memory_channel[tuple[bytes, PeerId | None]](
            config.told_max
        )

    async def run(self) -> None:
        """Send notifications until cancelled."""
        async with trio.open_nursery() as nursery:
            async for commitment, peer in self._news:
                for each in self._take_askers(commitment) if peer is None else [peer]:
                    self._queue_notification(nursery, commitment, each)

    def remember(self, commitment: bytes, peer: PeerId) -> None:
        """Remember a peer that asked for a blob that we are fetching or may soon learn of.

        A peer can ask for anything, so requests for unknown blobs have their own table and cannot
        evict those for blobs that are coming.
        """
        asked = self._asked_us if self._coming(commitment) else self._asked_early
        asked[commitment, peer] = None
        asked.move_to_end((commitment, peer))
        if len(asked) > self._config.told_max:
            asked.popitem(last=False)

    def invite(self, commitment: bytes, peer: PeerId) -> None:
        """Notify one peer whose request was deferred."""
        with suppress(trio.WouldBlock):
            self._news_in.send_nowait((commitment, peer))

    def announce(self, commitment: bytes) -> None:
        """Notify the peers that asked for a blob while we lacked it."""
        if not any(asked == commitment for asked, _ in (*self._asked_us, *self._asked_early)):
            return
        with suppress(trio.WouldBlock):
            self._news_in.send_nowait((commitment, None))

    def _take_askers(self, commitment: bytes) -> list[PeerId]:
        """Remove and return the peers that asked for a blob while we lacked it."""
        asked = (*self._asked_us, *self._asked_early)
        peers = list(dict.fromkeys(asker for wanted, asker in asked if wanted == commitment))
        for each in peers:
            self._asked_us.pop((commitment, each), None)
            self._asked_early.pop((commitment, each), None)
        return peers

    def _queue_notification(self, nursery: trio.Nursery, commitment: bytes, peer: PeerId) -> None:
        """Queue a notification; each peer has its own task, so a slow one delays only itself."""
        waiting = self._notifications.get(peer)
        if waiting is None:
            self._notifications[peer] = [commitment]
            self._host.faults.start(nursery, "blob news", self._notify_queued, peer)
        elif len(waiting) < 2 * self._config.told_max:  # as many as are remembered
            waiting.append(commitment)

    async def _notify_queued(self, peer: PeerId) -> None:
        waiting = self._notifications[peer]
        try:
            while waiting and self._host.is_connected(peer):
                async with self._notifying:
                    await self._notify(waiting.pop(0), peer)
        finally:
            del self._notifications[peer]

    async def _notify(self, commitment: bytes, peer: PeerId) -> None:
        """Notify a peer that it may ask for a blob."""
        with trio.move_on_after(self._config.tell_s), suppress(NetError):
            news = encode_frame(BlobRequest.here(commitment).encode())
            stream = await self._host.open_stream(peer, BLOB_RANGES, first=news)
            try:
                with suppress(trio.BrokenResourceError):
                    self._counters.told += 1
                    await stream.send_eof()
                    await stream.receive_some(1)
            finally:
                await stream.reset()
