"""`FrameStream`: the frames of one link on its stream, for several writing tasks."""

from collections.abc import Awaitable, Callable, Iterable
from functools import partial

import trio

from luxrelay.base.limits.cost import Price, price_of_bytes
from luxrelay.gossip import PeerId
from luxrelay.node.cluster.link import wire
from luxrelay.node.cluster.link.peer import LinkPeer
from luxrelay.node.net.streams import FrameCutError, FrameDecoder, RelayStream, encode_frame

Frame = tuple[wire.Kind, list[bytes]]


class FrameStream:
    """Reads and writes the frames of one link, for several writing tasks.

    It runs on the loop; ``on_part`` is called when bytes have come that complete no frame.

    ``cleared`` is awaited before each write.
    """

    def __init__(
        self,
        stream: RelayStream,
        peer: LinkPeer,
        on_part: Callable[[], None] = lambda: None,
        cleared: Callable[[PeerId], Awaitable[None]] | None = None,
    ) -> None:
        self.peer = peer
        self._stream = stream
        self._on_part, self._cleared = on_part, cleared
        self._decoder = FrameDecoder(wire.FRAME_BYTES_MAX)
        self._writing = trio.Lock()

    async def receive(self, count_max: int = 1) -> list[Frame]:
        """Return the frames that have arrived, at least one; raises `FrameError` at the end."""
        while not (frames := self._decoder.take(count_max)):
            if self._decoder.unfinished:
                self._on_part()
            if not (data := await self._stream.receive_some(wire.BATCH_BYTES)):
                raise FrameCutError("The stream has ended")
            self._decoder.feed(data)
            await self.peer.pace(Price.READ + price_of_bytes(len(data)))
        await self.peer.pace(len(frames) * Price.FRAME)
        return self.peer.measured(partial(list, map(wire.decode, frames)))

    async def send(self, frames: Iterable[bytes]) -> None:
        """Write encoded frames together; raises `trio.BrokenResourceError`."""
        if self._cleared is not None:
            await self._cleared(self.peer.id)
        data = b"".join(map(encode_frame, frames))
        if self._writing.locked() or not self._stream.send_now(data):
            async with self._writing:
                await self._stream.send_all(data)
