"""A port of the gateway on the HTTP server: the budget, the slot and the TLS of each connection.

An unexpected exception is counted by kind and logged once a minute.

Source: LP-6490; ADR 0004; docs/reference/http.md.
"""

import logging
import math
from collections.abc import Callable
from functools import partial
from typing import Final

import h11
import trio

from luxrelay.base.forwarded import Proxies
from luxrelay.base.http.server import (
    BACKLOG,
    DelayedConnections,
    Handler,
    HttpServer,
    peek,
    refuse_unread,
)
from luxrelay.base.limits.listening import listen_sorted
from luxrelay.bus.model.rates import Exceeded
from luxrelay.errors import GatewayError, NodeError, cannot_listen, listen_hint
from luxrelay.node.api.http.bodies import Bodies
from luxrelay.node.api.http.connection import App, GatewayConnection, ServerCounters
from luxrelay.node.api.http.exchange import Stream
from luxrelay.node.api.http.paid_reads import HELD_S, PaidReads, no_charge
from luxrelay.node.api.http.problem import failure
from luxrelay.node.api.http.slots import ConnectionSlots, HttpSlot
from luxrelay.node.api.tls import GatewayTls
from luxrelay.node.core.config import GatewayConfig
from luxrelay.node.core.limits.capacity import Capacity
from luxrelay.node.core.limits.reader_memory import ReaderMemory
from luxrelay.node.core.limits.refusals import RefusalLog
from luxrelay.node.net.guarded import Faults
from luxrelay.node.net.scopes import ReadyReport

DELAYED_PER_ADDRESS_MAX: Final = 16
"""The most delayed connections of an address that is over budget; further ones get 429."""
DELAYED_MAX: Final = 256
"""The most delayed connections of all addresses together."""
SPARE_DESCRIPTORS: Final = 4
"""Connections evicted when descriptors have run out; other listeners want some too."""


class GatewayPort:
    """Listens on one address of the gateway, and serves each connection to it."""

    def __init__(
        self,
        listen: str,
        app: App,
        config: GatewayConfig,
        bodies: Bodies | None = None,
        *,
        memory: ReaderMemory,
        tls: Callable[[], GatewayTls] | None,
        pace: Callable[[], float] = lambda: 1.0,
    ) -> None:
        """Keep the parts, ``bodies`` may be shared; `run` opens the port.

        ``tls`` returns the certificate for each new connection.
        ``pace`` scales the CPU time that is charged to a caller: it returns 2 on a machine that
        is half as fast as the one on which those costs were measured.
        """
        self._tls = tls
        self._pace = pace
        self._listen = listen
        self.app = app
        self.config = config
        self._slots = ConnectionSlots(
            Capacity.of(config).connections,
            config.connections_per_address_max,
            config.newcomers_max,
            with_subscriptions=bool(config.connections_max),
        )
        self.bodies = bodies or Bodies(config.bodies_bytes_max)
        self.counters = ServerCounters()
        self.refusals = RefusalLog()
        self.proxies = Proxies(config.trusted_proxies)
        """The trusted proxies."""
        self._delayed = DelayedConnections(DELAYED_MAX, DELAYED_PER_ADDRESS_MAX)
        self.memory = memory
        self.faults = Faults(logger=logging.getLogger("luxrelay.node.gateway"))
        """Unexpected failures, each with the connection that caused it."""
        self.address = listen
        """Where it listens, with the port that the system chose."""

    @property
    def connections(self) -> int:
        """Connections open now."""
        return len(self._slots)

    async def run(self, *, task_status: ReadyReport[str] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled; ``task_status`` gets the address.

        Raises:
            NodeError: the port cannot be had.

        """
        host, _, port = self._listen.rpartition(":")
        try:
            sockets = listen_sorted(host, int(port), BACKLOG)
        except OSError as error:
            raise NodeError(
                cannot_listen(error), hint=listen_hint(error), where=self._listen
            ) from error
        self.address = f"{host}:{sockets[0].getsockname()[1]}"
        server = HttpServer(
            self,
            accepts_per_s=self.config.accepts_per_s,
            slowness=self._pace,
            is_proxy=self.proxies.trusts,
            spare_descriptors=SPARE_DESCRIPTORS,
        )
        async with trio.open_nursery() as nursery:
            server.start(nursery, sockets)
            task_status.started(self.address)

    def admit(self, stream: trio.SocketStream, peer: str) -> Handler | None:
        """Serve a connection now, or later if its address is over budget, or refuse it."""
        wait_s = 0.0 if self.proxies.trusts(peer) else self.app.connected(peer)
        # A token holder does not wait for the debt of others at its address.
        if not wait_s or self._shows_token(stream):
            return partial(self._serve, stream, peer)
        if self._delayed.add(peer):
            self.counters.held += 1
            return partial(self._serve_later, stream, peer, min(wait_s, HELD_S))
        self.counters.refused += 1
        self._refuse_at_once(stream, peer, wait_s)
        return None

    def evict(self) -> bool:
        """End one connection; return False if none may be evicted."""
        return self._slots.evict_one()

    def accept_failed(self, error: OSError) -> None:
        """Count and log that a connection could not be accepted."""
        self.faults.note("accept", error)

    def connection_failed(self, error: Exception) -> None:
        """Count and log an unexpected exception."""
        self.faults.note("http connection", error)

    def _shows_token(self, stream: trio.SocketStream) -> bool:
        if self.config.tls_certificate:
            return False
        return self.app.shows_token(peek(stream, self.config.head_bytes_max))

    def _refuse_at_once(self, stream: trio.SocketStream, peer: str, wait_s: float) -> None:
        """Answer 429 without parsing a request; with TLS a handshake would cost too much."""
        error = GatewayError(
            f"callers without a token at {peer} have used up their CPU budget",
            where="sync.stranger_ms_per_s",
            code="gateway.rate",
        )
        error.retry_after_ms, error.exceeded = math.ceil(1000 * wait_s), Exceeded.CPU
        self.refusals.note(error, peer)
        if not self.config.tls_certificate:
            refuse_unread(stream, failure(error), "1.1")

    async def _serve_later(self, stream: trio.SocketStream, peer: str, wait_s: float) -> None:
        """Serve an address that is over budget: it may show a token, or gets the reason."""
        try:
            await trio.sleep(wait_s)
        finally:
            self._delayed.remove(peer)
        await self._serve(stream, peer)

    async def _serve(self, raw: trio.SocketStream, peer: str) -> None:
        scope = trio.CancelScope()
        proxy = self.proxies.trusts(peer)
        slot = self._slots.enter(peer, scope.cancel, proxy=proxy)
        if slot is None:  # its request gets a place after all, or an answer that names the limit
            slot = HttpSlot(self._slots, peer, scope.cancel, proxy=proxy, counted=False)
        self.counters.crowded = self._slots.crowded
        self.counters.connections += 1
        self.counters.open += 1
        reads = PaidReads(raw)
        reads.begin(self.payer_of_heads(peer))
        stream: Stream = reads
        try:
            with scope:
                if self._tls is not None:
                    context = self._tls().http
                    stream = trio.SSLStream(reads, context, server_side=True, https_compatible=True)
                    with trio.fail_after(self.config.request_ms / 1000):
                        await stream.do_handshake()
                await GatewayConnection(self, stream, peer, slot, reads=reads).run()
        except (
            trio.BrokenResourceError,
            trio.ClosedResourceError,
            trio.TooSlowError,
            h11.LocalProtocolError,  # the client broke the protocol while it was being answered
        ):
            self.counters.broken += 1
        finally:
            self.counters.open -= 1
            self.counters.refused += not slot.counted
            slot.leave()

    def payer_of_heads(self, peer: str) -> Callable[[int], float]:
        """Return the function that charges reads to an address; a trusted proxy is not charged."""
        return no_charge if self.proxies.trusts(peer) else partial(self.app.read, peer)
