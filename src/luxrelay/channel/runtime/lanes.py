"""`ChannelLanes`: the client's lanes under the contract of `Messaging.send`.

A send that fails raises at once, because the channel retransmits by itself. Payloads that wait
while a request is under way leave together with the next one, in the order of their calls.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

import anyio

from luxrelay.bus import VerdictKind, sha3_commitment, topic_namespace
from luxrelay.bus.verdict import Receipt
from luxrelay.channel.runtime.messaging import ChannelReceipt
from luxrelay.client.core.client import ClientCore
from luxrelay.client.core.lanes.inline import InlineLane
from luxrelay.client.core.lanes.queued import QueuedMessage
from luxrelay.client.core.lanes.sender import SenderContext
from luxrelay.client.core.ports import LaneRelay, Runtime
from luxrelay.client.core.relay_choice import RelayChoice
from luxrelay.client.io.runtime import AnyioRuntime
from luxrelay.errors import (
    ClientRefusedError,
    ClientUnreachableError,
    LuxRelayError,
    MessagingError,
    PolicyError,
)

TOPICS_MAX: Final = 1024
"""Topics beyond which idle ones are forgotten; such a topic asks for its head again."""
_FINAL: Final = frozenset({400, 401, 403, 413})
"""Refusals that the same call would meet again."""


@dataclass(slots=True)
class _Topic:
    lane: InlineLane
    turn: anyio.Lock = field(default_factory=anyio.Lock)
    failure: MessagingError | None = None
    """The error of the last failed request, which all callers that waited for it raise."""
    left: list[QueuedMessage] = field(default_factory=list)
    """Signed for a send that has failed. The relay may have them, so they are sent again."""
    sending: int = 0
    """Calls of `ChannelLanes.send` that have not returned."""

    def has_answer(self, message: QueuedMessage, earlier: MessagingError | None) -> bool:
        return bool(message.outcome) or self.failure is not earlier


class ChannelLanes:
    """The lanes of one key.

    Args:
        sender: The key and its settings.
        relays: Returns where to publish.
    """

    def __init__(
        self, sender: SenderContext, relays: Callable[[Runtime], RelayChoice[LaneRelay]]
    ) -> None:
        runtime = AnyioRuntime()
        self._core = ClientCore(runtime, relays(runtime))
        self._sender = sender
        self._topics: dict[str, _Topic] = {}
        """The one used last is last."""

    async def send(self, content_topic: str, payload: bytes) -> ChannelReceipt:
        """Publish a payload and return once the relay has it.

        Raises:
            MessagingError: ``channel.messaging`` when trying again may help, ``channel.refused``
                when it cannot.

        """
        topic = self._topic(content_topic)
        message, earlier = _queued(topic, payload), topic.failure
        topic.sending += 1
        try:
            while not topic.has_answer(message, earlier):
                async with topic.turn:
                    if not topic.has_answer(message, earlier):
                        topic.failure = await _send_batch(topic.lane) or earlier
        finally:
            topic.sending -= 1
            if not message.outcome and not topic.lane.withdraw(message):
                topic.left.append(message)
        if message.outcome != "stored":
            shared = None if topic.failure is earlier else topic.failure
            raise shared or _not_stored(message)
        return ChannelReceipt(hint=sha3_commitment(payload), stored=True)

    def _topic(self, name: str) -> _Topic:
        if (topic := self._topics.pop(name, None)) is None:
            self._forget_idle()
            topic = _Topic(InlineLane(self._core, self._sender, name, topic_namespace(name)))
        self._topics[name] = topic
        return topic

    def _forget_idle(self) -> None:
        """Make room; a failed send that goes with its topic is retransmitted by the channel."""
        idle = (name for name, topic in self._topics.items() if not topic.sending)
        for name in list(islice(idle, max(0, len(self._topics) + 1 - TOPICS_MAX))):
            del self._topics[name]


def _queued(topic: _Topic, payload: bytes) -> QueuedMessage:
    """Queue a payload, unless it repeats a failed send whose message is still queued."""
    topic.left = [each for each in topic.left if not each.outcome]
    for message in topic.left:
        if message.payload == payload:
            topic.left.remove(message)
            return message
    return topic.lane.add(payload)


async def _send_batch(lane: InlineLane) -> MessagingError | None:
    try:
        receipt = await lane.send()
    except LuxRelayError as error:
        failure = failed(error)
        failure.__cause__ = error
        if failure.code == "channel.refused":  # or they would be sent once the token allows it
            await lane.give_up(error.what)
        return failure
    return None if receipt is None else _refusal(receipt, final=False)


def _not_stored(message: QueuedMessage) -> MessagingError:
    assert message.receipt is not None
    # Without a header it was refused here: no quota pays for it.
    final = message.receipt.verdict == VerdictKind.REJECT or not message.header
    return _refusal(message.receipt, final=final or message.erasure is not None)


def _refusal(receipt: Receipt, *, final: bool) -> MessagingError:
    return MessagingError(
        f"the relay did not accept the payload: {receipt.reason}",
        where=f"verdict {VerdictKind(receipt.verdict).name.lower()}, code {receipt.code:d}",
        code="channel.refused" if final else "channel.messaging",
    )


def failed(error: LuxRelayError) -> MessagingError:
    """Return what a client's error is for a channel."""
    if isinstance(error, PolicyError):
        return MessagingError(error.what, hint=error.hint, code="channel.refused")
    final = isinstance(error, ClientRefusedError) and error.status in _FINAL and not error.renewable
    return MessagingError(
        error.what,
        where=error.where,
        hint=error.hint if isinstance(error, ClientUnreachableError) else None,
        code="channel.refused" if final else "channel.messaging",
    )
