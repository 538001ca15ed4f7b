"""`Packing`: whether the records that wait in a lane leave in packs or as plain messages. No I/O.

Theory of operation
-------------------
*Unasked*, a lane packs only where its relay allows that. It begins when `PACKING_FROM` records are
queued in the whole client, which may spread them over several topics. It stops when a batch leaves
with few of them, so a steady sender does not alternate. A slow sender's messages stay plain, and so
does a record that would be alone in its pack.
*No record waits for another*, unless a pack is ahead of it anyway.
*A pack that is refused for its size* is cut again, since relays do not announce all their limits.
"""

import math
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from luxrelay.bus.records.envelope import wrap
from luxrelay.bus.records.fields import BEFORE_ATTRIBUTES, Row
from luxrelay.bus.records.pack import PACK_BYTES_MAX, packs

PACKING_FROM: Final = 1024
"""About a third of a second of plain messages; a short burst keeps a sequence for each record."""
_WAITING_MIN: Final = 32
_ASK_EVERY_S: Final = 10.0
"""A relay allows packs only once it has met its peers, and its operator may change the setting."""


class Packing:
    """Of one lane.

    Args:
        queued: Returns the records in all lanes of the client. Without it, every record is packed.
        queue_max: The most that it may return.
    """

    def __init__(
        self, queued: Callable[[], int] | None = None, queue_max: float = math.inf
    ) -> None:
        self._queued = queued
        self.is_unasked = queued is not None
        self.batch_records_max = queue_max / 2 if self.is_unasked else math.inf
        """A batch leaves room in the queue, so that the next is made while it is under way."""
        self.bytes_max = PACK_BYTES_MAX
        self.is_on = not self.is_unasked
        self.is_allowed = False
        self._told_at = -math.inf

    def note_answer(self, now: float, *, is_allowed: bool) -> None:
        """Note what the relay in use says of the topic."""
        self.is_allowed, self._told_at = is_allowed, now
        self.is_on &= is_allowed or not self.is_unasked

    def is_outdated(self, now: float) -> bool:
        """Return whether the relay has to be asked before its last answer is used again."""
        return self.is_unasked and now - self._told_at > _ASK_EVERY_S

    def is_wanted(self, waiting: int) -> bool:
        """Return whether so many unsigned records would be packed if the relay allowed it."""
        if self._queued is None:
            return True
        return waiting >= _WAITING_MIN and (self.is_on or self._queued() >= PACKING_FROM)

    def decide(self, waiting: int) -> None:
        """Set ``is_on`` for a batch that is made while so many records are unsigned."""
        self.is_on = self.is_wanted(waiting) and (self.is_allowed or not self.is_unasked)

    def blobs(self, rows: list[Row], overhead: int) -> Iterator[tuple[bytes, int]]:
        """Yield packs with their counts; each has room for ``overhead`` more bytes."""
        first = 0
        for blob, count in packs(rows, self.bytes_max - overhead):
            is_plain = count == 1 and self.is_unasked
            yield (_plain_blob(rows[first]), 1) if is_plain else (blob, count)
            first += count


def plain_blobs(rows: Iterable[Row]) -> Iterator[tuple[bytes, int]]:
    """Yield the blob that `publish` makes of each record, with a count of 1."""
    return ((_plain_blob(row), 1) for row in rows)


def _plain_blob(row: Row) -> bytes:
    payload, attributes = row
    return BEFORE_ATTRIBUTES + attributes + payload if attributes else wrap(payload)
