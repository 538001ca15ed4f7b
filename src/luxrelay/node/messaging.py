"""`NodeMessaging`: the layer below channels that live in the node's own process.

As `luxrelay.channel.runtime.remote` through a gateway, each payload is a message in the node's own
lane of the topic's namespace; what arrives is reported by the node's feed and read from its store,
a payload that is fetched later when it has come. The objects live on the node's trio loop; the
store and ingest are called in worker threads.

Source: docs/how-to/use-a-channel.md; J6, J7, C10.
"""

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final, Self

import trio

from luxrelay.bus import (
    ContentId,
    FeePayer,
    NamespaceId,
    SigningKey,
    topic_namespace,
)
from luxrelay.bus.answers import SeqRange
from luxrelay.bus.constants import HASH_BYTES
from luxrelay.bus.policy import EncryptionMode, default_policy_hash
from luxrelay.bus.prepaid import PrepaidPayer
from luxrelay.channel import ChannelDefaults, ChannelReceipt, Envelope, Subscription
from luxrelay.channel.proof_frame import OVERHEAD_BYTES_MAX, attach_proof
from luxrelay.channel.runtime.lanes import ChannelLanes
from luxrelay.channel.runtime.messaging import PAYLOAD_BYTES_MAX, envelope_of
from luxrelay.client import Outgoing, Receipt
from luxrelay.client.config import PublisherConfig
from luxrelay.client.core.lanes.inline import PlainRelay
from luxrelay.client.core.lanes.sender import SenderContext
from luxrelay.client.core.ports import LaneStatus, Limits, ReplicaRequirement
from luxrelay.client.core.relay_choice import RelayChoice
from luxrelay.client.state.recorder import Recorder
from luxrelay.errors import GatewayError, LuxRelayError, MessagingError
from luxrelay.node.core.commit.startup import StartupBarrier
from luxrelay.node.core.feed import CommitFeed, CommitNotice
from luxrelay.node.core.topics.directory import TopicDirectory
from luxrelay.node.store import RelayStore, StoredMessage, layout
from luxrelay.sync import PublishItem
from luxrelay.sync.messages import PublishReceipt, QuotaUse

if TYPE_CHECKING:
    from luxrelay.node.assembly import Parts
    from luxrelay.node.config.loading import NodeConfig

WAITING_MAX: Final = 4096
"""Notes of stored messages that wait for a subscriber; more are dropped and counted."""
READ_MAX: Final = 64
"""Messages read for a subscriber at once."""
_HOLES_MAX: Final = 100


@dataclass(frozen=True, slots=True, kw_only=True)
class MessagingParts:
    """The parts of a node that `NodeMessaging` uses."""

    store: RelayStore
    feed: CommitFeed
    publish: Callable[[Sequence[PublishItem]], Sequence[PublishReceipt]]
    """May block; called in a worker thread."""
    quotas: Callable[[Sequence[bytes]], Sequence[QuotaUse]]
    key: SigningKey
    """Whose lanes it writes."""
    carries: Callable[[NamespaceId], bool]
    """Whether the node follows a namespace that is asked for, from now on if need be; may block,
    called in a worker thread."""
    policy_hash: Callable[[NamespaceId], bytes | None]
    """The policy in force in a namespace; None when the node does not carry it."""
    blob: Callable[[bytes], bytes | None]
    """A blob by its commitment, ours or a peer's; may block, called in a worker thread."""
    clock_ms: Callable[[], int]
    payload_bytes_max: int = PAYLOAD_BYTES_MAX
    """Longest payload that is taken: as long as the longest blob the node keeps, or less."""
    encryption: Callable[[NamespaceId], str] = lambda _: ""
    """Returns the encryption mode of a topic's policy; empty for plaintext."""
    bound_network: str = ""
    """Name of a network with bound signatures; empty for those of LP-6411."""
    fee: PrepaidPayer | FeePayer | None = None
    barrier: StartupBarrier = field(default_factory=StartupBarrier)
    """A sender waits here for the first catch-up, or it could sign after an outdated head."""
    defaults: ChannelDefaults = field(default_factory=ChannelDefaults)
    """What channels over it have when their openers say nothing else."""
    names: TopicDirectory | None = None
    """Learns the names of its topics, by which a pattern carries them."""


class _OwnRelay(PlainRelay):
    """The node itself, as the relay of the client's lanes."""

    def __init__(self, parts: MessagingParts, topic: str = "") -> None:
        self._parts, self._topic = parts, topic

    def naming(self, topics: Sequence[str]) -> Self:
        return type(self)(self._parts, *topics[:1])

    async def limits(self) -> Limits:
        return Limits()

    async def lane_status(self, parent: NamespaceId, lane: NamespaceId) -> LaneStatus:
        parts = self._parts

        def read() -> LaneStatus:
            if not (early := parts.barrier.hold()).accepted:
                raise MessagingError(early.reason)
            parts.barrier.before_head(lane)
            holes = [SeqRange(*each) for each in parts.store.gaps(lane, _HOLES_MAX)]
            policy_hash = parts.policy_hash(parent) or default_policy_hash(parent)
            head = parts.store.head(lane).answer(None)
            return LaneStatus(head, holes, policy_hash, encryption=parts.encryption(parent))

        return await trio.to_thread.run_sync(read)

    async def quota(self, account: bytes) -> QuotaUse:
        return self._parts.quotas([account])[0]

    async def submit(
        self, messages: Sequence[Outgoing], _: ReplicaRequirement | None
    ) -> list[Receipt]:
        items = [
            PublishItem(header=x.header, blob=x.blob, parent_id=x.parent, topic=self._topic)
            for x in messages
        ]
        return list(await trio.to_thread.run_sync(self._parts.publish, items))


class NodeMessaging:
    """Speaks through this node; fits `luxrelay.channel.Messaging`."""

    def __init__(self, parts: MessagingParts) -> None:
        self._parts = parts
        config = PublisherConfig(clock_ms=parts.clock_ms, remember=False)
        self._sender = SenderContext(
            key=parts.key,
            config=config,
            recorder=Recorder,
            fee=parts.fee,
            bound_network=parts.bound_network,
        )
        self._lanes = ChannelLanes(
            self._sender, lambda _: RelayChoice([_OwnRelay(parts)], ["this node"])
        )
        self._subscribers: dict[_UnreadNotices, None] = {}
        self.closed = False
        """The node has stopped."""
        self.sent = 0
        """Payloads that the node has taken."""
        self.received = 0
        """Payloads delivered to subscribers."""
        self.dropped = 0
        """Notices dropped because a subscriber's queue was full."""

    carries_proofs = True
    """A rate limit proof travels in the blob, before the payload."""
    proof_overhead_bytes = OVERHEAD_BYTES_MAX
    """The most that a proof takes of `payload_bytes_max`."""

    @property
    def payload_bytes_max(self) -> int:
        """The longest payload that `send` takes, bytes."""
        return self._parts.payload_bytes_max

    def declare_encrypted(self, content_topic: str) -> None:
        """Say that a topic's payloads are encrypted, which its policy may require."""
        self._sender.encrypted.add(content_topic)

    async def channel_defaults(self) -> ChannelDefaults:
        """Return what the node's configuration says of channels."""
        await trio.lowlevel.checkpoint()
        return self._parts.defaults

    def close(self) -> None:
        """End every subscription: the node stops, and its channels with it."""
        self.closed = True
        for notes in self._subscribers:
            notes.wake()

    async def _named(self, content_topic: str) -> NamespaceId:
        """Return the namespace of a topic, once the node knows its name."""
        parent, names = topic_namespace(content_topic), self._parts.names
        if names is not None and not names.name_of(parent):
            await trio.to_thread.run_sync(names.learn, [content_topic])
        return parent

    @asynccontextmanager
    async def subscribe(
        self, content_topic: str, *, since_ms: int | None = None
    ) -> AsyncIterator[Subscription]:
        """Receive what is stored of a topic while the context is open.

        Raises:
            MessagingError: ``channel.refused``: the node does not carry its namespace.

        """
        parent = await self._named(content_topic)
        try:
            hosted = await trio.to_thread.run_sync(self._parts.carries, parent)
        except GatewayError as error:
            raise MessagingError(
                error.what, where=error.where, hint=error.hint, code="channel.refused"
            ) from error
        if not hosted:
            raise _not_carried(content_topic)
        notes = _UnreadNotices(self)
        self._subscribers[notes] = None
        self._parts.feed.follow([parent], notes)
        try:
            await trio.lowlevel.checkpoint()
            payloads = self._payloads(parent, since_ms, notes)
            async with aclosing(payloads):
                yield payloads
        finally:
            self._parts.feed.leave([parent], notes)
            del self._subscribers[notes]

    async def _payloads(
        self, parent: NamespaceId, since_ms: int | None, notes: _UnreadNotices
    ) -> AsyncGenerator[Envelope]:
        if since_ms is not None:
            held = await trio.to_thread.run_sync(partial(self._history, parent, since_ms))
            for message in held:
                if message.blob:
                    yield self._told(message)
        while wanted := await notes.next():
            read = partial(self._parts.store.get_contents, wanted, self._parts.clock_ms())
            try:
                found, _ = await trio.to_thread.run_sync(read)
            except LuxRelayError:
                return  # the store has closed, and with it the layer
            for message in found:
                if message.blob:
                    yield self._told(message)

    def _told(self, message: StoredMessage) -> Envelope:
        assert message.blob is not None
        self.received += 1
        return envelope_of(message.blob, message.header.blob_commitment)

    def _history(self, parent: NamespaceId, since_ms: int) -> list[StoredMessage]:
        """Return the newest `WAITING_MAX` messages since then, oldest first; a worker thread."""
        store, now_ms = self._parts.store, self._parts.clock_ms()
        keys = reversed(store.newest_keys(parent, WAITING_MAX, now_ms))
        wanted = (ContentId(x[-HASH_BYTES:]) for x in keys if layout.read_u64(x) >= since_ms)
        return [message for each in wanted for message in store.get_contents([each], now_ms)[0]]

    async def send(
        self, content_topic: str, payload: bytes, *, ephemeral: bool = False, proof: bytes = b""
    ) -> ChannelReceipt:
        """Publish a payload; returns when it is on disk and was sent on.

        The store keeps every message for its time to live, so ``ephemeral`` changes nothing.

        Raises:
            MessagingError: ``channel.messaging`` when trying again may help, ``channel.refused``
                when it cannot.

        """
        del ephemeral
        payload = attach_proof(payload, proof)
        if not 0 < len(payload) <= self.payload_bytes_max:
            raise MessagingError(
                f"a payload of {len(payload)} bytes",
                where=f"1 to {self.payload_bytes_max} bytes",
                code="channel.refused",
            )
        if self._parts.policy_hash(await self._named(content_topic)) is None:
            raise _not_carried(content_topic)
        receipt = await self._lanes.send(content_topic, payload)
        self.sent += 1
        return receipt

    async def fetch(self, content_topic: str, hint: bytes) -> bytes | None:
        """Return the payload with this commitment, or None when the store has none.

        Raises:
            MessagingError: the store cannot be read.

        """
        found = await self.fetch_envelope(content_topic, hint)
        return None if found is None else found.payload

    async def fetch_envelope(self, content_topic: str, hint: bytes) -> Envelope | None:
        """Fetch a payload as `fetch` does, and return it with its rate limit proof."""
        del content_topic
        try:
            blob = await trio.to_thread.run_sync(self._parts.blob, hint)
        except LuxRelayError as error:
            raise MessagingError(error.what, where=error.where) from error
        return None if blob is None else envelope_of(blob, hint)


class MessagingPool:
    """The layers that a running node lends to channels in its process: one for each key.

    Args:
        config: The node's configuration.
        parts: The node's parts.
        identity: The node's own key, for callers that give none.
        encryption_key: That of ``channel.encryption_key_file``; None without one.

    """

    def __init__(
        self, config: NodeConfig, parts: Parts, identity: SigningKey, encryption_key: bytes | None
    ) -> None:
        self._config = config
        self._parts = parts
        self._identity = identity
        self._defaults = config.channel.defaults(config.data_dir, encryption_key)
        self._layers: dict[bytes, NodeMessaging] = {}

    def of(
        self, key: SigningKey | None, fee: PrepaidPayer | FeePayer | None = None
    ) -> NodeMessaging:
        """Return the layer that writes the lanes of a key: two would sign one sequence twice."""
        key = key or self._identity
        found = self._layers.get(key.public_field)
        if found is None:
            found = self._layers[key.public_field] = NodeMessaging(self._made(key, fee))
        return found

    def _made(self, key: SigningKey, fee: PrepaidPayer | FeePayer | None) -> MessagingParts:
        config, parts = self._config, self._parts
        return MessagingParts(
            store=parts.store,
            feed=parts.feed,
            publish=lambda items: parts.client_ingest.publish(items, trusted=True),
            quotas=parts.ingest.quotas,
            key=key,
            carries=partial(parts.hosted.asked, trusted=True),
            policy_hash=self._policy_of,
            encryption=self._encryption_of,
            blob=parts.catch_up.blobs.get,
            clock_ms=parts.clock_ms,
            payload_bytes_max=min(PAYLOAD_BYTES_MAX, config.store_limits.largest_blob),
            bound_network=config.network if config.signing == "bound" else "",
            fee=fee,
            defaults=self._defaults,
            barrier=parts.barrier,
            names=parts.names,
        )

    def _encryption_of(self, parent: NamespaceId) -> str:
        modes = (
            x.encryption_mode for x in self._parts.client_ingest.policies(parent).values() if x
        )
        return next((x.name.lower() for x in modes if x is not EncryptionMode.PLAINTEXT), "")

    def _policy_of(self, parent: NamespaceId) -> bytes | None:
        hashes = list(self._parts.client_ingest.policies(parent))
        return hashes[0] if hashes else None

    def totals(self) -> dict[str, int]:
        """Return what went over all layers, for the metrics; any thread."""
        layers = list(self._layers.values())
        return {
            "sent": sum(layer.sent for layer in layers),
            "received": sum(layer.received for layer in layers),
            "dropped": sum(layer.dropped for layer in layers),
        }

    def close(self) -> None:
        """End what was lent: the node stops."""
        for layer in self._layers.values():
            layer.close()


class _UnreadNotices:
    """What was stored and not yet read for one subscriber; on the loop."""

    def __init__(self, messaging: NodeMessaging) -> None:
        self._messaging = messaging
        self._waiting: list[ContentId] = []
        self._changed = trio.Event()

    def note(self, notes: Sequence[CommitNotice]) -> None:
        """Learn of stored messages."""
        if notes[0].displaced:  # the channel above repairs what it lacks
            return
        taken = notes[: max(0, WAITING_MAX - len(self._waiting))]
        self._messaging.dropped += len(notes) - len(taken)  # the channel above has them repaired
        self._waiting += [note.content_id for note in taken]
        self._changed.set()

    def look_everywhere(self) -> None:
        """Record that notes were dropped."""
        self._messaging.dropped += 1

    def wake(self) -> None:
        """Wake the waiting task."""
        self._changed.set()

    async def next(self) -> list[ContentId]:
        """Return the oldest notes, once there are any; none when the node has stopped."""
        while not self._waiting and not self._messaging.closed:
            self._changed = trio.Event()
            await self._changed.wait()
        found, self._waiting = self._waiting[:READ_MAX], self._waiting[READ_MAX:]
        return found


def _not_carried(content_topic: str) -> MessagingError:
    return MessagingError(
        "this node does not carry the topic",
        where=content_topic[:80],
        hint="give it a [[namespace]] with this content_topic, or have it follow the namespace",
        code="channel.refused",
    )
