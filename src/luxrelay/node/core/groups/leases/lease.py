"""A lease is one member's right to run a job, and to be the only one that runs the job's key.

It ends when the member settles the job, when the job times out, or when the member has had no
connection for `lease_s`. Nothing that happens to the group ends it.
"""

import math
from collections.abc import Iterable
from typing import Final

from luxrelay.bus.model.groups import LEASE_S

REQUEST_SHARE: Final = 0.25
"""A request waits for an absent member for this part of the time to its deadline, because another
member must still be able to answer it."""
REQUEST_S_MIN: Final = 0.5
"""A member needs this long to reconnect after a proxy's reload."""


def lease_s(ack_wait_ms: int, deadlines: Iterable[float], now: float) -> float:
    """Return how long jobs wait for a member without a connection; requests have ``deadlines``."""
    left_s = min(deadlines, default=math.inf) - now
    return min(LEASE_S, ack_wait_ms / 1000, max(REQUEST_SHARE * left_s, REQUEST_S_MIN))
