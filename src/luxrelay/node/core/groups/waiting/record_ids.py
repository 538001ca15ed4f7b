"""Reads the ids of the records in a pack; no I/O."""

from itertools import compress
from typing import Final

from luxrelay.bus.records.announcement import is_new_pack
from luxrelay.bus.records.pack import excerpt_shape, pack_head
from luxrelay.node.core.groups.jobs.labels import Labels
from luxrelay.node.core.groups.values import TIME_MS_MAX, PackIds
from luxrelay.node.core.groups.waiting.ids import IdHasher
from luxrelay.node.store import StoredMessage

RECORD_ID_BYTES: Final = 512
"""The approximate bytes that a group keeps in memory for the id of one record."""


def most_ids(message: StoredMessage) -> int:
    """Return how many ids `record_ids_of` finds at most; it expands nothing."""
    if message.excerpt:
        return excerpt_shape(message.excerpt)[0] if is_new_pack(None, message.excerpt) else 0
    head = pack_head(message.blob or b"", message.header.blob_len)
    # A retry runs although the group knows its id.
    if head is None or head.body is None or head.width == 1 or head.envelope.retry:
        return 0
    return head.records


def record_ids_of(message: StoredMessage, labels: Labels, hash_ids: IdHasher) -> PackIds | None:
    """Return the ids in a pack or an excerpt; None if it has none."""
    if not most_ids(message):
        return None
    header = message.header
    indexes, ids, record_keys = labels
    hashes = hash_ids(list(compress(ids, ids)), list(compress(record_keys, ids)), header)
    keys = dict(zip(compress(indexes, ids), hashes, strict=True))
    return PackIds(keys, min(header.timestamp, TIME_MS_MAX)) if keys else None
