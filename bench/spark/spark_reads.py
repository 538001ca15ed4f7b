"""Spark reads records of 100 random bytes from relays, and appends them to a new Delta table.

The three relays are those of `cluster init`, and the source has its default options with
``rows=records``. It is compared with the same Spark appending the same rows from Parquet files.
Spark is warm, and has two task slots. bench/figures.md describes each row. Needs Java and Delta.

Prints one JSON line a result.
Usage: ``python -m bench.spark.spark_reads [SHAPE ...] [--rounds 3] [--scale 1]``
"""

import json
import math
import os
import shutil
import statistics
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import psutil
import pyarrow.parquet as pq

from bench.client.packs import Row, Step, median_compared, run, two_digits
from bench.spark.spark_daemons import standalone, starter
from bench.support.rounds import median_round, spread
from bench.support.systems import SMALL, Ours, our_servers, parse_options
from luxrelay import Client
from luxrelay.archive import ArchiveSession
from luxrelay.archive.session import SessionConfig
from luxrelay.node.folder import read_runtime

PACKED = Step("send", "large", 1_000_000, pack=True)
LONG = Step("send", "most", 10_000_000, pack=True)
PLAIN = Step("send", "bulk", 50_000)
APPEND = "a plain append"
SAMPLE_S = 0.25


@dataclass
class Job:
    """The relays, and a Spark that reads them."""

    folder: Path
    relays: Ours
    scale: float
    rounds: int
    spark: Any = None

    @property
    def syncs(self) -> list[str]:
        """The relays' sync ports."""
        runtimes = map(read_runtime, sorted(self.folder.glob("relay-*/data")))
        return [each.sync for each in runtimes if each]

    def count(self, step: Step) -> int:
        """Return the records of a step."""
        return math.ceil(self.scale * step.records)

    def rows(self, step: Step, listed: int = 3) -> Any:
        """Return the records of a step as the source reads them from some of the relays."""
        relays = ",".join(self.syncs[:listed])
        source = self.spark.read.format("luxrelay").options(relays=relays, rows="records")
        return source.option("subscribe", f"/bench/1/{step.topic}").load()

    def plain_rows(self, step: Step) -> Any:
        """Return the same rows from Parquet files, which the first call writes."""
        path = self.folder / f"parquet-{step.topic}"
        if not path.exists():
            self.rows(step).write.parquet(str(path))
        return self.spark.read.parquet(str(path))

    def rate(self, step: Step, rows: Callable[[Step], Any]) -> float:
        """Return the records a second from making a DataFrame to the table's commit."""
        table, began = Path(tempfile.mkdtemp(dir=self.folder)), time.perf_counter()
        rows(step).write.format("delta").mode("append").save(str(table))
        seconds = time.perf_counter() - began
        if sum(pq.read_metadata(x).num_rows for x in table.glob("*.parquet")) != self.count(step):
            raise RuntimeError("the table lacks records")
        shutil.rmtree(table)
        return self.count(step) / seconds

    def beside(self, step: Step, other: Callable[[Step], Any]) -> list[tuple[float, float]]:
        """Return pairs of our rate and another's, after a round that warms the JVM."""
        pairs = [
            (self.rate(step, self.rows), self.rate(step, other)) for _ in range(self.rounds + 1)
        ]
        return pairs[1:]

    @contextmanager
    def session(self, master: str = "local[2]", *options: tuple[str, str]) -> Iterator[None]:
        """Run Spark."""
        # Spark's default: the archive's smaller batches would slow down the plain append.
        options += (("spark.sql.parquet.columnarReaderBatchSize", "4096"),)
        config = SessionConfig(master=master, tasks=2, quick=False, options=options)
        with ArchiveSession(config) as session:
            self.spark = session.spark
            yield


@contextmanager
def peak_memory(job: Job) -> Iterator[list[float]]:
    """Yield a list that ends with the most resident MiB of Spark's JVM and Python workers."""
    peak, stop = [0.0], threading.Event()

    def sample() -> None:
        while not stop.wait(SAMPLE_S):
            with suppress(psutil.NoSuchProcess):
                children = psutil.Process().children(recursive=True)
                of_spark = (x for x in children if x.pid not in job.relays.pids)
                peak[0] = max(peak[0], sum(x.memory_info().rss for x in of_spark) / 2**20)

    with ThreadPoolExecutor(1) as thread:
        sampling = thread.submit(sample)
        try:
            yield peak
        finally:
            stop.set()
            sampling.result()


def receipt_ms(job: Job, work: Callable[[], object]) -> float:
    """Return the 99th percentile of a publisher's wait for its receipt during some work."""
    waits = []
    with Client(**job.relays.options()) as client, ThreadPoolExecutor(1) as thread:
        client.publish("/bench/1/hop", SMALL)
        working = thread.submit(work)
        while not working.done() or len(waits) < 2:
            began = time.perf_counter()
            client.publish("/bench/1/hop", SMALL)
            waits.append(1000 * (time.perf_counter() - began))
            time.sleep(0.02)
        working.result()
    return statistics.quantiles(waits, n=100, method="inclusive")[-1]


def local(job: Job) -> Iterator[Row]:
    """One JVM: the rate, one relay beside three, and what a publisher notices."""
    run(job.relays, PLAIN, job.scale)
    with job.session():
        job.plain_rows(PACKED)
        yield median_compared("packed", job.beside(PACKED, job.plain_rows), APPEND, aim=0.8)
        for name, step in (("packed", PACKED), ("plain", PLAIN)):
            pairs = job.beside(step, partial(job.rows, listed=1))
            yield median_compared(f"{name}, three relays listed", pairs, "one listed", aim=1)
        read, append = (partial(job.rate, PACKED, rows) for rows in (job.rows, job.plain_rows))
        waits = [(receipt_ms(job, read), receipt_ms(job, append)) for _ in range(job.rounds)]
        ours, theirs = median_round(waits)
        yield {
            "name": "a receipt meanwhile, 99th percentile",
            "value": two_digits(ours),
            "unit": "ms",
            "against": f"during {APPEND}: {two_digits(theirs):,.0f} ms",
            "ratio": two_digits(theirs / ours),
            **spread(x for x, _ in waits),
        }


def growth(job: Job) -> Iterator[Row]:
    """Ten times the records: the rate and the memory."""
    run(job.relays, LONG, job.scale)
    rates, peaks = [], []
    with job.session():
        job.rate(PACKED, job.rows)
        for _ in range(job.rounds):
            with peak_memory(job) as short_peak:
                short = job.rate(PACKED, job.rows)
            with peak_memory(job) as long_peak:
                rates.append((job.rate(LONG, job.rows), short))
            peaks.append((long_peak[0], short_peak[0]))
    yield median_compared("ten times the records", rates, "a tenth", aim=1)
    # Of the first round: a JVM keeps the heap that an earlier long read has made it take.
    long_mib, short_mib = peaks[0]
    yield {
        "name": "Spark's memory, ten times the records",
        "value": round(long_mib),
        "unit": "MiB",
        "against": f"a tenth: {short_mib:,.0f} MiB",
        "ratio": two_digits(short_mib / long_mib),
        "aim": 1,
        **spread(x for x, _ in peaks),
    }


def cluster(job: Job) -> Iterator[Row]:
    """A standalone cluster of a master and two workers."""
    with ExitStack() as stack:
        master, _ = standalone(starter(stack, job.folder), "1g")
        with job.session(master, ("spark.executor.memory", "1g"), ("spark.executor.cores", "1")):
            job.plain_rows(PACKED)
            pairs = job.beside(PACKED, job.plain_rows)
    yield median_compared("packed, standalone cluster", pairs, APPEND, aim=0.8)


SHAPES = {each.__name__: each for each in (local, growth, cluster)}


def main() -> None:
    """Measure and print."""
    options = parse_options("records from relays into Delta, beside a plain append", SHAPES)
    with tempfile.TemporaryDirectory() as home:
        os.environ["XDG_STATE_HOME"] = str(Path(home, "state"))
        folder = Path(home, "cluster")
        with our_servers(folder, replicated=True) as relays:
            job = Job(folder, relays, options.scale, options.rounds)
            run(relays, PACKED, job.scale)
            for name in options.shapes:
                for each in SHAPES[name](job):
                    print(json.dumps({"part": "spark-reads", **each}), flush=True)


if __name__ == "__main__":
    main()
