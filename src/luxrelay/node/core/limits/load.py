"""`PublishLoad`: whether a relay's own clients keep it busy."""

import math
import time
from collections.abc import Callable
from typing import Final

_MEMORY_S: Final = 30.0
"""Says how long a refusal counts, and the time constant of the time spent on commits."""
_BUSY_SHARE: Final = 0.4


class PublishLoad:
    """Written on the loop; any thread may read it. ``clock`` returns monotonic seconds."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self.clock = clock
        self.refused = 0
        """Publish requests that were refused as busy."""
        self._refused_at = self._counted_at = -math.inf
        self._busy_s = 0.0

    def note_refusal(self) -> None:
        """Count a refused request."""
        self.refused += 1
        self._refused_at = self.clock()

    def note_commit(self, began: float) -> None:
        """Count a commit that ends now."""
        now = self.clock()
        self._busy_s, self._counted_at = self._busy_at(now) + now - began, now

    def is_high(self) -> bool:
        """Return whether it has lately refused requests, or spent much of its time on them."""
        now = self.clock()
        return now - self._refused_at < _MEMORY_S or self._busy_at(now) > _BUSY_SHARE * _MEMORY_S

    def _busy_at(self, now: float) -> float:
        return self._busy_s * math.exp((self._counted_at - now) / _MEMORY_S)
