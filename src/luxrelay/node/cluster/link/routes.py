"""`StatedRoutes`: by which firms a peer says that it has its lanes; see `node/store/routes.py`."""

from collections.abc import Container, Mapping, Sequence
from contextlib import suppress

from luxrelay.bus import NamespaceId
from luxrelay.bus.constants import NAMESPACE_BYTES
from luxrelay.errors import StoreError
from luxrelay.node.cluster.link import wire
from luxrelay.node.cluster.link.parts import StreamParts
from luxrelay.node.cluster.link.peer import LinkPeer
from luxrelay.node.core.commit.batch import Batch, Commit
from luxrelay.node.store.routes import HOPS_MAX, OWN, UNKNOWN, LaneRoute, Provenance, decode_route


class StatedRoutes:
    """Records, for one stream, through which firms the peer got its lanes; its methods block."""

    def __init__(self, parts: StreamParts, peer: LinkPeer) -> None:
        self._parts, self._peer = parts, peer
        self._direct: LaneRoute = (peer.member,) if peer.member else OWN
        self._stated: dict[NamespaceId, LaneRoute] = {}
        """The routes of the last frame."""
        self._further: list[tuple[NamespaceId, LaneRoute]] = []
        """The routes after each lane's first, which only a peer of the cluster states."""

    def take(self, fields: Sequence[bytes]) -> None:
        """Act on a `Kind.ROUTES`; raises `FrameError`."""
        names, self._stated = {each.name for each in self._parts.membership.members}, {}
        self._further = []
        for field in fields:
            if len(lane := NamespaceId(field[:NAMESPACE_BYTES])) < NAMESPACE_BYTES:
                raise wire.malformed()
            stated = field[NAMESPACE_BYTES:].split(b" ", 0 if self._peer.member else -1)
            # Only the roster's names count, which bounds the number of routes.
            hops = ([x if x in names else "" for x in decode_route(each)] for each in stated)
            self._stated[lane], *others = ((*self._direct, *each)[:HOPS_MAX] for each in hops)
            self._further += ((lane, each) for each in others)
        self._note(self._stated)
        self._note_further(self._stated)

    def provenance(self, batch: Batch, *, pushed: bool) -> Provenance | None:
        """Return the routes of arriving messages; a relay pushes only its own firm's."""
        if not (membership := self._parts.membership).closed:
            return None
        routes = {each.namespace_id: self._direct for each in batch.headers}
        if not pushed:
            known = (lane for lane in routes if self._peer.member or lane in self._stated)
            routes = {lane: self._stated.get(lane, self._direct + UNKNOWN) for lane in known}
        return Provenance(routes, max(len(membership.members), 1) if self._peer.member else 0)

    def committed(self, commit: Commit) -> None:
        """Note the routes of messages that another peer was quicker to bring."""
        if commit.batch.provenance and commit.stored is not commit.batch:
            self._note(commit.batch.provenance.routes)
        if commit.batch.provenance:  # a lane that was not stored before has taken none of them
            self._note_further(commit.batch.provenance.routes)

    def _note_further(self, lanes: Container[NamespaceId]) -> None:
        routes_of = self._parts.store._deliveries.routes_of  # noqa: SLF001  no user needs it
        for lane, route in self._further:
            if lane in lanes and route not in routes_of(lane):
                self._note({lane: route})

    def _note(self, routes: Mapping[NamespaceId, LaneRoute]) -> None:
        store = self._parts.store
        with suppress(StoreError):  # the next write saves them, or reports the disk
            news = {
                lane: route
                for lane, route in routes.items()
                if store._route_of(lane) not in {OWN, route}  # noqa: SLF001  no user needs it
                and self._may_have(store.head(lane).parent)
            }
            if news:
                store._note_routes(news)  # noqa: SLF001

    def _may_have(self, topic: NamespaceId) -> bool:
        return self._parts.membership.may_have(self._peer.id, self._parts.names.name_of(topic))
