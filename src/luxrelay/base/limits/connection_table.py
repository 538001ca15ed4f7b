"""`ConnectionTable`: decides which connections a port admits and which it evicts. Pure.

Theory of operation
===================

*Decides*: whether a connection gets a slot, which one is evicted for it, and when it may be passed
to the server.

*Does not know*: sockets, threads, clocks.

*Slots*: one network (an IPv4 /16, an IPv6 /32) may use a quarter of them, a private one half,
loopback all. A new connection evicts one from its own network if that is at its limit, or from the
largest network if the table is full. Within that network the victim belongs to the address with
most connections, and is the oldest of its lowest `Rank`. An authenticated connection is never
evicted.

*Rate*: each address has a rate of connections that are passed on. A connection counts at its first
byte, because a silent one costs the server nothing. Connections above the rate wait in their slots,
and are refused if the wait would be too long.

*Timers*: none; the caller waits for the time that `pause` returns.

*Bounds*: `ConnectionTableConfig`.

Source: LP-6420 §1.3, LP-6422 §6; decisions G21, G23, P34.

Does no I/O.
"""

from collections import Counter, OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, fields
from enum import IntEnum
from typing import Final

from luxrelay.base.location import locate
from luxrelay.base.token_bucket import TokenBucket
from luxrelay.errors import SyncArgumentError

SHARE: Final = 4
"""One network may use 1 / SHARE of the slots."""
PRIVATE_SHARE: Final = 2
"""One private network may use 1 / PRIVATE_SHARE of the slots."""


class Rank(IntEnum):
    """How much a connection has proven; the lowest rank is evicted first."""

    SILENT = 0
    """It has sent nothing."""
    SPOKE = 1
    """It has sent bytes, but no call."""
    CALLED = 2
    """A call was admitted."""
    SERVED = 3
    """An admitted call is in progress."""
    RELAY = 4
    """A call from a connected gossip peer was admitted."""
    KNOWN = 5
    """A call with a token or a verified certificate was admitted."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ConnectionTableConfig:
    """Limits on the number and rate of connections."""

    places: int = 256
    """The most concurrent connections."""
    address_per_s: float = 10.0
    """Connections a second that are passed on for one address (IPv6: /64); 0 for no limit."""
    address_burst: float = 40.0
    """The burst of that rate."""
    wait_max_s: float = 10.0
    """A connection that would have to wait longer is refused."""
    hosts_max: int = 4_096
    """Addresses whose rate is remembered; the one idle longest is forgotten."""

    def __post_init__(self) -> None:
        """Validate the fields."""
        for each in fields(self):
            if not getattr(self, each.name) >= (0 if each.name == "address_per_s" else 1e-9):
                raise SyncArgumentError(
                    f"{each.name} must be positive", where="ConnectionTableConfig"
                )


@dataclass(slots=True, eq=False)
class ConnectionSlot:
    """An admitted connection."""

    host: str
    """Its address (IPv6: /64)."""
    group: str
    """Its network."""
    evict: Callable[[], None]
    """Ends the connection."""
    shown: Rank = Rank.SILENT
    """The highest rank that it has reached."""
    calls: int = 0
    """Its calls in progress."""
    paid: Callable[[int], float] | None = None
    """Charges its bytes once a relay has called over it; until then its address pays."""

    @property
    def rank(self) -> Rank:
        """Its rank now: at least `Rank.SERVED` during a call."""
        return max(self.shown, Rank.SERVED) if self.calls else self.shown


class ConnectionTable:
    """The connection slots of one port; see the module docstring."""

    def __init__(self, config: ConnectionTableConfig) -> None:
        self._config = config
        self._there: dict[ConnectionSlot, None] = {}
        self._rates: OrderedDict[str, TokenBucket] = OrderedDict()

    def __len__(self) -> int:
        return len(self._there)

    def enter(self, host: str, evict: Callable[[], None]) -> tuple[ConnectionSlot | None, bool]:
        """Return a slot for a new connection, or None, and whether another was evicted for it.

        Args:
            host: The caller's IP address.
            evict: Closes it when it is evicted.

        """
        location = locate(host)
        address, group = (location.host, location.group) if location else (host, host)
        places = self._config.places
        share = max(1, places // SHARE)
        if location is not None and location.loopback:
            share = places
        elif location is not None and location.private:
            share = max(1, places // PRIVATE_SHARE)
        crowded = self._crowded(group, share)
        if crowded:
            victim = self._victim(crowded)
            if victim is None:
                return None, False
            self.leave(victim)
            victim.evict()
        arrival = ConnectionSlot(address, group, evict)
        self._there[arrival] = None
        return arrival, bool(crowded)

    def leave(self, arrival: ConnectionSlot) -> None:
        """Free a slot; does nothing if it was evicted."""
        self._there.pop(arrival, None)

    def pause(self, arrival: ConnectionSlot, now: float) -> float | None:
        """Count a connection against its address's rate, at its first byte.

        Returns:
            The seconds to wait before passing it on, or None if it must be refused.

        """
        arrival.shown = max(arrival.shown, Rank.SPOKE)
        config = self._config
        rate = self._rates.get(arrival.host)
        if rate is None:
            rate = TokenBucket.full(config.address_per_s, config.address_burst, now)
            self._rates[arrival.host] = rate
            if len(self._rates) > config.hosts_max:
                self._rates.popitem(last=False)
        self._rates.move_to_end(arrival.host)
        wait = rate.wait_s(now)
        if wait > config.wait_max_s:
            return None
        rate.take(1, now)
        return rate.wait_s(now)

    def _crowded(self, group: str, share: int) -> str:
        """Return the network to evict from for a new connection of ``group``; empty for none."""
        groups = Counter(each.group for each in self._there)
        if groups[group] >= share:
            return group
        if len(self._there) >= self._config.places:
            return groups.most_common(1)[0][0]
        return ""

    def _victim(self, group: str) -> ConnectionSlot | None:
        there = [
            each for each in self._there if each.group == group and each.rank is not Rank.KNOWN
        ]
        if not there:
            return None
        host = Counter(each.host for each in there).most_common(1)[0][0]
        return min((each for each in there if each.host == host), key=lambda each: each.rank)
