"""The messages that wait for a verdict, known by their bytes and limited in number and size.

Source: LP-6420 §4.2; decisions G1, G2, G3, G15.
"""

from collections.abc import Sequence

from luxrelay.gossip.announcements import BlobAvailabilityHint
from luxrelay.gossip.envelope import MessageType
from luxrelay.gossip.message_keys import EnvelopeDigest, Slot
from luxrelay.gossip.params import GossipParams
from luxrelay.gossip.peer_ids import PeerId


class PendingMessage:
    """A message in validation."""

    __slots__ = (
        "data",
        "deadline",
        "digest",
        "hint",
        "holders",
        "kind",
        "senders",
        "since",
        "slot",
        "slots",
        "token",
    )

    def __init__(
        self,
        *,
        slot: Slot,
        digest: EnvelopeDigest,
        kind: MessageType,
        data: bytes,
        since: float,
    ) -> None:
        self.token = 0
        """Set by `PendingTable.insert`, as is ``deadline``."""
        self.slot = slot
        self.slots: Sequence[Slot] = (slot,)
        """The slot of each message; a batch has many."""
        self.digest = digest
        self.kind = kind
        self.data = data
        self.since = since
        """When it arrived."""
        self.deadline = since
        self.hint: BlobAvailabilityHint | None = None
        """Its decoded content, if it is a hint."""
        self.senders: dict[PeerId, None] = {}
        """The peers that sent exactly these bytes, in order of arrival; at most ``peers_max``."""
        self.holders: dict[PeerId, None] = {}
        """The peers that announced the id; they need not be sent the message either."""

    def add_sender(self, peer: PeerId, peers_max: int) -> None:
        """Note another peer that sent these bytes, up to ``peers_max``."""
        if len(self.senders) < peers_max:
            self.senders[peer] = None

    def note_holder(self, slot: Slot, peer: PeerId, peers_max: int) -> None:
        """Note a peer that announced the id of one of its slots, up to ``peers_max``."""
        if slot == self.slot and len(self.holders) < peers_max:
            self.holders[peer] = None


class PendingTable:
    """All messages in validation, by token, by digest and by slot."""

    __slots__ = (
        "_by_digest",
        "_by_peer",
        "_by_slot",
        "_by_token",
        "_bytes",
        "_count",
        "_next",
        "_params",
    )

    def __init__(self, params: GossipParams) -> None:
        self._params = params
        self._by_token: dict[int, PendingMessage] = {}
        self._by_digest: dict[EnvelopeDigest, PendingMessage] = {}
        self._by_slot: dict[Slot, dict[int, PendingMessage]] = {}
        self._by_peer: dict[PeerId, int] = {}
        self._bytes = 0
        self._count = 0
        self._next = 1

    def __len__(self) -> int:
        return self._count

    @property
    def size_bytes(self) -> int:
        """The total size of the waiting messages."""
        return self._bytes

    def by_digest(self, digest: EnvelopeDigest) -> PendingMessage | None:
        """Return the message with exactly these bytes."""
        return self._by_digest.get(digest)

    def by_token(self, token: int) -> PendingMessage | None:
        """Return the message of a token."""
        return self._by_token.get(token)

    def room(self, peer: PeerId, size: int) -> bool:
        """Return True when one more message of ``size`` bytes from ``peer`` may wait."""
        return self.places(peer, size) > 0

    def places(self, peer: PeerId, size: int) -> int:
        """Return how many messages of an envelope of ``size`` bytes from ``peer`` may wait."""
        params = self._params
        if self._bytes + size > params.pending_bytes_max:
            return 0
        return min(params.pending_max - self._count, params.pending_peer_max - self.of_peer(peer))

    def add(
        self,
        peer: PeerId,
        *,
        slot: Slot,
        digest: EnvelopeDigest,
        kind: MessageType,
        data: bytes,
        now: float,
    ) -> PendingMessage:
        """Add a message from ``peer``; the caller must have checked `room`."""
        pending = PendingMessage(slot=slot, digest=digest, kind=kind, data=data, since=now)
        self.insert(peer, pending)
        return pending

    def insert(self, peer: PeerId, pending: PendingMessage) -> None:
        """Add ``pending`` and set its token and deadline; the caller must have checked `places`."""
        pending.token = self._next
        pending.deadline = pending.since + self._params.validation_timeout_s
        pending.senders[peer] = None
        self._next += 1
        self._by_token[pending.token] = pending
        self._by_digest[pending.digest] = pending
        for slot in pending.slots:
            self._by_slot.setdefault(slot, {})[pending.token] = pending
        self._by_peer[peer] = self.of_peer(peer) + len(pending.slots)
        self._count += len(pending.slots)
        self._bytes += len(pending.data)

    def of_peer(self, peer: PeerId) -> int:
        """Return the number of waiting messages that ``peer`` sent first."""
        return self._by_peer.get(peer, 0)

    def note_holder(self, slot: Slot, peer: PeerId) -> bool:
        """Note that ``peer`` has a message of this slot; False when none is in validation."""
        waiting = self._by_slot.get(slot)
        if waiting is None:
            return False
        for pending in waiting.values():
            pending.note_holder(slot, peer, self._params.peers_max)
        return True

    def take(self, token: int) -> PendingMessage | None:
        """Remove and return the message of a token."""
        pending = self._by_token.pop(token, None)
        if pending is None:
            return None
        del self._by_digest[pending.digest]
        for slot in set(pending.slots):  # a batch can hold two candidates for a slot
            waiting = self._by_slot[slot]
            del waiting[token]
            if not waiting:
                del self._by_slot[slot]
        self._count -= len(pending.slots)
        source = next(iter(pending.senders))
        self._by_peer[source] -= len(pending.slots)
        if not self._by_peer[source]:
            del self._by_peer[source]
        self._bytes -= len(pending.data)
        return pending

    def postpone(self, seconds: float, now: float) -> None:
        """Extend every deadline by ``seconds``, but not beyond that of a message added now."""
        latest = now + self._params.validation_timeout_s
        for pending in self._by_token.values():
            pending.deadline = min(pending.deadline + seconds, latest)

    def overdue(self, now: float) -> list[int]:
        """Return the tokens whose deadline has passed, oldest first."""
        tokens = []
        for token, pending in self._by_token.items():
            if pending.deadline > now:
                break
            tokens.append(token)
        return tokens
