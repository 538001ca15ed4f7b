"""The archive and the Spark source obey the relays' erasure orders."""

import shutil
from random import Random
from unittest.mock import Mock

import pyarrow.parquet as pq
import pytest
from bare_relay import KEY, SIGNED_MS, bare_relay, header_of, lane_of
from lying_sync_port import LIES, LyingSyncPort
from old_retries import originals_after
from planned_stream import PlannedStream

from luxrelay import DeadLetter
from luxrelay.archive import ArchiveReader, audit, erase, ingest
from luxrelay.archive.upkeep import maintenance
from luxrelay.archive.upkeep.verification import verify
from luxrelay.bus import NamespaceId, SigningKey, topic_namespace
from luxrelay.bus.erasure.erase_keys import RetiredKey
from luxrelay.bus.erasure.orders import Order, OrderScope
from luxrelay.bus.records.envelope import MessageEnvelope, wrap
from luxrelay.errors import ArchiveArgumentError, ArchiveError

ROOM, PURGED = "/chat/1/room", "/chat/1/purged"
LETTERS, RETRIES = NamespaceId(b"d" * 20), NamespaceId(b"r" * 20)
SECRET = b"the secret"
OPERATOR, FORMER = SigningKey.generate(), SigningKey.generate()


def obey(relay, *orders):
    relay.store.eraser.enforce(orders)
    relay.store.eraser.sweep(orders)


def letter(topic, seq):
    header = header_of(lane_of(topic), seq, SECRET)
    fields = {"group": "g", "attempts": 1, "reason": "reject"}
    return DeadLetter(topic=topic, header=header, payload=SECRET, **fields).encode()


def retry(topic, seq):
    named = originals_after(header_of(lane_of(topic), seq, SECRET), MessageEnvelope())
    return wrap(SECRET, MessageEnvelope(retry=True, originals=named))


def test_a_stream_passes_erasures_if_it_may_and_still_stops_at_a_loss(tmp_path):
    with bare_relay(tmp_path / "relay") as relay:
        options = {"relays": relay.address, "subscribe": ROOM, "rows": "messages"}
        relay.publish([ROOM], 1)
        (strict := PlannedStream(options)).run()
        passing = PlannedStream(options | {"passErasures": "true"}, strict.offset)
        relay.publish([ROOM], 2, 3)
        obey(relay, Order(OrderScope.TOPIC, topic_namespace(ROOM), SIGNED_MS))
        relay.wait(1)
        relay.publish([ROOM], 4)

        with pytest.raises(ArchiveError, match="2 were erased"):
            strict.run()
        assert passing.run() == [(4, "hello")]

        relay.publish([ROOM], 5)
        relay.store.expire(relay.now_ms + 2 * relay.store.config.cold_store_ttl_ms)
        relay.wait(1)
        relay.publish([ROOM], 6)
        with pytest.raises(ArchiveError, match="deleted from the relays"):
            passing.run()


@pytest.mark.spark
@pytest.mark.slow
@pytest.mark.long
def test_orders_erase_messages_and_dead_letters_and_nothing_is_missed_or_fetched(spark, tmp_path):
    out, file = tmp_path / "archive", tmp_path / "erasures.jsonl"
    orders = [
        Order(OrderScope.MESSAGE, header_of(lane_of(ROOM), 2, SECRET).message_id, SIGNED_MS),
        Order(OrderScope.TOPIC, topic_namespace(PURGED), SIGNED_MS),
    ]
    kept = orders[0].signed(FORMER)
    forged = Order(OrderScope.TOPIC, topic_namespace(ROOM), SIGNED_MS).signed(FORMER)
    retirement = RetiredKey(FORMER.public_field, (kept.digest,), (forged.digest,))
    lines = kept, forged, retirement.signed(OPERATOR), orders[1].signed(OPERATOR)
    file.write_bytes(b"".join(each.encode() + b"\n" for each in lines))
    with bare_relay(tmp_path / "relay") as relay:
        options = {"relays": [relay.address], "out": out}
        relay.publish([ROOM], 1, 3)
        relay.publish([ROOM], 2, payload=SECRET)
        relay.publish([PURGED], 1, payload=SECRET)
        relay.put(LETTERS, 1, letter(ROOM, 2))
        relay.put(RETRIES, 1, retry(ROOM, 2))
        ingest(spark, **options, derived=False)
        with pytest.raises(ArchiveArgumentError, match="no given signer"):
            erase(spark, out=out, orders=file, signers=[KEY.public_field])

        done = erase(spark, out=out, orders=file, signers=[OPERATOR.public_field])

        assert (done.messages, done.others) == (4, 4)
        # The relay has not obeyed yet, and serves more that the orders cover.
        relay.publish([PURGED], 2, payload=SECRET)
        relay.put(LETTERS, 2, letter(PURGED, 2))
        relay.put(RETRIES, 2, retry(ROOM, 2))
        ingest(spark, **options, derived=False)
        assert not verify(ArchiveReader(out), relays=options["relays"], rng=Random(1)).wrong
        relay.publish([PURGED], 3, payload=SECRET)
        relay.publish([f"{ROOM}/dead-letters"], 1, payload=letter(ROOM, 2))  # never archived
        obey(relay, *orders)
        relay.wait(1)
        relay.publish([PURGED], 4)
        ingest(spark, **options, derived=False)

        rows = ArchiveReader(out).rows(["seq", "blob"]).to_pylist()
        assert sorted((x["seq"], x["blob"]) for x in rows) == [(n, b"hello") for n in (1, 3, 4)]
        assert audit(spark, **options).gaps == ()
        passed = ArchiveReader(out).sql("SELECT * FROM passed").to_pylist()
        assert passed
        assert all(0 <= x["oldest_ms"] <= x["newest_ms"] for x in passed)


class Ordered:
    """An archive with `SECRET` in one topic, and a file of orders that grows."""

    def __init__(self, spark, folder):
        self.spark, self.out, self.file = spark, folder / "archive", folder / "erasures.jsonl"
        with bare_relay(folder / "relay") as relay:
            relay.publish([ROOM], 1)
            relay.publish([PURGED], 1, payload=SECRET)
            ingest(spark, relays=[relay.address], out=self.out)

    def erase(self, topic, **more):
        """Add an order for a topic; return the messages and the files that were deleted."""
        order = Order(OrderScope.TOPIC, topic_namespace(topic), SIGNED_MS).signed(OPERATOR)
        with self.file.open("ab") as file:
            file.write(order.encode() + b"\n")
        before = {x for x in self.out.rglob("*.parquet") if x.parent.name != "_delta_log"}
        done = erase(
            self.spark, out=self.out, orders=self.file, signers=[OPERATOR.public_field], **more
        )
        return done.messages, [each for each in before if not each.exists()]

    def has_secret(self):
        files = (x for x in self.out.rglob("messages/**/*.parquet") if "_delta_log" not in x.parts)
        return any(SECRET in pq.ParquetFile(x).read(["blob"])[0].to_pylist() for x in files)

    def changes(self):
        feed = self.spark.spark.read.options(readChangeFeed="true", startingVersion=0)
        return feed.format("delta").load(str(self.out / "messages")).count()


@pytest.fixture
def ordered(spark, tmp_path):
    return Ordered(spark, tmp_path)


@pytest.mark.spark
@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("vectors", [False, True], ids=["rewritten", "marked"])
def test_old_files_go_only_if_one_has_a_message_of_the_order(ordered, vectors):
    """The message was deleted earlier. A team's files in the table's folder stay in any case."""
    sql, table = ordered.spark.spark.sql, f"delta.`{ordered.out}/messages`"
    if vectors:
        sql(f"ALTER TABLE {table} SET TBLPROPERTIES (delta.enableDeletionVectors = true)")
    sql(f"DELETE FROM {table} WHERE blob = X'{SECRET.hex()}'")  # noqa: S608
    names = "_checkpoints/job/0", "_checkpoints/job/.0.crc", "_SUCCESS", "date=2020-01-01/.own/a"
    theirs = [ordered.out / "messages" / name for name in names]
    for file in theirs:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()

    assert ordered.erase("/chat/1/elsewhere") == (0, [])
    assert (ordered.changes(), ordered.has_secret()) == (3, True)
    assert ArchiveReader(ordered.out).sql("SELECT * FROM erasures").num_rows == 1

    assert ordered.erase(PURGED)[0] == 0
    assert not ordered.has_secret()
    assert all(each.exists() for each in theirs)


@pytest.mark.spark
@pytest.mark.slow
@pytest.mark.long
def test_the_next_erasure_removes_the_files_of_one_that_was_cut_off(ordered, monkeypatch):
    """And the one after it removes none."""
    with monkeypatch.context() as patch:
        patch.setattr(maintenance, "purge", Mock(side_effect=ArchiveError("cut off")))
        with pytest.raises(ArchiveError, match="cut off"):
            ordered.erase(PURGED)
    ordered.file.unlink()
    assert ordered.has_secret()

    ordered.erase("/chat/1/elsewhere")
    assert not ordered.has_secret()

    ordered.spark.spark.sql(f"UPDATE delta.`{ordered.out}/messages` SET copies = 2")  # noqa: S608
    assert ordered.erase(PURGED) == (0, [])


@pytest.mark.spark
@pytest.mark.slow
@pytest.mark.long
def test_an_erasure_that_leaves_another_writers_file_is_not_confirmed(ordered):
    """Neither is the next one, although it finds no row in the table."""
    for file in [*ordered.out.glob("messages/date=*/*.parquet")]:
        shutil.copy(file, file.with_name(f"theirs-{file.name}"))

    for _ in range(2):
        with pytest.raises(ArchiveError, match=r"not confirmed.*theirs-"):
            ordered.erase(PURGED)
    assert ordered.has_secret()
    assert ArchiveReader(ordered.out).rows(["blob"])["blob"].to_pylist() == [b"hello"]

    ordered.erase(PURGED, only_writer=True)
    assert not ordered.has_secret()


@pytest.mark.spark
@pytest.mark.slow
@pytest.mark.long
def test_a_liar_leaves_no_hole_and_an_erasure_counts_only_under_its_order(spark, tmp_path, caplog):
    out, file = tmp_path / "archive", tmp_path / "erasures.jsonl"
    fifth = header_of(lane_of(ROOM), 5, SECRET)
    order = Order(OrderScope.MESSAGE, fifth.content_id, SIGNED_MS, slot=fifth.message_id)

    def take(order):
        file.write_bytes(order.signed(OPERATOR).encode())
        erase(spark, out=out, orders=file, signers=[OPERATOR.public_field])

    with bare_relay(tmp_path / "relay") as relay, LyingSyncPort(relay.address) as liar:
        options = {"relays": [liar.address, relay.address], "out": out}
        relay.publish([ROOM], 1, 2)
        liar.lies = [LIES["false payloads"]]
        ingest(spark, **options, derived=False)
        assert f"relay {liar.address} has served 2 invalid" in caplog.text
        take(Order(OrderScope.TOPIC, topic_namespace(PURGED), SIGNED_MS))
        liar.lies = [LIES["all erased"]]
        ingest(spark, **options, derived=False)
        liar.lies = []
        relay.publish([ROOM], 3, 4, 6)
        relay.publish([ROOM], 5, payload=SECRET)
        obey(relay, order)
        ingest(spark, **options, derived=False)

        assert sorted(ArchiveReader(out).rows(["seq"])["seq"].to_pylist()) == [1, 2, 3, 4, 6]
        assert [(gap.first, gap.last) for gap in audit(spark, **options).gaps] == [(5, 5)]
        take(order)
        ingest(spark, **options, derived=False)
        assert audit(spark, **options).complete
        assert f"relay {relay.address} has served" not in caplog.text
