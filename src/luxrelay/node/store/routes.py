"""Routes: whom a lane counts against where firms share a store. Pure.

Keys are free, and a message does not say where it entered. So a lane counts against its *route*:
the firm that has delivered it, then the firm from which that one says it has the lane, and so on.
Routes form a tree, and each branch shares among its own branches. A liar can invent only routes
below its own name, and a flood that an honest firm passes on stays apart from its other lanes.

A liar can also deliver an honest lane first. So a lane keeps one route for each firm that has it
independently. It counts against the first, and is evicted only under the last. A lane that
the firm itself has is its own, apart from the bytes that partners have brought into it.

Source: docs/development/link.md.

Does no I/O.
"""

from collections import Counter
from collections.abc import Mapping
from enum import IntEnum
from typing import Final, NamedTuple

from luxrelay.bus import NamespaceId

LaneRoute = tuple[str, ...]
"""Members' names, the nearest first; an empty name stands for an unknown firm."""
LaneRoutes = tuple[LaneRoute, ...]

OWN: Final[LaneRoute] = ()
UNKNOWN: Final[LaneRoute] = ("",)
HOPS_MAX: Final = 3


class Provenance(NamedTuple):
    """What a link knows of the messages of one write."""

    routes: Mapping[NamespaceId, LaneRoute]
    firms: int = 0
    """How many share a queue; 0 within the cluster, where a peer has accepted each job already."""


class AcceptedBy(IntEnum):
    """The nearest kind of relay that may have acknowledged a message to its client."""

    SELF = 0
    CLUSTER = 1
    PARTNER = 2


def accepted_by(routes: LaneRoutes, *, by_peer: bool | None = None) -> AcceptedBy:
    """Judge a message by its lane's routes, and by whether a link has brought it, if known."""
    if by_peer is not False and all(each and each[0] for each in routes):
        return AcceptedBy.PARTNER
    return AcceptedBy.CLUSTER if by_peer else AcceptedBy.SELF


def encode_route(route: LaneRoute) -> bytes:
    """Return the form on disk and on the link; no member's name has a slash or a space."""
    return "".join(f"/{each}" for each in route).encode()


def decode_route(data: bytes) -> LaneRoute:
    """Undo `encode_route`, for any input."""
    return tuple(data.decode(errors="replace").split("/", HOPS_MAX + 1)[1 : HOPS_MAX + 1])


def with_route(routes: LaneRoutes, new: LaneRoute) -> LaneRoutes:
    """Return a lane's routes after a peer has stated one."""
    for at, old in enumerate(routes):
        if old == UNKNOWN or old[:1] == new[:1]:
            better = min(old, new, key=lambda each: ("" in each, len(each)))
            return *routes[:at], better, *routes[at + 1 :]
    is_echo = any(old and old[0] in new for old in routes)
    return routes if is_echo or new == UNKNOWN or routes[0] == OWN else (*routes, new)


def largest_route(sizes: Mapping[LaneRoute, int]) -> LaneRoute:
    """Follow the largest branch; what a firm publishes and what it passes on are two branches."""
    for hops in range(1, HOPS_MAX + 1):
        branches = Counter[tuple[LaneRoute, bool]]()
        for route, size in sizes.items():
            branches[route[:hops], len(route) > hops] += size
        ((largest, _),) = branches.most_common(1)
        sizes = {k: v for k, v in sizes.items() if (k[:hops], len(k) > hops) == largest}
    return largest[0]


def spare_of(
    route: LaneRoute, used: Mapping[LaneRoute, int], *, taken: int, limit: int, firms: int
) -> int:
    """Return how much more a partner's route may have of something that is never evicted.

    Any may take up to half of the limit. The next quarter is divided along the tree, so that a
    flood keeps no other firm out, and the last stays for this relay's own clients.
    """
    share, reserved = limit // 8 // firms, 3 * limit // 4 - taken
    for hops in range(1, len(route)):
        branch = sum(size for each, size in used.items() if each[:hops] == route[:hops])
        share, reserved = share // firms, min(reserved, share - branch)
    return max(limit // 2 - taken, min(reserved, share - used.get(route, 0)), 0)
