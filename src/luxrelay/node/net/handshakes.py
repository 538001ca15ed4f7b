"""Limits of connections whose handshake is not complete. Pure.

These connections are unauthenticated, so they have their own slots, separate from those of peers.
One network (an IPv4 /16, an IPv6 /32) may use a quarter of them, a private one half. A new
connection evicts one from its own network if that is at its limit, or from the largest network if
all slots are taken. The victim is the oldest of the address with most connections, preferably one
that has sent nothing. An honest dialler sends at once, finishes within a few round trips and has
few connections, so it is evicted last.

The rate of handshake cryptography is limited per address too. It is charged only when the
cryptography starts, so that silent connections do not use up the rate.

Source: LP-6420 §1.3, LP-6422 §6; decisions G21, G23.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from luxrelay.base.location import Location, locate
from luxrelay.base.token_bucket import TokenBucket
from luxrelay.node.net.config import NetConfig

SHARE: Final = 4
"""One network may use 1 / SHARE of the handshake slots."""
PRIVATE_SHARE: Final = 2
"""One private network may use 1 / PRIVATE_SHARE of the handshake slots."""
_PACED_MAX: Final = 1024
"""The number of remembered addresses at which those with full buckets are forgotten."""


def share_of(places: int, location: Location | None) -> int:
    """Return how many of the slots one network may use; at least one."""
    part = PRIVATE_SHARE if location is not None and location.private else SHARE
    return max(1, places // part)


@dataclass(slots=True, eq=False)
class Handshake:
    """A connection that has not completed its handshake."""

    address: str
    """Its address (IPv6: /64)."""
    group: str
    """Its network."""
    evict: Callable[[], None]
    """Ends the connection."""
    spoke: bool = False
    """Whether it has sent a byte."""


class SlotTable:
    """The slots that unproven connections share, oldest first.

    Args:
        places: The number of slots.
        loopback_exempt: Whether this machine's own addresses may have them all.

    """

    def __init__(self, places: int, *, loopback_exempt: bool = False) -> None:
        self._max = places
        self._loopback_exempt = loopback_exempt
        self._handshakes: dict[Handshake, None] = {}

    def __len__(self) -> int:
        return len(self._handshakes)

    def enter(
        self, host: str, evict: Callable[[], None], *, exempt: bool = False
    ) -> tuple[Handshake, bool]:
        """Give a connection a slot; also return whether another was evicted for it.

        Args:
            host: The caller's IP address.
            evict: Closes it when it is evicted.
            exempt: Whether its network may use all slots.

        """
        location = locate(host)
        address, group = (location.host, location.group) if location else (host, host)
        handshake = Handshake(address, group, evict)
        places = self._max
        share = share_of(places, location)
        if exempt or (location is not None and location.loopback and self._loopback_exempt):
            share = places
        victim = self._victim(group, share, places)
        if victim is not None:
            self.leave(victim)
            victim.evict()
        self._handshakes[handshake] = None
        return handshake, victim is not None

    def leave(self, handshake: Handshake) -> None:
        """Free a slot; does nothing if it was evicted."""
        self._handshakes.pop(handshake, None)

    def evict_one(self, address: str | None = None) -> bool:
        """Evict one connection; return False if there is none.

        Args:
            address: Evict only from this `Handshake.address`; None for any.

        """
        if address is None:
            victim = self._victim("", 0, 0)
        else:
            there = [handshake for handshake in self._handshakes if handshake.address == address]
            victim = next((s for s in there if not s.spoke), there[0] if there else None)
        if victim is None:
            return False
        self.leave(victim)
        victim.evict()
        return True

    def _victim(self, group: str, share: int, places: int) -> Handshake | None:
        groups = Counter(handshake.group for handshake in self._handshakes)
        if groups[group] >= share and group in groups:
            crowded = group
        elif len(self._handshakes) >= places and groups:
            crowded = groups.most_common(1)[0][0]
        else:
            return None
        there = [handshake for handshake in self._handshakes if handshake.group == crowded]
        address = Counter(handshake.address for handshake in there).most_common(1)[0][0]
        there = [handshake for handshake in there if handshake.address == address]
        return next((handshake for handshake in there if not handshake.spoke), there[0])


class HandshakeLimiter(SlotTable):
    """The slots of connections in the handshake, and their rate per address.

    Args:
        config: `handshakes_max`, `handshakes_per_s`, `loopback_exempt`.

    """

    def __init__(self, config: NetConfig) -> None:
        super().__init__(config.handshakes_max, loopback_exempt=config.loopback_exempt)
        self._config = config
        self._buckets: dict[str, TokenBucket] = {}

    def pause(self, host: str, now: float) -> float:
        """Return the seconds to wait before the cryptography of a handshake with the host."""
        location = locate(host)
        if location is None or (location.loopback and self._config.loopback_exempt):
            return 0.0
        if len(self._buckets) >= _PACED_MAX:
            self._buckets = {
                key: each for key, each in self._buckets.items() if each.refill(now) < each.burst
            }
        rate = self._config.handshakes_per_s
        bucket = self._buckets.setdefault(location.host, TokenBucket.full(rate, rate, now))
        wait_s = bucket.wait_s(now)
        bucket.take(1, now)
        return wait_s
