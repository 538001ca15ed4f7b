"""`WebSocketFrames`: whole messages of an open WebSocket (RFC 6455), in and out.

A message in a single frame, which is all that relays and clients send, is framed here, because
wsproto takes a fifth of the time of verifying it. wsproto gets control frames and fragments.
"""

import json
import secrets
import struct
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from wsproto.connection import Connection, ConnectionState, ConnectionType
from wsproto.events import BytesMessage, CloseConnection, Event, Ping, Pong, TextMessage
from wsproto.utilities import LocalProtocolError, RemoteProtocolError

from luxrelay.errors import ClientRemoteError, ClientUnreachableError

MESSAGE_BYTES_MAX: Final = 8 * 1024 * 1024
"""Largest message that is taken from a relay: the start of every lane of a pattern must fit."""
_TEXT: Final = 0x81
_BINARY: Final = 0x82
_MASKED: Final = 0x80
_SHORT_BYTES: Final = 2048
"""Up to this size, masking a payload as one integer is the faster way."""
_IDENTITY: Final = int.from_bytes(bytes(range(256)))
encode_json: Final = json.JSONEncoder(separators=(",", ":")).encode


def _frame(first_byte: int, parts: Sequence[bytes]) -> bytes | bytearray:
    """Return a message as one masked frame (RFC 6455 §5.2, §5.3).

    wsproto copies a payload four times and has no way to take it in parts.
    """
    size, mask = sum(map(len, parts)), secrets.token_bytes(4)
    if size < 126:
        head = struct.pack(">BB4s", first_byte, _MASKED | size, mask)
    elif size < 1 << 16:
        head = struct.pack(">BBH4s", first_byte, _MASKED | 126, size, mask)
    else:
        head = struct.pack(">BBQ4s", first_byte, _MASKED | 127, size, mask)
    if size <= _SHORT_BYTES:
        key = int.from_bytes((mask * (size // 4 + 1))[:size])
        return head + (int.from_bytes(b"".join(parts)) ^ key).to_bytes(size)
    frame = bytearray().join((head, *parts))
    for start, byte in enumerate(mask, len(head)):
        table = (_IDENTITY ^ int.from_bytes(bytes([byte]) * 256)).to_bytes(256)
        frame[start::4] = frame[start::4].translate(table)
    return frame


class WebSocketFrames:
    """The client's end; ``received`` came behind the handshake, and errors name ``where``."""

    def __init__(self, received: bytes, where: str) -> None:
        self._where = where
        self._frames = Connection(ConnectionType.CLIENT)
        self._in = bytearray(received)
        self._out: list[bytes | bytearray] = []
        self._parts: list[bytes] = []
        self._size = 0
        self.pong = b""
        """The payload of the last pong that had one."""

    def data(self) -> bytes | bytearray:
        """Return what is to be sent, once."""
        frames, self._out = self._out, []
        return frames[0] if len(frames) == 1 else b"".join(frames)

    @property
    def has_data(self) -> bool:
        """Whether `data` has anything."""
        return bool(self._out)

    def send_json(self, value: Mapping[str, Any]) -> None:
        """Queue a text message."""
        self._send_message(_TEXT, [encode_json(value).encode()])

    def send_text(self, text: bytes) -> None:
        """Queue a text message that is encoded already."""
        self._send_message(_TEXT, [text])

    def send_bytes(self, parts: Sequence[bytes]) -> None:
        """Queue a binary message."""
        self._send_message(_BINARY, parts)

    def ping(self, payload: bytes) -> None:
        """Queue a ping."""
        self._send(Ping(payload))

    def close(self) -> None:
        """Queue the closing frame."""
        self._send(CloseConnection(code=1000))

    def _send(self, event: Event) -> None:
        if self._frames.state is ConnectionState.OPEN:  # else the reader reports the end
            self._out.append(self._frames.send(event))

    def _send_message(self, first_byte: int, parts: Sequence[bytes]) -> None:
        if self._frames.state is ConnectionState.OPEN:
            self._out.append(_frame(first_byte, parts))

    def receive(self, data: bytes | None) -> None:
        """Take received bytes; None stands for a silence, after which the relay is pinged."""
        if data is None:
            self._send(Ping())
        elif not data:
            raise ClientUnreachableError("the stream ended", where=self._where)
        else:
            self._in += data

    def messages(self) -> Iterator[str | bytes | None]:
        """Yield the whole messages that have come, and None for a ping or a pong.

        Raises:
            ClientUnreachableError: the relay has closed the connection after those.
            ClientRemoteError: the frames are invalid, or a message is too large.
        """
        received = self._in
        while len(received) >= 2:
            kind, size, start = received[0], received[1] & ~_MASKED, 2
            if size >= 126:
                start = 4 if size == 126 else 10
                size = int.from_bytes(received[2:start]) if len(received) >= start else 0
            masked = received[1] & _MASKED
            self._check_size(size)
            if len(received) < (end := start + size + (4 if masked else 0)):
                return
            if masked or self._parts or kind not in {_BINARY, _TEXT}:
                self._frames.receive_data(bytes(received[:end]))
                del received[:end]
                yield from self._events()
                continue
            payload = received[start:end]
            del received[:end]
            yield bytes(payload) if kind == _BINARY else self._text(payload)

    def _text(self, payload: bytearray) -> str:
        try:
            return payload.decode()
        except UnicodeDecodeError as error:
            raise ClientRemoteError("a text message is not UTF-8", where=self._where) from error

    def _check_size(self, size: int) -> None:
        if size > MESSAGE_BYTES_MAX:
            raise ClientRemoteError(
                f"a message exceeds {MESSAGE_BYTES_MAX} bytes", where=self._where
            )

    def _events(self) -> Iterator[str | bytes | None]:
        try:
            for event in self._frames.events():
                if isinstance(event, TextMessage | BytesMessage):
                    if (whole := self._collect(event)) is not None:
                        yield whole
                elif isinstance(event, Ping):
                    self._send(event.response())
                    yield None
                elif isinstance(event, Pong):
                    self.pong = bytes(event.payload) or self.pong
                    yield None
                elif isinstance(event, CloseConnection):
                    raise ClientUnreachableError(
                        f"the relay closed the stream ({event.code}): "
                        f"{event.reason or 'no reason'}",
                        where=self._where,
                    )
        except (RemoteProtocolError, LocalProtocolError) as error:
            raise ClientRemoteError(
                f"invalid WebSocket frames: {error}"[:200], where=self._where
            ) from error

    def _collect(self, event: TextMessage | BytesMessage) -> str | bytes | None:
        part = event.data.encode() if isinstance(event.data, str) else bytes(event.data)
        self._size += len(part)
        self._check_size(self._size)
        self._parts.append(part)
        if not event.message_finished:
            return None
        whole, self._parts, self._size = b"".join(self._parts), [], 0
        return whole if isinstance(event, BytesMessage) else whole.decode()
