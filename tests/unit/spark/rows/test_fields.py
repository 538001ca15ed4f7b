"""The columns of cells are what the codec says of each cell alone."""

import pyarrow as pa
from hypothesis import example, given
from hypothesis import strategies as st

from luxrelay.bus.records.fields import decode_fields, encode_fields
from luxrelay.bus.records.pack import rows_of
from luxrelay.spark.rows import fields, remainders

PARTS = st.sampled_from([b"", b"a", b"b", "é".encode(), b"=", b"luxrelay.key", b"x" * 250, b"\xc3"])
CELLS = st.builds(
    lambda kind, parts: kind + b"\0".join(parts),
    st.sampled_from([b"R", b"R", b"D", b"", b"X"]),
    st.lists(PARTS, max_size=6),
)
MANY = b"".join(b"\0%c\0" % name for name in range(62, 126))


@given(st.lists(CELLS, min_size=1), st.booleans())
@example([b"R\0" + MANY, b"R\0k" + MANY], False)
def test_each_cell_has_the_fields_of_the_codec(cells, has_key_attributes):
    columns = fields.field_columns(pa.array(cells), has_key_attributes=has_key_attributes)

    found = zip(
        *(columns[x].to_pylist() for x in ("attributes", "id", "key", "deleted")), strict=True
    )
    for cell, (attributes, *others) in zip(cells, found, strict=True):
        said = decode_fields(cell)
        shown = said.envelope().written_attributes if has_key_attributes else said.attributes
        assert (attributes, *others) == (list(shown.items()) or None, *said[1:])


def test_distinct_ids_and_keys_are_not_decoded_one_by_one(monkeypatch):
    decoded, decode = [], fields.envelope_in
    monkeypatch.setattr(fields, "envelope_in", lambda *x: decoded.append(x) or decode(*x))
    cells = [encode_fields({"type": "json"}, f"id {n}", f"key {n}") for n in range(100)]

    columns = fields.field_columns(pa.array(cells), has_key_attributes=False)

    assert (columns["key"][99].as_py(), len(decoded)) == ("key 99", 1)


@given(st.lists(CELLS, min_size=1), st.sampled_from([0, 1_500]))
@example([b"Ri\0", b"R\0k", "Ré\0é".encode(), b"R\0"], 0)
def test_a_remainder_says_what_the_cells_of_its_pack_say(cells, delay_ms):
    rows = {index: (b"x", cell) for index, cell in enumerate(cells)}

    found = rows_of(remainders.remainder_of(rows, len(rows), delay_ms))

    said = [remainders.envelope_in(cell, 0) for _, cell in found]
    assert said == [decode_fields(cell).envelope(delay_ms) for cell in cells]


def test_a_remainder_of_ids_and_keys_decodes_no_cell(monkeypatch):
    monkeypatch.delattr(remainders, "decode_fields")
    rows = {n: (b"x", encode_fields(None, f"id {n}", f"key {n}")) for n in range(3)}

    assert len(rows_of(remainders.remainder_of(rows, len(rows), 0))) == len(rows)
