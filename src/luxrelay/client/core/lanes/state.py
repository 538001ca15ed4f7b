"""`CourierState`: what a sender knows of its lane, and so what has to precede its next batch.

A *review* asks a relay for its limits, time and policy, and for the lane's head. A batch leaves
only for the relay at which the state *holds*; at any other, the lane is reviewed first.

===========  ========  ===============================================================
state        holds at  meaning
===========  ========  ===============================================================
UNKNOWN      no relay  No relay has described the lane, or stored a message of it.
ASSUMED      one       It is taken to be empty and to have the default policy.
CONDITIONAL  one       Likewise, but the relay stores the next batch only if that is so.
UNCONFIRMED  no relay  The answer to such a batch was lost. The review decides by the
                       head whether the batch is sent as it is, or signed again.
KNOWN        one       That relay has described the lane, or stored a message of it.
STALE        no relay  It was known before all its messages were given up.
===========  ========  ===============================================================

=====================  ====================  ========================================
event                  from                  to
=====================  ====================  ========================================
`assume`               UNKNOWN               ASSUMED; CONDITIONAL unless the key is new
`condition_met`        CONDITIONAL           ASSUMED
`condition_unanswered` CONDITIONAL           UNCONFIRMED
`refuted`              ASSUMED, CONDITIONAL  UNKNOWN
`confirmed`            any                   KNOWN
`given_up`             KNOWN, STALE          STALE
`given_up`             any other             UNKNOWN
=====================  ====================  ========================================

`StartStep` counts what a lane does only once. It is apart, because reviews begin during the start.
"""

from enum import Enum, auto

from luxrelay.bus.answers import Head
from luxrelay.client.core.ports import LaneRelay


class StartStep(Enum):
    """The steps before a lane's first batch, in their order."""

    NEW = auto()
    JOINED = auto()
    """It signs for the client's network, and has read its state file."""
    DONE = auto()
    """It has found its last sequence."""


class CourierPhase(Enum):
    """What a sender knows of its lane; the module's docstring lists the transitions."""

    UNKNOWN = auto()
    ASSUMED = auto()
    CONDITIONAL = auto()
    UNCONFIRMED = auto()
    KNOWN = auto()
    STALE = auto()


class CourierState:
    """Tracks what a sender knows of its lane, and so what must precede the next batch.

    Only its events change ``phase``.
    """

    __slots__ = ("_relay", "_signed_ms", "phase")

    def __init__(self) -> None:
        self._enter(CourierPhase.UNKNOWN)

    def _enter(
        self, phase: CourierPhase, relay: LaneRelay | None = None, signed_ms: int = 0
    ) -> None:
        self.phase, self._relay, self._signed_ms = phase, relay, signed_ms

    def holds_at(self, relay: LaneRelay) -> bool:
        """Return whether a batch may leave for a relay without a review."""
        return relay is self._relay

    @property
    def was_known(self) -> bool:
        """Whether a relay has ever described the lane, or stored a message of it."""
        return self.phase is CourierPhase.KNOWN or self.phase is CourierPhase.STALE

    def first_batch_is_void(self, head: Head) -> bool:
        """Return whether a head shows that the lane was in use before an unconfirmed batch.

        Otherwise the batch is sent again, and the relay finds its slots taken or free. It cannot
        tell once the lane's beginning is gone, and would store it behind every reader's position.
        """
        if self.phase is not CourierPhase.UNCONFIRMED:
            return False
        signed_ms = self._signed_ms
        if 0 < head.latest_timestamp < signed_ms:
            return True
        may_be_ours = head.latest_timestamp == signed_ms or signed_ms < head.window_start_ms
        return head.floor_seq > 0 and not may_be_ours

    def assume(self, relay: LaneRelay, *, conditional: bool) -> None:
        """Skip the first review."""
        assert self.phase is CourierPhase.UNKNOWN
        self._enter(CourierPhase.CONDITIONAL if conditional else CourierPhase.ASSUMED, relay)

    def condition_met(self) -> None:
        """Note that the conditional batch has receipts, which are yet to be judged."""
        assert self.phase is CourierPhase.CONDITIONAL
        self._enter(CourierPhase.ASSUMED, self._relay)

    def condition_unanswered(self, signed_ms: int) -> None:
        """Note that the relay may have stored the conditional batch, which has this timestamp."""
        assert self.phase is CourierPhase.CONDITIONAL
        self._enter(CourierPhase.UNCONFIRMED, signed_ms=signed_ms)

    def refuted(self) -> None:
        """Note that the relay has stored nothing of a batch that rested on the assumption."""
        assert self.phase in {CourierPhase.ASSUMED, CourierPhase.CONDITIONAL}
        self._enter(CourierPhase.UNKNOWN)

    def confirmed(self, relay: LaneRelay) -> None:
        """Note that a relay has answered a review, or stored a message."""
        self._enter(CourierPhase.KNOWN, relay)

    def given_up(self) -> None:
        """Note that all messages were given up, so that the next one begins with a review."""
        self._enter(CourierPhase.STALE if self.was_known else CourierPhase.UNKNOWN)
