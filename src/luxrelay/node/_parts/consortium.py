"""Builds what a relay with a roster has in addition."""

from __future__ import annotations

from luxrelay._cluster.consortium.table import MemberTable
from luxrelay._cluster.consortium.versions import RosterVersions
from luxrelay._cluster.link.links import PeerLinks
from luxrelay.node._parts.foundation import BaseParts


def consortium_of(base: BaseParts, links: PeerLinks) -> MemberTable | None:
    """Return the table of members, with the exchange of versions; None without a roster."""
    if base.roster is None:
        return None
    versions = RosterVersions(base.host, base.membership, base.roster)
    links.server.cleared = versions.peers.cleared
    base.membership.holds_back = versions.peers.holds_back
    return MemberTable(
        versions,
        links,
        own=base.host.peer_id,
        cluster=base.membership.cluster,
        share=base.config.consortium.share,
    )
