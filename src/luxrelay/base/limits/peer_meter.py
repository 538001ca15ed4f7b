"""The CPU budgets of other relays, kept apart from those of clients.

Clients at a relay's address (a sidecar, a NAT, a proxy) must not stop replication, so gossip and
catch-up have a meter of their own. On it a connected peer, proven by its handshake, is one of:

- *named* in this relay's configuration: it has the budget of a token;
- *pooled*: it is on a private network and claims to have this relay in its configuration. Any peer
  can claim that, so all such peers share one budget, as large as that of all unauthenticated
  callers;
- a *partner* in a consortium: all relays of its firm share `MEMBER_US_PER_S`;
- any other: it borrows from the budget of its address.

A pooled peer and any other also have a share that no neighbour can use up. Identities are free, so
a share lasts as long as a connection does, and connections have limits by address.
"""

import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from typing import Final

from luxrelay.base.limits.cost import BudgetShare, CostConfig, Payer
from luxrelay.base.limits.metering import SharedMeter
from luxrelay.base.location import locate
from luxrelay.base.token_bucket import TokenBucket

_PEER: Final = BudgetShare(rate=0.25, copies=1.0)
"""A quarter, because a public network has four peers at most by default."""
_NAMED: Final = "peer:"
MEMBER_US_PER_S: Final = 500_000.0
"""Half a core: more than storing what one relay can publish costs, and the rest stays for us."""


@dataclass(slots=True, kw_only=True)
class MeteredPeer:
    """A peer that is connected from one address."""

    peer: bytes
    host: str
    named: bool
    pooled: bool = False
    connections: int = 0
    delays: int = 0
    """How many times it had to wait for its budget."""


def peer_payer(peer: bytes, host: str) -> Payer:
    """Return the payer for a peer at an address."""
    return replace(Payer.at(host), share=peer)


class PeerMeter(SharedMeter):
    """A `SharedMeter` that knows the connected peers; thread-safe."""

    def __init__(
        self,
        config: CostConfig | None = None,
        clock: Callable[[], float] = time.monotonic,
        *,
        known_hosts: Iterable[str] = (),
        known_peers: Iterable[bytes] = (),
        pace: Callable[[], float] = lambda: 1.0,
        member_of: Callable[[bytes], str] = lambda _: "",
        sync_refusal: Callable[[bytes], str] = lambda _: "",
    ) -> None:
        """Take the addresses and the peer ids that the configuration names.

        ``member_of`` returns the firm of a partner, and an empty string for any other peer.
        ``sync_refusal`` returns why a peer is not to be served now, or an empty string.
        """
        super().__init__(config, clock, known_hosts=known_hosts, pace=pace)
        self._known_peers = frozenset(known_peers)
        self._peers: dict[Payer, MeteredPeer] = {}
        self._member_of, self.sync_refusal = member_of, sync_refusal
        self._members: dict[str, TokenBucket] = {}
        """One for each name that a roster has had since the start."""

    def connected(self, peer: bytes, host: str) -> None:
        """Count a connection with a peer, whichever side dialled."""
        payer = peer_payer(peer, host)
        with self._lock:
            if payer not in self._peers:
                named = peer in self._known_peers or payer.name in self._known
                self._peers[payer] = MeteredPeer(peer=peer, host=host, named=named)
                self._meter.open_share(payer, _PEER, self._clock())
            self._peers[payer].connections += 1

    def disconnected(self, peer: bytes, host: str) -> None:
        """Count a closed connection; the peer's share ends with its last one."""
        payer = peer_payer(peer, host)
        with self._lock:
            self._peers[payer].connections -= 1
            if not self._peers[payer].connections:
                del self._peers[payer]
                self._meter.close_share(payer, self._clock())

    def names_us(self, peer: bytes, host: str) -> None:
        """Note that a connected peer says it has this relay in its configuration."""
        payer, location = peer_payer(peer, host), locate(host)
        with self._lock:
            if payer in self._peers and location is not None and location.private:
                self._peers[payer].pooled = True
                self._meter.pool(payer)

    def is_connected(self, payer: Payer) -> bool:
        """Whether the payer is a peer that is connected from its address."""
        return payer in self._peers

    def payer_of(self, peer: bytes) -> Payer:
        """Return the payer for a peer id; all peers that have disconnected share one."""
        with self._lock:
            found = [each for each in self._peers if each.share == peer]
        return found[0] if found else Payer.at("")

    def is_named(self, peer: bytes) -> bool:
        """Whether the configuration has a peer's id; an address could be a proxy's or a NAT's."""
        return peer in self._known_peers

    def peers(self) -> list[MeteredPeer]:
        """Return a snapshot of the connected peers."""
        with self._lock:
            return [replace(each) for each in self._peers.values()]

    def take(self, payer: Payer, cost_us: float) -> float:
        """Do as `SharedMeter.take` does, and count the peer's delays."""
        if member := self._member_of(payer.share):
            return self._charge_member(member, cost_us, in_debt=False)
        wait_s = super().take(payer, cost_us)
        if wait_s:
            with self._lock:
                if payer in self._peers:
                    self._peers[payer].delays += 1
        return wait_s

    def settle(self, payer: Payer, more_us: float) -> None:
        """See `SharedMeter.settle`."""
        if member := self._member_of(payer.share):
            self._charge_member(member, more_us, in_debt=True)
        else:
            super().settle(payer, more_us)

    def _charge_member(self, member: str, cost_us: float, *, in_debt: bool) -> float:
        """Return the seconds for which a firm was in debt; charge it then only if ``in_debt``."""
        cost_us *= self.pace()
        with self._lock:
            now = self._clock()
            if (bucket := self._members.get(member)) is None:
                bucket = TokenBucket.full(MEMBER_US_PER_S, MEMBER_US_PER_S, now)
                self._members[member] = bucket
            if not (wait_s := bucket.wait_s(now)) or in_debt:
                bucket.take(cost_us, now)
        return wait_s

    def _who(self, payer: Payer) -> Payer:
        found = self._peers.get(payer)
        if found is not None and found.named:
            return Payer(_NAMED + found.peer.hex(), known=True)
        return super()._who(payer)

    def _describe(self, payer: Payer) -> str:
        return "this peer" if payer.name.startswith(_NAMED) else super()._describe(payer)
