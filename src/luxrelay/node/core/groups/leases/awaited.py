"""`AwaitedMembers`: the members that may still have leases of an earlier coordinator; no I/O.

Only a member knows for sure which jobs it runs, so relays save and exchange no more than the names
of the members. A relay that takes a group over hands out nothing until each of them has joined and
named its jobs, or until their leases have ended.
"""

import math
from collections.abc import Iterable, Sequence
from typing import Final

from luxrelay.bus.model.groups import LEASE_S

FORGOTTEN_S: Final = 2 * LEASE_S
"""Nobody is awaited for longer after the last word about them. A member may need most of the first
half to notice that its relay is frozen."""


class AwaitedMembers:
    """Lists one group's awaited members, a nameless one as ``""``; times are monotonic seconds."""

    def __init__(self) -> None:
        self._source = b""
        self._names: Sequence[str] = ()
        self._unlisted = 0, -math.inf
        """How many members a relay of 0.9.0, which sends no names, has had lately, and when."""
        self._heard_at = -math.inf
        self._since: float | None = None

    def hear(self, source: bytes, names: Sequence[str], connected: int, now: float) -> bool:
        """Take the names of a peer or of the file, and how many are connected; False if ignored."""
        # A relay that has lost its members knows less than the one that has got them.
        if not connected and source != self._source:
            return False
        self._source = source
        self._names = names
        self._heard_at = now
        self._since = None
        count, counted_at = self._unlisted
        unlisted = max(0, connected - len(names))
        # The members of a relay that stops leave one by one, and their leases go on.
        if names or unlisted >= count or (connected and now >= counted_at + LEASE_S):
            self._unlisted = unlisted, now
        return True

    @property
    def names(self) -> list[str]:
        """The members that are awaited."""
        return [*self._names, *[""] * self._unlisted[0]]

    def are_own(self, now: float) -> bool:
        """Return whether they come from this relay's file, and may still have leases."""
        return not self._source and now < self._heard_at + FORGOTTEN_S

    @property
    def has_begun(self) -> bool:
        """Whether this relay has taken the group over, and waits."""
        return self._since is not None

    def are_missing(self, returned: Iterable[str]) -> bool:
        """Return whether some of them are not among the members that have named their jobs."""
        if not (names := self.names):
            return False
        present = list(returned)
        return len(present) < len(names) or not set(present).issuperset(filter(None, names))

    def begin(self, now: float) -> float:
        """Begin the wait unless it has begun, and return when it did."""
        if self._since is None:
            self._since = now
        return self._since

    def end(self, lease_s: float) -> float:
        """Return when the wait that has begun is over."""
        assert self._since is not None
        return min(self._since + lease_s, self._heard_at + FORGOTTEN_S)

    def clear(self) -> None:
        """Wait for nobody, also if the earlier coordinator names them again."""
        self._source = b"-"
        self._names = ()
        self._unlisted = 0, -math.inf
        self._since = None
