"""`Link`: forwards one loopback port to another, unless it is cut."""

import socket
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import cycle, islice

_PACKET_BYTES = 1460


class Rate:
    """The capacity of one direction; connections that share it take turns by the packet."""

    def __init__(self) -> None:
        self.bytes_per_s: float | None = None
        """None for no limit."""
        self._free_at = 0.0
        self._lock = threading.Lock()

    def paced(self, data: bytes) -> Iterator[bytes]:
        """Yield the data in pieces, each when it has had its time."""
        while data and (limit := self.bytes_per_s):
            packet, data = data[:_PACKET_BYTES], data[_PACKET_BYTES:]
            with self._lock:
                now = time.monotonic()
                due = self._free_at = max(now, self._free_at) + len(packet) / limit
            time.sleep(due - now)
            yield packet
        if data:
            yield data


class Link:
    """A cut link either resets its connections or, like a lost route, lets them hang."""

    def __init__(self, target: int, up: Rate | None = None, down: Rate | None = None) -> None:
        self._target = target
        self.up, self.down = up or Rate(), down or Rate()
        """Towards the target, and back."""
        self._listener = socket.create_server(("127.0.0.1", 0), backlog=128)
        self.port: int = self._listener.getsockname()[1]
        self._open: set[socket.socket] = set()
        self._forgotten: set[socket.socket] = set()
        self._closed = threading.Event()
        self._passes = threading.Event()
        self._passes.set()
        self._resets = False
        threading.Thread(target=self._accept, daemon=True).start()

    def cut(self, *, silently: bool) -> None:
        self._resets = not silently
        self._passes.clear()
        if not silently:
            self.reset()

    def reset(self) -> None:
        """End its connections; what they have not yet delivered is lost."""
        for each in self._open.copy():
            _shut(each)

    def forget(self) -> None:
        """Pass nothing more on its connections, not even their end, as a NAT that has lost them."""
        self._forgotten |= self._open

    def heal(self) -> None:
        self._resets = False
        self._passes.set()

    def close(self) -> None:
        _shut(self._listener)
        self._listener.close()
        self.reset()
        self._passes.set()
        self._closed.set()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                near, _ = self._listener.accept()
                threading.Thread(target=self._serve, args=(near,), daemon=True).start()

    def _connect(self) -> socket.socket:
        return socket.create_connection(("127.0.0.1", self._target), 10)

    def _serve(self, near: socket.socket) -> None:
        with near, suppress(OSError):
            if self._resets:
                return
            with self._connect() as far:
                far.settimeout(None)
                self._open |= {near, far}
                way = far, near, self.down
                (back := threading.Thread(target=self._forward, args=way, daemon=True)).start()
                self._forward(near, far, self.up)
                back.join()
                self._open -= {near, far}

    def _forward(self, source: socket.socket, sink: socket.socket, rate: Rate) -> None:
        with suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(65_536):
                for piece in rate.paced(data):
                    self._hold(source)
                    sink.sendall(piece)
        self._hold(source)
        _shut(source)
        _shut(sink)

    def _hold(self, source: socket.socket) -> None:
        self._passes.wait()
        if source in self._forgotten:
            self._closed.wait()


class RoundRobin(Link):
    """Gives each connection to the next port that accepts it, as a load balancer does."""

    def __init__(self, targets: Sequence[int]) -> None:
        self._targets, self._count = cycle(targets), len(targets)
        self.avoided: set[int] = set()
        """Ports that get no new connection."""
        super().__init__(targets[0])

    def _connect(self) -> socket.socket:
        for target in islice(self._targets, self._count):
            with suppress(OSError):
                if target not in self.avoided:
                    return socket.create_connection(("127.0.0.1", target), 10)
        raise ConnectionRefusedError


def _shut(end: socket.socket) -> None:
    with suppress(OSError):
        end.shutdown(socket.SHUT_RDWR)
