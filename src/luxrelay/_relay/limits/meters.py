"""`Meters`: the CPU budgets that all ports of a relay share."""

from __future__ import annotations

from dataclasses import dataclass

from luxrelay._limits.cost import Payer
from luxrelay._limits.metering import SharedMeter
from luxrelay._limits.peer_meter import PeerMeter


@dataclass(frozen=True, slots=True)
class Meters:
    """What a node's callers may cost."""

    clients: SharedMeter
    peers: PeerMeter

    def take_from_client(self, payer: Payer, cost_us: float) -> float:
        """Charge a client and return 0, or return the seconds until it is out of debt."""
        return self.clients.take(payer, cost_us)

    def take_from_peer(self, peer: bytes, cost_us: float) -> float:
        """Do the same for a connected peer."""
        return self.peers.take(self.peers.payer_of(peer), cost_us)

    def stored(self, messages: int, size_bytes: int) -> None:
        """Credit every address with one delivery of messages that the node has stored."""
        self.clients.stored(messages, size_bytes)
        self.peers.stored(messages, size_bytes)
