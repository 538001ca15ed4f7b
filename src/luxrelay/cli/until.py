"""When ``sub --until`` ends: after the stored messages, or after those of a period."""

import time
from datetime import datetime
from typing import Final, Literal

from luxrelay.bus.constants import LIVE_TOLERANCE_MS
from luxrelay.client.core.subscriptions.subscription import ClientSubscription
from luxrelay.client.subscriber import TopicMessage

_SETTLED_MS: Final = LIVE_TOLERANCE_MS + 5_000
"""This long after its date, a message has been accepted and has reached the other relays."""


class Until:
    """Is told of each `Live` event, and asked after each message and each pause."""

    def __init__(self, end: datetime | Literal["end"]) -> None:
        self._until_ms = None if end == "end" else round(end.timestamp() * 1000)
        self._settled_ms = 0 if self._until_ms is None else self._until_ms + _SETTLED_MS
        self._was_settled = _now_ms() >= self._settled_ms
        self._has_stored = False

    def note_live(self, subscription: ClientSubscription) -> None:
        """Note that one of the subscription's streams has delivered its stored messages."""
        self._has_stored |= subscription.has_delivered_stored

    def admits(self, message: TopicMessage) -> bool:
        """Return whether a message is to be printed."""
        return self._until_ms is None or message.header.timestamp < self._until_ms

    def is_reached(self, subscription: ClientSubscription, last: TopicMessage | None) -> bool:
        """Return whether no message can follow that is to be printed; None stands for a pause."""
        if self._was_settled or not self._has_stored:
            return self._has_stored
        if last is None:
            return _now_ms() >= self._settled_ms and not subscription.outage
        # A busy topic never pauses, but no relay accepts so late a date before the period settles.
        return last.header.timestamp >= self._settled_ms + LIVE_TOLERANCE_MS


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
