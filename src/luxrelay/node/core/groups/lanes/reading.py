"""The blocking reads of the store that a group makes."""

import time
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from hashlib import sha3_256
from typing import Final

from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus.constants import MAX_U64
from luxrelay.bus.model.requests import LAST_MAX
from luxrelay.bus.records.pack import INDEX_BYTES
from luxrelay.bus.seq_ranges import SeqRanges, inside, of_seqs
from luxrelay.node.core.groups.lanes.progress import RANGES_MAX
from luxrelay.node.core.groups.values import (
    Checkpoint,
    Deleted,
    GroupPage,
    GroupRead,
    GroupTurn,
    LaneExtent,
    SavedLane,
    Slot,
    StoredSlots,
)
from luxrelay.node.core.subscriptions.reading import READ_BYTES, all_heads, released_in
from luxrelay.node.store import NamespaceHead, NamespaceQuery, RelayStore, StoredMessage, layout
from luxrelay.node.store.partial_packs import PartialPacks
from luxrelay.node.store.ranges import ReleasedRange, spans
from luxrelay.node.store.reading.merge import LaneFrom

_EXPIRED_ROWS: Final = 10_000


def store_id(store: RelayStore) -> str:
    """Return what distinguishes a store from one that has replaced it; a copy has the same."""
    return sha3_256(store.cursor_key).hexdigest()[:16]


def heads_of(store: RelayStore, topic: NamespaceId) -> list[NamespaceHead]:
    """Return the listed heads of a topic's lanes, and its own if it has had messages."""
    return [head for head in all_heads(store, topic) if head.latest_seq or head.floor]


def starts(
    store: RelayStore, topic: NamespaceId, now_ms: int, *, latest: bool, start_ms: int = 0
) -> dict[NamespaceId, SavedLane]:
    """Return where a group starts; with ``latest``, behind all that is older than ``start_ms``.

    What was deleted by now is no gap of that group.
    """
    heads = heads_of(store, topic)  # first, so that what is stored meanwhile is above them
    firsts = _firsts_since(store, topic, start_ms, now_ms) if start_ms else {}

    def left_out(head: NamespaceHead) -> int:
        return min(head.latest_seq, firsts.get(head.namespace_id, MAX_U64) - 1) if latest else 0

    return {
        head.namespace_id: SavedLane(
            checkpoint_at(store, head, left_out(head)),
            lost=[(1, head.floor)] if head.floor else (),
            elsewhere=spans(store.released_ranges(head.namespace_id, 1, MAX_U64, RANGES_MAX)),
            extent=LaneExtent(
                1 if head.floor else head.earliest_seq, head.latest_seq, head.newest_ms
            ),
        )
        for head in heads
        if head.messages or not 0 < head.floor_ms <= now_ms
    }


def _firsts_since(
    store: RelayStore, topic: NamespaceId, since_ms: int, now_ms: int
) -> dict[NamespaceId, int]:
    """Return each lane's lowest sequence that is dated at or after a time."""
    firsts: dict[NamespaceId, int] = {}
    keys = [x.order_key for x in store.losers.entries(now_ms, topic) if x.timestamp >= since_ms]
    start = layout.u64(since_ms)
    while start:
        page, start = store.keys_from(topic, start, LAST_MAX, now_ms)
        for key in (*keys, *page):
            name, seq = layout.split_slot(key[8:])
            firsts[name] = min(seq, firsts.get(name, seq))
        keys = []
    return firsts


def checkpoint_at(store: RelayStore, head: NamespaceHead, seq: int) -> Checkpoint:
    """Return the checkpoint of the last message up to ``seq``, or that of the floor."""
    found = store.predecessor(head.namespace_id, min(seq + 1, MAX_U64)) if seq else None
    if found is None or found[0] < head.floor:
        return Checkpoint(head.floor)
    content_ids = store.slot_holders(head.namespace_id, found[0]).values()
    return Checkpoint(found[0], min(content_ids, default=b""), found[1])


def contents(
    store: RelayStore, name: NamespaceId, ranges: SeqRanges, limit: int, now_ms: int
) -> dict[int, list[ContentId]]:
    """Return the contents of the lowest ``limit`` filled slots in ranges, displaced ones too."""
    found: dict[int, list[ContentId]] = {}
    for first, last in ranges:
        if len(found) < limit:
            found |= store.content_ids(name, first, last, limit - len(found))
    end = max(found) if len(found) == limit else MAX_U64
    # Read second: a content that is displaced meanwhile is then in one of the two.
    for entry in store.losers.entries(now_ms, name):
        if entry.namespace_id == name and entry.seq <= end and inside(ranges, entry.seq):
            ids = found.setdefault(entry.seq, [])
            ids += [entry.content_id] * (entry.content_id not in ids)
    return dict(sorted(found.items()))


def slots_in(
    store: RelayStore,
    lanes: Mapping[NamespaceId, SeqRanges],
    endings: Collection[bytes],
    limit: int,
) -> dict[ContentId, Slot]:
    """Return the messages whose ids have some endings, among the lowest ``limit`` of each lane.

    Expired ones count too. Those that share a slot are left out, since the end of one would hide
    the loss of another.
    """
    found: dict[ContentId, Slot] = {}
    for name, ranges in lanes.items():
        if len(found) == len(endings):
            break
        # At time 0 no displaced message has expired.
        for seq, ids in contents(store, name, ranges, limit, now_ms=0).items():
            if len(ids) == 1 and ids[0][INDEX_BYTES:] in endings:
                found[ids[0]] = name, seq
    return found


def messages_in(
    store: RelayStore, name: NamespaceId, ranges: SeqRanges, now_ms: int, *, page: int = 1024
) -> Iterator[StoredMessage]:
    """Yield the messages in ranges of a lane that have not expired, reading ``page`` at a time."""
    for first, last in ranges:
        start: LaneFrom | None = LaneFrom(0, name, first - 1, to=last)
        while start is not None:
            merged = store.merge([start], None, page, READ_BYTES, now_ms)
            yield from merged.messages
            end = merged.ends.get(name)
            after = max([start.after, *(each.seq for each in merged.messages[-1:])])
            if end is None or end.next_ms is None or (after, end.cursor) == start[2:4]:
                start = None
            else:
                start = start._replace(after=after, cursor=end.cursor)


def without_expired(
    store: RelayStore, head: NamespaceHead, after: int, now_ms: int
) -> NamespaceHead:
    """Return a head with its floor past the expired messages that follow a sequence.

    The store deletes them up to an hour later. A later call passes what one page leaves.
    """
    name = head.namespace_id
    is_due = store._may_have_expired(name, now_ms)  # noqa: SLF001  no user needs it
    if not (is_due and store.believes(now_ms, time.monotonic())):
        return head
    end = store.merge([LaneFrom(0, name, after)], None, _EXPIRED_ROWS, 1, now_ms).ends.get(name)
    if end is None:
        return head
    # Another message of the last slot may still be served.
    floor = end.expired_seq - (bool(end.cursor) or end.first_seq == end.expired_seq)
    if floor <= after:
        return head
    return replace(
        head,
        floor=max(head.floor, floor),
        floor_ms=max(head.floor_ms, end.expired_ms),
        earliest_seq=floor + 1,
    )


def stored_slots(
    store: RelayStore, name: NamespaceId, seqs: Iterable[int], now_ms: int
) -> StoredSlots:
    """Return what a lane has at these sequences."""
    wanted, head = set(seqs), store.head(name)
    found = contents(store, name, of_seqs(wanted), len(wanted) + 1, now_ms)
    checkpoint = checkpoint_at(store, head, max(found)) if found else Checkpoint()
    return StoredSlots(found, checkpoint, head)


def has_same(store: RelayStore, name: NamespaceId, deleted: Deleted, now_ms: int) -> bool:
    """Return whether a lane's beginning consists of the messages that a peer has deleted.

    A rival would have left a displaced message, or another one at the end. A lane that has begun
    again below its last message has a newer one at the beginning.
    """
    if store.head(name).parent == name or store.losers.entries(now_ms, name):
        return False
    query = NamespaceQuery(namespace_id=name, to_seq=deleted.seq, limit=1)
    first = store.query(query, now_ms).messages
    if not first or first[0].timestamp <= deleted.since_ms:
        return False
    last = store.query(replace(query, from_seq=deleted.seq - 1), now_ms).messages
    if not last or first[0].timestamp > last[0].timestamp:
        return False
    return last[0].header.header_hash == deleted.header_hash


def has_same_range(store: RelayStore, name: NamespaceId, span: ReleasedRange, now_ms: int) -> bool:
    """Return whether the messages here in a range are those that a peer has released.

    No hash can show it, since a relay that was away has only the range's beginning. So the test is
    the one by which the peer refuses copies: a sender that signs a sequence again dates it later.
    """
    if store.head(name).parent == name:
        return False
    if any(span.first <= x.seq <= span.last for x in store.losers.entries(now_ms, name)):
        return False
    last = store.predecessor(name, min(span.last + 1, MAX_U64))
    return last is not None and last[0] >= span.first and last[1] <= span.newest_ms


def pages(
    store: RelayStore,
    topic: NamespaceId,
    turn: GroupTurn,
    now_ms: int,
    *,
    is_queue: bool = False,
    bytes_max: int = READ_BYTES,
) -> dict[NamespaceId, GroupPage]:
    """Return the pages of a turn; a lane that was not needed has none."""
    reads, until, rows = turn
    lanes = [LaneFrom(x.from_ms, x.namespace_id, x.after, to=x.to, limit=x.limit) for x in reads]
    merged = store.merge(lanes, until, rows, bytes_max, now_ms)
    messages: dict[NamespaceId, list[StoredMessage]] = {name: [] for name in merged.ends}
    for message in merged.messages:
        _ = message.header.content_id  # decoded and hashed here, not on the loop
        messages[message.header.namespace_id].append(message)
    found, has_losers = {}, store.losers.has_changed(topic, 0)
    released = released_in(store, lanes, merged)
    for read in reads:
        if (end := merged.ends.get(name := read.namespace_id)) is None:
            continue
        # Read second: what was deleted since the messages were read is below the floor.
        head = store.head(name)
        floor = head.floor
        # The floor moves with a deletion cycle, minutes later. After a jump of the clock nothing is
        # given up: the rows are served again when it is set back.
        if end.expired_seq > floor and store.believes(now_ms, time.monotonic()):
            head = replace(head, floor=end.expired_seq, floor_ms=head.newest_ms)
        if end.next_ms is not None and not messages[name]:  # rows may remain below the floor
            passed = end.first_seq - 1 if end.first_seq else end.expired_seq
            head = replace(head, floor=passed) if passed < head.floor else head
        page = GroupPage(messages[name], head, end.next_ms, stalled=bool(end.cursor))
        excerpts = [each.header for each in messages[name] if each.excerpt]
        # In the firm's own lanes, an order for a record key may have cut records without ids.
        if excerpts and store._route_of(name):  # noqa: SLF001  no user needs it
            lacking = PartialPacks(store).lacking
            omitted = {x.content_id: lacking(name, x.seq, x.content_id) for x in excerpts}
            page = page._replace(omitted=omitted)
        if name in released:
            page = page._replace(released=released[name], is_queue=is_queue)
        found[name] = _with_losers(store, read, page, now_ms) if has_losers else page
    return found


def _with_losers(store: RelayStore, read: GroupRead, page: GroupPage, now_ms: int) -> GroupPage:
    """Add the displaced messages of the sequences that a page covers, each after its winner."""
    last = read.to or MAX_U64
    if page.more:
        last = page.messages[-1].seq if page.messages else page.head.floor
    losers = []
    for entry in store.losers.entries(now_ms, read.namespace_id):
        covered = entry.namespace_id == read.namespace_id and read.after < entry.seq <= last
        if covered and (row := store.losers.read(entry)) is not None:
            losers.append(row.message)
    if not losers:
        return page
    return page._replace(
        messages=sorted((*page.messages, *losers), key=lambda each: each.seq),
        displaced=frozenset(each.header.content_id for each in losers),
    )
