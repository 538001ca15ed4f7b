"""Inbound connections from the socket to their end: first unauthenticated, then peers.

Three stages, each with its own slots and deadline:

1. The handshake: a slot in the `HandshakeLimiter`, a first byte within `first_byte_timeout_s`, the
   whole within `handshake_timeout_s`.
2. A peer that has proven an identity and nothing else: one of `inbound_max` slots, within
   the limits of its address and subnet. One network may have a quarter of them (a private one
   half), and its oldest connection is evicted for a newer one. The peer must open a stream for a
   LuxRelay protocol within `speak_timeout_s`, or it is disconnected.
3. A peer that speaks: the host's owner decides how long it stays. When all slots are taken, the one
   that has been silent longest is evicted; if all speak, the new one is refused.

Source: LP-6420 §1.3, LP-6422 §6; decisions G21, G23.
"""

from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

import trio
from libp2p.abc import IMuxedConn, INetConn, IRawConnection
from libp2p.exceptions import BaseLibp2pError
from libp2p.io.abc import ReadWriteCloser
from libp2p.network.connection.raw_connection import RawConnection

from luxrelay.base.location import locate
from luxrelay.base.metrics import counter
from luxrelay.node.net.charging import Charges
from luxrelay.node.net.config import NetConfig
from luxrelay.node.net.connections import ConnectionLimits
from luxrelay.node.net.handshakes import Handshake, HandshakeLimiter, share_of
from luxrelay.node.net.libp2p.negotiation import NoiseYamuxUpgrader
from luxrelay.node.net.libp2p.transport import BULK_READ_BYTES, READ_BYTES, RelayTcpStream
from luxrelay.node.net.libp2p.yamux import GuardedYamux
from luxrelay.node.net.scopes import shielded

_CUT_S: Final = 1.0
"""Seconds to close a connection in good order before its socket is cut."""


@dataclass(slots=True)
class InboundCounters:
    """Counters of inbound connections, by outcome."""

    inbound_accepted: int = 0
    """Inbound connections that finished the handshake and got a place."""
    inbound_refused: int = counter(
        "luxrelay_net_inbound_refused",
        "Inbound connections refused because all connection slots were in use.",
    )
    address_refused: int = counter(
        "luxrelay_net_address_refused",
        "Inbound connections refused at the limit for their address or subnet.",
    )
    handshakes_failed: int = counter(
        "luxrelay_net_handshakes_failed",
        "Inbound connections whose libp2p handshake failed or timed out.",
    )
    strangers_turned_out: int = counter(
        "luxrelay_net_strangers_turned_out",
        "Inbound connections evicted during the handshake for a newer connection.",
    )
    silent_displaced: int = counter(
        "luxrelay_net_silent_displaced",
        "Inbound peers that had sent nothing and were evicted for a newer connection.",
    )
    silent_closed: int = counter(
        "luxrelay_net_silent_closed",
        "Inbound peers disconnected because they sent nothing in time.",
    )


@dataclass(slots=True, eq=False)
class _InboundSlot:
    """An inbound connection after its handshake."""

    muxed: GuardedYamux
    host: str
    group: str
    socket: RelayTcpStream

    @property
    def quiet(self) -> bool:
        """Whether the peer has not yet opened a stream for a LuxRelay protocol."""
        return not self.muxed.spoke.is_set()


class Inbound:
    """Serves every inbound connection of one host, from its socket to its end.

    Args:
        config: Limits and deadlines.
        upgrader: Does the handshakes.
        limits: Connections by address and subnet, those that we dialled included.
        handshakes: Limits the handshakes under way.
        charges: The CPU accounts of connections, which pause those over budget.
        add: Registers a connection whose handshake is done.
        unwanted: What ``add`` raises for a peer that it refuses, and has counted itself.
        counters: Where the rest is counted.
    """

    def __init__(
        self,
        config: NetConfig,
        upgrader: NoiseYamuxUpgrader,
        limits: ConnectionLimits,
        *,
        handshakes: HandshakeLimiter,
        charges: Charges,
        add: Callable[[IMuxedConn], Awaitable[INetConn]],
        unwanted: type[Exception],
        counters: InboundCounters,
    ) -> None:
        self.counters = counters
        self.handshakes = handshakes
        self.charges = charges
        self._config = config
        self._upgrader = upgrader
        self._limits = limits
        self._add = add
        self._unwanted = unwanted
        self._slots: dict[_InboundSlot, None] = {}

    async def serve(self, socket: ReadWriteCloser) -> None:
        """The connection lives and dies inside this call."""
        assert isinstance(socket, RelayTcpStream)
        host = _host_of(socket)
        if self._limits.refusal(host):
            self.counters.address_refused += 1
            return  # the listener cuts the connection
        if len(self._slots) >= self._config.inbound_max and not self._quiet():
            self.counters.inbound_refused += 1
            return
        with self.charges.of(host) as account:
            if account is not None:
                socket.before_read = partial(self.charges.turn, account, lambda: socket.closed)
                socket.read_bytes_max = READ_BYTES  # its budget is checked between reads
            await self._serve(socket, host)

    async def _serve(self, socket: RelayTcpStream, host: str) -> None:
        muxed = await self._handshake(socket, host)
        if muxed is None:
            return
        self.charges.prove(muxed.peer_id.to_bytes())
        if not self.charges.is_timed():
            socket.read_bytes_max = BULK_READ_BYTES
        slot = await self._assign_slot(muxed, host, socket)
        if slot is None:
            await self._end(muxed, socket)
            return
        self._limits.opened(host)
        try:
            await self._sit(slot)
        finally:
            self._limits.closed(host)
            self._slots.pop(slot, None)

    async def _handshake(self, socket: RelayTcpStream, host: str) -> GuardedYamux | None:
        """Secure and multiplex a socket; return None if the handshake fails or times out."""
        began, config = trio.current_time(), self._config
        silent_s = min(config.first_byte_timeout_s, config.handshake_timeout_s)
        with trio.CancelScope(deadline=began + silent_s) as scope:
            handshake, evicted = self.handshakes.enter(host, scope.cancel)
            self.counters.strangers_turned_out += evicted

            def heard() -> None:
                handshake.spoke = True
                scope.deadline = began + config.handshake_timeout_s

            socket.on_first = heard
            try:
                return await self._upgrade(socket, handshake)
            except Exception:  # noqa: BLE001  any client on the port can provoke one
                scope.cancel()
            finally:
                self.handshakes.leave(handshake)
        self.counters.handshakes_failed += 1
        return None

    async def _upgrade(self, socket: RelayTcpStream, handshake: Handshake) -> GuardedYamux:
        raw = RawConnection(socket, initiator=False)
        secured = await self._upgrader.upgrade_security(
            raw, is_initiator=False, before_noise=self._pace
        )
        muxed = await self._upgrader.upgrade_connection(secured, secured.get_remote_peer())
        self.handshakes.leave(handshake)
        assert isinstance(muxed, GuardedYamux)
        return muxed

    async def _pace(self, raw: IRawConnection) -> None:
        remote = raw.get_remote_address()
        await trio.sleep(self.handshakes.pause(remote[0] if remote else "", trio.current_time()))

    async def _assign_slot(
        self, muxed: GuardedYamux, host: str, socket: RelayTcpStream
    ) -> _InboundSlot | None:
        """Return a slot for an authenticated peer; None if there is none."""
        if self._limits.refusal(host):
            self.counters.address_refused += 1
            return None
        location = locate(host)
        slot = _InboundSlot(muxed, host, location.group if location is not None else host, socket)
        exempt = location is not None and location.loopback and self._config.loopback_exempt
        quiet = self._quiet()
        near = [each for each in quiet if each.group == slot.group]
        victim: _InboundSlot | None = None
        if not exempt and len(near) >= share_of(self._config.inbound_max, location):
            victim = near[0]
        elif len(self._slots) >= self._config.inbound_max:
            if not quiet:
                self.counters.inbound_refused += 1
                return None
            group = Counter(each.group for each in quiet).most_common(1)[0][0]
            victim = next(each for each in quiet if each.group == group)
        self._slots[slot] = None
        if victim is not None:
            await self._displace(victim)
        return slot

    def _quiet(self) -> list[_InboundSlot]:
        """Return the peers that have not used a LuxRelay protocol yet, the oldest first."""
        return [slot for slot in self._slots if slot.quiet]

    async def _displace(self, slot: _InboundSlot) -> None:
        self._slots.pop(slot, None)
        self.counters.silent_displaced += 1
        await self._end(slot.muxed, slot.socket)

    async def _sit(self, slot: _InboundSlot) -> None:
        """The peer is served until its connection is over."""
        muxed = slot.muxed
        try:
            conn = await self._add(muxed)
        except self._unwanted:
            return
        except BaseLibp2pError, trio.TooSlowError:
            self.counters.handshakes_failed += 1
            return
        self.counters.inbound_accepted += 1
        with trio.move_on_after(self._config.speak_timeout_s) as late:
            await muxed.spoke.wait()
        if late.cancelled_caught:
            self.counters.silent_closed += 1
            with trio.move_on_after(_CUT_S):
                await conn.close()
            return  # the listener cuts the connection
        await muxed.event_closed.wait()

    async def _end(self, muxed: GuardedYamux, socket: RelayTcpStream) -> None:
        with shielded(_CUT_S):
            await muxed.close()
        await socket.cut()


def _host_of(socket: RelayTcpStream) -> str:
    remote = socket.get_remote_address()
    return remote[0] if remote else ""
