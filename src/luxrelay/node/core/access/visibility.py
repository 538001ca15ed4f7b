"""`Visibility`: which stored data belongs to the topics of a caller.

Whatever is not known to be the caller's counts as another topic's. The answer is then the same
whether or not it exists, so a token cannot probe for the topics, senders or payloads of others.
"""

import heapq
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from hashlib import sha3_256
from itertools import islice
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESSIV

from luxrelay.bus import NamespaceId
from luxrelay.bus.constants import ZERO_HASH
from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.errors import GatewayError, SyncArgumentError
from luxrelay.node.core.access.auth import Caller, Scope, authorize
from luxrelay.node.core.access.topic_limit import TopicLimit
from luxrelay.node.core.history.archive_fallback import place_of
from luxrelay.node.core.history.store_and_archive import Found
from luxrelay.node.core.parts import RelayParts
from luxrelay.node.core.topics.listing import selected
from luxrelay.node.core.topics.selection import TopicSelection
from luxrelay.node.store import NamespaceHead, SenderQuery, TimeQuery
from luxrelay.sync.cursors import CursorSeal

_HEADS_AT_ONCE: Final = 32
"""Heads of one topic that are read at a time while several topics are merged."""


class Visibility:
    """Filters reads by a caller's topics. With a limit it reads the store: call it in a worker."""

    def __init__(self, parts: RelayParts, caller: Caller) -> None:
        self._parts = parts
        self._store = parts.store
        self._caller = caller
        self._limit = caller.topics

    def sees(self, namespace_id: NamespaceId) -> bool:
        """Return whether a namespace is one of the caller's topics, or a stored lane of one."""
        return self._limit is None or self._limit.covers(self._topic_of(namespace_id))

    @property
    def limit(self) -> TopicLimit | None:
        """The caller's topics; None for all."""
        return self._limit

    def allows(self, name: str) -> bool:
        """Return whether the caller may read the topic with a name."""
        limit = self._limit
        return limit is None or name.startswith(limit.all_prefixes) or name in limit.all_names

    def topics(self) -> set[NamespaceId]:
        """Return the caller's topics; without a limit, those that have heads."""
        return self._store.topics_with_heads() if self._limit is None else self._limit.covered()

    def require(self, namespaces: Iterable[NamespaceId]) -> None:
        """Raise `GatewayError` (``gateway.scope``) unless the caller `sees` all of them."""
        authorize(self._caller, Scope.READ, topics=map(self._topic_of, namespaces))

    def _topic_of(self, namespace_id: NamespaceId) -> NamespaceId:
        if self._limit is None or self._limit.covers(namespace_id):
            return namespace_id
        return self._store.head(namespace_id).parent

    def head(self, namespace_id: NamespaceId) -> NamespaceHead | None:
        """Return the head of a namespace that the caller `sees`, otherwise None."""
        return self._store.head(namespace_id) if self.sees(namespace_id) else None

    def heads(self, after: bytes, limit: int) -> tuple[list[NamespaceHead], bytes]:
        """Return what `RelayStore.heads` does without a parent, of the caller's topics."""
        if self._limit is None:
            return self._store.heads(None, after, limit)
        topics = [self._heads_of(topic, after) for topic in self._limit.covered()]
        heads = list(islice(heapq.merge(*topics, key=lambda x: x.namespace_id), limit + 1))
        return heads[:limit], heads[limit - 1].namespace_id if len(heads) > limit else b""

    def _heads_of(self, topic: NamespaceId, after: bytes) -> Iterator[NamespaceHead]:
        while True:
            heads, after = self._store.heads(topic, after, _HEADS_AT_ONCE)
            yield from heads
            if not after:
                return

    def within(self, patterns: Sequence[TopicPattern]) -> list[TopicPattern]:
        """Return the parts of some patterns that the caller may read; of none, all that it may."""
        selection = self._selection(patterns)
        return [] if selection is None else [*selection.patterns]

    def names(self, patterns: Sequence[TopicPattern], after: str, limit: int) -> list[str]:
        """Return the first known names above ``after`` that are `within` some patterns."""
        if (selection := self._selection(patterns)) is None:
            return []
        return list(islice(selected(self._parts.names, selection, after), limit))

    def _selection(self, patterns: Sequence[TopicPattern]) -> TopicSelection | None:
        try:
            return TopicSelection.of(self._caller, patterns or [TopicPattern.parse("**")])
        except GatewayError:  # the token allows no name that they match
            return None

    def sees_blob(self, commitment: bytes) -> bool:
        """Return whether a message of the caller's topics has this blob, or waits for it."""
        if self._limit is None or commitment == ZERO_HASH:
            return True
        # In this order: a blob that arrives is stored before it is no longer wanted.
        waiting = self._parts.ingest.wanted.parents_of(commitment)
        return any(map(self.sees, waiting)) or any(
            map(self.sees, self._store.blob_namespaces(commitment))
        )

    def sees_receipt(self, digest: bytes) -> bool:
        """Return whether a published message is of the caller's topics."""
        if self._limit is None:
            return True
        if (trace := self._parts.ingest.receipt_cache.trace(digest)) is not None:
            return self.sees(trace.namespace_id)
        kept = self._store.displaced(digest, self._parts.clock_ms())
        return kept is not None and self.sees(kept[0].parent)

    def narrowed(self, found: Found, query: TimeQuery | SenderQuery, limit: int) -> Found:
        """Return the first ``limit`` messages of a page of a search that the caller `sees`."""
        seen = set(filter(self.sees, {each.namespace_id for each in found.messages}))
        kept = [each for each in found.messages if each.namespace_id in seen]
        if len(kept) <= limit:
            return replace(found, messages=kept)
        after = place_of(query, kept[limit - 1])
        return replace(found, messages=kept[:limit], has_more=True, next_cursor=after)


class EncryptedCursors:
    """A `CursorSeal` that also hides the position, which may be that of another topic's message."""

    def __init__(self, seal: CursorSeal) -> None:
        self._cipher = AESSIV(sha3_256(b"encrypted cursors" + seal.key).digest())
        self._query = [seal.query]

    def seal(self, position: bytes) -> bytes:
        """Return the cursor of a position; empty for none."""
        return position and self._cipher.encrypt(position, self._query)

    def open(self, cursor: bytes) -> bytes:
        """Return the position of a cursor; raises as `CursorSeal.open` does."""
        try:
            return cursor and self._cipher.decrypt(cursor, self._query)
        except InvalidTag:
            raise SyncArgumentError(
                "bad cursor: this relay did not give it for this query",
                hint="repeat the query that it came with at the same relay, or leave it out",
            ) from None
