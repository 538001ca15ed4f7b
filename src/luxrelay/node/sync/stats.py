"""Counters of the server, for the metrics of LP-6421 §8.

Source: LP-6421 §8 (`relay_sync_requests`, `relay_sync_latency_ms`).
"""

import threading
from bisect import bisect_left
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from luxrelay.base.metrics import counter, gauge
from luxrelay.node.sync.error_counter import ErrorCounter

LATENCY_BOUNDS_MS: Final = (1, 2, 5, 10, 25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 60_000)
"""Upper bounds of the latency buckets, milliseconds, inclusive; one more bucket takes the rest."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Latency:
    """How long the calls of one method took."""

    counts: tuple[int, ...]
    """Calls in each bucket of `LATENCY_BOUNDS_MS`, not cumulative; one more than bounds."""
    sum_ms: float
    """All durations together, milliseconds."""

    @property
    def count(self) -> int:
        """Calls, all together."""
        return sum(self.counts)


@dataclass(frozen=True, slots=True, kw_only=True)
class SyncServerStats:
    """A snapshot of the server's counters; they only grow, except the last ones named *now*."""

    requests: dict[tuple[str, str], int] = counter(
        "relay_sync_requests",
        "Finished sync calls, including refused ones, by method and gRPC status.",
        labels=("method", "status"),
    )
    latency: dict[str, Latency]
    """Durations by method; a stream counts until it ends."""
    messages_sent: int = counter(
        "luxrelay_sync_messages_served", "Messages served in pages and GetMessages responses."
    )
    bytes_sent: int = counter(
        "luxrelay_sync_bytes_served", "Header and blob bytes of the messages served."
    )
    heads_sent: int
    """Heads in answers."""
    items_published: int
    """Items handed to the publisher."""
    validator_pages: int = counter(
        "luxrelay_sync_validator_pages", "Pages requested by authenticated validators."
    )
    active: int
    """Calls being answered now."""
    waiting: int = gauge("luxrelay_sync_waiting", "Sync calls waiting for the store.")
    held_bytes: int = gauge(
        "luxrelay_sync_held_bytes",
        "Bytes read from the store and not yet received by their callers.",
    )
    stalled: int = counter(
        "luxrelay_sync_stalled", "Sync calls ended because the caller stopped reading."
    )
    cost_refused: int = counter(
        "luxrelay_cost_refused",
        "Requests on any interface refused because the caller was over its CPU budget.",
    )
    cost_waited: int = counter(
        "luxrelay_cost_waited", "Requests delayed because the caller was over its CPU budget."
    )
    cost_strangers_s: float = gauge(
        "luxrelay_cost_strangers_seconds",
        "CPU seconds charged to callers without a token since the start.",
        default=0.0,
    )
    cost_payers: int = gauge("luxrelay_cost_payers", "Callers whose CPU use is currently tracked.")
    cost_pace: float = gauge(
        "luxrelay_cost_pace",
        "Time this machine needs for the same work, relative to the machine on which request "
        "costs were calibrated.",
        default=1.0,
    )
    connections: int = gauge("luxrelay_sync_connections", "Open connections to the sync port.")
    connections_refused: int = counter(
        "luxrelay_sync_connections_refused",
        "Connections to the sync port refused at the connection or rate limit for their address.",
    )
    connections_crowded: int = counter(
        "luxrelay_sync_connections_crowded", "Connections to the sync port evicted for a new one."
    )
    connections_silent: int = counter(
        "luxrelay_sync_connections_silent",
        "Connections to the sync port closed because they sent nothing in time.",
    )
    streams_crowded: int = counter(
        "luxrelay_sync_streams_crowded", "Sync streams evicted for a new one at the stream limit."
    )

    mishaps: Mapping[str, int] = field(default_factory=dict)
    """Calls that ended in an unexpected exception, by call and class of the exception."""

    @property
    def errors(self) -> int:
        """Calls that ended with anything but OK or a client that left."""
        good = {"OK", "CANCELLED"}
        return sum(count for (_, code), count in self.requests.items() if code not in good)


class SyncCounters:
    """The live counters of a sync server; thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._requests: dict[tuple[str, str], int] = {}
        self._latency: dict[str, list[int]] = {}
        self._sum_ms: dict[str, float] = {}
        self.mishaps = ErrorCounter()
        """Unexpected exceptions."""
        self._messages = self._bytes = self._heads = self._items = self._active = 0
        self._validator_pages = 0

    def began(self) -> None:
        """Count a call that is being answered."""
        with self._lock:
            self._active += 1

    def ended(self, method: str, code: str, seconds: float) -> None:
        """Count how a call ended."""
        milliseconds = seconds * 1000.0
        with self._lock:
            self._active -= 1
            self._requests[method, code] = self._requests.get((method, code), 0) + 1
            buckets = self._latency.setdefault(method, [0] * (len(LATENCY_BOUNDS_MS) + 1))
            buckets[bisect_left(LATENCY_BOUNDS_MS, milliseconds)] += 1
            self._sum_ms[method] = self._sum_ms.get(method, 0.0) + milliseconds

    def validator(self) -> None:
        """Count a page that a proven validator asks for."""
        with self._lock:
            self._validator_pages += 1

    def sent(self, *, messages: int = 0, size_bytes: int = 0, heads: int = 0) -> None:
        """Count what was sent."""
        with self._lock:
            self._messages += messages
            self._bytes += size_bytes
            self._heads += heads

    def published(self, items: int) -> None:
        """Count items handed to the publisher."""
        with self._lock:
            self._items += items

    def snapshot(self) -> SyncServerStats:
        """Return the counters as they stand."""
        with self._lock:
            return SyncServerStats(
                requests=dict(self._requests),
                latency={
                    method: Latency(counts=tuple(buckets), sum_ms=self._sum_ms[method])
                    for method, buckets in self._latency.items()
                },
                messages_sent=self._messages,
                bytes_sent=self._bytes,
                heads_sent=self._heads,
                items_published=self._items,
                validator_pages=self._validator_pages,
                active=self._active,
                mishaps=self.mishaps.counts(),
            )
