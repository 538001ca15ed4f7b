"""`InlineLane`: a lane without a task, for a caller that reports failures instead of retrying.

A `PublishLane` goes on trying in the background. A channel has its own retransmission, so it sends
each batch itself. Both kinds use the same `Courier`.
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any, Final, Self

from luxrelay.bus import NamespaceId, TFHECiphertext
from luxrelay.bus.answers import Head
from luxrelay.bus.verdict import Receipt
from luxrelay.client.calls import Query
from luxrelay.client.core.client import ClientCore
from luxrelay.client.core.lanes.courier import Courier
from luxrelay.client.core.lanes.queued import QueuedMessage
from luxrelay.client.core.lanes.sender import SenderContext
from luxrelay.client.core.ports import LaneStatus
from luxrelay.client.values import Checks, Page
from luxrelay.errors import ClientRefusedError

ATTEMPTS_MAX: Final = 4
"""Answers in a row that settle nothing and name no pause, as when another process has the key."""


class InlineLane:
    """Publishes in the caller's task; one task at a time may await its methods.

    Args:
        core: The client; it need not be open.
        sender: The key and its settings.
        topic: The content topic; empty if only ``parent`` is known.
        parent: The topic's namespace id.
    """

    def __init__(
        self, core: ClientCore[Any], sender: SenderContext, topic: str, parent: NamespaceId
    ) -> None:
        self._core, self._topics = core, [topic] if topic else []
        self._courier = Courier(
            core,
            sender,
            topic,
            parent,
            settled=self._settled,
            departing=lambda: None,
            retries=False,
        )
        self._backlog = self._courier.backlog
        self.id: NamespaceId = self._backlog.signer.namespace_id
        self._added = self._ended = 0

    def add(self, payload: bytes, ciphertext: TFHECiphertext | None = None) -> QueuedMessage:
        """Queue a payload; `send` gives the message its outcome."""
        self._added += 1
        message = QueuedMessage(payload, number=self._added, ciphertext=ciphertext)
        self._backlog.add(message)
        return message

    def withdraw(self, message: QueuedMessage) -> bool:
        """Drop a message; False if it has a sequence, and so goes first with the next `send`."""
        return self._backlog.withdraw(message)

    async def give_up(self, reason: str) -> None:
        """End all messages, and free the sequences that no relay has stored."""
        self._courier.give_up_all(reason)

    async def open(self) -> None:
        """Learn the network, the policy and the end of the lane, once; raises as `send` does."""
        if not self._courier.is_started:
            await self._core.open(self._topics)
            self._courier.join_network()
            await self._courier.review_any()
            await self._courier.find_end_of_lane()

    async def send(self) -> Receipt | None:
        """Send batches until a message has an outcome; or return the receipt that holds them up.

        Raises:
            LuxRelayError: no relay has answered, or all have refused the request as a whole.
        """
        await self.open()
        courier, ended, fruitless = self._courier, self._ended, 0
        while self._backlog and ended == self._ended:
            pause_s = await courier.attempt(self.open)
            if courier.fault is not None:
                raise courier.fault
            fruitless += pause_s is not None
            if pause_s or (fruitless >= ATTEMPTS_MAX and ended == self._ended):
                return next(each.receipt for each in self._backlog.unfinished() if each.receipt)
        return None

    def _settled(self, ended: Sequence[QueuedMessage]) -> None:
        self._ended += len(ended)
        self._backlog.failed.clear()  # the caller has each message that it has added


class PlainRelay(ABC):
    """The base of a `LaneRelay` that is the only relay, and knows topics by their ids."""

    checks = Checks()
    posts_repeated = 0

    def naming(self, topics: Sequence[str]) -> Self:
        """Return itself."""
        del topics
        return self

    @abstractmethod
    async def lane_status(self, parent: NamespaceId, lane: NamespaceId) -> LaneStatus:
        """Return a lane's head and the policy in force."""

    async def head_and_readiness(self, lane: NamespaceId) -> tuple[Head, bool]:
        """Return a head; there is no other relay to prefer."""
        return (await self.lane_status(lane, lane)).head, True

    async def page(self, query: Query) -> Page:
        """Refuse, so the relay is believed like one that the token may not read."""
        del query
        raise ClientRefusedError("the relay cannot be read")

    async def carried_topics(self) -> Sequence[str]:
        """Return nothing."""
        return ()
