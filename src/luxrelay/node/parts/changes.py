"""Builds a relay's parts for the changes of its cluster."""

from luxrelay.node.changes.book import ChangeBook
from luxrelay.node.changes.exchange import ChangeExchange
from luxrelay.node.changes.keeper import ChangedParts, ChangeKeeper
from luxrelay.node.parts.foundation import BaseParts


def change_keeper_of(base: BaseParts) -> ChangeKeeper:
    """Return what applies changes, with their book and their exchange; raises `NodeError`."""
    book = ChangeBook(base.config)
    exchange = ChangeExchange(book, base.membership.cluster - {base.host.peer_id})
    parts = ChangedParts(
        base.topics, base.store, base.hosted, base.names, base.policies, base.links
    )
    return ChangeKeeper(book, exchange, parts, base.clock.now_ms)
