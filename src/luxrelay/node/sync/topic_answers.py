"""The server's side of ListTopics."""

from collections.abc import Collection, Sequence
from typing import Final, Protocol

from luxrelay.base.proto import relay_sync_pb2 as pb
from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.bus.constants import NAMESPACE_BYTES
from luxrelay.bus.model.topics import TopicInfo
from luxrelay.bus.topics.patterns import PATTERNS_MAX, TopicPattern
from luxrelay.errors import BusArgumentError, SyncArgumentError
from luxrelay.node.sync.topic_scope import TOPIC_SCOPE, is_visible

TOPICS_MAX: Final = 1000
"""Topics in one answer, and ids in one request."""


class Directory(Protocol):
    """The names of a relay's topics."""

    def since(
        self, cursor: bytes, limit: int, patterns: Sequence[TopicPattern] = ()
    ) -> tuple[list[str], bytes, bool]:
        """Return names in the order of their addition, the next cursor, and whether more follow."""

    def name_of(self, topic: NamespaceId) -> str:
        """Return a name; empty if it is not known."""

    def describe(self, name: str) -> TopicInfo:
        """Return what is stored of a topic."""

    def unnamed(self) -> Collection[NamespaceId]:
        """Return the topics that have messages and no name."""


def patterns_of(texts: Sequence[str], where: str) -> list[TopicPattern]:
    """Return the patterns of a request; raises `SyncArgumentError`."""
    try:
        return list(map(TopicPattern.parse, texts))
    except BusArgumentError as error:
        raise SyncArgumentError(error.what, where=where) from None


def list_topics(directory: Directory, request: pb.ListTopicsRequest) -> pb.ListTopicsResponse:
    """Return the page that a request asks for; raises `SyncArgumentError`."""
    if len(request.patterns) > PATTERNS_MAX or len(request.namespace_ids) > TOPICS_MAX:
        what = f"at most {PATTERNS_MAX} patterns and {TOPICS_MAX} ids"
        raise SyncArgumentError(what, where="ListTopicsRequest")
    patterns = patterns_of(request.patterns, "ListTopicsRequest.patterns")
    page, scope = pb.ListTopicsResponse(), TOPIC_SCOPE.get()
    limit = min(request.limit or TOPICS_MAX, TOPICS_MAX)
    if request.namespace_ids:
        ids = filter(is_visible, map(NamespaceId, request.namespace_ids))
        known = filter(None, map(directory.name_of, ids))
        names = [x for x in known if not patterns or any(each.matches(x) for each in patterns)]
    elif scope is None:
        names, page.next_cursor, page.has_more = directory.since(request.cursor, limit, patterns)
    else:  # by name, and from the start again after the end: the log's cursor counts other topics
        last = NamespaceId(request.cursor)
        after = directory.name_of(last) if len(last) == NAMESPACE_BYTES and scope.sees(last) else ""
        names = scope.names(patterns, after, limit + 1)
        if len(names) > limit:
            del names[limit:]
            page.next_cursor, page.has_more = topic_namespace(names[-1]), True
    for each in map(directory.describe if request.counts else TopicInfo, names):
        page.topics.add(
            name=each.name,
            messages=each.messages,
            size_bytes=each.size_bytes,
            lanes=each.lanes,
            last_timestamp=each.last_timestamp,
        )
    if request.counts and scope is None:
        page.unnamed = len(directory.unnamed())
    return page
