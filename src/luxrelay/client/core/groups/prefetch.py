"""`Prefetch`: how many messages to ask for ahead, by the application's mean time for one.

Slow jobs are fetched one at a time, so that other members get the rest, and fast ones in batches.
"""

from collections.abc import Callable
from typing import Final

from luxrelay.bus.model.groups import WINDOW_MAX
from luxrelay.client.core.groups import state

AHEAD_S: Final = 0.05
"""The work that is fetched ahead, in seconds of the application's time."""
_SAMPLES_MAX: Final = 256
"""Messages over which the time for one is averaged, so that one pause does not close the window."""


class Prefetch:
    """Estimates the time of a job; ``monotonic`` returns seconds, in any thread."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._mean_s, self._samples = AHEAD_S, 0
        self._started_at: float | None = None

    def start(self) -> None:
        """Note that the application is given a message."""
        self._started_at = self._monotonic()

    def stop(self) -> None:
        """Note that it has done with that, or at least asks for more."""
        started_at, self._started_at = self._started_at, None
        if started_at is not None:
            self._samples = min(self._samples + 1, _SAMPLES_MAX)
            took_s = min(self._monotonic() - started_at, state.HOLD_S)
            self._mean_s += (took_s - self._mean_s) / self._samples

    @property
    def ahead(self) -> int:
        """How many messages the application will ask for within `AHEAD_S`."""
        # It grows with the number of samples: one fast job says little about the next.
        return int(min(WINDOW_MAX, self._samples, self._messages_in(AHEAD_S)))

    def is_too_many(self, queued: int, window: int) -> bool:
        """Return whether too many jobs are queued, because they have become much slower."""
        return queued > 2 * window + self._messages_in(state.HOLD_S)

    def _messages_in(self, seconds: float) -> float:
        return seconds / (self._mean_s + 1e-9)
