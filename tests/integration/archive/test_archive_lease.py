"""One writer at a time on a real S3 server, and what is said when the server fails."""

import os
import pickle
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pyarrow as pa
import pytest
from bare_relay import KEY, header_of, lane_of
from object_store import ObjectStore, object_store
from pyspark.sql import DataFrameWriter, SparkSession

from luxrelay.archive import ArchiveSession, erase
from luxrelay.archive.rows.schema import GAPS, MESSAGES, TOPICS
from luxrelay.archive.tables import batches, root
from luxrelay.archive.tables.batches import BatchTables
from luxrelay.archive.tables.commits import Run, append, change_rows
from luxrelay.archive.tables.delta import all_rows, prepare_tables
from luxrelay.archive.tables.folder import LOCK, open_folder, writing
from luxrelay.archive.tables.lease import TERM_MAX_S, LeaseState, leased
from luxrelay.archive.tables.root import S3Path, locate, write_whole
from luxrelay.bus import sender_address
from luxrelay.cli.main import main
from luxrelay.errors import ArchiveError
from luxrelay.spark.rows.schema import RAW

pytestmark = [pytest.mark.spark, pytest.mark.regression]
HOLDER = """
import pickle, sys
from luxrelay.archive.tables.folder import writing
with writing(sys.argv[1]) as folder:
    print(pickle.dumps(folder).hex(), flush=True)
    sys.stdin.read()
"""


@contextmanager
def holder(out: str, term_s: int) -> Iterator[tuple[subprocess.Popen[str], bytes]]:
    """Yield a process that holds an archive, and its folder as it would go to another process."""
    with subprocess.Popen(
        [sys.executable, "-c", HOLDER, out],
        env=os.environ | {"LUXRELAY_LEASE_S": str(term_s)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            assert process.stdout is not None
            yield process, bytes.fromhex(process.stdout.readline())
        finally:
            process.kill()


def test_a_second_writer_is_told_who_writes(
    s3: ObjectStore, capsys: pytest.CaptureFixture[str]
) -> None:
    """It learns from a renewal that the first lives; readers need no lease."""
    out = s3.root()
    with holder(out, 12) as (process, pickled):
        assert main(["archive", "name", "--topic", "/a/1/b", "--out", out]) == 1
        assert f"process {process.pid}," in capsys.readouterr().err
        assert open_folder(out.replace("s3:", "s3a:")).marker.checkpoints == 1
    assert not [x for x in s3.environ.values() if len(x) > 12 and x.encode() in pickled]


def test_of_writers_that_start_together_one_writes(
    s3: ObjectStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Twelve of them, on a prefix that is no archive yet."""
    monkeypatch.setenv("LUXRELAY_LEASE_S", "12")
    out, start, end = s3.root(), threading.Barrier(12), threading.Barrier(12, timeout=60)

    def attempt(_: int) -> str:
        start.wait()
        try:
            with writing(out):
                end.wait()
        except ArchiveError as error:
            end.wait()
            return error.code
        return "held"

    with ThreadPoolExecutor(12) as pool:
        assert sorted(pool.map(attempt, range(12))) == [*["archive.busy"] * 11, "held"]
    with writing(out) as folder:  # it was given back
        assert (folder.epoch, folder.marker.checkpoints) == (2, 1)


def test_a_writer_that_was_paused_commits_nothing(spark: ArchiveSession, s3: ObjectStore) -> None:
    """Its lease is taken over after a term."""
    out = s3.root()
    rows = spark.spark.createDataFrame([(b"n", "/a/1/b", 1)], TOPICS.plain_ddl())
    with holder(out, 1) as (process, pickled):
        process.send_signal(signal.SIGSTOP)
        paused = pickle.loads(pickled)  # noqa: S301  our own bytes
        with writing(out) as folder:
            prepare_tables(folder)
            process.send_signal(signal.SIGCONT)
            with pytest.raises(ArchiveError, match="epoch 1 is lost; it is at epoch 2"):
                append(rows, paused, TOPICS)
            gap = dict.fromkeys(GAPS.names[:5], 1) | {"namespace_id": b"n"}
            with pytest.raises(ArchiveError, match="epoch 1 is lost; it is at epoch 2"):
                change_rows(Run(spark.spark, paused, "derive", 0), GAPS, (), [gap])
            append(rows, folder, TOPICS)
    assert len(all_rows(folder, TOPICS)) == 1


def pausing(begun, resumed):
    """Return a task that makes one file after its last row, and waits for the other."""

    def pause(rows):
        yield from rows
        begun.touch()
        deadline = time.monotonic() + 300
        while not resumed.exists() and time.monotonic() < deadline:
            time.sleep(0.1)

    return pause


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize("paused_in", ["append", "merge", "commit"])
def test_a_batch_that_was_paused_undoes_no_erasure(spark, s3, tmp_path, monkeypatch, paused_in):
    """It has seen its lease and the orders; it pauses before Delta's transaction, or within it."""
    out, sender = s3.root(), sender_address(KEY.public_field)
    begun, resumed = tmp_path / "begun", tmp_path / "resumed"

    def take_over_and_erase():
        lease = locate(out) / LOCK
        write_whole(lease, LeaseState(epoch=folder.epoch).encode().decode())  # as after a term
        erase(spark, out=out, senders=[sender], allow_unmatched=True)

    def after_the_erasure(call):
        def late(*arguments, **more):
            if paused_in == "append" or "MERGE INTO" in arguments[1]:
                monkeypatch.undo()
                take_over_and_erase()
            return call(*arguments, **more)

        return late

    header = header_of(lane_of("/a"), 1, b"secret")
    row = {"relay": "a:1", "namespace": header.namespace_id, "seq": 1, "header": header.encode()}
    row |= {"blob": b"secret", "received_at": header.timestamp, "expires_at": header.timestamp}
    raw = spark.spark.createDataFrame(pa.Table.from_pylist([row], RAW.arrow())).coalesce(1)
    with writing(out) as folder, ThreadPoolExecutor(1) as pool:
        prepare_tables(folder)
        tables = BatchTables(folder=folder, again=paused_in == "merge")
        if paused_in == "commit":
            messages = batches._messages

            def then_paused(*arguments):
                rows = messages(*arguments)
                return rows.mapInArrow(pausing(begun, resumed), rows.schema)

            monkeypatch.setattr(batches, "_messages", then_paused)
        else:
            owner, name = (SparkSession, "sql") if tables.again else (DataFrameWriter, "save")
            monkeypatch.setattr(owner, name, after_the_erasure(getattr(owner, name)))
        batch = pool.submit(tables.write, raw, 0)
        try:
            while paused_in == "commit" and not (begun.exists() or wait([batch], 0.1).done):
                pass
            if begun.exists():
                take_over_and_erase()
        finally:
            resumed.touch()
        error = batch.exception(300)

    assert all_rows(folder, MESSAGES) == []
    assert ("METADATA_CHANGED" if paused_in == "commit" else "epoch 1 is lost") in str(error)


def test_a_lease_is_watched_for_its_holder_s_whole_term(s3: ObjectStore) -> None:
    """A renewal at the last moment keeps it; without one it is taken, and no sooner."""
    path, waited = locate(s3.root()) / LOCK, list[float]()
    assert isinstance(path, S3Path)
    theirs = LeaseState(epoch=7, holder="another", term_s=TERM_MAX_S)
    tag = path.put_if(theirs.encode(), None)

    def renewed_late(seconds: float) -> None:
        waited.append(seconds)
        if sum(waited) >= TERM_MAX_S:
            path.put_if(replace(theirs, renewals=1).encode(), tag)

    with pytest.raises(ArchiveError, match="another, epoch 7"), leased(path, wait=renewed_late):
        pass
    waited.clear()
    with leased(path, wait=waited.append) as epoch:
        assert (epoch, sum(waited)) == (8, TERM_MAX_S)


def test_a_server_that_ignores_conditions_is_refused(
    s3: ObjectStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every writer would win on it."""
    monkeypatch.setattr(S3Path, "put_if", lambda at, data, _: write_whole(at, data.decode()) or "t")

    with pytest.raises(ArchiveError, match="ignores conditional writes"), writing(s3.root()):
        pass


@pytest.mark.parametrize("name", ["photo.jpg", LOCK])
def test_a_prefix_with_other_objects_is_left_alone(s3: ObjectStore, name: str) -> None:
    """And so is a lease that is none."""
    out = s3.root()
    write_whole(locate(out) / name, "[]")

    with pytest.raises(ArchiveError) as caught, writing(out):
        pass

    assert caught.value.code == "archive.foreign"
    assert [each.name for each in s3.on_disk(out).iterdir()] == [name]


def test_the_lock_file_of_a_copied_folder_is_a_free_lease(s3: ObjectStore, tmp_path: Path) -> None:
    out = s3.root()
    with writing(tmp_path):
        pass
    for file in filter(Path.is_file, tmp_path.iterdir()):
        write_whole(locate(out) / file.name, file.read_text())

    with writing(out) as folder:
        assert folder.epoch == 1


def test_what_fails_at_the_server_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """No bucket, a wrong secret, a server that hangs."""
    monkeypatch.setattr(root, "REQUEST_S", 1)

    def told(out: Path | S3Path, **changed: str) -> str:
        for name, value in (server.environ | changed).items():
            monkeypatch.setenv(name, value)
        with pytest.raises(ArchiveError, match="AWS_ENDPOINT_URL") as caught, writing(out):
            pass
        return caught.value.what

    with object_store(tmp_path) as server:
        out = locate(server.root())
        assert isinstance(out, S3Path)
        os.kill(server.pid, signal.SIGSTOP)
        assert "cannot be written to" in told(out)
        os.kill(server.pid, signal.SIGCONT)
        monkeypatch.setattr(root, "REQUEST_S", 60)
        assert "NoSuchBucket" in told(replace(out, bucket="absent"), AWS_DEFAULT_REGION="us-east-1")
        assert "SignatureDoesNotMatch" in told(out, AWS_SECRET_ACCESS_KEY="wrong")  # noqa: S106
