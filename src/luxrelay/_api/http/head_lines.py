"""Checks the lines of a request head as they arrive, before h11 parses them."""

from __future__ import annotations

import re
from typing import Final

import h11

HEADERS_MAX: Final = 100
"""Most headers of one request."""
# Two patterns, because one that begins with a literal is searched 80 times faster.
_ODD_LF: Final = re.compile(rb"\n(?:(?<!\r\n)|[ \t])")
_ODD_CR: Final = re.compile(rb"\r[^\n]")
_END: Final = b"\r\n\r\n"


class HeadLines:
    """One head, of which only the last bytes are kept."""

    def __init__(self) -> None:
        self.complete = False
        self._tail = b""
        self._count = 0

    def take(self, data: bytes) -> bytes:
        """Return the part of ``data`` that belongs to the head.

        Raises:
            h11.RemoteProtocolError: there are too many lines, or one does not end in CRLF or is
                folded (RFC 9112 §2.2, §5.2), so that a proxy in front may see other headers.

        """
        tail = self._tail
        text = tail + data
        end = text.find(_END)
        self.complete = end >= 0
        stop = end + len(_END) if self.complete else len(text)
        part = text[len(tail) : stop]
        self._count += part.count(b"\n")
        if self._count > HEADERS_MAX + 2:  # the request line and the empty one
            raise h11.RemoteProtocolError(f"more than {HEADERS_MAX} headers")
        # The first byte of a full tail was checked together with the one before it.
        span = len(tail) // len(_END), stop
        if _ODD_LF.search(text, *span) or _ODD_CR.search(text, *span):
            raise h11.RemoteProtocolError("header lines must end in CRLF and must not be folded")
        self._tail = text[-len(_END) :]
        return part
