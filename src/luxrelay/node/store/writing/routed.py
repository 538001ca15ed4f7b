"""`RoutedWrites`: writes to a store that partners share; see `luxrelay.node.store.routes`.

Partners get up to half of the store, out of the room that the firm's own messages leave free in it
and in each quota. The firm can still fill every limit itself:

- Where messages can be evicted, a partner's message evicts only partners' messages, and the firm's
  own take the room back.
- Where none can, in a queue or with ``when_full = "refuse"``, partners get a part of that room
  (`spare_of`), and the rest of their messages waits at the sender. What they have stored does not
  count against the limits (`QuotaAccounts.extra_bytes`).

A lane is evicted from its front. So if a key publishes both here and at a partner, its lane stays
the firm's own, and gives up as many bytes as partners have brought before another own lane does.

The rule acts only on arriving messages, so no change of the configuration deletes any through it.
"""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, reduce

from luxrelay.bus import NamespaceId
from luxrelay.node.store import layout
from luxrelay.node.store.config import RelayStoreConfig, WhenFull
from luxrelay.node.store.ledger import Ledger
from luxrelay.node.store.messages import IncomingMessage, PutOutcome
from luxrelay.node.store.quotas import BROUGHT, low_water
from luxrelay.node.store.rocks import Database
from luxrelay.node.store.routes import (
    OWN,
    UNKNOWN,
    LaneRoute,
    LaneRoutes,
    Provenance,
    encode_route,
    spare_of,
    with_route,
)
from luxrelay.node.store.writing.batch import new_row


@dataclass(slots=True)
class _Room:
    """What the firm's own messages leave of a limit, and what others keep in it for good."""

    size_bytes: int
    used: Counter[LaneRoute]

    def spare(self, route: LaneRoute, firms: int) -> int:
        taken = self.used.total()
        # A peer of the cluster has divided the room already. The first message may be large, or it
        # would wait for ever.
        if not (firms and taken):
            return 3 * self.size_bytes // 4 - taken
        return spare_of(route, self.used, taken=taken, limit=self.size_bytes, firms=firms)


class RoutedWrites:
    """Writes messages to a store that partners share; the caller holds the writer's lock.

    ``release`` deletes finished jobs of a queue, and counts them. ``trim`` evicts partners'
    messages down to a size.
    """

    def __init__(
        self,
        database: Database,
        ledger: Ledger,
        config: RelayStoreConfig,
        release: Callable[[NamespaceId], int],
        trim: Callable[[int], None],
    ) -> None:
        self._database, self._ledger, self._config = database, ledger, config
        self._quotas, self._release, self._trim = ledger.quotas, release, trim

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
        # The route against which each counts: a partner may also extend a lane of this firm's.
        routes = {x: after[x][0] or stated.get(x, OWN) for x in lanes}
        routes = {k: v for k, v in routes.items() if after[k][0] or v not in {OWN, UNKNOWN}}
        quotas.foreign, held = set(routes), quotas.partner_bytes(None)
        try:
            for lane in lanes:  # the write's evictions must see them
                self._reroute(lane, after[lane])
            refused = self._make_room(messages, routes, firms) if routes else ()
            others = iter(put([x for at, x in enumerate(messages) if at not in refused]))
            outcomes = []
            for at, each in enumerate(messages):
                outcomes.append(PutOutcome.FULL if at in refused else next(others))
                if outcomes[-1] is PutOutcome.STORED:
                    stored.add(each.header.namespace_id)
        finally:
            quotas.foreign = set()
            for lane in lanes:
                kept = after[lane] if lane in stored else before[lane]
                quotas.reroute(lane, kept if quotas.has_messages(lane) else (OWN,))
        if routes:  # afterwards, so that a flood is the largest branch and evicts itself
            self._trim(max(held, quotas.partners_half()))
        self._save()
        return outcomes

    def note(self, routes: Mapping[NamespaceId, LaneRoute]) -> None:
        """Add routes by which stored lanes could have come too."""
        for lane, route in routes.items():
            self._reroute(lane, with_route(self._quotas.routes_of(lane), route))
        self._save()

    def _reroute(self, lane: NamespaceId, routes: LaneRoutes) -> None:
        state = self._ledger.states.get(lane)
        self._quotas.reroute(lane, routes, state.latest if state else 0)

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
        routes: Mapping[NamespaceId, LaneRoute],
        firms: int,
    ) -> set[int]:
        """Return the places of the messages to refuse."""
        while True:
            refused = self._beyond_share(messages, routes, firms)
            queues = self._config.queues & {messages[at].parent for at in refused}
            if not any(map(self._release, queues)):
                return refused

    def _beyond_share(
        self,
        messages: Sequence[IncomingMessage],
        routes: Mapping[NamespaceId, LaneRoute],
        firms: int,
    ) -> set[int]:
        quotas, refused, stopped = self._quotas, set[int](), set[NamespaceId]()
        room_of = cache(self._room)
        for at, each in enumerate(messages):
            account = quotas.account_of(lane := each.header.namespace_id, each.parent)
            # The relays of a cluster need the same jobs, so one that a peer has accepted is taken.
            is_accepted = not firms and account in self._config.queues
            if lane not in routes or quotas.evicts(account) or is_accepted:
                continue
            route = BROUGHT if OWN in quotas.routes_of(lane) else routes[lane]
            rooms = room_of(account), room_of(None)
            size = layout.charge_bytes(new_row(each, 0, self._config.inline_blob_bytes_max))
            if lane in stopped or any(size > room.spare(route, firms) for room in rooms):
                stopped.add(lane)  # its later messages would take the room of this one
                refused.add(at)
            else:
                for room in rooms:
                    room.used[route] += size
        return refused

    def _room(self, account: NamespaceId | None) -> _Room:
        """Return that of an account that evicts nothing, or else of the store."""
        quotas, most = self._quotas, self._config.max_storage_bytes
        used = Counter(quotas.kept_by_route(account))
        if account is not None:
            return _Room(quotas.quota(account) - quotas.size_bytes(account) + used.total(), used)
        own = self._ledger.size_bytes - used.total() - quotas.partner_bytes(None)
        if self._config.when_full is WhenFull.EVICT:
            own = min(own, low_water(most))
        return _Room(min(most - own, 2 * most // 3), used)  # three quarters of that are half

    def _save(self) -> None:
        """Save the routes, without which a flood would count as the relay's own after a restart."""
        if not (lanes := self._quotas.rerouted):
            return
        batch = self._database.batch()
        for lane in lanes:
            if routes := self._quotas.routes.get(lane):
                value = b" ".join(map(encode_route, routes))
                batch.put(layout.META, layout.ROUTES_PREFIX + lane, value)
            else:
                batch.delete(layout.META, layout.ROUTES_PREFIX + lane)
            if brought := self._quotas.brought.get(lane):
                value = b"".join(map(layout.u64, brought))
                batch.put(layout.META, layout.BROUGHT_PREFIX + lane, value)
            else:
                batch.delete(layout.META, layout.BROUGHT_PREFIX + lane)
        self._database.write(batch)
        lanes.clear()
