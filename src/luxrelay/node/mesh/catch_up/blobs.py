"""`BlobCatchUp`: fetches from peers the blobs that stored headers lack."""

import logging
import threading
import time
from collections.abc import Callable
from dataclasses import asdict
from typing import Any, Final

from luxrelay.errors import LuxRelayError
from luxrelay.node.core.commit.pipeline import Ingest
from luxrelay.node.core.latency import LatencyHistogram
from luxrelay.node.core.log import field_log
from luxrelay.node.mesh.blobs.fetching import MissingBlobs
from luxrelay.node.mesh.blobs.peers import BlobPeers
from luxrelay.node.mesh.catch_up.context import CatchUpContext
from luxrelay.node.sync.blob_driver import FetchStats
from luxrelay.sync.fetch import FetchConfig

log = field_log(logging.getLogger("luxrelay.node.catch_up"))

_ROWS_READ: Final = 1_000
LOOK_BACK_MAX: Final = 1_000_000
"""Newest messages looked at after a start for blobs they lack, and the rest of their slice."""
_RELIST_FEW: Final = 512
_RELIST_S: Final = 30.0
"""Blobs that did not fit the list are looked for when it has at most this many entries, or after
this time."""
_RELIST_RESTS: Final = 10
"""The pause after that search, as a multiple of its CPU time; any sender can cause a search."""


class BlobCatchUp:
    """Has a `MissingBlobs` for as long as the connections to the sync peers last; any thread.

    Args:
        context: The relay's context for catching up.
        ingest: Takes the blobs, and has the list of wanted ones.
        others: The gossip peers as sources; None when blob streams are off.
        config: Bounds of fetching.
        kept: Called with the commitment and the length of each blob that has arrived.

    """

    def __init__(
        self,
        context: CatchUpContext,
        ingest: Ingest,
        *,
        others: BlobPeers | None,
        config: FetchConfig,
        kept: Callable[[bytes, int], None],
    ) -> None:
        self._store, self._peers, self._state = context.store, context.peers, context.state
        self._stopping, self._clock_ms = context.stopping, context.clock_ms
        self._ingest, self._wanted = ingest, ingest.wanted
        self._others = others
        self._config = config
        self._kept = kept
        self.latency = LatencyHistogram()
        """How long blobs took that peers sent, milliseconds."""
        self._lock = threading.Lock()
        self._missing: MissingBlobs | None = None
        self._looked_back = False
        self._relist_at = 0.0

    def _open(self) -> MissingBlobs:
        with self._lock:
            if self._missing is None:
                self._missing = MissingBlobs(
                    self._peers.clients(),
                    self._store,
                    self._ingest.history,
                    self._wanted,
                    clock_ms=self._clock_ms,
                    order=self._peers.serving_order,
                    blamed=self._peers.blame_for_blob,
                    others=self._others,
                    kept=self._kept,
                    latency=self.latency,
                    config=self._config,
                )
            return self._missing

    def close(self) -> None:
        """End the fetches under way; the next call takes new clients of the sync peers."""
        with self._lock:
            missing, self._missing = self._missing, None
        if missing is not None:
            missing.close()

    def fetch_due(self) -> None:
        """Ask the peers for blobs that stored headers still lack, each when it is due."""
        if self._stopping.is_set():
            return
        missing = self._open()
        self._look_back()
        try:
            self._relist()
            arrived = missing.round(self._stopping)
        except LuxRelayError as error:
            log(logging.ERROR, "cannot look for blobs", error=str(error))
            return
        if arrived:
            with self._state.counting() as totals:
                totals.blobs += arrived
            log(logging.INFO, "fetched blobs", blobs=arrived)

    def get(self, commitment: bytes) -> bytes | None:
        """Return a blob from the store, or from a peer if a stored header lacks it.

        May take seconds, so call it in a worker thread. No peer is asked for a commitment that no
        stored header names.

        Raises:
            StoreError: the store cannot be read or written.

        """
        found = self._store.get_blob(commitment, self._clock_ms())
        lonely = not self._peers.addresses and self._others is None
        if found is not None or lonely or self._stopping.is_set():
            return found
        return self._open().one(commitment)

    def _look_back(self) -> None:
        """Ask again, after a restart, for the blobs that stored headers lack.

        Skipped if blobs have their own size limit, because evicted ones would be fetched again.
        """
        with self._lock:
            done, self._looked_back = self._looked_back, True
        if done or self._store.config.blob_bound() is not None:
            return
        cursor = b""
        while not self._stopping.is_set():
            # The oldest first: a list of wanted blobs that is full forgets its first.
            found, cursor, older = self._store.lacking(
                cursor, _ROWS_READ, LOOK_BACK_MAX, self._clock_ms()
            )
            if older:
                log(logging.WARNING, "older messages are not searched for blobs", messages=older)
            for header, sidecar in found:
                parent = self._store.head(header.namespace_id).parent
                self._wanted.add(header, parent, sidecar=sidecar)
            if not cursor:
                return

    def _relist(self) -> None:
        """List the payloads for which a burst has left no room; skipped as `_look_back` is."""
        due_at = self._relist_at + (_RELIST_S if len(self._wanted) > _RELIST_FEW else 0)
        if time.monotonic() < due_at or self._store.config.blob_bound() is not None:
            return
        if (from_ms := self._wanted.take_overflow()) is None:
            return
        began_s, now_ms = time.thread_time(), self._clock_ms()
        for header, topic, source in self._store._deliveries.lacking(from_ms):  # noqa: SLF001
            for sidecar in [False] * bool(header.blob_len) + [True] * bool(header.tfhe_sidecar):
                if self._wanted.would_fetch(
                    header, topic, now_ms, sidecar=sidecar
                ) and not self._store.has_payload(header.content_id, sidecar=sidecar):
                    self._wanted.offer(header, topic, source, sidecar=sidecar)
        self._relist_at = time.monotonic() + _RELIST_RESTS * (time.thread_time() - began_s)

    def stats(self) -> dict[str, int]:
        """Return what fetching counts, by name; zeros before the first round."""
        missing = self._missing
        return asdict(FetchStats() if missing is None else missing.stats())

    def under_way(self) -> list[dict[str, Any]]:
        """Return the blobs that are on their way, the oldest first."""
        missing = self._missing
        return [
            {
                "commitment": each.commitment.hex(),
                "bytes": each.length,
                "came": each.position,
                "from": list(each.peers),
            }
            for each in (() if missing is None else missing.under_way())
        ]
