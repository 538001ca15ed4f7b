"""`Timestamps`: the time with which a lane signs.

It follows the relays' time where that differs from the machine's (`clock.py`). A message that takes
long to upload is dated ahead, since relays judge its age when it has arrived. Timestamps never
decrease within a lane, so both corrections have to be taken back when they no longer apply.

Two processes with one key that sign one payload for one sequence in one millisecond make the same
message. One relay tells the second of them, but two relays would each acknowledge it as new. So the
relays of a cluster take turns with the milliseconds, and a lane signs with those of its relay.
"""

import math
from collections.abc import Callable
from typing import Any, Final

from luxrelay.client.core.client import ClientCore
from luxrelay.client.core.clock import CLOCK_ERROR_MAX_MS, LARGE_OFFSET_MS, STEP_MS
from luxrelay.client.core.lanes.backlog import PublishBacklog
from luxrelay.client.core.ports import Limits

_ADOPTED_TIME_S: Final = 30.0
"""Seconds after which a large correction is checked again."""
_CHECKED_S: Final = 1.0
"""Seconds for which a busy lane only watches for a step of its clock, which is cheaper."""
_RELAYS_MAX: Final = 16
"""Further relays share their milliseconds, so that no message is dated far ahead."""


class Timestamps:
    """The clock of one backlog, with a relay's offset; ``clock_ms`` is the sender's own."""

    def __init__(
        self, core: ClientCore[Any], clock_ms: Callable[[], int], backlog: PublishBacklog
    ) -> None:
        self._core, self._clock_ms, self._backlog = core, clock_ms, backlog
        self.offset_ms = 0
        """The relays' time minus the sender's; 0 while they agree."""
        self._adopted_at = 0.0
        self._checked = -math.inf, 0.0
        """When the offset was last found right, and the lead of the sender's clock then."""
        self._dated_ahead = False
        """The signer's last timestamp may be one that was dated ahead."""

    def now_ms(self) -> int:
        """Return the corrected time."""
        return self._clock_ms() + self.offset_ms

    def is_check_due(self, relay_index: int) -> bool:
        """Return whether the offset may be wrong; relays accept 30 s, so no refusal would tell."""
        now = self._core.runtime.monotonic()
        lead_ms = self._clock_ms() - 1000 * now
        checked_at, checked_lead_ms = self._checked
        if now - checked_at < _CHECKED_S and abs(lead_ms - checked_lead_ms) <= STEP_MS:
            return False
        is_due = self._is_doubtful(relay_index)
        self._checked = -math.inf if is_due else now, lead_ms
        return is_due

    def _is_doubtful(self, relay_index: int) -> bool:
        clocks = self._core.clocks
        if clocks.is_outdated(relay_index):
            return True
        if abs(clocks.offset_ms(relay_index, self._clock_ms) - self.offset_ms) > STEP_MS:
            return True
        # A large offset may be that of one relay, taken while the others could not be reached.
        if abs(self.offset_ms) <= LARGE_OFFSET_MS or not self._core.relays.several:
            return False
        return self._core.runtime.now() - self._adopted_at > _ADOPTED_TIME_S

    def adopt(self, relay_index: int, *, moved: bool) -> None:
        """Take the time that holds at a relay; ``moved`` unless the lane was reviewed there."""
        clocks = self._core.clocks
        clocks.report(relay_index, self._clock_ms)
        offset_ms = clocks.offset_ms(relay_index, self._clock_ms)
        if moved and self.offset_ms and self.offset_ms - offset_ms > CLOCK_ERROR_MAX_MS:
            # One relay's wrong time must not become the floor of the timestamps at another. After
            # a smaller correction the floor stays, so that a later write of a key still wins.
            self._backlog.signer._restart_clock()  # noqa: SLF001
        self.offset_ms, self._adopted_at = offset_ms, self._core.runtime.now()

    def sign_for(self, relay: Limits) -> None:
        """Use only the milliseconds of a relay."""
        cluster = relay.cluster or [relay.peer_id]
        rank = sum(each < relay.peer_id for each in cluster)
        self._backlog.signer._use_only(rank, min(len(cluster), _RELAYS_MAX))  # noqa: SLF001

    def for_batch(self, lead_ms: int) -> int:
        """Return the timestamp of the next batch, dated ``lead_ms`` ahead."""
        if self._dated_ahead and not self._backlog.signed:
            self._backlog.forget_timestamps()  # that upload may have failed, or been quicker
            self._dated_ahead = False
        self._dated_ahead |= bool(lead_ms)
        return self.now_ms() + lead_ms
