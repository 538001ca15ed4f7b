"""One connection of the gateway: head, admission, body, response, then the next request.

A body is read only after its request was admitted, and counts against ``bodies_bytes_max`` while it
is in memory. The timeouts are ``first_byte_ms`` for the first byte of a connection, ``idle_ms`` for
that of a later request, ``request_ms`` for a whole head or body, and ``stall_ms`` for each 64 KiB
that the client reads; `deadlines` extends the last two for a caller with a token. What h11 rejects
gets 400 and closes the connection; a bug gets 500.
"""

import logging
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Final, Protocol

import h11
import trio

from luxrelay.base.forwarded import Proxies
from luxrelay.base.http.connection import (
    CHUNK_BYTES,
    WITHOUT_BODY,
    HttpConnection,
    describe_malformed,
    server_headers,
)
from luxrelay.base.metrics import counter, gauge
from luxrelay.errors import GatewayError, LuxRelayError
from luxrelay.node.api.http.bodies import Bodies
from luxrelay.node.api.http.deadlines import UploadDeadline, write_timeout_s
from luxrelay.node.api.http.exchange import Response, Stream
from luxrelay.node.api.http.paid_reads import PaidReads, no_charge
from luxrelay.node.api.http.problem import failure
from luxrelay.node.api.http.request_head import RequestHead, parse_head
from luxrelay.node.api.http.slots import HttpSlot
from luxrelay.node.core.access.auth import client_key
from luxrelay.node.core.config import GatewayConfig
from luxrelay.node.core.latency import LatencyHistogram
from luxrelay.node.core.limits.reader_memory import ReaderMemory
from luxrelay.node.core.limits.refusals import RefusalLog
from luxrelay.node.core.log import field_log
from luxrelay.node.net.guarded import Faults

_LOG: Final = logging.getLogger("luxrelay.node.gateway.server")


REFUSED_PAUSE_S: Final = 0.5
"""Seconds before a caller above its rate gets the refusal, which slows its next attempt."""
CHUNKS_PER_TURN: Final = 16
"""Chunks of a body between two turns of the event loop; with the turn they cost two reads."""
_AT_END: Final = {h11.DONE, h11.MIGHT_SWITCH_PROTOCOL}  # type: ignore[attr-defined]  # not in __all__
"""States of a client whose request is read to its end."""


class Admission(Protocol):
    """A request that may be answered."""

    body_bytes_max: int
    """Largest body it may have; 0 for none."""

    async def answer(self, body: bytes) -> Response:
        """Return the answer; raises our errors."""

    async def take_over(self, stream: Stream, received: bytes) -> None:
        """Speak WebSocket until it is over; only called when ``upgrade`` is set."""

    def release(self) -> None:
        """Free what was taken for it; called once, however the request ends."""

    upgrade: Response | None
    """The 101 to send before `take_over`; None for a plain request."""
    known: bool
    """Whether a valid token came with it."""
    user: bytes
    """Names the end user whose token that is; empty for any other caller."""

    def read(self, count: int) -> float:
        """Charge reads of its body or WebSocket; return the seconds until it is within budget."""


class App(Protocol):
    """The application behind an HTTP connection: it admits, charges and answers requests."""

    async def admit(self, head: RequestHead) -> Admission:
        """Return what answers it; raises our errors."""

    def charge(self, address: bytes) -> None:
        """Charge one request to an address; raises if it is over its rate."""

    def connected(self, host: str) -> float:
        """Charge a connection of an address; return the seconds until it is within budget."""

    def shows_token(self, head: bytes) -> bool:
        """Return whether the first bytes of a request hold a valid token."""

    def proved(self, host: str, user: bytes) -> None:
        """Note that a connection of an address has shown a token, for the first time."""

    def read(self, host: str, count: int) -> float:
        """Charge reads of an address; return the seconds until it is within budget."""

    def decorate(self, head: RequestHead, response: Response) -> None:
        """Add the headers that every answer has."""


@dataclass(slots=True, kw_only=True)
class ServerCounters:
    """The counters of one listener."""

    connections: int = 0
    """Connections taken."""
    refused: int = counter(
        "luxrelay_gateway_connections_refused", "Connections refused at a connection limit."
    )
    held: int = counter(
        "luxrelay_gateway_connections_held",
        "Connections delayed because their address was over its CPU budget.",
    )
    crowded: int = counter(
        "luxrelay_gateway_connections_crowded", "Connections evicted for a new one."
    )
    requests: int = 0
    """Requests answered."""
    faults: int = counter("luxrelay_gateway_faults", "Responses with status 500; each is logged.")
    broken: int = counter(
        "luxrelay_gateway_requests_broken", "Requests that were malformed, too large or too slow."
    )
    stalled: int = counter(
        "luxrelay_gateway_clients_stalled", "Connections closed because the client read too slowly."
    )
    open: int = gauge("luxrelay_gateway_connections", "Open connections.")
    answers: dict[int, int] = counter(
        "luxrelay_gateway_responses",
        "Requests answered; an opened WebSocket has status 101.",
        labels=("status",),
    )
    taken: LatencyHistogram = field(default_factory=LatencyHistogram)
    """The time from a request's head until its last byte is sent; without WebSockets."""

    def answered(self, status: int) -> None:
        """Count an answer."""
        self.answers[status] = self.answers.get(status, 0) + 1


class Host(Protocol):
    """What the connections of one listener share."""

    app: App
    config: GatewayConfig
    bodies: Bodies
    memory: ReaderMemory
    counters: ServerCounters
    faults: Faults
    proxies: Proxies
    refusals: RefusalLog

    def payer_of_heads(self, peer: str) -> Callable[[int], float]:
        """Return what charges the reads of a client that has shown no token."""


class _OpenBody:
    """A body in chunks, or up to the close for HTTP/1.0; the head leaves with its first bytes."""

    def __init__(self, http: h11.Connection, stream: Stream, head: bytes) -> None:
        self._http = http
        self._stream = stream
        self._head = head
        self._send_now = stream.send_now if isinstance(stream, PaidReads) else None
        """The non-blocking send of a plain socket; None with TLS."""
        self.chunked = (http.their_http_version or b"") >= b"1.1"  # as h11 has chosen in the head

    def framed(self, data: bytes) -> bytes:
        # Not by h11, so that many connections can share the result.
        return b"%x\r\n%b\r\n" % (len(data), data) if self.chunked and data else data

    async def write(self, framed: bytes | memoryview) -> None:
        head, self._head = self._head, b""
        await self._stream.send_all(head + framed if head else framed)

    def write_now(self, framed: bytes) -> int:
        return 0 if self._head or self._send_now is None else self._send_now(framed)

    async def end(self) -> None:
        await self._stream.send_all(self._http.send(h11.EndOfMessage()) or b"")

    async def left(self) -> None:
        await self._stream.receive_some(1)


class GatewayConnection(HttpConnection):
    """Requests and answers of one client."""

    def __init__(
        self, server: Host, stream: Stream, peer: str, slot: HttpSlot, *, reads: PaidReads
    ) -> None:
        super().__init__(stream, server.config.head_bytes_max, reads.charge)
        self._server = server
        self._reads = reads
        """The socket below it."""
        self._peer = peer
        self._slot = slot
        self._key = client_key(peer)
        self._proxied = server.proxies.trusts(peer)
        self._user: Admission | None = None
        """The last request, if an end user sent it."""
        self._config = server.config
        self._known = False
        """Whether the last request had a token."""
        self._proved = False
        """Whether any request on this connection had a token."""

    async def run(self) -> None:
        """Answer requests until either side has enough."""
        wait_ms = self._config.first_byte_ms
        while True:
            try:
                with trio.fail_after(wait_ms / 1000):
                    event = await self._first_bytes()
                if event is None:
                    return
                due = trio.current_time() + self._config.request_ms / 1000
                request = event if isinstance(event, h11.Request) else await self._event(due)
            except trio.TooSlowError:
                # An idle connection ends in silence, a request that never ends with a word.
                if self._reader.buffered:
                    await self._complain(self._too_slow())
                return
            except h11.RemoteProtocolError as error:
                try:
                    self._server.app.charge(self._key)
                except LuxRelayError:
                    await trio.sleep(REFUSED_PAUSE_S)
                await self._complain(_malformed(error, self._config.head_bytes_max))
                return
            if not isinstance(request, h11.Request) or not await self._one(request):
                return
            if (
                self._http.our_state is h11.MUST_CLOSE
                or self._http.states[h11.CLIENT] is not h11.DONE
            ):
                return
            self._slot.rests()
            self._reads.begin(self._head_payer())
            wait_ms = self._config.idle_ms
            self._http.start_next_cycle()

    def _head_payer(self) -> Callable[[int], float]:
        """Return who pays for reading the next head: the address, unless a token came from it."""
        if self._user is not None and not self._proxied:
            return self._user.read
        return no_charge if self._proved else self._server.payer_of_heads(self._peer)

    def _address(self, request: h11.Request) -> bytes:
        """Return what the client of a request is counted under."""
        if not self._proxied:
            return self._key

        def all_of(wanted: bytes) -> list[str]:
            return [value.decode("latin-1") for name, value in request.headers if name == wanted]

        proxies = self._server.proxies
        return client_key(
            proxies.client(self._peer, all_of(b"x-forwarded-for"), all_of(b"forwarded"))
        )

    def _head(self, request: h11.Request) -> RequestHead:
        """Parse a request's head; a malformed one is charged to its address as a request."""
        address = self._address(request)
        try:
            return parse_head(request, address, self._config.head_bytes_max)
        except GatewayError, h11.RemoteProtocolError:
            self._server.app.charge(address)
            raise

    async def _first_bytes(self) -> h11.Event | None:
        self._reader.begin()
        event = self._reader.next_event()
        while event is h11.NEED_DATA and not self._reader.buffered:
            data = await self._stream.receive_some(CHUNK_BYTES)
            if not data:
                return None
            self._slot.spoke()
            self._reader.take(data)
            event = self._reader.next_event()
        return event  # type: ignore[return-value]  # NEED_DATA: a part of the head is there

    async def _one(self, request: h11.Request) -> bool:
        """Answer one request; False when the connection is over."""
        self._server.counters.requests += 1
        self._slot.asked()
        begun = trio.current_time()
        head: RequestHead | None = None
        held = ExitStack()
        try:
            head = self._head(request)
            admission = await self._server.app.admit(head)
            held.callback(admission.release)
            trusted = admission.known and not admission.user
            self._known = admission.known
            self._user = admission if admission.user else None
            if admission.known and not self._proved:
                self._proved = True
                self._reads.refund()
                if not self._proxied:
                    self._server.app.proved(self._peer, admission.user)
            self._reads.paid = admission.read
            self._slot.occupy(known=admission.known)
            if trusted:  # an end user's request can be evicted, or slow ones could take every slot
                self._slot.proved()
            if admission.upgrade is None:
                response = await self._with_body(admission, head)
            else:
                await self._upgrade(admission.upgrade, head)
                self._stay()
                # Here the request is over, and so is HTTP: a failure is the session's own.
                with self._server.faults.contained("websocket"):
                    await admission.take_over(self._stream, self._reader.buffered)
                return False
        except LuxRelayError as error:
            self._server.refusals.note(error, self._peer)
            if error.code == "gateway.rate":
                await trio.sleep(REFUSED_PAUSE_S)
            response = failure(error)
        except (h11.RemoteProtocolError, trio.TooSlowError) as error:
            slow = isinstance(error, trio.TooSlowError)
            await self._complain(
                self._too_slow() if slow else _malformed(error, self._config.head_bytes_max)
            )
            return False
        except trio.BrokenResourceError, trio.ClosedResourceError:
            raise
        except Exception as error:  # noqa: BLE001  one bad answer must not stop the listener
            self._server.counters.faults += 1
            self._server.faults.note("http call", error)
            response = failure(GatewayError("see the node's log", code="gateway.fault"))
        finally:
            held.close()
        return await self._respond(request, head, response, begun)

    def _stay(self) -> None:
        """Become a stream; an end user's does not count for its address, which many may share."""
        if self._user is not None:
            self._slot.proved()
        self._slot.stays()

    async def _respond(
        self, request: h11.Request, head: RequestHead | None, response: Response, begun: float
    ) -> bool:
        if head is not None:
            self._server.app.decorate(head, response)
        if response.streamed is not None:
            _log_answer(request, head, response, 0)
            await self._send_streamed(response, with_body=request.method != b"HEAD")
            return False
        try:
            return await self._send(response, with_body=request.method != b"HEAD")
        finally:
            took_ms = round(1000 * (trio.current_time() - begun))
            self._server.counters.taken.observe(took_ms)
            _log_answer(request, head, response, took_ms)

    async def _with_body(self, admission: Admission, head: RequestHead) -> Response:
        held = chunks = 0
        body = bytearray()
        declared = int(head.headers.get("content-length", "0"))
        if declared > admission.body_bytes_max:  # before `100 Continue`: nothing of it is sent then
            raise GatewayError(
                f"the body is above {admission.body_bytes_max} bytes",
                where="Content-Length",
                code="gateway.size",
            )
        deadline = UploadDeadline(self._config, known=admission.known)
        try:
            if self._http.they_are_waiting_for_100_continue and admission.body_bytes_max:
                with trio.fail_at(deadline.due):
                    await self._write(
                        self._http.send(h11.InformationalResponse(status_code=100, headers=[]))
                    )
            while not isinstance(event := await self._event(deadline.due), h11.EndOfMessage):
                if not isinstance(event, h11.Data):
                    raise h11.RemoteProtocolError("the client went away")
                if len(body) + len(event.data) > admission.body_bytes_max:
                    raise GatewayError(
                        f"the body is above {admission.body_bytes_max} bytes",
                        where="body",
                        code="gateway.size",
                    )
                self._server.bodies.hold(
                    len(event.data), known=admission.known, user=admission.user
                )
                held += len(event.data)
                deadline.moved(len(event.data))
                body += event.data
                chunks += not declared
                if chunks == CHUNKS_PER_TURN:  # one read may bring ten thousand
                    chunks = 0
                    with trio.fail_at(deadline.due):
                        await self._reads.pay(2)
                        await trio.lowlevel.checkpoint()
            return await admission.answer(bytes(body))
        finally:
            self._server.bodies.let_go(held, known=admission.known, user=admission.user)

    async def _upgrade(self, response: Response, head: RequestHead) -> None:
        """Send the 101 of a request that has no body."""
        due = trio.current_time() + self._config.request_ms / 1000
        if not isinstance(await self._event(due), h11.EndOfMessage):
            raise h11.RemoteProtocolError("a handshake has no body")
        self._server.app.decorate(head, response)
        self._server.counters.answered(101)
        await self._write(
            self._http.send(
                h11.InformationalResponse(status_code=101, headers=list(response.headers))
            )
        )

    def _too_slow(self) -> GatewayError:
        allowed_s = self._config.request_ms / 1000
        why = f"the request was not complete within {allowed_s:g} s"
        return GatewayError(why, code="gateway.timeout")

    async def _complain(self, error: LuxRelayError) -> None:
        """Answer what is no request, if HTTP still allows it."""
        self._server.counters.broken += 1
        if self._http.our_state in {h11.IDLE, h11.SEND_RESPONSE}:
            cause, status = error.__cause__, None
            if isinstance(cause, h11.RemoteProtocolError):
                status = cause.error_status_hint or 400
            response = failure(error, status)
            await self._send(response, with_body=True, close=True)

    async def _send(self, response: Response, *, with_body: bool, close: bool = False) -> bool:
        self._server.counters.answered(response.status)
        if self._http.their_state is h11.SEND_BODY:
            # A request without a body that was refused by its head is at its end all the same.
            with suppress(h11.RemoteProtocolError):
                self._reader.next_event()
        # Whoever still sends a body is not read to its end.
        close = close or not self._slot.counted or self._http.their_state not in _AT_END
        data = self._response_head(response, close=close)
        if not with_body or response.status in WITHOUT_BODY:
            await self._write(data)
        elif len(response.body) <= CHUNK_BYTES:
            data += self._http.send(h11.Data(data=response.body)) or b""
            # A request that stands behind this one is answered in a later turn of the loop.
            at_once = self._stream is self._reads and not self._reader.buffered
            if data := data[self._reads.send_now(data) if at_once else 0 :]:
                await self._write(data)
        else:
            await self._write_long(data, response.body)
        self._http.send(h11.EndOfMessage())
        return not close

    async def _send_streamed(self, response: Response, *, with_body: bool) -> None:
        assert response.streamed is not None
        self._server.counters.answered(response.status)
        headers = [("Content-Type", response.content_type), *server_headers(int(time.time()))]
        headers += [*response.headers, ("Connection", "close")]
        head = self._http.send(h11.Response(status_code=response.status, headers=headers)) or b""
        if not with_body:
            await self._write(head)
            return
        self._stay()
        # Its reader answers no ping: only TCP can tell that it has vanished.
        self._reads.expect_acknowledgements(self._config.stall_ms + 2 * self._config.ping_ms)
        await response.streamed(_OpenBody(self._http, self._stream, head))

    async def _write_long(self, head: bytes, body: bytes) -> None:
        """Send an answer in pieces; if its memory is needed for others, the connection ends.

        Raises:
            trio.BrokenResourceError: it has.

        """
        try:
            with self._server.memory.reading() as share:
                share.hold(len(body))
                await self._write_in_chunks(head, body)
        except GatewayError as error:
            self._server.counters.stalled += 1
            self._server.refusals.note(error, self._peer)
            raise trio.BrokenResourceError from error

    async def _write(self, data: bytes | None) -> None:
        try:
            with trio.fail_after(write_timeout_s(self._config, known=self._known)):
                await self._stream.send_all(data or b"")
        except trio.TooSlowError as error:
            self._server.counters.stalled += 1
            raise trio.BrokenResourceError from error


def _malformed(error: Exception, head_bytes_max: int) -> GatewayError:
    hint = getattr(error, "error_status_hint", 0)
    if hint == HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE:
        refused = GatewayError(f"the head is above {head_bytes_max:,} bytes", code="gateway.size")
    else:
        refused = GatewayError(f"not HTTP: {describe_malformed(error)}"[:200])
    refused.__cause__ = error
    return refused


def _log_answer(
    request: h11.Request, head: RequestHead | None, response: Response, took_ms: int
) -> None:
    if not _LOG.isEnabledFor(logging.DEBUG):
        return
    path = "" if head is None else head.path[:200]  # never the query: it may hold anything
    field_log(_LOG)(logging.DEBUG, "answered", method=request.method[:20].decode("latin-1"),
        path=path, status=response.status, ms=took_ms)  # fmt: skip
