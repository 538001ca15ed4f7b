"""`PartnerOutlook`: what the other members may still bring, for queues, groups and history.

A member's marks concern only the topics that cross with it. They can keep a queue's hole open, flag
a page of history as incomplete, and make an ordered group wait within that group's own bound.
"""

from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.bus.constants import LIVE_TOLERANCE_MS
from luxrelay.node.core.fitness.assessment import Impairment
from luxrelay.node.core.resolved.service import ResolvedTime
from luxrelay.node.core.resolved.values import (
    LossReason,
    LostSpan,
    MarkSource,
    ResolvedTable,
    SourceRow,
    TopicCover,
)
from luxrelay.node.store import RelayStore

STALE_MS: Final = 60_000
"""A member whose time is this old owes messages, although its link has no backlog."""
UNLINKED_STALE_MS: Final = LIVE_TOLERANCE_MS + 10_000
"""`STALE_MS` for a member without a link, whose marks may still come through the cluster."""
JOINING_MS: Final = 600_000
"""For this long, a member that has not connected yet also flags the pages from before it joined."""
_OWED: Final = Impairment("member-owes", "a partner's messages may still arrive", False)


def marked_ms(table: ResolvedTable, member: MarkSource, topics: TopicCover) -> int:
    """Return a member's row; 0 before its first mark, when its stored messages may yet come."""
    time_ms = table.rows.get(member, SourceRow(0)).at(topics)
    return time_ms if time_ms > table.joined_ms(member) else 0


def possible_losses(table: ResolvedTable, member: MarkSource) -> list[LostSpan]:
    """Return a member's losses, and the periods that it has lost the records of.

    A relay that was replaced, with its disk and its identity, can only say that it has none.
    """
    since_ms, unrecorded = table.joined_ms(member), LossReason.UNRECORDED
    spans = table.losses.get(member, ())
    return [
        x for x in spans if x.reason.is_loss or (x.reason is unrecorded and x.since_ms > since_ms)
    ]


class PartnerOutlook:
    """Tells queues, groups and history which messages the other members may still bring.

    It is thread-safe; no method reads the disk.
    """

    def __init__(self, resolved: ResolvedTime, store: RelayStore) -> None:
        self._resolved, self._store = resolved, store

    def _rows(self, topics: TopicCover) -> dict[MarkSource, SourceRow]:
        rows, crosses = self._resolved.book.table.rows.items(), self._resolved.crosses
        return {x: row for x, row in rows if x.is_member and crosses(x.name, topics)}

    def settled_ms(self, topic: NamespaceId) -> int | None:
        """Return by when a job must have arrived, so that no partner fills the hole below it.

        None if the topic crosses with no member.
        """
        resolved = self._resolved
        if not (rows := self._rows(topics := resolved.topic(topic))):
            return None
        table = resolved.book.table
        times = [marked_ms(table, member, topics) for member in rows]
        # A lost job can still arrive: the refusal may end, or a third firm may have a copy.
        expired_ms = resolved.clock_ms() - self._store.config.ttl_ms_of(topic)
        lost = [span for _, span in resolved.losses(topics)]
        lost += (x for each in rows for x in possible_losses(table, each) if x[0].overlaps(topics))
        times += (each.since_ms for each in lost if each.until_ms > expired_ms)
        return max(0, min(times) - LIVE_TOLERANCE_MS)  # a job may be dated after its arrival

    def is_unshared(self, topic: NamespaceId, lane: NamespaceId) -> bool:
        """Return whether a lane has come from a member with which its topic no longer crosses."""
        members = {each.name for each in self._rows(self._resolved.topic(topic))}
        return not members.issuperset(self._store._route_of(lane))  # noqa: SLF001

    def _owing(self, topic: NamespaceId) -> dict[str, int]:
        """Return the members that have a backlog or are overdue, each with its time."""
        resolved, found = self._resolved, {}
        for member, row in self._rows(topics := resolved.topic(topic)).items():
            time_ms = marked_ms(resolved.book.table, member, topics)
            links, age_ms = resolved.links_through(member), resolved.clock_ms() - row.at(topics)
            is_joining = not (time_ms or links) and age_ms < JOINING_MS
            if not all(links) or (is_joining and not row.unknown):
                found[member.name] = time_ms
            elif age_ms > (STALE_MS if links else UNLINKED_STALE_MS) and not row.unknown:
                found[member.name] = row.at(topics)
        return found

    def awaited(self, topic: NamespaceId, lanes: list[NamespaceId]) -> set[NamespaceId]:
        """Return those lanes that have come by way of a member that still owes messages."""
        if not (owing := self._owing(topic).keys()):
            return set()
        route_of = self._store._route_of  # noqa: SLF001  no user needs it
        return {lane for lane in lanes if not owing.isdisjoint(route_of(lane))}

    def impairment(self, topic: NamespaceId, newest_ms: int) -> Impairment | None:
        """Return why a page of history that reaches up to a timestamp may lack messages."""
        return _OWED if any(each <= newest_ms for each in self._owing(topic).values()) else None
