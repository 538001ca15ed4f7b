"""Checks whether the lanes in the store are still those that a group knows. Blocking.

The store may have been lost, restored or filled from other relays, and a lane may have begun again.
Time does not run backwards in a lane, so a message that is newer than all the group knows of, at a
sequence that it knows of, was signed a second time.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final

from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus.constants import MAX_U64
from luxrelay.node.core.groups.lanes.reading import checkpoint_at, contents
from luxrelay.node.core.groups.values import Arrival, Checkpoint, Known, LaneChange
from luxrelay.node.core.subscriptions.resume import unchanged_up_to
from luxrelay.node.store import NamespaceHead, NamespaceQuery, RelayStore, StoredMessage

MARGIN_MS: Final = 60_000
"""How long after a commit its notice may still be on its way."""


def compare(
    store: RelayStore,
    topic: NamespaceId,
    lanes: Mapping[NamespaceId, Known],
    *,
    same_store: bool,
    since_ms: int | None,
    now_ms: int,
) -> list[LaneChange]:
    """Return what a group has to read again of each lane.

    Args:
        store: This relay's store.
        topic: The group's topic.
        lanes: What the group knows of those that are to be compared.
        same_store: It has learnt that from this store, or from a later state of it.
        since_ms: Since when it may have missed notices, Unix milliseconds; None if it has not.
        now_ms: The wall clock.

    """
    displaced, arrived = store.losers.entries(now_ms, topic), dict[NamespaceId, list[Arrival]]()
    if since_ms is not None:
        recent = (x for x in displaced if max(x.received_at, x.displaced_at) >= since_ms)
        slots = {(x.namespace_id, x.seq) for x in recent if x.namespace_id in lanes}
        if topic in lanes and (position := lanes[topic].checkpoint.seq):
            slots |= {(topic, seq) for seq in _contended(store, topic, position, since_ms, now_ms)}
        for name, seq in sorted(slots):
            (ids,) = contents(store, name, [(seq, seq)], 1, now_ms).values() or [[]]
            later = _arrivals(store, ids, since_ms, now_ms, with_first=not same_store)
            arrived.setdefault(name, []).extend(Arrival(seq, each) for each in later)
    # In these a newer message is a rival, or another sender's, and the earlier one is still there.
    contested, found = {topic, *(x.namespace_id for x in displaced)}, []
    expired_ms = now_ms - store.config.ttl_ms_of(topic)
    for name, known in lanes.items():
        head = store.head(name)
        reused_after = None if name in contested else _reused_after(store, head, known)
        rewound = None
        seq, _, newest_ms = known.checkpoint
        if reused_after is not None and reused_after < seq and same_store:
            lost_anew = not reused_after and head.floor_ms > known.newest_ms
            rewound = Checkpoint() if lost_anew else checkpoint_at(store, head, reused_after)
        # Of a lane that has expired up to the position, the store may have forgotten even the head.
        elif newest_ms > expired_ms or 0 < head.earliest_seq <= seq or reused_after is not None:
            rewound = _rewound(store, head, known.checkpoint, same_store, now_ms)
        below = arrived.get(name, [])
        if since_ms is not None and rewound is None and name != topic:
            below += _below_older(store, head, known.checkpoint, since_ms, now_ms)
        found.append(LaneChange(head, rewound, reused_after, below))
    return found


def recent(
    store: RelayStore,
    name: NamespaceId,
    known: Known,
    slots: Mapping[int, Sequence[ContentId]],
    now_ms: int,
) -> set[ContentId]:
    """Return those contents of some slots of which a group may not have had the notice yet."""
    head, since_ms = store.head(name), now_ms - MARGIN_MS
    contested = (ids for ids in slots.values() if len(ids) > 1)
    found = {x for ids in contested for x in _arrivals(store, ids, since_ms, now_ms)}
    if head.parent == name:
        return found
    if (after := _reused_after(store, head, known)) is not None:
        found |= {x for seq, ids in slots.items() if seq > after for x in ids}
    below = _below_older(store, head, known.checkpoint, since_ms, now_ms)
    return found | {each.content_id for each in below}


def has_begun_again(store: RelayStore, head: NamespaceHead, seq: int, newest_ms: int) -> bool:
    """Return whether a lane has a message up to a sequence that is dated after a time."""
    if head.newest_ms <= newest_ms:
        return False
    is_below_older = head.newest_ms > head.latest_timestamp
    return is_below_older or unchanged_up_to(store, head.namespace_id, seq, newest_ms) is not None


def _reused_after(store: RelayStore, head: NamespaceHead, known: Known) -> int | None:
    """Return the sequence behind which the sender has signed again, up to the lane's end."""
    seq, content_id, _ = known.checkpoint
    if not (known.top and head.newest_ms > known.newest_ms > 0):
        return None
    # A deleted message may be newer than the group knows, unless it has read that message.
    if head.floor > known.top or (
        head.floor == known.top and not (content_id and seq == known.top)
    ):
        return None
    last = store.predecessor(head.namespace_id, min(known.top + 1, MAX_U64))
    if last is None or last[1] <= known.newest_ms:
        return None
    return unchanged_up_to(store, head.namespace_id, known.top, known.newest_ms)


def _rewound(
    store: RelayStore, head: NamespaceHead, checkpoint: Checkpoint, same_store: bool, now_ms: int
) -> Checkpoint | None:
    """Return the checkpoint up to which a lane is the same, if that is an earlier one."""
    name, (seq, content_id, newest_ms) = head.namespace_id, checkpoint
    if head.floor >= seq or content_id in (holders := store.slot_holders(name, seq).values()):
        return None
    # A group passes expired messages without reading them, minutes before the floor does.
    if holders and not content_id and next(_messages(store, name, seq, now_ms), None) is None:
        return None
    if store.released_ranges(name, seq, seq, 1):
        return None
    if same_store and store.losers.entry(ContentId(content_id), now_ms):  # it has arrived
        return None
    # Only a store's own history shows which earlier messages are those that the group has read.
    same = min(seq - 1, head.latest_seq) if same_store else 0
    if (unchanged := unchanged_up_to(store, name, same, newest_ms)) is not None:
        same = unchanged
    return checkpoint_at(store, head, same)


def _below_older(
    store: RelayStore, head: NamespaceHead, checkpoint: Checkpoint, since_ms: int, now_ms: int
) -> Iterator[Arrival]:
    """Yield the arrivals of a lane that restarted below messages that were still stored."""
    name, (seq, _, newest_ms) = head.namespace_id, checkpoint
    has_news = head.newest_ms > min(newest_ms, head.latest_timestamp)
    if not (has_news and 0 < head.earliest_seq <= seq):
        return
    if head.floor >= seq:  # the older ones have gone since
        older_ms = min(newest_ms, head.latest_timestamp)
    elif found := store.predecessor(name, min(seq + 1, MAX_U64)):
        older_ms = found[1]
    else:
        return
    for message in _messages(store, name, seq, now_ms):
        if message.timestamp <= older_ms:
            return
        if message.timestamp > newest_ms or message.received_at >= since_ms:
            yield Arrival(message.seq, message.header.content_id, message.timestamp)


def _arrivals(
    store: RelayStore,
    ids: Sequence[ContentId],
    since_ms: int,
    now_ms: int,
    *,
    with_first: bool = False,
) -> list[ContentId]:
    """Return the contents of one slot that have arrived since a time.

    Without ``with_first``, a content that came before all others is left out: a group that has
    passed the slot has had that one.
    """
    times = {x.header.content_id: x.received_at for x in store.get_contents(ids, now_ms)[0]}
    times |= {x: entry.received_at for x in ids if (entry := store.losers.entry(x, now_ms))}
    lowest = sorted(times.values())[:2]
    if not with_first and len(set(lowest)) == 2:
        since_ms = max(since_ms, lowest[1])
    return [each for each, received_at in times.items() if received_at >= since_ms]


def _contended(
    store: RelayStore, topic: NamespaceId, to_seq: int, since_ms: int, now_ms: int
) -> Iterator[int]:
    """Yield the slots of the topic's own namespace to which another sender has added since."""
    before = 0, 0
    for message in _messages(store, topic, to_seq, now_ms):
        if message.seq == before[0] and max(message.received_at, before[1]) >= since_ms:
            yield message.seq
        before = message.seq, message.received_at


def _messages(
    store: RelayStore, name: NamespaceId, to_seq: int, now_ms: int
) -> Iterator[StoredMessage]:
    """Yield a lane's messages up to a sequence; most callers stop at the first."""
    query = NamespaceQuery(namespace_id=name, to_seq=to_seq, limit=1)
    while True:
        page = store.query(query, now_ms)
        yield from page.messages
        if not page.has_more:
            return
        query = replace(query, cursor=page.next_cursor, limit=0)
