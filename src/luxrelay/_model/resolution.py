"""A relay's answer to the question whether a period is complete.

All times are the signed timestamps of messages, in Unix milliseconds. A period includes its start
and excludes its end.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal, get_args

PeriodState = Literal["complete", "lost", "open", "unknown"]
PERIOD_STATES: Final[tuple[PeriodState, ...]] = get_args(PeriodState)


@dataclass(frozen=True, slots=True)
class Holder:
    """A relay or a member from which messages of the period may still arrive."""

    source: str
    """The peer id of a relay of the cluster, or the name of another member."""
    resolved_ms: int
    """Its messages that are dated before this time have arrived."""


@dataclass(frozen=True, slots=True)
class PossibleLoss:
    """A period in which messages of one source may never have reached the relay."""

    source: str
    """The peer id of a relay of the cluster, or the name of another member."""
    topic: str
    """A name or a pattern; ``**`` if it may be any topic."""
    since_ms: int
    until_ms: int
    reason: str
    """``deleted``, ``refused``, ``payload``, ``reset``, ``removed`` or ``silent``."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Resolution:
    """What a relay knows of a period. It is that relay's word, and is not signed."""

    state: PeriodState
    """``complete``; ``lost`` if it is closed with `losses`; ``open``; or ``unknown``."""
    resolved_ms: int | None = None
    """Every message dated before this time has been stored, or lies in a possible loss. None if the
    relay can state no time."""
    holders: tuple[Holder, ...] = ()
    """The sources that have not reached the end of the period, the furthest behind first."""
    losses: tuple[PossibleLoss, ...] = ()
    """Those that overlap the period."""
    expired: bool = False
    """Whether part of the period has since expired, or was evicted, at this relay."""
    known_since_ms: int = 0
    """A period that begins before this time is ``unknown``."""
    reason: str = ""
    """Why the state is ``unknown``."""

    @property
    def complete(self) -> bool:
        """Whether every message of the period has reached the relay."""
        return self.state == "complete"
