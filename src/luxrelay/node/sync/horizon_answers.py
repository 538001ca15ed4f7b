"""The server's side of the horizon in ListChangedHeads."""

from collections.abc import Iterable
from functools import cached_property
from typing import TYPE_CHECKING, Final

from luxrelay.base.proto import relay_sync_pb2 as pb
from luxrelay.bus import NamespaceId
from luxrelay.bus.topics.horizon import horizon_lag_ms
from luxrelay.bus.topics.patterns import PATTERNS_MAX
from luxrelay.errors import SyncArgumentError
from luxrelay.node.store.forgotten_list import ForgottenLane, ForgottenPage
from luxrelay.node.store.slices import NEVER
from luxrelay.node.sync.set_answers import check_length
from luxrelay.node.sync.topic_answers import Directory, patterns_of
from luxrelay.node.sync.topic_scope import TOPIC_SCOPE
from luxrelay.sync.rpc.changed_heads_calls import IDS_MAX

if TYPE_CHECKING:
    from luxrelay.node.store import RelayStore

# ruff: noqa: SLF001  horizons and forgotten lanes are no part of the store's public interface

_LANES_MAX: Final = 1_000
"""Forgotten lanes in a page."""


class RequestedTopics:
    """What a request selects and its caller may see; raises `SyncArgumentError`."""

    def __init__(
        self, store: RelayStore, directory: Directory | None, request: pb.HorizonRequest
    ) -> None:
        ids_count = max(len(request.parent_ids), len(request.namespace_ids))
        if ids_count > IDS_MAX or len(request.patterns) > PATTERNS_MAX:
            what = f"at most {IDS_MAX} ids and {PATTERNS_MAX} patterns"
            raise SyncArgumentError(what, where="HorizonRequest")
        for parent in request.parent_ids:
            check_length("HorizonRequest.parent_ids", parent)
        self._store, self._directory, self._scope = store, directory, TOPIC_SCOPE.get()
        self._asked = patterns = patterns_of(request.patterns, "HorizonRequest.patterns")
        self._namespaces = frozenset(map(NamespaceId, request.namespace_ids))
        parents = [*map(NamespaceId, request.parent_ids)]
        self._has_others = bool(patterns or not parents)
        """Whether it has topics that are not named one by one."""
        if self._scope is not None:
            patterns = [*self._scope.within(patterns)] if self._has_others else []
            parents, self._has_others = [*filter(self._scope.sees, parents)], bool(patterns)
        self._patterns, self._parents = patterns, parents
        self._topics = {*parents}
        """The topics that have marks of their own."""
        for topic in store.config.topic_rules.exempt if self._has_others else ():
            if not patterns or any(each.matches(self._name_of(topic)) for each in patterns):
                self._topics.add(topic)
        self._judged: dict[NamespaceId, bool] = {}

    def _name_of(self, topic: bytes) -> str:
        return "" if self._directory is None else self._directory.name_of(NamespaceId(topic))

    @cached_property
    def _visible(self) -> frozenset[NamespaceId] | None:
        """The selected topics of a token that is limited; None for other callers."""
        if self._scope is None:
            return None
        return frozenset(self._scope.topics() if self._has_others else self._parents)

    @property
    def identity(self) -> int:
        """Changes when the caller gains or loses a topic, which no head shows."""
        return 0 if self._scope is None else hash((self._scope.limit, self._visible))

    def has_head(self, namespace: NamespaceId, parent: NamespaceId) -> bool:
        """Return whether a head is selected; another relay may know a name that this one lacks."""
        if (is_selected := self._judged.get(parent)) is None:
            is_selected = self._judged[parent] = (
                self._visible is None or parent in self._visible
            ) and (parent in self._topics or self._matches(self._name_of(parent), unknown=True))
        return is_selected and (not self._namespaces or namespace in self._namespaces)

    def _matches(self, name: str, *, unknown: bool) -> bool:
        if not (self._has_others and self._asked):
            return self._has_others
        return any(each.matches(name) for each in self._asked) if name else unknown

    def _has_forgotten(self, topic: bytes, name: str) -> bool:
        if self._scope is not None:
            is_allowed = bool(name) and self._scope.allows(name)
            if not (is_allowed or topic in (self._visible or ())):
                return False
        return topic in self._topics or self._matches(name, unknown=False)

    def horizon(self, now_ms: int, since_ms: int | None, cursor: bytes) -> pb.Horizon | None:
        """Return what holds for all its topics; None if the caller may see none.

        Args:
            now_ms: Wall clock.
            since_ms: The forgotten lanes with a later arrival are wanted.
            cursor: The store's cursor of those that the caller has.

        """
        if not (self._has_others or self._parents):
            return None
        store, config = self._store, self._store.config
        forgotten_ms, page = self._forgotten_ms(NEVER), ForgottenPage([])
        if since_ms is not None and forgotten_ms > since_ms:
            page = store._following.forgotten(since_ms, cursor, _LANES_MAX, self._has_forgotten)
            if not page.has_more:  # read last: rows may have been deleted meanwhile
                whole_since_ms = store._horizons.forgotten.whole_since_ms
                forgotten_ms = self._forgotten_ms(max(since_ms, whole_since_ms))
        lanes = [
            x for x in page.lanes if x[0].namespace_id in self._namespaces or not self._namespaces
        ]
        # These may be older than the list.
        if since_ms is None or (forgotten_ms > since_ms and not page.has_more):
            last = filter(None, map(store._last_forgotten, self._parents))
            lanes += [(x, "") for x in last if x.arrived_ms > (since_ms or 0)]
        ttls_ms = [*map(config.ttl_ms_of, self._topics)]
        if self._patterns:
            longest_ms = config.topic_rules.longest_ttl_ms_of
            ttls_ms += [longest_ms(each, config.cold_store_ttl_ms) for each in self._patterns]
        elif self._has_others:
            ttls_ms.append(config.unnamed_ttl_ms())
        # Stored lanes do not hold it back, or one that waits for a retired archive would for ever.
        trusted_ms = now_ms if store._trusts(now_ms) else 0
        unread_ms = store._unread_ms(self._parents, [each.text for each in self._patterns])
        return pb.Horizon(
            now_ms=now_ms,
            horizon_ms=max(0, trusted_ms - horizon_lag_ms(max(ttls_ms))),
            forgotten_ms=forgotten_ms,
            unread_ms=max(0, min(forgotten_ms, unread_ms)),
            last_forgotten=self._frames(lanes, trusted_ms),
            store_since_ms=store._horizons.forgotten.store_since_ms,
            recall_cursor=page.cursor,
            recall_has_more=page.has_more,
            recall_restarted=since_ms is not None and page.restarted,
        )

    def _forgotten_ms(self, listed_ms: int) -> int:
        """Return the mark, for a caller that has the forgotten lanes after a time."""
        horizons = self._store._horizons
        marks = [horizons.forgotten_ms(topic, "", listed_ms) for topic in self._topics]
        if self._has_others:
            beginnings = {each.beginning for each in self._patterns} or {""}
            marks += [horizons.forgotten_ms(None, each, listed_ms) for each in beginnings]
        if self._patterns:  # they select no lane without a name, although they may match it
            marks.append(horizons.unnamed_ms)
        return max(0, *marks)

    def _frames(
        self, lanes: Iterable[tuple[ForgottenLane, str]], now_ms: int
    ) -> Iterable[pb.ForgottenLane]:
        for lane, kept in lanes:
            name = kept or self._name_of(lane.parent_id)
            ttl_ms = self._store.config.ttl_ms_of(NamespaceId(lane.parent_id), name)
            horizon_ms = max(0, now_ms - horizon_lag_ms(ttl_ms))
            head = self._store.head(NamespaceId(lane.namespace_id))
            pauses = [x for each in head.pauses if each[1] < lane.newest_timestamp for x in each]
            yield pb.ForgottenLane(
                **lane._asdict(), topic=name, horizon_ms=horizon_ms, pauses=pauses
            )
