"""`Prefetch`: how many jobs to ask for, by the application's mean time for one.

Slow jobs are fetched one at a time, so that other members get the rest, and fast ones in batches.
"""

from typing import Final

from luxrelay.bus.model.groups import LEASE_WINDOW_MAX, WINDOW_MAX
from luxrelay.client.core.groups import state

AHEAD_S: Final = 0.05
"""The work that is fetched ahead, in seconds of the application's time."""
CHAIN_S: Final = 0.1
"""The work in one lease that may wait behind other jobs of its key."""
_SAMPLES_MAX: Final = LEASE_WINDOW_MAX
"""Jobs over which the time for one is averaged, so that one pause does not close the window."""
_DOUBT: Final = 8
"""By this factor the samples count less after jobs have waited for too long."""


class MeanTime:
    """A moving average of seconds; any thread may add to it."""

    __slots__ = ("mean_s", "samples")

    def __init__(self) -> None:
        self.mean_s = AHEAD_S
        self.samples = 0

    def add(self, seconds: float) -> None:
        """Add a sample."""
        if seconds > state.HOLD_S:  # noqa: PLR1730  `min` takes longer, and this runs for each job
            seconds = state.HOLD_S
        samples = self.samples
        if samples < _SAMPLES_MAX:
            samples = self.samples = samples + 1
        self.mean_s += (seconds - self.mean_s) / samples

    def count_in(self, seconds: float) -> int:
        """Return how many fit in a time; at most the samples, since one says little of the next."""
        return int(min(self.samples, seconds / (self.mean_s + 1e-9)))


class Prefetch:
    """Chooses a member's window; times are monotonic seconds.

    Args:
        in_flight_max: How many jobs the application may hold; 0 if asking settles the last one.
    """

    def __init__(self, in_flight_max: int) -> None:
        self._in_flight_max = in_flight_max
        self.slots = 0
        """The threads or tasks of a worker, each of which runs one job at a time."""
        self.records_per_job = 1
        """More than 1 while the relay delivers whole packs."""
        self.job_time = MeanTime()
        """The mean time from taking a job to settling it."""
        self._ask_time = MeanTime()
        """The mean time from taking a job to asking for the next, which is shorter if several are
        held."""
        self.taken_at: float | None = None
        """When the application was given its last job, until it has `asked`."""

    def asked(self, now: float) -> None:
        """Note that the application asks for a job; any thread may call it."""
        taken_at, self.taken_at = self.taken_at, None
        if taken_at is not None:
            self._ask_time.add(now - taken_at)

    def doubt(self) -> None:
        """Let the next jobs decide sooner, since more were fetched than began in time."""
        self.job_time.samples //= _DOUBT
        self._ask_time.samples //= _DOUBT

    @property
    def chained(self) -> int:
        """How many jobs of one lease may wait behind others."""
        return self.job_time.count_in(CHAIN_S)

    def window(self, held: int, waiting: int, window_max: int) -> int:
        """Return the window, given the jobs in hand and the waiting calls, up to a limit."""
        settled = self.job_time.count_in(AHEAD_S * (self.slots or self._in_flight_max or 1))
        if not self._in_flight_max:
            wanted = settled // self.records_per_job
        elif self.slots:
            wanted = self.slots + settled // self.records_per_job
        else:
            asked = self._ask_time.count_in(AHEAD_S) // self.records_per_job
            # Only an application that settles very fast gets more than it may hold.
            most = settled if min(asked, settled) > WINDOW_MAX else self._in_flight_max
            wanted = min(held + max(asked, waiting), most)
        return max(1, min(wanted, window_max))
