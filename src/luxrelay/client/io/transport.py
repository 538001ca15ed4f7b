"""One connection to a gateway: blocking, or on anyio; each drives the same generators.

Source: architecture, rule 2.
"""

import math
import os
import select
import socket
import ssl
import threading
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import anyio

from luxrelay.base.parsing.textfile import read_text
from luxrelay.client.exchange import Endpoint, Exchanges, Steps
from luxrelay.client.io.dial import dial, dial_async
from luxrelay.client.io.forks import keep_from_children
from luxrelay.client.io.tasks import running_loop
from luxrelay.client.io.waiting import Patience, StallLimit, addresses_of, is_ip_address
from luxrelay.errors import ClientFileError, ClientUnreachableError

if TYPE_CHECKING:
    from anyio.abc import ByteStream

    from luxrelay.client.io.asyncio_stream import AsyncioStream

_RECEIVE_BYTES: Final = 64 * 1024
_CA_BYTES_MAX: Final = 1024 * 1024


def _default_tls() -> ssl.SSLContext:
    """Return a context that trusts the system's authorities, and those of ``LUXRELAY_CA_FILE``.

    ``SSL_CERT_FILE`` would replace the system's, also for the program's other connections.
    """
    context = ssl.create_default_context()
    if path := os.environ.get("LUXRELAY_CA_FILE"):
        try:
            # Bundles have comments in any script.
            pem = read_text(Path(path), _CA_BYTES_MAX).encode("ascii", "ignore").decode()
            context.load_verify_locations(cadata=pem)
        except (OSError, ValueError) as error:
            what = f"no authorities can be read from LUXRELAY_CA_FILE: {error}"
            raise ClientFileError(what, where=path, hint="name a PEM file") from error
    return context


class Line:
    """A blocking connection to a gateway."""

    def __init__(self, stream: socket.socket, where: str, patience: Patience) -> None:
        """Use an open socket."""
        self._stream = keep_from_children(stream)  # with TLS it is not the one that was dialled
        self._where = where
        self._pid = os.getpid()
        self.patience = patience
        """How long the relay is waited for."""

    @classmethod
    def open(
        cls,
        endpoint: Endpoint,
        timeout_s: float,
        tls: ssl.SSLContext | None,
        *,
        for_calls: bool = False,
        stall: StallLimit | None = None,
    ) -> Line:
        """Return an open connection.

        Args:
            endpoint: Where to.
            timeout_s: Seconds that each step has.
            tls: Context for https.
            for_calls: It will carry no stream, so without TLS a forward proxy needs no tunnel.
            stall: Limits each wait, for a client that has other relays.

        Raises:
            ClientUnreachableError: there is nobody, or TLS does not come about.
            ClientRefusedError: the forward proxy refuses.

        """
        where = endpoint.route
        patience = Patience(timeout_s, where, stall=stall)
        stream: socket.socket | None = None
        try:
            stream = _dialled(endpoint, patience)
            stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if endpoint.proxy and (endpoint.tls or not for_calls):
                cls(stream, where, patience).run(Exchanges(endpoint).tunnel())
            if endpoint.tls:
                patience.begin("the TLS handshake")
                context = tls or _default_tls()
                stream.settimeout(patience.waits())
                stream = context.wrap_socket(stream, server_hostname=endpoint.host)
        except BaseException as error:
            if stream is not None:
                stream.close()
            if isinstance(error, TimeoutError):
                raise patience.late() from error
            if isinstance(error, OSError | ValueError):
                raise _unreachable(error, where) from error
            raise
        return cls(stream, where, patience)

    @property
    def stale(self) -> bool:
        """Whether an idle connection is of no more use: ended by the peer, or another process's."""
        return self._pid != os.getpid() or _readable(self._stream.fileno())

    def run[Result](self, steps: Steps[Result], least_s: float = 0.0) -> Result:
        """Return what the steps return; they have the timeout, or ``least_s`` if that is longer.

        Raises:
            ClientUnreachableError: the connection failed or was silent for too long.

        """
        self.patience.begin("the answer", least_s)
        try:
            step = next(steps)
            while True:
                if step is None:
                    step = steps.send(self.receive())
                else:
                    self.send(step)
                    step = steps.send(b"")
        except StopIteration as end:
            result: Result = end.value
            return result

    def send(self, data: bytes) -> None:
        """Send everything."""
        self._require_own()
        self._stream.settimeout(self.patience.waits(len(data)))
        try:
            self._stream.sendall(data)
        except TimeoutError as error:
            raise self.patience.late() from error
        except OSError as error:
            raise _unreachable(error, self._where) from error
        self.patience.moved(len(data))

    def receive(self) -> bytes:
        """Return what comes next; empty at the end."""
        self._require_own()
        self._stream.settimeout(self.patience.waits())
        try:
            data = self._stream.recv(_RECEIVE_BYTES)
        except TimeoutError as error:
            raise self.patience.late() from error
        except OSError as error:
            raise _unreachable(error, self._where) from error
        self.patience.received(len(data))
        return data

    def close(self) -> None:
        """The connection is closed; whoever waits for it in another thread is woken."""
        if self._pid == os.getpid():  # a shutdown would end the parent's connection too
            with suppress(OSError):
                self._stream.shutdown(socket.SHUT_RDWR)
        with suppress(OSError):
            self._stream.close()

    def _require_own(self) -> None:
        if self._pid != os.getpid():
            raise ClientUnreachableError(
                "the connection was opened before a fork and belongs to the parent process",
                where=self._where,
                hint="open another in this process",
            )


class BlockingLine:
    """A `Line` in the shape of an `AsyncLine`; its coroutines block and never suspend."""

    def __init__(self, line: Line) -> None:
        self._line = line

    async def run[Result](self, steps: Steps[Result], least_s: float = 0.0) -> Result:
        """See `Line.run`."""
        return self._line.run(steps, least_s)

    async def aclose(self) -> None:
        """See `Line.close`."""
        self._line.close()


def _readable(descriptor: int) -> bool:
    if descriptor < 0:
        return True
    if not hasattr(select, "poll"):  # Windows, whose select takes descriptors of any number
        return bool(select.select([descriptor], [], [], 0)[0])
    poll = select.poll()
    poll.register(descriptor, select.POLLIN)
    return bool(poll.poll(0))


def _dialled(endpoint: Endpoint, patience: Patience) -> socket.socket:
    peer = endpoint.proxy or endpoint
    found = addresses_of(peer.host, peer.port, patience.waits())
    patience.moved(0)
    return dial(found, patience.waits())


class AsyncLine:
    """A connection on asyncio or trio."""

    def __init__(self, stream: ByteStream, where: str, patience: Patience) -> None:
        """Use an open stream."""
        from luxrelay.client.io.asyncio_stream import AsyncioStream  # noqa: PLC0415  needs anyio.abc

        self._stream = stream
        tcp = getattr(stream, "transport_stream", stream)
        self._tcp = tcp if isinstance(tcp, AsyncioStream) else None
        self._plain: AsyncioStream | None = self._tcp if tcp is stream else None
        """On asyncio and without TLS, waits need no cancel scope and writes no task."""
        self._where = where
        self._owner = os.getpid(), running_loop()
        self._socket: socket.socket | None = None
        self.patience = patience
        """How long the relay is waited for."""

    @property
    def foreign(self) -> bool:
        """Whether it was opened in another process or event loop, which alone can use it."""
        return self._owner != (os.getpid(), running_loop())

    @property
    def stale(self) -> bool:
        """Whether an idle connection is of no more use: ended by the peer, or `foreign`."""
        if self._tcp is not None and self._tcp.has_news:
            return True
        if self._socket is None:
            from anyio.abc import SocketAttribute  # noqa: PLC0415  blocking clients do without

            self._socket = self._stream.extra(SocketAttribute.raw_socket)  # noqa: S610  not Django
        return self.foreign or _readable(self._socket.fileno())

    @classmethod
    async def open(
        cls,
        endpoint: Endpoint,
        timeout_s: float,
        tls: ssl.SSLContext | None,
        *,
        for_calls: bool = False,
        stall: StallLimit | None = None,
    ) -> AsyncLine:
        """Return an open connection; arguments and errors are those of `Line.open`."""
        where = endpoint.route
        patience = Patience(timeout_s, where, stall=stall)
        from anyio.streams.tls import TLSStream  # noqa: PLC0415  blocking clients do without

        stream: ByteStream | None = None
        try:
            stream = await _dialled_async(endpoint, patience)
            if endpoint.proxy and (endpoint.tls or not for_calls):
                await cls(stream, where, patience).run(Exchanges(endpoint).tunnel())
            if endpoint.tls:
                patience.begin("the TLS handshake")
                context = tls or _default_tls()
                with anyio.fail_after(patience.waits()):
                    stream = await TLSStream.wrap(
                        stream,
                        hostname=endpoint.host,
                        ssl_context=context,
                        standard_compatible=False,
                    )
        except BaseException as error:
            if stream is not None:
                with anyio.CancelScope(shield=True):
                    await anyio.aclose_forcefully(stream)
            if isinstance(error, TimeoutError):
                raise patience.late() from error
            if isinstance(error, (*_FAULTS, ValueError)):
                raise _unreachable(error, where) from error
            raise
        return cls(stream, where, patience)

    async def run[Result](self, steps: Steps[Result], least_s: float = 0.0) -> Result:
        """Return what the steps return; errors are those of `Line.run`."""
        self.patience.begin("the answer", least_s)
        try:
            step = next(steps)
            while True:
                if step is None:
                    step = steps.send(await self.receive())
                else:
                    await self.send(step)
                    step = steps.send(b"")
        except StopIteration as end:
            result: Result = end.value
            return result

    def send_now(self, take: Callable[[], bytes | bytearray]) -> bool:
        """Send what ``take`` returns if that needs no wait; otherwise it is not called."""
        if self._plain is None or not self._plain.is_writable:
            return False
        self._plain.write(take())
        return True

    async def send(self, data: bytes | bytearray) -> None:
        """Send everything in time."""
        if not await self.write(data, self.patience.waits(len(data))):
            raise self.patience.late()
        self.patience.moved(len(data))

    async def write(self, data: bytes | bytearray, timeout_s: float) -> bool:
        """Return whether everything was sent in time, for a task beside the one that receives."""
        in_time = False
        try:
            if self._plain is not None:
                self._plain.write(data)
                in_time = await self._plain.drained(timeout_s)
            else:
                with anyio.move_on_after(timeout_s):
                    await self._stream.send(bytes(data))
                    in_time = True
        except _FAULTS as error:
            raise _unreachable(error, self._where) from error
        return in_time

    async def receive(self) -> bytes:
        """Return what comes next; empty at the end."""
        data = await self._receive(timeout_s := self.patience.waits())
        return await self._receive_overdue(timeout_s) if data is None else data

    async def receive_frames(self) -> bytes | None:
        """Return what comes next on a stream, or None when it is time to ping the relay."""
        quiet_s, timeout_s = self.patience.quiet_s() or math.inf, self.patience.waits()
        if (data := await self._receive(min(quiet_s, timeout_s))) is None:
            if timeout_s < quiet_s:
                return await self._receive_overdue(timeout_s)
            self.patience.pinged(quiet_s)
        return data

    async def _receive_overdue(self, timeout_s: float) -> bytes:
        """Wait as much longer as this loop was late, which is not the relay's fault."""
        late_s = min(self.patience.waiting_s - timeout_s, timeout_s)
        if late_s <= 0 or (data := await self._receive(late_s)) is None:
            raise self.patience.late()
        return data

    async def _receive(self, timeout_s: float) -> bytes | None:
        data = None
        try:
            if self._plain is None:
                with anyio.move_on_after(timeout_s):
                    data = await self._stream.receive(_RECEIVE_BYTES)
            elif await self._plain.readable(timeout_s):
                data = await self._plain.receive(_RECEIVE_BYTES)
        except anyio.EndOfStream:
            return b""
        except _FAULTS as error:
            raise _unreachable(error, self._where) from error
        if data is not None:
            self.patience.received(len(data))
        return data

    async def aclose(self) -> None:
        """The connection is closed; one that is `foreign` is left to its owner."""
        if self.foreign:
            return
        with anyio.CancelScope(shield=True):
            await anyio.aclose_forcefully(self._stream)


_FAULTS: Final = (
    OSError,
    anyio.BrokenResourceError,
    anyio.ClosedResourceError,
    anyio.EndOfStream,
)


def _unreachable(error: BaseException, where: str) -> ClientUnreachableError:
    unnamed = type(error).__name__ if isinstance(error, OSError) else "the connection was lost"
    words = getattr(error, "strerror", None) or str(error) or unnamed
    return ClientUnreachableError(f"the gateway cannot be reached: {words}"[:200], where=where)


async def _dialled_async(endpoint: Endpoint, patience: Patience) -> ByteStream:
    peer = endpoint.proxy or endpoint
    look_up = partial(addresses_of, peer.host, peer.port, patience.waits())
    found = look_up() if is_ip_address(peer.host) else await in_background(look_up)
    patience.moved(0)
    return await dial_async(found, patience.waits())


async def in_background[Result](call: Callable[..., Result], *values: Any) -> Result:
    """Return what a blocking call returns; a thread of its own does it, a daemon.

    Whoever is cancelled leaves the call to itself, and it does not hold the end of the program, as
    a worker thread of anyio would.
    """
    from anyio import from_thread, lowlevel  # noqa: PLC0415  blocking clients do without

    found: list[tuple[Result | None, BaseException | None]] = []
    ended = anyio.Event()
    token = lowlevel.current_token()

    def work() -> None:
        try:
            found.append((call(*values), None))
        except BaseException as error:  # noqa: BLE001 - raised where it is waited for
            found.append((None, error))
        with suppress(RuntimeError):  # the loop is over: nobody waits
            from_thread.run_sync(ended.set, token=token)

    try:
        run = partial(copy_context().run, work)
        threading.Thread(target=run, name="luxrelay-call", daemon=True).start()
    except RuntimeError:  # the interpreter is ending and starts no thread
        return call(*values)
    await ended.wait()
    result, fault = found[0]
    if fault is not None:
        raise fault
    return result  # type: ignore[return-value]  # it is there where no error is
