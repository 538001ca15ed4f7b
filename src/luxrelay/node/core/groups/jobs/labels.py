"""Reads the id and the record key of each record of a pack, with one expansion; no I/O."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from luxrelay.bus import ContentId
from luxrelay.bus.records.envelope import read_envelope
from luxrelay.bus.records.field_columns import decode_columns
from luxrelay.bus.records.fields import decode_fields, id_and_key
from luxrelay.bus.records.pack import pack_head, record_index
from luxrelay.bus.records.stored_records import rows_by_index
from luxrelay.node.store import StoredMessage

_NONE: Final = "", ""


class Labels(NamedTuple):
    """The index, id and record key of each record of a pack; an id or a key may be empty.

    They are columns, since an object for each record would keep the garbage collector busy.
    """

    indexes: Sequence[int] = ()
    ids: Sequence[str] = ()
    keys: Sequence[str] = ()


def labels_of(message: StoredMessage, *, only_with_ids: bool = False) -> Labels:
    """Return the labels of a pack or an excerpt; a plain message has none."""
    indexes, cells = _cells_of(message)
    if not indexes:
        return Labels()
    if columns := decode_columns(cells):
        kinds_and_ids, keys, _ = columns
        return Labels(indexes, [each[1:] for each in kinds_and_ids], keys)
    if only_with_ids:  # an id follows a cell's first byte, and attributes are slow to decode
        cells = [cell if cell[1:2].strip(b"\0") else b"" for cell in cells]
    ids, keys = zip(*(id_and_key(cell) or _decoded(cell) for cell in cells), strict=True)
    return Labels(indexes, ids, keys)


def _cells_of(message: StoredMessage) -> tuple[Sequence[int], Sequence[bytes]]:
    """Return the index and the cell of each record."""
    if message.excerpt:
        rows = rows_by_index(message.header, None, message.excerpt)
        return list(rows), [cell for _, cell in rows.values()]
    blob = (message.blob or b"")[: message.header.blob_len]
    if (head := pack_head(blob)) is None or (columns := head.columns(blob)) is None:
        return (), ()
    return range(head.records), columns[1] or [b""] * head.records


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
    if (index := record_index(header.content_id, job_id)) is None:
        return None
    indexes, _, keys = labels_of(message)
    return (keys[indexes.index(index)] or None) if index in indexes else None
