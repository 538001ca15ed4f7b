"""`GapExpiry`: when a subscriber stops asking for a gap. There is no I/O here.

One relay's word is not enough: it may have evicted the messages, keep them for a shorter time, or
lie. So all relays that answer have to agree. One that is away delays that only for a while, because
it may be gone for good.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from typing import Final

from luxrelay.bus import NamespaceId

WAIT_FAILOVERS: Final = 12
"""The wait for the other relays, in units of ``failover_s``: a minute by default."""


class GapExpiry:
    """Remembers since when a silent relay is waited for, for each lane."""

    def __init__(self, failover_s: float) -> None:
        self._wait_s = WAIT_FAILOVERS * failover_s
        self._disputed: dict[NamespaceId, tuple[float, int]] = {}
        """Since when, and the floor on which the others agreed then."""

    def expired_to(
        self,
        lane: NamespaceId,
        first: int,
        floors: Sequence[int],
        now: float,
        *,
        all_answered: bool,
    ) -> int:
        """Return the sequence up to which the gaps of a lane are given up.

        Args:
            lane: The lane.
            first: Where its first gap begins.
            floors: Of the relays that have answered, and were asked for the gaps.
            now: Monotonic seconds.
            all_answered: No listed relay is missing among them.
        """
        agreed = min(floors)
        since, disputed = self._disputed.pop(lane, (now, 0))
        if disputed < first:  # those gaps have been closed meanwhile
            since, disputed = now, agreed
        if all_answered or now - since >= self._wait_s:
            return agreed if all_answered else min(agreed, disputed)
        self._disputed[lane] = since, disputed
        return 0

    def keep_only(self, lanes: Container[NamespaceId]) -> None:
        """Forget the lanes that have no gap any more."""
        self._disputed = {lane: each for lane, each in self._disputed.items() if lane in lanes}
