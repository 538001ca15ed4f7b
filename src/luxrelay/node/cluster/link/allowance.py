"""`LiveAllowance`: keeps new messages from crowding out a peer's refill; no I/O.

A peer that refills under a flood has more to store than it can. While it is offered what it has
missed, new messages get half as many bytes as that takes, and a small rate on top. So a calm
cluster notices nothing. What exceeds the allowance waits in the backlog, and a publisher that
needs this peer's receipt is slowed down.
"""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from luxrelay.base.token_bucket import TokenBucket
from luxrelay.node.cluster.link.wire import BATCH_BYTES

LOOK_S: Final = 0.05
"""How often a sender that has used up the allowance asks again."""
BURST_BYTES: Final = 2 * BATCH_BYTES
_LEAST_BYTES_PER_S: Final = 16 * 1024
"""At a higher rate, new messages would take all that a slow machine can store."""
_DEBT_BYTES_MAX: Final = BATCH_BYTES
"""However large a commit is, the next one waits for twice this of missed messages at most."""
_PER_MISSED_BYTE: Final = 0.5


class LiveAllowance:
    """Counts the bytes of new messages that one peer may be sent; it is for the loop."""

    def __init__(self) -> None:
        self.is_refilled = False
        """Whether the peer has been offered all that was stored. Later comparisons find new
        traffic, which needs no precedence."""
        self._is_limited = False
        self._bucket = TokenBucket.full(_LEAST_BYTES_PER_S, BURST_BYTES)

    @contextmanager
    def offering_missed(self) -> Iterator[None]:
        """Limit new messages within the block, unless the refill has ended."""
        self._is_limited = not self.is_refilled
        try:
            yield
        finally:
            self._is_limited = False

    def room_bytes(self, now: float) -> float:
        """Return how much may be sent now; the last frame may exceed that."""
        return self._bucket.refill(now) if self._is_limited else math.inf

    def sent_missed(self, size_bytes: int) -> None:
        """Count a frame of messages that the peer has missed."""
        self._bucket.add(_PER_MISSED_BYTE * size_bytes)

    def sent_new(self, size_bytes: int, now: float) -> None:
        """Count a frame of new messages."""
        if self._is_limited:
            self._bucket.take(min(size_bytes, self._bucket.refill(now) + _DEBT_BYTES_MAX), now)
