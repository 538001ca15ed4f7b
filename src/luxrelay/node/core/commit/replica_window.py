"""`ReplicaWindow`: keeps a relay from committing faster than its peers confirm. Pure.

Peers confirm in the order of the commits, so the age of the oldest unconfirmed request is the delay
of their queue. While that is too long, further requests for replicas wait here, where a refusal is
cheap. Once committed, they would time out and be sent again, and nobody would get a receipt.

A request may also wait for a relay that is dead, or that does not carry its topic. That is no sign
of load, so it stops counting when a later one is confirmed; and a later one is always tried.

A commit costs each relay as much as a dozen small messages. So requests that arrive while the peers
work on one commit wait for its receipts, and then share the next. A lone request never waits.
"""

from collections import OrderedDict
from collections.abc import Hashable
from typing import Final

DELAY_S: Final = 0.25
"""What is committed in this time takes a loaded cluster a few times as long to replicate, and
clients wait two seconds."""
LEAST_BYTES: Final = 128 * 1024
"""This much may be unconfirmed for any time, so distant peers delay no light load."""
PROBE_S: Final = 1.0
"""The longest time for which nothing is committed."""
LINGER_S: Final = 0.02
"""The longest wait for the receipts of the last commit; all that distant peers add to a request."""


class ReplicaWindow:
    """The committed requests that wait for replicas; ``now`` is in monotonic seconds."""

    def __init__(self) -> None:
        self._unconfirmed: OrderedDict[Hashable, tuple[float, int]] = OrderedDict()
        self._bytes = 0
        self._added_at = 0.0

    def add(self, request: Hashable, size_bytes: int, now: float) -> None:
        """Count a request until `remove`."""
        self._unconfirmed[request] = now, size_bytes
        self._bytes += size_bytes
        self._added_at = now

    def remove(self, request: Hashable, *, confirmed: bool) -> None:
        """End a request, which has its replicas or has given up."""
        while request in self._unconfirmed:
            ended = next(iter(self._unconfirmed)) if confirmed else request
            self._bytes -= self._unconfirmed.pop(ended)[1]

    def linger_s(self, now: float) -> float:
        """Return how much longer requests for replicas may wait for others to share a commit."""
        return max(0.0, self._added_at + LINGER_S - now) if self._unconfirmed else 0.0

    def is_open(self, now: float) -> bool:
        """Return whether further requests for replicas may be committed."""
        if self._bytes < LEAST_BYTES or now - self._added_at >= PROBE_S:
            return True
        return now - next(iter(self._unconfirmed.values()))[0] < DELAY_S
