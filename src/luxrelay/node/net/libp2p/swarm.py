"""`RelaySwarm`: py-libp2p's swarm without its own connection management.

It works around these faults of the library:

- An inbound slot is released when the swarm ends, not the connection, so after ``inbound_max``
  connections every later one is refused. `inbound` manages the slots instead.
- The swarm dials peers that it has heard of and prunes connections by its own rules. The relay's
  diversity and score rules must decide both.
- A peer that disconnects leaves its data in the peer store.
- An exception in any stream handler ends every connection.

Source: decision G21.
"""

import math
import struct
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple, cast

import trio
from libp2p.abc import IMuxedConn, INetConn, INetStream
from libp2p.io.abc import ReadWriteCloser
from libp2p.io.exceptions import IOException
from libp2p.network.auto_connector import AutoConnector
from libp2p.network.config import ConnectionConfig, RetryConfig
from libp2p.network.connection.swarm_connection import SwarmConn
from libp2p.network.exceptions import SwarmException
from libp2p.network.swarm import Swarm
from libp2p.peer.id import ID
from libp2p.peer.peerstore import PeerStore
from libp2p.rcmgr import Direction
from libp2p.stream_muxer.yamux.yamux import FLAG_SYN, TYPE_PING, YAMUX_HEADER_FORMAT
from libp2p.tools.anyio_service.api import InternalManagerAPI
from multiaddr import Multiaddr

from luxrelay.base.limits.peer_meter import PeerMeter
from luxrelay.base.metrics import counter
from luxrelay.gossip import PeerId
from luxrelay.node.net.charging import Charges
from luxrelay.node.net.config import NetConfig
from luxrelay.node.net.connections import ConnectionLimits
from luxrelay.node.net.guarded import Faults
from luxrelay.node.net.handshakes import HandshakeLimiter
from luxrelay.node.net.libp2p.inbound import Inbound, InboundCounters
from luxrelay.node.net.libp2p.negotiation import Instance, NoiseYamuxUpgrader
from luxrelay.node.net.libp2p.transport import RelayTcp
from luxrelay.node.net.libp2p.yamux import GuardedStream, GuardedYamux

_HEADER: Final = struct.Struct(YAMUX_HEADER_FORMAT)
_POLL_S: Final = 0.02
_PROBES_MAX: Final = 10
"""The most pings to a silent peer while data queued ahead of the ping is still moving."""
_VALUE: Final = 0x4C585250
"""The ping's payload; any frame counts as the answer."""


async def answers(muxed: IMuxedConn, seconds: float) -> bool:
    """Ping the peer; return whether it sends any frame within ``seconds``.

    The multiplexer counts missed pings, and resets that count at each frame.
    """
    if not isinstance(muxed, GuardedYamux) or muxed.is_closed:
        return False
    muxed._misses = max(1, muxed._misses)  # noqa: SLF001  the only sign of silence
    with trio.move_on_after(seconds):
        try:
            await muxed.write_frame(_HEADER.pack(0, TYPE_PING, FLAG_SYN, 0, _VALUE))
        except IOException:
            return False
        while muxed._misses:  # noqa: SLF001 - set by the reader of the connection
            if muxed.is_closed:
                return False
            await trio.sleep(_POLL_S)
        return True
    return False


async def answers_behind(
    muxed: IMuxedConn, seconds: float, taken: Callable[[], tuple[int, int] | None]
) -> bool:
    """Do as `answers` does, but keep waiting while data queued ahead of the ping is moving.

    A narrow link may need longer for its queued data than a silent peer is allowed.

    Args:
        muxed: The connection.
        seconds: The timeout, renewed each time that data has moved.
        taken: Returns the unacknowledged and the acknowledged bytes; None if the system does not
            report them.

    """
    before = taken()
    for _ in range(_PROBES_MAX):
        if await answers(muxed, seconds):
            return True
        after = taken()
        if before is None or after is None or not after[0] or after[1] <= before[1]:
            return False
        before = after
    return False


@dataclass(slots=True)
class SwarmCounters(InboundCounters):
    """What happened to connections and streams of one host."""

    banned_refused: int = counter(
        "luxrelay_net_banned_refused",
        "Connections closed because the peer is banned, or is not in the roster.",
    )
    replaced: int = counter(
        "luxrelay_net_replaced", "Idle connections replaced by a newer connection of the same peer."
    )
    duplicates_refused: int = 0
    """Connections closed because the peer had `peer_connections_max` already."""
    handler_errors: int = 0
    """Stream handlers that ended in an exception; the stream is reset, nothing else happens."""


class _RefusedError(SwarmException):
    """The peer has too many connections, is banned, or is ourselves."""


class _IdleConnector(AutoConnector):
    """Never dials, because the driver chooses the peers."""

    async def run_background_task(self, nursery: trio.Nursery) -> None:
        """Do nothing."""

    async def maybe_connect(self) -> None:
        """Do nothing."""

    def record_disconnect(self, peer_id: ID) -> None:
        """Do nothing."""


class _GuardedManager:
    """Wraps the library's task manager so that a failing task ends no other.

    The library runs both halves of each connection in the swarm's own nursery, so an exception in
    one would end all connections, and the node.
    """

    def __init__(self, manager: InternalManagerAPI, faults: Faults) -> None:
        self._manager = manager
        self._faults = faults

    def __getattr__(self, name: str) -> object:
        """Delegate everything but `run_task` to the library."""
        return getattr(self._manager, name)

    def run_task(
        self, work: Callable[..., Awaitable[object]], *args: object, name: str | None = None
    ) -> None:
        """Run the work; if it fails, close the object that it belongs to."""
        self._manager.run_task(self._run, work, *args, name=name)

    async def _run(self, work: Callable[..., Awaitable[object]], *args: object) -> None:
        if await self._faults.run("connection", work, *args):
            return
        close = getattr(getattr(work, "__self__", None), "close", None)
        if close is not None and not isinstance(getattr(work, "__self__", None), Swarm):
            await self._faults.run("connection", close)


class ConnectionAdmission(NamedTuple):
    """What decides whether a connection is taken, and who pays for it."""

    handshakes: HandshakeLimiter
    charges: Charges
    peer_meter: PeerMeter | None
    """Notified of each connection, so that a peer has its budget while it is connected."""
    refuses: Callable[[PeerId], bool]
    """Returns whether a peer is refused, whichever side dialled."""


class RelaySwarm(Swarm):
    """Connections and streams of one host, within the bounds of its `NetConfig`.

    Args:
        peer_id: The host's.
        peerstore: Has its keys.
        upgrader: Does the handshakes.
        transport: Dials and listens.
        config: Bounds.
        admission: Who may connect, and at whose expense.
        faults: Counts the exceptions of tasks.
        on_change: Called when a connection begins or ends.
        on_lost: Called with the reason when a peer's last connection ends.

    """

    def __init__(
        self,
        peer_id: ID,
        peerstore: PeerStore,
        upgrader: NoiseYamuxUpgrader,
        transport: RelayTcp,
        config: NetConfig,
        *,
        admission: ConnectionAdmission,
        faults: Faults,
        on_change: Callable[[], None],
        on_lost: Callable[[PeerId, str], None],
    ) -> None:
        self.config = config
        self.counters = SwarmCounters()
        self._on_change, self._on_lost = on_change, on_lost
        self._refuses, self.peer_meter = admission.refuses, admission.peer_meter
        self._metered: dict[INetConn, tuple[bytes, str]] = {}
        self.faults = faults
        self._registry = transport.registry
        self.limits = ConnectionLimits(config)
        self._dialled_hosts: dict[INetConn, str] = {}
        self._since: dict[INetConn, float] = {}
        """When each connection was registered."""
        total = config.inbound_max + config.outbound_max
        super().__init__(
            peer_id,
            peerstore,
            upgrader,
            [transport],
            RetryConfig(max_retries=0),
            ConnectionConfig(
                max_connections=total,
                min_connections=config.outbound_max,  # the library's inbound cap is the difference
                low_watermark=total,
                high_watermark=total,
                max_connections_per_peer=config.peer_connections_max,
                inbound_upgrade_timeout=config.handshake_timeout_s,
                outbound_upgrade_timeout=config.handshake_timeout_s,
            ),
        )
        self.auto_connector = _IdleConnector(self)
        self.inbound = Inbound(
            config,
            upgrader,
            self.limits,
            handshakes=admission.handshakes,
            charges=admission.charges,
            add=partial(self.add_conn, direction="inbound"),
            unwanted=_RefusedError,
            counters=self.counters,
        )

    @property
    def manager(self) -> InternalManagerAPI:
        """The task manager, wrapped so that each task fails alone."""
        return cast("InternalManagerAPI", _GuardedManager(self._manager, self.faults))

    def count(self, *, outbound: bool) -> int:
        """Open connections in one direction."""
        return sum(went_out(conn) == outbound for conn in self.get_connections())

    async def _handle_inbound_connection(
        self, read_write_closer: ReadWriteCloser, maddr: Multiaddr
    ) -> None:
        del maddr
        await self.inbound.serve(read_write_closer)

    async def add_conn(self, muxed_conn: IMuxedConn, direction: str = "unknown") -> SwarmConn:
        """Register a connection and serve its streams.

        Raises:
            SwarmException: It is one too many for this peer, the peer is banned, or it is us.

        """
        if self._refuses(PeerId(muxed_conn.peer_id.to_bytes())):
            self.counters.banned_refused += 1
            await muxed_conn.close()
            raise _RefusedError(f"{muxed_conn.peer_id} is not let in")
        peer_id = muxed_conn.peer_id
        if peer_id == self.self_id or (
            self._full(peer_id, 1) and not await self._free_slot_for(muxed_conn)
        ):
            self.counters.duplicates_refused += 1
            await muxed_conn.close()
            raise _RefusedError(f"no further connection with {peer_id}")
        older = self.get_connections(peer_id)
        conn = await self._started(muxed_conn, direction)
        self._since[conn] = trio.current_time()
        if self.peer_meter is not None and conn in self.get_connections(peer_id):
            self._metered[conn] = peer_id.to_bytes(), host_of(conn)
            self.peer_meter.connected(*self._metered[conn])
        if went_out(conn):
            self._dialled_hosts[conn] = host_of(conn)
            self.limits.opened(self._dialled_hosts[conn])
        if self._full(peer_id, 0) and not await self._prevails(conn):
            self.counters.duplicates_refused += 1
            await conn.close()
            raise _RefusedError(f"no further connection with {peer_id}")
        if older:
            self.manager.run_task(self._probe, older)
        return conn

    async def _started(self, muxed_conn: IMuxedConn, direction: str) -> SwarmConn:
        try:
            with trio.fail_after(self.config.handshake_timeout_s):  # the library waits for ever
                return await super().add_conn(muxed_conn, direction)
        except trio.TooSlowError:
            await muxed_conn.close()
            raise SwarmException(
                f"the connection with {muxed_conn.peer_id} does not start"
            ) from None

    def _full(self, peer_id: ID, more: int) -> bool:
        held = sum(not conn.is_closed for conn in self.connections.get(peer_id, ()))
        return held + more > self.config.peer_connections_max

    async def _free_slot_for(self, muxed_conn: IMuxedConn) -> bool:
        """Try to free a slot for a new connection of a peer at its limit; return whether it did.

        The new connection has proven the identity, so it replaces a silent one.
        """
        peer_id, outbound = muxed_conn.peer_id, muxed_conn.is_initiator
        for conn in self._crossing(peer_id, outbound=outbound):
            if self._kept(peer_id, outbound=outbound):
                self.counters.replaced += 1
                await conn.close()
                return not self._full(peer_id, 1)
        await self._probe(self.get_connections(peer_id))
        return not self._full(peer_id, 1)

    async def _prevails(self, conn: SwarmConn) -> bool:
        """Whether to keep a connection although another was registered while it started."""
        peer_id, outbound = conn.muxed_conn.peer_id, went_out(conn)
        crossing = self._crossing(peer_id, outbound=outbound)
        if not crossing or not self._kept(peer_id, outbound=outbound):
            return False
        self.counters.replaced += 1
        await crossing[0].close()
        return not self._full(peer_id, 0)

    def _crossing(self, peer_id: ID, *, outbound: bool) -> list[INetConn]:
        """Return a peer's recent connections in the other direction.

        Two peers that dial each other at once could each take the other for silent, or close the
        connection that the other keeps, because neither connection has started at both ends.
        """
        young = trio.current_time() - self.config.handshake_timeout_s
        return [
            conn
            for conn in self.get_connections(peer_id)
            if went_out(conn) != outbound and self._since.get(conn, math.inf) > young
        ]

    def _kept(self, peer_id: ID, *, outbound: bool) -> bool:
        """Whether both ends keep the connection of this direction: the one the lower id dialled."""
        return outbound == (self.self_id.to_bytes() < peer_id.to_bytes())

    async def _probe(self, conns: Sequence[INetConn]) -> None:
        await self.probe(conns, self.config.probe_timeout_s)

    async def probe(self, conns: Sequence[INetConn], seconds: float) -> None:
        """Close those of the connections that do not answer a ping within ``seconds``."""
        async with trio.open_nursery() as nursery:
            for conn in conns:
                self.faults.start(nursery, "probe", self._close_if_silent, conn, seconds)

    async def _close_if_silent(self, conn: INetConn, seconds: float) -> None:
        taken = partial(self._taken, conn)
        if conn.is_closed or await answers_behind(conn.muxed_conn, seconds, taken):
            return
        if not conn.is_closed:
            self.counters.replaced += 1
            await conn.close()

    def _taken(self, conn: INetConn) -> tuple[int, int] | None:
        """Return the kernel's byte counts of a connection; see `answers_behind`."""
        remote = remote_of(conn)
        there = (each for each in self._registry.open if each.get_remote_address() == remote)
        stream = next(there, None)
        return None if stream is None else stream.taken()

    def remove_conn(self, swarm_conn: SwarmConn) -> None:
        """Forget the connection, and all data of peers that have none left."""
        super().remove_conn(swarm_conn)
        muxed = swarm_conn.muxed_conn
        if isinstance(muxed, GuardedYamux) and not self.get_connections(muxed.peer_id):
            self._on_lost(PeerId(muxed.peer_id.to_bytes()), muxed.cause.value)
        self._since.pop(swarm_conn, None)
        if self.peer_meter is not None and swarm_conn in self._metered:
            self.peer_meter.disconnected(*self._metered.pop(swarm_conn))
        dialled = self._dialled_hosts.pop(swarm_conn, None)
        if dialled is not None:
            self.limits.closed(dialled)
        for peer_id in self.peerstore.peer_ids():
            if peer_id not in self.connections and peer_id != self.self_id:
                self.peerstore.clear_peerdata(peer_id)
        self._on_change()

    async def notify_connected(self, conn: INetConn) -> None:
        """Notify the watchers of a new connection."""
        self._on_change()
        await super().notify_connected(conn)

    async def _notify(self, method: str, *args: object) -> None:
        # The library starts a task for each of its watchers, and none of them watches streams.
        if method not in {"opened_stream", "closed_stream"}:
            await super()._notify(method, *args)

    def _trim_connections(self, peer_id: ID) -> None:
        """Do nothing: `add_conn` chooses among a peer's connections."""

    def _schedule_prune(self) -> None:
        """Do nothing: only the relay prunes connections."""

    def _schedule_auto_connect(self) -> None:
        """Do nothing: only the relay dials peers."""

    def guard_handler(
        self, handler: Callable[[INetStream], Awaitable[None]]
    ) -> Callable[[INetStream], Awaitable[None]]:
        """Wrap a handler so that an exception resets its stream and is counted."""

        async def guarded(stream: INetStream) -> None:
            if await self.faults.run("stream", handler, stream):
                _abandon(stream)
                return
            self.counters.handler_errors += 1
            with self.faults.contained("reset"):
                await stream.reset()

        return guarded


def _abandon(stream: INetStream) -> None:
    """Discard what the peer still sends on a stream whose handler has ended."""
    muxed = getattr(stream, "muxed_stream", None)
    if isinstance(muxed, GuardedStream):
        muxed.abandon()


def went_out(conn: INetConn) -> bool:
    """Whether we dialled the connection."""
    return isinstance(conn, SwarmConn) and conn.direction == Direction.OUTBOUND


def remote_host(connection: object) -> str:
    """The IP address of the other end; empty if unknown."""
    ask = getattr(connection, "get_remote_address", None)
    remote = ask() if ask is not None else None
    return str(remote[0]) if remote else ""


def remote_of(conn: INetConn) -> tuple[str, int] | None:
    """IP address and port of the other end of an established connection."""
    ask = getattr(getattr(conn.muxed_conn, "secured_conn", None), "get_remote_address", None)
    remote = ask() if ask is not None else None
    return (str(remote[0]), int(remote[1])) if remote else None


def host_of(conn: INetConn) -> str:
    """The IP address of the other end of an established connection."""
    return remote_host(getattr(conn.muxed_conn, "secured_conn", None))


def instance_of(conn: INetConn) -> Instance:
    """The running node at the other end of an established connection."""
    assert isinstance(conn.muxed_conn, GuardedYamux)
    return Instance.of(conn.muxed_conn.secured_conn)
