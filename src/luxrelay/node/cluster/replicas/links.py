"""The asking side of the storage protocol: one stream to each peer, kept while it is used.

Every request of this relay shares that stream, because a peer admits few streams a second. One task
writes, so a caller may be cancelled at any time; what it has queued is dropped with it, which
bounds the queue by the number of callers.
"""

from collections import OrderedDict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from typing import Final

import trio

from luxrelay.bus import ContentId, NamespaceId
from luxrelay.errors import FrameError, NetError
from luxrelay.gossip import PeerId
from luxrelay.node.cluster.replicas.wire import (
    ANSWER_BYTES_MAX,
    STORAGE,
    Answer,
    Ask,
    Copy,
    FrameSource,
)
from luxrelay.node.net.config import COALESCED_BYTES
from luxrelay.node.net.host import RelayHost
from luxrelay.node.net.peer_streams import Obstacle, OutboundStream
from luxrelay.node.net.scopes import ReadyReport
from luxrelay.node.net.streams import RelayStream, encode_frame

IDLE_S: Final = 30.0
"""A stream without a request for this long is closed."""
_NOT_CONNECTED: Final = "is not connected"


@dataclass(slots=True)
class _PendingAsk:
    ask: Ask
    copies: Iterable[Copy]
    done: trio.Event = field(default_factory=trio.Event)
    answer: Answer | None = None


@dataclass(slots=True)
class _StorageLink:
    calls: dict[int, _PendingAsk] = field(default_factory=dict)
    unsent: OrderedDict[int, _PendingAsk] = field(default_factory=OrderedDict)
    queued: trio.Event = field(default_factory=trio.Event)
    in_use: trio.CancelScope = field(default_factory=trio.CancelScope)
    owed: int = 0
    """Requests without an answer; a peer that sends more answers loses the stream."""
    failure: str = ""
    """Why the peer cannot be asked until its next stream."""

    def ended(self, obstacle: Obstacle | None) -> None:
        """Fail the calls that wait, and further ones."""
        self.failure = "gives no storage receipts" if obstacle else "has ended the stream"
        self.owed = 0
        for call in self.calls.values():
            call.done.set()

    async def talk(self, stream: RelayStream) -> None:
        """Use one stream; it ends only by failing."""
        self.failure = ""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_write, stream, self)
            await _read(stream, self)
            raise trio.BrokenResourceError


class StorageLinks:
    """Asks connected peers for storage receipts; on the loop."""

    def __init__(self, host: RelayHost) -> None:
        self._host = host
        self._links: dict[PeerId, _StorageLink] = {}
        self._numbers = count()
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: ReadyReport[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Keep the streams until cancelled."""
        try:
            async with trio.open_nursery() as self._nursery:
                task_status.started(None)
                await trio.sleep_forever()
        finally:
            self._nursery = None

    async def ask(
        self,
        peer: PeerId,
        nonce: bytes,
        parents: Sequence[NamespaceId],
        ids: Sequence[ContentId],
        copies: Iterable[Copy] = (),
    ) -> Answer:
        """Send ``copies``, then return the peer's unverified answer; the caller sets the deadline.

        Raises:
            NetError: no answer; ``what`` is the reason, phrased to follow the peer's id.

        """
        if self._nursery is None or not self._host.is_connected(peer):
            raise NetError(_NOT_CONNECTED)
        if (link := self._links.get(peer)) is None:
            link = self._links[peer] = _StorageLink()
            self._host.faults.start(self._nursery, "storage link", self._keep, peer, link)
        link.in_use.deadline = trio.current_time() + IDLE_S
        if link.failure:
            raise NetError(link.failure)
        number = next(self._numbers) % 2**32
        call = _PendingAsk(Ask(number, nonce, parents, ids), copies)
        link.calls[number] = link.unsent[number] = call
        link.queued.set()
        try:
            await call.done.wait()
        finally:
            del link.calls[number]
            link.unsent.pop(number, None)
        if call.answer is None:
            raise NetError(link.failure)
        return call.answer

    async def _keep(self, peer: PeerId, link: _StorageLink) -> None:
        try:
            with link.in_use:
                await OutboundStream(
                    self._host, peer, [STORAGE], link.talk, ended=link.ended
                ).keep()
        finally:
            link.ended(None)
            del self._links[peer]


async def _write(stream: RelayStream, link: _StorageLink) -> None:
    """Send the calls in order, many in one write, which fails if the peer stalls."""
    while True:
        while not link.unsent:
            link.queued = trio.Event()
            await link.queued.wait()
        asks = bytearray()
        while link.unsent and len(asks) < COALESCED_BYTES:
            _, call = link.unsent.popitem(last=False)
            for copy in call.copies:
                await stream.send_all(bytes(asks) + encode_frame(copy.encode()))
                asks.clear()
            link.owed += 1
            asks += encode_frame(call.ask.encode())
        await stream.send_all(bytes(asks))


async def _read(stream: RelayStream, link: _StorageLink) -> None:
    """Hand out answers until the stream ends or the peer breaks the protocol."""
    with suppress(FrameError):
        async for frame in FrameSource(stream, ANSWER_BYTES_MAX):
            if not isinstance(frame, Answer) or not link.owed:
                return
            link.owed -= 1
            call = link.calls.get(frame.number)
            if call is not None:  # else other peers were faster
                if len(frame.holdings) != len(call.ask.ids):
                    return
                call.answer = frame
                call.done.set()
