"""`PartnerOutlook`: what the other members may still bring, for queues, groups and history.

A member's word concerns only the topics that cross with it. It can keep a hole open, mark a page,
and make an ordered group wait within that group's own bound.
"""

from __future__ import annotations

from typing import Final

from luxrelay._relay.fitness.assessment import Impairment
from luxrelay._relay.resolved.service import ResolvedTime
from luxrelay._relay.resolved.values import LossReason, Source, SourceRow, Topics
from luxrelay.bus import NamespaceId
from luxrelay.bus.constants import LIVE_TOLERANCE_MS
from luxrelay.store import RelayStore

STALE_MS: Final = 60_000
"""A member whose time is this old owes messages, although its link has no backlog."""
UNLINKED_STALE_MS: Final = LIVE_TOLERANCE_MS + 10_000
"""The same without a link; its marks may still come through the cluster."""
_OWED: Final = Impairment("member-owes", "a partner's messages may still arrive", False)


class PartnerOutlook:
    """Any thread may ask it, and it reads no disk."""

    def __init__(self, resolved: ResolvedTime, store: RelayStore) -> None:
        self._resolved, self._store = resolved, store

    def _rows(self, topics: Topics) -> dict[Source, SourceRow]:
        rows, crosses = self._resolved.book.table.rows.items(), self._resolved.crosses
        return {x: row for x, row in rows if x.is_member and crosses(x.name, topics)}

    def _time_ms(self, member: Source, row: SourceRow, topics: Topics) -> int:
        """Return a member's time; 0 until a mark has moved it, because its past may yet come."""
        table = self._resolved.book.table
        joined = (x.until_ms for x in table.losses.get(member, ()) if x.reason is LossReason.JOINED)
        return time_ms if (time_ms := row.at(topics)) > max([table.since_ms, *joined]) else 0

    def settled_ms(self, topic: NamespaceId) -> int | None:
        """Return by when a job must have arrived, so that no partner fills the hole below it.

        None if the topic crosses with no member.
        """
        resolved = self._resolved
        if not (rows := self._rows(topics := resolved.topic(topic))):
            return None
        times = [self._time_ms(member, row, topics) for member, row in rows.items()]
        # What was refused comes when its cause is gone, and a third firm may have any lost job.
        expired_ms = resolved.clock_ms() - self._store.config.ttl_ms_of(topic)
        times += (x.since_ms for _, x in resolved.losses(topics) if x.until_ms > expired_ms)
        return max(0, min(times) - LIVE_TOLERANCE_MS)  # a job may be dated after its arrival

    def _owing(self, topic: NamespaceId) -> dict[str, int]:
        """Return the members that have a backlog or are overdue, each with its time."""
        resolved, found = self._resolved, {}
        for member, row in self._rows(topics := resolved.topic(topic)).items():
            time_ms, links = self._time_ms(member, row, topics), resolved.links_through(member)
            dated_ms, stale_ms = (
                (row.at(topics), STALE_MS) if links else (time_ms, UNLINKED_STALE_MS)
            )
            is_overdue = not row.unknown and resolved.clock_ms() - dated_ms > stale_ms
            if is_overdue or not all(links):
                found[member.name] = time_ms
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
