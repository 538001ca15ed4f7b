"""`BatchFetcher`: fetches a backlog of small blobs, many in each request.

A peer answers 20 requests a second, and a request costs more than a small blob. The fetcher of
single blobs (`luxrelay.sync.fetch`) hedges, resumes and follows narrow links, so it keeps the large
blobs and up to `SINGLES_PER_S` of the small ones.

*Which peer*: a blob is asked of one peer at a time. The peers that have announced or brought it
come first, and later alternate with the others. If the turn is at a peer without batches, the blob
is fetched singly. A blob that a batch lacks is due again after its pause.

*Each peer* has a queue and one request in flight, so a slow peer delays only its own queue. Its
requests grow while it answers within `QUICK_S`, and shrink otherwise. On a narrow link a blob that
exceeds them is fetched singly, because only that can resume. A peer that has sent a wrong blob gets
no batches for `REST_S`. One that only fails keeps them: single requests would add to an overload.

*Bounds*: `QUEUED_MAX` blobs for each peer, each for `QUEUED_S`; `PEERS_MAX` requests at once.
"""

import threading
import time
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from luxrelay.base.token_bucket import TokenBucket
from luxrelay.bus import NamespaceId
from luxrelay.bus.crypto.kzg_blob import has_proofs
from luxrelay.errors import NetError
from luxrelay.gossip import PeerId
from luxrelay.node.core.blobs.missing import WantedBlob
from luxrelay.node.mesh.blobs.peers import BlobPeers, source_name
from luxrelay.node.net.blobs.batch import BATCH_BLOBS_MAX, BATCH_BYTES_MAX
from luxrelay.node.net.blobs.wire import BlobRequest, BlobStatus
from luxrelay.node.sync.blob_driver import sha3_matches
from luxrelay.node.sync.workers import Workers
from luxrelay.sync.fetch import Blame

BLOB_BYTES_MAX: Final = 512 * 1024 - 1
"""From 512 KiB on, single requests are fast enough, and an uplink gives one copy a head start."""
SINGLES_PER_S: Final = 5.0
_SINGLES_BURST: Final = 8.0
_SEARCH_COST: Final = 5
"""A blob that batches have not found counts as this many, since it is asked of every peer."""
REQUEST_INTERVAL_S: Final = 0.08
"""Together with the single requests, that stays below a peer's default rate."""
QUEUED_MAX: Final = 1_024
QUEUED_S: Final = 10.0
PEERS_MAX: Final = 8
TIMEOUT_S: Final = 10.0
QUICK_S: Final = 4.0
REST_S: Final = 120.0
_FIRST_BYTES: Final = 128 * 1024
_LEAST_BYTES: Final = 32 * 1024
_BUSY_S: Final = 0.25
_HOLDERS_FIRST: Final = 3
"""Attempts at the known holders alone, which may still be fetching the blob themselves."""
_TOPICS_MAX: Final = 1_024

Fetched = Sequence[tuple[WantedBlob, bytes | None]]
"""Blobs whose attempt has ended, each with its verified bytes or None."""
_Queued = tuple[WantedBlob, float]
"""A blob, and the time at which it was queued."""


@dataclass(slots=True)
class _PeerQueue:
    waiting: deque[_Queued] = field(default_factory=deque)
    request_bytes: int = _FIRST_BYTES
    running: bool = False
    asked_at: float = float("-inf")
    rests_until: float = float("-inf")


@dataclass(slots=True)
class BatchTotals:
    """What batches add to the counters of `FetchStats` with these names."""

    asked: int = 0
    delivered: int = 0
    blamed: int = 0
    bytes: int = 0
    useful_bytes: int = 0


class BatchFetcher:
    """Fetches a backlog of small blobs, many in each request.

    Any thread may call it.

    Args:
        peers: The gossip peers.
        ended: Called in a worker thread, once for each blob that was added; must not raise.
        order: Omits the peers that are not to be asked.
        blamed: Called when a peer has sent wrong data.
        has_relays: Whether there are sync peers, which only single requests reach.
    """

    def __init__(
        self,
        peers: BlobPeers,
        ended: Callable[[Fetched], None],
        *,
        order: Callable[[Sequence[str]], Sequence[str]],
        blamed: Callable[[Blame], None],
        has_relays: bool,
    ) -> None:
        self._peers, self._ended = peers, ended
        self._order, self._blamed = order, blamed
        self._relays: list[PeerId | None] = [None] * has_relays
        self._lock = threading.Lock()
        self._queues: dict[PeerId, _PeerQueue] = {}
        self._suppliers: OrderedDict[NamespaceId, PeerId] = OrderedDict()
        """The peer that has last delivered for each topic; catch-up names no holder."""
        self._singles = TokenBucket.full(SINGLES_PER_S, _SINGLES_BURST)
        self._workers = Workers(PEERS_MAX, "luxrelay-blob-batches")
        self._closed = threading.Event()
        self._rounds = 0
        self.queued = 0
        """Blobs that were added and have not ended."""
        self.totals = BatchTotals()

    def router(self) -> Callable[[WantedBlob], PeerId | None]:
        """Return who is next to be asked for a blob in a batch; None if it is fetched singly."""
        connected, now = self._peers.batch_support(), time.monotonic()
        allowed = set(self._order([source_name(each) for each in connected]))
        with self._lock:
            self._rounds += 1
            self._queues = {
                peer: each
                for peer, each in self._queues.items()
                if each.running or peer in connected
            }
            resting = {peer for peer, each in self._queues.items() if each.rests_until > now}
            narrow = {
                x: y.request_bytes
                for x, y in self._queues.items()
                if y.request_bytes < _FIRST_BYTES
            }
            suppliers, turn = dict(self._suppliers), self._rounds
        everybody = [each for each in connected if source_name(each) in allowed]
        usable = {each for each in everybody if connected[each]} - resting
        others = [*everybody, *self._relays]

        def route(wanted: WantedBlob) -> PeerId | None:
            header, asked = wanted.header, wanted.asked
            if not usable or wanted.sidecar or has_proofs(header):
                return None
            if header.blob_len > BLOB_BYTES_MAX:
                return None
            said = (*self._peers.holders(wanted), suppliers.get(wanted.parent))
            holders = [each for each in dict.fromkeys(said) if each in connected]
            peer: PeerId | None
            if holders and (asked < _HOLDERS_FIRST or asked % 2):
                peer = holders[(asked if asked < _HOLDERS_FIRST else asked // 2) % len(holders)]
            else:
                peer = others[turn % len(others)]
            if peer is None or peer not in usable:
                return None
            return peer if header.blob_len <= narrow.get(peer, BLOB_BYTES_MAX) else None

        return route

    def queue_lengths(self) -> Counter[PeerId]:
        """Return how many blobs wait for each peer."""
        with self._lock:
            return Counter({peer: len(each.waiting) for peer, each in self._queues.items()})

    def singles(self, due: Sequence[WantedBlob]) -> list[WantedBlob]:
        """Return the blobs to fetch singly: a few, or some that batches have not found."""
        with self._lock:
            room = int(self._singles.refill(now := time.monotonic()))
            overdue = [each for each in due if each.asked > _HOLDERS_FIRST]
            if len(due) <= room and not self.queued:
                self._singles.take(len(due), now)
                return list(due)
            chosen = overdue[: room // _SEARCH_COST]
            self._singles.take(_SEARCH_COST * len(chosen), now)
        return chosen

    def add(self, peer: PeerId, blobs: Sequence[WantedBlob]) -> None:
        """Queue some blobs for a peer."""
        with self._lock:
            queue, now = self._queues.setdefault(peer, _PeerQueue()), time.monotonic()
            queue.waiting.extend((each, now) for each in blobs)
            self.queued += len(blobs)
            idle, queue.running = not queue.running, True
        if idle and not self._workers.submit(partial(self._drain, peer, queue)):
            self._drain(peer, queue)  # it is closed, so this only ends them

    def close(self) -> None:
        """End what is queued; a request in flight ends by its timeout."""
        self._closed.set()
        self._workers.close(0)
        with self._lock:
            left = [each for queue in self._queues.values() for each, _ in queue.waiting]
            for queue in self._queues.values():
                queue.waiting.clear()
        self._end(left, {})

    def _drain(self, peer: PeerId, queue: _PeerQueue) -> None:
        while True:
            self._closed.wait(queue.asked_at + REQUEST_INTERVAL_S - time.monotonic())
            with self._lock:
                late, batch = self._take(queue, time.monotonic())
                queue.running = bool(batch)
            self._end([each for each, _ in late], {})
            if not batch:
                return
            status, blobs = self._ask(peer, queue, [each for each, _ in batch])
            if status is BlobStatus.BUSY:
                with self._lock:
                    queue.waiting.extendleft(reversed(batch))
                self._closed.wait(_BUSY_S)
            else:
                self._end([each for each, _ in batch], blobs)

    def _take(self, queue: _PeerQueue, now: float) -> tuple[list[_Queued], list[_Queued]]:
        """Return the blobs that are given up at this peer, and the next batch."""
        waiting, size = queue.waiting, 0
        late, batch = list[_Queued](), list[_Queued]()
        over = self._closed.is_set() or queue.rests_until > now
        while waiting and (over or now - waiting[0][1] > QUEUED_S):
            late.append(waiting.popleft())
        while waiting and len(batch) < BATCH_BLOBS_MAX:
            size += waiting[0][0].header.blob_len
            if batch and size > queue.request_bytes:
                break
            batch.append(waiting.popleft())
        return late, batch

    def _ask(
        self, peer: PeerId, queue: _PeerQueue, batch: Sequence[WantedBlob]
    ) -> tuple[BlobStatus, dict[bytes, bytes]]:
        """Make one request, and size the next by it; return the blobs that match."""
        requests = [BlobRequest(commitment=x.commitment, length=x.header.blob_len) for x in batch]
        queue.asked_at = time.monotonic()
        try:
            status, blobs = self._peers.ask_batch(peer, requests, TIMEOUT_S)
        except NetError:
            status, blobs = BlobStatus.FAILED, {}
        now, size = time.monotonic(), sum(map(len, blobs.values()))
        valid = {name: blob for name, blob in blobs.items() if sha3_matches(name, blob)}
        if wrong := blobs.keys() - valid.keys():
            self._blamed(Blame(source_name(peer), min(wrong), "other bytes than committed to"))
        with self._lock:
            if wrong:
                queue.rests_until = now + REST_S
            if status is BlobStatus.FAILED:
                queue.request_bytes = max(size // 2, _LEAST_BYTES)
            elif now - queue.asked_at > QUICK_S:
                queue.request_bytes = max(queue.request_bytes // 2, _LEAST_BYTES)
            else:
                queue.request_bytes = min(
                    max(queue.request_bytes, 2 * size, _FIRST_BYTES), BATCH_BYTES_MAX
                )
            for topic in {each.parent for each in batch if each.commitment in valid}:
                self._suppliers[topic] = peer
                if len(self._suppliers) > _TOPICS_MAX:
                    self._suppliers.popitem(last=False)
            totals = self.totals
            totals.asked += 1
            totals.delivered += len(valid)
            totals.blamed += bool(wrong)
            totals.bytes += size
            totals.useful_bytes += sum(map(len, valid.values()))
        return status, valid

    def _end(self, batch: Sequence[WantedBlob], blobs: dict[bytes, bytes]) -> None:
        if batch:
            self._ended([(each, blobs.get(each.commitment)) for each in batch])
            with self._lock:
                self.queued -= len(batch)
