"""The same pipeline on a real standalone cluster, and through a Spark Connect server.

Master, workers and server are processes on the loopback with ports that the system chooses, and
the driver is a process of its own, as `luxrelay archive ingest --master …` is. On the cluster an
executor is killed after the first batch; Spark starts another one.
"""

import json
import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType
from typing import Any

import psutil
import pytest
from archives import derived_differences
from object_store import ObjectStore
from pyarrow import fs

from bench.spark.spark_daemons import Daemon, standalone, starter
from luxrelay.archive.jars import find_jars, jar_folders
from luxrelay.archive.query.names import add_names
from luxrelay.archive.query.reader import ArchiveReader
from luxrelay.archive.rows.schema import MESSAGES, NAMESPACES, RUNS
from luxrelay.archive.spark_home import unzipped_home
from luxrelay.archive.tables.delta import all_rows
from luxrelay.archive.tables.folder import open_folder, writing
from luxrelay.bus import NamespaceId, SignatureScheme, SigningKey
from luxrelay.bus.finality import FinalityRow, FinalityState, FinalityStatement
from luxrelay.node.api.grpc.server import RelaySyncServer
from luxrelay.spark.rows.schema import Table
from luxrelay.sync.rpc.config import SyncServerConfig

from .test_archive_of_releases import folder, serving  # noqa: F401  a fixture

pytestmark = [pytest.mark.spark, pytest.mark.slow, pytest.mark.long]
PAGE = Path(__file__).resolve().parents[3] / "docs" / "how-to" / "archive-on-a-cluster.md"
WAIT_S = 900
"""Longest that a driver may take."""
CHILD = """
import sys

from luxrelay.archive import ArchiveSession, ingest
from luxrelay.archive.session import SessionConfig

master, out, relays = sys.argv[1], sys.argv[2], sys.argv[3].split(",")
options = [  # compiling a plan is not worth it for a few rows
    ("spark.sql.codegen.wholeStage", "false"),
    ("spark.sql.codegen.factoryMode", "NO_CODEGEN"),
    ("spark.sql.adaptive.enabled", "false"),
]
if not master.startswith("sc:"):
    options += [("spark.executor.memory", "512m"), ("spark.executor.cores", "1")]
with ArchiveSession(SessionConfig(master=master, tasks=2, options=tuple(options))) as session:
    for _ in range(2):
        done = ingest(
            session,
            relays=relays,
            out=out,
            heads="latest",
            rows_per_batch=1_200,
            progress=lambda batch: print("batch", batch.batch, flush=True),
        )
        print("done", done.messages, done.rejected, sum(done.rows_by_relay.values()), flush=True)
"""

LIFE = """
import json
import sys
from pathlib import Path

from luxrelay.archive import ArchiveSession, audit, compact, report, retain
from luxrelay.archive.query.overview import overview
from luxrelay.archive.upkeep.refetching import refetch
from luxrelay.archive.session import SessionConfig
from luxrelay.archive.upkeep.statements import Statements, apply_finality
from luxrelay.archive.upkeep.maintenance import erase

master, out, relays, path, signer, name, later = sys.argv[1:]
out, relays, said = Path(out), relays.split(","), {}
with ArchiveSession(SessionConfig(master=master, tasks=2)) as session:
    found = audit(session, out=out, relays=relays)
    said["audit"] = [found.rows, found.duplicates, found.missing, found.contested]
    again = refetch(session, out=out, relays=relays)
    said["refetch"] = [again.asked, again.messages, again.missing]
    statements = Statements(path=Path(path), network="main", signers=(bytes.fromhex(signer),))
    final = apply_finality(session, out=out, statements=statements)
    said["finality"] = [final.applied, final.refused, final.messages]
    messages = session.spark.read.format("delta").load(str(out / "finality"))
    said["finalized"] = messages.where("finality = 3").count()
    packed = compact(session, out=out, files_min=2)
    said["compact"] = packed.compacted > 0 and packed.files_after < packed.files_before
    said["erase"] = erase(session, out=out, namespace_id=bytes.fromhex(name)).messages
    said["retain"] = retain(session, out=out, now_ms=int(later)).messages
    found = audit(session, out=out)
    said["left"] = found.rows
page = report(overview(out, found), out=out.with_name("archive.html"))
said["report"] = page.read_text(encoding="utf-8").startswith("<!doctype html>")
print(json.dumps(said))
"""


def _load_oracle() -> ModuleType:
    path = Path(__file__).parents[2] / "oracle" / "archive.py"
    spec = spec_from_file_location("archive_oracle", path)
    assert spec is not None
    assert spec.loader is not None
    module = module_from_spec(spec)
    sys.modules["archive_oracle"] = module
    spec.loader.exec_module(module)
    return module


@pytest.fixture
def daemon(tmp_path: Path) -> Iterator[Callable[..., Daemon]]:
    """Start parts of Spark that end with the test."""
    with ExitStack() as stack:
        yield starter(stack, tmp_path)


class Relays:
    """Three relays with a corpus in which everything goes wrong."""

    def __init__(self, stack: ExitStack) -> None:
        self.oracle = _load_oracle()
        self.corpus = self.oracle.Corpus(
            800, [b"over the cluster"], namespaces=8, holes=6, contended=8
        )
        self.addresses = []
        for store in self.corpus.stores:
            server = RelaySyncServer(
                store, SyncServerConfig(port=0), clock_ms=lambda: self.corpus.NOW_MS
            )
            self.addresses.append(f"127.0.0.1:{server.start()}")
            stack.callback(server.stop, 0)

    def archived_by(
        self, master: str, path: Path, out: str, told: Callable[[str], None], **environment: str
    ) -> list[str]:
        """Archive all of it, twice, in a process of its own; return the two last words."""
        log = path / "driver.log"
        with ExitStack() as stack:
            driver = subprocess.Popen(
                [
                    sys.executable, "-W", "ignore", "-c", CHILD,
                    master, out, ",".join(self.addresses),
                ],
                env=os.environ | environment,
                stdout=subprocess.PIPE,
                stderr=stack.enter_context(log.open("w")),
                text=True,
            )  # fmt: skip
            assert driver.stdout is not None
            stack.callback(driver.stdout.close)
            stack.callback(driver.wait, 60)
            stack.callback(driver.kill)
            said = []
            for line in driver.stdout:
                said.append(line.strip())
                told(said[-1])
            assert driver.wait(timeout=WAIT_S) == 0, log.read_text(errors="replace")[-3_000:]
        return [line for line in said if line.startswith("done")]

    def typed(self, usual: str, master: str, out: str) -> Any:
        """Type the line of the documentation for a master of this kind; return what it says."""
        text = PAGE.read_text(encoding="utf-8").replace("\\\n", " ")
        (line,) = re.findall(rf"^ {{4}}luxrelay (.*--master {usual} .*)$", text, re.MULTILINE)
        line = line.replace(usual, master).replace("executor.memory=2g", "executor.memory=512m")
        line = re.sub(r"--out \S+", f"--out {out}", line)
        relays = " ".join(f"--relay {address}" for address in self.addresses)
        line = line.replace("--relay 127.0.0.1:9641", f"{relays} --heads latest --json")
        done = subprocess.run(
            [sys.executable, "-W", "ignore", "-m", "luxrelay", *line.split()],
            capture_output=True, text=True, timeout=WAIT_S, check=False,
        )  # fmt: skip
        assert done.returncode == 0, f"{line}\n{done.stderr[-3_000:]}"
        return json.loads(done.stdout)

    def followed_by(self, master: str, out: str, eventually: Any, *options: str) -> None:
        """Let a standing query archive two new messages, with a name noted between them."""
        lane, key = NamespaceId(b"s" * 20), self.corpus._keys[0]
        words = ["archive", "ingest", "--master", master, "--out", out, "--every", "1", *options]
        words += ["--heads", "latest", *(f"--relay={address}" for address in self.addresses)]

        def rows(table: Table, column: str) -> list[int]:
            assert service.poll() is None or service.returncode == 0
            found = all_rows(open_folder(out), table)
            return sorted(row[column] for row in found if row["namespace_id"] == lane)

        with subprocess.Popen([sys.executable, "-m", "luxrelay", *words]) as service:
            try:
                for seq in (1, 2):
                    row, _ = self.corpus._valid(lane, seq, key)
                    for store in self.corpus.stores:
                        store.add(row)
                        store.close()
                    eventually(lambda seq=seq: seq in rows(MESSAGES, "seq"), WAIT_S, every_s=1)
                    add_names(out, topics=[f"/chat/1/{seq}"])
                service.terminate()
                assert service.wait(WAIT_S) == 0
            finally:
                service.kill()
        assert (rows(MESSAGES, "seq"), rows(NAMESPACES, "messages")) == ([1, 2], [2])

    def words(self) -> list[str]:
        """Return what a driver has to say in the end: all of it, and nothing new."""
        expected = self.corpus.expected
        rejected = expected.rejects.total()
        return [f"done {len(expected.messages)} {rejected} {expected.rows}", "done 0 0 0"]

    def differences(self, path: Path) -> list[str]:
        """Return where the tables differ from what they must hold."""
        found: list[str] = self.oracle.differences(path, self.corpus.expected, self.addresses)
        return found


@pytest.fixture
def relays() -> Iterator[Relays]:
    """Serve the corpus."""
    with ExitStack() as stack:
        yield Relays(stack)


def _executors(worker: Daemon) -> list[Any]:
    found = []
    for child in psutil.Process(worker.process.pid).children(recursive=True):
        with suppress(psutil.NoSuchProcess):  # it has ended meanwhile
            if "CoarseGrainedExecutorBackend" in " ".join(child.cmdline()):
                found.append(child)
    return found


def test_a_cluster_archives_what_one_process_would(
    daemon: Callable[..., Daemon], relays: Relays, s3: ObjectStore, tmp_path: Path, eventually: Any
) -> None:
    """Two workers share a bucket and no folder; one executor is killed in the middle (21-52)."""
    out = s3.root()
    master, workers = standalone(daemon)
    killed = []

    def told(line: str) -> None:
        if line == "batch 0":
            for executor in _executors(workers[0]):
                executor.kill()
                killed.append(executor.pid)

    said = relays.archived_by(master, tmp_path, out, told)
    assert len(killed) == 1
    assert said == relays.words()
    assert relays.differences(s3.on_disk(out)) == []

    again = relays.typed("spark://127.0.0.1:7077", master, out)

    assert (again["batches"], again["messages"]) == (0, 0)
    relays.followed_by(master, out, eventually, "--spark", "spark.executor.memory=512m")


def test_a_standing_query_on_a_cluster_continues_the_archive_of_a_release(
    daemon,
    s3,
    folder,  # noqa: F811
    eventually,
):
    """The archive is copied into a bucket with its checkpoint."""
    out, (master, _) = s3.root(), standalone(daemon)
    bucket = fs.S3FileSystem(endpoint_override=s3.environ["AWS_ENDPOINT_URL"], region="us-east-1")
    for file in filter(Path.is_file, (folder / "archive").rglob("*")):
        key = f"{out.removeprefix('s3://')}/{file.relative_to(folder / 'archive')}"
        with bucket.open_output_stream(key) as stream:
            stream.write(file.read_bytes())

    def headers():
        return sorted(ArchiveReader(out).rows(["header"]).column(0).to_pylist())

    old = headers()
    words = ["archive", "ingest", "--master", master, "--out", out, "--every", "1"]
    words += ["--heads", "latest", "--spark", "spark.executor.memory=512m", "--relay"]
    with (
        serving(folder) as (address, new),
        subprocess.Popen([sys.executable, "-m", "luxrelay", *words, address]) as service,
    ):
        try:
            eventually(lambda: service.poll() is not None or headers() != old, WAIT_S, every_s=2)
            service.terminate()
            assert service.wait(WAIT_S) == 0
        finally:
            service.kill()

    assert (len(old), headers()) == (14, sorted([*old, new.encode()]))
    assert derived_differences(s3.on_disk(out)) == []


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The address of a Spark Connect server that knows Delta."""
    jars = ",".join(map(str, find_jars(jar_folders())))
    settings = {
        "spark.connect.grpc.binding.address": "127.0.0.1",
        "spark.connect.grpc.binding.port": "0",
        "spark.sql.extensions": "io.delta.sql.DeltaSparkSessionExtension",
        "spark.sql.catalog.spark_catalog": "org.apache.spark.sql.delta.catalog.DeltaCatalog",
        "spark.driver.extraJavaOptions": "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC",
        "spark.ui.enabled": "false",
    }
    # Its Python has ten seconds to start, which compiling a zipped PySpark may use up.
    with unzipped_home(tmp_path_factory.mktemp("spark")):
        started = Daemon(
            tmp_path_factory.mktemp("server") / "server.log",
            r"Spark Connect server started at: \S*:(\d+)",
            "org.apache.spark.deploy.SparkSubmit",
            "--class", "org.apache.spark.sql.connect.service.SparkConnectServer",
            "--master", "local[2]", "--jars", jars,
            *(word for key, value in settings.items() for word in ("--conf", f"{key}={value}")),
            "spark-internal", memory="1g",
        )  # fmt: skip
    try:
        started.wait()
        yield f"sc://127.0.0.1:{started.found}"
    finally:
        started.close()


def test_a_spark_connect_server_archives_the_same(
    server: str, relays: Relays, tmp_path: Path
) -> None:
    """The driver is a client that has no Java; batches and counts come back to it (21-52).

    The rest of the archive's life goes through the server as well.
    """
    batches: list[str] = []

    said = relays.archived_by(
        server,
        tmp_path,
        str(tmp_path / "archive"),
        lambda line: batches.append(line) if line.startswith("batch") else None,
        JAVA_HOME=str(tmp_path),  # a folder without Java
    )

    assert len(batches) > 1
    assert said == relays.words()
    assert relays.differences(tmp_path / "archive") == []
    again = relays.typed("sc://127.0.0.1:15002", server, str(tmp_path / "archive"))
    assert (again["batches"], again["messages"]) == (0, 0)
    assert not (tmp_path / "archive" / ".reports").exists()
    _live_on(server, relays, tmp_path)


def test_a_standing_query_runs_on_a_spark_connect_server(
    server: str, relays: Relays, tmp_path: Path, eventually: Any
) -> None:
    """A process of the server takes the turns, and its reports come back as files."""
    out = tmp_path / "archive"
    with writing(out):
        pass

    relays.followed_by(server, str(out), eventually)

    receipts = [json.loads(row["details"]) for row in all_rows(open_folder(out), RUNS)]
    assert sum(each["messages"] for each in receipts) == len(relays.corpus.expected.messages) + 2


def test_a_client_of_spark_connect_keeps_its_session_to_itself(server: str, tmp_path: Path) -> None:
    program = f"""
import pathlib, pyspark.sql, shared_session
spark = pyspark.sql.SparkSession.builder.remote({server!r}).create()
shared_session.check_isolation(spark, pathlib.Path({str(tmp_path)!r}))
"""
    support = Path(__file__).parents[2] / "support"
    subprocess.run([sys.executable, "-c", program], cwd=support, check=True, timeout=WAIT_S)


def _live_on(server: str, relays: Relays, tmp_path: Path) -> None:
    """Audit, compaction, refetching, finality, deletion and report do there what they do here."""
    expected = relays.corpus.expected
    (name, seq), *_ = sorted(expected.holes)
    row, header = relays.corpus._valid(name, seq, relays.corpus._keys[0])
    relays.corpus.stores[1].add(row)
    relays.corpus.stores[1].close()
    signer = SigningKey.from_seed(SignatureScheme.ED25519, b"\x63" * 32)
    final = FinalityRow(name, seq, header.header_hash, FinalityState.FINALIZED)
    statement = FinalityStatement(
        network="main", number=1, issued_ms=relays.corpus.NOW_MS, rows=(final,)
    ).signed_by(signer)
    (tmp_path / "statements").write_text(statement.encode().hex() + "\n")
    environment = os.environ | {"JAVA_HOME": str(tmp_path)}

    done = subprocess.run(
        [
            sys.executable, "-W", "ignore", "-c", LIFE, server, str(tmp_path / "archive"),
            ",".join(relays.addresses), str(tmp_path / "statements"), signer.public_field.hex(),
            bytes(name).hex(), str(relays.corpus.NOW_MS + 40 * 86_400_000),
        ],
        env=environment, capture_output=True, text=True, timeout=WAIT_S, check=False,
    )  # fmt: skip

    assert done.returncode == 0, done.stderr[-3_000:]
    own = sum(key[0] == name for key in expected.messages) + 1
    assert json.loads(done.stdout) == {
        "audit": [len(expected.messages), 0, len(expected.holes), len(expected.contested()) // 2],
        "refetch": [len(expected.holes), 1, len(expected.holes) - 1],
        "finality": [1, 0, 1],
        "finalized": 1,
        "compact": True,
        "erase": own,
        "retain": len(expected.messages) + 1 - own,
        "left": 0,
        "report": True,
    }
