"""Reading: pages of a namespace, messages by id.

A page is bounded in messages, bytes and rows looked at, and says whether more is there. Its cursor
is a position in the key order, so it stays right when messages before or after it come and go.
Expired messages are passed over whether or not the deletion cycle has been there (P14).

Source: LP-6421 §4.1; decisions P7, P8, P14, P18, P19, P20, P21, P22, P23, J8.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain, islice
from struct import Struct
from typing import Final, NamedTuple

from luxrelay.bus import ContentId, MessageId, MsgHeader, NamespaceId
from luxrelay.bus import constants as c
from luxrelay.bus.seq_ranges import gaps_begin, of_seqs, union
from luxrelay.errors import StoreArgumentError
from luxrelay.node.store import blobs, layout
from luxrelay.node.store.config import RelayStoreConfig
from luxrelay.node.store.hot_cache import HotCache
from luxrelay.node.store.layout import BlobLocation, MessageRow, RowParts
from luxrelay.node.store.messages import StoredMessage, require_ms
from luxrelay.node.store.namespaces import NamespaceState
from luxrelay.node.store.ranges import spans
from luxrelay.node.store.released import ReleasedRanges
from luxrelay.node.store.slices import Slices
from luxrelay.node.store.writing.thinning import thinned_ranges

CURSOR_BYTES: Final = 8 + c.HASH_BYTES
"""Sequence and content id of the last message seen."""
_INLINE: Final = BlobLocation.INLINE
_APART: Final = BlobLocation.APART
_EXCERPT: Final = BlobLocation.EXCERPT
_SEQ: Final = Struct(f">{c.NAMESPACE_BYTES}xQ")
"""The sequence in a message key."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NamespaceQuery:
    """A query of one namespace; a message must meet all conditions (P21).

    Raises:
        StoreArgumentError: a field is out of range; a time looks like seconds (P8).

    """

    namespace_id: NamespaceId
    """The namespace, 20 bytes."""
    from_seq: int = 0
    """Selects only sequences above this one (P20)."""
    to_seq: int = 0
    """Selects only sequences up to this one, inclusive; 0 for no bound."""
    from_time: int = 0
    """Selects only timestamps from this one on, milliseconds; 0 for no bound."""
    to_time: int = 0
    """Selects only timestamps up to this one, inclusive, milliseconds (P7); 0 for no bound."""
    limit: int = 0
    """Messages in the page; 0 for the default, more than the cap means the cap (P18)."""
    max_bytes: int = 0
    """Header and blob bytes in the page; 0 or more than the cap means the cap."""
    offset: int = 0
    """Matches to pass over before a first page; the cursor is the better way (P19)."""
    cursor: bytes = b""
    """``next_cursor`` of the page before; empty for the first."""
    held: bool = False
    """True for the archive: what is past its time and still here is served too (J8)."""
    gaps_max: int = 0
    """Gaps after which the page ends; 0 or more than the cap means the cap."""
    descending: bool = False
    """True for the same messages in the opposite order."""
    blob_bytes_max: int = 0
    """The reader does not want larger blobs, so a message may come without one; 0 for no bound."""

    def __post_init__(self) -> None:
        """Refuse what no query can mean."""
        if len(self.namespace_id) != c.NAMESPACE_BYTES:
            raise _bad("namespace_id", "must be 20 bytes")
        for name in ("from_seq", "to_seq", "limit", "max_bytes", "offset", "gaps_max"):
            if not 0 <= getattr(self, name) <= c.MAX_U64:
                raise _bad(name, "must be a u64")
        for name in ("from_time", "to_time"):
            if getattr(self, name):
                require_ms(f"NamespaceQuery.{name}", getattr(self, name))
        if len(self.cursor) not in (0, CURSOR_BYTES):
            raise _bad("cursor", "is not one that a page gave")

    def admits(self, timestamp: int) -> bool:
        """Return True when a message with this timestamp is asked for."""
        return self.from_time <= timestamp and (not self.to_time or timestamp <= self.to_time)

    def meets(self, first_ms: int, last_ms: int) -> bool:
        """Return True when a message between two timestamps may be asked for."""
        return self.from_time <= last_ms and (not self.to_time or first_ms <= self.to_time)


@dataclass(frozen=True, slots=True, kw_only=True)
class QueryPage:
    """Messages in the order asked for, and what is known about the rest."""

    messages: list[StoredMessage]
    """The page; candidates of one slot in the order of their content ids."""
    has_more: bool
    """Whether the query continues at ``next_cursor``."""
    next_cursor: bytes
    """Where the next page begins; empty exactly when ``has_more`` is False."""
    earliest_seq: int
    """Lowest sequence of the namespace that is served at all; 0 without one (P23)."""
    last_seq: int
    """Sequence of the last message of the page; 0 for an empty page."""
    gaps: list[tuple[int, int]]
    """Missing ``[first, last]`` between where the page began and where it ended (P23), whatever the
    cause; of a span of time, those that may lie in it."""
    unanswered: bool = False
    """An archive may hold more of the range, and did not answer."""
    expired_seq: int = 0
    """Highest sequence that an ascending page passed over because its row is past its time and not
    yet deleted; 0 without one. The next deletion cycle raises the floor to it."""

    def without_excerpts(self) -> QueryPage:
        """Return the page with a gap for each partly erased pack, or itself if it has none."""
        if not (partly := {each.seq for each in self.messages if each.excerpt}):
            return self
        messages = [each for each in self.messages if not each.excerpt]
        gaps = union(self.gaps, of_seqs(partly - {each.seq for each in messages}))
        last_seq = messages[-1].seq if messages else 0
        return replace(self, messages=messages, gaps=gaps, last_seq=last_seq)


@dataclass(slots=True)
class PageBounds:
    """The limits of one page."""

    messages: int
    bytes: int
    rows: int
    skip: int
    gaps: int
    blob_bytes: int = 0

    @classmethod
    def of(cls, config: RelayStoreConfig, limit: int, max_bytes: int, skip: int = 0) -> PageBounds:
        """Return what a query asks for, within what the configuration allows."""
        return cls(
            messages=min(limit or config.page_messages_default, config.page_messages_max),
            bytes=min(max_bytes or config.page_bytes_max, config.page_bytes_max),
            rows=config.page_rows_max,
            skip=skip,
            gaps=config.gaps_max,
        )


@dataclass(slots=True)
class PageScan:
    """One page while it is being read."""

    messages: list[StoredMessage] = field(default_factory=list)
    size_bytes: int = 0
    rows: int = 0
    last_key: bytes = b""
    """Key of the last message taken or passed over; the cursor when more is there."""
    first_served: int = 0
    passed: int = 0
    """Highest sequence before it that is past its time and not yet deleted."""
    expired: int = 0
    """The highest sequence that is past its time and not yet deleted, wherever it stands in the
    page."""
    more: bool = False
    gaps: list[tuple[int, int]] = field(default_factory=list)
    """What is missing before the rows that were served."""
    slot_goes_on: bool = False
    """Whether the page ends at an expired candidate whose slot also has a live one."""
    reached: int = 0
    """Sequence of the last row served, or the one after which the page begins."""
    reached_ms: int = 0
    """Timestamp of that row, in a query by time; 0 without one."""


def bounds_of(config: RelayStoreConfig, query: NamespaceQuery) -> PageBounds:
    """Return what a page of ``query`` may hold.

    Raises:
        StoreArgumentError: the offset is above offset_max.

    """
    if query.offset > config.offset_max:
        raise _bad("offset", f"is above {config.offset_max}; use the cursor")
    skip = 0 if query.cursor else query.offset
    bounds = PageBounds.of(config, query.limit, query.max_bytes, skip)
    bounds.gaps = min(query.gaps_max or bounds.gaps, bounds.gaps)
    bounds.blob_bytes = query.blob_bytes_max
    return bounds


def read_page(
    slices: Slices,
    state: NamespaceState | None,
    config: RelayStoreConfig,
    query: NamespaceQuery,
    now_ms: int,
) -> QueryPage:
    """Return one page of ``query``; empty for an unknown namespace (None).

    Raises:
        StoreArgumentError: the offset is above offset_max.
        StoreError: ``store.io`` or ``store.corrupt``.

    """
    bounds = bounds_of(config, query)
    began = layout.read_u64(query.cursor) if query.cursor else query.from_seq
    scan, earliest = PageScan(reached=began), 0
    if state is not None and began < c.MAX_U64 and state.messages:
        if query.to_time and (before := read_predecessor(slices, state, began + 1)):
            scan.reached_ms = before[1]
        end = layout.slot_key(query.namespace_id, query.to_seq or c.MAX_U64)
        rows = slices.scan(layout.HEADERS, _start_key(query, state), layout.after(end))
        _scan(slices, rows, scan, query=query, bounds=bounds, now_ms=now_ms)
        earliest = state.earliest
        if began < earliest or scan.passed:
            # Reading from the beginning shows whether the rows there are still served.
            earliest = scan.first_served or (scan.passed + 1 if scan.more else 0)
            if began >= state.earliest:  # rows of a wrong clock expire before older ones
                earliest = _first_served(slices, state, began, bounds.rows, now_ms) or earliest
    return QueryPage(
        messages=scan.messages,
        has_more=scan.more,
        next_cursor=scan.last_key[c.NAMESPACE_BYTES :] if scan.more else b"",
        earliest_seq=earliest,
        last_seq=scan.messages[-1].seq if scan.messages else 0,
        gaps=[] if state is None else _page_gaps(scan, state, query, earliest),
        expired_seq=scan.expired,
    )


def _first_served(slices: Slices, state: NamespaceState, last: int, rows: int, now_ms: int) -> int:
    """Return the lowest unexpired sequence up to ``last``; 0 if the first ``rows`` have none."""
    name = state.namespace_id
    start, stop = layout.slot_key(name, state.earliest), layout.after(layout.slot_key(name, last))
    for key, value in islice(slices.scan(layout.HEADERS, start, stop), rows):
        if layout.expires_at_of(value) > now_ms:
            return layout.split_slot(key)[1]
    return 0


def _page_gaps(
    scan: PageScan, state: NamespaceState, query: NamespaceQuery, earliest: int
) -> list[tuple[int, int]]:
    """Return the gaps before the rows of a page, and the one behind them."""
    gaps, ended = scan.gaps, min(query.to_seq or state.latest, state.latest)
    if scan.more:
        ended = layout.split_slot(scan.last_key)[1]
        ended -= scan.slot_goes_on
    if scan.reached < ended and query.meets(scan.reached_ms, state.latest_timestamp):
        gaps.append((scan.reached + 1, ended))
    if query.cursor:  # its reader has begun: what went between two pages is a gap to it
        return gaps
    begin = gaps_begin(
        earliest, row_seq=state.earliest, floor_seq=state.floor, latest_seq=state.latest
    )
    return [(max(first, begin), last) for first, last in gaps if last >= begin]


def _start_key(query: NamespaceQuery, state: NamespaceState) -> bytes:
    if query.cursor:
        return query.namespace_id + query.cursor + b"\x00"
    return layout.slot_key(query.namespace_id, max(query.from_seq + 1, state.earliest))


def _scan(
    slices: Slices,
    rows: Iterator[tuple[bytes, bytes]],
    scan: PageScan,
    *,
    query: NamespaceQuery,
    bounds: PageBounds,
    now_ms: int,
) -> None:
    """Read rows into ``scan`` until the page is full; the hot loop of every reader."""
    timed = bool(query.from_time or query.to_time)
    lowest = 0 if query.held else now_ms + 1
    parts_of, seq_of = layout.row_parts, _SEQ.unpack_from
    rows = rows if timed or bounds.skip else _scan_plain(rows, scan, bounds, lowest)
    reached, reached_ms = scan.reached, scan.reached_ms
    first_served, last_key = scan.first_served, scan.last_key
    for key, value in islice(rows, bounds.rows - len(scan.messages)):
        parts = parts_of(value)
        (seq,) = seq_of(key)
        if parts[1] >= lowest:
            stamp = layout.timestamp_of(parts[6]) if timed else 0
            gap = seq - reached > 1 and query.meets(reached_ms, stamp)
            if gap and len(scan.gaps) == bounds.gaps:
                scan.more = True  # no gap goes untold: the next page begins with it
                break
            if not timed or query.admits(stamp):
                if bounds.skip:
                    bounds.skip -= 1
                elif not take_message(slices, scan, bounds, parts):
                    scan.more = True
                    break
            if gap:
                scan.gaps.append((reached + 1, seq - 1))
            reached, reached_ms, first_served = seq, stamp, first_served or seq
        else:
            scan.expired, scan.passed = seq, scan.passed if first_served else seq
        last_key = key
    else:
        key, _ = next(rows, (b"", b""))
        scan.more = bool(key)
    if scan.more and seq_of(last_key)[0] > reached and seq_of(key) == seq_of(last_key):
        slot = key[: layout.SLOT_BYTES]
        rest = slices.scan(layout.HEADERS, key, layout.after(slot))
        scan.slot_goes_on = any(layout.expires_at_of(value) >= lowest for _, value in rest)
    scan.reached, scan.reached_ms = reached, reached_ms
    scan.first_served, scan.last_key = first_served, last_key


def _scan_plain(
    rows: Iterator[tuple[bytes, bytes]], scan: PageScan, bounds: PageBounds, lowest_ms: int
) -> Iterator[tuple[bytes, bytes]]:
    """Fast path: read consecutive sequences with inline blobs; return the remaining rows.

    Nearly all rows are such, and without a call for each they take half the time. Whatever else
    a row is, damaged included, is left to `_scan`.
    """
    head_of, start, seq_of = layout.ROW_HEAD.unpack_from, layout.ROW_HEAD.size, _SEQ.unpack_from
    keep, room, seq, last_key = scan.messages.append, bounds.bytes, scan.reached + 1, b""
    inline, least = int(_INLINE), c.MIN_HEADER_BYTES
    for key, value in islice(rows, min(bounds.messages, bounds.rows)):
        if len(value) > start:
            received, expires, finality, place, blob_len, source_len, header_len = head_of(value)
            begin = start + source_len
            end = begin + header_len
            if (
                place == inline
                and expires >= lowest_ms
                and len(value) == end + blob_len
                and least <= header_len <= room - blob_len
                and seq_of(key)[0] == seq
            ):
                header, source = value[begin:end], value[start:begin]
                keep(StoredMessage(header, value[end:], received, expires, source, finality))
                room, seq, last_key = room - header_len - blob_len, seq + 1, key
                continue
        rows = chain([(key, value)], rows)
        break
    scan.first_served = scan.reached + 1 if last_key else 0
    scan.reached, scan.last_key, scan.size_bytes = seq - 1, last_key, bounds.bytes - room
    return rows


def read_gaps(
    slices: Slices,
    released: ReleasedRanges,
    state: NamespaceState,
    config: RelayStoreConfig,
    limit: int,
) -> list[tuple[int, int]]:
    """Return the lowest ``limit`` gaps of a namespace, expected or not."""
    most, gone = state.gone or (0, [])
    if most < limit:
        gone = _gone(slices, state, config, limit + 1)
        state.gone = limit, gone
    known = [(first, min(last, state.latest)) for first, last in gone[:limit]]
    known += state.gaps(1, state.latest, limit + 1)
    known += spans(islice(released.within(state.namespace_id, 1, state.latest), limit + 1))
    return union([(first, last) for first, last in known if first <= last])[:limit]


def _gone(
    slices: Slices, state: NamespaceState, config: RelayStoreConfig, most: int
) -> list[tuple[int, int]]:
    """Return the lowest gaps whose messages are no longer expected, about ``most``.

    Every deletion without a record of its own raises the floor. So only the rows up to the floor
    are read, and a namespace that loses its oldest messages first has none there.
    """
    name, reached = state.namespace_id, state.earliest
    if not reached:
        return []
    gaps: list[tuple[int, int]] = []
    if reached < state.floor:
        stop = layout.after(layout.slot_key(name, state.floor))
        for key in slices.keys(layout.HEADERS, layout.slot_key(name, reached), stop):
            (seq,) = _SEQ.unpack_from(key)
            if seq - reached > 1:
                gaps.append((reached + 1, seq - 1))
                if len(gaps) == most:
                    return gaps
            reached = seq
        if reached < state.floor:
            gaps.append((reached + 1, state.floor))
    # Fewer rows than sequences can mean thinning under an earlier configuration.
    if config.thin_ratios or state.messages < state.latest - min(state.floor, state.earliest - 1):
        gaps += thinned_ranges(
            slices, name, min(state.floor + 1, c.MAX_U64), state.contiguous, most
        )
    return union(gaps)


def take_message(slices: Slices, scan: PageScan, bounds: PageBounds, row: RowParts) -> bool:
    """Add the message of ``row``; return False if the page is full."""
    received_at, expires_at, finality, place, blob_len, source, header, blob, sidecar_len = row
    messages = scan.messages
    is_skipped = place is _APART and 0 < bounds.blob_bytes < blob_len
    size = scan.size_bytes + len(header) + (0 if is_skipped else blob_len)
    if messages and (size > bounds.bytes or len(messages) == bounds.messages):
        return False
    if place is _INLINE:
        found: bytes | None = blob
    elif is_skipped:
        found = None
    else:
        try:
            found = blobs.blob_of(slices, MessageRow(*row))
        except KeyError:
            return True  # deleted since this scan began; the page is as if it had begun later
    message = StoredMessage(header, found, received_at, expires_at, source, finality)
    if sidecar_len:
        message.sidecar_len = sidecar_len
    if place is _EXCERPT:
        message.excerpt = blob
    messages.append(message)
    scan.size_bytes = size
    return True


class IdAnswer(NamedTuple):
    """The result of a read by ids, with the cache's hits and misses."""

    found: list[StoredMessage]
    missing: list[MessageId]
    hits: int
    """Ids whose slot was in the hot cache."""
    misses: int
    """Ids that the database was asked for."""


def read_messages(
    slices: Slices,
    hot: HotCache,
    config: RelayStoreConfig,
    ids: Sequence[MessageId],
    now_ms: int,
) -> IdAnswer:
    """Return the messages of the slots named, every candidate, and the ids without any.

    An id in neither list did not fit into page_bytes_max: ask for it again.

    Raises:
        StoreArgumentError: more than ids_max ids, or one that has not 32 bytes (P22).

    """
    if len(ids) > config.ids_max:
        raise StoreArgumentError(
            f"{len(ids)} ids in one call, {config.ids_max} at most", where="get_messages"
        )
    found: list[StoredMessage] = []
    missing: list[MessageId] = []
    size = hits = misses = 0
    for wanted in ids:
        if len(wanted) != c.HASH_BYTES:
            raise StoreArgumentError("a message id has 32 bytes", where="get_messages")
        rows: Iterable[MessageRow]
        row = hot.get(wanted, now_ms)
        if row is None:
            misses += 1
            rows = _slot_rows(slices, wanted)
        else:
            hits += 1
            rows = (layout.decode_row(row),)
        messages = _served(slices, rows, now_ms)
        charge = sum(len(each.header_bytes) + len(each.blob or each.excerpt) for each in messages)
        if found and size + charge > config.page_bytes_max:
            break
        size += charge
        found += messages
        if not messages:
            missing.append(wanted)
    return IdAnswer(found, missing, hits, misses)


def read_newest(
    hot: HotCache, state: NamespaceState, after: int, bounds: PageBounds, now_ms: int
) -> list[StoredMessage]:
    """Return the messages behind ``after`` up to the first that the hot cache has not whole.

    They are marked as by `mark_regressed`; none when the time of their predecessor is not here.
    """
    name, before_ms = state.namespace_id, 0
    if after >= state.earliest:
        if (value := hot.get(layout.slot_name(layout.slot_key(name, after)), now_ms)) is None:
            return []
        before_ms = layout.timestamp_of(layout.decode_row(value).header)
    messages: list[StoredMessage] = []
    room = bounds.bytes
    for seq in range(after + 1, min(state.latest, after + bounds.messages) + 1):
        if (value := hot.get(layout.slot_name(layout.slot_key(name, seq)), now_ms)) is None:
            break
        row = layout.decode_row(value)
        room -= len(row.header) + len(row.inline_blob)
        if row.place is BlobLocation.APART or row.expires_at <= now_ms or (messages and room < 0):
            break
        message = stored_message(row, blobs.blob_in_row(row))
        timestamp = layout.timestamp_of(row.header)
        message.regressed, before_ms = timestamp < before_ms, timestamp
        messages.append(message)
    return messages


def _slot_rows(slices: Slices, wanted: MessageId) -> Iterator[MessageRow]:
    slot = slices.get(layout.SLOTS, wanted)
    if slot is not None:
        for _, value in slices.scan(layout.HEADERS, slot, layout.after(slot)):
            yield layout.decode_row(value)


def _served(slices: Slices, rows: Iterable[MessageRow], now_ms: int) -> list[StoredMessage]:
    messages: list[StoredMessage] = []
    for row in rows:
        if row.expires_at > now_ms:
            try:
                messages.append(stored_message(row, blobs.blob_of(slices, row)))
            except KeyError:
                continue  # deleted since the slot was read
    return messages


def stored_message(row: MessageRow, blob: bytes | None) -> StoredMessage:
    """Return what others may see of a row."""
    return StoredMessage(
        header_bytes=row.header,
        blob=blob,
        received_at=row.received_at,
        expires_at=row.expires_at,
        source=row.source,
        finality=row.finality,
        sidecar_len=row.sidecar_len,
        excerpt=row.excerpt,
    )


def _bad(field_name: str, fault: str) -> StoreArgumentError:
    return StoreArgumentError(f"{field_name} {fault}", where=f"NamespaceQuery.{field_name}")


def slot_holders(slices: Slices, namespace_id: NamespaceId, seq: int) -> dict[bytes, ContentId]:
    """Return the senders of a slot's candidates, each with the content that is kept (J11)."""
    slot = layout.slot_key(namespace_id, seq)
    found: dict[bytes, ContentId] = {}
    for _, value in slices.scan(layout.HEADERS, slot, layout.after(slot)):
        header = MsgHeader.decode(layout.decode_row(value).header)
        found[header.sender_pub_key] = header.content_id
    return found


def read_predecessor(
    slices: Slices, state: NamespaceState | None, seq: int
) -> tuple[int, int] | None:
    """Return sequence and timestamp of the nearest message before ``seq``; None without one."""
    if state is None or not state.messages or seq <= state.earliest:
        return None
    namespace = state.namespace_id
    start, stop = layout.slot_key(namespace, 0), layout.slot_key(namespace, seq)
    nearest = b""
    for each in slices.live:
        share = each.shares.get(namespace)
        if share is not None and share.first < seq:
            key = each.table.last_key(start, stop, layout.HEADERS)
            nearest = max(nearest, b"" if key is None else key[: layout.SLOT_BYTES])
    if not nearest:
        return None
    # The first row of a slot has its lowest content id, whichever slices its candidates are in.
    first = next(iter(slices.scan(layout.HEADERS, nearest, layout.after(nearest))), None)
    if first is None:
        return None  # it has gone since
    return layout.split_slot(nearest)[1], layout.timestamp_of(layout.decode_row(first[1]).header)


def mark_regressed(
    slices: Slices,
    states: Mapping[NamespaceId, NamespaceState],
    messages: Sequence[StoredMessage],
) -> None:
    """Mark each message whose timestamp is before its predecessor's (H13).

    In a run of sequences the predecessor is the message before it in the list: one look into the
    store for a page, not one a message.
    """
    slot = before = (NamespaceId(b""), 0, 0)
    whole = False
    """Whether the list began before ``slot``, so that its first candidate is in the list."""
    for message in messages:
        namespace, seq = message.namespace_id, message.seq
        if (namespace, seq) != slot[:2]:
            before = slot if whole else (NamespaceId(b""), 0, 0)
            whole = bool(slot[1])
            slot = (namespace, seq, message.timestamp)
        if before[:2] == (namespace, seq - 1):
            found: tuple[int, int] | None = before[1:]
        else:
            found = read_predecessor(slices, states.get(namespace), seq)
        message.regressed = found is not None and message.timestamp < found[1]
