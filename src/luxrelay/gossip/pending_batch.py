"""`PendingBatch`: the messages of one batch while they wait for their verdicts.

Source: decision G43.
"""

from collections.abc import Sequence

from luxrelay.bus import MessageId
from luxrelay.gossip.envelope import MessageType
from luxrelay.gossip.message_keys import EnvelopeDigest, Slot
from luxrelay.gossip.peer_ids import PeerId
from luxrelay.gossip.pending import PendingMessage
from luxrelay.gossip.resign import BatchedMessage


class PendingBatch(PendingMessage):
    """Some or all messages of the envelope ``data``, in validation."""

    __slots__ = ("announced", "messages")

    def __init__(
        self, messages: Sequence[BatchedMessage], digest: EnvelopeDigest, data: bytes, now: float
    ) -> None:
        slots = [(message.topic, message.message_id) for message in messages]
        kind = MessageType.HEADER_BATCH
        super().__init__(slot=slots[0], digest=digest, kind=kind, data=data, since=now)
        self.slots = slots
        self.messages = messages
        self.announced: dict[PeerId, set[MessageId]] = {}
        """Which of their ids each peer has announced."""

    def note_holder(self, slot: Slot, peer: PeerId, peers_max: int) -> None:
        """Note a peer that announced the id of one of its slots, up to ``peers_max``."""
        if peer in self.announced or len(self.announced) < peers_max:
            self.announced.setdefault(peer, set()).add(slot[1])
