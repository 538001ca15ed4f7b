"""A relay's wall clock, corrected by its peers' while it is wrong."""

import time
from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from luxrelay.node.net.peer_clocks import ClockOffset, PeerClocks


def wall_ms() -> int:
    """Return the machine's wall clock, Unix milliseconds."""
    return time.time_ns() // 1_000_000


class RelayClock:
    """The machine's clock as the configured peers judge it; any thread may call it.

    Args:
        peers: Their clocks.
        machine_ms: The wall clock, Unix milliseconds.
        steady_ms: The monotonic clock by which ``peers`` is fed.

    """

    def __init__(
        self, peers: PeerClocks, machine_ms: Callable[[], int], steady_ms: Callable[[], int]
    ) -> None:
        self._peers, self._steady_ms = peers, steady_ms
        self.machine_ms = machine_ms
        """The uncorrected time, for peers: `now_ms` would echo their own time back to them."""

    def now_ms(self) -> int:
        """Return the time for messages, tokens and readers: the peers' while ours is wrong."""
        if self._peers.is_alone:
            return self.machine_ms()
        return self._peers.time_ms(self.machine_ms(), self._steady_ms())

    def view(self) -> ClockOffset:
        """Return what the peers' clocks say of the machine's."""
        return self._peers.view(self.machine_ms(), self._steady_ms())
