"""`PeerRosters`: what each peer has said of its roster, and what may therefore be sent to it.

A relay that does not know a limit passes the limited topics on to every member. So a partner gets
them only after it has confirmed the limit, and it confirms only what its whole cluster enforces.
A relay of the cluster gets every topic, so it is sent no message until it has the limit.
"""

from collections.abc import Container
from dataclasses import dataclass, field
from typing import Final

import trio

from luxrelay.gossip import PeerId
from luxrelay.node.core.membership import PeerMembership, TopicLimits, unkept
from luxrelay.node.net.addresses import peer_text
from luxrelay.node.net.host import RelayHost
from luxrelay.node.net.peer_streams import InboundStreams

STATEMENT_S: Final = 10.0
"""How long a link waits for a partner's statement, before it goes on without limited topics."""
LIMIT_S: Final = 120.0
"""How long a link waits for a relay of the cluster to have the limits, before it opens again."""


@dataclass(frozen=True, slots=True)
class RosterStatement:
    """A peer's last word on its roster."""

    version: int | None
    """None if it has no roster, and 0 for one that does not count here."""
    limits: TopicLimits = field(default_factory=dict)
    """The limits that the peer confirms."""

    def lacks(self, limits: TopicLimits) -> list[str]:
        """Return the limited patterns whose topics the peer would pass on to anybody."""
        return unkept(limits, self.limits)


class PeerRosters:
    """Records what each peer has said of its roster, and so what may be sent to it.

    It runs on the loop; any thread may read `statements` and `lacking`, which are replaced whole.
    """

    def __init__(
        self, host: RelayHost, membership: PeerMembership, inbound: InboundStreams
    ) -> None:
        self._host, self._membership, self._inbound = host, membership, inbound
        self.statements: dict[bytes, RosterStatement] = {}
        self.lacking: dict[bytes, list[str]] = {}
        """The relays of the cluster that lack limits, with their patterns."""
        self.changed = trio.Event()
        """Set and replaced after each statement, and each new roster."""
        self.leaving = False
        """Whether this relay is passing on the version that removes it."""
        self._connections: dict[bytes, set[object]] = {}
        """The connections of each peer at its statement. On any other, it may have started again
        since."""

    def peers(self) -> set[bytes]:
        """Return the relays with which rosters are exchanged."""
        return {*self._membership.cluster, *self._membership.partners} - {self._host.peer_id}

    def note(self, peer: PeerId, statement: RosterStatement) -> None:
        """Take a peer's statement."""
        self.statements = self.statements | {peer: statement}
        self.refresh()  # first, or another thread would take a relay that is behind for cleared
        self._confirm(peer, statement.limits)

    def _confirm(self, peer: PeerId, limits: TopicLimits) -> None:
        self._connections[peer] = set(self._host.connections(peer))
        if self._membership.is_partner(peer):
            self._membership.confirm(peer, limits)

    def refresh(self) -> None:
        """Compare the statements with the roster in force."""
        peers, cluster, limits = self.peers(), self._membership.cluster, self._membership.limits
        self.statements = {k: v for k, v in self.statements.items() if k in peers}
        self._connections = {k: v for k, v in self._connections.items() if k in peers}
        lacks = ((k, v.lacks(limits)) for k, v in self.statements.items() if k in cluster)
        self.lacking = {peer: patterns for peer, patterns in lacks if patterns}
        self.changed.set()
        self.changed = trio.Event()

    def withheld(self, peer: bytes) -> tuple[str, ...]:
        """See `PeerMembership.withheld`."""
        return self._membership.withheld(peer)

    def confirmed_to(self, peer: PeerId) -> TopicLimits:
        """Return the limits that this relay confirms to a peer."""
        limits = self._membership.limits
        if peer in self._membership.cluster:
            return limits
        # One that is away stops nothing, because its link will wait when it returns.
        present = (v for k, v in self.lacking.items() if self._host.is_connected(PeerId(k)))
        unsafe = set[str]().union(*present)
        return {pattern: to for pattern, to in limits.items() if pattern not in unsafe}

    async def cleared(self, peer: PeerId) -> None:
        """Return once a link may send to a peer.

        Raises:
            trio.TooSlowError: a relay of the cluster still lacks a limit.

        """
        if not self._is_cleared(peer):
            await self._await_statement(peer)
        while self.leaving and peer not in self._membership.cluster:
            await self.changed.wait()
            await trio.lowlevel.checkpoint()  # the new version has cancelled the link

    def holds_back(self, peer: bytes) -> bool:
        """Return whether a relay must get no message now, also beside its link; for any thread."""
        if peer not in self._membership.cluster:
            return self.leaving
        if not self._membership.limits or peer == self._host.peer_id:
            return False
        # Without a connection, it may have started again with any version.
        return not (self._host.connections(PeerId(peer)) and self._is_cleared(PeerId(peer)))

    def sync_refusal(self, peer: bytes, removed: Container[str]) -> str:
        """Return why the sync service, which has every topic, refuses a relay; for any thread."""
        known = self._membership
        if peer not in known.cluster and peer != self._host.peer_id:
            member = known.member_of(peer)
            is_foreign = member.name != known.own_firm if member else peer_text(peer) in removed
            if known.limits or is_foreign:
                return "this relay of a consortium serves only the relays in its gossip.peers"
        if self.holds_back(peer):
            return "the calling relay has not confirmed the roster's limits at the gossip port"
        return ""

    async def _await_statement(self, peer: PeerId) -> None:
        is_own = peer in self._membership.cluster
        with trio.move_on_after(LIMIT_S if is_own else STATEMENT_S) as waiting:
            while not self._is_cleared(peer):
                if not self._has_stated(peer) and self._connections.pop(peer, None) is not None:
                    self._inbound.end(peer)  # it then sends its roster again
                await self.changed.wait()
        if waiting.cancelled_caught:
            if is_own:
                raise trio.TooSlowError
            self._confirm(peer, {})
        await trio.lowlevel.checkpoint()  # a changed confirmation has cancelled the link

    def _has_stated(self, peer: PeerId) -> bool:
        return self._connections.get(peer, set()).issuperset(self._host.connections(peer))

    def _is_cleared(self, peer: PeerId) -> bool:
        limits, firm = self._membership.limits, self._membership.firm_of(peer)
        if not limits or (firm and not any(firm in to for to in limits.values())):
            return True
        has_stated = self._has_stated(peer)  # first; see `note`
        # A relay without a roster can never learn a limit, so its link does not wait. The warning
        # `roster-missing` names it.
        is_behind = peer in self.lacking and self.statements[peer].version is not None
        return has_stated and not is_behind
