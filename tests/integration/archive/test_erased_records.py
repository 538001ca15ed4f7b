"""A record of a pack is erased alone, for streams and in the archive."""

import shutil
import time
from random import Random

import pytest
from archives import derived_differences
from bare_relay import KEY, SIGNED_MS, bare_relay, lane_of
from lane_packs import files_with, id_of, pack_of, served
from lying_sync_port import LIES, LyingSyncPort
from planned_stream import PlannedStream
from pyspark.errors import PySparkException

from luxrelay.archive import ArchiveReader, audit, create_views, erase, ingest
from luxrelay.archive.rows.schema import NAMESPACES
from luxrelay.archive.tables.account import open_gaps
from luxrelay.archive.tables.delta import all_rows
from luxrelay.archive.tables.folder import open_folder
from luxrelay.archive.upkeep.verification import verify
from luxrelay.bus import topic_namespace
from luxrelay.bus.erasure.orders import Order, OrderScope
from luxrelay.bus.records.body import columns_of
from luxrelay.bus.records.envelope import MessageEnvelope, wrap
from luxrelay.bus.records.excerpt import sign_pack
from luxrelay.bus.records.fields import encode_fields
from luxrelay.bus.records.pack import new_pack, pack
from luxrelay.cli.main import main
from luxrelay.errors import ArchiveArgumentError, ArchiveError

ROOM = "/chat/1/room"
LANE = lane_of(ROOM)


def send(relay, seq, *payloads):
    blob = pack_of(LANE, seq, payloads, relay.signed_ms)
    relay.publish([ROOM], seq, payload=blob)
    return served(LANE, seq, blob, relay.signed_ms)


def order_for(message, index):
    return Order(OrderScope.MESSAGE, id_of(message, index), SIGNED_MS, slot=id_of(message))


def obey(relay, *orders):
    relay.store.eraser.enforce(orders)
    relay.store.eraser.sweep(orders)


def test_a_running_stream_needs_pass_erasures_and_a_new_one_does_not(tmp_path):
    with bare_relay(tmp_path / "relay") as relay:
        options = {"relays": relay.address, "subscribe": ROOM}
        obey(relay, order_for(send(relay, 1, b"old secret", b"a"), 0))
        strict = PlannedStream(options)
        assert strict.run() == [(1, "a")]
        passing = PlannedStream(options | {"passErasures": "true"}, strict.offset)
        relay.wait(time.time_ns() // 10**6 - SIGNED_MS + 1_000)
        obey(relay, order_for(send(relay, 2, b"b", b"secret", b"c"), 1))

        with pytest.raises(ArchiveError, match="1 were erased, which passErasures accepts"):
            strict.run()
        assert passing.run() == [(2, "b"), (2, "c")]


@pytest.mark.spark
@pytest.mark.slow
@pytest.mark.long
def test_exported_segments_give_the_other_records_once(spark, tmp_path):
    with bare_relay(tmp_path / "relay") as relay:
        first = send(relay, 1, b"a", b"secret", b"b")
        obey(relay, order_for(first, 1))
        send(relay, 2, b"c", b"d")
    export = "store", "export", tmp_path / "relay", "--format", "arrow", "--out", tmp_path / "in"
    assert main(list(map(str, export))) == 0
    reader = spark.spark.read.format("luxrelay-segments").option("path", str(tmp_path / "in"))

    with pytest.raises(PySparkException, match="give rows=records"):
        reader.load().collect()
    rows = reader.option("rows", "records").load().collect()
    assert [row.payload for row in rows] == [b"a", b"b", b"c", b"d"]
    assert rows[1].content_id == id_of(first, 2)


@pytest.mark.spark
@pytest.mark.slow
@pytest.mark.long
def test_the_archive_erases_a_record_alone_and_keeps_the_others_once(spark, tmp_path):
    out, file = tmp_path / "archive", tmp_path / "erasures.jsonl"

    def take(*orders, **more):
        file.write_bytes(b"".join(each.signed(KEY).encode() + b"\n" for each in orders))
        return erase(spark, out=out, orders=file, signers=[KEY.public_field], **more)

    def payloads():
        return b" ".join(each.body for each in ArchiveReader(out).by_namespace(LANE).messages)

    def gaps():
        return [(gap.first, gap.last) for gap in audit(spark, **options).gaps]

    with bare_relay(tmp_path / "relay") as relay, LyingSyncPort(relay.address) as liar:
        options = {"relays": [relay.address], "out": out}
        first = send(relay, 1, b"a", b"secret", b"b", b"private")
        joined = served(LANE, 2, pack([(b"secret", b""), (b"bystander", b"")]))
        relay.publish([ROOM], 2, payload=joined.blob)
        obey(relay, early := order_for(send(relay, 3, b"secret", b"c"), 0))
        liar.lies = [LIES["false payloads"]]
        done = ingest(spark, relays=[liar.address, relay.address], out=out)
        assert (done.messages, done.records, done.rejected > 0) == (3, 7, True)
        assert gaps() == [(3, 3)]  # only the relay's word says that a record was erased

        late = served(LANE, 4, pack_of(LANE, 4, [b"d", b"secret"]))
        orders = order_for(first, 1), order_for(joined, 0), early, order_for(late, 1)
        with pytest.raises(ArchiveArgumentError, match="only as a whole"):
            take(*orders)
        assert payloads() == b"a secret b private secret bystander c"
        with pytest.raises(ArchiveArgumentError, match="single id"):
            take(*orders, whole_pack=True)
        assert erase(spark, out=out, content_ids=[orders[1].target], whole_pack=True).messages == 1
        done = take(*orders)
        assert (done.messages, done.records, payloads()) == (0, 1, b"a b private c")
        assert files_with(out, b"secret") == []
        assert (gaps(), all_rows(open_folder(out), NAMESPACES)[0]["records"]) == ([], 4)
        assert open_gaps(open_folder(out)) == []

        for wrong, cause in ((id_of(first), "named as a whole"), (id_of(first, 9), "nothing of")):
            with pytest.raises(ArchiveArgumentError, match=cause):
                erase(spark, out=out, content_ids=[wrong])
        assert erase(spark, out=out, content_ids=[id_of(first, 3)]).records == 1

        # The relay has obeyed none of these, and is read again from its beginning.
        relay.publish([ROOM], 4, payload=late.blob)
        shutil.rmtree(out / "checkpoints")
        ingest(spark, **options)
        assert (payloads(), gaps()) == (b"a b c d", [])
        assert files_with(out, b"secret") + files_with(out, b"private") == []
        assert not verify(ArchiveReader(out), relays=options["relays"], rng=Random(1)).findings
    assert derived_differences(out) == []
    create_views(spark.spark, out)
    rows = spark.spark.sql("SELECT content_id, pack_id, text FROM chat ORDER BY seq, index").take(9)
    assert [row.text for row in rows] == ["a", "b", "c", "d"]
    assert (rows[1].content_id, rows[1].pack_id) == (id_of(first, 2), id_of(first))


@pytest.mark.spark
@pytest.mark.slow
@pytest.mark.long
def test_an_order_for_a_key_reaches_records_that_it_does_not_list(spark, tmp_path):
    out, file = tmp_path / "archive", tmp_path / "erasures.jsonl"

    def send_keys(seq, *keys):
        rows = [(b"secret" if x == "ann" else b"other", encode_fields(key=x)) for x in keys]
        place = {"namespace": LANE, "seq": seq, "timestamp": SIGNED_MS, "seed": seq.to_bytes(32)}
        relay.publish([ROOM], seq, payload=sign_pack(new_pack(columns_of(rows)), KEY, **place))

    def send_all(first):
        send_keys(first, "ann", "bob")
        send_keys(first + 1, "ann", "ann")
        relay.publish([ROOM], first + 2, payload=wrap(b"secret", MessageEnvelope(key="ann")))
        send_keys(first + 3, "bob", "bob")

    def left():
        return [each.body for each in ArchiveReader(out).by_namespace(LANE).messages]

    with bare_relay(tmp_path / "relay") as relay:
        options = {"relays": [relay.address], "out": out}
        send_all(1)
        ingest(spark, **options)
        order = Order.of_record_key(topic_namespace(ROOM), "ann", SIGNED_MS)
        file.write_bytes(order.signed(KEY).encode())

        done = erase(spark, out=out, orders=file, signers=[KEY.public_field])
        assert (done.messages, done.records, left()) == (2, 1, [b"other"] * 3)

        send_all(5)  # the relay has not obeyed the order
        ingest(spark, **options)
        assert (left(), files_with(out, b"secret")) == ([b"other"] * 6, [])
        assert not audit(spark, **options).gaps
