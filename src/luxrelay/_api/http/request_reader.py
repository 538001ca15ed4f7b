"""Passes a client's bytes to h11 in slices, so that no read is slow to parse.

h11 parses a head or the trailers in one call, at some 5 µs a line, and applies its size limit only
while they are incomplete. One read of 64 KiB could therefore stop the event loop for 80 ms.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

import h11

from luxrelay._api.http.request_head import HEADERS_MAX

SLICE_BYTES: Final = 2048
"""Holds a usual head, and takes about as long to parse as a read takes."""
# Two patterns, because one that begins with a literal is searched 80 times faster.
_ODD_LF: Final = re.compile(rb"\n(?:(?<!\r\n)|[ \t])")
_ODD_CR: Final = re.compile(rb"\r[^\n]")
_END: Final = b"\r\n\r\n"
_NOTHING: Final = memoryview(b"")


class RequestReader:
    """The input side of one connection.

    Args:
        http: Its h11 state.
        charge: Charges for one slice; the first of each event is not charged.
    """

    def __init__(self, http: h11.Connection, charge: Callable[[], None]) -> None:
        self._http = http
        self._charge = charge
        self._waiting = _NOTHING
        self._body_bytes = 0
        """What may be passed on at once, because it has no lines."""
        self._tail: bytes | None = b""
        """The last bytes of the head; None once it is complete."""

    @property
    def buffered(self) -> bytes:
        """What has come and is not parsed."""
        return self._http.trailing_data[0] + self._waiting

    def begin(self) -> None:
        """Begin a request; raises as `next_event`."""
        self._tail, self._body_bytes = b"", 0
        self._check_head(self._http.trailing_data[0])

    def expect_body(self, size: int) -> None:
        """Note the request's ``Content-Length``."""
        self._body_bytes = size

    def take(self, data: bytes) -> None:
        """Add what was read after `h11.NEED_DATA`; nothing means the end of the stream."""
        self._waiting = memoryview(data)
        if not data:
            self._http.receive_data(data)

    def next_event(self) -> h11.Event | type[h11.NEED_DATA | h11.PAUSED]:
        """Return h11's next event.

        Raises:
            h11.RemoteProtocolError: the request is malformed, or has too many lines.

        """
        first = True
        while (event := self._http.next_event()) is h11.NEED_DATA and self._waiting:
            if self._http.trailing_data[0].count(b"\n") > HEADERS_MAX + 1:
                raise h11.RemoteProtocolError(f"more than {HEADERS_MAX} headers")
            if not first:
                self._charge()
            size, first = max(SLICE_BYTES, self._body_bytes), False
            part, self._waiting = bytes(self._waiting[:size]), self._waiting[size:]
            self._waiting = self._waiting or _NOTHING  # an empty view would keep the read in memory
            self._body_bytes -= len(part)
            self._check_head(part)
            self._http.receive_data(part)
        return event

    def _check_head(self, data: bytes) -> None:
        """Refuse a line that does not end in CRLF, or is folded (RFC 9112 §2.2, §5.2).

        h11 accepts both, and a proxy in front may see other headers there.
        """
        if self._tail is None:
            return
        text = self._tail + data
        end = text.find(_END)
        # The first byte of a full tail was checked together with the one before it.
        span = len(self._tail) // len(_END), len(text) if end < 0 else end + 2
        if _ODD_LF.search(text, *span) or _ODD_CR.search(text, *span):
            raise h11.RemoteProtocolError("header lines must end in CRLF and must not be folded")
        self._tail = text[-len(_END) :] if end < 0 else None
