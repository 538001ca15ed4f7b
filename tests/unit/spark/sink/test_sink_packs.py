"""Packs that are made of Arrow's columns are those that the client makes of single records."""

import pyarrow as pa
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from luxrelay.bus.records.pack import (
    PACK_BYTES_MAX,
    RECORDS_MAX,
    encode_attributes,
    pack,
    packs,
    rows_of,
)
from luxrelay.errors import BusArgumentError
from luxrelay.spark.sink.packs import BYTES, RecordColumns, encoded_attributes, packs_of

MAP = pa.map_(pa.string(), pa.string())
NAMES = st.sampled_from(["a", "b", "~!", "", "a=", "a b", "a\n", "é", "n" * 255, "n" * 256])
VALUES = st.sampled_from([None, "", "é", "a\0", "v" * 300, "v" * 9_000])
CELLS = st.builds(bytes.__mul__, st.binary(max_size=2), st.sampled_from([1, 50, 7_000, 30_000]))


def expected(pairs):
    present = [(name, value) for name, value in pairs or () if value is not None]
    try:
        return encode_attributes(dict(present)) if len(dict(present)) == len(present) else None
    except BusArgumentError:
        return None


@given(st.lists(st.none() | st.lists(st.tuples(NAMES, VALUES), max_size=3)), st.integers(0, 2))
@example([[(str(n), "") for n in range(count)] for count in (64, 65, 256)], 0)
@example([[("a", "v" * size)] for size in (*range(16_345, 16_360), 65_536)], 0)
def test_attributes_are_encoded_or_left_to_the_client(maps, skipped):
    found = encoded_attributes(pa.array(maps, MAP)[skipped:])

    assert found.to_pylist() == [expected(each) for each in maps[skipped:]]


def test_attributes_that_are_no_text_are_left_to_the_client():
    maps = pa.array([[(b"a", b"\xff")], [(b"\xff", b"a")]], pa.map_(pa.binary(), pa.binary()))

    for row in range(2):
        assert encoded_attributes(maps.view(MAP)[row : row + 1]).to_pylist() == [None]


def packed(rows, cut):
    records = RecordColumns(*(pa.array([b"x", *cells], BYTES) for cells in zip(*rows, strict=True)))
    parts = records.between(1, 1 + cut), records.between(1 + cut, 1 + len(rows))
    return list(packs_of([each for each in parts if len(each.payloads)], PACK_BYTES_MAX))


@given(st.lists(st.tuples(CELLS, st.just(b"") | CELLS), min_size=1), st.integers(0, 5))
def test_the_blobs_are_the_same(rows, cut):
    assert packed(rows, cut) == list(packs(rows, PACK_BYTES_MAX))


@pytest.mark.parametrize("row", [(b"", b""), (b"", b"a"), *((bytes(n), b"") for n in (8, 9, 100))])
def test_full_packs_end_at_the_same_record(row):
    rows = [row] * (2 * RECORDS_MAX + 1)

    assert packed(rows, 0) == list(packs(rows, PACK_BYTES_MAX))


def test_a_copy_shares_no_memory():
    cells = pa.array([b"one", b"two"], BYTES)

    assert (
        RecordColumns(cells, cells).copy().payloads.buffers()[2].address
        != cells.buffers()[2].address
    )


@given(st.lists(st.tuples(CELLS, st.just(b"") | CELLS), min_size=1))
def test_each_pack_fits_and_has_no_room_for_the_next_record(rows):
    left = rows
    for blob, count in packed(rows, 0):
        assert rows_of(blob) == left[:count]
        assert count == 1 or len(blob) <= PACK_BYTES_MAX
        assert count == len(left) or len(pack(left[: count + 1])) > PACK_BYTES_MAX
        left = left[count:]
    assert left == []
