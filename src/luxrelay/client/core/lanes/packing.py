"""`Packing`: whether the records that wait in a lane leave in packs or as plain messages. No I/O.

Theory of operation
-------------------
*Unasked*, a lane packs whatever waits while its client is *busy*, if its relay allows that. A
client is busy once it has sent `BUSY_FROM` records, to any topics, without a pause. That is counted
and not timed, so a short burst is plain on every machine. So is a record that is alone.
*A request costs far more than a record*, so a lane that packs begins one only every `PACE_S`. It
does not wait with a lone record or a full pack, nor while a caller waits for it.
*A pack that is refused for its size* is cut again, since relays do not announce all their limits.
So is one of a format that the relay does not offer, or with more records than its rates allow.
"""

import math
from collections.abc import Callable, Iterator
from typing import Final

from luxrelay.bus.records.fields import old_cell
from luxrelay.bus.records.pack import NEWEST_FORMAT, PACK_BYTES_MAX, RECORDS_MAX, format_of
from luxrelay.bus.records.packer import Packer
from luxrelay.client.core.lanes.pending import PendingRecords
from luxrelay.client.core.ports import LaneStatus

BUSY_FROM: Final = 256
"""A sender is busy from this many records on, which is about 0.1 s of plain messages."""
PAUSE_S: Final = 10.0
"""A client whose queue has been empty for this long is not busy any more."""
PACE_S: Final = 0.025
_ASK_EVERY_S: Final = 10.0
"""A relay allows packs only once it has met its peers, and its operator may change the setting."""
_ASK_FIRST_S: Final = 1.0
"""The first pause after an obstacle, which mostly ends soon after a relay's start; the pause
doubles from there."""


class Packing:
    """Decides how the records of one lane are cut into messages.

    Args:
        is_busy: Returns whether the client is. Without it, every record is packed.
        hindered: Is given the relay's reason whenever records stay plain that would be packed.
    """

    def __init__(
        self,
        is_busy: Callable[[], bool] | None = None,
        hindered: Callable[[str], None] = lambda _: None,
    ) -> None:
        self._is_busy = is_busy
        self._hindered = hindered
        self._obstacle = ""
        self.is_unasked = is_busy is not None
        self.bytes_max = PACK_BYTES_MAX
        self.records_max = RECORDS_MAX
        self.is_allowed = False
        self.record_overhead = 0
        """The bytes that encryption will add to each record."""
        self._version = 1
        self._compress = False
        self._packer = Packer()
        self._ask_at = -math.inf
        self._pause_s = _ASK_FIRST_S

    def note_answer(self, now: float, status: LaneStatus) -> None:
        """Note what the relay in use says of the topic."""
        self.is_allowed = status.packs
        self._version = status.pack_format
        self._compress = status.compress
        self._obstacle = status.pack_obstacle
        self._ask_at = now + (self._pause_s if self._obstacle else _ASK_EVERY_S)
        self._pause_s = min(2 * self._pause_s, _ASK_EVERY_S) if self._obstacle else _ASK_FIRST_S

    def is_outdated(self, now: float) -> bool:
        """Return whether the relay has to be asked before its last answer is used again."""
        return now > self._ask_at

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

    def _holds(self, pending: PendingRecords) -> bool:
        """Return whether the offered format has room for what the first record has."""
        if self._version == NEWEST_FORMAT:
            return True
        return (
            not pending.delay_ms
            and old_cell(pending.cells[0] if pending.cells else b"") is not None
        )

    def blobs(
        self, pending: PendingRecords, overhead: int, *, packed: bool, keeps_last: bool = False
    ) -> Iterator[tuple[bytes, int]]:
        """Yield messages with their counts, lazily; a pack has room for ``overhead`` more bytes."""
        if (
            self._obstacle
            and len(pending) > 1
            and self.is_wanted
            and not (packed and self._holds(pending))
        ):
            self._hindered(self._obstacle)
        return self._packer.blobs(
            pending.payloads,
            pending.cells,
            version=self._version if packed else 0,
            bytes_max=self.bytes_max - overhead,
            records_max=self.records_max,
            compress=self._compress and not self.record_overhead,  # ciphertext does not shrink
            record_overhead=self.record_overhead,
            delay_ms=pending.delay_ms,
            lone_is_plain=self.is_unasked,
            sizes=pending.sizes,
            keeps_last=keeps_last,
        )
