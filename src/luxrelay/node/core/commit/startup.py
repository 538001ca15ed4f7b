"""`StartupBarrier`: publishing and heads for signing wait for a node's first catch-up.

Theory of operation
-------------------
*Why*: a relay that starts behind its peers reports an old head, so a sender would sign the
sequences after it a second time.
*Opens* for good after a catch-up in which a peer answered, or at its deadline, because a relay
whose peers are all away has to serve. ``node/lifecycle/first_catch_up.py`` decides.
*Callers are delayed*, so a client sees only a slow answer. Beyond the bounds, a caller is refused
with the time that may be left. So is every publish of the multiplexed socket, whose clients ask
again by themselves: while a request is held, they can neither withdraw it nor take another relay.
*Pages and lists of heads pass*, because peers catch up by them. So relays that start together do
not wait for each other.
*Bounds*: ``sync.start_held_max`` callers, each for ``sync.start_hold_ms``.
"""

import math
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Final

from luxrelay.bus import Code, NamespaceId, Verdict
from luxrelay.bus.verdict import ACCEPTED, ignore

HOLD_S: Final = 10.0
"""Longest time that a caller is held, seconds."""
HELD_MAX: Final = 16
"""Callers that are held at once; each has a thread."""
_AGAIN_MS: Final = 1_000
"""When a refused caller should ask again at the latest; the catch-up may end at any moment."""
POLICIES_UNKNOWN: Final = ignore(
    Code.CATCHING_UP,
    "the relay has a new data folder, and needs a peer to learn the topic's current policy",
    _AGAIN_MS,
)


class StartupBarrier:
    """Shut from now on; any thread may call it.

    Args:
        wait_s: Seconds after which it opens by itself; 0 for one that is open.
        clock: Monotonic seconds.
        hold_s: Longest time that a caller is held, seconds.
        held_max: Callers that are held at once.
        before_head: To be called before a sender is given the head of a lane; may wait for the
            disk.

    """

    def __init__(
        self,
        wait_s: float = 0.0,
        clock: Callable[[], float] = time.monotonic,
        *,
        hold_s: float = HOLD_S,
        held_max: int = HELD_MAX,
        before_head: Callable[[NamespaceId], None] = lambda _: None,
    ) -> None:
        self._hold_s = hold_s
        self._clock = clock
        self._until = clock() + wait_s
        self._released = threading.Event()
        self._unmet = {"catch-up"}
        self._places = threading.BoundedSemaphore(held_max)
        self.passed = not wait_s
        """Whether the first catch-up has ended, or none is waited for."""
        self.before_head = before_head

    def left_ms(self) -> int:
        """Return for how long it stays shut at most, milliseconds; 0 when it is open."""
        left_s = 0.0 if self.passed else self._until - self._clock()
        return math.ceil(1000 * left_s) if left_s > 0 else 0

    def open(self) -> None:
        """The node has caught up."""
        self._meet("catch-up")

    def require(self, condition: str) -> Callable[[], None]:
        """Stay shut also until the returned function is called; ask before anything runs."""
        self._unmet.add(condition)
        return partial(self._meet, condition)

    def _meet(self, condition: str) -> None:
        self._unmet.discard(condition)
        if not self._unmet:
            self.passed = True
            self._released.set()

    def release(self) -> None:
        """Refuse the callers that wait, because the node stops."""
        self._released.set()

    def hold(self, patience_s: float = math.inf) -> Verdict:
        """Return ACCEPTED once it is open, or after ``patience_s`` seconds why and when again."""
        if self.left_ms() and self._places.acquire(blocking=False):
            try:
                self._released.wait(min(self.left_ms() / 1000, patience_s, self._hold_s))
            finally:
                self._places.release()
        return self.verdict()

    def verdict(self) -> Verdict:
        """Return ACCEPTED if it is open, or else why not and when to ask again."""
        left_ms = self.left_ms()
        if not left_ms:
            return ACCEPTED
        again_ms = min(left_ms, _AGAIN_MS)
        reason = (
            f"the relay has just started and catches up with its peers, for {left_ms:,} ms more "
            f"at most (sync.start_wait_ms); ask again in {again_ms:,} ms"
        )
        return ignore(Code.CATCHING_UP, reason, again_ms)
