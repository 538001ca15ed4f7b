"""`Packing`: whether the records that wait in a lane leave in packs or as plain messages. No I/O.

Theory of operation
-------------------
*Unasked*, a lane packs whatever waits while its client is *busy*, if its relay allows that. A
client is busy once it has sent `BUSY_FROM` records, to any topics, without a pause. That is counted
and not timed, so a short burst is plain on every machine. So is a record that is alone.
*A request costs far more than a record*, so a lane that packs begins one only every `PACE_S`. It
does not wait with a lone record or a full pack, nor while a caller waits for it.
*A pack that is refused for its size* is cut again, since relays do not announce all their limits.
"""

import math
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from luxrelay.bus.records.envelope import wrap
from luxrelay.bus.records.fields import BEFORE_ATTRIBUTES, Row
from luxrelay.bus.records.pack import PACK_BYTES_MAX, packs

BUSY_FROM: Final = 256
"""About a tenth of a second of plain messages."""
PAUSE_S: Final = 10.0
"""A client whose queue has been empty for so long is not busy any more."""
PACE_S: Final = 0.025
_ASK_EVERY_S: Final = 10.0
"""A relay allows packs only once it has met its peers, and its operator may change the setting."""


class Packing:
    """Of one lane.

    Args:
        is_busy: Returns whether the client is. Without it, every record is packed.
    """

    def __init__(self, is_busy: Callable[[], bool] | None = None) -> None:
        self._is_busy = is_busy
        self.is_unasked = is_busy is not None
        self.bytes_max = PACK_BYTES_MAX
        self.is_allowed = False
        self._told_at = -math.inf

    def note_answer(self, now: float, *, is_allowed: bool) -> None:
        """Note what the relay in use says of the topic."""
        self.is_allowed, self._told_at = is_allowed, now

    def is_outdated(self, now: float) -> bool:
        """Return whether the relay has to be asked before its last answer is used again."""
        return self.is_unasked and now - self._told_at > _ASK_EVERY_S

    @property
    def is_wanted(self) -> bool:
        """Whether records would be packed if the relay allowed it."""
        return self._is_busy is None or self._is_busy()

    @property
    def is_on(self) -> bool:
        """Whether records are packed now."""
        return self._is_busy is None or (self.is_allowed and self._is_busy())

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
