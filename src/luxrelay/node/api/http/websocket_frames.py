"""The frames of a WebSocket's server (RFC 6455 §5), without extensions and without I/O.

wsproto, against which the tests compare this, copies a payload five times and unmasks it in Python.
"""

import struct
from typing import Final, NamedTuple

import numpy as np

TEXT: Final = 1
BINARY: Final = 2
CLOSE: Final = 8
PING: Final = 9
PONG: Final = 10

PROTOCOL_ERROR: Final = 1002
NO_STATUS: Final = 1005
INVALID_TEXT: Final = 1007

_CONTINUATION: Final = 0
_FINAL: Final = 0x80
_RESERVED: Final = 0x70
_MASKED: Final = 0x80
_CONTROL_BYTES_MAX: Final = 125
_CLOSE_CODES: Final = (range(1000, 1004), range(1007, 1015), range(3000, 5000))
_SHORT_BYTES: Final = 1024
"""Up to this size, unmasking a payload as one integer is faster than with NumPy."""


class InvalidFrameError(Exception):
    """The client has broken the protocol or a limit; the socket is to be closed with ``code``."""

    def __init__(self, reason: str, code: int = PROTOCOL_ERROR) -> None:
        super().__init__(reason)
        self.code = code


class Piece(NamedTuple):
    """A control frame, or what has arrived of one frame of a message."""

    opcode: int
    """The frame's opcode; for a continuation, that of its message."""
    data: bytes
    last: bool
    """Whether it ends its message."""


class PayloadExtent(NamedTuple):
    """Where the payload of a frame is."""

    opcode: int
    start: int
    end: int


class WebSocketFrameReader:
    """Splits and unmasks a client's frames; ``received`` arrived after the handshake."""

    def __init__(self, received: bytes = b"") -> None:
        self._buffer, self._at = received, 0
        self._opcode = 0
        """The opcode of the message in progress; 0 between messages."""
        self._mask, self._final = b"", False
        self.missing_bytes = 0
        """The bytes of the current frame's payload that have not arrived."""

    @property
    def unread_bytes(self) -> int:
        """What was fed and not returned yet."""
        return len(self._buffer) - self._at

    def feed(self, data: bytes) -> None:
        """Add received bytes."""
        self._buffer, self._at = self._buffer[self._at :] + data, 0

    def next(self) -> Piece | None:
        """Return the next piece, or None if that takes more bytes.

        Raises:
            InvalidFrameError: nothing further can be read.

        """
        if not self.missing_bytes:
            return self._begin_frame()
        return self._payload() if self._at < len(self._buffer) else None

    def _begin_frame(self) -> Piece | None:
        buffer, at = self._buffer, self._at
        if len(buffer) - at < 2:
            return None
        first, second = buffer[at], buffer[at + 1]
        opcode, size, final = first & 0x0F, second & 0x7F, first >= _FINAL
        if first & _RESERVED or second < _MASKED:
            raise InvalidFrameError("a reserved bit is set, or the frame is not masked")
        if opcode >= CLOSE:
            if opcode > PONG or size > _CONTROL_BYTES_MAX or not final:
                raise InvalidFrameError("an unknown, long or fragmented control frame")
        elif opcode > BINARY or (opcode == _CONTINUATION) != bool(self._opcode):
            raise InvalidFrameError("an unknown opcode, or a fragment out of order")
        start = at + (6 if size < 126 else 8 if size == 126 else 14)
        if start + (size if opcode >= CLOSE else 0) > len(buffer):
            return None
        mask = buffer[start - 4 : start]
        if opcode >= CLOSE:
            self._at = start + size
            return Piece(opcode, _unmasked(buffer, start, size, mask), last=True)
        if size >= 126:
            least, size = (
                126 if size == 126 else 1 << 16,
                int.from_bytes(buffer[at + 2 : start - 4]),
            )
            if not least <= size < 1 << 63:
                raise InvalidFrameError("a length is not in its shortest form")
        self._at, self._mask, self._final, self.missing_bytes = start, mask, final, size
        self._opcode = self._opcode or opcode
        return self._payload()

    def _payload(self) -> Piece:
        size, mask, opcode = min(self.missing_bytes, self.unread_bytes), self._mask, self._opcode
        data = _unmasked(self._buffer, self._at, size, mask)
        self._at += size
        self.missing_bytes -= size
        self._mask = mask[size % 4 :] + mask[: size % 4]
        if last := self._final and not self.missing_bytes:
            self._opcode = 0
        if self._at == len(self._buffer):  # an idle socket keeps no large read alive
            self._buffer, self._at = b"", 0
        return Piece(opcode, data, last)


def _unmasked(buffer: bytes, start: int, size: int, mask: bytes) -> bytes:
    key = mask * (size // 4 + 1)
    if size <= _SHORT_BYTES:
        masked = int.from_bytes(buffer[start : start + size])
        return (masked ^ int.from_bytes(key[:size])).to_bytes(size)
    payload = np.frombuffer(buffer, np.uint8, size, start)
    return (payload ^ np.frombuffer(key, np.uint8, size)).tobytes()


def decode_text(data: bytes) -> str:
    """Return the text of a message; raises `InvalidFrameError` unless it is UTF-8."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        raise InvalidFrameError("text is not UTF-8", INVALID_TEXT) from None


def decode_close(payload: bytes) -> tuple[int, str]:
    """Return the code and the reason of a close frame; raises `InvalidFrameError`."""
    if not payload:
        return NO_STATUS, ""
    code = int.from_bytes(payload[:2])
    if not any(code in each for each in _CLOSE_CODES):
        raise InvalidFrameError("an invalid close code")
    return code, decode_text(payload[2:])


def frame(opcode: int, payload: bytes) -> bytes:
    """Return a whole frame; a server masks nothing, so it fits every socket."""
    if (size := len(payload)) < 126:
        return bytes((_FINAL | opcode, size)) + payload
    if size < 1 << 16:
        return struct.pack(">BBH", _FINAL | opcode, 126, size) + payload
    return struct.pack(">BBQ", _FINAL | opcode, 127, size) + payload


def frame_at(frames: memoryview, at: int) -> PayloadExtent:
    """Find the payload of what `frame` has made."""
    size, start = frames[at + 1], at + 2
    if size >= 126:
        start += 2 if size == 126 else 8
        size = int.from_bytes(frames[at + 2 : start])
    return PayloadExtent(frames[at] & 0x0F, start, start + size)


def close_frame(code: int, reason: str) -> bytes:
    """Return a close frame with as much of the reason as fits."""
    if code == NO_STATUS:
        return frame(CLOSE, b"")
    text = reason.encode(errors="replace")[: _CONTROL_BYTES_MAX - 2].decode(errors="ignore")
    return frame(CLOSE, code.to_bytes(2) + text.encode())
