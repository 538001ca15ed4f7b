"""What a feed gives to its subscription."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Protocol

from luxrelay._model.events import Progress
from luxrelay.bus import NamespaceId
from luxrelay.bus.answers import Gap
from luxrelay.client._core.senders import KnownSenders
from luxrelay.client._core.subscriptions.position import SubscriberPosition
from luxrelay.client._wire.events import Began
from luxrelay.client.values import Event, Message


@dataclass(frozen=True, slots=True)
class Reached:
    """The events before it are all that some topics had up to a notice."""

    progress: Progress
    topics: Sequence[NamespaceId]


@dataclass(frozen=True, slots=True)
class Passed:
    """A gap or a message that moves the position, and that the application does not see.

    The gap precedes the first run, or either is of a sender that the application has not listed.
    """

    event: Gap | Message


@dataclass(frozen=True, slots=True)
class Unconfirmed:
    """A gap that relays call deleted; it stays open for one that has not said so.

    Its end is not reported.
    """

    gap: Gap
    quietly: bool = False
    """Nor is the gap itself."""


Queued = Event | Reached | Passed | Unconfirmed


class FeedTarget(Protocol):
    """What a feed needs of its subscription."""

    position: SubscriberPosition
    senders: KnownSenders

    def is_behind(self, since: float) -> bool:
        """Return whether a new message has had to wait for room in the queue since a time."""

    def began(self, began: Began, *, first: bool) -> None:
        """Note that a stream has begun, and where the feed's first one does."""

    async def put(self, event: Queued) -> None:
        """Queue an event, once there is room."""

    def put_now(self, events: Iterable[Queued]) -> None:
        """Queue events without waiting."""

    def is_unknown(self, message: Message) -> bool:
        """Return whether a message below the position is neither handled, queued nor in a gap."""
