"""`RecalledLanes`: a copy of the lanes that one relay has forgotten since a time."""

from collections.abc import Mapping
from typing import Final

from luxrelay.base.proto import relay_sync_pb2 as pb
from luxrelay.bus import topic_namespace
from luxrelay.bus.topics.patterns import is_name
from luxrelay.sync.rpc.changed_heads_calls import (
    ChangedHeads,
    ChangedHeadsCalls,
    ChangedHeadsQuery,
    HorizonFields,
)

RECALLED_MAX: Final = 100_000
"""Lanes of one relay, and a page more. Beyond them the relay's mark stands for all."""
_PAGE_COST: Final = 100
"""A page counts as at least this many lanes, so that a list of empty pages reaches the limit."""


class RecalledLanes:
    """Keeps a relay's forgotten lanes, of which it names only one a topic unless given a time."""

    def __init__(self) -> None:
        self.since_ms: int | None = None
        self._cursor = b""
        self._lanes: dict[tuple[bytes, int, int], pb.ForgottenLane] = {}
        """A lane that has returned and was forgotten again has several entries."""
        self._lags_ms: dict[bytes, int] = {}

    def go_to(self, since_ms: int) -> bool:
        """Set the time; return whether it is earlier than it was, or the first."""
        if is_earlier := self.since_ms is None or since_ms < self.since_ms:
            self._cursor = b""
        elif since_ms != self.since_ms:
            self._lanes = {x: y for x, y in self._lanes.items() if y.arrived_ms > since_ms}
        self.since_ms = since_ms
        return is_earlier

    def asking(self, query: ChangedHeadsQuery) -> ChangedHeadsQuery:
        """Return a query that also asks for the next lanes, if there is room for them."""
        if len(self._lanes) >= RECALLED_MAX and self._cursor:
            return query
        return query._replace(recall_since_ms=self.since_ms, recall_cursor=self._cursor)

    def completed(
        self, client: ChangedHeadsCalls, query: ChangedHeadsQuery, page: ChangedHeads
    ) -> HorizonFields | None:
        """Take the lanes of the answer to `asking`, fetch the rest, and return the last marks."""
        query = query._replace(cursor=b"", selected=False, without_heads=True)
        if len(self._lanes) >= RECALLED_MAX and self._cursor:
            return page.horizon  # it has not asked, so the mark covers all
        room, pace = RECALLED_MAX, client._pace() if page.recall.has_more else None  # noqa: SLF001
        while page.horizon is not None:
            self._take(page.horizon, restarted=page.recall.restarted)
            self._cursor, count = page.recall.cursor, len(page.horizon.last_forgotten)
            room -= max(count, _PAGE_COST)
            if not (pace and page.recall.has_more and room > 0 and len(self._lanes) < RECALLED_MAX):
                break
            pace.waits()
            page = next(client._changed_heads(self.asking(query)))  # noqa: SLF001
            pace.brought(max(count, _PAGE_COST), client.address)
        return page.horizon

    def _take(self, horizon: HorizonFields, *, restarted: bool) -> None:
        if restarted:
            self._lanes, self._lags_ms = {}, {}
        for lane in horizon.last_forgotten:
            if not (is_name(lane.topic) and topic_namespace(lane.topic) == lane.parent_id):
                lane.topic = ""
            self._lanes.setdefault((lane.namespace_id, lane.last_seq, lane.arrived_ms), lane)
            if 0 < lane.horizon_ms < horizon.now_ms:
                self._lags_ms[lane.parent_id] = horizon.now_ms - lane.horizon_ms

    def lags_ms(self) -> Mapping[bytes, int]:
        """Return how far the horizon of each lane's topic is behind the relay's clock."""
        parents = {lane.parent_id for lane in self._lanes.values()}
        self._lags_ms = {x: y for x, y in self._lags_ms.items() if x in parents}
        return self._lags_ms

    def lanes(self) -> list[pb.ForgottenLane]:
        """Return the lanes in the order of their arrival here."""
        return [*self._lanes.values()]
