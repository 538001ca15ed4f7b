"""Reads across namespaces, through the indexes by time, sender and content id.

A page is limited in messages, bytes and rows read. Its cursor is a position in the index order, so
it stays valid when messages come and go; a message deleted while the page is read is skipped.

Reads for sync (the ids of a tree bucket, the messages of ids) skip what has expired or is past the
retention cut-off, so that what one peer deleted does not come back from another. A message deleted
between two calls is missing from the second, and the next comparison finds the sets equal. Listing
the ids of a time span reads one index row per id: a million take a second or two.

Source: LP-6421 §4.2; 21-34, 21-35; retention document, "Sync Soft-Filter"; decisions P6, P7, P8,
P14, P18, P19, P38, J4, J5, J7, J11.
"""

import heapq
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice, starmap
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from luxrelay.bus import ContentId, MsgHeader, NamespaceId, sender_address
from luxrelay.bus import constants as c
from luxrelay.bus.proofs.merkle import BUCKETS, bucket_of, bucket_prefix
from luxrelay.errors import StoreArgumentError
from luxrelay.node.store import blobs, layout
from luxrelay.node.store.config import RelayStoreConfig
from luxrelay.node.store.layout import MessageRow
from luxrelay.node.store.messages import StoredMessage, require_ms
from luxrelay.node.store.reading.query import PageBounds, PageScan, stored_message, take_message
from luxrelay.node.store.slices import Slice, Slices

KEY_BYTES: Final = 8 + layout.MESSAGE_KEY_BYTES
"""The length of a key in the time index: timestamp and message key."""
_CHUNK: Final = 10_000
_ROW_KEYS: Final = 2
"""The cost of reading one header row, in keys of the time index."""
_KEY_OF_BYTES: Final = 2_048
"""This many bytes of a row cost as much as one more key; large blobs are stored separately."""
_SEEK_KEYS: Final = 15
"""The cost of seeking one namespace in one slice, in keys of the time index."""

Stamps = tuple[NDArray[np.uint64], NDArray[np.uint8]]
"""Timestamps in milliseconds, ascending, and as many content ids, rows of 32 bytes."""


def time_keys(
    slices: Slices, namespaces: frozenset[NamespaceId] | None, from_ms: int, to_ms: int, limit: int
) -> Iterator[bytes]:
    """Return keys of the time index in a span, ascending: at least those of the namespaces.

    The index covers all namespaces. A few among many are read from their own rows instead, or a
    node with 200 topics would read the whole index 200 times for one comparison.

    Args:
        slices: The messages.
        namespaces: The namespaces whose keys are wanted; None for all.
        from_ms: Lowest timestamp, Unix milliseconds.
        to_ms: Highest one, inclusive; 0 for no bound.
        limit: How many keys the caller will take.

    """
    start, stop = layout.u64(from_ms), layout.u64(to_ms + 1) if 0 < to_ms < c.MAX_U64 else b""
    live = slices.live
    if namespaces is not None and live:
        shares = [
            (each, name, share)
            for each in live
            for name in namespaces
            if (share := each.shares.get(name))
        ]
        own = sum(share.messages for _, _, share in shares)
        # Expiry follows the timestamp, so the slices show the time span of all messages.
        part = ((to_ms or c.MAX_U64) - from_ms) / (live[-1].end_ms - live[0].first_ms)
        in_index = sum(each.messages for each in live) * min(1, part, limit / max(1, own))
        if sum(_in_keys(share) for _, _, share in shares) < in_index:
            return heapq.merge(*(_own_keys(each, name, start, stop) for each, name, _ in shares))
    return slices.keys(layout.TIMES, start, stop)


def _in_keys(share: layout.SliceShare) -> float:
    """Estimate the cost of reading a share's header rows, in keys of the time index."""
    blobs_keys = min(share.size_bytes / _KEY_OF_BYTES, share.messages * _ROW_KEYS)
    return _SEEK_KEYS + share.messages * _ROW_KEYS + blobs_keys


def _own_keys(where: Slice, name: NamespaceId, start: bytes, stop: bytes) -> list[bytes]:
    keys = starmap(layout.time_key_of, where.table.scan(name, layout.after(name), layout.HEADERS))
    return sorted(key for key in keys if start <= key and (not stop or key < stop))


def gather(keys: Iterable[bytes], namespaces: frozenset[NamespaceId] | None, limit: int) -> Stamps:
    """Return timestamps and content ids of some rows of the time index.

    Args:
        keys: The rows.
        namespaces: Only these; None for every one.
        limit: Ids at most; the first ones are kept.

    """
    rows = iter(keys)
    stamps: list[NDArray[np.uint64]] = []
    ids: list[NDArray[np.uint8]] = []
    count = 0
    while count < limit and (chunk := list(islice(rows, _CHUNK))):
        table = np.frombuffer(b"".join(chunk), np.uint8).reshape(-1, KEY_BYTES)
        if namespaces is not None:
            wanted = [key[8 : 8 + c.NAMESPACE_BYTES] in namespaces for key in chunk]
            table = table[np.array(wanted, np.bool_)]
        table = table[: limit - count]
        count += len(table)
        stamps.append(np.ascontiguousarray(table[:, :8]).view(">u8").reshape(-1).astype(np.uint64))
        ids.append(np.ascontiguousarray(table[:, -c.HASH_BYTES :]))
    if not ids:
        return np.zeros(0, np.uint64), np.zeros((0, c.HASH_BYTES), np.uint8)
    return np.concatenate(stamps), np.concatenate(ids)


@dataclass(frozen=True, slots=True, kw_only=True)
class BucketQuery:
    """A query for the ids in one bucket of the Merkle tree.

    Raises:
        StoreArgumentError: there is no such bucket, or the cursor is invalid.

    """

    bucket: int
    """0 to 65,535: the first two bytes of the ids."""
    cursor: bytes = b""
    """The cursor of the previous answer; empty for the first."""
    limit: int = 0
    """Rows to scan; 0 and more than bucket_ids_max mean bucket_ids_max."""

    def __post_init__(self) -> None:
        """Validate the fields."""
        if not 0 <= self.bucket < BUCKETS:
            raise StoreArgumentError(f"bucket must be 0 to {BUCKETS - 1}", where="BucketQuery")
        known = not self.cursor or bucket_of(self.cursor) == self.bucket
        if len(self.cursor) not in (0, c.HASH_BYTES) or not known or self.limit < 0:
            raise StoreArgumentError("the cursor or limit is out of range", where="BucketQuery")


def read_bucket_ids(
    slices: Slices, config: RelayStoreConfig, query: BucketQuery, now_ms: int
) -> tuple[list[ContentId], bytes]:
    """Return the ids of a bucket in order, and the next cursor, which is empty at the end.

    An attacker who chooses ids can fill one bucket, so this answer has a limit too.
    """
    bound = min(query.limit or config.bucket_ids_max, config.bucket_ids_max)
    cutoff_ms = config.cutoff_ms(now_ms)
    prefix = bucket_prefix(query.bucket)
    start = query.cursor + b"\x00" if query.cursor else prefix
    found: list[ContentId] = []
    last = b""
    rows = slices.scan(layout.CONTENTS, start, layout.after(prefix))
    for number, (key, value) in enumerate(rows):
        if number == bound:
            return found, last
        last = key
        _, timestamp, expires_at = layout.decode_content(value)
        if expires_at > now_ms and timestamp > cutoff_ms:
            found.append(ContentId(key))
    return found, b""


def read_contents(
    slices: Slices, config: RelayStoreConfig, content_ids: Sequence[ContentId], now_ms: int
) -> tuple[list[StoredMessage], list[ContentId]]:
    """Return the messages with these content ids, and the ids that were not found.

    An id in neither list did not fit into page_bytes_max; ask for it again.

    Raises:
        StoreArgumentError: more than ids_max ids, or one that is not 32 bytes long.

    """
    if len(content_ids) > config.ids_max:
        raise StoreArgumentError(
            f"{len(content_ids)} ids in one call, {config.ids_max} at most", where="get_contents"
        )
    found: list[StoredMessage] = []
    missing: list[ContentId] = []
    size = 0
    for wanted in content_ids:
        if len(wanted) != c.HASH_BYTES:
            raise StoreArgumentError("a content id has 32 bytes", where="get_contents")
        message = _read_sets(slices, config, wanted, now_ms)
        if message is None:
            missing.append(wanted)
            continue
        charge = len(message.header_bytes) + len(message.blob or message.excerpt)
        if found and size + charge > config.page_bytes_max:
            break
        size += charge
        found.append(message)
    return found, missing


def _read_sets(
    slices: Slices, config: RelayStoreConfig, content_id: ContentId, now_ms: int
) -> StoredMessage | None:
    entry = slices.get(layout.CONTENTS, content_id)
    if entry is None:
        return None
    slot, timestamp, expires_at = layout.decode_content(entry)
    if expires_at <= now_ms or timestamp <= config.cutoff_ms(now_ms):
        return None
    value = slices.get(layout.HEADERS, slot + content_id)
    if value is None:
        return None  # deleted since the id was read
    row = layout.decode_row(value)
    try:
        return stored_message(row, blobs.blob_of(slices, row))
    except KeyError:
        return None


TIME_CURSOR_BYTES: Final = 8 + layout.MESSAGE_KEY_BYTES
"""Timestamp and message key of the last message seen."""
SENDER_CURSOR_BYTES: Final = layout.MESSAGE_KEY_BYTES
"""Message key of the last message seen."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TimeQuery:
    """Messages of all namespaces in a span of time, ascending by timestamp.

    Raises:
        StoreArgumentError: a field is out of range; a time looks like seconds (P8).

    """

    from_time: int = 0
    """Selects only timestamps from this one on, milliseconds; 0 for no bound."""
    to_time: int = 0
    """Selects only timestamps up to this one, inclusive, milliseconds (P7); 0 for no bound."""
    limit: int = 0
    """Messages in the page; 0 for the default, more than the cap means the cap (P18)."""
    max_bytes: int = 0
    """Header and blob bytes in the page; 0 or more than the cap means the cap."""
    cursor: bytes = b""
    """``next_cursor`` of the page before; empty for the first."""
    descending: bool = False
    """True for the same messages in reverse order."""

    def __post_init__(self) -> None:
        """Validate the fields."""
        _check_span(self.from_time, self.to_time)
        _check_bounds(self.limit, self.max_bytes, self.cursor, TIME_CURSOR_BYTES)


@dataclass(frozen=True, slots=True, kw_only=True)
class SenderQuery:
    """Messages of one sender in all namespaces, ascending by namespace and sequence.

    Raises:
        StoreArgumentError: a field is out of range; a time looks like seconds (P8).

    """

    sender: bytes
    """The sender's address, 20 bytes (`luxrelay.bus.sender_address`, P38)."""
    from_time: int = 0
    """Selects only timestamps from this one on, milliseconds; 0 for no bound."""
    to_time: int = 0
    """Selects only timestamps up to this one, inclusive, milliseconds (P7); 0 for no bound."""
    limit: int = 0
    """Messages in the page; 0 for the default, more than the cap means the cap (P18)."""
    max_bytes: int = 0
    """Header and blob bytes in the page; 0 or more than the cap means the cap."""
    cursor: bytes = b""
    """``next_cursor`` of the page before; empty for the first."""
    descending: bool = False
    """This is not supported, because results are ordered by namespace and not by time."""

    def __post_init__(self) -> None:
        """Validate the fields."""
        if self.descending:
            raise _bad("descending", "is for pages of a namespace and by time, not by sender")
        if len(self.sender) != c.ADDRESS_BYTES:
            raise _bad("sender", f"must be {c.ADDRESS_BYTES} bytes")
        _check_span(self.from_time, self.to_time)
        _check_bounds(self.limit, self.max_bytes, self.cursor, SENDER_CURSOR_BYTES)


@dataclass(frozen=True, slots=True, kw_only=True)
class IndexPage:
    """Messages in the order of the index."""

    messages: list[StoredMessage]
    """The messages of the page."""
    has_more: bool
    """Whether the query continues at ``next_cursor``."""
    next_cursor: bytes
    """Where the next page begins; empty exactly when ``has_more`` is False."""


def read_by_time(
    slices: Slices, config: RelayStoreConfig, query: TimeQuery, now_ms: int
) -> IndexPage:
    """Return one page of ``query``.

    Raises:
        StoreError: ``store.io`` or ``store.corrupt``.

    """
    start = query.cursor + b"\x00" if query.cursor else layout.u64(query.from_time)
    bounded = 0 < query.to_time < c.MAX_U64  # one more would not fit into 8 bytes (P7)
    stop = layout.u64(query.to_time + 1) if bounded else b""

    def rows() -> Iterator[tuple[bytes, bytes | None]]:
        if query.descending:
            back = slices.scan_back(layout.TIMES, layout.u64(query.from_time), query.cursor or stop)
            keys: Iterator[bytes] = (key for key, _ in back)
        else:
            keys = slices.keys(layout.TIMES, start, stop)
        for key in keys:
            yield key, slices.get(layout.HEADERS, key[8:])

    return _read(slices, config, query, rows(), now_ms)


def read_by_sender(
    slices: Slices, config: RelayStoreConfig, query: SenderQuery, now_ms: int
) -> IndexPage:
    """Return one page of ``query``.

    Raises:
        StoreError: ``store.io`` or ``store.corrupt``.

    """

    def rows() -> Iterator[tuple[bytes, bytes | None]]:
        for namespace in _namespaces_of(slices, query):
            start = max(namespace, query.cursor + b"\x00" if query.cursor else b"")
            yield from slices.scan(layout.HEADERS, start, layout.after(namespace))

    return _read(slices, config, query, rows(), now_ms)


def _namespaces_of(slices: Slices, query: SenderQuery) -> list[bytes]:
    """Return the namespaces in which a sender has messages, from the cursor's on, in order."""
    end, skip = layout.after(query.sender), len(query.sender)
    found = {key[skip:] for key in slices.keys(layout.SENDERS, query.sender, end)}
    return sorted(name for name in found if name >= query.cursor[: c.NAMESPACE_BYTES])


def _read(
    slices: Slices,
    config: RelayStoreConfig,
    query: TimeQuery | SenderQuery,
    rows: Iterator[tuple[bytes, bytes | None]],
    now_ms: int,
) -> IndexPage:
    """Build a page from ``rows``, which are pairs of cursor position and header row."""
    bounds = PageBounds.of(config, query.limit, query.max_bytes)
    scan = PageScan()
    for position, value in rows:
        if scan.rows == bounds.rows:
            scan.more = True
            break
        scan.rows += 1
        row = None if value is None else layout.decode_row(value)
        wanted = row is not None and row.expires_at > now_ms and _admits(query, row)
        if wanted and row is not None and not take_message(slices, scan, bounds, row):
            scan.more = True
            break
        scan.last_key = position
    return IndexPage(
        messages=scan.messages,
        has_more=scan.more,
        next_cursor=scan.last_key if scan.more else b"",
    )


def _admits(query: TimeQuery | SenderQuery, row: MessageRow) -> bool:
    if isinstance(query, SenderQuery) and sender_address(row.sender) != query.sender:
        return False
    timestamp = row.timestamp
    return query.from_time <= timestamp and (not query.to_time or timestamp <= query.to_time)


def _check_span(from_time: int, to_time: int) -> None:
    for name, value in (("from_time", from_time), ("to_time", to_time)):
        if value:
            require_ms(name, value)


def _check_bounds(limit: int, max_bytes: int, cursor: bytes, cursor_bytes: int) -> None:
    for name, value in (("limit", limit), ("max_bytes", max_bytes)):
        if not 0 <= value <= c.MAX_U64:
            raise _bad(name, "must be a u64")
    if len(cursor) not in (0, cursor_bytes):
        raise _bad("cursor", "is not one that a page gave")


def _bad(field_name: str, fault: str) -> StoreArgumentError:
    return StoreArgumentError(f"{field_name} {fault}", where=field_name)


class LackingPage(NamedTuple):
    """Messages that are stored without their blob or sidecar."""

    found: list[tuple[MsgHeader, bool]]
    """Each header, with False for its blob and True for its sidecar."""
    cursor: bytes
    """The next cursor; empty at the end."""
    passed_over: int
    """The number of messages in the skipped oldest slices; 0 except on the first page."""


def read_lacking(slices: Slices, cursor: bytes, rows: int, newest: int, now_ms: int) -> LackingPage:
    """Scan ``rows`` header rows in disk order for missing blobs and sidecars; reads no blob."""
    from_ms = layout.read_u64(cursor[:8]) if cursor else 0
    live = [each for each in slices.live if each.end_ms > max(from_ms, now_ms)]
    held = whole = sum(each.messages for each in live)
    while not cursor and live and held - live[0].messages >= newest:
        held -= live.pop(0).messages
    found: list[tuple[MsgHeader, bool]] = []
    for each in live:
        start = cursor[8:] if each.first_ms <= from_ms else b""
        for key, value in each.table.scan(start, b"", layout.HEADERS):
            if rows <= 0:
                return LackingPage(found, layout.u64(each.first_ms) + key, whole - held)
            rows -= 1
            if not layout.is_whole(value) and layout.expires_at_of(value) > now_ms:
                found += _lacks(layout.decode_row(value))
    return LackingPage(found, b"", whole - held)


def _lacks(row: layout.MessageRow) -> list[tuple[MsgHeader, bool]]:
    blob = not row.place and layout.blob_len_of(row.header)
    sidecar = not row.sidecar_len and row.header[1] & c.FLAG_TFHE_SIDECAR
    lacking = [kind for kind, lacks in ((False, blob), (True, sidecar)) if lacks]
    return [(MsgHeader.decode(row.header), kind) for kind in lacking]
