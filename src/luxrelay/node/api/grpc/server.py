"""`RelaySyncServer`: serves RelaySync and RelayNode over gRPC, in its own threads.

The store and the publisher are called from these threads. Any request gets a response or a status
whose text says what was wrong, and the server keeps running.

Source: LP-6421 §2.2, §8; 21-18 to 21-24, 21-56, 21-57; decisions P18, P22, P23, P34, P35, P37, J6.
"""

import time
from collections.abc import Callable, Container, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import partial
from typing import Any, ClassVar

import grpc
from google.protobuf import descriptor_pool
from google.protobuf.descriptor import FileDescriptor
from grpc_health.v1.health import SERVICE_NAME as HEALTH_NAME
from grpc_health.v1.health_pb2 import HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import add_HealthServicer_to_server
from grpc_reflection.v1alpha.reflection import SERVICE_NAME as REFLECTION_NAME
from grpc_reflection.v1alpha.reflection import enable_server_reflection

from luxrelay.base.limits.acceptor import AcceptorStats, GrpcAcceptor
from luxrelay.base.limits.connection_table import ConnectionTableConfig
from luxrelay.base.limits.cost import Payer, Price, price_of_piece
from luxrelay.base.limits.fair_queue import FairScheduler
from luxrelay.base.limits.fairness import PEER_RATES
from luxrelay.base.limits.metering import MeterStats, SharedMeter
from luxrelay.base.limits.peer_meter import PeerMeter
from luxrelay.base.limits.pending_calls import PendingRequests, ReflectionLimit
from luxrelay.base.limits.stream_limit import StreamLimiter
from luxrelay.base.proto import relay_node_pb2, relay_sync_pb2
from luxrelay.base.proto.relay_node_pb2_grpc import add_RelayNodeServicer_to_server
from luxrelay.base.proto.relay_sync_pb2_grpc import add_RelaySyncServicer_to_server
from luxrelay.bus.header import NamespaceId
from luxrelay.bus.policies.policy_pages import PolicySource
from luxrelay.errors import SyncUnreachableError, cannot_listen
from luxrelay.node.api.grpc.interceptor import AuthInterceptor, Guard
from luxrelay.node.api.grpc.node_service import NodeServicer
from luxrelay.node.api.grpc.readiness import ReadinessServicer
from luxrelay.node.sync.backing import (
    ArchiveFallback,
    FollowedNode,
    Handoff,
    Hold,
    PublishDoor,
    SyncStore,
)
from luxrelay.node.sync.calls import CallTracker
from luxrelay.node.sync.reading import SyncServicer
from luxrelay.node.sync.resolved_answers import Resolver
from luxrelay.node.sync.stats import SyncCounters, SyncServerStats
from luxrelay.node.sync.topic_answers import Directory
from luxrelay.sync.rpc.config import (
    FRAME_BYTES_MAX,
    SyncServerConfig,
)
from luxrelay.sync.rpc.seal_calls import Sealer
from luxrelay.sync.rpc.tls import ServerTls
from luxrelay.sync.rpc.uplink import BlobUplink


class MethodPool:
    """The default descriptor pool, extended to find a file by the name of a method.

    Server reflection (``file_containing_symbol``) asks a pool for the file that contains a symbol.
    protobuf's pool knows services and messages but not methods, such as
    ``lux.relay.v1.RelaySync.Reconcile``, so tools that describe a method would fail.
    """

    def __init__(self) -> None:
        self._pool: Any = descriptor_pool.Default()

    def FindFileContainingSymbol(self, name: str) -> Any:  # noqa: N802 - protobuf's name
        """Return the file of a symbol; a method's is its service's.

        Raises:
            KeyError: there is no such symbol.

        """
        try:
            return self._pool.FindFileContainingSymbol(name)
        except KeyError:
            service, _, method = name.rpartition(".")
            if not service:
                raise
            found = self._pool.FindServiceByName(service)
            if method not in found.methods_by_name:
                raise
            return found.file

    def __getattr__(self, name: str) -> Any:
        """Delegate everything else to the default pool."""
        return getattr(self._pool, name)


HANDSHAKE_MS = 10_000
"""A connection that has not become HTTP/2 by then is closed."""

STOP_S = 5.0
"""Seconds after which `stop` abandons a call that is blocked in a stuck store."""


class RelaySyncServer:
    """A gRPC server that serves a store and passes published messages to a publisher.

    Args:
        store: What is read; None answers every RelaySync call with UNIMPLEMENTED, so that clients
            ask another relay.
        config: Address and limits.
        clock_ms: Wall clock, Unix milliseconds.
        publisher: Takes published messages; None answers Publish with UNIMPLEMENTED.
        tls: Certificate and authorities, or a function that returns the current ones for each
            new connection and does not block; None serves without TLS.
        subscribed: Parent namespaces whose readers get a larger share (LP-6421 §6.2).
        handoff: Takes an archive's watermarks; None answers SetWatermarks with PERMISSION_DENIED.
        followed: Serves subscriptions; None answers Subscribe with UNIMPLEMENTED.
        counters: Counts the calls; may be shared with another server.
        guard: Checks the tokens of callers; None admits every caller.
        beyond: Serves what the store no longer has; None answers from the store alone.
        hold: What GetNamespaceHead waits for after a start; None for nothing.
        before_head: Called with the namespace before GetNamespaceHead reads its head.
        meter: The CPU budget of clients, shared by all ports of a node; None sets no limit.
        peers: The CPU budget of callers that prove a peer id; None treats them as clients.
        uplink: Limits the blob bytes sent; may be shared by all ports of a node.
        policies: Answers a frame of ExchangePolicies from an address; None for UNIMPLEMENTED.
        network: ``NAME/ID`` of a network that has an id, which GetNamespaceHead then reports.
        directory: The names of topics; None answers ListTopics with UNIMPLEMENTED.
        documents: Likewise the signed policies, for ListPolicyDocuments.
        resolver: Likewise the resolved time, for GetResolved.
        sealer: Likewise what answers GetSeal.

    """

    reflects: ClassVar[bool] = True
    """Whether server reflection is offered."""
    services: ClassVar[Sequence[tuple[FileDescriptor, str]]] = (
        (relay_sync_pb2.DESCRIPTOR, "RelaySync"),
        (relay_node_pb2.DESCRIPTOR, "RelayNode"),
    )
    """What is served, for health and reflection."""

    def __init__(
        self,
        store: SyncStore | None,
        config: SyncServerConfig | None = None,
        *,
        clock_ms: Callable[[], int],
        publisher: PublishDoor | None = None,
        handoff: Handoff | None = None,
        subscribed: Container[NamespaceId] = frozenset(),
        tls: ServerTls | Callable[[], ServerTls] | None = None,
        followed: FollowedNode | None = None,
        counters: SyncCounters | None = None,
        guard: Guard | None = None,
        beyond: ArchiveFallback | None = None,
        hold: Hold | None = None,
        before_head: Callable[[NamespaceId], None] | None = None,
        meter: SharedMeter | None = None,
        peers: PeerMeter | None = None,
        uplink: BlobUplink | None = None,
        policies: Callable[[bytes, str], bytes] | None = None,
        network: str = "",
        directory: Directory | None = None,
        documents: PolicySource | None = None,
        resolver: Resolver | None = None,
        sealer: Sealer | None = None,
    ) -> None:
        self.config = config or SyncServerConfig()
        self.meter = meter
        self._peers = peers
        self._counters = counters or SyncCounters()
        self._streams, self._publishers, self._subscribers = _stream_limiters(self.config)
        self._turns = FairScheduler(self.config.fairness, name="luxrelay-sync-turns")
        exempt = self.config._known_exempt  # noqa: SLF001
        tracker = partial(
            CallTracker,
            limit_local=self.config.limit_local,
            guards_format=self.config._guards_format,  # noqa: SLF001
            known_exempt=exempt if self.config.limit_known else exempt | PEER_RATES,
            meter=meter,
            peers=peers,
            record_call=self._record_call,
        )
        self._reading = tracker(self._counters, self._streams, self._turns)
        publishing = tracker(self._counters, self._publishers, self._turns)
        self._sync = SyncServicer(
            store,
            self.config,
            self._reading,
            clock_ms,
            subscribed=subscribed,
            beyond=beyond,
            hold=hold,
            before_head=before_head,
            network=network,
            directory=directory,
            resolver=resolver,
            sealer=sealer,
            documents=documents,
            uplink=uplink or BlobUplink(time.monotonic),
        )
        self._node = NodeServicer(
            publisher,
            handoff,
            self.config,
            publishing,
            clock_ms=clock_ms,
            followed=followed,
            following=tracker(self._counters, self._subscribers, self._turns),
            policies=policies,
        )
        self._tls = tls
        self._waiting, self._reflection_limit = _unauthenticated_limits(self.config)
        self._guard = guard
        self._inner_interceptors: Sequence[grpc.ServerInterceptor] = ()
        self._health = ReadinessServicer()
        self._server: grpc.Server | None = None
        self._pool: ThreadPoolExecutor | None = None
        self._acceptor: GrpcAcceptor | None = None

    def report_readiness(
        self,
        ready: Callable[[], bool],
        peer_id: bytes = b"",
        reaches: Callable[[bytes], bool] | None = None,
        *,
        refilled: Callable[[], bool] | None = None,
    ) -> None:
        """Answer health checks of the service ``luxrelay.ready``; ``ready`` must not block.

        By ``peer_id`` the relays that have a link with this one know that they need not poll it.
        ``reaches`` says whether the relay is connected to the peer of an id, and ``refilled``
        whether it has fetched its peers' messages.
        """
        self._health.ready, self._health.peer_id, self._health.reaches = ready, peer_id, reaches
        self._health.refilled = refilled

    def start(self) -> int:
        """Start serving; return the port, which the system chooses if the configured one is 0.

        Raises:
            SyncUnreachableError: the port cannot be opened (``sync.port``).

        """
        assert self._server is None, "a server starts once"
        acceptor = self._make_acceptor() if self.config.entrance else None
        port = acceptor.listen(self.config.host, self.config.port) if acceptor else 0
        pool = ThreadPoolExecutor(self.config.workers, thread_name_prefix="luxrelay-sync")
        server = grpc.server(
            pool,
            interceptors=[
                AuthInterceptor(
                    self._guard,
                    self._waiting,
                    self._reflection_limit,
                    self._counters.mishaps,
                    meter=self.meter,
                ),
                *self._inner_interceptors,
            ],
            options=self._options(),
            maximum_concurrent_rpcs=self.config.calls_max,
        )
        self._serve(server)
        self._describe(server)
        if acceptor is None:
            port = self._open_port(server, f"{self.config.host}:{self.config.port}")
        else:
            self._open_port(server, acceptor.inner)
        if not port:
            server.stop(None)
            pool.shutdown(wait=False)
            raise SyncUnreachableError(
                cannot_listen("gRPC cannot bind the port"),
                where=self.config.host,
                code="sync.port",
            )
        server.start()
        if acceptor is not None:
            acceptor.start()
        self._server, self._pool, self._acceptor = server, pool, acceptor
        return port

    def stop(self, grace_s: float = 1.0) -> None:
        """Refuse new calls, let running ones end for ``grace_s`` seconds, then cancel them.

        May be called twice, and before `start`.
        """
        server, self._server = self._server, None
        acceptor, self._acceptor = self._acceptor, None
        if acceptor is not None:
            acceptor.shut()
        if server is not None:
            self._health.enter_graceful_shutdown()
            server.stop(grace_s).wait(grace_s + STOP_S)
        if acceptor is not None:
            acceptor.close()
        self._waiting.close()
        self._reflection_limit.close()
        self._turns.shut()
        self._streams.close()
        self._publishers.close()
        self._subscribers.close()
        if self._pool is not None:
            # The calls have ended or been abandoned, so do not wait for their threads.
            self._pool.shutdown(wait=False)
            self._pool = None

    @property
    def counters(self) -> SyncCounters:
        """The counters of calls."""
        return self._counters

    @property
    def servicer(self) -> SyncServicer:
        """The RelaySync servicer, for transports other than gRPC."""
        return self._sync

    def stats(self) -> SyncServerStats:
        """Return a snapshot of the counters."""
        meters = [each.stats() for each in (self.meter, self._peers) if each] or [MeterStats()]
        acceptor = self._acceptor
        connections = AcceptorStats() if acceptor is None else acceptor.stats()
        return replace(
            self._counters.snapshot(),
            cost_refused=sum(each.refused for each in meters),
            cost_waited=sum(each.waited for each in meters),
            cost_strangers_s=sum(each.strangers_us for each in meters) / 1e6,
            cost_payers=sum(each.payers for each in meters),
            cost_pace=meters[0].pace,
            connections=connections.open,
            connections_refused=connections.refused,
            connections_crowded=connections.crowded,
            connections_silent=connections.silent,
            streams_crowded=sum(
                each.crowded for each in (self._streams, self._publishers, self._subscribers)
            ),
            waiting=self._turns.waiting,
            held_bytes=self._turns.held_bytes,
            stalled=self._turns.stalled,
        )

    def _make_acceptor(self) -> GrpcAcceptor:
        config = self.config
        return GrpcAcceptor(
            ConnectionTableConfig(
                places=config.connections_max,
                address_per_s=config.address_connections_per_s,
                address_burst=config.address_connections_burst,
            ),
            silence_s=HANDSHAKE_MS / 1000,
            accepts_per_s=config.accepts_per_s,
            pace=(lambda: 1.0) if self.meter is None else self.meter.pace,
            came=self._charge_connection,
            paid=self._charge_bytes,
        )

    def _charge_connection(self, host: str) -> None:
        if self.meter is not None:
            secure = self._tls is not None
            self.meter.settle(Payer.at(host), Price.CONNECTION + Price.GRPC_HANDSHAKE * secure)

    def _charge_bytes(self, host: str, size: int) -> float:
        """Charge the bytes of a client without a token; return the seconds until the next read."""
        return 0.0 if self.meter is None else _charge_piece(self.meter, Payer.at(host), size)

    def _record_call(
        self, peer: str, known: bool, relay: Payer | None
    ) -> AbstractContextManager[None]:
        acceptor, peers = self._acceptor, self._peers
        if acceptor is None:
            return nullcontext()
        if relay is None or peers is None:
            return acceptor.call(peer, known=known)
        paid = partial(_charge_piece, peers, relay)
        return acceptor.call(peer, known=known, connected=peers.is_connected(relay), paid=paid)

    def _open_port(self, server: grpc.Server, address: str) -> int:
        """Bind gRPC to an address; return its port, or 0 if that fails."""
        try:
            if self._tls is None:
                return server.add_insecure_port(address)
            if callable(self._tls):
                return server.add_secure_port(address, _renewed_credentials(self._tls))
            return server.add_secure_port(address, self._tls.credentials())
        except RuntimeError:
            return 0

    def _serve(self, server: grpc.Server) -> None:
        """Add the services."""
        add_RelaySyncServicer_to_server(self._sync, server)
        _serve_encoded(self._sync, server)
        add_RelayNodeServicer_to_server(self._node, server)

    def _describe(self, server: grpc.Server) -> None:
        """Add the health service and reflection, so that generic gRPC tools work."""
        names = [file.services_by_name[name].full_name for file, name in self.services]
        add_HealthServicer_to_server(self._health, server)
        for name in ("", *names):
            self._health.set(name, HealthCheckResponse.SERVING)
        if self.reflects:
            enable_server_reflection(
                [*names, HEALTH_NAME, REFLECTION_NAME], server, pool=MethodPool()
            )

    def _options(self) -> list[tuple[str, int]]:
        return [
            ("grpc.so_reuseport", 0),  # a second server on the port is an error, not a partner
            ("grpc.max_concurrent_streams", self.config.connection_streams_max),
            ("grpc.max_receive_message_length", self.config.request_bytes_max),
            # Above its default of 8 KiB gRPC refuses calls at random, and a JWT may be that long.
            ("grpc.max_metadata_size", 12 * 1024),
            ("grpc.absolute_max_metadata_size", 16 * 1024),
            ("grpc.max_send_message_length", FRAME_BYTES_MAX),
            # An evicted connection may stay open in gRPC for a moment.
            ("grpc.max_allowed_incoming_connections", _grpc_connections_max(self.config)),
            ("grpc.server_handshake_timeout_ms", HANDSHAKE_MS),
            ("grpc.max_connection_idle_ms", self.config.idle_ms),
            ("grpc.keepalive_time_ms", self.config.keepalive_ms),
            ("grpc.keepalive_timeout_ms", self.config.keepalive_timeout_ms),
            ("grpc.http2.ping_timeout_ms", self.config.keepalive_timeout_ms),
            ("grpc.http2.max_pings_without_data", 0),  # a subscriber sends none for hours
            ("grpc.http2.min_ping_interval_without_data_ms", self.config.keepalive_ms // 2),
        ]


def _renewed_credentials(current: Callable[[], ServerTls]) -> grpc.ServerCredentials:
    """Return credentials that gRPC reloads before each handshake."""
    used = current()

    def configuration() -> grpc.ServerCertificateConfiguration:
        pairs = [(used.key, used.certificate)]
        return grpc.ssl_server_certificate_configuration(pairs, used.client_ca or None)

    def changed() -> Any:
        nonlocal used
        before, used = used, current()
        return None if used is before else configuration()

    return grpc.dynamic_ssl_server_credentials(configuration(), changed, bool(used.client_ca))


def _charge_piece(meter: SharedMeter, payer: Payer, size: int) -> float:
    meter.settle(payer, price_of_piece(size))
    return meter.take(payer, 0.0)


def _grpc_connections_max(config: SyncServerConfig) -> int:
    return config.connections_max * (2 if config.entrance else 1)


def _unauthenticated_limits(config: SyncServerConfig) -> tuple[PendingRequests, ReflectionLimit]:
    """Return the limits on calls that need no token, which keep threads free for the others."""
    streams = config.streams_max + config.publishers_max + config.subscribers_max
    half = max(1, config.workers // 2)
    reflections = min(config.looks_max, max(1, config.workers - 1 - streams))
    return (
        PendingRequests(config.request_wait_s, min(config.address_waiting_max, half), half),
        ReflectionLimit(reflections, config.address_looks_max, config.look_s),
    )


def _stream_limiters(
    config: SyncServerConfig,
) -> tuple[StreamLimiter, StreamLimiter, StreamLimiter]:
    """Return the limiters of reading, publishing and subscribing streams."""
    return (
        StreamLimiter(
            config.streams_max,
            config.stream_s,
            name="luxrelay-sync-streams",
            kind="reading streams",
        ),
        StreamLimiter(
            config.publishers_max,
            config.publisher_s,
            name="luxrelay-sync-publishers",
            kind="Publish streams",
            share_max=config.peer_publishers_max,
            silent_s=config.publisher_silent_s,
        ),
        StreamLimiter(
            config.subscribers_max,
            config.publisher_s,
            name="luxrelay-sync-subscribers",
            kind="subscriptions",
            share_max=config.peer_subscribers_max,
        ),
    )


def _serve_encoded(servicer: SyncServicer, server: grpc.Server) -> None:
    """Register SyncNamespace without a serializer: the servicer encodes its frames itself."""
    handler: grpc.RpcMethodHandler[relay_sync_pb2.SyncRequest, bytes] = (
        grpc.unary_stream_rpc_method_handler(
            servicer.SyncNamespace,
            request_deserializer=relay_sync_pb2.SyncRequest.FromString,
            response_serializer=None,
        )
    )
    name = relay_sync_pb2.DESCRIPTOR.services_by_name["RelaySync"].full_name
    # A method that is registered later takes the place of the generated one.
    server.add_registered_method_handlers(name, {"SyncNamespace": handler})
