"""`subscription`: a client's subscriber under the contract of `Messaging.subscribe`."""

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from datetime import UTC, datetime, timedelta
from typing import Final

from luxrelay.channel.runtime.lanes import failed
from luxrelay.channel.runtime.messaging import Envelope, OwnEnvelope, Subscription, envelope_of
from luxrelay.client import AsyncClient, TopicMessage
from luxrelay.client.core.subscriptions.start import Start
from luxrelay.errors import ClientRefusedError, ClientRemoteError, ClientUnreachableError

_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_FAULTS: Final = (ClientRefusedError, ClientRemoteError, ClientUnreachableError)


@asynccontextmanager
async def subscription(
    client: AsyncClient, topic: str, since_ms: int | None, own_key: bytes
) -> AsyncIterator[Subscription]:
    """Receive a topic: the stored messages of all senders in order of time, then the new ones.

    Args:
        client: An open client.
        topic: The content topic.
        since_ms: Unix milliseconds; None for new messages only.
        own_key: The key field of our own messages.

    Raises:
        MessagingError: no relay can be reached, or none lets us read.
    """
    start: Start = "latest" if since_ms is None else _EPOCH + timedelta(milliseconds=since_ms)
    async with AsyncExitStack() as stack:
        try:
            # Gaps are not logged: the channel repairs them, or reports what is lost.
            subscriber = client.subscribe(topic, start=start, on_event=lambda _: None)
            await stack.enter_async_context(subscriber)
        except _FAULTS as error:
            raise failed(error) from error
        yield await stack.enter_async_context(aclosing(_envelopes(subscriber, own_key)))


async def _envelopes(
    messages: AsyncIterator[TopicMessage], own_key: bytes
) -> AsyncGenerator[Envelope]:
    try:
        async for message in messages:
            # A ciphertext may begin like attributes, which the subscriber has split off.
            blob = message._source.envelope + message.payload  # noqa: SLF001
            if not blob or message.packed:
                continue
            found = envelope_of(blob, message.header.blob_commitment)
            if message.header.sender_pub_key == own_key:
                found = OwnEnvelope(found.payload, found.hint, found.proof)
            yield found
    except _FAULTS as error:
        raise failed(error) from error  # such as a revoked token
