"""The read-only calls of `Relay`.

Source: LP-6421 §2.2, §4, §5.2; docs/reference/http.md.
"""

import heapq
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final, NamedTuple

import trio

from luxrelay.base.parsing.wire import to_hex
from luxrelay.bus import Digest, MessageId, NamespaceId, topic_namespace
from luxrelay.bus.answers import Head
from luxrelay.bus.constants import HASH_BYTES, MAX_U64, NAMESPACE_BYTES
from luxrelay.bus.model.fitness import Service
from luxrelay.bus.model.requests import positions_max
from luxrelay.bus.model.resolution import Resolution, topic_or_pattern
from luxrelay.bus.model.topics import ChangedLanes
from luxrelay.bus.policies.closure import Closure
from luxrelay.bus.policies.policy_pages import PolicyPage, page_of
from luxrelay.bus.policies.registry import PolicyRecord
from luxrelay.bus.policies.retirement import Retirement
from luxrelay.bus.policy import NamespacePolicy
from luxrelay.bus.proofs.storage_receipt import MESSAGES_MAX
from luxrelay.bus.seals.collect import SealAnswer, SealRequest
from luxrelay.bus.seals.orders import OrderQuery
from luxrelay.bus.seq_ranges import begins_too_early
from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.errors import BusArgumentError, GatewayError, SyncArgumentError
from luxrelay.node.core.access.auth import Caller, Scope, authorize
from luxrelay.node.core.access.visibility import EncryptedCursors, Visibility
from luxrelay.node.core.commit.receipt_cache import unknown_receipt
from luxrelay.node.core.fitness.assessment import Fitness
from luxrelay.node.core.history.store_and_archive import Found, StoreAndArchive
from luxrelay.node.core.history.topic_page import HistoryAnswer, read_page
from luxrelay.node.core.limits.reader_memory import page_cost_bytes
from luxrelay.node.core.limits.work import WorkerPool
from luxrelay.node.core.parts import RelayParts
from luxrelay.node.core.reports import firm_report, limits_report, peers_report, user_limits
from luxrelay.node.core.topics.changes import Wanted, changed_lanes
from luxrelay.node.core.topics.hosted import HostedNamespace
from luxrelay.node.core.topics.listing import Listed, TopicListing
from luxrelay.node.core.topics.pack_offer import PackOffer
from luxrelay.node.core.topics.selection import TopicSelection
from luxrelay.node.store import (
    NamespaceHead,
    NamespaceQuery,
    QueryPage,
    SenderQuery,
    StoredMessage,
    TimeQuery,
    TopicQuery,
)
from luxrelay.node.store.displaced.rows import Displacement
from luxrelay.sync.cursors import CursorSeal
from luxrelay.sync.messages import PublishReceipt, QuotaUse

LIMIT_DEFAULT: Final = 100
"""Entries of a page whose request names no limit, or 0."""

WithParent = tuple[StoredMessage, NamespaceId]


@dataclass(frozen=True, slots=True, kw_only=True)
class MessagePage:
    """One page of a namespace."""

    page: QueryPage
    """Its ``next_cursor`` is sealed, for the client."""
    parent: NamespaceId
    complete: bool
    """Nothing in the requested range is missing from it."""


_RECEIVED_SHOWN: Final = 16
_NO_TOPIC: Final = NamespaceId(bytes(NAMESPACE_BYTES))


class Policies(NamedTuple):
    """The policies in force in one namespace."""

    namespace_id: NamespaceId
    content_topic: str
    hashes: list[bytes]
    policies: list[NamespacePolicy]
    configured: Sequence[PolicyRecord]
    """The versions that the operator gave."""
    received: Sequence[PolicyRecord]
    """The newest of those that came from the owner or a peer."""
    rivals: Sequence[PolicyRecord]
    """The newest of those that lost to another document with the same version."""
    closures: Sequence[Closure]
    packs: PackOffer
    retirements: Sequence[Retirement]

    @classmethod
    def of(cls, parts: RelayParts, hosted: HostedNamespace) -> Policies:
        """Return those of a hosted namespace now."""
        in_force = parts.ingest.policies(hosted.namespace_id)
        chain = parts.policies.chains.get(hosted.namespace_id)
        return cls(
            hosted.namespace_id,
            hosted.content_topic,
            list(in_force) or [hosted.policy_hash],
            [each for each in in_force.values() if each is not None],
            chain.records[: chain.given] if chain else (),
            chain.records[chain.given :][-_RECEIVED_SHOWN:] if chain else (),
            chain.history.rivals[-_RECEIVED_SHOWN:] if chain else (),
            chain.history.closures if chain else (),
            parts.pack_offer(hosted.namespace_id),
            [x for own in chain.history.retirements.values() for x in own] if chain else (),
        )


class LaneState(NamedTuple):
    """What a sender needs before it signs."""

    head: Head
    gaps: Sequence[tuple[int, int]]
    policies: Policies


class Queries:
    """Reads for one caller that `Relay.admit` has admitted.

    With a token that is limited to topics, a call that names another namespace raises
    `GatewayError` (``gateway.scope``), a list leaves the others out, and a look-up by id answers as
    if nothing were stored.

    A method with an ``encode`` argument calls it in the worker thread and returns its result:
    encoding a page on the loop would stall every other client. Methods that read the store raise
    `GatewayError` (``gateway.busy``) when too many calls wait.
    """

    def __init__(
        self, parts: RelayParts, history: StoreAndArchive, work: WorkerPool, caller: Caller
    ) -> None:
        self._caller = caller
        self._visible = Visibility(parts, caller)
        self._parts = parts
        self._store = parts.store
        self._history = history
        self._work = work

    async def require(self, namespaces: Sequence[bytes]) -> None:
        """Raise `GatewayError` unless the caller may read each of these topics or lanes."""
        limit = self._caller.topics
        ids = [NamespaceId(each) for each in namespaces]
        if not ids or any(len(each) != NAMESPACE_BYTES for each in ids):
            authorize(self._caller, Scope.READ)  # a request without an id asks for all of them
        elif limit is None or all(map(limit.covers, ids)):
            authorize(self._caller, Scope.READ, topics=ids)
        else:
            await self._work.run(partial(self._visible.require, ids))

    async def sees(self, namespace_id: bytes) -> bool:
        """Return whether a namespace is a topic of the caller, or a stored lane of one."""
        if self._caller.topics is None:
            return True
        return await self._work.run(partial(self._visible.sees, NamespaceId(namespace_id)))

    async def sees_blob(self, commitment: bytes) -> bool:
        """Return whether the caller may read a blob, if there is one."""
        if self._caller.topics is None:
            return True
        sees = partial(self._visible.sees_blob, commitment)
        return len(commitment) == HASH_BYTES and await self._work.run(sees)

    async def _counts_as_empty(self, namespace_id: NamespaceId) -> bool:
        """Return True for what may be an empty lane of the topic that the request names.

        A lane without messages cannot be told from another topic. A client that has moved here from
        another relay asks for such lanes; any other request is refused as `require` does.
        """
        limit = self._caller.topics
        if limit is not None and limit.named:
            return not await self.sees(namespace_id)
        await self.require([namespace_id])
        return False

    async def page[Encoded](
        self,
        query: NamespaceQuery,
        limit: int,
        cursor: bytes,
        encode: Callable[[MessagePage], Encoded],
    ) -> Encoded:
        """Return one page of a namespace, with the client's ``limit`` and sealed ``cursor``."""
        parts, store = self._parts, self._store
        if await self._counts_as_empty(query.namespace_id):
            empty = QueryPage(
                messages=[], has_more=False, next_cursor=b"", earliest_seq=0, last_seq=0, gaps=[]
            )
            return encode(MessagePage(page=empty, parent=query.namespace_id, complete=False))
        seqs, times = (query.from_seq, query.to_seq), (query.from_time, query.to_time)
        seal = CursorSeal.of_page(store.cursor_key, query.namespace_id, seqs, times)
        seal = seal.ordered(descending=query.descending)
        query = replace(
            query,
            limit=_limit(limit, parts.config.page_messages_max),
            max_bytes=parts.config.page_bytes_max,
            cursor=_position(seal, cursor),
        )

        def finish(page: QueryPage) -> Encoded:
            head = store.head(query.namespace_id)
            store.mark_regressed(page.messages)
            # The archive's pages came before this one.
            archived = parts.older is not None and query.cursor and not query.descending
            expired = not archived and begins_too_early(
                query.from_seq,
                query.from_time,
                earliest_seq=page.earliest_seq,
                latest_seq=max(head.latest_seq, head.floor),
                window_start_ms=self._window_start_ms(head.parent),
            )
            complete = not (page.has_more or page.gaps or expired or page.unanswered)
            sealed = replace(page, next_cursor=seal.seal(page.next_cursor))
            return encode(MessagePage(page=sealed, parent=head.parent, complete=complete))

        return await self._history.page(query, finish)

    async def search[Encoded](
        self,
        encode: Callable[[Found], Encoded],
        *,
        sender: bytes | None,
        from_ms: int,
        to_ms: int,
        limit: int,
        cursor: bytes,
        descending: bool,
        bytes_max: int,
    ) -> Encoded:
        """Return a page of one sender's messages, or of all namespaces by time."""
        config, limited = self._parts.config, self._caller.topics is not None
        plain = CursorSeal.of_search(self._store.cursor_key, sender or b"", (from_ms, to_ms))
        plain = plain.ordered(descending=descending)
        seal = EncryptedCursors(plain) if limited else plain
        limit = _limit(limit, config.page_messages_max)
        bounds: dict[str, Any] = {
            "descending": descending,
            "cursor": _position(seal, cursor),
            "from_time": from_ms,
            "to_time": to_ms,
            # With its own limit a caller could count the messages of other topics one by one.
            "limit": config.page_messages_max if limited else limit,
            "max_bytes": min(bytes_max, config.page_bytes_max),
        }
        query = TimeQuery(**bounds) if sender is None else SenderQuery(sender=sender, **bounds)

        def finish(page: Found) -> Encoded:
            page = self._visible.narrowed(page, query, limit) if limited else page
            return encode(replace(page, next_cursor=seal.seal(page.next_cursor)))

        return await self._history.search(query, finish)

    async def history[Encoded](
        self,
        topic: NamespaceId,
        limit: int,
        before: bytes,
        encode: Callable[[HistoryAnswer, Fitness], Encoded],
        *,
        displaced: bool = False,
    ) -> Encoded:
        """Return the newest messages of a topic below a cursor, the newest first.

        The cursor is not sealed: it must be valid at every relay, and selects only within a topic
        that the caller may read. ``encode`` also gets the relay's fitness before the read.
        """
        authorize(self._caller, Scope.READ, topics=[topic])
        await self.require_history()
        partners, newest_ms = self._parts.partners, int.from_bytes(before[:8]) or MAX_U64
        owed = partners.impairment(topic, newest_ms) if partners else None
        config, fitness = self._parts.config, self._parts.fitness.of_topic(topic, owed)
        query = TopicQuery(
            topic=topic,
            before=before,
            limit=_limit(limit, config.page_messages_max),
            max_bytes=config.page_bytes_max,
        )

        def read() -> Encoded:
            found = read_page(self._store, query, self._parts.clock_ms(), displaced=displaced)
            if not found.page.messages:
                self.policy(topic)  # raises for a topic that is not carried, which is not "empty"
            return encode(found, fitness)

        return await self._work.read(read, page_cost_bytes(config.page_bytes_max))

    def with_parents(self, messages: list[StoredMessage]) -> list[WithParent]:
        """Mark regressed messages and look up their parents; blocks, so call it in ``encode``."""
        self._store.mark_regressed(messages)
        return [(each, self._store.head(each.namespace_id).parent) for each in messages]

    async def slot[Encoded](
        self, message_id: MessageId, encode: Callable[[list[WithParent]], Encoded]
    ) -> Encoded:
        """Return every candidate of a slot."""
        found = await self._history.slot(message_id)
        if not (found and await self.sees(found[0].namespace_id)):
            raise _absent("no message is stored under this id", message_id)
        return await self._work.read(lambda: encode(self.with_parents(found)))

    async def displacements[Encoded](
        self, after: bytes, limit: int, encode: Callable[[list[Displacement], bool], Encoded]
    ) -> Encoded:
        """Return a page of displaced messages in the order of digests, and whether more follow."""
        limit = _limit(limit, self._parts.config.page_messages_max)

        def read() -> Encoded:
            kept = self._store.displacements(self._parts.clock_ms())
            seen = (x for x in kept if x.digest > after and self._visible.sees(x.parent))
            page = heapq.nsmallest(limit + 1, seen)
            return encode(page[:limit], len(page) > limit)

        return await self._work.run(read)

    async def displaced[Encoded](
        self, digest: bytes, encode: Callable[[StoredMessage, NamespaceId], Encoded]
    ) -> Encoded:
        """Return a message that lost its slot."""

        def read() -> Encoded:
            kept = self._store.displaced(digest, self._parts.clock_ms())
            if kept is None or not self._visible.sees(kept[0].parent):
                hint = "GET /v1/displaced lists them; another relay may have it"
                raise _absent("no displaced message is kept under this digest", digest, hint)
            return encode(kept[1], kept[0].parent)

        return await self._work.read(read)

    async def heads[Encoded](
        self,
        parent: NamespaceId | None,
        limit: int,
        cursor: bytes,
        encode: Callable[[list[Head], bytes], Encoded],
    ) -> Encoded:
        """Return the heads of a namespace and its lanes, or of all, and the next cursor."""
        limit = _limit(limit, self._parts.config.heads_max)
        seal = CursorSeal.of_heads(self._store.cursor_key, parent or b"")
        position = _position(seal, cursor)
        if parent is not None:
            await self.require([parent])

        def read() -> Encoded:
            if parent is None:
                heads, following = self._visible.heads(position, limit)
            else:
                heads, following = self._store.heads(parent, position, limit)
            return encode([self._head(each) for each in heads], seal.seal(following))

        return await self._work.run(read)

    async def topics[Encoded](
        self,
        wanted: TopicPattern | NamespaceId,
        limit: int,
        cursor: bytes,
        encode: Callable[[Listed], Encoded],
        contains: str = "",
    ) -> Encoded:
        """Return a page of a pattern's topics with a text in their names, or an id's topic."""
        listing = TopicListing(self._parts.names, self._caller)
        if not isinstance(wanted, TopicPattern):
            return await self._work.run(lambda: encode(listing.topic(wanted)))
        limit = _limit(limit, self._parts.config.heads_max)
        page = (
            partial(listing.search, wanted, contains)
            if contains
            else partial(listing.topics, wanted)
        )
        return await self._work.run(lambda: encode(page(cursor, limit)))

    async def resolved(
        self, topic: str, period: tuple[int, int], members: Collection[str] | None
    ) -> Resolution:
        """Return whether a period of a topic, or of the caller's part of a pattern, is complete."""
        try:
            asked = [topic_or_pattern(topic)]
            wanted = [*TopicSelection.of(self._caller, asked).patterns]
            if (resolved := self._parts.resolved) is None:
                return Resolution(state="unknown", reason="this relay keeps no resolved time")
            ask = partial(resolved.ask, confined=() if self._caller.topics is None else asked)
            return await self._work.run(partial(ask, wanted, period, members))
        except BusArgumentError as error:
            raise GatewayError(error.what, where=error.where, hint=error.hint) from None

    def authorize_topic(self, topic: NamespaceId) -> None:
        """Refuse a caller that may not read a topic."""
        authorize(self._caller, Scope.READ, topics=[topic])

    async def seal(self, request: SealRequest) -> SealAnswer:
        """Return one part of this relay's seal, or of another relay that has the topic."""
        self.authorize_topic(NamespaceId(request.topic))
        if (seals := self._parts.seals) is None:
            raise _absent("this relay signs no seals", request.topic)
        return await self._work.run(partial(seals.answer, request, await seals.fetched(request)))

    async def erasure_orders(self, query: OrderQuery) -> list[bytes]:
        """Return the signed erasure orders that explain what a topic lacks."""
        self.authorize_topic(query.topic)
        return await self._work.run(partial(self._parts.erasure_orders, query))

    async def pattern_heads[Encoded](
        self,
        pattern: TopicPattern,
        limit: int,
        cursor: bytes,
        encode: Callable[[list[Head], bytes], Encoded],
    ) -> Encoded:
        """Return the heads of the lanes of a pattern's topics, and the next cursor."""
        listing = TopicListing(self._parts.names, self._caller)
        limit = _limit(limit, self._parts.config.heads_max)

        def read() -> Encoded:
            heads, following = listing.heads(pattern, cursor, limit)
            return encode([self._head(each) for each in heads], following)

        return await self._work.run(read)

    async def changes[Encoded](
        self, wanted: Wanted, limit: int, cursor: bytes, encode: Callable[[ChangedLanes], Encoded]
    ) -> Encoded:
        """Return the lanes of some topics, or of a pattern, that have changed after a cursor."""
        limit = _limit(limit, self._parts.config.heads_max)
        find = partial(changed_lanes, self._parts, self._caller, wanted, cursor, limit)
        return await self._work.run(lambda: encode(find()))

    async def head(self, namespace_id: NamespaceId) -> Head:
        """Return the head that a sender signs after; zeros for an unknown namespace."""
        await self.await_catch_up()
        return await self._work.run(partial(self._sender_head, namespace_id))

    async def lanes[Encoded](
        self,
        lanes: Sequence[tuple[NamespaceId, NamespaceId]],
        encode: Callable[[Sequence[LaneState | GatewayError]], Encoded],
    ) -> Encoded:
        """Return what a sender needs of each topic and lane, or why it may not have that."""
        authorize(self._caller, Scope.READ, topics=())
        await self.await_catch_up()

        def read(parent: NamespaceId, lane: NamespaceId) -> LaneState | GatewayError:
            try:
                policies = self.policy(parent)
            except GatewayError as error:
                return error
            head = self._sender_head(lane, parent)
            whole = head.contiguous_seq >= head.latest_seq
            return LaneState(head, [] if whole else self._store.gaps(lane, LIMIT_DEFAULT), policies)

        return await self._work.run(lambda: encode([read(*each) for each in lanes]))

    def are_empty(self, lanes: Sequence[tuple[NamespaceId, NamespaceId]]) -> bool:
        """Return whether the relay knows no sequence of these topics' lanes; blocks."""
        for parent, _ in lanes:
            self.policy(parent)
        heads = (self._sender_head(lane) for _, lane in lanes)
        return not any(head.latest_seq or head.floor_seq for head in heads)

    async def await_catch_up(self) -> None:
        """Wait while a relay that has just started fetches what it missed; raise if too long."""
        barrier = self._parts.ingest.barrier
        if barrier.left_ms():
            verdict = await trio.to_thread.run_sync(barrier.hold)
            if not verdict.accepted:
                error = GatewayError(verdict.reason, code="gateway.busy")
                error.retry_after_ms = verdict.retry_after_ms
                raise error

    async def require_history(self) -> None:
        """Wait for a refill that is short; raise `GatewayError` if history is refused then."""
        await self.await_catch_up()
        await self._parts.fitness.await_start()
        self._parts.fitness.require(Service.HISTORY)

    def _sender_head(self, namespace_id: NamespaceId, parent: NamespaceId | None = None) -> Head:
        self._parts.ingest.barrier.before_head(namespace_id)
        # No refusal: a sender asks for its lane before that has a message, and so a topic.
        head = self._visible.head(namespace_id)
        if head is not None and (head.latest_seq or head.floor):
            return self._head(head)
        # The sender dates what it remembers by the window, and only the request has the topic.
        if parent is None and len(names := self._caller.names) == 1:
            parent = topic_namespace(names[0])
        if head is None:  # the window of another topic would show whether the relay knows it
            window_start_ms = self._window_start_ms(parent or _NO_TOPIC)
            return _empty_head(namespace_id).answer(None, window_start_ms)
        window_start_ms = self._window_start_ms(parent or namespace_id)
        return head.answer(self._store.watermark(namespace_id), window_start_ms)

    def _head(self, head: NamespaceHead) -> Head:
        return head.answer(
            self._store.watermark(head.namespace_id), self._window_start_ms(head.parent)
        )

    def _window_start_ms(self, parent: NamespaceId) -> int:
        ttl_ms = self._store.config.ttl_ms_of(parent, self._parts.names.get(parent))
        return max(0, self._parts.clock_ms() - ttl_ms)

    async def gaps(
        self, namespace_id: NamespaceId, limit: int
    ) -> tuple[Sequence[tuple[int, int]], NamespaceHead]:
        """Return the ranges that are missing below the latest sequence, and the head."""
        if await self._counts_as_empty(namespace_id):
            return [], _empty_head(namespace_id)
        store = self._store
        return await self._work.run(
            lambda: (store.gaps(namespace_id, limit), store.head(namespace_id))
        )

    async def blob(self, commitment: bytes) -> bytes:
        """Return a blob from the store, a peer or the archive."""
        blob = await self._history.blob(commitment) if await self.sees_blob(commitment) else None
        if blob is None:
            raise _absent("no blob is stored under this commitment", commitment)
        return blob

    async def receipt(self, digest: bytes) -> PublishReceipt:
        """Return the current receipt of a message that was published here."""
        (receipt,) = await self._work.run(partial(self.receipts, [digest]))
        if not receipt.fate:
            raise _absent(
                "this relay does not remember the message",
                digest,
                "it keeps only its newest receipts, and none over a restart; "
                "GET /v1/messages/{messageId} shows what is in the slot",
            )
        return receipt

    def receipts(self, digests: Sequence[bytes]) -> list[PublishReceipt]:
        """Return the current receipts of messages, remembered or not; blocks."""
        return [
            receipt if self._visible.sees_receipt(digest) else unknown_receipt(Digest(digest))
            for digest, receipt in zip(digests, self._parts.ingest.receipts(digests), strict=True)
        ]

    def quota(self, account: bytes) -> QuotaUse:
        """Return the use of a prepaid quota."""
        (use,) = self._parts.ingest.quotas([account])
        return use

    def policies(self) -> list[Policies]:
        """Return the policies of all hosted namespaces."""
        limit, hosted = self._caller.topics, self._parts.hosted.entries()
        return [
            Policies.of(self._parts, x)
            for x in hosted
            if limit is None or limit.covers(x.namespace_id)
        ]

    def patterns(self) -> list[str]:
        """Return the patterns that the relay carries; none for a limited token."""
        if self._caller.topics is not None:
            return []
        return [each.text for each in self._parts.hosted.patterns]

    def policy(self, namespace_id: NamespaceId) -> Policies:
        """Return the policies of one namespace."""
        authorize(self._caller, Scope.READ, topics=[namespace_id])
        if (hosted := self._parts.hosted.entry(namespace_id)) is not None:
            return Policies.of(self._parts, hosted)
        # The first sender of a topic that is not followed asks here before it signs.
        for default in self._parts.hosted.default_hashes(namespace_id, mentioned=True):
            new = HostedNamespace(namespace_id=namespace_id, content_topic="", policy_hash=default)
            return Policies.of(self._parts, new)
        hint = "GET /v1/policies lists those that it carries; for one of a pattern, name the topic"
        raise _absent("this node does not carry the namespace", namespace_id, hint)

    def policy_page(self, namespace_id: NamespaceId, cursor: bytes) -> PolicyPage:
        """Return the signed documents by which a reader checks a topic's writers."""
        self.policy(namespace_id)  # raises for a topic that is not carried, which is not "none"
        return page_of(self._parts.policies.chains.get(namespace_id), cursor)

    def peers(self) -> dict[str, Any]:
        """Return the connected peers with their counters and scores."""
        authorize(self._caller, Scope.READ)
        return peers_report(self._parts.net(), self._parts.explain)

    def limits(self) -> dict[str, Any]:
        """Return the relay's name and the limits that apply to clients."""
        parts = self._parts
        limits = {**parts.info, **limits_report(parts.config), **parts.message_rates()}
        limits["positionsMax"] = positions_max(parts.store.config.listed_heads_max())
        limits["envelopes"] = True  # its groups honour ids and delays
        limits["keyrings"] = True  # it refuses a replaced topic key at once
        limits["plaintextOnly"] = parts.policies.is_plaintext_only()
        limits["replicaRelays"] = list(parts.replicas.relays)
        limits["defaultReplicas"] = parts.replicas.default_replicas
        if parts.replicas.default_replicas > 1:
            limits["publishItemsMax"] = min(limits["publishItemsMax"], MESSAGES_MAX)
        if parts.membership is not None and self._caller.scopes - {Scope.NOTHING}:
            limits |= firm_report(parts.membership, self._caller)
        return limits if self._caller.topics is None else user_limits(limits, self._caller)

    async def status(self) -> dict[str, Any]:
        """Return the status document."""
        authorize(self._caller, Scope.READ)
        return await self._work.run(self._parts.status)


def _empty_head(namespace_id: NamespaceId) -> NamespaceHead:
    return NamespaceHead(namespace_id=namespace_id, parent=namespace_id)


def _limit(requested: int, most: int) -> int:
    """Return the size of a page; the store would take 0 for its own default, above the cap."""
    return min(requested or LIMIT_DEFAULT, most)


def _position(seal: CursorSeal | EncryptedCursors, cursor: bytes) -> bytes:
    try:
        return seal.open(cursor)
    except SyncArgumentError as error:
        raise GatewayError(error.what, where="query cursor", hint=error.hint) from None


def _absent(what: str, key: bytes, hint: str = "") -> GatewayError:
    return GatewayError(what, where=to_hex(key), hint=hint, code="gateway.absent")
