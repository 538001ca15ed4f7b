"""`StaleMembers`: the members that still have jobs from before a reset of their group; no I/O.

A member does not know of a reset, so a relay that it joins must know whether its jobs count. The
coordinator sees when a member's last such job ends, and tells its peers who still has one.
"""

from collections.abc import Iterable
from typing import Final

from luxrelay.node.core.groups.jobs.records import BareLease, MemberRecord

CONFIRMED_S: Final = 2.0
"""After this time a member's acknowledgement is confirmed, so it will not be repeated."""


class StaleMembers:
    """Keeps the names of one group's stale members; times are monotonic seconds."""

    def __init__(self) -> None:
        self.away: set[str] = set()
        """The members whose jobs and first acknowledgements do not count when they join."""
        self._confirmed_at: dict[str, float] = {}

    def note_settled(self, names: Iterable[str], now: float) -> None:
        """Record that connected members may just have acknowledged jobs from before the reset."""
        self._confirmed_at = {x: at for x, at in self._confirmed_at.items() if now < at}
        self._confirmed_at |= dict.fromkeys(names, now + CONFIRMED_S)

    def names(self, holders: Iterable[MemberRecord], now: float) -> set[str]:
        """Return the members whose jobs another relay must not count when they join there."""
        lately = (name for name, at in self._confirmed_at.items() if now < at)
        return {*self.away, *lately, *(x.name for x in holders if _has_stale_lease(x))} - {""}


def _has_stale_lease(member: MemberRecord) -> bool:
    leases = (each for each in member.jobs.values() if isinstance(each, BareLease))
    return any(each.is_void and not each.is_erased for each in leases)
