"""`RejoiningLanes`: the ordered lanes that wait until a relay is level with its cluster again.

A relay that was cut off may have messages that the other side lacks, and their sender may have
signed those sequences again there. The sender's next message then leaves no gap here, although the
ones before it have not arrived: a commit overtakes what its link has missed, and a catch-up or a
comparison passes over displaced messages. That message may come by any route. So a lane that grows
while a peer is awaited is not read until no peer is.

A slow peer must not stall the others, so the wait goes on after `LINKED_WAIT_S` only with evidence
of a partition: missed messages are arriving, or the lane's sender has used the other side.

Nor must a peer that keeps failing. So the limits apply to the sum of the waits for a peer, which
begins again only when that peer is live, or has not shown itself for `ABSENT_S`.

Does no I/O.
"""

import math
from typing import TYPE_CHECKING, Final

from luxrelay.bus import NamespaceId
from luxrelay.node.core.subscriptions.gaps import CATCH_UP_WAIT_S

if TYPE_CHECKING:
    from luxrelay.node.core.feed import AwaitedPeers

LINKED_WAIT_S: Final = 15.0
"""The limit without such evidence: two healthy relays must not wait long for a slow third one."""
ABSENT_S: Final = 120.0
"""A peer that returns after this long has a new wait."""


class RejoiningLanes:
    """Holds back one group's ordered lanes until the relay has caught up with its peers.

    Together the lanes wait at most `CATCH_UP_WAIT_S` for each peer.
    """

    def __init__(self) -> None:
        self._lanes: set[NamespaceId | None] = set()
        self._of_other_side: set[NamespaceId | None] = set()
        self._waited_s: dict[bytes, float] = {}
        self._seen_at: dict[bytes, float] = {}
        """When each peer was last awaited while one was returning, or while a lane grew."""
        self._peers: frozenset[bytes] = frozenset()
        self._checked_at = 0.0

    def __contains__(self, name: NamespaceId | None) -> bool:
        return any(name in each or None in each for each in (self._lanes, self._of_other_side))

    def add(
        self,
        name: NamespaceId | None,
        now: float,
        awaited: AwaitedPeers,
        *,
        of_other_side: bool = True,
    ) -> None:
        """Record that a lane has grown while a peer is awaited; None if it may be any."""
        self.check(now, awaited)
        self._seen_at |= dict.fromkeys(awaited.peers, now)
        (self._of_other_side if of_other_side else self._lanes).add(name)
        self.check(now, awaited)

    def check(self, now: float, awaited: AwaitedPeers) -> None:
        """End the waits that are over."""
        if self._is_waiting:
            for peer in self._peers:
                self._waited_s[peer] = self._waited_s.get(peer, 0.0) + now - self._checked_at
        self._peers = awaited.peers
        self._checked_at = now

        waited_s = min((self._waited_s.get(x, 0.0) for x in awaited.peers), default=math.inf)
        if waited_s >= CATCH_UP_WAIT_S:
            self._lanes.clear()
            self._of_other_side.clear()
        elif waited_s >= LINKED_WAIT_S and not awaited.is_bringing:
            self._lanes.clear()
            if awaited.has_live_link and not awaited.is_comparing:
                self._of_other_side.clear()

        if not self._is_waiting:  # or peers that return by turns could hold a lane for ever
            for peer in list(self._waited_s):
                if peer in awaited.live or now - self._seen_at.get(peer, -math.inf) > ABSENT_S:
                    del self._waited_s[peer]
        if awaited.is_returning:
            self._seen_at |= dict.fromkeys(awaited.peers, now)

    @property
    def _is_waiting(self) -> bool:
        return bool(self._lanes or self._of_other_side)
