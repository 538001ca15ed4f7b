"""The connection slots of an HTTP listener, and the order of eviction.

A connection is a *newcomer* until the head of its first request is complete. Newcomers have slots
of their own (``newcomers_max``): a quarter for one /16 or /32, half for a private network, and the
oldest is evicted. After that a connection is *busy* while it is answered and *idle* in between.

When a listener has ``connections_max`` connections, or an address its share of them, a newcomer
evicts, in this order,

1. an idle connection whose last request had no valid token,
2. a newcomer,
3. a connection that is being answered without a token, so that slow readers block nobody,
4. an idle connection of a token holder, who reconnects for its next request,

each time the oldest of the network and address that has most of that kind. A newcomer never evicts
a subscription, or a token holder that is being answered. If it finds no slot it may still send its
request, among ``newcomers_max`` such connections. With a token it then evicts a subscription that
has none; otherwise its response names the limit. Subscriptions with a token do not count for their
address: they would shut out its publishers, and everybody behind the same NAT. Unless
``connections_max`` is set, they do not count for the listener either.

Source: decisions G21, G23.
"""

from collections import Counter
from collections.abc import Callable
from typing import Final

from luxrelay.base.location import locate
from luxrelay.errors import GatewayError
from luxrelay.node.core.limits.refusals import busy_refusal
from luxrelay.node.net.handshakes import Handshake, SlotTable

_NO_ADDRESS: Final = "*"


class HttpSlot:
    """One connection's slot; it moves between tables as the connection's state changes."""

    def __init__(
        self,
        slots: ConnectionSlots,
        host: str,
        end: Callable[[], object],
        *,
        proxy: bool,
        counted: bool = True,
    ) -> None:
        """Take a slot among the new connections; if not ``counted``, among those over a limit."""
        self.counted = counted
        """False for a connection above a limit, until it has got a place by `occupy`."""
        self._proxy = proxy
        self._slots = slots
        self._host = host
        self._end = end
        self.address = address_of(host)
        self.taken = False
        """Whether it lost its place to a newcomer."""
        self._known = False
        self._in = slots.newcomers if counted else slots.overflow
        self._place: Handshake | None = None
        self._place, _ = self._in.enter(host, self._lost, exempt=proxy)

    def spoke(self) -> None:
        """Record that a byte has arrived; silent connections are evicted first."""
        if self._place is not None:
            self._place.spoke = True

    def asked(self) -> None:
        """Note that the head of a request is whole."""
        if self.counted:
            self._move(self._slots.busy)

    def occupy(self, *, known: bool) -> None:
        """Get a slot for a request that arrived over a limit; ``known`` if its token is valid.

        Raises:
            GatewayError: there is none (``gateway.busy``); it names the limit.

        """
        if not (self.counted or self.taken):
            self._slots.occupy(self.address, proxy=self._proxy, known=known)
            self.counted = True
            self.asked()

    def proved(self) -> None:
        """Record that the request had a valid token, which protects the slot from eviction."""
        self._known = True
        self._move(None)

    def rests(self) -> None:
        """Note that the answer was taken."""
        self._move(self._slots.known if self._known else self._slots.idle)
        self._known = False

    def stays(self) -> None:
        """Note that it has become a WebSocket or an event stream."""
        self._move(None if self._known else self._slots.streams)
        if self._known and not self.taken:
            self._slots.leave_address(self)

    def leave(self) -> None:
        """Release the slot; does nothing if it was evicted."""
        self._move(None)
        if not self.taken:
            self._slots.left(self)

    def _move(self, places: SlotTable | None) -> None:
        if self._place is not None:
            self._in.leave(self._place)
            self._place = None
        if places is not None and not self.taken:
            self._in = places
            self._place, _ = places.enter(self._host, self._lost, exempt=True)

    def _lost(self) -> None:
        self._place = None
        self.taken = True
        self._slots.left(self)
        self._slots.crowded += 1
        self._end()


class ConnectionSlots:
    """Counts the connections of one listener, and evicts one when a limit is reached.

    Args:
        connections_max: How many there may be.
        per_address_max: The most connections of one address (IPv6: /64).
        newcomers_max: The most connections that have not sent a request yet.
        with_subscriptions: Whether ``connections_max`` includes subscriptions with a token.
    """

    def __init__(
        self,
        connections_max: int,
        per_address_max: int,
        newcomers_max: int,
        *,
        with_subscriptions: bool = True,
    ) -> None:
        """Start without connections."""
        self._with_subscriptions = with_subscriptions
        self._max = connections_max
        self._per_address_max = per_address_max
        self._open: Counter[str] = Counter()
        self.newcomers = SlotTable(newcomers_max)
        self.idle = SlotTable(connections_max)
        self.busy = SlotTable(connections_max)
        self.known = SlotTable(connections_max)
        self.streams = SlotTable(connections_max)
        """Subscriptions without a token."""
        self.overflow = SlotTable(newcomers_max)
        """Connections above a limit, which have not had their answer."""
        self.crowded = 0
        """Connections that lost their place to a newcomer."""

    def __len__(self) -> int:
        return self._open.total()

    def enter(self, host: str, end: Callable[[], object], *, proxy: bool) -> HttpSlot | None:
        """Return a slot, evicting a connection if necessary; None if none can be evicted.

        Args:
            host: Address of the client's end.
            end: Ends the connection; called once at the most.
            proxy: Whether it is a trusted proxy's, whose connections are those of many.

        """
        address = address_of(host)
        try:
            self.occupy(address, proxy=proxy, known=False)
        except GatewayError:
            return None
        return HttpSlot(self, host, end, proxy=proxy)

    def occupy(self, address: str, *, proxy: bool, known: bool) -> None:
        """Count one more connection of an address, evicting another if necessary.

        Raises:
            GatewayError: none can be evicted (``gateway.busy``).

        """
        most = self._per_address_max
        if not proxy and self._open[address] >= most and not self._evict(address, known=known):
            why = f"the address {address} has {most} connections"
            raise busy_refusal("connections_per_address_max", why)
        counted = len(self) - (0 if self._with_subscriptions else self._open[_NO_ADDRESS])
        if counted >= self._max and not self._evict(None, known=known):
            raise busy_refusal("connections_max", f"{self._max} connections are open")
        self._open[address] += 1

    def left(self, slot: HttpSlot) -> None:
        """Count a connection no longer."""
        if not slot.counted:
            return
        self._open[slot.address] -= 1
        if self._open[slot.address] <= 0:
            del self._open[slot.address]

    def leave_address(self, slot: HttpSlot) -> None:
        """Count a connection for no address from now on."""
        self.left(slot)
        slot.address = _NO_ADDRESS
        self._open[_NO_ADDRESS] += 1

    def evict_one(self) -> bool:
        """Evict one connection; False if none can be evicted."""
        return self.overflow.evict_one() or self._evict(None)

    def _evict(self, address: str | None, *, known: bool = False) -> bool:
        order = [self.idle, self.newcomers, self.busy, self.known]
        if known:
            order.append(self.streams)
        return any(places.evict_one(address) for places in order)


def address_of(host: str) -> str:
    """Return what an address is counted under: the IPv4 address, or the /64 of an IPv6 one."""
    location = locate(host)
    return host if location is None else location.host
