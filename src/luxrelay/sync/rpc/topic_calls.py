"""The client's side of ListTopics."""

from collections.abc import Sequence
from typing import Final

from luxrelay.base.proto import relay_sync_pb2 as pb
from luxrelay.base.proto.relay_sync_pb2_grpc import RelaySyncStub
from luxrelay.bus.model.topics import TopicInfo, TopicPage
from luxrelay.bus.namespace import MAX_PATH_BYTES
from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.sync.rpc.connection import RelayConnection

_CURSOR_BYTES_MAX: Final = 256


class TopicCalls(RelayConnection):
    """The part of `RelaySyncClient` that calls ListTopics."""

    def list_topics(
        self,
        patterns: Sequence[str] = (),
        cursor: bytes = b"",
        *,
        counts: bool = False,
        namespace_ids: Sequence[bytes] = (),
        limit: int = 0,
    ) -> TopicPage:
        """Return a page of the topics whose names the relay has learnt after a cursor.

        Args:
            patterns: Only names that match one of these; empty for all.
            cursor: An earlier page's cursor. After a restart the relay lists from the start.
            counts: Also say what is stored of each topic, and how many are unnamed.
            namespace_ids: In place of a cursor: only the topics with these ids, 1,000 at most.
            limit: Most topics; 0 for 1,000, which is the most.

        Raises:
            BusArgumentError: a pattern is invalid.
            SyncUnreachableError: no answer in time.
            SyncRemoteError: an answer that cannot be used; ``unimplemented`` from an archive.

        """
        parsed = list(map(TopicPattern.parse, patterns))
        request = pb.ListTopicsRequest(
            patterns=patterns,
            cursor=cursor,
            limit=limit,
            counts=counts,
            namespace_ids=namespace_ids,
        )
        answer = self._unary(
            lambda channel: RelaySyncStub(channel).ListTopics(request, timeout=self.config.call_s)
        )
        following = answer.next_cursor
        if len(following) > _CURSOR_BYTES_MAX or (answer.has_more and following == cursor):
            raise self._bad("a cursor that leads nowhere")
        for name in (each.name for each in answer.topics):
            wanted = not parsed or any(each.matches(name) for each in parsed)
            if not (wanted and 0 < len(name.encode()) <= MAX_PATH_BYTES):
                raise self._bad("a topic that was not asked for")
        topics = [
            TopicInfo(x.name, x.messages, x.size_bytes, x.lanes, x.last_timestamp)
            for x in answer.topics
        ]
        return TopicPage(topics, following, answer.has_more, answer.unnamed)
