"""`RemoteMessaging`: the channel's transport through a running node's gateway.

Each payload is one message in the sender's own lane of the content topic's namespace (J6), so any
number of participants write without an agreement. Receiving is a subscription that resumes by
itself after a lost connection; a payload's name for `fetch` is its blob's commitment.

Source: docs/explanation/channel.md; J6, J7.
"""

from __future__ import annotations

import heapq
import math
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, suppress
from typing import Final

import anyio

from luxrelay.bus import FeePayer, NamespaceId, SigningKey, sha3_commitment, topic_namespace
from luxrelay.bus.prepaid import PrepaidPayer
from luxrelay.channel._proof_frame import OVERHEAD_BYTES_MAX, attach_proof
from luxrelay.channel.runtime.lanes import ChannelLanes, failed
from luxrelay.channel.runtime.messaging import (
    PAYLOAD_BYTES_MAX,
    ChannelReceipt,
    Envelope,
    OwnEnvelope,
    Subscription,
    envelope_of,
)
from luxrelay.client import (
    LATEST,
    AsyncRelayClient,
    Event,
    Live,
    Message,
    Query,
    Retry,
    Subscribe,
    subscribe_async,
)
from luxrelay.client._core.lanes.sender import SenderContext
from luxrelay.client._io.failover import relays_of
from luxrelay.client._io.http_relay import HttpRelay
from luxrelay.client._state.recorder import Recorder
from luxrelay.client.publisher import PublisherConfig
from luxrelay.errors import (
    ClientRefusedError,
    ClientRemoteError,
    ClientUnreachableError,
    MessagingError,
)

LANES_MAX: Final = 1000
"""Lanes whose history is merged here; the relay merges more, if it can start at a time."""
FETCHES_MAX: Final = 32
"""Payloads of old messages that a subscription asks for singly; the channel repairs the rest."""
LIVE_MARGIN_S: Final = 5.0
"""Seconds beyond ``Retry.first_contact_s`` in which a node must have sent its stored messages."""


def wall_clock_ms() -> int:
    """Return Unix milliseconds."""
    return time.time_ns() // 1_000_000


class RemoteMessaging:
    """Speaks through one node; fits `luxrelay.channel.Messaging`.

    Args:
        client: The node; its token needs the scopes read and publish. Signatures are bound to the
            network that it checks, or else as the relay requires.
        key: The sender's key. One object a key: two would sign the same sequence.
        payload_bytes_max: Longest payload; what the nodes inline travels fastest.
        policy_hash: Of the policy of every topic; when empty, the one that the relay has in force.
        retry: How a subscription tries again.
        clock_ms: Unix milliseconds; for tests.
        fee: Pays for every payload; what it does not cover is refused.
        remember: Keep the last acknowledged sequence of each lane in the user's state folder, as
            `Publisher` does for a key file.
    """

    def __init__(
        self,
        client: AsyncRelayClient,
        key: SigningKey,
        *,
        payload_bytes_max: int = PAYLOAD_BYTES_MAX,
        policy_hash: bytes = b"",
        retry: Retry | None = None,
        clock_ms: Callable[[], int] = wall_clock_ms,
        fee: PrepaidPayer | FeePayer | None = None,
        remember: bool = False,
    ) -> None:
        self._client = client
        self._payload_bytes_max = payload_bytes_max
        self._retry = retry
        config = PublisherConfig(clock_ms=clock_ms, remember=remember)
        self._sender = SenderContext(
            key=key, config=config, recorder=Recorder, fee=fee, policy_hash=policy_hash
        )
        self._lanes = ChannelLanes(
            self._sender,
            lambda runtime: relays_of(client).map(lambda each: HttpRelay(each, runtime)),
        )

    carries_proofs = True
    """A rate limit proof travels in the blob, before the payload."""
    proof_overhead_bytes = OVERHEAD_BYTES_MAX
    """The most that a proof takes of `payload_bytes_max`."""

    @property
    def payload_bytes_max(self) -> int:
        """The longest payload that `send` takes, bytes."""
        return self._payload_bytes_max

    @asynccontextmanager
    async def subscribe(
        self, content_topic: str, *, since_ms: int | None = None
    ) -> AsyncIterator[Subscription]:
        """Receive what is sent on a topic while the context is open.

        Raises:
            MessagingError: the node cannot be reached or does not let us read.

        """
        self._client.name_topic(content_topic)
        # A header may come long before its payload, when that is too large to travel with it.
        wanted = Subscribe(namespaces=[topic_namespace(content_topic)], after=LATEST, blobs="later")
        events = subscribe_async(self._client, wanted, retry=self._retry)
        async with aclosing(events):
            try:
                with anyio.fail_after(self._live_s()):
                    early = await _until_live(events)
            except TimeoutError as error:
                raise MessagingError(
                    "the relay did not finish sending its stored messages within "
                    f"{self._live_s():g} s",
                    where=self._client.endpoint.authority,
                    hint="raise first_contact_s of Retry, or --connect-s of a command",
                ) from error
            except (ClientRefusedError, ClientRemoteError, ClientUnreachableError) as error:
                raise failed(error) from error
            # The subscription stands before history is read, so nothing falls between the two.
            payloads = self._payloads(wanted.namespaces[0], since_ms, early, events)
            async with aclosing(payloads):
                yield payloads

    def _live_s(self) -> float:
        wait_s = self._retry.first_contact_s if self._retry is not None else 0.0
        return wait_s + LIVE_MARGIN_S if wait_s else math.inf

    async def _payloads(
        self,
        parent: NamespaceId,
        since_ms: int | None,
        early: list[Message],
        events: AsyncGenerator[Event, None],
    ) -> AsyncGenerator[Envelope, None]:
        if since_ms is not None:
            fetches = FETCHES_MAX
            async with aclosing(self._history(parent, since_ms)) as held:
                async for message in held:
                    found = self._envelope(message) if message.blob else None
                    if found is None and message.header.blob_len and fetches:
                        fetches -= 1  # each may take as long as the node looks for it
                        found = await self._fetched(message)
                    if found is not None:
                        yield found
        for message in early:
            if message.blob:
                yield self._envelope(message)
        try:
            async for event in events:
                if isinstance(event, Message) and event.blob:
                    yield self._envelope(event)
        except (ClientRefusedError, ClientRemoteError, ClientUnreachableError) as error:
            raise failed(error) from error  # such as a revoked token

    def _envelope(self, message: Message) -> Envelope:
        assert message.blob is not None
        found = envelope_of(message.blob, message.header.blob_commitment)
        if message.header.sender_pub_key == self._sender.key.public_field:
            return OwnEnvelope(found.payload, found.hint, found.proof)
        return found

    async def _fetched(self, message: Message) -> Envelope | None:
        """Fetch the payload of a message that arrived without it; None if the node lacks it."""
        try:
            return await self.fetch_envelope("", message.header.blob_commitment)
        except MessagingError:
            return None  # the channel has it repaired

    async def _history(self, parent: NamespaceId, since_ms: int) -> AsyncGenerator[Message, None]:
        """Yield what the node holds of a topic, oldest first over all lanes; best effort."""
        async with AsyncExitStack() as stack:
            try:
                heads = await stack.enter_async_context(aclosing(self._client.heads(parent)))
                fresh = [head async for head in heads if head.latest_timestamp >= since_ms]
                if sum(bool(head.messages) for head in fresh) > LANES_MAX:
                    with suppress(ClientRefusedError):  # by an older relay, before any message
                        replay = await stack.enter_async_context(
                            aclosing(self._replay(parent, since_ms))
                        )
                        async for message in replay:
                            yield message
                        return
                fresh.sort(key=lambda head: (not head.messages, -head.latest_timestamp))
                first_of: list[tuple[int, int, Message]] = []
                lanes: list[AsyncGenerator[Message, None]] = []
                for number, head in enumerate(fresh[:LANES_MAX]):
                    query = Query(namespace_id=head.namespace_id, from_ms=max(0, since_ms))
                    lane = await stack.enter_async_context(aclosing(self._client.messages(query)))
                    lanes.append(lane)
                    await _push(first_of, number, lane)
                while first_of:
                    _, number, message = heapq.heappop(first_of)
                    yield message
                    await _push(first_of, number, lanes[number])
            except (ClientRefusedError, ClientRemoteError, ClientUnreachableError):
                return

    async def _replay(self, parent: NamespaceId, since_ms: int) -> AsyncGenerator[Message, None]:
        """Yield the stored messages of a topic from a time on, by a subscription of its own."""
        wanted = Subscribe(namespaces=[parent], since_ms=max(1, since_ms), gap_wait_ms=0)
        async with aclosing(subscribe_async(self._client, wanted, retry=self._retry)) as events:
            async for event in events:
                if isinstance(event, Live):
                    return
                if isinstance(event, Message):
                    yield event

    async def send(
        self, content_topic: str, payload: bytes, *, ephemeral: bool = False, proof: bytes = b""
    ) -> ChannelReceipt:
        """Publish a payload; returns when the node has it on disk and has sent it on.

        Relays keep every message for their time to live, so ``ephemeral`` changes nothing here.

        Raises:
            MessagingError: ``channel.messaging`` when trying again may help, ``channel.refused``
                when it cannot.

        """
        del ephemeral
        payload = attach_proof(payload, proof)
        if not 0 < len(payload) <= self._payload_bytes_max:
            raise MessagingError(
                f"a payload of {len(payload)} bytes",
                where=f"1 to {self._payload_bytes_max} bytes",
                code="channel.refused",
            )
        self._client.name_topic(content_topic)
        self._sender.bound_network = self._client.checks.bound_network
        return await self._lanes.send(content_topic, payload)

    async def fetch(self, content_topic: str, hint: bytes) -> bytes | None:
        """Return the payload with this commitment from the node, or None when it has none.

        Raises:
            MessagingError: the node cannot be asked.

        """
        found = await self.fetch_envelope(content_topic, hint)
        return None if found is None else found.payload

    async def fetch_envelope(self, content_topic: str, hint: bytes) -> Envelope | None:
        """As `fetch`, with the payload's rate limit proof."""
        if content_topic:
            self._client.name_topic(content_topic)
        try:
            payload = await self._client.blob(hint)
        except ClientRefusedError as error:
            if error.status == 404:
                return None
            raise failed(error) from error
        except (ClientRemoteError, ClientUnreachableError) as error:
            raise failed(error) from error
        return envelope_of(payload, hint) if payload and sha3_commitment(payload) == hint else None


async def _push(
    waiting: list[tuple[int, int, Message]], number: int, lane: AsyncGenerator[Message, None]
) -> None:
    """Add the next message of a lane, if there is one."""
    message = await anext(lane, None)
    if message is not None:
        heapq.heappush(waiting, (message.header.timestamp, number, message))


async def _until_live(events: AsyncGenerator[Event, None]) -> list[Message]:
    """Return the messages that arrive before `Live`; new lanes may have begun meanwhile."""
    early: list[Message] = []
    async for event in events:
        if isinstance(event, Message):
            early.append(event)
        elif isinstance(event, Live):
            break
    return early
