"""The client's side of ListDisplaced."""

from typing import Final

from luxrelay.base.proto import relay_sync_pb2 as pb
from luxrelay.base.proto.relay_sync_pb2_grpc import RelaySyncStub
from luxrelay.bus import constants as c
from luxrelay.bus.answers import DisplacedLoss
from luxrelay.bus.header import ContentId, NamespaceId
from luxrelay.sync.displaced import PAGE_RECORDS_MAX, DisplacedMessage, DisplacedPage
from luxrelay.sync.rpc.connection import RelayConnection
from luxrelay.sync.rpc.frames import to_message

_CURSOR_BYTES_MAX: Final = 256


class DisplacedCalls(RelayConnection):
    """The part of `RelaySyncClient` that calls ListDisplaced."""

    def _list_displaced(
        self,
        parent: bytes | None,
        cursor: bytes = b"",
        *,
        blob_bytes_max: int = 0,
        held: bool = False,
    ) -> DisplacedPage:
        """Return the displaced messages of a topic, or of all, that have changed after a cursor.

        A blob or sidecar above ``blob_bytes_max`` is left out, for `get_blob`; 0 is no limit.
        With ``held`` the page also has expired ones that wait for an archive.

        Raises:
            SyncUnreachableError: no answer in time.
            SyncRemoteError: an answer that cannot be used; ``unimplemented`` from an archive.

        """
        request = pb.ListDisplacedRequest(
            parent_id=parent or b"", cursor=cursor, max_blob_bytes=blob_bytes_max, held=held
        )
        answer = self._unary(
            lambda channel: RelaySyncStub(channel).ListDisplaced(
                request, timeout=self.config.call_s
            )
        )
        try:
            return _to_page(answer, request)
        except ValueError as error:
            raise self._bad(str(error)) from None


def _to_page(answer: pb.ListDisplacedResponse, request: pb.ListDisplacedRequest) -> DisplacedPage:
    if len(answer.messages) + len(answer.lost) > PAGE_RECORDS_MAX:
        raise ValueError("too many displaced messages in one page")
    cursor = answer.next_cursor
    if len(cursor) > _CURSOR_BYTES_MAX or (answer.has_more and cursor == request.cursor):
        raise ValueError("a cursor that leads nowhere")
    page = DisplacedPage(
        messages=list(map(_to_message, answer.messages)),
        lost=list(map(_to_loss, answer.lost)),
        next_cursor=cursor,
        has_more=answer.has_more,
    )
    scopes = [(x.parent, x.message.namespace_id) for x in page.messages]
    scopes += [(x.parent, x.namespace_id) for x in page.lost]
    if request.parent_id and not all(request.parent_id in each for each in scopes):
        raise ValueError("displaced messages of another namespace")
    return page


def _to_message(frame: pb.DisplacedMessage) -> DisplacedMessage:
    message = to_message(frame.message)
    message.sidecar = frame.message.sidecar
    if len(frame.winner) != c.HASH_BYTES or len(message.sidecar) > c.MAX_BLOB_BYTES:
        raise ValueError("a displaced message with a field of the wrong length")
    winner = ContentId(frame.winner)
    return DisplacedMessage(message, _namespace(frame.parent_id), winner, frame.blob_held)


def _to_loss(frame: pb.DisplacedLoss) -> DisplacedLoss:
    if not 0 < frame.first <= frame.last:
        raise ValueError("a loss with an empty range")
    names = _namespace(frame.namespace_id), _namespace(frame.parent_id)
    return DisplacedLoss(*names, frame.first, frame.last, frame.expires_at)


def _namespace(value: bytes) -> NamespaceId:
    if len(value) != c.NAMESPACE_BYTES:
        raise ValueError(f"a namespace id of {len(value)} bytes")
    return NamespaceId(value)
