"""Reads the ids of the records in a pack; no I/O."""

from typing import Final

from luxrelay.bus.records.announcement import is_new_pack
from luxrelay.bus.records.fields import decode_fields
from luxrelay.bus.records.pack import excerpt_shape, pack_head
from luxrelay.bus.records.stored_records import rows_by_index
from luxrelay.node.core.groups.values import JobId
from luxrelay.node.core.groups.waiting.ids import job_id_of
from luxrelay.node.store import StoredMessage

RECORD_ID_BYTES: Final = 512
"""About what a group keeps in memory for each."""


def most_ids(message: StoredMessage) -> int:
    """Return how many ids `record_ids_of` finds at most; it expands nothing."""
    if message.excerpt:
        return excerpt_shape(message.excerpt)[0] if is_new_pack(None, message.excerpt) else 0
    head = pack_head(message.blob or b"", message.header.blob_len)
    # A retry runs although the group knows its id.
    if head is None or head.body is None or head.width == 1 or head.envelope.retry:
        return 0
    return head.records


def record_ids_of(message: StoredMessage, *, per_sender: bool) -> dict[int, JobId]:
    """Return the ids in a pack or an excerpt, by index."""
    if not most_ids(message):
        return {}
    header = message.header
    rows = rows_by_index(header, message.blob, message.excerpt)
    texts = ((index, decode_fields(cell).id) for index, (_, cell) in rows.items() if cell)
    return {index: job_id_of(text, header, per_sender=per_sender) for index, text in texts if text}
