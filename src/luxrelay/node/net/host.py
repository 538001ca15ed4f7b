"""`RelayHost`: one libp2p identity that listens, dials and opens streams.

It decides which connections the limits admit and when a connection has ended; it does not know what
is sent on streams. py-libp2p supplies the host and transport only, and
`luxrelay.node.net.libp2p` replaces the parts that lack limits. The limits are the fields of
`NetConfig`.

Keepalive is Yamux's own ping, which every libp2p implementation answers, instead of the ping
protocol. The ping protocol is answered too.

Source: LP-6420 §1.1; decisions G29, G21.
"""

import contextlib
import math
import time
from collections import OrderedDict
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial
from statistics import median_low
from typing import Final

import trio
from libp2p.abc import INetConn, INetStream
from libp2p.crypto.ed25519 import create_new_key_pair
from libp2p.crypto.x25519 import create_new_key_pair as new_noise_key_pair
from libp2p.custom_types import TProtocol
from libp2p.exceptions import BaseLibp2pError
from libp2p.peer.id import ID
from libp2p.peer.peerstore import PeerStore
from libp2p.security.noise.transport import Transport as NoiseTransport
from libp2p.tools.anyio_service import TrioManager

from luxrelay.base.conduct import Cause
from luxrelay.base.limits.peer_meter import PeerMeter
from luxrelay.base.metrics import counter, gauge
from luxrelay.base.observers import Observers
from luxrelay.errors import AddressError, ConfigError, NetError, cannot_listen, listen_hint
from luxrelay.gossip import PeerId
from luxrelay.node.net.addresses import (
    TcpAddress,
    parse_address,
    parse_listen_address,
    parse_peer_address,
    peer_text,
)
from luxrelay.node.net.bans import Ban, BanList, steady_ms
from luxrelay.node.net.charging import Charges, Meter
from luxrelay.node.net.config import NetConfig
from luxrelay.node.net.dialler import Dialler
from luxrelay.node.net.guarded import Faults
from luxrelay.node.net.handshakes import HandshakeLimiter
from luxrelay.node.net.libp2p.basic_host import BoundedHost, is_live
from luxrelay.node.net.libp2p.identify import (
    IDENTIFY,
    IDENTIFY_PUSH,
    identify_message,
    send_identify,
)
from luxrelay.node.net.libp2p.logs import quiet_libp2p
from luxrelay.node.net.libp2p.negotiation import (
    Instance,
    NoiseYamuxUpgrader,
    UnsupportedProtocolError,
)
from luxrelay.node.net.libp2p.resolver import NameResolver
from luxrelay.node.net.libp2p.swarm import (
    ConnectionAdmission,
    RelaySwarm,
    SwarmCounters,
    host_of,
    remote_of,
    went_out,
)
from luxrelay.node.net.libp2p.transport import RelayTcp, RelayTcpStream, SocketRegistry, is_here
from luxrelay.node.net.libp2p.yamux import GuardedYamux, MuxCounters
from luxrelay.node.net.partners import Gate, OpenGate
from luxrelay.node.net.records import ADDRESSES_MAX, is_everywhere, nearness, seal
from luxrelay.node.net.scopes import ReadyReport, shielded
from luxrelay.node.net.streams import RelayStream, StreamHandler
from luxrelay.node.net.unread import UnreadBudget

_THIS_MACHINE: Final = 2
_SLOW_UNSENT: Final = 16 * 1024
"""The kernel's limit on unsent bytes for a slow peer, in addition to those in flight."""


_SEED_BYTES: Final = 32
_CLOSE_S: Final = 2.0
"""Seconds allowed for closing one connection gracefully, even when cancelled."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HostStats:
    """A snapshot of one host."""

    inbound: int = gauge(
        "luxrelay_net_connections", "Open connections by direction.", series=("direction", "in")
    )
    outbound: int = gauge("luxrelay_net_connections", series=("direction", "out"))
    peers: int = gauge("relay_peer_count", "Peers connected.")
    bytes_in: int = counter(
        "luxrelay_net_bytes_in", "Bytes received by libp2p, including encryption and framing."
    )
    bytes_out: int = counter(
        "luxrelay_net_bytes_out", "Bytes sent by libp2p, including encryption and framing."
    )
    swarm: SwarmCounters
    """Counters of connections and handlers."""
    mux: MuxCounters
    """Counters of the limits that the multiplexers enforced."""
    accept_errors: int = counter(
        "luxrelay_net_accept_errors",
        "Failures to accept a connection, for example for lack of file descriptors.",
    )
    held_back: int = counter(
        "luxrelay_net_held_back",
        "Checks that found a connection with as much data in flight as its path carries.",
    )
    unread: int = gauge(
        "luxrelay_net_unread_bytes", "Bytes received from all peers and not yet read."
    )
    held: int = counter(
        "luxrelay_net_held",
        "Pauses in reading a connection because its address was over its CPU budget.",
    )


class RelayHost:
    """One identity on the network: listens, dials, opens streams, serves handlers.

    Args:
        seed: 32 bytes of Ed25519 seed; the peer id follows from it (G7).
        config: Bounds and listen addresses.
        bans: The banned peers; None for an empty list in memory.
        clock_ms: The wall clock, for the sequence numbers of our records and to show when bans end.
        steady_ms: A monotonic clock in milliseconds, for bans.
        meter: The CPU meter for inbound connections of unconfigured peers; None charges nothing.
        gate: Who may connect, and who is a partner; None lets everybody in.

    Raises:
        ConfigError: The seed has another length.
        AddressError: A listen address cannot be parsed.

    """

    def __init__(
        self,
        seed: bytes,
        config: NetConfig,
        *,
        bans: BanList | None = None,
        clock_ms: Callable[[], int] = lambda: time.time_ns() // 1_000_000,
        steady_ms: Callable[[], int] = steady_ms,
        meter: Meter | None = None,
        gate: Gate | None = None,
    ) -> None:
        if len(seed) != _SEED_BYTES:
            raise ConfigError(
                f"An identity seed has {_SEED_BYTES} bytes, not {len(seed)}",
                where="RelayHost",
                hint="`luxrelay keys new` makes one",
            )
        quiet_libp2p()
        self.config = config
        self._gate = gate = gate or OpenGate()
        self._for_partners: set[str] = set()
        self.not_admitted: Observers[PeerId] = Observers()
        """Notified of a peer whose connection the gate has refused."""
        self.bans = bans if bans is not None else BanList(config.bans_max)
        self.wall_ms, self.steady_ms = clock_ms, steady_ms
        self.heard_ms = steady_ms()
        """When the last byte of any peer arrived, by the steady clock; initially, now."""
        self._seed = seed
        self._listen = [parse_listen_address(text).multiaddr() for text in config.listen]
        self.keys = keys = create_new_key_pair(seed)
        own_id = ID.from_pubkey(keys.public_key)
        self.peer_id = PeerId(own_id.to_bytes())
        self.mux_counters = MuxCounters()
        self.faults = Faults()
        """Exceptions caused by peers, each confined to its stream or connection."""
        self.resolver = NameResolver(config.lookups_max, config.name_addresses_max)
        """Looks up the names that are dialled."""
        self.unread = UnreadBudget(config.unread_max)
        """Limits the received and unread bytes of all peers together."""
        self._registry = SocketRegistry(faults=self.faults)
        self.charges = Charges(meter, exempt=gate.is_partner)
        """The CPU accounts of inbound connections."""
        admission = ConnectionAdmission(
            HandshakeLimiter(config),
            self.charges,
            meter if isinstance(meter, PeerMeter) else None,
            refuses=self._refuses,
        )
        self._transport = RelayTcp(self._registry, make_room=admission.handshakes.evict_one)
        peerstore = PeerStore()
        peerstore.add_key_pair(own_id, keys)
        self.upgrader = upgrader = NoiseYamuxUpgrader(
            self._make_noise(),
            lambda secured, peer: GuardedYamux(
                secured,
                peer,
                config,
                self.mux_counters,
                budget=self.unread,
                faults=self.faults,
                heard=partial(self._note_heard, peer.to_bytes()),
            ),
            config.handshake_timeout_s,
            config.negotiation_lines_max,
        )
        self._swarm = RelaySwarm(
            own_id,
            peerstore,
            upgrader,
            self._transport,
            config,
            admission=admission,
            faults=self.faults,
            on_change=self._note_change,
            on_lost=self._note_lost,
        )
        self._host = BoundedHost(self._swarm, disable_identify_address_discovery=True)
        self._swarm.set_stream_handler(self._swarm.guard_handler(self._host.serve_stream))
        self._host.set_stream_handler(TProtocol(IDENTIFY), self._identify)
        self.unhandle(IDENTIFY_PUSH)
        self._changed = trio.Event()
        self._begin_records()
        self._dialler = self._make_dialler()
        self.temporary = self._dialler.exempt = set[PeerId]()
        """Peers that are dialled for one transfer. Others chose them, so they count as inbound
        wherever the defences against eclipses rely on outbound peers."""

    def _make_noise(self) -> NoiseTransport:
        pair = new_noise_key_pair()
        self.instance_key: bytes = pair.public_key.to_bytes()
        """The static Noise key: the same for all connections, and new after each restart."""
        return NoiseTransport(self.keys, noise_privkey=pair.private_key)

    def _begin_records(self) -> None:
        self.addresses: tuple[str, ...] = ()
        self._lost: OrderedDict[PeerId, str] = OrderedDict()
        self._number, self._record = 0, b""
        self._sealed: list[str] = []
        self._locals: set[str] = set()
        self.here: Callable[[str], bool] = is_here
        """Whether an IP address is one of this machine."""

    def _make_dialler(self) -> Dialler:
        return Dialler(
            self.config,
            connect=lambda address, peer: self._swarm.dial_addr(address.multiaddr(), ID(peer)),
            is_connected=self.is_connected,
            outbound=self.outbound_count,
            refusal=self._refusal,
            faults=self.faults,
        )

    @property
    def peer_text(self) -> str:
        """The peer id in base58."""
        return peer_text(self.peer_id)

    async def run(
        self, *, task_status: ReadyReport[tuple[str, ...]] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Listen and serve until cancelled; `started` gets the bound addresses.

        Raises:
            NetError: A port cannot be bound (``net.port``).

        """
        inner = shielded()
        trio.socket.set_custom_hostname_resolver(self.resolver)
        refused: NetError | None = None

        async def serve() -> None:
            with inner:
                await TrioManager.run_service(self._swarm)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve)
            try:
                await self._start_listening()
                self._dialler.nursery = nursery
                task_status.started(self.addresses)
                await trio.sleep_forever()
            except NetError as error:
                refused = error  # raised below, where no nursery wraps it
            finally:
                self._dialler.nursery = None
                with shielded(self.config.close_timeout_s):
                    await self._close()
                with shielded():
                    await self._registry.cut_all()
                inner.cancel()
        if refused is not None:
            raise refused

    async def _start_listening(self) -> None:
        await self._swarm.listen(*self._listen)
        for text, error in self._transport.refused.items():
            raise NetError(
                cannot_listen(error),
                hint=listen_hint(error),
                where=text,
                code="net.port",
            ) from error
        suffix = f"/p2p/{self.peer_text}"
        self.addresses = tuple(f"{a}{suffix}" for a in self._host.get_transport_addrs())

    async def _close(self) -> None:
        for listener in self._swarm.listeners.values():
            await listener.close()  # first, or disconnected peers would reconnect
        async with trio.open_nursery() as nursery:
            for conn in self._swarm.get_connections():
                nursery.start_soon(self._close_connection, conn)
        await self._host.close()

    async def _close_connection(self, conn: INetConn) -> None:
        # Shielded, or a cancelled close would leave the connection in the swarm for ever.
        with shielded(_CLOSE_S), contextlib.suppress(BaseLibp2pError):  # it may be closing already
            await conn.close()

    def handle(self, protocol: str, handler: StreamHandler, *, partners: bool = False) -> None:
        """Pass streams of ``protocol`` to the handler, and reset each when the handler returns.

        Only with ``partners`` does a partner get such a stream, whichever side opens it. The
        protocol must then keep to the shared topics itself.
        """
        if partners:
            self._for_partners.add(protocol)

        async def serve(stream: INetStream) -> None:
            relay_stream = RelayStream(stream, protocol)
            try:
                if self._allows(relay_stream.peer, protocol):
                    await handler(relay_stream)
            finally:
                await relay_stream.reset()

        self._host.set_stream_handler(TProtocol(protocol), serve)

    def _refuses(self, peer: PeerId) -> bool:
        if not self._gate.admits(peer):
            self.not_admitted.notify(peer)
            return True
        return self.bans.banned(peer, self.steady_ms()) is not None

    def _allows(self, peer: PeerId, protocol: str) -> bool:
        gate = self._gate
        return protocol in self._for_partners if gate.is_partner(peer) else gate.admits(peer)

    async def _identify(self, stream: INetStream) -> None:
        message = identify_message(
            key=self.keys.public_key,
            agent=self.config.agent,
            addresses=[text.partition("/p2p/")[0] for text in self.addresses],
            protocols=[str(name) for name in self._host.multiselect.get_protocols() if name],
            record=self.own_record(),
            observed=stream.get_remote_address(),
        )
        await send_identify(stream, message)

    def serves(self, protocol: str) -> bool:
        """Whether streams of ``protocol`` are accepted."""
        return TProtocol(protocol) in self._host.multiselect.handlers

    def expect(self, peer: PeerId, protocols: Collection[str]) -> None:
        """Record protocols that a peer supports, so that data can be sent with their proposal."""
        for conn in self.connections(peer):
            if isinstance(conn.muxed_conn, GuardedYamux):
                conn.muxed_conn.agreed_to.update(protocols)

    def unhandle(self, protocol: str) -> None:
        """Refuse new streams of ``protocol``; open ones continue."""
        self._host.multiselect.handlers.pop(TProtocol(protocol), None)

    async def dial(self, address: str, *others: str, chosen: bool = True) -> PeerId:
        """Connect to the peer at an address, unless already connected; return its id.

        Args:
            address: Multiaddress with the peer's id.
            others: Further addresses of the same peer, tried in turn.
            chosen: False for a peer that the operator did not name: the limits on its address and
                subnet apply.

        Raises:
            AddressError: The address cannot be dialled, or is our own.
            NetError: The peer is unreachable, has another id or is banned, or we have enough
                connections. Concurrent dials of one peer get the same result.

        """
        parsed, peer = parse_peer_address(address)
        if peer == self.peer_id:
            raise AddressError("The address is our own", where=address, hint="name another node")
        targets = [parsed]
        for text in others:
            further, same = parse_peer_address(text)
            if same != peer:
                raise AddressError("The address is another peer's", where=text)
            targets.append(further)
        await self._dialler.dial(targets, peer, chosen=chosen)
        return peer

    async def who_answers(self, address: TcpAddress) -> Instance | None:
        """Return the identity proven at an address within `dial_timeout_s`, and disconnect."""
        # Whatever listens there may provoke any of the library's many exceptions.
        with trio.move_on_after(self.config.dial_timeout_s), contextlib.suppress(Exception):
            raw = await self._transport.dial(address.multiaddr())
            try:
                return await self.upgrader.identify(raw)
            finally:
                with shielded(_CLOSE_S):
                    await raw.close()
        return None

    def _refusal(self, address: TcpAddress, peer: PeerId, chosen: bool) -> str:
        ban = self.bans.banned(peer, self.steady_ms())
        reason = f"it is banned ({ban.reason})" if ban is not None else ""
        if not self._gate.admits(peer):
            reason = "it is neither in gossip.peers nor in a roster"
        if not chosen and not reason:
            reason = self._swarm.limits.refusal(address.host)
        return f"The peer is not dialled: {reason}" if reason else ""

    async def ban(self, peer: PeerId, seconds: float, reason: str) -> None:
        """Disconnect the peer and refuse it for ``seconds``."""
        self.bans.ban(peer, self.steady_ms() + int(seconds * 1000), reason)
        await self.disconnect(peer, reason)

    def banned(self) -> dict[PeerId, Ban]:
        """Return the current bans, with their ends converted to the wall clock."""
        ahead_ms = self.wall_ms() - self.steady_ms()
        found = self.bans.all(self.steady_ms())
        return {peer: Ban(ban.until_ms + ahead_ms, ban.reason) for peer, ban in found.items()}

    def remote_host(self, peer: PeerId) -> str:
        """Return the IP address of a connected peer; empty if it is not connected."""
        live = self.connections(peer)
        return host_of(live[-1]) if live else ""

    def names_us(self, peer: PeerId) -> None:
        """Record a connected peer's claim that it has this node in its configuration."""
        if self._swarm.peer_meter is not None:
            self._swarm.peer_meter.names_us(peer, self.remote_host(peer))

    def own_record(self) -> bytes:
        """Return our signed peer record; empty if we have no address that can be dialled."""
        addresses = self.own_addresses()
        if addresses != self._sealed:
            self._number = max(self._number + 1, self.wall_ms())
            self._record = seal(self._seed, addresses, self._number) if addresses else b""
            self._sealed = addresses
        return self._record

    def own_addresses(self) -> list[str]:
        """Return the addresses at which we can be dialled: as configured, or as we listen.

        A wildcard address is replaced by the local addresses of our connections.
        """
        texts = self.config.announce or tuple(a.partition("/p2p/")[0] for a in self.addresses)
        found: list[str] = []
        for text in texts:
            address = parse_address(text)
            if not is_everywhere(address.host):
                found.append(text)
                continue
            wide = ":" in address.host
            form = f"/ip{6 if wide else 4}/{{}}/tcp/{address.port}"
            found += [form.format(h) for h in self._local_hosts() if (":" in h) == wide]
        return found[:ADDRESSES_MAX]

    def _local_hosts(self) -> list[str]:
        """Return the local addresses of current and past connections that the machine still has."""
        now = {stream.local_host for stream in self._registry.open} - {""}
        self._locals = {host for host in {*self._locals, *now} if self.here(host)}
        far = [host for host in self._locals if nearness(host) != _THIS_MACHINE]
        return sorted(far or self._locals)

    async def leave_gone_addresses(self) -> None:
        """Close the connections from addresses that this machine no longer has."""
        streams = list(self._registry.open)
        gone = {s.local_host for s in streams if s.local_host and not self.here(s.local_host)}
        for stream in streams:
            if stream.local_host in gone:
                await stream.cut()

    async def close_if_silent(self, peer: PeerId, seconds: float) -> None:
        """Close the connections with a peer that receive nothing within ``seconds``."""
        await self._swarm.probe(self._swarm.get_connections(ID(peer)), seconds)

    async def open_stream(
        self, peer: PeerId, *protocols: str, over: INetConn | None = None, first: bytes = b""
    ) -> RelayStream:
        """Open a stream to a connected peer, with the first of ``protocols`` that it supports.

        It uses the connection ``over``, or else the newest. The ``first`` bytes are sent only if
        the first protocol is chosen; together with the proposal if the peer is known to support it.

        Raises:
            NetError: There is no connection, or the peer speaks none of the protocols.

        """
        if not self.is_connected(peer):
            raise NetError("The peer is not connected", where=peer_text(peer))
        if not all(self._allows(peer, each) for each in protocols):
            raise NetError(f"The peer may not use {protocols[0]}", where=peer_text(peer))
        try:
            with trio.fail_after(2 * self.config.handshake_timeout_s):
                names = [TProtocol(protocol) for protocol in protocols]
                stream = await self._host.new_stream(ID(peer), names, over, first)
        except (BaseLibp2pError, trio.TooSlowError, KeyError) as error:
            raise NetError(
                f"The peer opens no stream for {' or '.join(protocols)}", where=peer_text(peer)
            ) from error
        return RelayStream(stream, str(stream.get_protocol()))

    async def let_go(self, peer: PeerId, known: Sequence[INetConn], seconds: float) -> None:
        """Wait for the peer's connections to end, and close them after ``seconds``.

        Returns at once if a connection appears that is not in ``known``, so that the caller can
        start again with it.
        """
        with trio.move_on_after(seconds) as scope:
            while (live := self.connections(peer)) and all(conn in known for conn in live):
                await self.wait_changed()
        if scope.cancelled_caught:
            await self.disconnect(peer)

    async def disconnect(self, peer: PeerId, reason: str = Cause.CLOSED.value) -> None:
        """Close all connections with the peer, and record the reason for `lost_why`."""
        self._note_lost(peer, reason)
        async with trio.open_nursery() as nursery:
            for conn in self._swarm.get_connections(ID(peer)):
                nursery.start_soon(self._close_connection, conn)

    def narrow(self, peer: PeerId, *, slow: bool) -> None:
        """Limit the unsent bytes in the kernel for a slow peer, or lift that limit.

        Data then waits in our own queue, which shows how slow the peer is and lets urgent frames
        overtake. It has no effect on systems without such a limit.
        """
        for stream in self._sockets(peer):
            stream.narrow(_SLOW_UNSENT if slow else 0)

    def crowded(self, peer: PeerId) -> bool:
        """Whether data sent to a peer is queueing because a link on the path is saturated."""
        return any(each.crowded for each in self._sockets(peer))

    def far(self, peer: PeerId) -> bool:
        """Whether a peer's round trip is longer than that of a local network."""
        return any(each.far for each in self._sockets(peer))

    def _sockets(self, peer: PeerId) -> list[RelayTcpStream]:
        ends = {remote_of(conn) for conn in self._swarm.get_connections(ID(peer))}
        return [each for each in self._registry.open if each.get_remote_address() in ends]

    @property
    def bytes_moved(self) -> int:
        """Bytes received and sent over all connections, including framing."""
        return self._registry.traffic.bytes_in + self._registry.traffic.bytes_out

    @property
    def bytes_in(self) -> int:
        """Bytes received over all connections, including incomplete frames."""
        return self._registry.traffic.bytes_in

    def waits_s(self) -> float:
        """The median queueing delay of the connections, in seconds; 0 if none reports one."""
        now = trio.current_time()
        found = (each.waits_s(now) for each in self._registry.open)
        return median_low([each for each in found if each is not None] or [0.0])

    def is_dialling(self, peer: PeerId) -> bool:
        """Return whether a dial of a peer has neither succeeded nor failed yet."""
        return peer in self._dialler

    def is_connected(self, peer: PeerId) -> bool:
        """Whether a stream to the peer may be tried."""
        return bool(self.connections(peer))

    def connections(self, peer: PeerId) -> list[INetConn]:
        """The connections over which a stream may be tried, the newest last."""
        return [conn for conn in self._swarm.get_connections(ID(peer)) if is_live(conn)]

    def connected(self) -> tuple[PeerId, ...]:
        """The peers with at least one live connection, without partners and former ones."""
        live = (x for x, conns in self._swarm.connections.items() if any(map(is_live, conns)))
        peers, gate = (PeerId(each.to_bytes()) for each in live), self._gate
        return tuple(x for x in peers if gate.admits(x) and not gate.is_partner(x))

    def outbound_count(self) -> int:
        """Open connections that we dialled, without the `temporary` ones."""
        temporary = sum(len(self._outbound_to(peer)) for peer in self.temporary)
        return self._swarm.count(outbound=True) - temporary

    def dialled(self, peer: PeerId) -> bool:
        """Whether we opened a connection with the peer ourselves, and not a `temporary` one."""
        return peer not in self.temporary and bool(self._outbound_to(peer))

    async def close_outbound(self, peer: PeerId) -> None:
        """Close the connections that we opened with a peer, also in a cancelled task."""
        for conn in self._outbound_to(peer):
            self._note_lost(peer, Cause.CLOSED.value)
            await self._close_connection(conn)

    def _outbound_to(self, peer: PeerId) -> list[INetConn]:
        return [conn for conn in self._swarm.get_connections(ID(peer)) if went_out(conn)]

    async def wait_changed(self) -> None:
        """Wait until a connection opens or closes."""
        await self._changed.wait()

    def _note_heard(self, peer: bytes) -> None:
        if not self._gate.is_partner(peer):  # its bytes must not hide that the cluster is silent
            self.heard_ms = self.steady_ms()

    def silent_s(self, peer: PeerId) -> float:
        """Return the seconds since a peer last sent a byte; infinite if it is not connected."""
        muxed = (conn.muxed_conn for conn in self.connections(peer))
        heard = (each.heard_at for each in muxed if isinstance(each, GuardedYamux))
        return time.monotonic() - max(heard, default=-math.inf)

    async def probe(self, most: int | None = None) -> None:
        """Ping all connections, or ``most`` of them, except those that cannot send right now."""
        muxed = [conn.muxed_conn for conns in self._swarm.connections.values() for conn in conns]
        async with trio.open_nursery() as nursery:
            for each in muxed[:most]:
                if isinstance(each, GuardedYamux):
                    self.faults.start(nursery, "probe", each.ping)

    def lost_why(self, peer: PeerId) -> str:
        """Return and forget the reason why the last connection with the peer ended."""
        return self._lost.pop(peer, Cause.ENDED.value)

    def _note_lost(self, peer: PeerId, reason: str) -> None:
        # Keep the first reason: our decision precedes the connection's own report.
        self._lost.setdefault(peer, reason)
        if len(self._lost) > self.config.book_max:
            del self._lost[next(iter(self._lost))]

    def _note_change(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    def stats(self) -> HostStats:
        """Return the current numbers; the nested counters are live, not copies."""
        traffic = self._registry.traffic
        return HostStats(
            inbound=self._swarm.count(outbound=False),
            outbound=self._swarm.count(outbound=True),
            peers=len(self._swarm.connections),
            bytes_in=traffic.bytes_in,
            bytes_out=traffic.bytes_out,
            swarm=self._swarm.counters,
            mux=self.mux_counters,
            accept_errors=traffic.accept_errors,
            held_back=traffic.held_back,
            held=self.charges.held,
            unread=self.unread.held,
        )


def declined(error: NetError) -> bool:
    """Return whether the peer explicitly declined the protocol.

    A reset, a cut or a timeout during negotiation does not count.
    """
    found: BaseException | None = error
    while found is not None and not isinstance(found, UnsupportedProtocolError):
        found = found.__cause__
    return found is not None
