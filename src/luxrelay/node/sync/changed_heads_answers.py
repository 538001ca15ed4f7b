"""`ChangedHeadsAnswers`: the server's side of ListChangedHeads.

The store's cursors count the changes of all topics. So those of a selection are encrypted, and
differ in every answer: a token that is limited to topics must not learn when others change.
"""

import os
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, cast

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESSIV

from luxrelay.base.proto import relay_sync_pb2 as pb
from luxrelay.node.sync.backing import StoreHead
from luxrelay.node.sync.horizon_answers import RequestedTopics
from luxrelay.node.sync.topic_answers import Directory
from luxrelay.node.sync.topic_scope import TOPIC_SCOPE

if TYPE_CHECKING:
    from luxrelay.node.store import RelayStore

# ruff: noqa: SLF001  the log of changes is no part of the store's public interface

RANGES_MAX: Final = 65_536
"""The most ranges of erased sequences in one page. Each takes up to 30 bytes, and a gRPC client
accepts 4 MiB."""
_NONCE_BYTES: Final = 12
_Page = tuple[pb.ListChangedHeadsResponse, Sequence[StoreHead]]


class ChangedHeadsAnswers:
    """Answers the call ListChangedHeads.

    Its cursors mean nothing after a restart, or at another relay.
    """

    def __init__(self, directory: Directory | None, heads_max: int) -> None:
        self._directory, self._heads_max = directory, heads_max
        self._instance, self._cipher = os.urandom(8), AESSIV(os.urandom(32))

    def page(
        self, logging_store: object, request: pb.ListChangedHeadsRequest, now_ms: int
    ) -> _Page:
        """Return a response and, separately, the heads for it; raises `SyncArgumentError`."""
        store = cast("RelayStore", logging_store)  # no other keeps a log of changes
        wanted = request.horizon
        selection = RequestedTopics(store, self._directory, wanted)
        limit = self._heads_max
        while True:
            page, heads = self._heads(store, request, selection, limit)
            if limit == 1 or sum(map(_count_ranges, heads)) <= RANGES_MAX:
                break
            limit //= 2
        # After the heads: the store records a lane as forgotten before it stops listing it.
        if (request.HasField("horizon") or request.without_heads) and not page.has_more:
            since_ms = wanted.recall_since_ms if wanted.HasField("recall_since_ms") else None
            cursor = self._opened(wanted.recall_cursor, b"lanes", selection)
            if (horizon := selection.horizon(now_ms, since_ms, cursor)) is not None:
                horizon.recall_cursor = self._sealed(horizon.recall_cursor, b"lanes", selection)
                page.horizon.CopyFrom(horizon)
        return page, heads

    def _heads(
        self,
        store: RelayStore,
        request: pb.ListChangedHeadsRequest,
        selection: RequestedTopics,
        limit: int,
    ) -> _Page:
        if not request.selected:
            if request.without_heads:
                return pb.ListChangedHeadsResponse(), ()
            return self._all(store, request.cursor, limit)
        cursor = self._opened(request.cursor, b"heads", selection)
        changed, heads = store._following.changes(
            cursor, limit, selection.has_head, complete=not request.without_heads
        )
        return pb.ListChangedHeadsResponse(
            next_cursor=self._sealed(changed.cursor, b"heads", selection),
            has_more=changed.has_more,
            restarted=changed.restarted,
            selected=True,
            unlisted=sorted({*changed.names} - {head.namespace_id for head in heads}),
        ), heads

    def _all(self, store: RelayStore, given: bytes, limit: int) -> _Page:
        """Answer a request without ``selected``: the heads of all topics."""
        cursor = given.removeprefix(self._instance) if given.startswith(self._instance) else b""
        if (scope := TOPIC_SCOPE.get()) is None:
            page = store._changed_heads(cursor, limit)
            heads: Sequence[StoreHead] = [store.head(name) for name in page.names]
            following, has_more, restarted = page.cursor, page.has_more, page.restarted
        else:  # a complete list each time
            heads, following = scope.heads(cursor, limit)
            has_more, restarted = bool(following), not cursor
        return pb.ListChangedHeadsResponse(
            next_cursor=self._instance + following, has_more=has_more, restarted=restarted
        ), heads

    def _sealed(self, position: bytes, kind: bytes, selection: RequestedTopics) -> bytes:
        if not position:
            return b""
        bound = [b"%s %d" % (kind, selection.identity)]
        return self._cipher.encrypt(os.urandom(_NONCE_BYTES) + position, bound)

    def _opened(self, cursor: bytes, kind: bytes, selection: RequestedTopics) -> bytes:
        """Return a cursor's position; empty if it is unknown, or the caller's topics differ."""
        bound = [b"%s %d" % (kind, selection.identity)]
        try:
            return cursor and self._cipher.decrypt(cursor, bound)[_NONCE_BYTES:]
        except InvalidTag:
            return b""


def _count_ranges(head: StoreHead) -> int:
    # A head lists its partly erased ranges among the erased ones too.
    return len(head.erased) + 2 * len(head.partly_erased) + len(head.erasures)
