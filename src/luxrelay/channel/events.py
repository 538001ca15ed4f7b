"""The events that an application gets, and what each guarantees.

Every event has a *position*, a number that increases by one and survives restarts. An event that
the application has not taken is delivered again after a restart, with the same position. So an
application that saves the last position together with the event's effect sees each exactly once.

| event | promises | does not promise |
|---|---|---|
| received | the bytes are whole; what the sender had received before is received too, or reported lost | who sent them (encryption or the transport may) |
| dispatched | the transport has taken every segment | that anybody received one |
| sent (seed) | another participant has delivered every segment | that all participants have; that its application has seen it |
| send-error (seed) | a segment was refused, or nobody acknowledged it in time | that nobody received it |
| sent (current) | the transport has taken every segment | that anybody received one |
| delivered (current) | as sent (seed) | as sent (seed) |
| send-error (current) | the transport did not take a segment | |
| delivery-error (current) | as send-error (seed), after every segment was taken | that nobody received it |
| lost | a message somebody sent will not be received, and what depends on it was delivered without it | that it can never arrive late |
| sender-clash | somebody who runs now writes with our sender id | which of the two is the rightful one |

Exactly one of the last events of its profile ends each request: `sent` or `send-error` (seed),
`delivered`, `delivery-error` or `send-error` (current).

Source: reliable-channel-api (MessageEvents); decision C2.
"""  # noqa: E501 - a table

from dataclasses import astuple, dataclass, fields
from typing import ClassVar, Final, NewType

ReliableSendId = NewType("ReliableSendId", str)
"""Identifies one call of `send`; 32 hex digits."""

RequestId = NewType("RequestId", str)
"""Identifies one segment across all its transmissions: its message id, 64 hex digits."""


@dataclass(frozen=True, slots=True)
class ChannelEvent:
    """Base class of a channel's events."""

    name: ClassVar[str] = ""
    """The event's name in the specification."""
    position: int
    """Increases by one with each event of this participant in the channel."""


@dataclass(frozen=True, slots=True)
class MessageReceived(ChannelEvent):
    """A complete payload was received."""

    name = "reliable:message:received"
    message: bytes
    """The payload."""
    sender_id: str
    """The sender id that the message claims."""
    ephemeral: bool = False
    """Whether it was sent with `send_ephemeral`."""


@dataclass(frozen=True, slots=True)
class MessageDispatched(ChannelEvent):
    """The transport has accepted every segment once. Not in the specification."""

    name = "reliable:message:dispatched"
    request_id: ReliableSendId
    """The call of `send`."""


@dataclass(frozen=True, slots=True)
class MessageSent(ChannelEvent):
    """Profile seed: every segment is acknowledged. Profile current: every segment is dispatched."""

    name = "reliable:message:sent"
    request_id: ReliableSendId
    """The call of `send`."""


@dataclass(frozen=True, slots=True)
class MessageDelivered(ChannelEvent):
    """Profile current: every segment is acknowledged."""

    name = "reliable:message:delivered"
    request_id: ReliableSendId
    """The call of `send`."""


@dataclass(frozen=True, slots=True)
class MessageSendError(ChannelEvent):
    """Profile seed: a segment was not acknowledged. Profile current: one was not dispatched."""

    name = "reliable:message:send-error"
    request_id: ReliableSendId
    """The call of `send`."""
    error: str
    """What went wrong."""


@dataclass(frozen=True, slots=True)
class MessageDeliveryError(ChannelEvent):
    """Profile current: dispatched, but not acknowledged after all retransmissions."""

    name = "reliable:message:delivery-error"
    request_id: ReliableSendId
    """The call of `send`."""
    error: str
    """What went wrong."""


@dataclass(frozen=True, slots=True)
class MessageLost(ChannelEvent):
    """A message of another participant will not be received. Not in the specification."""

    name = "reliable:message:lost"
    sender_id: str
    """Its sender, or empty if unknown."""
    reference: str
    """The id of the segment, or the hash of the payload, hex."""
    reason: str
    """Why it was lost."""


@dataclass(frozen=True, slots=True)
class SenderClash(ChannelEvent):
    """Another instance uses this sender id; both get this event. Not in the specification."""

    name = "reliable:channel:sender-clash"
    sender_id: str
    """The id."""
    reference: str
    """The id of the message that proves it."""
    reason: str
    """The consequence and the remedy, as text for people."""


_CLASH_MARK: Final = b"\x01"
"""Appended to the row of a loss to make it a `SenderClash`."""
_KINDS: Final[tuple[type[ChannelEvent], ...]] = (
    MessageReceived,
    MessageDispatched,
    MessageSent,
    MessageDelivered,
    MessageSendError,
    MessageDeliveryError,
    MessageLost,
)
"""Their indexes are stored on disk and must not change."""

EVENT_NAMES: Final = (*(kind.name for kind in _KINDS), SenderClash.name)
"""The event names for which callbacks can be registered."""


def encode_event(event: ChannelEvent) -> bytes:
    """Return the row of an event: its kind, then its length-prefixed fields."""
    if isinstance(event, SenderClash):
        return encode_event(MessageLost(*astuple(event))) + _CLASH_MARK
    parts = [bytes((_KINDS.index(type(event)),))]
    for each in fields(event)[1:]:
        value = getattr(event, each.name)
        if isinstance(value, bool):
            data = bytes((value,))
        else:
            data = value if isinstance(value, bytes) else value.encode()
        parts += (len(data).to_bytes(4, "big"), data)
    return b"".join(parts)


def decode_event(position: int, row: bytes) -> ChannelEvent:
    """Return the event of a row that `encode_event` has made."""
    kind = _KINDS[row[0]]
    values: list[object] = []
    at = 1
    for each in fields(kind)[1:]:
        end = at + 4 + int.from_bytes(row[at : at + 4], "big")
        data = row[at + 4 : end]
        at = end
        if each.type is bytes:
            values.append(data)
        elif each.type is bool:
            values.append(data == b"\x01")
        else:
            values.append(data.decode())
    if row[at:] == _CLASH_MARK:
        kind = SenderClash
    return kind(position, *values)
