"""`PageServer`: the monitoring pages of relay and archive, for GET requests without a token.

Theory of operation
-------------------
*Decides*: which connections get the ``clients_max`` slots, and for how long. The caller makes the
pages.
*Threads*: the server has an event loop in a thread of its own, and makes each page in a worker
thread. So it answers while the relay's loop is stuck, and while another page is.
*Slots*: a connection is *reading* until its request is complete, *waiting* while its page is made,
then *writing*. When all slots are in use, the oldest reading connection of the address with most of
them is evicted; if none is reading, the oldest writing one. A waiting one is never evicted.
*Timers*: ``timeout_s`` for the whole request, however slowly it arrives, and again for each 64 KiB
of the response. A page that is not made within ``page_timeout_s`` gives a 503 and frees its slot.
*Browsers*: `BrowserGate` checks the headers of every request, for any method and path. Only a probe
passes under an unknown name, and gets no more than the status code.
*Faults*: a page that raises gives a 500. That, a failed accept and any other unexpected exception
are passed to ``fault``.
*Cost*: with a `CpuBudget`, a connection is charged on arrival, and afterwards for its CPU time on
the loop and in the worker. If its address is over budget, or is having pages made in half of the
slots, the connection is *delayed* without a slot or a read, until that ends or `DELAY_S` has passed
(429). Beyond `DELAYED_PER_ADDRESS_MAX` it is refused at once.

Source: LP-6440, LP-6490, LP-6491.
"""

import json
import math
import time
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from http import HTTPStatus
from typing import Final, Protocol

import h11
import trio

from luxrelay.base.gate import BrowserGate
from luxrelay.base.http.connection import BufferedResponse, Http10Connection, describe_malformed
from luxrelay.base.http.metered_loop import MeteredLoop
from luxrelay.base.http.server import (
    BACKLOG,
    DelayedConnections,
    Handler,
    HttpServer,
    refuse_unread,
)
from luxrelay.base.limits.cost import Payer
from luxrelay.base.limits.listening import listen_sorted
from luxrelay.base.metrics import counter, gauge
from luxrelay.base.parsing.text import clean

Page = tuple[int, str, bytes]
"""HTTP status, content type, and the whole body."""
DELAY_S: Final = 2.0
"""The longest delay of a connection whose address is over budget; then it is refused."""
DELAYED_MAX: Final = 128
"""The most delayed connections."""
DELAYED_PER_ADDRESS_MAX: Final = 32
"""The most connections of one address that are delayed at a time."""
RETRY_S: Final = 0.1
"""The shortest pause of a delayed connection: all those of an address wake when its debt is paid,
and only one is served."""
REFUSALS_PER_S_MAX: Final = 20
"""The most 429 responses a second to an address that is at its limit of delayed connections;
further connections are closed without a response, because each costs CPU time."""
REFUSED_ADDRESSES_MAX: Final = 1_024
"""Addresses whose refusals are counted."""
TIMED_OUT: Final[Page] = 503, "application/json", b'{"error": "the page was not ready in time"}\n'
_TEXT_MAX: Final = 200
_HEADERS: Final = (("Cache-Control", "no-store"), ("X-Content-Type-Options", "nosniff"))


class CpuBudget(Protocol):
    """The CPU budget of each address."""

    def take(self, host: str) -> float:
        """Charge a connection and return 0, or return the seconds to wait and charge nothing."""

    def settle(self, host: str, spent_us: float) -> None:
        """Charge the CPU time that it has cost, microseconds."""

    def refuse(self, host: str, wait_s: float) -> str:
        """Return the reason for a refusal, with the limit and a retry time."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PageRules:
    """The access rules and limits of a `PageServer`."""

    gate: BrowserGate
    """Decides which web origins may send requests."""
    hints: Mapping[str, str]
    """What to do about a refused ``Host`` or ``Origin``."""
    clients_max: int
    """Connections at once."""
    timeout_s: float
    """Seconds for a whole request, and for each 64 KiB of the response."""
    fault: Callable[[str, BaseException], object]
    """Called after an unexpected failure, with the operation's name and the exception."""
    budget: CpuBudget | None = None
    """The CPU budget of each address; None charges nothing."""
    accepts_per_s: float = 100.0
    """Connections accepted a second from one queue."""
    pace: Callable[[], float] = lambda: 1.0
    """Returns this machine's slowness relative to the one on which the prices were measured."""
    probe_path: str | None = None
    """The page whose status code, without its body, is given under any name. Load balancers and
    orchestrators ask by names that the server cannot know."""
    page_timeout_s: float = math.inf
    """Seconds for making a page. Its thread is then left behind, so the caller must bound those."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PageStats:
    """The counters of a `PageServer`; all but `held` only grow."""

    asked: int = counter("luxrelay_pages_asked", "Connections accepted on the monitoring port.")
    cut: int = counter(
        "luxrelay_pages_cut",
        "Connections to the monitoring port closed because they were too slow or evicted for a "
        "new one.",
    )
    waited: int = counter(
        "luxrelay_pages_waited",
        "Connections to the monitoring port delayed because their address was over its CPU budget.",
    )
    refused: int = counter(
        "luxrelay_pages_refused",
        "Connections to the monitoring port refused because their address was over its CPU budget.",
    )
    held: int = gauge(
        "luxrelay_pages_held", "Connections that the monitoring port currently holds."
    )


class _Phase(Enum):
    READING = auto()
    WAITING = auto()
    WRITING = auto()


@dataclass(slots=True, eq=False)
class _Client:
    """A client's connection to the page server."""

    stream: trio.SocketStream
    peer: str
    address: str
    """What it is counted under: its IPv4 address or IPv6 /64."""
    phase: _Phase = _Phase.READING
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    """Cancelled to evict it."""
    worker_cpu_s: float = 0.0


class PageServer:
    """Answers GET until it is stopped.

    Args:
        address: Where it listens; port 0 lets the system choose.
        make_page: Called with the target of the request, path and parameters, by any thread.
        rules: Its access rules and limits.
        name: The name of its thread.

    Raises:
        OSError: the port cannot be bound.
        OverflowError: there is no such port.

    """

    def __init__(
        self,
        address: tuple[str, int],
        make_page: Callable[[str], Page],
        rules: PageRules,
        *,
        name: str,
    ) -> None:
        self._make_page = make_page
        self._rules = rules
        self._slots: list[_Client] = []
        """The oldest first."""
        self._workers = trio.CapacityLimiter(math.inf)
        """The workers have no limit, or threads that were left behind could block the other
        pages."""
        self._delayed = DelayedConnections(DELAYED_MAX, DELAYED_PER_ADDRESS_MAX)
        self._refusals: Counter[str] = Counter()
        """Counts the refusals of each address in the second that ends at `_refusals_until`."""
        self._refusals_until = -math.inf
        self._asked = self._cut = self._waited = self._refused = 0
        sockets = listen_sorted(*address, BACKLOG)
        self.port: int = sockets[0].getsockname()[1]
        """Where it listens."""
        server = HttpServer(self, accepts_per_s=rules.accepts_per_s, slowness=rules.pace)
        self._loop = MeteredLoop(partial(server.start, sockets=sockets), name)
        try:
            self._loop.start()
        except BaseException:
            for each in sockets:
                each.close()
            raise

    def stats(self) -> PageStats:
        """Return a snapshot of the counters; any thread may call it."""
        return PageStats(
            asked=self._asked,
            cut=self._cut,
            waited=self._waited,
            refused=self._refused,
            held=self._delayed.total,
        )

    def stop(self) -> None:
        """Close the connections and free the port; a page that is being made is not awaited."""
        self._loop.stop()

    def admit(self, stream: trio.SocketStream, peer: str) -> Handler | None:
        """Serve, delay or refuse a connection, according to its address's budget."""
        client = _Client(stream, peer, Payer.at(peer).name)
        now = trio.current_time()
        if now >= self._refusals_until or len(self._refusals) >= REFUSED_ADDRESSES_MAX:
            self._refusals.clear()
            self._refusals_until = now + 1.0
        if self._refusals[client.address] >= REFUSALS_PER_S_MAX:
            self._refused += 1
            return None
        wait_s = self._charge(client)
        if not wait_s:
            return partial(self._serve, client) if self._take_slot(client) else None
        if self._delayed.add(client.address):
            self._waited += 1
            return partial(self._serve_later, client, wait_s)
        self._refusals[client.address] += 1
        self._refuse(client, wait_s)
        return None

    def evict(self) -> bool:
        """Free a slot; return False if a page is being made in each."""
        for phase in (_Phase.READING, _Phase.WRITING):
            if clients := [each for each in self._slots if each.phase is phase]:
                most = Counter(each.address for each in clients).most_common(1)[0][0]
                victim = next(each for each in clients if each.address == most)
                self._slots.remove(victim)
                self._cut += 1
                victim.scope.cancel()
                return True
        return False

    def accept_failed(self, error: OSError) -> None:
        """Report that a connection could not be accepted."""
        self._rules.fault("accept", error)

    def connection_failed(self, error: Exception) -> None:
        """Report an unexpected exception."""
        self._rules.fault("connection", error)

    def _charge(self, client: _Client) -> float:
        """Charge a connection and return 0, or return the seconds until the next try."""
        if self._rules.budget is None:
            return 0.0
        waiting = sum(
            each.address == client.address and each.phase is _Phase.WAITING for each in self._slots
        )
        if waiting >= max(1, self._rules.clients_max // 2):
            return RETRY_S
        return self._rules.budget.take(client.peer)

    def _take_slot(self, client: _Client) -> bool:
        if len(self._slots) >= self._rules.clients_max and not self.evict():
            return False
        self._slots.append(client)
        self._asked += 1
        return True

    def _refuse(self, client: _Client, wait_s: float) -> None:
        self._refused += 1
        why = self._rules.budget.refuse(client.peer, wait_s) if self._rules.budget else ""
        response = _error(HTTPStatus.TOO_MANY_REQUESTS, why)
        response.headers.append(("Retry-After", str(max(1, math.ceil(wait_s)))))
        refuse_unread(client.stream, response, "1.0")

    async def _serve_later(self, client: _Client, wait_s: float) -> None:
        until = trio.current_time() + DELAY_S
        try:
            while wait_s and (now := trio.current_time()) < until:
                await trio.sleep_until(min(now + max(wait_s, RETRY_S), until))
                wait_s = self._charge(client)
        finally:
            self._delayed.remove(client.address)
        if wait_s:
            self._refuse(client, wait_s)
        elif self._take_slot(client):
            await self._serve(client)

    async def _serve(self, client: _Client) -> None:
        try:
            with client.scope, suppress(trio.BrokenResourceError):  # the client has left
                await self._exchange(client)
        except trio.TooSlowError:
            self._cut += 1
        finally:
            if client in self._slots:
                self._slots.remove(client)
            if self._rules.budget is not None:
                spent_s = self._loop.task_cpu_s() + client.worker_cpu_s
                self._rules.budget.settle(client.peer, spent_s * 1e6)

    async def _exchange(self, client: _Client) -> None:
        connection = Http10Connection(client.stream, self._rules.timeout_s)
        request = None
        try:
            if (request := await connection.read_request()) is None:
                return
        except h11.RemoteProtocolError as error:
            response = _error(error.error_status_hint, describe_malformed(error))
        else:
            client.phase = _Phase.WAITING
            response = await self._response_to(client, request)
        client.phase = _Phase.WRITING
        await connection.respond(response, with_body=request is None or request.method != b"HEAD")
        # Closing with an unread body resets the connection; the client must see the end before.
        await client.stream.send_eof()

    async def _response_to(self, client: _Client, request: h11.Request) -> BufferedResponse:
        method, target = request.method.decode("ascii"), request.target.decode("ascii")
        origin = _header(request, b"origin")
        refusal = self._rules.gate.refusal(_header(request, b"host"), origin)
        if refusal is not None:
            hint = self._rules.hints[refusal.where]
            is_probe = method == "GET" and target.partition("?")[0] == self._rules.probe_path
            if is_probe and origin is None:
                page = await self._page(client, target)
                return _json(page.status, hint=f"for details under this name, {hint}")
            return _error(HTTPStatus.FORBIDDEN, refusal.why, hint=hint)
        if method != "GET":
            why = f"Unsupported method ({method!r})"
            response = _error(HTTPStatus.METHOD_NOT_ALLOWED, why, hint="only GET is supported")
            response.headers.append(("Allow", "GET"))
            return response
        return await self._page(client, target)

    async def _page(self, client: _Client, target: str) -> BufferedResponse:
        make = partial(self._make_in_worker, client, target)
        with trio.move_on_after(self._rules.page_timeout_s):
            return await trio.to_thread.run_sync(  # type: ignore[call-arg]  # outdated stubs
                make, abandon_on_cancel=True, limiter=self._workers
            )
        return _response(*TIMED_OUT)

    def _make_in_worker(self, client: _Client, target: str) -> BufferedResponse:
        began = time.thread_time()
        try:
            return _response(*self._make_page(target))
        except Exception as error:  # noqa: BLE001  a page that fails must not look empty
            self._rules.fault("page", error)
            return _error(HTTPStatus.INTERNAL_SERVER_ERROR, "see the log")
        finally:
            client.worker_cpu_s = time.thread_time() - began


def _header(request: h11.Request, wanted: bytes) -> str | None:
    """Return a header, with repeated ones joined, so that they match no allowed value."""
    values = [value.decode("latin-1") for name, value in request.headers if name == wanted]
    return ", ".join(values) if values else None


def _response(status: int, content_type: str, body: bytes) -> BufferedResponse:
    return BufferedResponse(
        status=status, content_type=content_type, body=body, headers=list(_HEADERS)
    )


def _json(status: int, **members: str) -> BufferedResponse:
    return _response(status, "application/json", json.dumps(members).encode() + b"\n")


def _error(status: int, why: str, **more: str) -> BufferedResponse:
    return _json(status, error=clean(why, _TEXT_MAX), **more)
