"""Decides in which topics a relay lets senders pack records unasked."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from luxrelay._relay.mesh.catch_up.listed_peers import listed_peers
from luxrelay._relay.net.addresses import peer_text
from luxrelay.bus import NamespaceId
from luxrelay.gossip import PeerId
from luxrelay.node._parts.foundation import BaseParts

_RECORDS_SINCE: Final = (0, 8, 0)
"""A relay of 0.7.0 hands out, counts and erases a pack only as a whole."""


def allows_packs_of(base: BaseParts) -> Callable[[NamespaceId], bool]:
    """Return whether the relay announces ``packs`` for a topic; any thread may ask."""
    config, known = base.config, base.known
    listed = frozenset(map(peer_text, listed_peers(config) - {base.host.peer_id}))
    tables = {each.namespace_id: each for each in config.namespaces}
    # A fee for each message would cover hundreds of records.
    charges = bool(config.prepaid_issuers or config.provider.entry_point) or not config.free_tier
    by_default = config.packs and not (config.peering.on_open_network or charges)

    def met(peer: PeerId, _dialled: bool) -> None:
        if (hello := base.gossip.hello_of(peer)) is not None:
            peers = known.reading_records - {peer_text(peer)}
            if (hello.release or ()) >= _RECORDS_SINCE:
                peers |= {peer_text(peer)}
            known.remember_reading_records(peers & listed)

    def allows_packs(topic: NamespaceId) -> bool:
        if not listed <= known.reading_records:
            return False
        table, name = tables.get(topic), base.names.get(topic)
        choices = [each.packs for each in config.topic_rules.matches(name)] if name else []
        for choice in [table.packs, *choices] if table else choices:
            if choice is not None:
                return choice
        # Thinning would keep every Nth pack, and the readers of a partner may know no records.
        is_thinned = table is not None and table.thin_ratio > 0
        return by_default and not is_thinned and not _may_be_shared(base, name)

    base.gossip.met.subscribe(met)
    return allows_packs


def _may_be_shared(base: BaseParts, name: str) -> bool:
    return base.membership.shares(name) if name else bool(base.config.consortium.share)
