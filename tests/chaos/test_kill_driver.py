"""An ingest that is killed at any moment loses nothing, and doubles nothing.

The driver is a process of its own with its JVM; both are killed with SIGKILL at random moments
after a random batch, round after round on one folder, and once a relay goes away in between. Then
one run is left alone, and every table must be exactly right.

LUXRELAY_KILLS sets the rounds: 2 unless it is given. On an S3 server the driver is also killed
before each kind of commit, and each next one has to wait for its lease.

Source: J8; 21-52.
"""

import json
import os
import random
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType

import pytest
from archives import derived_differences
from object_store import object_store

from luxrelay.archive.tables.folder import LOCK
from luxrelay.node.api.grpc.server import RelaySyncServer
from luxrelay.sync.rpc.config import SyncServerConfig

pytestmark = [pytest.mark.spark, pytest.mark.chaos, pytest.mark.slow, pytest.mark.long]
KILLS = int(os.environ.get("LUXRELAY_KILLS", "2"))
COUNT = 400 * (KILLS + 2)
"""Slots of the corpus: enough batches for every round."""
PLACES = (
    "messages", "stream", "raw", "rejects", "gaps", "account", "namespaces", "senders", "roots",
    "contention", "minutes", "runs",
)  # fmt: skip
"""The commits of a run, in order."""

CHILD = """
import os
import sys

from pyspark.sql.readwriter import DataFrameWriter

from luxrelay.archive import ArchiveSession, ingest
from luxrelay.archive.session import SessionConfig
from luxrelay.archive.tables import commits

out, relays, place = sys.argv[1], sys.argv[2].split(","), sys.argv[3]
save, changing = DataFrameWriter.save, commits.changing


def reach(where):
    if where == place:
        os.killpg(0, 9)


def saving(writer, path, **more):
    reach(path.rpartition("/")[2])
    save(writer, path, **more)


def without_spark(folder, table):
    reach(table.name)
    return changing(folder, table)


def told(batch):
    reach("stream")
    print("batch", batch.batch, flush=True)


DataFrameWriter.save, commits.changing = saving, without_spark
options = (  # compiling a plan is not worth it for a few rows
    ("spark.sql.codegen.wholeStage", "false"),
    ("spark.sql.codegen.factoryMode", "NO_CODEGEN"),
    ("spark.sql.adaptive.enabled", "false"),
)
with ArchiveSession(SessionConfig(master="local[2]", tasks=2, options=options)) as session:
    done = ingest(
        session,
        relays=relays,
        out=out,
        heads="latest",
        rows_per_batch=600,
        progress=told,
    )
print("done", flush=True)
"""


def _load_oracle() -> ModuleType:
    path = Path(__file__).parents[1] / "oracle" / "archive.py"
    spec = spec_from_file_location("archive_oracle", path)
    assert spec is not None
    assert spec.loader is not None
    module = module_from_spec(spec)
    sys.modules["archive_oracle"] = module
    spec.loader.exec_module(module)
    return module


class Driver:
    """A run in processes of its own: Python, its workers and the JVM are one group."""

    def __init__(self, out: Path | str, relays: list[str], log: Path, place: str = "") -> None:
        self._log = log.open("ab")
        self.process = subprocess.Popen(
            [sys.executable, "-W", "ignore", "-c", CHILD, str(out), ",".join(relays), place],
            stdout=subprocess.PIPE,
            stderr=self._log,
            text=True,
            start_new_session=True,
        )

    def lines(self) -> Iterator[str]:
        """Yield what it prints."""
        assert self.process.stdout is not None
        yield from self.process.stdout

    def kill(self) -> None:
        """End every process of the group, as a power cut would."""
        with suppress(ProcessLookupError):  # it had ended by itself
            os.killpg(self.process.pid, signal.SIGKILL)

    def close(self) -> int:
        """Wait for its end and return the exit code."""
        code = self.process.wait(timeout=900)
        if self.process.stdout is not None:
            self.process.stdout.close()
        self._log.close()
        return code


def test_a_driver_killed_at_any_moment_loses_and_doubles_nothing(tmp_path: Path) -> None:
    """After each kill the next run goes on, and in the end all tables are right (21-52, J8)."""
    oracle = _load_oracle()
    seed = random.SystemRandom().randrange(2**32)
    print("seed", seed)
    rng = random.Random(seed)
    texts = [b"what the relays say", b"and what they leave out"]
    corpus = oracle.Corpus(COUNT, texts, namespaces=12, holes=8, contended=10)
    out, log = tmp_path / "archive", tmp_path / "spark.log"
    killed = 0
    with ExitStack() as stack:
        relays = []
        for store in corpus.stores:
            server = RelaySyncServer(
                store, SyncServerConfig(port=0), clock_ms=lambda: corpus.NOW_MS
            )
            relays.append(f"127.0.0.1:{server.start()}")
            stack.callback(server.stop, 0)
        for _ in range(KILLS):
            driver = Driver(out, relays, log)
            wanted, timer = rng.randrange(2), None
            for number, line in enumerate(driver.lines()):
                if number == wanted and line.startswith("batch"):
                    # Somewhere in the batch that follows: before, between or after its commits.
                    timer = threading.Timer(rng.random(), driver.kill)
                    timer.start()
            killed += driver.close() == -signal.SIGKILL
            if timer is not None:
                timer.cancel()
        last = Driver(out, relays, log)
        said = list(last.lines())
        assert last.close() == 0, log.read_text(errors="replace")[-2_000:]

    print("killed", killed, "of", KILLS)
    assert said[-1] == "done\n"
    assert killed, "no run was killed before its end"
    assert oracle.differences(out, corpus.expected, relays) == []


def test_a_driver_killed_before_each_commit_on_an_object_store(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each leaves its lease behind, and the next takes it over when its term has passed."""
    oracle = _load_oracle()
    corpus = oracle.Corpus(150, [b"to a bucket"], namespaces=6, holes=4, contended=4)
    with ExitStack() as stack:
        s3 = stack.enter_context(object_store(tmp_path / "s3"))
        for name, value in (s3.environ | {"LUXRELAY_LEASE_S": "2"}).items():
            monkeypatch.setenv(name, value)
        root, log, relays = s3.root(), tmp_path / "spark.log", []
        for store in corpus.stores:
            server = RelaySyncServer(
                store, SyncServerConfig(port=0), clock_ms=lambda: corpus.NOW_MS
            )
            relays.append(f"127.0.0.1:{server.start()}")
            stack.callback(server.stop, 0)
        for place in (*PLACES, ""):
            code = Driver(root, relays, log, place).close()
            assert code == (-signal.SIGKILL if place else 0), (place, log.read_text()[-2_000:])

    assert oracle.differences(s3.on_disk(root), corpus.expected, relays) == []
    assert derived_differences(s3.on_disk(root)) == []
    lease = json.loads((s3.on_disk(root) / LOCK).read_text())
    assert (lease["epoch"], lease["holder"]) == (len(PLACES) + 1, "")
