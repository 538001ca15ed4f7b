"""The standing query: what a batch costs, and what goes on between two of them."""

import json
import shutil
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from archives import derived_differences
from object_store import ObjectStore
from ports import held_port

from luxrelay.archive import ArchiveSession, erase, ingest
from luxrelay.archive.inputs import Input, RelayInput, SegmentInput
from luxrelay.archive.query.names import add_names
from luxrelay.archive.rows.schema import MESSAGES, RUNS, SERVED, TABLES
from luxrelay.archive.service import IngestService, ServiceConfig
from luxrelay.archive.tables.batches import BatchReport
from luxrelay.archive.tables.delta import all_rows, file_counts, open_table, version_of
from luxrelay.archive.tables.folder import open_folder
from luxrelay.archive.tables.root import Root
from luxrelay.archive.upkeep import small_files
from luxrelay.bus import MsgHeader, NamespaceId, SigningKey, sha3_commitment
from luxrelay.errors import ArchiveError, LuxRelayError, SyncUnreachableError
from luxrelay.node.api.grpc.server import RelaySyncServer
from luxrelay.node.store import IncomingMessage, RelayStore
from luxrelay.spark.rows.schema import RAW, Table
from luxrelay.spark.source.segment_files import write_segments
from luxrelay.sync import RelaySyncClient
from luxrelay.sync.rpc.config import SyncServerConfig

pytestmark = [pytest.mark.spark, pytest.mark.slow]
KEY, A, B = SigningKey.generate(), NamespaceId(b"a" * 20), NamespaceId(b"b" * 20)
NOW = time.time_ns() // 1_000_000
WAIT_S = 600


def header_of(lane: NamespaceId, seq: int) -> MsgHeader:
    """Return the signed header of the payload ``x``."""
    fields = {"blob_commitment": sha3_commitment(b"x"), "blob_len": 1, "policy_hash": b"p" * 32}
    return KEY.sign_header(MsgHeader(namespace_id=lane, seq=seq, timestamp=NOW, **fields))


class Bench:
    """A relay, and services in threads of this process."""

    def __init__(self, session: ArchiveSession, store: RelayStore, eventually: Any) -> None:
        self.session, self.store, self._eventually = session, store, eventually
        self._port = held_port()
        self.address = f"127.0.0.1:{self._port}"
        self.batches, self.told = list[BatchReport](), list[Any]()
        self._services: list[Any] = []
        self.serve()

    def serve(self) -> None:
        """Let the relay answer."""
        config = SyncServerConfig(port=self._port)
        self.server = RelaySyncServer(self.store, config, clock_ms=lambda: NOW, handoff=self.store)
        self.server.start()

    def put(self, lane: NamespaceId, seq: int) -> None:
        """Give the relay a message."""
        one = IncomingMessage(header=header_of(lane, seq), blob=b"x", parent=lane, received_at=NOW)
        self.store.put_many([one], NOW)

    def archive(self, lane: NamespaceId, seq: int) -> None:
        """Return when a batch with one more message is written."""
        before = len(self.batches)
        self.put(lane, seq)
        self.until(lambda: len(self.batches) > before)

    def until(self, holds: Callable[[], object]) -> None:
        """Wait, unless a service fails."""

        def look() -> object:
            assert not [each.exception() for each in self._services if each.done()]
            return holds()

        self._eventually(look, WAIT_S, every_s=0.2)

    def errors(self) -> list[LuxRelayError]:
        """Return what the services have outlived."""
        return [each for each in self.told if isinstance(each, LuxRelayError)]

    @contextmanager
    def service(self, out: Root, source: Input | None = None, **config: Any) -> Iterator[None]:
        """Run a service, and stop it as a signal would."""
        source = source or RelayInput(
            relays=[self.address], namespaces="all", read_mode="all", heads="contiguous",
            starting="earliest", fail_on_data_loss=True, rows_per_batch=1_000, tasks=2,
            hole_patience_ms=60_000, outage_timeout_ms=1_000 * WAIT_S, tls={}, handoff=True,
        )  # fmt: skip
        stop, chosen = threading.Event(), ServiceConfig(every_s=1, **config)
        service = IngestService(
            self.session, source, out, chosen, stop=stop, progress=self.batches.append,
            told=self.told.append,
        )  # fmt: skip
        with ThreadPoolExecutor(1) as pool:
            self._services.append(running := pool.submit(service.run))
            try:
                yield
            finally:
                stop.set()
                self._services.remove(running)
                running.result(WAIT_S)

    def watermark(self, lane: NamespaceId) -> int | None:
        """Return how far the relay believes a lane archived."""
        with RelaySyncClient(self.address) as client:
            return client.get_head(lane).watermark


@pytest.fixture
def bench(spark: ArchiveSession, tmp_path: Path, eventually: Any) -> Iterator[Bench]:
    """An empty relay."""
    with ExitStack() as stack:
        store = stack.enter_context(RelayStore.open(tmp_path / "relay", now_ms=NOW))
        made = Bench(spark, store, eventually)
        stack.callback(lambda: made.server.stop(0))
        yield made


def seqs(out: Root, table: Table = MESSAGES) -> list[int]:
    """Return the sequences of a table's rows."""
    return sorted(row["seq"] for row in all_rows(open_folder(out), table))


def commits_without_receipt(out: Root) -> list[Any]:
    """Return the commits to ``messages`` whose run has no row in ``runs``."""
    folder = open_folder(out)
    runs = {row["run_id"] for row in all_rows(folder, RUNS)}
    commits = [*open_table(folder, MESSAGES).history()][:-1]
    return [each for each in commits if json.loads(each["userMetadata"])["run_id"] not in runs]


def test_a_steady_batch_makes_one_commit_and_at_most_four_jobs(
    bench: Bench, tmp_path: Path
) -> None:
    """Other writers come between batches, and the stop leaves every table current."""
    out = tmp_path / "archive"
    scheduler = bench.session.spark.sparkContext._jsc.sc().dagScheduler()

    def counts() -> dict[str, int]:
        versions = {table.name: version_of(open_folder(out), table) for table in TABLES}
        return versions | {"jobs": scheduler.numTotalJobs()}

    with bench.service(out, derive_s=3_600):
        bench.archive(A, 1)
        add_names(out, topics=["/chat/1/room"])
        with pytest.raises(ArchiveError, match="another process"):
            ingest(bench.session, relays=[bench.address], out=out)
        before = counts()
        bench.archive(A, 2)
        made = {name: n - before[name] for name, n in counts().items() if n != before[name]}

    assert made.pop("jobs") <= 4
    assert made == {"messages": 1}
    assert (seqs(out), bench.watermark(A), bench.errors()) == ([1, 2], 2, [])
    assert seqs(out, SERVED) == [1, 2]
    assert (derived_differences(out), commits_without_receipt(out)) == ([], [])
    (receipt,) = all_rows(open_folder(out), RUNS)
    details = json.loads(receipt["details"])
    assert (details["offsets"], details["versions"]["messages"]) == ({A.hex(): [0, 2]}, 2)


@pytest.mark.long
def test_upkeep_runs_between_batches_in_a_bucket(
    bench: Bench, s3: ObjectStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The service's own on timers, and an erasure, which the same query obeys from then on."""
    monkeypatch.setattr(small_files, "SMALL_FILES_MIN", 2)
    out, streams = s3.root(), bench.session.spark.streams

    with bench.service(out, derive_s=15, compact_s=20):
        bench.archive(A, 1)
        bench.archive(B, 1)
        query = streams.active[0].runId
        assert erase(bench.session, out=out, namespace_id=B).messages == 1
        bench.archive(B, 2)
        bench.archive(A, 2)
        bench.until(lambda: bench.watermark(A) == 2)
        bench.until(lambda: sum(file_counts(open_folder(out), MESSAGES).values()) == 1)
        assert [each.runId for each in streams.active] == [query]

    assert (seqs(out), seqs(out, SERVED), bench.errors()) == ([1, 2], [1, 2], [])
    assert (derived_differences(s3.on_disk(out)), commits_without_receipt(out)) == ([], [])


@pytest.mark.long
def test_a_service_outlives_its_relay_and_its_checkpoint(bench: Bench, tmp_path: Path) -> None:
    """The outage is reported while the query waits; without a checkpoint a new one starts."""
    out, streams = tmp_path / "archive", bench.session.spark.streams

    with bench.service(out, derive_s=5):
        bench.archive(A, 1)
        query = streams.active[0].runId
        bench.until(lambda: bench.watermark(A) == 1)
        bench.server.stop(0)
        bench.until(bench.errors)
        bench.serve()
        bench.archive(A, 2)
        assert {type(each) for each in bench.errors()} == {SyncUnreachableError}
        assert streams.active[0].runId == query
        bench.until(lambda: bench.watermark(A) == 2)
        shutil.rmtree(out / "checkpoints")
        bench.put(A, 3)
        bench.until(lambda: bench.watermark(A) == 3)

    assert (seqs(out), seqs(out, SERVED)) == ([1, 2, 3], [1, 2, 3])
    assert derived_differences(out) == []


@pytest.mark.long
def test_segments_are_followed_and_retention_has_its_timer(bench: Bench, tmp_path: Path) -> None:
    """A message of 1970 is past its class."""
    out, folder = tmp_path / "archive", tmp_path / "segments"
    old = KEY.sign_header(replace(header_of(A, 1), timestamp=1))

    def export(header: MsgHeader) -> None:
        row = {"relay": "a:1", "namespace": A, "seq": header.seq, "header": header.encode()}
        row |= {"blob": b"x", "received_at": header.timestamp, "expires_at": NOW, "finality": 0}
        rows = pa.RecordBatch.from_pylist([row], schema=RAW.arrow())
        write_segments(folder, [rows], prefix=str(header.seq))

    export(old)
    with bench.service(out, SegmentInput(folder), derive_s=3_600, retain_s=30):
        bench.until(lambda: bench.batches)
        export(header_of(A, 2))
        bench.until(lambda: seqs(out) == [2])

    assert bench.errors() == []
