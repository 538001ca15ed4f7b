"""Recently seen clashes of identities and addresses, and their descriptions. Pure."""

from collections.abc import Callable
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from luxrelay.node.net.config import NetConfig


class ClashKind(StrEnum):
    """The kind of a duplicate identity or address."""

    OWN_IDENTITY = "own_identity"
    """Another process has proven our identity in a handshake."""
    REPORTED_IDENTITY = "reported_identity"
    """A peer reports that two processes have our identity; this is not verified."""
    PEER_IDENTITY = "peer_identity"
    """Two processes have proven a peer's identity at the same time."""
    SHARED_ADDRESS = "shared_address"
    """A peer's signed record has an address that our record has too."""
    OWN_ADDRESS = "own_address"
    """We ourselves answer where the configuration names a peer."""


_NEW_KEY: Final = "stop one of the two, or give it a new identity.pem"
_WORDS: Final = {
    ClashKind.OWN_IDENTITY: ("another node has this node's identity, at {at}", _NEW_KEY),
    ClashKind.REPORTED_IDENTITY: (
        "peer {peer} reports another node with this node's identity, at {at}",
        f"this is the peer's word alone; if a node of yours runs there, {_NEW_KEY}",
    ),
    ClashKind.PEER_IDENTITY: ("several nodes have the identity {peer}, at {at}", _NEW_KEY),
    ClashKind.SHARED_ADDRESS: (
        "peer {peer} and this node both say that they are at {at}",
        "anybody can name an address; if the peer is yours, correct gossip.announce of one",
    ),
    ClashKind.OWN_ADDRESS: (
        "peer {peer} is configured at {at}, which is this node's own address",
        "correct gossip.peers or gossip.bootstrap",
    ),
}


@dataclass(frozen=True, slots=True)
class IdentityClash:
    """One detected clash of identities or addresses."""

    kind: ClashKind
    """What clashes."""
    peer: str
    """The peer id that it is about, or that reports it; base58."""
    addresses: tuple[str, ...]
    """Multiaddresses without peer id; for a node that only dialled us, its source address."""

    @property
    def text(self) -> str:
        """Describes the clash for people."""
        return _WORDS[self.kind][0].format(peer=self.peer, at=" and ".join(self.addresses))

    @property
    def remedy(self) -> str:
        """What an operator can do."""
        return _WORDS[self.kind][1]


class RecentClashes:
    """The last finding of each kind and peer; findings of one kind cannot evict another kind.

    Args:
        config: `clash_hold_s` and `clashes_max`.
        steady_ms: A monotonic clock, in milliseconds.

    """

    def __init__(self, config: NetConfig, steady_ms: Callable[[], int]) -> None:
        self._config = config
        self._steady_ms = steady_ms
        self._seen: dict[ClashKind, dict[str, tuple[IdentityClash, int]]] = {
            kind: {} for kind in ClashKind
        }

    def note(self, clash: IdentityClash) -> None:
        """Report the clash for `clash_hold_s` from now."""
        seen = self._seen[clash.kind]
        seen[clash.peer] = clash, self._steady_ms()
        if len(seen) > self._config.clashes_max:
            del seen[min(seen, key=lambda peer: seen[peer][1])]

    def view(self) -> tuple[IdentityClash, ...]:
        """Return the current clashes; any thread may call it."""
        since_ms = self._steady_ms() - 1000 * self._config.clash_hold_s
        return tuple(
            clash
            for seen in self._seen.values()
            for clash, at_ms in seen.copy().values()
            if at_ms > since_ms
        )
