"""HTTP/1.1 and the WebSocket handshake without I/O, as generators.

A generator yields bytes to send, or None to be given received bytes; it returns its result. A
driver is a loop of four lines, so the blocking and the asynchronous client share everything.

Source: RFC 9112; RFC 6455 §4; architecture, rule 2.
"""

from base64 import b64encode
from collections.abc import Callable, Generator, Mapping
from dataclasses import dataclass, field
from hashlib import sha1
from typing import Final
from urllib.parse import quote, urlsplit

import h11

from luxrelay.base.gate import is_loopback
from luxrelay.base.parsing.http import HttpReader
from luxrelay.bus.records.announcement import (
    ACCEPT_PARAMETER,
)
from luxrelay.client.calls import Call, GatewayResponse, refused
from luxrelay.client.io.proxy import Proxy, proxy_for
from luxrelay.errors import (
    ClientArgumentError,
    ClientRefusedError,
    ClientRemoteError,
    ClientUnreachableError,
)

type Steps[Result] = Generator[bytes | None, bytes, Result]
"""Yields what to send, or None to receive."""

ANSWER_BYTES_MAX: Final = 64 * 1024 * 1024
"""Largest answer that is taken."""
_MAGIC: Final = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11"
_HEAD_BYTES_MAX: Final = 64 * 1024
_LINE_BYTES_MAX: Final = 64 * 1024


@dataclass(frozen=True, slots=True, kw_only=True)
class Endpoint:
    """The address of a gateway, with the token and the proxy for reaching it."""

    host: str
    port: int
    tls: bool
    token: str = ""
    prefix: str = ""
    """The path below which a reverse proxy serves the gateway, without a final slash."""
    proxy: Proxy | None = None
    """The forward proxy through which it is reached."""
    changing_headers: Callable[[], list[tuple[str, str]]] = field(
        default=list, compare=False, repr=False
    )
    """Returns further headers of each request: a renewed token, and the names of topics."""

    @classmethod
    def of(cls, address: str, token: str = "", *, token_in_clear: bool = False) -> Endpoint:
        """Return the endpoint of ``host:port`` or of an http or https URL, which may have a path.

        Args:
            address: Where it is.
            token: Bearer token; empty for none.
            token_in_clear: Whether the token may leave this machine without TLS.

        Raises:
            ClientArgumentError: the address names no host and port, or the token cannot be sent.

        """
        text = address if "://" in address else f"http://{address}"
        try:
            split = urlsplit(text)
            port = split.port
        except ValueError:
            split, port = urlsplit(""), None
        if split.scheme not in {"http", "https"} or not split.hostname or "," in split.hostname:
            raise ClientArgumentError(
                "the gateway's address cannot be used",
                where=address[:100],
                hint="give host:port, https://host or https://host/path; commas separate several",
            )
        if not token.isascii() or any(c.isspace() for c in token):
            raise ClientArgumentError("the token contains invalid characters", where="token")
        tls = split.scheme == "https"
        if token and not tls and not token_in_clear and not is_loopback(split.hostname):
            raise ClientArgumentError(
                "the token would be sent unencrypted",
                where=address[:100],
                hint=(
                    "begin the address with https://, or, if the connection is otherwise "
                    "protected, pass token_in_clear=True (--token-in-clear)"
                ),
            )
        port = port or (443 if tls else 80)
        return cls(
            host=split.hostname,
            port=port,
            tls=tls,
            token=token,
            prefix=quote(split.path.rstrip("/"), safe="/%:@!$&'()*+,;=", errors="replace"),
            proxy=proxy_for(split.hostname, port, tls=tls),
        )

    @property
    def authority(self) -> str:
        """The Host header."""
        host = f"[{self.host}]" if ":" in self.host else self.host
        return host if self.port == (443 if self.tls else 80) else f"{host}:{self.port}"

    @property
    def place(self) -> str:
        """Host and port, the port also where none was given."""
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{host}:{self.port}"

    @property
    def route(self) -> str:
        """`place` with the path, and the proxy on the way if there is one."""
        return self.place + self.prefix + (f" through {self.proxy}" if self.proxy else "")

    def headers(self, more: Mapping[str, str]) -> list[tuple[str, str]]:
        """Return the headers of a request."""
        accept = {"Accept": f"{more.get('Accept', '*/*')};{ACCEPT_PARAMETER}"}
        found = [("Host", self.authority), ("User-Agent", "luxrelay"), *{**more, **accept}.items()]
        if self.token:
            found.append(("Authorization", f"Bearer {self.token}"))
        return found + self.changing_headers()


@dataclass(frozen=True, slots=True)
class _Precedent:
    """The heads of a POST and of its response, as h11 wrote and read them.

    A publisher's calls mostly repeat both byte for byte, and h11 is a quarter of a small call. A
    response with the same head means the same, so h11 is asked only when a byte differs.
    """

    request: tuple[str, list[tuple[str, str]]]
    """The target and the headers."""
    request_head: bytes
    response_head: bytes
    answer: GatewayResponse

    def answer_of(self, data: bytes) -> GatewayResponse | None:
        """Return the answer if ``data`` is one whole response with the known head."""
        body = data[len(self.response_head) :]
        if len(body) != len(self.answer.body) or not data.startswith(self.response_head):
            return None
        return GatewayResponse(self.answer.status, self.answer.headers, body)


class Exchanges:
    """Requests and answers on one connection."""

    def __init__(self, endpoint: Endpoint) -> None:
        """Begin with a fresh connection."""
        self._endpoint = endpoint
        self._http = h11.Connection(h11.CLIENT, max_incomplete_event_size=_HEAD_BYTES_MAX)
        self._reader = HttpReader(self._http)
        self.begun = False
        """True once an answer has begun to come on this connection."""
        self._has_status = False
        self.came = bytearray()
        """The received part of the newest response's body, unless the relay refused."""
        self._precedent: _Precedent | None = None
        self._bypassing = False
        """Whether a request is in progress that bypasses h11."""
        self._reads, self._last_read = 0, b""
        self.subprotocol = ""
        """The one that the relay has selected in `upgrade`."""

    @property
    def reusable(self) -> bool:
        """True when another request may follow."""
        return self._http.our_state is h11.IDLE and not self._bypassing

    def request[Result](self, call: Call[Result]) -> Steps[Result]:
        """Make one call.

        Raises:
            ClientRefusedError: the relay refused.
            ClientRemoteError: the answer is no HTTP, too large, or cannot be used.
            ClientUnreachableError: the connection ended first.
        """
        self.begun = self._has_status = False
        headers = self._endpoint.headers(call.headers)
        if call.body:
            headers.append(("Content-Length", str(len(call.body))))
        endpoint = self._endpoint
        target = endpoint.prefix + call.target
        if endpoint.proxy and not endpoint.tls:  # no tunnel: many proxies allow one to 443 only
            target = f"http://{endpoint.authority}{target}"
            headers += endpoint.proxy.headers
        if call.method == "POST":
            answer = yield from self._post(target, headers, call.body)
        else:
            yield self._request_head(call.method, target, headers, call.body) + call.body
            answer = yield from self._response()
        if answer.status == 407 and endpoint.proxy:
            raise self._refused_by_proxy(answer.status)
        return call.result(answer)

    def _post(
        self, target: str, headers: list[tuple[str, str]], body: bytes
    ) -> Steps[GatewayResponse]:
        known, self._reads, buffered = self._precedent, 0, self._reader.buffered
        self.came = bytearray()
        if known is None or known.request != (target, headers) or buffered:
            head = self._request_head("POST", target, headers, body)
            yield head + body
        else:
            self._bypassing = True
            yield known.request_head + body
            data = yield None
            if (answer := known.answer_of(data)) is not None:
                self._bypassing = False
                return answer
            head = self._request_head("POST", target, headers, body)
            self._bypassing = False
            self._received(data)
        self._precedent = None
        answer = yield from self._response()
        alone = self._reads == 1 and not buffered and not self._reader.buffered
        if alone and self.reusable and "transfer-encoding" not in answer.headers:
            response_head = self._last_read.removesuffix(answer.body)
            self._precedent = _Precedent((target, headers), head, response_head, answer)
        return answer

    def _request_head(
        self, method: str, target: str, headers: list[tuple[str, str]], body: bytes
    ) -> bytes:
        """Tell h11 a whole request; return its head, behind which the body goes unchanged."""
        head = self._http.send(h11.Request(method=method, target=target, headers=headers))
        if body:
            self._http.send(h11.Data(data=body))
        self._http.send(h11.EndOfMessage())
        return head or b""

    def _response(self) -> Steps[GatewayResponse]:
        answer = yield from self._answer()
        if self._http.our_state is h11.DONE and self._http.their_state is h11.DONE:
            self._http.start_next_cycle()
            self._reader.begin()
        return answer

    def _received(self, data: bytes) -> None:
        self.begun = self.begun or bool(data)
        self._reads, self._last_read = self._reads + 1, data
        self._reader.take(data)

    def tunnel(self) -> Steps[None]:
        """Ask the forward proxy for a tunnel to the gateway; the token is not sent.

        Raises:
            ClientRefusedError: the proxy refused.
            ClientRemoteError: its answer is no HTTP.
            ClientUnreachableError: the connection ended first.

        """
        place, proxy = self._endpoint.place, self._endpoint.proxy
        assert proxy is not None
        headers = [("Host", place), *proxy.headers]
        data = self._http.send(h11.Request(method="CONNECT", target=place, headers=headers)) or b""
        yield data + (self._http.send(h11.EndOfMessage()) or b"")
        while not isinstance(event := (yield from self._event()), h11.Response):
            pass
        if event.status_code >= 300:
            raise self._refused_by_proxy(event.status_code)

    def _refused_by_proxy(self, status: int) -> ClientRefusedError:
        error = ClientRefusedError(
            f"{self._endpoint.proxy} answered with status {status}",
            where=self._endpoint.place,
            hint="add user:password@ to that variable"
            if status == 407
            else "check that the proxy can reach the relay, or add the relay to NO_PROXY",
        )
        error.status = status
        return error

    def _answer(self) -> Steps[GatewayResponse]:
        status, headers, body = 0, {}, bytearray()
        self.came = bytearray()
        while True:
            event = yield from self._event()
            if isinstance(event, h11.Response):
                status = event.status_code
                headers = {n.decode(): v.decode("latin-1") for n, v in event.headers}
                self.came = body if status in {200, 206} else self.came
            elif isinstance(event, h11.Data):
                body += event.data
                if len(body) > ANSWER_BYTES_MAX:
                    raise ClientRemoteError(
                        f"the response exceeds {ANSWER_BYTES_MAX} bytes", where=self._endpoint.place
                    )
            elif isinstance(event, h11.EndOfMessage):
                return GatewayResponse(status, headers, bytes(body))
            elif isinstance(event, h11.ConnectionClosed):
                raise ClientUnreachableError(
                    "the connection ended before the answer", where=self._endpoint.place
                )

    def _event(self) -> Steps[h11.Event]:
        while True:
            try:
                event = self._reader.next_event()
            except h11.RemoteProtocolError as error:
                in_body = self._has_status
                if (in_body or not self.begun) and self._http.trailing_data[1]:
                    where = "in" if in_body else "before"
                    raise ClientUnreachableError(
                        f"the connection ended {where} the answer", where=self._endpoint.place
                    ) from error
                raise ClientRemoteError(
                    f"the answer is not HTTP: {error}"[:200], where=self._endpoint.place
                ) from error
            self._has_status |= isinstance(event, h11.Response)
            if event is not h11.NEED_DATA:
                return event  # type: ignore[return-value]  # PAUSED does not occur for a client
            self._received((yield None))

    def open_stream(self, path: str) -> Steps[None]:
        """Request an endless body, for `read_lines`; errors are those of `request`."""
        endpoint = self._endpoint
        yield self._request_head("GET", endpoint.prefix + path, endpoint.headers({}), b"")
        while not isinstance(event := (yield from self._event()), h11.Response):
            pass
        proxy_page = dict(event.headers).get(b"content-type", b"").startswith(b"text/html")
        if event.status_code != 200 or proxy_page:
            raise refused((yield from self._rest(event)))

    def read_lines(self) -> Steps[list[bytes]]:
        """Return the next whole lines of that body, so that a trickle runs into the timeout.

        Raises:
            ClientUnreachableError: the body has ended.
            ClientRemoteError: a line is too long.
        """
        while b"\n" not in self.came:
            if len(self.came) > _LINE_BYTES_MAX:
                raise ClientRemoteError("an event is too long", where=self._endpoint.place)
            if not isinstance(event := (yield from self._event()), h11.Data):
                raise ClientUnreachableError("the stream ended", where=self._endpoint.place)
            self.came += event.data
        *lines, self.came = self.came.split(b"\n")
        return list(map(bytes, lines))

    def upgrade(
        self, path: str, key: bytes, headers: Mapping[str, str] | None = None
    ) -> Steps[bytes]:
        """Open a WebSocket, with further ``headers``; return what came behind the handshake.

        Raises:
            ClientRefusedError: the relay refused.
            ClientRemoteError: it is no WebSocket.
            ClientUnreachableError: the connection ended first.
        """
        text = b64encode(key).decode()
        more = {
            "Upgrade": "websocket",
            "Connection": "Upgrade",
            "Sec-WebSocket-Key": text,
            "Sec-WebSocket-Version": "13",
            **(headers or {}),
        }
        target = self._endpoint.prefix + path
        request = h11.Request(method="GET", target=target, headers=self._endpoint.headers(more))
        data = self._http.send(request) or b""
        yield data + (self._http.send(h11.EndOfMessage()) or b"")
        event = yield from self._event()
        while isinstance(event, h11.InformationalResponse) and event.status_code != 101:
            event = yield from self._event()
        if isinstance(event, h11.Response):
            error = refused((yield from self._rest(event)))
            if error.status in {400, 426}:  # the handshake was sound when it left
                error.hint = (
                    "a proxy in front of the relay must use HTTP/1.1 and forward the Upgrade and "
                    "Connection headers"
                )
            raise error
        expected = b64encode(sha1(text.encode() + _MAGIC, usedforsecurity=False).digest())
        if not isinstance(event, h11.InformationalResponse) or (
            dict(event.headers).get(b"sec-websocket-accept") != expected
        ):
            raise ClientRemoteError(
                "the server did not accept the WebSocket upgrade", where=self._endpoint.place
            )
        self.subprotocol = dict(event.headers).get(b"sec-websocket-protocol", b"").decode("latin-1")
        return self._reader.buffered

    def _rest(self, response: h11.Response) -> Steps[GatewayResponse]:
        answer = yield from self._answer()
        headers = {n.decode(): v.decode("latin-1") for n, v in response.headers}
        return GatewayResponse(response.status_code, headers, answer.body)
