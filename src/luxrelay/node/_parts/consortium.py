"""Builds what a relay with a roster has in addition."""

from __future__ import annotations

from luxrelay._cluster.consortium.table import MemberTable
from luxrelay._cluster.link.links import PeerLinks
from luxrelay.node._parts.foundation import BaseParts


def consortium_of(base: BaseParts, links: PeerLinks) -> MemberTable | None:
    """Return the table of members, with the exchange of versions; None without a roster."""
    if base.roster is None:
        return None
    return MemberTable(
        base.roster,
        links,
        own=base.host.peer_id,
        cluster=base.membership.cluster,
        share=base.config.consortium.share,
    )
