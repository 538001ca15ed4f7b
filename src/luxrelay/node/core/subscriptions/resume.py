"""Whether a lane in the store is still the one in which a subscriber took its position.

Time does not run backwards in a lane. So a message at or below the position that is newer than all
the subscriber has seen was signed after a store lost that sequence, and the subscriber lacks it.
Up to the lane's first descent that is newer too, such messages come last, and a bisection finds
them. From there on it takes a scan.
"""

from dataclasses import replace

from luxrelay.bus import NamespaceId
from luxrelay.bus.constants import MAX_U64, SECONDS_LOOKALIKE_MAX
from luxrelay.node.store import NamespaceHead, NamespaceQuery, RelayStore
from luxrelay.node.store.dates import first_after


def rewind_to(store: RelayStore, lane: NamespaceId, position: int, newest_ms: int) -> int | None:
    """Return what `unchanged_up_to` does, or less if new messages below that are deleted."""
    head = store.head(lane)
    found = unchanged_up_to(store, lane, position, newest_ms), _deleted_from(head, newest_ms)
    return min((seq for seq in found if seq is not None and seq < position), default=None)


def unchanged_up_to(
    store: RelayStore, lane: NamespaceId, position: int, newest_ms: int
) -> int | None:
    """Return the sequence behind which a lane was signed again; None if it was not."""
    head = store.head(lane)
    if _deleted_from(head, newest_ms) == 0:
        return 0
    if 0 < (descent := _first_descent(head, newest_ms)) < position:
        after = _before_newer_end(store, lane, descent, newest_ms)
        after = descent - 1 if after is None else after
        if seq := _first_newer(store, head, after, position, newest_ms):
            return (store.predecessor(lane, seq) or (min(seq - 1, head.floor), 0))[0]
    return _before_newer_end(store, lane, position, newest_ms)


def _deleted_from(head: NamespaceHead, newest_ms: int) -> int | None:
    """Return the sequence before the first deleted message that is known to be newer."""
    seq, timestamp = first_after(head.dates, newest_ms) or (0, 0)
    return seq - 1 if seq and seq <= (head.floor or 1) and timestamp <= head.floor_ms else None


def _first_descent(head: NamespaceHead, newest_ms: int) -> int:
    """Return the sequence from which a newer message may lie below an older one; 0 for none."""
    if found := first_after(head.descents, newest_ms):
        return found[0]
    # A store of 0.7.0 has not recorded its descents.
    shows_one = head.newest_ms > max(newest_ms, head.latest_timestamp)
    return head.earliest_seq if shows_one and head.namespace_id != head.parent else 0


def _before_newer_end(
    store: RelayStore, lane: NamespaceId, last: int, newest_ms: int
) -> int | None:
    """Return the sequence before the newer messages that end at ``last``; None without any."""

    def is_newer(seq: int) -> bool:
        return (store.predecessor(lane, min(seq + 1, MAX_U64)) or (0, 0))[1] > newest_ms

    if not is_newer(last):
        return None
    low, high = 0, last
    while high - low > 1:
        middle = (low + high) // 2
        low, high = (low, middle) if is_newer(middle) else (middle, high)
    return (store.predecessor(lane, high) or (0, 0))[0]


def _first_newer(
    store: RelayStore, head: NamespaceHead, after: int, position: int, newest_ms: int
) -> int:
    """Return the lowest sequence from above ``after`` to a position that is dated after a time.

    It is 0 if all of them are winners of contested slots, which are sent without a rewind.
    """
    losers = store.losers.entries(head.newest_ms, head.namespace_id)
    contested, first = {each.seq for each in losers}, 0
    query = NamespaceQuery(
        namespace_id=head.namespace_id,
        from_seq=after,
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
