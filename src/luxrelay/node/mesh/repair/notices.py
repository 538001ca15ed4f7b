"""Repair notices: a relay tells its gossip peers that it has messages which gossip may not bring.

That is so for what it has fetched as history, for what waits to be announced, and for what it has
left out because the peer was slow. Without notices a repair would end at the first relay, and the
others would wait for their periodic comparisons.

    notice = version u8 (1) ‖ namespace id 20 …

A notice without ids stands for all topics. The sender opens a stream, writes one frame, and waits
for the stream's end. A notice is only a claim: its receiver compares with the sender, within its
own limits.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

import trio

from luxrelay.base.observers import Observers
from luxrelay.bus import NamespaceId
from luxrelay.bus.constants import NAMESPACE_BYTES
from luxrelay.errors import NetError
from luxrelay.gossip import PeerId
from luxrelay.node.mesh.repair.needs import Topic
from luxrelay.node.net.host import RelayHost, declined
from luxrelay.node.net.peer_streams import BROKEN, InboundStreams
from luxrelay.node.net.streams import RelayStream, encode_frame, read_frame

NOTICES: Final = "/lux/relay/repair/1.0.0"
TOPICS_MAX: Final = 64
"""Ids in a notice; one for more topics has none."""
INTERVAL_S: Final = 1.0
"""The pause between two notices to one peer."""
_STREAM_S: Final = 10.0
_VERSION: Final = b"\x01"


def encode(topics: set[Topic]) -> bytes:
    """Return the notice for some topics."""
    named = sorted(each for each in topics if each is not None)
    return _VERSION + b"".join(named if len(topics) == len(named) <= TOPICS_MAX else ())


def decode(notice: bytes) -> list[Topic]:
    """Return the topics of a notice; none if it is malformed."""
    if notice[:1] != _VERSION or (len(notice) - 1) % NAMESPACE_BYTES:
        return []
    starts = range(1, len(notice), NAMESPACE_BYTES)
    return [NamespaceId(notice[at : at + NAMESPACE_BYTES]) for at in starts] or [None]


@dataclass(slots=True)
class _Outbox:
    topics: set[Topic] = field(default_factory=set)
    sending: bool = False


class RepairNotices:
    """Sends and receives notices; create it on the loop.

    Args:
        host: Has the connections.
        recipients: Returns the peers that depend on gossip now.
        is_slow: Returns whether our own link is too slow for gossip.

    """

    def __init__(
        self,
        host: RelayHost,
        recipients: Callable[[], Iterable[PeerId]],
        is_slow: Callable[[], bool] = bool,
    ) -> None:
        self._is_slow = is_slow
        self._host = host
        self._recipients = recipients
        self._token = trio.lowlevel.current_trio_token()
        self._outboxes: dict[PeerId, _Outbox] = {}
        self._inbound = InboundStreams()
        self._nursery: trio.Nursery | None = None
        self.received: Observers[PeerId, Topic] = Observers()
        host.handle(NOTICES, self._serve)

    async def keep(self) -> None:
        """Send notices until cancelled."""
        try:
            async with trio.open_nursery() as self._nursery:
                await trio.sleep_forever()
        finally:
            self._nursery = None
            self._outboxes.clear()

    def tell_all(self, topic: Topic, without: PeerId | None = None) -> None:
        """Send a notice to the recipients; any thread may call it."""
        with suppress(trio.RunFinishedError):
            self._token.run_sync_soon(self._tell_all, topic, without, idempotent=True)

    def _tell_all(self, topic: Topic, without: PeerId | None) -> None:
        for peer in self._recipients():
            if peer != without:
                self.tell(peer, topic)

    def tell(self, peer: PeerId, topic: Topic = None) -> None:
        """Send a notice to one peer; on the loop."""
        if self._nursery is None:
            return
        outbox = self._outboxes.setdefault(peer, _Outbox())
        outbox.topics.add(topic if len(outbox.topics) < TOPICS_MAX else None)
        if not outbox.sending:
            outbox.sending = True
            self._host.faults.start(self._nursery, "notice", self._send_all, peer, outbox)

    async def _send_all(self, peer: PeerId, outbox: _Outbox) -> None:
        connections = self._host.connections(peer)
        try:
            while outbox.topics and self._host.is_connected(peer):
                if self._is_slow():
                    # All messages are fetched then, and a notice and a comparison for each page
                    # would take a twentieth of 200 kbit/s. The periodic comparisons remain.
                    await trio.sleep(INTERVAL_S)
                    continue
                topics, outbox.topics = outbox.topics, set()
                try:
                    await self._send(peer, encode(topics))
                except BROKEN as error:
                    if isinstance(error, NetError) and declined(error):
                        # Only a restart changes its answer.
                        while connections and self._host.connections(peer) == connections:
                            await self._host.wait_changed()
                        return
                    outbox.topics |= topics
                    await trio.sleep(INTERVAL_S)
                await trio.sleep(INTERVAL_S)
        finally:
            self._outboxes.pop(peer, None)

    async def _send(self, peer: PeerId, notice: bytes) -> None:
        stream = await self._host.open_stream(peer, NOTICES)
        try:
            with trio.fail_after(_STREAM_S):
                await stream.send_all(encode_frame(notice))
                await stream.receive_some(1)  # a reset could overtake the frame
        finally:
            await stream.reset()

    async def _serve(self, stream: RelayStream) -> None:
        with self._inbound.serving(stream), trio.fail_after(_STREAM_S):
            for topic in decode(await read_frame(stream, 1 + TOPICS_MAX * NAMESPACE_BYTES)):
                self.received.notify(stream.peer, topic)
            await stream.send_eof()
