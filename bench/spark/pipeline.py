"""The rates of the archive and of the Spark sink, for packed records and for plain messages.

Records have 100 random bytes, and the three relays are those of `cluster init`. Spark is the warm
session of ``archive ingest``. bench/figures.md describes each row. Needs Java and Delta.

Prints one JSON line a result.
Usage: ``python -m bench.spark.pipeline [SHAPE ...] [--rounds 3] [--scale 1]``
"""

import json
import os
import random
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq

from bench.client.packs import Row, Step, compared, run, two_digits
from bench.spark.spark_reads import APPEND, LONG, PACKED, PLAIN, Job
from bench.support.rounds import median_rows
from bench.support.systems import our_servers, parse_options
from luxrelay import Client
from luxrelay.archive import ArchiveSession, ingest
from luxrelay.bus import SigningKey
from luxrelay.keyfile import create_key_file

FEW = Step("send", "hop", 100)


def seconds(work: Callable[[], object]) -> float:
    """Return how long a call takes."""
    began = time.perf_counter()
    work()
    return time.perf_counter() - began


def ingest_s(job: Job, session: ArchiveSession, step: Step) -> float:
    """Return the time of a whole run into a new archive, with its derived tables."""
    shutil.rmtree(out := job.folder / "archive", ignore_errors=True)
    done = ingest(session, relays=job.syncs, out=out, namespaces=f"topic:/bench/1/{step.topic}")
    if not done.messages or done.rejected or done.unread or done.derived.open_gaps:
        raise RuntimeError("the archive lacks messages")
    return done.seconds


def append_s(job: Job, step: Step) -> float:
    """Return the time to append the rows of the last archive's messages from Parquet files."""
    files, table = job.folder / f"messages-{step.topic}", job.folder / "table"
    if not files.exists():
        rows = job.spark.read.format("delta").load(str(job.folder / "archive/messages"))
        rows.write.parquet(str(files))
    shutil.rmtree(table, ignore_errors=True)
    return seconds(lambda: job.spark.read.parquet(str(files)).write.save(str(table), "delta"))


def archive(job: Job, session: ArchiveSession) -> Iterator[Row]:
    """A backlog at three relays, and the fixed cost of a run."""
    run(job.relays, FEW, 1)
    _cold, *warm = (ingest_s(job, session, FEW) for _ in range(job.rounds + 1))
    fixed: Row = {"name": "archive, a run of 100 messages", "unit": "s", "against": ""}
    yield from (fixed | {"value": two_digits(each), "ratio": None} for each in warm)
    for name, step in (("plain", PLAIN), ("packed", LONG)):
        run(job.relays, step, job.scale)
        count = job.count(step)
        for _ in range(job.rounds):
            pair = count / ingest_s(job, session, step), count / append_s(job, step)
            yield compared(f"archive, {name}", pair, APPEND, aim=0.5)


def sink(job: Job, _session: ArchiveSession) -> Iterator[Row]:
    """Two tasks publish the rows of Parquet files, beside one client that has them in memory."""
    create_key_file(job.folder / "sink.pem", SigningKey.generate())
    (job.folder / "sink.token").write_text(job.relays.token)
    sink_rates(job, FEW)  # starts Spark's Python workers
    for name, step in (("plain", PLAIN), ("packed", PACKED)):
        for _ in range(job.rounds):
            yield compared(f"sink, {name}", sink_rates(job, step), "one Python client")


def sink_rates(job: Job, step: Step) -> tuple[float, float]:
    """Return the records a second of the sink and of a client, until two relays have the last."""
    rng, files = random.Random(1), Path(tempfile.mkdtemp(dir=job.folder))
    payloads = [rng.randbytes(100) for _ in range(max(2, job.count(step)))]
    for task in range(2):
        pq.write_table(pa.table({"payload": payloads[task::2]}), files / f"{task}.parquet")
    options = {
        "gateway": ",".join(job.relays.addresses),
        "replicas": job.relays.replicas,
        "tokenFile": job.folder / "sink.token",
        "keyFile": job.folder / "sink.pem",
        "topic": (topic := "/bench/1/large"),
        "pack": step.pack,
    }
    writer = job.spark.read.parquet(str(files)).write.format("luxrelay").options(**options)

    def send() -> None:
        with Client(**job.relays.options(), pack=step.pack) as client:
            for payload in payloads:
                client.send(topic, payload)
            client.flush()

    return len(payloads) / seconds(writer.mode("append").save), len(payloads) / seconds(send)


SHAPES = {each.__name__: each for each in (archive, sink)}


def main() -> None:
    """Measure and print."""
    options = parse_options("the rates of the archive and of the sink", SHAPES)
    with tempfile.TemporaryDirectory() as home, ArchiveSession() as session:
        os.environ["XDG_STATE_HOME"] = str(Path(home, "state"))
        with our_servers(folder := Path(home, "cluster"), replicated=True) as relays:
            job = Job(folder, relays, options.scale, options.rounds, session.spark)
            for name in options.shapes:
                for each in median_rows([SHAPES[name](job, session)]):
                    print(json.dumps({"part": "pipeline", **each}), flush=True)


if __name__ == "__main__":
    main()
