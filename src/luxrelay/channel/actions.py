"""Actions of scalable data sync for its driver.

Source: SDS; decisions C2, C6.
"""

from dataclasses import dataclass
from enum import Enum

from luxrelay.channel.wire import HistoryEntry


class Purpose(Enum):
    """Why a message is sent."""

    FIRST = 0
    """A content message for the first time."""
    AGAIN = 1
    """A retransmission of an unacknowledged content message."""
    SYNC = 2
    """Our causal history, filter and repair requests."""
    EPHEMERAL = 3
    """A message that is not stored."""
    ANSWER = 4
    """The answer to a repair request."""
    REMINDER = 5
    """A sync message that names our unacknowledged messages; then call `Sds.reminded`."""


class Acceptance(Enum):
    """What the layer above has done with the content of a message."""

    KEPT = 0
    """The message may be acknowledged."""
    UNCONFIRMED = 1
    """It must not be acknowledged, and no other message waits for it."""


@dataclass(frozen=True, slots=True)
class Postponed:
    """The layer above cannot take a message yet."""

    needs: tuple[HistoryEntry, ...] = ()
    """Delivered messages that it has to be offered again first; if none, see `Sds.offer_again`."""


@dataclass(slots=True)
class Broadcast:
    """Send bytes; for `FIRST` and `AGAIN` then call `Sds.dispatched`."""

    message_id: str
    """The message's id."""
    data: bytes
    """Its bytes."""
    purpose: Purpose
    """Why it is sent."""
    attempt: int = 0
    """0 for the first transmission, then the number of the retransmission."""
    acknowledges: int = 0
    """Counts the messages of others that a sync message is the first to acknowledge."""


@dataclass(slots=True)
class DeliverMessage:
    """Pass content to the layer above; all its dependencies were delivered or are lost."""

    message_id: str
    """The message's id."""
    sender_id: str
    """Its sender."""
    content: bytes
    """The segment; for an ephemeral message, the whole payload."""
    ephemeral: bool = False
    """Whether it was an ephemeral message."""


@dataclass(slots=True)
class Acknowledged:
    """Another participant has delivered a message of ours."""

    message_id: str
    """The message's id."""


@dataclass(slots=True)
class Exhausted:
    """One of our messages is still unacknowledged after all retransmissions."""

    message_id: str
    """The message's id."""
    error: str
    """The probable cause, as text for users."""


@dataclass(slots=True)
class Clash:
    """Another instance runs with our sender id."""

    message_id: str
    """The message that proves it."""
    sender_id: str
    """The id."""


@dataclass(slots=True)
class Lost:
    """A message that others depend on did not come in time; they are delivered without it."""

    message_id: str
    """The message's id."""
    sender_id: str
    """Its sender; empty if unknown."""


@dataclass(slots=True)
class Fetch:
    """Get a message from a store and feed it to `Sds.receive`; call `Sds.fetched` in any case."""

    entry: HistoryEntry
    """The message's entry, which has a retrieval hint."""


Action = Broadcast | DeliverMessage | Acknowledged | Exhausted | Clash | Lost | Fetch
