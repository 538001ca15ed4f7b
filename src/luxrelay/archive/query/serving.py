"""Serves an archive on a sync port, as if it were the store of a relay that deletes nothing.

`RelaySyncServer(ArchiveStore(path))` answers pages, heads, slots, contents and blobs from the
tables, without a JVM. A node that names it among its ``sync.peers`` catches up from it what other
relays have no more, and an empty relay restores itself that way; `luxrelay query` reads it too. Set
reconciliation is for relays among themselves and is refused.

Ephemeral and erased messages are gaps for a reader. A namespace with no message left is in no list
of heads, so that no relay gives up sequences because of it.

Source: LP-6440; decisions P22, P37, J6; architecture, rule 10.
"""

import threading
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Final, NoReturn

from luxrelay.archive.query.answers import AnswerPlace, ArchivedMessage, ArchivePage, NamespaceReach
from luxrelay.archive.query.reader import ArchiveReader
from luxrelay.archive.tables.root import Root
from luxrelay.bus import NamespaceId
from luxrelay.bus.header import ContentId, MessageId
from luxrelay.errors import SyncArgumentError
from luxrelay.node.store.messages import StoredMessage
from luxrelay.node.store.reading.descending import DescendingGaps
from luxrelay.node.store.reading.indexes import IndexPage, SenderQuery, TimeQuery
from luxrelay.node.store.reading.query import CURSOR_BYTES, NamespaceQuery
from luxrelay.spark.rows.schema import MAX_I64, MAX_TIMESTAMP_MS

PAGE_MAX: Final = 1_000
"""Messages of one page."""
PAGE_BYTES_MAX: Final = 16 * 1024 * 1024
"""Payload bytes of one page, unless one message alone has more."""
SEARCH_MAX: Final = 200
"""Messages of one page of a search: with the longest headers they still fit into a frame."""
SEARCH_BYTES_MAX: Final = 1024 * 1024
"""Payload bytes of one page of a search, unless one message alone has more."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ArchiveStorePage:
    """One page; fits `StorePage`."""

    messages: list[StoredMessage]
    has_more: bool
    next_cursor: bytes
    earliest_seq: int
    gaps: Sequence[tuple[int, int]] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class ArchiveHead:
    """How far a namespace reaches in the archive; fits `StoreHead`."""

    namespace_id: NamespaceId
    parent: NamespaceId
    earliest_seq: int = 0
    contiguous_seq: int = 0
    latest_seq: int = 0
    finalized_seq: int = 0
    latest_header_hash: bytes = b""
    latest_timestamp: int = 0
    messages: int = 0
    size_bytes: int = 0
    floor: int = 0
    floor_ms: int = 0
    newest_ms: int = 0
    evicted_seq: int = 0
    erased: tuple[tuple[int, int], ...] = ()
    partly_erased: tuple[tuple[int, int], ...] = ()
    erasures: tuple[tuple[int, int, int], ...] = ()
    pauses: tuple[tuple[int, int], ...] = ()


_TIMED_ROWS: Final = 1_000
"""Rows that a page by time reads, however few it returns."""


class ArchiveStore:
    """The archive at ``path`` as the sync service wants a store; any thread may call.

    Raises:
        ArchiveError: ``archive.foreign`` or ``archive.setup``.

    """

    cursor_key = b""
    """None: a gateway joins these pages with its store's by positions that it makes."""
    losers = None
    _following = None

    def __init__(self, path: Root) -> None:
        self._lock, self._search_lock = threading.Lock(), threading.Lock()
        self._reader = ArchiveReader(path)._of_packs()  # noqa: SLF001
        # A second one, so that a long search does not delay pages.
        self._searcher = ArchiveReader(path)._of_packs()  # noqa: SLF001
        self._heads: dict[bytes, ArchiveHead] = {}
        self._left_out = self._reader.left_out()
        self._reader.refresh()
        self._read_heads()

    def refresh(self) -> None:
        """Load the current version of the tables, and recompute the heads if it has changed.

        Raises:
            ArchiveError: they cannot be read now; what was seen before stays.
        """
        with self._lock:
            left_out = self._reader.left_out()  # first: what it names is in the tables by now
            if self._reader.refresh():
                self._read_heads()
            self._left_out = left_out
        with self._search_lock:
            self._searcher.refresh()

    def _read_heads(self) -> None:
        self._heads = {reach.namespace_id: _head(reach) for reach in self._reader.reaches()}

    def query(self, query: NamespaceQuery, now_ms: int) -> ArchiveStorePage:
        """Return one page of a namespace."""
        del now_ms
        if query.from_seq >= MAX_I64:  # the wire has such sequences, no table does
            return ArchiveStorePage(
                messages=[],
                has_more=False,
                next_cursor=b"",
                earliest_seq=self.head(query.namespace_id).earliest_seq,
            )
        after = b""
        if query.cursor:
            assert len(query.cursor) == CURSOR_BYTES
            seq, content = int.from_bytes(query.cursor[:8], "big"), query.cursor[8:]
            after = AnswerPlace(0, query.namespace_id, seq, content).encode()
        to_seq, limit = query.to_seq or MAX_I64, min(query.limit or PAGE_MAX, PAGE_MAX)
        wanted = limit
        if query.from_time or query.to_time:  # else a query of Delta for each row that is passed
            limit = max(limit, _TIMED_ROWS)
        if query.descending:  # it begins at the head, and a message has one gap above it
            to_seq = min(to_seq, self.head(query.namespace_id).latest_seq)
            limit = min(limit, query.gaps_max or limit)
        with self._lock:
            page = self._reader.by_namespace(
                query.namespace_id,
                from_seq=query.from_seq + 1,
                to_seq=to_seq,
                limit=limit,
                descending=query.descending,
                cursor=after,
                max_bytes=min(query.max_bytes or PAGE_BYTES_MAX, PAGE_BYTES_MAX),
            )
        kept = [each for each in page.messages if query.admits(each.place.timestamp)]
        if len(kept) > wanted:
            kept, end = kept[:wanted], page.messages.index(kept[wanted - 1]) + 1
            page = replace(page, messages=page.messages[:end], next_cursor=kept[-1].place.encode())
        more, places = bool(page.next_cursor), [each.place for each in page.messages]
        last, head = places[-1] if more else None, self.head(query.namespace_id)
        if not more:  # what is missing behind the last row ends at the head
            end = min(to_seq, head.latest_seq) + 1
            places.append(AnswerPlace(head.latest_timestamp, b"", end, b""))
        return ArchiveStorePage(
            messages=[_stored(each) for each in kept],
            has_more=more,
            next_cursor=b"" if last is None else last.seq.to_bytes(8, "big") + last.content_id,
            earliest_seq=self.head(query.namespace_id).earliest_seq,
            gaps=self._gaps_back(query, page) if query.descending else self._gaps(query, places),
        )

    def _gaps_back(self, query: NamespaceQuery, page: ArchivePage) -> list[tuple[int, int]]:
        """Return the gaps of a descending page, as a store does."""
        head = self.head(query.namespace_id)
        gaps = DescendingGaps(query, head.latest_seq, head.latest_timestamp)
        if query.cursor and query.from_time and (seq := gaps.reached) < head.latest_seq:
            with self._lock:
                there = self._reader.by_namespace(
                    head.namespace_id, from_seq=seq, to_seq=seq, limit=1
                )
            if there.messages:
                gaps.reached_ms = there.messages[0].place.timestamp
        for each in page.messages:
            gaps.reach(each.place.seq, each.place.timestamp)
        if not page.next_cursor:
            gaps.reach(max(query.from_seq, head.floor), 0)
        return gaps.found

    def _gaps(self, query: NamespaceQuery, places: Sequence[AnswerPlace]) -> list[tuple[int, int]]:
        """Return the gaps before the rows of a page that may lie in its span of time."""
        began = int.from_bytes(query.cursor[:8], "big") or query.from_seq
        before = AnswerPlace(0, b"", max(began, self.head(query.namespace_id).floor), b"")
        return [
            (one.seq + 1, other.seq - 1)
            for one, other in pairwise([before, *places])
            if other.seq - one.seq > 1 and query.meets(one.timestamp, other.timestamp)
        ]

    def query_time(self, query: TimeQuery, now_ms: int) -> IndexPage:
        """Return one page of all namespaces in the order of a store's index of time."""
        del now_ms
        stamp = int.from_bytes(query.cursor[:8], "big")
        if (stamp > MAX_TIMESTAMP_MS and not query.descending) or not _in_tables(query):
            return IndexPage(messages=[], has_more=False, next_cursor=b"")
        with self._search_lock:
            page = self._searcher.by_time(
                query.from_time,
                query.to_time or MAX_TIMESTAMP_MS,
                limit=min(query.limit or SEARCH_MAX, SEARCH_MAX),
                cursor=query.cursor,
                descending=query.descending,
                max_bytes=min(query.max_bytes or SEARCH_BYTES_MAX, SEARCH_BYTES_MAX),
            )
        return _index_page(page, page.next_cursor)

    def query_sender(self, query: SenderQuery, now_ms: int) -> IndexPage:
        """Return one page of a sender's messages in the order of a store's index of senders."""
        del now_ms
        if not _in_tables(query):
            return IndexPage(messages=[], has_more=False, next_cursor=b"")
        with self._search_lock:
            page = self._searcher.by_sender_in_lanes(
                query.sender,
                query.from_time,
                query.to_time or MAX_TIMESTAMP_MS,
                limit=min(query.limit or SEARCH_MAX, SEARCH_MAX),
                cursor=bytes(8) + query.cursor if query.cursor else b"",
                max_bytes=min(query.max_bytes or SEARCH_BYTES_MAX, SEARCH_BYTES_MAX),
            )
        return _index_page(page, page.next_cursor[8:])

    def get_messages(
        self, ids: Sequence[MessageId], now_ms: int
    ) -> tuple[list[StoredMessage], list[MessageId]]:
        """Return the messages of slots, and the slots that are not archived."""
        del now_ms
        with self._lock:
            found = self._reader.by_ids("message_id", ids)
        there = {slot for slot, _ in found}
        missing = [each for each in ids if each not in there]
        return [_stored(message) for _, message in found], missing

    def get_contents(
        self, content_ids: Sequence[ContentId], now_ms: int
    ) -> tuple[list[StoredMessage], list[ContentId]]:
        """Return messages by content id, and the ids that are not archived."""
        del now_ms
        with self._lock:
            found = self._reader.by_ids("content_id", content_ids)
        there = {content for content, _ in found}
        missing = [each for each in content_ids if each not in there]
        return [_stored(message) for _, message in found], missing

    def get_blob(self, commitment: bytes, now_ms: int) -> bytes | None:
        """Return the blob or sidecar committed to; None when it is not archived."""
        del now_ms
        with self._search_lock:
            page = self._searcher.by_blob(commitment, limit=PAGE_MAX)
        found = (each.payload(commitment) for each in page.messages)
        return next((each for each in found if each is not None), None)

    def head(self, namespace_id: NamespaceId) -> ArchiveHead:
        """Return the head of a namespace; of one without messages only its floor."""
        known, floor = self._heads.get(namespace_id), self._left_out.get(namespace_id, 0)
        if known and known.latest_seq < floor < MAX_I64:  # the newest were read and are not here
            return replace(known, latest_seq=floor, latest_header_hash=b"")
        return known or ArchiveHead(namespace_id=namespace_id, parent=namespace_id, floor=floor)

    def heads(
        self, parent: NamespaceId | None, cursor: bytes, limit: int
    ) -> tuple[list[ArchiveHead], bytes]:
        """Return heads after a cursor, of a parent and its lanes or of all."""
        heads = self._heads
        names = [
            name
            for name in sorted(heads)
            if name > cursor and parent in {None, heads[name].parent, name}
        ]
        chosen = names[: limit or None]
        rest = chosen[-1] if len(chosen) < len(names) else b""
        return [self.head(NamespaceId(name)) for name in chosen], rest

    def gaps(self, namespace_id: NamespaceId, limit: int) -> list[tuple[int, int]]:
        """Return the lowest missing ranges between the first and the last sequence."""
        with self._lock:
            holes = self._reader.holes(namespace_id, limit)
            known, latest = self._heads.get(namespace_id), self.head(namespace_id).latest_seq
        if known and known.latest_seq < latest:
            holes.append((known.latest_seq + 1, latest))
        return holes[:limit]

    def watermark(self, namespace_id: NamespaceId) -> None:
        """Return None: no archive reads an archive."""
        del namespace_id

    def stamps(self, *_: object) -> NoReturn:
        """Refuse set reconciliation."""
        raise _refusal()

    def tree_nodes(self) -> NoReturn:
        """Refuse set reconciliation."""
        raise _refusal()

    def tree_buckets(self, node: int) -> NoReturn:
        """Refuse set reconciliation."""
        del node
        raise _refusal()

    def bucket_ids(self, *_: object) -> NoReturn:
        """Refuse set reconciliation."""
        raise _refusal()


def _refusal() -> SyncArgumentError:
    return SyncArgumentError(
        "an archive does not support set reconciliation",
        where="archive",
        hint="read it by pages, or use a relay",
    )


def _head(reach: NamespaceReach) -> ArchiveHead:
    return ArchiveHead(
        namespace_id=NamespaceId(reach.namespace_id),
        parent=NamespaceId(reach.parent_id or reach.namespace_id),
        earliest_seq=reach.first_seq,
        contiguous_seq=reach.contiguous_seq,
        latest_seq=reach.last_seq,
        latest_header_hash=reach.last_header_hash,
        latest_timestamp=reach.last_timestamp,
        messages=reach.messages,
        floor=reach.first_seq - 1,
    )


def _in_tables(query: TimeQuery | SenderQuery) -> bool:
    """Return whether a table can have what is asked for; the wire has stranger times."""
    return query.from_time <= min(query.to_time or MAX_TIMESTAMP_MS, MAX_TIMESTAMP_MS)


def _index_page(page: ArchivePage, cursor: bytes) -> IndexPage:
    messages = [_stored(each) for each in page.messages]
    return IndexPage(messages=messages, has_more=bool(cursor), next_cursor=cursor)


def _stored(message: ArchivedMessage) -> StoredMessage:
    return StoredMessage(
        header_bytes=message.header,
        blob=message.blob,
        received_at=message.received_at,
        expires_at=message.expires_at,
        finality=message.finality,
        sidecar_len=len(message.sidecar or b""),
        excerpt=message.excerpt or b"",
    )
