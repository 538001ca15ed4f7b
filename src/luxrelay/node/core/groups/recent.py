"""`RecentStatuses`: the statuses of groups for callers that may ask at any rate."""

import math
import threading
import time
from collections.abc import Callable, Sequence
from typing import Final

from luxrelay.node.core.groups.values import GroupStatus

REUSE_FACTOR: Final = 9
"""A result is reused for this many times as long as it took: a tenth of one thread at most."""


class RecentStatuses:
    """Counting the lag reads the head of every lane, and a scrape or a dashboard needs no token.

    Args:
        read: `Groups.statuses`.
        clock: Monotonic seconds.

    """

    def __init__(
        self, read: Callable[[], Sequence[GroupStatus]], clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._read, self._clock = read, clock
        self._reading = threading.Lock()
        self._statuses: Sequence[GroupStatus] = ()
        self._valid_until = -math.inf

    def __call__(self) -> Sequence[GroupStatus]:
        """Return the groups' statuses; it blocks, and any thread may call it."""
        with self._reading:
            if (began := self._clock()) >= self._valid_until:
                self._statuses = self._read()
                ended = self._clock()
                self._valid_until = ended + REUSE_FACTOR * (ended - began)
            return self._statuses
