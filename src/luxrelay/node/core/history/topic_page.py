"""A page of a topic's history, with the sequences that were signed twice.

The store's index has one message of such a sequence; the others are displaced. A page always says
whether it touches one, and has the displaced messages only on request. Its limit counts records,
and it ends with the whole message that reaches the limit.
"""

import heapq
import math
from collections.abc import Iterable
from dataclasses import replace
from typing import Final, NamedTuple

from luxrelay.bus import NamespaceId
from luxrelay.bus.answers import DisplacedLoss
from luxrelay.bus.model.history import cursor_of
from luxrelay.bus.records.stored_records import pack_indexes
from luxrelay.node.store import IndexPage, RelayStore, StoredMessage, TopicQuery
from luxrelay.node.store.displaced.rows import Displacement

_LOSSES_MAX: Final = 16
"""The most losses of a page; they travel in a response header."""
_SAMPLE_BYTES: Final = 256 * 1024
"""What is read first: it is enough for most pages, and shows how many messages a larger needs."""


class HistoryAnswer(NamedTuple):
    """Messages, the newest first, and what is known of their sequences."""

    page: IndexPage
    contested: frozenset[tuple[NamespaceId, int]] = frozenset()
    """The lanes and sequences in the page's range that have several messages."""
    losses: tuple[DisplacedLoss, ...] = ()
    """Where displaced messages of the page's sequences were dropped."""


def read_page(
    store: RelayStore, query: TopicQuery, now_ms: int, *, displaced: bool
) -> HistoryAnswer:
    """Return a page; the query must state its ``limit`` and ``max_bytes``. Blocks."""
    # In this order, a message that is displaced in between is read twice instead of never.
    page = _newest(store, query, now_ms)
    _, records = store.losers.since(0, now_ms, query.topic)
    if not records:
        return HistoryAnswer(page)
    losers = {x.order_key: x for x in records if isinstance(x, Displacement)}
    keys = (x for x in losers if x >= page.next_cursor and (not query.before or x < query.before))
    in_range = [losers[key] for key in heapq.nlargest(query.limit + 1, keys)]
    if displaced:
        page, in_range = _trimmed(_merged(store, query, page, in_range), query.limit), []
    slots = _slots(page.messages)
    lost = {x.namespace_id: x for x in records if isinstance(x, DisplacedLoss)}
    losses = {x for lane, seq in slots if (x := lost.get(lane)) and x.first <= seq <= x.last}
    contested = slots & _slots(losers.values()) | _slots(in_range)
    return HistoryAnswer(page, contested, tuple(sorted(losses)[:_LOSSES_MAX]))


def _newest(store: RelayStore, query: TopicQuery, now_ms: int) -> IndexPage:
    page = store.query_topic(replace(query, max_bytes=min(query.max_bytes, _SAMPLE_BYTES)), now_ms)
    records = sum(len(pack_indexes(each)) or 1 for each in page.messages)
    if page.has_more and 0 < records < query.limit and query.max_bytes > _SAMPLE_BYTES:
        enough = math.ceil(query.limit * len(page.messages) / records)
        page = store.query_topic(replace(query, limit=enough), now_ms)
    return _trimmed(page, query.limit)


def _trimmed(page: IndexPage, limit: int) -> IndexPage:
    records = 0
    for count, message in enumerate(page.messages[:-1], 1):
        if (records := records + (len(pack_indexes(message)) or 1)) >= limit:
            cursor = bytes.fromhex(cursor_of(message.header))
            return IndexPage(messages=page.messages[:count], has_more=True, next_cursor=cursor)
    return page


def _slots(found: Iterable[StoredMessage | Displacement]) -> frozenset[tuple[NamespaceId, int]]:
    return frozenset((each.namespace_id, each.seq) for each in found)


def _read(store: RelayStore, found: StoredMessage | Displacement) -> StoredMessage | None:
    if isinstance(found, StoredMessage):
        return found
    row = store.losers.read(found)
    return None if row is None else row.message


def _merged(
    store: RelayStore, query: TopicQuery, page: IndexPage, losers: list[Displacement]
) -> IndexPage:
    by_key: dict[bytes, StoredMessage | Displacement] = {x.order_key: x for x in losers}
    by_key |= {bytes.fromhex(cursor_of(x.header)): x for x in page.messages}
    messages: list[StoredMessage] = []
    size_bytes, last = 0, b""
    for count, key in enumerate(sorted(by_key, reverse=True)):
        message = _read(store, by_key[key])
        if message is not None:
            size_bytes += len(message.header_bytes) + len(message.blob or b"")
        if count == query.limit or (messages and size_bytes > query.max_bytes):
            return IndexPage(messages=messages, has_more=True, next_cursor=last)
        if message is not None:
            messages.append(message)
        last = key
    return IndexPage(messages=messages, has_more=page.has_more, next_cursor=page.next_cursor)
