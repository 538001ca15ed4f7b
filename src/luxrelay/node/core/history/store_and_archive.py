"""`StoreAndArchive`: reads of the store, and of the archive beyond it.

Theory of operation
-------------------
*Decides* when the archive named by ``gateway.archive`` is queried too, and merges the two answers.
*The store answers first*, in the shared worker threads. The archive is queried afterwards in
separate threads, so a slow or dead archive delays only the callers that need it. If it does not
answer, the caller gets the store's answer, marked as incomplete.
*Bounds*: ``archive_calls_max`` queries run and ``archive_waiting_max`` wait; further ones are
refused (``gateway.busy``). Subscriptions run ``archive_replays_max`` at once, and wait.
*Searches* by time and sender have no sequence that shows what has expired, so they query both,
unless they begin within the relay's window.

Source: LP-6440; decisions P20, P23, P38, J2.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

from luxrelay.base.metrics import counter
from luxrelay.bus import MessageId
from luxrelay.bus.constants import ZERO_HASH
from luxrelay.errors import SyncUnreachableError
from luxrelay.node.core.config import GatewayConfig
from luxrelay.node.core.history.archive_fallback import (
    SLOTS_MAX,
    Call,
    OlderMessages,
    Outcome,
    merged,
    seq_place,
    span_below,
)
from luxrelay.node.core.limits.capacity import Capacity
from luxrelay.node.core.limits.reader_memory import page_cost_bytes
from luxrelay.node.core.limits.work import WorkerPool
from luxrelay.node.core.subscriptions.values import ReadPage
from luxrelay.node.store import (
    IndexPage,
    NamespaceHead,
    NamespaceQuery,
    QueryPage,
    RelayStore,
    SenderQuery,
    StoredMessage,
    TimeQuery,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Found:
    """A page of a search."""

    messages: list[StoredMessage]
    """The messages, in the order of the index."""
    has_more: bool
    """Whether the search continues at ``next_cursor``."""
    next_cursor: bytes
    """Where the next page begins; empty exactly when ``has_more`` is False."""
    partial: bool
    """Whether older messages may be missing, because the archive did not answer."""

    @classmethod
    def of(cls, page: IndexPage, *, partial: bool = False) -> Found:
        """Return a page of an index as one of a search."""
        return cls(
            messages=page.messages,
            has_more=page.has_more,
            next_cursor=page.next_cursor,
            partial=partial,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class OlderStats:
    """Counters of the calls to the archive."""

    calls: Mapping[tuple[Call, Outcome], int] = counter(
        "luxrelay_gateway_archive_calls",
        "Archive queries for messages no longer stored here, by outcome: answered, failed, or "
        "quiet (skipped after a recent failure).",
        labels=("call", "outcome"),
    )
    messages: int = counter(
        "luxrelay_gateway_archive_messages", "Valid messages returned by the archive."
    )
    busy: int = counter(
        "luxrelay_gateway_archive_busy",
        "Queries refused because too many were waiting for the archive.",
    )


class StoreAndArchive:
    """The store of a node and the archive behind it; its methods run on the loop."""

    def __init__(
        self,
        *,
        store: RelayStore,
        older: OlderMessages | None,
        blob: Callable[[bytes], bytes | None],
        work: WorkerPool,
        config: GatewayConfig,
        clock_ms: Callable[[], int],
        window_ms: Callable[[], int],
    ) -> None:
        """Keep the parts; ``blob`` asks the node and its peers, in a worker thread."""
        self._store = store
        self._older = older
        self._blob = blob
        self._work = work
        self._pages = WorkerPool(
            config.pages_max, config.work_waiting_max, work.meter, memory=work.memory
        )
        """Each holds its messages, and the answer that is made of them, in memory."""
        self._page_cost_bytes = page_cost_bytes(config.page_bytes_max)
        self._clock_ms = clock_ms
        self._window_ms = window_ms
        self._aside = WorkerPool(
            config.archive_calls_max,
            config.archive_waiting_max,
            work.meter,
            key="archive_waiting_max",
        )
        # One question a subscriber, over WebSocket and over gRPC: none is ever refused.
        waiting_max = 2 * Capacity.of(config).subscribers
        self._replays = WorkerPool(config.archive_replays_max, waiting_max, work.meter)

    @property
    def refused(self) -> int:
        """Pages refused because too many waited."""
        return self._pages.refused

    @property
    def has_archive(self) -> bool:
        """Whether an archive is configured."""
        return self._older is not None

    def stats(self) -> OlderStats:
        """Return what the archive was asked so far."""
        if self._older is None:
            return OlderStats()
        return OlderStats(
            calls=self._older.calls(),
            messages=self._older.messages,
            busy=self._aside.refused,
        )

    def lacks(self, query: NamespaceQuery, earliest_seq: int) -> bool:
        """Return whether an archive is to be asked; an offset counts in the store. Any thread."""
        asked = self._older is not None and not query.offset
        return asked and span_below(query, earliest_seq) is not None

    async def page[Shown](
        self, query: NamespaceQuery, shown: Callable[[QueryPage], Shown]
    ) -> Shown:
        """Return what ``shown`` makes, in a worker, of a page of a namespace.

        Raises:
            GatewayError: too many wait for the store or the archive.

        """

        def work() -> tuple[QueryPage, Shown | None]:
            page = self._store.query(query, self._clock_ms())
            return page, None if self.lacks(query, page.earliest_seq) else shown(page)

        page, answer = await self._pages.read(work, self._page_cost_bytes)
        if answer is None:
            page = await self.before(query, page)
            answer = await self._pages.read(partial(shown, page), self._page_cost_bytes)
        return answer

    async def before(self, query: NamespaceQuery, page: QueryPage) -> QueryPage:
        """Return the archive's page where the store's begins too late, else the store's.

        Raises:
            GatewayError: too many wait for the archive.

        """
        older = self._older
        if older is None or span_below(query, page.earliest_seq) is None:
            return page
        if query.descending:
            return page if page.has_more else await self._below(older, query, page)
        try:
            found = await self._aside.run(partial(older.before, query, page.earliest_seq))
        except SyncUnreachableError:
            return replace(page, unanswered=True)
        if found is None:
            return page
        more = found.has_more or page.has_more or bool(page.messages)
        return QueryPage(
            messages=found.messages,
            has_more=more,
            next_cursor=found.next_cursor if more else b"",
            earliest_seq=found.earliest_seq,
            last_seq=found.messages[-1].seq,
            gaps=found.gaps,
        )

    async def _below(
        self, older: OlderMessages, query: NamespaceQuery, page: QueryPage
    ) -> QueryPage:
        """Return the store's last descending page with a way on, or after it the archive's."""
        earliest = page.earliest_seq
        if not earliest:  # nothing is left: the archive is asked up to where it reached
            head = await self._work.run(partial(self._store.head, query.namespace_id))
            earliest = head.latest_seq + 1 if head.latest_seq else 0
        if (span := span_below(query, earliest)) is None:
            return page
        asked = replace(query, limit=1) if page.messages else query
        try:
            found = await self._aside.run(
                partial(older.descending, asked, span[1], known=earliest > 0)
            )
        except SyncUnreachableError:
            return replace(page, unanswered=True)
        if found is None:
            return page
        if page.messages:
            above = [gap for gap in page.gaps if gap[0] > page.last_seq]
            return replace(
                page, has_more=True, next_cursor=seq_place(page.messages[-1]), gaps=above
            )
        return QueryPage(
            messages=found.messages,
            has_more=found.has_more,
            next_cursor=found.next_cursor if found.has_more else b"",
            earliest_seq=found.earliest_seq,
            last_seq=found.messages[-1].seq,
            gaps=found.gaps + [gap for gap in page.gaps if gap[0] > span[1]],
        )

    async def search[Shown](
        self, query: TimeQuery | SenderQuery, shown: Callable[[Found], Shown]
    ) -> Shown:
        """Return what ``shown`` makes, in a worker, of a page of a search by time or by sender.

        Raises:
            GatewayError: too many wait for the store or the archive.

        """
        older = self._older
        if older is None or not self._may_have_expired(query):
            return await self._pages.read(
                lambda: shown(Found.of(self._search(query))), self._page_cost_bytes
            )
        stored = await self._pages.read(partial(self._search, query), self._page_cost_bytes)
        try:
            archived = await self._aside.run(partial(older.search, query))
        except SyncUnreachableError:
            found = Found.of(stored, partial=True)
        else:
            found = Found.of(merged(query, stored, archived))
        return await self._pages.read(partial(shown, found), self._page_cost_bytes)

    def _search(self, query: TimeQuery | SenderQuery) -> IndexPage:
        if isinstance(query, SenderQuery):
            return self._store.query_sender(query, self._clock_ms())
        return self._store.query_time(query, self._clock_ms())

    def _may_have_expired(self, query: TimeQuery | SenderQuery) -> bool:
        if 0 < query.to_time < query.from_time:  # nothing lies there
            return False
        return query.from_time <= max(0, self._clock_ms() - self._window_ms())

    async def slot(self, message_id: MessageId) -> list[StoredMessage]:
        """Return every candidate of a slot.

        Raises:
            GatewayError: too many wait for the store or the archive.

        """
        ask = partial(self._store.get_messages, [message_id], self._clock_ms())
        found, _ = await self._work.read(ask)
        return found or (await self.slots([message_id]))[0]

    async def slots(
        self, ids: Sequence[MessageId]
    ) -> tuple[list[StoredMessage], Sequence[MessageId]]:
        """Return the archived candidates of slots that the store lacks, and the slots without any.

        Those in neither were not looked for: ``SLOTS_MAX`` are at once.

        Raises:
            GatewayError: too many wait for the archive.

        """
        if self._older is None:
            return [], ids
        asked = ids[:SLOTS_MAX]
        try:
            found = await self._aside.run(partial(self._older.slots, asked))
        except SyncUnreachableError:
            return [], ids
        there = {message.header.message_id for message in found}
        return found, [each for each in asked if each not in there]

    async def blob(self, commitment: bytes) -> bytes | None:
        """Return a blob: the node's own, a peer's, or the archive's; None without one.

        Raises:
            GatewayError: too many wait for the store or the archive.

        """
        if commitment == ZERO_HASH:  # the empty blob is not stored
            return b""
        held = await self._work.read(partial(self._blob, commitment))
        return held if held is not None else await self.archived_blob(commitment)

    async def archived_blob(self, commitment: bytes) -> bytes | None:
        """Return the archive's blob; None without one.

        Raises:
            GatewayError: too many wait for the archive.

        """
        if self._older is None:
            return None
        try:
            has_header = partial(self._has_header, commitment)
            return await self._aside.run(partial(self._older.blob, commitment, has_header))
        except SyncUnreachableError:
            return None

    def _has_header(self, commitment: bytes) -> bool:
        return bool(self._store.blob_namespaces(commitment))

    async def replay(self, query: NamespaceQuery, page: QueryPage, head: NamespaceHead) -> ReadPage:
        """Return a subscriber's page: what the archive has below the store's, then the store's.

        Args:
            query: What was asked.
            page: What the store gave.
            head: The head of the namespace, read after it: what expired between the two was in the
                page or is below its floor.

        """
        stored = ReadPage.of(page, head)
        # A namespace of which nothing is left is asked for up to where it reached.
        earliest = page.earliest_seq or (head.latest_seq + 1 if head.latest_seq else 0)
        if self._older is None or span_below(query, earliest) is None:
            return stored
        try:
            found = await self._replays.run(partial(self._older.before, query, earliest))
        except SyncUnreachableError:
            return stored._replace(unanswered=True)
        if found is None:
            return stored
        if found.has_more:
            return ReadPage(found.messages, found.next_cursor, head.floor)
        return stored._replace(messages=[*found.messages, *page.messages])
