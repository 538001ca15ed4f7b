"""`Account`: the CPU cost and the refunds of one inbound connection. Pure.

*Decides* how much of a connection's cost is charged to its payer. Its inputs are the CPU time spent
and the messages accepted.

*Rule*: each message of the connection that is accepted as new refunds `ACCEPTED_US`. Each frame
refunds `COPY_US`, for at most `FRAMES_PER_MESSAGE` frames per message that the node has accepted
from any peer, or published, since the connection began. That is because an honest peer sends a copy
of each message and one control frame about it. It also fetches each large payload once, so each
byte of our answers refunds `SERVED_BYTE_US`, for as many bytes as the node has stored since. A peer
that sends only useless data pays for all of it.

*Bounds*: refunds never exceed the charges; up to `EARNED_MAX_US` more is kept as credit.

Source: decisions P33, P34; LP-6420 §10; `luxrelay.base.limits.cost`.
"""

from dataclasses import dataclass
from typing import Final

from luxrelay.base.limits.cost import Payer, Price

ACCEPTED_US: Final = 1_000.0
"""The refund for a message that was accepted as new, in microseconds of CPU time."""
REFUSED_US: Final = 2.0 * Price.SIGNATURE
"""The cost of a message that was verified and not accepted, beyond its frame, in microseconds."""
STEP_FACTOR: Final = 2.5
"""The factor on a task's CPU time. The loop, the kernel and threads add half as much again, and
more when bytes arrive one at a time (measured)."""
STEP_US: Final = 500.0
"""The unsettled amount at which an account is settled, in microseconds."""
OPENED_US: Final = 500.0
"""The cost of a connection before its account is opened and after it is closed, in microseconds."""
COPY_US: Final = 250.0
"""The refund for a frame that an honest peer might have sent, in microseconds."""
FRAMES_PER_MESSAGE: Final = 2
"""Refundable frames for each message that the node has accepted: a copy and a control frame."""
FRAMES_MAX: Final = 4_096
"""The most refundable frames that are saved up."""
SERVED_BYTE_US: Final = 0.1
"""The refund for a byte of an answer, in microseconds; a blob of 100 KB is charged about 0.08."""
SERVED_BYTES_MAX: Final = 64 * 1024 * 1024
"""The most refundable bytes that are saved up."""
EARNED_MAX_US: Final = 250_000.0
"""The most credit that a connection keeps beyond its cost, in microseconds."""


@dataclass(slots=True, eq=False)
class Account:
    """The account of one inbound connection; see the module docstring."""

    payer: Payer
    """The payer that it is settled with."""
    peer: bytes = b""
    """The peer's id, once the handshake has proven it."""
    seen: int = 0
    """The node's count of accepted messages at the last `read`."""
    spent_us: float = OPENED_US
    """CPU time since it was settled last, microseconds."""
    earned_us: float = 0.0
    """Refunds that are not settled yet, in microseconds."""
    charged_us: float = 0.0
    """The net amount charged so far, in microseconds."""
    fresh: bool = True
    """Nothing was read from the connection yet."""
    held: bool = False
    """Reading is paused, because its payer is in debt."""
    seen_bytes: int = 0
    """The node's count of stored bytes at the last `stored`."""
    _frames_left: int = 0
    _bytes_left: int = 0

    @property
    def open_us(self) -> float:
        """The unsettled balance in microseconds; negative if the refunds exceed the cost."""
        return self.spent_us - self.earned_us

    @property
    def settled(self) -> bool:
        """Whether the unsettled amount is small, or is a refund with no charges left to refund."""
        return self.open_us < STEP_US and (self.open_us > -STEP_US or self.charged_us <= 0)

    def spend(self, seconds: float) -> None:
        """Add the CPU time of one of the connection's tasks."""
        self.spent_us += seconds * 1e6 * STEP_FACTOR

    def judged(self, accepted: int, others: int) -> None:
        """Count its messages that were accepted as new, and those verified and not accepted."""
        self.earned_us += accepted * ACCEPTED_US
        self.spent_us += others * REFUSED_US

    def read(self, frames: int, accepted: int) -> None:
        """Count received frames; ``accepted`` is the node's total of accepted messages."""
        fresh = FRAMES_PER_MESSAGE * (accepted - self.seen)
        self.seen = accepted
        self._frames_left = min(FRAMES_MAX, self._frames_left + fresh)
        paid = min(frames, self._frames_left)
        self._frames_left -= paid
        self.earned_us += paid * COPY_US

    def stored(self, total_bytes: int) -> None:
        """Take the node's total of stored bytes."""
        self._bytes_left = min(SERVED_BYTES_MAX, self._bytes_left + total_bytes - self.seen_bytes)
        self.seen_bytes = total_bytes

    def served(self, size: int) -> None:
        """Count bytes that were written at the peer's request."""
        paid = min(size, self._bytes_left)
        self._bytes_left -= paid
        self.earned_us += paid * SERVED_BYTE_US

    def due(self) -> float:
        """Settle; return the amount to charge in microseconds, negative for a refund."""
        net = self.open_us
        self.spent_us = 0.0
        back = min(-net, self.charged_us) if net < 0 else -net
        self.charged_us -= back
        self.earned_us = min(EARNED_MAX_US, max(0.0, -net - back))
        return -back
