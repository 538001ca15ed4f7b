"""Spark goes on writing the archives in tests/compat/stored; here, to share the JVM."""

import json
import shutil
import tarfile
from collections import Counter
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pyarrow as pa
import pytest
from archives import derived_differences
from bare_relay import bare_relay, lane_of
from deltalake import DeltaTable, write_deltalake
from planned_stream import last_offset
from pyspark.sql.readwriter import DataFrameWriter

from luxrelay.archive import audit, compact, create_views, erase, ingest
from luxrelay.archive.pipeline import derive
from luxrelay.archive.query.overview import overview
from luxrelay.archive.query.reader import ArchiveReader
from luxrelay.archive.tables.committer import Committer
from luxrelay.archive.tables.root import files_below, locate, write_whole
from luxrelay.archive.upkeep.statements import Statements, apply_finality
from luxrelay.bus import MsgHeader, topic_namespace
from luxrelay.bus.finality import FinalityRow, FinalityState, FinalityStatement
from luxrelay.client import LaneSigner
from luxrelay.keyfile import read_key_file
from luxrelay.node.api.grpc.server import RelaySyncServer
from luxrelay.node.store import IncomingMessage, RelayStore, RelayStoreConfig
from luxrelay.spark.source.checkpoint.position import Position
from luxrelay.sync.rpc.config import SyncServerConfig

pytestmark = [pytest.mark.spark, pytest.mark.slow, pytest.mark.long]
FIXTURES = Path(__file__).parents[2] / "compat" / "stored" / "fixtures"
RELEASES = sorted(path.name.partition(".")[0] for path in FIXTURES.glob("*.tar.xz"))
PARENT = topic_namespace("/chat/1/room")


@pytest.fixture(params=RELEASES)
def folder(request, tmp_path):
    """The stored data of one release."""
    with tarfile.open(FIXTURES / f"{request.param}.tar.xz") as packed:
        packed.extractall(tmp_path, filter="tar")
    return tmp_path


@pytest.fixture
def relay(spark, folder):  # noqa: ARG001  Spark forks, so it starts before gRPC
    """The address of the release's store, and its new message."""
    with serving(folder) as served:
        yield served


@contextmanager
def serving(folder):
    """Serve the release's store with one message more, an hour after it was written."""
    now_ms = json.loads((folder / "expected.json").read_text())["writtenMs"] + 3_600_000
    signer = LaneSigner(read_key_file(folder / "keys/ed25519.pem"), PARENT)
    signer.next_seq = 11
    header = MsgHeader.decode(signer.sign(b"new", now_ms).header)
    config = RelayStoreConfig(cold_store_ttl_ms=86_400_000)
    with ExitStack() as stack:
        store = stack.enter_context(RelayStore.open(folder / "data/store", config, now_ms=now_ms))
        new = IncomingMessage(header=header, blob=b"new", parent=PARENT, received_at=now_ms)
        store.put_many([new], now_ms)
        server = RelaySyncServer(store, SyncServerConfig(port=0), clock_ms=lambda: now_ms)
        stack.callback(server.stop, 0)
        yield f"127.0.0.1:{server.start()}", header


def states(out):
    """Return the states by sequence, which the column and the table must agree on."""
    column, table = (
        DeltaTable(out / name)
        .to_pyarrow_dataset()
        .to_table(columns=["seq", "finality"])
        .to_pylist()
        for name in ("messages", "finality")
    )
    decided = sorted((row["seq"], row["finality"]) for row in column if row["finality"])
    assert decided == sorted((row["seq"], row["finality"]) for row in table)
    return dict(decided)


def test_ingest_goes_on_from_the_checkpoint(spark, folder, relay):
    """It reads the new message alone; old and new states are in the column and in the table."""
    out, (address, new) = folder / "archive", relay
    lines = map(json.loads, (folder / "export.jsonl").read_text().splitlines())
    old = [MsgHeader.decode(bytes.fromhex(line["header"][2:])) for line in lines]
    served = DeltaTable(out / "raw").to_pyarrow_dataset().to_table().num_rows

    ingest(spark, relays=[address], out=out, heads="latest")

    assert DeltaTable(out / "raw").to_pyarrow_dataset().to_table().num_rows == served + 1
    archived = ArchiveReader(out).rows(["header"]).column(0).to_pylist()
    assert sorted(archived) == sorted(header.encode() for header in (*old, new))
    assert states(out) == {1: 3, 2: 3, 3: 2}
    assert derived_differences(out) == []
    # A higher protocol would lock other engines out.
    protocols = [DeltaTable(log.parent).protocol() for log in out.glob("*/_delta_log")]
    assert {(x.min_reader_version, x.min_writer_version) for x in protocols} == {(1, 4)}

    (third,) = (x for x in old if (x.namespace_id, x.seq) == (new.namespace_id, 3))
    rows = tuple(
        FinalityRow(x.namespace_id, x.seq, x.header_hash, FinalityState.FINALIZED)
        for x in (third, new)
    )
    key, file = read_key_file(folder / "keys/secp256k1.pem"), folder / "statements.hex"
    second = FinalityStatement(network="test", number=2, issued_ms=new.timestamp, rows=rows)
    file.write_text(file.read_text() + second.signed_by(key).encode().hex() + "\n")
    statements = Statements(path=file, network="test", signers=(key.public_field,))

    assert apply_finality(spark, out=out, statements=statements).messages == 2
    assert states(out) == {1: 3, 2: 3, 3: 3, 11: 3}
    statement = f"SELECT count(*) FROM delta.`{out}/messages` WHERE finality = 3"  # noqa: S608
    assert spark.spark.sql(statement).first()[0] == 4


@pytest.mark.parametrize("folder", ["482efbd", "e2253339"], indirect=True)
def test_a_conversion_that_is_killed_before_any_commit_goes_on(spark, folder, relay, monkeypatch):
    """From the archive's versions 1 and 2. A copy before a commit is what a kill there leaves."""
    out, (address, _), copies = folder / "archive", relay, []

    def copying(commit):
        def run(*arguments, **more):
            copies.append(shutil.copytree(out, folder / f"killed-{len(copies)}"))
            return commit(*arguments, **more)

        return run

    def contents(archive):
        rows = ArchiveReader(archive).rows(["header", "blob"]).sort_by("header")
        return rows.to_pylist(), states(archive), list(audit(spark, out=archive).gaps)

    with monkeypatch.context() as patch:
        patch.setattr(DataFrameWriter, "save", copying(DataFrameWriter.save))
        patch.setattr(Committer, "commit", copying(Committer.commit))
        ingest(spark, relays=[address], out=out, heads="latest")
    whole = contents(out)
    assert (len(whole[0]), len(copies) > 3) == (15, True)

    for copy in copies:
        ingest(spark, relays=[address], out=copy, heads="latest")
        assert (contents(copy), derived_differences(copy)) == (whole, []), copy


@pytest.mark.parametrize("folder", ["f31dd203"], indirect=True)
def test_the_archive_of_a_pattern_goes_on_and_its_offset_shrinks(spark, folder):
    """Fifteen of its twenty lanes are past the horizon; two days later the others are too."""
    out, day_ms = folder / "fleet/archive", 86_400_000
    expected = json.loads((folder / "expected.json").read_text())
    (checkpoint,) = (out / "checkpoints").iterdir()
    config, now_ms = RelayStoreConfig(cold_store_ttl_ms=day_ms), expected["writtenMs"] + 3_600_000

    def contents():
        rows = DeltaTable(out / "messages").to_pyarrow_dataset().to_table(columns=["content_id"])
        return Counter(rows["content_id"].to_pylist())

    def run(count):
        """Ingest so many new messages; return the lanes of the offset."""
        before = contents()
        done = ingest(spark, relays=[relay.address], out=out, pattern="/fleet/**", handoff=True)
        assert (done.rows, done.lost, done.missed, done.handoff.refused) == (count, 0, None, {})
        after = contents()
        assert (len(after), after.total(), after >= before) == (*[len(before) + count] * 2, True)
        return Position.parse(last_offset(checkpoint)).lasts

    with bare_relay(folder / "fleet/data/store", config, now_ms) as relay:
        relay.publish(["/fleet/1/old-0"], 1)
        assert len(run(len(expected["fleet"]["unread"]) + 1)) == 20 - 15 + 3

        relay.publish(["/fleet/3/late"], 1)
        relay.wait(2 * day_ms)
        assert relay.store.stats().messages == 1  # the hand-off has released all that was read
        assert run(1) == {lane_of("/fleet/3/late").hex(): 1}

    assert list(audit(spark, out=out).gaps) == []
    assert derived_differences(out) == []


@pytest.mark.parametrize("folder", ["72fc6e31"], indirect=True)
def test_an_archive_with_packs_and_an_order_takes_the_next_order(spark, folder):
    """What its first order has erased is no gap, and its packs count by their records."""
    out, expected = folder / "logs/archive", json.loads((folder / "expected.json").read_text())
    signer, records = (expected["logs"][name] for name in ("signer", "records"))
    orders = folder / "logs/data/erasures.jsonl"

    def reported():
        return overview(out).tiles[0].value

    held = len(ArchiveReader(out).search(limit=10_000).messages)
    assert reported() == f"{held:,}"
    derive(spark, out=out)
    assert (reported(), derived_differences(out)) == (f"{held:,}", [])

    done = erase(spark, out=out, orders=orders, signers=[bytes.fromhex(signer[2:])])

    create_views(spark.spark, out)
    payloads = {bytes(x) for (x,) in spark.spark.sql("SELECT payload FROM records").collect()}
    assert payloads >= {b"before", b"after", *(b"line %d" % n for n in range(records))}
    ids = [bytes(x) for (x,) in spark.spark.sql("SELECT content_id FROM chat").collect()]
    page = ArchiveReader(out).search(limit=10_000)
    assert sorted(ids) == sorted({each.place.content_id for each in page.messages})
    assert (done.messages, payloads & {b"a secret", b"of bob"}) == (1, set())
    assert list(audit(spark, out=out).gaps) == []
    assert derived_differences(out) == []


@pytest.mark.parametrize("place", ["path", "s3"])
def test_the_account_is_made_and_a_null_payload_fetched(spark, folder, relay, place, request):
    """The release had read one header before its payload came."""
    disk, (address, _) = folder / "archive", relay
    rows = DeltaTable(disk / "messages").to_pyarrow_dataset().to_table()
    payloads = dict(zip(rows["content_id"].to_pylist(), rows["blob"].to_pylist(), strict=True))
    bare = next(row for row in rows.to_pylist() if row["seq"] == 2 and row["blob"])
    changed = [row | {"blob": None} if row == bare else row for row in rows.to_pylist()]
    write_deltalake(disk / "messages", pa.Table.from_pylist(changed, rows.schema), mode="overwrite")
    if (disk / "account").exists():  # a release that keeps the account has entered the gap too
        gaps = DeltaTable(disk / "gaps").to_pyarrow_dataset().to_table()
        gap = gaps.to_pylist()[0] | {"namespace_id": bare["namespace_id"], "first": 2, "last": 2}
        write_deltalake(disk / "gaps", pa.Table.from_pylist([gap], gaps.schema), mode="append")
    out = disk
    if place == "s3":
        s3 = request.getfixturevalue("s3")
        out = s3.root()
        for name in files_below(disk):
            write_whole(locate(out) / name, (disk / name).read_bytes())
        disk = s3.on_disk(out)
    slot = bare["namespace_id"], 2, 2
    before = {(gap.namespace, gap.first, gap.last) for gap in audit(spark, out=out).gaps}

    done = ingest(spark, relays=[address], out=out, heads="latest")

    after = {(gap.namespace, gap.first, gap.last) for gap in audit(spark, out=out).gaps}
    assert (before - after, after - before, done.refetched, done.messages) == ({slot}, set(), 1, 2)
    assert done.derived.open_gaps == len(after)
    now = ArchiveReader(out).rows(["content_id", "blob"]).to_pylist()
    assert len(now) == len(payloads) + 1
    assert payloads.items() <= {row["content_id"]: row["blob"] for row in now}.items()
    assert derived_differences(disk) == []


def test_compact_alone_brings_the_states_up_to_date(spark, folder):
    """For an archive that no relay feeds any more."""
    compact(spark, out=folder / "archive")

    assert states(folder / "archive") == {1: 3, 2: 3, 3: 2}


@pytest.mark.parametrize("folder", ["482efbd"], indirect=True)
@pytest.mark.parametrize("source", ["luxrelay", "luxrelay-segments"])
def test_a_stream_fills_a_table_of_nine_columns(spark, folder, relay, source):
    """A user's table from before the column sidecar takes rows with sidecar=false."""
    own = str(folder / "own")
    spark.spark.read.parquet(str(folder / "parquet")).limit(0).write.format("delta").save(own)
    options = {"relays": relay[0], "heads": "latest", "rows": "raw"}
    if source == "luxrelay-segments":
        options = {"path": str(folder / "arrow")}
    reader = spark.spark.readStream.format(source).options(**options)
    assert reader.load().columns[9:] == ["sidecar"]

    writer = reader.option("sidecar", "false").load().writeStream.format("delta")
    writer = writer.option("checkpointLocation", str(folder / "checkpoint"))
    assert writer.trigger(availableNow=True).start(own).awaitTermination(600)

    table = DeltaTable(own).to_pyarrow_dataset().to_table()
    assert (table.num_columns, table.num_rows) == (9, 15 if source == "luxrelay" else 14)


@pytest.mark.parametrize("folder", ["e0d429f9", "68c428c2", "4631d4eb"], indirect=True)
def test_the_audit_has_the_closed_days_and_their_losses(spark, folder):
    """The archive has no gap, and fails only for the loss that its relay has reported."""
    saved = json.loads((folder / "expected.json").read_text())["periods"]["single"]["days"]
    closed = {x["day"]: x["state"] for x in saved if x["state"] in {"complete", "lost"}}

    found = audit(spark, out=folder / "periods/single/archive")

    assert closed.items() <= {str(each.day): each.state for each in found.days}.items()
    assert {loss.reason for each in found.days for loss in each.losses} == {"reset"}
    assert (list(found.gaps), found.complete) == ([], False)
