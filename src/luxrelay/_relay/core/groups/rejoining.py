"""`RejoiningLanes`: the ordered lanes that wait until a relay is level with its cluster again.

A relay that was cut off may have messages that no peer has, and their sender may have signed those
sequences again elsewhere. The sender's next message then leaves no gap here, although the ones
before it have not arrived: a commit overtakes what its link has missed, and a catch-up or a
comparison passes over displaced messages. So a lane to which such a peer adds is not read until the
link of one peer has brought all that was missed, and no other link is comparing.

Does no I/O.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from luxrelay._relay.core.subscriptions.gaps import CATCH_UP_WAIT_S
from luxrelay.bus import NamespaceId

if TYPE_CHECKING:
    from luxrelay._relay.core.feed import AwaitedPeers

LINKED_WAIT_S: Final = 15.0
"""The limit beside a live link: two healthy relays must not wait long for a slow third one."""


class RejoiningLanes:
    """Of one group. All wait for `CATCH_UP_WAIT_S` or `LINKED_WAIT_S`, from the first of them."""

    def __init__(self) -> None:
        self._lanes: set[NamespaceId | None] = set()
        self._since: float | None = None
        self._has_live_link = False

    def __contains__(self, name: NamespaceId) -> bool:
        return name in self._lanes or None in self._lanes

    def add(self, name: NamespaceId | None, now: float, awaited: AwaitedPeers) -> None:
        """Learn that an awaited peer has added to a lane; None if it may be any."""
        self.check(now, awaited)
        if self._since is None:
            self._since = now
        self._lanes.add(name)
        self.check(now, awaited)

    def check(self, now: float, awaited: AwaitedPeers) -> None:
        """End the wait if it is over."""
        # The time that a slow peer has used up must not count against a later partition.
        is_cut_off = self._has_live_link and not awaited.has_live_link
        if not awaited.peers or (is_cut_off and not self._lanes):
            self._since = None
        self._has_live_link = awaited.has_live_link
        wait_s = LINKED_WAIT_S if awaited.has_live_link else CATCH_UP_WAIT_S
        if self._since is None or now >= self._since + wait_s:
            self._lanes.clear()
