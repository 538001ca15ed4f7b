"""Records that are made of Arrow's columns are those that the client makes one by one."""

import pyarrow as pa
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from luxrelay.bus.records.fields import encode_fields
from luxrelay.bus.records.pack import RECORDS_MAX
from luxrelay.client.arrow.records import (
    BYTES,
    PENDING_BYTES,
    RecordColumns,
    encoded_cells,
    pending_of,
)
from luxrelay.errors import BusArgumentError

MAP = pa.map_(pa.string(), pa.string())
TYPES = MAP, pa.string(), pa.string(), pa.bool_()
NAMES = st.sampled_from(
    ["a", "b", "~!", "", "a=", "a b", "é", "luxrelay.key", "n" * 255, "n" * 256]
)
TEXTS = st.sampled_from([None, "", "é", "a\0", *("v" * size for size in (255, 256, 1024, 1025))])
PAIRS = st.none() | st.lists(st.tuples(NAMES, TEXTS), max_size=3)


def cells_of(rows, skipped=0):
    columns = [pa.array([row[n] for row in rows], x)[skipped:] for n, x in enumerate(TYPES)]
    return encoded_cells(len(columns[0]), *columns).to_pylist()


def expected(pairs, *others):
    present = [(name, value) for name, value in pairs or () if value is not None]
    try:
        return encode_fields(dict(present), *others) if len(dict(present)) == len(present) else None
    except BusArgumentError:
        return None


@given(st.lists(st.tuples(PAIRS, TEXTS, TEXTS, st.none() | st.booleans())), st.integers(0, 2))
@example([([(str(n), "") for n in range(count)], "i", "k", True) for count in (62, 63, 256)], 0)
@example([([("a", "v" * size)], None, "k", True) for size in (8_000, 16_340, 65_536)], 0)
def test_a_cell_is_encoded_or_left_to_the_client(rows, skipped):
    assert cells_of(rows, skipped) == [expected(*row) for row in rows[skipped:]]


def test_fields_that_are_no_text_are_left_to_the_client():
    maps = pa.array([[(b"a", b"\xff")], [(b"\xff", b"a")]], pa.map_(pa.binary(), pa.binary()))

    for row in range(2):
        assert encoded_cells(1, maps.view(MAP)[row : row + 1]).to_pylist() == [None]
    assert encoded_cells(1, keys=pa.array([b"\xff"])).to_pylist() == [None]


@pytest.mark.parametrize(("size", "cell"), [(0, b""), (1, b"Ra\0"), (1_000, b"")])
def test_runs_have_every_record_and_fit_a_queue(size, cell):
    payloads = [b"%d" % n * size for n in range(2 * RECORDS_MAX + 1)]
    records = RecordColumns(pa.array(payloads, BYTES), pa.array([cell] * len(payloads), BYTES))

    parts = list(pending_of([records.between(0, 5), records.between(5, len(payloads))]))

    assert [payload for pending in parts for payload in pending.payloads] == payloads
    assert all(
        pending.cells == ([cell] * len(pending.payloads) if cell else None) for pending in parts
    )
    assert max(len(pending.payloads) for pending in parts) <= RECORDS_MAX
    assert max(sum(map(len, pending.payloads)) for pending in parts) < 2 * PENDING_BYTES


def test_a_copy_shares_no_memory():
    cells = pa.array([b"one", b"two"], BYTES)

    assert (
        RecordColumns(cells, cells).copy().payloads.buffers()[2].address
        != cells.buffers()[2].address
    )
