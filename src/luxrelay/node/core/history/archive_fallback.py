"""Reads messages that the store no longer has from an archive's sync port.

If a query begins below what the store still has, the archive named by ``gateway.archive`` answers
that part, page by page, and the store continues where the archive ends. Both order messages alike,
so one cursor works for both. The archive is not trusted: each message is verified again, and an
archive that serves an invalid one, or does not answer, is not asked for a while.

Any thread may call, and blocks meanwhile; `luxrelay.node.core.history.store_and_archive` limits
how many do. A call reads one page at a time, no larger than the query's own and of at most
``SLOTS_MAX`` slots, within the client's timeouts.

Source: LP-6440; decisions P20, P23, P38, J2, J8, P18.
"""

import logging
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, Literal, get_args

from luxrelay.bus import MsgHeader, kzg_available, sender_address, sha3_commitment, verify_headers
from luxrelay.bus import constants as c
from luxrelay.bus.crypto.kzg_blob import claims, proves, unverifiable
from luxrelay.bus.erasure.orders import Erasures, omitted_by
from luxrelay.bus.header import check_wire_blob
from luxrelay.errors import (
    HeaderError,
    SyncArgumentError,
    SyncProtocolError,
    SyncRemoteError,
    SyncUnreachableError,
)
from luxrelay.node.core.history.erased_filter import ErasedFilter
from luxrelay.node.core.log import field_log
from luxrelay.node.store import IndexPage, NamespaceQuery, SenderQuery, StoredMessage, TimeQuery
from luxrelay.sync import ClientTls, RelaySyncClient, SyncClientConfig
from luxrelay.sync.messages import WireMessage

log = field_log(logging.getLogger("luxrelay.node.archive_fallback"))

PATIENCE: Final = SyncClientConfig(call_s=5.0, page_s=10.0, connect_s=2.0)
"""A caller waits meanwhile, and can be answered without the archive."""
QUIET_S: Final = 10.0
"""Time for which an archive that failed is not asked, seconds."""
SLOTS_MAX: Final = 16
"""Slots asked for at once."""
_ERASED_PAGES_MAX: Final = 64
"""Pages of nothing but erased messages that one call reads past."""

Call = Literal["page", "descending", "search", "slots", "blob"]
Outcome = Literal["answered", "failed", "quiet"]


@dataclass(frozen=True, slots=True, kw_only=True)
class OlderPage:
    """Messages of the archive, all below what the store holds."""

    messages: list[StoredMessage]
    """One or more, in the order asked for."""
    has_more: bool
    """The archive has more of what was asked for."""
    next_cursor: bytes
    """The cursor after the last message."""
    earliest_seq: int
    """Lowest sequence that the archive holds of the namespace."""
    gaps: list[tuple[int, int]]
    """The ranges within the page that the archive lacks."""


class OlderMessages:
    """An archive that is asked for what the store no longer has.

    Every query raises SyncUnreachableError if the archive does not answer or its answer is
    invalid; that is logged and counted here.

    Args:
        address: ``host:port`` of its sync port.
        tls: As for sync peers; None for no TLS.
        network: Name of a network whose signatures are bound; empty for LP-6411's own.
        config: How long it may take to answer.
        clock: Monotonic seconds.
        erasures: What is not served, although the archive may still have it.

    """

    def __init__(
        self,
        address: str,
        *,
        tls: ClientTls | Callable[[], ClientTls] | None = None,
        network: str = "",
        config: SyncClientConfig = PATIENCE,
        clock: Callable[[], float] = time.monotonic,
        erasures: Erasures | None = None,
    ) -> None:
        self._client = RelaySyncClient(address, config=config, tls=tls)
        self._network = network
        self._erased = ErasedFilter(erasures or Erasures(), self._client)
        self._clock = clock
        self._lock = threading.Lock()
        self._quiet_until: dict[Call, float] = {}
        self._calls: Counter[tuple[Call, Outcome]] = Counter()
        self._messages = 0

    def close(self) -> None:
        """Close the connection."""
        self._client.close()

    def calls(self) -> dict[tuple[Call, Outcome], int]:
        """Return how many questions of each kind were answered, failed, or not even asked."""
        with self._lock:
            return dict(self._calls)

    @property
    def messages(self) -> int:
        """Messages that it gave and that held."""
        return self._messages

    def before(self, query: NamespaceQuery, earliest_seq: int) -> OlderPage | None:
        """Return what the archive holds of a question below what the store holds.

        Args:
            query: The question.
            earliest_seq: Lowest sequence that the store answers with; 0 when it has nothing.

        Returns:
            None when the store has everything that was asked for, or the archive nothing more.

        Raises:
            SyncUnreachableError: it does not answer.

        """
        span = span_below(query, earliest_seq)
        if span is None:
            return None
        return self._ask("page", lambda: self._unerased(query, lambda x: self._before(x, *span)))

    def _unerased(
        self, query: NamespaceQuery, read: Callable[[NamespaceQuery], OlderPage | None]
    ) -> OlderPage | None:
        """Return the first page that has a message which is not erased, without the erased ones."""
        for _ in range(_ERASED_PAGES_MAX):
            if (page := read(query)) is None:
                return None
            if kept := self._erased.without_erased(page.messages):
                return replace(page, messages=kept)
            if not page.has_more:
                return None
            from_time = max(query.from_time, self._erased.lane_until_ms(page.messages[-1]) + 1)
            query = replace(query, cursor=page.next_cursor, from_time=from_time)
        raise self._away("it still has many erased messages; give it the erasure orders")

    def _before(self, query: NamespaceQuery, from_seq: int, to_seq: int) -> OlderPage | None:
        # A cursor from below the beginning says nothing; an archive would refuse it.
        cursor = query.cursor if int.from_bytes(query.cursor[:8], "big") > from_seq else b""
        page = self._client.sync_page(
            query.namespace_id,
            from_seq,
            to_seq,
            query.limit,
            from_time=query.from_time,
            to_time=query.to_time,
            cursor=cursor,
            max_bytes=query.max_bytes,
        )
        messages = self._verified(page.messages)
        if not messages:
            if page.status.has_more:
                raise self._bad("an empty page that is not the last")
            return None
        if cursor and seq_place(messages[0]) <= cursor:
            raise self._bad("a page before its cursor")  # would lead its reader round for ever
        return OlderPage(
            messages=messages,
            has_more=page.status.has_more,
            next_cursor=seq_place(messages[-1]),
            earliest_seq=page.status.earliest_seq,
            gaps=[(gap.first, gap.last) for gap in page.status.gaps],
        )

    def descending(self, query: NamespaceQuery, to_seq: int, *, known: bool) -> OlderPage | None:
        """Return a descending page from ``to_seq`` down; None when the archive has nothing more.

        It is a kind of question of its own, so that an older archive stays asked for the others.
        ``known`` says that the namespace has reached ``to_seq``, so that what lacks is a gap.

        Raises:
            SyncUnreachableError: it does not answer, or knows no such order.

        """
        read = partial(self._descending, to_seq=to_seq, known=known)
        return self._ask("descending", lambda: self._unerased(query, read))

    def _descending(self, query: NamespaceQuery, to_seq: int, *, known: bool) -> OlderPage | None:
        began = int.from_bytes(query.cursor[:8], "big")
        cursor = query.cursor if query.from_seq < began <= to_seq else b""
        page = self._client.sync_page(
            query.namespace_id,
            query.from_seq,
            to_seq,
            min(query.limit, query.gaps_max or query.limit),  # a message has one gap above it
            from_time=query.from_time,
            to_time=query.to_time,
            cursor=cursor,
            descending=True,
            max_bytes=query.max_bytes,
        )
        messages, status = self._verified(page.messages), page.status
        if not messages:
            return None
        if cursor and seq_place(messages[-1]) >= cursor:
            raise self._bad("a page before its cursor")
        gaps, top = [(gap.first, gap.last) for gap in status.gaps], began - 1 if cursor else to_seq
        if known and messages[0].seq < top:  # the archive names no gap above its own head
            head = self._client.get_head(query.namespace_id)
            if head.latest_seq < top and query.meets(head.latest_timestamp, c.MAX_U64):
                gaps.append((head.latest_seq + 1, top))
        return OlderPage(
            messages=messages,
            has_more=status.has_more,
            next_cursor=seq_place(messages[-1]),
            earliest_seq=status.earliest_seq,
            gaps=gaps,
        )

    def search(self, query: TimeQuery | SenderQuery) -> IndexPage:
        """Return a page of a search by time or by sender, of the whole archive.

        Raises:
            SyncUnreachableError: it does not answer.

        """
        return self._ask(
            "descending" if query.descending else "search", lambda: self._search(query)
        )

    def _search(self, query: TimeQuery | SenderQuery) -> IndexPage:
        sender = query.sender if isinstance(query, SenderQuery) else b""
        page = self._client.search(
            sender,
            from_time=query.from_time,
            to_time=query.to_time,
            limit=query.limit,
            cursor=query.cursor,
            descending=query.descending,
        )
        messages, last = self._verified(page.messages), query.cursor
        for message in messages:
            header, place = message.header, place_of(query, message)
            if last and not _follows(query, place, last):
                raise self._bad("messages of a search out of their order")
            if not query.from_time <= header.timestamp <= (query.to_time or c.MAX_U64):
                raise self._bad("a message of another time than was asked for")
            if sender and sender_address(header.sender_pub_key) != sender:
                raise self._bad("a message of another sender")
            last = place
        if page.next_cursor and last and _follows(query, last, page.next_cursor):
            raise self._bad("a search that goes on before its end")
        kept, more = self._erased.without_erased(messages), bool(page.next_cursor)
        return IndexPage(messages=kept, has_more=more, next_cursor=page.next_cursor)

    def slots(self, ids: Sequence[bytes]) -> list[StoredMessage]:
        """Return the archived candidates of slots.

        Args:
            ids: ``SLOTS_MAX`` at most.

        Raises:
            SyncUnreachableError: it does not answer.

        """
        assert len(ids) <= SLOTS_MAX

        def ask() -> list[StoredMessage]:
            found = self._client.get_messages(ids, deadline_s=self._client.config.page_s)[0]
            return self._erased.without_erased(self._verified(found))

        return self._ask("slots", ask)

    def blob(self, commitment: bytes, has_header: Callable[[], bool] = bool) -> bytes | None:
        """Return the archived blob of a commitment; None without one.

        ``has_header`` says whether a stored message refers to it.

        Raises:
            SyncUnreachableError: it does not answer.

        """

        def ask() -> bytes | None:
            blob = self._client.get_blob(commitment)
            if blob is not None and claims(commitment, blob):
                if not kzg_available():
                    return None
                if proves(commitment, blob):
                    return blob
            if blob is not None and sha3_commitment(blob) != commitment:
                raise self._bad("a blob of another commitment")
            return blob

        return self._ask("blob", ask) if self._erased.allows(commitment) or has_header() else None

    def _ask[Answer](self, call: Call, work: Callable[[], Answer]) -> Answer:
        if self._clock() < self._quiet_until.get(call, float("-inf")):
            self._count(call, "quiet")
            raise self._away("it failed a moment ago")
        try:
            answer = work()
        except (SyncUnreachableError, SyncRemoteError, SyncArgumentError) as error:
            # One that is slow at one kind of question may be quick at another; a liar is none.
            lied = isinstance(error, SyncProtocolError)
            until = self._clock() + QUIET_S
            self._quiet_until |= dict.fromkeys(get_args(Call) if lied else (call,), until)
            self._count(call, "failed")
            log(
                logging.WARNING,
                "the archive does not serve messages that this relay no longer has",
                archive=self._client.address,
                call=call,
                what=error.what,
            )
            raise self._away(error.what) from None
        self._count(call, "answered")
        return answer

    def _count(self, call: Call, outcome: Outcome) -> None:
        with self._lock:
            self._calls[call, outcome] += 1

    def _away(self, what: str) -> SyncUnreachableError:
        return SyncUnreachableError(
            f"the archive does not serve messages that this relay no longer has: {what}",
            where=self._client.address,
            hint="try again later",
        )

    def _bad(self, what: str) -> SyncProtocolError:
        return SyncProtocolError(what, where=self._client.address)

    def _verified(self, messages: Iterable[WireMessage]) -> list[StoredMessage]:
        """Return messages as the store has them.

        Raises:
            SyncProtocolError: one of them is none.

        """
        page = list(messages)
        try:
            headers = [MsgHeader.decode(message.header) for message in page]
        except HeaderError as error:
            raise self._bad(error.what) from None
        for header, holds in zip(headers, verify_headers(headers, self._network), strict=True):
            if not holds:
                raise self._bad(f"the signature of sequence {header.seq} is invalid")
        verified = list(map(self._stored, page, headers, strict=False))
        with self._lock:
            self._messages += len(verified)
        return verified

    def _stored(self, message: WireMessage, header: MsgHeader) -> StoredMessage:
        if message.excerpt and not omitted_by(header, message.excerpt):
            raise self._bad(f"the excerpt of sequence {header.seq} does not match its header")
        return StoredMessage(
            header_bytes=message.header,
            blob=self._payload(header, message.blob),
            received_at=message.received_at,
            expires_at=message.expires_at,
            finality=message.finality,
            sidecar_len=message.sidecar_len,
            excerpt=message.excerpt,
        )

    def _payload(self, header: MsgHeader, blob: bytes) -> bytes | None:
        if not blob or unverifiable(header):
            return None if header.blob_len else b""
        if not check_wire_blob(header, blob).accepted:
            raise self._bad(f"the payload of sequence {header.seq} does not match its header")
        return blob


def span_below(query: NamespaceQuery, earliest_seq: int) -> tuple[int, int] | None:
    """Return the sequences, from (exclusive) and to, that a store lacks of a question.

    Args:
        query: The question.
        earliest_seq: Lowest sequence that the store answers with; 0 when it has nothing.

    Returns:
        None when it has everything that was asked for.

    """
    passed = 0 if query.descending else int.from_bytes(query.cursor[:8], "big")
    begun = max(passed, query.from_seq + 1)
    to_seq = query.to_seq or c.MAX_U64
    if earliest_seq:
        to_seq = min(to_seq, earliest_seq - 1)
    return None if begun > to_seq else (min(query.from_seq, to_seq), to_seq)


def seq_place(message: StoredMessage) -> bytes:
    """Return the cursor of a message in its namespace: stores and archives order by it."""
    return message.seq.to_bytes(8, "big") + message.header.content_id


def place_of(query: TimeQuery | SenderQuery, message: StoredMessage) -> bytes:
    """Return the cursor of a message in a search."""
    place = message.namespace_id + seq_place(message)
    if isinstance(query, SenderQuery):
        return place
    return message.header.timestamp.to_bytes(8, "big") + place


def _follows(query: TimeQuery | SenderQuery, place: bytes, other: bytes) -> bool:
    return place < other if query.descending else place > other


def merged(query: TimeQuery | SenderQuery, stored: IndexPage, archived: IndexPage) -> IndexPage:
    """Return the page that one store of both would give.

    A store expires each namespace by its own rules, so no single time divides the archive from the
    store. Both are asked for the same page. Where one of them ends early, nothing after that point
    is returned, because it may have more there. So each message comes once and in order.

    Args:
        query: What both were asked; with its own ``limit`` and ``max_bytes``.
        stored: The store's page; of a message that both have, its row is taken.
        archived: The archive's page.

    """
    rows = {place_of(query, each): each for each in archived.messages}
    rows |= {place_of(query, each): each for each in stored.messages}
    ends = [page.next_cursor for page in (stored, archived) if page.has_more]
    end = (max if query.descending else min)(ends, default=b"")
    messages: list[StoredMessage] = []
    size, last = 0, query.cursor
    for place in sorted(rows, reverse=query.descending):
        if end and _follows(query, place, end):
            break
        message = rows[place]
        size += len(message.header_bytes) + len(message.blob or message.excerpt)
        full = len(messages) >= query.limit > 0 or size > query.max_bytes > 0
        if messages and full:
            return IndexPage(messages=messages, has_more=True, next_cursor=last)
        messages.append(message)
        last = place
    return IndexPage(messages=messages, has_more=bool(end), next_cursor=end)
