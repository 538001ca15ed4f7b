"""What the router remembers of messages, within the limits of `GossipParams`.

It keeps the ids that it has seen, the contents that failed validation, recent messages for
resending, the blob hints of each slot, and which of our own messages peers have echoed. An IHAVE
names a slot, so a peer with another candidate for that slot counts as having the message.

The id of a hint is its commitment's, so a later hint with other providers or a longer life would
look like a duplicate. It passes if it expires a minute later than the latest known one, or names a
new provider. A slot accepts ``renewals_max`` hints until it is forgotten, ``hint_ttl_s`` after its
first, so that hints signed by ever new identities cannot circulate without end.

Source: LP-6420 §3.2, §4.1, §4.3; 20-24; decisions G1, G2, G3, G4, G20.
"""

from collections import OrderedDict, deque
from collections.abc import Iterator
from typing import ClassVar, Final

from luxrelay.bus import MessageId, VerdictKind
from luxrelay.gossip.actions import Echo
from luxrelay.gossip.announcements import BlobAvailabilityHint
from luxrelay.gossip.envelope import MessageType
from luxrelay.gossip.message_keys import EnvelopeDigest, Slot
from luxrelay.gossip.params import GossipParams
from luxrelay.gossip.peer_ids import PeerId
from luxrelay.gossip.pending import PendingTable
from luxrelay.gossip.rpc import message_data, respell_message


class SeenSet:
    """Accepted messages by slot, each slot with up to ``digests_max`` distinct envelopes (G1).

    Only accepted messages enter, so a forged one never makes the real one a duplicate. A slot is
    forgotten ``ttl_s`` after its first message or the last copy of an accepted one, so bytes that
    keep arriving are accepted only once. Other envelopes do not extend that time, and a full slot
    is never extended, so an attacker cannot block a slot for longer than ``ttl_s``.
    """

    __slots__ = ("_digests", "_digests_max", "_entries_max", "_slots", "_ttl_s")

    FRESH: ClassVar[float] = 0.75
    """A copy does not extend a slot that has more than this fraction of its time left. Most copies
    arrive within seconds, and so cost only a lookup."""

    def __init__(self, *, ttl_s: float, entries_max: int, digests_max: int) -> None:
        self._ttl_s = ttl_s
        self._entries_max = entries_max
        self._digests_max = digests_max
        # Flat tuples of numbers and bytes: the garbage collector does not have to visit them.
        # Ordered, since a plain dict finds its oldest entry by walking over all it has deleted.
        self._slots: OrderedDict[Slot, tuple[float, tuple[EnvelopeDigest, ...]]] = OrderedDict()
        self._digests: dict[EnvelopeDigest, Slot] = {}

    def __len__(self) -> int:
        return len(self._slots)

    def has(self, slot: Slot) -> bool:
        """Return True when a message of this slot was accepted."""
        return slot in self._slots

    def has_digest(self, digest: EnvelopeDigest) -> bool:
        """Return True when exactly these bytes were accepted."""
        return digest in self._digests

    def full(self, slot: Slot) -> bool:
        """Return True when the slot takes no further envelope."""
        entry = self._slots.get(slot)
        return entry is not None and len(entry[1]) >= self._digests_max

    def count(self, slot: Slot) -> int:
        """Return how many messages of this slot were accepted."""
        entry = self._slots.get(slot)
        return 0 if entry is None else len(entry[1])

    def add(self, slot: Slot, digest: EnvelopeDigest, now: float) -> bool:
        """Note an accepted message; False when it is known or its slot is full."""
        if digest in self._digests:
            return False
        entry = self._slots.get(slot)
        if entry is None:
            if len(self._slots) >= self._entries_max:
                self._forget(next(iter(self._slots)))
            self._slots[slot] = (now + self._ttl_s, (digest,))
        elif len(entry[1]) >= self._digests_max:
            return False
        else:
            self._slots[slot] = (entry[0], (*entry[1], digest))
        self._digests[digest] = slot
        return True

    def sighted(self, digest: EnvelopeDigest, now: float) -> Slot | None:
        """Record a copy of accepted bytes; return its slot if that was extended, else None."""
        slot = self._digests.get(digest)
        if slot is None:
            return None
        expires, digests = self._slots[slot]
        if expires - now > self.FRESH * self._ttl_s or len(digests) >= self._digests_max:
            return None
        del self._slots[slot]  # entries are kept in order of expiry
        self._slots[slot] = (now + self._ttl_s, digests)
        return slot

    def expire(self, now: float) -> None:
        """Forget the expired entries, which are at the front."""
        while self._slots:
            slot, (expires, _) = next(iter(self._slots.items()))
            if expires > now:
                return
            self._forget(slot)

    def _forget(self, slot: Slot) -> None:
        _, digests = self._slots.pop(slot)
        for digest in digests:
            del self._digests[digest]


class OnceSet:
    """The message ids delivered to the application, each until ``ttl_s`` after its last copy."""

    __slots__ = ("_entries", "_entries_max", "_ttl_s")

    def __init__(self, *, ttl_s: float, entries_max: int) -> None:
        self._ttl_s = ttl_s
        self._entries_max = entries_max
        self._entries: OrderedDict[MessageId, float] = OrderedDict()

    def __len__(self) -> int:
        return len(self._entries)

    def __contains__(self, message_id: object) -> bool:
        return message_id in self._entries

    def add(self, message_id: MessageId, now: float) -> bool:
        """Note an id; False when it is known."""
        if message_id in self._entries:
            return False
        if len(self._entries) >= self._entries_max:
            del self._entries[next(iter(self._entries))]
        self._entries[message_id] = now + self._ttl_s
        return True

    def sighted(self, message_id: MessageId, now: float) -> None:
        """Extend a known id's life to ``ttl_s`` from now."""
        if self._entries.pop(message_id, None) is not None:
            self._entries[message_id] = now + self._ttl_s

    def expire(self, now: float) -> None:
        """Forget the expired entries, which are at the front."""
        while self._entries:
            oldest = next(iter(self._entries))
            if self._entries[oldest] > now:
                return
            del self._entries[oldest]


class FailureCache:
    """Digests of messages that were not accepted, kept briefly and separately from the ids."""

    __slots__ = ("_entries", "_entries_max")

    def __init__(self, *, entries_max: int) -> None:
        self._entries_max = entries_max
        self._entries: OrderedDict[EnvelopeDigest, tuple[float, VerdictKind]] = OrderedDict()

    def __len__(self) -> int:
        return len(self._entries)

    def add(self, digest: EnvelopeDigest, kind: VerdictKind, until: float) -> None:
        """Note a failed message until a time."""
        if len(self._entries) >= self._entries_max and digest not in self._entries:
            del self._entries[next(iter(self._entries))]
        self._entries[digest] = (until, kind)

    def verdict(self, digest: EnvelopeDigest, now: float) -> VerdictKind | None:
        """Return the verdict on these bytes, or None if they are not known to have failed."""
        entry = self._entries.get(digest)
        return entry[1] if entry is not None and entry[0] > now else None

    def expire(self, now: float) -> None:
        """Forget the expired entries; lifetimes differ by verdict, so all are scanned."""
        over = [digest for digest, (until, _) in self._entries.items() if until <= now]
        for digest in over:
            del self._entries[digest]


class CachedMessage:
    """A message that can be sent again."""

    __slots__ = ("_alias", "_fragment", "_sent", "beside", "digests", "message_id", "size", "topic")

    def __init__(
        self, topic: str, message_id: MessageId, fragment: bytes, beside: str = ""
    ) -> None:
        self.topic = topic
        # The namespace topic whose subscribers get the same header from us, if any.
        self.beside = beside
        self.message_id = message_id
        self.size = len(fragment)
        self._fragment = fragment
        # These are rare, and made when they are needed.
        self.digests: tuple[EnvelopeDigest | None, EnvelopeDigest] | None = None
        self._alias: bytes | None = None
        self._sent: dict[PeerId, int] | None = None

    def wire(self, spelled: str) -> bytes:
        """Return it encoded under a spelling of its topic; a topic has at most two (G5)."""
        if spelled == self.topic:
            return self._fragment
        if self._alias is None:
            self._alias = respell_message(self._fragment, spelled)
        return self._alias

    def data(self) -> bytes:
        """Return its envelope."""
        return message_data(self.wire(self.topic))

    def sent_to(self, peer: PeerId) -> int:
        """Return how often it was sent to ``peer`` on request."""
        return 0 if self._sent is None else self._sent.get(peer, 0)

    def count_sent(self, peer: PeerId) -> None:
        """Count that it was sent on request; forgotten with the message itself."""
        if self._sent is None:
            self._sent = {}
        self._sent[peer] = self._sent.get(peer, 0) + 1


class MessageCache:
    """The messages of the last ``history_length`` heartbeats, bounded in number and bytes."""

    __slots__ = ("_by_id", "_bytes", "_bytes_max", "_count", "_gossip", "_messages_max", "_windows")

    def __init__(self, *, length: int, gossip: int, messages_max: int, bytes_max: int) -> None:
        self._gossip = gossip
        self._messages_max = messages_max
        self._bytes_max = bytes_max
        self._windows: deque[deque[CachedMessage]] = deque(deque() for _ in range(length))
        self._by_id: dict[MessageId, list[CachedMessage]] = {}
        self._count = 0
        self._bytes = 0

    def __len__(self) -> int:
        return self._count

    @property
    def size_bytes(self) -> int:
        """The total size of the cached messages."""
        return self._bytes

    def put(self, message: CachedMessage) -> None:
        """Add a message, evicting the oldest if necessary."""
        self._windows[0].append(message)
        self._by_id.setdefault(message.message_id, []).append(message)
        self._count += 1
        self._bytes += message.size
        while self._count > self._messages_max or self._bytes > self._bytes_max:
            self._evict_oldest()

    def get(self, message_id: MessageId) -> list[CachedMessage]:
        """Return the messages of an id: one a topic, more when the slot is contended."""
        return self._by_id.get(message_id, [])

    def recent(self) -> dict[tuple[str, str], list[MessageId]]:
        """Return the distinct ids of the last ``history_gossip`` heartbeats.

        The key is the topic and its `CachedMessage.beside`.
        """
        found: dict[tuple[str, str], dict[MessageId, None]] = {}
        for window in list(self._windows)[: self._gossip]:
            for message in window:
                found.setdefault((message.topic, message.beside), {})[message.message_id] = None
        return {topics: list(ids) for topics, ids in found.items()}

    def newest(self) -> Iterator[CachedMessage]:
        """Yield the messages of the last ``history_gossip`` heartbeats, the newest first."""
        for window in list(self._windows)[: self._gossip]:
            yield from reversed(window)

    def shift(self) -> None:
        """Start a new heartbeat's window and drop the oldest one."""
        for message in self._windows.pop():
            self._forget(message)
        self._windows.appendleft(deque())

    def _evict_oldest(self) -> None:
        for window in reversed(self._windows):
            if window:
                self._forget(window.popleft())
                return

    def _forget(self, message: CachedMessage) -> None:
        messages = self._by_id[message.message_id]
        messages.remove(message)
        if not messages:
            del self._by_id[message.message_id]
        self._count -= 1
        self._bytes -= message.size


EXPIRY_STEP_MS: Final = 60_000
"""How much later a hint must expire to count as new, in milliseconds."""


class HintSet(SeenSet):
    """Accepted hints, with the latest expiry and the providers known for each slot."""

    __slots__ = ("_known",)

    def __init__(self, *, ttl_s: float, entries_max: int, renewals_max: int) -> None:
        super().__init__(ttl_s=ttl_s, entries_max=entries_max, digests_max=renewals_max)
        self._known: dict[Slot, tuple[int, frozenset[bytes]]] = {}

    def news(self, slot: Slot, hint: BlobAvailabilityHint) -> bool:
        """Return True if a hint adds a provider or a later expiry to what its slot has."""
        known = self._known.get(slot)
        return (
            known is None
            or hint.expires_at_ms >= known[0] + EXPIRY_STEP_MS
            or not known[1].issuperset(hint.providers)
        )

    def learn(
        self, slot: Slot, digest: EnvelopeDigest, hint: BlobAvailabilityHint, now: float
    ) -> bool:
        """Note an accepted hint; False when its bytes are known or its slot is full."""
        if not self.add(slot, digest, now):
            return False
        expiry_ms, providers = self._known.get(slot, (0, frozenset()))
        self._known[slot] = (
            max(expiry_ms, hint.expires_at_ms),
            providers.union(hint.providers),
        )
        return True

    def _forget(self, slot: Slot) -> None:
        super()._forget(slot)
        self._known.pop(slot, None)


class Echoes:
    """Our recently published messages, and the peers that echoed them since the last `take`."""

    __slots__ = ("_by_digest", "_by_slot", "_heard", "_published_max")

    def __init__(self, published_max: int) -> None:
        self._published_max = published_max
        self._by_digest: OrderedDict[EnvelopeDigest, Slot] = OrderedDict()
        self._by_slot: dict[Slot, EnvelopeDigest] = {}
        self._heard: dict[PeerId, dict[MessageId, None]] = {}

    def __len__(self) -> int:
        return len(self._by_digest)

    def published(self, slot: Slot, digest: EnvelopeDigest) -> None:
        """Record a published message; above ``published_max`` the oldest is forgotten."""
        if len(self._by_digest) >= self._published_max:
            oldest, forgotten = self._by_digest.popitem(last=False)
            if self._by_slot.get(forgotten) == oldest:
                del self._by_slot[forgotten]
        self._by_digest[digest] = slot
        self._by_slot[slot] = digest

    def sent(self, digest: EnvelopeDigest, peer: PeerId) -> None:
        """Note that a peer sent these bytes."""
        slot = self._by_digest.get(digest)
        if slot is not None:
            self._heard.setdefault(peer, {})[slot[1]] = None

    def announced(self, slot: Slot, peer: PeerId) -> None:
        """Note that a peer announced a message of this slot."""
        if slot in self._by_slot:
            self._heard.setdefault(peer, {})[slot[1]] = None

    def take(self) -> list[Echo]:
        """Return one action for each peer that echoed a message since the last call."""
        if not self._heard:
            return []
        heard, self._heard = self._heard, {}
        return [Echo(peer=peer, message_ids=tuple(ids)) for peer, ids in heard.items()]


class Memory:
    """Everything that is remembered of messages."""

    __slots__ = ("cache", "delivered", "echoes", "failures", "hints", "pending", "seen")

    def __init__(self, params: GossipParams) -> None:
        self.cache = MessageCache(
            length=params.history_length,
            gossip=params.history_gossip,
            messages_max=params.cache_messages_max,
            bytes_max=params.cache_bytes_max,
        )
        self.seen = SeenSet(
            ttl_s=params.seen_ttl_s,
            entries_max=params.seen_max,
            digests_max=params.digests_max,
        )
        # Hints are renewed under one id, so they are forgotten sooner (G3).
        self.hints = HintSet(
            ttl_s=params.hint_ttl_s,
            entries_max=params.seen_max,
            renewals_max=params.hint_renewals_max,
        )
        self.delivered = OnceSet(ttl_s=params.seen_ttl_s, entries_max=params.seen_max)
        self.echoes = Echoes(params.published_max)
        self.failures = FailureCache(entries_max=params.failures_max)
        self.pending = PendingTable(params)

    def seen_of(self, kind: MessageType) -> SeenSet:
        """Return the set that remembers accepted messages of a type (G4)."""
        return self.hints if kind is MessageType.BLOB_HINT else self.seen

    def learn(
        self,
        slot: Slot,
        digest: EnvelopeDigest,
        now: float,
        hint: BlobAvailabilityHint | None = None,
    ) -> bool:
        """Note an accepted message; False when its bytes are known or its slot is full."""
        if hint is not None:
            return self.hints.learn(slot, digest, hint, now)
        return self.seen.add(slot, digest, now)

    def has(self, slot: Slot) -> bool:
        """Return True when a message of this slot was accepted, of whatever type."""
        return self.seen.has(slot) or self.hints.has(slot)

    def accepted(self, digest: EnvelopeDigest) -> bool:
        """Return True when exactly these bytes were accepted."""
        return self.seen.has_digest(digest) or self.hints.has_digest(digest)

    def sighted(self, digest: EnvelopeDigest, now: float) -> None:
        """Extend the life of accepted bytes that arrived again.

        Hints are not extended, because they are renewed under the same id.
        """
        slot = self.seen.sighted(digest, now)
        if slot is not None:
            self.delivered.sighted(slot[1], now)

    def expire(self, now: float) -> None:
        """Forget all expired entries."""
        self.seen.expire(now)
        self.hints.expire(now)
        self.delivered.expire(now)
        self.failures.expire(now)
