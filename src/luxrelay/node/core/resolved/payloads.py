"""`LackingPayloads`: stored headers whose payloads have not come, which hold the resolved time.

A peer of the cluster sends a large payload apart from its header, and its mark covers only the
header. The fetcher's own list cannot serve here: it forgets entries when it is full.
"""

import threading
from collections import OrderedDict
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Final, NamedTuple

from luxrelay.bus import ContentId, MsgHeader, NamespaceId
from luxrelay.bus.constants import LIVE_TOLERANCE_MS
from luxrelay.node.core.blobs.missing import WantedBlobs
from luxrelay.node.core.commit.batch import Batch, Commit, Origin
from luxrelay.node.core.resolved.values import TopicCover
from luxrelay.node.store import RelayStore

LISTED_MAX: Final = 65_536
"""Further headers count as lost at once."""
PATIENCE_S: Final = 60.0
"""How long the whole cluster must have been linked, with no payload arriving, before those that no
peer delivers count as lost. The fetcher asks for each at least twice in that time."""
_CHECKED_MAX: Final = 256
"""Headers that one `survey` looks up in the store."""

Periods = dict[tuple[TopicCover, frozenset[str] | None], tuple[int, int]]
"""The oldest and the newest date of some headers, by topic and by `DeliveryRecords.firms_of`."""


class _Lack(NamedTuple):
    topic: TopicCover
    lane: NamespaceId
    timestamp: int
    listed_at: float
    is_fetched: bool


class LackingPayloads:
    """Tracks the stored headers whose payloads have not arrived; it is thread-safe.

    Args:
        store: The relay's store.
        wanted: The fetcher's list.
        counts: Whether a topic's header from a peer must become whole.
        named: Returns a topic with its name, which the relay may forget before the loss.
        clock: Monotonic seconds.
    """

    def __init__(
        self,
        store: RelayStore,
        wanted: WantedBlobs,
        counts: Callable[[NamespaceId, bytes], bool],
        named: Callable[[NamespaceId], TopicCover],
        clock: Callable[[], float],
    ) -> None:
        self._store, self._wanted, self._counts, self._clock = store, wanted, counts, clock
        self._named, self._lock = named, threading.Lock()
        self._lacks: OrderedDict[ContentId, _Lack] = OrderedDict()
        self._lost: Periods = {}
        self._old_came_at = self._apart_at = clock()

    def __bool__(self) -> bool:
        return bool(self._lacks or self._lost)

    def ids(self) -> frozenset[ContentId]:
        """Return the headers that are listed now."""
        with self._lock:
            return frozenset(self._lacks)

    def committed(self, commit: Commit) -> None:
        """List what a commit has stored without its payload."""
        if commit.origin is not Origin.CLIENT:
            for batch in (commit.stored, commit.displaced):
                for row in self._partial_rows(batch):
                    header, topic = batch.headers[row], batch.parents[row]
                    self._add(header, topic, batch.sources[row], commit.at_ms)
        # With a sidecar, either of two payloads may have come.
        if whole := [x.content_id for x in commit.completed.headers if x.tfhe_sidecar is None]:
            self._strike(whole, commit.at_ms)

    def _partial_rows(self, batch: Batch) -> list[int]:
        largest = self._wanted.largest
        return [
            row
            for row, (header, blob) in enumerate(zip(batch.headers, batch.blobs, strict=True))
            if header.blob_len > (0 if blob is None and not batch.excerpt(row) else largest)
            or (header.tfhe_sidecar is not None and batch.sidecars[row] is None)
        ]

    def search(self, from_ms: int, now_ms: int) -> None:
        """List what an earlier run has stored from a date on; raises `StoreError`."""
        records = self._store._deliveries  # noqa: SLF001  no user needs it
        for header, topic, source in records.lacking(from_ms):
            self._add(header, topic, source, now_ms)

    def _add(self, header: MsgHeader, topic: NamespaceId, source: bytes, now_ms: int) -> None:
        if self._counts(topic, source):
            is_fetched = self._wanted.would_fetch(header, topic, now_ms, sidecar=False)
            lack = _Lack(
                self._named(topic), header.namespace_id, header.timestamp, self._clock(), is_fetched
            )
            with self._lock:
                if len(self._lacks) < LISTED_MAX:
                    self._lacks[header.content_id] = lack
                else:
                    self._widen(self._lost, lack)

    def _strike(self, content_ids: Iterable[ContentId], now_ms: int) -> None:
        with self._lock:
            for lack in filter(None, (self._lacks.pop(each, None) for each in content_ids)):
                if lack.timestamp < now_ms - LIVE_TOLERANCE_MS:  # new traffic is no progress
                    self._old_came_at = self._clock()

    def survey(self, now_ms: int, *, is_linked: bool) -> tuple[Periods, Periods]:
        """Return what is still awaited, and what was given up since the last call; it blocks.

        Raises:
            StoreError: the store cannot be read.

        """
        if not is_linked:
            self._apart_at = self._clock()
        with self._lock:
            checked = list(islice(self._lacks.items(), _CHECKED_MAX))
        # New ones too, because a payload can arrive between `search` and the listing of its header.
        for content_id, lack in checked:
            if self._store.is_whole(content_id, 0) or self._store.keeps_loser(content_id, 0):
                self._strike([content_id], now_ms)
                continue
            is_new = lack.timestamp >= now_ms - LIVE_TOLERANCE_MS
            may_come = is_new or self._may_come(content_id, lack)
            with self._lock:
                if self._lacks.pop(content_id, None) is None:
                    continue
                if may_come:
                    self._lacks[content_id] = lack  # at the end, so that the others get a turn
                else:
                    self._widen(self._lost, lack)
        awaited: Periods = {}
        with self._lock:
            lacks, lost, self._lost = list(self._lacks.values()), self._lost, {}
        for lack in lacks:
            self._widen(awaited, lack)
        return awaited, lost

    def _may_come(self, content_id: ContentId, lack: _Lack) -> bool:
        if not lack.is_fetched:
            return False
        if any(self._wanted.is_awaited((content_id, sidecar)) for sidecar in (False, True)):
            return True
        return self._clock() - max(lack.listed_at, self._old_came_at, self._apart_at) < PATIENCE_S

    def _widen(self, periods: Periods, lack: _Lack) -> None:
        key = lack.topic, self._store._deliveries.firms_of(lack.lane)  # noqa: SLF001
        oldest, newest = periods.get(key, (lack.timestamp, lack.timestamp))
        periods[key] = min(oldest, lack.timestamp), max(newest, lack.timestamp)
