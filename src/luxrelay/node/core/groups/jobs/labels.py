"""Reads the id and the record key of each record of a pack, with one expansion; no I/O."""

from collections.abc import Mapping, Sequence
from typing import Final

from luxrelay.bus import ContentId
from luxrelay.bus.records.envelope import read_envelope
from luxrelay.bus.records.field_columns import decode_columns
from luxrelay.bus.records.fields import decode_fields, id_and_key
from luxrelay.bus.records.pack import record_index
from luxrelay.bus.records.stored_records import may_be_pack, rows_by_index
from luxrelay.node.store import StoredMessage

type Labels = Mapping[int, Sequence[str]]
"""The id and the record key of each record, by its index; either may be empty."""


_NONE: Final = "", ""


def labels_of(message: StoredMessage, *, only_with_ids: bool = False) -> Labels:
    """Return the labels of a pack or an excerpt; a plain message has none."""
    if not may_be_pack(message):
        return {}
    rows = rows_by_index(message.header, message.blob, message.excerpt)
    if rows and (columns := decode_columns([cell for _, cell in rows.values()])):
        kinds_and_ids, keys, _ = columns
        ids = [each[1:] for each in kinds_and_ids]
        return dict(zip(rows, zip(ids, keys, strict=True), strict=True))
    if only_with_ids:  # an id follows a cell's first byte, and attributes are slow to decode
        rows = {x: row if row[1][1:2].strip(b"\0") else (b"", b"") for x, row in rows.items()}
    return {index: id_and_key(cell) or _decoded(cell) for index, (_, cell) in rows.items()}


def _decoded(cell: bytes) -> Sequence[str]:
    if not cell:
        return _NONE
    fields = decode_fields(cell)
    return fields.id or "", fields.key or ""


def record_key_of(message: StoredMessage, job_id: ContentId) -> str | None:
    """Return the record key of a job, if the job is this message or one of its records."""
    header = message.header
    if job_id == header.content_id:
        found = read_envelope((message.blob or b"")[: header.blob_len])
        return None if found is None else found[0].key
    index = record_index(header.content_id, job_id)
    return None if index is None else labels_of(message).get(index, _NONE)[1] or None
