"""`OwnLink`: detects that our own link is too slow for gossip, without I/O.

*Decides* when a node leaves the meshes and fetches messages by catch-up instead. Five peers that
each send us every message notice only one by one that our link cannot keep up, and by then its
queue is full, mostly of duplicates. We notice at once, because the acknowledgements of whatever we
send wait in that queue too.

*Inputs*: the queueing delay, and the bytes moved as gossip and in all. `look` is called once a
heartbeat; there are no other timers.

*Normal to pulling*: the median queueing delay exceeds `pull_after_s`, and at least half of the
recent traffic is gossip. Blobs and pages that fill the link have their own windows.

*Pulling to normal*: for `pull_hold_s`, the delay was at most half of that, or catch-up was
complete. If the link is full again within a minute, the next period lasts twice as long, up to a
factor of `HOLDS_MAX`. If the delay stayed high although catch-up was complete, other traffic fills
the link, so the node does not pull again until the queue has drained once.

Source: LP-6420 §4.1; decision G41.
"""

from math import inf
from typing import Final

from luxrelay.node.net.config import NetConfig

AGAIN_S: Final = 60.0
"""A link that is full again within this many seconds had not recovered."""
HOLDS_MAX: Final = 16
"""The largest factor on `pull_hold_s`, after repeated premature returns to gossip."""


class OwnLink:
    """The state of one node's own link; see the module docstring."""

    def __init__(self, config: NetConfig) -> None:
        self._config = config
        self.pulls = False
        """Whether messages are fetched by catching up."""
        self.waits_s = 0.0
        """The queueing delay at the last `look`, in seconds."""
        self._holds = 1
        self._recovered_since: float | None = None
        self._least_s = inf
        self._pulling_failed = False
        self._left_at = -inf
        self._seen = (0, 0)
        self._lately = (0.0, 0.0)

    def look(self, waits_s: float, moved: tuple[int, int], *, level: bool, now: float) -> bool:
        """Return whether messages are to be fetched by catching up from now on.

        Args:
            waits_s: By how many seconds the median connection's round trip exceeds its shortest.
            moved: Bytes sent and received since the start, as gossip and in all.
            level: Whether catch-up is complete.
            now: Monotonic seconds.

        """
        self.waits_s = waits_s
        gossip, everything = self._note(moved)
        after_s = self._config.pull_after_s
        self._least_s = min(self._least_s, waits_s)
        self._pulling_failed = self._pulling_failed and 2 * waits_s > after_s
        if self.pulls:
            self._check_recovery(well=level or 2 * waits_s <= after_s, now=now)
        elif waits_s > after_s and not self._pulling_failed and gossip and 2 * gossip >= everything:
            again = now - self._left_at < AGAIN_S
            self._holds = min(2 * self._holds, HOLDS_MAX) if again else 1
            self.pulls, self._recovered_since = True, None
        return self.pulls

    def _note(self, moved: tuple[int, int]) -> tuple[float, float]:
        """Return the moving averages of gossip and total traffic; the last interval weighs half."""
        for_each = zip(self._lately, moved, self._seen, strict=True)
        gossip, everything = ((before + now - seen) / 2 for before, now, seen in for_each)
        self._lately, self._seen = (gossip, everything), moved
        return self._lately

    def _check_recovery(self, *, well: bool, now: float) -> None:
        if not well:
            self._recovered_since = None
            return
        if self._recovered_since is None:
            self._recovered_since, self._least_s = now, self.waits_s
        if now - self._recovered_since >= self._holds * self._config.pull_hold_s:
            self.pulls, self._left_at = False, now
            self._pulling_failed = self._least_s > self._config.pull_after_s
