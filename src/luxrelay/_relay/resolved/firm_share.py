"""`FirmShare`: what a firm exchanges with partners when its relays differ in ``share``; no I/O.

The firm shares whatever one of its relays in the roster does. A relay's mark holds only for its own
part of that, and the receiver takes the time of each pattern from a relay that passes it on.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from luxrelay._relay.membership import PeerMembership
from luxrelay._relay.resolved.sharing import covers, crosses
from luxrelay._relay.resolved.values import Mark, Sharing, TopicCover
from luxrelay.net.addresses import peer_text


class FirmShare:
    """For one version of the roster; ``stated`` has the share of each peer of the cluster."""

    def __init__(
        self, membership: PeerMembership, own: bytes, stated: Mapping[str, Sequence[str]]
    ) -> None:
        listed = [peer_text(x) for x in membership.cluster - {own} if membership.member_of(x)]
        self.is_known = all(each in stated for each in listed)
        self._own, self._closed_to = membership.crossing, membership.closed_to
        # A peer with a later roster may share a pattern whose limit is not known here yet.
        peers = {x for each in listed for x in stated.get(each, ())}
        self._of_peers = sorted(x for x in peers if covers(membership.shared, [x]))
        self.further = tuple(x for x in self._of_peers if not covers(self._own, [x]))
        """The patterns that cross only at other relays, whole or in part."""

    def for_partner(self, member: str, mark: Mark) -> Mark:
        """Return a mark with the patterns that its row holds for."""
        closed = self._closed_to(member)
        shares = [x for x in sorted({*self._own, *self._of_peers}) if not covers(closed, [x])]
        passes = tuple(x for x in shares if x not in self.further)
        is_whole = len(passes) == len(shares)
        return mark._replace(shares=tuple(shares), passes=None if is_whole else passes)

    def of_peer(self, mark: Mark) -> Mark:
        """Return the mark of a peer of the cluster, with what its members' rows hold for."""
        if covers(stated := mark.shares or (), self._own):
            return mark
        needed = self._of_peers if self.is_known else self._own
        passes = tuple(x for x in needed if covers(stated, [x]))
        return mark._replace(shares=tuple(needed), passes=passes)

    def crosses_elsewhere(self, topics: TopicCover) -> bool:
        """Return whether partners' messages of some topics come here without their marks."""
        return crosses(Sharing(self.further, closed=self._own), topics)
