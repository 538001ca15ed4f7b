"""`FramePipe`: carries frames in both directions of a stream, and notices a silent peer."""

from collections.abc import Callable
from typing import Final, NoReturn

import trio

from luxrelay.node.core.groups.coordination import frames
from luxrelay.node.core.groups.coordination.frames import MemberFrame, PingFrame
from luxrelay.node.net.streams import FrameDecoder, RelayStream, encode_frame

PING_S: Final = 0.5
SILENT_S: Final = 3.5
"""A peer that sends no byte for this long is lost. Frames alone do not count, because on a slow
link they wait behind other streams."""
STALLED_S: Final = 15.0
"""A stream that is silent for this long is lost, since it may be left on a dead connection beside a
new one."""
_READ_BYTES: Final = 256 * 1024
_BATCH_MAX: Final = 64


class FramePipe:
    """Sending never waits, so each sender limits what it has under way; on the loop.

    Args:
        stream: To the peer.
        silent_s: Returns the seconds since the peer last sent a byte on any stream.

    """

    def __init__(self, stream: RelayStream, silent_s: Callable[[], float]) -> None:
        self._stream, self._silent_s = stream, silent_s
        stream.credit_wait_s = STALLED_S
        self.has_leases = stream.protocol == frames.MEMBERS
        self._unsent: list[bytes] = []
        self._due = trio.Event()
        self._heard_at = trio.current_time()
        self.writes = 0
        """How often all that waited was taken to be written."""

    def send(self, frame: MemberFrame) -> int:
        """Queue a frame; return its bytes."""
        self._unsent.append(encode_frame(frames.encode(frame)))
        self._due.set()
        return len(self._unsent[-1])

    async def run(self, receive: Callable[[MemberFrame], None]) -> None:
        """Pass each frame to ``receive``, until one of `BROKEN` is raised in a group."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._write)
            nursery.start_soon(self._watch)
            await self._read(receive)

    async def _read(self, receive: Callable[[MemberFrame], None]) -> NoReturn:
        decoder = FrameDecoder(frames.FRAME_BYTES_MAX)
        while data := await self._stream.receive_some(_READ_BYTES):
            self._heard_at = trio.current_time()
            decoder.feed(data)
            while batch := decoder.take(_BATCH_MAX):
                for frame in map(frames.decode, batch):
                    if not isinstance(frame, PingFrame):
                        receive(frame)
                await trio.lowlevel.checkpoint()
        raise trio.BrokenResourceError

    async def _write(self) -> None:
        while True:
            await self._due.wait()
            data, self._unsent, self._due = b"".join(self._unsent), [], trio.Event()
            self.writes += 1
            await self._stream.send_all(data)

    async def _watch(self) -> None:
        was_silent = False
        while True:
            await trio.sleep(PING_S)
            if not self._unsent:
                self.send(PingFrame())
            silent = self._silent_s() > SILENT_S or trio.current_time() > self._heard_at + STALLED_S
            # Twice, because after a pause of this relay the peer's bytes are still unread.
            if silent and was_silent:
                raise trio.TooSlowError
            was_silent = silent
