"""`RejoiningLanes`: the ordered lanes that wait until a relay is level with its cluster again.

A relay that was cut off may have messages that no peer has, and their sender may have signed those
sequences again elsewhere. The sender's next message then leaves no gap here, although the ones
before it have not arrived: a commit overtakes what its link has missed, and a catch-up or a
comparison passes over displaced messages. So a lane to which a peer adds is not read until the
link of one peer has brought all that was missed.

Does no I/O.
"""

from __future__ import annotations

from collections.abc import Container

from luxrelay._relay.core.subscriptions.gaps import CATCH_UP_WAIT_S
from luxrelay.bus import NamespaceId


class RejoiningLanes:
    """Of one group. All wait for `CATCH_UP_WAIT_S` at most, from the first of them."""

    def __init__(self) -> None:
        self._lanes: set[NamespaceId] = set()
        self._until: float | None = None

    def add(self, name: NamespaceId, now: float) -> None:
        """Learn that a peer has added to a lane while the relay is not level."""
        if self._until is None:
            self._until = now + CATCH_UP_WAIT_S
        if now < self._until:
            self._lanes.add(name)

    def check(self, now: float, *, is_level: bool) -> Container[NamespaceId]:
        """End the wait if it is over; return the lanes that still wait."""
        if is_level:
            self._until = None
        if self._until is None or now >= self._until:
            self._lanes.clear()
        return self._lanes
