"""Whether a lane in the store is still the one in which a subscriber took its position.

Time does not run backwards in a lane. So a message at or below the position that is newer than all
the subscriber has seen was signed after a store lost that sequence, and the subscriber lacks it.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from luxrelay.bus import NamespaceId
from luxrelay.bus.constants import MAX_U64, SECONDS_LOOKALIKE_MAX
from luxrelay.store import NamespaceHead, NamespaceQuery, RelayStore


def unchanged_up_to(
    store: RelayStore, lane: NamespaceId, position: int, newest_ms: int
) -> int | None:
    """Return the sequence behind which a lane was signed again; None if it was not."""
    time_at = partial(_time_at, store, lane)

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
    has_news = head.newest_ms > newest_ms and 0 < head.earliest_seq < position
    is_mixed = has_news and _may_be_mixed(store, head, position, last_ms)
    if is_mixed and (seq := _first_newer(store, head, position, newest_ms)):
        return (store.predecessor(lane, seq) or (min(seq - 1, head.floor), 0))[0]
    if has_news and head.floor_ms:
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


def _time_at(store: RelayStore, lane: NamespaceId, seq: int) -> int:
    return (store.predecessor(lane, min(seq + 1, MAX_U64)) or (0, 0))[1]


def _may_be_mixed(store: RelayStore, head: NamespaceHead, position: int, last_ms: int) -> bool:
    """Return whether new messages may have replaced expired ones between older rows.

    No bisection finds them, and a scan is too slow for every resume. But they are dated after the
    lane's last message, or they begin the slice that expires last.
    """
    lane = head.namespace_id
    if lane == head.parent:  # it has many senders, so its timestamps have no order
        return False
    if head.newest_ms > head.latest_timestamp:
        return True
    first = store.first_in_latest_slice(lane, position)
    return first < position and _time_at(store, lane, first) > last_ms


def _first_newer(store: RelayStore, head: NamespaceHead, position: int, newest_ms: int) -> int:
    """Return the lowest sequence up to a position that is dated after a time.

    It is 0 if all of them are winners of contested slots, which are sent without a rewind.
    """
    losers = store.losers.entries(head.newest_ms, head.namespace_id)
    contested, first = {each.seq for each in losers}, 0
    query = NamespaceQuery(
        namespace_id=head.namespace_id,
        to_seq=position,
        from_time=max(newest_ms + 1, SECONDS_LOOKALIKE_MAX),
        limit=1 + len(contested),
        held=True,
        blob_bytes_max=1,
    )
    while True:
        page = store.query(query, MAX_U64)
        for message in page.messages:
            first = first or message.seq
            if message.seq not in contested:
                return first
        if not page.has_more:
            return 0
        query = replace(query, cursor=page.next_cursor)
