"""The source gives each record its own id, and reads what erasure has left of a pack."""

from dataclasses import replace
from functools import partial

import pyarrow as pa
import pytest
from bare_relay import lane_of
from lane_packs import id_of, pack_of, served, without

from luxrelay.bus import topic_namespace
from luxrelay.errors import ArchiveError
from luxrelay.spark.rows.schema import RAW
from luxrelay.spark.source.data_source import LuxRelaySource
from luxrelay.spark.source.segment_files import write_segments
from luxrelay.spark.source.segments import SegmentSource

TOPIC = "/orders"
LANE = lane_of(TOPIC)
OPTIONS = {"relays": "a:1,b:1", "subscribe": TOPIC, "numPartitions": "1"}
FIRST, LAST = served(LANE, 1, b"first"), served(LANE, 3, b"last")


def packed():
    return served(LANE, 2, pack_of(LANE, 2, [b"a", b"b", b"c", b"d"]))


@pytest.fixture
def relays(memory_relays):
    memory_relays.parents[bytes(LANE)] = bytes(topic_namespace(TOPIC))
    for relay in ("a:1", "b:1"):
        memory_relays.put(relay, FIRST)
    return memory_relays


def rows(**options):
    return rows_of(LuxRelaySource(OPTIONS | options))


def rows_of(source):
    reader = source.reader(source.schema())
    return [x for part in reader.partitions() for got in reader.read(part) for x in got.to_pylist()]


def test_each_record_has_its_own_id_and_on_request_that_of_its_pack(relays):
    pack = served(LANE, 2, pack_of(LANE, 2, [b"x"] * 300))
    relays.put("a:1", pack, LAST)

    found = [(x["content_id"], x["pack_id"], x["index"]) for x in rows(packIdColumn="true")]

    assert found == [
        (id_of(FIRST), id_of(FIRST), 0),
        *((id_of(pack, index), id_of(pack), index) for index in range(300)),
        (id_of(LAST), id_of(LAST), 0),
    ]
    assert "pack_id" not in rows()[0]


def test_the_rest_of_a_pack_comes_in_its_place_with_the_same_ids(relays, caplog):
    for relay in ("a:1", "b:1"):
        relays.put(relay, without(packed(), 1), LAST)

    found = rows()

    assert [x["payload"] for x in found] == [b"first", b"a", b"c", b"d", b"last"]
    assert [x["content_id"] for x in found[1:4]] == [id_of(packed(), x) for x in (0, 2, 3)]
    assert "1 records of sequence 2, with the indexes 1," in caplog.text


@pytest.mark.parametrize("mode", ["all", "any"])
@pytest.mark.parametrize("order", [("a:1", "b:1"), ("b:1", "a:1")], ids="-".join)
@pytest.mark.parametrize("omitted", [(), (2,), (1, 2), "forged"], ids=str)
def test_each_record_that_any_relay_has_comes_once(relays, mode, order, omitted):
    other = without(packed(), *omitted) if omitted not in {(), "forged"} else packed()
    if omitted == "forged":
        other = without(packed(), 0)
        other = replace(other, excerpt=other.excerpt[:-1] + b"X")
    relays.put(order[0], without(packed(), 0, 1))
    relays.put(order[1], other)
    expected = {(): b"abcd", (2,): b"abcd", (1, 2): b"acd", "forged": b"cd"}[omitted]

    assert b"".join(sorted(x["payload"] for x in rows(readMode=mode) if x["seq"] == 2)) == expected


@pytest.fixture(params=["relays", "segments"])
def read_cut(request, relays, tmp_path):
    """Reads three messages, of which the pack has lost a record, in one of the two formats."""
    held = FIRST, without(packed(), 1), LAST
    for relay in ("a:1", "b:1"):
        relays.put(relay, *held[1:])
    if request.param == "relays":
        return partial(rows, readMode="any")
    exported = [
        {"relay": "export:0", "namespace": LANE, "seq": x.seq, "parent": topic_namespace(TOPIC)}
        | {"header": x.header, "blob": x.blob or None, "excerpt": x.excerpt or None}
        | {"received_at": x.received_at, "expires_at": x.expires_at}
        for x in held
    ]
    schema = RAW.arrow().append(pa.field("excerpt", pa.binary()))
    write_segments(tmp_path, [pa.RecordBatch.from_pylist(exported, schema)], prefix="1")
    return lambda **options: rows_of(SegmentSource({"path": str(tmp_path)} | options))


def test_both_formats_give_the_other_records_once(read_cut):
    found = read_cut(rows="records", packIdColumn="true")

    assert [x["payload"] for x in found] == [b"first", b"a", b"c", b"d", b"last"]
    assert [(x["content_id"], x["pack_id"], x["index"]) for x in found[1:4]] == [
        (id_of(packed(), x), id_of(packed()), x) for x in (0, 2, 3)
    ]


def test_raw_rows_do_not_drop_the_other_records_in_silence(read_cut, caplog):
    with pytest.raises(ArchiveError, match=r"sequence 2 .* no column") as caught:
        read_cut(rows="raw")
    assert caught.value.code == "archive.data_loss"

    found = read_cut(rows="raw", excerptColumn="true")
    assert [x["excerpt"] for x in found] == [None, without(packed(), 1).excerpt, None]

    assert "no column" not in caplog.text
    assert [x["blob"] for x in read_cut(rows="raw", failOnDataLoss="false")][1] is None
    assert "no column" in caplog.text


def test_pass_erasures_lets_raw_rows_go_on_with_a_warning(relays, caplog):
    for relay in ("a:1", "b:1"):
        relays.put(relay, without(packed(), 1), LAST)
    found = rows(readMode="any", rows="raw", passErasures="true")

    assert [x["blob"] for x in found] == [FIRST.blob, None, LAST.blob]
    assert "no column" in caplog.text
