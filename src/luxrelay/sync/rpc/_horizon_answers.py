"""The server's side of the horizon in ListChangedHeads."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, cast

from luxrelay._proto import relay_sync_pb2 as pb
from luxrelay.bus import NamespaceId
from luxrelay.bus._patterns import PATTERNS_MAX
from luxrelay.errors import SyncArgumentError
from luxrelay.sync.rpc._topic_answers import Directory, patterns_of
from luxrelay.sync.rpc._topic_scope import TOPIC_SCOPE
from luxrelay.sync.rpc.set_answers import check_length

if TYPE_CHECKING:
    from luxrelay.store import RelayStore

PARENTS_MAX: Final = 256


def horizon_of(
    logging_store: object, directory: Directory | None, request: pb.HorizonRequest, now_ms: int
) -> pb.Horizon | None:
    """Return what holds for all topics of a request; raises `SyncArgumentError`.

    It is None if the caller may see none of them.
    """
    store = cast("RelayStore", logging_store)  # no other keeps a log of changes
    if len(request.parent_ids) > PARENTS_MAX or len(request.patterns) > PATTERNS_MAX:
        what = f"at most {PARENTS_MAX} ids and {PATTERNS_MAX} patterns"
        raise SyncArgumentError(what, where="HorizonRequest")
    for parent in request.parent_ids:
        check_length("HorizonRequest.parent_ids", parent)
    patterns = patterns_of(request.patterns, "HorizonRequest.patterns")
    parents = [*map(NamespaceId, request.parent_ids)]
    if (scope := TOPIC_SCOPE.get()) is not None:
        patterns = [*scope.within(patterns)] if patterns or not parents else []
        parents = [*filter(scope.sees, parents)]
        if not (patterns or parents):
            return None
    topics: list[NamespaceId | None] = [*parents]
    if patterns or not parents:
        topics.append(None)
        for topic in store.config.topic_rules.exempt:  # for which None does not stand
            name = directory.name_of(topic) if directory is not None and patterns else ""
            if not patterns or any(each.matches(name) for each in patterns):
                topics.append(topic)
    beginnings = [each.beginning for each in patterns] or [""]
    forgotten_ms = max(
        store.forgotten_ms(topic, each)
        for topic in topics
        for each in (beginnings if topic is None else [""])
    )
    unread_ms = store._unread_ms(parents, [each.text for each in patterns])  # noqa: SLF001
    # Not held below stored lanes: one that waits for a retired archive would stop all forgetting.
    horizon_ms = min(store._empty_horizon_ms(topic, now_ms) for topic in topics)  # noqa: SLF001
    lanes = filter(None, map(store._last_forgotten, parents))  # noqa: SLF001
    return pb.Horizon(
        now_ms=now_ms,
        horizon_ms=horizon_ms,
        forgotten_ms=max(0, forgotten_ms),
        unread_ms=max(0, min(forgotten_ms, unread_ms)),
        last_forgotten=[pb.ForgottenLane(**each._asdict()) for each in lanes],
    )
