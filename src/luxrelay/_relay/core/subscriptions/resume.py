"""Whether a lane in the store is still the one in which a subscriber took its position.

Time does not run backwards in a lane. So a message at or below the position that is newer than all
the subscriber has seen was signed after a store lost that sequence, and the subscriber lacks it.
"""

from __future__ import annotations

from collections.abc import Callable

from luxrelay.bus import NamespaceId
from luxrelay.bus.constants import MAX_U64
from luxrelay.store import RelayStore


def unchanged_up_to(
    store: RelayStore, lane: NamespaceId, position: int, newest_ms: int
) -> int | None:
    """Return the sequence behind which a lane was signed again; None if it was not."""

    def time_at(seq: int) -> int:
        return (store.predecessor(lane, min(seq + 1, MAX_U64)) or (0, 0))[1]

    def lowest(test: Callable[[int], bool], low: int) -> int:
        """Return the lowest sequence above ``low`` whose timestamp passes; ``position`` does."""
        high = position
        while high - low > 1:
            middle = (low + high) // 2
            low, high = (low, middle) if test(time_at(middle)) else (middle, high)
        return high

    head, last_ms = store.head(lane), time_at(position)
    if newest_ms < head.first_ms <= head.floor_ms:  # the new beginning is deleted already
        return 0
    if head.newest_ms > newest_ms and head.floor_ms and 0 < head.earliest_seq < position:
        # A lane that began again below stored messages: its time rises, and then falls back.
        first_ms = time_at(head.earliest_seq)
        if first_ms > max(newest_ms, last_ms):
            return head.earliest_seq - 1
        if first_ms > last_ms:
            seq = lowest(lambda ms: not first_ms <= ms <= newest_ms, head.earliest_seq)
            if time_at(seq) > newest_ms:
                return (store.predecessor(lane, seq) or (0, 0))[0]
    if last_ms <= newest_ms:
        return None
    return (store.predecessor(lane, lowest(lambda ms: ms > newest_ms, 0)) or (0, 0))[0]
