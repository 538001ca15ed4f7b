"""`IdlePace`: how long a stream without new rows pauses before it asks its relays again. Pure.

Spark without a trigger interval asks for the next batch 10 ms after each answer. The pause comes
before the question, because `processAllAvailable()` takes "nothing new" to be true of all that was
stored before its call.
"""

from typing import Final

INTERVAL_MAX_S: Final = 0.5
"""An idle stream asks this often."""
_QUIET_SHARE: Final = 4
"""Until then the interval is this fraction of the quiet time, so that a short lull costs little."""


class IdlePace:
    """Lengthens the pause between an idle stream's polls; ``now`` is in monotonic seconds."""

    def __init__(self) -> None:
        self._quiet_since: float | None = None
        self._due = float("-inf")

    def pause_s(self, now: float) -> float:
        """Return how long to wait before the next planning."""
        return min(max(0.0, self._due - now), INTERVAL_MAX_S)

    def planned(self, now: float, *, has_rows: bool) -> None:
        """Note the end of a planning."""
        if has_rows or self._quiet_since is None:
            self._quiet_since = None if has_rows else now
            self._due = float("-inf")
        else:
            self._due = now + min((now - self._quiet_since) / _QUIET_SHARE, INTERVAL_MAX_S)
