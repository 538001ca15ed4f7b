"""`PeerMembership`: who a peer is to this relay, and which topics may cross to a partner; no I/O.

A relay knows three kinds of peer. Those in ``gossip.peers`` are its *cluster*: one operator runs
them, so they get everything and are believed. The other relays of a consortium's roster are
*partners*: they get the shared topics, and are believed in nothing. Any *other* relay belongs to
the open network, and is let in only if this relay does too.

A roster can *limit* a pattern to some members. Its topics then cross only between two of those,
and are sent only to a relay that has confirmed the limit, because any other would pass them on.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import product, starmap

from luxrelay.base.observers import Observers
from luxrelay.bus.model.groups import DEAD_LETTERS
from luxrelay.bus.topics.patterns import PatternIndex, TopicPattern

TopicLimits = Mapping[str, frozenset[str]]
"""Maps each limited pattern to the names of the members that may have its topics."""


def unkept(limits: TopicLimits, other: TopicLimits) -> list[str]:
    """Return the patterns of the limits that ``other`` lacks, or has with further members."""
    return sorted(x for x, to in limits.items() if x not in other or not other[x] <= to)


@dataclass(frozen=True, slots=True)
class Firm:
    """One member of a roster."""

    name: str
    addresses: tuple[str, ...]
    """Multiaddresses of its relays, each with a peer id."""
    peers: frozenset[bytes]


class PeerMembership:
    """Tells who a peer is to this relay, and which topics may cross to a partner.

    Any thread may read it; `update` replaces each attribute whole.

    Args:
        own: This relay's id.
        cluster: The ids in ``gossip.peers``.
        offered: The names and patterns that this relay's operator shares; None without a roster.
        is_open: Whether this relay is on the open network.
    """

    def __init__(
        self,
        own: bytes,
        cluster: Collection[bytes],
        offered: Sequence[str] | None = None,
        *,
        is_open: bool = False,
    ) -> None:
        self._own = own
        self._is_open = is_open
        self.cluster = frozenset(cluster)
        self.closed = offered is not None
        """Whether the relay has a roster."""
        self._offered = [TopicPattern.parse(each) for each in offered or ()]
        self.shared: Sequence[str] = ()
        """The roster's patterns."""
        self.crossing: tuple[str, ...] = ()
        """The patterns of what both the roster and the operator share, before any limit."""
        self.steward = b""
        """The public key that signs the roster, with its scheme's byte."""
        self.members: tuple[Firm, ...] = ()
        self.partners: Mapping[bytes, Firm] = {}
        """Empty if the roster does not list this relay."""
        self.changed: Observers[()] = Observers()
        self._members: Mapping[bytes, Firm] = {}
        self._index = PatternIndex[bool]()
        self.limits: TopicLimits = {}
        self._limit_index = PatternIndex[tuple[str, frozenset[str]]]()
        self._confirmed: Mapping[bytes, TopicLimits] = {}
        self.own_firm = ""
        self.draining: tuple[PeerMembership, PeerMembership] | None = None
        """The old and the new version of the roster, while restricted topics refuse publishers."""

    def preview(
        self, members: Sequence[Firm], shared: Sequence[str], limits: TopicLimits
    ) -> PeerMembership:
        """Return a copy with another version of the roster."""
        other = PeerMembership(self._own, self.cluster, [each.text for each in self._offered])
        other.update(members, shared, self.steward, limits)
        return other

    def stops_sharing(self, later: PeerMembership, name: str) -> bool:
        """Return whether a topic crosses with some member now, and not under a later version."""
        others = (each.name for each in self.members if each.name != self.own_firm)
        return any(self.shares_with(x, name) and not later.shares_with(x, name) for x in others)

    def update(
        self,
        members: Sequence[Firm],
        shared: Sequence[str],
        steward: bytes = b"",
        limits: TopicLimits | None = None,
    ) -> None:
        """Take a version of the roster; on the loop."""
        # Other threads must never see a wider share, or a new partner, without the new limits.
        self._index_limits(self.limits, limits := limits or {})
        self.members, self.steward, self.shared = tuple(members), steward, shared
        pairs = product(self._offered, map(TopicPattern.parse, shared))
        common, index = set(filter(None, starmap(TopicPattern.common, pairs))), PatternIndex[bool]()
        for each in common:
            index.add(each, True)
        self.crossing, self._index = tuple(sorted(each.text for each in common)), index
        self._members = listed = {peer: each for each in members for peer in each.peers}
        others = listed.keys() - self.cluster - {self._own} if self._own in listed else ()
        self.partners = {peer: listed[peer] for peer in sorted(others)}
        ours = (listed[x].name for x in (self._own, *sorted(self.cluster)) if x in listed)
        self.own_firm, self.limits = next(ours, ""), limits
        self._confirmed = {k: v for k, v in self._confirmed.items() if k in self.partners}
        self._index_limits(limits)
        self.changed.notify()

    def _index_limits(self, *tables: TopicLimits) -> None:
        index = PatternIndex[tuple[str, frozenset[str]]]()
        for limits in tables:
            for pattern, to in limits.items():
                index.add(TopicPattern.parse(pattern), (pattern, to))
        self._limit_index = index

    def confirm(self, peer: bytes, limits: TopicLimits) -> None:
        """Record the limits that a partner says its whole cluster enforces; on the loop."""
        before = self.withheld(peer)
        self._confirmed = {**self._confirmed, peer: limits}
        if self.withheld(peer) != before:
            self.changed.notify()

    def member_of(self, peer: bytes) -> Firm | None:
        """Return the firm that the roster lists a relay for, which may be our own."""
        return self._members.get(peer)

    def firm_of(self, peer: bytes) -> str:
        """Return the member's name of a partner; empty for any other peer."""
        return "" if (member := self.partners.get(peer)) is None else member.name

    def shares(self, name: str) -> bool:
        """Return whether a topic may leave this firm at all."""
        return self.shares_with(self.own_firm, name)

    def shares_with(self, member: str, name: str) -> bool:
        """Return whether a topic crosses between this firm and a member, in either direction."""
        # A topic without a known name cannot be shown to be shared. A pattern that matches a topic
        # mostly matches its dead letters, which are the firm's own.
        if not (name and not name.endswith(DEAD_LETTERS) and self._index.match(name)):
            return False
        return all(self._includes(to, member) for _, to in self._limit_index.match(name))

    def is_limited_to_others(self, name: str) -> bool:
        """Return whether a topic stays in this firm only because a limit leaves the firm out."""
        is_closed = any(self.own_firm not in to for _, to in self._limit_index.match(name))
        return is_closed and not name.endswith(DEAD_LETTERS) and bool(self._index.match(name))

    def may_have(self, peer: bytes, name: str) -> bool:
        """Return whether a peer may be sent anything of a topic now."""
        if not self.closed or peer in self.cluster:
            return True
        if (firm := self.partners.get(peer)) is None or not self.shares_with(firm.name, name):
            return False
        limits = self._limit_index.match(name)
        return not (limits and unkept(dict(limits), self._confirmed.get(peer, {})))

    def _includes(self, to: frozenset[str], member: str) -> bool:
        return member in to and self.own_firm in to

    def closed_to(self, member: str) -> tuple[str, ...]:
        """Return the patterns of the limits that leave out a member, or this firm."""
        return tuple(sorted(x for x, to in self.limits.items() if not self._includes(to, member)))

    def crossing_with(self, member: str) -> tuple[str, ...]:
        """Return the patterns that a member may see; a limit may still cover a part of one."""
        closed = list(map(TopicPattern.parse, self.closed_to(member)))
        crossing = map(TopicPattern.parse, self.crossing)
        return tuple(x.text for x in crossing if not any(y.covers(x) for y in closed))

    def withheld(self, peer: bytes) -> tuple[str, ...]:
        """Return the limited patterns that a partner will be sent once it confirms their limits."""
        member = self.firm_of(peer)
        common = {x: to for x, to in self.limits.items() if self._includes(to, member)}
        return tuple(unkept(common, self._confirmed.get(peer, {})))

    def admits(self, peer: bytes) -> bool:
        """Return whether a peer may connect."""
        return self._is_open or peer in self.cluster or peer in self.partners

    def is_partner(self, peer: bytes) -> bool:
        """Return whether a peer gets the shared topics and nothing else."""
        return peer in self.partners
