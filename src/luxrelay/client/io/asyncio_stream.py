"""`AsyncioStream`: a TCP connection on asyncio that takes no system call but send and receive.

The stream of anyio registers and unregisters its socket for every read, and gives up a turn of the
loop for every write.
"""

import asyncio
import math
import socket
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any, Final, cast

import anyio
from anyio.abc import ByteStream, SocketAttribute

from luxrelay.client.io.flags import AsyncioFlag
from luxrelay.client.io.forks import keep_from_children

_READ_BYTES: Final = 64 * 1024
_UNREAD_BYTES_MAX: Final = 256 * 1024
"""Beyond this many unread bytes the socket is not read, so that TCP holds back the sender."""


class AsyncioStream(asyncio.BufferedProtocol, ByteStream):
    """A TCP stream, on which one task at a time may receive, and one may send."""

    def __init__(self) -> None:
        self._transport: asyncio.Transport
        self._buffer = memoryview(bytearray(_READ_BYTES))
        self._unread: deque[bytes] = deque()
        self._unread_bytes = 0
        self._paused = self._at_end = self._closed = False
        self._error: Exception | None = None
        self._arrived = AsyncioFlag()
        self._drained: AsyncioFlag | None = None
        """There is one while the transport holds bytes that the socket has not taken."""

    @classmethod
    async def connect(cls, family: int, address: tuple[Any, ...]) -> AsyncioStream:
        """Return a stream to an IP address; raises `OSError`."""
        loop = asyncio.get_running_loop()
        connection = keep_from_children(socket.socket(family, proto=socket.IPPROTO_TCP))
        try:
            connection.setblocking(False)
            await loop.sock_connect(connection, address)
        except BaseException:
            connection.close()
            raise
        return (await loop.create_connection(cls, sock=connection))[1]

    # The transport's calls.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Set the write limit to 0, so that `pause_writing` is called for the first unsent byte."""
        self._transport = cast("asyncio.Transport", transport)
        self._transport.set_write_buffer_limits(0)

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the same buffer each time."""
        del sizehint
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        """Buffer the received bytes; pause reading when too many are unread."""
        self._unread.append(bytes(self._buffer[:nbytes]))
        self._unread_bytes += nbytes
        if self._unread_bytes >= _UNREAD_BYTES_MAX and not self._paused:
            self._paused = True
            self._transport.pause_reading()
        self._arrived.set()

    def eof_received(self) -> bool:
        """Leave the closing to `aclose`."""
        self._at_end = True
        self._arrived.set()
        return True

    def connection_lost(self, exc: Exception | None) -> None:
        """Wake both sides."""
        self._error = exc
        self.eof_received()
        self.resume_writing()

    def pause_writing(self) -> None:
        """Make senders wait."""
        self._drained = AsyncioFlag()

    def resume_writing(self) -> None:
        """Wake the waiting senders."""
        drained, self._drained = self._drained, None
        if drained is not None:
            drained.set()

    # The user's calls.

    @property
    def has_news(self) -> bool:
        """Whether `receive` would return or raise at once."""
        return bool(self._unread) or self._at_end

    async def readable(self, timeout_s: float) -> bool:
        """Return whether it `has_news` in time."""
        if self.has_news:
            return True
        self._arrived = AsyncioFlag()
        return await self._arrived.wait(timeout_s)

    async def receive(self, max_bytes: int = _READ_BYTES) -> bytes:
        """Return the next bytes; errors are those of anyio's streams."""
        if not self._unread:
            await self.readable(math.inf)
        if not self._unread:
            self._require_intact()
            raise anyio.EndOfStream
        data = self._unread.popleft()
        if len(data) > max_bytes:
            self._unread.appendleft(data[max_bytes:])
            data = data[:max_bytes]
        self._unread_bytes -= len(data)
        if self._paused and not self._unread:
            self._paused = False
            self._transport.resume_reading()
        return data

    @property
    def is_writable(self) -> bool:
        """Whether it is open, and the socket has taken all that was written."""
        return self._drained is None and not self._transport.is_closing()

    def write(self, data: bytes | bytearray) -> None:
        """Send without waiting; the transport keeps what the socket does not take."""
        self._require_intact()
        if self._transport.is_closing():
            raise anyio.BrokenResourceError
        self._transport.write(data)

    async def drained(self, timeout_s: float) -> bool:
        """Return whether the socket takes all that was written in time."""
        in_time = self._drained is None or await self._drained.wait(timeout_s)
        self._require_intact()
        return in_time

    async def send(self, item: bytes) -> None:
        """Return once the socket has taken the bytes."""
        self.write(item)
        await self.drained(math.inf)

    async def send_eof(self) -> None:
        """Send no more."""
        self._transport.write_eof()

    async def aclose(self) -> None:
        """Close the socket, which asyncio does in the next turn of the loop."""
        self._closed = True
        self._transport.abort()
        await asyncio.sleep(0)

    @property
    def extra_attributes(self) -> Mapping[Any, Callable[[], Any]]:
        """The stream's attributes, of which the socket is the only one."""
        return {SocketAttribute.raw_socket: lambda: self._transport.get_extra_info("socket")}

    def _require_intact(self) -> None:
        if self._closed:
            raise anyio.ClosedResourceError
        if self._error is not None:
            raise anyio.BrokenResourceError from self._error
