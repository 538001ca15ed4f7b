"""The server's side of ListDisplaced."""

from struct import Struct
from typing import TYPE_CHECKING, Final

from luxrelay.base.proto import relay_sync_pb2 as pb
from luxrelay.bus import constants as c
from luxrelay.bus.answers import DisplacedLoss
from luxrelay.bus.header import NamespaceId
from luxrelay.node.sync.pages import to_frame
from luxrelay.node.sync.set_answers import check_length
from luxrelay.node.sync.topic_scope import is_visible
from luxrelay.sync.displaced import PAGE_RECORDS_MAX
from luxrelay.sync.rpc.config import FRAME_BYTES_MAX

if TYPE_CHECKING:
    from luxrelay.node.store.displaced.reading import DisplacedMessages
    from luxrelay.node.store.displaced.rows import DisplacedRow

_PAGE_BYTES: Final = 128 * 1024
"""A page ends with the message that exceeds this; a slow link brings it within a call's time."""
_CURSOR: Final = Struct(">QQ")
"""When the store was opened, and a revision."""


def list_displaced(
    losers: DisplacedMessages, request: pb.ListDisplacedRequest, now_ms: int
) -> pb.ListDisplacedResponse:
    """Return the page that a request asks for."""
    if request.parent_id:
        check_length("ListDisplacedRequest.parent_id", request.parent_id)
    scope, revision = NamespaceId(request.parent_id) if request.parent_id else None, 0
    if len(request.cursor) == _CURSOR.size:
        opened_ms, revision = _CURSOR.unpack(request.cursor)
        revision = revision if opened_ms == losers.opened_ms else 0
    page, size_bytes = pb.ListDisplacedResponse(), 0
    for _ in range(PAGE_RECORDS_MAX):
        revision, records = losers.since(revision, now_ms, scope, limit=1)
        for record in records:
            if isinstance(record, DisplacedLoss):
                lane, parent, first, last, expires_at = record
                if is_visible(parent):
                    page.lost.add(
                        namespace_id=lane,
                        parent_id=parent,
                        first=first,
                        last=last,
                        expires_at=expires_at,
                    )
            elif (row := losers.read(record)) is not None and is_visible(row.parent):
                page.messages.append(_from_row(row, request.max_blob_bytes))
                size_bytes += page.messages[-1].ByteSize()
        page.has_more = losers.has_changed(scope, revision)
        if not page.has_more or size_bytes >= _PAGE_BYTES:
            break
    page.next_cursor = _CURSOR.pack(losers.opened_ms, revision)
    return page


def _from_row(row: DisplacedRow, blob_bytes_max: int) -> pb.DisplacedMessage:
    most = blob_bytes_max or c.MAX_WIRE_BLOB_BYTES
    frame = to_frame(row.message, most)
    room = FRAME_BYTES_MAX - 2 * _PAGE_BYTES - frame.ByteSize()
    if row.sidecar and len(row.sidecar) <= min(most, room):
        frame.sidecar = row.sidecar
    held = row.message.blob is not None
    return pb.DisplacedMessage(
        message=frame, parent_id=row.parent, winner=row.winner, blob_held=held
    )
