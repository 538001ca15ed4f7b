"""Fetches the displaced messages of configured peers, and the winners of their slots.

Heads and reconciliation show only the winner of a slot, but its loser may have been acknowledged.
So a relay polls the list of each configured peer that has no link, and what it lacks enters as
history: the store decides by its own slot which content is displaced.
"""

import logging
import threading
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from typing import Final

from luxrelay.base.observers import Observers
from luxrelay.bus import Code, MsgHeader, NamespaceId, Verdict, VerdictKind
from luxrelay.bus.answers import DisplacedLoss
from luxrelay.errors import HeaderError, LuxRelayError, SyncRemoteError
from luxrelay.node.core.log import field_log
from luxrelay.node.store import RelayStore
from luxrelay.sync import RelaySyncClient
from luxrelay.sync.displaced import DisplacedMessage, DisplacedPage
from luxrelay.sync.messages import PageFlow, WireMessage
from luxrelay.sync.rpc.stream_kinds import PREFIX

log = field_log(logging.getLogger("luxrelay.node._displaced_sync"))

INLINE_BYTES_MAX: Final = 16 * 1024
"""Larger payloads are fetched only if they are missing; every start reads the whole list."""
PAGES_MAX: Final = 2048
"""Pages from one peer in one round; a full list has about half as many."""
AGAIN_MS: Final = 30_000
"""When a list is read from its start, because a message of it could not be taken yet."""
_SETTLED: Final = frozenset({Code.CONTENTION, Code.DUPLICATE, Code.ERASED, Code.EXPIRED})


@dataclass(slots=True)
class _ListCursor:
    """How far one peer's list has been read."""

    cursor: bytes = b""
    again_ms: int | None = None


class DisplacedSync:
    """Fetches the displaced messages of configured peers, and the winners of their slots.

    Its methods block; any thread may call them.

    Args:
        store: This relay's store.
        ingest: `Ingest.history`.
        parents: The namespaces that the relay keeps; None stands for all.
        by_pattern: Whether it keeps a further one.
        clock_ms: Unix milliseconds.
    """

    def __init__(
        self,
        store: RelayStore,
        ingest: Callable[[NamespaceId, Sequence[WireMessage]], Sequence[Verdict]],
        *,
        parents: Callable[[], Sequence[NamespaceId | None]],
        by_pattern: Callable[[NamespaceId], bool],
        clock_ms: Callable[[], int],
    ) -> None:
        self._store = store
        self._ingest = ingest
        self._parents = parents
        self._by_pattern = by_pattern
        self.lost: Observers[Sequence[DisplacedLoss]] = Observers()
        """Notified of the losses that were new."""
        self._clock_ms = clock_ms
        self._kept: frozenset[NamespaceId | None] = frozenset()
        self._peers: dict[str, _ListCursor] = {}
        self._lock = threading.Lock()

    def fetch(self, clients: Sequence[RelaySyncClient]) -> list[bool]:
        """Take what is new at these configured peers; return which have no more to give."""
        with self._lock:
            if (kept := frozenset(self._parents())) != self._kept:
                self._kept, self._peers = kept, {}  # what was passed over may be wanted now
            progress = [self._peers.setdefault(each.address, _ListCursor()) for each in clients]
        # Together, so that a peer that hangs delays no other.
        with ThreadPoolExecutor(len(clients) or 1, thread_name_prefix="displaced") as pool:
            return list(pool.map(self._fetch_from, clients, progress))

    def _fetch_from(self, client: RelaySyncClient, progress: _ListCursor) -> bool:
        if progress.again_ms is not None and progress.again_ms <= self._clock_ms():
            progress.cursor, progress.again_ms = b"", None
        # A gossip connection carries no GetBlob, so there everything comes with the list.
        inline_max = 0 if client.address.startswith(PREFIX) else INLINE_BYTES_MAX
        try:
            for _ in range(PAGES_MAX):
                page = client._list_displaced(None, progress.cursor, blob_bytes_max=inline_max)  # noqa: SLF001
                if not self._take(client, page) and progress.again_ms is None:
                    progress.again_ms = self._clock_ms() + AGAIN_MS
                progress.cursor = page.next_cursor
                if not page.has_more:
                    return True
        except LuxRelayError as error:  # the catch-up reports a peer that is away
            log(logging.DEBUG, "no displaced messages", peer=client.address, error=str(error))
            # A peer that refuses the call has nothing to wait for.
            return isinstance(error, SyncRemoteError)
        return False

    def _take(self, client: RelaySyncClient, page: DisplacedPage) -> bool:
        """Store what we lack of a page; False if some of it may be accepted only later."""
        topics: dict[NamespaceId, list[DisplacedMessage]] = {}
        for each in page.messages:
            if self._keeps(each.parent):
                topics.setdefault(each.parent, []).append(each)
        verdicts: list[Verdict] = []
        for parent, listed in topics.items():
            verdicts += self._take_winners(client, parent, listed)
            for batch in self._lacking(client, listed):
                verdicts += self._ingest(parent, batch)
        self.take_losses([x for x in page.lost if self._keeps(x.parent)])
        return all(x.kind is not VerdictKind.IGNORE or x.code in _SETTLED for x in verdicts)

    def _keeps(self, parent: NamespaceId) -> bool:
        return None in self._kept or parent in self._kept or self._by_pattern(parent)

    def _take_winners(
        self, client: RelaySyncClient, parent: NamespaceId, listed: Sequence[DisplacedMessage]
    ) -> list[Verdict]:
        """Fetch the winners that we lack, which reconciliation would find much later."""
        store, now_ms = self._store, self._clock_ms()
        winners = (each.winner for each in listed)
        lacking = [x for x in winners if not (store.has(x) or store.losers.entry(x, now_ms))]
        flow = PageFlow(silence_s=client.config.call_s, blob_bytes=INLINE_BYTES_MAX)
        pages = client.iter_contents(lacking, flow=flow)
        return [verdict for found, _ in pages for verdict in self._ingest(parent, found)]

    def _lacking(
        self, client: RelaySyncClient, listed: Sequence[DisplacedMessage]
    ) -> Iterable[list[WireMessage]]:
        """Yield batches of the messages that are not whole here, one with a large payload alone."""
        store, small = self._store, []
        for each in listed:
            try:
                header = MsgHeader.decode(each.message.header)
            except HeaderError:
                continue
            content_id, now_ms = header.content_id, self._clock_ms()
            if store.keeps_loser(content_id, now_ms) or store.is_whole(content_id, now_ms):
                continue
            if (whole := _with_payloads(client, each, header)) is each.message:
                small.append(whole)
            else:
                yield [whole]
        if small:
            yield small

    def take_losses(self, losses: Sequence[DisplacedLoss]) -> None:
        """Record the ranges in which a peer has dropped displaced messages."""
        now_ms, ttl_ms_of = self._clock_ms(), self._store.config.ttl_ms_of
        losses = [
            x._replace(expires_at=min(x.expires_at, now_ms + ttl_ms_of(x.parent))) for x in losses
        ]
        if losses:
            new = self._store.record_losses(losses)
            self.lost.notify([each for each, is_new in zip(losses, new, strict=True) if is_new])


def _with_payloads(
    client: RelaySyncClient, listed: DisplacedMessage, header: MsgHeader
) -> WireMessage:
    """Return the listed message itself, or a copy with what the list has left out."""
    message = listed.message
    if client.address.startswith(PREFIX):
        return message
    if listed.blob_held and header.blob_len and not message.blob:
        message = replace(message, blob=client.get_blob(header.blob_commitment) or b"")
    if message.sidecar_len and not message.sidecar and header.tfhe_sidecar is not None:
        message = replace(message, sidecar=client.get_blob(header.tfhe_sidecar.commitment) or b"")
    return message
