"""Decides which periodic job of a standing ingest is due. Pure.

Does no I/O.
"""

from collections.abc import Mapping


class Timers[JobT]:
    """An interval counts from the end of a job, so a slow job always leaves time for batches.

    Args:
        intervals: Seconds for each job; a job with 0 never runs.
        now: Monotonic seconds.

    """

    def __init__(self, intervals: Mapping[JobT, float], now: float) -> None:
        self._intervals = dict(intervals)
        self._next = {job: now + seconds for job, seconds in intervals.items() if seconds}

    def due(self, now: float) -> JobT | None:
        """Return the job that has been due longest, if any."""
        job = min(self._next, key=self._next.__getitem__, default=None)
        return job if job is not None and self._next[job] <= now else None

    def done(self, job: JobT, now: float) -> None:
        """Note that a job has ended, well or not."""
        self._next[job] = now + self._intervals[job]
