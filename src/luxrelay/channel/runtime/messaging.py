"""`Messaging`: the transport interface of a reliable channel, and its contract.

An adapter carries payloads on content topics, unreliably: it may lose, delay, reorder and repeat
them, and hand back what the channel itself has sent. The channel fixes all of this. An adapter must
not change a payload knowingly and must not invent one.

The events of the transport, as its specification names them, are the outcomes of two calls:
*propagated* is the return of `Messaging.send`, *sent* is the same return with ``stored`` set,
*error* is `MessagingError`, and *received* is what a `Subscription` yields.

These attributes are optional: ``carries_proofs``, False for a layer that drops `Envelope.proof`;
``proof_overhead_bytes``, the most that a proof takes of ``payload_bytes_max``; a coroutine method
``fetch_envelope``, which is `Messaging.fetch` with the proof, for stores that do not check proofs;
a method ``clock_ms`` that returns the network's time in Unix milliseconds; ``begins_live``, False
if `Messaging.subscribe` yields all stored messages when it is given no time; and a coroutine method
``channel_defaults`` that returns `ChannelDefaults`. A transport over relays also names its
``network`` once it has subscribed, so that a state is used on no other.

Adapters: `luxrelay.testing.wire` in one process; the others are next to the transports that they
use.

Source: reliable-channel-api; decisions C8, C9.
"""

from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Final, Protocol, runtime_checkable

from luxrelay.channel.proof_frame import detach_proof

PAYLOAD_BYTES_MAX: Final = 256 * 1024
"""Largest payload of a transport over a relay: a default segment with all its framing.

Above 48 KiB it travels as a blob, which the next relay fetches.
"""


@dataclass(frozen=True, slots=True)
class Envelope:
    """One payload that arrived on a content topic."""

    payload: bytes
    """The bytes that were sent; the channel checks them itself."""
    hint: bytes = b""
    """The name under which `Messaging.fetch` finds it again, 64 bytes at most; may be empty."""
    proof: bytes = b""
    """A rate limit proof that came with it; may be empty."""


@dataclass(frozen=True, slots=True)
class OwnEnvelope(Envelope):
    """An envelope that the receiver's own key has signed, from a transport that knows."""


def envelope_of(blob: bytes, hint: bytes) -> Envelope:
    """Return what a blob of the bus carries."""
    payload, proof = detach_proof(blob)
    return Envelope(payload, hint, proof)


@dataclass(frozen=True, slots=True)
class ChannelReceipt:
    """The transport's receipt for a payload that it accepted."""

    hint: bytes = b""
    """The id by which any participant's `Messaging.fetch` finds it, at most 64 bytes; may be
    empty."""
    stored: bool = False
    """A store has confirmed that it holds the payload."""


Subscription = AsyncIterator[Envelope]
"""Payloads of one topic, in the order of arrival, duplicates included.

It ends when the transport closes. A channel that has no room stops reading it. It holds a bounded
number of payloads; further ones wait in a store, or are dropped, and the channel has them repaired.
"""


@runtime_checkable
class Messaging(Protocol):
    """The transport of a channel. One object may serve many channels, also on the same topic.

    All methods are called from one event loop, asyncio or trio; they may be cancelled at any await
    and must then leave nothing behind.
    """

    @property
    def payload_bytes_max(self) -> int:
        """The longest payload that `send` takes, bytes; constant for the life of the object."""
        ...

    def subscribe(
        self, content_topic: str, *, since_ms: int | None = None
    ) -> AbstractAsyncContextManager[Subscription]:
        """Receive what is sent on a topic while the context is open; leaving it unsubscribes.

        Entering returns once the subscription is established: what any participant sends afterwards
        arrives, as far as the transport delivers at all. Two contexts on one topic both get
        everything, and the topic is unsubscribed when the last of them is left.

        Args:
            content_topic: The topic, non-empty text.
            since_ms: First yield the topic's stored messages since this time, Unix milliseconds,
                oldest first, then what arrives; None yields only what arrives. Best effort: a
                transport without a store ignores it. The two parts may overlap.

        Raises:
            MessagingError: on entering: the transport is closed or the topic is unavailable.
        """
        ...

    async def send(
        self, content_topic: str, payload: bytes, *, ephemeral: bool = False, proof: bytes = b""
    ) -> ChannelReceipt:
        """Hand a payload to the network; returns when it has been propagated.

        Args:
            content_topic: The topic.
            payload: 1 to `payload_bytes_max` bytes.
            ephemeral: No store needs to keep it.
            proof: A rate limit proof, for a layer that carries one.

        Raises:
            MessagingError: with code ``channel.messaging``, the payload was not taken and the same
                call may succeed later; with code ``channel.refused``, it never will.

        """
        ...

    async def fetch(self, content_topic: str, hint: bytes) -> bytes | None:
        """Return the payload of that name from a store, or None when no store has it.

        Raises:
            MessagingError: no store could be asked.

        """
        ...


@runtime_checkable
class MessagingNode(Protocol):
    """A running relay that provides a transport to channels, such as `luxrelay.node.node.Node`."""

    def messaging(self) -> Messaging:
        """Return the transport; the same object each time while the relay runs.

        Raises:
            LuxRelayError: the node does not run.
        """
        ...
