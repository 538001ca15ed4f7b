"""Fetches the blobs that stored headers lack, in periodic rounds and on request.

A round starts the fetches that are due and returns. Each fetch continues independently for as long
as bytes arrive, and stores its blob when it is complete. A backlog of small blobs is fetched in
batches (`batches.py`).

A blob is checked against its header, then validated and stored by `Ingest.history`. Only blobs of
stored headers are requested, so a client cannot make this node search for one that does not exist.
A reader's request fetches a blob as long as its header lives, also one that the store has deleted.

Source: LP-6421 §5.2; 21-37, 21-38; decisions J7, P28.
"""

import logging
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from typing import Final

from luxrelay.bus import Code, NamespaceId, Verdict
from luxrelay.bus.crypto.kzg_blob import claims, has_proofs, proves, unverifiable, wire_len
from luxrelay.bus.header import check_wire_blob
from luxrelay.errors import KzgUnavailableError, LuxRelayError
from luxrelay.gossip import PeerId
from luxrelay.node.core.blobs.missing import PAUSE_MIN_MS, BlobPrefix, WantedBlob, WantedBlobs
from luxrelay.node.core.latency import LatencyHistogram
from luxrelay.node.core.log import field_log
from luxrelay.node.mesh.blobs.batches import QUEUED_MAX, BatchFetcher, Fetched
from luxrelay.node.mesh.blobs.peers import BlobPeers, source_name
from luxrelay.node.store import RelayStore
from luxrelay.node.sync.blob_driver import BlobFetcher, FetchStats, sha3_matches
from luxrelay.sync import RelaySyncClient
from luxrelay.sync.blob_parts import BlobParts
from luxrelay.sync.fetch import Blame, FetchConfig, UnderWay, WantedRange
from luxrelay.sync.messages import WireMessage

log = field_log(logging.getLogger("luxrelay.node.blobs"))

ROUND_MAX: Final = 256
"""Missing blobs that one round asks for singly."""
UNDER_WAY_MAX: Final = 256
"""The most missing blobs that are being fetched singly, or waiting for a link."""
FETCHING: Final = FetchConfig(absent_s=PAUSE_MIN_MS / 2000)
"""The node's fetch settings; `absent_s` is short because `WantedBlobs` has its own backoff."""
CALLERS_MAX: Final = 4
"""Callers of `MissingBlobs.one` that may wait for peers at once; others get None."""
UNKEPT_BYTES_MAX: Final = 16 * 1024 * 1024
"""Fetched blobs that the store did not keep, held for the reader that asks again."""
UNKEPT_MAX: Final = 1024


@dataclass(slots=True)
class _Fetch:
    """A running fetch, which callers can wait for."""

    over: threading.Event = field(default_factory=threading.Event)
    began: float = field(default_factory=time.monotonic)
    blob: bytes | None = None
    """The received blob, whether or not it was stored."""


class MissingBlobs:
    """The node's side of a `BlobFetcher`; any thread may call it.

    Args:
        clients: Relays to ask.
        store: Where blobs are looked for first.
        take: Validates and stores messages of one parent.
        wanted: What stored headers lack.
        clock_ms: Unix milliseconds.
        order: Sorts addresses, best first; those that it omits are not asked.
        blamed: Called when a peer has sent wrong data.
        others: Further peers to ask.
        latency: Called with how long each fetched blob took, milliseconds.
        kept: Called with the commitment and length of each blob that was fetched and stored.
        config: Bounds of the fetches.

    """

    def __init__(
        self,
        clients: Sequence[RelaySyncClient],
        store: RelayStore,
        take: Callable[[NamespaceId, Sequence[WireMessage]], Sequence[Verdict]],
        wanted: WantedBlobs,
        *,
        clock_ms: Callable[[], int],
        order: Callable[[Sequence[str]], Sequence[str]],
        blamed: Callable[[Blame], None],
        others: BlobPeers | None = None,
        kept: Callable[[bytes, int], None] = lambda commitment, length: None,  # noqa: ARG005
        latency: LatencyHistogram | None = None,
        config: FetchConfig = FETCHING,
    ) -> None:
        self._store = store
        self._take = take
        self._wanted = wanted
        self._kept = kept
        self._latency = latency
        self._clock_ms = clock_ms
        self._callers = threading.Semaphore(CALLERS_MAX)
        self._changed = threading.Condition()
        self._ends: dict[bytes, _Fetch] = {}
        """The running fetches, by commitment."""
        self._came = 0
        self._unkept: OrderedDict[bytes, bytes] = OrderedDict()
        self._fetcher = BlobFetcher(
            clients,
            self._stored_blob,
            on_blame=blamed,
            order=order,
            matches=self._matches,
            others=others,
            config=config,
        )
        self._batches: BatchFetcher | None = None
        if others is not None:
            self._batches = BatchFetcher(
                others, self._ended, order=order, blamed=blamed, has_relays=bool(clients)
            )
        wanted.arrivals.subscribe(self._fetcher.have)
        wanted.prefixes.subscribe(self._keep_prefix)

    def round(self, stopping: threading.Event) -> int:
        """Start fetching each missing blob that is due, without waiting.

        A running fetch continues, and also asks the peers that have announced the blob since. Only
        this round's blobs are looked up in the store, however long the list is.

        Returns:
            How many blobs were stored since the last round.

        Raises:
            StoreError: the store cannot be read.

        """
        batches: dict[PeerId, list[WantedBlob]] = {}
        try:
            self._start(self._take_due(), batches, stopping)
        finally:
            for peer, blobs in batches.items():
                assert self._batches is not None
                self._batches.add(peer, blobs)
        with self._changed:
            came, self._came = self._came, 0
        return came

    def _take_due(self) -> list[tuple[WantedBlob, PeerId | None]]:
        """Return the blobs to ask for now, each with its batch's peer or None."""
        now_ms, left = self._clock_ms(), min(ROUND_MAX, self._free_fetches())
        if self._batches is None:
            return [(each, None) for each in self._wanted.take(left, now_ms)]
        route, peers = self._batches.router(), dict[bytes, PeerId | None]()

        def is_batched(wanted: WantedBlob) -> bool:
            if wanted.commitment not in peers:
                peers[wanted.commitment] = route(wanted)
            return peers[wanted.commitment] is not None

        queued = self._batches.queue_lengths()

        def has_room(wanted: WantedBlob) -> bool:
            if not is_batched(wanted) or (peer := peers[wanted.commitment]) is None:
                return False
            queued[peer] += 1
            return queued[peer] <= QUEUED_MAX

        due = self._wanted.take(len(self._wanted), now_ms, has_room)
        rest = self._wanted.take(left, now_ms, lambda each: not is_batched(each))
        if left > len(rest):
            peers |= dict.fromkeys(each.commitment for each in self._batches.singles(due))
        return [(each, peers[each.commitment]) for each in (*due, *rest)]

    def _start(
        self,
        due: Sequence[tuple[WantedBlob, PeerId | None]],
        batches: dict[PeerId, list[WantedBlob]],
        stopping: threading.Event,
    ) -> None:
        """Begin the single fetches, and add the other blobs to the batches of their peers."""
        for wanted, peer in due:
            if stopping.is_set():
                break
            if self._store.is_erased(wanted.header, wanted.parent):
                content = wanted.header.content_id
                self._wanted.arrived(wanted.commitment, content, sidecar=wanted.sidecar)
                continue
            if self._settled(wanted) or self._copied(wanted):
                continue
            if self._wanted.coming(wanted.commitment):
                self._fetcher.heard(wanted.commitment)
            elif peer is None:
                self._begin(wanted)
            elif self._register(wanted)[1]:
                batches.setdefault(peer, []).append(wanted)

    def settle(self, stopping: threading.Event) -> int:
        """Start the fetches that are due, and wait until all running ones have ended.

        Returns:
            How many blobs were stored since the last round.

        Raises:
            StoreError: the store cannot be read.

        """
        came = self.round(stopping)
        while not stopping.is_set():
            with self._changed:
                while self._ends and not stopping.is_set():
                    self._changed.wait(0.5)
            more = self.round(stopping)
            came += more
            with self._changed:
                if not (more or self._ends):
                    break
        return came

    def one(self, commitment: bytes) -> bytes | None:
        """Fetch, store and return a blob that a stored header lacks; None if that fails.

        The blob is returned even if it does not fit into the store.

        Raises:
            StoreError: the store cannot be read or written.

        """
        now_ms = self._clock_ms()
        wanted = self._wanted.due(commitment, now_ms)
        if wanted is None and self._wanted.find(commitment) is None:
            if (header := self._store._header_lacking(commitment, now_ms)) is None:  # noqa: SLF001
                return None
            if (unkept := self._unkept.get(commitment)) is not None:
                return unkept
            parent = self._store.head(header.namespace_id).parent
            sidecar = header.blob_commitment != commitment
            self._wanted.add(header, parent, sidecar=sidecar, requested_ms=now_ms)
            wanted = self._wanted.due(commitment, now_ms)
        if wanted is None and self._wanted.coming(commitment):
            wanted = self._wanted.find(commitment)  # join the running fetch
        # A peer that obeys no orders may still have the whole of a partly erased pack.
        if wanted is None or self._store.erasures.records_of(wanted.header.content_id):
            return None
        if not self._callers.acquire(blocking=False):
            return None
        try:
            fetch = self._begin(wanted)
            if fetch is None:
                return None
            fetch.over.wait()
            return self._stored_blob(commitment) if fetch.blob is None else fetch.blob
        finally:
            self._callers.release()

    def under_way(self) -> list[UnderWay]:
        """Return the blobs that are being asked for, the oldest first."""
        return self._fetcher.under_way()

    def stats(self) -> FetchStats:
        """Return the fetch counters."""
        stats = self._fetcher.stats()
        more = {} if self._batches is None else asdict(self._batches.totals)
        return replace(stats, **{name: getattr(stats, name) + more[name] for name in more})

    def close(self) -> None:
        """Stop fetching; waiting callers get None."""
        self._wanted.arrivals.unsubscribe(self._fetcher.have)
        self._wanted.prefixes.unsubscribe(self._keep_prefix)
        self._fetcher.close()
        if self._batches is not None:
            self._batches.close()

    def _keep_prefix(self, prefix: BlobPrefix) -> None:
        parts = BlobParts(
            self._wanted.largest if prefix.sidecar else prefix.size_bytes, exact=not prefix.sidecar
        )
        if parts.take_prefix(source_name(PeerId(prefix.peer)), prefix.size_bytes, prefix.data):
            self._fetcher.keep(prefix.commitment, parts)

    def _free_fetches(self) -> int:
        """Return how many more may be fetched singly at once."""
        batched = 0 if self._batches is None else self._batches.queued
        with self._changed:
            return UNDER_WAY_MAX - max(0, len(self._ends) - batched)

    def _register(self, wanted: WantedBlob) -> tuple[_Fetch, bool]:
        """Return a blob's running fetch, and whether the caller has to begin it."""
        with self._changed:
            if (known := self._ends.get(wanted.commitment)) is not None:
                return known, False
            fetch = self._ends[wanted.commitment] = _Fetch()
            self._wanted.begun(wanted.commitment)
        return fetch, True

    def _begin(self, wanted: WantedBlob) -> _Fetch | None:
        """Start or join a blob's fetch and return it; None if it cannot be started."""
        if unverifiable(wanted.header) and not wanted.sidecar:
            return None  # we could not tell whether it is the right one
        commitment, length = wanted.commitment, wire_len(wanted.header)
        fetch, is_new = self._register(wanted)
        if not is_new:
            self._fetcher.joined()
            return fetch
        result = WantedRange.REFUSED
        try:
            result = self._fetcher.begin(
                commitment,
                self._wanted.largest if wanted.sidecar else length,
                lambda blob: self._ended([(wanted, blob)]),
                exact=not wanted.sidecar,
            )
        finally:
            if result is not WantedRange.ASKED:
                self._over(commitment)
        return fetch if result is WantedRange.ASKED else None

    def _ended(self, fetched: Fetched) -> None:
        """Store the fetched blobs, and wake their waiting callers."""
        try:
            found = [(x, blob) for x, blob in fetched if blob is not None and self._fits(x, blob)]
            for wanted, blob in found:
                (fetch := self._ends[wanted.commitment]).blob = blob
                if self._latency is not None:
                    self._latency.observe(round(1000 * (time.monotonic() - fetch.began)))
            self._keep(found)
            for wanted, blob in found:
                if wanted.requested and not self._settled(wanted):
                    self._hold(wanted, blob)
        except LuxRelayError as error:  # for example a full disk; it is fetched again
            log(logging.ERROR, "cannot keep a fetched blob", error=str(error))
        finally:
            for wanted, _ in fetched:
                self._over(wanted.commitment)
            self._wanted.tell()  # the next round starts other fetches and counts these

    def _fits(self, wanted: WantedBlob, blob: bytes) -> bool:
        """Stop wanting a blob whose header names a commitment of the other kind: none fits it."""
        if (has_proofs(wanted.header) and not wanted.sidecar) == claims(wanted.commitment, blob):
            return True
        self._wanted.arrived(wanted.commitment, wanted.header.content_id, sidecar=wanted.sidecar)
        return False

    def _hold(self, wanted: WantedBlob, blob: bytes) -> None:
        """Keep a blob in memory: one from a dialled provider comes after its reader has left."""
        with self._changed:
            held = self._unkept
            held[wanted.commitment] = blob
            while len(held) > UNKEPT_MAX or sum(map(len, held.values())) > UNKEPT_BYTES_MAX:
                held.popitem(last=False)
        self._wanted.arrived(wanted.commitment, wanted.header.content_id, sidecar=wanted.sidecar)

    def _over(self, commitment: bytes) -> None:
        self._wanted.ended(commitment, self._clock_ms())
        with self._changed:
            fetch = self._ends.pop(commitment, None)
            self._changed.notify_all()
        if fetch is not None:
            fetch.over.set()

    def _keep(self, found: Sequence[tuple[WantedBlob, bytes]]) -> None:
        for parent in dict.fromkeys(wanted.parent for wanted, _ in found):
            some = [each for each in found if each[0].parent == parent]
            verdicts = self._take(parent, [_message(*each) for each in some])
            for (wanted, _), verdict in zip(some, verdicts, strict=True):
                if wanted.sidecar and verdict.code is Code.SIDECAR_INVALID:
                    # The bytes match the commitment but are invalid, so no valid sidecar exists.
                    self._wanted.arrived(wanted.commitment, wanted.header.content_id, sidecar=True)
                elif not (verdict.accepted or verdict.code is Code.DUPLICATE):
                    log(
                        logging.WARNING,
                        "a fetched blob is not kept",
                        commitment=wanted.commitment.hex(),
                        code=verdict.code.name.lower(),
                        reason=verdict.reason,
                    )
        stored = [(wanted, blob) for wanted, blob in found if self._settled(wanted)]
        for wanted, blob in stored:
            self._kept(wanted.commitment, len(blob) if wanted.sidecar else wanted.header.blob_len)
        with self._changed:
            self._came += len(stored)

    def _settled(self, wanted: WantedBlob) -> bool:
        """Return whether the message has its blob; if so, stop wanting it."""
        content = wanted.header.content_id
        if not self._store.has_payload(content, sidecar=wanted.sidecar):
            return False
        self._wanted.arrived(wanted.commitment, content, sidecar=wanted.sidecar)
        return True

    def _copied(self, wanted: WantedBlob) -> bool:
        """Give a message another message's equal blob; return False if the store has none."""
        blob = self._stored_blob(wanted.commitment)
        if blob is None:
            return False
        if wanted.sidecar or check_wire_blob(wanted.header, blob).accepted:
            self._keep([(wanted, blob)])
        else:  # its header names another length: no peer has a blob that fits
            self._wanted.arrived(wanted.commitment, wanted.header.content_id)
        return True

    def _stored_blob(self, commitment: bytes) -> bytes | None:
        return self._store.get_blob(commitment, self._clock_ms())

    def _matches(self, commitment: bytes, blob: bytes) -> bool:
        # Bytes that match the commitment are not the peer's fault, whatever a header says of them.
        if not claims(commitment, blob):
            return sha3_matches(commitment, blob)
        with suppress(KzgUnavailableError):  # nor is our installation; ingest then refuses them
            return not self._wanted.is_kzg(commitment) or proves(commitment, blob)
        return True


def _message(wanted: WantedBlob, found: bytes) -> WireMessage:
    header = wanted.header.encode()
    if wanted.sidecar:
        return WireMessage(header=header, blob=b"", sidecar=found)
    return WireMessage(header=header, blob=found)
