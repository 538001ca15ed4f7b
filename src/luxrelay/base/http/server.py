"""The accept loop of every HTTP port, on trio: one task for each connection.

The server takes connections from each accept queue at a limited rate
(`luxrelay.base.limits.listening`), so that a flood costs little and delays no other queue. A
`PortService` decides what becomes of each. An exception ends only the connection that raised it,
and the server keeps accepting when file descriptors run out.

Source: LP-6490; ADR 0004.
"""

import socket
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Final, Protocol

import trio

from luxrelay.base.http.connection import CHUNK_BYTES, BufferedResponse
from luxrelay.base.limits.listening import AcceptPace
from luxrelay.base.os.unsent import limit_unsent

ACCEPT_PAUSE_S: Final = 0.1
"""The pause after ``accept`` has failed, in seconds: descriptors may be free by then."""
BACKLOG: Final = 256
"""Connections that wait in each accept queue."""

Handler = Callable[[], Awaitable[None]]
"""Serves one connection; the server closes it afterwards."""


class PortService(Protocol):
    """What a port does with its connections; called on the server's loop."""

    def admit(self, stream: trio.SocketStream, peer: str) -> Handler | None:
        """Return what serves a new connection from the address ``peer``; None closes it."""

    def evict(self) -> object:
        """End the connection that is least worth keeping, if there is one."""

    def accept_failed(self, error: OSError) -> None:
        """Report that a connection could not be accepted."""

    def connection_failed(self, error: Exception) -> None:
        """Report an unexpected exception, which has ended its connection."""


class HttpServer:
    """Accepts the connections of one port.

    Args:
        service: Serves them.
        accepts_per_s: Connections accepted a second from one queue.
        slowness: Returns this machine's slowness relative to the reference machine.
        is_proxy: Whether an address is a trusted proxy's. Its connections are those of many
            clients, so they do not count against ``accepts_per_s``.
        spare_descriptors: Connections to evict as soon as the process has no descriptor left, for
            the sake of its other ports. With 0, one is evicted only for a connection that waits.

    """

    def __init__(
        self,
        service: PortService,
        *,
        accepts_per_s: float,
        slowness: Callable[[], float],
        is_proxy: Callable[[str], bool] = lambda _: False,
        spare_descriptors: int = 0,
    ) -> None:
        self._service = service
        self._accepts_per_s = accepts_per_s
        self._slowness = slowness
        self._is_proxy = is_proxy
        self._spare_descriptors = spare_descriptors

    def start(self, nursery: trio.Nursery, sockets: Sequence[socket.socket]) -> None:
        """Serve a port's listening sockets until the nursery is cancelled, then close them."""
        for each in sockets:
            listener = trio.SocketListener(trio.socket.from_stdlib_socket(each))
            nursery.start_soon(self._accept, listener, nursery)

    async def _accept(self, listener: trio.SocketListener, nursery: trio.Nursery) -> None:
        pace = AcceptPace(self._accepts_per_s, slower=self._slowness)
        async with listener:
            while True:
                if wait_s := pace.wait_s(trio.current_time()):
                    await trio.sleep(wait_s)
                if not self._spare_descriptors:
                    # Without a free descriptor, Linux fails `accept` on an empty queue too.
                    await trio.lowlevel.wait_readable(listener.socket.fileno())
                try:
                    stream = await listener.accept()
                except OSError as error:
                    self._service.accept_failed(error)
                    for _ in range(self._spare_descriptors or 1):
                        self._service.evict()
                    await trio.sleep(ACCEPT_PAUSE_S)
                    continue
                peer = _peer(stream)
                if not self._is_proxy(peer):
                    pace.took(trio.current_time())
                handler = None
                with self._contained():
                    handler = self._service.admit(stream, peer)
                if handler is None:  # a refusal costs no task
                    await trio.aclose_forcefully(stream)
                else:
                    limit_unsent(stream.setsockopt)
                    nursery.start_soon(self._serve, stream, handler)

    async def _serve(self, stream: trio.SocketStream, handler: Handler) -> None:
        try:
            with self._contained():
                await handler()
        finally:
            await trio.aclose_forcefully(stream)

    @contextmanager
    def _contained(self) -> Iterator[None]:
        try:
            yield
        except* Exception as failures:  # noqa: BLE001  the port must survive any connection
            self._service.connection_failed(failures.exceptions[0])


class DelayedConnections:
    """Counts the connections that wait, unread, because their address is over its CPU budget."""

    def __init__(self, total_max: int, per_address_max: int) -> None:
        self._total_max = total_max
        self._per_address_max = per_address_max
        self._by_address: Counter[str] = Counter()
        self.total = 0

    def add(self, address: str) -> bool:
        """Count one more; return False, and count nothing, at either limit."""
        if self._by_address[address] >= self._per_address_max or self.total >= self._total_max:
            return False
        self._by_address[address] += 1
        self.total += 1
        return True

    def remove(self, address: str) -> None:
        """Count one less."""
        self.total -= 1
        self._by_address[address] -= 1
        if not self._by_address[address]:
            del self._by_address[address]


def peek(stream: trio.SocketStream, bytes_max: int) -> bytes:
    """Return what has arrived so far, and leave it in the socket."""
    with suppress(OSError), _nonblocking(stream) as raw:
        return raw.recv(bytes_max, socket.MSG_PEEK)
    return b""


def refuse_unread(stream: trio.SocketStream, response: BufferedResponse, version: str) -> None:
    """Send a short response without parsing the request or waiting; the caller closes."""
    headers = [
        ("Connection", "close"),
        ("Content-Type", response.content_type),
        ("Content-Length", len(response.body)),
        *response.headers,
    ]
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers)
    with suppress(OSError), _nonblocking(stream) as raw:
        raw.send(f"{response.status_line(version)}\r\n{lines}\r\n".encode() + response.body)
        raw.shutdown(socket.SHUT_WR)
        raw.recv(CHUNK_BYTES)  # unread bytes would reset the connection


@contextmanager
def _nonblocking(stream: trio.SocketStream) -> Iterator[socket.socket]:
    """Yield a stream's socket for calls that fail instead of waiting, which trio's do not."""
    raw = socket.socket(fileno=stream.socket.fileno())
    try:
        raw.setblocking(False)
        yield raw
    finally:
        raw.detach()


def _peer(stream: trio.SocketStream) -> str:
    try:
        return str(stream.socket.getpeername()[0])
    except OSError, IndexError:
        return ""
