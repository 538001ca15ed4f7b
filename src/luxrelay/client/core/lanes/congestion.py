"""`Congestion`: how the lanes of one client slow down when the relays are overloaded.

Theory of operation
-------------------
Every relay of a cluster stores every message, so an overload is the cluster's, and work that is
sent to a second relay only adds to it. All lanes and relays of a client therefore share this state.
*A busy refusal* pauses all lanes for as long as the relay asks, and halves the *window*: the
messages that they may have under way together. Stored messages widen it again, and after
`_MEMORY_S` without a refusal it is gone.
*Signs of overload* are a busy refusal, a slow answer with replicas, and an answer that lacks some.
Without an earlier sign, a relay that lacks replicas is taken to be cut off from its peers.
*Does not know* relays or lanes; `Courier` decides when to leave a relay all the same.
`clients/js/src/congestion.ts` follows the same rules.

Source: docs/reference/failover.md.
"""

import math
from typing import Final

from luxrelay.client.core.activity import FairSemaphore, Signal
from luxrelay.client.core.ports import Runtime

WINDOW_MIN: Final = 16
"""Smaller batches would cost the relay more for their requests than for their messages."""
_MEMORY_S: Final = 30.0
_PAUSE_MIN_S: Final = 0.05
_PAUSE_MAX_S: Final = 10.0
"""The longest pause that a relay can ask for; it also holds up a move to another."""
_GROWTH: Final = 0.25
"""The share by which the window grows each time that a whole window has been stored."""


class Congestion:
    """Pauses a client's lanes and limits their messages in flight, once a relay is busy."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self.window = math.inf
        """While it is finite, a lane awaits `admit` before each batch."""
        self.busy_at = self._sign_at = self._resume_at = -math.inf
        self._under_way = self._last_under_way = 0
        self._turn, self._freed = FairSemaphore(runtime, 1), Signal(runtime)

    def has_signs(self) -> bool:
        """Return whether there has lately been a sign of overload."""
        return self._sign_at > -math.inf and self._runtime.now() - self._sign_at < _MEMORY_S

    def note_sign(self) -> None:
        """Note an answer that was slow, or lacked replicas."""
        self._sign_at = self._runtime.now()

    def note_busy(self, retry_after_s: float) -> float:
        """Note a busy refusal; return the seconds until the lanes go on."""
        self.busy_at = self._sign_at = now = self._runtime.now()
        if now >= self._resume_at:  # requests that were under way together count once
            self.window = max(WINDOW_MIN, min(self.window, self._last_under_way) / 2)
        asked_s = min(max(retry_after_s, _PAUSE_MIN_S), _PAUSE_MAX_S)
        # Never less than was asked, and spread, or all clients would return together.
        self._resume_at = max(self._resume_at, now + asked_s * (1 + self._runtime.rng.random() / 2))
        return self._resume_at - now

    async def admit(self, wanted: int) -> int:
        """Return how many messages a lane may send, in its turn; call `depart` before any wait."""
        runtime = self._runtime
        await self._turn.acquire()
        with self._turn.releasing():
            while (left_s := self.busy_at + _MEMORY_S - runtime.now()) > 0:
                if (pause_s := self._resume_at - runtime.now()) > 0:
                    await runtime.sleep(pause_s)
                elif self._under_way < self.window:
                    return int(min(wanted, self.window))
                else:
                    await self._freed.wait(left_s)
            self.window = math.inf
            return wanted

    def depart(self, count: int) -> None:
        """Count a batch until `arrive`."""
        self._under_way = self._last_under_way = self._under_way + count

    def arrive(self, count: int, *, stored: bool) -> None:
        """End a batch."""
        self._under_way -= count
        if self.window < math.inf:
            self.window += _GROWTH * count * stored
            self._freed.notify()
