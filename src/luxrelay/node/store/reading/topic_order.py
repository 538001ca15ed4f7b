"""Reads of one topic's messages across its lanes, through the index by topic and time.

The order is that of the *order key*: timestamp ‖ lane ‖ sequence ‖ content id. Every part is
signed, so all relays agree on it. A read seeks once in each slice, and then costs one index row
for each message, whatever the numbers of lanes and of stored messages.
"""

import heapq
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice

from luxrelay.bus import NamespaceId
from luxrelay.bus import constants as c
from luxrelay.errors import StoreArgumentError
from luxrelay.node.store import layout
from luxrelay.node.store.config import RelayStoreConfig
from luxrelay.node.store.reading.indexes import KEY_BYTES, IndexPage
from luxrelay.node.store.reading.query import PageBounds, PageScan, take_message
from luxrelay.node.store.slices import Slice, Slices


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicQuery:
    """The newest messages of a topic and its lanes.

    Raises:
        StoreArgumentError: a field is out of range.

    """

    topic: NamespaceId
    before: bytes = b""
    """Selects only messages below this order key; empty for no bound."""
    limit: int = 0
    """Messages in the page; 0 for the default, more than the cap means the cap."""
    max_bytes: int = 0
    """Header and blob bytes in the page; 0 or more than the cap means the cap."""
    max_blob_bytes: int = 0
    """A larger blob that is stored apart is not read; 0 for no limit."""

    def __post_init__(self) -> None:
        """Validate the fields."""
        if len(self.topic) != c.NAMESPACE_BYTES or min(self.limit, self.max_bytes) < 0:
            raise StoreArgumentError("the topic or a limit is out of range", where="TopicQuery")
        if len(self.before) not in (0, KEY_BYTES):
            raise StoreArgumentError("before is not the cursor of a message", where="before")


def read_topic(
    slices: Slices, config: RelayStoreConfig, query: TopicQuery, now_ms: int
) -> IndexPage:
    """Return one page of ``query``, the newest message first."""
    bounds, scan = PageBounds.of(config, query.limit, query.max_bytes), PageScan()
    bounds.blob_bytes = query.max_blob_bytes
    for key, expires_at, where in _descending(slices, query.topic, query.before, now_ms):
        live = expires_at > now_ms
        scan.more = scan.rows == bounds.rows or (live and len(scan.messages) == bounds.messages)
        value = where.get(layout.HEADERS, key[8:]) if live and not scan.more else None
        if value is not None:
            scan.more = not take_message(slices, scan, bounds, layout.row_parts(value))
        if scan.more:
            break
        scan.rows, scan.last_key = scan.rows + 1, key
    cursor = scan.last_key if scan.more else b""
    return IndexPage(messages=scan.messages, has_more=scan.more, next_cursor=cursor)


def newest_keys(
    slices: Slices, config: RelayStoreConfig, topic: NamespaceId, count: int, now_ms: int
) -> list[bytes]:
    """Return the order keys of the newest ``count`` unexpired messages, the newest first."""
    rows = islice(_descending(slices, topic, b"", now_ms), count + config.page_rows_max)
    return list(islice((key for key, expires_at, _ in rows if expires_at > now_ms), count))


def keys_from(
    slices: Slices, topic: NamespaceId, start: bytes, rows: int, now_ms: int
) -> tuple[list[bytes], bytes]:
    """Return the unexpired among ``rows`` order keys from ``start`` on, and the next start."""
    found = list(islice(slices.scan(layout.TOPICS, topic + start, layout.after(topic)), rows + 1))
    following = found.pop()[0] if len(found) > rows else b""
    keys = [key[c.NAMESPACE_BYTES :] for key, value in found if layout.read_u64(value) > now_ms]
    return keys, following[c.NAMESPACE_BYTES :]


def _descending(
    slices: Slices, topic: NamespaceId, before: bytes, now_ms: int
) -> Iterator[tuple[bytes, int, Slice]]:
    """Yield order key, expiry and slice of the messages below ``before``."""
    stop = topic + before if before else layout.after(topic)

    def rows(where: Slice) -> Iterator[tuple[bytes, int, Slice]]:
        for key, value in where.table.scan_back(topic, stop, layout.TOPICS):
            yield key[c.NAMESPACE_BYTES :], layout.read_u64(value), where

    unexpired = [rows(each) for each in slices.live if each.end_ms > now_ms]
    return heapq.merge(*unexpired, key=lambda row: row[0], reverse=True)
