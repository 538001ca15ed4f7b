"""`AckWatch`: warns once of each message that holds the position back for long.

A restart would begin at that message, and miss all later ones that have expired. A batch may take
long to fill, so the limit is a quarter of the retention, unless acknowledgements of later messages
suggest that this one was forgotten.
"""

from collections.abc import Callable
from typing import Final

from luxrelay.client.core.activity import LOG
from luxrelay.client.core.ports import Runtime
from luxrelay.client.core.subscriptions.acks import PendingAcks
from luxrelay.client.core.subscriptions.delivery import SubscriberDelivery
from luxrelay.client.core.topics import Topics
from luxrelay.client.values import Message
from luxrelay.client.wire.events import Began

_RETENTION_S: Final = 600.0
"""The retention that is assumed unless the relay names another."""
_OVERTAKEN_S: Final = 60.0
"""How long a message may stay unacknowledged without a warning while later ones are."""


class AckWatch:
    """Warns when an unacknowledged message holds a subscription's position back for long."""

    def __init__(self, runtime: Runtime, topics: Topics, delivery: SubscriberDelivery) -> None:
        self._runtime = runtime
        self._topics = topics
        self._delivery = delivery
        self._retention_s: float | None = None

    def began(self, began: Began) -> None:
        """Note the retention of a stream's relay."""
        if began.expired_ms:  # at least a second, whatever a relay says
            retention_s = max(1.0, (began.now_ms - began.expired_ms) / 1000)
            self._retention_s = min(retention_s, self._retention_s or retention_s)

    async def run(self, acks: PendingAcks, release: Callable[[], None]) -> None:
        """Watch until cancelled; ``release`` moves the position past what is acknowledged."""
        nothing = -1, -1
        oldest, since, warned = nothing, 0.0, nothing
        while True:
            limit_s = (self._retention_s or _RETENTION_S) / 4
            await self._runtime.sleep(min(limit_s, _OVERTAKEN_S) / 8)
            release()
            first, now = acks.first or self._delivery.in_hand, self._runtime.now()
            if not isinstance(first, Message):
                oldest = nothing
            elif oldest != (lacking := acks.first_lacking(self._delivery.handling)):
                oldest, since = lacking, now
            elif warned != oldest and (
                now - since >= limit_s
                or (now - since >= _OVERTAKEN_S and acks.is_overtaken(self._delivery.handling))
            ):
                warned = oldest
                LOG.warning(
                    "message %d of lane %s in %s has not been acknowledged for %.0f s; the "
                    "position stays before it, so a restart repeats all later messages and misses "
                    "those that have expired",
                    first.header.seq,
                    first.header.namespace_id.hex()[:12],
                    self._topics.name_of(first.parent) or "a topic",
                    now - since,
                )
