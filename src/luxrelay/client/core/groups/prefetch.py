"""`Prefetch`: how many messages to ask for ahead, by the application's mean time for one.

Slow jobs are fetched one at a time, so that other members get the rest, and fast ones in batches.
"""

from typing import Final

from luxrelay.bus.model.groups import WIDE_WINDOW_MAX
from luxrelay.client.core.groups import state

AHEAD_S: Final = 0.05
"""The work that is fetched ahead, in seconds of the application's time."""
_SAMPLES_MAX: Final = WIDE_WINDOW_MAX
"""Messages over which the time for one is averaged, so that one pause does not close the window."""


class Prefetch:
    """Estimates the time of a job; times are monotonic seconds, and any thread may call it."""

    def __init__(self) -> None:
        self._mean_s, self._samples = AHEAD_S, 0
        self.started_at: float | None = None
        """When the application was given its last message, until `stop`."""

    def stop(self, now: float) -> None:
        """Note that it has done with that, or at least asks for more."""
        started_at, self.started_at = self.started_at, None
        if started_at is not None:
            if self._samples < _SAMPLES_MAX:
                self._samples += 1
            self._mean_s += (min(now - started_at, state.HOLD_S) - self._mean_s) / self._samples

    @property
    def ahead(self) -> int:
        """How many messages the application will ask for within `AHEAD_S`."""
        # It grows with the number of samples: one fast job says little about the next.
        return int(min(WIDE_WINDOW_MAX, self._samples, self._messages_in(AHEAD_S)))

    def is_too_many(self, queued: int, window: int) -> bool:
        """Return whether too many jobs are queued, because they have become much slower."""
        return queued > 2 * window + self._messages_in(state.HOLD_S)

    def _messages_in(self, seconds: float) -> float:
        return seconds / (self._mean_s + 1e-9)
