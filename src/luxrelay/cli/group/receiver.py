"""`Receiver`: the HTTP server to which jobs are posted.

It uses `http.client`, which follows no redirect, and needs no package beyond the client's.
"""

import socket
import ssl
import threading
from collections import deque
from collections.abc import Mapping
from contextlib import suppress
from http.client import HTTPConnection, HTTPException, HTTPResponse, HTTPSConnection
from typing import Final, NamedTuple
from urllib.parse import quote, urlsplit, urlunsplit

from luxrelay.client.io.proxy import proxy_for
from luxrelay.errors import UsageError

_BODY_BYTES_MAX: Final = 64 * 1024
"""How much of an answer is read; a longer one costs its connection."""
_ENDED: Final = ConnectionError, ssl.SSLError
_INTERIM: Final = range(102, 200)
"""The statuses that another follows; after 101 the connection carries no HTTP any more."""


class Answer(NamedTuple):
    """What the server has said to one request."""

    status: int
    retry_after: str
    body: bytes


class Receiver:
    """Posts to one URL from any number of threads, and keeps their connections open."""

    def __init__(self, url: str, timeout_s: float) -> None:
        try:
            parts = urlsplit(url)
            self._host = (parts.hostname or "").encode("idna").decode()
            is_https = parts.scheme == "https"
            self._port = parts.port or (443 if is_https else 80)
            path = urlunsplit(("", "", parts.path or "/", parts.query, ""))
            self._target = quote(path, safe="/%:@!$&'()*+,;=?[]")
            HTTPConnection(self._host, self._port)  # it checks the name, and opens nothing yet
        except (ValueError, HTTPException) as error:
            raise _unusable() from error
        if parts.scheme not in {"http", "https"} or not self._host or "@" in parts.netloc:
            raise _unusable()
        self.name = f"{parts.scheme}://{parts.netloc}"
        """The URL for logs and dead letters, without its path and query, which may be secret."""
        self._timeout_s = timeout_s
        self._tls = ssl.create_default_context() if is_https else None
        self._proxy = proxy_for(self._host, self._port, tls=is_https)
        self._headers = {"User-Agent": "luxrelay"}
        if self._proxy and not is_https:  # many proxies open a tunnel only to port 443
            self._target = self.name + self._target
            self._headers |= dict(self._proxy.headers)
        self._idle = deque[HTTPConnection]()

    def post(self, body: bytes, headers: Mapping[str, str]) -> Answer:
        """Return the answer to a request; raise `OSError` or `HTTPException` if there is none."""
        try:
            kept = self._idle.pop()
        except IndexError:
            pass
        else:
            with suppress(*_ENDED):  # the server may have closed it while it was idle
                return self._exchange(kept, body, headers)
        return self._exchange(self._new_connection(), body, headers)

    def close(self) -> None:
        """Close the idle connections."""
        while self._idle:
            self._idle.pop().close()

    def _new_connection(self) -> HTTPConnection:
        proxy = self._proxy
        host, port = (proxy.host, proxy.port) if proxy else (self._host, self._port)
        if self._tls is None:
            return HTTPConnection(host, port, timeout=self._timeout_s)
        connection = HTTPSConnection(host, port, timeout=self._timeout_s, context=self._tls)
        if proxy:
            connection.set_tunnel(self._host, self._port, dict(proxy.headers))
        return connection

    def _exchange(
        self, connection: HTTPConnection, body: bytes, headers: Mapping[str, str]
    ) -> Answer:
        is_reusable = False
        connection.response_class = _FinalResponse
        try:
            if connection.sock is None:
                connection.connect()
            with _Deadline(connection.sock, self._timeout_s):
                # A server may answer 413 and close the connection while the body is being sent.
                with suppress(*_ENDED):
                    connection.request("POST", self._target, body, {**self._headers, **headers})
                with connection.getresponse() as response:
                    said = b""
                    with suppress(OSError, HTTPException):  # the status counts without its body
                        said = response.read(_BODY_BYTES_MAX)
                        is_reusable = response.isclosed() and response.status >= 200
            return Answer(response.status, response.getheader("Retry-After", ""), said)
        finally:
            if is_reusable:
                self._idle.append(connection)
            else:
                connection.close()


class _FinalResponse(HTTPResponse):
    """Skips interim answers such as 102 and 103; `http.client` skips only 100."""

    def begin(self) -> None:
        """Read the status and the headers of the final answer."""
        super().begin()
        while self.status in _INTERIM:
            self.headers = None  # type: ignore[assignment]  # as before the first call
            super().begin()


class _Deadline:
    """Ends a socket's waits after some seconds in all; its own timeout restarts at each byte."""

    def __init__(self, stream: socket.socket, seconds: float) -> None:
        self._stream = stream
        self._is_over = False
        self._timer = threading.Timer(seconds, self._expire)
        self._timer.daemon = True

    def __enter__(self) -> None:
        self._timer.start()

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        self._timer.cancel()
        if error is not None and self._is_over:
            raise TimeoutError("timed out") from error

    def _expire(self) -> None:
        self._is_over = True
        with suppress(OSError):
            # That of `SSLSocket` would also take the TLS state from the thread that reads.
            socket.socket.shutdown(self._stream, socket.SHUT_RDWR)


def _unusable() -> UsageError:
    hint = "give https://HOST/PATH or http://HOST/PATH, without a user or password"
    return UsageError("the URL cannot be used", where="--url", hint=hint)
