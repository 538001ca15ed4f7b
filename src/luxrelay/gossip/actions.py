"""Actions of the router for its driver, in the order of `GossipRouter.drain`.

They are not frozen: one is created for every message, and a plain one costs an eighth as much.

Source: LP-6420 §1.2, §4.2; decisions G2, G16, G21.
"""

from dataclasses import dataclass

from luxrelay.bus import MessageId
from luxrelay.gossip.batch import HeaderBatch
from luxrelay.gossip.envelope import RelayMessage
from luxrelay.gossip.peer_ids import PeerId


@dataclass(slots=True, kw_only=True)
class Send:
    """Send one RPC to a peer."""

    peer: PeerId
    """The recipient."""
    data: bytes
    """The serialized RPC without a length prefix; at most ``GossipParams.rpc_max`` bytes unless
    it holds a single longer message."""
    urgent: bool = False
    """It contains no message and overtakes the peer's queued messages, so that an IDONTWANT arrives
    before the peer sends what it declines."""


@dataclass(slots=True, kw_only=True)
class Validate:
    """Validate a message and report the verdict to `GossipRouter.validated`."""

    token: int
    """The id of this validation."""
    peer: PeerId
    """The peer that sent it first."""
    topic: str
    """Canonical topic; ``message.topic`` may be its alias (G5)."""
    message: RelayMessage
    """The envelope."""
    data: bytes
    """Its bytes as they arrived."""
    batch: HeaderBatch | None = None
    """The entries of a batch that need a verdict; `GossipRouter.validated_each` takes the verdicts.
    Only a router with a ``signer`` takes batches."""

    @property
    def count(self) -> int:
        """The number of messages to validate."""
        return 1 if self.batch is None else len(self.batch.entries)


@dataclass(slots=True, kw_only=True)
class Deliver:
    """Give an accepted message to the application: once per message id (G2)."""

    topic: str
    """The canonical topic on which it first arrived."""
    data: bytes
    """Bytes of the envelope; for a message of a batch, those of the whole batch."""
    message_id: MessageId
    """Its id (LP-6420 §4.3)."""


@dataclass(slots=True, kw_only=True)
class Disconnect:
    """Close the connection; the router has forgotten the peer already."""

    peer: PeerId
    """The peer to disconnect."""
    reason: str
    """Says for the log what was wrong."""
    refuse_s: float = 0.0
    """Seconds for which the peer must be refused; 0 if it may reconnect at once."""


@dataclass(slots=True, kw_only=True)
class Dial:
    """Connect to a peer that another one suggested; asked for with `GossipParams.peer_exchange`."""

    peer: PeerId
    """The peer id that the record must have."""
    record: bytes
    """Its signed peer record, unverified: the driver checks signature, peer id and addresses."""
    by: PeerId
    """The peer that suggested it."""


@dataclass(slots=True, kw_only=True)
class Discover:
    """Connect to new peers, chosen at random; part of a rotation."""

    count: int
    """How many."""


@dataclass(slots=True, kw_only=True)
class Echo:
    """A peer has shown that it has our messages, by sending or announcing them to us."""

    peer: PeerId
    message_ids: tuple[MessageId, ...]
    """The messages' ids, without duplicates; a later action may repeat them."""


Action = Send | Validate | Deliver | Disconnect | Dial | Discover | Echo
