"""The server's side of GetResolved."""

from collections.abc import Collection, Sequence
from dataclasses import asdict, replace
from typing import Final, Protocol

from luxrelay.base.proto import relay_sync_pb2 as pb
from luxrelay.bus import NamespaceId
from luxrelay.bus.model.resolution import DENIED, Resolution, topic_or_pattern
from luxrelay.bus.topics.patterns import EVERY_NAME, PATTERNS_MAX, TopicPattern, looks_like_pattern
from luxrelay.errors import BusArgumentError, SyncArgumentError
from luxrelay.node.sync.set_answers import check_length
from luxrelay.node.sync.topic_scope import TOPIC_SCOPE

TOPICS_MAX: Final = 256


class Resolver(Protocol):
    """The source of a relay's resolved time, from which GetResolved is answered."""

    sync_peers: Sequence[str]
    """The sync addresses of the other relays of its cluster."""

    def ask(
        self,
        wanted: Sequence[NamespaceId | TopicPattern],
        period: tuple[int, int],
        members: Collection[str] | None,
        *,
        confined: Sequence[NamespaceId | TopicPattern],
    ) -> Resolution:
        """Return whether a period is complete; raises `BusArgumentError`."""


def get_resolved(resolver: Resolver, request: pb.ResolvedRequest) -> pb.Resolved:
    """Return the answer to a request whose ids the caller may read; raises `SyncArgumentError`."""
    wildcards = sum(map(looks_like_pattern, request.patterns))
    topics = len(request.parent_ids) + len(request.patterns) - wildcards
    if topics > TOPICS_MAX or wildcards > PATTERNS_MAX:
        what = f"at most {TOPICS_MAX} topics and {PATTERNS_MAX} patterns"
        raise SyncArgumentError(what, where="ResolvedRequest")
    for parent in request.parent_ids:
        check_length("ResolvedRequest.parent_ids", parent)
    try:
        patterns = list(map(topic_or_pattern, request.patterns))
        if not (patterns or request.parent_ids):
            patterns = [EVERY_NAME]
        ids = list(map(NamespaceId, request.parent_ids))
        found = resolver.ask(
            [*ids, *_visible(patterns)],
            (request.since_ms, request.until_ms),
            request.members if request.only_members else None,
            confined=() if TOPIC_SCOPE.get() is None else [*ids, *patterns],
        )
    except BusArgumentError as error:
        raise SyncArgumentError(error.what, where="ResolvedRequest", hint=error.hint) from None
    # By the addresses a reader recognises a listed relay that is down as one of this cluster.
    found = replace(found, cluster=(*found.cluster, *resolver.sync_peers))
    fields = asdict(found)
    fields["added_ms"] = dict(found.added_ms)
    return pb.Resolved(**fields)


def _visible(patterns: list[TopicPattern]) -> list[TopicPattern]:
    if (scope := TOPIC_SCOPE.get()) is None:
        return patterns
    parts = [scope.within([each]) for each in patterns]
    if not all(parts):  # to leave one out would call it complete
        raise SyncArgumentError(DENIED, where="ResolvedRequest")
    return [each for part in parts for each in part]
