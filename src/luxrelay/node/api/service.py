"""The gateway of a relay: its HTTP and gRPC listeners, started and stopped together.

Source: docs/reference/http.md; LP-6490.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

import trio

from luxrelay.base.metrics import counter, gauge
from luxrelay.node.api.grpc.listeners import serve_grpc
from luxrelay.node.api.http.admin import AdminHandlers, admin_routes
from luxrelay.node.api.http.app import RoutedApp
from luxrelay.node.api.http.block_routes import BlockRoutes
from luxrelay.node.api.http.bodies import Bodies
from luxrelay.node.api.http.change_routes import change_routes
from luxrelay.node.api.http.connection import ServerCounters
from luxrelay.node.api.http.dashboard.live import Dashboard
from luxrelay.node.api.http.directory_routes import directory_routes
from luxrelay.node.api.http.erasure_routes import erasure_routes
from luxrelay.node.api.http.group_routes import GroupRoutes
from luxrelay.node.api.http.handlers import Handlers
from luxrelay.node.api.http.openapi import document_route
from luxrelay.node.api.http.period_routes import period_routes
from luxrelay.node.api.http.routes import public_routes
from luxrelay.node.api.http.server import GatewayPort
from luxrelay.node.api.http.stream_counters import StreamCounters
from luxrelay.node.api.http.streams import Streams
from luxrelay.node.api.http.table_routes import table_routes
from luxrelay.node.api.ports import named
from luxrelay.node.api.tls import GatewayTls
from luxrelay.node.core.access.auth import Scope
from luxrelay.node.core.groups.values import GroupStatus
from luxrelay.node.core.history.archive_fallback import OlderMessages
from luxrelay.node.core.history.store_and_archive import OlderStats
from luxrelay.node.core.relay import Relay
from luxrelay.node.net.scopes import ReadyReport
from luxrelay.node.sync.stats import SyncCounters
from luxrelay.sync.rpc.config import SyncServerConfig


@dataclass(frozen=True, slots=True, kw_only=True)
class GatewayStats:
    """What the gateway counts."""

    public: ServerCounters
    admin: ServerCounters
    streams: StreamCounters
    refused: dict[str, int] = counter(
        "luxrelay_gateway_requests_refused",
        "Requests of the public listener refused before their body was read, by code.",
        labels=("code",),
    )
    busy: int = counter(
        "luxrelay_gateway_busy", "Calls refused because too many waited for the store, or too long."
    )
    contained: dict[str, int] = field(default_factory=dict)
    """Failures that ended one connection, by kind."""
    older: OlderStats = field(default_factory=OlderStats)
    """What an archive was asked."""
    groups: Sequence[GroupStatus] = ()
    positions: int = gauge(
        "luxrelay_gateway_positions", "Positions in lanes that the relay keeps for subscriptions."
    )
    reader_bytes: int = gauge(
        "luxrelay_gateway_reader_bytes", "Memory that waits for readers; see answers_bytes_max."
    )
    readers_evicted: int = counter(
        "luxrelay_gateway_readers_evicted", "Slow readers disconnected to free that memory."
    )

    @classmethod
    def none(cls) -> GatewayStats:
        """Return those of a node without a gateway."""
        return cls(
            public=ServerCounters(),
            admin=ServerCounters(),
            streams=StreamCounters(),
            refused={},
            busy=0,
        )


class Addresses(NamedTuple):
    """Where a gateway answers, each ``host:port``; empty for what is off."""

    public: str
    admin: str
    grpc: str
    grpc_admin: str


async def _close_at_last(older: OlderMessages) -> None:
    """Give the connection to an archive up when the gateway ends."""
    try:
        await trio.sleep_forever()
    finally:
        older.close()


class GatewayService:
    """The gateway of one node."""

    def __init__(
        self,
        relay: Relay,
        dashboard: Dashboard,
        sync: SyncServerConfig,
        calls: SyncCounters,
        tls: Callable[[], GatewayTls] | None,
    ) -> None:
        """Build the listeners; gRPC's have the rates of ``sync``, and count in ``calls``.

        ``tls`` returns the current certificate, and is None if the relay has none.
        """
        config, meter = relay.config, relay.parts.meter
        self._relay = relay
        self._dashboard = dashboard
        self._serve_grpc = partial(serve_grpc, relay, sync, calls, tls)
        bodies = Bodies(config.bodies_bytes_max)
        self._streams = Streams(relay, bodies)
        version = str(relay.parts.info.get("version", ""))
        groups = GroupRoutes(relay)
        public = [*public_routes(Handlers(relay), self._streams), *groups.public()]
        public += [*directory_routes(relay), *period_routes(relay), *table_routes(relay)]
        public += [*change_routes(relay), *erasure_routes(relay)]
        blocks = BlockRoutes(relay, self._streams)
        public += [blocks.public(), *dashboard.routes()]
        public.append(document_route(public, "LuxRelay gateway", version))
        admin = [*admin_routes(AdminHandlers(relay.admin)), *groups.admin(), blocks.admin()]
        admin.append(document_route(admin, "LuxRelay admin calls", version))
        reading = frozenset({Scope.READ} if config.anonymous_read else ())
        self._public_app = RoutedApp(public, relay, anonymous=reading, listen=config.listen)
        admin_app = RoutedApp(admin, relay, anonymous=frozenset(), listen=config.admin_listen)
        pace = (lambda: 1.0) if meter is None else meter.pace
        self.public = GatewayPort(
            config.listen, self._public_app, config, bodies, memory=relay.memory, tls=tls, pace=pace
        )
        self.admin = GatewayPort(
            config.admin_listen, admin_app, config, memory=relay.memory, tls=tls, pace=pace
        )

    async def run(self, *, task_status: ReadyReport[Addresses] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled; ``task_status`` gets the addresses, empty for what is off.

        Raises:
            NodeError: a port cannot be had, or a group's file cannot be read.
            SyncUnreachableError: a port of gRPC cannot be had.

        """
        async with trio.open_nursery() as nursery:
            if self._relay.parts.older is not None:
                nursery.start_soon(_close_at_last, self._relay.parts.older)
            await nursery.start(self._relay.groups.run)
            with named("gateway", "listen"):
                public = await nursery.start(self.public.run)
            admin = ""
            if self._relay.config.admin_listen:
                with named("gateway", "admin_listen"):
                    admin = await nursery.start(self.admin.run)
            rpc = await nursery.start(self._serve_grpc)
            nursery.start_soon(self.public.faults.keep, "dashboard", self._dashboard.sample)
            task_status.started(Addresses(public, admin, *rpc))

    def stats(self) -> GatewayStats:
        """Return the counters as they stand; blocks, for the lag of groups."""
        relay = self._relay
        return GatewayStats(
            public=self.public.counters,
            admin=self.admin.counters,
            streams=self._streams.counters,
            refused=dict(self._public_app.refused),
            busy=relay.work.refused + relay.history.refused + relay.parts.load.refused,
            contained=dict(
                Counter(self.public.faults.counts()) + Counter(self.admin.faults.counts())
            ),
            older=relay.history.stats(),
            groups=relay.recent_groups(),
            positions=relay.positions,
            reader_bytes=relay.memory.held_bytes,
            readers_evicted=relay.memory.evicted,
        )
