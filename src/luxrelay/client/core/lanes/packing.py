"""`Packing`: whether the records that wait in a lane leave in packs or as plain messages. No I/O.

Theory of operation
-------------------
*Unasked*, a lane packs whatever waits while its client is *busy*, if its relay allows that. A
client is busy once it has sent `BUSY_FROM` records, to any topics, without a pause. That is counted
and not timed, so a short burst is plain on every machine. So is a record that is alone.
*A request costs far more than a record*, so a lane that packs begins one only every `PACE_S`. It
does not wait with a lone record or a full pack, nor while a caller waits for it.
*A pack that is refused for its size* is cut again, since relays do not announce all their limits.
So is one of a format that the relay does not offer.
"""

import math
from collections.abc import Callable, Iterator
from typing import Final

from luxrelay.bus.records.pack import PACK_BYTES_MAX, format_of
from luxrelay.bus.records.packer import Packer
from luxrelay.client.core.lanes.run import Run
from luxrelay.client.core.ports import LaneStatus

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
        self._version = 1
        self._compress = False
        self._packer = Packer()
        self._told_at = -math.inf

    def note_answer(self, now: float, status: LaneStatus) -> None:
        """Note what the relay in use says of the topic."""
        self.is_allowed = status.packs
        self._version = status.pack_format
        self._compress = status.compress
        self._told_at = now

    def is_outdated(self, now: float) -> bool:
        """Return whether the relay has to be asked before its last answer is used again."""
        return now - self._told_at > _ASK_EVERY_S

    @property
    def is_wanted(self) -> bool:
        """Whether records would be packed if the relay allowed it."""
        return self._is_busy is None or self._is_busy()

    @property
    def is_on(self) -> bool:
        """Whether records are packed now."""
        return self._is_busy is None or (self.is_allowed and self._is_busy())

    def is_offered(self, blob: bytes) -> bool:
        """Return whether the relay takes the format of a blob."""
        return format_of(blob) <= self._version

    def blobs(self, run: Run, overhead: int, *, packed: bool) -> Iterator[tuple[bytes, int]]:
        """Yield messages with their counts, lazily; a pack has room for ``overhead`` more bytes."""
        return self._packer.blobs(
            run.payloads,
            run.cells,
            version=self._version if packed else 0,
            bytes_max=self.bytes_max - overhead,
            compress=self._compress,
            delay_ms=run.delay_ms,
            lone_is_plain=self.is_unasked,
        )
