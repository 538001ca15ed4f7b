"""`GrpcAcceptor`: accepts the connections of a gRPC port and proxies them to the gRPC server.

Theory of operation
===================

*Why*: gRPC for Python accepts every connection. It has no limit per address, and each abandoned
connection costs it a millisecond. So our own thread accepts, `ConnectionTable` decides, and the
bytes of an admitted connection are copied to and from gRPC over a Unix socket in a private folder.
TLS passes through unchanged.

*Client address*: our end of the Unix socket is bound to a name that encodes the client's address
and port, which gRPC reports as the call's peer (`place_of`). The folder has mode 0700, so no other
user can bind such a name.

*Silent connections* are not proxied. They are closed after ten seconds, and are evicted first.

*Accept rate*: the kernel sorts connections by address into several accept queues
(`luxrelay.base.limits.listening`). Each queue has its own rate, and further connections wait in
it. So a flood has a bounded cost and does not delay the other queues.

*Inbound bytes are charged*: gRPC parses frames before our code sees a call, and tiny frames cost it
most. So an unauthenticated client's bytes are charged to its address as they are read, at most
`STRANGER_BYTES` at a time, with a minimum price for each read. While the address is over budget its
connections are not read: TCP slows the sender, and the data then arrives in larger pieces. The
first `FREE_BYTES` of a connection are always read, so that the client can present a token, which
exempts it. Once a relay has made a call on a connection, that relay pays for its bytes.

*Bounds*: a connection buffers at most `CHUNK_BYTES` in each direction, and reads more only when the
receiver has taken them; the slots of `ConnectionTable`; `BACKLOG`.

*Threads*: one, from `start` to `close`. Any thread may use `call` and `stats`.

Source: docs/development/decisions/0007-entrance-before-grpc.md; P34.
"""

import heapq
import logging
import selectors
import socket
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from luxrelay.base.limits.connection_table import (
    ConnectionSlot,
    ConnectionTable,
    ConnectionTableConfig,
    Rank,
)
from luxrelay.base.limits.listening import AcceptPace, listen_sorted
from luxrelay.base.limits.socket_folder import SocketFolder
from luxrelay.errors import SyncUnreachableError, cannot_listen, listen_hint

_LOG: Final = logging.getLogger("luxrelay.sync")
CHUNK_BYTES: Final = 256 * 1024
"""Bytes read at once from one side, and the most that wait for the other."""
STRANGER_BYTES: Final = 16 * 1024
"""Bytes read at once from a client without a token."""
FREE_BYTES: Final = 1024
"""The first bytes of a connection, which are read even if its address is over budget."""
_READ_PAUSE_MAX_S: Final = 1.0
"""The longest pause of a connection before its budget is checked again."""
_CHUNKS: Final = 4
"""Consecutive reads of one socket before the others get a turn."""
BACKLOG: Final = 256
"""Length of the kernel's accept queue."""
_PAUSE_S: Final = 0.05
"""Pause after ``accept`` has failed."""
_TICK_S: Final = 1.0
"""Interval between checks for silent connections."""
_LOG_EVERY_S: Final = 60.0
_PORT_DIGITS: Final = 4


def name_of(host: str, port: int) -> str:
    """Return the name under which gRPC sees a client: its address and port, hexadecimal."""
    address = ip_address(host.partition("%")[0])
    address = getattr(address, "ipv4_mapped", None) or address
    return f"{address.packed.hex()}{port:0{_PORT_DIGITS}x}"


def place_of(name: str) -> tuple[str, str]:
    """Decode a result of `name_of` into address and port; both are empty for any other name."""
    try:
        packed, port = bytes.fromhex(name[:-_PORT_DIGITS]), int(name[-_PORT_DIGITS:], 16)
        return str(ip_address(packed)), str(port)
    except ValueError:
        return "", ""


@dataclass(frozen=True, slots=True, kw_only=True)
class AcceptorStats:
    """Connection counters; all but `open` only grow."""

    open: int = 0
    """Connections now."""
    refused: int = 0
    """Connections that were refused."""
    crowded: int = 0
    """Connections evicted for a new one."""
    silent: int = 0
    """Connections closed because they sent nothing in time."""
    faults: int = 0
    """Unexpected exceptions."""


@dataclass(slots=True, eq=False)
class _Direction:
    """One direction of a connection."""

    source: socket.socket
    sink: socket.socket
    left: memoryview | None = None
    """Bytes that the sink has not accepted yet."""
    over: bool = False
    """The source has reached end of file."""
    held: bool = False
    """Reading is paused because the source is over budget."""

    def flows(self) -> bool:
        """Return whether the source should be read."""
        return self.left is None and not self.over and not self.held


@dataclass(slots=True, eq=False)
class _Connection:
    """One connection."""

    client: socket.socket
    name: str
    arrival: ConnectionSlot | None = None
    inner: socket.socket | None = None
    halves: list[_Direction] = field(default_factory=list)
    closed: bool = False
    read_bytes: int = 0
    """Bytes read from the client so far."""


class GrpcAcceptor:
    """Listens on behalf of the gRPC server; see the module docstring.

    Args:
        config: Connection limits and rates.
        silence_s: How long a new connection may send nothing, in seconds.
        accepts_per_s: Connections accepted a second from one queue (see `listening`).
        pace: Returns this machine's slowness relative to the reference machine (`MachinePace`).
        came: Called in the acceptor's thread with the address of each proxied connection.
        paid: Called with the address and size of each read from a client without a token; returns
            the seconds to wait before the next read.

    """

    def __init__(
        self,
        config: ConnectionTableConfig,
        *,
        silence_s: float = 10.0,
        accepts_per_s: float = 100.0,
        pace: Callable[[], float] = lambda: 1.0,
        came: Callable[[str], None] = lambda _: None,
        paid: Callable[[str, int], float] = lambda _host, _size: 0.0,
    ) -> None:
        self._arrivals = ConnectionTable(config)
        self._silence_s = silence_s
        self._accepts_per_s = accepts_per_s
        self._pace = pace
        self._came = came
        self._paid = paid
        self._listeners: dict[socket.socket, AcceptPace] = {}
        self._paused: set[socket.socket] = set()
        """Listeners that wait for their accept rate and are not polled; at first all of them."""
        self._selector = selectors.DefaultSelector()
        self._connections: set[_Connection] = set()
        self._silent: OrderedDict[_Connection, float] = OrderedDict()
        self._due: list[tuple[float, int, _Connection]] = []
        """A heap of delayed connections, by the time at which each is proxied or read again."""
        self._count = 0
        self._lock = threading.Lock()
        self._ranks: dict[str, ConnectionSlot] = {}
        self._refused = self._crowded = self._late = self._faults = 0
        self._log_at = self._fault_at = float("-inf")
        self._ending = False
        self._wake, self._woken = socket.socketpair()
        self._buffer = bytearray(CHUNK_BYTES)
        self._folder = SocketFolder()
        self._thread: threading.Thread | None = None

    def listen(self, host: str, port: int) -> int:
        """Open the port; return its number, chosen by the system when ``port`` is 0.

        Raises:
            SyncUnreachableError: it cannot be opened (``sync.port``); says why.

        """
        where = f"{host}:{port}"
        try:
            for listener in listen_sorted(host, port, BACKLOG):
                self._listeners[listener] = AcceptPace(self._accepts_per_s, slower=self._pace)
                self._paused.add(listener)
                port = int(listener.getsockname()[1])
            self._folder.create()
        except OSError as error:
            self.close()
            raise SyncUnreachableError(
                cannot_listen(error), hint=listen_hint(error), where=where, code="sync.port"
            ) from error
        return port

    @property
    def inner(self) -> str:
        """The address on which the gRPC server must listen."""
        return f"unix:{self._path('grpc')}"

    def start(self) -> None:
        """Start accepting; the gRPC server must be listening already."""
        self._selector.register(self._woken, selectors.EVENT_READ)
        self._thread = threading.Thread(target=self._run, name="luxrelay-entrance", daemon=True)
        self._thread.start()

    def shut(self) -> None:
        """Stop accepting; open connections stay."""
        self._ending = True
        with suppress(OSError):
            self._wake.send(b"x")

    def close(self) -> None:
        """Close everything and end the thread; may be called twice."""
        self.shut()
        self._wake.close()
        if self._thread is not None:
            self._thread.join()
            self._thread = None
        for listener in self._listeners:
            listener.close()
        self._woken.close()
        self._selector.close()
        self._folder.remove()

    @contextmanager
    def call(
        self,
        peer: str,
        *,
        known: bool,
        connected: bool = False,
        paid: Callable[[int], float] | None = None,
    ) -> Iterator[None]:
        """Record an admitted call on its connection, for the duration of the block.

        Args:
            peer: The caller, as gRPC names it.
            known: The call has a token or a verified certificate.
            connected: The caller is a relay that is connected as a gossip peer.
            paid: Charges the connection's bytes from now on, instead of its address.

        """
        with self._lock:
            arrival = self._ranks.get(peer.rpartition("/")[2])
            if arrival is not None:
                rank = Rank.KNOWN if known else Rank.RELAY if connected else Rank.CALLED
                arrival.shown = max(arrival.shown, rank)
                arrival.paid = paid or arrival.paid
                arrival.calls += 1
        try:
            yield
        finally:
            if arrival is not None:
                with self._lock:
                    arrival.calls -= 1

    def stats(self) -> AcceptorStats:
        """Return a snapshot of the counters."""
        return AcceptorStats(
            open=len(self._arrivals),
            refused=self._refused,
            crowded=self._crowded,
            silent=self._late,
            faults=self._faults,
        )

    # The thread.

    def _run(self) -> None:
        while True:
            try:
                if not self._poll(time.monotonic()):
                    break
            except Exception:  # noqa: BLE001  the loop must survive any exception
                # A failure of one connection must not close the port.
                if self._count_fault():
                    _LOG.exception("the entrance of a sync port failed")
                time.sleep(_PAUSE_S)
        for conn in list(self._connections):
            self._end(conn)

    def _poll(self, now: float) -> bool:
        """Run the due timers and ready sockets once; return False when the thread must end."""
        self._folder.refresh(now)
        self._resume_due(now)
        self._end_silent(now)
        self._watch_listeners(now)
        for key, events in self._selector.select(self._select_timeout(now)):
            assert isinstance(key.fileobj, socket.socket)
            if key.fileobj is self._woken:
                if not self._woken.recv(64):
                    return False
            elif key.data is None:
                self._accept(key.fileobj)
            elif not key.data.closed:
                self._handle_events(key.data, key.fileobj, events)
        return True

    def _handle_events(self, conn: _Connection, at: socket.socket, events: int) -> None:
        """Handle the events of one connection; a failure closes only that connection."""
        try:
            if conn.inner is None:
                self._first_byte(conn)
            else:
                self._move(conn, at, events)
        except OSError:
            self._end(conn)
        except Exception:  # noqa: BLE001  it closes only this connection
            if self._count_fault():
                _LOG.exception("a connection to a sync port failed")
            self._end(conn)

    def _count_fault(self) -> bool:
        """Count an unexpected exception; return whether to log it."""
        self._faults += 1
        now = time.monotonic()
        throttled = now < self._fault_at
        if not throttled:
            self._fault_at = now + _LOG_EVERY_S
        return not throttled

    def _select_timeout(self, now: float) -> float:
        due = [now + _TICK_S]
        if self._due:
            due.append(self._due[0][0])
        if self._silent:
            due.append(next(iter(self._silent.values())))
        if not self._ending:
            due += [
                now + wait_s
                for each in self._paused
                if (wait_s := self._listeners[each].wait_s(now))
            ]
        return max(0.0, min(due) - now)

    def _watch_listeners(self, now: float) -> None:
        """Poll the listeners whose rate allows it again; on shutdown, close them all."""
        if self._ending:
            for listener in self._listeners:
                with suppress(KeyError, ValueError):
                    self._selector.unregister(listener)
                listener.close()
            self._listeners.clear()
            self._paused.clear()
            return
        for listener in [each for each in self._paused if not self._listeners[each].wait_s(now)]:
            self._paused.discard(listener)
            self._selector.register(listener, selectors.EVENT_READ)

    def _accept(self, listener: socket.socket) -> None:
        pace = self._listeners.get(listener)
        if pace is None:
            return
        while not pace.wait_s(now := time.monotonic()):
            try:
                client, address = listener.accept()
            except BlockingIOError:
                return
            except OSError as error:
                self._log_refusal(
                    now, "a connection that the system cannot accept:", error.strerror
                )
                pace.pause(now, _PAUSE_S)
                break
            # Accept a flood only at this rate; the rest waits in the kernel's queue.
            pace.took(now)
            self._enter(client, str(address[0]), int(address[1]), now)
        self._paused.add(listener)
        self._selector.unregister(listener)

    def _enter(self, client: socket.socket, host: str, port: int, now: float) -> None:
        conn = _Connection(client, name_of(host, port))
        conn.arrival, crowded = self._arrivals.enter(host, lambda: self._end(conn))
        self._crowded += crowded
        if conn.arrival is None:
            self._refused += 1
            self._log_refusal(now, f"a connection of {host}:", "no place is free (connections_max)")
            client.close()
            return
        client.setblocking(False)
        with suppress(OSError):
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._connections.add(conn)
        self._silent[conn] = now + self._silence_s
        self._selector.register(client, selectors.EVENT_READ, conn)

    def _first_byte(self, conn: _Connection) -> None:
        """Handle a connection's first byte: proxy it now, delay it, or refuse it."""
        try:
            here = conn.client.recv(1, socket.MSG_PEEK)
        except BlockingIOError:
            return
        except OSError:
            here = b""
        if not here:
            self._end(conn)
            return
        self._silent.pop(conn, None)
        assert conn.arrival is not None
        now = time.monotonic()
        wait = self._arrivals.pause(conn.arrival, now)
        if wait is None:
            self._refused += 1
            self._log_refusal(
                now, f"connections of {conn.arrival.host}:", "above sync.address_connections_per_s"
            )
            self._end(conn)
        elif wait:
            self._selector.unregister(conn.client)
            self._count += 1
            heapq.heappush(self._due, (now + wait, self._count, conn))
        else:
            self._proxy(conn)

    def _resume_due(self, now: float) -> None:
        while self._due and self._due[0][0] <= now:
            _, _, conn = heapq.heappop(self._due)
            if conn.closed:
                continue
            if conn.inner is None:
                self._selector.register(conn.client, selectors.EVENT_READ, conn)
                self._proxy(conn)
            else:
                self._read_again(conn, now)

    def _end_silent(self, now: float) -> None:
        while self._silent and next(iter(self._silent.values())) <= now:
            conn, _ = self._silent.popitem(last=False)
            self._late += 1
            self._end(conn)

    def _proxy(self, conn: _Connection) -> None:
        inner = socket.socket(socket.AF_UNIX)
        path = Path(self._path(conn.name))
        try:
            path.unlink(missing_ok=True)
            inner.bind(str(path))
            inner.setblocking(False)
            inner.connect(self._path("grpc"))
        except OSError:
            inner.close()
            self._refused += 1
            self._end(conn)
            return
        finally:
            path.unlink(missing_ok=True)
        conn.inner = inner
        conn.halves = [_Direction(conn.client, inner), _Direction(inner, conn.client)]
        assert conn.arrival is not None
        with self._lock:
            self._ranks[conn.name] = conn.arrival
        self._came(conn.arrival.host)
        self._selector.register(inner, selectors.EVENT_READ, conn)

    def _move(self, conn: _Connection, at: socket.socket, events: int) -> None:
        """Copy new and buffered bytes in the directions that involve socket ``at``."""
        forth, back = conn.halves
        half = forth if forth.source is at else back
        if events == selectors.EVENT_READ and half.left is None:
            self._pump(conn, half)
            if half.flows():
                return  # the usual case: all was sent, so the selector needs no change
        for half in conn.halves:
            if half.sink is at and events & selectors.EVENT_WRITE and half.left is not None:
                self._flush(half)
            if half.source is at and events & selectors.EVENT_READ and half.left is None:
                self._pump(conn, half)
        if all(half.over and half.left is None for half in conn.halves):
            self._end(conn)
        else:
            self._watch(conn)

    def _read_again(self, conn: _Connection, now: float) -> None:
        """Resume reading from a paused client, if its budget has recovered."""
        half = conn.halves[0]
        half.held = False
        self._charge(conn, half, 0, now)
        self._watch(conn)

    def _charge(self, conn: _Connection, half: _Direction, size: int, now: float) -> None:
        """Charge an unauthenticated client's bytes; pause it while it is over budget."""
        assert conn.arrival is not None
        if conn.arrival.shown is Rank.KNOWN:
            return
        conn.read_bytes += size
        paid = conn.arrival.paid
        wait_s = paid(size) if paid else self._paid(conn.arrival.host, size)
        if wait_s > 0 and conn.read_bytes > FREE_BYTES:
            half.held = True
            self._count += 1
            heapq.heappush(self._due, (now + min(wait_s, _READ_PAUSE_MAX_S), self._count, conn))

    def _pump(self, conn: _Connection, half: _Direction) -> None:
        assert conn.arrival is not None
        anonymous = half is conn.halves[0] and conn.arrival.shown is not Rank.KNOWN
        most = STRANGER_BYTES if anonymous else CHUNK_BYTES
        if anonymous and conn.read_bytes < FREE_BYTES:
            most = FREE_BYTES
        buffer = memoryview(self._buffer)[:most]
        for _ in range(_CHUNKS):
            if half.over or half.held:
                return
            try:
                size = half.source.recv_into(buffer)
            except BlockingIOError:
                return
            if not size:
                half.over = True
                half.sink.shutdown(socket.SHUT_WR)
                return
            if anonymous:
                self._charge(conn, half, size, time.monotonic())
            try:
                sent = half.sink.send(buffer[:size])
            except BlockingIOError:
                sent = 0
            if sent < size:
                half.left = memoryview(bytes(buffer[sent:size]))
                return
            if size < len(buffer):  # the socket is drained; another read would cost 20 us
                return

    @staticmethod
    def _flush(half: _Direction) -> None:
        assert half.left is not None
        try:
            sent = half.sink.send(half.left)
        except BlockingIOError:
            return
        half.left = half.left[sent:] if sent < len(half.left) else None

    def _watch(self, conn: _Connection) -> None:
        """Update the selector to the events that the connection now waits for."""
        forth, back = conn.halves
        for reading, writing in ((forth, back), (back, forth)):
            events = 0
            if reading.flows():
                events |= selectors.EVENT_READ
            if writing.left is not None:
                events |= selectors.EVENT_WRITE
            known = self._selector.get_map().get(reading.source)
            if known is None:
                if events:
                    self._selector.register(reading.source, events, conn)
            elif not events:
                self._selector.unregister(reading.source)
            elif known.events != events:
                self._selector.modify(reading.source, events, conn)

    def _end(self, conn: _Connection) -> None:
        if conn.closed:
            return
        conn.closed = True
        self._connections.discard(conn)
        self._silent.pop(conn, None)
        if conn.arrival is not None:
            self._arrivals.leave(conn.arrival)
            with self._lock:
                if self._ranks.get(conn.name) is conn.arrival:
                    del self._ranks[conn.name]
        for each in (conn.client, conn.inner):
            if each is not None:
                with suppress(KeyError, ValueError):
                    self._selector.unregister(each)
                each.close()

    def _path(self, name: str) -> str:
        return str(self._folder.path / name)

    def _log_refusal(self, now: float, what: str, why: object) -> None:
        if now >= self._log_at:
            self._log_at = now + _LOG_EVERY_S
            _LOG.warning("refused: %s %s", what, why)
