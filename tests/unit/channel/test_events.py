"""Events as values and as rows."""

import pytest

from luxrelay.channel.events import (
    EVENT_NAMES,
    ChannelEvent,
    MessageDelivered,
    MessageDeliveryError,
    MessageDispatched,
    MessageLost,
    MessageReceived,
    MessageSendError,
    MessageSent,
    ReliableSendId,
    SenderClash,
    decode_event,
    encode_event,
)

REQUEST = ReliableSendId("r" * 32)
EVENTS = [
    MessageReceived(1, b"\0payload", "ünï"),
    MessageReceived(2, b"", "a", ephemeral=True),
    MessageDispatched(3, REQUEST),
    MessageSent(4, REQUEST),
    MessageDelivered(5, REQUEST),
    MessageSendError(6, REQUEST, "why"),
    MessageDeliveryError(7, REQUEST, ""),
    MessageLost(8, "", "ff", "late"),
    SenderClash(9, "a", "sync-1", "twice"),
]


@pytest.mark.parametrize("event", EVENTS, ids=lambda event: type(event).__name__)
def test_row_round_trip(event: ChannelEvent) -> None:
    """An event comes back from its row as it was."""
    assert decode_event(event.position, encode_event(event)) == event


def test_names_are_the_specifications() -> None:
    """The events of both texts have their names there; ours begin the same way."""
    assert set(EVENT_NAMES) == {
        "reliable:message:received",
        "reliable:message:sent",
        "reliable:message:delivered",
        "reliable:message:send-error",
        "reliable:message:delivery-error",
        "reliable:message:dispatched",
        "reliable:message:lost",
        "reliable:channel:sender-clash",
    }
    assert len(EVENT_NAMES) == len({type(event) for event in EVENTS})


def test_a_clash_is_a_loss_to_an_earlier_version() -> None:
    """That knows no further kind of row, and does not look behind the last field."""
    assert encode_event(SenderClash(1, "a", "b", "c"))[:-1] == encode_event(
        MessageLost(1, "a", "b", "c")
    )
