"""An archive among a data team: tables that are followed, rules that are set, runs that are cut."""

import json
import os
import shutil
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pyarrow.parquet as pq
import pytest
from archives import derived_differences
from deltalake import DeltaTable
from object_store import ObjectStore
from pyspark.sql.readwriter import DataFrameWriter
from shared_session import check_isolation

from luxrelay.archive import ArchiveSession, compact, ingest, retain
from luxrelay.archive.own_session import release_rdds
from luxrelay.archive.pipeline import IngestReport, derive
from luxrelay.archive.query.reader import ArchiveReader
from luxrelay.archive.rows.schema import DERIVED, MESSAGES
from luxrelay.archive.tables import commits
from luxrelay.archive.tables.account import gap_rows
from luxrelay.archive.tables.delta import file_counts, merge_rows
from luxrelay.archive.tables.folder import open_folder
from luxrelay.archive.tables.root import Root
from luxrelay.archive.upkeep.maintenance import erase
from luxrelay.archive.upkeep.refetching import refetch
from luxrelay.bus import MsgHeader, NamespaceId, SigningKey, sender_address, sha3_commitment
from luxrelay.errors import ArchiveError
from luxrelay.node.api.grpc.server import RelaySyncServer
from luxrelay.node.store import IncomingMessage, RelayStore
from luxrelay.spark.rows.schema import MS_PER_DAY, Table
from luxrelay.sync.rpc.config import SyncServerConfig

pytestmark = [pytest.mark.spark, pytest.mark.slow, pytest.mark.regression]
NOW = 1_798_156_800_000
"""A midnight."""
A, B = NamespaceId(b"\x0a" * 20), NamespaceId(b"\x0b" * 20)
ANN, BEN = SigningKey.generate(), SigningKey.generate()


@dataclass
class Team:
    """A relay and its archive."""

    session: ArchiveSession
    store: RelayStore
    relay: str
    out: Root

    def say(self, name: NamespaceId, *seqs: int, key: SigningKey = ANN, at: int = NOW) -> None:
        """Let the relay have messages."""
        blob = b"of ann" if key is ANN else b"of ben"
        header = MsgHeader(
            namespace_id=name,
            seq=1,
            timestamp=at,
            blob_commitment=sha3_commitment(blob),
            blob_len=len(blob),
            policy_hash=b"p" * 32,
        )
        signed = (key.sign_header(replace(header, seq=seq)) for seq in seqs)
        messages = [
            IncomingMessage(header=x, blob=blob, parent=name, received_at=at) for x in signed
        ]
        self.store.put_many(messages, NOW)

    def ingest(self, **more: Any) -> IngestReport:
        """Archive what it has."""
        return ingest(self.session, relays=[self.relay], out=self.out, heads="latest", **more)

    def alter(self, change: str) -> None:
        """Change the table of messages, as its owner may."""
        self.session.spark.sql(f"ALTER TABLE delta.`{self.out}/messages` {change}")

    def open_gaps(self) -> list[tuple[int, int]]:
        """Return what is missing."""
        rows = gap_rows(open_folder(self.out))
        return [(row.first, row.last) for row in rows if row.filled_at is None]


@pytest.fixture
def team(spark: ArchiveSession, tmp_path: Path) -> Iterator[Team]:
    """Nothing is said or archived yet."""
    with ExitStack() as stack:
        store = stack.enter_context(RelayStore.open(tmp_path / "store", now_ms=NOW))
        server = RelaySyncServer(store, SyncServerConfig(port=0), clock_ms=lambda: NOW)
        stack.callback(server.stop, 0)
        yield Team(spark, store, f"127.0.0.1:{server.start()}", tmp_path / "archive")


def test_a_run_reads_what_is_new_and_its_changes_can_be_followed(team: Team) -> None:
    """A follower of the change feed has the table; each commit names its run."""
    out, spark, copy = Path(str(team.out)), team.session.spark, Counter[Any]()

    def take(changes: Any, _: int) -> None:
        for kind, *row in changes.select("_change_type", "date", "root").collect():
            copy[tuple(row)] += 1 if kind in {"insert", "update_postimage"} else -1

    def follow() -> None:
        feed = spark.readStream.format("delta").option("readChangeFeed", "true")
        writer = feed.load(str(out / "roots")).writeStream.foreachBatch(take)
        writer = writer.option("checkpointLocation", str(out.with_name("follower")))
        writer.trigger(availableNow=True).start().awaitTermination()
        roots = DeltaTable(out / "roots").to_pyarrow_dataset().to_table().to_pylist()
        assert +copy == Counter((row["date"], row["root"]) for row in roots)

    team.say(A, 1, 2, 4, at=NOW - 1)
    team.say(A, 5)
    team.say(B, 1, key=BEN)
    team.ingest()
    follow()
    # The next run has no use for the older messages: it gets by without their files' rows.
    team.say(A, 6, 8, key=BEN, at=NOW + 60_000)
    files = {file: file.read_bytes() for file in (out / "messages").rglob("part-*.parquet")}
    for file in files:
        file.write_bytes(b"")
    done = team.ingest()
    for file, data in files.items():
        file.write_bytes(data)

    assert done.derived is not None
    assert (done.derived.days, done.derived.remade, team.open_gaps()) == (1, 0, [(3, 3), (7, 7)])
    assert derived_differences(out) == []
    (last,) = DeltaTable(out / "roots").history(1)
    assert (last["operation"], json.loads(last["userMetadata"])["run_id"]) == ("MERGE", done.run_id)
    (receipt,) = ArchiveReader(out).sql(f"SELECT * FROM runs WHERE run_id = '{done.run_id}'")[5]  # noqa: S608
    assert json.loads(receipt.as_py())["offsets"] == {A.hex(): [5, 8]}

    team.say(A, 3, at=NOW - 1)
    team.say(A, 3, key=BEN)  # a rival on another day
    refetch(team.session, out=out, relays=[team.relay])
    assert (derived_differences(out), team.open_gaps()) == ([], [(7, 7)])
    assert DeltaTable(out / "contention").count() == 2
    follow()


@pytest.mark.long
def test_what_a_team_sets_on_a_table_holds(team: Team) -> None:
    """A constraint, appendOnly, a column of its own, deletion vectors."""
    out = Path(str(team.out))
    team.say(A, 1)
    team.say(A, 2, key=BEN)
    team.ingest(derived=False)
    team.alter("ADD CONSTRAINT few CHECK (seq < 3)")
    team.say(A, 3)
    with pytest.raises(ArchiveError, match=r"CHECK constraint few.*a constraint or property"):
        team.ingest()
    team.alter("DROP CONSTRAINT few")
    team.alter("ADD COLUMN note STRING")
    team.alter("SET TBLPROPERTIES (delta.appendOnly = true, delta.enableDeletionVectors = true)")
    roots = f"ALTER TABLE delta.`{out}/roots`"
    team.session.spark.sql(f"{roots} ADD CONSTRAINT few CHECK (messages < 3)")
    with pytest.raises(ArchiveError, match=r"CHECK constraint few.*a constraint or property"):
        team.ingest()
    team.session.spark.sql(f"{roots} DROP CONSTRAINT few")
    derive(team.session, out=out)
    assert DeltaTable(out / "raw").count() == 3
    with pytest.raises(ArchiveError, match=r"appendOnly.*a constraint or property"):
        retain(team.session, out=out, now_ms=NOW + 99 * MS_PER_DAY)
    assert DeltaTable(out / "retired").version() == 0
    team.alter("SET TBLPROPERTIES (delta.appendOnly = false)")

    team.session.spark.sql(f"DELETE FROM delta.`{out}/messages` WHERE seq = 1")  # noqa: S608
    assert list((out / "messages").rglob("deletion_vector*"))
    assert [each.place.seq for each in ArchiveReader(out).by_namespace(A).messages] == [2, 3]
    erase(team.session, out=out, senders=[sender_address(ANN.public_field)])

    files = [x for x in (out / "messages").rglob("*.parquet") if x.parent.name != "_delta_log"]
    blobs = [blob for file in files for blob in pq.ParquetFile(file).read()["blob"]]
    assert [blob.as_py() for blob in blobs] == [b"of ben"]
    assert derived_differences(out) == []


@pytest.mark.long
def test_a_run_that_is_cut_off_at_any_commit_is_made_good(
    team: Team, s3: ObjectStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On an object store, and on through compaction and retention; test_kill_driver.py kills."""
    team.out = s3.root()
    disk, save = s3.on_disk(team.out), DataFrameWriter.save
    places = ["messages", "raw", "gaps", "account", "namespaces", "senders", "roots", "contention"]
    places += ["minutes", "runs"]

    def saving(writer: DataFrameWriter, path: str, **more: Any) -> None:
        if places and path.endswith(places[0]):
            raise ArchiveError(f"cut off before {places.pop(0)}")
        save(writer, path, **more)

    def merging(there: DeltaTable, table: Table, *rows: Any, **more: Any) -> None:
        if places and table.name == places[0]:
            raise ArchiveError(f"cut off before {places.pop(0)}")
        merge_rows(there, table, *rows, **more)

    def appending(there: DeltaTable, *arguments: Any, append=commits._append_rows) -> None:
        if places and there.table_uri.rstrip("/").endswith(places[0]):
            raise ArchiveError(f"cut off before {places.pop(0)}")
        append(there, *arguments)

    monkeypatch.setattr(DataFrameWriter, "save", saving)
    monkeypatch.setattr(commits, "merge_rows", merging)
    monkeypatch.setattr(commits, "_append_rows", appending)
    team.say(A, 1, 3)
    team.say(A, 3, key=BEN)
    while places:
        run = team.ingest if len(places) > 7 else lambda: derive(team.session, out=team.out)
        with pytest.raises(ArchiveError, match=f"cut off before {places[0]}"):
            run()
    team.say(B, 1)
    team.ingest()

    assert [DeltaTable(disk / name).count() for name in ("raw", "messages")] == [4, 4]
    assert (derived_differences(disk), team.open_gaps()) == ([], [(2, 2)])
    stray = disk / "roots" / "part-of-a-killed-task.parquet"
    stray.write_bytes(b"old")
    os.utime(stray, (0, 0))
    assert compact(team.session, out=team.out, files_min=2).compacted
    assert not stray.exists()
    assert sum(file_counts(open_folder(team.out), MESSAGES).values()) == 1
    assert retain(team.session, out=team.out, now_ms=NOW + 99 * MS_PER_DAY).messages == 4
    assert (derived_differences(disk), team.open_gaps()) == ([], [])


@pytest.mark.long
@pytest.mark.parametrize("loss", ["feed", "table"])
def test_everything_is_made_anew_without_a_feed_or_a_table(team: Team, loss: str) -> None:
    """A team may switch the change feed off, or drop a derived table."""
    out = Path(str(team.out))
    team.say(A, 1)
    team.say(B, 1)
    team.ingest()
    if loss == "feed":
        team.alter("SET TBLPROPERTIES (delta.enableChangeDataFeed = false)")
    else:
        for table in DERIVED[3:]:
            shutil.rmtree(out / table.name)
    team.say(A, 2)

    done = team.ingest().derived

    assert done is not None
    assert (done.days, done.remade, derived_differences(out)) == (None, 2, [])


@pytest.mark.long
def test_old_files_stay_as_long_as_their_table_says(team: Team) -> None:
    """Only ``vacuum_hours`` overrules the table."""
    out = Path(str(team.out))
    team.say(A, 1)
    team.ingest(derived=False)
    team.alter("SET TBLPROPERTIES (delta.deletedFileRetentionDuration = 'interval 20 days')")
    live = next((out / "messages").rglob("part-*.parquet"))
    for days in (2, 10, 30):
        stray = shutil.copy(live, live.with_name(f"stray-{days}.parquet"))
        os.utime(stray, (time.time() - days * 86_400,) * 2)

    def left(**hours: int) -> set[str]:
        compact(team.session, out=out, **hours)
        return {file.stem for file in live.parent.glob("stray-*")}

    assert left(vacuum_hours=40 * 24) == {"stray-2", "stray-10", "stray-30"}
    assert left() == {"stray-2", "stray-10"}
    assert left(vacuum_hours=3 * 24) == {"stray-2"}


@pytest.mark.long
def test_a_table_that_was_restored_from_its_shallow_clone_stays_whole(team: Team) -> None:
    """Its log names the files by absolute paths."""
    out, sql = Path(str(team.out)), team.session.spark.sql
    team.say(A, 1, at=NOW - 1)
    team.say(B, 1, key=BEN)
    team.ingest()
    table, clone = f"delta.`{out}/messages`", f"delta.`{out.with_name('clone')}`"
    sql(f"CREATE TABLE {clone} SHALLOW CLONE {table}")
    sql(f"DELETE FROM {table}")  # noqa: S608
    sql(f"CREATE OR REPLACE TABLE {table} SHALLOW CLONE {clone}")

    assert erase(team.session, out=out, senders=[sender_address(BEN.public_field)]).messages == 1

    team.say(A, 2)
    team.ingest()
    assert ArchiveReader(out).rows(["blob"])["blob"].to_pylist() == [b"of ann"] * 2
    files = [x for x in (out / "messages").rglob("*.parquet") if x.parent.name != "_delta_log"]
    assert {x.as_py() for file in files for x in pq.ParquetFile(file).read()["blob"]} == {b"of ann"}


def test_the_application_keeps_its_session_to_itself(spark: ArchiveSession, tmp_path: Path) -> None:
    """Frames that it makes of RDDs are not in the archive's session either."""
    release_rdds(spark.spark)  # an earlier test's own foreachBatch may have taken `RDD.toDF`
    check_isolation(spark.spark, tmp_path)

    frame = spark.spark.sparkContext.emptyRDD().toDF("a INT")
    assert frame.sparkSession._jsparkSession == spark.spark._jsparkSession
