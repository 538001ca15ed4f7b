"""`Deadline`: how long a command polls for something that another process does."""

import time
from collections.abc import Callable


class Deadline:
    """Ends ``seconds`` from now.

    Args:
        seconds: How long to go on.
        clock: Monotonic seconds.
        sleep: Waits for so many seconds.

    """

    def __init__(
        self,
        seconds: float,
        *,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        self._clock = clock
        self._sleep = sleep
        self._end = clock() + seconds

    def pause(self, seconds: float) -> bool:
        """Wait before the next attempt, but not past the end; return False if that has passed."""
        left = self._end - self._clock()
        if left > 0:
            self._sleep(min(seconds, left))
        return left > 0
