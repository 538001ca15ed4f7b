"""Passes a peer's bytes to h11 in checked pieces, so that none is slow to parse.

h11 parses a head or the trailers in one call, at some 5 µs a line, and applies its size limit only
while they are incomplete. On a line that it rejects, its patterns take quadratic time in the number
of blanks: two seconds for 16 KiB. So this reader follows the framing just far enough to tell lines
from payload, and checks the lines first. h11 still decides where a message ends.
"""

import re
import sys
from collections.abc import Callable
from typing import Final

import h11
from h11 import InformationalResponse, Request, Response

HEADERS_MAX: Final = 100
"""Most headers of one message, and most trailers."""
SLICE_BYTES: Final = 2048
"""Holds a usual head, and takes about as long to parse as a read takes."""
CHUNK_LINE_BYTES_MAX: Final = 512
"""A chunk's size with its extensions."""
# Separate patterns, because one that begins with a literal is searched 80 times faster.
_ODD_LF: Final = re.compile(rb"\n(?:(?<!\r\n)|[ \t])")
_ODD_CR: Final = re.compile(rb"\r[^\n]")
_CONTROL: Final = re.compile(rb"[\0\v\f]")
_CHUNK_LINE: Final = re.compile(rb"([0-9A-Fa-f]{1,20})[^\n]*\r\n")
_CRLF: Final = b"\r\n"
_END: Final = re.compile(rb"\n\r?\n")
"""The end of a head or of trailers, as h11 finds it."""
_TAIL_BYTES: Final = 4


class HttpReader:
    """The input side of one connection, of a server or of a client.

    Args:
        http: Its h11 state.
        charge: Charges for one slice of a long head or of long trailers.
    """

    def __init__(self, http: h11.Connection, charge: Callable[[], None] = lambda: None) -> None:
        self._http = http
        self._charge = charge
        self._data, self._at = b"", 0
        """The last read, and how much of it h11 has."""
        self._tail: bytes | None = b""
        """The last bytes of an incomplete head or trailer section; None elsewhere."""
        self._lines = 0
        self._payload_bytes = 0
        """What is left of the body or the chunk."""
        self._chunk_line = b""

    @property
    def buffered(self) -> bytes:
        """The bytes that have been received but not parsed."""
        return self._http.trailing_data[0] + self._data[self._at :]

    def begin(self) -> None:
        """Begin a request, or the response to one."""
        self._tail, self._lines = b"", 0

    def take(self, data: bytes) -> None:
        """Add what was read after `h11.NEED_DATA`; nothing means the end of the stream."""
        self._data, self._at = data, 0
        if not data:
            self._http.receive_data(data)

    def next_event(self) -> h11.Event | type[h11.NEED_DATA | h11.PAUSED]:
        """Return h11's next event.

        Raises:
            h11.RemoteProtocolError: the message is malformed, or has too many lines.

        """
        while (event := self._http.next_event()) is h11.NEED_DATA and self._data:
            if self._tail is not None:
                piece = self._fields(self._tail)
            elif self._payload_bytes:
                piece = self._peek(self._payload_bytes)
                self._payload_bytes -= len(piece)
            else:
                piece = self._chunk_size()
            self._at += len(piece)
            if self._at == len(self._data):
                self._data, self._at = b"", 0
            self._http.receive_data(piece)
        if isinstance(event, Request):
            self._expect_body(dict(event.headers), 0)
        elif isinstance(event, Response):
            # Without a length, it lasts as long as its connection (RFC 9112 §6.3).
            self._expect_body(dict(event.headers), sys.maxsize)
        elif isinstance(event, InformationalResponse):
            self._tail = b""  # another head follows; the lines add up, or there might be no end
        return event

    def _expect_body(self, headers: dict[bytes, bytes], unstated: int) -> None:
        chunked = b"transfer-encoding" in headers
        self._payload_bytes = 0 if chunked else int(headers.get(b"content-length", unstated))

    def _peek(self, size: int) -> bytes:
        return self._data[self._at : self._at + size]

    def _fields(self, tail: bytes) -> bytes:
        """Return the next slice of a head or of trailers."""
        text = tail + self._peek(SLICE_BYTES)
        if end := _END.search(text):
            text = text[: end.end()]
        piece = text[len(tail) :]
        # h11 accepts a bare LF and a folded line, and a proxy in front may see other headers there
        # (RFC 9112 §2.2, §5.2). A client passes nothing on, so it takes them. The first byte of a
        # full tail was checked with the one before it.
        start, strict = len(tail) // _TAIL_BYTES, self._http.our_role is h11.SERVER
        if (strict and _ODD_LF.search(text, start)) or _ODD_CR.search(text, start):
            raise h11.RemoteProtocolError("header lines must end in CRLF and must not be folded")
        if _CONTROL.search(piece):
            raise h11.RemoteProtocolError("a header line contains a control character")
        self._lines += piece.count(b"\n")
        if self._lines > HEADERS_MAX + 2:  # with the line before them, and the empty one
            raise h11.RemoteProtocolError(f"more than {HEADERS_MAX} headers")
        if len(piece) == SLICE_BYTES:
            self._charge()
        self._tail = None if end else text[-_TAIL_BYTES:]
        return piece

    def _chunk_size(self) -> bytes:
        """Return what has come of the line that begins a chunk."""
        piece, end, _ = self._peek(CHUNK_LINE_BYTES_MAX + 1).partition(b"\n")
        line = self._chunk_line + piece + end
        if len(line) > CHUNK_LINE_BYTES_MAX:
            raise h11.RemoteProtocolError(
                f"a chunk's first line is above {CHUNK_LINE_BYTES_MAX} bytes"
            )
        self._chunk_line = b"" if end else line
        if end:
            if not (found := _CHUNK_LINE.fullmatch(line)):
                raise h11.RemoteProtocolError("a chunk must begin with its size and CRLF")
            if size := int(found[1], 16):
                self._payload_bytes = size + len(_CRLF)
            else:
                self._tail, self._lines = _CRLF, 1
        return piece + end
