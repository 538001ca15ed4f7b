"""`Meters`: the CPU budgets that all ports of a relay share.

An end user over the CPU budget gets 429 after 2 s for an HTTP request, and after up to 4 s for a
publish. A gRPC call is refused at once, and WebSocket frames only wait. An address also earns the
CPU time for one copy of new messages, so a client that polls keeps up. A /16 (IPv6: /48) has four
times the budget of an address, and all addresses together ten times.
"""

import threading
from typing import Final

from luxrelay.base.limits.cost import Payer
from luxrelay.base.limits.metering import SharedMeter
from luxrelay.base.limits.peer_meter import PeerMeter

_CREDITED_MESSAGES: Final = 16
_CREDITED_BYTES: Final = 16 * 1024
"""Stored messages are credited in steps of either size, a small part of any reader's burst."""


class Meters:
    """What a node's callers may cost; any thread may call it."""

    def __init__(self, clients: SharedMeter, peers: PeerMeter) -> None:
        self.clients, self.peers = clients, peers
        self._lock = threading.Lock()
        self._messages = self._bytes = 0

    def take_from_client(self, payer: Payer, cost_us: float) -> float:
        """Charge a client and return 0, or return the seconds until it is out of debt."""
        return self.clients.take(payer, cost_us)

    def take_from_peer(self, peer: bytes, cost_us: float) -> float:
        """Charge a connected peer and return 0, or return the seconds until it is out of debt."""
        return self.peers.take(self.peers.payer_of(peer), cost_us)

    def stored(self, messages: int, size_bytes: int) -> None:
        """Credit every address with one delivery of messages that the node has stored."""
        with self._lock:
            self._messages = messages = self._messages + messages
            self._bytes = size_bytes = self._bytes + size_bytes
            if messages < _CREDITED_MESSAGES and size_bytes < _CREDITED_BYTES:
                return
            self._messages = self._bytes = 0
        self.clients.stored(messages, size_bytes)
        self.peers.stored(messages, size_bytes)
