"""`MemberState`: whether a member wants messages, judged by the application's calls of ``take``.

=======  ======  ==========================================================================
state    window  meaning
=======  ======  ==========================================================================
PAUSED   0       The application is not asking; what arrives is released. The first state.
ACTIVE   open    It waits for a message, or has lately been given one.
POLLING  open    Its last call timed out. What arrives is kept longer, for its next call.
CLOSING  0       Nothing more is asked for, and calls that wait return. The last state.
=======  ======  ==========================================================================

=============  ===============  =======
event          from             to
=============  ===============  =======
`asked`        PAUSED           ACTIVE
`found_none`   ACTIVE           POLLING
`found`        POLLING          ACTIVE
`pause`        ACTIVE, POLLING  PAUSED
`close`        any              CLOSING
=============  ===============  =======

In any other state an event changes nothing. Only the loop calls them, so they need no lock; an
application thread takes messages itself only while the member is ACTIVE.
"""

from enum import Enum, auto
from typing import Final

HOLD_S: Final = 0.5
"""How long messages wait behind the one that the application has."""


class MemberPhase(Enum):
    """The states of a group's member; the module's docstring lists the transitions."""

    PAUSED = auto()
    ACTIVE = auto()
    POLLING = auto()
    CLOSING = auto()


class MemberState:
    """Tracks whether a group's member wants messages; times are monotonic seconds."""

    def __init__(self) -> None:
        self.phase = MemberPhase.PAUSED
        self.waiting = 0
        """Calls of ``take`` that have not returned."""
        self.returned_at = 0.0
        """When a call of the application last returned; any thread may set it."""

    @property
    def wants_messages(self) -> bool:
        """Whether the window is open."""
        return self.phase is MemberPhase.ACTIVE or self.phase is MemberPhase.POLLING

    def hold_s(self, ack_wait_s: float) -> float:
        """Return how long messages wait for a busy application; they must not time out here."""
        return min(HOLD_S, ack_wait_s / 2)

    def is_idle(self, now: float, ack_wait_s: float, *, has_jobs: bool) -> bool:
        """Return whether the application has not asked for so long that the member should pause."""
        polls = self.phase is MemberPhase.POLLING and not has_jobs
        hold_s = ack_wait_s / 2 if polls else self.hold_s(ack_wait_s)
        return not self.waiting and now - self.returned_at >= hold_s

    def asked(self) -> bool:
        """Note a call of ``take``; return whether that opens the window."""
        return self._move(MemberPhase.PAUSED, MemberPhase.ACTIVE)

    def found_none(self) -> None:
        """Note that it has timed out."""
        self._move(MemberPhase.ACTIVE, MemberPhase.POLLING)

    def found(self) -> None:
        """Note that it returns a message."""
        self._move(MemberPhase.POLLING, MemberPhase.ACTIVE)

    def pause(self) -> None:
        """Close the window until the application asks again."""
        if self.wants_messages:
            self.phase = MemberPhase.PAUSED

    def close(self) -> None:
        """Close the window for good."""
        self.phase = MemberPhase.CLOSING

    def _move(self, before: MemberPhase, after: MemberPhase) -> bool:
        if moves := self.phase is before:
            self.phase = after
        return moves
