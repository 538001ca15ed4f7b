"""`TransferProgress`: when messages that are ahead of ours were last seen to arrive.

A message's *position* is the monotonic time at which we sent or delivered it. If another
participant has just got one at an earlier position than ours, ours may be queued behind it on a
slow link, and its timeout begins again. Later positions do not count, so a busy channel cannot
postpone a retransmission for ever.

*Bounds*: the records of the last ``keep_s`` seconds.
"""

import math
from bisect import bisect_left, bisect_right


class TransferProgress:
    """Records of positions and times; both rise, since any other record says nothing new."""

    def __init__(self, keep_s: float) -> None:
        self._keep_s = keep_s
        self._positions: list[float] = []
        self._times: list[float] = []

    def note(self, position: float, now: float) -> None:
        """Record that a message at this position has arrived somewhere."""
        begin = bisect_left(self._times, now - self._keep_s)
        end = bisect_left(self._positions, position)
        self._positions = [*self._positions[begin:end], position]
        self._times = [*self._times[begin:end], now]

    def last_up_to(self, position: float) -> float:
        """Return when a message up to this position last arrived; minus infinity for never."""
        index = bisect_right(self._positions, position)
        return self._times[index - 1] if index else -math.inf
