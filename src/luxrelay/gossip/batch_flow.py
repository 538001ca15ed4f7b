"""The path of a batch through the router: one validation, and one frame for each peer.

Ids, the seen set, the cache, scores and limits count messages, as for single envelopes. Because
relays sign new envelopes (`resign`), one message can arrive in many forms; it is known by its
`content_digest` once it is accepted, and by nothing but its envelope until then.

A batch is forwarded as it came only if every entry was new here and accepted. Otherwise the
accepted entries leave under our signature. So an honest relay never sends what it has not
validated, and a peer cannot make the mesh carry old messages again by adding a new one to them.

Source: LP-6420 §4.2, §4.3, §5; decisions G1, G34, G43.
"""

import hashlib
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from luxrelay.bus import NamespaceId, VerdictKind
from luxrelay.errors import EnvelopeError, GossipArgumentError
from luxrelay.gossip.actions import Deliver, Validate
from luxrelay.gossip.announcements import HeaderAnnouncement, decode_header_with_blob, parent_named
from luxrelay.gossip.batch import Entry, HeaderBatch, fits, is_batch, message_count
from luxrelay.gossip.envelope import PAYLOAD_MAX, MessageType, RelayMessage
from luxrelay.gossip.flow import Flow
from luxrelay.gossip.message_keys import EnvelopeDigest, Slot
from luxrelay.gossip.params import GossipParams
from luxrelay.gossip.peers import PeerState
from luxrelay.gossip.pending_batch import PendingBatch
from luxrelay.gossip.resign import BatchedMessage, EnvelopeSigner, OutgoingBatch, content_digest
from luxrelay.gossip.seen import CachedMessage
from luxrelay.gossip.topics import TopicKind, parse_topic, topic_for_namespace


class BatchFlow(Flow):
    """A `Flow` that also takes, forwards and publishes batches."""

    def __init__(self, params: GossipParams, signer: EnvelopeSigner, **parts: Any) -> None:
        super().__init__(params, **parts)
        self._signer = signer

    def on_messages(
        self, state: PeerState, messages: Sequence[tuple[str, bytes]], now: float
    ) -> None:
        """Handle the messages of a frame; each entry of a batch counts against its limit."""
        if sum(message_count(data) for _, data in messages) > self._params.messages_max:
            self.malformed(state)
        else:
            super().on_messages(state, messages, now)

    def publish(self, topic: str, data: bytes, now: float) -> int:
        """Publish as `Flow` does; a batch counts the peers that got all its new messages."""
        if not is_batch(data):
            return super().publish(topic, data, now)
        try:
            batch = _opened(topic, data)[1]
        except EnvelopeError as error:
            raise GossipArgumentError(f"no batch for here: {error.what}", where=topic) from error
        if not all(map(fits, batch.entries)):
            raise GossipArgumentError("an entry does not fit a batch", where=topic)
        messages = self._remember(self._messages(topic, batch.namespace_id, batch.entries), now)
        self._stats.duplicates += len(batch.entries) - len(messages)
        if not messages:
            return 0
        for message in messages:
            self._memory.delivered.add(message.message_id, now)
            self._memory.echoes.published((topic, message.message_id), message.digest)
        self._count_published(topic, len(messages))
        outgoing = OutgoingBatch(messages, data if len(messages) == len(batch.entries) else b"")
        count, threshold = 0, self._scores.params.publish_threshold
        for state in self._mesh.publish_peers(topic, now).values():
            wanted = _not_beside(state, messages)
            if wanted and state.score >= threshold and not self._skip_slow(state, len(wanted)):
                count += outgoing.send(state, wanted) == len(wanted)
        return count

    def on_verdict(self, token: int, kind: VerdictKind, now: float) -> list[PeerState]:
        """Apply a verdict as `Flow` does; for a batch it holds for each message."""
        pending = self._memory.pending.by_token(token)
        if isinstance(pending, PendingBatch):
            return self.on_verdicts(token, [kind] * len(pending.messages), now)
        return super().on_verdict(token, kind, now)

    def on_verdicts(self, token: int, kinds: Sequence[VerdictKind], now: float) -> list[PeerState]:
        """Apply the verdict on each message; return the peers that were penalized."""
        pending = self._memory.pending.by_token(token)
        if not isinstance(pending, PendingBatch):
            return super().on_verdicts(token, kinds, now)
        judged = list(zip(pending.messages, kinds, strict=True))
        self._memory.pending.take(token)
        accepted, culprits = [], list[PeerState]()
        for message, kind in judged:
            if kind is VerdictKind.ACCEPT:
                accepted.append(message)
            else:
                key = _failure_key(pending.digest, message.digest)
                culprits = self._fail(pending, key, kind, now) or culprits
        new = self._remember(accepted, now)
        self._stats.contended += len(accepted) - len(new)
        if new:
            self._accept_batch(pending, new, now)
        return culprits

    # On the way in.

    def _take(self, state: PeerState, topic: str, data: bytes, now: float) -> None:
        if not is_batch(data):
            super()._take(state, topic, data, now)
            return
        digest = EnvelopeDigest(hashlib.sha256(data).digest())
        if (pending := self._memory.pending.by_digest(digest)) is not None:
            pending.add_sender(state.peer, self._params.peers_max)
            self._count_received(state, topic, message_count(data) - 1)
            self._duplicate(state, topic, message_count(data))
            return
        try:
            envelope, batch = _opened(topic, data)
        except EnvelopeError:
            self.malformed(state, topic=topic)
            return
        self._count_received(state, topic, len(batch.entries) - 1)
        new = self._unknown(state, topic, digest, batch, now)
        if not (messages := self._admitted(state, topic, new, len(data), now)):
            return
        self._stats.batches += 1
        waiting = PendingBatch(messages, digest, data, now)
        self._memory.pending.insert(state.peer, waiting)
        if len(self._lazy):
            for slot in waiting.slots:
                for holder in self._lazy.arrived(slot, state, now):
                    waiting.note_holder(slot, holder, self._params.peers_max)
        self._actions.append(
            Validate(
                token=waiting.token,
                peer=state.peer,
                topic=topic,
                message=envelope,
                data=data,
                batch=replace(batch, entries=[message.entry for message in messages]),
            )
        )

    def _count_received(self, state: PeerState, topic: str, count: int) -> None:
        self._stats.received += count
        state.stats.received += count
        self._stats.topics[topic].received += count

    def _unknown(
        self, state: PeerState, topic: str, digest: EnvelopeDigest, batch: HeaderBatch, now: float
    ) -> list[BatchedMessage]:
        """Return the messages of a batch that have no verdict yet, and count the others."""
        entries = list(filter(fits, batch.entries))
        if len(entries) < len(batch.entries):
            self.malformed(state, len(batch.entries) - len(entries), topic)
        memory, new = self._memory, dict[EnvelopeDigest, BatchedMessage]()
        for entry in entries:
            # Each mesh peer sends a copy, so most entries end at this digest.
            content = content_digest(topic, batch.namespace_id, entry)
            if memory.seen.has_digest(content):
                self._count_copy(state, topic, content, now)
                continue
            message = BatchedMessage(topic, batch.namespace_id, entry, self._signer, content)
            slot = (topic, message.message_id)
            if content in new:
                self._duplicate(state, topic)
            elif (single := self._accepted_single(slot, content)) is not None:
                self._count_copy(state, topic, single, now)
            elif (kind := memory.failures.verdict(_failure_key(digest, content), now)) is None:
                new[content] = message
            elif kind is VerdictKind.REJECT:
                self._rejected(state, topic)
            else:
                self._ignored(state, topic)
                self._lazy.kept(slot, state)
        return list(new.values())

    def _admitted(
        self, state: PeerState, topic: str, messages: list[BatchedMessage], size: int, now: float
    ) -> list[BatchedMessage]:
        """Return those that the limits let into validation, and count the others."""
        throttled = not state.unmetered and self.quota.exceeded(topic, now)
        room, full = self._memory.pending.places(state.peer, size), self._memory.seen.full
        admitted: list[BatchedMessage] = []
        for message in messages:
            if full(slot := (topic, message.message_id)):
                self._stats.contended += 1
            elif throttled:
                self._stats.throttled += 1
                state.throttled = True
            elif len(admitted) >= room:
                self._stats.busy += 1
                state.throttled = True
            else:
                admitted.append(message)
                continue
            state.stats.ignored += 1
            self._lazy.kept(slot, state)
        return admitted

    def _is_copy(self, state: PeerState, slot: Slot, message: RelayMessage, now: float) -> bool:
        if not self._memory.seen.has(slot) or (content := _content_of(slot[0], message)) is None:
            return False
        batched = self._memory.seen.has_digest(content)
        digest = content if batched else self._accepted_single(slot, content)
        if digest is not None:
            self._count_copy(state, slot[0], digest, now)
        return digest is not None

    def _accepted_single(self, slot: Slot, content: EnvelopeDigest) -> EnvelopeDigest | None:
        """Return the digest of a single envelope in which this content was accepted lately.

        The seen set knows such an envelope by its bytes, so its content comes from the cache.
        """
        for cached in self._memory.cache.get(slot[1]):
            if cached.topic == slot[0] and not isinstance(cached, BatchedMessage):
                its_content, digest = _digests(cached)
                if its_content == content:
                    return digest
        return None

    def _count_copy(self, state: PeerState, topic: str, digest: EnvelopeDigest, now: float) -> None:
        """Count a copy of the message that was accepted under ``digest``."""
        self._memory.echoes.sent(digest, state.peer)
        self._memory.sighted(digest, now)
        self._scores.duplicate(state.ledger, digest, now)
        self._duplicate(state, topic)

    def _messages(
        self, topic: str, namespace_id: NamespaceId, entries: Sequence[Entry]
    ) -> list[BatchedMessage]:
        return [BatchedMessage(topic, namespace_id, entry, self._signer) for entry in entries]

    # On the way out.

    def _remember(self, messages: list[BatchedMessage], now: float) -> list[BatchedMessage]:
        """Put accepted messages of one batch into the seen set and the cache; return the new."""
        seen, cache = self._memory.seen, self._memory.cache
        new = [m for m in messages if seen.add((m.topic, m.message_id), m.digest, now)]
        if new and (topic := parse_topic(new[0].topic)).kind is TopicKind.HEADERS_GLOBAL:
            own = topic_for_namespace(topic.network, new[0].namespace_id)
            for message in new:
                if seen.has((own, message.message_id)):
                    message.beside = own
                    for other in cache.get(message.message_id):
                        if isinstance(other, BatchedMessage) and other.entry[0] == message.entry[0]:
                            message.twin = other
        for message in new:
            cache.put(message)
        return new

    def _accept_batch(self, pending: PendingBatch, new: list[BatchedMessage], now: float) -> None:
        """Credit, forward and deliver the newly accepted messages of a batch."""
        topic = pending.slot[0]
        self._stats.accepted += len(new)
        self._credit(pending, [message.digest for message in new], now)
        self._pass_on_batch(pending, new, now)
        mesh = self._mesh.topics.get(topic)
        if mesh is None:
            return
        self._stats.topics[topic].accepted += len(new)
        self._stats.forward_ms.observe((now - pending.since) * 1000, len(new))
        self._charge(pending, sum(message.size for message in new), now)
        whole = len(new) == message_count(pending.data)
        outgoing = OutgoingBatch(new, pending.data if whole else b"")
        large = [m for m in new if m.size >= self._params.idontwant_size_min]
        for peer, state in mesh.items():
            if peer not in pending.senders:
                for message in _not_beside(state, large):
                    self._lazy.decline(state, message.message_id)
                self._stats.forwarded += outgoing.send(state, self._lacked(state, pending, new))
        for message in new:
            if self._memory.delivered.add(message.message_id, now):
                self._stats.delivered += 1
                self._actions.append(
                    Deliver(topic=topic, data=pending.data, message_id=message.message_id)
                )

    def _lacked(
        self, state: PeerState, pending: PendingBatch, messages: list[BatchedMessage]
    ) -> list[BatchedMessage]:
        """Return the messages that a peer is not known to have."""
        lacked = _not_beside(state, messages)
        if announced := pending.announced.get(state.peer):
            lacked = [message for message in lacked if message.message_id not in announced]
        if state.declined:
            before, count = len(lacked), self._memory.seen.count
            lacked = [
                message
                for message in lacked
                # An id names a slot, so declining holds back only the first message of it.
                if message.message_id not in state.declined
                or count((message.topic, message.message_id)) > 1
            ]
            self._stats.idontwant_heeded += before - len(lacked)
        return lacked

    def _pass_on_batch(self, pending: PendingBatch, new: list[BatchedMessage], now: float) -> None:
        """Announce a namespace's headers to those that follow ``headers/global`` alone."""
        topic = pending.slot[0]
        name = self._headers_of(topic)
        if not name or all(
            each.has_beside(topic) for each in self._peers.subscribers(name).values()
        ):
            return
        entries = [(m.entry[0], b"") for m in new if not self._memory.has((name, m.message_id))]
        if headers := self._remember(self._messages(name, new[0].namespace_id, entries), now):
            outgoing = OutgoingBatch(headers)
            for peer, state in self._mesh.topics[name].items():
                if peer not in pending.senders:
                    self._stats.passed_on += outgoing.send(state, _not_beside(state, headers))


def _opened(topic: str, data: bytes) -> tuple[RelayMessage, HeaderBatch]:
    """Return an envelope and its batch; EnvelopeError unless it is a batch for this topic."""
    envelope = RelayMessage.decode(data)
    batch, parsed = HeaderBatch.decode(envelope.payload), parse_topic(topic)
    if parsed.kind is TopicKind.HEADERS_GLOBAL:
        belongs = not any(blob for _, blob in batch.entries)
    else:
        belongs = parsed.namespace_id == batch.namespace_id
    if envelope.topic != topic or not belongs:
        raise EnvelopeError("the batch does not belong on this topic")
    return envelope, batch


def _failure_key(batch: EnvelopeDigest, content: EnvelopeDigest) -> EnvelopeDigest:
    """Return the key of a failed entry.

    It includes the batch, or a forged batch of genuine messages would keep the genuine batch out.
    """
    return EnvelopeDigest(batch + content)


def _not_beside(state: PeerState, messages: list[BatchedMessage]) -> list[BatchedMessage]:
    """Return the messages that a peer does not get on their namespace's topic as well."""
    return [m for m in messages if not (m.beside and state.has_beside(m.beside))]


def _content_of(topic: str, message: RelayMessage) -> EnvelopeDigest | None:
    """Return the content digest of a single envelope; None unless it holds a header."""
    try:
        if message.type is MessageType.HEADER_WITH_BLOB:
            announcement, blob = decode_header_with_blob(message.payload, PAYLOAD_MAX)
        elif message.type is MessageType.HEADER:
            announcement, blob = HeaderAnnouncement.decode(message.payload), b""
        else:
            return None
    except EnvelopeError:
        return None
    namespace_id = parse_topic(topic).namespace_id or parent_named(message)
    return content_digest(topic, namespace_id, (announcement.header_bytes, blob))


def _digests(cached: CachedMessage) -> tuple[EnvelopeDigest | None, EnvelopeDigest]:
    """Return the digests of a single envelope's content and of its bytes, computed once."""
    if cached.digests is None:
        data = cached.data()
        content = _content_of(cached.topic, RelayMessage.decode(data))
        cached.digests = content, EnvelopeDigest(hashlib.sha256(data).digest())
    return cached.digests
