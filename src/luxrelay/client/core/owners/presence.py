"""`RelayPresence`: whether a relay answers for policies, shared by all topics of a client.

A stream waits for its topics' policies one after another. So what one topic has learnt of a silent
relay must count for the others, or each would pay the same timeout. There is no I/O here.
"""

import math
from dataclasses import dataclass
from typing import Final

_LATE_SHARE: Final = 0.1
"""The share of a period for which rounds wait for a relay that is late."""


@dataclass(slots=True)
class RelayPresence:
    """Tracks whether one relay answers requests for policies; times are monotonic seconds."""

    is_late: bool = False
    """It has missed a round, and has not answered within a period since."""
    absent_since: float = math.inf
    """When it failed a round, if it has not answered for any topic since."""
    _waited_until: float = -math.inf

    def deadline(self, began: float, period_s: float, *, is_current: bool) -> float:
        """Return until when a round waits for it; while it is late, rounds share their waits."""
        if not self.is_late:
            return began + period_s
        if began >= self._waited_until + period_s:
            # The relay in use has accepted the messages, so it is the first to have their version.
            self._waited_until = began + period_s * (1 if is_current else _LATE_SHARE)
        return self._waited_until
