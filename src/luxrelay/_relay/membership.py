"""`PeerMembership`: who a peer is to this relay, and which topics may cross to a partner; no I/O.

A relay knows three kinds of peer. Those in ``gossip.peers`` are its *cluster*: one operator runs
them, so they get everything and are believed. The other relays of a consortium's roster are
*partners*: they get the shared topics, and are believed in nothing. Any *other* relay belongs to
the open network, and is not let in once there is a roster.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import product, starmap

from luxrelay._model.groups import DEAD_LETTERS
from luxrelay._observers import Observers
from luxrelay.bus._patterns import PatternIndex, TopicPattern


@dataclass(frozen=True, slots=True)
class Firm:
    """One member of a roster."""

    name: str
    addresses: tuple[str, ...]
    """Multiaddresses of its relays, each with a peer id."""
    peers: frozenset[bytes]


class PeerMembership:
    """Any thread may read it; `update` replaces each attribute whole.

    Args:
        own: This relay's id.
        cluster: The ids in ``gossip.peers``.
        offered: The names and patterns that this relay's operator shares; None without a roster.

    """

    def __init__(
        self, own: bytes, cluster: Collection[bytes], offered: Sequence[str] | None = None
    ) -> None:
        self._own = own
        self.cluster = frozenset(cluster)
        self.closed = offered is not None
        """Whether only the cluster and the partners are let in."""
        self._offered = [TopicPattern.parse(each) for each in offered or ()]
        self.crossing: tuple[str, ...] = ()
        """The patterns of what both the roster and the operator share; partners see only these."""
        self.steward = b""
        """The public key that signs the roster, with its scheme's byte."""
        self.members: tuple[Firm, ...] = ()
        self.partners: Mapping[bytes, Firm] = {}
        """Empty if the roster does not list this relay."""
        self.changed: Observers[()] = Observers()
        self._members: Mapping[bytes, Firm] = {}
        self._index = PatternIndex[bool]()

    def update(self, members: Sequence[Firm], shared: Sequence[str], steward: bytes = b"") -> None:
        """Take a version of the roster; on the loop."""
        self.members, self.steward = tuple(members), steward
        pairs = product(self._offered, map(TopicPattern.parse, shared))
        common, index = set(filter(None, starmap(TopicPattern.common, pairs))), PatternIndex[bool]()
        for each in common:
            index.add(each, True)
        self.crossing, self._index = tuple(sorted(each.text for each in common)), index
        self._members = listed = {peer: each for each in members for peer in each.peers}
        others = listed.keys() - self.cluster - {self._own} if self._own in listed else ()
        self.partners = {peer: listed[peer] for peer in sorted(others)}
        self.changed.notify()

    def member_of(self, peer: bytes) -> Firm | None:
        """Return the firm that the roster lists a relay for, which may be our own."""
        return self._members.get(peer)

    def firm_of(self, peer: bytes) -> str:
        """Return the member's name of a partner; empty for any other peer."""
        return "" if (member := self.partners.get(peer)) is None else member.name

    def shares(self, name: str) -> bool:
        """Return whether a topic crosses. One without a known name cannot be shown to be shared."""
        # A pattern that matches a topic mostly matches its dead letters, which are the firm's own.
        return bool(name and not name.endswith(DEAD_LETTERS) and self._index.match(name))

    def may_have(self, peer: bytes, name: str) -> bool:
        """Return whether a peer may learn anything of a topic."""
        if not self.closed or peer in self.cluster:
            return True
        return peer in self.partners and self.shares(name)

    def admits(self, peer: bytes) -> bool:
        """Return whether a peer may connect."""
        return not self.closed or peer in self.cluster or peer in self.partners

    def is_partner(self, peer: bytes) -> bool:
        """Return whether a peer gets the shared topics and nothing else."""
        return peer in self.partners
