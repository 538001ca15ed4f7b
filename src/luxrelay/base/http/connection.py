"""The server's side of an HTTP connection, on h11: reads and writes, each within a deadline.

The gateway adds keep-alive, tokens, bodies and WebSockets (`luxrelay.node.api.http.connection`).
`Http10Connection` serves one request, for the monitoring pages.
"""

import re
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass, field
from email.utils import formatdate
from functools import lru_cache
from http import HTTPStatus
from typing import Final

import h11
import trio

from luxrelay.base.parsing.http import HttpReader

CHUNK_BYTES: Final = 64 * 1024
"""Bytes sent and received at once."""
HEADS_KEPT: Final = 64
"""Heads of responses that are kept as h11 has checked them: receipts have the same few."""
WITHOUT_BODY: Final = frozenset({204, 304})
"""Statuses whose responses have no body."""
_HEAD_END: Final = re.compile(rb"\n\r?\n")


@dataclass(slots=True, kw_only=True)
class BufferedResponse:
    """A response whose body is whole in memory."""

    status: int = 200
    content_type: str = "application/json"
    body: bytes = b""
    headers: list[tuple[str, str]] = field(default_factory=list)

    def status_line(self, version: str) -> str:
        """Return its first line, such as ``HTTP/1.0 200 OK``."""
        return f"HTTP/{version} {self.status:d} {HTTPStatus(self.status).phrase}"


class HttpConnection(ABC):
    """What the connections of all ports have in common.

    Args:
        stream: The client's socket, or TLS on it.
        head_bytes_max: The largest head of a request.
        charge: Charges for parsing one slice of a long head.

    """

    def __init__(
        self, stream: trio.abc.Stream, head_bytes_max: int, charge: Callable[[], None]
    ) -> None:
        self._stream = stream
        self._http = h11.Connection(h11.SERVER, max_incomplete_event_size=head_bytes_max)
        self._reader = HttpReader(self._http, charge)

    async def _event(self, due: float) -> h11.Event:
        """Return the next event; `trio.TooSlowError` when it has not come by ``due``."""
        while (event := self._reader.next_event()) is h11.NEED_DATA:
            with trio.fail_at(due):  # only here: most requests come whole
                self._reader.take(await self._stream.receive_some(CHUNK_BYTES))
        return event  # type: ignore[return-value]  # never NEED_DATA

    def _response_head(self, response: BufferedResponse, *, close: bool) -> bytes:
        headers = [*server_headers(int(time.time())), *response.headers]
        # A cache would take the length in a 304 for that of the stored body (RFC 9110 §8.6).
        if response.status not in WITHOUT_BODY:
            length = str(len(response.body))
            headers[:0] = [("Content-Type", response.content_type), ("Content-Length", length)]
        if close:
            headers.append(("Connection", "close"))
        return self._http.send(_checked_head(response.status, tuple(headers))) or b""

    async def _write_in_chunks(self, head: bytes, body: bytes) -> None:
        """Send a response so that the client has a new deadline for each `CHUNK_BYTES`."""
        for start in range(0, len(body) or 1, CHUNK_BYTES):
            chunk = self._http.send(h11.Data(data=body[start : start + CHUNK_BYTES])) or b""
            await self._write(chunk if start else head + chunk)

    @abstractmethod
    async def _write(self, data: bytes | None) -> None:
        """Send bytes within the port's deadline."""


class Http10Connection(HttpConnection):
    """Serves one request as HTTP/1.0, whatever version the client names.

    Health checks are often a line of shell, so a request may lack ``Host``, its version or the
    empty line, and its lines may end in LF alone. That is safe here, because no second request
    is read from the connection.

    Args:
        stream: The client's socket.
        timeout_s: Seconds for the whole request, and for each `CHUNK_BYTES` of the response.

    """

    def __init__(self, stream: trio.abc.Stream, timeout_s: float) -> None:
        super().__init__(stream, CHUNK_BYTES, charge=lambda: None)
        self._timeout_s = timeout_s

    async def read_request(self) -> h11.Request | None:
        """Return the head of the request; None if the client has left without one.

        Raises:
            h11.RemoteProtocolError: it is malformed or too large.
            trio.TooSlowError: it is not complete in time.

        """
        due = trio.current_time() + self._timeout_s
        with trio.fail_at(due):
            head = await self._read_head()
        if not head.strip():
            return None
        first, *fields = head.splitlines()
        self._reader.take(b"\r\n".join([_request_line(first), *fields, b"", b""]))
        event = await self._event(due)
        return event if isinstance(event, h11.Request) else None

    async def respond(self, response: BufferedResponse, *, with_body: bool) -> None:
        """Send the response; `trio.TooSlowError` if the client does not take it in time."""
        # h11 writes no other version than 1.1, and probes match the whole status line.
        _, _, fields = self._response_head(response, close=True).partition(b"\r\n")
        head = f"{response.status_line('1.0')}\r\n".encode() + fields
        await self._write_in_chunks(head, response.body if with_body else b"")

    async def _read_head(self) -> bytes:
        head = bytearray()
        while data := await self._stream.receive_some(CHUNK_BYTES):
            head += data
            if end := _HEAD_END.search(head, max(0, len(head) - len(data) - 2), CHUNK_BYTES):
                return bytes(head[: end.start()])
            if not head[:1].isalpha():  # such as TLS, whose client waits for an answer
                break
            if len(head) >= CHUNK_BYTES:
                status = 431 if b"\n" in head[:CHUNK_BYTES] else 414
                raise h11.RemoteProtocolError(HTTPStatus(status).phrase, status)
        return bytes(head)

    async def _write(self, data: bytes | None) -> None:
        with trio.fail_after(self._timeout_s):
            await self._stream.send_all(data or b"")


def describe_malformed(error: Exception) -> str:
    """Return why h11 has rejected a request, for its client."""
    why = str(error)
    # The library's words show the bytes as Python writes them.
    return "not a valid HTTP/1.1 request" if "bytearray(" in why else why


def _request_line(line: bytes) -> bytes:
    """Return a request line as HTTP/1.0, of which h11 requires no ``Host``."""
    match line.split():
        case [method, target] | [method, target, b"HTTP/1.0" | b"HTTP/1.1"]:
            if target.startswith(b"//"):  # from a base URL that ends in a slash
                target = b"/" + target.lstrip(b"/")
            return b"%b %b HTTP/1.0" % (method, target)
        case [_, _, version] if version.startswith(b"HTTP/"):
            number = version.removeprefix(b"HTTP/").decode("latin-1")
            raise h11.RemoteProtocolError(f"Invalid HTTP version ({number})", 505)
        case _:
            raise h11.RemoteProtocolError(f"Bad request syntax ({line.decode('latin-1')!r})")


@lru_cache(maxsize=1)
def server_headers(now_s: int) -> tuple[tuple[str, str], ...]:
    """Return the common headers; caches count an age from ``Date`` (RFC 9110 §6.6.1)."""
    return ("Server", "luxrelay"), ("Date", formatdate(now_s, usegmt=True))


@lru_cache(maxsize=HEADS_KEPT)
def _checked_head(status: int, headers: tuple[tuple[str, str], ...]) -> h11.Response:
    return h11.Response(status_code=status, headers=list(headers))
