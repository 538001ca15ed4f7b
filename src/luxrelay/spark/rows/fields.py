"""The cells of records into columns: attributes, id, delay, key and deletion. No I/O.

Ids and keys differ from record to record, so Arrow cuts those out of a usual cell. Python decodes
what is left of it, once for each distinct value, and all other cells.
"""

from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from luxrelay.bus.records.envelope import ID_BYTES_MAX, MessageEnvelope
from luxrelay.bus.records.fields import RECORD_KIND
from luxrelay.spark.rows.remainders import envelope_in

ENVELOPE_COLUMNS: Final = pa.schema(
    [
        ("attributes", pa.map_(pa.string(), pa.string())),
        ("id", pa.string()),
        ("delay_s", pa.float64()),
    ]
)
"""Null where a record has none."""
KEY_COLUMNS: Final = pa.schema([("key", pa.string()), ("deleted", pa.bool_())])
RETRY: Final = pa.field("retry", pa.bool_())
SIGNED_KEY: Final = pa.field("signed_key", pa.string())
"""The record key as it was sent; unlike ``key``, a retry has it too."""
FIELD_COLUMNS: Final = pa.schema([*ENVELOPE_COLUMNS, *KEY_COLUMNS, RETRY])

_KIND: Final = RECORD_KIND.encode()
_STAND_IN: Final = b"x"
"""Stands in for an id or a key that is cut out. A malformed cell has neither, so it shows the
verdict too."""
_USUAL_BYTES_MAX: Final = ID_BYTES_MAX
"""Such a cell breaks no limit of size, with its own id and key or with their stand-ins."""


def field_columns(cells: pa.Array, *, has_key_attributes: bool) -> dict[str, pa.Array]:
    """Return `FIELD_COLUMNS` of cells as `envelope_in` reads them, apart from their packs.

    With ``has_key_attributes``, key and deletion are also attributes, as in an envelope.
    """
    is_usual = _are_usual(cells)
    # The further zero byte gives a third part also to a cell without attributes.
    usual = pc.binary_join_element_wise(pc.if_else(is_usual, cells, _KIND + b"\0"), b"", b"\0")
    parts = pc.split_pattern(usual, b"\0", max_splits=2)
    first, keys, rest = (pc.list_element(parts, place) for place in range(3))
    shown_keys = keys if has_key_attributes else pc.if_else(pc.equal(keys, b""), b"", _STAND_IN)
    shapes = pc.binary_join_element_wise(_KIND + _STAND_IN, shown_keys, rest, b"\0")
    shapes = pc.if_else(is_usual, pc.binary_slice(shapes, 0, -1), cells).dictionary_encode()

    envelopes = [envelope_in(x, 0) or MessageEnvelope() for x in shapes.dictionary.to_pylist()]
    attributes = (x.written_attributes if has_key_attributes else x.attributes for x in envelopes)
    distinct = (
        [list(each.items()) or None for each in attributes],
        [each.id for each in envelopes],
        [each.delay_ms / 1000 or None for each in envelopes],
        [each.key for each in envelopes],
        [each.deleted for each in envelopes],
        [each.retry for each in envelopes],
    )
    found = pa.record_batch(list(distinct), schema=FIELD_COLUMNS).take(shapes.indices)
    columns = dict(zip(FIELD_COLUMNS.names, found.columns, strict=True))

    is_cut = pc.and_(is_usual, columns["id"].is_valid())
    for name, own in ("id", pc.binary_slice(first, 1, _USUAL_BYTES_MAX)), ("key", keys):
        texts = pc.if_else(pc.equal(own, b""), None, own).view(pa.string())
        columns[name] = pc.if_else(is_cut, texts, columns[name])
    return columns


def _are_usual(cells: pa.Array) -> pa.Array:
    """Return which cells are short texts of the format that `encode_fields` writes for a record."""
    found = pc.and_(pc.starts_with(cells, _KIND), pc.match_substring(cells, b"\0"))
    found = pc.and_(found, pc.less_equal(pc.binary_length(cells), _USUAL_BYTES_MAX))
    try:
        cells.filter(found).cast(pa.string())
    except pa.ArrowInvalid:
        return pa.repeat(value=False, size=len(cells))
    return found
