"""Any layout of a table gives the records that `send` would, and a bad one gives none."""

from decimal import Decimal

import pyarrow as pa
import pyarrow.compute as pc
import pytest

from luxrelay.bus.constants import MAX_BLOB_BYTES
from luxrelay.bus.records.fields import decode_fields
from luxrelay.client.arrow.table import TableRecords
from luxrelay.errors import ClientArgumentError, PublishError

MAP = pa.map_(pa.string(), pa.string())
ROWS = [
    ("one", {"a": "1", "b": "é"}, "i", "k", False),
    ("", None, None, None, None),
    (None, None, None, "k", True),
    ("four", {"b": "v" * 9000}, None, "é", False),
    ("one", {"a": None, "b": ""}, "j", None, False),
]
NAMES = "payload", "attributes", "id", "key", "deleted"


def table_of(rows, text=None, attributes=MAP):
    text = text or pa.string()
    types = text, attributes, text, text, pa.bool_()
    return pa.table([pa.array([x[n] for x in rows], y) for n, y in enumerate(types)], NAMES)


def expected(rows):
    return [
        (
            (payload or "").encode(),
            {x: y for x, y in (pairs or {}).items() if y is not None},
            *rest,
            bool(deleted),
            0,
        )
        for payload, pairs, *rest, deleted in rows
    ]


def records(table):
    return [
        (payload, *decode_fields(cell), pending.delay_ms)
        for pending in TableRecords(table).pending()
        for payload, cell in zip(
            pending.payloads, pending.cells or [b""] * len(pending), strict=True
        )
    ]


def recoded(table, encode):
    columns = (
        x if name == "attributes" else encode(x)
        for name, x in zip(NAMES, table.columns, strict=True)
    )
    return pa.table(list(columns), NAMES)


PAIRS = pa.large_list(pa.struct([("key", pa.string()), ("value", pa.string())]))
CODED = pa.dictionary(pa.int8(), pa.string())
LAYOUTS = {
    "plain": table_of,
    "large": lambda x: table_of(
        x, pa.large_string(), pa.map_(pa.large_string(), pa.large_string())
    ),
    "binary": lambda x: table_of(x, pa.binary(), pa.map_(pa.binary(), pa.binary())),
    "views": lambda x: table_of(x, pa.string_view(), pa.map_(pa.string_view(), pa.string_view())),
    "dictionaries": lambda x: table_of(x, CODED, pa.map_(CODED, CODED)),
    "runs": lambda x: recoded(table_of(x), pc.run_end_encode),
    "structs": lambda x: table_of(x, attributes=pa.struct({"a": pa.string(), "b": pa.string()})),
    "pairs": lambda x: table_of(x).set_column(1, "attributes", table_of(x)[1].cast(PAIRS)),
    "json": lambda x: table_of(x).set_column(0, "payload", table_of(x)[0].cast(pa.json_())),
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_every_layout_gives_the_same_records_also_in_chunks_and_slices(layout):
    table = LAYOUTS[layout](ROWS)
    chunked = pa.concat_tables([table[3:], table[:0], LAYOUTS[layout](ROWS[::-1]), table[1:3]])

    assert records(table) == expected(ROWS)
    assert records(table[2:4]) == expected(ROWS[2:4])
    assert records(chunked) == expected([*ROWS[3:], *ROWS[::-1], *ROWS[1:3]])
    assert records(table[:0]) == []


def test_tables_of_other_libraries_are_taken():
    import pandas as pd
    import polars as pl

    columns = {name: [row[n] for row in ROWS] for n, name in enumerate(NAMES)}
    frame = pl.DataFrame(columns).with_columns(pl.col("key").cast(pl.Categorical))
    batch = table_of(ROWS).to_batches()[0]

    for table in columns, pd.DataFrame(columns), frame, batch, table_of(ROWS).to_reader():
        assert records(table) == expected(ROWS)


def test_a_table_that_has_passed_through_pandas_gives_the_same_records():
    frame = table_of(ROWS).to_pandas()
    bare = [("one", {}, None, None, False)]

    assert records(frame) == expected(ROWS)
    assert records(frame.iloc[3:]) == expected(ROWS[3:])
    assert records(frame.assign(note=[1, "a", {}, (), object()])) == expected(ROWS)
    assert records(table_of(bare).to_pandas().assign(key=float("nan"))) == expected(bare)


def test_columns_of_nulls_and_other_columns_say_nothing():
    nulls = dict.fromkeys((*NAMES[1:], "delay_s", "key_order"), (None,))
    assert records({"Payload": ["a"], "seq": [7], **nulls}) == [(b"a", {}, None, None, False, 0)]


def test_each_row_has_its_own_delay():
    for delays in [0, 1.5, 1.5, None], [Decimal(0), Decimal("1.5"), Decimal("1.5"), None]:
        found = records({"payload": list("abcd"), "delay_s": delays})
        assert [(x[0], x[-1]) for x in found] == [(b"a", 0), (b"b", 1500), (b"c", 1500), (b"d", 0)]


def test_key_order_sorts_the_rows_and_errors_keep_their_numbers():
    order = [b"\2", None, b"\1", b"\1"]
    found = records({"payload": list("abcd"), "key_order": order})

    assert b"".join(x[0] for x in found) == b"cbda"
    with pytest.raises(ClientArgumentError, match="index 2"):
        TableRecords({"payload": ["a", "b", None, "d"], "key_order": order})


def test_a_record_key_among_the_attributes_is_the_record_key():
    pairs = pa.array([{"luxrelay.key": "k", "luxrelay.deleted": "", "a": "1"}], MAP)
    assert records({"payload": [""], "attributes": pairs}) == [
        (b"", {"a": "1"}, None, "k", True, 0)
    ]


@pytest.mark.parametrize(
    ("column", "value", "says"),
    [
        ("payload", None, "null payload"),
        ("payload", bytes(MAX_BLOB_BYTES + 1), "exceeds the limit"),
        ("key", "", "1 to 1024 bytes"),
        ("key", "é" * 513, "1 to 1024 bytes"),
        ("key", b"\xff", "not UTF-8"),
        ("id", "a\0", "zero character"),
        ("attributes", {"a=": ""}, "visible ASCII"),
        ("attributes", pa.scalar([("a", "1"), ("a", "2")], MAP), "same name"),
        ("deleted", True, "no payload"),
        ("delay_s", -1, "between 0 and 10 years"),
        ("delay_s", float("nan"), "between 0 and 10 years"),
    ],
    ids=range(11),
)
def test_a_bad_row_is_named_before_any_record_is_given(column, value, says):
    good = pa.table({"payload": pa.repeat(b"x", 70_000)})
    bad = pa.table({"payload": [b"x"], column: pa.array([value])})
    table = pa.concat_tables([good, bad], promote_options="default")

    with pytest.raises(ClientArgumentError, match=f"{says}.*index 70000.*no row"):
        TableRecords(table)


@pytest.mark.parametrize(
    ("table", "says"),
    [
        ([b"a"], "list cannot be read"),
        (None, "NoneType cannot be read"),
        ({"value": ["a"]}, "no column payload"),
        ({"payload": [1]}, "int64, not string or binary"),
        ({"payload": ["a"], "id": [1]}, "int64, not string.*'id'"),
        ({"payload": ["a"], "attributes": [{"a": 1}]}, "not a map of strings"),
        ({"payload": ["a"], "attributes": [["a"]]}, "not a map of strings"),
        ({"payload": ["a"], "attributes": [[["a"], ["b", "c", "d"]]]}, "not a map of strings"),
        ({"payload": ["a"], "deleted": [1]}, "not bool"),
        ({"payload": [""], "deleted": [True]}, "a deletion needs a record key"),
        ({"payload": ["a"], "key": ["a"], "KEY": ["b"]}, "two columns"),
    ],
)
def test_a_bad_table_is_refused(table, says):
    with pytest.raises(ClientArgumentError, match=says):
        TableRecords(table)


def test_an_error_has_the_rows_that_were_not_queued():
    rows = TableRecords(table_of(ROWS))
    next(rows.pending()).drop(2)

    with pytest.raises(PublishError, match="unsent") as raised, rows.returning_unsent():
        raise PublishError("refused")
    assert records(raised.value.unsent) == expected(ROWS[2:])
