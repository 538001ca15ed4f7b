"""The path of a message through the router: from bytes to `Validate`, and on to other peers.

Each topic has a quota of bytes per second, so that none takes the whole node. A message is checked
against it before validation and charged when it is accepted, so forged ones cost the topic nothing.
The limits on pending messages bound how many pass before the first is charged.

A header has two topics, its namespace's and ``headers/global``, but crosses a connection once. A
peer that subscribes to both gets the namespace's message, with the header and maybe the blob. From
it, each such relay derives the other message for peers that subscribe to ``headers/global`` only.

Source: LP-6420 §2.2, §4.2, §4.3, §5; LP-6420, Security Considerations; 20-47; decisions G1, G2, G3,
G4, G16, G19, G24, G34, G42; ADR 0009.
"""

import hashlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

from luxrelay.base.token_bucket import TokenBucket
from luxrelay.bus import VerdictKind
from luxrelay.errors import EnvelopeError, GossipArgumentError
from luxrelay.gossip.actions import Action, Deliver, Validate
from luxrelay.gossip.announcements import BlobAvailabilityHint, for_headers_global, parent_named
from luxrelay.gossip.envelope import CARRIED, VERSION, MessageType, RelayMessage, relay_message_id
from luxrelay.gossip.lazy import Lazy
from luxrelay.gossip.mesh import Mesh
from luxrelay.gossip.message_keys import EnvelopeDigest, Slot
from luxrelay.gossip.params import GossipParams
from luxrelay.gossip.peer_ids import PeerId
from luxrelay.gossip.peers import PeerState, PeerTable
from luxrelay.gossip.pending import PendingMessage
from luxrelay.gossip.rpc import encode_message
from luxrelay.gossip.score import UNREADABLE, Scores
from luxrelay.gossip.seen import CachedMessage, Memory
from luxrelay.gossip.stats import GossipStats
from luxrelay.gossip.topics import (
    TopicKind,
    fold_topic,
    global_topic,
    parse_topic,
    topic_for_namespace,
)

BURST_S: Final = 3.0
"""The burst of a topic's quota, in seconds of its rate."""


class TopicQuota:
    """One bucket of bytes for each topic in use; a rate of 0 limits nothing."""

    __slots__ = ("_buckets", "_rate")

    def __init__(self, bytes_per_s: float) -> None:
        self._rate = bytes_per_s
        self._buckets: dict[str, TokenBucket] = {}

    def __len__(self) -> int:
        return len(self._buckets)

    def exceeded(self, topic: str, now: float) -> bool:
        """Return True while nothing is left for a topic."""
        return topic in self._buckets and self._buckets[topic].refill(now) <= 0

    def take(self, topic: str, size: int, now: float) -> None:
        """Charge an accepted message; this may overdraw the bucket."""
        if self._rate:
            bucket = self._buckets.get(topic)
            if bucket is None:
                bucket = TokenBucket.full(self._rate, self._rate * BURST_S, now)
                self._buckets[topic] = bucket
            elif now > bucket.at:  # the messages of a batch have one time
                bucket.refill(now)
            bucket.level -= size

    def forget(self, topic: str) -> None:
        """Forget a topic that we left."""
        self._buckets.pop(topic, None)


_HEADERS: Final = CARRIED[TopicKind.HEADERS_GLOBAL]
_TYPE_BYTES: Final = frozenset({b"", *(bytes([kind]) for kind in MessageType)})


class Flow:
    """Receives messages, drops duplicates, and forwards the accepted ones."""

    def __init__(
        self,
        params: GossipParams,
        *,
        peers: PeerTable,
        mesh: Mesh,
        lazy: Lazy,
        memory: Memory,
        scores: Scores,
        stats: GossipStats,
        actions: list[Action],
    ) -> None:
        self._params = params
        self._scores = scores
        self._peers = peers
        self._mesh = mesh
        self._lazy = lazy
        self._memory = memory
        self._stats = stats
        self._actions = actions
        self.quota = TopicQuota(params.topic_bytes_per_s)
        """Bytes accepted on each topic."""

    def on_messages(
        self, state: PeerState, messages: Sequence[tuple[str, bytes]], now: float
    ) -> None:
        """Handle the messages of a frame, each with its topic in the peer's spelling."""
        for spelled, data in messages:
            self.on_message(state, spelled, data, now)

    def on_message(self, state: PeerState, spelled: str, data: bytes, now: float) -> None:
        """Ask for the verdict on a message, unless its bytes are known (LP-6420 §4.2; 20-18).

        The digest of the bytes identifies most duplicates before anything is decoded.
        """
        self._stats.received += 1
        state.stats.received += 1
        state.delivered_at = now
        topic = spelled if spelled in self._mesh.topics else fold_topic(spelled)
        if topic is None or topic not in self._mesh.topics:
            self._stats.unwanted += 1
            return
        self._stats.topics[topic].received += 1
        if len(data) > self._params.message_max:
            self.malformed(state, topic=topic)
            return
        self._take(state, topic, data, now)

    def _take(self, state: PeerState, topic: str, data: bytes, now: float) -> None:
        """Handle an envelope of an allowed size on a subscribed topic."""
        # Every mesh peer sends or announces each message, so most envelopes are duplicates that
        # this digest identifies without decoding.
        digest = EnvelopeDigest(hashlib.sha256(data).digest())
        if self._known(state, topic, digest, data, now):
            return
        message = self._open(state, topic, data)
        if message is None:
            return
        try:
            slot = (topic, relay_message_id(message))
            hint = None if message.type is not MessageType.BLOB_HINT else _hint_of(message)
        except EnvelopeError:
            self.malformed(state, topic=topic)
            return
        if self._is_copy(state, slot, message, now):
            return
        if not self._wants(state, slot, hint, kind=message.type, size=len(data), now=now):
            self._lazy.kept(slot, state)
            return
        pending = self._memory.pending.add(
            state.peer, slot=slot, digest=digest, kind=message.type, data=data, now=now
        )
        pending.hint = hint
        pending.holders.update(self._lazy.arrived(slot, state, now))
        self._actions.append(
            Validate(token=pending.token, peer=state.peer, topic=topic, message=message, data=data)
        )

    def on_verdict(self, token: int, kind: VerdictKind, now: float) -> list[PeerState]:
        """Apply a verdict; return the peers to blame for a rejection (20-57)."""
        pending = self._memory.pending.take(token)
        if pending is None:
            self._stats.strangers += 1
            return []
        if kind is VerdictKind.ACCEPT:
            self._accept(pending, now)
            return []
        return self._fail(pending, pending.digest, kind, now)

    def on_verdicts(self, token: int, kinds: Sequence[VerdictKind], now: float) -> list[PeerState]:
        """Do as `on_verdict` does, given a verdict for each message of the validation."""
        return self.on_verdict(token, kinds[0], now)

    def _fail(
        self, pending: PendingMessage, key: EnvelopeDigest, kind: VerdictKind, now: float
    ) -> list[PeerState]:
        """Remember and count a message that is not accepted; return the peers to blame."""
        if kind is VerdictKind.IGNORE:
            self._memory.failures.add(key, kind, now + self._params.ignored_ttl_s)
            self._ignored(self._peers.get(next(iter(pending.senders))), pending.slot[0])
            return []
        self._memory.failures.add(key, kind, now + self._params.rejected_ttl_s)
        found = [self._peers.get(peer) for peer in pending.senders]
        culprits = [state for state in found if state is not None]
        for state in culprits:
            self._rejected(state, pending.slot[0])
        if not culprits:
            self._stats.rejected += 1
            self._stats.of_topic(pending.slot[0]).rejected += 1
        return culprits

    def publish(self, topic: str, data: bytes, now: float) -> int:
        """Publish a message; return the number of peers it is sent to (LP-6420 §4.1, §4.2).

        Raises:
            GossipArgumentError: the bytes are no envelope for this topic.

        """
        try:
            message = RelayMessage.decode(data)
            slot = (topic, relay_message_id(message))
            hint = _hint_of(message)
        except EnvelopeError as error:
            raise GossipArgumentError(
                f"what is published is no envelope: {error.what}", where=topic
            ) from error
        if not self._fits(topic, message) or len(data) > self._params.message_max:
            raise GossipArgumentError(
                f"type {message.type.name} for {message.topic!r} does not go here", where=topic
            )
        digest = EnvelopeDigest(hashlib.sha256(data).digest())
        if not self._memory.learn(slot, digest, now, hint):
            self._stats.duplicates += 1
            return 0
        self._memory.delivered.add(slot[1], now)
        self._count_published(topic, 1)
        pending = self._memory.pending.by_digest(digest)
        # Do not send it to peers that sent it to us just before we published it.
        spared = set(pending.senders) if pending is not None else set()
        self._memory.echoes.published(slot, digest)
        for peer in spared:
            self._memory.echoes.sent(digest, peer)
        # The frame is encoded once for all peers that spell the topic alike.
        cached = self._keep(slot, data, self._beside(slot, data, message) if hint is None else "")
        count = 0
        threshold = self._scores.params.publish_threshold
        for peer, state in self._mesh.publish_peers(topic, now).items():
            if (
                peer not in spared
                and not state.has_beside(cached.beside)
                and state.score >= threshold
                and not self._skip_slow(state)
                and state.outbox.message(cached.wire(state.spell(topic)))
            ):
                count += 1
        return count

    def needs_global(self, topic: str) -> bool:
        """Return False if all subscribers of ``headers/global`` get the header on ``topic``."""
        name = self._headers_of(topic)
        # Copy, since other threads call this. With no subscriber it is cached for the first.
        followers = list(self._peers.subscribers(name).values())
        covered = followers and all(state.has_beside(topic) for state in followers)
        return not (covered and topic in self._mesh.topics)

    def malformed(self, state: PeerState, count: int = 1, topic: str = UNREADABLE) -> None:
        """Count frames or messages that could not be read."""
        self._stats.malformed += count
        state.stats.malformed += count
        if topic != UNREADABLE:
            self._stats.of_topic(topic).rejected += count
        self._scores.invalid(state.ledger, topic, count)
        state.suspect = True

    def _count_published(self, topic: str, count: int) -> None:
        self._stats.published += count
        counters = self._stats.topics.get(topic)
        if counters is None:
            counters = self._stats.follow(topic, self._params.topics_max)
        counters.published += count

    def _is_copy(self, state: PeerState, slot: Slot, message: RelayMessage, now: float) -> bool:  # noqa: ARG002
        """Return True, and count, when the same message was accepted in another envelope."""
        return False  # without batches that is left to the validator

    def _wants(
        self,
        state: PeerState,
        slot: Slot,
        hint: BlobAvailabilityHint | None,
        *,
        kind: MessageType,
        size: int,
        now: float,
    ) -> bool:
        """Return False, and count why, when a well-formed message is not worth a validation."""
        if hint is not None and not self._memory.hints.news(slot, hint):
            self._duplicate(state, slot[0])
            return False
        if self._memory.seen_of(kind).full(slot):
            self._stats.contended += 1
        elif not state.unmetered and self.quota.exceeded(slot[0], now):
            self._stats.throttled += 1
            state.throttled = True
        elif not self._memory.pending.room(state.peer, size):
            self._stats.busy += 1
            state.throttled = True
        else:
            return True
        state.stats.ignored += 1
        return False

    def _known(
        self, state: PeerState, topic: str, digest: EnvelopeDigest, data: bytes, now: float
    ) -> bool:
        """Return True, and count it, if exactly these bytes were seen before.

        A copy of a message in validation shares its verdict: the copy's sender is not sent the
        message, and is blamed too if it is rejected.
        """
        self._memory.echoes.sent(digest, state.peer)
        pending = self._memory.pending.by_digest(digest)
        if pending is not None:
            pending.add_sender(state.peer, self._params.peers_max)
        elif not self._memory.accepted(digest):
            failure = self._memory.failures.verdict(digest, now)
            if failure is None:
                return False
            if failure is VerdictKind.REJECT:
                self._rejected(state, topic)
            else:
                self._ignored(state, topic)
                self._keeps_promise(state, topic, data)
            return True
        else:
            self._memory.sighted(digest, now)
            self._scores.duplicate(state.ledger, digest, now)
        self._duplicate(state, topic)
        return True

    def _duplicate(self, state: PeerState, topic: str, count: int = 1) -> None:
        self._stats.duplicates += count
        state.stats.duplicates += count
        self._stats.topics[topic].duplicates += count

    def _keeps_promise(self, state: PeerState, topic: str, data: bytes) -> None:
        """Credit a requested message as delivered, even though we recently ignored those bytes."""
        if state.wanted:
            with suppress(EnvelopeError):
                self._lazy.kept((topic, relay_message_id(RelayMessage.decode(data))), state)

    def _open(self, state: PeerState, topic: str, data: bytes) -> RelayMessage | None:
        """Return the envelope, or None after counting what is wrong with it (20-08, 20-33)."""
        try:
            message = RelayMessage.decode(data)
        except EnvelopeError:
            if data[:1] == bytes([VERSION]) and data[1:2] not in _TYPE_BYTES:
                # An unknown type is an explicit rejection: no type is accepted by default.
                self._rejected(state, topic)
            else:
                self.malformed(state, topic=topic)
            return None
        if self._fits(topic, message):
            return message
        self._rejected(state, topic)
        return None

    @staticmethod
    def _fits(topic: str, message: RelayMessage) -> bool:
        """Return True when the envelope names this topic and the topic carries its type."""
        return (
            message.topic == topic or fold_topic(message.topic) == topic
        ) and message.type in CARRIED[parse_topic(topic).kind]

    def _accept(self, pending: PendingMessage, now: float) -> None:
        """Remember, forward and deliver an accepted message."""
        topic, message_id = pending.slot
        if not self._memory.learn(pending.slot, pending.digest, now, pending.hint):
            # Published by ourselves meanwhile, or the slot filled up with other envelopes.
            self._stats.contended += 1
            return
        self._stats.accepted += 1
        self._credit(pending, (pending.digest,), now)
        beside = ""
        if pending.kind in _HEADERS:
            beside = self._beside(pending.slot, pending.data)
            self._forward_to_global(pending, now)
        cached = self._keep(pending.slot, pending.data, beside)
        mesh = self._mesh.topics.get(topic)
        if mesh is None:
            return
        self._stats.topics[topic].accepted += 1
        self._stats.forward_ms.observe((now - pending.since) * 1000)
        self._charge(pending, len(pending.data), now)
        self._forward(mesh, pending, cached)
        # An accepted hint has new information under the same id.
        if self._memory.delivered.add(message_id, now) or pending.hint is not None:
            self._stats.delivered += 1
            self._actions.append(Deliver(topic=topic, data=pending.data, message_id=message_id))

    def _charge(self, pending: PendingMessage, size: int, now: float) -> None:
        """Charge accepted bytes to their topic's quota, unless their sender is exempt."""
        source = self._peers.get(next(iter(pending.senders)))
        if source is None or not source.unmetered:
            self.quota.take(pending.slot[0], size, now)

    def _forward(
        self, mesh: Mapping[PeerId, PeerState], pending: PendingMessage, cached: CachedMessage
    ) -> None:
        """Send an accepted message to the mesh peers that are not known to have it (20-19)."""
        topic, message_id = pending.slot
        large = len(pending.data) >= self._params.idontwant_size_min
        first = self._memory.seen_of(pending.kind).count(pending.slot) == 1
        lazy = first and len(pending.data) >= self._params.lazy_push_size_min
        for peer, state in mesh.items():
            if peer in pending.senders or state.has_beside(cached.beside):
                continue
            holds = peer in pending.holders
            if holds or (state.declined and first and message_id in state.declined):
                self._stats.idontwant_heeded += not holds
                if large and state.lazy_pushes:  # or it would push its copy to us after all
                    self._lazy.decline(state, message_id)
                continue
            if lazy and self._lazy.push(state, cached):
                continue
            if large:
                self._lazy.decline(state, message_id)
            if state.outbox.message(cached.wire(state.spell(topic))):
                self._stats.forwarded += 1

    def _skip_slow(self, state: PeerState, count: int = 1) -> bool:
        """Return True, and count it, for a slow peer, which fetches by IWANT or catch-up."""
        self._stats.slow_spared += count * state.slow
        return state.slow

    def _beside(self, slot: Slot, data: bytes, message: RelayMessage | None = None) -> str:
        """Return the namespace topic on which we also send this ``headers/global`` header.

        Empty for other topics, and for a header that we received only on ``headers/global``,
        because we may then be its only path to a part of the namespace's mesh.
        """
        topic = parse_topic(slot[0])
        if topic.kind is not TopicKind.HEADERS_GLOBAL:
            return ""
        parent = parent_named(message or RelayMessage.decode(data))
        other = topic_for_namespace(topic.network, parent)
        return other if self._memory.has((other, slot[1])) else ""

    def _forward_to_global(self, pending: PendingMessage, now: float) -> None:
        """Forward a namespace's header to peers that subscribe only to ``headers/global``.

        Without such peers no envelope is made; one that joins later finds it by set reconciliation.
        """
        topic, message_id = pending.slot
        name = self._headers_of(topic)
        if not name or self._memory.has((name, message_id)):
            return
        mesh = self._mesh.topics[name]
        if all(state.has_beside(topic) for state in self._peers.subscribers(name).values()):
            return
        data = for_headers_global(RelayMessage.decode(pending.data), parse_topic(topic)).encode()
        digest = EnvelopeDigest(hashlib.sha256(data).digest())
        if not self._memory.learn((name, message_id), digest, now, None):
            return
        cached = self._keep((name, message_id), data, topic)
        for peer, state in mesh.items():
            # A peer that published to the namespace without subscribing has the header already.
            if state.has_beside(topic) or peer in pending.senders:
                continue
            if state.outbox.message(cached.wire(state.spell(name))):
                self._stats.passed_on += 1

    def _keep(self, slot: Slot, data: bytes, beside: str) -> CachedMessage:
        cached = CachedMessage(slot[0], slot[1], encode_message(slot[0], data), beside)
        self._memory.cache.put(cached)
        return cached

    def _credit(
        self, pending: PendingMessage, digests: Sequence[EnvelopeDigest], now: float
    ) -> None:
        """Credit accepted messages to their senders; the first may have disconnected."""
        source = self._peers.get(next(iter(pending.senders)))
        if source is None:
            return
        source.stats.accepted += len(digests)
        ledgers = [source.ledger]
        if len(pending.senders) > 1:
            found = map(self._peers.get, pending.senders)
            ledgers += [s.ledger for s in found if s is not None and s is not source]
        beside = self._headers_of(pending.slot[0])
        for digest in digests:
            self._scores.accepted(ledgers, pending.slot[0], digest, now, beside=beside)

    def _headers_of(self, topic: str) -> str:
        """Return ``headers/global`` of a namespace topic's network; empty unless subscribed."""
        parsed = parse_topic(topic)
        if parsed.kind is not TopicKind.NAMESPACE:
            return ""
        name = global_topic(parsed.network, TopicKind.HEADERS_GLOBAL)
        return name if name in self._mesh.topics else ""

    def _ignored(self, state: PeerState | None, topic: str) -> None:
        self._stats.ignored += 1
        self._stats.of_topic(topic).ignored += 1
        if state is not None:
            state.stats.ignored += 1

    def _rejected(self, state: PeerState, topic: str) -> None:
        self._stats.rejected += 1
        self._stats.of_topic(topic).rejected += 1
        state.stats.rejected += 1
        self._scores.invalid(state.ledger, topic)
        state.suspect = True


def _hint_of(message: RelayMessage) -> BlobAvailabilityHint | None:
    """Return the decoded hint, or None for another type; raises `EnvelopeError` if malformed."""
    if message.type is MessageType.BLOB_HINT:
        return BlobAvailabilityHint.decode(message.payload)
    return None
