"""`RoutedWrites`: writes to a store that partners share; see `luxrelay.store._routes`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import reduce

from luxrelay.bus import NamespaceId
from luxrelay.store import layout
from luxrelay.store._quotas import QuotaAccounts
from luxrelay.store._routes import (
    OWN,
    UNKNOWN,
    LaneRoute,
    LaneRoutes,
    Provenance,
    encode_route,
    spare_of,
    with_route,
)
from luxrelay.store.config import RelayStoreConfig
from luxrelay.store.messages import IncomingMessage, PutOutcome
from luxrelay.store.rocks import Database
from luxrelay.store.writing.batch import new_row


class RoutedWrites:
    """Under the writer's lock; ``release`` deletes finished jobs of a queue, and counts them."""

    def __init__(
        self,
        database: Database,
        quotas: QuotaAccounts,
        config: RelayStoreConfig,
        release: Callable[[NamespaceId], int],
    ) -> None:
        self._database, self._quotas, self._config = database, quotas, config
        self._release = release

    def put(
        self,
        messages: Sequence[IncomingMessage],
        provenance: Provenance | None,
        put: Callable[[Sequence[IncomingMessage]], list[PutOutcome]],
    ) -> list[PutOutcome]:
        """Call ``put`` with the messages that their routes have room for; return all outcomes."""
        quotas, (stated, firms) = self._quotas, provenance or Provenance({})
        lanes = {each.header.namespace_id for each in messages}
        before = {lane: quotas.routes_of(lane) for lane in lanes}
        after = {lane: self._routes_after(lane, stated.get(lane, OWN)) for lane in lanes}
        stored = set[NamespaceId]()
        try:
            refused = self._make_room(messages, after, firms)
            others = iter(put([x for at, x in enumerate(messages) if at not in refused]))
            outcomes = []
            for at, each in enumerate(messages):
                outcomes.append(PutOutcome.FULL if at in refused else next(others))
                if outcomes[-1] is PutOutcome.STORED:
                    stored.add(each.header.namespace_id)
        finally:
            # Also the same routes again: an eviction within the write may have emptied the lane.
            for lane in lanes:
                routes = after[lane] if lane in stored else before[lane]
                quotas.reroute(lane, routes if quotas.has_messages(lane) else (OWN,))
        self._save()
        return outcomes

    def note(self, routes: Mapping[NamespaceId, LaneRoute]) -> None:
        """Add routes by which stored lanes could have come too."""
        for lane, route in routes.items():
            self._quotas.reroute(lane, with_route(self._quotas.routes_of(lane), route))
        self._save()

    def _routes_after(self, lane: NamespaceId, route: LaneRoute) -> LaneRoutes:
        quotas = self._quotas
        alone: LaneRoutes = (route,)
        if not quotas.has_messages(lane):
            return alone
        if len(route) > 1 or route == UNKNOWN:
            return with_route(quotas.routes_of(lane), route)
        return reduce(with_route, quotas.routes_of(lane), alone)  # this firm publishes in it now

    def _make_room(
        self,
        messages: Sequence[IncomingMessage],
        routes: Mapping[NamespaceId, LaneRoutes],
        firms: int,
    ) -> set[int]:
        """Set the routes, which the write's evictions must see; return the places to refuse."""
        queues = self._config.queues & {each.parent for each in messages if firms}
        while True:
            for lane, each in routes.items():
                self._quotas.reroute(lane, each)
            refused = {queue: self._beyond_share(queue, messages, firms) for queue in queues}
            if not any(places and self._release(queue) for queue, places in refused.items()):
                return set[int]().union(*refused.values())

    def _beyond_share(
        self, queue: NamespaceId, messages: Sequence[IncomingMessage], firms: int
    ) -> list[int]:
        quotas, refused, stopped = self._quotas, list[int](), set[NamespaceId]()
        used, quota = Counter(quotas.sizes_by_route(queue)), quotas.quota(queue)
        free, taken = quota - quotas.size_bytes(queue), used.total() - used[OWN]
        for at, each in enumerate(messages):
            if each.parent != queue:
                continue
            route = quotas.routes_of(lane := each.header.namespace_id)[0]
            size = layout.charge_bytes(new_row(each, 0, self._config.inline_blob_bytes_max))
            # The first job may have any size, or a large one would wait for ever.
            spare = spare_of(route, used, taken=taken, limit=quota, firms=firms) if taken else free
            if lane in stopped or size > min(free, spare):
                stopped.add(lane)  # its later jobs would take the room of this one
                refused.append(at)
            else:
                used[route], free, taken = used[route] + size, free - size, taken + size
        return refused

    def _save(self) -> None:
        """Without these rows a flood would be the relay's own after a restart."""
        if not (lanes := self._quotas.rerouted):
            return
        batch = self._database.batch()
        for lane in lanes:
            if routes := self._quotas.routes.get(lane):
                value = b" ".join(map(encode_route, routes))
                batch.put(layout.META, layout.ROUTES_PREFIX + lane, value)
            else:
                batch.delete(layout.META, layout.ROUTES_PREFIX + lane)
        self._database.write(batch)
        lanes.clear()
