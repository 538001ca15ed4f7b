"""The deletion cycle, which removes expired messages in chunks.

The node calls it every GC_INTERVAL, or after GC_SHORT_INTERVAL when ``hit_limit`` is true. A cycle
removes at most ``gc_batch_limit`` messages, except that a slice is always dropped whole:

1. A slice that has expired completely is dropped as a table (`slices`), after one batch that
   updates the totals.
2. The partly expired slice is swept, ``gc_chunk_size`` messages a batch, with writers admitted
   between batches.
3. The same happens to what a shortened retention window has aged out, and to what lies above the
   low-water mark of a quota, or of the store, that was full since the last cycle.
4. Thinned namespaces lose most of their older messages (`thinning`).
5. If lanes are getting short, queues lose their finished ones.
6. Empty heads leave the memory, and later the disk (`empty_heads`).

The cost depends on what has expired, not on what is stored. A message that an archive has not read
is kept past its TTL, but not past the retention window: it gets a row of kind ``held``, is served
to the archive only, and is deleted once the watermark has passed it. Its slice is swept, not
dropped.

A wall clock set forward by a year would expire every message at once. While wall and monotonic
clock disagree, `ClockGuard` stops deletion by age and the operator is warned; eviction for space
continues. A jump is accepted once it has lasted ``settle_ms``. A clock that was already wrong at
opening is noticed only by the relay's peers, and then nothing is deleted by age either.

The retention document scans the id index and range-deletes the rest. Here slices name the expired
messages, and each message's rows go together, so no index row can outlive its message. Changes here
also concern `batch.forget` and the node's metrics.

If the wall clock jumps by more than five minutes against the monotonic clock, deletion pauses and
``luxrelay_clock_moved_ms`` is set. After an hour the new time is accepted.

Source: retention document, "GC Cycle"; 21-14; decisions J2, J8, P9, P12, P13, P14, P43.
"""

import threading
import time
from bisect import bisect_left
from collections.abc import Callable
from dataclasses import dataclass
from itertools import accumulate
from math import inf
from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.node.store.config import RelayStoreConfig
from luxrelay.node.store.stats import GcStats
from luxrelay.node.store.writing.writer import CycleStep, StoreWriter


class ClockGuard:
    """Compares the wall clock with the monotonic one at each call."""

    __slots__ = ("_candidate", "_jump_ms", "_offset", "_settle_ms", "_since", "alarms", "moved_ms")

    def __init__(self, *, jump_ms: int, settle_ms: int) -> None:
        self._jump_ms = jump_ms
        self._settle_ms = settle_ms
        self._offset: float | None = None
        """The trusted offset of the wall clock from the monotonic one."""
        self._candidate: float | None = None
        self._since = 0.0
        self.moved_ms = 0
        """How far the wall clock is from its trusted offset; 0 while it is trusted."""
        self.alarms = 0
        """Jumps seen."""

    def agrees(self, now_ms: int, now: float) -> bool:
        """Return whether the clocks still have their trusted offset; has no side effects."""
        offset = self._offset
        return offset is None or abs(now_ms - now * 1000 - offset) <= self._jump_ms

    def trusts(self, now_ms: int, now: float) -> bool:
        """Return True when ages may be computed from ``now_ms``.

        Args:
            now_ms: Wall clock, Unix milliseconds.
            now: Monotonic clock, seconds.

        """
        offset = now_ms - now * 1000
        if self._offset is None:
            self._offset = offset
        if self.agrees(now_ms, now):
            self._candidate = None
            self.moved_ms = 0
            return True
        if self._candidate is None or abs(offset - self._candidate) > self._jump_ms:
            self._candidate = offset
            self._since = now
            self.alarms += 1
        elif (now - self._since) * 1000 >= self._settle_ms:
            self._offset = offset
            self._candidate = None
            self.moved_ms = 0
            return True
        self.moved_ms = round(offset - self._offset)
        return False


@dataclass(frozen=True, slots=True, kw_only=True)
class CycleStats:
    """What one deletion cycle did."""

    removed_count: int
    """Messages removed."""
    namespaces_processed: int
    """Namespaces they belonged to."""
    hit_limit: bool
    """True when messages to remove remain: the next cycle should come soon
    (`RelayStoreConfig.cycle_interval_ms`)."""
    paused: bool = False
    """True if the wall clock has jumped or is doubted, so that nothing was deleted by age."""


DURATION_BOUNDS_S: Final = (0.001, 0.01, 0.1, 0.5, 1.0, 5.0, 30.0, inf)


class Collector:
    """Runs the cycles, one at a time, and counts them."""

    def __init__(self, writer: StoreWriter, config: RelayStoreConfig) -> None:
        self._writer = writer
        self._config = config
        self._guard = ClockGuard(jump_ms=config.clock_jump_ms, settle_ms=config.clock_settle_ms)
        self._turn = threading.Lock()
        self._running = False
        self._deleted = self._namespaces = self._cutoff_ms = 0
        self._durations = [0] * len(DURATION_BOUNDS_S)
        self._duration_sum_s = 0.0

    def serve(self, writer: StoreWriter) -> None:
        """Work with another writer from now on."""
        self._writer = writer

    def compare_from(self, now_ms: int, now: float) -> None:
        """Record the clocks' offset now, because the first cycle may be ten minutes away."""
        self._guard.trusts(now_ms, now)
        self._writer.believed_ms = now_ms

    def believes(self, now_ms: int, now: float) -> bool:
        """Return whether the wall clock has not jumped since it was last trusted; any thread."""
        return self._guard.agrees(now_ms, now)

    def cycle(self, now_ms: int, now: float | None, *, doubted: bool = False) -> CycleStats:
        """Run one cycle; ``now`` is the monotonic clock in seconds, or None to trust ``now_ms``.

        Raises:
            StoreError: earlier chunks are deleted, and the failing one is unchanged.

        """
        with self._turn:
            self._running = True
            began = time.perf_counter()
            try:
                trusted = (now is None or self._guard.trusts(now_ms, now)) and not doubted
                self._writer.trusts_clock = trusted
                if trusted:
                    self._writer.believed_ms = None if now is None else now_ms
                    # Messages end with their time to live, as a rule long before the window.
                    lived_ms = now_ms - max(self._config.ttls_ms())
                    self._cutoff_ms = max(self._config.cutoff_ms(now_ms), lived_ms)
                stats = run_cycle(self._writer, self._config, now_ms)
                self._deleted += stats.removed_count
                self._namespaces += stats.namespaces_processed
                return stats
            finally:
                spent = time.perf_counter() - began
                self._durations[bisect_left(DURATION_BOUNDS_S, spent)] += 1
                self._duration_sum_s += spent
                self._running = False

    def drop_slices(self, now_ms: int, now: float | None) -> None:
        """Take only the first step of a cycle, which frees space and needs next to none."""
        with self._turn:
            is_done = now is not None and not self._guard.trusts(now_ms, now)
            while not is_done:
                result = self._writer.drop_past(now_ms, self._config.cutoff_ms(now_ms))
                self._deleted += result.removed
                is_done = result.done

    def stats(self) -> GcStats:
        """Return the counters."""
        running = list(accumulate(self._durations))
        return GcStats(
            cycles=running[-1],
            running=self._running,
            messages_deleted=self._deleted,
            namespaces_processed=self._namespaces,
            cutoff_ms=self._cutoff_ms,
            duration_buckets=tuple(zip(DURATION_BOUNDS_S, running, strict=True)),
            duration_sum_s=self._duration_sum_s,
            clock_moved_ms=self._guard.moved_ms,
            clock_alarms=self._guard.alarms,
        )


def run_cycle(writer: StoreWriter, config: RelayStoreConfig, now_ms: int) -> CycleStats:
    """Delete the messages that have expired by ``now_ms``, at most gc_batch_limit of them.

    Raises:
        StoreError: earlier chunks are deleted, and the failing one is unchanged.

    """
    removed = worked = 0
    namespaces: set[NamespaceId] = set()
    steps: list[Callable[[int], CycleStep]] = [
        lambda limit: writer.trim_blobs(None, limit),
        writer.relieve,
        writer.release_lanes,
        lambda limit: writer.unlist_heads(None, limit),
    ]
    if writer.trusts_clock:
        cutoff_ms = config.cutoff_ms(now_ms)
        steps = [
            lambda _: writer.drop_past(now_ms, cutoff_ms),
            lambda limit: writer.remove_expired(now_ms, limit),
            lambda limit: writer.remove_aged(cutoff_ms, limit),
            writer.remove_released,
            lambda limit: writer.trim_blobs(now_ms, limit),
            lambda limit: writer.thin(now_ms, limit),
            writer.relieve,
            writer.release_lanes,
            lambda limit: writer.unlist_heads(now_ms, limit),
            lambda limit: writer.drop_heads(now_ms, limit),
        ]
    while steps:
        chunk = min(config.gc_chunk_size, config.gc_batch_limit - worked)
        if chunk <= 0:
            break
        result = steps[0](chunk)
        worked += result.looked_at
        removed += result.removed
        namespaces.update(result.namespaces)
        if result.done:
            steps.pop(0)
    writer.survey_lanes()
    hit_limit = bool(steps) and writer.has_due(now_ms)
    return CycleStats(
        removed_count=removed,
        namespaces_processed=len(namespaces),
        hit_limit=hit_limit,
        paused=not writer.trusts_clock,
    )
