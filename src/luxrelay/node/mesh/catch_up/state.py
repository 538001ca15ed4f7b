"""`CatchUpState`: how far catching up has come.

The validator, the feed and gossip ask about it, and catching up needs all three. So the state is an
object of its own, which is built before them.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass, replace
from typing import Final

from luxrelay.base.metrics import counter
from luxrelay.bus import NamespaceId
from luxrelay.node.mesh.catch_up.sink import SinkCounts
from luxrelay.sync.handover import GossipHandover
from luxrelay.sync.report import (
    CatchUpProgress,
    CatchUpReport,
)

PAUSE_MIN_S: Final = 0.1
"""The pause between two catch-ups, however long one takes."""


@dataclass(slots=True)
class CatchUpTotals:
    """What all catch-ups together brought; they only grow."""

    runs: int = counter("luxrelay_catch_up_runs", "Catch-ups that ran to completion.")
    gave_way: int = counter(
        "luxrelay_catch_up_gave_way",
        "Catch-ups that requested nothing because gossip was still filling a slow link.",
    )
    received: int = counter("luxrelay_catch_up_received", "Messages received by catch-up.")
    stored: int = counter(
        "luxrelay_catch_up_stored", "Messages received by catch-up that were new to the store."
    )
    rejected: int = counter("luxrelay_catch_up_rejected", "Invalid messages received by catch-up.")
    failures: int = counter(
        "luxrelay_catch_up_failures",
        "Catch-up calls that failed because a relay was unreachable, busy or too slow.",
    )
    cut: int = counter(
        "luxrelay_catch_up_cut", "Catch-up pages that were interrupted; the part received was kept."
    )
    blobs: int = counter(
        "luxrelay_catch_up_blobs", "Blobs that arrived for headers stored without them."
    )
    withheld: int = counter(
        "luxrelay_catch_up_withheld", "Messages that a relay claimed to have and did not deliver."
    )
    early: int = counter(
        "luxrelay_catch_up_early",
        "Messages received by catch-up that were dated in the future; they are requested again "
        "when due.",
    )
    declined: int = counter(
        "luxrelay_catch_up_declined",
        "Messages received by catch-up and not stored because of space, age or policy.",
    )
    reconcile_unnamed: int = counter(
        "luxrelay_catch_up_reconcile_unnamed",
        "Unwanted ranges that were fetched again because they exceeded sync.reconcile_without_max.",
    )
    reconciliations: int = counter(
        "luxrelay_catch_up_reconciliations",
        "Reconciliations of a namespace and its lanes with another relay.",
    )
    reconcile_ids: int = counter(
        "luxrelay_catch_up_reconcile_ids",
        "Stored messages whose content ids were compared with another relay's.",
    )
    reconcile_passes: int = counter(
        "luxrelay_catch_up_reconcile_passes",
        "Reconciliations that reached the end of a namespace's messages.",
    )
    reconcile_rounds: int = counter(
        "luxrelay_catch_up_reconcile_rounds", "Requests sent in reconciliations."
    )
    reconcile_bytes: int = counter(
        "luxrelay_catch_up_reconcile_bytes",
        "Bytes exchanged in reconciliations, excluding fetched messages.",
    )
    reconcile_stored: int = counter(
        "luxrelay_catch_up_reconcile_stored",
        "Missing messages that reconciliation found and stored.",
    )


class CatchUpState:
    """Records how far catching up has come.

    `CatchUpLoop` records its rounds here; any thread may ask.

    Args:
        has_peers: Whether the relay has sync peers.
        interval_ms: After a catch-up that fetched something, the next begins this long after its
            start.
        handover: Knows what gossip has on its way over a slow link.
        steady_ms: A monotonic clock, in milliseconds.
    """

    def __init__(
        self,
        *,
        has_peers: bool,
        interval_ms: int,
        handover: GossipHandover,
        steady_ms: Callable[[], int],
    ) -> None:
        self._has_peers = has_peers
        self._interval_ms = interval_ms
        self.handover = handover
        self._steady_ms = steady_ms
        self.received = SinkCounts()
        self.complete = False
        """Whether the last catch-up left nothing missing."""
        self.progress: CatchUpProgress | None = None
        """The progress in the namespace that is being caught up."""
        self._lock = threading.Lock()
        self._totals = CatchUpTotals()
        self._lag: dict[NamespaceId | None, int] = {}
        self._running = False
        self._began_ms = self._took_ms = self._pages_before = 0
        self._last_seen: object = None
        """How far the running catch-up had come at the last call of `is_advancing`."""

    # Recording.

    def begin(self) -> None:
        """Record the start of a catch-up of all namespaces."""
        with self._lock:
            self._began_ms, self._pages_before = self._steady_ms(), self.received.pages
        self.handover.begin(level=self.complete)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Enclose the catch-up of one namespace."""
        with self._lock:
            self._running = True
        try:
            yield
        finally:
            with self._lock:
                self._running = False

    def note_progress(self, progress: CatchUpProgress | None) -> None:
        """Record how far the catch-up of a namespace has come; None when it has stopped."""
        with self._lock:
            self.progress = progress

    def note_report(self, parent: NamespaceId | None, report: CatchUpReport) -> None:
        """Record the end of the catch-up of a namespace."""
        left = report.holes_left
        with self._lock:
            self.progress = None
            self._lag[parent] = sum(span.size for _, span in left) + report.holes_unlisted
            self._totals.withheld += sum(peer.withheld for peer in report.peers)
            self._totals.cut += sum(peer.cut for peer in report.peers)
            self._totals.received += report.received
            self._totals.stored += report.stored
            self._totals.rejected += report.rejected
            self._totals.failures += sum(peer.failures for peer in report.peers)

    def note_messages_fetched(self) -> None:
        """Record how long the messages took; blobs do not count."""
        with self._lock:
            brought = self.received.pages > self._pages_before
            self._took_ms = self._steady_ms() - self._began_ms if brought else 0

    def end(self, *, complete: bool) -> None:
        """Record the end of a catch-up of all namespaces."""
        with self._lock:
            self._totals.runs += 1
            self.complete = complete

    @contextmanager
    def counting(self) -> Iterator[CatchUpTotals]:
        """Yield the counters, locked."""
        with self._lock:
            yield self._totals

    # Asking.

    def is_advancing(self) -> bool:
        """Return True when a catch-up runs that has moved on since the last question."""
        with self._lock:
            before, self._last_seen = self._last_seen, (self.received.pages, self.progress)
            return self._running and self._last_seen != before

    def expects(self, parent: NamespaceId) -> bool:
        """Return True while a catch-up is under way, or due, that may bring what is missing.

        It is due when the last one did not end complete, or none has run: peers were away, or have
        more to give.
        """
        with self._lock:
            lacks = self._lag.get(parent, self._lag.get(None, 0)) > 0 or self.handover.waits
            return self._has_peers and (self._running or lacks or not self.complete)

    def refills(self) -> bool:
        """Return True while the first catch-up is due or any brings pages."""
        with self._lock:
            first = self._has_peers and not self._totals.runs
            return first or (self._running and self.received.pages > self._pages_before)

    def level(self) -> bool:
        """Return True when catching up lacks nothing and takes less time than is between two."""
        with self._lock:
            # What a long one will have brought is not known before its first page is whole.
            took_ms = self._steady_ms() - self._began_ms if self._running else self._took_ms
            lacks = any(self._lag.values()) or self.handover.waits
            return self.complete and not lacks and took_ms < self._interval_ms

    def pause_s(self, most_s: float) -> float:
        """Return the seconds until the next catch-up, at once after one that took long.

        ``most_s`` bounds the usual pause, but not one for gossip.

        Source: decision P24.
        """
        if self.handover.pause_ms is not None:
            return self.handover.pause_ms / 1000
        return min(most_s, max(PAUSE_MIN_S, (self._interval_ms - self._took_ms) / 1000))

    def lag(self) -> dict[NamespaceId | None, int]:
        """Return how many messages each parent lacked after its last catch-up."""
        with self._lock:
            return dict(self._lag)

    def totals(self) -> dict[str, int]:
        """Return the counters by name."""
        with self._lock:
            totals, received = self._totals, self.received
            return asdict(replace(totals, early=received.early, declined=received.declined))
