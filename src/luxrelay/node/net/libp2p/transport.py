"""TCP for the libp2p swarm: sockets that are bound plainly, counted, and cut when time is up.

The library's own listener binds with SO_REUSEPORT, so that a second node on the same port starts
without an error and steals half of the connections. Ours does not; and it remembers why a port
could not be had, which `Swarm.listen` throws away.
"""

import errno
import fcntl
import os
import socket
import sys
import termios
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

import trio
from libp2p.abc import IListener, IRawConnection, ITransport
from libp2p.custom_types import THandler
from libp2p.io.abc import ReadWriteCloser
from libp2p.io.exceptions import ConnectionClosedError
from libp2p.network.connection.raw_connection import RawConnection
from libp2p.transport.exceptions import OpenConnectionError
from libp2p.utils.multiaddr_utils import multiaddr_from_socket
from multiaddr import Multiaddr

from luxrelay.base.gate import is_loopback
from luxrelay.base.os.unsent import limit_unsent
from luxrelay.errors import AddressError
from luxrelay.node.net.addresses import parse_address, parse_listen_address
from luxrelay.node.net.guarded import Faults
from luxrelay.node.net.libp2p.resolver import connect
from luxrelay.node.net.send_window import FLOOR, NEAR_S, SocketSample, TcpSendWindow

READ_BYTES: Final = 65_536
BULK_READ_BYTES: Final = 4 * READ_BYTES
"""The size of a read after a read that found enough. Each read costs two turns of the loop and a
window update."""
READS_A_TURN: Final = 32
"""Reads from the buffer after which the loop gets a turn: a peer may send very short messages."""
_UNSENT_MAX: Final = 256 * 1024
"""Bytes that cancelled writes may leave behind before the connection is given up."""
_UNBOUNDED: Final = 2**31 - 1
_BACKLOG: Final = 128
_INFO_BYTES: Final = 152
_INFO_MSS: Final = 16
"""Offset of the maximum segment size in TCP_INFO."""
_INFO_RTTS: Final = (68, 148)
_INFO_CLOSED: Final = 7
"""The layout of struct tcp_info: its size, the round trips' offsets, and the state TCP_CLOSE."""
_NOTE_S: Final = 0.05
_NOTES_MAX: Final = 64
"""The resolution in seconds, and the number, of the remembered times of writes."""
_ACCEPT_PAUSE_S: Final = 0.1
"""Seconds that a listener pauses after a failed accept."""
ACCEPT_CAPACITY: Final = frozenset({errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS})
"""The errors of `accept` that mean a lack of descriptors or memory."""


@dataclass(slots=True)
class TrafficCounters:
    """Bytes on the wire, encrypted and with all framing."""

    bytes_in: int = 0
    """Bytes received on all connections."""
    bytes_out: int = 0
    """Bytes sent on all connections."""
    held_back: int = 0
    """Looks at connections whose window was full: what was to be sent waited."""
    handler_errors: int = 0
    """Connections that ended in an unexpected exception."""
    accept_errors: int = 0
    """Connections that could not be accepted, for want of descriptors or another reason."""


@dataclass(slots=True)
class SocketRegistry:
    """The open sockets of one host, so that none survives it."""

    traffic: TrafficCounters = field(default_factory=TrafficCounters)
    """The traffic of all sockets together."""
    open: set[RelayTcpStream] = field(default_factory=set)
    """Sockets not closed yet."""
    faults: Faults = field(default_factory=Faults)
    """Records the failures that end a single connection."""

    async def cut_all(self) -> None:
        """Every socket is closed, without a farewell and without waiting."""
        for stream in list(self.open):
            await stream.cut()


class RelayTcpStream(ReadWriteCloser):
    """One TCP connection, read through a buffer so that small reads cost no system call."""

    def __init__(self, stream: trio.SocketStream, registry: SocketRegistry) -> None:
        limit_unsent(stream.setsockopt)
        self._stream = stream
        self._registry = registry
        self._buffer, self._at = b"", 0
        self._read_bytes = READ_BYTES
        self.read_bytes_max = BULK_READ_BYTES
        self._unsent = b""
        self._window = TcpSendWindow()
        self._sent, self._sending, self._granted = 0, 0, FLOOR
        self._sent_at: deque[tuple[int, float]] = deque(maxlen=_NOTES_MAX)
        """Bytes that had been sent before a write, and its time."""
        self._write_lock = trio.Lock()
        self._reads = 0
        self._remote = _remote_of(stream)
        self.local_host = _local_of(stream)
        """The connection's local IP address; empty if unknown."""
        self.on_first: Callable[[], None] | None = None
        """Called once, when the first bytes have come."""
        self.before_read: Callable[[], Awaitable[None]] | None = None
        """Waits until more may be taken from the socket."""
        registry.open.add(self)

    async def read(self, n: int | None = None) -> bytes:
        """Return up to ``n`` bytes, or whatever is there; empty at the end. One task reads."""
        if n == 0:
            return b""
        if not self._buffer:
            self._buffer, self._reads = await self._receive(), 0
        elif self._reads >= READS_A_TURN:
            self._reads = 0
            await trio.lowlevel.checkpoint()
        self._reads += 1
        chunk = self._buffer[self._at : None if n is None else self._at + n]
        self._at += len(chunk)
        if self._at == len(self._buffer):
            self._buffer, self._at = b"", 0
        return chunk

    async def _receive(self) -> bytes:
        if self.before_read is not None:
            await self.before_read()
        try:
            chunk = await self._read_when_ready()
        except OSError as error:
            raise ConnectionClosedError("the peer broke the connection", transport="tcp") from error
        except trio.ClosedResourceError:
            return b""
        self._registry.traffic.bytes_in += len(chunk)
        self._read_bytes = READ_BYTES if len(chunk) < READ_BYTES else self.read_bytes_max
        if self.on_first is not None and chunk:
            first, self.on_first = self.on_first, None
            first()
        return chunk

    async def _read_when_ready(self) -> bytes:
        # Trio would try to read before it waits, which nearly always fails here.
        sock = self._stream.socket
        while sock.fileno() >= 0:
            await trio.lowlevel.wait_readable(sock.fileno())
            if sock.fileno() >= 0:
                with suppress(BlockingIOError):
                    return os.read(sock.fileno(), self._read_bytes)
        return b""

    async def write(self, data: bytes) -> None:
        """Write all of ``data`` to the socket's buffer.

        A write that is cancelled is not taken back: the bytes belong to a Noise message that counts
        already, and half of one would end the connection for all its streams. What is left of it
        goes first with the next write.

        Raises:
            ConnectionClosedError: The connection is gone. (The library's own stream returns in
                silence when it was closed on our side, and the writer believes it succeeded.)

        """
        if len(self._unsent) > _UNSENT_MAX:
            await self.cut()
            raise ConnectionClosedError("the peer takes nothing any more", transport="tcp")
        self._unsent += data
        async with self._write_lock:
            try:
                while self._unsent:
                    if self._sent + len(self._unsent) > self._granted:
                        self._granted = self._sent + await self._wait_for_window()
                    room = self._granted - self._sent
                    sent = await self._send(self._unsent[:room])
                    self._unsent = self._unsent[sent:]
                    self._registry.traffic.bytes_out += sent
            except (OSError, trio.ClosedResourceError) as error:
                raise ConnectionClosedError("the connection is gone", transport="tcp") from error

    def has_room(self, size: int) -> bool:
        """Whether `write_now` may send ``size`` bytes: none are queued, and they fit the window."""
        if self._unsent or self.closed:
            return False
        if self._sent + size > self._granted and (sample := _sample(self._stream.socket)):
            room = self._window.room(self._sent, sample, trio.current_time())
            if room >= size:
                self._granted = self._sent + room
        return self._sent + size <= self._granted

    def write_now(self, data: bytes) -> bool:
        """Whether the system took all of it; the rest, and a failure, are the next `write`'s."""
        self._note_sent()
        try:
            sent = os.write(self._stream.socket.fileno(), data)
        except OSError:
            sent = 0
        self._sent += sent
        self._registry.traffic.bytes_out += sent
        self._unsent = data[sent:]
        return not self._unsent

    def _note_sent(self) -> None:
        now = trio.current_time()
        if not self._sent_at or now - self._sent_at[-1][1] > _NOTE_S:
            self._sent_at.append((self._sent, now))

    async def _send(self, chunk: bytes) -> int:
        """Hand bytes to the system; return how many it took."""
        self._note_sent()
        # Other tasks run between the system's call and its return. One that looks must not take
        # these bytes for older ones.
        self._sending = len(chunk)
        try:
            sent = await self._stream.socket.send(chunk)
        finally:
            self._sending = 0
        self._sent += sent
        return sent

    async def _wait_for_window(self) -> int:
        """Wait until the send window is open; return how many bytes may be written."""
        while True:
            sample = _sample(self._stream.socket)
            if sample is None:
                return _UNBOUNDED
            room = self._window.room(self._sent, sample, trio.current_time())
            # Whole segments only: each short one costs the headers of a full one on a narrow link.
            if room < len(self._unsent) and sample.in_flight:
                room -= room % sample.segment
            if room:
                return room
            self._registry.traffic.held_back += 1
            await trio.sleep(self._window.pause_s(sample))

    def taken(self) -> tuple[int, int] | None:
        """Bytes that the other end has not acknowledged, and those that it has; None if unsaid."""
        sample = _sample(self._stream.socket)
        return None if sample is None else (sample.in_flight, self._sent - sample.in_flight)

    def waits_s(self, now: float) -> float | None:
        """Seconds by which round trips are above the shortest; None if unsaid.

        The usual one, or the age of the oldest byte that is not acknowledged. The usual one follows
        slowly when little is sent, and not at all while that is sent again and again.
        """
        sample = _sample(self._stream.socket)
        if sample is None or sample.closed:
            return None
        acknowledged, sent_at = self._sent + self._sending - sample.in_flight, self._sent_at
        while len(sent_at) > 1 and sent_at[1][0] <= acknowledged:
            sent_at.popleft()
        still_s = now - sent_at[0][1] if sample.in_flight and sent_at else 0.0
        return max(sample.rtt_s, still_s) - sample.shortest_s

    async def close(self) -> None:
        """The socket is closed; what the kernel holds is still sent."""
        self._registry.open.discard(self)
        await self._stream.aclose()

    async def cut(self) -> None:
        """The socket is closed at once, even inside a cancelled scope."""
        self._registry.open.discard(self)
        await trio.aclose_forcefully(self._stream)

    def narrow(self, unsent: int) -> None:
        """Limit the kernel's unsent bytes (TCP_NOTSENT_LOWAT); 0 for no limit."""
        limit_unsent(self._stream.setsockopt, unsent or _UNBOUNDED)

    @property
    def crowded(self) -> bool:
        """Whether what was sent last stood in a queue on its way."""
        return self._window.queued

    @property
    def far(self) -> bool:
        """Whether the round trip is long enough (`NEAR_S`) for a send window; False if unknown."""
        sample = _sample(self._stream.socket)
        # Not by the shortest round trip, which may be of an earlier path. Over loopback the usual
        # one is that of delayed acknowledgements.
        return sample is not None and sample.rtt_s >= NEAR_S and not is_loopback(self.local_host)

    @property
    def closed(self) -> bool:
        """Whether the socket was closed on our side."""
        return self not in self._registry.open

    def get_remote_address(self) -> tuple[str, int] | None:
        """Host and port of the other end (IPv6 too, which the library's stream leaves out)."""
        return self._remote


def _sample(sock: trio.socket.SocketType) -> SocketSample | None:
    """Return the kernel's statistics of a TCP socket; None where they are not available.

    Source: tcp(7), TCP_INFO and SIOCOUTQ, which are Linux's.
    """
    option = getattr(socket, "TCP_INFO", None)
    if option is None:
        return None
    try:
        info = sock.getsockopt(socket.IPPROTO_TCP, option, _INFO_BYTES)
        waiting = fcntl.ioctl(sock.fileno(), termios.TIOCOUTQ, bytes(4))
    except OSError, ValueError:  # it is closed, or no TCP socket
        return None
    if len(info) < _INFO_BYTES:
        return None
    rtt_us, shortest_us = (int.from_bytes(info[at : at + 4], sys.byteorder) for at in _INFO_RTTS)
    return SocketSample(
        int.from_bytes(waiting, sys.byteorder),
        rtt_us / 1e6,
        min(shortest_us, rtt_us) / 1e6,
        info[0] == _INFO_CLOSED,
        int.from_bytes(info[_INFO_MSS : _INFO_MSS + 4], sys.byteorder) or 1,
    )


def _remote_of(stream: trio.SocketStream) -> tuple[str, int] | None:
    try:
        name = stream.socket.getpeername()
    except OSError:
        return None
    return (str(name[0]), int(name[1])) if isinstance(name, tuple) else None


def _local_of(stream: trio.SocketStream) -> str:
    try:
        name = stream.socket.getsockname()
    except OSError:
        return ""
    return str(name[0]) if isinstance(name, tuple) else ""


def is_here(host: str) -> bool:
    """Whether an IP address belongs to this machine; also True if that cannot be determined."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind((host, 0))
    except OSError as error:
        return error.errno != errno.EADDRNOTAVAIL
    return True


class RelayTcpListener(IListener):
    """Listens on one address and gives each connection a task that cannot harm the others."""

    background_nursery: trio.Nursery
    """Set by the swarm before `listen` is called."""

    def __init__(self, handler: THandler, transport: RelayTcp) -> None:
        self._handler = handler
        self._transport = transport
        self._sockets: Sequence[trio.SocketListener] = ()
        self._scope = trio.CancelScope()

    async def listen(self, maddr: Multiaddr) -> None:
        """The address is bound and connections are accepted.

        Raises:
            OpenConnectionError: It is not; `RelayTcp.refused` holds the reason.

        """
        try:
            address = parse_listen_address(str(maddr))
            self._sockets = await trio.open_tcp_listeners(
                address.port, host=address.host, backlog=_BACKLOG
            )
        except (OSError, AddressError) as error:
            self._transport.refused[str(maddr)] = error
            raise OpenConnectionError(str(error)) from error
        self.background_nursery.start_soon(self._serve)

    async def _serve(self) -> None:
        with self._scope:
            async with trio.open_nursery() as nursery:
                for listener in self._sockets:
                    nursery.start_soon(self._listen, listener)

    async def _listen(self, listener: trio.SocketListener) -> None:
        """Accept connections until the listener is closed; a failed accept does not end it.

        Besides want of descriptors it tells of networks that went away, of packets that a filter
        stopped and of peers that left while they waited; none of it is the listener's end.
        """
        registry = self._transport.registry
        while True:
            try:
                stream = await listener.accept()
            except trio.ClosedResourceError:
                return
            except OSError as error:
                registry.traffic.accept_errors += 1
                registry.faults.note("accept", error)
                if error.errno in ACCEPT_CAPACITY:
                    self._transport.make_room()
                await trio.sleep(_ACCEPT_PAUSE_S)
            else:
                self.background_nursery.start_soon(self._accept, stream)

    async def _accept(self, stream: trio.SocketStream) -> None:
        registry = self._transport.registry
        connection = RelayTcpStream(stream, registry)
        handler: Callable[[ReadWriteCloser], Awaitable[None]] = self._handler
        try:
            if not await registry.faults.run("inbound", handler, connection):
                registry.traffic.handler_errors += 1
        finally:
            await connection.cut()

    def get_addrs(self) -> tuple[Multiaddr, ...]:
        """The addresses really bound, with the port the system chose."""
        return tuple(multiaddr_from_socket(listener.socket) for listener in self._sockets)

    async def close(self) -> None:
        """Stop accepting; established connections stay open."""
        self._scope.cancel()
        for listener in self._sockets:
            await trio.aclose_forcefully(listener)


class RelayTcp(ITransport):
    """Dials and listens on plain TCP multiaddresses, names included."""

    def __init__(self, registry: SocketRegistry, make_room: Callable[[], object]) -> None:
        self.registry = registry
        self.refused: dict[str, OSError | AddressError] = {}
        self.local_host: str | None = None
        """Address of this machine to dial from; None lets the system choose."""
        self.make_room = make_room
        """Called when no further connection can be had for want of descriptors."""

    async def dial(self, maddr: Multiaddr) -> IRawConnection:
        """A TCP connection to the address.

        Raises:
            OpenConnectionError: There is none to be had.

        """
        try:
            stream = await connect(parse_address(str(maddr)), self.local_host)
        except (OSError, AddressError) as error:
            raise OpenConnectionError(f"cannot connect to {maddr}: {error}") from error
        return RawConnection(RelayTcpStream(stream, self.registry), initiator=True)

    def create_listener(self, handler_function: THandler) -> RelayTcpListener:
        """A listener that is not bound yet."""
        return RelayTcpListener(handler_function, self)

    def can_dial(self, maddr: Multiaddr) -> bool:
        """Whether the address is plain TCP."""
        try:
            parse_address(str(maddr))
        except AddressError:
            return False
        return True

    def can_listen(self, maddr: Multiaddr) -> bool:
        """Return whether the address is plain TCP; `listen` reports any other problem."""
        return self.can_dial(maddr)

    def protocols(self) -> list[str]:
        """The multiaddress protocols served here."""
        return ["tcp"]
