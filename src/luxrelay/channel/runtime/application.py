"""`Channel` and `AsyncChannel`: a reliable channel over a relay, in the shape of a client.

Segments travel through an `AsyncClient`, so they are paced, carry the policy in force and wait
out an outage. The application gets only the messages; `create_reliable_channel` has all events
and options.

Source: docs/how-to/use-a-channel.md.
"""

import math
from contextlib import AbstractAsyncContextManager
from functools import partial
from pathlib import Path
from typing import Any, Self

from luxrelay.bus import FeePayer, SigningKey, sha3_commitment
from luxrelay.bus.prepaid import PrepaidPayer
from luxrelay.channel.encryption import Encryption
from luxrelay.channel.events import MessageReceived
from luxrelay.channel.params import RateLimitConfig, SdsConfig
from luxrelay.channel.proof_frame import attach_proof
from luxrelay.channel.runtime.activity import ChannelActivity
from luxrelay.channel.runtime.messaging import ChannelReceipt, Subscription
from luxrelay.channel.runtime.opening import create_reliable_channel
from luxrelay.channel.runtime.receiving import subscription
from luxrelay.channel.runtime.remote import RemoteMessaging
from luxrelay.client import AsyncClient, AsyncRelayClient, PublisherConfig
from luxrelay.client.arguments import as_bytes
from luxrelay.client.blocking.form import BlockingForm
from luxrelay.client.connection import Connection
from luxrelay.client.core.activity import Receiving
from luxrelay.client.core.backoff import WAIT_S
from luxrelay.client.core.topics import namespace_of
from luxrelay.client.io.connected_core import ConnectedCore
from luxrelay.client.running import AsyncForm, stop_async_iteration, stop_iteration
from luxrelay.client.sender import sender_key
from luxrelay.errors import MessagingError, PublishError


class _SegmentClient(AsyncClient):
    """Runs on the channel's connections.

    Closing it does not flush: the channel does that, and a retransmission is not worth a wait.
    """

    def __init__(self, core: ConnectedCore, relay: Connection, **options: Any) -> None:
        self._shared_core = core
        super().__init__(relay, lazy=True, **options)

    def _make_core(self, *_: object) -> ConnectedCore:
        return self._shared_core

    async def _close(self, error: BaseException | None) -> None:
        del error

    def _warn_of_unsent(self) -> None:
        pass


class _ClientMessaging(RemoteMessaging):
    """Sends and receives through a client; a newcomer begins with what the relay holds."""

    begins_live = False

    def __init__(self, client: AsyncClient, calls: AsyncRelayClient, key: SigningKey) -> None:
        super().__init__(calls, key, clock_ms=client._core.relay_time_ms)  # noqa: SLF001
        self._segments = client
        # What the channel declares about its payloads must reach the lanes that send them.
        self._sender = client._lanes.sender  # noqa: SLF001

    def subscribe(  # type: ignore[override]  # the same, without the decorator's private type
        self, content_topic: str, *, since_ms: int | None = None
    ) -> AbstractAsyncContextManager[Subscription]:
        own_key = self._sender.key.public_field
        self.network = self._segments._core.network  # noqa: SLF001
        return subscription(self._segments, content_topic, since_ms or 0, own_key)

    async def send(
        self, content_topic: str, payload: bytes, *, ephemeral: bool = False, proof: bytes = b""
    ) -> ChannelReceipt:
        del ephemeral
        payload = attach_proof(payload, proof)
        try:
            # Never in an envelope, however a ciphertext begins: receivers take the whole blob.
            await self._segments._publish_blob(content_topic, payload, None, math.inf)  # noqa: SLF001
        except PublishError as error:
            raise MessagingError(
                error.what, where=content_topic, hint=error.hint, code="channel.refused"
            ) from error
        return ChannelReceipt(hint=sha3_commitment(payload), stored=True)


class AsyncChannel(AsyncForm):
    """Large payloads in causal order, with acknowledgements; open it with ``async with``.

    Leaving the block flushes, unless the block is cancelled. If others send, keep receiving: a
    channel with `ChannelConfig.events_max` unread messages processes nothing more, not even
    acknowledgements.

    Args:
        topic: Content topic; the same for all participants.
        name: This participant's id; unique in the channel, and the same in every run.
        key: As for `luxrelay.client.AsyncClient`.
        relay: The result of `luxrelay.client.connect`; by default ``connect()``.
        state: Folder for the channel's state across restarts; None keeps it in memory.
        channel_id: Distinguishes channels on one topic.
        encryption: The encryption to use; None sends plaintext.
        sds_config: Timeouts and limits of acknowledgement.
        rate_limit_config: Messages per epoch, and the provider of their proofs.
        wait_s: Seconds that `flush` waits without progress.
        fee: Pays for each segment.

    Raises:
        ClientUnreachableError: the relay cannot be reached on opening.
        ClientRefusedError: the relay refuses the token.
        ChannelError: the state is open elsewhere, cannot be read, or is of another network.
    """

    def __init__(
        self,
        topic: str,
        name: str,
        key: SigningKey | Path | str | None = None,
        *,
        relay: Connection | None = None,
        state: Path | str | None = None,
        channel_id: str = "main",
        encryption: Encryption | None = None,
        sds_config: SdsConfig | None = None,
        rate_limit_config: RateLimitConfig | None = None,
        wait_s: float = WAIT_S,
        fee: PrepaidPayer | FeePayer | None = None,
    ) -> None:
        namespace_of(topic)  # raises for an invalid one
        super().__init__(topic, relay)
        self.topic = topic
        """The content topic."""
        signing = sender_key(key)
        config = PublisherConfig(wait_s=math.inf, remember=isinstance(key, Path | str))
        self._client = _SegmentClient(self._core, self._relay, key=signing, config=config, fee=fee)
        opening = create_reliable_channel(
            _ClientMessaging(self._client, self._core.client, signing),
            channel_id,
            topic,
            name,
            encryption,
            sds_config=sds_config,
            rate_limit_config=rate_limit_config,
            folder=state,
        )
        self._activity = ChannelActivity(self._core, topic, opening, wait_s)

    async def send(self, payload: bytes | str) -> None:
        """Queue a payload, durably if ``state`` is set; waits while too much is unacknowledged.

        Raises:
            ChannelArgumentError: it has more than 256 segments of 100 KiB.
            ChannelError: the state cannot be saved.
            PublishError: the relay has refused the topic or the token.
        """
        self._require_open()
        await self._activity.send(as_bytes(payload))

    async def flush(self, *, acknowledged: bool = False) -> None:
        """Wait until the relay has stored everything sent, or a participant has acknowledged it.

        Raises:
            PublishError: messages have failed since the last flush, or there was no progress for
                ``wait_s``.
        """
        self._require_open()
        await self._activity.flush(acknowledged=acknowledged)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> MessageReceived:
        return await self._receive(self._take, None, stop_async_iteration)

    async def receive(self, timeout_s: float | None = None) -> MessageReceived | None:
        """Return the next message of another participant; None after ``timeout_s`` or closing.

        The previous message counts as handled. So does the last one, if its receiver leaves the
        block without an error.

        Raises:
            MessagingError: the relay ended the subscription.
        """
        return await self._receive(self._take, timeout_s, lambda: None)

    async def _take(self, timeout_s: float | None, receiving: Receiving) -> MessageReceived | None:
        self._handled()
        if self._closed:
            return None
        self._require_open()
        return await self._activity.take(timeout_s, receiving)

    async def ack(self) -> None:
        """Mark the last message as handled; this is saved on closing at the latest."""
        self._require_open()
        self._handled()

    def _handled(self) -> None:
        self._activity.handled()

    async def _open(self) -> None:
        await self._core.open([self.topic])
        await self._stack.enter_async_context(self._client)
        self._stack.push_async_callback(self._activity.stop)
        await self._activity.open()

    async def _close(self, error: BaseException | None) -> None:
        await self._activity.close(error)

    def _warn_of_unsent(self) -> None:
        self._activity.warn_of_unsent()


class Channel(BlockingForm[AsyncChannel]):
    """The blocking form of `AsyncChannel`, with the same arguments, methods and errors.

    The constructor opens it, and `close` flushes.
    """

    def __init__(
        self,
        topic: str,
        name: str,
        key: SigningKey | Path | str | None = None,
        *,
        relay: Connection | None = None,
        state: Path | str | None = None,
        channel_id: str = "main",
        encryption: Encryption | None = None,
        sds_config: SdsConfig | None = None,
        rate_limit_config: RateLimitConfig | None = None,
        wait_s: float = WAIT_S,
        fee: PrepaidPayer | FeePayer | None = None,
    ) -> None:
        super().__init__(
            AsyncChannel(
                topic,
                name,
                key,
                relay=relay,
                state=state,
                channel_id=channel_id,
                encryption=encryption,
                sds_config=sds_config,
                rate_limit_config=rate_limit_config,
                wait_s=wait_s,
                fee=fee,
            )
        )

    def send(self, payload: bytes | str) -> None:
        """Queue a payload; see `AsyncChannel.send`."""
        self._call(self._inner.send, payload)
        self._secure_queue(self.flush)

    def flush(self, *, acknowledged: bool = False) -> None:
        """Return once all is stored, or acknowledged; see `AsyncChannel.flush`."""
        self._call(partial(self._inner.flush, acknowledged=acknowledged))

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> MessageReceived:
        return self._receive(self._inner._take, None, stop_iteration)  # noqa: SLF001

    def receive(self, timeout_s: float | None = None) -> MessageReceived | None:
        """Return the next message, or None; see `AsyncChannel.receive`."""
        return self._receive(self._inner._take, timeout_s, lambda: None)  # noqa: SLF001

    def ack(self) -> None:
        """Count the last message as handled; see `AsyncChannel.ack`."""
        self._call(self._inner.ack)
