"""Reads the ids of the records in a pack; no I/O."""

from typing import Final

from luxrelay.bus.records.announcement import is_new_pack
from luxrelay.bus.records.fields import decode_fields, id_and_key
from luxrelay.bus.records.pack import excerpt_shape, pack_head
from luxrelay.bus.records.stored_records import rows_by_index
from luxrelay.node.core.groups.values import TIME_MS_MAX, PackIds
from luxrelay.node.core.groups.waiting.ids import IdAndKey, IdHasher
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


def record_ids_of(message: StoredMessage, hash_ids: IdHasher) -> PackIds | None:
    """Return the ids in a pack or an excerpt; None if it has none."""
    if not most_ids(message):
        return None
    header = message.header
    records: dict[int, IdAndKey] = {}
    for index, (_, cell) in rows_by_index(header, message.blob, message.excerpt).items():
        if not cell[1:2].strip(b"\0"):  # an id would follow the first byte
            continue
        if usual := id_and_key(cell):
            records[index] = usual[0], usual[1]
        elif (fields := decode_fields(cell)).id:
            records[index] = fields.id, fields.key
    keys = dict(zip(records, hash_ids(records.values(), header), strict=True))
    return PackIds(keys, min(header.timestamp, TIME_MS_MAX)) if keys else None
