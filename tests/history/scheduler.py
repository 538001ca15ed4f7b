"""The scheduler's lag: how long the processes of a run were ready, but had no core.

Linux counts that time in the second field of /proc/PID/schedstat. A process that sleeps, waits for
a peer or is stopped by a fault adds nothing to it, so a stall of the product is not taken for lag.
"""

import threading
import time
from collections import defaultdict
from contextlib import suppress
from pathlib import Path

import psutil

SAMPLE_S = 1


class SchedulerLag:
    """Samples the descendants of this process between `start` and `close`."""

    def __init__(self) -> None:
        self.samples: dict[int, list[tuple[float, float]]] = defaultdict(list)
        """For each process: the time, and its seconds of lag so far."""
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._sample, daemon=True)

    def start(self) -> None:
        self._thread.start()

    def close(self) -> None:
        self._closed.set()
        self._thread.join()

    def between(self, start: float, end: float) -> float:
        """Return the largest lag of one process; a sum would count the same second repeatedly."""
        within = ([lag for at, lag in each if start <= at <= end] for each in self.samples.values())
        return max((each[-1] - each[0] for each in within if each), default=0.0)

    def _sample(self) -> None:
        while not self._closed.wait(SAMPLE_S):
            for child in psutil.Process().children(recursive=True):
                with suppress(OSError):  # it has ended, or the kernel does not count
                    lag_ns = int(Path(f"/proc/{child.pid}/schedstat").read_text().split()[1])
                    self.samples[child.pid].append((time.monotonic(), lag_ns / 1e9))
