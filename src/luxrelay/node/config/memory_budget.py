"""Divides a relay's memory among the store's caches, its lanes and its readers.

A stored message takes no memory, apart from caches of a fixed size. A lane does, so the memory
limits their number. From 2 GiB on, each share of the store is above its own default, which then
applies.
"""

from typing import Final, NamedTuple, Self

from luxrelay.base.os import memory
from luxrelay.node.store.config import MIB

_IDLE_BYTES: Final = 256 * MIB
_LANE_BYTES: Final = 8 * 1024
"""The memory of a lane that has messages, and therefore totals, in every slice."""
_LANES_MIN: Final = 1_000


def memory_limit_bytes(configured_bytes: int) -> int:
    """Return the memory that a relay may use, given ``node.memory_bytes_max``."""
    available = memory.limit_bytes()
    return min(configured_bytes or available, available)


class MemoryBudget(NamedTuple):
    """The most that each part gets by default."""

    hot_bytes: int
    rocksdb_bytes: int
    """The memory for RocksDB's write buffers; the block cache gets as much again."""
    lanes: int
    reader_bytes: int

    @classmethod
    def of(cls, configured_bytes: int) -> Self:
        """Return the budget, given ``node.memory_bytes_max``."""
        limit = memory_limit_bytes(configured_bytes)
        # The other half is for the caches, subscribers and requests.
        lanes = (limit - _IDLE_BYTES) // 2 // _LANE_BYTES
        return cls(limit // 16, limit // 32, max(lanes, _LANES_MIN), limit // 8)
