"""Keys are columns with the order of tables, and `uniqueIds` leaves out the repeats of an id."""

import json
import time

import pytest
from archives import archive_of
from bare_relay import KEY, bare_relay, lane_of
from lane_packs import served
from planned_stream import PlannedStream, batch, rows

from luxrelay.archive import ArchiveReader, read_arrow
from luxrelay.bus import MsgHeader, SigningKey, topic_namespace
from luxrelay.bus.records.envelope import MessageEnvelope, wrap
from luxrelay.bus.records.excerpt import sign_pack
from luxrelay.bus.records.fields import encode_fields
from luxrelay.bus.records.order import record_order
from luxrelay.bus.records.pack import new_pack
from luxrelay.client import LaneSigner
from luxrelay.client.arrow.table import TableRecords
from luxrelay.errors import ArchiveArgumentError
from luxrelay.node.store import IncomingMessage, RelayStoreConfig
from luxrelay.node.store.messages import PutOutcome
from luxrelay.spark.source.planning import repeats

FEED, OTHER = "/feed", "/other"
HOUR_MS = 3_600_000
START_MS = time.time_ns() // 10**6 - 10 * HOUR_MS


class Feed:
    """Any number of senders at one relay."""

    def __init__(self, relay):
        self.relay, self._signers = relay, {}
        self.options = {"relays": relay.address, "subscribe": FEED, "uniqueIds": "true"}

    def send(self, minute, *texts, sender=0, topic=FEED):
        """Store one message; each record's id is its first letter, unless that is a dash."""
        key = SigningKey.from_seed(KEY.scheme, bytes([sender]) * 32)
        signer = self._signers.setdefault((sender, topic), LaneSigner(key, topic_namespace(topic)))
        ids = [None if text[0] == "-" else text[0] for text in texts]
        if texts[1:]:
            blob = new_pack(([*map(str.encode, texts)], [encode_fields(id=x) for x in ids]))
        else:
            blob = wrap(texts[0].encode(), MessageEnvelope(id=ids[0]))
        header = MsgHeader.decode(signer.sign(blob, START_MS + round(60_000 * minute)).header)
        now_ms = self.relay.now_ms
        self.relay.names.learn([topic])
        message = IncomingMessage(
            header=header, blob=blob, parent=topic_namespace(topic), received_at=now_ms
        )
        assert self.relay.store.put_many([message], now_ms) == [PutOutcome.STORED]


@pytest.fixture
def feed(tmp_path):
    with bare_relay(tmp_path / "relay", RelayStoreConfig(cold_store_ttl_ms=48 * HOUR_MS)) as relay:
        yield Feed(relay)


def texts(found):
    return " ".join(sorted(text for _, text in found))


@pytest.mark.slow
def test_the_source_and_the_archive_have_keys_in_the_order_of_tables(feed, tmp_path):
    lane, cells = lane_of(FEED), [encode_fields(key="b"), b"", encode_fields(None, "i", "a", True)]
    packed = new_pack(([b"1" * 999, b"2", b""], cells), compress=True)
    place = {"namespace": lane, "seq": 2, "timestamp": feed.relay.signed_ms}
    blobs = [
        wrap(b"0", MessageEnvelope({"n": "1"}, key="a")),
        sign_pack(packed, KEY, **place, seed=bytes(32)),
        wrap(b"0", MessageEnvelope(key="a", retry=True)),
        MessageEnvelope(pack=True, retry=True).encode() + packed[packed.index(b"\xfflux.pack") :],
    ]
    for seq, blob in enumerate(blobs, 1):
        feed.relay.publish([FEED], seq, payload=blob)
    messages = [served(lane, seq, blob) for seq, blob in enumerate(blobs, 1)]
    plain, pack = (MsgHeader.decode(each.header) for each in messages[:2])
    names = ["attributes", "key", "deleted", "key_order"]
    expected = [
        ([("n", "1")], "a", False, record_order(plain)),
        (None, "b", False, record_order(pack, 0)),
        (None, None, False, None),
        (None, "a", True, record_order(pack, 2)),
        *[(None, None, False, None)] * 4,  # a copy of a retry must not become the newest value
    ]

    read = read_arrow(feed.relay.address, FEED, includeKey=True, includeAttributes=True)
    query = f"SELECT {', '.join(names)} FROM records ORDER BY seq, index"  # noqa: S608
    archived = ArchiveReader(archive_of(tmp_path / "archive", messages)).sql(query)

    for table in (read.select(names), archived):
        assert [tuple(row.values()) for row in table.to_pylist()] == expected
    without = read_arrow(feed.relay.address, FEED, includeAttributes=True)
    assert without["attributes"][3].as_py() == [("luxrelay.key", "a"), ("luxrelay.deleted", "")]
    assert without["attributes"][4:].to_pylist() == [None] * 4
    assert not {*names[1:]} & {*without.column_names}
    for table in read, without:  # as `send_arrow` would send them
        (pending,) = TableRecords(table).pending()
        assert pending.payloads[:4] == [b"0", b"1" * 999, b"2", b""]
        assert pending.cells[:4] == [encode_fields({"n": "1"}, key="a"), *cells]


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, "-1 -2 a1 a5 a6 b1"),
        ({"uniqueIds": "sender"}, "-1 -2 a1 a3 a5 a6 b1"),
        ({"idWindowMs": "120001"}, "-1 -2 a1 a4 a6 b1"),
        (
            {"startingTimestamp": str(START_MS + 30_000)},
            "-2 a5 a6",
        ),  # copies before the start count
        ({"uniqueIds": "false"}, "-1 -2 a1 a2 a3 a4 a5 a6 b1"),
    ],
)
def test_the_oldest_copy_in_a_topic_and_a_window_is_read(feed, options, expected):
    feed.send(1, "a3", sender=1)
    feed.send(0, "a1", "b1", "-1", "a2")
    feed.send(59.99, "a4", "-2")
    feed.send(60, "a5")
    feed.send(1, "a6", topic=OTHER)
    options = feed.options | {"subscribe": f"{FEED},{OTHER}"} | options

    found = texts(batch(options))

    assert found == texts(PlannedStream(options).run()) == expected


def test_a_repeat_has_the_same_record_key_and_so_has_a_retry(feed):
    cells = [encode_fields(id="1", key=key) for key in ("a", "b", None, "a")]
    blobs = [
        new_pack(([b"a", b"b", b"none", b"a again"], cells)),
        wrap(b"b again", MessageEnvelope(id="1", key="b")),
        wrap(b"c", MessageEnvelope(id="2", key="c")),
        wrap(b"c retried", MessageEnvelope(id="2", key="c", retry=True)),
    ]
    for seq, blob in enumerate(blobs, 1):
        feed.relay.publish([FEED], seq, payload=blob)

    read = read_arrow(feed.relay.address, FEED, uniqueIds=True)

    assert sorted(read["payload"].to_pylist()) == [b"a", b"b", b"c", b"none"]


@pytest.mark.parametrize("restarts", [False, True])
def test_a_stream_knows_the_ids_of_earlier_batches_and_runs(feed, restarts):
    stream = PlannedStream(feed.options)
    reader = None if restarts else stream.reader()

    def step(*arguments, **named):
        feed.send(*arguments, **named)
        return texts(stream.run(reader=reader))

    assert step(0, "a1", "b1") == "a1 b1"
    assert step(30, "a2", "c1", sender=1) == "c1"
    assert step(300, "a3", "d1") == "a3 d1"
    assert step(400, "-1", "e1") == "-1 e1"
    assert step(10, "b2", "c2", "d2", sender=2) == "d2"  # older than all that is in memory
    assert step(401, "e2", "f1", sender=1) == "f1"


@pytest.mark.parametrize("restarts", [False, True])
def test_a_repeat_that_was_left_out_hides_no_later_record(feed, restarts):
    stream = PlannedStream(feed.options)
    reader = None if restarts else stream.reader()
    found = []
    for minute in (0, 36, 72):
        feed.send(minute, f"a{minute}")
        found += stream.run(reader=reader)

    assert texts(found) == "a0 a72"


def test_a_repeated_batch_and_a_continued_read_leave_out_the_same_records(feed):
    feed.send(0, "a1", "b1")
    (stream := PlannedStream(feed.options)).run()
    feed.send(1, "a2", "c1", "c2", sender=1)
    start, end, reader = stream.offset, stream.plan(), stream.reader()

    assert texts(batch(feed.options | {"startingOffsets": json.dumps(start)})) == "c1"
    for _ in range(2):
        assert texts(rows(reader, reader.partitions(start, end))) == "c1"
    assert texts(stream.replay(end)) == "c1"


def test_a_running_stream_reads_no_earlier_batch_again(feed, monkeypatch):
    reader = (stream := PlannedStream(feed.options)).reader()
    read, read_partition = [], repeats.read_partition

    def counted(options, task, columns):
        read.extend(span.size for span in task.spans)
        return read_partition(options, task, columns)

    monkeypatch.setattr(repeats, "read_partition", counted)
    for number in range(5):
        feed.send(20 * number, f"{number}")
        assert texts(stream.run(reader=reader)) == f"{number}"
    assert sum(read) == 5


def test_too_many_ids_fail_with_a_remedy(feed, monkeypatch):
    monkeypatch.setattr(repeats, "IDS_MAX", 2)
    feed.send(0, "a", "b", "c")

    with pytest.raises(ArchiveArgumentError, match="lower idWindowMs"):
        batch(feed.options)
