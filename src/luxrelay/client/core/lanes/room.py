"""`QueueShare`: how much one topic may have in its client's queue. No I/O.

Theory of operation
-------------------
The queue has a limit on records and one on bytes. A topic has room while the whole queue is below
a limit, or the topic is below its own part of it.
*Its own part* is the limit divided by the active topics. So a topic that is stuck can fill the
queue, and still takes nothing from the others. The price is that the queue can exceed its limits:
if n topics get stuck one after another, by a factor of 1 + 1/2 + … + 1/n.
*The default limit on records follows the rate*: a topic may also have as many as it has stored in
about the last `_RECENT_S`. That keeps a fast sender's requests full, and is what a kill loses. The
limit never falls below the configured number, with which a slow sender rides out a failover.
*An empty topic* takes one message of any size.
"""

import math
import sys
from dataclasses import dataclass
from typing import Final

from luxrelay.client.config import DefaultLimit, PublisherConfig

_RECENT_S: Final = 0.5
_DOUBLED_MAX: Final = 16_384
"""Records up to which packs double the room with each answer, so slow ones leave batches full."""
_PACKED_PART_MIN: Final = 32
"""Records. With thousands of topics, an equal part would leave one or two for each signature."""


@dataclass(slots=True)
class QueueTotals:
    """The queued records and bytes of all topics of one sender."""

    records: int = 0
    size_bytes: int = 0
    active: int = 0
    """The topics that have messages, or just had some."""
    records_peak: int = 0


class QueueShare:
    """One topic's part of the client's queue, whose sums are ``totals``; times are seconds."""

    __slots__ = ("_config", "_recent", "_records", "_size_bytes", "_stored_at", "_totals")

    def __init__(self, totals: QueueTotals, config: PublisherConfig) -> None:
        self._totals = totals
        self._config = config
        self._records = 0
        self._size_bytes = 0
        self._recent = 0.0
        """The stored records, each with a weight that decays with its age."""
        self._stored_at = -math.inf

    def activate(self) -> None:
        """Count the topic among those that share the limits."""
        self._totals.active += 1

    def deactivate(self) -> None:
        """Undo `activate`, and forget the topic's rate."""
        self._totals.active -= 1
        self._recent = 0.0

    def update(self, records: int, size_bytes: int) -> None:
        """Set what the topic has in the queue."""
        totals = self._totals
        totals.records += records - self._records
        totals.size_bytes += size_bytes - self._size_bytes
        totals.records_peak = max(totals.records_peak, totals.records)
        self._records = records
        self._size_bytes = size_bytes

    def note_stored(self, records: int, now: float) -> None:
        """Count the records of one answer; until the next, however slow, the room stays."""
        self._recent = records + self._recent * math.exp((self._stored_at - now) / _RECENT_S)
        self._stored_at = now

    def fits(self, size_bytes: int, *, is_packing: bool) -> bool:
        """Return whether a message may be queued now."""
        if not self._records:
            return True
        records, free_bytes = self._room(1, is_packing=is_packing)
        return records > 0 and size_bytes <= free_bytes

    def grant(self, *, is_packing: bool) -> tuple[int, int]:
        """Return the records and bytes that may be queued without asking again."""
        # Each active topic has a grant at the same time, so none gets all that is free.
        return self._room(max(1, self._totals.active), is_packing=is_packing)

    def _room(self, takers: int, *, is_packing: bool) -> tuple[int, int]:
        config = self._config
        totals = self._totals
        active = max(1, totals.active)
        own_records = config.queue_max / active
        if isinstance(config.queue_max, DefaultLimit):
            packed = min(max(_PACKED_PART_MIN, 2 * self._recent), _DOUBLED_MAX) if is_packing else 0
            own_records = max(own_records, self._recent, packed)
        free_records = (config.queue_max - totals.records) / takers
        own_bytes = config.queue_bytes_max / active
        free_bytes = (config.queue_bytes_max - totals.size_bytes) / takers
        records = max(own_records - self._records, free_records)
        size_bytes = max(own_bytes - self._size_bytes, free_bytes)
        return int(min(records, sys.maxsize)), int(min(size_bytes, sys.maxsize))
