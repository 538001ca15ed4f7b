"""Diversity of connections against eclipse: limits by network and region.

Source: LP-6420 §6; decisions G21, G22, G23.
"""

# Theory of operation
#
# Decides: whether one more peer at an address may connect, and (in `rotation`) which peers go now
#   and then so that others get their chance.
# Does not know: scores, topics, meshes. It counts the connected peers by address group, autonomous
#   system and region, and the outbound ones by group.
# Rules of admission, each a row of `Diversity.refusal`:
#   group      at most subnet_max peers of one /16 (IPv6: /32), private_subnet_max of a private one
#   asn        at most asn_max of one autonomous system, where the resolver knows it
#   outbound   while outbound peers are of fewer than outbound_distinct_min groups, the last places
#              are kept for groups that are missing
#   region     while there are fewer than regions_min regions, the last places are kept for those
#              that are missing
# Inputs and what they may cause: none causes an action; the router asks `refusal` and tells of
#   `joined` and `left`.
# Timers: none.
# Bounds: one entry a connected peer and group.
# Deviations from the specification: a peer that the operator chose (protected) is always let in,
#   and counts. Loopback counts unless exempt_loopback says that this is a development network. An
#   address that cannot be read belongs to no group.
# What else to change when you change this: `GossipRouter.refuses` is what the `net` package asks
#   before it dials or accepts a connection.

from collections import Counter
from dataclasses import dataclass, fields
from math import inf

from luxrelay.base.location import UNKNOWN, Location, PeerLocation, PlaceResolver, locate
from luxrelay.base.settings.field import SECONDS, setting
from luxrelay.base.settings.units import HOUR_MS
from luxrelay.errors import GossipArgumentError
from luxrelay.gossip.peer_ids import PeerId


@dataclass(frozen=True, slots=True, kw_only=True)
class DiversityParams:
    """How different peers have to be, and how often they change (LP-6420 §6)."""

    subnet_max: int = setting(4, key="gossip.group_peers_max", unit="peers", low=1, high=1000)
    """Maximum peers in one IPv4 /16 or IPv6 /32. Configured peers count, but are always admitted
    (LP-6420 §6.1)."""
    private_subnet_max: int = setting(
        24, key="gossip.private_group_peers_max", unit="peers", low=1, high=1000
    )
    """Replaces group_peers_max for loopback and private networks (10/8, 172.16/12, 192.168/16,
    100.64/10, fc00::/7), where an operator's own relays run."""
    asn_max: int = setting(8, key="gossip.system_peers_max", unit="peers", low=1, high=1000)
    """Maximum peers in one autonomous system; needs `places` (LP-6420 §6.1)."""
    regions_min: int = setting(0, key="gossip.regions_min", unit="regions", high=100)
    """Regions that the peers should span; the last connection slots are reserved for missing ones.
    Needs `places`; 0 disables it (LP-6420 §6.1)."""
    outbound_distinct_min: int = setting(
        4, key="gossip.outbound_distinct_min", unit="networks", high=100
    )
    """Networks (IPv4 /16, IPv6 /32) that the outbound peers should span; the last connection slots
    are reserved for missing ones (LP-6420 §6.1)."""
    outbound_max: int = 16
    """Places for outbound peers, as the `net` package has them; the last are kept for groups that
    are missing."""
    peers_min: int = setting(10, key="gossip.peers_min", unit="peers", high=1000)
    """Below this many peers, more are dialled and none is rotated out (LP-6420 §1.2)."""
    rotation_interval_s: float = setting(
        300.0,
        key="gossip.rotation_interval_ms",
        unit="milliseconds",
        low=1000,
        high=24 * HOUR_MS,
        scale=SECONDS,
    )
    """Interval between peer rotations (LP-6420 §6.2)."""
    rotation_count: int = setting(2, key="gossip.rotation_count", unit="peers", high=100)
    """New peers to look for in each rotation."""

    def __post_init__(self) -> None:
        """Refuse numbers that cannot be; the error names each."""
        may_be_zero = {"regions_min", "outbound_distinct_min", "peers_min", "rotation_count"}
        faults = [
            f"{field.name} is {getattr(self, field.name)}"
            for field in fields(self)
            if not (0 if field.name in may_be_zero else 1e-9) <= getattr(self, field.name) < inf
        ]
        if self.outbound_distinct_min > self.outbound_max:
            faults.append("outbound_distinct_min is above outbound_max")
        if faults:
            raise GossipArgumentError(", ".join(faults), where="DiversityParams")


@dataclass(frozen=True, slots=True)
class _PeerSlot:
    """The network location and direction of one connected peer."""

    location: Location | None
    """None for a peer that belongs to no group."""
    place: PeerLocation
    outbound: bool


class Diversity:
    """Counts the connected peers by network location, and enforces the limits.

    Args:
        params: What is allowed.
        peers_max: The most peers in total.
        resolver: Knows autonomous systems and regions; without it neither counts.
        exempt_loopback: True where all peers may be on this machine.

    """

    def __init__(
        self,
        params: DiversityParams,
        *,
        peers_max: int,
        resolver: PlaceResolver | None,
        exempt_loopback: bool,
    ) -> None:
        self._params = params
        self._peers_max = peers_max
        self._resolver = resolver
        self._exempt_loopback = exempt_loopback
        self._slots: dict[PeerId, _PeerSlot] = {}
        self._groups: Counter[str] = Counter()
        self._systems: Counter[int] = Counter()
        self._regions: Counter[str] = Counter()
        self._outbound: Counter[str] = Counter()
        self._outbound_count = 0

    def __len__(self) -> int:
        return len(self._slots)

    def refusal(self, address: str, *, outbound: bool) -> str:
        """Return why a peer at an address may not connect now, empty when it may (20-30, 20-31)."""
        location = self._locate(address)
        if location is None:
            return ""
        params, place = self._params, self._place(location)
        most = params.private_subnet_max if location.private else params.subnet_max
        if self._groups[location.group] >= most:
            return f"{most} peers of {location.group} are connected"
        if place.asn and self._systems[place.asn] >= params.asn_max:
            return f"{params.asn_max} peers of AS{place.asn} are connected"
        if outbound and location.group in self._outbound:
            missing = params.outbound_distinct_min - len(self._outbound)
            if 0 < missing >= params.outbound_max - self._outbound_count:
                return "the last outbound places are kept for other networks"
        if self._resolver is not None and (not place.region or place.region in self._regions):
            missing = params.regions_min - len(self._regions)
            if 0 < missing >= self._peers_max - len(self._slots):
                return "the last places are kept for other regions"
        return ""

    def joined(self, peer: PeerId, address: str, *, outbound: bool) -> None:
        """Count a connected peer; an earlier entry for it is replaced."""
        self.left(peer)
        location = self._locate(address)
        place = self._place(location) if location is not None else UNKNOWN
        slot = self._slots[peer] = _PeerSlot(location, place, outbound)
        self._count(slot, 1)

    def has_moved(self, peer: PeerId, address: str) -> bool:
        """Return whether an address is outside the group in which a connected peer counts."""
        before, now = self._slots[peer].location, self._locate(address)
        return now is not None and (before is None or before.group != now.group)

    def left(self, peer: PeerId) -> None:
        """Count a peer no longer."""
        slot = self._slots.pop(peer, None)
        if slot is not None:
            self._count(slot, -1)

    def _locate(self, address: str) -> Location | None:
        location = locate(address)
        if location is not None and location.loopback and self._exempt_loopback:
            return None
        return location

    def _place(self, location: Location) -> PeerLocation:
        return UNKNOWN if self._resolver is None else self._resolver.place(location.address)

    def _count(self, slot: _PeerSlot, step: int) -> None:
        if slot.outbound:
            self._outbound_count += step
        if slot.location is None:
            return
        _add(self._groups, slot.location.group, step)
        if slot.place.asn:
            _add(self._systems, slot.place.asn, step)
        if slot.place.region:
            _add(self._regions, slot.place.region, step)
        if slot.outbound:
            _add(self._outbound, slot.location.group, step)


def _add[Key: (int, str)](counter: Counter[Key], key: Key, step: int) -> None:
    counter[key] += step
    if not counter[key]:
        del counter[key]
