"""`Wakeup`: when the application's threads wake a member's loop, which costs more than a job."""

import math
from collections.abc import Callable


class Wakeup:
    """Joins the wishes of many threads into one call of ``callback`` on the loop."""

    def __init__(self, callback: Callable[[], None]) -> None:
        self._callback = callback
        self.schedule: Callable[[], None] = lambda: None
        """Has the loop call `on_loop`; the member sets it when it opens."""
        self.is_scheduled = False
        self.linger_until = math.inf
        """When the acknowledgements are sent that have come by then."""
        self.acks_that_wake = 1
        """The first starts the wait for others, and a `batch` ends it."""
        self.chained_lease = 0
        """The size of the last lease, if most of its jobs wait behind others. Acknowledging a part
        would free only a few keys, which would then go on apart in small leases."""
        self.has_run_dry = False
        """An acknowledgement has left no job to begin, so it does not wait for others."""

    def from_thread(self) -> None:
        """Wake the loop soon."""
        if not self.is_scheduled:
            self.is_scheduled = True
            self.schedule()

    def on_loop(self) -> None:
        """Wake the member now; call it on the loop."""
        self.is_scheduled = False
        self._callback()

    def linger(self, until: float, window: int) -> None:
        """Let acknowledgements wait until a time; with infinity, the next one wakes the loop."""
        self.linger_until = until
        self.acks_that_wake = 1 if until == math.inf else self.batch(window)

    def batch(self, window: int) -> int:
        """Return how many acknowledgements are sent without waiting for more."""
        return max((window + 1) // 2, self.chained_lease)
