"""The queue of events for the application: numbered, and kept until they are taken.

Bounds: `ChannelConfig.events_max` and ``event_bytes_max``. At either, the channel receives nothing
until the application takes events. Events that end our own requests are still added, because the
number of requests bounds them.

Source: reliable-channel-api (MessageEvents); decision C2.
"""

from collections import deque
from dataclasses import dataclass, replace

from luxrelay.channel.events import (
    ChannelEvent,
    MessageDelivered,
    MessageDeliveryError,
    MessageDispatched,
    MessageLost,
    MessageReceived,
    MessageSendError,
    MessageSent,
    SenderClash,
    decode_event,
    encode_event,
)
from luxrelay.channel.params import ChannelConfig, EventProfile
from luxrelay.channel.requests import RequestChange, RequestOutcome
from luxrelay.channel.state import Row, StateJournal, StateTable


@dataclass(slots=True)
class Announce:
    """Deliver an event to the application."""

    event: ChannelEvent
    """The event."""


class ChannelEventQueue:
    """The events of one participant in one channel.

    Args:
        config: Profile and bounds.
        journal: Records the changes of state.

    """

    def __init__(self, config: ChannelConfig, journal: StateJournal) -> None:
        self._config = config
        self._journal = journal
        self._events: deque[ChannelEvent] = deque()
        self._size = 0
        self._next = 1
        self._out: list[Announce] = []

    def __len__(self) -> int:
        return len(self._events)

    @property
    def full(self) -> bool:
        """Whether the pending events have reached a limit."""
        return (
            len(self._events) >= self._config.events_max
            or self._size >= self._config.event_bytes_max
        )

    def received(self, message: bytes, sender_id: str, *, ephemeral: bool = False) -> None:
        """Report a complete payload."""
        self._append(MessageReceived(0, message, sender_id, ephemeral))

    def lost(self, sender_id: str, reference: str, reason: str) -> None:
        """Report a message that will not be received."""
        self._append(MessageLost(0, sender_id, reference, reason))

    def clash(self, sender_id: str, reference: str) -> None:
        """Report that another instance uses our sender id."""
        reason = (
            "another instance is running with this sender id, and neither receives what the other "
            "sends; give each its own id"
        )
        self._append(SenderClash(0, sender_id, reference, reason))

    def changed(self, change: RequestChange) -> None:
        """Report a request's change of state, as the event that the profile defines for it."""
        seed = self._config.event_profile is EventProfile.SEED
        match change.outcome:
            case RequestOutcome.DISPATCHED:
                self._append((MessageDispatched if seed else MessageSent)(0, change.request_id))
            case RequestOutcome.ACKNOWLEDGED:
                self._append((MessageSent if seed else MessageDelivered)(0, change.request_id))
            case RequestOutcome.UNACKNOWLEDGED if not seed:
                self._append(MessageDeliveryError(0, change.request_id, change.error))
            case _:
                self._append(MessageSendError(0, change.request_id, change.error))

    def taken(self, position: int) -> None:
        """Forget events up to a position: the application has dealt with them."""
        while self._events and self._events[0].position <= position:
            event = self._events.popleft()
            self._size -= _weight(event)
            self._journal.remove(StateTable.EVENTS, event.position.to_bytes(8, "big"))

    def discard(self, position: int) -> None:
        """Forget one of the latest events, and none before it."""
        for back, event in enumerate(reversed(self._events), 1):
            if event.position == position:
                del self._events[-back]
                self._size -= _weight(event)
                self._journal.remove(StateTable.EVENTS, position.to_bytes(8, "big"))
                return

    def drain(self) -> list[Announce]:
        """Return the new events, in order."""
        out, self._out = self._out, []
        return out

    def restore(self, rows: list[Row], taken: int) -> None:
        """Restore the events that were not taken, and deliver them again.

        Args:
            rows: All rows, in the order of table and key.
            taken: The application has dealt with events up to this position.

        """
        for row in rows:
            assert row.value is not None
            if row.table is StateTable.META and row.key == b"position":
                self._next = int.from_bytes(row.value, "big")
            elif row.table is StateTable.EVENTS:
                event = decode_event(int.from_bytes(row.key, "big"), row.value)
                self._events.append(event)
                self._size += _weight(event)
        self.taken(taken)
        self._out = [Announce(event) for event in self._events]

    def _append(self, event: ChannelEvent) -> None:
        """Give an event its position, save it and queue it."""
        event = replace(event, position=self._next)
        self._journal.put(StateTable.EVENTS, self._next.to_bytes(8, "big"), encode_event(event))
        self._next += 1
        self._journal.put(StateTable.META, b"position", self._next.to_bytes(8, "big"))
        self._events.append(event)
        self._size += _weight(event)
        self._out.append(Announce(event))


def _weight(event: ChannelEvent) -> int:
    """Return the bytes of an event that count against ``event_bytes_max``."""
    return len(event.message) if isinstance(event, MessageReceived) else 0
