"""Carries a relay's saved table over to its new key; no I/O.

The table says what the store has, which a change of the key does not alter. Without it, every
earlier period would be unknown.
"""

from collections.abc import Collection, Mapping

from luxrelay.node.core.resolved.values import MarkSource, ResolvedTable


def with_key(saved: ResolvedTable, own: MarkSource, cluster: Collection[str]) -> ResolvedTable:
    """Return the table under the relay's present id, unless it is that of another relay.

    It is another's if the former id is still in the cluster, or the present one was a peer: then
    one relay has been given the store of the other.
    """
    if saved.own.name in cluster or own in saved.rows or own in saved.pauses:
        return saved

    def renamed[Value](table: Mapping[MarkSource, Value]) -> dict[MarkSource, Value]:
        return {own if source == saved.own else source: each for source, each in table.items()}

    return saved._replace(
        own=own,
        rows=renamed(saved.rows),
        losses=renamed(saved.losses),
        pauses=renamed(saved.pauses),
        # The peers have never met the new id, so they begin their exchanges with it again.
        cursors={},
        peer_floors={},
    )
