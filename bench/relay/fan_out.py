"""Many WebSocket subscribers that cost little, and the bare broadcast they are measured against.

A `Crowd` reads all its sockets in one thread and notes when each binary frame came; it decodes no
message, or the readers would be the limit on two cores.
"""

import multiprocessing
import selectors
import socket
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from multiprocessing.connection import Connection

_TEXT, _BINARY, _PING = 0x81, 0x82, 0x89
_PONG = b"\x8a\x80\0\0\0\0"
STALL_S = 120


@dataclass
class _Reader:
    """One socket."""

    rest: bytes = b""
    live: bool = False
    times: list[float] = field(default_factory=list)
    """When each binary frame came."""


class Crowd:
    """Reads WebSocket frames from open sockets until it is closed."""

    def __init__(self, sockets: Sequence[socket.socket]) -> None:
        """Begin to read."""
        self.readers = [_Reader() for _ in sockets]
        self.frame = b""
        """A binary frame that came."""
        self._sockets = sockets
        self._selector = selectors.DefaultSelector()
        for each, reader in zip(sockets, self.readers, strict=True):
            self._selector.register(each, selectors.EVENT_READ, (each, reader))
        self._open = True
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    @property
    def deliveries(self) -> int:
        """Binary frames of all sockets."""
        return sum(len(reader.times) for reader in self.readers)

    def wait(self, deliveries: int) -> float:
        """Return when the last of so many frames came.

        Raises:
            TimeoutError: none came for `STALL_S`.

        """
        seen, since = -1, 0.0
        while (count := self.deliveries) < deliveries:
            if count > seen:
                seen, since = count, time.monotonic()
            if time.monotonic() - since > STALL_S:
                raise TimeoutError(f"{count:,} of {deliveries:,} deliveries came")
            time.sleep(0.005)
        return max(reader.times[-1] for reader in self.readers if reader.times)

    def close(self) -> None:
        """End the thread and the sockets."""
        self._open = False
        self._thread.join()
        self._selector.close()
        for each in self._sockets:
            each.close()

    def _run(self) -> None:
        while self._open:
            for key, _ in self._selector.select(0.1):
                stream, reader = key.data
                if data := stream.recv(1 << 18):
                    self._take(stream, reader, reader.rest + data)
                else:
                    self._selector.unregister(stream)

    def _take(self, stream: socket.socket, reader: _Reader, data: bytes) -> None:
        at, size, count = 0, len(data), 0
        while at + 2 <= size:
            length, end = data[at + 1], at + 2
            if length > 125:
                end += 2 if length == 126 else 8
                length = int.from_bytes(data[at + 2 : end])
            end += length
            if end > size:
                break
            if data[at] == _BINARY:
                count += 1
                self.frame = self.frame or data[at:end]
            elif data[at] == _PING:
                stream.sendall(_PONG)
            elif data[at] == _TEXT:
                reader.live |= b'"type":"live"' in data[at:end]
            at = end
        reader.rest = data[at:]
        reader.times += [time.perf_counter()] * count


def _connected(address: str) -> socket.socket:
    host, _, port = address.rpartition(":")
    return socket.create_connection((host, int(port)))


def _subscribed(gateway: str, token: str, namespace: bytes) -> socket.socket:
    stream = _connected(gateway)
    stream.sendall(
        f"GET /v1/stream?namespace={namespace.hex()}&after=latest&format=binary HTTP/1.1\r\n"
        f"Host: {gateway}\r\nAuthorization: Bearer {token}\r\nConnection: Upgrade\r\n"
        f"Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
        f"Sec-WebSocket-Key: {'A' * 22}==\r\n\r\n".encode()
    )
    head = b""
    while not head.endswith(b"\r\n\r\n") and (byte := stream.recv(1)):
        head += byte
    if not head.startswith(b"HTTP/1.1 101"):
        raise ConnectionError(head.decode())
    return stream


@contextmanager
def subscribers(
    gateway: str, tokens: Sequence[str], namespaces: Sequence[bytes]
) -> Iterator[Crowd]:
    """Yield a live subscriber of a relay for each entry."""
    sockets = [_subscribed(gateway, *each) for each in zip(tokens, namespaces, strict=False)]
    with closing(Crowd(sockets)) as crowd:
        deadline = time.monotonic() + STALL_S
        while not all(reader.live for reader in crowd.readers):
            if time.monotonic() > deadline:
                raise TimeoutError("a subscription did not become live")
            time.sleep(0.01)
        yield crowd


def _broadcast(channel: Connection, sockets: int, frame: bytes, messages: int) -> None:
    with socket.create_server(("127.0.0.1", 0), backlog=sockets) as listener:
        channel.send(listener.getsockname()[1])
        streams = [listener.accept()[0] for _ in range(sockets)]
        for each in streams:
            each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        channel.recv()
        for _ in range(messages):
            for each in streams:
                each.sendall(frame)
        channel.recv()


def bare_broadcast(frame: bytes, sockets: int, messages: int) -> float:
    """Return the deliveries a second of a process that only sends a frame to each socket."""
    spawning = multiprocessing.get_context("spawn")
    ours, theirs = spawning.Pipe()
    process = spawning.Process(target=_broadcast, args=(theirs, sockets, frame, messages))
    process.start()
    address = f"127.0.0.1:{ours.recv()}"
    with closing(Crowd([_connected(address) for _ in range(sockets)])) as crowd:
        began = time.perf_counter()
        ours.send("go")
        took = crowd.wait(sockets * messages) - began
        ours.send("end")
    process.join()
    return sockets * messages / took
