"""Whether a lane in the store is still the one in which a subscriber took its position.

Time does not run backwards in a lane. So a message at or below the position that is newer than all
the subscriber has seen was signed after a store lost that sequence, and the subscriber lacks it.
"""

from __future__ import annotations

from collections.abc import Container, Mapping

from luxrelay.bus import NamespaceId
from luxrelay.bus.constants import MAX_U64
from luxrelay.store import RelayStore


def unchanged_up_to(
    store: RelayStore, lane: NamespaceId, position: int, newest_ms: int
) -> int | None:
    """Return the sequence behind which a lane was signed again; None if it was not."""

    def newer(seq: int) -> bool:
        found = store.predecessor(lane, min(seq + 1, MAX_U64))
        return found is not None and found[1] > newest_ms

    if not newer(position):
        return None
    low, high = 0, position
    while high - low > 1:
        middle = (low + high) // 2
        low, high = (low, middle) if newer(middle) else (middle, high)
    return (store.predecessor(lane, high) or (0, 0))[0]


def unknown_lanes(
    store: RelayStore,
    positions: Mapping[NamespaceId, int],
    followed: Container[NamespaceId],
    *,
    confined: bool = False,
) -> list[NamespaceId]:
    """Return the lanes in which a subscriber has read and of which the store knows nothing.

    To a ``confined`` subscriber the lanes of other namespaces are unknown too, or it could find out
    which of them exist.
    """
    named = (lane for lane, seq in positions.items() if seq and lane not in followed)
    heads = map(store.head, named)
    return [
        head.namespace_id
        for head in heads
        if not (head.latest_seq or head.floor) or (confined and head.parent not in followed)
    ]
