"""The blocking reads of the store that a subscriber makes."""

import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus.constants import MAX_U64
from luxrelay.bus.records.stored_records import records_of_all
from luxrelay.node.core.subscriptions.lane_table import LaneHead
from luxrelay.node.core.subscriptions.resume import rewind_to
from luxrelay.node.core.subscriptions.values import LaneRead, MergedPages, ReadPage, Reads
from luxrelay.node.store import NamespaceHead, NamespaceQuery, QueryPage, RelayStore, StoredMessage
from luxrelay.node.store.ranges import ReleasedRange
from luxrelay.node.store.reading.merge import LaneFrom, MergedPage

READ_BYTES: Final = 1024 * 1024
"""Bytes of messages read for a subscriber at once; one message always fits."""
READ_RECORDS: Final = 4096
"""The most records that are read for a subscriber at once, since a compressed page could have a
million."""
_ROWS_MIN: Final = 8
"""No further page is begun with room for fewer rows: it could split the candidates of a slot."""
_SPARE_RANGES: Final = 1024
"""A page has one range below each message, and more only where ranges alternate with holes."""


class QueriedPage(NamedTuple):
    """A query of one lane and the store's answer."""

    query: NamespaceQuery
    page: QueryPage
    head: NamespaceHead
    unchanged: int | None
    """The answer to `LaneRead.check`."""


def lane_head(head: NamespaceHead) -> tuple[NamespaceId, LaneHead]:
    """Return a lane and how far it reaches."""
    parent = head.parent if any(head.parent) else head.namespace_id
    newest_ms = max(head.newest_ms, head.latest_timestamp)
    return head.namespace_id, LaneHead(parent, max(head.latest_seq, head.floor), newest_ms)


def topic_heads(
    store: RelayStore, topic: NamespaceId, *, lanes: bool
) -> Iterator[tuple[NamespaceId, LaneHead]]:
    """Yield the head of a namespace, even an unknown one, and perhaps those of its lanes."""
    yield lane_head(store.head(topic))
    if lanes:
        yield from (lane_head(x) for x in all_heads(store, topic) if x.namespace_id != topic)


def all_heads(store: RelayStore, parent: NamespaceId | None) -> Iterator[NamespaceHead]:
    """Yield the heads of all lanes of a topic, or of the whole store."""
    heads, cursor = store.heads(parent, b"", 0)
    yield from heads
    while cursor:
        heads, cursor = store.heads(parent, cursor, 0)
        yield from heads


def read_merged(
    store: RelayStore, turns: Iterable[Reads], rows: int, now_ms: int, size_max: int = READ_BYTES
) -> list[MergedPages]:
    """Return the pages of the first ``turns``, with ``rows`` messages and ``size_max`` bytes."""
    found, size, records = [], size_max, READ_RECORDS
    for reads, until in turns:
        if rewound := _rewound(store, reads):  # they may now be older than all the others
            found.append(MergedPages((), rewound))
            continue
        lanes = [LaneFrom(x.from_ms, x.namespace_id, x.after, x.cursor) for x in reads]
        messages, ends = merged = store.merge(lanes, until, rows, size, now_ms, records_max=records)
        pages, released = {}, released_in(store, lanes, merged)
        for name, end in ends.items():
            head = _head_after_read(store, name, end.expired_seq, end.expired_ms, now_ms)
            pages[name] = ReadPage(
                (),
                end.cursor if end.next_ms is not None else b"",
                head.floor,
                latest_seq=max(head.latest_seq, head.floor),
                before=end.before,
                head=head,
                next_ms=end.next_ms,
                first_seq=end.first_seq,
                expired_seq=end.expired_seq,
                released=released.get(name, ()),
            )
        found.append(MergedPages(messages, pages))
        rows -= len(messages)
        size -= sum([len(each.header_bytes) + len(each.blob or b"") for each in messages])
        records -= records_of_all(messages)
        if (
            min(rows, records) <= 0
            or size < size_max // 2
            or any(x.next_cursor for x in pages.values())
        ):
            break
    return found


def released_in(
    store: RelayStore, lanes: Iterable[LaneFrom], page: MergedPage
) -> dict[NamespaceId, list[ReleasedRange]]:
    """Return the released ranges in the holes of a page, by lane; call it before reading heads."""
    found, seqs = {}, dict[NamespaceId, list[int]]()
    for lane in lanes:
        name, first = lane.lane, lane.after + 1
        if (end := page.ends.get(name)) is None or not store.released_ranges(
            name, first, MAX_U64, 1
        ):
            continue
        for message in () if seqs else page.messages:
            seqs.setdefault(message.namespace_id, []).append(message.seq)
        own = seqs.get(name, [])
        last = (lane.to or MAX_U64) if end.next_ms is None else max([end.first_seq, *own])
        found[name] = store.released_ranges(name, first, last, len(own) + _SPARE_RANGES)
    return found


def _rewound(store: RelayStore, reads: Iterable[LaneRead]) -> dict[NamespaceId, ReadPage]:
    checked = ((x.namespace_id, x.check) for x in reads if x.check)
    same = ((name, rewind_to(store, name, *check)) for name, check in checked)
    return {name: ReadPage((), b"", 0, unchanged=seq) for name, seq in same if seq is not None}


def read_pages(
    store: RelayStore, reads: Sequence[LaneRead], rows: int, now_ms: int, size_max: int = READ_BYTES
) -> list[QueriedPage]:
    """Return the pages of the first ``reads``, with ``rows`` messages and ``size_max`` bytes."""
    found, size = [], size_max
    for read in reads:
        query = NamespaceQuery(
            namespace_id=read.namespace_id,
            from_seq=read.after,
            to_seq=read.to,
            limit=min(read.limit or rows, rows),
            max_bytes=size,
            cursor=read.cursor,
        )
        page, head = read_lane(store, query, now_ms)
        same = rewind_to(store, read.namespace_id, *read.check) if read.check else None
        found.append(QueriedPage(query, page, head, same))
        rows -= len(page.messages)
        size -= sum(len(each.header_bytes) + len(each.blob or b"") for each in page.messages)
        if page.has_more or rows < _ROWS_MIN or size < size_max // 2:
            break
    return found


def read_lane(
    store: RelayStore, query: NamespaceQuery, now_ms: int
) -> tuple[QueryPage, NamespaceHead]:
    """Return a page, and the head with the floor that applies to it."""
    page = store.query(query, now_ms)
    store.mark_regressed(page.messages)
    return page, _head_after_read(store, query.namespace_id, page.expired_seq, 0, now_ms)


def _head_after_read(
    store: RelayStore, name: NamespaceId, expired_seq: int, expired_ms: int, now_ms: int
) -> NamespaceHead:
    # Read the head second: what expired between the two is in the page or below the floor.
    head = store.head(name)
    # The floor moves with a deletion cycle, minutes later, and that wakes no subscriber. After a
    # jump of the clock nothing is given up: the rows are served again when it is set back.
    if expired_seq > head.floor and store.believes(now_ms, time.monotonic()):
        return replace(head, floor=expired_seq, floor_ms=max(head.floor_ms, expired_ms))
    return head


def read_late(
    store: RelayStore, wanted: Sequence[ContentId], now_ms: int
) -> tuple[list[StoredMessage], list[ContentId]]:
    """Return the messages with these content ids, and the ids that the store no longer has."""
    found, missing = store.get_contents(wanted, now_ms)
    store.mark_regressed(found)
    return found, missing
