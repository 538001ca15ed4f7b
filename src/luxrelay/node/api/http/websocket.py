"""One WebSocket after its handshake: whole messages in, batches of messages out, all bounded.

No extension is offered, so nothing is inflated. A message is collected
up to ``body_bytes_max`` (``asking_bytes_max`` where its sender may not publish), within
``request_ms``, and counted among all that are held; a peer that takes nothing for ``stall_ms``, or
answers no ping for two ``ping_ms``, is let go. With a token, progress extends all three.

Source: RFC 6455; ADR 0004.
"""

from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Final, Protocol

import trio

from luxrelay.base.limits.cost import Price
from luxrelay.bus.model.pacing import MIN_BYTES_PER_S
from luxrelay.errors import GatewayError
from luxrelay.node.api.http.bodies import Bodies
from luxrelay.node.api.http.deadlines import UploadDeadline, write_timeout_s
from luxrelay.node.api.http.exchange import Stream
from luxrelay.node.api.http.websocket_frames import (
    BINARY,
    CLOSE,
    PING,
    PONG,
    TEXT,
    InvalidFrameError,
    Piece,
    WebSocketFrameReader,
    close_frame,
    decode_close,
    decode_text,
    frame,
)
from luxrelay.node.core.access.auth import Caller, Scope
from luxrelay.node.core.config import GatewayConfig
from luxrelay.node.core.limits.cpu_account import CpuAccount

RECEIVE_BYTES: Final = 64 * 1024
"""Bytes sent at once."""
PARSED_BYTES: Final = 8 * 1024
"""Bytes received and parsed at once: the loop does nothing else meanwhile."""
PAYLOAD_BYTES: Final = 256 * 1024
"""Bytes received and parsed at once inside one frame's payload, where no further frames can
hide."""
FRAME_BYTES_MIN: Final = 6
"""Bytes of the smallest frame from a client: two and a mask."""
FRAGMENTS_MAX: Final = 4096
"""Pieces in which one message may come."""
FRAGMENT_BYTES: Final = 1024
"""A message may have one more fragment for every this many bytes."""
PROGRESS_S: Final = 0.5
"""Seconds between two calls of ``on_progress``."""
BUFFERED_BYTES_MAX: Final = 8 * 1024 * 1024
"""The most that is taken to be in kernels and proxies ahead of a ping."""
GOODBYE_S: Final = 1.0
"""Seconds for a last close frame."""

NORMAL: Final = 1000
GOING_AWAY: Final = 1001
INTERNAL: Final = 1011
"""The close code of an unexpected failure; the node's log has the details."""
TOO_LARGE: Final = 1009
CROWDED: Final = 1013
"""A socket without token gave its place to a newcomer, or all messages together are too much."""
REFUSED: Final = 4400
"""The subscription cannot be; the problem was sent before."""
REVOKED: Final = 4401
"""The token that opened it is revoked or has expired."""
SLOW: Final = 4408
"""The subscriber took nothing for too long."""


class SocketOverError(Exception):
    """The WebSocket is closed; ``code`` says how."""

    def __init__(self, code: int) -> None:
        """Keep the close code."""
        super().__init__(code)
        self.code = code


_WHOLE_BYTES: Final = 4096
"""A socket nearly always takes so short a write whole or not at all."""
_OFFSET_BYTES: Final = 8
"""A ping says how many bytes were sent before it, and its pong repeats that."""


def framed(message: str | bytes) -> bytes:
    """Return a whole message as a frame, which fits every socket."""
    return frame(TEXT, message.encode()) if isinstance(message, str) else frame(BINARY, message)


async def _give_up() -> None:
    raise SocketOverError(SLOW)


class FrameSocket(Protocol):
    """Where a sink writes: a `WebSocket`, or one stream of a multiplexed one."""

    @property
    def idle(self) -> bool:
        """Whether `offer` may be called."""

    def offer(self, frames: bytes) -> bool:
        """Write whole frames without waiting; False when a rest is left for `flush`."""

    async def flush(self) -> None:
        """Send what an `offer` has left."""

    async def send(self, messages: Iterable[str | bytes]) -> None:
        """Send messages."""

    async def send_framed(self, frames: Iterable[bytes], *, last: bool = False) -> None:
        """Send what `framed` has made."""


class WebSocket:
    """A server's side of one WebSocket; one task receives, any task sends."""

    def __init__(
        self,
        stream: Stream,
        received: bytes,
        config: GatewayConfig,
        caller: Caller,
        *,
        account: CpuAccount,
        bodies: Bodies,
    ) -> None:
        """Take over a caller's stream after the 101; ``received`` came behind the request.

        Incoming frames are charged to ``account`` before they are parsed, and counted in ``bodies``
        until the next `receive` or `release`.
        """
        self._account = account
        self._bodies = bodies
        self._held = 0
        """Bytes counted there."""
        self._stream = stream
        self._send_now: Callable[[bytes | memoryview], int] | None = getattr(
            stream, "send_now", None
        )
        """The non-blocking send of a plain socket; None with TLS."""
        self._config = config
        self.renew(caller)
        self._reader = WebSocketFrameReader(received)
        self._parts: list[bytes] = []
        """The fragments of the message that is being received."""
        self._prepaid = 1
        """Frames that may be parsed without a charge; the price of a read covers its first."""
        self._open = True
        """No close frame was sent."""
        self._sending = trio.Lock()
        self._unsent: bytes | memoryview = b""
        """The rest of an `offer` that the socket did not accept; it is sent first."""
        self._answered = trio.current_time()
        self._pinging = False
        """A ping waits for its turn to be sent."""
        self._sent_bytes = self._confirmed_bytes = self._pinged_bytes = 0
        """Bytes sent in all, before the last answered ping, and before the first unanswered one."""
        self.on_ping: Callable[[bytes], Awaitable[None]] | None = None
        """Sends the pong, if that has to wait in another queue."""
        self.on_pong: Callable[[bytes], None] | None = None
        """Gets the answers to pings that others have sent."""
        self.on_progress: Callable[[int], None] | None = None
        """Gets the size so far of a message that a caller with a token sends slowly."""

    def renew(self, caller: Caller) -> None:
        """Apply the limits of a caller's token to the messages that come from now on."""
        self._caller, self._bytes_max = caller, self._config.body_bytes_max
        if Scope.PUBLISH not in caller.scopes:
            self._bytes_max = min(self._bytes_max, self._config.asking_bytes_max)

    def keep(self) -> Callable[[], None]:
        """Count the last message until the returned function is called, once."""
        held, self._held, caller = self._held, 0, self._caller
        return partial(self._bodies.let_go, held, known=bool(caller.name), user=caller.user)

    def release(self) -> None:
        """Count the last message no longer."""
        if self._held:
            self.keep()()

    async def receive(self) -> str | bytes:
        """Return the next whole message; from its first byte it has an `UploadDeadline`.

        Raises:
            SocketOverError: the peer closed, broke the protocol, or sent too much or too slowly.

        """
        self.release()
        try:
            piece = await self._next_part()
            if not piece.last:
                await self._receive_rest()
            message, self._parts = b"".join(self._parts), []
            return decode_text(message) if piece.opcode == TEXT else message
        except InvalidFrameError as error:
            await self.close(error.code, str(error))
            raise SocketOverError(error.code) from error

    async def _receive_rest(self) -> None:
        known, told_at = bool(self._caller.name), trio.current_time()
        deadline = UploadDeadline(self._config, known=known)
        with trio.move_on_at(deadline.due) as scope:
            while not (piece := await self._next_part()).last:
                deadline.moved(len(piece.data))
                scope.deadline = deadline.due
                if known and self.on_progress and trio.current_time() - told_at >= PROGRESS_S:
                    told_at = trio.current_time()
                    self.on_progress(self._held)
            return
        await self.close(SLOW, f"a message came too slowly for {self._config.request_ms} ms")
        raise SocketOverError(SLOW)

    async def _next_part(self) -> Piece:
        """Add the next piece to the message, and answer the control frames before it."""
        while (piece := await self._next_piece()).opcode >= CLOSE:
            await self._answer(piece)
        # A frame without content costs its sender two bytes and us a list entry.
        if len(self._parts) >= FRAGMENTS_MAX + self._held // FRAGMENT_BYTES:
            raise InvalidFrameError(f"a message of over {FRAGMENTS_MAX} fragments", TOO_LARGE)
        if self._held + len(piece.data) > self._bytes_max:
            raise InvalidFrameError(f"a message above {self._bytes_max} bytes", TOO_LARGE)
        self._hold(len(piece.data))
        self._parts.append(piece.data)
        return piece

    def _hold(self, size: int) -> None:
        try:
            self._bodies.hold(size, known=bool(self._caller.name), user=self._caller.user)
        except GatewayError as error:
            raise InvalidFrameError(
                f"{error.code}: {error.what}; send it later", CROWDED
            ) from error
        self._held += size

    async def _next_piece(self) -> Piece:
        """Read and parse a little; a caller over its CPU budget waits before it is parsed."""
        reader = self._reader
        while True:
            if (unread_bytes := reader.unread_bytes) and not self._prepaid:
                self._prepaid = 1 + unread_bytes // FRAME_BYTES_MIN
                await self._account.charge(self._prepaid * Price.FRAME)
            if unread_bytes and (piece := reader.next()) is not None:
                self._prepaid -= 1
                self._answered = trio.current_time()
                return piece
            if self._prepaid > 1:
                self._account.settle((1 - self._prepaid) * Price.FRAME)
            self._prepaid = 1
            size = max(PARSED_BYTES, min(reader.missing_bytes, PAYLOAD_BYTES))
            if not (data := await self._stream.receive_some(size)):
                raise SocketOverError(1006)
            reader.feed(bytes(data))

    async def _answer(self, control: Piece) -> None:
        if control.opcode == PING:
            self._account.settle(Price.PONG)
            if self.on_ping is not None:
                await self.on_ping(control.data)
            elif self._open:
                await self._send(frame(PONG, control.data))
        elif control.opcode == PONG and len(control.data) == _OFFSET_BYTES:
            self.confirm(self._sent_bytes - int.from_bytes(control.data))
        elif control.opcode == PONG and self.on_pong is not None:
            self.on_pong(control.data)
        elif control.opcode == CLOSE:
            code, reason = decode_close(control.data)
            await self.close(code, reason)
            raise SocketOverError(code)

    async def send(self, messages: Iterable[str | bytes]) -> None:
        """Send messages, in one write.

        Raises:
            SocketOverError: the peer takes nothing, or the socket is closed.

        """
        await self.send_framed(map(framed, messages))

    async def send_framed(
        self, frames: Iterable[bytes | memoryview], *, last: bool = False
    ) -> None:
        """Send what `framed` has made, in one write; errors are those of `send`.

        Args:
            frames: Whole frames.
            last: The caller waits for something next, so the write need not give the loop a turn.

        """
        if not self._open:
            raise SocketOverError(NORMAL)
        pieces = list(frames)
        data = pieces[0] if len(pieces) == 1 else b"".join(pieces)  # which copies a lone view
        if last and self.idle:
            self.offer(data)
            await self.flush()
        else:
            await self._send(data)

    @property
    def idle(self) -> bool:
        """Whether `offer` may be called: the socket is open, with nothing under way."""
        busy = self._unsent or self._sending.locked()
        return not busy and self._open

    def offer(self, frames: bytes | memoryview) -> bool:
        """Write whole frames without waiting; False when a rest is left for `flush`."""
        self._sent_bytes += len(frames)
        sent = 0 if self._send_now is None else self._send_now(frames)
        if sent < len(frames):
            self._unsent = memoryview(frames)[sent:]  # no copy: many sockets may share the frames
        return sent == len(frames)

    async def flush(self) -> None:
        """Send what an `offer` has left; errors are those of `send`."""
        if self._unsent:
            await self._send(b"")

    async def _send(self, data: bytes | memoryview) -> None:
        self._sent_bytes += len(data)
        stall_s = write_timeout_s(self._config, known=bool(self._caller.name))
        try:
            if self._sending.locked():
                await self._sending.acquire()
            else:  # without a turn of the loop: the write has one
                self._sending.acquire_nowait()
            rest, self._unsent = self._unsent, b""
            view = memoryview(b"".join((rest, data)) if rest and data else rest or data)
            try:
                for start in range(0, len(view), RECEIVE_BYTES):
                    with trio.move_on_after(stall_s) as scope:
                        await self._stream.send_all(view[start : start + RECEIVE_BYTES])
                    if scope.cancelled_caught:
                        raise SocketOverError(SLOW)
            except trio.Cancelled:
                # A long write has left half a frame, and a close frame would become part of it.
                self._open = self._open and len(view) <= _WHOLE_BYTES
                raise
            finally:
                self._sending.release()
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise SocketOverError(1006) from error

    def confirm(self, behind_bytes: int) -> None:
        """Record that the peer has received all but the last ``behind_bytes``."""
        self._confirmed_bytes = self._pinged_bytes = self._sent_bytes - max(behind_bytes, 0)

    def ping(self, nursery: trio.Nursery) -> None:
        """Ping; `SocketOverError` is raised in ``nursery`` if nothing came for two ``ping_ms``."""
        if self._pinged_bytes == self._confirmed_bytes:
            self._pinged_bytes = self._sent_bytes
        allowed_s = 2 * self._config.ping_ms / 1000
        if self._caller.name:  # the ping arrives only after what was sent before it
            ahead = min(self._pinged_bytes - self._confirmed_bytes, BUFFERED_BYTES_MAX)
            allowed_s += ahead / MIN_BYTES_PER_S
        if trio.current_time() - self._answered > allowed_s:
            nursery.start_soon(_give_up)
        elif self.idle:
            if not self.offer(self._ping_frame()):
                nursery.start_soon(self.flush)
        elif not self._pinging:
            self._pinging = True
            nursery.start_soon(self._ping_in_turn)

    def _ping_frame(self) -> bytes:
        return frame(PING, self._sent_bytes.to_bytes(_OFFSET_BYTES))

    async def _ping_in_turn(self) -> None:
        await self.send_framed([self._ping_frame()])
        self._pinging = False

    async def close(self, code: int, reason: str) -> None:
        """Send a close frame if that is still possible, also while being cancelled."""
        if not self._open:
            return
        idle, self._open = self.idle, False
        last = close_frame(code, reason[:100])
        if idle and self.offer(last):  # a relay that stops closes thousands
            return
        with trio.move_on_after(GOODBYE_S) as scope, suppress(SocketOverError):
            scope.shield = True
            await self._send(b"" if idle else last)
