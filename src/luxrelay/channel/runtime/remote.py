"""`RemoteMessaging`: the channel's transport through a running node's gateway.

Each payload is one message in the sender's own lane of the content topic's namespace (J6), so any
number of participants write without an agreement. Receiving is a subscription that resumes by
itself after a lost connection; a payload's name for `fetch` is its blob's commitment.

Source: docs/how-to/use-a-channel.md; J6, J7.
"""

import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass

from luxrelay.bus import FeePayer, SigningKey, sha3_commitment
from luxrelay.bus.prepaid import PrepaidPayer
from luxrelay.channel.proof_frame import OVERHEAD_BYTES_MAX, attach_proof
from luxrelay.channel.runtime.lanes import ChannelLanes, failed
from luxrelay.channel.runtime.messaging import (
    PAYLOAD_BYTES_MAX,
    ChannelReceipt,
    Envelope,
    Subscription,
    envelope_of,
)
from luxrelay.channel.runtime.receiving import subscription
from luxrelay.client import AsyncClient, AsyncRelayClient, PublisherConfig
from luxrelay.client.connection import CONNECT_S, Connection
from luxrelay.client.core.lanes.sender import SenderContext
from luxrelay.client.core.network import NetworkIdentity
from luxrelay.client.io.failover import relays_of
from luxrelay.client.io.http_relay import HttpRelay
from luxrelay.client.state.recorder import Recorder
from luxrelay.errors import (
    ClientRefusedError,
    ClientRemoteError,
    ClientUnreachableError,
    MessagingError,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class _ConnectionOf(Connection):
    """The relays, token and checks of an existing client for single calls."""

    calls: AsyncRelayClient

    def async_client(self) -> AsyncRelayClient:
        return self.calls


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
        policy_hash: The hash of every topic's policy; if empty, that of the relay's policy in
            force.
        connect_s: Seconds for which `subscribe` tries a relay that has never answered.
        clock_ms: Unix milliseconds; for tests.
        fee: Pays for every payload; what it does not cover is refused.
        remember: Keep the last acknowledged sequence of each lane in the user's state folder, as
            `Client` does for a key file.
    """

    def __init__(
        self,
        client: AsyncRelayClient,
        key: SigningKey,
        *,
        payload_bytes_max: int = PAYLOAD_BYTES_MAX,
        policy_hash: bytes = b"",
        connect_s: float = CONNECT_S,
        clock_ms: Callable[[], int] = wall_clock_ms,
        fee: PrepaidPayer | FeePayer | None = None,
        remember: bool = False,
    ) -> None:
        self._client = client
        self._payload_bytes_max = payload_bytes_max
        self._clock_ms = clock_ms
        self._relay = _ConnectionOf(url=client.endpoint.place, connect_s=connect_s, calls=client)
        config = PublisherConfig(clock_ms=clock_ms, remember=remember)
        self._sender = SenderContext(
            key=key, config=config, recorder=Recorder, fee=fee, policy_hash=policy_hash
        )
        self._lanes = ChannelLanes(
            self._sender,
            lambda runtime: relays_of(client).map(lambda each: HttpRelay(each, runtime)),
        )

    network: NetworkIdentity | None = None
    """The relays' network, from the first subscription on."""
    carries_proofs = True
    """A rate limit proof travels in the blob, before the payload."""
    proof_overhead_bytes = OVERHEAD_BYTES_MAX
    """The most that a proof takes of `payload_bytes_max`."""

    @property
    def payload_bytes_max(self) -> int:
        """The longest payload that `send` takes, bytes."""
        return self._payload_bytes_max

    def declare_encrypted(self, content_topic: str) -> None:
        """Say that a topic's payloads are encrypted, which its policy may require."""
        self._sender.encrypted.add(content_topic)

    def clock_ms(self) -> int:
        """Return Unix milliseconds; from the first subscription on, corrected by the relays'."""
        return self._clock_ms()

    @asynccontextmanager
    async def subscribe(
        self, content_topic: str, *, since_ms: int | None = None
    ) -> AsyncIterator[Subscription]:
        """Receive what is sent on a topic while the context is open.

        Raises:
            MessagingError: the node cannot be reached or does not let us read.

        """
        self._client.name_topic(content_topic)
        own_key = self._sender.key.public_field
        async with (
            AsyncClient(self._relay, lazy=True) as client,
            subscription(client, content_topic, since_ms, own_key) as envelopes,
        ):
            self._clock_ms = client._core.relay_time_ms  # noqa: SLF001
            self.network = client._core.network  # noqa: SLF001
            yield envelopes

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
        """Fetch as `fetch` does, with the payload's rate limit proof."""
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
