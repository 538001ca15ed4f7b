"""The gateway's two gRPC listeners, for applications and for administration.

Source: ADR 0002.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, cast

import grpc
import trio

from luxrelay.base.proto import relay_gateway_pb2
from luxrelay.base.proto.relay_gateway_pb2_grpc import (
    add_RelayAdminServicer_to_server,
    add_RelayGatewayServicer_to_server,
)
from luxrelay.bus.policies.policy_pages import PolicySource
from luxrelay.node.api.grpc.adapters import (
    BlockingArchive,
    RelayPublisher,
    TokenGuard,
    subscribe_as_caller,
)
from luxrelay.node.api.grpc.admin_service import AdminServicer
from luxrelay.node.api.grpc.gateway_service import GatewayServicer
from luxrelay.node.api.grpc.loop_bridge import LoopBridge
from luxrelay.node.api.grpc.server import RelaySyncServer
from luxrelay.node.api.grpc.subscriptions import GrpcSubscriptions
from luxrelay.node.api.grpc.topic_interceptor import TopicInterceptor
from luxrelay.node.api.ports import named
from luxrelay.node.api.tls import GatewayTls
from luxrelay.node.core.access.auth import Scope
from luxrelay.node.core.config import GatewayConfig
from luxrelay.node.core.limits.capacity import Capacity
from luxrelay.node.core.relay import Relay
from luxrelay.node.net.scopes import ReadyReport
from luxrelay.node.sync.stats import SyncCounters
from luxrelay.sync.rpc.config import SyncServerConfig
from luxrelay.sync.rpc.tls import ServerTls

_Tls = Callable[[], ServerTls] | None


class _PublicServer(RelaySyncServer):
    """What the sync port serves, and RelayGateway, with the gateway's tokens and rates."""

    services = (*RelaySyncServer.services, (relay_gateway_pb2.DESCRIPTOR, "RelayGateway"))

    def __init__(
        self, relay: Relay, sync: SyncServerConfig, counters: SyncCounters, tls: _Tls
    ) -> None:
        parts, config, listen = relay.parts, relay.config, relay.config.grpc_listen
        anonymous = frozenset({Scope.READ} if config.reads_without_token(listen) else ())
        limits = _limits(
            listen,
            sync,
            config,
            workers=64,
            streams_max=24,
            publishers_max=8,
            subscribers_max=min(24, Capacity.of(config).subscribers),
            looks_max=4,
        )
        super().__init__(
            parts.store,
            limits,
            meter=parts.meter,
            clock_ms=parts.clock_ms,
            publisher=RelayPublisher(relay),
            followed=GrpcSubscriptions(partial(subscribe_as_caller, relay)),
            beyond=None if parts.older is None else BlockingArchive(relay.history),
            hold=parts.ingest.barrier.hold,
            before_head=parts.ingest.barrier.before_head,
            guard=TokenGuard(relay, anonymous),
            tls=tls,
            counters=counters,
            directory=parts.names,
            resolver=parts.resolved,
            sealer=None if parts.seals is None else parts.seals.answer_in_thread,
            documents=PolicySource(
                parts.info.get("network", ""), lambda: parts.policies.chains, parts.hosted
            ),
        )
        self._gateway = GatewayServicer(relay, LoopBridge(), self._reading)
        self._inner_interceptors = [TopicInterceptor(relay)]
        fitness = parts.fitness
        self.report_readiness(lambda: fitness.look().ready, refilled=fitness.is_refilled)

    def _serve(self, server: grpc.Server) -> None:
        super()._serve(server)
        add_RelayGatewayServicer_to_server(self._gateway, server)


class _AdminServer(RelaySyncServer):
    """A gRPC server that offers only the service RelayAdmin."""

    reflects = False
    services = ((relay_gateway_pb2.DESCRIPTOR, "RelayAdmin"),)

    def __init__(
        self, relay: Relay, sync: SyncServerConfig, counters: SyncCounters, tls: _Tls
    ) -> None:
        limits = _limits(
            relay.config.grpc_admin_listen,
            sync,
            relay.config,
            workers=16,
            streams_max=1,
            publishers_max=0,
            subscribers_max=0,
            looks_max=2,
        )
        super().__init__(
            None,
            limits,
            clock_ms=relay.parts.clock_ms,
            guard=TokenGuard(relay, frozenset()),
            tls=tls,
            counters=counters,
        )
        self._admin = AdminServicer(relay.admin, LoopBridge(), self._reading)

    def _serve(self, server: grpc.Server) -> None:
        add_RelayAdminServicer_to_server(self._admin, server)


async def serve_grpc(
    relay: Relay,
    sync: SyncServerConfig,
    counters: SyncCounters,
    tls: Callable[[], GatewayTls] | None,
    *,
    task_status: ReadyReport[list[str]] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve until cancelled; ``task_status`` gets both addresses, empty for one that is off.

    Raises:
        SyncUnreachableError: a port cannot be opened.

    """
    started: list[RelaySyncServer] = []
    addresses = []
    current = None if tls is None else lambda: cast("ServerTls", tls().grpc)
    try:
        for key, listen, kind in (
            ("grpc_listen", relay.config.grpc_listen, _PublicServer),
            ("grpc_admin_listen", relay.config.grpc_admin_listen, _AdminServer),
        ):
            if not listen:
                addresses.append("")
                continue
            server = kind(relay, sync, counters, current)
            with named("gateway", key):
                port = server.start()
            started.append(server)
            addresses.append(f"{listen.rpartition(':')[0]}:{port}")
        task_status.started(addresses)
        await trio.sleep_forever()
    finally:
        with trio.CancelScope(shield=True):  # their threads may still call into the loop
            for each in started:
                await trio.to_thread.run_sync(each.stop, 1.0)


def _limits(
    listen: str, sync: SyncServerConfig, config: GatewayConfig, **threads: Any
) -> SyncServerConfig:
    """Return the window and rates of the sync port with the limits of the gateway."""
    host, _, port = listen.rpartition(":")
    return replace(
        sync,
        host=host,
        port=int(port),
        connections_max=Capacity.of(config).connections,
        idle_ms=config.idle_ms,
        request_wait_s=config.request_ms / 1000,
        publish_items_max=config.publish_items_max,
        page_messages_max=config.page_messages_max,
        page_bytes_max=config.page_bytes_max,
        heads_read=config.heads_max,
        fairness=replace(sync.fairness, stall_s=config.stall_ms / 1000),
        subscription_namespaces_max=config.subscription_namespaces_max,
        **threads,
    )
