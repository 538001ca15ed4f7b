"""What the reader says: items for the application's queue, and requests to its driver."""

from collections.abc import Generator, Sequence
from typing import Any, NamedTuple

from luxrelay.bus import NamespaceId
from luxrelay.bus.model.events import Progress
from luxrelay.bus.model.topics import ReportedHead
from luxrelay.bus.seq_ranges import SeqRanges
from luxrelay.client.core.reader.saved import HandledLane
from luxrelay.client.values import Event, Message


class Passed(NamedTuple):
    """A message that moves the position, and that the application does not get."""

    message: Message


class Started(NamedTuple):
    """The lanes that a start has passed over; they are saved before anything is delivered."""

    lanes: Sequence[HandledLane]


Item = Event | Passed | HandledLane | Started | Progress


class FetchRanges(NamedTuple):
    """Read the next page of some ranges; the reply is a `RangeAnswer`, or None after a failure."""

    relay: int
    lane: NamespaceId
    ranges: SeqRanges
    limit: int = 0
    """The most messages that are wanted; 0 for a full page."""
    since_ms: int = 0
    stored_only: bool = False
    """The relay's archive is not asked."""
    is_urgent: bool = True
    """Messages wait for it, so a relay that has just timed out is not asked."""


class Prove(NamedTuple):
    """Get the message of a witness's head, or the last before it if that is deleted.

    The reply is as for `FetchRanges`.
    """

    relay: int
    end: ReportedHead


class FetchRival(NamedTuple):
    """Get a contested message, which a page of its lane leaves out if it is displaced.

    The reply is as for `FetchRanges`.
    """

    relay: int
    message: Message


class Lacks(NamedTuple):
    """Reply whether the stream's relay admits that it lacks a head; None after a failure."""

    end: ReportedHead


class Leave(NamedTuple):
    """Continue at a witness, or at the next relay; reply whether that was done."""

    witness: int | None
    reason: str
    withheld: NamespaceId | None = None
    """The topic that the relay is to be named for. The driver refuses if the witness is impaired,
    or if the reader's token does not allow that topic at the stream's relay."""


Request = FetchRanges | FetchRival | Prove | Lacks | Leave
type Steps[Result] = Generator[Request, Any, Result]
"""Yields requests and is sent their replies."""
