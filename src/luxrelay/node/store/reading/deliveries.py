"""`DeliveryRecords`: what the store knows for the resolved time, and where that is saved."""

import heapq
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice
from typing import Final

from luxrelay.bus import ContentId, MsgHeader, NamespaceId
from luxrelay.bus import constants as c
from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.node.store import layout
from luxrelay.node.store.config import RelayStoreConfig
from luxrelay.node.store.deletions import DeletedKey, DeletedTimes, widen
from luxrelay.node.store.ledger import Ledger
from luxrelay.node.store.locks import CallBarrier
from luxrelay.node.store.rocks import Database
from luxrelay.node.store.routes import OWN, AcceptedBy, LaneRoutes, accepted_by

_PREFIX: Final = b"resolved/"
"""Neither a repair nor an export copies these rows, because either may leave out messages."""
_LANE_ROWS: Final = 1024
"""The last messages of a lane among which its latest arrival is; a client can skip no further."""
_ROWS_MAX: Final = 65_536
"""Rows that `accepted_since` reads; further lanes count as having grown."""


class DeliveryRecords:
    """Reads and saves what the store knows for the resolved time.

    Any thread may call it; what reads or writes the disk raises `StoreError`.
    """

    def __init__(
        self,
        database: Database,
        gate: CallBarrier,
        config: RelayStoreConfig,
        ledger: Callable[[], Ledger],
        read_row: Callable[[ContentId], layout.MessageRow | None],
    ) -> None:
        self._database, self._gate, self._config = database, gate, config
        self._ledger, self._read_row = ledger, read_row

    def load(self, key: bytes) -> bytes:
        """Return what `save` has saved; empty for nothing."""
        with self._gate.passage():
            return self._database.get(layout.META, _PREFIX + key) or b""

    def save(self, values: Mapping[bytes, bytes]) -> None:
        """Save some values together; they and all earlier writes are on the disk afterwards."""
        with self._gate.passage():
            batch = self._database.batch()
            for key, value in values.items():
                batch.put(layout.META, _PREFIX + key, value)
            self._database.write(batch)
            self._database.sync()

    def accepted_by(self, lane: NamespaceId) -> AcceptedBy:
        """Return who has accepted the messages that peers have brought of a lane; reads no disk."""
        return accepted_by(self._ledger().quotas.routes_of(lane), by_peer=True)

    def routes_of(self, lane: NamespaceId) -> LaneRoutes:
        """Return all routes of a lane; reads no disk."""
        return self._ledger().quotas.routes_of(lane)

    def is_own(self, lane: NamespaceId) -> bool:
        """Return whether this firm has published in a stored lane, whoever else has."""
        return OWN in self.routes_of(lane) and self._ledger().quotas.has_messages(lane)

    def firms_of(self, lane: NamespaceId) -> frozenset[str] | None:
        """Return the members on a lane's routes, and "" for this firm; None if they are unknown."""
        quotas = self._ledger().quotas
        routes = quotas.routes_of(lane)
        if not quotas.has_messages(lane) or any("" in each for each in routes):
            return None
        return frozenset(name for each in routes for name in each or [""])

    def arrivals(
        self, messages: Iterable[tuple[NamespaceId, ContentId]]
    ) -> list[tuple[AcceptedBy, int] | None]:
        """Return for each lane and content who has accepted it, and when it has arrived."""
        found: list[tuple[AcceptedBy, int] | None] = []
        with self._gate.passage():
            ledger = self._ledger()
            for lane, content_id in messages:
                routes = ledger.quotas.routes_of(lane)
                if (row := self._read_row(content_id)) is not None:
                    found.append((accepted_by(routes, by_peer=bool(row.source)), row.received_at))
                elif (loser := ledger.displaced.message(content_id)) is not None:
                    found.append((accepted_by(routes), loser.received_at))
                else:
                    found.append(None)
        return found

    def divide(self, limits: Iterable[TopicPattern]) -> None:
        """See `Deletions.limits`; call it again after the store was reopened."""
        self._ledger().deletions.limits = tuple(limits)

    def deleted(self) -> dict[DeletedKey, DeletedTimes]:
        """Return the times of all that has been deleted; reads no disk."""
        ledger = self._ledger()
        with ledger.lock:  # a batch is readable a moment before it is published
            return ledger.deletions.times.copy()

    def gone(self, arrived_ms: int, from_ms: int, now_ms: int) -> dict[DeletedKey, int]:
        """Return the newest dates of what has arrived since a time, and is deleted or expired."""
        found: dict[DeletedKey, DeletedTimes] = {}
        with self._gate.passage():
            # In this order, because a deletion cycle may run meanwhile.
            for key, times in [*self._expired(from_ms, now_ms), *self.deleted().items()]:
                if times.arrived_ms >= arrived_ms and times.newest_ms >= from_ms:
                    widen(found, key, times)
        return {key: times.newest_ms for key, times in found.items()}

    def topics_since(self, arrived_ms: int) -> set[NamespaceId]:
        """Return the topics that have got a message in this run since a time; reads no disk."""
        return {x.parent for x in [*self._ledger().states.values()] if x.arrived_ms >= arrived_ms}

    def newest_topics(self, count: int) -> list[NamespaceId]:
        """Return the topics with the newest messages, the newest first; reads no disk."""
        newest: dict[NamespaceId, int] = {}
        for state in [*self._ledger().states.values()]:
            if state.messages and state.latest_timestamp > newest.get(state.parent, 0):
                newest[state.parent] = state.latest_timestamp
        return heapq.nlargest(count, newest, key=newest.__getitem__)

    def accepted_since(
        self, arrived_ms: int, from_ms: int, wanted: Callable[[NamespaceId | str], bool]
    ) -> dict[NamespaceId | str, int]:
        """Return the newest date in each wanted topic where this firm has published since a time.

        Deleted messages count too, perhaps under their pattern. Dates before ``from_ms`` do not.
        """
        found: dict[NamespaceId | str, int] = {}
        with self._gate.passage():
            ledger, rows_left = self._ledger(), _ROWS_MAX
            lanes = (x for x in [*ledger.states.values()] if ledger.arrived_by(x) >= arrived_ms)
            for state in (x for x in lanes if x.newest_ms >= from_ms and wanted(x.parent)):
                lane = state.namespace_id
                if not state.messages or self.accepted_by(lane) is AcceptedBy.PARTNER:
                    continue
                # A restart forgets when a lane last grew, but each message's row has its arrival.
                if state.arrived_ms < arrived_ms and rows_left > 0:
                    scan = ledger.slices.scan_back(layout.HEADERS, lane, layout.after(lane))
                    rows = [layout.decode_row(value) for _, value in islice(scan, _LANE_ROWS)]
                    rows_left -= len(rows)
                    if all(each.received_at < arrived_ms for each in rows):
                        continue
                found[state.parent] = max(state.newest_ms, found.get(state.parent, 0))
            others = [
                (
                    (x.parent, self.accepted_by(x.namespace_id)),
                    DeletedTimes(x.timestamp, x.received_at),
                )
                for x in ledger.displaced.messages(None)
            ]
            for (key, by), times in [*others, *self.deleted().items()]:
                is_recent = times.arrived_ms >= arrived_ms and times.newest_ms >= from_ms
                if is_recent and by is not AcceptedBy.PARTNER and wanted(key):
                    found[key] = max(times.newest_ms, found.get(key, 0))
        return found

    def _expired(self, from_ms: int, now_ms: int) -> Iterator[tuple[DeletedKey, DeletedTimes]]:
        """Yield what is no longer served, although it is still stored."""
        ledger, config = self._ledger(), self._config
        for state in [x for x in [*ledger.states.values()] if x.newest_ms >= from_ms]:
            lane, ttl_ms = state.namespace_id, config.ttl_ms_of(state.parent)
            # A message that is dated ahead expires by its arrival.
            newest_ms = now_ms - min(ttl_ms, config.retention_window_ms) + c.LIVE_TOLERANCE_MS
            if state.messages and newest_ms >= from_ms:
                start = layout.slot_key(lane, state.earliest)
                first = next(ledger.slices.scan(layout.HEADERS, start, layout.after(lane)), None)
                if first is not None and layout.expires_at_of(first[1]) <= now_ms:
                    times = DeletedTimes(min(state.newest_ms, newest_ms), ledger.arrived_by(state))
                    yield (state.parent, accepted_by(ledger.quotas.routes_of(lane))), times
        for each in ledger.displaced.messages(None):
            if each.expires_at <= now_ms:
                by = accepted_by(ledger.quotas.routes_of(each.namespace_id))
                yield (each.parent, by), DeletedTimes(each.timestamp, each.received_at)

    def lacking(self, from_ms: int) -> Iterator[tuple[MsgHeader, NamespaceId, bytes]]:
        """Yield the headers from a date on that lack a payload, each with its topic and peer."""
        shortest_ms = min(*self._config.ttls_ms(), self._config.retention_window_ms)
        expiry_ms = from_ms - c.LIVE_TOLERANCE_MS + shortest_ms
        with self._gate.passage():
            ledger = self._ledger()
            for where in [x for x in ledger.slices.live if x.end_ms > expiry_ms]:
                for key in where.table.keys(b"", b"", layout.LACKING):
                    state = ledger.states.get(layout.split_slot(key[c.HASH_BYTES :])[0])
                    if state is None or state.newest_ms < from_ms:
                        continue
                    value = where.get(layout.HEADERS, key[c.HASH_BYTES :])
                    if value and (row := layout.decode_row(value)).timestamp >= from_ms:
                        yield MsgHeader.decode(row.header), state.parent, row.source
