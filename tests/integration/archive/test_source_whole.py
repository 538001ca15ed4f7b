"""A read is whole or fails, and a stream's status counts records."""

import json
import pickle
import subprocess
import sys
import time
from datetime import UTC, datetime
from functools import partial
from unittest.mock import patch

import pytest
from bare_relay import bare_relay, lane_of
from lane_packs import id_of, pack_of, served
from planned_stream import PlannedStream, batch, rows

from luxrelay.archive import read_arrow
from luxrelay.bus.erasure.orders import Order, OrderScope
from luxrelay.bus.records.packer import Packer
from luxrelay.errors import ArchiveArgumentError, ArchiveError
from luxrelay.node.store import RelayStoreConfig
from luxrelay.spark.source import LuxRelaySource
from luxrelay.spark.source.ledger.facts import SKEW_MS

ROOM = "/chat/1/room"
LANE = lane_of(ROOM)
AGE_MS = 1_200_000
PACKED = pytest.mark.parametrize("packed", [False, True], ids=["message", "record"])


class Topic:
    """One lane at one relay."""

    def __init__(self, relay):
        self.relay, self.last = relay, 0
        self.options = {"relays": relay.address, "subscribe": ROOM}

    def send(self, *payloads):
        """Store one message, which is a pack if it has several records."""
        self.last, signed_ms = self.last + 1, self.relay.signed_ms
        blob = pack_of(LANE, self.last, payloads, signed_ms) if payloads[1:] else payloads[0]
        self.relay.publish([ROOM], self.last, payload=blob)
        return served(LANE, self.last, blob, signed_ms)

    def fill(self, count):
        self.relay.publish([ROOM], *range(self.last + 1, self.last + count + 1), payload=b"x")
        self.last += count

    def send_secret(self, packed):
        """Store a secret between two other records; return a function that erases it."""
        if packed:
            message = self.send(b"a", b"secret", b"b")
            target, more = id_of(message, 1), {"slot": id_of(message)}
        else:
            _, message, _ = map(self.send, (b"a", b"secret", b"b"))
            target, more = id_of(message), {}
        orders = [Order(OrderScope.MESSAGE, target, self.relay.signed_ms, **more)]

        def erase(at_ms=0):
            self.relay.store.eraser.enforce(orders)
            self.relay.store.eraser.sweep(orders, clock_ms=lambda: at_ms)

        return erase


def topic_at(path, config=None, age_ms=0):
    return bare_relay(path / "relay", config, time.time_ns() // 10**6 - age_ms)


@pytest.fixture
def topic(tmp_path):
    """Its relay's clock is behind, until a test lets that time pass."""
    with topic_at(tmp_path, RelayStoreConfig(cold_store_ttl_ms=9 * AGE_MS), AGE_MS) as relay:
        yield Topic(relay)


def texts(found):
    return "".join(text for _, text in found)


def planned(options):
    """Return a batch read's reader and tasks."""
    source = LuxRelaySource(options)
    reader = source.reader(source.schema())
    return reader, reader.partitions()


def step(stream, reader):
    """Run one micro-batch, and return its rows."""
    start = stream.offset or reader.initialOffset()
    stream.offset = reader.latestOffset(start, reader.getDefaultReadLimit())
    return rows(reader, reader.partitions(start, stream.offset))


@PACKED
@pytest.mark.parametrize("is_copied", [True, False], ids=["copied", "written"])
def test_a_batch_read_fails_for_an_erasure_after_its_offset(topic, packed, is_copied):
    topic.relay.wait(AGE_MS)
    topic.send(b"first")
    (stream := PlannedStream(topic.options)).run()
    topic.send_secret(packed)()
    offset = stream.offset if is_copied else {LANE.hex(): 1}
    options = topic.options | {"startingOffsets": json.dumps(offset)}

    with pytest.raises(ArchiveError, match="1 were erased, which passErasures accepts") as caught:
        batch(options)
    assert "--" not in caught.value.what + caught.value.hint
    for accepted in ({"passErasures": "true"}, {"failOnDataLoss": "false"}):
        assert texts(batch(options | accepted)) == "ab"


@PACKED
def test_a_batch_read_fails_for_an_erasure_while_it_runs_and_warns_of_an_older_one(
    topic, packed, caplog
):
    erase = topic.send_secret(packed)
    earlier = planned(topic.options)
    erase()

    with pytest.raises(ArchiveError, match="erased"):
        rows(*earlier)
    assert texts(batch(topic.options)) == "ab"
    assert "erased before they were read" in caplog.text


@pytest.mark.parametrize("pack", [0, 1, 2], ids=["earlier", "same", "later"])
def test_an_older_erasure_of_a_record_excuses_no_other_in_its_lane(topic, pack):
    packs = [topic.send(b"a", b"b", b"c") for _ in range(3)]

    def erase(message, index):
        target, until_ms = id_of(message, index), topic.relay.signed_ms
        orders = [Order(OrderScope.MESSAGE, target, until_ms, slot=id_of(message))]
        topic.relay.store.eraser.enforce(orders)
        topic.relay.store.eraser.sweep(orders)

    erase(packs[1], 0)
    earlier = planned(topic.options)
    assert texts(rows(*earlier)) == "abcbcabc"
    erase(packs[pack], 1)

    with pytest.raises(ArchiveError, match=f"of sequence {pack + 1}, .* erased"):
        rows(*earlier)


def test_a_batch_read_passes_a_skipped_number_and_a_withheld_payload(topic, caplog):
    topic.fill(1)
    topic.relay.publish([ROOM], 3)
    with patch.object(topic.relay, "_store", partial(topic.relay._store, bare=True)):
        topic.relay.publish([ROOM], 4)

    table = read_arrow(topic.relay.address, ROOM, startingOffsets={LANE.hex(): 1})

    assert table["payload"].to_pylist() == [b"hello", None]
    assert "no relay has the message" in caplog.text
    assert "no relay has the payload" in caplog.text


@pytest.mark.parametrize(("ttl_ms", "tasks"), [(60_000, 1), (AGE_MS, 2)])
def test_only_the_first_task_of_a_lane_may_lack_its_oldest_rows(tmp_path, ttl_ms, tasks):
    with topic_at(tmp_path, RelayStoreConfig(cold_store_ttl_ms=ttl_ms)) as relay:
        (topic := Topic(relay)).fill(600)
        reader, parts = planned(topic.options)
        relay.wait(ttl_ms + 10_000)

        assert len(parts) == tasks
        assert rows(reader, parts[:1]) == []
        for part in parts[1:]:
            with pytest.raises(ArchiveError, match="300 messages"):
                rows(reader, [part])


def test_a_batch_read_fails_for_a_deleted_payload_after_its_offset(tmp_path):
    with topic_at(
        tmp_path, RelayStoreConfig(cold_store_ttl_ms=9 * AGE_MS, blob_ttl_ms=AGE_MS // 2), AGE_MS
    ) as relay:
        (topic := Topic(relay)).fill(2)
        relay.wait(AGE_MS)
        topic.send(b"new")

        assert read_arrow(relay.address, ROOM)["payload"].drop_null().to_pylist() == [b"new"]
        with pytest.raises(ArchiveError, match="sequences 2 to 2"):
            read_arrow(relay.address, ROOM, startingOffsets={LANE.hex(): 1})


@PACKED
@pytest.mark.parametrize("is_old", [True, False], ids=["before the start", "after the start"])
def test_an_erasure_in_a_streams_backlog_is_a_loss_only_after_its_start(topic, packed, is_old):
    topic.fill(4)
    erase = topic.send_secret(packed)
    topic.relay.wait(AGE_MS)
    stream = PlannedStream(topic.options | {"maxRowsPerTrigger": "2"})
    if is_old:
        erase()
    assert texts(step(stream, stream.reader())) == "xx"

    if not is_old:
        erase()
        with pytest.raises(ArchiveError, match="1 were erased"):
            stream.run()
        stream.options["failOnDataLoss"] = "false"
    assert texts(stream.run()) == "xxab"
    assert (stream.status.lost, stream.status.missed) == (0 if is_old else 1, None)
    assert not [key for key in stream.offset if key.startswith(("before:", "cut:"))]


@PACKED
@pytest.mark.parametrize(
    ("after_ms", "lost", "is_missed"),
    [(-AGE_MS // 2, 0, False), (0, 0, True), (AGE_MS // 2, 1, False), (None, 0, True)],
    ids=["before the start", "at the start", "after the start", "undated"],
)
def test_an_offset_of_version_1_judges_an_erasure_by_its_date(
    topic, packed, after_ms, lost, is_missed
):
    topic.fill(4)
    erase = topic.send_secret(packed)
    topic.relay.wait(AGE_MS)
    stream = PlannedStream(topic.options | {"maxRowsPerTrigger": "2"})
    step(stream, stream.reader())
    start_ms = stream.offset[f"relay:{topic.relay.address}"] + SKEW_MS
    erase(0 if after_ms is None else start_ms + after_ms)
    kept = (x for x in stream.offset if not x.startswith("start"))
    stream.offset = {key: stream.offset[key] for key in kept} | {"version": 1}

    if lost:
        with pytest.raises(ArchiveError, match="1 were erased"):
            stream.run()
        stream.options["failOnDataLoss"] = "false"
    assert texts(stream.run()) == "xxab"
    assert (stream.status.lost, bool(stream.status.missed)) == (lost, is_missed)


def test_the_lag_is_the_number_of_unread_records(topic):
    for _ in range(3):
        topic.fill(30)
        topic.send(*[b"r"] * 200)
    stream = PlannedStream(topic.options | {"maxRowsPerTrigger": "25"})
    reader, left = stream.reader(), 3 * 230
    reader.prepareForTriggerAvailableNow()

    while left:
        left -= len(step(stream, reader))
        assert stream.status.lag == left


def test_read_arrow_takes_a_start_and_columns(topic):
    topic.send(b"old")
    topic.relay.wait(1_000)
    topic.send(b"a", b"b")
    since = datetime.fromtimestamp(topic.relay.signed_ms // 1000, UTC)

    table = read_arrow([topic.relay.address], ROOM, since=since, columns=["index", "payload"])

    assert table.to_pydict() == {"index": [0, 1], "payload": [b"a", b"b"]}
    for wrong in ({"columns": ["value"]}, {"since": since.replace(tzinfo=None)}, {"token": "x"}):
        with pytest.raises(ArchiveArgumentError):
            read_arrow(topic.relay.address, ROOM, **wrong)


def output_of(program, *arguments, given=b""):
    command = [sys.executable, "-c", program, *arguments]
    return subprocess.run(command, input=given, stdout=subprocess.PIPE, check=True).stdout.decode()


@pytest.mark.slow
def test_read_arrow_needs_no_pyspark(topic):
    topic.fill(3)
    program = """import sys; sys.modules["pyspark"] = None
from luxrelay.archive import read_arrow
print(len(read_arrow(sys.argv[1])))"""

    assert output_of(program, topic.relay.address) == "3\n"


@pytest.mark.slow
def test_a_worker_loads_no_planner_for_a_task(topic):
    source = LuxRelaySource(topic.options)
    readers = source.reader(source.schema()), source.streamReader(source.schema())
    program = "import pickle, sys; pickle.load(sys.stdin.buffer); print(*sys.modules)"

    loaded = output_of(program, given=pickle.dumps((source, readers))).split()

    unneeded = {"luxrelay.spark.source.planning.stream_view", "luxrelay.client", "pandas"}
    assert unneeded.isdisjoint(loaded)


@pytest.mark.spark
@pytest.mark.slow
@pytest.mark.long
def test_a_session_shows_the_sources_warnings_and_refuses_a_table(spark, topic, caplog, eventually):
    topic.relay.publish([ROOM], 1, 3)
    using = f"USING luxrelay OPTIONS (relays '{topic.relay.address}', subscribe '{ROOM}')"

    spark.spark.sql(f"CREATE OR REPLACE TEMPORARY VIEW gapped {using}")
    assert len(spark.spark.table("gapped").collect()) == 2
    eventually(lambda: "no relay has the message of 1 sequences" in caplog.text)
    with pytest.raises(Exception, match="write CREATE OR REPLACE TEMPORARY VIEW"):
        spark.spark.sql(f"CREATE TABLE room {using}")


def test_a_compressed_pack_counts_by_its_records_towards_the_limit_in_bytes(topic):
    payloads = [b"%d" % number * 10_000 for number in range(10)]
    ((blob, _),) = Packer().blobs(payloads, None, version=2, bytes_max=200_000, compress=True)
    topic.relay.publish([ROOM], 1, 2, 3, payload=blob)
    stream = PlannedStream(topic.options | {"maxBytesPerTrigger": "150k"})

    assert len(blob) < 10_000
    assert len(step(stream, stream.reader())) == 10
