"""Builds what a relay with a roster has in addition."""

from luxrelay.node.cluster.consortium.table import MemberTable
from luxrelay.node.cluster.link.links import PeerLinks
from luxrelay.node.parts.foundation import BaseParts


def consortium_of(base: BaseParts, links: PeerLinks) -> MemberTable | None:
    """Return the table of members, with the exchange of versions; None without a roster."""
    if base.roster is None:
        return None
    membership = base.membership

    def limited_topics() -> list[str]:
        if not (membership.own_firm and membership.closed_to(membership.own_firm)):
            return []
        names = map(base.names.name_of, base.store._topics_with_own_messages())  # noqa: SLF001
        return [name for name in names if name and membership.is_limited_to_others(name)]

    return MemberTable(
        base.roster,
        links,
        own=base.host.peer_id,
        cluster=membership.cluster,
        share=base.config.consortium.share,
        limited_topics=limited_topics,
    )
