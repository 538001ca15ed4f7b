"""`MemoryWatch`: the health check for a relay that is running out of memory.

The defaults of the store and of readers fit the memory, but connections, groups and raised limits
come on top of them. So the relay also measures what it uses, and stops taking publishers' messages
and further streams before it is killed.

The C library keeps freed memory, and may grow its heap although it has some. So the watch returns
that to the system before the relay exceeds its earlier peak. Below the peak it is left for the next
write buffer, since new pages have to be zeroed.
"""

from dataclasses import dataclass
from typing import Final

import trio

from luxrelay.base.metrics import gauge
from luxrelay.base.os import memory
from luxrelay.node.config.memory_budget import memory_limit_bytes
from luxrelay.node.core.fitness.assessment import Problem
from luxrelay.node.core.fitness.rules import MEMORY_FULL
from luxrelay.node.store.config import MIB

LOOK_S: Final = 1.0
WARN_PERCENT: Final = 75
FULL_PERCENT: Final = 90
TRIM_BYTES: Final = 16 * MIB
"""The heap is trimmed whenever the process exceeds its peak by this much."""
_REMEDY: Final = (
    "give the relay more memory, or lower store.lanes_max, store.hot_bytes_max or "
    "gateway.subscribers_max and restart it"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class MemoryStats:
    """The memory of the process."""

    used_bytes: int = gauge(
        "luxrelay_memory_used_bytes", "Resident memory that no file backs; 0 except on Linux."
    )
    limit_bytes: int = gauge(
        "luxrelay_memory_limit_bytes",
        "The least of node.memory_bytes_max, the cgroup's limit and what other processes leave.",
    )


class MemoryWatch:
    """Measures periodically, given ``node.memory_bytes_max``; any thread may read the results."""

    def __init__(self, configured_bytes: int) -> None:
        self._configured_bytes = configured_bytes
        self.stats = self._measure()
        self._peak_bytes = self.stats.used_bytes
        """The most that the process has used with a trimmed heap."""

    def _measure(self) -> MemoryStats:
        # The limit is read each time, so that raising it helps without a restart.
        limit_bytes = memory_limit_bytes(self._configured_bytes)
        used_bytes = memory.used_bytes()
        # Other processes take their part of the machine, such as two more relays under Compose.
        limit_bytes = min(limit_bytes, used_bytes + memory.available_bytes())
        return MemoryStats(used_bytes=used_bytes, limit_bytes=limit_bytes)

    def look(self) -> None:
        """Measure, after trimming the heap if it has grown or memory is short; it blocks."""
        stats = self._measure()
        has_grown = stats.used_bytes >= self._peak_bytes + TRIM_BYTES
        if has_grown or 100 * stats.used_bytes >= WARN_PERCENT * stats.limit_bytes:
            memory.trim_heap()
            stats = self._measure()
            self._peak_bytes = max(self._peak_bytes, stats.used_bytes)
        self.stats = stats

    async def keep(self) -> None:
        """Measure until cancelled."""
        while True:
            await trio.sleep(LOOK_S)
            await trio.to_thread.run_sync(self.look)

    def problems(self) -> list[Problem]:
        """Return the warning or the trouble. The relay stays ready: it still serves readers."""
        stats = self.stats
        percent = 100 * stats.used_bytes // stats.limit_bytes
        if percent < WARN_PERCENT:
            return []
        text = (
            f"the relay uses {percent} % of its {stats.limit_bytes // MIB:,} MiB of memory; "
            f"from {FULL_PERCENT} % on it refuses publishers"
        )
        check = MEMORY_FULL if percent >= FULL_PERCENT else "memory"
        return [Problem(check, text, _REMEDY, failing=False)]
