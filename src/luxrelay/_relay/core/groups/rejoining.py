"""`RejoiningLanes`: the ordered lanes that wait until a relay is level with its cluster again.

A relay that was cut off may have messages that the other side lacks, and their sender may have
signed those sequences again there. The sender's next message then leaves no gap here, although the
ones before it have not arrived: a commit overtakes what its link has missed, and a catch-up or a
comparison passes over displaced messages. That message may come by any route. So a lane that grows
while a peer is awaited is not read until no peer is.

A slow peer must not stall the others, so the wait goes on after `LINKED_WAIT_S` only with evidence
of a partition: missed messages are arriving, or the lane's sender has used the other side.

Does no I/O.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from luxrelay._relay.core.subscriptions.gaps import CATCH_UP_WAIT_S
from luxrelay.bus import NamespaceId

if TYPE_CHECKING:
    from luxrelay._relay.core.feed import AwaitedPeers

LINKED_WAIT_S: Final = 15.0
"""The limit without such evidence: two healthy relays must not wait long for a slow third one."""


class RejoiningLanes:
    """Of one group. All wait for `CATCH_UP_WAIT_S` at most, from the first of them."""

    def __init__(self) -> None:
        self._lanes: set[NamespaceId | None] = set()
        self._of_other_side: set[NamespaceId | None] = set()
        self._since: float | None = None
        self._peers: frozenset[bytes] = frozenset()
        self._has_live_link = False

    def __contains__(self, name: NamespaceId) -> bool:
        return any(name in each or None in each for each in (self._lanes, self._of_other_side))

    def add(
        self,
        name: NamespaceId | None,
        now: float,
        awaited: AwaitedPeers,
        *,
        of_other_side: bool = True,
    ) -> None:
        """Learn that a lane has grown while a peer is awaited; None if it may be any."""
        self.check(now, awaited)
        if self._since is None:
            self._since = now
        (self._of_other_side if of_other_side else self._lanes).add(name)
        self.check(now, awaited)

    def check(self, now: float, awaited: AwaitedPeers) -> None:
        """End the waits that are over."""
        # The time that a slow peer has used up must not count against a later partition.
        is_cut_off = self._has_live_link and not awaited.has_live_link
        is_new = is_cut_off or not awaited.peers <= self._peers
        if not awaited.peers or (is_new and not (self._lanes or self._of_other_side)):
            self._since = None
        self._peers = awaited.peers
        self._has_live_link = awaited.has_live_link
        if self._since is None or now >= self._since + CATCH_UP_WAIT_S:
            self._lanes.clear()
            self._of_other_side.clear()
        elif now >= self._since + LINKED_WAIT_S and not awaited.is_bringing:
            self._lanes.clear()
            if awaited.has_live_link and not awaited.is_comparing:
                self._of_other_side.clear()
