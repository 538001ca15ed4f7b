"""`GossipState`: what other parts may know of gossip without calling its driver."""

from luxrelay.base.observers import Observers
from luxrelay.gossip import PeerId
from luxrelay.node.net.config import NetConfig
from luxrelay.node.net.hello import Hello
from luxrelay.node.net.links import GossipLink
from luxrelay.node.net.own_link import OwnLink


class GossipState:
    """Holds what other parts may know of gossip without calling its driver.

    Only `GossipDriver` writes it; any thread may call its methods.

    It is an object of its own because the driver needs the parts that validate messages, and those
    ask about peers. So it is built before them all.
    """

    def __init__(self, config: NetConfig) -> None:
        self.links: dict[PeerId, GossipLink] = {}
        """The link to each connected peer."""
        self.own_link = OwnLink(config)
        self.has_had_peers = False
        """Whether any peer has connected since the start."""
        self.pulling_hosts: frozenset[str] = frozenset()
        """IP addresses of the peers whose own links are slow (G41)."""
        self.direct: frozenset[PeerId] = frozenset()
        """The peers that get messages by a link instead."""
        self.met: Observers[PeerId, bool] = Observers()
        """Notified when gossip with a peer begins, and of whether we have ever dialled it."""
        self.left: Observers[PeerId] = Observers()
        self.throttled: Observers[PeerId] = Observers()
        """Notified of a peer whose messages were dropped unread, for a quota or a full queue."""
        self.peer_missed: Observers[PeerId] = Observers()
        """Notified of a peer that can take messages again, after some of ours were left out."""

    def all_are_direct(self) -> bool:
        """Return whether there are peers, and none of them needs messages by gossip."""
        return bool(self.direct) and self.direct.issuperset(self.links.copy())

    def hello_of(self, peer: PeerId) -> Hello | None:
        """Return what a connected peer has said of itself, if anything."""
        link = self.links.get(peer)
        return None if link is None else link.hello

    def limits_us(self, peer: PeerId) -> bool:
        """Return whether a peer gets messages by gossip, and applies a stranger's rates to ours."""
        hello = self.hello_of(peer)
        return peer not in self.direct and (hello is None or not hello.names_you)

    def takes_kzg(self, peer: PeerId) -> bool:
        """Return whether a peer says that it verifies KZG commitments."""
        return (hello := self.hello_of(peer)) is not None and hello.kzg

    def serves(self, peer: PeerId, protocol: str) -> bool:
        """Return whether a peer's hello names a protocol."""
        return (hello := self.hello_of(peer)) is not None and protocol in hello.protocols

    def pulls(self) -> bool:
        """Return whether our own link is too slow for gossip (G41)."""
        return self.own_link.pulls
